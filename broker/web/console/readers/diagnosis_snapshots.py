"""Reads the snapshots of groups and transactions that the checks evaluate. ACLs are applied later, to the findings."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence
from functools import cache

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.transaction.state import TransactionMetadata
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.coordinators import Coordinators
from odradek.broker.monitoring.lag.history import ACTIVE_MS, EndOffsets
from odradek.broker.monitoring.lag.snapshot import LagSnapshot
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.web.console.diagnosis.groups import (
    GROWING_SECONDS,
    REBALANCE_WINDOW_MS,
    STUCK_MS,
    TREND_SAMPLES,
    Consumer,
    Consumption,
    PartitionLag,
    RecentError,
    check_uncommitted,
    compute_commit_wait_ms,
    find_stuck,
    select_error,
)
from odradek.broker.web.console.diagnosis.problems import Finding
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.model import RequestErrorRow
from odradek.broker.web.console.readers.groups import read_assignment
from odradek.broker.web.console.readers.next_records import NextRecords, Position
from odradek.broker.web.console.readers.request_errors import read_all_request_errors
from odradek.protocol.messages.streams_group_heartbeat import Status
from odradek.storage.types import TopicPartition

MAX_CLIENT_ID_LENGTH = 120
_JOIN_APIS = ("JoinGroup", "ConsumerGroupHeartbeat", "ShareGroupHeartbeat", "StreamsGroupHeartbeat")
_FETCH_APIS = ("Fetch", "ShareFetch")
_OFFSET_APIS = ("OffsetFetch", "OffsetCommit", "TxnOffsetCommit", "ShareAcknowledge")


async def read_active_transactions(coordinators: Coordinators) -> dict[str, TransactionMetadata]:
    """Return the unfinished transactions of `coordinators` by transactional id."""
    entries = (entry for shard in coordinators.transactions.shards() for entry in shard.unfinished.copy().items())
    return {key: transaction async for key, transaction in sliced(entries)}


async def read_open_transactions(
    components: MonitoredComponents, active: Mapping[str, TransactionMetadata]
) -> dict[TopicPartition, OpenTransaction]:
    """Return the oldest open transaction of each partition in `components`, named after the `active` transactions."""
    ids = {transaction.producer_id: key for key, transaction in active.items()}
    now_ms, transactions = components.clock.now_ms(), {}
    async for tp, unstable in sliced(components.health_history.unstable_offsets.items()):
        partition = components.partitions.find(tp)
        producers = () if partition is None else partition.log.transactions.list_open()
        entries = (entry for entry in producers if 0 <= entry.current_txn_first_offset <= unstable.offset)
        if (entry := next(entries, None)) is not None:
            key = ids.get(entry.producer_id)
            transactions[tp] = OpenTransaction(
                first_offset=entry.current_txn_first_offset,
                age_ms=now_ms - unstable.since_ms,
                transactional_id=key if key is not None and tp in active[key].partitions else None,
                is_mirrored=components.is_mirror_topic(tp.topic),
            )
    return transactions


class ConsumptionReader:
    """Combines the current lag with its history, the group's members and their errors.

    Args:
        transactions: The open transactions of the partitions that this broker leads.
        next_records: A cache that is kept between diagnoses.
    """

    def __init__(
        self,
        components: MonitoredComponents,
        coordinators: Coordinators,
        transactions: Mapping[TopicPartition, OpenTransaction],
        next_records: NextRecords,
    ) -> None:
        self._components = components
        self._coordinators = coordinators
        self._transactions = transactions
        self._next_records = next_records
        self._now_ms = components.clock.now_ms()
        self._time_slice = TimeSlice()
        self._end_offsets = EndOffsets(components.partitions, components.peer_offsets, coordinators.image)
        self._errors: defaultdict[tuple[str, str], list[RequestErrorRow]] = defaultdict(list)  # by group and topic
        for row in read_all_request_errors(components):
            if self._now_ms - row.last_ms < ACTIVE_MS:
                self._errors[row.group_id, row.topic].append(row)

    async def read(self) -> AsyncIterator[Consumption]:
        """Yield a snapshot for each group and topic with a lag."""
        if not self._components.lag_history.has_lag():
            return
        snapshot = await self._components.read_lag()
        groups = self._list_groups()
        last_commits = dict(zip(snapshot.group_labels, snapshot.last_commit_seconds, strict=True))
        history = self._components.lag_history
        has_same_members = cache(lambda group_id: history.has_same_members(groups[group_id][1]))
        shards = {key: shard async for key, (shard, _) in sliced(groups.items()) if history.is_current(key)}
        lags = await self._read_lags(snapshot, shards)
        async for group_id in sliced(shards, self._time_slice):
            await self._allow_for_pauses(groups[group_id][1], lags)
        async for (group_id, topic), partitions in sliced(lags.items(), self._time_slice):
            shard, group = groups[group_id]
            commits = shard.offsets.get_group_offsets(group_id).get(topic, {})
            is_copy = commits and self._components.is_mirror_topic(topic) and not group.members
            if is_copy and all(commit.is_mirrored for commit in commits.values()):
                continue  # its members are at the source
            commit_ages_ms = [each.commit_age_ms for each in partitions if each.commit_age_ms is not None]
            if last_commit_s := last_commits.get((group_id,)):
                commit_ages_ms.append(self._now_ms - int(1000 * last_commit_s))
            needs_trend = group.group_type == "share" or any((p.lag_seconds or 0) > GROWING_SECONDS for p in partitions)
            consumption = Consumption(
                group_id=group_id,
                topic=topic,
                partitions=partitions,
                member_count=len(group.members),
                idle_ms=min(commit_ages_ms, default=None),
                recent_lags=self._read_recent_lags(group_id, topic) if needs_trend else (),
                max_member_count=history.find_max_member_count(group_id),
                is_simple=isinstance(group, ClassicGroup) and group.is_simple,
                is_ready=group_id not in history.not_ready_since_ms,
                uncommitted_lag=sum(lag or 0 for _, _, lag in self._end_offsets.bound_lags(group, topic, commits)),
            )
            if stuck := find_stuck(partitions):
                consumption = await self._add_causes(consumption, group, stuck[0])
            elif needs_trend and not group.members:
                consumption = consumption._replace(error=self._find_error(group, topic))
            is_observed = (stuck or needs_trend) and has_same_members(group_id)
            yield self._add_observation(consumption) if is_observed else consumption

    async def _allow_for_pauses(self, group: AnyGroup, lags: Mapping[tuple[str, str], list[PartitionLag]]) -> None:
        """Set `commit_wait_ms` and `is_queued` in `lags`. Most clients process one partition at a time."""
        if not group.members and not (isinstance(group, ClassicGroup) and group.is_simple):
            return
        progress_ages_ms: dict[tuple[str, int], int] = {}  # of the partitions whose backlog is being processed
        stalled: dict[tuple[str, int], int] = {}  # positions in the lists of `lags`
        for topic, series in self._components.lag_history.topics(group.group_id).items():
            by_index, partitions = series.progress, lags.get((group.group_id, topic), [])
            async for index, progress in sliced(by_index.items(), self._time_slice):
                if (age_ms := self._now_ms - progress.busy_ms) < compute_commit_wait_ms(progress.interval_ms):
                    progress_ages_ms[topic, index] = age_ms
            async for position, each in sliced(enumerate(partitions), self._time_slice):
                if each.stalled_ms >= ACTIVE_MS and each.partition in by_index:
                    progress = by_index[each.partition]
                    is_repeated = progress.commit.commit_timestamp_ms >= self._now_ms - each.stalled_ms + ACTIVE_MS
                    wait_ms = STUCK_MS if is_repeated else compute_commit_wait_ms(progress.interval_ms)
                    partitions[position] = each._replace(commit_wait_ms=wait_ms)
                    stalled[topic, each.partition] = position
        if not stalled or not progress_ages_ms:
            return
        members: Iterable[ClassicGroupMember | ConsumerGroupMember] = group.members.values()
        assignments = (read_assignment(group, member, self._coordinators.image) for member in list(members))
        owned = ({(topic, index) for topic, indexes in each for index in indexes} for each in assignments)
        async for keys in sliced(owned if group.members else [{*stalled, *progress_ages_ms}], self._time_slice):
            age_ms = min((progress_ages_ms[key] for key in keys if key in progress_ages_ms), default=self._now_ms)
            async for topic, index in sliced(keys & stalled.keys(), self._time_slice):
                partitions, position = lags[group.group_id, topic], stalled[topic, index]
                if partitions[position].stalled_ms > age_ms:
                    partitions[position] = partitions[position]._replace(is_queued=True)

    def _add_observation(self, consumption: Consumption) -> Consumption:
        history = self._components.lag_history
        series = history.topics(consumption.group_id).get(consumption.topic)
        topic = self._coordinators.image.topics_by_name.get(consumption.topic)
        if series is None or topic is None:
            return consumption
        has_queue = any(each.is_queued for each in consumption.partitions)
        since_ms = series.observed_since_ms if has_queue else series.moving_since_ms
        has_trend = history.count_samples_since(consumption.group_id, since_ms) >= TREND_SAMPLES
        return consumption._replace(
            observed_ms=self._now_ms - series.observed_since_ms,
            observed_lags=series.lags[-TREND_SAMPLES:] if has_trend and len(series.lags) >= TREND_SAMPLES else (),
            observed_offsets=series.committed[-TREND_SAMPLES:],
            partition_count=len(topic.partitions),
        )

    async def check_uncommitted(self, reported: Container[str | None]) -> AsyncIterator[Finding]:
        """Check the partitions without a commit, except in the groups whose ids have already been `reported`."""
        async for group_id, (_, group) in sliced(self._list_groups().items(), self._time_slice):
            if group_id in reported or not self._components.lag_history.is_current(group_id):
                continue
            for topic, series in self._components.lag_history.topics(group_id).items():
                if series.uncommitted_since_ms and topic in group.subscribed_topic_names:
                    waiting_ms = self._now_ms - series.uncommitted_since_ms
                    for finding in check_uncommitted(group_id, topic, waiting_ms, self._find_error(group, topic)):
                        yield finding

    async def read_not_ready(self) -> AsyncIterator[tuple[str, int, Status | None]]:
        """Yield the arguments of `check_not_ready` for each streams group that is still not ready."""
        since_ms = self._components.lag_history.not_ready_since_ms
        groups = self._list_groups() if since_ms else {}
        async for group_id in sliced(since_ms.keys() & groups.keys(), self._time_slice):
            _, group = groups[group_id]
            if isinstance(group, StreamsGroup) and group.state is ConsumerGroupState.NOT_READY:
                yield group_id, self._now_ms - since_ms[group_id], group.topology_status

    def _list_groups(self) -> dict[str, tuple[GroupCoordinatorShard, AnyGroup]]:
        shards = self._coordinators.groups.shards()
        return {group.group_id: (shard, group) for shard in shards for group in shard.all_groups()}

    async def _read_lags(
        self, snapshot: LagSnapshot, shards: Mapping[str, GroupCoordinatorShard]
    ) -> dict[tuple[str, str], list[PartitionLag]]:
        """Return the partitions that have a lag, by group id and topic.

        The snapshot omits rows to limit the number of metrics, so only the ages and the share groups are taken from it.
        """
        history = self._components.lag_history
        ages = dict(zip(snapshot.partition_labels, snapshot.lag_seconds, strict=True))
        max_ages = dict(zip(snapshot.group_labels, snapshot.max_lag_seconds, strict=True))
        lags: dict[tuple[str, str], list[PartitionLag]] = {}
        async for group_id, shard in sliced(shards.items(), self._time_slice):
            stalls = {topic: series.stalled for topic, series in history.topics(group_id).items() if series.stalled}
            default_age = max_ages.get((group_id,)) if len(stalls) == 1 else None
            async for topic in sliced(stalls, self._time_slice):
                commits = dict(shard.offsets.get_group_offsets(group_id).get(topic, {}))
                if partitions := [
                    PartitionLag(
                        partition=index,
                        offset=offset,
                        lag=lag,
                        lag_seconds=ages.get((group_id, topic, str(index)), default_age),
                        stalled_ms=(stalled_ms := self._measure_stall_ms(group_id, topic, index, offset, lag)),
                        backlog=stalls[topic][index].lag if stalled_ms and index in stalls[topic] else lag,
                        log_start_offset=self._end_offsets.find_start_offset(topic, index),
                        commit_age_ms=self._now_ms - commits[index].commit_timestamp_ms,
                    )
                    async for index, offset, lag in sliced(self._end_offsets.compute_lags(topic, commits))
                    if lag is not None and lag > 0
                ]:
                    lags[group_id, topic] = partitions
        await self._find_markers(lags)
        share_rows = zip(snapshot.share_labels, snapshot.share_start_offsets, snapshot.share_lags, strict=True)
        async for (group_id, topic, label), offset, lag in sliced(share_rows, self._time_slice):
            if lag and group_id in shards:
                index = int(label)
                stalled_ms = self._measure_stall_ms(group_id, topic, index, offset, lag)
                lags.setdefault((group_id, topic), []).append(PartitionLag(index, offset, lag, stalled_ms=stalled_ms))
        return lags

    def _read_recent_lags(self, group_id: str, topic: str) -> Sequence[float]:
        """Return the samples that cover the last STUCK_MS, or none if the history is shorter or interrupted."""
        history = self._components.lag_history
        if not history.has_served_since(group_id, self._now_ms - STUCK_MS):
            return ()
        series = history.topics(group_id).get(topic)
        count = history.count_samples_since(group_id, self._now_ms - STUCK_MS) + 1
        return () if series is None or len(series.lags) < count else series.lags[-count:]

    def _measure_stall_ms(self, group_id: str, topic: str, index: int, offset: int, lag: int) -> int:
        series = self._components.lag_history.topics(group_id).get(topic)
        stall = None if series is None else series.stalled.get(index)
        if stall is None or not stall.continues(offset, lag, self._end_offsets.find_blocker(topic, index, offset)):
            return 0
        return self._now_ms - stall.since_ms

    async def _find_markers(self, lags: Mapping[tuple[str, str], list[PartitionLag]]) -> None:
        """Set `may_be_marker` in `lags` where no record has been waiting for a read_committed consumer."""
        positions = [
            Position(topic, each.partition, each.offset)
            async for topic, each in sliced((topic, each) for (_, topic), found in lags.items() for each in found)
            if each.stalled_ms >= ACTIVE_MS
        ]
        await self._next_records.refresh(self._components, self._coordinators.image, positions)
        for (group_id, topic), partitions in lags.items():
            series = self._components.lag_history.topics(group_id).get(topic)
            async for index, each in sliced(enumerate(partitions), self._time_slice):
                if series and (stall := series.stalled.get(each.partition)) and stall.offset == each.offset:
                    is_restarted = stall.is_restarted or each.stalled_ms < self._now_ms - stall.since_ms
                    is_new = is_restarted and each.stalled_ms < ACTIVE_MS  # `lag_seconds` may be a marker's age
                    next_offset = self._next_records.get(Position(topic, each.partition, each.offset))
                    skipped_count = 1 if next_offset is None else next_offset - each.offset
                    if is_new or skipped_count >= (stall.overdue_lag or stall.lag):
                        partitions[index] = each._replace(may_be_marker=True)

    async def _add_causes(self, consumption: Consumption, group: AnyGroup, stuck: PartitionLag) -> Consumption:
        """Add the possible causes for the partition `stuck`."""
        tp = TopicPartition(consumption.topic, stuck.partition)
        blocker, next_offset = None, self._next_records.get(Position(*tp, stuck.offset))
        first_offset = self._end_offsets.find_blocker(*tp, next_offset or stuck.offset)
        if first_offset is not None and (
            next_offset is None or (next_offset == first_offset and not stuck.may_be_marker)
        ):
            is_mirrored = self._components.is_mirror_topic(tp.topic)
            blocker = self._transactions.get(tp) or OpenTransaction(first_offset, is_mirrored=is_mirrored)
        owner, is_unassigned = await self._find_owner(group, tp)
        rebalances = self._coordinators.groups.group_stats.rebalance_log.get(group.group_id)
        if rebalances and self._now_ms - rebalances[-1].time_ms >= STUCK_MS:
            rebalances = ()
        since_ms, state = self._now_ms - min(stuck.stalled_ms, REBALANCE_WINDOW_MS), group.state
        detailed = stuck._replace(owner=owner, blocker=blocker, may_be_marker=stuck.may_be_marker and not blocker)
        return consumption._replace(
            partitions=[detailed if each is stuck else each for each in consumption.partitions],
            rebalances=[each for each in rebalances if each.time_ms >= since_ms],
            is_rebalancing=state in (ClassicGroupState.PREPARING_REBALANCE, ClassicGroupState.COMPLETING_REBALANCE)
            or (owner is None and state in (ConsumerGroupState.ASSIGNING, ConsumerGroupState.RECONCILING)),
            is_unassigned=is_unassigned,
            has_waiting_record=next_offset is not None,
            error=self._find_error(group, tp.topic, detailed),
        )

    async def _find_owner(self, group: AnyGroup, tp: TopicPartition) -> tuple[Consumer | None, bool]:
        """Return the member that a partition is assigned to, and whether it is certain that there is none."""
        if isinstance(group, StreamsGroup):  # listing a member's partitions would take time for each topic
            key = group.assignment_key(tp.topic, b"")
            async for owner in sliced(list(group.members.values()), self._time_slice):
                if tp.partition in owner.assigned.get(key, ()):
                    return Consumer(owner.client_id[:MAX_CLIENT_ID_LENGTH], owner.client_host), False
            return None, any(each.assigned for each in group.members.values())
        is_certain = False
        members: Iterable[ClassicGroupMember | ConsumerGroupMember] = group.members.values()
        async for member in sliced(list(members), self._time_slice):
            assignment = read_assignment(group, member, self._coordinators.image)
            if any(topic == tp.topic and tp.partition in indexes for topic, indexes in assignment):
                return Consumer(member.client_id[:MAX_CLIENT_ID_LENGTH], member.client_host), False
            is_certain = is_certain or bool(assignment)  # an assignment that cannot be parsed is empty
        return None, is_certain

    def _find_error(self, group: AnyGroup, topic: str, stuck: PartitionLag | None = None) -> RecentError | None:
        """Return an error that may keep the group from consuming. Members are matched by client id and host."""
        rows = [*self._errors.get((group.group_id, ""), ()), *self._errors.get((group.group_id, topic), ())]
        if not group.members:
            rows = [row for row in rows if row.api in _JOIN_APIS]
        elif stuck is None:
            members: Iterable[ClassicGroupMember | ConsumerGroupMember] = group.members.values() if rows else ()
            clients = {(member.client_id, member.client_host.removeprefix("/")) for member in members}
            rows = [row for row in rows if row.api in _OFFSET_APIS and (row.client_id, row.host) in clients]
        else:
            committed_ms = 0 if stuck.commit_age_ms is None else self._now_ms - stuck.commit_age_ms
            rows = [
                row
                for row in (*rows, *self._errors.get(("", topic), ()))  # Fetch requests do not name their group
                if str(Consumer(row.client_id[:MAX_CLIENT_ID_LENGTH], row.host)) == str(stuck.owner)
                and (row.api in _FETCH_APIS or (row.api in _OFFSET_APIS and row.last_ms >= committed_ms))
            ]
        errors = (
            RecentError(row.api, row.error, Consumer(row.client_id, row.host), row.total, row.is_transient)
            for row in rows
        )
        return select_error(errors)
