"""ListOffsets and OffsetForLeaderEpoch."""

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.formats import batches
from tests.support.formats.batches import Record

NONE = (-1, -1)
TIMESTAMP_BY_OFFSET = {0: 2000, 1: 4000, 2: 6000, 3: 8000, 4: 1000, 5: 9500, 6: 10000, 7: 30000, 8: 20000}


def _append_at(client: RawClient, topic: str, *timestamps: int) -> None:
    client.append(topic, batches.build([Record(b"v", timestamp=timestamp) for timestamp in timestamps]))


def _check_timestamp_lookups(client: RawClient, topic: str, expected_offsets: dict[int, int | None]) -> None:
    for version in client.supported_versions("list_offsets"):
        for timestamp, offset in expected_offsets.items():
            result = client.list_offset(topic, timestamp, version=version)
            expected = NONE if offset is None else (offset, TIMESTAMP_BY_OFFSET[offset])
            assert (result.error_code, result.offset, result.timestamp) == (0, *expected), (version, timestamp)
            if version >= 4:
                assert result.leader_epoch == (-1 if offset is None else 0)


IN_ORDER_LOOKUPS = {1: 0, 3000: 1, 4000: 1, 9000: None}
OUT_OF_ORDER_LOOKUPS = {1: 0, 8500: 5, 9500: 5, 9501: None}
WITHIN_BATCH_LOOKUPS = {15000: 7, 30001: None}


def _check_clients(bootstrap: str, topic: str) -> None:
    for name, library in PYTHON_CLIENTS.items():
        with library.consumer(bootstrap) as consumer:
            for timestamp, offset in {4000: 1, 9500: 5, 15000: 7, 30001: None}.items():
                assert consumer.offset_for_time(topic, 0, timestamp) == offset, name
                if offset is not None and name != "librdkafka":  # which does not report the timestamp
                    assert consumer.find_time(topic, 0, timestamp).timestamp == TIMESTAMP_BY_OFFSET[offset]


@pytest.mark.parametrize("configs", [{}, {"segment_ms": "1500"}], ids=["one segment", "many segments"])
def test_offsets_by_timestamp(broker: BrokerProcess, client: RawClient, make_name, configs: dict) -> None:
    topic = make_name()
    client.create_topic(topic, **configs, retention_ms="-1")
    for timestamp in (2000, 4000, 6000, 8000):
        _append_at(client, topic, timestamp)
    _check_timestamp_lookups(client, topic, IN_ORDER_LOOKUPS)
    _append_at(client, topic, 1000)
    _append_at(client, topic, 9500)
    _check_timestamp_lookups(client, topic, OUT_OF_ORDER_LOOKUPS)
    _append_at(client, topic, 10000, 30000, 20000)
    _check_timestamp_lookups(client, topic, WITHIN_BATCH_LOOKUPS | {9000: 5})
    segments = list((broker.data_directory / f"{topic}-0").glob("*.log"))
    assert len(segments) > 2 if configs else len(segments) == 1
    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 1)
        _check_timestamp_lookups(
            new_client, topic, {1: 0, 3000: 1, 4000: 1, 9000: 5, **{9500: 5, 9501: 6}, **WITHIN_BATCH_LOOKUPS}
        )
    _check_clients(broker.bootstrap, topic)


def test_duplicate_partition_is_rejected(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    rows = [{"partition_index": 0, "timestamp": timestamp} for timestamp in (-2, -1)]
    for version in client.supported_versions("list_offsets"):
        response = client.request("list_offsets", version, replica_id=-1, topics=[{"name": topic, "partitions": rows}])
        assert {row.partition_index for row in response.topics[0].partitions} == {0}
        assert {row.error_code for row in response.topics[0].partitions} == {42}


SPECIAL_SINCE = {-1: 1, -2: 1, -3: 7, -4: 8, -5: 9, -6: 11, -99: 1000}


@pytest.mark.parametrize("timestamp", SPECIAL_SINCE)
def test_special_timestamps_require_minimum_version(client: RawClient, make_name, timestamp: int) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("v"))
    for version in client.supported_versions("list_offsets"):
        expected = 0 if version >= SPECIAL_SINCE[timestamp] else 35
        assert client.list_offset(topic, timestamp, version=version).error_code == expected, version


@pytest.mark.parametrize("is_commit", [True, False], ids=["commit", "abort"])
def test_read_committed_stops_at_open_transaction(client: RawClient, make_name, is_commit: bool) -> None:
    topic = make_name()
    client.create_topic(topic)
    _append_at(client, topic, 1000, 2000, 3000, 4000, 5000)
    producer = RawProducer(client, make_name("txn")).init()
    assert producer.add_partitions(topic, 0) == [0]
    batch = batches.build(
        [Record(b"t", timestamp=timestamp) for timestamp in (6000, 7000, 8000)],
        attributes=batches.TRANSACTIONAL,
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        base_sequence=0,
    )
    assert producer.produce(topic, batch).error_code == 0

    def latest(isolation: int) -> list[int]:
        found = (
            client.list_offset(topic, -1, version=version, isolation=isolation)
            for version in client.supported_versions("list_offsets", *range(2, 12))
        )
        return sorted({row.offset for row in found})

    def at_5500(isolation: int) -> tuple[int, int, int]:
        found = client.list_offset(topic, 5500, isolation=isolation)
        return found.error_code, found.offset, found.timestamp

    assert (latest(0), latest(1)) == ([8], [5])
    assert (at_5500(0), at_5500(1)) == ((0, 5, 6000), (0, -1, -1))
    assert producer.finish(commit=is_commit) == 0
    assert wait_for_markers(client, topic) == 9
    assert (latest(0), latest(1)) == ([9], [9])
    assert at_5500(0) == at_5500(1) == (0, 5, 6000)


def _end_of_epoch(
    client: RawClient,
    version: int,
    topic: str,
    leader_epoch: int,
    *,
    current: int = -1,
    replica: int = -1,
    partition: int = 0,
):
    row = {"partition": partition, "current_leader_epoch": current, "leader_epoch": leader_epoch}
    replica_id = {"replica_id": replica} if version >= 3 else {}
    response = client.request(
        "offset_for_leader_epoch", version, topics=[{"topic": topic, "partitions": [row]}], **replica_id
    )
    [[result]] = [entry.partitions for entry in response.topics]
    assert result.partition == partition
    return result.error_code, result.leader_epoch, result.end_offset


def test_offset_for_leader_epoch(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("a", "b", "c"))
    current = client.topic(topic).partitions[0].leader_epoch
    for version in client.supported_versions("offset_for_leader_epoch"):
        for replica in (-1, -2) if version >= 3 else (-1,):
            for known in (-1, current):

                def lookup(epoch: int, known: int = known, replica: int = replica, version: int = version):
                    return _end_of_epoch(client, version, topic, epoch, current=known, replica=replica)

                assert lookup(current) == (0, current, 3)
                assert lookup(-1) == (0, -1, -1)
                assert lookup(current + 100) == (0, -1, -1)
            too_new = _end_of_epoch(client, version, topic, current, current=current + 100, replica=replica)
            assert too_new == (75, -1, -1)
        assert _end_of_epoch(client, version, topic, current, partition=7) == (3, -1, -1)
        assert _end_of_epoch(client, version, "missing", current) == (3, -1, -1)


def test_leader_epoch_increases_after_restart(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("a", "b", "c"))
    old = client.topic(topic).partitions[0].leader_epoch
    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 1)
        new = new_client.topic(topic).partitions[0].leader_epoch
        assert new > old
        assert _end_of_epoch(new_client, 3, topic, old, current=old) == (74, -1, -1)
        new_client.append(topic, batches.from_values("d"))
        assert _end_of_epoch(new_client, 3, topic, old, current=new) == (0, old, 3)
        assert _end_of_epoch(new_client, 3, topic, new, current=new) == (0, new, 4)
