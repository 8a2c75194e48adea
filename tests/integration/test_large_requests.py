"""Requests at and above the limits on elements and response size. tests/bench/isolation/ measures their impact."""

import socket
import struct
from collections.abc import Iterator

import pytest

from odradek.broker.api.dispatcher import MAX_INLINE_ELEMENTS
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages import REQUESTS
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.large_requests import array_paths, build_request, counts_along, exchange, to_frame
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no such limits")

MAX_ELEMENTS = MAX_INLINE_ELEMENTS + 100
MAX_RESPONSE_BYTES = 1_000_000
LIMITS = {"odradek.request.max.elements": str(MAX_ELEMENTS), "odradek.response.max.bytes": str(MAX_RESPONSE_BYTES)}


@pytest.fixture(scope="module")
def limited(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    broker = BrokerProcess(tmp_path_factory.mktemp("limited"), {**LIMITS, "auto.create.topics.enable": "false"})
    broker.start()
    yield broker
    broker.close()
    assert broker.logged_errors() == []


@pytest.fixture
def peer(limited: BrokerProcess) -> Iterator[RawClient]:
    with RawClient((limited.host, limited.port)) as client:
        yield client


def test_every_api_accepts_the_limit_and_no_more(peer: RawClient) -> None:
    for key, (_, version) in peer.served_versions().items():
        message_type = REQUESTS[ApiKey(key)]
        deepest_path = max(array_paths(message_type, version), key=len, default=())
        for total in (MAX_ELEMENTS, MAX_ELEMENTS + 1) if deepest_path else ():
            frame = to_frame(build_request(message_type, counts_along(deepest_path, total), str), version)
            with RawClient(peer.address) as client:
                assert (exchange(client, frame) is not None) is (total == MAX_ELEMENTS), (message_type, total)


@pytest.mark.parametrize(("api", "array"), [("metadata", "topics"), ("fetch", "topics"), ("produce", "topic_data")])
@pytest.mark.parametrize("kind", ["tags", "strings"])
def test_tagged_fields_and_long_strings_count(peer: RawClient, api: str, array: str, kind: str) -> None:
    name = "topic" if api == "fetch" else "name"
    element = {"extra_tags": dict.fromkeys(range(10, 210), b"")} if kind == "tags" else {name: "x" * 30_000}
    values = {"acks": 1} if api == "produce" else {}
    assert exchange(peer, peer.frame(api, 12, **{array: [element] * 10}, **values)[1]) is not None
    assert exchange(peer, peer.frame(api, 12, **{array: [element] * 25}, **values)[1]) is None


def test_millions_of_elements_close_the_connection_and_log_the_limit(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"odradek.response.max.bytes": str(MAX_RESPONSE_BYTES)})

    def array(element: bytes, count: int) -> bytes:
        return struct.pack(">i", count) + element * count

    for api, version, body in (
        ("metadata", 4, array(b"\0\7unknown", 10**6) + b"\0"),
        ("fetch", 4, bytes(17) + array(b"\0\1t" + array(bytes(16), 10**6), 1)),
        ("fetch", 4, bytes(17) + array(b"\0\1t" + array(bytes(16), 10**6), 6)),
        ("describe_configs", 1, array(b"\4\0\1" + b"1" + b"\xff" * 4, 10**5) + b"\0"),
    ):
        with RawClient((broker.host, broker.port)) as client:
            assert exchange(client, client.frame(api, version, body=body)[1]) is None
    for limit in ("odradek.request.max.elements=120000", f"odradek.response.max.bytes={MAX_RESPONSE_BYTES}"):
        eventually(lambda limit=limit: limit in broker.log_text(), what=limit)
    assert 'limit="odradek.request.max.elements"} 3' in broker.http_get("/metrics")


def produce_frame(topic: str, acks: int) -> bytes:
    counts = counts_along(("topic_data", "partition_data"), MAX_ELEMENTS)
    request = build_request(
        REQUESTS[ApiKey.PRODUCE],
        counts,
        lambda _: topic,
        number=lambda index: index % 2,
        acks=acks,
        records=batches.from_values("x"),
    )
    return to_frame(request, 9)


@pytest.mark.parametrize(("acks", "error_code"), [(-1, 0), (5, 21)])
def test_large_produce_responds_in_request_order(peer: RawClient, unique: str, acks: int, error_code: int) -> None:
    peer.create_topic(unique, 2)
    peer.socket.sendall(produce_frame(unique, acks) + peer.frame("api_versions", 0)[1])
    peer.socket.shutdown(socket.SHUT_WR)
    [topic] = peer.receive("produce", 9)[1].responses
    assert [(row.index, row.error_code, row.base_offset) for row in topic.partition_responses] == [
        (index % 2, error_code, -1 if error_code else index // 2) for index in range(MAX_ELEMENTS - 1)
    ]
    assert peer.receive("api_versions", 0)[1].error_code == 0


def test_large_produce_without_acks_survives_a_disconnect(peer: RawClient, unique: str) -> None:
    peer.create_topic(unique, 2)
    with RawClient(peer.address) as producer:
        producer.socket.sendall(produce_frame(unique, 0))
    eventually(lambda: peer.end_offset(unique) == MAX_ELEMENTS // 2)


def test_large_commit_is_stored_in_order(peer: RawClient, unique: str) -> None:
    peer.create_topic(unique, 10)
    rows = [{"partition_index": offset % 10, "committed_offset": offset} for offset in range(4100)]
    [topic] = peer.request("offset_commit", 8, group_id=unique, topics=[{"name": unique, "partitions": rows}]).topics
    assert [row.error_code for row in topic.partitions] == [0] * len(rows)
    [topic] = peer.request("offset_fetch", 7, group_id=unique, topics=None).topics
    assert [row.committed_offset for row in topic.partitions] == list(range(4090, 4100))


def test_large_offset_changes_are_completed_after_a_disconnect(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", 2)

        def committed() -> list[int]:
            topics = client.request("offset_fetch", 7, group_id="g", topics=None).topics
            return [row.partition_index for topic in topics for row in topic.partitions]

        def disconnect_after_first_change(api: str, version: int) -> None:
            rows, before = [{"partition_index": index} for index in [0] * 40_000 + [1]], committed()
            with RawClient(client.address) as sender:
                sender.send(api, version, group_id="g", topics=[{"name": "t", "partitions": rows}])
                eventually(lambda: committed() != before, interval_s=0.001)

        disconnect_after_first_change("offset_commit", 8)
        eventually(lambda: committed() == [0, 1])
        disconnect_after_first_change("offset_delete", 0)
        eventually(lambda: committed() == [])


def test_deletion_of_several_groups_is_completed_after_a_disconnect(peer: RawClient, unique: str) -> None:
    peer.create_topic(unique)
    names = [f"{unique}-{index}" for index in range(20)]
    for name in names:
        topics = [{"name": unique, "partitions": [{"partition_index": 0}]}]
        [topic] = peer.request("offset_commit", 8, group_id=name, topics=topics).topics
        assert topic.partitions[0].error_code == 0
    with RawClient(peer.address) as sender:
        sender.send("delete_groups", 2, groups_names=names)
    eventually(lambda: not any(group.group_id in names for group in peer.request("list_groups", 4).groups))


def test_error_messages_do_not_repeat_a_long_topic_name(peer: RawClient) -> None:
    rows = [{"index": index} for index in range(100)]
    response = peer.request("produce", 9, acks=1, topic_data=[{"name": "x" * 32_767, "partition_data": rows}])
    assert [row.error_code for row in response.responses[0].partition_responses] == [3] * 100


def test_transaction_covers_a_large_topic_that_is_then_recreated(peer: RawClient, unique: str) -> None:
    count = 250
    peer.create_topic(unique, count)
    peer.request("find_coordinator", 3, key=unique, key_type=1)
    producer = peer.request("init_producer_id", 4, transactional_id=unique, transaction_timeout_ms=60_000)
    ids = {"transactional_id": unique, "producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}
    topics = [{"name": unique, "partitions": list(range(count))}]
    peer.request("add_partitions_to_txn", 4, transactions=[{**ids, "topics": topics}])
    assert peer.request("end_txn", 3, committed=True, **ids).error_code == 0
    eventually(lambda: all(peer.end_offset(unique, index) == 1 for index in range(count)))
    peer.delete_topic(unique)
    peer.create_topic(unique, count)
    assert peer.end_offset(unique, count - 1) == 0
