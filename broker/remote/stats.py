"""Counters of the remote tier. Names follow Kafka's RemoteStorageMetrics."""

from __future__ import annotations

from dataclasses import dataclass, field

from odradek.storage.remote.metadata import TopicIdPartition


@dataclass(slots=True)
class RemoteTopicStats:
    """The counters of one topic. A request is one segment for copies and deletions, and one download for fetches."""

    copy_requests: int = 0
    copy_errors: int = 0
    copy_bytes: int = 0
    fetch_requests: int = 0
    fetch_errors: int = 0
    fetch_bytes: int = 0
    delete_requests: int = 0
    delete_errors: int = 0

    def add(self, other: RemoteTopicStats) -> None:
        """Add the counts of `other` to these."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


@dataclass(slots=True)
class RemoteStats:
    """The state of the remote tier that monitoring cannot derive from the logs and the catalog."""

    topics: dict[str, RemoteTopicStats] = field(default_factory=dict)
    store_error: str | None = None
    """Why the last request to the object store failed, or None if it succeeded."""
    fencing_error: str | None = None
    """Why this broker may not change the store although it belongs to its cluster, or None."""
    copy_errors: dict[TopicIdPartition, str] = field(default_factory=dict)
    """The reason, for each partition whose last copy failed."""
    damaged_segments: dict[tuple[TopicIdPartition, int], str] = field(default_factory=dict)
    """The reason, by partition and base offset, for each missing or corrupt segment that a read has found."""
    orphans_deleted: int = 0
    unknown_objects: int = 0
    """The objects that the last sweep kept because this cluster did not write them."""
    cache_bytes: int = 0
    pending_reads: int = 0
    copy_throttle_seconds: float = 0.0
    fetch_throttle_seconds: float = 0.0
    _deleted_topics: RemoteTopicStats = field(default_factory=RemoteTopicStats)

    def topic(self, name: str) -> RemoteTopicStats:
        """Return the counters of a topic, creating them if necessary."""
        return self.topics.setdefault(name, RemoteTopicStats())

    def remove_topic(self, name: str) -> None:
        """Drop a deleted topic's counters while keeping their values in the total."""
        self._deleted_topics.add(self.topics.pop(name, RemoteTopicStats()))

    def total(self) -> RemoteTopicStats:
        """Return the sum over all topics, including deleted ones."""
        total = RemoteTopicStats()
        for stats in (self._deleted_topics, *self.topics.values()):
            total.add(stats)
        return total
