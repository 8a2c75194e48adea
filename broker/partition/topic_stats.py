"""Per-topic throughput and error counters, with Kafka's semantics.

Counters are monotonic for the lifetime of a topic, even if its partitions go offline. The counts of deleted topics
remain in the broker total.
"""

from __future__ import annotations

from odradek.broker.partition.errors import (
    FencedLeaderEpoch,
    InconsistentTopicIdRequested,
    NotLeader,
    PartitionOffline,
    UnknownLeaderEpoch,
    UnknownPartition,
    UnknownTopicId,
)
from odradek.broker.runtime.instruments import TopicStats
from odradek.storage.errors import (
    ChecksumMismatch,
    CorruptRecord,
    InvalidMagic,
    InvalidOffsets,
    InvalidSchemaId,
    LogClosed,
    MissingKeys,
    OffsetOutOfRange,
    RecordListTooLarge,
    RecordTooLarge,
    StorageFailure,
)

_UNAVAILABLE_ERRORS = (UnknownPartition, UnknownTopicId, NotLeader, StorageFailure, PartitionOffline, LogClosed)
EXPECTED_PRODUCE_ERRORS = (*_UNAVAILABLE_ERRORS, RecordTooLarge, RecordListTooLarge, CorruptRecord)
"""Errors that Kafka does not count as failed requests. Source: ReplicaManager."""
EXPECTED_FETCH_ERRORS = (
    *_UNAVAILABLE_ERRORS,
    *(UnknownLeaderEpoch, FencedLeaderEpoch, InconsistentTopicIdRequested, OffsetOutOfRange),
)


class InvalidRecordStats:
    """Counts of record validation failures by cause."""

    def __init__(self) -> None:
        self.wrong_magic = 0
        self.wrong_checksum = 0
        self.wrong_offsets = 0
        self.missing_key = 0
        self.wrong_schema_id = 0

    def record_failure(self, failure: Exception) -> None:
        """Count a validation failure. Missing keys count once per record, and other causes once per batch."""
        if isinstance(failure, ChecksumMismatch):
            self.wrong_checksum += 1
        elif isinstance(failure, InvalidMagic):
            self.wrong_magic += 1
        elif isinstance(failure, InvalidOffsets):
            self.wrong_offsets += 1
        elif isinstance(failure, MissingKeys):
            self.missing_key += len(failure.record_errors)
        elif isinstance(failure, InvalidSchemaId):
            self.wrong_schema_id += 1


class BrokerTopicStats:
    """The counters of all topics."""

    def __init__(self) -> None:
        self.topics: dict[str, TopicStats] = {}
        self.invalid_records = InvalidRecordStats()
        self._unattributed = TopicStats()  # deleted and unknown topics

    def get_or_create(self, topic: str) -> TopicStats:
        """Return the counters of a hosted topic, creating them if needed."""
        return self.topics.setdefault(topic, TopicStats())

    def remove_topic(self, topic: str) -> None:
        """Drop a deleted topic's counters while keeping their values in the total."""
        stats = self.topics.pop(topic, None)
        if stats is not None:
            self._unattributed.add(stats)

    def total(self) -> TopicStats:
        """Return the sum over all topics, including deleted ones."""
        total = TopicStats()
        total.add(self._unattributed)
        for stats in self.topics.values():
            total.add(stats)
        return total

    def record_produce_error(self, topic: str | None, failure: Exception) -> None:
        """Count a rejected batch.

        Args:
            topic: Topic name, or None if unknown.
        """
        stats = self._get_stats(topic)
        stats.produce_requests += 1
        if isinstance(failure, RecordTooLarge):
            stats.bytes_rejected += failure.size_bytes
        if not isinstance(failure, EXPECTED_PRODUCE_ERRORS):
            stats.failed_produce_requests += 1
        self.invalid_records.record_failure(failure)

    def record_fetch_error(self, topic: str | None, failure: Exception) -> None:
        """Count a failed partition read.

        Args:
            topic: Topic name, or None if unknown.
        """
        stats = self._get_stats(topic)
        stats.fetch_requests += 1
        if not isinstance(failure, EXPECTED_FETCH_ERRORS):
            stats.failed_fetch_requests += 1

    def _get_stats(self, topic: str | None) -> TopicStats:
        return self.topics.get(topic, self._unattributed) if topic is not None else self._unattributed
