"""Copies committed offsets from a source into the shards of the group coordinator on this broker.

A *copy* is an offset that was committed with `is_mirrored`. A local commit lacks that flag, so the log records which
offsets a mirror may change. Copies follow the source in both directions, and are deleted when the source's offset is.

A shard is *complete* if a step has handled all of its groups. Promotion waits until every shard is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple
from weakref import WeakKeyDictionary

from odradek.broker.client.errors import ClientError, format_error_code
from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorLoadInProgress, CoordinatorNotAvailable
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.coordinator import NO_LEADER_EPOCH, GroupCoordinator
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey, offset_tombstone
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.mirror.log import MirrorLogs
from odradek.broker.mirror.model import Gap, MirrorState, MirrorTopic, find_mirror_topic
from odradek.broker.mirror.records import plan_incidents
from odradek.broker.mirror.source import SourceCluster, split, to_printable
from odradek.broker.mirror.source_groups import (
    GROUPS_PER_REQUEST,
    Position,
    SourceGroup,
    fetch_offsets,
    find_groups,
    for_each_batch,
    list_groups,
)
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.waiting import gather_inline
from odradek.config.mirror import MirrorConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.run_mirror_step import RunMirrorStepResponse
from odradek.storage.types import TopicPartition

OFFSETS_PER_WRITE = 500
MAX_REPORTED = 20
"""Limits the changed groups, the errors and the notes of a response."""


class _Change(NamedTuple):
    """A new value for a copy. A `position` of None deletes it."""

    group_id: str
    tp: TopicPartition
    position: Position | None


class GroupSynchronizer:
    """Runs the group steps of mirrors. Failures are reported in the response."""

    def __init__(
        self, groups: GroupCoordinator, controller: Controller, logs: MirrorLogs, partitions: PartitionManager
    ) -> None:
        self._groups = groups
        self._controller = controller
        self._logs = logs
        self._partitions = partitions
        self._locks: WeakKeyDictionary[SourceCluster, asyncio.Lock] = WeakKeyDictionary()

    async def sync(
        self, source: SourceCluster, config: MirrorConfig, end_offsets: Mapping[TopicPartition, int]
    ) -> RunMirrorStepResponse:
        """Copy the source's offsets in the partitions of `end_offsets`, capped at these offsets."""
        step = _Step(self._groups, self._controller, is_sealing=False)
        async with self._locks.setdefault(source, asyncio.Lock()):  # an older read must not overwrite a newer one
            try:
                await step.load(end_offsets)
                if step.shards and step.end_offsets:
                    await _copy_offsets(step, source, config)
            except (ClientError, CoordinatorError) as error:
                step.fail_all(f"Cannot copy group offsets: {_describe(error)}")
        return step.finish()

    async def seal(self, end_offsets: Mapping[TopicPartition, int]) -> RunMirrorStepResponse:
        """Cap the copies at `end_offsets`, restart the retention of old ones, and flush the shards."""
        step = _Step(self._groups, self._controller, is_sealing=True)
        try:
            await step.load(end_offsets)
            changes, renew_before_ms = [], self._groups.offset_renewal_cutoff_ms
            async for group_id, copies in sliced(step.copies.items(), step.time_slice):
                async for tp, copy in sliced(copies.items(), step.time_slice):
                    offset = min(copy.offset, step.find_max_offset(tp, copy))
                    if offset < copy.offset or copy.commit_timestamp_ms < renew_before_ms:
                        changes.append(_Change(group_id, tp, Position(offset, copy.metadata)))
            await step.write(changes)
            partitions = {index: self._partitions.get(self._groups.TOPIC, index) for index in step.shards}
            flushed = await self._logs.flush(list(partitions.values()))
            for index, partition in partitions.items():
                if partition not in flushed:
                    step.fail_shard(index, "The flush failed.")
        except (CoordinatorError, PartitionError) as error:
            step.fail_all(f"Cannot flush group offsets: {_describe(error)}")
        return step.finish()


class _Step:
    """The local side of one step: it finds the copies, writes changes and builds the response.

    Attributes:
        shards: The loaded shards, by partition of `__consumer_offsets`.
        topics: The entries of the step's topics when it began.
        end_offsets: The partitions that the step applies to.
        copies: The copies in these partitions when the step began, by group.
        incomplete: Keys of `shards`.
    """

    def __init__(self, groups: GroupCoordinator, controller: Controller, *, is_sealing: bool) -> None:
        self._groups = groups
        self._controller = controller
        self._is_sealing = is_sealing
        self.shard_for = groups.partition_for
        self.shards: dict[int, GroupCoordinatorShard] = {}
        self.topics: dict[str, MirrorTopic] = {}
        self.end_offsets: dict[TopicPartition, int] = {}
        self.copies: dict[str, dict[TopicPartition, CommittedOffset]] = {}
        self.incomplete: set[int] = set()
        self.response = RunMirrorStepResponse()
        self.time_slice = TimeSlice()

    async def load(self, end_offsets: Mapping[TopicPartition, int]) -> None:
        if not await self._groups.ensure_topic():
            raise CoordinatorNotAvailable
        async for tp, offset in sliced(end_offsets.items()):
            if topic := self.topics.get(tp.topic) or find_mirror_topic(self._controller.image, tp.topic):
                self.topics[tp.topic] = topic
                # After divergence, the source's offsets may refer to other records.
                if offset >= 0 and (self._is_sealing or tp.partition not in topic.failures):
                    self.end_offsets[tp] = offset
        await gather_inline(map(self._load_shard, self._groups.led_partitions()))
        for shard in self.shards.values():
            async for group_id in sliced(shard.offsets.group_ids(), self.time_slice):
                async for name, offsets in sliced(
                    list(shard.offsets.get_group_offsets(group_id).items()), self.time_slice
                ):
                    for index, committed in offsets.items() if name in self.topics else ():
                        if committed.is_mirrored and (tp := TopicPartition(name, index)) in self.end_offsets:
                            self.copies.setdefault(group_id, {})[tp] = committed

    async def _load_shard(self, index: int) -> None:
        try:
            # An operation waits for the writes that a cancelled step may have left in the queue.
            self.shards[index] = await self._groups.execute(index, CoordinatorResult)
        except CoordinatorLoadInProgress:  # usual in a new cluster, so all shards share one message
            _report(self.response.errors, "Group offsets will be copied once the destination has loaded its groups.")
        except CoordinatorError as error:
            self.fail_shard(index, _describe(error))

    def find_max_offset(self, tp: TopicPartition, copy: CommittedOffset | None) -> int:
        """Return the cap of a copy. A delayed step has old end offsets, and must not rewind a planned promotion."""
        topic = self.topics[tp.topic]
        is_planned = topic.state is MirrorState.DRAINING or topic.final_lags
        return max(self.end_offsets[tp], copy.offset if is_planned and copy is not None else 0)

    async def check_gap(self, group_id: str, tp: TopicPartition, offset: int) -> None:
        """Store a warning if a group's offset, which was read from the source after `load`, is below a gap."""
        topic = self.topics[tp.topic]
        if not topic.warning and topic.start_offsets[tp.partition] <= offset < topic.get_gap_end(tp.partition):
            gap = Gap(warning=f"The source deleted records that group {group_id!r:.200} had not read. They are lost.")
            self.topics[tp.topic] = topic._replace(warning=gap.warning)
            await self._controller.execute(partial(plan_incidents, topic=topic, incidents={tp.partition: gap}), size=1)

    def finish(self) -> RunMirrorStepResponse:
        current = self._groups.shards()
        self.response.group_shards = sorted(
            index for index, shard in self.shards.items() if index not in self.incomplete and shard in current
        )
        return self.response

    def fail_all(self, message: str) -> None:
        self.incomplete.update(self.shards)
        _report(self.response.errors, message)

    def fail_shard(self, index: int, reason: str) -> None:
        self.incomplete.add(index)
        _report(self.response.errors, f"Cannot write to {self._groups.TOPIC}-{index}: {reason}")

    def fail_group(self, group_id: str, reason: str) -> None:
        self.incomplete.add(self.shard_for(group_id))
        _report(self.response.errors, f"Cannot copy the offsets of group {group_id:.200}: {reason}")

    def note(self, group_id: str, predicate: str) -> None:
        _report(self.response.notes, f"Group {group_id:.200} {predicate}.")

    async def write(self, changes: Sequence[_Change]) -> None:
        by_shard: dict[int, list[_Change]] = {}
        async for change in sliced(changes):
            by_shard.setdefault(self.shard_for(change.group_id), []).append(change)

        async def write_shard(index: int) -> None:
            try:
                async for batch in sliced(split(by_shard[index], OFFSETS_PER_WRITE)):
                    await self._groups.execute(index, partial(self._plan, index, batch))
            except CoordinatorError as error:
                self.fail_shard(index, _describe(error))

        await gather_inline(map(write_shard, by_shard))

    def _plan(self, index: int, changes: Sequence[_Change], shard: GroupCoordinatorShard) -> CoordinatorResult[None]:
        """Check the changes and return their records. No join or commit can run between the checks and the write."""
        if shard is not self.shards.get(index):  # another broker may have written newer copies meanwhile
            return CoordinatorResult(None)
        is_open = {name: self._is_open(name) for name in dict.fromkeys(change.tp.topic for change in changes)}
        if not self._is_sealing and not all(is_open.values()):
            self.incomplete.add(index)
        records: list[CoordinatorRecord] = []
        allowed = [change for change in changes if is_open[change.tp.topic]]
        for group_id, group_changes in groupby(allowed, lambda change: change.group_id):
            group = shard.find_group(group_id)
            is_in_use = group_id in shard.share_groups or shard.offsets.has_open_transactions(group_id)
            if is_in_use or (group is not None and not group.is_empty):
                self.note(group_id, "is active at the destination, so its offsets are not copied")
                continue
            try:
                records += self._plan_group(shard, group_id, list(group_changes))
            except CoordinatorError as error:
                self.fail_group(group_id, _describe(error))
        return CoordinatorResult(None, records, is_atomic=False)

    def _is_open(self, name: str) -> bool:
        image = self._controller.image
        topic = find_mirror_topic(image, name)
        if topic is None or topic.topic_id != self.topics[name].topic_id or topic.find_image(image) is None:
            return False
        return topic.state is not MirrorState.STOPPED if self._is_sealing else topic.state.is_copying

    def _plan_group(
        self, shard: GroupCoordinatorShard, group_id: str, changes: list[_Change]
    ) -> list[CoordinatorRecord]:
        entries, tombstones, is_changed, has_local_offsets = [], [], False, False
        for _, tp, position in changes:
            existing = shard.offsets.get_group_offsets(group_id).get(tp.topic, {}).get(tp.partition)
            if existing is not None and not existing.is_mirrored:
                has_local_offsets = True
            elif existing is not self.copies.get(group_id, {}).get(tp):  # changed since the step began
                self.incomplete.add(self.shard_for(group_id))
            elif position is None:
                is_changed = True
                tombstones.append(offset_tombstone(OffsetKey(group_id, *tp)))
            else:
                is_changed |= position != _to_position(existing)
                topic_id, (offset, metadata) = self.topics[tp.topic].topic_id, position
                committed = CommittedOffset(offset, NO_LEADER_EPOCH, metadata, topic_id=topic_id, is_mirrored=True)
                entries.append((OffsetKey(group_id, *tp), committed))
        if has_local_offsets:
            self.note(group_id, "has committed offsets at the destination, which are not overwritten")
        result = shard.commit_offsets(CommitRequest(group_id, entries))
        if code := next(filter(None, result.response), None):
            self.fail_group(group_id, format_error_code(code))
        if is_changed:
            _report(self.response.changed_groups, group_id)
        return [*result.records, *tombstones]


async def _copy_offsets(step: _Step, source: SourceCluster, config: MirrorConfig) -> None:
    """Read the source's offsets, and write those that differ from the copies."""
    groups, errors = await list_groups(source, config)
    # A listing misses a group whose coordinator is moving, so only its coordinator can confirm a deletion.
    unlisted = [each async for each in sliced(step.copies) if each not in groups and config.includes_group(each)]
    for batch in split([] if errors else unlisted, GROUPS_PER_REQUEST):
        groups |= await find_groups(source, batch)
        for group_id in batch:
            if group_id not in groups:
                step.fail_group(group_id, "Its coordinator at the source is unavailable, or access is denied.")
    groups = {key: each async for key, each in sliced(groups.items()) if step.shard_for(key) in step.shards}
    async for group_id, group in sliced(groups.items()):
        if group.is_share_group:
            step.note(group_id, "is a share group, so its progress is not copied")
    for message in errors + await for_each_batch(groups, partial(_copy_batch, step, source, groups)):
        step.fail_all(message)


async def _copy_batch(
    step: _Step, source: SourceCluster, groups: Mapping[str, SourceGroup], node_id: int, group_ids: Sequence[str]
) -> None:
    fetch = partial(fetch_offsets, source, node_id, wanted=step.end_offsets)
    results = await fetch(group_ids, require_stable=True)
    # A busy transactional application may never be stable. It delays promotion, but a standby needs its offsets.
    if unstable := [each for each, (code, _) in results.items() if code == ErrorCode.UNSTABLE_OFFSET_COMMIT]:
        results |= await fetch(unstable, require_stable=False)
        if any(topic.state is MirrorState.DRAINING for topic in step.topics.values()):
            for group_id in unstable:
                step.fail_group(group_id, "It has offsets in an open transaction at the source.")
    changes = []
    for group_id, (code, positions) in results.items():
        if code:
            step.fail_group(group_id, format_error_code(code))
            continue
        if positions and groups[group_id].has_members:
            step.note(group_id, "still has members at the source")
        copies = step.copies.get(group_id, {})
        async for tp in sliced({**copies, **positions}, step.time_slice):
            position = positions.get(tp)
            if position is not None and group_id not in unstable:
                await step.check_gap(group_id, tp, position.offset)
            if position is not None and position.offset > (max_offset := step.find_max_offset(tp, copies.get(tp))):
                position = position._replace(offset=max_offset)
            if position != _to_position(copies.get(tp)):
                changes.append(_Change(group_id, tp, position))
    if changes:
        await step.write(await _verify_topics(step, source, node_id, changes))


async def _verify_topics(step: _Step, source: SourceCluster, node_id: int, changes: list[_Change]) -> list[_Change]:
    """Drop the changes of topics that were deleted, recreated or hidden by an ACL, all of which removes offsets."""
    topics = {change.tp.topic: step.topics[change.tp.topic] async for change in sliced(changes)}
    response = await source.metadata(list(topics), node_id=node_id)
    ids = {each.name: each.topic_id async for each in sliced(response.topics) if not each.error_code}
    missing = {name: None for name, topic in topics.items() if ids.get(name) != topic.source_topic_id}
    for name in list(missing)[:MAX_REPORTED]:
        step.fail_all(f"Cannot copy the group offsets of topic {name}: the source no longer reports it.")
    return [change async for change in sliced(changes) if change.tp.topic not in missing]


def _to_position(committed: CommittedOffset | None) -> Position | None:
    return None if committed is None else Position(committed.offset, committed.metadata)


def _describe(error: Exception) -> str:
    return str(error) or format_error_code(ErrorCode.for_exception(error))


def _report(texts: list[str], text: str) -> None:
    if len(texts) < MAX_REPORTED and (text := to_printable(text)) not in texts:
        texts.append(text)
