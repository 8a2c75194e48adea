"""Retention with extreme timestamps, and DeleteRecords."""

import re
import time

import pytest
from confluent_kafka import Consumer

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import START, partition_dir
from tests.support.formats import batches
from tests.support.formats.batches import Record

PROPERTIES = {
    "log.initial.task.delay.ms": "100",
    "log.retention.check.interval.ms": "200",
    "log.segment.delete.delay.ms": "100",
    "offsets.topic.num.partitions": "1",
}
FOREVER = str(2**63 - 1)
OFFSET_OUT_OF_RANGE, UNKNOWN_TOPIC, POLICY_VIOLATION, INVALID_TOPIC = 1, 3, 44, 17
SEGMENT_PER_BATCH = {"segment_ms": "1"}


def _batch_at(*timestamps: int, size: int = 1) -> bytes:
    return batches.build([Record(b"v" * size, b"k", timestamp=timestamp) for timestamp in timestamps])


def _now() -> int:
    return int(time.time() * 1000)


def _offset_range(client: RawClient, topic: str, partition: int = 0) -> tuple[int, int]:
    return client.start_offset(topic, partition), client.end_offset(topic, partition)


def _wait_for_a_retention_run(client: RawClient, topic: str) -> None:
    """Wait for a full retention pass by appending expired records and watching them get deleted."""
    for _ in range(2):  # the first pass may have checked the other topics too early
        end = client.append(topic, _batch_at(1000)) + 1
        eventually(lambda end=end: _offset_range(client, topic) == (end, end), what="a retention run")


def test_retention_with_future_timestamps(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic, probe_topic = make_name("future"), make_name("clock")
    client.create_topic(probe_topic, retention_ms="1000")
    configs = {"retention_ms": "1000", "message_timestamp_after_max_ms": FOREVER, "internal_segment_bytes": "100"}
    client.create_topic(topic, 3, **configs)
    future_timestamps = (_now() * 1000, 2**62, START)
    for partition, timestamps in enumerate(
        (future_timestamps, (2**62, _now() * 1000, START), (START, START + 1, START + 2))
    ):
        for offset, timestamp in enumerate(timestamps):
            assert client.append(topic, _batch_at(timestamp), partition) == offset
    # Only partition 2 expires. A segment with a future timestamp blocks deletion of later segments.
    eventually(lambda: _offset_range(client, topic, 2) == (3, 3), what="records with past timestamps to expire")
    _wait_for_a_retention_run(client, probe_topic)
    assert [_offset_range(client, topic, partition) for partition in (0, 1)] == [(0, 3), (0, 3)]
    for timestamp in (0, START, _now() * 1000, 2**62, 2**62 + 1, 2**63 - 1):
        for partition in range(3):
            assert client.list_offset(topic, timestamp, partition).error_code == 0
    assert client.list_offset(topic, 2**62, 0).offset == 1
    assert client.list_offset(topic, 2**62 + 1, 0).offset == -1
    assert client.list_offset(topic, -3, 0, version=7).offset == 1

    assert delete_records(client, topic, 1, 0).low_watermark == 1
    eventually(
        lambda: len(list(partition_dir(broker, topic, 0).glob("*.log"))) == 2,
        what="the segment below the log start offset to be deleted",
    )
    size = len(_batch_at(1))
    set_configs(client, topic, retention_bytes=str(size))
    # Once the two future segments are deleted by size, the old segment after them expires.
    for partition in (0, 1):
        eventually(
            lambda partition=partition: _offset_range(client, topic, partition) == (3, 3), what="size-based retention"
        )
    warnings = re.findall(rf"^.*\bWARN.*{topic}-[01].*$", broker.log_text(), re.MULTILINE)
    assert len(warnings) < 60


def test_retention_with_old_and_missing_timestamps(broker: BrokerProcess, client: RawClient, make_name) -> None:
    past, none, mixed = make_name("a"), make_name("b"), make_name("c")
    for topic in (past, none, mixed):
        client.create_topic(topic, retention_ms="60000")
    consumer = Consumer(
        {"bootstrap.servers": broker.bootstrap, "group.id": make_name("g"), "auto.offset.reset": "earliest"}
    )
    client.append(none, _batch_at(-1, -1))
    client.append(mixed, _batch_at(START, _now(), START))
    client.append(mixed, _batch_at(START))
    client.append(past, _batch_at(1_500_000_000, 1_500_000_000))
    eventually(lambda: _offset_range(client, past) == (2, 2), what="the active segment to be rolled and deleted")
    consumer.subscribe([past])
    _wait_for_a_retention_run(client, past)
    assert (_offset_range(client, none), _offset_range(client, mixed)) == ((0, 2), (0, 4))

    new_offset = client.append(past, _batch_at(_now()))
    message = eventually(lambda: consumer.poll(0.1), what="the new record")
    assert (message.error(), message.offset()) == (None, new_offset)
    consumer.close()
    eventually(
        lambda: [int(log.stem) for log in partition_dir(broker, past).glob("*.log")] == [new_offset],
        what="the files of the deleted segments to be removed",
    )


def test_delete_records(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic, compacted = make_name(), make_name("compacted")
    client.create_topic(topic)
    client.create_topic(compacted, cleanup_policy="compact")
    client.append(topic, batches.from_values(*(f"{number}" for number in range(10)), timestamp=_now()))
    client.append(compacted, _batch_at(_now()))

    def delete_before(offset: int, name: str = topic, partition: int = 0) -> tuple[int, int]:
        result = delete_records(client, name, offset, partition)
        return result.error_code, result.low_watermark

    assert delete_before(4) == (0, 4)
    assert client.start_offset(topic) == 4
    assert client.fetch(topic, 0).error_code == OFFSET_OUT_OF_RANGE
    assert client.fetch(topic, 3).error_code == OFFSET_OUT_OF_RANGE
    assert batches.parse(client.fetch(topic, 4).records)[0].base_offset == 0
    assert delete_before(2) == (0, 4)
    assert delete_before(11) == (OFFSET_OUT_OF_RANGE, -1)
    assert delete_before(-2) == (OFFSET_OUT_OF_RANGE, -1)
    assert delete_before(5, "missing") == (UNKNOWN_TOPIC, -1)
    assert delete_before(0, topic, 7) == (UNKNOWN_TOPIC, -1)
    assert delete_before(1, compacted) == (POLICY_VIOLATION, -1)
    commit(client, "g", topic, 1)
    assert delete_before(1, "__consumer_offsets") == (INVALID_TOPIC, -1)
    assert client.start_offset(topic) == 4
    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 1)
        assert _offset_range(new_client, topic) == (4, 10)
        result = delete_records(new_client, topic, -1)
        assert (result.error_code, result.low_watermark) == (0, 10)
        assert _offset_range(new_client, topic) == (10, 10)
        assert new_client.append(topic, batches.from_values("next")) == 10


def test_log_start_offset_survives_crash(broker: BrokerProcess, make_name, is_reference: bool) -> None:
    if is_reference:
        pytest.skip("Apache Kafka checkpoints log start offsets only once a minute")
    topic = make_name()
    with RawClient(address(broker)) as client:
        client.create_topic(topic)
        client.append(topic, batches.from_values(*(f"{number}" for number in range(10)), timestamp=_now()))
        assert delete_records(client, topic, 7).low_watermark == 7
    broker.kill()
    broker.start()
    with RawClient(address(broker)) as client:
        eventually(lambda: client.list_offset(topic, -1).error_code == 0)
        assert _offset_range(client, topic) == (7, 10)


def test_segments_below_log_start_offset_are_deleted(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, **SEGMENT_PER_BATCH, retention_ms="-1")
    for number in range(5):
        client.append(topic, _batch_at(START + 10 * number, START + 10 * number))
    assert delete_records(client, topic, 5).low_watermark == 5

    def base_offsets() -> list[int]:
        return [int(path.stem) for path in sorted(partition_dir(broker, topic).glob("*.log*")) if path.suffix == ".log"]

    eventually(lambda: base_offsets() == [4, 6, 8], what="segments 0 and 2 to be deleted")
    eventually(
        lambda: not list(partition_dir(broker, topic).glob("*.deleted")), what="the .deleted files to be removed"
    )
    assert _offset_range(client, topic) == (5, 10)
    assert [
        record.offset for record in batches.parse_records(client.fetch_all(topic, offset=5)) if record.offset >= 5
    ] == [*range(5, 10)]


@pytest.mark.parametrize("version", [0, 1, 2])
def test_delete_records_in_every_version(client: RawClient, make_name, version: int) -> None:
    if not client.supports("delete_records", version):
        pytest.skip(f"version {version} is not supported")
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, _batch_at(_now(), _now()))
    rows = [{"name": topic, "partitions": [{"partition_index": 0, "offset": 1}]}]
    [response] = client.request("delete_records", version, topics=rows, timeout_ms=15000).topics
    [result] = response.partitions
    assert (response.name, result.error_code, result.low_watermark) == (topic, 0, 1)
