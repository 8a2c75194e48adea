"""The recent lag of each group, for the console's chart and diagnosis.

Sampling starts with the broker, so that the first page view already has a history. It reads only offsets that are in
memory, and in a cluster those of `PeerOffsets`. Lag is kept per topic, because a user may not describe every topic
that a group consumes.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.offsets import NO_OFFSET
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.rebalance_log import Member
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.lag.selection import list_consumed_topics, select_active_groups
from odradek.broker.partition.fetch_positions import hash_client
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.storage.env.clock import Clock

if TYPE_CHECKING:
    from odradek.broker.monitoring.lag.peers import PeerOffsets

LAG_SAMPLE_INTERVAL_MS = 10_000
MAX_SAMPLE_GAP_MS = 45_000
"""A longer gap means that the process was paused or that the clock has jumped."""
END_OFFSET_INTERVAL_MS = 60_000
MAX_END_OFFSETS = 10
CONSOLE_CONSUMER_PREFIX = "console-consumer-"
"""kafka-console-consumer.sh does not commit offsets for the groups whose ids it generates."""
MAX_SAMPLES = 91
"""Fifteen minutes of history."""
MAX_SERIES = 10_000
"""Limit on the (group, topic) pairs. Active groups take priority."""
SERIES_BYTES = 4096
MAX_PARTITIONS = 100_000
"""Limit on the consumed partitions in a sample."""

_Position = tuple[int, int, int | None]
"""A partition's index, committed offset and lag."""


class LagSample(NamedTuple):
    """A group's lag in offsets at a point in time."""

    time_ms: int
    lag: int


class Stall:
    """A committed offset that has not moved while the partition had a lag. It outlasts rebalances.

    Attributes:
        offset: NO_OFFSET if the partition has no commit.
        end_offsets: The first and the most recent end offsets during the stall. The lag may begin with transaction
            markers, so the first waiting record can be much younger than the stall.
    """

    __slots__ = ("_times_ms", "end_offsets", "offset")

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self.end_offsets, self._times_ms = array("q"), array("q")

    @property
    def since_ms(self) -> int:
        """The time of the first sample."""
        return self._times_ms[0]

    @property
    def grown_ms(self) -> int | None:
        """The time of the last sample in which the end offset had grown, if it has."""
        return self._times_ms[-1] if len(self._times_ms) > 1 else None

    def add_sample(self, end_offset: int, now_ms: int) -> None:
        """Record the partition's current end offset."""
        times_ms, end_offsets = self._times_ms, self.end_offsets
        if not times_ms or (end_offset > end_offsets[-1] and now_ms - times_ms[-1] >= END_OFFSET_INTERVAL_MS):
            times_ms.append(now_ms)
            end_offsets.append(end_offset)
            if len(times_ms) > MAX_END_OFFSETS:
                del times_ms[2], end_offsets[2]

    def measure_wait_ms(self, offset: int, now_ms: int) -> int:
        """Return how long the record at `offset` has at least waited during this stall."""
        position = bisect_right(self.end_offsets, offset)
        return now_ms - self._times_ms[position] if position < len(self._times_ms) else 0


class TopicLagHistory:
    """The samples of one group in one topic, oldest first.

    Attributes:
        stalled: The partitions that had a lag when it was last known.
        initial_offsets: For the partitions without a commit, the lowest offset that a member has fetched from.
        ambiguous_clients: By partition, the sum of the members' hashes if their connections have disagreed about that
            offset. The connection that remains after others close may not be the member's.
        moved_ms: The time of the last sample in which a committed offset had changed, or None if none has.
        has_discarded_samples: Whether the lag before the first sample is unknown, rather than zero.
    """

    def __init__(self) -> None:
        self.lags = array("d")  # floats, because a sum of offsets can exceed 64 bits
        self.stalled: dict[int, Stall] = {}
        self.initial_offsets: dict[int, int] = {}
        self.ambiguous_clients: dict[int, int] = {}
        self.moved_ms: int | None = None
        self.has_discarded_samples = False
        self._offset_sum = 0
        self._unknown_start_count = 0

    def get_stall(self, index: int, offset: int) -> Stall | None:
        """Return the stall of a partition, unless its committed `offset` has moved since the last sample."""
        stall = self.stalled.get(index)
        return stall if stall is not None and stall.offset == offset else None

    def apply_initial_offsets(self, uncommitted: Iterable[_Position]) -> list[_Position]:
        """Return the positions without the offsets that precede the members' first fetch."""
        positions = []
        for index, offset, lag in uncommitted:
            omitted_count = max(min(self.initial_offsets.get(index, 0) - offset, lag or 0), 0)
            positions.append((index, offset + omitted_count, lag and lag - omitted_count))
        return positions

    def add_sample(
        self, committed: Sequence[_Position], uncommitted: Sequence[_Position], now_ms: int, *, expects_commits: bool
    ) -> None:
        """Add a sample. The `uncommitted` partitions can stall only if the group `expects_commits` in them."""
        stalled = {}
        for positions, has_commit in ((committed, True), (uncommitted if expects_commits else (), False)):
            for index, offset, lag in positions:
                committed_offset = offset if has_commit else NO_OFFSET
                stall = self.get_stall(index, committed_offset)
                if lag is not None and lag > 0:
                    stall = stalled[index] = stall or Stall(committed_offset)
                    stall.add_sample(offset + lag, now_ms)
                elif lag is None and stall is not None:
                    stalled[index] = stall
        offset_sum = sum(offset for _, offset, _ in committed)
        if self.lags and offset_sum != self._offset_sum:
            self.moved_ms = now_ms
        self.stalled, self._offset_sum = stalled, offset_sum
        # Until its start is known, a partition's lag counts from the oldest record. The earlier samples are then
        # discarded, because the exact lag would look like progress.
        unknown_start_count = sum(1 for index, _, lag in uncommitted if lag and index not in self.initial_offsets)
        if unknown_start_count < self._unknown_start_count:
            del self.lags[:]
            self.has_discarded_samples = True
        self._unknown_start_count = unknown_start_count
        self.lags.append(sum(max(lag or 0, 0) for _, _, lag in chain(committed, uncommitted)))
        del self.lags[:-MAX_SAMPLES]


class _GroupHistory:
    """Each topic has one sample for each of the last entries of `times_ms`."""

    __slots__ = ("times_ms", "topics")

    def __init__(self) -> None:
        self.times_ms = array("q")
        self.topics: dict[str, TopicLagHistory] = {}

    def has_gap(self, now_ms: int) -> bool:
        return not self.times_ms or abs(now_ms - self.times_ms[-1]) > MAX_SAMPLE_GAP_MS


class EndOffsets:
    """Looks up the end offsets that lag is measured against, each at most once.

    Args:
        peers: The offsets of partitions that other brokers lead.
        get_history: Returns a group's history by topic.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        peers: PeerOffsets,
        image: MetadataImage,
        get_history: Callable[[str], Mapping[str, TopicLagHistory]] = lambda group_id: {},
    ) -> None:
        self._get_history = get_history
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

        The start is the offset that its members first fetched from or, if that is unknown, the log start offset.
        """
        image = self._image.topics_by_name.get(topic)
        if image is None or group.group_type == "share" or (isinstance(group, ClassicGroup) and group.is_simple):
            return []
        positions, series = [], self._get_history(group.group_id).get(topic)
        for index in range(len(image.partitions)):
            if index not in commits:
                start_offset, end_offset = self.find_start_offset(topic, index), self._find(topic, index)
                positions.append((index, start_offset, None if end_offset is None else end_offset - start_offset))
        return positions if series is None else series.apply_initial_offsets(positions)

    def find_start_offset(self, topic: str, index: int) -> int:
        """Return the log start offset of a partition, or 0 if it is unknown."""
        if (partition := self._partitions.find((topic, index))) is not None:
            return partition.log.log_start_offset
        peer = self._peers.partitions.get((topic, index))
        return 0 if peer is None else peer.start_offset

    def is_held_back(self, topic: str, index: int, offset: int) -> bool:
        """Return whether `offset` is the first offset of the oldest open transaction of a partition."""
        if (partition := self._partitions.find((topic, index))) is not None:
            stable_offset, end_offset = partition.log.offsets.last_stable_offset, partition.log.high_watermark
        elif (peer := self._peers.partitions.get((topic, index))) and peer.last_stable_offset is not None:
            stable_offset, end_offset = peer.last_stable_offset, peer.end_offset or 0
        else:
            return False
        return offset == stable_offset < end_offset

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
        partition_count: The number of consumed partitions in the latest sample.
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

    def create_end_offsets(self, image: MetadataImage) -> EndOffsets:
        """Return a new lookup of the current end offsets."""
        return EndOffsets(self._partitions, self._peers, image, self.topics)

    def samples(self, group_id: str, is_visible: Callable[[str], bool] = bool) -> list[LagSample]:
        """Return a group's samples, oldest first, summed over the topics for which `is_visible` returns true."""
        series = [history for topic, history in self.topics(group_id).items() if is_visible(topic)]
        known_count = min((len(each.lags) for each in series if each.has_discarded_samples), default=MAX_SAMPLES)
        lags = _add_up(each.lags[-known_count:] for each in series)
        times_ms = self._groups[group_id].times_ms[-len(lags) :] if lags else ()
        return list(map(LagSample, times_ms, lags))

    async def take_sample(self, coordinator: GroupCoordinator, image: MetadataImage) -> None:
        """Add a sample for each group of `coordinator` that consumes a topic, and drop the history of all others."""
        shards = coordinator.shards()
        free_series = min(MAX_SERIES, self._max_bytes // SERIES_BYTES)
        groups = await select_active_groups(shards, free_series)
        rebalance_log, now_ms = coordinator.group_stats.rebalance_log, self._clock.now_ms()
        former_topics = {key: rebalance_log.get_former_topics(key, now_ms) for key, _ in rebalance_log.items()}
        self._peers.former_topics = list(chain(*former_topics.values()))
        if groups:
            await self._peers.refresh(image, shards)
        share_positions: dict[str, dict[str, list[_Position]]] = {}
        if share_groups := [group for _, group in groups if group.group_type == "share"]:
            from odradek.broker.monitoring.lag.share import read_share_lag

            for group_id, rows in (await read_share_lag(coordinator, image, share_groups)).items():
                by_topic = share_positions[group_id] = {}
                for row in rows:
                    by_topic.setdefault(row.topic, []).append((row.partition, row.start_offset, row.lag))
        end_offsets, time_slice = self.create_end_offsets(image), TimeSlice()
        now_ms, partition_count = self._clock.now_ms(), 0
        histories, not_ready, awaited_ids = {}, {}, set()
        for shard, group in groups:
            group_id, topics = group.group_id, {}
            history = self._groups.get(group_id) or _GroupHistory()
            shares, offsets = share_positions.get(group_id, {}), shard.offsets.get_group_offsets(group_id)
            subscribed = dict.fromkeys(list_consumed_topics(group, ()) or former_topics.get(group_id, ()))
            client_hashes = cache(partial(hash_members, group))
            for topic in list(dict.fromkeys((*(shares or offsets), *subscribed)))[:free_series]:
                commits = dict(offsets.get(topic, {}))
                uncommitted = end_offsets.bound_lags(group, topic, commits)
                count = len(shares.get(topic, commits)) + len(uncommitted)
                if 0 < count <= MAX_PARTITIONS - partition_count:
                    free_series -= 1
                    partition_count += count
                    series = topics[topic] = history.topics.get(topic) or TopicLagHistory()
                    if history.has_gap(now_ms):
                        series.stalled = {}
                    if uncommitted and group.members:
                        joined_ms = next((event.time_ms for event in rebalance_log.get(group_id)), 0)
                        await self._update_initial_offsets(series, topic, uncommitted, client_hashes(), joined_ms)
                        uncommitted = series.apply_initial_offsets(uncommitted)
                    positions = shares.get(topic) or end_offsets.compute_lags(topic, commits)
                    expects_commits = topic in subscribed and not group_id.startswith(CONSOLE_CONSUMER_PREFIX)
                    series.add_sample(positions, uncommitted, now_ms, expects_commits=expects_commits)
                    if series.stalled and not offsets:
                        awaited_ids.add(group_id)
                await time_slice.maybe_yield()
            if group.group_type == "streams" and group.state is ConsumerGroupState.NOT_READY:
                not_ready[group_id] = self.not_ready_since_ms.get(group_id, now_ms)
            if topics:
                histories[group_id], history.topics = history, topics
                history.times_ms.append(now_ms)
                del history.times_ms[:-MAX_SAMPLES]
            await time_slice.maybe_yield()
        self._groups, self.partition_count, self.not_ready_since_ms = histories, partition_count, not_ready
        rebalance_log.awaited_group_ids = awaited_ids

    async def _update_initial_offsets(
        self,
        series: TopicLagHistory,
        topic: str,
        uncommitted: Sequence[_Position],
        client_hashes: set[int],
        joined_ms: int,
    ) -> None:
        partitions, offsets = self._partitions, series.initial_offsets
        clients = sum(client_hashes)
        async for index, _, _ in sliced(uncommitted):
            started = partitions.fetch_positions.find_lowest(partitions.find((topic, index)), client_hashes, joined_ms)
            if len(started) > 1:
                series.ambiguous_clients[index] = clients
            elif started and series.ambiguous_clients.get(index) != clients:
                [offset] = started
                offsets[index] = min(offset, offsets.get(index, offset))


def hash_members(group: AnyGroup) -> set[int]:
    """Return the keys of the members of `group` in `FetchPositions`."""
    members: Iterable[Member] = group.members.values()
    return {hash_client(member.client_id, member.client_host) for member in members}


def _add_up(columns: Iterable[Sequence[float]]) -> list[int]:
    """Add sequences element by element, aligned at their ends."""
    return [int(sum(values)) for values in zip_longest(*map(reversed, columns), fillvalue=0.0)][::-1]
