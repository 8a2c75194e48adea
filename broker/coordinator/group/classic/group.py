"""State of a classic group and its members.

A group moves from Empty through PreparingRebalance and CompletingRebalance to Stable, and back to PreparingRebalance.
Dead is reachable from every state. `ClassicGroupManager` and `Rebalancer` decide when the state changes.

A "simple" group has no protocol type or members and only stores offsets. A "pending member" has received its member id
in a MEMBER_ID_REQUIRED response but has not yet joined with that id.

Invariant: `awaiting_join_count` equals the number of members that are waiting for a JoinGroup response.

Mirrors Kafka's ClassicGroup and ClassicGroupMember.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from enum import Enum
from typing import ClassVar, NamedTuple

from odradek.broker.coordinator.errors import (
    CoordinatorNotAvailable,
    FencedInstanceId,
    GroupIdNotFound,
    IllegalGeneration,
    NonEmptyGroup,
    RebalanceInProgress,
    UnknownMemberId,
)
from odradek.broker.coordinator.group.classic.requests import (
    JoinCallback,
    JoinedMember,
    JoinRequest,
    JoinResult,
    Protocols,
    SyncCallback,
    SyncResult,
)
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE, parse_subscribed_topics
from odradek.broker.coordinator.group.records import NO_TIMESTAMP, classic_group_record
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.runtime.timers import Timer
from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored.group import GroupMetadataValue, MemberMetadata


class ClassicGroupMember:
    """A member of a classic group.

    The member id, instance id and protocol type never change. JoinGroup updates the timeouts and protocols, and the
    leader's SyncGroup sets the assignment.

    Args:
        session_timer: A timer that removes the member when it fires. The caller starts it.
    """

    __slots__ = (
        "assignment",
        "client_host",
        "client_id",
        "group_instance_id",
        "is_new",
        "join_callback",
        "member_id",
        "protocol_type",
        "protocols",
        "rebalance_timeout_ms",
        "session_timeout_ms",
        "session_timer",
        "sync_callback",
    )

    def __init__(self, member_id: str, request: JoinRequest, session_timer: Timer) -> None:
        self.member_id = member_id
        self.group_instance_id = request.group_instance_id
        self.protocol_type = request.protocol_type
        self.client_id = request.client_id
        self.client_host = request.client_host
        self.rebalance_timeout_ms = request.rebalance_timeout_ms
        self.session_timeout_ms = request.session_timeout_ms
        self.protocols: Protocols = request.protocols
        self.assignment = b""
        # True from the member's first JoinGroup until that join phase completes.
        self.is_new = False
        # Response callbacks of pending requests. At most one is set.
        self.join_callback: JoinCallback | None = None
        self.sync_callback: SyncCallback | None = None
        # Removes the member when it fires.
        self.session_timer = session_timer

    @property
    def is_static(self) -> bool:
        """Whether the member has a group instance id."""
        return self.group_instance_id is not None

    @property
    def has_satisfied_heartbeat(self) -> bool:
        """Whether to ignore a session timeout because the member is blocked in JoinGroup or SyncGroup."""
        if self.is_new:
            return False
        return self.join_callback is not None or self.sync_callback is not None

    def refresh_session(self) -> None:
        """Restart the session timeout."""
        self.session_timer.start(self.session_timeout_ms)

    def metadata(self, protocol_name: str | None) -> bytes:
        """Return the member's metadata for a protocol, or empty bytes if the member did not list it.

        Args:
            protocol_name: A protocol such as "range", or None if the group has not selected one yet.
        """
        for name, metadata in self.protocols:
            if name == protocol_name:
                return metadata
        return b""

    def vote(self, candidates: Container[str]) -> str:
        """Return the member's most preferred protocol among the candidates."""
        for name, _ in self.protocols:
            if name in candidates:
                return name
        raise AssertionError(f"member {self.member_id} supports none of the candidate protocols")


class ClassicGroupState(Enum):
    """Classic group state. The values are the names reported to clients."""

    EMPTY = "Empty"
    PREPARING_REBALANCE = "PreparingRebalance"
    COMPLETING_REBALANCE = "CompletingRebalance"
    STABLE = "Stable"
    DEAD = "Dead"


_VALID_PREVIOUS_STATES: dict[ClassicGroupState, frozenset[ClassicGroupState]] = {
    ClassicGroupState.EMPTY: frozenset({ClassicGroupState.PREPARING_REBALANCE}),
    ClassicGroupState.PREPARING_REBALANCE: frozenset(
        {ClassicGroupState.STABLE, ClassicGroupState.COMPLETING_REBALANCE, ClassicGroupState.EMPTY}
    ),
    ClassicGroupState.COMPLETING_REBALANCE: frozenset({ClassicGroupState.PREPARING_REBALANCE}),
    ClassicGroupState.STABLE: frozenset({ClassicGroupState.COMPLETING_REBALANCE}),
    ClassicGroupState.DEAD: frozenset(ClassicGroupState),
}


class InitialRebalanceDelay(NamedTuple):
    """State of the initial rebalance delay (`group.initial.rebalance.delay.ms`).

    `delay_ms` is the length of the current wait. `remaining_ms` is the total time by which the wait can still be
    extended if more members join.
    """

    delay_ms: int
    remaining_ms: int


class ClassicGroup:
    """A group that uses the classic protocol. A new instance is in the Empty state.

    Do not modify `members` directly. The methods keep `member_count_by_protocol` and `awaiting_join_count` consistent
    with it.

    Args:
        now_ms: Creation time in epoch milliseconds.
        join_timer: Timer that ends the join phase of a rebalance.
        sync_timer: Timer that removes the members that did not send SyncGroup in time.
    """

    group_type: ClassVar[str] = "classic"

    __slots__ = (
        "awaiting_join_count",
        "generation_id",
        "group_id",
        "has_new_member",
        "initial_delay",
        "join_timer",
        "leader_id",
        "member_count_by_protocol",
        "members",
        "pending_members",
        "pending_sync_members",
        "protocol_name",
        "protocol_type",
        "released_assignment_bytes",
        "state",
        "state_timestamp_ms",
        "static_members",
        "subscribed_topics",
        "sync_timer",
    )

    def __init__(self, group_id: str, *, now_ms: int, join_timer: Timer, sync_timer: Timer) -> None:
        self.group_id = group_id
        # The size of the assignments that were dropped since the last ones were stored. It stays reserved, so that the
        # remaining members can take over the partitions at the limit.
        self.released_assignment_bytes = 0
        self.join_timer = join_timer
        self.sync_timer = sync_timer
        self.state = ClassicGroupState.EMPTY
        # Time of the last state change in epoch milliseconds, or None if the group was loaded from an old record
        # without this field. The offset retention period of an empty group starts at this time.
        self.state_timestamp_ms: int | None = now_ms
        self.generation_id = 0
        self.protocol_type: str | None = None
        self.protocol_name: str | None = None
        self.leader_id: str | None = None
        # In join order; the first member becomes the leader.
        self.members: dict[str, ClassicGroupMember] = {}
        self.static_members: dict[str, str] = {}
        # Ids issued with MEMBER_ID_REQUIRED but not yet used, with their expiration timers.
        self.pending_members: dict[str, Timer] = {}
        self.pending_sync_members: set[str] = set()
        self.member_count_by_protocol: Counter[str] = Counter()
        self.awaiting_join_count = 0
        # Set when a member joins during the initial rebalance delay. Cleared each time the delay is extended.
        self.has_new_member = False
        # Set while the first rebalance of a previously empty group waits for more members.
        self.initial_delay: InitialRebalanceDelay | None = None
        # None if unknown: the protocol type is not "consumer", or a subscription could not be parsed.
        self.subscribed_topics: frozenset[str] | None = None

    def __repr__(self) -> str:
        return (
            f"ClassicGroup({self.group_id!r}, {self.state.value}, generation={self.generation_id}, "
            f"members={len(self.members)}, awaiting_join={self.awaiting_join_count})"
        )

    # -- state ------------------------------------------------------------------------------------------------------

    def transition_to(self, state: ClassicGroupState, *, now_ms: int) -> None:
        """Change state, asserting that the transition is valid."""
        assert self.state in _VALID_PREVIOUS_STATES[state], f"{self!r} cannot become {state.value}"
        self.state = state
        self.state_timestamp_ms = now_ms

    @property
    def can_rebalance(self) -> bool:
        """Whether a rebalance can start from the current state."""
        return self.state in _VALID_PREVIOUS_STATES[ClassicGroupState.PREPARING_REBALANCE]

    @property
    def is_empty(self) -> bool:
        """Whether the group is in the Empty state."""
        return self.state is ClassicGroupState.EMPTY

    @property
    def is_simple(self) -> bool:
        """Whether the group is used only to store offsets."""
        return self.protocol_type is None and self.is_empty and not self.pending_members

    @property
    def has_consumer_protocol_type(self) -> bool:
        """Whether the protocol type is "consumer", so that member metadata contains topic subscriptions."""
        return self.protocol_type == CONSUMER_PROTOCOL_TYPE

    @property
    def has_all_members_joined(self) -> bool:
        """Whether all members, including pending ones, have joined."""
        return len(self.members) == self.awaiting_join_count and not self.pending_members

    @property
    def rebalance_timeout_ms(self) -> int:
        """The largest rebalance timeout of any member."""
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    def init_next_generation(self, *, now_ms: int) -> None:
        """Start the next generation and select its protocol, or become Empty if there are no members."""
        self.generation_id += 1
        self.protocol_name = self.select_protocol() if self.members else None
        self.subscribed_topics = self.compute_subscribed_topics()
        self.pending_sync_members.clear()
        self.transition_to(
            ClassicGroupState.COMPLETING_REBALANCE if self.members else ClassicGroupState.EMPTY, now_ms=now_ms
        )

    # -- membership -------------------------------------------------------------------------------------------------

    def add(self, member: ClassicGroupMember, respond: JoinCallback | None) -> None:
        """Add a member. If `respond` is given, the member awaits a JoinGroup response."""
        assert member.member_id not in self.members
        if member.group_instance_id is not None:
            assert member.group_instance_id not in self.static_members
            self.static_members[member.group_instance_id] = member.member_id
        if not self.members:
            self.protocol_type = member.protocol_type
        assert self.protocol_type == member.protocol_type
        if self.leader_id is None:
            self.leader_id = member.member_id
        self.members[member.member_id] = member
        self._update_protocol_counts(member, 1)
        self.set_awaiting_join(member, respond)
        self.remove_pending_member(member.member_id)

    def remove(self, member_id: str) -> None:
        """Remove a member or pending member and fail its pending requests with UNKNOWN_MEMBER_ID."""
        member = self.members.pop(member_id, None)
        if member is not None:
            self._update_protocol_counts(member, -1)
            released_bytes = self.released_assignment_bytes + len(member.assignment)
            self.released_assignment_bytes = released_bytes if self.members else 0
            if member.join_callback is not None:
                self.complete_join(member, JoinResult(ErrorCode.UNKNOWN_MEMBER_ID, ""))
            self.complete_sync(member, SyncResult(ErrorCode.UNKNOWN_MEMBER_ID))
            member.session_timer.cancel()
            if member.group_instance_id is not None:
                del self.static_members[member.group_instance_id]
        if self.leader_id == member_id:
            self.leader_id = next(iter(self.members), None)
        self.remove_pending_member(member_id)
        self.pending_sync_members.discard(member_id)

    def add_pending_member(self, member_id: str, timer: Timer) -> None:
        """Track a member id that was issued with MEMBER_ID_REQUIRED."""
        assert member_id not in self.members
        self.pending_members[member_id] = timer

    def remove_pending_member(self, member_id: str) -> None:
        """Remove a pending member, if present, and cancel its timer."""
        timer = self.pending_members.pop(member_id, None)
        if timer is not None:
            timer.cancel()

    def replace_static_member(self, old_member_id: str, replacement: ClassicGroupMember) -> None:
        """Replace a static member with its restarted instance, which has a new member id.

        If the old member was the leader, the replacement becomes the leader. The old member's pending requests fail
        with FENCED_INSTANCE_ID.
        """
        old_member = self.members.pop(old_member_id)
        instance_id = old_member.group_instance_id
        assert instance_id is not None and instance_id == replacement.group_instance_id
        self.complete_join(old_member, JoinResult(ErrorCode.FENCED_INSTANCE_ID, old_member_id))
        self.complete_sync(old_member, SyncResult(ErrorCode.FENCED_INSTANCE_ID))
        old_member.session_timer.cancel()
        self._update_protocol_counts(old_member, -1)
        self._update_protocol_counts(replacement, 1)
        self.members[replacement.member_id] = replacement
        self.static_members[instance_id] = replacement.member_id
        if old_member_id in self.pending_sync_members:
            self.pending_sync_members.remove(old_member_id)
            self.pending_sync_members.add(replacement.member_id)
        if self.leader_id == old_member_id:
            self.leader_id = replacement.member_id

    def update_member(self, member: ClassicGroupMember, request: JoinRequest, respond: JoinCallback) -> None:
        """Update a rejoining member's protocols and timeouts, and store its JoinGroup response callback."""
        self._update_protocol_counts(member, -1)
        member.protocols = request.protocols
        self._update_protocol_counts(member, 1)
        member.rebalance_timeout_ms = request.rebalance_timeout_ms
        member.session_timeout_ms = request.session_timeout_ms
        self.set_awaiting_join(member, respond)

    def maybe_elect_new_joined_leader(self) -> bool:
        """If the leader has not rejoined, elect a member that has. Return False if no member has rejoined."""
        if self.leader_id is None:
            return False
        if self.members[self.leader_id].join_callback is not None:
            return True
        joined_member_id = next((m.member_id for m in self.members.values() if m.join_callback is not None), None)
        if joined_member_id is None:
            return False
        self.leader_id = joined_member_id
        return True

    def validate_member(self, member_id: str, group_instance_id: str | None) -> ClassicGroupMember:
        """Return the member after validating its member id and instance id.

        Raises:
            UnknownMemberId: The member id or instance id is unknown.
            FencedInstanceId: Another member owns the instance id.
        """
        if group_instance_id is not None:
            static_member_id = self.static_members.get(group_instance_id)
            if static_member_id is None:
                raise UnknownMemberId
            if static_member_id != member_id:
                raise FencedInstanceId
        member = self.members.get(member_id)
        if member is None:
            raise UnknownMemberId
        return member

    def members_for_leader(self) -> tuple[JoinedMember, ...]:
        """Return the member list for the leader's JoinGroup response, with each member's protocol metadata."""
        name = self.protocol_name
        return tuple(JoinedMember(m.member_id, m.group_instance_id, m.metadata(name)) for m in self.members.values())

    # -- protocols --------------------------------------------------------------------------------------------------

    def supports_protocols(self, protocol_type: str, protocols: Protocols) -> bool:
        """Return whether a member with these protocols is compatible with the group."""
        if self.is_empty:
            return bool(protocol_type) and bool(protocols)
        member_count = len(self.members)
        has_common_protocol = any(self.member_count_by_protocol[name] == member_count for name, _ in protocols)
        return self.protocol_type == protocol_type and has_common_protocol

    def select_protocol(self) -> str:
        """Choose by vote among the protocols every member supports."""
        member_count = len(self.members)
        candidates = {
            name for name, supporter_count in self.member_count_by_protocol.items() if supporter_count == member_count
        }
        votes = Counter(member.vote(candidates) for member in self.members.values())
        return votes.most_common(1)[0][0]

    def compute_subscribed_topics(self) -> frozenset[str] | None:
        """Return the union of the members' subscriptions, or None if it cannot be determined."""
        if not self.has_consumer_protocol_type:
            return None
        return parse_subscribed_topics(*(member.metadata(self.protocol_name) for member in self.members.values()))

    @property
    def subscribed_topic_names(self) -> frozenset[str]:
        """The topics that members subscribe to. Empty if they are unknown."""
        return self.subscribed_topics or frozenset()

    def is_subscribed_to(self, topic: str) -> bool:
        """Return whether a member subscribes to the topic.

        If the members are consumers but their subscriptions are unknown, return True so that their offsets are not
        deleted.
        """
        if self.subscribed_topics is None:
            return self.has_consumer_protocol_type
        return topic in self.subscribed_topics

    def _update_protocol_counts(self, member: ClassicGroupMember, delta: int) -> None:
        for name, _ in member.protocols:
            self.member_count_by_protocol[name] += delta
            if not self.member_count_by_protocol[name]:
                del self.member_count_by_protocol[name]

    # -- pending requests --

    def set_awaiting_join(self, member: ClassicGroupMember, respond: JoinCallback | None) -> None:
        """Register a pending JoinGroup. An earlier one fails with REBALANCE_IN_PROGRESS."""
        self.complete_join(member, JoinResult(ErrorCode.REBALANCE_IN_PROGRESS, member.member_id))
        member.join_callback = respond
        if respond is not None:
            self.awaiting_join_count += 1

    def set_awaiting_sync(self, member: ClassicGroupMember, respond: SyncCallback) -> None:
        """Register a pending SyncGroup. An earlier one fails with REBALANCE_IN_PROGRESS."""
        self.complete_sync(member, SyncResult(ErrorCode.REBALANCE_IN_PROGRESS))
        member.sync_callback = respond

    def complete_join(self, member: ClassicGroupMember, result: JoinResult) -> None:
        """Complete the member's pending JoinGroup, if any."""
        respond = member.join_callback
        if respond is not None:
            member.join_callback = None
            self.awaiting_join_count -= 1
            respond(result)

    def complete_sync(self, member: ClassicGroupMember, result: SyncResult) -> None:
        """Complete the member's pending SyncGroup, if any."""
        respond = member.sync_callback
        if respond is not None:
            member.sync_callback = None
            respond(result)

    # -- validation --

    def validate_offset_commit(self, request: CommitRequest, is_transactional: bool) -> None:
        """Validate the sender of an offset commit. Outside a transaction, the commit also counts as a heartbeat.

        Raises:
            UnknownMemberId: The member is unknown, or is required and missing.
            FencedInstanceId: Another member owns the instance id.
            IllegalGeneration: The generation is not current.
            RebalanceInProgress: A non-transactional commit arrived during CompletingRebalance.
            CoordinatorNotAvailable: The group is Dead.
        """
        if self.state is ClassicGroupState.DEAD:
            raise CoordinatorNotAvailable
        if request.generation_id < 0:
            is_anonymous = not request.member_id and request.group_instance_id is None
            if self.state is ClassicGroupState.EMPTY or (is_anonymous and is_transactional):
                return
        member = self.validate_member(request.member_id, request.group_instance_id)
        if request.generation_id != self.generation_id:
            raise IllegalGeneration
        if not is_transactional:
            if self.state is ClassicGroupState.COMPLETING_REBALANCE:
                raise RebalanceInProgress
            member.refresh_session()

    def validate_delete_group(self) -> None:
        """Raise GroupIdNotFound if the group is Dead, or NonEmptyGroup if it is not Empty."""
        if self.state is ClassicGroupState.DEAD:
            raise GroupIdNotFound(self.group_id)
        if not self.is_empty:
            raise NonEmptyGroup


def group_metadata_record(group: ClassicGroup, assignments: dict[str, bytes] | None = None) -> CoordinatorRecord:
    """Build a group metadata record. `assignments`, if given, overrides the members' assignments."""
    members = [
        MemberMetadata(
            member_id=member.member_id,
            group_instance_id=member.group_instance_id,
            client_id=member.client_id,
            client_host=member.client_host,
            rebalance_timeout=member.rebalance_timeout_ms,
            session_timeout=member.session_timeout_ms,
            subscription=member.metadata(group.protocol_name),
            assignment=member.assignment if assignments is None else assignments.get(member.member_id, b""),
        )
        for member in group.members.values()
    ]
    timestamp_ms = group.state_timestamp_ms
    value = GroupMetadataValue(
        protocol_type=group.protocol_type or "",
        generation=group.generation_id,
        protocol=group.protocol_name,
        leader=group.leader_id,
        current_state_timestamp=NO_TIMESTAMP if timestamp_ms is None else timestamp_ms,
        members=members,
    )
    return classic_group_record(group.group_id, value)
