"""Handles ConsumerGroupHeartbeat, and updates and fences the members of consumer groups.

A consumer group can contain both KIP-848 and classic members. Fencing a member means removing it from the group,
whether it left or timed out.

A shard is the in-memory state for one partition of `__consumer_offsets`. The coordinator runtime runs one request
handler at a time on each shard. A handler validates the request in the same order as Kafka and returns a response and
the records to write. The group changes only when the runtime replays those records. Timers are not persisted, so
handlers start and cancel them directly.

Mirrors Kafka's GroupMetadataManager.consumerGroupHeartbeat, consumerGroupLeave and consumerGroupFenceMembers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TypeVar

from odradek.broker.coordinator.errors import (
    GroupIdNotFound,
    GroupMaxSizeReached,
)
from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer import records as consumer_records
from odradek.broker.coordinator.group.consumer.assignors import AssignmentMemberSpec
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import admit_member, reserve_assignment
from odradek.broker.coordinator.group.consumer.member import (
    EMPTY_ASSIGNMENT,
    ConsumerGroupMember,
    MemberAssignment,
    ReconciliationTarget,
    reconcile_member,
    without_epochs,
)
from odradek.broker.coordinator.group.consumer.membership import (
    MembershipHandler,
    apply_heartbeat,
)
from odradek.broker.coordinator.group.consumer.migration import GroupMigrator
from odradek.broker.coordinator.group.consumer.records import (
    assignment_epoch_record,
    current_assignment_record,
    group_epoch_record,
    member_metadata_record,
    member_tombstones,
    partition_metadata_tombstone,
    regex_tombstone,
)
from odradek.broker.coordinator.group.consumer.regex_resolver import RegexChange, TopicRegexResolver
from odradek.broker.coordinator.group.consumer.requests import (
    JOIN_GROUP_MEMBER_EPOCH,
    ConsumerHeartbeatRequest,
    ConsumerHeartbeatResult,
)
from odradek.broker.coordinator.group.consumer.target_assignment import AssignmentJob, TargetAssignmentManager
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.group.records import classic_group_tombstone
from odradek.broker.coordinator.runtime.budget import admit_group
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult

logger = logging.getLogger(__name__)

R = TypeVar("R")


class MemberUpdate:
    """Updates a member from `old` to `new` and collects the resulting records.

    ConsumerGroupHeartbeat and a classic member's JoinGroup both run these steps:

    1. Write the member metadata if it changed.
    2. Bump the group epoch if a subscription, the preferred assignor or the topic metadata changed.
    3. Compute a new target assignment if the group epoch is greater than the assignment epoch and the assignment
       interval has elapsed. The interval lets one assignment cover a burst of joins (KIP-1263).
    4. Move the member's current assignment one step towards its target assignment (reconciliation).
    """

    def __init__(
        self,
        context: ConsumerGroupContext,
        timers: MemberTimers,
        assignment_manager: TargetAssignmentManager,
        group: ConsumerGroup,
        old: ConsumerGroupMember,
        new: ConsumerGroupMember,
        records: list[CoordinatorRecord],
    ) -> None:
        self._context = context
        self._timers = timers
        self._assignment_manager = assignment_manager
        self._group = group
        self.old = old
        self.new = new
        self.records = records
        self.group_epoch = group.epoch

    def maybe_add_metadata_record(self) -> bool:
        """Append a member metadata record if needed. Return whether the subscribed topic names changed."""
        if self.new == self.old:
            return False
        self.records.append(member_metadata_record(self._group.group_id, self.new))
        return self.new.topic_names != self.old.topic_names

    def changes_assignor(self) -> bool:
        """Return whether the update makes the group prefer another assignor."""
        if self.new.server_assignor == self.old.server_assignor:
            return False
        prefer, default = self._group.preferred_assignor, self._context.config.assignors[0]
        return prefer(self.old, self.new, default) != prefer(self.old, self.old, default)

    def maybe_bump_group_epoch(self, *, has_subscription_changed: bool) -> None:
        """Bump the group epoch if subscriptions or topic metadata changed."""
        group = self._group
        if not has_subscription_changed and not group.needs_metadata_refresh:
            return
        metadata_hash = self._context.topic_hashes.group_hash(
            group.subscribed_topics((self.old,), self.new), self._context.image()
        )
        if has_subscription_changed or metadata_hash != group.metadata_hash:
            self.group_epoch += 1
            self._context.record_member_update(
                "consumer", group.group_id, self.new, has_subscription_changed=has_subscription_changed
            )
            self.records.append(group_epoch_record(group.group_id, self.group_epoch, metadata_hash))
            logger.info("bumped group epoch group=%s epoch=%d", group.group_id, self.group_epoch)
        group.metadata_refresh_epoch = self.group_epoch
        if group.has_legacy_partition_metadata:
            self.records.append(partition_metadata_tombstone(group.group_id))

    def maybe_update_target_assignment(self, principal: str) -> tuple[int, MemberAssignment]:
        """Return the assignment epoch and the member's target, recomputing the group's assignment if due."""
        group = self._group
        if group.assignment_epoch >= self.group_epoch or not self._assignment_manager.is_due(
            group, self._context.get_group_config(group.group_id).assignment_interval_ms
        ):
            return group.assignment_epoch, group.target_assignment(self.new)
        result = self._assignment_manager.assign_or_offload(
            group, self._build_assignment_job(), self.records, principal
        )
        if result is None:
            return group.assignment_epoch, group.target_assignment(self.new)
        epoch, targets = result
        return epoch, targets[self.new.member_id]

    def _build_assignment_job(self) -> AssignmentJob:
        group, topics = self._group, self._context.image().topics_by_id
        assignor_name = group.preferred_assignor(self.old, self.new, self._context.config.assignors[0])
        specs = self._build_member_specs()
        subscribed_topic_ids = frozenset().union(*{spec.topic_ids for spec in specs})
        partition_counts = {topic_id: len(topics[topic_id].partitions) for topic_id in subscribed_topic_ids}
        return AssignmentJob(group.group_id, self.group_epoch, assignor_name, specs, partition_counts)

    def reconcile(
        self,
        epoch_and_target: tuple[int, MemberAssignment],
        owned_partitions: MemberAssignment | None,
        *,
        has_subscription_changed: bool,
    ) -> ConsumerGroupMember:
        """Advance the member by one reconciliation step and return its new state."""
        group, new = self._group, self.new
        assignment_epoch, target = epoch_and_target
        if not has_subscription_changed and new.is_reconciled_to(assignment_epoch):
            return new
        subscribed_topic_ids = group.subscribed_topic_ids(new, self._context.image())
        reconciliation_target = ReconciliationTarget(
            assignment_epoch, target, subscribed_topic_ids, has_subscription_changed
        )
        reconciled_member = reconcile_member(new, reconciliation_target, owned_partitions, group.has_owner)
        if reconciled_member == new:
            return new
        self.records.append(current_assignment_record(group.group_id, reconciled_member))
        if reconciled_member.classic_info is None:
            self._timers.update_rebalance_timeout(group.group_id, reconciled_member)
        return reconciled_member

    def _build_member_specs(self) -> list[AssignmentMemberSpec]:
        """Return the assignor's inputs, including the updated member and excluding any member it replaces."""
        group, new, image = self._group, self.new, self._context.image()
        replaced_member_id = None if new.instance_id is None else group.static_members.get(new.instance_id)
        others = [each for each in group.members.values() if each.member_id not in (new.member_id, replaced_member_id)]
        topic_id_cache: dict[tuple[frozenset[str], str | None], frozenset[bytes]] = {}
        targets, specs = group.target_assignments, []
        for member in (*others, new):
            member_id, subscription = member.member_id, (member.topic_names, member.topic_regex)
            topic_ids = topic_id_cache.get(subscription)
            if topic_ids is None:
                topic_ids = topic_id_cache[subscription] = group.subscribed_topic_ids(member, image)
            target = group.target_assignment(new) if member is new else targets.get(member_id, EMPTY_ASSIGNMENT)
            specs.append(AssignmentMemberSpec(member_id, member.instance_id, topic_ids, target, member_id in targets))
        return specs


class ConsumerMembershipHandler(MembershipHandler[ConsumerGroup]):
    """Handles ConsumerGroupHeartbeat and member fencing for one shard."""

    def __init__(
        self,
        *,
        groups: dict[str, ConsumerGroup],
        classic_groups: dict[str, ClassicGroup],
        context: ConsumerGroupContext,
        timers: MemberTimers,
        regex_resolver: TopicRegexResolver,
        migrator: GroupMigrator,
        assignment_manager: TargetAssignmentManager,
    ) -> None:
        super().__init__(groups, timers, consumer_records)
        self.assignment_manager = assignment_manager
        self._classic_groups = classic_groups
        self._context = context
        self._regex_resolver = regex_resolver
        self._migrator = migrator

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def heartbeat(self, request: ConsumerHeartbeatRequest) -> CoordinatorResult[ConsumerHeartbeatResult]:
        """Handle ConsumerGroupHeartbeat, responding with the member's epoch and assignment.

        Raises:
            GroupIdNotFound: The group does not exist, or is a classic group that cannot be upgraded.
            GroupMaxSizeReached: The group is full.
            UnknownMemberId: The member id or instance id is unknown.
            FencedMemberEpoch: The member epoch is invalid.
            UnreleasedInstanceId: A joining member's instance id is still in use.
            FencedInstanceId: Another member owns the instance id.
            InvalidRegularExpression: The subscribed regex does not compile.
        """
        if request.epoch < JOIN_GROUP_MEMBER_EPOCH:
            left = ConsumerHeartbeatResult(request.member_id, request.epoch)
            return self.leave(self.get_group(request.group_id), request, left)
        records: list[CoordinatorRecord] = []
        group = self._get_or_create_group(request, records)
        self.validate_capacity(group, request.member_id, request.instance_id)
        member_id = request.member_id or self._context.new_uuid()
        old = self.get_or_create_member(group, member_id, request, records)
        new = apply_heartbeat(old, request)
        admit_member(self._context.limits.state, self._context.image(), group, new, request.principal)
        update = MemberUpdate(self._context, self.timers, self.assignment_manager, group, old, new, records)
        topic_names_changed = update.maybe_add_metadata_record()
        regex_change = self._regex_resolver.update_subscription(group, old, update.new, records, request)
        update.maybe_bump_group_epoch(
            has_subscription_changed=topic_names_changed
            or regex_change is RegexChange.CHANGED_RESOLVED
            or update.changes_assignor()
        )
        reconciled_member = update.reconcile(
            update.maybe_update_target_assignment(request.principal),
            request.owned_partitions,
            has_subscription_changed=topic_names_changed or regex_change is not RegexChange.NONE,
        )
        self._complete_upgrade(group)
        config = self._context.get_group_config(group.group_id)
        self.timers.schedule_session_timeout(group.group_id, member_id, config.session_timeout_ms)
        include_assignment = (
            request.epoch == JOIN_GROUP_MEMBER_EPOCH
            or request.is_full_request
            or reconciled_member.assigned != old.assigned
        )
        return CoordinatorResult(
            ConsumerHeartbeatResult(
                reconciled_member.member_id,
                reconciled_member.epoch,
                config.heartbeat_interval_ms,
                without_epochs(reconciled_member.assigned) if include_assignment else None,
            ),
            records,
            partial(self.assignment_manager.on_written, group) if records else None,
        )

    def _get_or_create_group(
        self, request: ConsumerHeartbeatRequest, records: list[CoordinatorRecord]
    ) -> ConsumerGroup:
        """Return the group. A join creates it if necessary, or converts a classic group."""
        group_id = request.group_id
        group = self.groups.get(group_id)
        if group is not None:
            return group
        classic_group = self._classic_groups.get(group_id)
        is_joining = request.epoch == JOIN_GROUP_MEMBER_EPOCH
        if classic_group is None:
            if not is_joining:
                raise GroupIdNotFound(group_id, f"Consumer group {group_id} not found.")
            admit_group(self._context.limits.state, group_id, request.principal)
            return ConsumerGroup(group_id)
        if not is_joining:
            raise GroupIdNotFound(group_id, f"Group {group_id} is not a consumer group.")
        if classic_group.is_empty:
            records.append(classic_group_tombstone(group_id))
            return ConsumerGroup(group_id)
        return self._migrator.upgrade(classic_group, records, request.principal)

    def _complete_upgrade(self, group: ConsumerGroup) -> None:
        """If the group was just upgraded from classic, fail its pending requests and start new session timers.

        These steps cannot be undone, so call this only after the heartbeat has passed all validation.
        """
        classic_group = None if group.group_id in self.groups else self._classic_groups.get(group.group_id)
        if classic_group is not None and group.members:
            self._migrator.fail_pending_requests(classic_group)
            for member in group.members.values():
                if member.classic_info is not None:
                    self.timers.schedule_session_timeout(
                        group.group_id, member.member_id, member.classic_info.session_timeout_ms
                    )

    def validate_capacity(self, group: ConsumerGroup, member_id: str, instance_id: str | None) -> None:
        """Raise GroupMaxSizeReached if the group is full, and the member is new and replaces no static member."""
        max_size = self._context.config.max_size
        if (
            len(group.members) >= max_size
            and member_id not in group.members
            and instance_id not in group.static_members
        ):
            raise GroupMaxSizeReached(f"The consumer group has reached its maximum capacity of {max_size} members.")

    # -- member removal --

    def get_group(self, group_id: str) -> ConsumerGroup:
        """Return a consumer group, or raise GroupIdNotFound."""
        group = self.groups.get(group_id)
        if group is None:
            is_classic = group_id in self._classic_groups
            raise GroupIdNotFound(group_id, f"Group {group_id} is not a consumer group." if is_classic else None)
        return group

    def fence_members(
        self, group: ConsumerGroup, members: Sequence[ConsumerGroupMember], reason: str, response: R
    ) -> CoordinatorResult[R]:
        """Remove members. If only classic members remain, convert the group to a classic group when allowed."""
        if not members:
            return CoordinatorResult(response)
        group_id = group.group_id
        for member in members:
            logger.info("member removed group=%s member=%s reason=%s", group_id, member.member_id, reason)
        if self._migrator.can_downgrade(group, members):
            records, on_written = self._migrator.downgrade(group, members)
            return CoordinatorResult(response, records, on_written, replay_records=False)
        reserve_assignment(group)
        records = [record for member in members for record in member_tombstones(group_id, member.member_id)]
        remaining_regex_counts = group.regex_counts.copy()
        remaining_regex_counts.subtract(member.topic_regex for member in members if member.topic_regex)
        records.extend(
            regex_tombstone(group_id, expression)
            for expression, count in remaining_regex_counts.items()
            if not count and group.regex_counts[expression]
        )
        topics = group.subscribed_topics(excluding=members)
        metadata_hash = self._context.topic_hashes.group_hash(topics, self._context.image())
        records.append(group_epoch_record(group_id, group.epoch + 1, metadata_hash))
        if len(members) == len(group.members):  # without a timestamp, so that the next member is assigned immediately
            records.append(assignment_epoch_record(group_id, group.epoch + 1, 0))
        self._context.record_departure(group, reason, members[0])
        return CoordinatorResult(response, records)

    def _get_session_timeout_ms(self, group_id: str) -> int:
        return self._context.get_group_config(group_id).session_timeout_ms
