"""The operations on the share groups of one shard. Each returns records, whose replay changes the group.

Mirrors the share group methods of Kafka's GroupMetadataManager.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from odradek.broker.coordinator.errors import (
    FencedMemberEpoch,
    GroupIdNotFound,
    GroupMaxSizeReached,
)
from odradek.broker.coordinator.group.consumer.assignors import AssignmentMemberSpec
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.limits import admit_member, reserve_assignment
from odradek.broker.coordinator.group.consumer.manager import SpawnTask
from odradek.broker.coordinator.group.consumer.member import (
    ConsumerGroupMember,
    MemberAssignment,
    merge_assignments,
    with_epoch,
    without_epochs,
)
from odradek.broker.coordinator.group.consumer.membership import MembershipHandler
from odradek.broker.coordinator.group.consumer.requests import (
    JOIN_GROUP_MEMBER_EPOCH,
    ConsumerHeartbeatRequest,
    ConsumerHeartbeatResult,
)
from odradek.broker.coordinator.group.consumer.target_assignment import AssignmentJob, TargetAssignmentManager
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.group.share import records as share_records
from odradek.broker.coordinator.group.share.assignor import ASSIGNOR_NAME, assign_simple
from odradek.broker.coordinator.group.share.group import Partitions, ShareGroup, StatePartitions, subtract
from odradek.broker.coordinator.runtime.budget import admit_group, admit_state, group_bytes
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorRecord,
    CoordinatorResult,
    SubmitOperation,
    bulk_result,
)
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.broker.runtime.state_budget import StateKind

if TYPE_CHECKING:
    from odradek.config.share_groups import PerShareGroupConfig, ShareGroupConfig

logger = logging.getLogger(__name__)

R = TypeVar("R")


@dataclass(frozen=True)
class _ShareAssignmentJob(AssignmentJob):
    partitions: Partitions

    @property
    def cost(self) -> int:
        return 3 * (super().cost + sum(len(member.topic_ids) for member in self.members))

    def assign(self) -> Mapping[str, MemberAssignment]:
        counts = self.partition_counts  # `restrict` can lower them
        partitions = {key: frozenset(sorted(self.partitions[key])[:count]) for key, count in counts.items()}
        return assign_simple(self.members, partitions)

    def target_record(self, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
        return share_records.target_assignment_record(self.group_id, member_id, target)

    def epoch_record(self, timestamp_ms: int) -> CoordinatorRecord:
        return share_records.assignment_epoch_record(self.group_id, self.group_epoch, timestamp_ms)


class ShareGroupManager(MembershipHandler[ShareGroup]):
    """Manages the members and share-partitions of one shard's share groups.

    Args:
        groups: The shard's share groups, updated in place.
        find_group: Returns the shard's group of any type with an id, or None.
        submit: Schedules an operation on the shard.
    """

    def __init__(
        self,
        *,
        groups: dict[str, ShareGroup],
        find_group: Callable[[str], object | None],
        context: ConsumerGroupContext,
        config: Callable[[], ShareGroupConfig],
        timers: TimerQueue,
        submit: SubmitOperation,
        spawn: SpawnTask,
    ) -> None:
        super().__init__(groups, MemberTimers(timers, submit, self.fence_expired_member), share_records)
        self._find_group = find_group
        self._context = context
        self._config = config
        self._assignments = TargetAssignmentManager(groups, context, spawn, submit)

    def replay(self, record: CoordinatorRecord) -> None:
        """Apply a share group record."""
        share_records.replay(self.groups, record, self.timers.cancel_member)

    def get_group(self, group_id: str, *, may_create: bool = False) -> ShareGroup:
        """Return a share group, or raise GroupIdNotFound. With `may_create`, a missing group is new and not stored."""
        if (group := self.groups.get(group_id)) is not None:
            return group
        if self._find_group(group_id) is not None:
            raise GroupIdNotFound(group_id, f"Group {group_id} is not a share group.")
        if not may_create:
            raise GroupIdNotFound(group_id)
        return ShareGroup(group_id)

    def _get_config(self, group_id: str) -> PerShareGroupConfig:
        return self._config().for_group(self._context.image().configs.get((GROUP_RESOURCE, group_id), {}))

    def _get_session_timeout_ms(self, group_id: str) -> int:
        return self._get_config(group_id).session_timeout_ms

    def _bump_epoch(self, group: ShareGroup, metadata_hash: int) -> CoordinatorRecord:
        logger.info("bumped group epoch group=%s epoch=%d", group.group_id, group.epoch + 1)
        return share_records.group_epoch_record(group.group_id, group.epoch + 1, metadata_hash)

    # -- membership -------------------------------------------------------------------------------------------------

    def heartbeat(self, request: ConsumerHeartbeatRequest) -> CoordinatorResult[ConsumerHeartbeatResult]:
        """Handle ShareGroupHeartbeat, responding with the member's epoch and assignment.

        Raises:
            GroupIdNotFound: The group has another type, or does not exist and the member is not joining.
            GroupMaxSizeReached: The group is full.
            UnknownMemberId: The member is unknown and not joining.
            FencedMemberEpoch: The member epoch is neither the current nor the previous one.
        """
        group_id, member_id, image = request.group_id, request.member_id, self._context.image()
        is_joining = request.epoch == JOIN_GROUP_MEMBER_EPOCH
        if request.epoch > JOIN_GROUP_MEMBER_EPOCH and self._find_group(group_id) is None:
            raise GroupIdNotFound(group_id, f"Share group {group_id} not found.")
        group = self.get_group(group_id, may_create=is_joining)
        if request.epoch < JOIN_GROUP_MEMBER_EPOCH:
            response = ConsumerHeartbeatResult(member_id, request.epoch)
            return self.fence_members(group, [group.get_member(member_id)], "left the group", response)
        old = self._validate_member(group, request)
        new = old._replace(
            rack_id=request.rack_id or old.rack_id,
            client_id=request.client_id,
            client_host=request.client_host,
            topic_names=old.topic_names if request.topic_names is None else request.topic_names,
        )
        if group_id not in self.groups:
            admit_group(self._context.limits.state, group_id, request.principal)
        admit_member(self._context.limits.state, image, group, new, request.principal)
        records = [] if new == old else [share_records.member_metadata_record(group_id, new)]

        has_changed = new.topic_names != old.topic_names or (
            group.epoch == group.assignment_epoch and group.has_unassigned_partitions(image)
        )
        group_epoch = group.epoch
        if has_changed or group.needs_metadata_refresh:
            metadata_hash = self._context.topic_hashes.group_hash(group.subscribed_topics((old,), new), image)
            if has_changed or metadata_hash != group.metadata_hash:
                records.append(self._bump_epoch(group, metadata_hash))
                self._context.record_member_update(
                    "share", group_id, new, has_subscription_changed=new.topic_names != old.topic_names
                )
                group_epoch += 1
            group.metadata_refresh_epoch = group_epoch

        config = self._get_config(group_id)
        target_epoch, target = group.assignment_epoch, group.target_assignment(new)
        if group_epoch > target_epoch and self._assignments.is_due(group, config.assignment_interval_ms):
            result = self._assignments.assign_or_offload(
                group, self._build_job(group, group_epoch, new), records, request.principal
            )
            if result is not None:
                target_epoch, targets = result
                target = targets[member_id]

        # Unsubscribed and deleted topics are removed without waiting for the next target assignment.
        if new.epoch != target_epoch or group_epoch > group.epoch:
            topic_ids = group.subscribed_topic_ids(new, image)
            assigned = with_epoch({topic_id: each for topic_id, each in target.items() if topic_id in topic_ids}, 0)
            if new.epoch != target_epoch:
                new = new._replace(epoch=target_epoch, previous_epoch=new.epoch)
            new = new._replace(assigned=assigned)
            records.append(share_records.current_assignment_record(group_id, new))

        self.timers.schedule_session_timeout(group_id, member_id, config.session_timeout_ms)
        is_known = request.topic_names is None and new.assigned == old.assigned
        assignment = None if is_known else without_epochs(new.assigned)
        return CoordinatorResult(
            ConsumerHeartbeatResult(member_id, new.epoch, config.heartbeat_interval_ms, assignment),
            records,
            partial(self._assignments.on_written, group),
        )

    def _validate_member(self, group: ShareGroup, request: ConsumerHeartbeatRequest) -> ConsumerGroupMember:
        max_size = self._config().max_size
        if len(group.members) >= max_size and request.member_id not in group.members:
            raise GroupMaxSizeReached(f"The share group has reached its maximum capacity of {max_size} members.")
        if request.epoch == JOIN_GROUP_MEMBER_EPOCH:
            return group.members.get(request.member_id) or ConsumerGroupMember(request.member_id)
        member = group.get_member(request.member_id)
        if request.epoch not in (member.epoch, member.previous_epoch):
            raise FencedMemberEpoch(f"The member epoch is {member.epoch}, not {request.epoch}. The member must rejoin.")
        return member

    def _build_job(self, group: ShareGroup, group_epoch: int, updated: ConsumerGroupMember) -> AssignmentJob:
        image = self._context.image()
        specs = [
            AssignmentMemberSpec(
                member_id,
                None,
                group.subscribed_topic_ids(member, image),
                group.target_assignment(member),
                member_id in group.target_assignments,
            )
            for member_id, member in {**group.members, updated.member_id: updated}.items()
        ]
        partitions = group.state_partitions.initialized
        topic_ids = frozenset().union(*{spec.topic_ids for spec in specs})
        counts = {topic_id: len(indexes) for topic_id, indexes in partitions.items() if topic_id in topic_ids}
        return _ShareAssignmentJob(group.group_id, group_epoch, ASSIGNOR_NAME, specs, counts, partitions)

    def fence_members(
        self, group: ShareGroup, members: Sequence[ConsumerGroupMember], reason: str, response: R
    ) -> CoordinatorResult[R]:
        """See `MembershipHandler`. The members of a share group are removed one at a time."""
        [member] = members
        logger.info("member removed group=%s member=%s reason=%s", group.group_id, member.member_id, reason)
        self._context.record_departure(group, reason, member)
        reserve_assignment(group)
        topics = group.subscribed_topics(excluding=(member,))
        metadata_hash = self._context.topic_hashes.group_hash(topics, self._context.image())
        records = [
            *share_records.member_tombstones(group.group_id, member.member_id),
            self._bump_epoch(group, metadata_hash),
        ]
        if len(group.members) == 1:  # no heartbeat will compute the assignment of the empty group
            records.append(share_records.assignment_epoch_record(group.group_id, group.epoch + 1, 0))
        return CoordinatorResult(response, records)

    # -- share-partitions -------------------------------------------------------------------------------------------

    def _state_record(self, group: ShareGroup, state: StatePartitions) -> CoordinatorRecord:
        return share_records.state_partitions_record(group.group_id, state, self._context.image())

    def begin_initialization(
        self, group_id: str, member_id: str, principal: str
    ) -> CoordinatorResult[tuple[Partitions, int]]:
        """Mark the subscribed partitions without state as initializing, after a member's heartbeat.

        Respond with the partitions and their state epoch.
        """
        group, image = self.get_group(group_id), self._context.image()
        partitions = group.find_uninitialized_partitions(image) if group.may_need_initialization else {}
        group.may_need_initialization = bool(partitions)
        if partitions and self._context.limits.state.limit.is_half_used:
            # The member's principal must not pay for the subscriptions of other principals when memory is scarce.
            member = group.members.get(member_id)
            topic_ids = frozenset() if member is None else group.subscribed_topic_ids(member, image)
            partitions = {topic_id: indexes for topic_id, indexes in partitions.items() if topic_id in topic_ids}
        if not partitions:
            return CoordinatorResult(({}, group.epoch))
        # A new state epoch fences an earlier attempt that is still in flight, which would reset the state.
        is_retry = not partitions.keys().isdisjoint(group.state_partitions.initializing)
        records = [self._bump_epoch(group, group.metadata_hash)] if is_retry else []
        if is_retry:
            self._context.record_rebalance("share", group_id, "the initialization of partitions was retried")
        records.append(self._mark_initializing(group, partitions, principal))
        return CoordinatorResult((partitions, group.epoch + is_retry), records)

    def begin_reset(self, group_id: str, partitions: Partitions, principal: str) -> CoordinatorResult[int]:
        """Mark partitions of an empty or new group as initializing. Respond with their state epoch."""
        group = self.get_group(group_id, may_create=True)
        group.validate_delete_group()
        return CoordinatorResult(
            group.epoch, [self._mark_initializing(group, partitions, principal)] if partitions else ()
        )

    def _mark_initializing(self, group: ShareGroup, partitions: Partitions, principal: str) -> CoordinatorRecord:
        initializing, initialized, deleting = group.state_partitions
        state = StatePartitions(
            merge_assignments((initializing, partitions)), initialized, deleting.difference(partitions)
        )
        growth = {StateKind.OFFSETS: state.size_bytes - group.state_partitions.size_bytes}
        if group.group_id not in self.groups:
            growth[StateKind.GROUPS] = group_bytes(group.group_id)
        admit_state(self._context.limits.state, group.group_id, growth, principal)
        return self._state_record(group, state)

    def complete_initialization(self, group_id: str, partitions: Partitions) -> CoordinatorResult[None]:
        """Mark partitions as initialized, unless they are no longer initializing."""
        group = self.get_group(group_id)
        initializing, initialized, deleting = group.state_partitions
        remaining = subtract(initializing, partitions)
        initialized = merge_assignments((initialized, subtract(initializing, remaining)))
        return CoordinatorResult(None, [self._state_record(group, StatePartitions(remaining, initialized, deleting))])

    def begin_deletion(self, group_id: str, topic_ids: Collection[bytes] | None) -> CoordinatorResult[Partitions]:
        """Mark some or all (None) topics of an empty group as deleting. Respond with the partitions to delete."""
        group, topics = self.get_group(group_id), self._context.image().topics_by_id
        group.validate_delete_group()
        initializing, initialized, deleting = state = group.state_partitions
        partitions = {
            topic_id: frozenset(range(len(topics[topic_id].partitions)))
            for topic_id in (state.topic_ids if topic_ids is None else state.topic_ids.intersection(topic_ids))
            if topic_id in topics
        }
        state = StatePartitions(
            subtract(initializing, partitions), subtract(initialized, partitions), deleting.union(partitions)
        )
        return CoordinatorResult(partitions, [self._state_record(group, state)] if partitions else ())

    def complete_deletion(self, group_id: str, topic_ids: Collection[bytes]) -> CoordinatorResult[None]:
        """Remove topics whose state has been deleted."""
        group = self.get_group(group_id)
        state = group.state_partitions._replace(deleting=group.state_partitions.deleting.difference(topic_ids))
        return CoordinatorResult(None, [self._state_record(group, state)])

    def delete_group(self, group_id: str) -> CoordinatorResult[None]:
        """Delete a group whose state has been deleted, unless a member has joined meanwhile."""
        self.get_group(group_id).validate_delete_group()
        return CoordinatorResult(None, share_records.group_tombstones(group_id))

    def remove_deleted_topics(self, is_deleted: Callable[[bytes], bool]) -> CoordinatorResult[None]:
        """Remove deleted topics from the groups that have them. The share coordinator deletes their state itself."""
        records = (
            self._state_record(group, group.state_partitions)
            for group in list(self.groups.values())
            if any(map(is_deleted, group.state_partitions.topic_ids))
        )
        return bulk_result(None, records)
