"""Memory estimates and admission checks for groups and their members.

All state is counted under its group id. The `admit` functions raise CoordinatorError if the growth does not fit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from sys import getsizeof

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.classic.requests import JoinRequest, Protocols, SyncRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import (
    assignment_bytes,
    partitions_bytes,
    reserved_bytes,
    target_bytes,
)
from odradek.broker.coordinator.group.consumer.member import NO_STREAMS_INFO, ConsumerGroupMember, StreamsMemberInfo
from odradek.broker.coordinator.group.consumer.metadata_hash import find_existing_topics
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE, count_subscribed_topics
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES, MIN_METADATA_BYTES, topic_names_bytes
from odradek.broker.coordinator.runtime.budget import admit_state, check_state
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.state_budget import StateBudget, StateKind

AnyGroup = ClassicGroup | ConsumerGroup

GROUP_BYTES = 2_000
MEMBER_BYTES = 600 + MIN_METADATA_BYTES
"""Includes a small assignment."""


def group_bytes(group_id: str) -> int:
    """Estimate the memory of a group without its members and offsets."""
    return GROUP_BYTES + getsizeof(group_id)


def admit_group(budget: StateBudget, group_id: str, principal: str) -> None:
    """Admit a new group."""
    admit_state(budget, group_id, {StateKind.GROUPS: group_bytes(group_id)}, principal)


def admit_join(budget: StateBudget, group: ClassicGroup | None, request: JoinRequest) -> None:
    """Admit a new or changed member of a classic group."""
    member = _find_member(group, request.member_id, request.group_instance_id)
    member_id = request.member_id or request.group_instance_id or request.client_id
    instance_id, client_id = request.group_instance_id, request.client_id
    if request.member_id and isinstance(member, ClassicGroupMember):  # a member that rejoins keeps these
        instance_id, client_id = member.group_instance_id, member.client_id
    growth = _classic_member_bytes((member_id, instance_id, client_id), request.protocol_type, request.protocols)
    if member is not None:
        growth -= _stored_member_bytes(member)
    elif group is not None and request.member_id in group.pending_members:
        growth -= _member_bytes((member_id,))
    elif request.member_id:
        return  # an unknown member id is rejected
    elif group is None:
        admit_group(budget, request.group_id, request.principal)
    if not request.member_id and instance_id is None and request.requires_known_member_id:
        # The request only gets a member id. A pending member that cannot join would delay the group's rebalances.
        check_state(budget, StateKind.MEMBERS, growth, request.principal)
        growth = _member_bytes((member_id,))
    admit_state(budget, request.group_id, {StateKind.MEMBERS: growth}, request.principal)


def admit_sync(budget: StateBudget, group: ClassicGroup, request: SyncRequest) -> None:
    """Admit the assignments in a SyncGroup request."""
    if group.leader_id == request.member_id and group.state is ClassicGroupState.COMPLETING_REBALANCE:
        size = sum(len(request.assignments.get(member_id, b"")) for member_id in group.members)
        growth = _excess_bytes(group, size) - _stored_excess_bytes(group)
        admit_state(budget, group.group_id, {StateKind.MEMBERS: growth}, request.principal)


def admit_member(
    budget: StateBudget, image: MetadataImage, group: ConsumerGroup, member: ConsumerGroupMember, principal: str
) -> None:
    """Admit a new or changed member of a consumer, share or streams group.

    The partitions of the topics that it adds to the group must fit too, although they are counted only when they are
    assigned. The client then gets an error instead of waiting for an assignment.
    """
    old = _find_member(group, member.member_id, member.instance_id)
    if member == old:
        return
    growth = _stored_member_bytes(member) - (0 if old is None else _stored_member_bytes(old))
    topics = image.topics_by_name
    added_counts = [
        len(topics[name].partitions)
        for name in find_existing_topics(member.topic_names - group.subscribed_topic_names, topics)
        if topics[name].topic_id not in group.reserved_partition_counts
    ]
    check_state(budget, StateKind.MEMBERS, growth + partitions_bytes(added_counts), principal)
    admit_state(budget, group.group_id, {StateKind.MEMBERS: growth}, principal)


def measure_members(group: AnyGroup) -> Iterator[int]:
    """Yield parts of the estimated memory of a group's members. The group may change between two parts."""
    if isinstance(group, ClassicGroup):
        yield len(group.protocol_type or "") + _stored_excess_bytes(group)
        if group.state is ClassicGroupState.PREPARING_REBALANCE:  # the subscribers may have left
            yield topic_names_bytes(group.subscribed_topic_names)
        for member_id in list(group.pending_members):
            yield _member_bytes((member_id,))
        for classic_member in list(group.members.values()):
            yield _stored_member_bytes(classic_member)
    elif not group.members:
        yield 0  # lets the caller yield to the event loop
    else:
        matched_count = sum(len(resolved.topics) for resolved in group.resolved_regexes.values())
        yield max(0, reserved_bytes(group) - target_bytes(group)) + ENTRY_BYTES * matched_count
        for member in list(group.members.values()):
            size = _stored_member_bytes(member) + assignment_bytes(member.pending_revocation) // 2
            yield size + max(assignment_bytes(member.assigned), assignment_bytes(group.target_assignment(member)))


def request_bytes(request: JoinRequest | ConsumerHeartbeatRequest) -> int:
    """Estimate the memory of a queued request."""
    texts = (request.group_id, request.member_id, request.client_id)
    if isinstance(request, JoinRequest):
        return _member_bytes(
            (*texts, request.group_instance_id, request.protocol_type, request.reason), request.protocols
        )
    size = _member_bytes(
        (*texts, request.instance_id, request.rack_id, request.topic_regex), (), request.topic_names or ()
    )
    return size + (assignment_bytes(request.owned_partitions) if request.owned_partitions else 0)


def streams_info_bytes(info: StreamsMemberInfo) -> int:
    """Estimate the memory of the additional metadata of a streams group's member."""
    texts = (info.process_id, *(info.user_endpoint or ()), *info.client_tags, *info.client_tags.values())
    return ENTRY_BYTES * (2 + len(info.client_tags)) + sum(map(getsizeof, texts))


def _find_member(
    group: AnyGroup | None, member_id: str, instance_id: str | None
) -> ClassicGroupMember | ConsumerGroupMember | None:
    if group is None:
        return None
    return group.members.get(member_id if instance_id is None else group.static_members.get(instance_id, member_id))


def _classic_member_bytes(texts: Iterable[str | None], protocol_type: str, protocols: Protocols) -> int:
    size = _member_bytes((*texts, protocol_type), protocols)
    if protocol_type == CONSUMER_PROTOCOL_TYPE and protocols:  # the group keeps the parsed topic names
        size += ENTRY_BYTES * max([count_subscribed_topics(metadata) for _, metadata in protocols])
    return size


def _stored_member_bytes(member: ClassicGroupMember | ConsumerGroupMember) -> int:
    if isinstance(member, ClassicGroupMember):
        return _classic_member_bytes(
            (member.member_id, member.group_instance_id, member.client_id), member.protocol_type, member.protocols
        )
    texts = (member.member_id, member.instance_id, member.client_id, member.rack_id, member.topic_regex)
    size = _member_bytes(texts, member.classic_info.protocols if member.classic_info else (), member.topic_names)
    return size if member.streams_info is NO_STREAMS_INFO else size + streams_info_bytes(member.streams_info)


def _member_bytes(texts: Iterable[str | None], protocols: Protocols = (), topics: Collection[str] = ()) -> int:
    size = sum(map(getsizeof, filter(None, texts))) + topic_names_bytes(topics)
    for name, metadata in protocols:
        size += ENTRY_BYTES + getsizeof(name) + len(metadata)
    return MEMBER_BYTES + max(size, MIN_METADATA_BYTES)


def _stored_excess_bytes(group: ClassicGroup) -> int:
    size = sum(len(member.assignment) for member in group.members.values())
    return _excess_bytes(group, size + group.released_assignment_bytes)


def _excess_bytes(group: ClassicGroup, total_bytes: int) -> int:
    """Return the part of a group's assignments that its members do not pay for."""
    return max(0, total_bytes - MIN_METADATA_BYTES * len(group.members))
