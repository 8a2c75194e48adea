"""Compaction leaves the same records, offsets and batches as Kafka's log cleaner.

Both brokers clean at the same points: a dirty ratio of 1 disables cleaning and 0 forces it.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.support.brokers.pair import DELETE_HORIZON, BrokerPair, batch_layout, consumer_view, segment_names
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import active_base_offset, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record
from tests.support.formats.segment_files import stored_batches

pytestmark = pytest.mark.jvm

NOW = int(time.time() * 1000)
START = NOW - 4 * 3_600_000
NEVER_CLEAN, ALWAYS_CLEAN = "1", "0"
CONFIGS = {"cleanup_policy": "compact", "segment_ms": "1800000", "min_cleanable_dirty_ratio": NEVER_CLEAN}

# Batches to append, with None wherever the cleaner should run.
Script = Sequence[bytes | None]


def _clean(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Clean all but the active segment in one round."""
    set_configs(client, topic, min_cleanable_dirty_ratio=ALWAYS_CLEAN)
    wait_until_cleaned(broker, topic, active_base_offset(broker, topic))
    set_configs(client, topic, min_cleanable_dirty_ratio=NEVER_CLEAN)


def _run(script: Script, **configs: str) -> Callable[[str, BrokerProcess, RawClient], list[Batch]]:
    def run(topic: str, broker: BrokerProcess, client: RawClient) -> list[Batch]:
        client.create_topic(topic, **CONFIGS | configs)
        for step in script:
            if step is None:
                _clean(broker, client, topic)
            else:
                client.append(topic, step)
        return stored_batches(broker.data_directory, topic)

    return run


def _compare(pair: BrokerPair, topic: str, script: Script, **configs: str) -> list[Batch]:
    """Run a script on both brokers, compare visible records and batch layout, and return our batches."""
    run = _run(script, **configs)
    stored = pair.run_on_both(lambda broker, client: run(topic, broker, client))
    pair.assert_same(lambda _, client: consumer_view(client, topic))
    ours, kafka = (batch_layout(found) for found in stored)
    assert ours == kafka
    assert all(batch.has_valid_crc for found in stored for batch in found)
    return stored[0]


def _batch(*pairs: tuple[bytes, bytes | None], delta_ms: int, **options: Any) -> bytes:
    return batches.build([Record(value, key, timestamp=START + delta_ms) for key, value in pairs], **options)


def _roll(number: int = 1) -> bytes:
    """Build a batch whose timestamp forces a segment roll."""
    return _batch((b"roll-%d" % number, b""), delta_ms=number * 1_900_000)


def _random_batches(seed: int, count: int, codecs: Sequence[int], *, tombstones: bool = False) -> list[bytes]:
    rng = random.Random(seed)
    built, delta_ms = [], 0
    for number in range(count):
        records = []
        for _ in range(rng.choice((1, 1, 2, 7, 20))):
            delta_ms += 1
            key = b"key-%d" % rng.randrange(30)
            value = None if tombstones and rng.random() < 0.3 else rng.randbytes(rng.randrange(40))
            headers = ((b"h", b"%d" % delta_ms),) if rng.random() < 0.5 else ()
            records.append(Record(value, key, headers, START + delta_ms))
        built.append(batches.build(records, codec=codecs[number % len(codecs)]))
    return built


ALL_CODECS = (batches.NONE, batches.GZIP, batches.SNAPPY, batches.LZ4, batches.ZSTD)


@pytest.mark.parametrize("codecs", [ALL_CODECS[:1], *((codec,) for codec in ALL_CODECS[1:]), ALL_CODECS])
def test_latest_value_per_key_is_retained(pair: BrokerPair, unique: str, codecs: tuple[int, ...]) -> None:
    first, second = _random_batches(1, 60, codecs), _random_batches(2, 60, codecs)
    script = [*first, _roll(1), None, *second[:30], _roll(2), None, *second[30:], _roll(3), None]
    # Later batches have earlier timestamps than the roll batch, so segments then roll only by size.
    _compare(pair, unique, script, internal_segment_bytes="4096")
    if codecs == (batches.NONE,):
        assert pair.assert_same(lambda broker, _: segment_names(broker, unique))


def test_tombstones_get_delete_horizon(pair: BrokerPair, unique: str) -> None:
    script = [*_random_batches(3, 40, ALL_CODECS, tombstones=True), _roll(1), None]
    stored = _compare(pair, unique, script, delete_retention_ms="3600000")
    horizons = [batch.base_timestamp for batch in stored if batch.attributes & DELETE_HORIZON]
    assert horizons
    assert all(abs(horizon - (time.time() * 1000 + 3_600_000)) < 60_000 for horizon in horizons)


def test_tombstones_are_retained_before_delete_horizon(pair: BrokerPair, unique: str) -> None:
    first, second = (_random_batches(seed, 40, ALL_CODECS, tombstones=True) for seed in (4, 5))
    script = [*first, _roll(1), None, *second, _roll(2), None, _roll(3), None]
    _compare(pair, unique, script, delete_retention_ms="3600000", internal_segment_bytes="4096")


def test_tombstones_are_removed_after_delete_horizon(pair: BrokerPair, unique: str) -> None:
    first, second = (_random_batches(seed, 40, ALL_CODECS, tombstones=True) for seed in (6, 7))
    script = [*first, _roll(1), None, _roll(2), None, *second, _roll(3), None, _roll(4), None]
    stored = _compare(pair, unique, script, delete_retention_ms="0", internal_segment_bytes="4096")
    values = [record.value for batch in stored for record in batch.records()]
    assert None not in values


def test_empty_batch_preserves_last_producer_sequence(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[Any, ...]]:
        client.create_topic(unique, **CONFIGS)
        producers = [client.producer_id() for _ in range(3)]
        for sequence in range(0, 12, 3):
            for number, producer_id in enumerate(producers):
                records = [Record(b"%d" % sequence, b"k%d" % key, timestamp=START + sequence) for key in range(3)]
                batch = batches.build(
                    records, producer_id=producer_id, producer_epoch=0, base_sequence=sequence, codec=number
                )
                client.append(unique, batch)
        client.append(unique, _batch(*((b"k%d" % key, b"new") for key in range(3)), delta_ms=20))
        client.append(unique, _roll(1))
        _clean(broker, client, unique)
        client.append(unique, _roll(2))
        _clean(broker, client, unique)
        retries = [
            client.produce(
                unique,
                batches.build(
                    [Record(b"9", b"k%d" % key, timestamp=START + 9) for key in range(3)],
                    producer_id=producer_id,
                    producer_epoch=0,
                    base_sequence=9,
                ),
            )
            for producer_id in producers
        ]
        assert [row.error_code for row in retries] == [0, 0, 0]
        return batch_layout(stored_batches(broker.data_directory, unique))

    rows = pair.assert_same(run)
    assert [row[2] for row in rows].count(0) == 3
    pair.assert_same(lambda _, client: consumer_view(client, unique))


def test_keyed_records_written_before_compaction_was_enabled(pair: BrokerPair, unique: str) -> None:
    """Only Kafka deletes the records without a key."""

    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[Any, ...]]:
        client.create_topic(unique, **CONFIGS | {"cleanup_policy": "delete", "retention_ms": "-1"})
        for number, codec in enumerate(ALL_CODECS):
            records = [Record(b"v", key, timestamp=START + number) for key in (b"a", None, b"b", None)]
            client.append(unique, batches.build(records, codec=codec))
            client.append(unique, batches.build(records[1:2] * 3, codec=codec))
        set_configs(client, unique, cleanup_policy="compact")
        client.append(unique, _roll(1))
        _clean(broker, client, unique)
        records = batches.parse_records(client.fetch_all(unique))
        return [(record.offset, record.key, record.value) for record in records if record.key is not None]

    assert {b"a", b"b"} <= {key for _, key, _ in pair.assert_same(run)}


def test_min_compaction_lag_protects_recent_records(pair: BrokerPair, unique: str, now: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[Any, ...]]:
        configs = CONFIGS | {"segment_ms": "1", "min_compaction_lag_ms": "1800000"}
        client.create_topic(unique, **configs)
        for age_minutes in (55, 50, 45, 40, 20, 15, 50, 10, 0):
            record = Record(b"%d" % age_minutes, b"k", timestamp=now - age_minutes * 60_000)
            client.append(unique, batches.build([record]))
        set_configs(client, unique, min_cleanable_dirty_ratio=ALWAYS_CLEAN)
        # Offset 4 starts the first segment with a record newer than min.compaction.lag.ms, so cleaning stops there.
        wait_until_cleaned(broker, unique, 4)
        return batch_layout(stored_batches(broker.data_directory, unique))

    rows = pair.assert_same(run)
    assert [row[0] for row in rows] == [3, 4, 5, 6, 7, 8]


def test_max_compaction_lag_overrides_dirty_ratio(pair: BrokerPair, unique: str, now: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[Any, ...]]:
        client.create_topic(unique, **CONFIGS | {"segment_ms": "1"})
        for age_minutes in (55, 50, 45, 20, 10):
            record = Record(b"%d" % age_minutes, b"k", timestamp=now - age_minutes * 60_000)
            client.append(unique, batches.build([record]))
        set_configs(client, unique, max_compaction_lag_ms="1800000")
        wait_until_cleaned(broker, unique, 4)
        return batch_layout(stored_batches(broker.data_directory, unique))

    assert [row[0] for row in pair.assert_same(run)] == [3, 4]


def test_compact_and_delete_policy(pair: BrokerPair, unique: str, now: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        configs = {"cleanup_policy": "compact,delete", "segment_ms": "1", "retention_ms": "-1"}
        client.create_topic(unique, **CONFIGS | configs)
        for number, age_minutes in enumerate((55, 50, 45, 40, 25, 20, 15, 10)):
            records = [
                Record(b"%d" % number, key, timestamp=now - age_minutes * 60_000 + part)
                for part, key in enumerate((b"k%d" % (number % 2), b"own-%d" % number))
            ]
            client.append(unique, batches.build(records))
        _clean(broker, client, unique)
        # All records are in one cleaned segment, whose newest timestamp determines retention.
        before = consumer_view(client, unique)
        set_configs(client, unique, retention_ms="1000")
        eventually(lambda: client.start_offset(unique) == 16, what="expired")
        return before, consumer_view(client, unique)

    pair.assert_same(run)


def test_large_batches_and_small_segments(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[Any, ...]]:
        client.create_topic(unique, **CONFIGS)
        rng = random.Random(8)
        for number in range(3):
            client.append(unique, _batch((b"large-%d" % number, rng.randbytes(900_000)), delta_ms=number))
            client.append(unique, _batch(*((b"k%d" % key, b"%d" % number) for key in range(500)), delta_ms=number))
        set_configs(client, unique, max_message_bytes="20000", internal_segment_bytes="20000")
        client.append(unique, _roll(1))
        _clean(broker, client, unique)
        return batch_layout(stored_batches(broker.data_directory, unique))

    pair.assert_same(run)
    pair.assert_same(lambda _, client: consumer_view(client, unique))
