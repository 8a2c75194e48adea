"""Handlers for the classic group membership protocol.

- JoinGroup (key 11), versions 0 to 9: v1 adds the rebalance timeout, v4 MEMBER_ID_REQUIRED, v5 static members, v7 a
  nullable protocol, v8 a reason and v9 skip_assignment.
- SyncGroup (key 14), versions 0 to 5: v3 adds static members. v5 requires and validates the protocol type and name.
- Heartbeat (key 12), versions 0 to 4: v3 adds static members.
- LeaveGroup (key 13), versions 0 to 5: v3 adds batching with per-member errors, and v5 a reason.

JoinGroup creates the offsets topic if it is missing, whereas Kafka returns NOT_COORDINATOR. If the connection closes
while a JoinGroup or SyncGroup is pending, the member remains until its session expires.

See KIP-345, KIP-394, KIP-559, KIP-800, KIP-814 and Kafka's KafkaApis and GroupCoordinatorService.
"""

from __future__ import annotations

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.group.classic.requests import (
    JoinRequest,
    JoinResult,
    LeavingMember,
    Protocols,
    SyncRequest,
)
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, then
from odradek.broker.security.acl import GROUP_READ, TOPIC_DESCRIBE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.heartbeat import HeartbeatRequest, HeartbeatResponse
from odradek.protocol.messages.join_group import JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember
from odradek.protocol.messages.leave_group import LeaveGroupRequest, LeaveGroupResponse, MemberResponse
from odradek.protocol.messages.sync_group import SyncGroupRequest, SyncGroupResponse

FIRST_JOIN_VERSION_WITH_REBALANCE_TIMEOUT = 1
FIRST_JOIN_VERSION_WITH_MEMBER_ID_REQUIRED = 4
FIRST_JOIN_VERSION_WITH_NULL_PROTOCOL = 7
FIRST_JOIN_VERSION_WITH_SKIP_ASSIGNMENT = 9
FIRST_SYNC_VERSION_WITH_PROTOCOL = 5
FIRST_BATCHED_LEAVE_VERSION = 3

MAX_PROTOCOLS = 1000
"""Every rebalance scans each member's protocols. Real clients offer a few."""


class ClassicGroupApi:
    """Handles JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

    def __init__(self, coordinator: GroupCoordinator) -> None:
        self._coordinator = coordinator

    async def join_group(self, request: JoinGroupRequest, context: RequestContext) -> JoinGroupResponse:
        """Add a member to its group's next generation."""
        if not context.is_authorized(GROUP_READ, request.group_id):
            return _build_join_response(JoinResult(ErrorCode.GROUP_AUTHORIZATION_FAILED, ""), context.api_version)
        if len(request.protocols) > MAX_PROTOCOLS:
            return _build_join_response(
                JoinResult(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, request.member_id), context.api_version
            )
        join_request = _to_join_request(request, context)
        request.protocols = []  # no limit covers the duplicates while the request waits
        try:
            result = await self._coordinator.join(join_request)
        except CoordinatorError as exc:
            result = JoinResult(exc.error_code, request.member_id)
        return _build_join_response(result, context.api_version)

    async def sync_group(self, request: SyncGroupRequest, context: RequestContext) -> SyncGroupResponse:
        """Return a member's assignment."""
        if context.api_version >= FIRST_SYNC_VERSION_WITH_PROTOCOL and None in (
            request.protocol_type,
            request.protocol_name,
        ):
            return SyncGroupResponse(error_code=ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if not context.is_authorized(GROUP_READ, request.group_id):
            return SyncGroupResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        sync_request = SyncRequest(
            group_id=request.group_id,
            generation_id=request.generation_id,
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            protocol_type=request.protocol_type,
            protocol_name=request.protocol_name,
            assignments={entry.member_id: entry.assignment for entry in request.assignments},
            principal=context.principal,
        )
        request.assignments = []  # no limit covers them while the request waits
        try:
            result = await self._coordinator.sync(sync_request)
        except CoordinatorError as exc:
            return SyncGroupResponse(error_code=exc.error_code)
        return SyncGroupResponse(
            error_code=result.error,
            protocol_type=result.protocol_type,
            protocol_name=result.protocol_name,
            assignment=result.assignment,
        )

    def heartbeat(self, request: HeartbeatRequest, context: RequestContext) -> MaybeAwaitable[HeartbeatResponse]:
        """Renew a member's session."""
        if not context.is_authorized(GROUP_READ, request.group_id):
            return HeartbeatResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        result: MaybeAwaitable[ErrorCode] = catch(
            CoordinatorError,
            lambda: self._coordinator.heartbeat(
                request.group_id, request.member_id, request.group_instance_id, request.generation_id, context.principal
            ),
            lambda error: error.error_code,
        )
        return then(result, lambda code: HeartbeatResponse(error_code=code))

    async def leave_group(self, request: LeaveGroupRequest, context: RequestContext) -> LeaveGroupResponse:
        """Remove one or more members from a group."""
        if not context.is_authorized(GROUP_READ, request.group_id):
            return LeaveGroupResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        is_batched = context.api_version >= FIRST_BATCHED_LEAVE_VERSION
        if is_batched:
            leaving_members = [LeavingMember(m.member_id, m.group_instance_id, m.reason) for m in request.members]
        else:
            leaving_members = [LeavingMember(request.member_id)]
        context.continues_after_disconnect = True
        try:
            results = await self._coordinator.leave(request.group_id, leaving_members, context.principal)
        except CoordinatorError as exc:
            return LeaveGroupResponse(error_code=exc.error_code)
        if not is_batched:
            return LeaveGroupResponse(error_code=results[0].error)
        return LeaveGroupResponse(
            members=[MemberResponse(result.member_id, result.group_instance_id, result.error) for result in results]
        )


def _to_join_request(request: JoinGroupRequest, context: RequestContext) -> JoinRequest:
    version = context.api_version
    has_rebalance_timeout = version >= FIRST_JOIN_VERSION_WITH_REBALANCE_TIMEOUT
    return JoinRequest(
        group_id=request.group_id,
        member_id=request.member_id,
        group_instance_id=request.group_instance_id,
        client_id=context.client_id,
        client_host=f"/{context.client_host}",
        principal=context.principal,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms if has_rebalance_timeout else request.session_timeout_ms,
        protocol_type=request.protocol_type,
        protocols=_deduplicate_protocols(request),
        reason=request.reason or "",
        requires_known_member_id=version >= FIRST_JOIN_VERSION_WITH_MEMBER_ID_REQUIRED,
        supports_skipping_assignment=version >= FIRST_JOIN_VERSION_WITH_SKIP_ASSIGNMENT,
        may_describe_topic=context.get_filter(TOPIC_DESCRIBE),
    )


def _deduplicate_protocols(request: JoinGroupRequest) -> Protocols:
    """Return the protocols in the member's preference order, without duplicate names."""
    return tuple({protocol.name: protocol.metadata for protocol in reversed(request.protocols)}.items())[::-1]


def _build_join_response(result: JoinResult, version: int) -> JoinGroupResponse:
    protocol_name = result.protocol_name
    if protocol_name is None and version < FIRST_JOIN_VERSION_WITH_NULL_PROTOCOL:
        protocol_name = ""
    return JoinGroupResponse(
        error_code=result.error,
        generation_id=result.generation_id,
        protocol_type=result.protocol_type,
        protocol_name=protocol_name,
        leader=result.leader,
        skip_assignment=result.skip_assignment,
        member_id=result.member_id,
        members=[
            JoinGroupResponseMember(
                member_id=member.member_id, group_instance_id=member.group_instance_id, metadata=member.metadata
            )
            for member in result.members
        ],
    )
