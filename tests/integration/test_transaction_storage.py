"""Transaction index recovery and compaction of transactional logs.

The log files are generated up front, so the tests do not depend on the transaction coordinator.
"""

import itertools
import struct
import time

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.clients.transactions import TransactionalLog, read_committed
from tests.support.faults.disk import partition_dir, replace_log, start, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record

PROPERTIES = {
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.min.cleanable.ratio": "0.01",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "100",
}
START = int(time.time() * 1000) - 3_600_000
TWO_PRODUCERS = (70_001, 70_002)
# The keys of markers, which user records may have as well.
ABORT_KEY, COMMIT_KEY = bytes(4), struct.pack(">hh", 0, 1)


def _ten_transactions() -> TransactionalLog:
    """Two producers take turns to commit and abort; every transaction spans two segments."""
    log = TransactionalLog(START)
    numbers = itertools.count()
    for turn in range(10):
        producer_id, codec = TWO_PRODUCERS[turn % 2], turn % 5
        keys = (ABORT_KEY, COMMIT_KEY, b"k%d" % (turn % 4), b"own-%d" % turn)
        log.write(producer_id, *((key, b"%d" % next(numbers)) for key in keys), codec=codec)
        log.roll()
        log.write(producer_id, *((key, b"%d" % next(numbers)) for key in keys[1:3]), codec=codec)
        log.end(producer_id, is_commit=turn % 4 in (0, 3))
    return log


def _start_with_log(broker: BrokerProcess, topic: str, log: TransactionalLog, **configs: str) -> RawClient:
    with RawClient(address(broker)) as client:
        client.create_topic(topic, **configs)
    broker.kill()
    replace_log(broker, topic, log.segments)
    client = start(broker, topic)
    eventually(
        lambda: client.list_offset(topic, -1, isolation=1).offset == log.next_offset,
        what="the last stable offset to reach the log end",
    )
    return client


def _consume(bootstrap: str, topic: str, isolation: str, end: int) -> list[tuple[int, bytes, bytes | None]]:
    records, end_offset = read_to_end(bootstrap, topic, offset=0, isolation_level=isolation)
    assert end_offset == end
    return [(record.offset, record.key, record.value) for record in records]


def _as_tuples(records: list[Record]) -> list[tuple[int, bytes | None, bytes | None]]:
    return [(record.offset, record.key, record.value) for record in records]


@pytest.mark.parametrize("damaged_first", [0, 1, 2])
def test_missing_or_corrupt_transaction_indexes_are_rebuilt(
    broker: BrokerProcess, make_name, damaged_first: int
) -> None:
    topic = make_name()
    log = _ten_transactions()
    with _start_with_log(broker, topic, log, retention_ms="-1") as client:
        assert read_committed(client, topic) == log.committed
    broker.kill()
    indexes = sorted(partition_dir(broker, topic).glob("*.txnindex"))
    assert len([path for path in indexes if path.stat().st_size]) >= 3
    corruptions = (
        lambda path: path.unlink(),
        lambda path: path.write_bytes(path.read_bytes()[:10]),
        lambda path: path.write_bytes(bytes(path.stat().st_size)),
    )
    for number, path in enumerate(indexes):
        corruptions[(number + damaged_first) % 3](path)
    with start(broker, topic) as client:
        assert read_committed(client, topic) == log.committed
        assert _consume(broker.bootstrap, topic, "read_committed", log.next_offset) == _as_tuples(log.committed)
        for offset in range(log.next_offset):
            # Fetch one batch at a time, so that the aborted transactions are those listed for this batch.
            found = client.fetch(topic, offset, isolation=1, partition_max_bytes=1)
            [batch] = batches.parse(found.records)
            listed = {(row.producer_id, row.first_offset) for row in found.aborted_transactions}
            overlapping = {
                (producer_id, first)
                for producer_id, first, last in log.aborted
                if last >= offset and first < batch.next_offset
            }
            assert overlapping <= listed <= {(producer_id, first) for producer_id, first, _ in log.aborted}
        assert client.list_offset(topic, -1, isolation=1).offset == log.next_offset
        assert client.end_offset(topic) == log.next_offset


def test_compaction_preserves_committed_records(broker: BrokerProcess, make_name, is_reference: bool) -> None:
    topic = make_name()
    log = _ten_transactions()
    expected = {record.key: record.value for record in log.committed}
    configs = {"cleanup_policy": "compact", "delete_retention_ms": "0", "segment_ms": "1000"}
    # A dirty ratio of 1.0 prevents cleaning until the log is set up.
    client = _start_with_log(broker, topic, log, **configs, min_cleanable_dirty_ratio="1.0")
    assert {record.key: record.value for record in read_committed(client, topic)} == expected
    set_configs(client, topic, min_cleanable_dirty_ratio="0.01")
    for number in range(4):  # the first only rolls the segment that was active
        key, value = b"later", b"%d" % number
        batch = batches.build([Record(value, key, timestamp=START + 60_000 + number * 10_000)])
        end = client.append(topic, batch)
        expected[key] = value
        wait_until_cleaned(broker, topic, end)
        found = read_committed(client, topic)
        assert {record.key: record.value for record in found} == expected
        assert {record.offset for record in found} <= {record.offset for record in log.committed} | set(
            range(log.next_offset, end + 1)
        )
        _check_uncommitted(client, topic, expected)
        assert client.list_offset(topic, -1, isolation=1).offset == client.end_offset(topic) == end + 1
    # One record is left for each key but "later", whose last value may be in the active segment.
    assert len(found) <= len(expected) + 1
    client.close()
    broker.restart()
    with RawClient(address(broker)) as client:
        client.wait_for_topic(topic, 1)
        assert read_committed(client, topic) == found
        assert _consume(broker.bootstrap, topic, "read_committed", end + 1) == _as_tuples(found)
        assert client.list_offset(topic, -1, isolation=1).offset == end + 1


def _check_uncommitted(client: RawClient, topic: str, expected: dict[bytes | None, bytes | None]) -> None:
    """Check that no committed value is missing and that no transaction has lost its marker before its records."""
    stored = batches.parse(client.fetch_all(topic))
    pairs = {
        (record.key, record.value)
        for batch in stored
        if not batch.attributes & batches.CONTROL
        for record in batch.records()
    }
    assert pairs >= expected.items()
    markers = [batch for batch in stored if batch.attributes & batches.CONTROL and batch.count]
    for batch in stored:
        if batch.attributes & batches.TRANSACTIONAL and not batch.attributes & batches.CONTROL and batch.count:
            assert any(
                end.producer_id == batch.producer_id and end.base_offset > batch.base_offset for end in markers
            ), batch
