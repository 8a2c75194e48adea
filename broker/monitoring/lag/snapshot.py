"""The state and lag of all consumer groups, computed once per scrape and shared by all lag metrics."""

from __future__ import annotations

from collections import Counter

GroupLabels = tuple[str]
StateLabels = tuple[str, str, str]
TopicLabels = tuple[str, str]
PartitionLabels = tuple[str, str, str]
Position = tuple[str, int, int]
"""A topic, a partition and an offset."""


class LagSnapshot:
    """Group state and lag, stored as parallel lists.

    The lists form five tables, which are marked by comments in `__init__`. Each list is one column, so the lists of a
    table have the same length. None means that a value is unknown or does not exist.
    """

    __slots__ = (
        "committed_offsets",
        "epochs",
        "group_counts",
        "group_labels",
        "lag_seconds",
        "lags",
        "last_commit_seconds",
        "max_lag_seconds",
        "max_lags",
        "member_counts",
        "oldest_timestamp_labels",
        "oldest_timestamp_seconds",
        "omitted_counts",
        "partition_labels",
        "share_labels",
        "share_lags",
        "share_start_offsets",
        "state_labels",
        "topic_labels",
        "topic_lag_sums",
        "topic_offset_sums",
    )

    def __init__(self) -> None:
        self.group_counts: Counter[tuple[str, str]] = Counter()  # by group type and state
        # One row per group.
        self.group_labels: list[GroupLabels] = []
        self.state_labels: list[StateLabels] = []  # group, type, state
        self.member_counts: list[int] = []
        self.epochs: list[int] = []
        self.max_lags: list[int | None] = []
        self.max_lag_seconds: list[float | None] = []
        self.last_commit_seconds: list[float | None] = []  # Unix time
        # One row per group and topic.
        self.topic_labels: list[TopicLabels] = []  # group, topic
        self.topic_offset_sums: list[int] = []
        self.topic_lag_sums: list[int] = []
        # One row per group and partition.
        self.partition_labels: list[PartitionLabels] = []  # group, topic, partition
        self.committed_offsets: list[int] = []
        self.lags: list[int | None] = []
        self.lag_seconds: list[float | None] = []
        self.omitted_counts = {"groups": 0, "topics": 0, "partitions": 0}  # rows dropped to limit cardinality
        # One row per share group and partition.
        self.share_labels: list[PartitionLabels] = []
        self.share_start_offsets: list[int] = []
        self.share_lags: list[int | None] = []
        # The timestamp of the oldest retained record: one row per partition, independent of groups.
        self.oldest_timestamp_labels: list[TopicLabels] = []  # topic, partition
        self.oldest_timestamp_seconds: list[float] = []  # Unix time
