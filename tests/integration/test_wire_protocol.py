"""Version negotiation, framing, response ordering and idle connections."""

import itertools
import struct
import time

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import tool_host, wire
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.clients.stock.kcat import run_kcat
from tests.support.formats import batches

REMOVED_KEYS = {4, 5, 6, 7}
CONTROLLER_ONLY_KEYS = {52, 53, 54, 56, 58, 59, 62, 63, 67, 70, 73, 82}
IMPLEMENTED = {
    "produce": (0, 13),
    "fetch": (4, 18),
    "list_offsets": (1, 11),
    "metadata": (0, 13),
    "offset_commit": (2, 10),
    "offset_fetch": (1, 10),
    "find_coordinator": (0, 6),
    "join_group": (0, 9),
    "heartbeat": (0, 4),
    "leave_group": (0, 5),
    "sync_group": (0, 5),
    "describe_groups": (0, 6),
    "list_groups": (0, 5),
    "api_versions": (0, 5),
    "create_topics": (2, 7),
    "delete_topics": (1, 6),
    "init_producer_id": (0, 5),
    "offset_for_leader_epoch": (2, 4),
    "describe_configs": (1, 4),
    "create_partitions": (0, 3),
    "describe_cluster": (0, 2),
    "describe_topic_partitions": (0, 0),
}


def test_api_versions_v0_lists_sorted_ranges(client: RawClient) -> None:
    response = client.request("api_versions", 0)
    keys = [row.api_key for row in response.api_keys]
    assert response.error_code == 0
    assert keys == sorted(set(keys))
    assert not (REMOVED_KEYS | CONTROLLER_ONLY_KEYS) & set(keys)
    ranges = {row.api_key: (row.min_version, row.max_version) for row in response.api_keys}
    assert {api: ranges.get(wire.API_KEYS[api]) for api in IMPLEMENTED} == IMPLEMENTED


def _features(client: RawClient, version: int) -> tuple[dict[str, tuple[int, int]], dict[str, int]]:
    response = client.request("api_versions", version, client_software_name="x", client_software_version="1")
    assert response.error_code == 0
    supported = {row["name"] if isinstance(row, dict) else row.name: row for row in response.supported_features}
    finalized = {row.name: row.max_version_level for row in response.finalized_features}
    assert response.finalized_features_epoch >= 0
    return {name: (row.min_version, row.max_version) for name, row in supported.items()}, finalized


def test_api_versions_v4_includes_features(client: RawClient) -> None:
    supported, finalized = _features(client, 4)
    assert supported["metadata.version"][0] >= 1
    assert finalized["metadata.version"] >= 1
    for name, level in finalized.items():
        assert 0 < level <= supported[name][1]
    if client.supports("end_txn", 5):
        assert finalized["transaction.version"] == 2


def test_api_versions_v3_omits_features_with_min_version_zero(client: RawClient) -> None:
    supported, _ = _features(client, 3)
    assert all(low > 0 for low, _ in supported.values())
    assert "metadata.version" in supported


def test_unsupported_api_versions_request_gets_v0_response(client: RawClient) -> None:
    # The header must be a valid v2 header; the body can be anything.
    correlation_id, data = client.custom_frame(18, 99, b"\xff" * 20, flexible=True)
    client.socket.sendall(data)
    response_id, response = client.receive("api_versions", 0)
    assert (response_id, response.error_code) == (correlation_id, 35)
    assert [(row.api_key, row.min_version, row.max_version) for row in response.api_keys] == [(18, 0, 5)]
    assert client.request("api_versions", 4, client_software_name="x", client_software_version="1").error_code == 0


def test_invalid_client_software_name_is_rejected(client: RawClient) -> None:
    response = client.request("api_versions", 3, client_software_name="bad name!", client_software_version="1")
    assert (response.error_code, response.api_keys) == (42, [])


UNSUPPORTED = {
    "api key 999": (999, 0, False),
    "api key 4": (4, 0, False),
    "Metadata v14": (3, 14, True),
    "Produce v2": (0, 2, False),
    "Fetch v3": (1, 3, False),
    "AlterPartition": (56, 3, True),
}


@pytest.mark.parametrize("header_fields", UNSUPPORTED.values(), ids=UNSUPPORTED)
def test_unsupported_request_closes_connection(
    client: RawClient, connect, header_fields: tuple[int, int, bool]
) -> None:
    key, version, flexible = header_fields
    bad_client = connect()
    bad_client.socket.sendall(bad_client.custom_frame(key, version, bytes(20), flexible=flexible)[1])
    bad_client.expect_close()


@pytest.mark.parametrize("size", [-1, 104857601, 0])
def test_invalid_frame_size_closes_connection(client: RawClient, connect, size: int) -> None:
    bad_client = connect()
    bad_client.socket.sendall(struct.pack(">i", size))
    bad_client.expect_close()


def test_request_sent_one_byte_at_a_time(client: RawClient) -> None:
    correlation_id, data = client.frame("metadata", 12, topics=[])
    for byte in data:
        client.socket.sendall(bytes([byte]))
        time.sleep(0.001)
    assert client.receive("metadata", 12)[0] == correlation_id


def test_pipelined_requests_are_processed_in_order(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    requested = {"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}
    kinds = [
        ("metadata", 12, {"topics": [{"name": topic}], "allow_auto_topic_creation": False}),
        ("list_offsets", 5, {"replica_id": -1, "topics": [requested]}),
        ("produce", 9, produce_values(topic, {0: batches.from_values("v")})),
    ]
    sent = [
        (api, version, *client.frame(api, version, **values))
        for api, version, values in itertools.islice(itertools.cycle(kinds), 50)
    ]
    client.socket.sendall(b"".join(data for *_, data in sent))
    ends, bases = [], []
    for api, version, correlation_id, _ in sent:
        response_id, body = client.receive(api, version)
        assert response_id == correlation_id
        if api == "list_offsets":
            ends.append(body.topics[0].partitions[0].offset)
        elif api == "produce":
            bases.append(body.responses[0].partition_responses[0].base_offset)
    # Each ListOffsets must see exactly the appends that were sent before it.
    assert bases == list(range(16))
    assert ends == list(range(17))


def test_delayed_fetch_blocks_later_responses(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    values = fetch_values([{"topic": topic, "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=2000)
    started = time.monotonic()
    fetch = client.send("fetch", 11, **values)
    metadata = client.send("metadata", 12, topics=[])
    assert client.receive("fetch", 11)[0] == fetch
    assert 1.9 <= time.monotonic() - started < 10
    assert client.receive("metadata", 12)[0] == metadata


def test_null_client_id_and_unknown_tags_are_accepted(client: RawClient, connect) -> None:
    tags = {70: b"a", 71: b"", 72: b"ccc"}
    anonymous_client = connect(client_id=None)
    response = anonymous_client.request("metadata", 9, header_tags=tags, topics=[], extra_tags=tags)
    assert response.brokers


def test_huge_compact_array_closes_connection(client: RawClient, connect) -> None:
    bad_client = connect()
    _, data = bad_client.frame("metadata", 9, body=wire.uvarint(2**31 - 1) + bytes(70))
    bad_client.socket.sendall(data)
    bad_client.expect_close()


def test_idle_timeout_ignores_connection_with_delayed_fetch(broker_factory, is_reference: bool) -> None:
    broker = broker_factory({"connections.max.idle.ms": "3000"})
    with RawClient(address(broker)) as idle, RawClient(address(broker)) as waiting:
        waiting.create_topic("t")
        values = fetch_values([{"topic": "t", "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=5000)
        start_time = time.monotonic()
        idle.metadata([])
        correlation_id = waiting.send("fetch", 11, **values)
        idle.expect_close()
        assert 2.9 <= time.monotonic() - start_time <= 12
        if is_reference:
            return  # Kafka treats a waiting connection as idle and closes it too
        assert waiting.receive("fetch", 11)[0] == correlation_id
        assert time.monotonic() - start_time >= 4.9


@pytest.mark.jvm
def test_broker_api_versions_tool_recognizes_every_key(broker: BrokerProcess) -> None:
    output = tool_host.run("kafka-broker-api-versions", "--bootstrap-server", broker.bootstrap)
    lines = [line for line in output.splitlines() if line.startswith("\t")]
    for key in {wire.API_KEYS[api] for api in IMPLEMENTED}:
        [line] = [line for line in lines if f"({key}):" in line]
        assert "UNSUPPORTED" not in line
        assert "UNKNOWN" not in line


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_kcat_produces_compressed_batches(
    broker: BrokerProcess, client: RawClient, make_name, kcat: str, codec: str
) -> None:
    topic = make_name()
    client.create_topic(topic)
    lines = "".join(f"{'line' * 20}{number}\n" for number in range(100))
    run_kcat(kcat, broker.bootstrap, "-P", "-t", topic, "-z", codec, stdin=lines)
    stored = batches.parse(client.fetch_all(topic))
    assert {batch.codec for batch in stored} == {batches.CODECS[codec]}
    assert "".join(f"{record.value.decode()}\n" for batch in stored for record in batch.records()) == lines
