"""Topic counters are monotonic and classify errors as Kafka does."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.partition.errors import NotLeader, UnknownPartition
from odradek.broker.partition.topic_stats import BrokerTopicStats
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import (
    ChecksumMismatch,
    InvalidMagic,
    InvalidOffsets,
    InvalidTimestamp,
    MissingKeys,
    OffsetOutOfRange,
    OutOfOrderSequence,
    RecordError,
    RecordTooLarge,
)
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost


def test_deleted_topic_stays_in_total_and_recreated_topic_starts_at_zero(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path)
    batch = build_batch([(None, b"a"), (None, b"b")], timestamp=NOW_MS)
    topic_stats = hosted.manager.topic_stats
    for partition in (hosted.create("t", partitions=2), hosted.manager.get("t", 1)):
        partition.append(batch)
    assert (topic_stats.topics["t"].messages_in, topic_stats.topics["t"].bytes_in) == (4, 2 * len(batch))
    hosted.delete("t")
    assert "t" not in topic_stats.topics
    assert topic_stats.total().messages_in == 4
    hosted.create("t").append(batch)
    assert topic_stats.topics["t"].messages_in == 2
    assert (topic_stats.total().messages_in, topic_stats.total().produce_requests) == (6, 3)


def test_duplicate_batch_counts_only_as_request(tmp_path: Path) -> None:
    partition = PartitionHost(tmp_path).create("t")
    batch = build_batch([(None, b"a")], timestamp=NOW_MS, producer_id=7, producer_epoch=0, base_sequence=0)
    for _ in range(2):
        partition.append(batch)
    assert (partition.stats.produce_requests, partition.stats.messages_in) == (2, 1)


@pytest.mark.parametrize(
    ("failure", "failed", "rejected_bytes"),
    [
        (NotLeader(-1, 0), 0, 0),
        (ChecksumMismatch("crc"), 0, 0),
        (RecordTooLarge(700, 500), 0, 700),
        (InvalidTimestamp("then"), 1, 0),
        (OutOfOrderSequence("5"), 1, 0),
    ],
)
def test_only_unexpected_produce_errors_count_as_failed(failure: Exception, failed: int, rejected_bytes: int) -> None:
    topic_stats = BrokerTopicStats()
    stats = topic_stats.get_or_create("t")
    topic_stats.record_produce_error("t", failure)
    assert (stats.produce_requests, stats.failed_produce_requests, stats.bytes_rejected) == (1, failed, rejected_bytes)


def test_only_unexpected_fetch_errors_count_as_failed() -> None:
    topic_stats = BrokerTopicStats()
    stats = topic_stats.get_or_create("t")
    topic_stats.record_fetch_error("t", OffsetOutOfRange(5, 0, 1))
    assert (stats.fetch_requests, stats.failed_fetch_requests) == (1, 0)
    topic_stats.record_fetch_error("t", ValueError("unexpected"))
    assert (stats.fetch_requests, stats.failed_fetch_requests) == (2, 1)


def test_unknown_topics_count_only_in_total() -> None:
    topic_stats = BrokerTopicStats()
    topic_stats.record_produce_error("no", UnknownPartition("no"))
    topic_stats.record_fetch_error(None, UnknownPartition("no"))
    assert not topic_stats.topics
    assert (topic_stats.total().produce_requests, topic_stats.total().fetch_requests) == (1, 1)


def test_invalid_records_are_counted_by_cause() -> None:
    topic_stats = BrokerTopicStats()
    faults = [RecordError(index, "no key") for index in range(3)]
    for failure in (ChecksumMismatch(""), InvalidMagic(""), InvalidOffsets(""), MissingKeys("", faults)):
        topic_stats.record_produce_error("t", failure)
    invalid = topic_stats.invalid_records
    counts = (invalid.wrong_checksum, invalid.wrong_magic, invalid.wrong_offsets, invalid.missing_key)
    assert counts == (1, 1, 1, 3)
