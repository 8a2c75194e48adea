"""Admission checks for classic groups, and memory estimates for the members of all groups.

All state is counted under its group id. The `admit` functions raise CoordinatorError if the growth does not fit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.classic.requests import JoinRequest, Protocols, SyncRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import (
    assignment_bytes,
    consumer_member_bytes,
    min_assignment_bytes,
    reserved_bytes,
    target_bytes,
)
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE, count_subscribed_topics
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES, MIN_METADATA_BYTES, member_bytes, topic_names_bytes
from odradek.broker.coordinator.runtime.budget import admit_group, admit_state, check_state
from odradek.broker.runtime.state_budget import StateBudget, StateKind

AnyGroup = ClassicGroup | ConsumerGroup
"""Includes ShareGroup and StreamsGroup, which are subclasses of ConsumerGroup."""


def admit_join(budget: StateBudget, group: ClassicGroup | None, request: JoinRequest) -> None:
    """Admit a new or changed member of a classic group."""
    member = None if group is None else _find_member(group, request.member_id, request.group_instance_id)
    member_id = request.member_id or request.group_instance_id or request.client_id
    instance_id, client_id = request.group_instance_id, request.client_id
    if request.member_id and member is not None:  # a member that rejoins keeps these
        instance_id, client_id = member.group_instance_id, member.client_id
    growth = _classic_member_bytes((member_id, instance_id, client_id), request.protocol_type, request.protocols)
    if member is not None:
        growth -= _stored_member_bytes(member)
    elif group is not None and request.member_id in group.pending_members:
        growth -= member_bytes((member_id,))
    elif request.member_id:
        return  # an unknown member id is rejected
    elif group is None:
        admit_group(budget, request.group_id, request.principal)
    if not request.member_id and instance_id is None and request.requires_known_member_id:
        # The request only gets a member id. A pending member that cannot join would delay the group's rebalances.
        check_state(budget, StateKind.MEMBERS, growth, request.principal)
        growth = member_bytes((member_id,))
    admit_state(budget, request.group_id, {StateKind.MEMBERS: growth}, request.principal)


def admit_sync(budget: StateBudget, group: ClassicGroup, request: SyncRequest) -> None:
    """Admit the assignments in a SyncGroup request."""
    if group.leader_id == request.member_id and group.state is ClassicGroupState.COMPLETING_REBALANCE:
        size = sum(len(request.assignments.get(member_id, b"")) for member_id in group.members)
        growth = _excess_bytes(group, size) - _stored_excess_bytes(group)
        admit_state(budget, group.group_id, {StateKind.MEMBERS: growth}, request.principal)


def measure_members(group: AnyGroup) -> Iterator[int]:
    """Yield parts of the estimated memory of a group's members. The group may change between two parts."""
    if isinstance(group, ClassicGroup):
        yield len(group.protocol_type or "") + _stored_excess_bytes(group)
        if group.state is ClassicGroupState.PREPARING_REBALANCE:  # the subscribers may have left
            yield topic_names_bytes(group.subscribed_topic_names)
        for member_id in list(group.pending_members):
            yield member_bytes((member_id,))
        for classic_member in list(group.members.values()):
            yield _stored_member_bytes(classic_member)
    elif not group.members:
        yield 0  # lets the caller yield to the event loop
    else:
        matched_count = sum(len(resolved.topics) for resolved in group.resolved_regexes.values())
        yield max(0, reserved_bytes(group) - target_bytes(group)) + ENTRY_BYTES * matched_count
        for member in list(group.members.values()):
            size = consumer_member_bytes(member) + assignment_bytes(member.pending_revocation) // 2
            yield size + max(
                assignment_bytes(member.assigned),
                assignment_bytes(group.target_assignment(member)),
                min_assignment_bytes(group, member),
            )


def _find_member(group: ClassicGroup, member_id: str, instance_id: str | None) -> ClassicGroupMember | None:
    return group.members.get(member_id if instance_id is None else group.static_members.get(instance_id, member_id))


def _classic_member_bytes(texts: Iterable[str | None], protocol_type: str, protocols: Protocols) -> int:
    size = member_bytes((*texts, protocol_type), protocols)
    if protocol_type == CONSUMER_PROTOCOL_TYPE and protocols:  # the group keeps the parsed topic names
        size += ENTRY_BYTES * max([count_subscribed_topics(metadata) for _, metadata in protocols])
    return size


def _stored_member_bytes(member: ClassicGroupMember) -> int:
    texts = (member.member_id, member.group_instance_id, member.client_id)
    return _classic_member_bytes(texts, member.protocol_type, member.protocols)


def _stored_excess_bytes(group: ClassicGroup) -> int:
    size = sum(len(member.assignment) for member in group.members.values())
    return _excess_bytes(group, size + group.released_assignment_bytes)


def _excess_bytes(group: ClassicGroup, total_bytes: int) -> int:
    """Return the part of a group's assignments that its members do not pay for."""
    return max(0, total_bytes - MIN_METADATA_BYTES * len(group.members))
