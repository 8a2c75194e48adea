"""Reads the snapshots of groups and transactions that the checks evaluate. ACLs are applied later, to the findings."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.offsets import NO_OFFSET
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.transaction.state import TransactionMetadata
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.coordinators import Coordinators
from odradek.broker.monitoring.lag.history import Stall, TopicLagHistory
from odradek.broker.monitoring.lag.snapshot import LagSnapshot
from odradek.broker.partition.fetch_positions import hash_client
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.web.console.diagnosis.groups import (
    BEHIND_SECONDS,
    MIN_OBSERVED_MS,
    RETIRED_MS,
    STALLED_MS,
    Consumption,
    PartitionLag,
)
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.model import RequestErrorRow
from odradek.broker.web.console.readers.groups import read_assignment
from odradek.broker.web.console.readers.next_records import NextRecords, Position
from odradek.broker.web.console.readers.request_errors import read_all_request_errors
from odradek.protocol.messages.streams_group_heartbeat import Status
from odradek.storage.types import TopicPartition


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


class _Candidate(NamedTuple):
    """A partition whose lag is a problem, unless its leader finds that no record is waiting at `position`."""

    position: Position
    stall: Stall | None
    lag_seconds: float


class ConsumptionReader:
    """Combines the current lag with its history, and with the group's events and errors.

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
        self.now_ms = components.clock.now_ms()
        self._time_slice = TimeSlice()
        self._end_offsets = components.lag_history.create_end_offsets(coordinators.image)
        self._errors: defaultdict[tuple[str, str], list[RequestErrorRow]] = defaultdict(list)  # by group and topic
        for row in read_all_request_errors(components):
            if self.now_ms - row.last_ms < MIN_OBSERVED_MS and row.group_id and not row.is_transient:
                self._errors[row.group_id, row.topic].append(row)

    async def read(self) -> AsyncIterator[Consumption]:
        """Yield a snapshot for each group and topic with a lag."""
        history = self._components.lag_history
        if not history.has_lag():
            return
        found = [each async for each in self._read_lags(await self._components.read_lag())]
        found.sort(key=lambda each: not each[0].member_count)  # the overview shows only the first problems of a kind
        positions = (candidate.position for _, candidates in found for candidate in candidates.values())
        await self._next_records.refresh(self._components, self._coordinators.image, positions)
        async for consumption, candidates in sliced(found, self._time_slice):
            partitions = [
                self._apply_next_record(each, candidates[each.partition]) if each.partition in candidates else each
                async for each in sliced(consumption.partitions, self._time_slice)
            ]
            has_trend = any(each.lag_seconds or (each.stalled_ms and consumption.moved_ms) for each in partitions)
            samples = history.samples(consumption.group_id, consumption.topic.__eq__) if has_trend else ()
            yield consumption._replace(partitions=partitions, samples=samples)

    async def read_not_ready(self) -> AsyncIterator[tuple[str, int, Status | None]]:
        """Yield the arguments of `check_not_ready` for each streams group that is still not ready."""
        since_ms = self._components.lag_history.not_ready_since_ms
        groups = self._list_groups() if since_ms else {}
        async for group_id in sliced(since_ms.keys() & groups.keys(), self._time_slice):
            _, group = groups[group_id]
            if isinstance(group, StreamsGroup) and group.state is ConsumerGroupState.NOT_READY:
                yield group_id, self.now_ms - since_ms[group_id], group.topology_status

    def _list_groups(self) -> dict[str, tuple[GroupCoordinatorShard, AnyGroup]]:
        shards = self._coordinators.groups.shards()
        return {group.group_id: (shard, group) for shard in shards for group in shard.all_groups()}

    async def _read_lags(self, snapshot: LagSnapshot) -> AsyncIterator[tuple[Consumption, dict[int, _Candidate]]]:
        """The snapshot omits rows to limit the number of metrics, so it provides only the ages and the share groups."""
        history = self._components.lag_history
        ages = dict(zip(snapshot.partition_labels, snapshot.lag_seconds, strict=True))
        share_lags: defaultdict[tuple[str, str], list[PartitionLag]] = defaultdict(list)
        share_rows = zip(snapshot.share_labels, snapshot.share_start_offsets, snapshot.share_lags, strict=True)
        async for (group_id, topic, label), offset, lag in sliced(share_rows, self._time_slice):
            series = history.topics(group_id).get(topic)
            if lag and series and (stall := series.get_stall(int(label), offset)):
                stalled_ms = self.now_ms - stall.since_ms
                share_lags[group_id, topic].append(PartitionLag(int(label), offset, lag, stalled_ms=stalled_ms))
        async for group_id, (shard, group) in sliced(self._list_groups().items(), self._time_slice):
            if not history.is_current(group_id) or group_id in history.not_ready_since_ms:
                continue
            owners: dict[tuple[str, int], int] | None = None
            for topic, series in history.topics(group_id).items():
                if not series.stalled or self._is_changelog(topic, series, shard.offsets.get_group_offsets(group_id)):
                    continue
                commits = dict(shard.offsets.get_group_offsets(group_id).get(topic, {}))
                partitions = share_lags.get((group_id, topic)) or await self._read_partitions(
                    group, topic, series, commits
                )
                consumption = self._build_consumption(group, topic, series, commits, partitions)
                if not partitions or not self._is_expected_to_consume(consumption, commits):
                    continue
                candidates = {}
                async for each in sliced(() if consumption.is_share else partitions, self._time_slice):
                    index = each.partition
                    stall = series.get_stall(index, each.offset if each.has_commit else NO_OFFSET)
                    age_s = ages.get((group_id, topic, str(index))) or 0
                    if age_s > BEHIND_SECONDS or (stall and self.now_ms - stall.since_ms >= MIN_OBSERVED_MS):
                        asks_peer = not each.is_start_known and self._components.partitions.find((topic, index)) is None
                        if asks_peer and owners is None:
                            owners = await self._hash_owners(group)
                        client_hash = owners.get((topic, index)) if asks_peer and owners else None
                        candidates[index] = _Candidate(Position(topic, index, each.offset, client_hash), stall, age_s)
                yield consumption, candidates

    async def _read_partitions(
        self, group: AnyGroup, topic: str, series: TopicLagHistory, commits: Mapping[int, CommittedOffset]
    ) -> list[PartitionLag]:
        offsets = self._end_offsets
        positions = offsets.compute_lags(topic, commits) + offsets.bound_lags(group, topic, commits)
        return [
            PartitionLag(
                index,
                offset,
                lag,
                index in commits,
                is_start_known=index in commits or index in series.initial_offsets,
                deleted_count=offsets.find_start_offset(topic, index) - offset,
            )
            async for index, offset, lag in sliced(positions, self._time_slice)
            if lag is not None and lag > 0
        ]

    def _build_consumption(
        self,
        group: AnyGroup,
        topic: str,
        series: TopicLagHistory,
        commits: Mapping[int, CommittedOffset],
        partitions: Sequence[PartitionLag],
    ) -> Consumption:
        group_id = group.group_id
        return Consumption(
            group_id=group_id,
            topic=topic,
            partitions=partitions,
            state=group.state.value,
            member_count=len(group.members),
            is_simple=isinstance(group, ClassicGroup) and group.is_simple,
            is_share=group.group_type == "share",
            is_unsubscribed=not group.is_subscribed_to(topic) and bool(group.subscribed_topic_names),
            last_commit_ms=max((each.commit_timestamp_ms for each in commits.values()), default=None),
            moved_ms=series.moved_ms,
            events=self._coordinators.groups.group_stats.rebalance_log.get(group_id),
            errors=[*self._errors.get((group_id, ""), ()), *self._errors.get((group_id, topic), ())],
        )

    def _is_changelog(
        self, topic: str, series: TopicLagHistory, offsets: Mapping[str, Mapping[int, CommittedOffset]]
    ) -> bool:
        """Return whether a group reads a topic only to restore its state, as Quix Streams and Faust do.

        Such a topic is compacted, and the group commits only its other `offsets`. It grows only while the group makes
        progress. If it grows later, its records come from another application, and the group has not processed them.
        """
        if offsets.get(topic) or not any(offsets.values()):
            return False
        overrides = self._coordinators.image.topic_config(topic)
        if "compact" not in self._components.get_config_resolver().topic_value("cleanup.policy", overrides):
            return False
        commit_ms = max(each.commit_timestamp_ms for commits in offsets.values() for each in commits.values())
        return all((stall.grown_ms or 0) < commit_ms + STALLED_MS for stall in series.stalled.values())

    def _is_expected_to_consume(self, consumption: Consumption, commits: Mapping[int, CommittedOffset]) -> bool:
        """Return False for a retired group, and for a copy of a group whose members are at the source of a mirror."""
        if consumption.member_count and not consumption.is_unsubscribed:
            return True
        is_copy = commits and all(each.is_mirrored for each in commits.values())
        if is_copy and self._components.is_mirror_topic(consumption.topic):
            return False
        active_ms = consumption.last_commit_ms
        if active_ms is None:
            active_ms = self.now_ms - min(each.stalled_ms for each in consumption.partitions)
        if consumption.events and not consumption.is_unsubscribed:
            active_ms = max(active_ms, consumption.events[-1].time_ms)
        return self.now_ms - active_ms < RETIRED_MS

    async def _hash_owners(self, group: AnyGroup) -> dict[tuple[str, int], int]:
        owners: dict[tuple[str, int], int] = {}
        members: Iterable[ClassicGroupMember | ConsumerGroupMember] = group.members.values()
        async for member in sliced(list(members), self._time_slice):
            client_hash = hash_client(member.client_id, member.client_host)
            for topic, indexes in read_assignment(group, member, self._coordinators.image):
                owners.update(((topic, index), client_hash) for index in indexes)
        return owners

    def _apply_next_record(self, partition: PartitionLag, candidate: _Candidate) -> PartitionLag:
        """Return `partition` with the waiting time of its next record. Markers and aborted records do not wait."""
        position, stall, lag_seconds = candidate
        next_offset = self._next_records.get(position)
        if next_offset is None:  # the leader has not responded yet, and the first offset may be a marker
            next_offset = partition.offset + 1
        if next_offset >= partition.offset + partition.lag:
            return partition
        if stall is not None:
            stalled_ms = stall.measure_wait_ms(next_offset, self.now_ms)
            partition = partition._replace(stalled_ms=stalled_ms)
        was_waiting = stall is None or next_offset < stall.end_offsets[0]
        if was_waiting and lag_seconds - partition.stalled_ms / 1000 > BEHIND_SECONDS:
            partition = partition._replace(lag_seconds=lag_seconds)
        tp = TopicPartition(position.topic, position.partition)
        if self._end_offsets.is_held_back(*tp, next_offset):
            partition = partition._replace(blocker=self._transactions.get(tp) or OpenTransaction(next_offset))
        return partition
