"""JoinGroup, SyncGroup, Heartbeat and LeaveGroup handling and rebalances for classic groups.

A shard is the in-memory state for one partition of `__consumer_offsets`. An operation is a function that the
coordinator runtime runs on a shard. It returns a response and the records to write, and no other operation runs on that
shard until the records are written.

Each request handler here is an operation that validates the request in the same order as Kafka and updates the group.
JoinGroup and SyncGroup responses are delivered through a callback, either immediately or when the rebalance phase
completes.

Mirrors the classic group methods of Kafka's GroupMetadataManager (KIP-134, KIP-345, KIP-394, KIP-559, KIP-814).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial

from odradek.broker.coordinator.errors import CoordinatorError, IllegalGeneration, UnknownMemberId
from odradek.broker.coordinator.group.classic.group import (
    ClassicGroup,
    ClassicGroupMember,
    ClassicGroupState,
    InitialRebalanceDelay,
    group_metadata_record,
)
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
from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult, SubmitOperation
from odradek.broker.coordinator.runtime.metrics import GroupCoordinatorMetrics
from odradek.broker.coordinator.runtime.rebalance_log import RebalanceLog
from odradek.broker.coordinator.runtime.timers import Timer, TimerQueue
from odradek.config.views import GroupCoordinatorConfig
from odradek.protocol.codec.primitives import MAX_STRING_BYTES
from odradek.protocol.errors import ErrorCode

logger = logging.getLogger(__name__)

NEW_MEMBER_JOIN_TIMEOUT_MS = 5 * 60 * 1000
"""Time after which a new member is removed if its first JoinGroup is still waiting for a response.

A member sends no heartbeats before that response, so the coordinator cannot detect that the client has exited. A client
that is still running gets UNKNOWN_MEMBER_ID and joins again.
"""


class Rebalancer:
    """Drives the rebalance phases and timeouts of one shard's classic groups.

    A join, a leave or a session timeout starts a rebalance, which has two phases:

    1. The join phase (PreparingRebalance) lasts until all members have rejoined or the rebalance timeout expires.
       A group that was Empty waits for `group.initial.rebalance.delay.ms` instead.
    2. The sync phase (CompletingRebalance) lasts until the leader's SyncGroup makes the group Stable.

    Methods update the group immediately and return the records to write. A timer submits an operation instead of
    modifying the group, so that the change happens after any write in progress.
    """

    def __init__(
        self,
        groups: dict[str, ClassicGroup],
        config: GroupCoordinatorConfig,
        timers: TimerQueue,
        now_ms: Callable[[], int],
        submit: SubmitOperation,
        has_offsets: Callable[[str], bool],
        rebalance_log: RebalanceLog,
    ) -> None:
        self._rebalance_log = rebalance_log
        self._groups = groups
        self._has_offsets = has_offsets
        self._config = config
        self._timers = timers
        self._now_ms = now_ms

        def submitting(operation: Callable[..., CoordinatorResult[None]]) -> Callable[..., None]:
            return lambda *ids: submit(partial(operation, *ids))

        # Shared by all timers, because closures per group would double the memory of a group.
        self._submit_join_timeout = submitting(self._on_join_timeout)
        self._submit_sync_timeout = submitting(self._on_sync_timeout)
        self._submit_session_timeout = submitting(self.expire_session)

    # -- factories --

    def new_group(self, group_id: str) -> ClassicGroup:
        """Create an empty group without registering it in the shard."""
        return ClassicGroup(
            group_id,
            now_ms=self._now_ms(),
            join_timer=self._timers.create_timer(self._submit_join_timeout, group_id),
            sync_timer=self._timers.create_timer(self._submit_sync_timeout, group_id),
        )

    def create_session_timer(self, group_id: str, member_id: str) -> Timer:
        """Create the session timer for a member or pending member."""
        return self._timers.create_timer(self._submit_session_timeout, group_id, member_id)

    # -- join phase -------------------------------------------------------------------------------------------------

    def prepare_rebalance_or_complete_join(
        self, group: ClassicGroup, reason: str, member: ClassicGroupMember | None, client_reason: str | None = None
    ) -> CoordinatorResult[None]:
        """Start a rebalance, or try to complete the join phase if one is in progress."""
        if group.can_rebalance:
            return self.prepare_rebalance(group, reason, member, client_reason)
        self.record_event(group, reason, member, client_reason)
        return self.maybe_complete_join_phase(group)

    def record_event(
        self,
        group: ClassicGroup,
        reason: str,
        member: ClassicGroupMember | None,
        client_reason: str | None = None,
        *,
        starts_rebalance: bool = False,
    ) -> None:
        """Add to the rebalance log. A departing `member` must already have been removed from `group`."""
        is_departure = member is not None and member.member_id not in group.members
        self._rebalance_log.add(
            group.group_id,
            self._now_ms(),
            reason,
            member,
            client_reason,
            former_topics=group.subscribed_topic_names if is_departure else None,
            starts_rebalance=starts_rebalance,
        )

    def prepare_rebalance(
        self,
        group: ClassicGroup,
        reason: str,
        member: ClassicGroupMember | None = None,
        client_reason: str | None = None,
    ) -> CoordinatorResult[None]:
        """Start the join phase, in which all members must rejoin. `member` has caused it, for `client_reason`."""
        if group.state is ClassicGroupState.COMPLETING_REBALANCE:
            self.reset_assignment(group, ErrorCode.REBALANCE_IN_PROGRESS)
        group.pending_sync_members.clear()
        group.sync_timer.cancel()
        is_initial = group.is_empty
        group.transition_to(ClassicGroupState.PREPARING_REBALANCE, now_ms=self._now_ms())
        logger.info(
            "preparing to rebalance group=%s generation=%d member=%s reason=%s client_reason=%s",
            group.group_id, group.generation_id, member and member.member_id, reason, client_reason,
        )  # fmt: skip
        self.record_event(group, reason, member, client_reason, starts_rebalance=True)
        if is_initial:
            # Members of one application start within seconds of each other: wait for them rather than
            # rebalance once for each.
            delay_ms = self._config.initial_rebalance_delay_ms
            group.has_new_member = False
            group.initial_delay = InitialRebalanceDelay(delay_ms, max(group.rebalance_timeout_ms - delay_ms, 0))
            group.join_timer.start(delay_ms)
            return CoordinatorResult(None)
        if group.has_all_members_joined:
            return self.complete_join_phase(group)
        group.join_timer.start(group.rebalance_timeout_ms)
        return CoordinatorResult(None)

    def maybe_complete_join_phase(self, group: ClassicGroup) -> CoordinatorResult[None]:
        """Complete the join phase if all members have joined and the initial delay has elapsed."""
        if group.state is not ClassicGroupState.PREPARING_REBALANCE or group.initial_delay is not None:
            return CoordinatorResult(None)
        return self.complete_join_phase(group) if group.has_all_members_joined else CoordinatorResult(None)

    def complete_join_phase(self, group: ClassicGroup) -> CoordinatorResult[None]:
        """Remove dynamic members that did not rejoin, start the next generation and send the responses."""
        group.join_timer.cancel()
        group.initial_delay = None
        not_rejoined = [m for m in group.members.values() if m.join_callback is None and not m.is_static]
        for member in not_rejoined:
            group.remove(member.member_id)
        if not_rejoined:
            self.record_event(group, "failed to join within the rebalance timeout", not_rejoined[0])
            logger.info(
                "removed members that did not rejoin group=%s members=%s",
                group.group_id, ",".join(member.member_id for member in not_rejoined),
            )  # fmt: skip
        if group.state is ClassicGroupState.DEAD:
            return CoordinatorResult(None)
        if group.members and not group.maybe_elect_new_joined_leader():
            # Only static members remain and none has rejoined. Wait until they do or their sessions expire.
            group.join_timer.start(group.rebalance_timeout_ms)
            return CoordinatorResult(None)
        group.init_next_generation(now_ms=self._now_ms())
        if group.is_empty:
            logger.info("group is empty group=%s generation=%d", group.group_id, group.generation_id)
            return CoordinatorResult(
                None, (group_metadata_record(group),), partial(_warn_on_write_failure, group), replay_records=False
            )
        self._send_join_responses(group)
        return CoordinatorResult(None)

    def _send_join_responses(self, group: ClassicGroup) -> None:
        logger.info(
            "group stabilized group=%s generation=%d members=%d protocol=%s",
            group.group_id, group.generation_id, len(group.members), group.protocol_name,
        )  # fmt: skip
        for member in group.members.values():
            group.complete_join(member, build_join_result(group, member))
            member.refresh_session()
            member.is_new = False
            group.pending_sync_members.add(member.member_id)
        group.sync_timer.start(group.rebalance_timeout_ms)

    def _on_join_timeout(self, group_id: str) -> CoordinatorResult[None]:
        group = self._groups.get(group_id)
        if group is None or group.state is not ClassicGroupState.PREPARING_REBALANCE:
            return CoordinatorResult(None)
        delay = group.initial_delay
        if delay is not None and group.has_new_member and delay.remaining_ms > 0:
            group.has_new_member = False
            delay_ms = min(self._config.initial_rebalance_delay_ms, delay.remaining_ms)
            group.initial_delay = InitialRebalanceDelay(delay_ms, max(delay.remaining_ms - delay.delay_ms, 0))
            group.join_timer.start(delay_ms)
            return CoordinatorResult(None)
        return self.complete_join_phase(group)

    # -- sync phase -------------------------------------------------------------------------------------------------

    def reset_assignment(self, group: ClassicGroup, error: ErrorCode) -> None:
        """Clear all assignments and fail the pending SyncGroup requests."""
        for member in group.members.values():
            group.released_assignment_bytes += len(member.assignment)
            member.assignment = b""
        self._send_sync_responses(group, error)

    def propagate_assignment(self, group: ClassicGroup) -> None:
        """Complete each pending SyncGroup with the member's assignment."""
        self._send_sync_responses(group, ErrorCode.NONE)

    def _send_sync_responses(self, group: ClassicGroup, error: ErrorCode) -> None:
        for member in group.members.values():
            if member.sync_callback is None:
                continue
            group.complete_sync(
                member, build_sync_result(group, member) if error is ErrorCode.NONE else SyncResult(error)
            )
            # Session timeouts were ignored while the member was waiting, so restart the timer.
            member.refresh_session()

    def mark_synced(self, group: ClassicGroup, member_id: str) -> None:
        """Record that a member has sent SyncGroup for this generation."""
        group.pending_sync_members.discard(member_id)
        if not group.pending_sync_members:
            group.sync_timer.cancel()

    def _on_sync_timeout(self, group_id: str) -> CoordinatorResult[None]:
        group = self._groups.get(group_id)
        if group is None or group.state not in (ClassicGroupState.COMPLETING_REBALANCE, ClassicGroupState.STABLE):
            return CoordinatorResult(None)
        unsynced_member_ids = sorted(group.pending_sync_members)
        if not unsynced_member_ids:
            return CoordinatorResult(None)
        member = group.members.get(unsynced_member_ids[0])
        for member_id in unsynced_member_ids:
            group.remove(member_id)
        logger.info("removed members that did not sync group=%s members=%s", group_id, ",".join(unsynced_member_ids))
        return self.prepare_rebalance(group, "failed to sync within the rebalance timeout", member)

    # -- member removal --

    def expire_session(self, group_id: str, member_id: str) -> CoordinatorResult[None]:
        """Remove a member whose session has expired."""
        group = self._groups.get(group_id)
        if group is None or group.state is ClassicGroupState.DEAD:
            return CoordinatorResult(None)
        if member_id in group.pending_members:
            group.remove(member_id)
            if group.state is ClassicGroupState.PREPARING_REBALANCE and group.has_all_members_joined:
                return self._complete_join_phase_unless_delayed(group)
            self._remove_group_if_unused(group)
            return CoordinatorResult(None)
        member = group.members.get(member_id)
        if member is None or member.has_satisfied_heartbeat or not member.session_timer.has_fired:
            return CoordinatorResult(None)
        logger.info("group member session expired group=%s member=%s", group_id, member_id)
        return self.remove_member(group, member, "session timeout expired")

    def remove_member(self, group: ClassicGroup, member: ClassicGroupMember, reason: str) -> CoordinatorResult[None]:
        """Remove a member. Its pending JoinGroup gets UNKNOWN_MEMBER_ID, so a live client retries."""
        group.remove(member.member_id)
        if group.state in (ClassicGroupState.STABLE, ClassicGroupState.COMPLETING_REBALANCE):
            return self.prepare_rebalance_or_complete_join(group, reason, member)
        self.record_event(group, reason, member)
        if group.state is ClassicGroupState.PREPARING_REBALANCE and group.has_all_members_joined:
            return self._complete_join_phase_unless_delayed(group)
        return CoordinatorResult(None)

    def _remove_group_if_unused(self, group: ClassicGroup) -> None:
        """Remove a group that only ever had pending members and was therefore never persisted."""
        if group.is_simple and group.generation_id == 0 and not self._has_offsets(group.group_id):
            del self._groups[group.group_id]

    def _complete_join_phase_unless_delayed(self, group: ClassicGroup) -> CoordinatorResult[None]:
        """Complete the join phase, unless the group has members and its initial rebalance delay is running."""
        if group.initial_delay is not None and group.members:
            return CoordinatorResult(None)
        return self.complete_join_phase(group)


def build_join_result(group: ClassicGroup, member: ClassicGroupMember, *, skip_assignment: bool = False) -> JoinResult:
    """Build a JoinGroup response for the current generation. Only the leader gets the member list."""
    return JoinResult(
        ErrorCode.NONE,
        member.member_id,
        group.generation_id,
        group.protocol_type,
        group.protocol_name,
        group.leader_id or "",
        skip_assignment,
        group.members_for_leader() if group.leader_id == member.member_id else (),
    )


def build_sync_result(group: ClassicGroup, member: ClassicGroupMember) -> SyncResult:
    """Build a SyncGroup response with the member's assignment."""
    return SyncResult(ErrorCode.NONE, group.protocol_type, group.protocol_name, member.assignment)


def _warn_on_write_failure(group: ClassicGroup, code: ErrorCode) -> None:
    # Safe to continue: a restart restores the previous generation, whose members then time out.
    if code is not ErrorCode.NONE:
        logger.warning("failed to write empty group metadata group=%s error=%s", group.group_id, code.name)


class ClassicGroupManager:
    """Handles membership requests for the classic groups of one shard."""

    def __init__(
        self,
        *,
        groups: dict[str, ClassicGroup],
        config: GroupCoordinatorConfig,
        rebalancer: Rebalancer,
        now_ms: Callable[[], int],
        new_uuid: Callable[[], str],
        stats: GroupCoordinatorMetrics,
    ) -> None:
        self._stats = stats
        self._groups = groups
        self._config = config
        self._rebalancer = rebalancer
        self._now_ms = now_ms
        self._new_uuid = new_uuid

    # -- join -------------------------------------------------------------------------------------------------------

    def join(self, request: JoinRequest, respond: JoinCallback) -> CoordinatorResult[None]:
        """Handle a JoinGroup request, passing the response to `respond` when it is ready."""
        member_id = request.member_id
        group = self._groups.get(request.group_id)
        if group is None:
            if member_id:
                return _reject_join(respond, ErrorCode.UNKNOWN_MEMBER_ID, member_id)
            group = self._rebalancer.new_group(request.group_id)
        if not self._can_accept_member(group, member_id):
            group.remove(member_id)
            return _reject_join(respond, ErrorCode.GROUP_MAX_SIZE_REACHED, "")
        if group.state is ClassicGroupState.DEAD:
            return _reject_join(respond, ErrorCode.COORDINATOR_NOT_AVAILABLE, member_id)
        if not group.supports_protocols(request.protocol_type, request.protocols):
            return _reject_join(respond, ErrorCode.INCONSISTENT_GROUP_PROTOCOL, member_id)
        # Register a new group only after the request has passed validation.
        self._groups[request.group_id] = group
        if not member_id:
            return self._join_new_member(group, request, respond)
        if member_id in group.pending_members and request.group_instance_id is None:
            return self._add_member(group, member_id, request, respond)
        return self._join_existing_member(group, request, respond)

    def _can_accept_member(self, group: ClassicGroup, member_id: str) -> bool:
        if group.state is ClassicGroupState.PREPARING_REBALANCE:
            # Count only the members that have already rejoined. If group.max.size was lowered, the members that rejoin
            # last are rejected, which shrinks the group to the new limit.
            member = group.members.get(member_id)
            is_awaiting_join = member is not None and member.join_callback is not None
            return is_awaiting_join or group.awaiting_join_count < self._config.max_size
        if group.state in (ClassicGroupState.COMPLETING_REBALANCE, ClassicGroupState.STABLE):
            return member_id in group.members or len(group.members) < self._config.max_size
        return True

    def _join_new_member(
        self, group: ClassicGroup, request: JoinRequest, respond: JoinCallback
    ) -> CoordinatorResult[None]:
        instance_id = request.group_instance_id
        member_id = _generate_member_id(request.client_id if instance_id is None else instance_id, self._new_uuid())
        if instance_id is not None:
            old_member_id = group.static_members.get(instance_id)
            if old_member_id is not None:
                return self._replace_static_member(group, group.members[old_member_id], member_id, request, respond)
            return self._add_member(group, member_id, request, respond)
        if not request.requires_known_member_id:
            return self._add_member(group, member_id, request, respond)
        timer = self._rebalancer.create_session_timer(group.group_id, member_id)
        timer.start(request.session_timeout_ms)
        group.add_pending_member(member_id, timer)
        return _reject_join(respond, ErrorCode.MEMBER_ID_REQUIRED, member_id)

    def _add_member(
        self, group: ClassicGroup, member_id: str, request: JoinRequest, respond: JoinCallback
    ) -> CoordinatorResult[None]:
        member = ClassicGroupMember(
            member_id, request, self._rebalancer.create_session_timer(group.group_id, member_id)
        )
        member.is_new = True
        if group.initial_delay is not None:
            group.has_new_member = True
        group.add(member, respond)
        member.session_timer.start(NEW_MEMBER_JOIN_TIMEOUT_MS)
        return self._rebalancer.prepare_rebalance_or_complete_join(group, "joined the group", member, request.reason)

    def _join_existing_member(
        self, group: ClassicGroup, request: JoinRequest, respond: JoinCallback
    ) -> CoordinatorResult[None]:
        try:
            member = group.validate_member(request.member_id, request.group_instance_id)
        except CoordinatorError as error:
            return _reject_join(respond, error.error_code, request.member_id)
        if group.is_empty:
            return _reject_join(respond, ErrorCode.UNKNOWN_MEMBER_ID, request.member_id)
        has_same_metadata = member.protocols == request.protocols
        is_leader = group.leader_id == member.member_id
        # A member that rejoins with unchanged metadata has either lost its JoinGroup response (CompletingRebalance) or
        # is a follower that needs no rebalance (Stable), so return the current generation. The leader of a Stable group
        # is excluded, because it rejoins in order to trigger a new assignment.
        if has_same_metadata and (
            group.state is ClassicGroupState.COMPLETING_REBALANCE
            or (group.state is ClassicGroupState.STABLE and not is_leader)
        ):
            respond(build_join_result(group, member))
            return CoordinatorResult(None)
        group.update_member(member, request, respond)
        return self._rebalancer.prepare_rebalance_or_complete_join(group, "rejoined the group", member, request.reason)

    # -- static member replacement --

    def _replace_static_member(
        self,
        group: ClassicGroup,
        old_member: ClassicGroupMember,
        new_member_id: str,
        request: JoinRequest,
        respond: JoinCallback,
    ) -> CoordinatorResult[None]:
        previous_leader_id = group.leader_id or ""
        new_member = ClassicGroupMember(
            new_member_id, request, self._rebalancer.create_session_timer(group.group_id, new_member_id)
        )
        new_member.assignment = old_member.assignment
        group.replace_static_member(old_member.member_id, new_member)
        new_member.refresh_session()
        group.set_awaiting_join(new_member, respond)
        logger.info(
            "static member replaced group=%s instance_id=%s old_member=%s new_member=%s",
            group.group_id, request.group_instance_id, old_member.member_id, new_member_id,
        )  # fmt: skip
        reason = "replaced a static member with the same instance id"
        if group.state is ClassicGroupState.STABLE:
            if group.select_protocol() != group.protocol_name:
                return self._rebalancer.prepare_rebalance_or_complete_join(group, reason, new_member, request.reason)
            self._rebalancer.record_event(group, reason, new_member, request.reason)
            return self._persist_replacement(group, old_member, new_member, request, previous_leader_id)
        if group.state is ClassicGroupState.COMPLETING_REBALANCE:
            # The leader may already have assigned partitions to the old member id, so rebalance again.
            return self._rebalancer.prepare_rebalance(group, reason, new_member, request.reason)
        return self._rebalancer.maybe_complete_join_phase(group)

    def _persist_replacement(
        self,
        group: ClassicGroup,
        old_member: ClassicGroupMember,
        new_member: ClassicGroupMember,
        request: JoinRequest,
        previous_leader_id: str,
    ) -> CoordinatorResult[None]:
        def on_written(code: ErrorCode) -> None:
            if code is not ErrorCode.NONE:
                group.complete_join(new_member, JoinResult(code, ""))
                group.replace_static_member(new_member.member_id, old_member)
                old_member.refresh_session()
            elif request.supports_skipping_assignment:
                is_leader = group.leader_id == new_member.member_id
                group.complete_join(new_member, build_join_result(group, new_member, skip_assignment=is_leader))
            else:
                # Report the old leader id, so that a restarted leader acts as a follower and computes no assignment.
                group.complete_join(
                    new_member, as_follower_join_result(build_join_result(group, new_member), previous_leader_id)
                )

        return CoordinatorResult(None, (group_metadata_record(group),), on_written, replay_records=False)

    # -- sync -------------------------------------------------------------------------------------------------------

    def sync(self, request: SyncRequest, respond: SyncCallback) -> CoordinatorResult[None]:
        """Handle a SyncGroup request, responding once the leader's assignment is stored."""
        group = self._groups.get(request.group_id)
        if group is None or group.is_empty:
            respond(SyncResult(ErrorCode.UNKNOWN_MEMBER_ID))
            return CoordinatorResult(None)
        try:
            member = self._validate_sync(group, request)
        except CoordinatorError as error:
            respond(SyncResult(error.error_code))
            return CoordinatorResult(None)
        if _is_protocol_mismatch(request.protocol_type, group.protocol_type) or _is_protocol_mismatch(
            request.protocol_name, group.protocol_name
        ):
            respond(SyncResult(ErrorCode.INCONSISTENT_GROUP_PROTOCOL))
        elif group.state is ClassicGroupState.PREPARING_REBALANCE:
            respond(SyncResult(ErrorCode.REBALANCE_IN_PROGRESS))
        elif group.state is ClassicGroupState.STABLE:
            self._rebalancer.mark_synced(group, member.member_id)
            member.refresh_session()  # the client starts its own session timeout when it receives the response
            respond(build_sync_result(group, member))
        else:
            group.set_awaiting_sync(member, respond)
            self._rebalancer.mark_synced(group, member.member_id)
            if group.leader_id == member.member_id:
                return self._store_assignment(group, request)
            request.assignments.clear()  # a follower's are ignored, and would take memory until the leader responds
        return CoordinatorResult(None)

    def _validate_sync(self, group: ClassicGroup, request: SyncRequest) -> ClassicGroupMember:
        member = group.validate_member(request.member_id, request.group_instance_id)
        if request.generation_id != group.generation_id:
            raise IllegalGeneration
        return member

    def _store_assignment(self, group: ClassicGroup, request: SyncRequest) -> CoordinatorResult[None]:
        assignments = {member_id: request.assignments.get(member_id, b"") for member_id in group.members}

        def on_written(code: ErrorCode) -> None:
            if (
                group.state is not ClassicGroupState.COMPLETING_REBALANCE
                or group.generation_id != request.generation_id
            ):
                return
            if code is not ErrorCode.NONE:
                self._rebalancer.reset_assignment(group, code)
                self._rebalancer.prepare_rebalance(group, f"error {code.name} when storing the group assignment")
                return
            for member in group.members.values():
                member.assignment = assignments.get(member.member_id, b"")
            group.released_assignment_bytes = 0
            group.transition_to(ClassicGroupState.STABLE, now_ms=self._now_ms())
            self._stats.rebalances["classic"] += 1
            self._rebalancer.propagate_assignment(group)

        return CoordinatorResult(None, (group_metadata_record(group, assignments),), on_written, replay_records=False)

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def heartbeat(
        self, group_id: str, member_id: str, group_instance_id: str | None, generation_id: int
    ) -> CoordinatorResult[ErrorCode]:
        """Reset a member's session timeout. The response is REBALANCE_IN_PROGRESS if it must rejoin.

        Args:
            group_instance_id: The id of a static member (KIP-345), or None for a dynamic one.
            generation_id: The generation that the member last joined.

        Raises:
            UnknownMemberId: The group or member does not exist.
            FencedInstanceId: Another member owns the instance id.
            IllegalGeneration: The generation is not current.
        """
        group = self._groups.get(group_id)
        if group is None:
            raise UnknownMemberId
        member = group.validate_member(member_id, group_instance_id)
        if generation_id != group.generation_id:
            raise IllegalGeneration
        member.refresh_session()
        if group.state is ClassicGroupState.PREPARING_REBALANCE:
            return CoordinatorResult(ErrorCode.REBALANCE_IN_PROGRESS)
        return CoordinatorResult(ErrorCode.NONE)

    # -- leave ------------------------------------------------------------------------------------------------------

    def leave(self, group_id: str, leaving: Sequence[LeavingMember]) -> CoordinatorResult[list[LeaveResult]]:
        """Handle a LeaveGroup request from a member or an admin client, with one result per member."""
        group = self._groups.get(group_id)
        if group is None:
            return CoordinatorResult([_leave_result(entry, ErrorCode.UNKNOWN_MEMBER_ID) for entry in leaving])
        members = [group.members.get(entry.member_id) for entry in leaving]
        results = [_leave_result(entry, self._remove_leaving_member(group, entry)) for entry in leaving]
        first_removed = next((index for index, result in enumerate(results) if result.error is ErrorCode.NONE), None)
        rebalance_result: CoordinatorResult[None] = CoordinatorResult(None)
        if first_removed is not None:
            rebalance_result = self._rebalance_after_leave(group, members[first_removed], leaving[first_removed].reason)
        return CoordinatorResult(results, rebalance_result.records, rebalance_result.on_written, replay_records=False)

    def _remove_leaving_member(self, group: ClassicGroup, entry: LeavingMember) -> ErrorCode:
        member_id = entry.member_id
        if not member_id:
            static_member_id = group.static_members.get(entry.group_instance_id or "")
            if static_member_id is None:
                return ErrorCode.UNKNOWN_MEMBER_ID
            member_id = static_member_id
        elif member_id not in group.pending_members:
            try:
                group.validate_member(member_id, entry.group_instance_id)
            except CoordinatorError as error:
                return error.error_code
        reason = entry.reason or "not provided"
        logger.info("member left group=%s member=%s reason=%s", group.group_id, member_id, reason)
        group.remove(member_id)
        return ErrorCode.NONE

    def _rebalance_after_leave(
        self, group: ClassicGroup, member: ClassicGroupMember | None, client_reason: str | None
    ) -> CoordinatorResult[None]:
        if group.state in (ClassicGroupState.STABLE, ClassicGroupState.COMPLETING_REBALANCE):
            return self._rebalancer.prepare_rebalance_or_complete_join(group, "left the group", member, client_reason)
        if member is not None:
            self._rebalancer.record_event(group, "left the group", member, client_reason)
        return self._rebalancer.maybe_complete_join_phase(group)


def as_follower_join_result(result: JoinResult, leader: str) -> JoinResult:
    """Override the leader id and clear the member list, for clients that do not support KIP-814."""
    return result._replace(leader=leader, members=())


def _generate_member_id(prefix: str, uuid: str) -> str:
    """Build a member id, truncating the prefix so that the id fits in a protocol string."""
    max_prefix_bytes = MAX_STRING_BYTES - len(uuid) - 1
    if len(prefix) * 4 > max_prefix_bytes:
        prefix = prefix.encode()[:max_prefix_bytes].decode(errors="ignore")
    return f"{prefix}-{uuid}"


def _reject_join(respond: JoinCallback, error: ErrorCode, member_id: str) -> CoordinatorResult[None]:
    respond(JoinResult(error, member_id))
    return CoordinatorResult(None)


def _is_protocol_mismatch(requested: str | None, actual: str | None) -> bool:
    return requested is not None and actual is not None and requested != actual


def _leave_result(entry: LeavingMember, error: ErrorCode) -> LeaveResult:
    return LeaveResult(entry.member_id, entry.group_instance_id, error)
