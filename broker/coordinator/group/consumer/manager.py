"""The consumer groups of one shard, and the requests of their members that use the classic protocol."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    FencedInstanceId,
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
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.heartbeat import ConsumerMembershipHandler, MemberUpdate
from odradek.broker.coordinator.group.consumer.limits import admit_member
from odradek.broker.coordinator.group.consumer.member import (
    ClassicMemberInfo,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
)
from odradek.broker.coordinator.group.consumer.membership import (
    create_joining_member,
)
from odradek.broker.coordinator.group.consumer.migration import GroupMigrator
from odradek.broker.coordinator.group.consumer.regex_resolver import RegexChange, TopicRegexResolver
from odradek.broker.coordinator.group.consumer.target_assignment import TargetAssignmentManager
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.group.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    parse_subscription,
    serialize_assignment,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitOperation
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolSubscription

SpawnTask = Callable[[str, Coroutine[Any, Any, None]], object]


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
            respond(JoinResult(error.error_code, ""))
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
