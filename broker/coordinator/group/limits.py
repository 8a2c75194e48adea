"""Memory estimates and admission checks for groups, members and committed offsets.

Only requests are checked. Replay is not, so a limit never drops existing state.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sized
from sys import getsizeof

from odradek.broker.coordinator.errors import acquire_or_reject
from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember
from odradek.broker.coordinator.group.classic.requests import JoinRequest, Protocols, SyncRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer.requests import JOIN_GROUP_MEMBER_EPOCH, ConsumerHeartbeatRequest
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.errors import ErrorCode

AnyGroup = ClassicGroup | ConsumerGroup

GROUP_BYTES = 1_200
MEMBER_BYTES = 600
ENTRY_BYTES = 100
"""One subscribed topic, protocol or assigned partition, excluding its name."""
MIN_METADATA_BYTES = 1_024
"""Every subscription and assignment counts as at least this size, so that groups can rebalance at the limit."""


def admit_group(limits: ResourceLimits, group_id: str) -> None:
    """Account for a new group, or raise ApiError."""
    acquire_or_reject(limits.groups, group_bytes(group_id), ErrorCode.POLICY_VIOLATION)


def admit_join(limits: ResourceLimits, group: AnyGroup | None, request: JoinRequest) -> None:
    """Account for the growth that a JoinGroup request may cause, or raise ApiError."""
    member = _find_member(group, request.member_id, request.group_instance_id)
    previous_size = 0
    if member is not None:
        previous_size = _stored_member_bytes(member)
    elif isinstance(group, ClassicGroup) and request.member_id in group.pending_members:
        previous_size = _member_bytes((request.member_id,))
    elif request.member_id and not isinstance(group, ConsumerGroup):
        return  # an unknown member id is rejected
    elif group is None:
        admit_group(limits, request.group_id)
    member_id = request.member_id or request.group_instance_id or request.client_id
    texts = (member_id, request.group_instance_id, request.client_id, request.protocol_type)
    _admit_member(limits, _member_bytes(texts, request.protocols), previous_size)


def admit_sync(limits: ResourceLimits, group: ClassicGroup, request: SyncRequest) -> None:
    """Account for the assignments in the leader's SyncGroup request, or raise ApiError."""
    growth = sum(
        _assignment_bytes(request.assignments.get(member_id, b"")) - _assignment_bytes(member.assignment)
        for member_id, member in group.members.items()
    )
    acquire_or_reject(limits.members, growth, ErrorCode.COORDINATOR_NOT_AVAILABLE)


def admit_heartbeat(limits: ResourceLimits, group: AnyGroup | None, request: ConsumerHeartbeatRequest) -> None:
    """Account for the growth that a ConsumerGroupHeartbeat request may cause, or raise ApiError."""
    member = _find_member(group, request.member_id, request.instance_id)
    names, regex, rack_id = request.topic_names, request.topic_regex, request.rack_id
    if request.epoch != JOIN_GROUP_MEMBER_EPOCH:
        if request.epoch < 0 or not isinstance(member, ConsumerGroupMember):
            return  # leaving or unknown
        if not (names or regex or rack_id) and request.client_id == member.client_id:
            return
    if group is None:
        admit_group(limits, request.group_id)
    if isinstance(member, ConsumerGroupMember):  # omitted fields are unchanged
        names, regex, rack_id = names or member.topic_names, regex or member.topic_regex, rack_id or member.rack_id
    size = _member_bytes((request.member_id, request.instance_id, request.client_id, rack_id, regex), (), names or ())
    _admit_member(limits, size, 0 if member is None else _stored_member_bytes(member))


def group_bytes(group_id: str) -> int:
    """Estimate the memory of a group without members and offsets."""
    return GROUP_BYTES + getsizeof(group_id)


def measure_members(group: AnyGroup) -> Iterator[int]:
    """Yield parts of the estimated memory of a group's members. The group may change between two parts."""
    if isinstance(group, ClassicGroup):
        if group.protocol_type is not None:
            yield getsizeof(group.protocol_type) + ENTRY_BYTES * len(group.subscribed_topics or ())
        for member_id in list(group.pending_members):
            yield _member_bytes((member_id,))
        for classic_member in list(group.members.values()):
            yield _stored_member_bytes(classic_member) + _assignment_bytes(classic_member.assignment)
    else:
        yield ENTRY_BYTES * sum(len(resolved.topics) for resolved in group.resolved_regexes.values())
        for member in list(group.members.values()):
            assignments = (member.assigned, member.pending_revocation, group.target_assignment(member))
            yield _stored_member_bytes(member) + sum(map(_partitions_bytes, assignments))


def _find_member(
    group: AnyGroup | None, member_id: str, instance_id: str | None
) -> ClassicGroupMember | ConsumerGroupMember | None:
    if group is None:
        return None
    return group.members.get(member_id if instance_id is None else group.static_members.get(instance_id, member_id))


def _admit_member(limits: ResourceLimits, size: int, previous_size: int) -> None:
    # Clients treat GROUP_MAX_SIZE_REACHED as fatal, so a running consumer gets a retriable error instead.
    code = ErrorCode.COORDINATOR_NOT_AVAILABLE if previous_size else ErrorCode.GROUP_MAX_SIZE_REACHED
    acquire_or_reject(limits.members, size - previous_size, code)


def _stored_member_bytes(member: ClassicGroupMember | ConsumerGroupMember) -> int:
    if isinstance(member, ClassicGroupMember):
        return _member_bytes(
            (member.member_id, member.group_instance_id, member.client_id, member.protocol_type), member.protocols
        )
    texts = (member.member_id, member.instance_id, member.client_id, member.rack_id, member.topic_regex)
    return _member_bytes(texts, member.classic_info.protocols if member.classic_info else (), member.topic_names)


def _member_bytes(texts: Iterable[str | None], protocols: Protocols = (), topics: Collection[str] = ()) -> int:
    size = sum(map(getsizeof, filter(None, texts))) + sum(map(str.__sizeof__, topics)) + ENTRY_BYTES * len(topics)
    size += sum(ENTRY_BYTES + getsizeof(name) + len(metadata) for name, metadata in protocols)
    return MEMBER_BYTES + max(size, MIN_METADATA_BYTES)


def _assignment_bytes(assignment: bytes) -> int:
    return max(len(assignment), MIN_METADATA_BYTES)


def _partitions_bytes(assignment: Mapping[bytes, Sized]) -> int:
    return ENTRY_BYTES * (3 * len(assignment) + sum(map(len, assignment.values())))
