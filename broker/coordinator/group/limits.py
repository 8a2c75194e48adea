"""Memory estimates and admission checks for groups and their members.

A group is held by the tenant that created it, a member by the tenant that last changed it, and the assignments of a
classic group by the leader that sent them. Tenants that share a group therefore each pay for their own part.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from sys import getsizeof

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.classic.limits import measure_subscribed_topics
from odradek.broker.coordinator.group.classic.requests import JoinRequest, Protocols, SyncRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import assignment_bytes, reserved_bytes, target_bytes
from odradek.broker.coordinator.group.consumer.member import NO_STREAMS_INFO, ConsumerGroupMember, StreamsMemberInfo
from odradek.broker.coordinator.group.consumer.requests import JOIN_GROUP_MEMBER_EPOCH, ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES, MIN_METADATA_BYTES, topic_names_bytes
from odradek.broker.coordinator.runtime.admission import Admission
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.usage import Usage
from odradek.protocol.errors import ErrorCode
from odradek.storage.limits import UNKNOWN_TENANT

AnyGroup = ClassicGroup | ConsumerGroup

GROUP_BYTES = 1_200
MEMBER_BYTES = 600


def admit_group(admission: Admission, group_id: str) -> None:
    """Charge for a new group, or raise CoordinatorError."""
    admission.acquire(admission.limits.groups, _group_bytes(group_id))


def admit_join(admission: Admission, group: ClassicGroup | None, request: JoinRequest) -> JoinRequest:
    """Charge for a JoinGroup request, or raise CoordinatorError. Return it with the member's holder as its tenant."""
    member = _find_member(group, request.member_id, request.group_instance_id)
    member_id = request.member_id or request.group_instance_id or request.client_id
    instance_id, client_id = request.group_instance_id, request.client_id
    if request.member_id and isinstance(member, ClassicGroupMember):  # a member that rejoins keeps these
        instance_id, client_id = member.group_instance_id, member.client_id
    size = _member_bytes((member_id, instance_id, client_id, request.protocol_type), request.protocols)
    holder, previous_size = request.tenant, 0
    if member is not None:
        holder, previous_size = member.tenant, _stored_member_bytes(member)
    elif group is not None and request.member_id in group.pending_members:
        holder, previous_size = group.pending_members[request.member_id].tenant, _member_bytes((request.member_id,))
    elif request.member_id:
        return request  # an unknown member id is rejected
    elif group is None:
        admit_group(admission, request.group_id)
    only_gets_id = not request.member_id and request.group_instance_id is None and request.requires_known_member_id
    if only_gets_id and size <= admission.limits.members.available(request.tenant):
        size = _member_bytes((member_id,))
    return request._replace(tenant=_admit_member(admission, size, holder, previous_size))


def admit_member(admission: Admission, group: ConsumerGroup, member: ConsumerGroupMember) -> str:
    """Charge for the new state of a member and return its holder, or raise CoordinatorError."""
    old = _find_member(group, member.member_id, member.instance_id)
    holder, previous_size = (admission.tenant, 0) if old is None else (old.tenant, _stored_member_bytes(old))
    return _admit_member(admission, _stored_member_bytes(member), holder, previous_size)


def admit_sync(admission: Admission, group: ClassicGroup, request: SyncRequest) -> SyncRequest:
    """Charge for the assignments in a SyncGroup request, or raise CoordinatorError. Return it with their holder."""
    if group.leader_id != request.member_id or group.state is not ClassicGroupState.COMPLETING_REBALANCE:
        return request
    holder = admission.replace(
        admission.limits.members,
        _excess_bytes(group, sum(len(request.assignments.get(member_id, b"")) for member_id in group.members)),
        holder=group.assignment_tenant,
        previous_size=_stored_excess_bytes(group),
        code=ErrorCode.COORDINATOR_NOT_AVAILABLE,
    )
    return request._replace(tenant=holder)


def admit_heartbeat(
    admission: Admission, group: AnyGroup | None, request: ConsumerHeartbeatRequest
) -> ConsumerHeartbeatRequest:
    """Charge for a heartbeat, or raise CoordinatorError. Return it with the member's holder as its tenant."""
    member = _find_member(group, request.member_id, request.instance_id)
    names, regex, rack_id, instance_id = request.topic_names, request.topic_regex, request.rack_id, request.instance_id
    if request.epoch != JOIN_GROUP_MEMBER_EPOCH:
        if request.epoch < 0 or not isinstance(member, ConsumerGroupMember):
            return request  # leaving or unknown
        if (
            not (names or regex or rack_id)
            and request.client_id == member.client_id
            and request.tenant == member.tenant
        ):
            return request
    if group is None:
        admit_group(admission, request.group_id)
    if isinstance(member, ConsumerGroupMember):  # omitted fields are unchanged
        names, regex, rack_id = names or member.topic_names, regex or member.topic_regex, rack_id or member.rack_id
        instance_id = instance_id or member.instance_id
    size = _member_bytes((request.member_id, instance_id, request.client_id, rack_id, regex), (), names or ())
    holder, previous_size = (request.tenant, 0) if member is None else (member.tenant, _stored_member_bytes(member))
    return request._replace(tenant=_admit_member(admission, size, holder, previous_size))


def measure_group(limits: ResourceLimits, group: AnyGroup) -> Iterator[Usage]:
    """Yield parts of the estimated memory of a group and its members. The group may change between two parts."""
    yield limits.groups, _group_bytes(group.group_id), group.tenant
    limit = limits.members
    if isinstance(group, ClassicGroup):
        if group.protocol_type is not None:
            yield limit, getsizeof(group.protocol_type), group.protocol_tenant
            yield limit, *measure_subscribed_topics(group)
        for member_id, pending in list(group.pending_members.items()):
            yield limit, _member_bytes((member_id,)), pending.tenant
        for classic_member in list(group.members.values()):
            yield limit, _stored_member_bytes(classic_member) + MIN_METADATA_BYTES, classic_member.tenant
        if group.members:
            yield limit, _stored_excess_bytes(group), group.assignment_tenant
    elif group.members:
        yield limit, max(0, reserved_bytes(group) - target_bytes(group)), group.assignment_tenant
        regexes = dict(group.resolved_regexes)  # each is held by its first subscriber
        for member in list(group.members.values()):
            size = _stored_member_bytes(member) + assignment_bytes(member.pending_revocation) // 2
            size += max(assignment_bytes(member.assigned), assignment_bytes(group.target_assignment(member)))
            if resolved := regexes.pop(member.topic_regex or "", None):
                size += ENTRY_BYTES * len(resolved.topics)
            yield limit, size, member.tenant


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


def _group_bytes(group_id: str) -> int:
    return GROUP_BYTES + getsizeof(group_id)


def _find_member(
    group: AnyGroup | None, member_id: str, instance_id: str | None
) -> ClassicGroupMember | ConsumerGroupMember | None:
    if group is None:
        return None
    return group.members.get(member_id if instance_id is None else group.static_members.get(instance_id, member_id))


def _admit_member(admission: Admission, size: int, holder: str, previous_size: int) -> str:
    # Clients treat GROUP_MAX_SIZE_REACHED as fatal, so a running consumer gets a retriable error instead.
    code = ErrorCode.COORDINATOR_NOT_AVAILABLE if previous_size else ErrorCode.GROUP_MAX_SIZE_REACHED
    limit = admission.limits.members
    holder = admission.replace(limit, size, holder=holder, previous_size=previous_size, code=code)
    if holder in (admission.tenant, UNKNOWN_TENANT):
        return holder
    admission.acquire(limit, size, code)  # another tenant must not pay for the assignment that this request causes
    return admission.tenant


def _stored_member_bytes(member: ClassicGroupMember | ConsumerGroupMember) -> int:
    if isinstance(member, ClassicGroupMember):
        return _member_bytes(
            (member.member_id, member.group_instance_id, member.client_id, member.protocol_type), member.protocols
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
