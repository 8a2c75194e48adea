"""The recent lag of each group, for the console's chart and diagnosis.

Sampling starts with the broker, so that the first page view already has a history. It reads only offsets that are in
memory, and in a cluster those of `PeerOffsets`. Lag is kept per topic, because a user may not describe every topic
that a group consumes.

An observation is a series of samples without a gap, during which this broker was serving, the group's members and state
stayed the same, and the lag of the same partitions was known. Only the current observation is evidence of a cause.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.lag.selection import list_consumed_topics, select_active_groups
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.slicing import TimeSlice
from odradek.storage.env.clock import Clock

if TYPE_CHECKING:
    from odradek.broker.monitoring.lag.peers import PeerOffsets

LAG_SAMPLE_INTERVAL_MS = 10_000
MAX_SAMPLE_GAP_MS = 45_000
"""A longer gap means that the process was paused or that the clock has jumped."""
ACTIVE_MS = 75_000
"""A running client commits, or repeats a failed request, within this time."""
BUSY_MS = 30_000 - LAG_SAMPLE_INTERVAL_MS
"""A consumer has a backlog if its commit leaves out records of 30 s ago. Samples see records one interval late."""
MAX_COMMIT_WAIT_MS = 14 * 60_000
"""A lag that may be harmless is reported just before OdradekGroupLags fires."""
MAX_SAMPLES = 91
"""Fifteen minutes of history."""
MAX_SERIES = 10_000
"""Limit on the (group, topic) pairs. Active groups take priority."""
SERIES_BYTES = 4096
MAX_PARTITIONS = 100_000
"""Limit on the committed offsets in a sample."""

_Position = tuple[int, int, int | None]
"""A partition's index, committed offset and lag."""


class LagSample(NamedTuple):
    """A group's lag in records, and the sum of its committed offsets, which is constant while it makes no progress."""

    time_ms: int
    lag: int
    committed: int


class Stall(NamedTuple):
    """A committed offset with records after it, and the time and lag of the first sample in which that was the case."""

    offset: int
    since_ms: int
    lag: int
    blocker: int | None = None
    """See `EndOffsets.find_blocker`."""
    is_restarted: bool = False
    """Whether it follows a stall at the same offset, in which there may have been nothing to read."""
    window_start_ms: int = 0
    """The start of the current window, relative to `since_ms`. A window lasts at least ACTIVE_MS."""
    window_start_lag: int = 0
    overdue_lag: int = 0
    """The lag at the start of the previous window, or 0. A running consumer would have committed these records."""

    def advance(self, lag: int, now_ms: int) -> Stall:
        """Return this stall, with a new window that starts with `lag` if the current window has ended at `now_ms`."""
        age_ms = now_ms - self.since_ms
        if age_ms - self.window_start_ms < ACTIVE_MS:
            return self
        return self._replace(window_start_ms=age_ms, window_start_lag=lag, overdue_lag=self.window_start_lag)

    def continues(self, offset: int, lag: int, blocker: int | None) -> bool:
        """Return whether the consumer has had the same record to read, or transaction to wait for, all the time.

        A lag of 1 may be only a transaction marker, so further records start a new stall.
        """
        return (offset, blocker, lag == 1) == (self.offset, self.blocker, self.lag == 1)


class Progress(NamedTuple):
    """How a group commits in one partition.

    Attributes:
        commit: The latest commit.
        busy_ms: The time of the last commit of records that had been waiting for long.
        interval_ms: The longest recent interval between commits, or 0 if it is unknown.
        target_offset: The last offset of the log at `target_ms`. Both are renewed when the group reaches it.
    """

    commit: CommittedOffset
    busy_ms: int = 0
    interval_ms: int = 0
    target_offset: int = -1
    target_ms: int = 0

    def advance(self, commit: CommittedOffset, lag: int | None, now_ms: int) -> Progress:
        """Return the progress after a sample at `now_ms`."""
        previous, busy_ms, interval_ms, target_offset, target_ms = self
        time_ms, has_reached_target = commit.commit_timestamp_ms, commit.offset >= target_offset
        if gap_ms := time_ms - previous.commit_timestamp_ms:  # one early commit shortens the interval only slightly
            interval_ms = max(gap_ms, min(interval_ms, MAX_COMMIT_WAIT_MS) * 3 // 4)
        if commit.offset > previous.offset and time_ms - target_ms >= (ACTIVE_MS if has_reached_target else BUSY_MS):
            busy_ms = time_ms
        if has_reached_target:
            target_offset, target_ms = commit.offset + (lag or 0) - 1, now_ms
        return Progress(commit, busy_ms, interval_ms, target_offset, target_ms)


class _TopicSample(NamedTuple):
    positions: Sequence[_Position]
    uncommitted: Sequence[_Position]
    commits: Mapping[int, CommittedOffset]


class TopicLagHistory:
    """The samples of one group in one topic, oldest first.

    Attributes:
        stalled: The partitions that had a lag when it was last known.
        observed_since_ms: The start of the current observation.
        moving_since_ms: The start of its latest part in which no stall has lasted for ACTIVE_MS.
        progress: By partition. Empty for a share group.
        uncommitted_since_ms: When the partitions without a commit first received records while there were members.
            The group has to read these records even if it has started at the end.
    """

    def __init__(self) -> None:
        # Floats, because clients can commit offsets whose sum exceeds 64 bits.
        self.lags = array("d")
        self.committed = array("d")
        self.stalled: dict[int, Stall] = {}
        self.observed_since_ms = self.moving_since_ms = 0
        self.progress: dict[int, Progress] = {}
        self.uncommitted_since_ms: int | None = None
        self._uncommitted_ends: dict[int, int] = {}
        self._partitions_hash: int | None = None

    def add_sample(
        self, sample: _TopicSample, find_blocker: Callable[[int, int], int | None], now_ms: int, *, is_interrupted: bool
    ) -> None:
        """Add a sample, which starts a new observation if `is_interrupted`."""
        previous, self.progress = self.progress, {}
        for index, _, lag in sample.positions if sample.commits else ():
            commit = sample.commits[index]
            busy_ms = commit.commit_timestamp_ms if index in self._uncommitted_ends else 0
            self.progress[index] = (previous.get(index) or Progress(commit, busy_ms)).advance(commit, lag, now_ms)
        ends = {index: offset + lag for index, offset, lag in sample.uncommitted if lag is not None}
        if ends.keys() != self._uncommitted_ends.keys():
            self.uncommitted_since_ms = None
        elif ends != self._uncommitted_ends:
            self.uncommitted_since_ms = self.uncommitted_since_ms or now_ms
        self._uncommitted_ends = ends
        total_lag = sum(lag or 0 for _, _, lag in sample.uncommitted)
        committed = sum(offset for _, offset, _ in sample.uncommitted)
        stalled = {}
        for index, offset, lag in sample.positions:
            committed += offset
            stall = self.stalled.get(index)
            if lag is not None and lag > 0:
                total_lag += lag
                blocker = find_blocker(index, offset)
                if stall is None or not stall.continues(offset, lag, blocker):
                    stall = Stall(offset, now_ms, lag, blocker, stall is not None and stall.offset == offset)
                elif now_ms - stall.since_ms >= ACTIVE_MS:
                    self.moving_since_ms, stall = now_ms, stall.advance(lag, now_ms)
                stalled[index] = stall
            elif lag is None and stall is not None and stall.offset == offset:
                stalled[index] = stall
        partitions_hash = hash(frozenset(index for index, _, lag in sample.positions if lag is not None).union(ends))
        if is_interrupted or partitions_hash != self._partitions_hash:
            self.observed_since_ms = self.moving_since_ms = now_ms
        self.stalled, self._partitions_hash = stalled, partitions_hash
        self.lags.append(total_lag)
        self.committed.append(committed)
        del self.lags[:-MAX_SAMPLES], self.committed[:-MAX_SAMPLES]


class _GroupHistory:
    """Each topic has one sample for each of the last entries of `times_ms`."""

    __slots__ = ("member_counts", "membership_hash", "resumed_ms", "times_ms", "topics")

    def __init__(self) -> None:
        self.times_ms = array("q")
        self.member_counts = array("I")
        self.membership_hash: int | None = None
        self.resumed_ms = 0  # the end of the latest gap or outage
        self.topics: dict[str, TopicLagHistory] = {}

    def has_gap(self, now_ms: int) -> bool:
        return not self.times_ms or abs(now_ms - self.times_ms[-1]) > MAX_SAMPLE_GAP_MS

    def add_sample(
        self,
        group: AnyGroup,
        samples: Mapping[str, _TopicSample],
        end_offsets: EndOffsets,
        now_ms: int,
        *,
        is_serving: bool,
    ) -> None:
        has_gap, membership_hash = self.has_gap(now_ms), _hash_membership(group)
        is_interrupted = has_gap or not is_serving or membership_hash != self.membership_hash
        self.membership_hash = membership_hash
        if has_gap or not is_serving:
            self.resumed_ms = now_ms
        self.times_ms.append(now_ms)
        self.member_counts.append(len(group.members))
        del self.times_ms[:-MAX_SAMPLES], self.member_counts[:-MAX_SAMPLES]
        self.topics = {topic: self.topics.get(topic) or TopicLagHistory() for topic in samples}
        for topic, history in self.topics.items():
            if has_gap:
                history.stalled = {}
            history.add_sample(
                samples[topic], partial(end_offsets.find_blocker, topic), now_ms, is_interrupted=is_interrupted
            )
            if has_gap or not group.members or group.state is ConsumerGroupState.NOT_READY:
                history.uncommitted_since_ms = None


def _hash_membership(group: AnyGroup) -> int:
    epoch = group.generation_id if isinstance(group, ClassicGroup) else group.epoch
    return hash((epoch, group.state, frozenset(group.members)))


class EndOffsets:
    """Looks up the end offsets that lag is measured against, each at most once.

    Args:
        peers: The offsets of partitions that other brokers lead.
    """

    def __init__(self, partitions: PartitionManager, peers: PeerOffsets, image: MetadataImage) -> None:
        self._image = image
        self._partitions = partitions
        self._peers = peers
        self._by_topic: dict[str, dict[int, int | None]] = {}

    def compute_lags(self, topic: str, commits: Mapping[int, CommittedOffset]) -> list[_Position]:
        """Return the index, committed offset and lag of each partition.

        The lag is None if no leader has reported, or if the offset is negative, which clients commit to mean "none".
        """
        end_offsets = self._by_topic.setdefault(topic, {})
        positions = []
        for index, commit in commits.items():
            end_offset = end_offsets.get(index)
            if end_offset is None or end_offset < commit.offset:  # the commit may be newer than the lookup
                end_offset = end_offsets[index] = self._find(topic, index)
            lag = None if end_offset is None or commit.offset < 0 else end_offset - commit.offset
            if lag is not None and lag < 0 and self._partitions.find((topic, index)) is None:
                lag = 0  # a peer's end offset is cached
            positions.append((index, commit.offset, lag))
        return positions

    def bound_lags(self, group: AnyGroup, topic: str, commits: Mapping[int, CommittedOffset]) -> list[_Position]:
        """Return the index, start offset and maximum lag of each partition that `group` reads but has no commit for.

        The real lag depends on auto.offset.reset, which only the consumers know.
        """
        image = self._image.topics_by_name.get(topic)
        if image is None or group.group_type == "share" or (isinstance(group, ClassicGroup) and group.is_simple):
            return []
        positions = []
        for index in range(len(image.partitions)):
            if index not in commits:
                start_offset, end_offset = self.find_start_offset(topic, index), self._find(topic, index)
                positions.append((index, start_offset, None if end_offset is None else end_offset - start_offset))
        return positions

    def find_start_offset(self, topic: str, index: int) -> int:
        """Return the log start offset of a partition, or 0 if it is unknown."""
        if (partition := self._partitions.find((topic, index))) is not None:
            return partition.log.log_start_offset
        peer = self._peers.partitions.get((topic, index))
        return 0 if peer is None else peer.start_offset

    def find_blocker(self, topic: str, index: int, offset: int) -> int | None:
        """Return the first offset of the open transaction that a read_committed consumer at `offset` waits for."""
        if (partition := self._partitions.find((topic, index))) is not None:
            stable_offset, end_offset = partition.log.offsets.last_stable_offset, partition.log.high_watermark
        elif (peer := self._peers.partitions.get((topic, index))) and peer.last_stable_offset is not None:
            stable_offset, end_offset = peer.last_stable_offset, peer.end_offset or 0
        else:
            return None
        is_next = stable_offset - offset in (0, 1)  # a consumer may stop before the previous transaction's marker
        return stable_offset if is_next and stable_offset < end_offset else None

    def _find(self, topic: str, index: int) -> int | None:
        if (partition := self._partitions.find((topic, index))) is not None:
            return partition.log.consumable_end_offset if partition.is_leader else None
        peer = self._peers.partitions.get((topic, index))
        return None if peer is None else peer.end_offset


class LagHistory:
    """Keeps the lag samples of the groups that this broker coordinates.

    Args:
        peers: The offsets of partitions that other brokers lead.
        max_bytes: Lowers MAX_SERIES for a small broker.

    Attributes:
        partition_count: The number of committed offsets in the latest sample.
        not_ready_since_ms: For each streams group in the state NotReady, the time of the first sample in that state.
    """

    def __init__(self, partitions: PartitionManager, peers: PeerOffsets, clock: Clock, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._partitions = partitions
        self._peers = peers
        self._clock = clock
        self._groups: dict[str, _GroupHistory] = {}
        self.partition_count = 0
        self.not_ready_since_ms: dict[str, int] = {}

    def has_lag(self) -> bool:
        """Return whether any group had a lag in the latest sample."""
        return any(topic.stalled for group in self._groups.values() for topic in group.topics.values())

    def topics(self, group_id: str) -> Mapping[str, TopicLagHistory]:
        """Return a group's history by topic, which the caller must not modify."""
        return self._groups[group_id].topics if group_id in self._groups else {}

    def is_current(self, group_id: str) -> bool:
        """Return whether the samples of the group `group_id` reach the present without a gap."""
        return group_id in self._groups and not self._groups[group_id].has_gap(self._clock.now_ms())

    def has_served_since(self, group_id: str, time_ms: int) -> bool:
        """Return whether the group `group_id` has been sampled since `time_ms` without a gap or an outage."""
        return group_id in self._groups and self._groups[group_id].resumed_ms <= time_ms

    def has_same_members(self, group: AnyGroup) -> bool:
        """Return whether the members and the state of `group` are those of its latest sample."""
        history = self._groups.get(group.group_id)
        return history is not None and history.membership_hash == _hash_membership(group)

    def find_max_member_count(self, group_id: str) -> int:
        """Return the most members that the group `group_id` had in any sample."""
        return max(self._groups[group_id].member_counts) if group_id in self._groups else 0

    def count_samples_since(self, group_id: str, time_ms: int) -> int:
        """Return how many samples of the group `group_id` are newer than `time_ms`."""
        times_ms = self._groups[group_id].times_ms if group_id in self._groups else ()
        return len(times_ms) - bisect_right(times_ms, time_ms)

    def samples(self, group_id: str, is_visible: Callable[[str], bool] = bool) -> list[LagSample]:
        """Return a group's samples, oldest first, summed over the topics for which `is_visible` returns true."""
        series = [history for topic, history in self.topics(group_id).items() if is_visible(topic)]
        lags, committed = _add_up(each.lags for each in series), _add_up(each.committed for each in series)
        times_ms = self._groups[group_id].times_ms[-len(lags) :] if lags else ()
        return list(map(LagSample, times_ms, lags, committed))

    async def take_sample(self, coordinator: GroupCoordinator, image: MetadataImage, *, is_serving: bool) -> None:
        """Add a sample for each group of `coordinator` that consumes a topic, and drop the history of all others."""
        shards = coordinator.shards()
        free_series = min(MAX_SERIES, self._max_bytes // SERIES_BYTES)
        groups = await select_active_groups(shards, free_series)
        if groups:
            await self._peers.refresh(image, shards)
        share_positions: dict[str, dict[str, list[_Position]]] = {}
        if share_groups := [group for _, group in groups if group.group_type == "share"]:
            from odradek.broker.monitoring.lag.share import read_share_lag

            for group_id, rows in (await read_share_lag(coordinator, image, share_groups)).items():
                by_topic = share_positions[group_id] = {}
                for row in rows:
                    by_topic.setdefault(row.topic, []).append((row.partition, row.start_offset, row.lag))
        end_offsets, time_slice = EndOffsets(self._partitions, self._peers, image), TimeSlice()
        now_ms, partition_count = self._clock.now_ms(), 0
        histories, not_ready = {}, {}
        for shard, group in groups:
            group_id, samples = group.group_id, {}
            shares, offsets = share_positions.get(group_id, {}), shard.offsets.get_group_offsets(group_id)
            for topic in list_consumed_topics(group, shares or offsets)[:free_series]:
                commits = dict(offsets.get(topic, {}))
                uncommitted = end_offsets.bound_lags(group, topic, commits)
                count = len(shares.get(topic, commits)) + len(uncommitted)
                if 0 < count <= MAX_PARTITIONS - partition_count:
                    free_series -= 1
                    positions = shares.get(topic) or end_offsets.compute_lags(topic, commits)
                    samples[topic] = _TopicSample(positions, uncommitted, commits)
                    partition_count += count
                await time_slice.maybe_yield()
            if group.group_type == "streams" and group.state is ConsumerGroupState.NOT_READY:
                not_ready[group_id] = self.not_ready_since_ms.get(group_id, now_ms)
            if samples:
                history = histories[group_id] = self._groups.get(group_id) or _GroupHistory()
                history.add_sample(group, samples, end_offsets, now_ms, is_serving=is_serving)
            await time_slice.maybe_yield()
        self._groups, self.partition_count, self.not_ready_since_ms = histories, partition_count, not_ready


def _add_up(columns: Iterable[Sequence[float]]) -> list[int]:
    """Add sequences element by element, aligned at their ends."""
    return [int(sum(values)) for values in zip_longest(*map(reversed, columns), fillvalue=0.0)][::-1]
