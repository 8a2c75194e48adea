"""Consumer group members and their reconciliation with the target assignment.

Members are immutable. A request handler computes an updated copy and writes it as records. Replaying those records
stores the copy in the group.

A partition is assigned to a new owner only after the previous owner has revoked it, left or been fenced. A member that
must revoke partitions keeps its epoch in state UNREVOKED_PARTITIONS until it acknowledges the revocation. It then moves
to the target epoch and receives the partitions that have no owner. It stays in UNRELEASED_PARTITIONS until the other
members have revoked the rest of its target, and is then STABLE.

Mirrors Kafka's ConsumerGroupMember, MemberState and CurrentAssignmentBuilder.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from enum import IntEnum
from typing import NamedTuple

from odradek.broker.coordinator.errors import FencedMemberEpoch
from odradek.broker.coordinator.group.classic.requests import Protocols

LEAVE_GROUP_MEMBER_EPOCH = -1
"""Member epoch sent to leave the group."""
LEAVE_GROUP_STATIC_MEMBER_EPOCH = -2
"""Member epoch sent by a static member that intends to rejoin within its session timeout."""

AssignmentWithEpochs = Mapping[bytes, Mapping[int, int]]
"""Topic id -> partition -> member epoch at which the member received the partition.

This is the partition's assignment epoch, which is used to reject stale offset commits. It differs from the group's
assignment epoch (the target epoch), which is the group epoch that the target assignment was computed for.
"""

MemberAssignment = Mapping[bytes, frozenset[int]]
"""Partitions by topic id. In both types of assignment, a streams group has task keys in place of topic ids."""

NO_PARTITIONS: AssignmentWithEpochs = {}
EMPTY_ASSIGNMENT: MemberAssignment = {}


class MemberState(IntEnum):
    """A member's reconciliation state. The values are persisted."""

    STABLE = 0
    UNREVOKED_PARTITIONS = 1
    UNRELEASED_PARTITIONS = 2
    UNKNOWN = 127

    @classmethod
    def _missing_(cls, value: object) -> MemberState:
        return cls.UNKNOWN


class ClassicMemberInfo(NamedTuple):
    """Additional metadata for a member that uses the classic protocol."""

    session_timeout_ms: int
    protocols: Protocols


class StreamsMemberInfo(NamedTuple):
    """Additional metadata for a member of a streams group."""

    topology_epoch: int = -1
    process_id: str = ""
    """Identifies the Kafka Streams instance. Each of its threads is a member."""
    user_endpoint: tuple[str, int] | None = None
    """The host and port at which the instance serves interactive queries."""
    client_tags: Mapping[str, str] = {}


NO_STREAMS_INFO = StreamsMemberInfo()


class ConsumerGroupMember(NamedTuple):
    """An immutable member of a consumer, share or streams group, compared by value."""

    member_id: str
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = -1
    server_assignor: str | None = None
    topic_names: frozenset[str] = frozenset()
    topic_regex: str | None = ""
    classic_info: ClassicMemberInfo | None = None
    epoch: int = 0
    previous_epoch: int = -1
    """The epoch that a member still sends if it missed the response with the current one."""
    state: MemberState = MemberState.STABLE
    assigned: AssignmentWithEpochs = NO_PARTITIONS
    pending_revocation: AssignmentWithEpochs = NO_PARTITIONS
    streams_info: StreamsMemberInfo = NO_STREAMS_INFO

    def is_reconciled_to(self, assignment_epoch: int) -> bool:
        """Return whether the member is STABLE and its epoch equals the group's assignment epoch."""
        return self.state is MemberState.STABLE and self.epoch == assignment_epoch

    def has_same_subscription(self, other: ConsumerGroupMember) -> bool:
        """Return whether `other` has this member's subscription, assignor and classic protocol metadata.

        For speed, `topic_names` and `classic_info` are compared by identity, so an equal copy counts as different.
        """
        return (
            self.topic_names is other.topic_names
            and self.topic_regex == other.topic_regex
            and self.server_assignor == other.server_assignor
            and self.classic_info is other.classic_info
        )

    def with_state(
        self, epoch: int, state: MemberState, assigned: AssignmentWithEpochs, pending_revocation: AssignmentWithEpochs
    ) -> ConsumerGroupMember:
        """Return a copy with the given epoch, state and partitions."""
        return self._replace(
            epoch=epoch,
            previous_epoch=self.epoch,
            state=state,
            assigned=assigned,
            pending_revocation=pending_revocation,
        )

    def with_static_leave(self) -> ConsumerGroupMember:
        """Return a copy of this static member that is marked as having left temporarily.

        The assignment epochs are reset to 0, so that the member that rejoins with the same instance id can commit
        offsets for these partitions.
        """
        return self._replace(
            epoch=LEAVE_GROUP_STATIC_MEMBER_EPOCH,
            assigned=with_epoch(without_epochs(self.assigned), 0),
            pending_revocation=NO_PARTITIONS,
        )

    def assignment_epoch_for(self, topic_id: bytes, partition: int) -> int | None:
        """Return the epoch in which a partition was assigned, or None if the member does not own it."""
        for owned in (self.assigned, self.pending_revocation):
            epoch = owned.get(topic_id, {}).get(partition)
            if epoch is not None:
                return epoch
        return None

    def assignment_contains(self, owned: MemberAssignment | None) -> bool:
        """Return whether every partition in `owned` is assigned to this member. Return False if `owned` is None."""
        if owned is None:
            return False
        return all(
            partitions <= self.assigned[topic_id].keys() if topic_id in self.assigned else False
            for topic_id, partitions in owned.items()
        )


def without_epochs(assigned: AssignmentWithEpochs) -> MemberAssignment:
    """Return the assigned partitions without their assignment epochs."""
    return {topic_id: frozenset(epochs) for topic_id, epochs in assigned.items()}


def with_epoch(target: MemberAssignment, epoch: int) -> AssignmentWithEpochs:
    """Attach the same assignment epoch to every partition."""
    return {topic_id: dict.fromkeys(sorted(partitions), epoch) for topic_id, partitions in target.items()}


def merge_assignments(assignments: Iterable[Mapping[bytes, Iterable[int]]]) -> MemberAssignment:
    """Return the union of several assignments, without epochs."""
    union: dict[bytes, frozenset[int]] = {}
    for assignment in assignments:
        for topic_id, epochs in assignment.items():
            union[topic_id] = union.get(topic_id, frozenset()).union(epochs)
    return union


class ReconciliationTarget(NamedTuple):
    """The target epoch and assignment that a member reconciles to."""

    epoch: int
    assignment: MemberAssignment
    subscribed_topic_ids: Set[bytes]
    """Only these topics are assigned, even if an outdated target contains others."""
    has_subscription_changed: bool = False


def reconcile_member(
    member: ConsumerGroupMember,
    target: ReconciliationTarget,
    owned: MemberAssignment | None,
    has_owner: Callable[[bytes, int], bool],
) -> ConsumerGroupMember:
    """Advance a member by one reconciliation step, without side effects.

    Args:
        owned: Partitions that the member reports owning, or None if the heartbeat omits them.
        has_owner: Returns whether any member currently owns a partition.

    Returns:
        The updated member, or the same member if it cannot advance.

    Raises:
        FencedMemberEpoch: The member's state was written by a newer broker version and is unknown.
    """
    if member.state is MemberState.STABLE:
        if member.epoch != target.epoch:
            return _compute_next_assignment(member, target, owned, has_owner)
        return _revoke_unsubscribed(member, target, owned) if target.has_subscription_changed else member
    if member.state is MemberState.UNREVOKED_PARTITIONS and may_still_own_any(owned, member.pending_revocation):
        return _revoke_unsubscribed(member, target, owned) if target.has_subscription_changed else member
    if member.state is MemberState.UNKNOWN:
        if owned is None or owned:
            raise FencedMemberEpoch(
                "The consumer group member is in a unknown state. "
                "The member must abandon all its partitions and rejoin."
            )
        member = member._replace(epoch=target.epoch)
    return _compute_next_assignment(member, target, owned, has_owner)


def may_still_own_any(owned: MemberAssignment | None, partitions: AssignmentWithEpochs) -> bool:
    """Return whether the member reports owning any of `partitions`, or did not report what it owns."""
    if owned is None:
        return True
    return any(
        topic_id in partitions and not partitions[topic_id].keys().isdisjoint(owned[topic_id]) for topic_id in owned
    )


def _revoke_unsubscribed(
    member: ConsumerGroupMember, target: ReconciliationTarget, owned: MemberAssignment | None
) -> ConsumerGroupMember:
    """Revoke the partitions of unsubscribed topics without waiting for a new target."""
    unsubscribed_topic_ids = {topic_id for topic_id in member.assigned if topic_id not in target.subscribed_topic_ids}
    if not unsubscribed_topic_ids:
        return member
    assigned = {
        topic_id: epochs for topic_id, epochs in member.assigned.items() if topic_id not in unsubscribed_topic_ids
    }
    new_pending_revocation = dict(member.pending_revocation)
    for topic_id in unsubscribed_topic_ids:
        new_pending_revocation[topic_id] = {**new_pending_revocation.get(topic_id, {}), **member.assigned[topic_id]}
    if may_still_own_any(owned, new_pending_revocation):
        return member.with_state(member.epoch, MemberState.UNREVOKED_PARTITIONS, assigned, new_pending_revocation)
    return member.with_state(member.epoch, member.state, assigned, member.pending_revocation)


def _compute_next_assignment(
    member: ConsumerGroupMember,
    target: ReconciliationTarget,
    owned: MemberAssignment | None,
    has_owner: Callable[[bytes, int], bool],
) -> ConsumerGroupMember:
    assigned: dict[bytes, dict[int, int]] = {}
    new_pending_revocation: dict[bytes, dict[int, int]] = {}
    assignable: dict[bytes, list[int]] = {}
    has_unreleased = False
    for topic_id in sorted({*target.assignment, *member.assigned}):
        target_partitions = (
            target.assignment.get(topic_id, frozenset()) if topic_id in target.subscribed_topic_ids else frozenset()
        )
        current = member.assigned.get(topic_id, {})
        if retained := {p: epoch for p, epoch in current.items() if p in target_partitions}:
            assigned[topic_id] = retained
        if to_revoke := {p: epoch for p, epoch in current.items() if p not in target_partitions}:
            new_pending_revocation[topic_id] = to_revoke
        pending_revocation = member.pending_revocation.get(topic_id, {})
        for partition in sorted(target_partitions.difference(current)):
            if not has_owner(topic_id, partition) or partition in pending_revocation:
                assignable.setdefault(topic_id, []).append(partition)
            else:
                has_unreleased = True
    if new_pending_revocation and may_still_own_any(owned, new_pending_revocation):
        return member.with_state(member.epoch, MemberState.UNREVOKED_PARTITIONS, assigned, new_pending_revocation)
    for topic_id, partitions in assignable.items():
        epochs = {**assigned.get(topic_id, {}), **dict.fromkeys(partitions, target.epoch)}
        assigned[topic_id] = dict(sorted(epochs.items()))
    state = MemberState.UNRELEASED_PARTITIONS if has_unreleased else MemberState.STABLE
    return member.with_state(target.epoch, state, dict(sorted(assigned.items())), NO_PARTITIONS)
