"""ClusterClient against a scripted broker."""

from __future__ import annotations

import itertools
import socket

import pytest

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.config import ClientConfig, parse_bootstrap_servers, parse_client_config
from odradek.broker.client.consumer import fetch
from odradek.broker.client.errors import (
    BrokerConnectionError,
    ClientError,
    UnknownPartitionError,
    UnsupportedApiError,
    single_result,
)
from odradek.broker.client.requests import parse_list_offsets
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest, DescribeClusterResponse
from odradek.protocol.messages.fetch import FetchableTopicResponse, FetchRequest, FetchResponse, PartitionData
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE, Coordinator, FindCoordinatorResponse
from odradek.protocol.messages.list_groups import ListGroupsRequest, ListGroupsResponse
from odradek.protocol.messages.list_offsets import (
    ListOffsetsPartitionResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from odradek.protocol.messages.metadata import MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic
from tests.support.brokers.scripted_broker import DISCONNECT, NO_RESPONSE, RawResponse, ScriptedBroker

T0 = TopicPartition("t", 0)


class FakeClock:
    """A clock that advances only during sleep()."""

    def __init__(self):
        self.now_s = 0.0
        self.sleeps = []

    def sleep(self, pause_s):
        self.sleeps.append(pause_s)
        self.now_s += pause_s

    def client_config(self, **changes):
        return ClientConfig(now_s=lambda: self.now_s, sleep=self.sleep)._replace(**changes)


def respond_in_sequence(*responses):
    """Return a handler that returns the responses in order and then repeats the last."""
    rest = itertools.chain(responses, itertools.repeat(responses[-1]))
    return lambda _: next(rest)


def topic(leader, partitions=1, **values):
    rows = [MetadataResponsePartition(partition_index=index, leader_id=leader) for index in range(partitions)]
    return MetadataResponseTopic(name="t", partitions=rows, **values)


def list_offsets_response(code, offset=7):
    row = ListOffsetsPartitionResponse(partition_index=0, error_code=code, offset=offset)
    return ListOffsetsResponse(topics=[ListOffsetsTopicResponse(name="t", partitions=[row])])


def test_connection_refused():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(BrokerConnectionError) as exc_info:
        ClusterClient(f"127.0.0.1:{port}").fetch_metadata()
    assert exc_info.value.message == f"cannot connect to 127.0.0.1:{port}: connection refused"


def test_falls_back_to_next_bootstrap_server():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with ScriptedBroker() as broker, ClusterClient(f"127.0.0.1:{port},{broker.address}") as client:
        assert list(client.fetch_metadata().brokers) == [1]
        assert broker.connections == 1, "the bootstrap connection is reused"
        assert client.connection(1) is client.connection()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (
            DISCONNECT,
            "{} closed the connection during version negotiation (check security.protocol",
        ),
        (RawResponse(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "is not a Kafka broker"),
        (RawResponse(b"\0\0\0\1x"), "is not a Kafka broker"),
        (RawResponse(b"\0\0\0\4\0\0\0\x63"), "{} sent a response with an unexpected correlation id"),
        (RawResponse(b"\0\0\0\6\0\0\0\1\0\0"), "{} sent a malformed response"),
    ],
)
def test_non_kafka_peer_is_detected(response, message):
    with ScriptedBroker({ApiKey.API_VERSIONS: lambda _: response}) as peer, ClusterClient(peer.address) as client:
        with pytest.raises(BrokerConnectionError) as exc_info:
            client.request(DescribeClusterRequest())
        assert message.format(peer.address) in exc_info.value.message and "\n" not in exc_info.value.message


def test_oversized_response_is_rejected():
    config = ClientConfig(max_response_bytes=4000)
    oversized = RawResponse((4001).to_bytes(4, "big"))
    with (
        ScriptedBroker({ApiKey.METADATA: lambda _: oversized}) as peer,
        ClusterClient(peer.address, config) as client,
        pytest.raises(BrokerConnectionError, match="invalid response size 4001"),
    ):
        client.fetch_metadata()


def test_request_timeout_is_not_retried():
    config = ClientConfig(request_timeout_s=0.05)
    with (
        ScriptedBroker({ApiKey.METADATA: lambda _: NO_RESPONSE}) as peer,
        ClusterClient(peer.address, config) as client,
    ):
        client.connection()
        with pytest.raises(BrokerConnectionError) as exc_info:
            client.fetch_metadata()
        assert exc_info.value.message == f"{peer.address} did not respond within 0.05 s"
        assert len(peer.requests(ApiKey.METADATA)) == 1


def test_latest_common_version_is_used():
    versions = {ApiKey.API_VERSIONS: (0, 9), ApiKey.METADATA: (0, 4), ApiKey.LIST_GROUPS: (0, 99)}
    responses = {ApiKey.LIST_GROUPS: lambda _: ListGroupsResponse()}
    with ScriptedBroker(responses, versions=versions) as peer, ClusterClient(peer.address) as client:
        client.fetch_metadata()
        client.request(ListGroupsRequest())
        client.request(ListGroupsRequest(), max_version=2)
        sent = [(request.api_key, request.version) for request in peer.received[1:]]
        assert sent == [(ApiKey.METADATA, 4), (ApiKey.LIST_GROUPS, 5), (ApiKey.LIST_GROUPS, 2)]
        with pytest.raises(UnsupportedApiError, match="supports no compatible version of DESCRIBE_CLUSTER"):
            client.request(DescribeClusterRequest())


def test_api_versions_falls_back_to_supported_version():
    rows = [ApiVersion(api_key=18, min_version=0, max_version=2), ApiVersion(api_key=3, min_version=0, max_version=1)]
    legacy_handler = respond_in_sequence(
        ApiVersionsResponse(error_code=35, api_keys=rows), ApiVersionsResponse(api_keys=rows)
    )
    with ScriptedBroker({ApiKey.API_VERSIONS: legacy_handler}) as peer, ClusterClient(peer.address) as client:
        client.fetch_metadata()
        assert [request.version for request in peer.received] == [5, 2, 1]


def test_reconnects_when_reused_connection_is_closed():
    cluster = respond_in_sequence(
        DescribeClusterResponse(cluster_id="a"), DISCONNECT, DescribeClusterResponse(cluster_id="b")
    )
    with ScriptedBroker({ApiKey.DESCRIBE_CLUSTER: cluster}) as peer, ClusterClient(peer.address) as client:
        assert client.request(DescribeClusterRequest()).cluster_id == "a"
        assert client.request(DescribeClusterRequest()).cluster_id == "b"
        assert peer.connections == 2


def test_disconnect_on_new_connection_is_not_retried():
    with ScriptedBroker({ApiKey.DESCRIBE_CLUSTER: lambda _: DISCONNECT}) as peer, ClusterClient(peer.address) as client:
        with pytest.raises(BrokerConnectionError, match="closed the connection"):
            client.request(DescribeClusterRequest())
        assert peer.connections == 1


def test_retriable_errors_back_off_exponentially():
    clock = FakeClock()
    loading_responses = [DescribeClusterResponse(error_code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)] * 6
    responses = respond_in_sequence(*loading_responses, DescribeClusterResponse(cluster_id="a"))
    with (
        ScriptedBroker({ApiKey.DESCRIBE_CLUSTER: responses}) as peer,
        ClusterClient(peer.address, clock.client_config()) as client,
    ):
        assert client.request_with_retries(DescribeClusterRequest()).cluster_id == "a"
    assert clock.sleeps == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0]


def test_retries_stop_on_fatal_error_or_deadline():
    clock = FakeClock()
    response = respond_in_sequence(
        DescribeClusterResponse(error_code=ErrorCode.INVALID_REQUEST), DescribeClusterResponse(error_code=15)
    )
    with (
        ScriptedBroker({ApiKey.DESCRIBE_CLUSTER: response}) as peer,
        ClusterClient(peer.address, clock.client_config()) as client,
    ):
        assert client.request_with_retries(DescribeClusterRequest()).error_code == ErrorCode.INVALID_REQUEST
        assert clock.sleeps == []
        assert client.request_with_retries(DescribeClusterRequest()).error_code == 15
    assert 58 < clock.now_s <= 60


def test_requests_follow_leader_change():
    clock = FakeClock()
    with ScriptedBroker({}, node_id=2) as second, ScriptedBroker({}, node_id=1) as first:

        def metadata(leader):
            brokers = [
                MetadataResponseBroker(node_id=peer.node_id, host="127.0.0.1", port=peer.port)
                for peer in (first, second)
            ]
            response = first.metadata([topic(leader)])
            response.brokers = brokers
            return response

        first.handlers[ApiKey.METADATA] = respond_in_sequence(metadata(1), metadata(-1), metadata(2))
        first.handlers[ApiKey.LIST_OFFSETS] = lambda _: list_offsets_response(ErrorCode.NOT_LEADER_OR_FOLLOWER)
        second.handlers[ApiKey.LIST_OFFSETS] = lambda _: list_offsets_response(0, 42)
        with ClusterClient(first.address, clock.client_config()) as client:
            results = client.request_from_leaders([T0], lambda partitions: ListOffsetsRequest(), parse_list_offsets)
        assert results == {T0: (None, 42)}
        assert clock.sleeps == [0.1, 0.2]
        assert (len(first.requests(ApiKey.LIST_OFFSETS)), len(second.requests(ApiKey.LIST_OFFSETS))) == (1, 1)


def test_unknown_partition_is_not_retried():
    clock = FakeClock()
    with ScriptedBroker() as peer, ClusterClient(peer.address, clock.client_config()) as client:
        results = client.request_from_leaders([T0], lambda partitions: ListOffsetsRequest(), parse_list_offsets)
    error, _ = results[T0]
    assert isinstance(error, UnknownPartitionError) and error.message == "Partition t-0 does not exist."
    assert clock.sleeps == []


def test_non_retriable_partition_error_is_returned():
    with ScriptedBroker({ApiKey.LIST_OFFSETS: lambda _: list_offsets_response(ErrorCode.OFFSET_OUT_OF_RANGE)}) as peer:
        peer.handlers[ApiKey.METADATA] = lambda _: peer.metadata([topic(1)])
        with ClusterClient(peer.address) as client:
            error, _ = client.request_from_leaders([T0], lambda partitions: ListOffsetsRequest(), parse_list_offsets)[
                T0
            ]
    assert error is not None and error.code == ErrorCode.OFFSET_OUT_OF_RANGE


def test_partition_missing_from_response_is_an_error():
    responses = {ApiKey.LIST_OFFSETS: lambda _: ListOffsetsResponse(topics=[])}
    with ScriptedBroker(responses) as broker, ClusterClient(broker.address) as client:
        broker.handlers[ApiKey.METADATA] = lambda _: broker.metadata([topic(1)])
        error, _ = client.request_from_leaders([T0], lambda partitions: ListOffsetsRequest(), parse_list_offsets)[T0]
    assert error is not None and error.message == "partition missing from response of broker 1"


def test_fetch_rejects_unrequested_partition():
    row = PartitionData(partition_index=7, high_watermark=0, records=None)
    responses = {ApiKey.FETCH: lambda _: FetchResponse(responses=[FetchableTopicResponse(topic="t", partitions=[row])])}
    with ScriptedBroker(responses) as broker, ClusterClient(broker.address) as client:
        broker.handlers[ApiKey.METADATA] = lambda _: broker.metadata([topic(1)])
        with pytest.raises(ClientError, match="returned unrequested partition t-7"):
            fetch(client, {T0: 0}, max_wait_ms=0)


@pytest.mark.parametrize("count", [0, 2])
def test_single_result_requires_exactly_one_entry(count):
    with pytest.raises(ClientError, match=f"but received {count}"):
        single_result([None] * count)
    assert single_result(["row"]) == "row"


def test_unreachable_leader_error_includes_advertised_address():
    clock = FakeClock()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with ScriptedBroker() as peer:
        response = peer.metadata([topic(5)])
        response.brokers.append(MetadataResponseBroker(node_id=5, host="127.0.0.1", port=port))
        peer.handlers[ApiKey.METADATA] = lambda _: response
        with (
            ClusterClient(peer.address, clock.client_config(total_timeout_s=2)) as client,
            pytest.raises(BrokerConnectionError) as exc_info,
        ):
            client.request_from_leaders([T0], lambda partitions: ListOffsetsRequest(), parse_list_offsets)
    assert exc_info.value.message == (
        f"cannot connect to 127.0.0.1:{port}: connection refused (advertised address of broker 5)"
    )
    assert len(clock.sleeps) > 2


@pytest.mark.parametrize("max_version", [3, 6])
def test_coordinator_is_cached_until_it_moves(max_version):
    clock = FakeClock()

    def find_coordinator(_):
        if max_version < 4:
            return FindCoordinatorResponse(node_id=1, host="127.0.0.1", port=peer.port)
        return FindCoordinatorResponse(coordinators=[Coordinator(key="g", node_id=1, host="127.0.0.1", port=peer.port)])

    moved = respond_in_sequence(ListGroupsResponse(error_code=ErrorCode.NOT_COORDINATOR), ListGroupsResponse())
    versions = {ApiKey.FIND_COORDINATOR: (0, max_version), ApiKey.LIST_GROUPS: (0, 5), ApiKey.METADATA: (0, 12)}
    responses = {ApiKey.FIND_COORDINATOR: find_coordinator, ApiKey.LIST_GROUPS: moved}
    with (
        ScriptedBroker(responses, versions=versions) as peer,
        ClusterClient(peer.address, clock.client_config()) as client,
    ):
        for _ in range(2):
            assert client.request_from_coordinator(GROUP_KEY_TYPE, "g", ListGroupsRequest()).error_code == 0
        assert len(peer.requests(ApiKey.FIND_COORDINATOR)) == 2
        sent = peer.requests(ApiKey.FIND_COORDINATOR)[0].message
        assert sent.key == "g" if max_version < 4 else sent.coordinator_keys == ["g"]
    assert clock.sleeps == [0.1]


def test_single_broker_is_reached_through_bootstrap_address():
    with ScriptedBroker({ApiKey.DESCRIBE_CLUSTER: lambda _: DescribeClusterResponse(cluster_id="a")}) as peer:
        response = peer.metadata()
        response.brokers[0].host = "nowhere.invalid"
        peer.handlers[ApiKey.METADATA] = lambda _: response
        with ClusterClient(peer.address) as client:
            assert client.request(DescribeClusterRequest(), broker=1).cluster_id == "a"


def test_unknown_broker_error_lists_available_brokers():
    with (
        ScriptedBroker() as peer,
        ClusterClient(peer.address) as client,
        pytest.raises(ClientError, match="unknown broker 7; available brokers: 1"),
    ):
        client.request(DescribeClusterRequest(), broker=7)


def test_parse_bootstrap_servers():
    assert parse_bootstrap_servers(" a:1, b ,[::1]:3,[::1]") == [("a", 1), ("b", 9092), ("::1", 3), ("::1", 9092)]
    assert parse_bootstrap_servers("PLAINTEXT://a:1,:2") == [("a", 1), ("localhost", 2)]
    for text in ("", ",", "a:b", "a:0", "a:65536", ":", "SSL://"):
        with pytest.raises(ClientError, match="bootstrap server"):
            parse_bootstrap_servers(text)


def test_config_is_parsed_from_java_properties():
    config = parse_client_config(
        {"client.id": "x", "request.timeout.ms": "1500", "default.api.timeout.ms": "2000", "a": "b"}
    )
    assert (config.client_id, config.request_timeout_s, config.total_timeout_s) == ("x", 1.5, 2.0)
    with pytest.raises(ClientError, match=r"Invalid value soon for configuration request\.timeout\.ms"):
        parse_client_config({"request.timeout.ms": "soon"})


@pytest.mark.parametrize("text", ["-1", "x", "1.5", "2147483648", "9" * 5000])
def test_invalid_timeout_is_rejected(text):
    with pytest.raises(ClientError, match=r"request\.timeout\.ms: expected milliseconds"):
        parse_client_config({"request.timeout.ms": text})


def test_out_of_range_value_is_rejected_before_sending():
    out_of_range = pytest.raises(ClientError, match="out of range in FETCH")
    with ScriptedBroker() as broker, ClusterClient(broker.address) as client, out_of_range:
        client.request(FetchRequest(max_wait_ms=1 << 40, topics=[]))


def test_failed_fetch_reconnects_to_every_leader():
    with (
        ScriptedBroker() as bootstrap,
        ScriptedBroker({ApiKey.FETCH: respond_in_sequence(DISCONNECT, FetchResponse())}, node_id=2) as failing,
        ScriptedBroker({ApiKey.FETCH: lambda _: FetchResponse()}, node_id=3) as healthy,
        ClusterClient(bootstrap.address) as client,
    ):
        metadata = bootstrap.metadata([topic(2, partitions=2)])
        metadata.topics[0].partitions[1].leader_id = 3
        metadata.brokers += failing.metadata().brokers + healthy.metadata().brokers
        bootstrap.handlers[ApiKey.METADATA] = lambda _: metadata
        positions = {T0: 0, TopicPartition("t", 1): 0}
        with pytest.raises(BrokerConnectionError):
            fetch(client, positions, max_wait_ms=0)
        assert fetch(client, positions, max_wait_ms=0) == []
        assert (failing.connections, healthy.connections) == (2, 2)
