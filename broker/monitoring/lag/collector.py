"""Computes consumer lag by comparing every group's committed offsets with the partition end offsets.

Each end offset is read once per refresh of the lag metrics, so all groups are measured against the same value. As in
kafka_exporter and kafka-consumer-groups, lag is the distance from the committed offset to the end offset visible to
consumers. That is the high watermark, unless the topic has `delivery.mode=scheduled` and hides records that are not yet
due.

Lag is negative if a group has committed beyond the end offset. If a group has committed offsets for only some
partitions of a topic, the other partitions are reported with a lag of -1. Time lag is the age in seconds of the oldest
record that the group has not consumed.

The end offset of a partition that another broker leads may be older than the commit, so its lag is at least 0.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import TYPE_CHECKING

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.offsets import NO_OFFSET
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.lag.history import LagHistory, TopicLagHistory
from odradek.broker.monitoring.lag.selection import select_active_groups
from odradek.broker.monitoring.lag.snapshot import LagSnapshot, Position
from odradek.broker.monitoring.lag.timestamps import PartitionTimestamps, RecordTimestampCache
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.names import weigh_series
from odradek.broker.runtime.slicing import TimeSlice, sliced

if TYPE_CHECKING:
    from odradek.broker.monitoring.lag.peers import PeerPartition

MAX_GROUPS = 5_000
"""Maximum number of groups with their own series. Active groups take priority."""
MAX_SERIES = 20_000
"""Limit on the (group, topic) series and, separately, on the (group, topic, partition) series.

Partitions beyond the limit still count towards their group's total and maximum lag. Series with long labels count
more than once.
"""
NO_COMMIT_LAG = -1
NO_ROW = -1


def visible_end_offset(partition: Partition | None) -> int | None:
    """Return the end offset that lag is measured against, or None unless this broker leads the partition."""
    return partition.log.consumable_end_offset if partition is not None and partition.is_leader else None


class _TopicOffsets:
    """A topic's start and end offsets, read once per refresh and shared by all groups."""

    __slots__ = ("end_offsets", "partition_labels", "partitions", "start_offsets", "timestamps", "topic")

    def __init__(self, topic: str, partitions: list[Partition | None]) -> None:
        self.topic = topic
        self.partitions = partitions
        self.partition_labels = [str(index) for index in range(len(partitions))]
        self.end_offsets = [visible_end_offset(partition) for partition in partitions]
        self.start_offsets = [0 if partition is None else partition.log.log_start_offset for partition in partitions]
        # Set for partitions with a commit.
        self.timestamps: list[PartitionTimestamps | PeerPartition | None] = [None] * len(partitions)

    def add_peers(self, topic: str, peers: Mapping[tuple[str, int], PeerPartition]) -> None:
        """Fill in the partitions that other brokers lead."""
        for index, partition in enumerate(self.partitions):
            if partition is None and (peer := peers.get((topic, index))) is not None:
                self.start_offsets[index], self.end_offsets[index] = peer.start_offset, peer.end_offset
                self.timestamps[index] = peer


class _LaggingPartitions:
    """Parallel lists with one entry per (group, partition) that has unconsumed records, for computing time lag."""

    __slots__ = ("end_offsets", "group_rows", "partition_rows", "positions", "timestamps")

    def __init__(self) -> None:
        self.group_rows: list[int] = []  # indexes into the snapshot's group columns
        self.partition_rows: list[int] = []  # indexes into the partition columns; NO_ROW if the row was omitted
        self.timestamps: list[PartitionTimestamps | PeerPartition] = []
        self.positions: list[Position] = []
        self.end_offsets: list[int] = []


class LagCollector:
    """Builds one LagSnapshot."""

    def __init__(
        self,
        image: MetadataImage,
        partitions: PartitionManager,
        peers: Mapping[tuple[str, int], PeerPartition],
        timestamp_cache: RecordTimestampCache,
        now_ms: Callable[[], int],
        get_next_record: Callable[[Position], int],
    ) -> None:
        self._get_next_record = get_next_record
        self._image = image
        self._find_partition = partitions.find
        self._peers = peers
        self._timestamp_cache = timestamp_cache
        self._now_ms = now_ms
        self._time_slice = TimeSlice()
        self._offsets_by_topic: dict[str, _TopicOffsets | None] = {}
        self._lagging = _LaggingPartitions()
        self._oldest_records: list[tuple[PartitionTimestamps, int]] = []
        self._free_topic_series = self._free_partition_series = MAX_SERIES
        self._max_partition_rows = 0  # granted to the topics so far
        self.snapshot = LagSnapshot()

    async def collect_groups(self, shards: list[GroupCoordinatorShard], history: LagHistory | None) -> None:
        """Compute each group's offset lag and request the timestamps of its next unconsumed records."""
        async for shard, group in sliced(await self._select_groups(shards), self._time_slice):
            self._add_group(group)
            offsets = shard.offsets.get_group_offsets(group.group_id)
            if offsets:
                await self._add_offsets(group, offsets)
            for topic, series in history.topics(group.group_id).items() if history else ():
                await self._add_uncommitted(topic, series, offsets.get(topic, ()))

    async def _add_uncommitted(self, topic: str, series: TopicLagHistory, committed: Container[int]) -> None:
        """Add the partitions without a commit to the maximum lag of the most recently added group.

        If the start of the consumers is unknown, only the records that have arrived since they subscribed count.
        """
        if not series.stalled or (offsets := self._get_topic_offsets(topic)) is None:
            return
        async for index, stall in sliced(series.stalled.items(), self._time_slice):
            is_uncommitted = stall.offset == NO_OFFSET and index not in committed
            if is_uncommitted and index < len(offsets.end_offsets) and (end_offset := offsets.end_offsets[index]):
                offset = max(series.initial_offsets.get(index, stall.end_offsets[0]), offsets.start_offsets[index])
                self._add_lag(NO_ROW, offsets, index, offset, end_offset)

    async def _select_groups(self, shards: list[GroupCoordinatorShard]) -> list[tuple[GroupCoordinatorShard, AnyGroup]]:
        """Count all groups and select up to MAX_GROUPS to report."""
        counts_by_type_and_state = self.snapshot.group_counts
        group_count = 0
        for shard in shards:
            async for group in sliced(list(shard.all_groups()), self._time_slice):
                counts_by_type_and_state[group.group_type, group.state.value] += 1
                group_count += 1
        groups, free_series = [], MAX_GROUPS
        async for shard, group in sliced(await select_active_groups(shards, MAX_GROUPS), self._time_slice):
            if (weight := weigh_series(group.group_id)) <= free_series:
                free_series -= weight
                groups.append((shard, group))
        self.snapshot.omitted_counts["groups"] = max(0, group_count - len(groups))
        return groups

    @property
    def positions(self) -> list[Position]:
        """The first unconsumed offset of each group in each partition in which it is behind."""
        return self._lagging.positions

    async def request_oldest_timestamps(self, partitions: Iterable[Partition]) -> None:
        """Request the timestamp of the oldest record in each partition."""
        async for partition in sliced(partitions, self._time_slice):
            start_offset = partition.log.log_start_offset
            if start_offset < partition.log.high_watermark:
                timestamps = self._timestamp_cache.request_partition(partition)
                timestamps.request(start_offset)
                self._oldest_records.append((timestamps, start_offset))

    async def apply_timestamps(self) -> None:
        """Fill in time lag and oldest record timestamps from the lookups that have completed."""
        await self._compute_time_lag()
        snapshot = self.snapshot
        async for timestamps, offset in sliced(self._oldest_records, self._time_slice):
            timestamp_ms = timestamps.get_timestamp(offset)
            if timestamp_ms is not None:
                topic, partition = timestamps.partition.tp
                snapshot.oldest_timestamp_labels.append((topic, str(partition)))
                snapshot.oldest_timestamp_seconds.append(timestamp_ms / 1000)

    async def _compute_time_lag(self) -> None:
        snapshot, lagging, now_ms = self.snapshot, self._lagging, self._now_ms()
        rows = zip(
            lagging.group_rows,
            lagging.partition_rows,
            lagging.timestamps,
            lagging.positions,
            lagging.end_offsets,
            strict=True,
        )
        async for group_row, partition_row, timestamps, position, end_offset in sliced(rows, self._time_slice):
            offset = self._get_next_record(position)
            append_time_ms = now_ms if offset >= end_offset else timestamps.estimate_append_time_ms(offset)
            if append_time_ms is not None:
                lag_seconds = (now_ms - append_time_ms) / 1000 if now_ms > append_time_ms else 0.0
                if partition_row != NO_ROW:
                    snapshot.lag_seconds[partition_row] = lag_seconds
                current_max = snapshot.max_lag_seconds[group_row]
                if current_max is None or lag_seconds > current_max:
                    snapshot.max_lag_seconds[group_row] = lag_seconds

    def _add_group(self, group: AnyGroup) -> None:
        snapshot, group_id = self.snapshot, group.group_id
        snapshot.group_labels.append((group_id,))
        snapshot.state_labels.append((group_id, group.group_type, group.state.value))
        snapshot.member_counts.append(len(group.members))
        snapshot.epochs.append(group.generation_id if isinstance(group, ClassicGroup) else group.epoch)
        snapshot.max_lags.append(None)
        snapshot.max_lag_seconds.append(None)
        snapshot.last_commit_seconds.append(None)

    async def _add_offsets(self, group: AnyGroup, offsets: Mapping[str, Mapping[int, CommittedOffset]]) -> None:
        """Add the committed offsets of the most recently added group."""
        snapshot, group_id = self.snapshot, group.group_id
        last_commit_ms = 0
        async for topic_name in sliced(list(offsets), self._time_slice):
            topic_offsets = self._get_topic_offsets(topic_name)
            commits_by_partition = offsets.get(topic_name)
            if topic_offsets is None or not commits_by_partition:
                continue
            # The alerts infer from a recent commit that a group should be consuming in this cluster.
            ignores_copies = not group.members and self._image.is_mirror_topic(topic_name)
            sum_committed = sum_lag = 0
            weight, count = weigh_series(group_id, topic_name), len(topic_offsets.end_offsets)
            row_count = min(count, self._free_partition_series // weight)
            self._free_partition_series -= row_count * weight
            self._max_partition_rows += row_count
            snapshot.omitted_counts["partitions"] += count - row_count
            indexes = range(count) if row_count else [index for index in commits_by_partition if 0 <= index < count]
            async for index in sliced(indexes, self._time_slice):
                commit, end_offset = commits_by_partition.get(index), topic_offsets.end_offsets[index]
                if commit is None:
                    self._add_partition_row(
                        group_id, topic_name, topic_offsets.partition_labels[index], NO_OFFSET, NO_COMMIT_LAG
                    )
                    continue
                sum_committed += commit.offset
                if commit.commit_timestamp_ms > last_commit_ms and not (ignores_copies and commit.is_mirrored):
                    last_commit_ms = commit.commit_timestamp_ms
                if end_offset is None:
                    self._add_partition_row(
                        group_id, topic_name, topic_offsets.partition_labels[index], commit.offset, None
                    )
                else:
                    is_local = topic_offsets.partitions[index] is not None
                    lag_end_offset = end_offset if is_local else max(end_offset, commit.offset)
                    sum_lag += lag_end_offset - commit.offset
                    label = topic_offsets.partition_labels[index]
                    row = self._add_partition_row(
                        group_id, topic_name, label, commit.offset, lag_end_offset - commit.offset
                    )
                    self._add_lag(row, topic_offsets, index, commit.offset, lag_end_offset)
            if weight > self._free_topic_series:
                snapshot.omitted_counts["topics"] += 1
                continue
            self._free_topic_series -= weight
            snapshot.topic_labels.append((group_id, topic_name))
            snapshot.topic_offset_sums.append(sum_committed)
            snapshot.topic_lag_sums.append(sum_lag)
        if last_commit_ms:
            snapshot.last_commit_seconds[-1] = last_commit_ms / 1000

    def _add_lag(
        self,
        partition_row: int,
        topic_offsets: _TopicOffsets,
        partition_index: int,
        committed_offset: int,
        end_offset: int,
    ) -> None:
        """Add one partition's lag for the most recently added group.

        If the group is behind, also request the timestamp of the first record that it has not consumed.
        """
        snapshot, lagging = self.snapshot, self._lagging
        group_row = len(snapshot.group_labels) - 1
        lag = end_offset - committed_offset
        current_max = snapshot.max_lags[group_row]
        if current_max is None or lag > current_max:
            snapshot.max_lags[group_row] = lag
        timestamps = topic_offsets.timestamps[partition_index] or self._track_partition(
            topic_offsets, partition_index, end_offset
        )
        start_offset = topic_offsets.start_offsets[partition_index]
        next_offset = committed_offset if committed_offset > start_offset else start_offset
        is_lagging = next_offset < end_offset  # also false if retention has deleted all the unconsumed records
        if not is_lagging and partition_row != NO_ROW:
            snapshot.lag_seconds[partition_row] = 0.0
        if is_lagging:
            position = topic_offsets.topic, partition_index, next_offset
            if (record_offset := self._get_next_record(position)) < end_offset:
                timestamps.request(record_offset)
            lagging.group_rows.append(group_row)
            lagging.partition_rows.append(partition_row)
            lagging.timestamps.append(timestamps)
            lagging.positions.append(position)
            lagging.end_offsets.append(end_offset)
        elif snapshot.max_lag_seconds[group_row] is None:
            snapshot.max_lag_seconds[group_row] = 0.0

    def _add_partition_row(
        self,
        group_id: str,
        topic: str,
        partition_label: str,
        committed_offset: int,
        lag: int | None,
    ) -> int:
        """Append a row to the snapshot and return its index, or NO_ROW if no series are left."""
        snapshot = self.snapshot
        row = len(snapshot.committed_offsets)
        if row >= self._max_partition_rows:
            return NO_ROW
        snapshot.partition_labels.append((group_id, topic, partition_label))
        snapshot.committed_offsets.append(committed_offset)
        snapshot.lags.append(lag)
        snapshot.lag_seconds.append(None)
        return row

    def _track_partition(
        self, topic_offsets: _TopicOffsets, partition_index: int, end_offset: int
    ) -> PartitionTimestamps:
        """Return the partition's timestamp cache entry, after adding the current end offset to the entry's history.

        Called at most once per partition in each refresh.
        """
        partition = topic_offsets.partitions[partition_index]
        assert partition is not None
        timestamps = topic_offsets.timestamps[partition_index] = self._timestamp_cache.request_partition(partition)
        timestamps.add_end_offset_sample(end_offset, self._now_ms())
        return timestamps

    def _get_topic_offsets(self, topic_name: str) -> _TopicOffsets | None:
        """Return a topic's offsets, or None if the topic has been deleted."""
        try:
            return self._offsets_by_topic[topic_name]
        except KeyError:
            topic_image = self._image.topics_by_name.get(topic_name)
            topic_offsets = (
                None
                if topic_image is None
                else _TopicOffsets(
                    topic_name, [self._find_partition((topic_name, n)) for n in range(len(topic_image.partitions))]
                )
            )
            if topic_offsets is not None and self._peers:
                topic_offsets.add_peers(topic_name, self._peers)
            self._offsets_by_topic[topic_name] = topic_offsets
            return topic_offsets
