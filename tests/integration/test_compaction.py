"""Log compaction: null keys, retained values, tombstones and fetching across offset gaps."""

import random
import time

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values, produce_values
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.faults.disk import active_base_offset, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

PROPERTIES = {
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.min.cleanable.ratio": "0.01",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "100",
}
INVALID_RECORD = 87
# One hour ago. A batch more than segment.ms after its segment's first batch triggers a roll.
START = int(time.time() * 1000) - 3_600_000
SEGMENT_PER_BATCH = {"segment_ms": "1"}


def _batch(*pairs: tuple[bytes | None, bytes | None], delta_ms: int, **options: object) -> bytes:
    return batches.build([Record(value, key, timestamp=START + delta_ms) for key, value in pairs], **options)


def _records(client: RawClient, topic: str) -> list[tuple[int, bytes | None, bytes | None]]:
    return [(record.offset, record.key, record.value) for record in batches.parse_records(client.fetch_all(topic))]


@pytest.mark.parametrize("codec", [batches.NONE, batches.LZ4], ids=["uncompressed", "lz4"])
@pytest.mark.parametrize("policy", ["compact", "compact,delete"])
def test_null_keys_are_rejected(client: RawClient, make_name, policy: str, codec: int) -> None:
    topic = make_name()
    client.create_topic(topic, cleanup_policy=policy)
    invalid_batch = _batch((b"a", b"1"), (None, b"2"), (b"c", b"3"), delta_ms=0, codec=codec)
    for version in client.supported_versions("produce", *range(3, 13)):
        [entry] = client.request("produce", version, **produce_values(topic, {0: invalid_batch})).responses
        [result] = entry.partition_responses
        assert (result.error_code, result.base_offset) == (INVALID_RECORD, -1), version
        if version >= 8:
            assert [row.batch_index for row in result.record_errors] == [1], version
    assert client.end_offset(topic) == 0
    assert client.append(topic, _batch((b"", b"1"), (b"c", b"3"), delta_ms=0, codec=codec)) == 0


def test_null_keys_are_kept_after_enabling_compaction(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, **SEGMENT_PER_BATCH)
    client.append(topic, _batch((b"a", b"1"), (None, b"2"), (b"", b"3"), delta_ms=0))
    client.append(topic, _batch((None, b"4"), delta_ms=10, codec=batches.GZIP))
    client.append(topic, _batch((b"a", b"5"), delta_ms=20))
    set_configs(client, topic, cleanup_policy="compact")
    client.append(topic, _batch((b"active", b""), delta_ms=30))
    wait_until_cleaned(broker, topic, 5)
    assert _records(client, topic) == [
        (1, None, b"2"),
        (2, b"", b"3"),
        (3, None, b"4"),
        (4, b"a", b"5"),
        (5, b"active", b""),
    ]


def _shuffled(seed: int) -> list[Record]:
    order = [number % 10 for number in range(1000)]
    random.Random(seed).shuffle(order)
    return [
        Record(b"value-%d" % number, b"key-%d" % key, ((b"n", b"%d" % number),), START + number, number)
        for number, key in enumerate(order)
    ]


def test_compaction_keeps_latest_value_per_key(
    broker: BrokerProcess, client: RawClient, make_name, is_reference: bool
) -> None:
    topic = make_name()
    client.create_topic(topic, cleanup_policy="compact", internal_segment_bytes="4096", segment_ms="1800000")
    records = _shuffled(2)
    sent: dict[int, Batch] = {}
    for number, first in enumerate(range(0, len(records), 7)):
        batch = batches.build(records[first : first + 7], codec=number % 5)
        assert client.append(topic, batch) == first
        sent[first] = batches.parse(batch)[0]
    roll = Record(b"", b"roll", timestamp=START + 2_000_000, offset=len(records))
    client.append(topic, batches.build([roll]))
    active = active_base_offset(broker, topic)
    assert active == len(records)
    wait_until_cleaned(broker, topic, active)

    newest = {record.key: record for record in records}
    expected = [*sorted(newest.values(), key=lambda record: record.offset), roll]
    stored = client.fetch_all(topic)
    assert batches.parse_records(stored) == expected
    _check_batches(batches.parse(stored), sent)
    if not is_reference:  # Kafka's lookup fails once compaction has emptied the first segment
        _check_timestamp_lookups(client, topic, expected)
    assert (client.start_offset(topic), client.end_offset(topic)) == (0, len(records) + 1)
    assert [record.offset for record in read_to_end(broker.bootstrap, topic, offset=0)[0]] == [
        record.offset for record in expected
    ]

    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 1)
        assert new_client.fetch_all(topic) == stored
        assert new_client.end_offset(topic) == len(records) + 1
        if not is_reference:
            _check_timestamp_lookups(new_client, topic, expected)


def _check_batches(found: list[Batch], sent: dict[int, Batch]) -> None:
    previous_end_offset = 0
    for batch in found:
        assert batch.has_valid_crc
        assert batch.base_offset >= previous_end_offset
        previous_end_offset = batch.next_offset
        if batch.base_offset in sent:
            original = sent[batch.base_offset]
            assert batch.last_offset_delta == original.last_offset_delta
            assert batch.count == 0 or batch.codec == original.codec


def _check_timestamp_lookups(client: RawClient, topic: str, records: list[Record]) -> None:
    """Check that ListOffsets finds each record. Timestamps must be increasing."""
    before = START
    for record in records:
        for timestamp in (before, record.timestamp):
            found = client.list_offset(topic, timestamp)
            assert (found.error_code, found.offset, found.timestamp) == (0, record.offset, record.timestamp)
        before = record.timestamp + 1
    assert client.list_offset(topic, before).offset == -1


def test_tombstones_are_retained_until_delete_horizon(broker: BrokerProcess, client: RawClient, make_name) -> None:
    short_retention, long_retention = make_name("soon"), make_name("late")
    for topic, retention in ((short_retention, "5000"), (long_retention, "3600000")):
        client.create_topic(topic, cleanup_policy="compact", delete_retention_ms=retention, **SEGMENT_PER_BATCH)
        client.append(topic, _batch((b"k", b"old"), delta_ms=0))
        client.append(topic, _batch((b"k", None), delta_ms=10))
    start_time = time.monotonic()

    def clean_once_more(number: int) -> None:
        """Roll the segment by appending an unrelated key, then wait for compaction."""
        ends = {
            topic: client.append(topic, _batch((b"u%d" % number, b""), delta_ms=20 + number * 10)) for topic in topics
        }
        for topic, end in ends.items():
            wait_until_cleaned(broker, topic, end)

    topics = [short_retention, long_retention]
    for number in range(2):
        clean_once_more(number)
        seen = {topic: batches.parse_records(client.fetch_all(topic)) for topic in topics}
        if time.monotonic() - start_time < 4.5:  # on a slow machine the delete horizon may already have passed
            assert b"k" in [record.key for record in seen[short_retention]]
        for topic in topics:
            for record in seen[topic]:
                if record.key == b"k":
                    assert (record.offset, record.value, record.timestamp) == (1, None, START + 10)
    for batch in batches.parse(client.fetch_all(long_retention)):
        if batch.base_offset == 1:
            assert batch.attributes & DELETE_HORIZON
            assert abs(batch.base_timestamp - (time.time() * 1000 + 3_600_000)) < 60_000

    numbers = iter(range(2, 1000))

    def tombstone_is_gone() -> bool:
        clean_once_more(next(numbers))
        return b"k" not in [record.key for record in batches.parse_records(client.fetch_all(short_retention))]

    eventually(tombstone_is_gone, interval_s=0.5, what="the tombstone to be removed")
    assert time.monotonic() - start_time > 5
    [tombstone] = [record for record in batches.parse_records(client.fetch_all(long_retention)) if record.key == b"k"]
    assert (tombstone.offset, tombstone.value, tombstone.timestamp) == (1, None, START + 10)


DELETE_HORIZON = 0x40
LOG_END_OFFSET = 22


def _create_log_with_gaps(broker: BrokerProcess, client: RawClient, topic: str) -> list[Batch]:
    """Create a compacted log with gaps inside a batch, across a whole batch and at the end of a segment."""
    client.create_topic(topic, cleanup_policy="compact", internal_segment_bytes="1600")
    for first in range(0, 12, 4):
        keys = range(first, first + 4)
        client.append(topic, _batch(*((b"k%02d" % key, b"1" * 100) for key in keys), delta_ms=first))
    overwritten_keys = (1, 2, 4, 5, 6, 7, 10, 11)
    client.append(topic, _batch(*((b"k%02d" % key, b"2" * 30) for key in overwritten_keys), delta_ms=12))
    client.append(topic, _batch((b"filler", b"f" * 800), delta_ms=13))
    client.append(topic, _batch((b"active", b"a" * 1200), delta_ms=14))
    active = active_base_offset(broker, topic)
    assert active == LOG_END_OFFSET - 1
    wait_until_cleaned(broker, topic, active)
    stored = batches.parse(client.fetch_all(topic))
    offsets = [record.offset for batch in stored for record in batch.records()]
    assert offsets == [0, 3, 8, 9, *range(12, LOG_END_OFFSET)]
    return stored


def test_fetch_skips_compacted_offsets(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    stored = _create_log_with_gaps(broker, client, topic)
    topic_id = client.topic(topic).topic_id
    for offset in range(LOG_END_OFFSET):
        expected = next(batch.base_offset for batch in stored if batch.last_offset >= offset)
        for size in (1, 50_000_000):
            for version in client.supported_versions("fetch", 4, client.max_version("fetch")):
                found = client.fetch(topic, offset, version=version, partition_max_bytes=size)
                assert (found.error_code, batches.parse(found.records)[0].base_offset) == (0, expected), offset
            row = fetch_row(0, offset, partition_max_bytes=size)
            version = client.max_version("fetch")
            values = fetch_values(
                [{"topic_id": topic_id, "partitions": [row]}], version=version, session_id=0, session_epoch=0
            )
            response = client.request("fetch", version, **values)
            assert response.session_id != 0
            [[found]] = [entry.partitions for entry in response.responses]
            assert (found.error_code, batches.parse(found.records)[0].base_offset) == (0, expected), offset


def test_clients_skip_compacted_offsets(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    stored = _create_log_with_gaps(broker, client, topic)
    offsets = [record.offset for batch in stored for record in batch.records()]
    for name, library in PYTHON_CLIENTS.items():
        with library.consumer(broker.bootstrap, fetch_max_wait_ms=20) as consumer:
            for start_offset in range(LOG_END_OFFSET):
                expected = [offset for offset in offsets if offset >= start_offset]
                consumer.seek(topic, 0, start_offset)
                assert [record.offset for record in consumer.read(len(expected))] == expected, name
