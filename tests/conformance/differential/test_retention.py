"""Retention by time, by size and by DeleteRecords leaves the same records and offsets as with Apache Kafka."""

from __future__ import annotations

import time
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair, consumer_view, segment_names
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

MINUTE_MS = 60_000
NOW = int(time.time() * 1000)
SEGMENT_PER_BATCH = {"segment_ms": "1"}
SEGMENT_SIZE = 1000


def _aged_batch(now: int, *minutes: float, size: int = 1) -> bytes:
    """Build a batch whose records have the given ages in minutes."""
    return batches.build([Record(b"v" * size, b"k", timestamp=now - int(age * MINUTE_MS)) for age in minutes])


def _segment_sized_batch(number: int) -> bytes:
    """Build a batch that fills exactly one segment."""
    return batches.of_size(SEGMENT_SIZE, base_timestamp=NOW + number * 10, max_timestamp=NOW + number * 10)


def _wait_for_retention_pass(client: RawClient, topic: str) -> None:
    """Wait for a full retention pass, by watching two expired records be deleted in turn."""
    if topic not in client.topic_names():
        client.create_topic(topic, retention_ms="1000")
    for _ in range(2):
        end = client.append(topic, _aged_batch(NOW, 60)) + 1
        eventually(lambda end=end: client.start_offset(topic) == end, what="a retention run")


def _state(broker: BrokerProcess, client: RawClient, topic: str) -> dict[str, Any]:
    return {**consumer_view(client, topic), "segments": segment_names(broker, topic)}


AGES: dict[str, tuple[list[tuple[float, ...]], int]] = {
    # (record ages per segment, expected log start offset with 30 minutes of retention)
    "old and new": ([(60,), (50,), (40,), (20,), (10,), (0,)], 3),
    "largest timestamp determines segment age": ([(60, 10), (50,), (40,)], 0),
    "unexpired segment blocks deletion of later segments": ([(60,), (10,), (60,), (50,)], 1),
    "nothing is old": ([(20,), (10,), (0,)], 0),
    "everything is old": ([(60,), (50, 40), (35,)], 4),
    "one old segment": ([(60, 55, 50)], 3),
    "future timestamp": ([(60,), (-50,), (60,)], 1),
}


@pytest.mark.parametrize("ages", AGES)
def test_time_based_retention(pair: BrokerPair, unique: str, now: int, ages: str) -> None:
    segments, first = AGES[ages]

    def run(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        client.create_topic(unique, **SEGMENT_PER_BATCH, retention_ms="-1")
        for records in segments:
            client.append(unique, _aged_batch(now, *records))
        set_configs(client, unique, retention_ms=str(30 * MINUTE_MS))
        eventually(lambda: client.start_offset(unique) >= first, what="expired")
        _wait_for_retention_pass(client, f"{unique}-clock")
        return _state(broker, client, unique)

    observed = pair.assert_same(run)
    assert observed["start"] == first
    assert observed["end"] == sum(map(len, segments))


@pytest.mark.parametrize(
    ("limit", "first"),
    [(3500, 0), (3000, 1), (2999, 1), (2001, 1), (2000, 2), (1, 3), (0, 4), (4000, 0), (4001, 0), (-1, 0), (-5, 0)],
)
def test_size_based_retention(pair: BrokerPair, unique: str, limit: int, first: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        client.create_topic(unique, internal_segment_bytes=str(SEGMENT_SIZE), retention_ms="-1")
        for number in range(4):
            client.append(unique, _segment_sized_batch(number))
        assert len(segment_names(broker, unique)) == 4
        set_configs(client, unique, retention_bytes=str(limit))
        eventually(lambda: client.start_offset(unique) >= first, what="removed")
        _wait_for_retention_pass(client, f"{unique}-clock")
        return _state(broker, client, unique)

    assert pair.assert_same(run)["start"] == first


@pytest.mark.parametrize(
    "offsets",
    [(4,), (5, 3, 5), (20,), (-1,), (21, -2, 19), (7, 12, 13, 0)],
    ids=lambda offsets: ",".join(map(str, offsets)),
)
def test_delete_records(pair: BrokerPair, unique: str, offsets: tuple[int, ...]) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, **SEGMENT_PER_BATCH, retention_ms="-1")
        for number in range(5):
            client.append(unique, _aged_batch(NOW, *[50 - number] * 4))
        responses = []
        for offset in offsets:
            result = delete_records(client, unique, offset)
            responses.append((result.error_code, result.low_watermark))
        start = client.start_offset(unique)
        # Segments entirely below the log start offset are deleted, except for the active segment.
        expected = [f"{base:020}" for base in (0, 4, 8, 12, 16) if base + 4 > start or base == 16]
        eventually(
            lambda: segment_names(broker, unique)[-len(expected) :] == expected,
            what="deletion of segments below the log start offset",
        )
        _wait_for_retention_pass(client, f"{unique}-clock")
        observed = _state(broker, client, unique)
        reached = [client.fetch(unique, offset).error_code for offset in range(22)]
        return responses, observed, reached

    pair.assert_same(run)


def test_append_after_all_segments_expired(pair: BrokerPair, unique: str, now: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, retention_ms="1000")
        for _ in range(3):
            end = client.append(unique, _aged_batch(now, 60, 50)) + 2
            eventually(lambda end=end: client.start_offset(unique) == end, what="expired")
        client.append(unique, _aged_batch(now, -30))
        eventually(lambda: len(segment_names(broker, unique)) == 1, what="files renamed")
        return _state(broker, client, unique)

    assert pair.assert_same(run)["segments"] == [f"{6:020}"]
