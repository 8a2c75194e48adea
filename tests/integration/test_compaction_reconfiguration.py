"""Log compaction after changes to size limits, compression and the cleanup policy."""

import random
import time

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import START, active_base_offset, partition_dir, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record

PROPERTIES = {
    "log.initial.task.delay.ms": "100",
    "log.retention.check.interval.ms": "200",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.min.cleanable.ratio": "0.01",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "100",
}


def _batch(*pairs: tuple[bytes, bytes | None], timestamp: int = START, **options: object) -> bytes:
    return batches.build([Record(value, key, timestamp=timestamp) for key, value in pairs], **options)


def _read_latest_values(client: RawClient, topic: str, offset: int = 0) -> dict[bytes | None, bytes | None]:
    """Read everything from an offset on, and return the last value of each key."""
    return {record.key: record.value for record in batches.parse_records(client.fetch_all(topic, offset=offset))}


def _roll_and_compact(broker: BrokerProcess, client: RawClient, topic: str, number: int) -> None:
    """Append a record that rolls the segment, then wait for compaction."""
    padding = random.Random(number).randbytes(60_000)
    client.append(topic, _batch((b"roll-%d" % number, padding), timestamp=START + 10_000 * number), acks=-1)
    wait_until_cleaned(broker, topic, active_base_offset(broker, topic))


@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP], ids=["uncompressed", "gzip"])
def test_batches_above_lowered_size_limits_are_compacted(
    broker: BrokerProcess, client: RawClient, make_name, codec: int
) -> None:
    topic, other = make_name(), make_name("other")
    # A zero ratio triggers compaction even though the large records dominate the log size.
    client.create_topic(topic, cleanup_policy="compact", segment_ms="5000", min_cleanable_dirty_ratio="0")
    client.create_topic(other, cleanup_policy="compact", internal_segment_bytes="100000")
    large = {b"large-%d" % number: random.Random(number).randbytes(800_000) for number in range(3)}
    for key, value in large.items():
        client.append(topic, _batch((key, value), codec=codec))
    small = [b"small-%d" % number for number in range(2000)]
    client.append(topic, _batch(*((key, b"1") for key in small), codec=codec))
    set_configs(client, topic, max_message_bytes="100000", internal_segment_bytes="100000")
    # Wait until the new limit takes effect.
    eventually(
        lambda: client.produce(topic, _batch((b"probe", bytes(200_000)))).error_code == 10,
        what="the lower size limit to apply",
    )
    for round_number in range(1, 4):
        client.append(
            topic, _batch(*((key, b"%d" % round_number) for key in small), codec=codec, timestamp=START + 100)
        )
        client.append(other, _batch(*((b"k%d" % key, b"%d" % round_number) for key in range(2000))))
        for name in (topic, other):
            _roll_and_compact(broker, client, name, round_number)
        found = _read_latest_values(client, topic)
        assert {key: found[key] for key in large} == large
        assert {found[key] for key in small} == {b"%d" % round_number}
        stored = batches.parse_records(client.fetch_all(topic))
        assert len([record for record in stored if record.key == small[0]]) <= 2


def test_compaction_after_disabling_compression(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, cleanup_policy="compact", internal_segment_bytes="100000", compression_type="gzip")
    keys = [b"k%d" % number for number in range(300)]
    for _ in range(2):
        for first in range(0, 300, 50):
            client.append(topic, _batch(*((key, bytes(1500)) for key in keys[first : first + 50])))
    set_configs(client, topic, compression_type="uncompressed")
    eventually(lambda: _probe_codec(client, topic) == batches.NONE, what="the new codec to apply")
    for number in range(1, 4):
        _roll_and_compact(broker, client, topic, number)
        found = _read_latest_values(client, topic)
        assert {key: found[key] for key in keys} == dict.fromkeys(keys, bytes(1500))


def _probe_codec(client: RawClient, topic: str) -> int:
    offset = client.append(topic, _batch((b"probe", bytes(500))))
    return batches.parse(client.fetch(topic, offset).records)[0].codec


def test_switching_between_cleanup_policies(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, cleanup_policy="compact", segment_ms="1", retention_ms="-1")
    now = int(time.time() * 1000)
    expected: dict[bytes, bytes] = {}

    def write(count: int, *, first_ms: int) -> int:
        """Append one record per segment, with repeating keys."""
        for number in range(count):
            key, value = b"k%d" % (number % 3), b"%d-%d" % (first_ms, number)
            expected[key] = value
            end = client.append(topic, _batch((key, value), timestamp=first_ms + 10 * number))
        return end

    end = write(7, first_ms=now - 3_600_000)
    wait_until_cleaned(broker, topic, end)
    assert _read_latest_values(client, topic) == expected
    assert len(batches.parse_records(client.fetch_all(topic))) <= 4

    set_configs(client, topic, cleanup_policy="delete", retention_ms="1000")
    eventually(lambda: client.start_offset(topic) == end + 1, what="the compacted segments to expire")
    expected.clear()
    set_configs(client, topic, retention_ms="-1")
    eventually(lambda: _old_record_is_retained(client, topic), what="unlimited retention to apply")
    first = client.end_offset(topic)
    end = write(6, first_ms=now - 1_800_000)
    assert delete_records(client, topic, first + 2).low_watermark == first + 2
    eventually(
        lambda: min(partition_dir(broker, topic).glob("*.log")).stem == f"{first + 2:020}",
        what="segments below the log start offset to be deleted",
    )
    assert _read_latest_values(client, topic, first + 2) == expected

    set_configs(client, topic, cleanup_policy="compact,delete")
    end = write(6, first_ms=now - 1_700_000)
    wait_until_cleaned(broker, topic, end)
    assert _read_latest_values(client, topic, first + 2) == expected
    assert len(batches.parse_records(client.fetch_all(topic, offset=first + 2))) <= 4
    set_configs(client, topic, retention_ms="1000")
    eventually(lambda: client.start_offset(topic) == end + 1, what="retention to delete the compacted segments")
    expected.clear()

    set_configs(client, topic, cleanup_policy="compact", retention_ms="1000")
    end = write(6, first_ms=now - 1_600_000)
    wait_until_cleaned(broker, topic, end)
    assert _read_latest_values(client, topic, client.start_offset(topic)) == expected
    assert delete_records(client, topic, end).error_code == 44


def _old_record_is_retained(client: RawClient, topic: str) -> bool:
    """Append an old record and return whether it survives a retention check."""
    end = client.append(topic, _batch((b"probe", b""), timestamp=START)) + 1
    deadline = time.monotonic() + 0.5
    while time.monotonic() < deadline:
        if client.start_offset(topic) == end:
            return False
        time.sleep(0.02)
    return True


def test_switching_policy_during_compaction(broker: BrokerProcess, client: RawClient, make_name) -> None:
    """The log stays readable if the policy changes repeatedly while the cleaner is running."""
    topic = make_name()
    client.create_topic(topic, cleanup_policy="compact", segment_ms="1", retention_ms="-1")
    expected: dict[bytes, bytes] = {}
    policies = ("delete", "compact,delete", "compact")
    for number in range(60):
        for part in range(5):
            key, value = b"k%d" % (number * 5 % 50 + part), random.Random(number).randbytes(5000)
            expected[key] = value
            end = client.append(topic, _batch((key, value), timestamp=START + (number * 5 + part) * 10))
        set_configs(client, topic, cleanup_policy=policies[number % 3])
        if number % 10 == 9:
            assert _read_latest_values(client, topic) == expected
    end = client.append(topic, _batch((b"last", b""), timestamp=START + 100_000))
    wait_until_cleaned(broker, topic, end)
    assert _read_latest_values(client, topic) == {**expected, b"last": b""}
    assert len(batches.parse_records(client.fetch_all(topic))) == len(expected) + 1
