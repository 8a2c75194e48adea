"""Handlers for group administration.

- ListGroups (key 16), versions 0 to 5: v4 adds a state filter and v5 a type filter. Both are case-insensitive.
- DescribeGroups (key 15), versions 0 to 6: v3 adds authorized operations and v4 static members. An unknown or
  non-classic group is an error in v6 and is reported as Dead in earlier versions. Member metadata is returned only
  while the group is stable, but the last assignment is always returned.
- DeleteGroups (key 42), versions 0 to 3: a repeated group id is listed once in the response. Deleting a group also
  deletes its offsets. v3 adds an error message, which Kafka needs for the failures of its topology description plugin.
  Here it is always null.

See KIP-518, KIP-848, KIP-1043 and Kafka's KafkaApis, GroupMetadataManager.describeGroups and listGroups.
"""

from __future__ import annotations

from odradek.broker.coordinator.errors import CoordinatorError, GroupIdNotFound
from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import CLUSTER_DESCRIBE, GROUP_DELETE, GROUP_DESCRIBE, ResourceType
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_groups import DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse
from odradek.protocol.messages.describe_groups import (
    DescribedGroup,
    DescribedGroupMember,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
)
from odradek.protocol.messages.list_groups import ListedGroup, ListGroupsRequest, ListGroupsResponse

FIRST_DESCRIBE_VERSION_WITH_GROUP_ID_NOT_FOUND = 6


class GroupAdminApi:
    """Handles ListGroups, DescribeGroups and DeleteGroups."""

    def __init__(self, coordinator: GroupCoordinator) -> None:
        self._coordinator = coordinator

    async def list_groups(self, request: ListGroupsRequest, context: RequestContext) -> ListGroupsResponse:
        """List every group that passes the filters and that the client may describe."""
        may_list_all = context.is_authorized(CLUSTER_DESCRIBE, audit=False)
        states = {state.strip().lower() for state in request.states_filter}
        types = {name.strip().lower() for name in request.types_filter}
        try:
            listed_groups = [
                ListedGroup(
                    group_id=group.group_id,
                    protocol_type=group.protocol_type or "",
                    group_state=group.state.value,
                    group_type=group.group_type,
                )
                async for group in sliced(self._coordinator.groups())
                if (not states or group.state.value.lower() in states)
                and (not types or group.group_type in types)
                and (may_list_all or context.is_authorized(GROUP_DESCRIBE, group.group_id, audit=False))
            ]
        except CoordinatorError as exc:
            return ListGroupsResponse(error_code=exc.error_code)
        return ListGroupsResponse(groups=listed_groups)

    def describe_groups(self, request: DescribeGroupsRequest, context: RequestContext) -> DescribeGroupsResponse:
        """Describe groups and their members, in request order."""

        def describe(group_id: str) -> DescribedGroup:
            if not context.is_authorized(GROUP_DESCRIBE, group_id):
                return DescribedGroup(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED, group_id=group_id)
            description = self._describe(group_id, context.api_version)
            if request.include_authorized_operations and description.error_code == ErrorCode.NONE:
                description.authorized_operations = context.authorized_operations(ResourceType.GROUP, group_id)
            return description

        return DescribeGroupsResponse(groups=lazy_map(describe, request.groups))

    def _describe(self, group_id: str, version: int) -> DescribedGroup:
        try:
            group = self._coordinator.get_group(group_id)
            if not isinstance(group, ClassicGroup):
                raise GroupIdNotFound(group_id, f"Group {group_id} is not a classic group.")
        except GroupIdNotFound as not_found:
            is_error = version >= FIRST_DESCRIBE_VERSION_WITH_GROUP_ID_NOT_FOUND
            return DescribedGroup(
                error_code=not_found.error_code if is_error else ErrorCode.NONE,
                error_message=str(not_found) if is_error else None,
                group_id=group_id,
                group_state=ClassicGroupState.DEAD.value,
            )
        except CoordinatorError as exc:
            code = exc.error_code
            return DescribedGroup(error_code=code, error_message=str(exc) or code.text, group_id=group_id)
        return _describe_classic_group(group)

    async def delete_groups(self, request: DeleteGroupsRequest, context: RequestContext) -> DeleteGroupsResponse:
        """Delete groups that have no members."""
        context.continues_after_disconnect = True
        names = request.groups_names
        denied: dict[str, ErrorCode] = {}
        if context.authorizer is not None:
            code = ErrorCode.GROUP_AUTHORIZATION_FAILED
            denied = {name: code async for name in sliced(names) if not context.is_authorized(GROUP_DELETE, name)}
        codes = await self._coordinator.delete_groups([name for name in names if name not in denied], context.principal)
        codes.update(denied)
        return DeleteGroupsResponse(
            results=[DeletableGroupResult(group_id=group_id, error_code=code) for group_id, code in codes.items()]
        )


def _describe_classic_group(group: ClassicGroup) -> DescribedGroup:
    protocol_name = group.protocol_name if group.state is ClassicGroupState.STABLE else None
    return DescribedGroup(
        group_id=group.group_id,
        group_state=group.state.value,
        protocol_type=group.protocol_type or "",
        protocol_data=protocol_name or "",
        members=[_describe_member(member, protocol_name) for member in group.members.values()],
    )


def _describe_member(member: ClassicGroupMember, protocol_name: str | None) -> DescribedGroupMember:
    return DescribedGroupMember(
        member_id=member.member_id,
        group_instance_id=member.group_instance_id,
        client_id=member.client_id,
        client_host=member.client_host,
        member_metadata=b"" if protocol_name is None else member.metadata(protocol_name),
        member_assignment=member.assignment,
    )
