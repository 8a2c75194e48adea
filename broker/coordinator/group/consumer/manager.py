"""Consumer group membership: joins, heartbeats, leaves and fencing for members of both protocols.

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
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    FencedInstanceId,
    GroupIdNotFound,
    GroupMaxSizeReached,
    IllegalGeneration,
    InconsistentGroupProtocol,
    RebalanceInProgress,
    UnknownMemberId,
)
from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.classic.manager import Rebalancer
from odradek.broker.coordinator.group.classic.requests import (
    JoinCallback,
    JoinRequest,
    JoinResult,
    LeaveResult,
    LeavingMember,
    SyncCallback,
    SyncRequest,
    SyncResult,
)
from odradek.broker.coordinator.group.consumer import records as consumer_records
from odradek.broker.coordinator.group.consumer.assignors import AssignmentMemberSpec
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import admit_member, reserve_assignment
from odradek.broker.coordinator.group.consumer.member import (
    EMPTY_ASSIGNMENT,
    ClassicMemberInfo,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
    ReconciliationTarget,
    reconcile_member,
    without_epochs,
)
from odradek.broker.coordinator.group.consumer.membership import (
    MembershipHandler,
    apply_heartbeat,
    create_joining_member,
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
from odradek.broker.coordinator.group.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    parse_subscription,
    serialize_assignment,
)
from odradek.broker.coordinator.group.records import classic_group_tombstone
from odradek.broker.coordinator.runtime.budget import admit_group
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitOperation
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolSubscription

logger = logging.getLogger(__name__)

R = TypeVar("R")

SpawnTask = Callable[[str, Coroutine[Any, Any, None]], object]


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
        specs = list(self._member_specs())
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

    def _member_specs(self) -> Iterator[AssignmentMemberSpec]:
        """Yield assignor inputs, including the updated member and excluding any member it replaces."""
        group, new, image = self._group, self.new, self._context.image()
        replaced_member_id = None if new.instance_id is None else group.static_members.get(new.instance_id)
        topic_id_cache: dict[tuple[frozenset[str], str | None], frozenset[bytes]] = {}

        def build_spec(member: ConsumerGroupMember, previous_target: MemberAssignment) -> AssignmentMemberSpec:
            has_target = member.member_id in group.target_assignments
            subscription = member.topic_names, member.topic_regex
            topic_ids = topic_id_cache.get(subscription)
            if topic_ids is None:
                topic_ids = topic_id_cache[subscription] = group.subscribed_topic_ids(member, image)
            return AssignmentMemberSpec(member.member_id, member.instance_id, topic_ids, previous_target, has_target)

        for member in group.members.values():
            if member.member_id not in (new.member_id, replaced_member_id):
                yield build_spec(member, group.target_assignments.get(member.member_id, EMPTY_ASSIGNMENT))
        yield build_spec(new, group.target_assignment(new))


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
            partial(self.assignment_manager.on_written, group),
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
        self._context.record_rebalance("consumer", group_id, reason, members[0])
        return CoordinatorResult(response, records)

    def _get_session_timeout_ms(self, group_id: str) -> int:
        return self._context.get_group_config(group_id).session_timeout_ms


class ClassicMemberHandler:
    """Handles classic protocol requests from members of consumer groups.

    There is no group leader: JoinGroup returns immediately with the member epoch as the generation, and SyncGroup
    returns the current assignment in the embedded consumer protocol format.

    A classic member reports the partitions that it owns only in JoinGroup, and receives partitions only in SyncGroup.
    Whenever its assignment can change, its Heartbeat therefore gets REBALANCE_IN_PROGRESS, which makes it rejoin.

    Mirrors Kafka's GroupMetadataManager.classicGroupJoinToConsumerGroup and its sync, heartbeat and leave counterparts.
    """

    def __init__(
        self,
        membership: ConsumerMembershipHandler,
        context: ConsumerGroupContext,
        regex_resolver: TopicRegexResolver,
        migrator: GroupMigrator,
    ) -> None:
        self._membership = membership
        self._context = context
        self._regex_resolver = regex_resolver
        self._migrator = migrator

    # -- join -------------------------------------------------------------------------------------------------------

    def join(self, group: ConsumerGroup, request: JoinRequest, respond: JoinCallback) -> CoordinatorResult[None]:
        """Handle JoinGroup by adding the member or advancing its reconciliation.

        Args:
            respond: Receives the response. Coordinator errors are passed to it as error codes instead of being raised.
        """
        try:
            return self._join(group, request, respond)
        except CoordinatorError as error:
            respond(JoinResult(error.error_code, request.member_id))
            return CoordinatorResult(None)

    def _join(self, group: ConsumerGroup, request: JoinRequest, respond: JoinCallback) -> CoordinatorResult[None]:
        config = self._context.config
        if not config.allows_upgrade and not config.allows_downgrade:
            raise InconsistentGroupProtocol
        member_id = request.member_id or self._context.new_uuid()
        self._membership.validate_capacity(group, member_id, request.group_instance_id)
        if not group.supports_classic_protocols(request.protocol_type, (name for name, _ in request.protocols)):
            raise InconsistentGroupProtocol
        instance_id = request.group_instance_id
        if not request.member_id and instance_id is None and request.requires_known_member_id:
            respond(JoinResult(ErrorCode.MEMBER_ID_REQUIRED, member_id))
            return CoordinatorResult(None)
        subscription = _parse_join_subscription(request)
        records: list[CoordinatorRecord] = []
        if instance_id is None:
            old = group.members.get(member_id) or create_joining_member(group, member_id)
        elif not request.member_id:
            old = self._membership.join_static_member(group, member_id, instance_id, records, is_classic=True)
        else:
            old = self._membership.validate_static_member(group, member_id, instance_id)
        new = _apply_join_request(old, request, subscription)
        admit_member(self._context.limits.state, self._context.image(), group, new, request.principal)
        update = MemberUpdate(
            self._context, self._membership.timers, self._membership.assignment_manager, group, old, new, records
        )
        topic_names_changed = update.maybe_add_metadata_record()
        has_subscription_changed = (
            self._regex_resolver.update_subscription(group, old, update.new, records, request) is not RegexChange.NONE
            or topic_names_changed
        )
        update.maybe_bump_group_epoch(has_subscription_changed=has_subscription_changed)
        owned_partitions = self._owned_partitions(subscription)
        replaced_member = group.static_member(instance_id)
        if (
            replaced_member is not None
            and replaced_member.classic_info is None
            and self._migrator.can_downgrade(group, [replaced_member], joining_count=1)
        ):
            return self._join_and_downgrade(
                group, update, owned_partitions, request, respond, has_subscription_changed=has_subscription_changed
            )
        reconciled_member = update.reconcile(
            update.maybe_update_target_assignment(request.principal),
            owned_partitions,
            has_subscription_changed=has_subscription_changed,
        )

        def on_written(code: ErrorCode) -> None:
            self._membership.assignment_manager.on_written(group, code)
            if code is not ErrorCode.NONE:
                respond(JoinResult(code, request.member_id))
                return
            timers = self._membership.timers
            timers.schedule_session_timeout(group.group_id, member_id, request.session_timeout_ms)
            timers.schedule_sync_timeout(group.group_id, member_id, request.rebalance_timeout_ms)
            respond(_build_join_result(reconciled_member))

        return CoordinatorResult(None, records, on_written)

    def _join_and_downgrade(
        self,
        group: ConsumerGroup,
        update: MemberUpdate,
        owned_partitions: MemberAssignment | None,
        request: JoinRequest,
        respond: JoinCallback,
        *,
        has_subscription_changed: bool,
    ) -> CoordinatorResult[None]:
        """Downgrade the group to the classic protocol when a static classic member replaces its last KIP-848 member."""
        is_assignment_stale = group.assignment_epoch < update.group_epoch
        reconciled_member = update.new
        if not is_assignment_stale:
            epoch_and_target = group.assignment_epoch, group.target_assignment(update.new)
            reconciled_member = update.reconcile(
                epoch_and_target, owned_partitions, has_subscription_changed=has_subscription_changed
            )
        # A stable classic group would never tell a member about the partitions that it is still waiting for.
        is_reconciling = any(
            member.classic_info is not None and not member.is_reconciled_to(group.assignment_epoch)
            for member in group.members.values()
        )
        downgrade_records, apply_downgrade = self._migrator.downgrade(
            group, (), reconciled_member, should_rebalance=is_assignment_stale or is_reconciling
        )

        def on_written(code: ErrorCode) -> None:
            apply_downgrade(code)
            respond(
                _build_join_result(reconciled_member) if code is ErrorCode.NONE else JoinResult(code, request.member_id)
            )

        return CoordinatorResult(None, [*update.records, *downgrade_records], on_written, replay_records=False)

    def _owned_partitions(self, subscription: ConsumerProtocolSubscription) -> MemberAssignment:
        topics = self._context.image().topics_by_name
        return {
            topics[entry.topic].topic_id: frozenset(entry.partitions)
            for entry in subscription.owned_partitions
            if entry.topic in topics
        }

    # -- sync -------------------------------------------------------------------------------------------------------

    def sync(self, group: ConsumerGroup, request: SyncRequest, respond: SyncCallback) -> CoordinatorResult[None]:
        """Handle SyncGroup by returning the member's current assignment.

        Args:
            respond: Called before this method returns, with the assignment or an error code.
        """
        try:
            member = self._validate_member(group, request.member_id, request.group_instance_id, request.generation_id)
            respond(self._sync_member(group, member, request))
        except CoordinatorError as error:
            respond(SyncResult(error.error_code))
        return CoordinatorResult(None)

    def _sync_member(self, group: ConsumerGroup, member: ConsumerGroupMember, request: SyncRequest) -> SyncResult:
        assert member.classic_info is not None
        timers, group_id = self._membership.timers, group.group_id
        protocol_name, metadata = member.classic_info.protocols[0]
        if request.protocol_type not in (None, CONSUMER_PROTOCOL_TYPE) or request.protocol_name not in (
            None,
            protocol_name,
        ):
            raise InconsistentGroupProtocol
        if group.assignment_epoch > member.epoch and member.state is not MemberState.UNREVOKED_PARTITIONS:
            timers.schedule_join_timeout_if_absent(group_id, member)
            raise RebalanceInProgress
        timers.cancel_sync_timeout(group_id, member.member_id)
        timers.schedule_session_timeout(group_id, member.member_id, member.classic_info.session_timeout_ms)
        topics = self._context.image().topics_by_id
        assigned = {topics[t].name: sorted(epochs) for t, epochs in member.assigned.items() if t in topics}
        return SyncResult(
            ErrorCode.NONE,
            request.protocol_type,
            request.protocol_name,
            serialize_assignment(assigned, subscription=metadata),
        )

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def heartbeat(
        self, group: ConsumerGroup, member_id: str, group_instance_id: str | None, generation_id: int
    ) -> CoordinatorResult[ErrorCode]:
        """Handle Heartbeat, with the same response and errors as `ClassicGroupManager.heartbeat`."""
        member = self._validate_member(group, member_id, group_instance_id, generation_id)
        assert member.classic_info is not None
        timers = self._membership.timers
        timers.schedule_session_timeout(group.group_id, member_id, member.classic_info.session_timeout_ms)
        must_rejoin = (
            member.epoch < group.assignment_epoch
            # Without KIP-848 members and their heartbeats, only a JoinGroup computes the next target assignment.
            or (group.assignment_epoch < group.epoch and group.all_members_classic_except(()))
            or member.state is MemberState.UNREVOKED_PARTITIONS
            or (
                member.state is MemberState.UNRELEASED_PARTITIONS
                and not group.is_waiting_on_unreleased_partition(member)
            )
        )
        if not must_rejoin:
            return CoordinatorResult(ErrorCode.NONE)
        timers.schedule_join_timeout_if_absent(group.group_id, member)
        return CoordinatorResult(ErrorCode.REBALANCE_IN_PROGRESS)

    def _validate_member(
        self, group: ConsumerGroup, member_id: str, instance_id: str | None, generation_id: int
    ) -> ConsumerGroupMember:
        if instance_id is None:
            member = group.get_member(member_id)
        else:
            member = self._membership.validate_static_member(group, member_id, instance_id)
        if member.classic_info is None:
            raise UnknownMemberId(f"Member {member_id} does not use the classic protocol.")
        if member.epoch != generation_id:
            raise IllegalGeneration
        return member

    # -- leave ------------------------------------------------------------------------------------------------------

    def leave(self, group: ConsumerGroup, leaving: Sequence[LeavingMember]) -> CoordinatorResult[list[LeaveResult]]:
        """Handle LeaveGroup from a member or an admin client, with one result per member."""
        results: list[LeaveResult] = []
        members: dict[str, ConsumerGroupMember] = {}
        for entry in leaving:
            code = ErrorCode.NONE
            try:
                member = self._get_leaving_member(group, entry)
                members[member.member_id] = member
            except CoordinatorError as error:
                code = error.error_code
            results.append(LeaveResult(entry.member_id, entry.group_instance_id, code))
        return self._membership.fence_members(group, list(members.values()), "left the group", results)

    def _get_leaving_member(self, group: ConsumerGroup, entry: LeavingMember) -> ConsumerGroupMember:
        if entry.group_instance_id is None:
            return group.get_member(entry.member_id)
        static_member = group.static_member(entry.group_instance_id)
        if static_member is None:
            raise UnknownMemberId
        if entry.member_id and static_member.member_id != entry.member_id:
            raise FencedInstanceId
        return static_member


def _parse_join_subscription(request: JoinRequest) -> ConsumerProtocolSubscription:
    """Decode the subscription of the member's first protocol, or raise InconsistentGroupProtocol."""
    try:
        return parse_subscription(request.protocols[0][1])
    except ProtocolError:
        raise InconsistentGroupProtocol from None


def _apply_join_request(
    member: ConsumerGroupMember, request: JoinRequest, subscription: ConsumerProtocolSubscription
) -> ConsumerGroupMember:
    has_rebalance_timeout = request.rebalance_timeout_ms != -1
    return member._replace(
        instance_id=member.instance_id if request.group_instance_id is None else request.group_instance_id,
        rack_id=subscription.rack_id or member.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout_ms if has_rebalance_timeout else member.rebalance_timeout_ms,
        topic_names=frozenset(subscription.topics),
        topic_regex="",
        client_id=request.client_id,
        client_host=request.client_host,
        classic_info=ClassicMemberInfo(request.session_timeout_ms, request.protocols),
    )


def _build_join_result(member: ConsumerGroupMember) -> JoinResult:
    assert member.classic_info is not None
    return JoinResult(
        ErrorCode.NONE, member.member_id, member.epoch, CONSUMER_PROTOCOL_TYPE, member.classic_info.protocols[0][0]
    )


class ConsumerGroupManager:
    """Wires together the consumer group handlers and timers of one shard."""

    def __init__(
        self,
        *,
        groups: dict[str, ConsumerGroup],
        classic_groups: dict[str, ClassicGroup],
        context: ConsumerGroupContext,
        timers: TimerQueue,
        submit: SubmitOperation,
        spawn: SpawnTask,
        rebalancer: Rebalancer,
    ) -> None:
        self.timers = MemberTimers(timers, submit, lambda *expired: self.membership.fence_expired_member(*expired))
        regex_resolver = TopicRegexResolver(groups, context, spawn, submit)
        assignment_manager = TargetAssignmentManager(groups, context, spawn, submit)
        migrator = GroupMigrator(groups, classic_groups, context, self.timers, rebalancer)
        self.membership = ConsumerMembershipHandler(
            groups=groups,
            classic_groups=classic_groups,
            context=context,
            timers=self.timers,
            regex_resolver=regex_resolver,
            migrator=migrator,
            assignment_manager=assignment_manager,
        )
        self.classic_member_handler = ClassicMemberHandler(self.membership, context, regex_resolver, migrator)
