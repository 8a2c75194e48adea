"""Metrics from the latest lag snapshot: the state and lag of groups, and the age of each partition's oldest record."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from odradek.broker.monitoring.lag.monitor import LagMonitor
from odradek.broker.monitoring.lag.snapshot import LagSnapshot
from odradek.broker.monitoring.metrics.table import PARTITION_LABELS, Labels, MetricSet, Rows, label_items

METRICS = MetricSet[LagMonitor]()


class _Row:
    """A position in the parallel lists of a snapshot. A scrape creates thousands, and a NamedTuple is slower."""

    __slots__ = ("position", "snapshot")

    def __init__(self, snapshot: LagSnapshot, position: int) -> None:
        self.snapshot = snapshot
        self.position = position


def _list_rows(snapshot: LagSnapshot, label_values: Sequence[Labels]) -> Rows[_Row]:
    return ((labels, _Row(snapshot, position)) for position, labels in enumerate(label_values))


partitions = METRICS.table(
    ("consumergroup", "topic", "partition"), lambda lag: _list_rows(lag.latest, lag.latest.partition_labels)
)
partitions.gauge(
    "kafka_consumergroup_current_offset",
    "Committed offset of the group; -1 if it has commits only for other partitions of the topic",
    lambda row: row.snapshot.committed_offsets[row.position],
)
partitions.gauge(
    "kafka_consumergroup_lag",
    "End offset minus committed offset; -1 if nothing is committed, and negative if the committed offset exceeds the "
    "end offset",
    lambda row: row.snapshot.lags[row.position],
)
partitions.gauge(
    "odradek_consumer_group_lag_seconds",
    "Age of the oldest record at or after the group's committed offset, without transaction markers and aborted "
    "records; 0 if there is none",
    lambda row: row.snapshot.lag_seconds[row.position],
)

topics = METRICS.table(("consumergroup", "topic"), lambda lag: _list_rows(lag.latest, lag.latest.topic_labels))
topics.gauge(
    "kafka_consumergroup_current_offset_sum",
    "Sum of the group's committed offsets for the topic",
    lambda row: row.snapshot.topic_offset_sums[row.position],
)
topics.gauge(
    "kafka_consumergroup_lag_sum",
    "Total lag of the group across the topic's partitions that have a committed offset",
    lambda row: row.snapshot.topic_lag_sums[row.position],
)

groups = METRICS.table(("consumergroup",), lambda lag: _list_rows(lag.latest, lag.latest.group_labels))
groups.gauge(
    "kafka_consumergroup_members",
    "Number of members in the group",
    lambda row: row.snapshot.member_counts[row.position],
)
groups.gauge(
    "odradek_consumer_group_epoch",
    "Generation id of a classic group or epoch of any other group; increases with every rebalance",
    lambda row: row.snapshot.epochs[row.position],
)
groups.gauge(
    "odradek_consumer_group_max_lag",
    "Maximum kafka_consumergroup_lag of the group, including partitions without a commit or beyond the series limit",
    lambda row: row.snapshot.max_lags[row.position],
)
groups.gauge(
    "odradek_consumer_group_max_lag_seconds",
    "Maximum odradek_consumer_group_lag_seconds of the group, including partitions without a commit or beyond the "
    "series limit",
    lambda row: row.snapshot.max_lag_seconds[row.position],
)
groups.gauge(
    "odradek_consumer_group_last_commit_timestamp_seconds",
    "Unix time of the group's most recent offset commit, ignoring expired and deleted offsets. For a group "
    "without members, it also ignores the copied offsets of mirror topics",
    lambda row: row.snapshot.last_commit_seconds[row.position],
)

share_partitions = METRICS.table(
    ("consumergroup", "topic", "partition"), lambda lag: _list_rows(lag.latest, lag.latest.share_labels)
)
share_partitions.gauge(
    "odradek_share_group_start_offset",
    "Offset of the oldest record that the share group has not accepted, rejected or archived",
    lambda row: row.snapshot.share_start_offsets[row.position],
)
share_partitions.gauge(
    "odradek_share_group_lag",
    "Offsets that the share group has not accepted, rejected or archived; exported for up to 20,000 share-partitions",
    lambda row: row.snapshot.share_lags[row.position],
)

group_states = METRICS.table(
    ("consumergroup", "type", "state"), lambda lag: _list_rows(lag.latest, lag.latest.state_labels)
)
group_states.gauge(
    "odradek_consumer_group_state", "Always 1; the labels give the group's type and current state", lambda _: 1
)

group_counts = METRICS.table(("protocol", "state"), lambda lag: lag.latest.group_counts.items())
group_counts.gauge("kafka_server_groupcoordinatormetrics_group_count", "Groups by protocol and state")


def _count_groups_by_state(lag: LagMonitor) -> Rows[int]:
    counts: Counter[str] = Counter()
    for (_, state), count in lag.latest.group_counts.items():
        counts[state] += count
    return label_items(counts.items())


state_counts = METRICS.table(("state",), _count_groups_by_state)
state_counts.gauge("kafka_coordinator_group_groupmetadatamanager_numgroups", "Groups by state")

omitted = METRICS.table(("of",), lambda lag: label_items(lag.latest.omitted_counts.items()))
omitted.gauge(
    "odradek_consumer_group_series_left_out",
    "Series omitted because of the limits of 5,000 groups, 20,000 (group, topic) and 20,000 (group, partition) pairs",
)

logs = METRICS.table(PARTITION_LABELS, lambda lag: _list_rows(lag.latest, lag.latest.oldest_timestamp_labels))
OLDEST_TIMESTAMP = logs.gauge(
    "odradek_log_oldest_timestamp_seconds",
    "Timestamp of the oldest retained record in the partition, taken from its batch",
    lambda row: row.snapshot.oldest_timestamp_seconds[row.position],
)
