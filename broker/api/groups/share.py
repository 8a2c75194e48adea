"""Handlers for share group membership and administration (KIP-932).

- ShareGroupHeartbeat (key 76) and ShareGroupDescribe (key 77), version 1.
- DescribeShareGroupOffsets (key 90), versions 0 to 1: v1 adds the lag. An unknown group, topic or partition has the
  start offset -1.
- AlterShareGroupOffsets (key 91) and DeleteShareGroupOffsets (key 92), version 0: the group must be empty.

All return UNSUPPORTED_VERSION while the `share.version` feature is 0.

See Kafka's KafkaApis and GroupCoordinatorService.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from odradek.broker.api.groups.consumer import may_describe_topics
from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable, GroupIdNotFound, InvalidRequest
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer.requests import (
    ConsumerHeartbeatRequest,
    ConsumerHeartbeatResult,
    validate_share_heartbeat,
)
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.share.assignor import ASSIGNOR_NAME
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.coordinator.group.share.service import SharePartitionOffsets
from odradek.broker.coordinator.share.state import SharePartitionKey
from odradek.broker.metadata.features import supports_share_groups
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, then
from odradek.broker.security.acl import (
    GROUP_DELETE,
    GROUP_DESCRIBE,
    GROUP_READ,
    TOPIC_DESCRIBE,
    TOPIC_READ,
    Permission,
    ResourceType,
)
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import share_group_describe, share_group_heartbeat
from odradek.protocol.messages.alter_share_group_offsets import (
    AlterShareGroupOffsetsRequest,
    AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic,
    AlterShareGroupOffsetsResponse,
    AlterShareGroupOffsetsResponsePartition,
    AlterShareGroupOffsetsResponseTopic,
)
from odradek.protocol.messages.delete_share_group_offsets import (
    DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsRequestTopic,
    DeleteShareGroupOffsetsResponse,
    DeleteShareGroupOffsetsResponseTopic,
)
from odradek.protocol.messages.describe_share_group_offsets import (
    DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsResponseGroup,
    DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
)
from odradek.protocol.messages.share_group_describe import (
    DescribedGroup,
    Member,
    ShareGroupDescribeRequest,
    ShareGroupDescribeResponse,
)
from odradek.protocol.messages.share_group_heartbeat import ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse
from odradek.protocol.uuids import ZERO_UUID

MAX_MEMBER_ID_LENGTH = 36
MAX_DESCRIBED_PARTITIONS = 200_000
"""Once a DescribeShareGroupOffsets response has this many partitions, its remaining groups get INVALID_REQUEST."""


class ShareGroupApi:
    """Handles the share group APIs of the group coordinator."""

    def __init__(self, coordinator: GroupCoordinator, image: Callable[[], MetadataImage]) -> None:
        self._coordinator = coordinator
        self._image = image

    def _check_access(self, context: RequestContext, permission: Permission, group_id: str) -> ErrorCode:
        if not supports_share_groups(self._image()):
            return ErrorCode.UNSUPPORTED_VERSION
        if not context.is_authorized(permission, group_id):
            return ErrorCode.GROUP_AUTHORIZATION_FAILED
        return ErrorCode.NONE if group_id else ErrorCode.INVALID_GROUP_ID

    def _resolve_topic(
        self, context: RequestContext, permission: Permission, name: str
    ) -> tuple[ErrorCode, bytes, int]:
        """Return an error code, the topic id and the partition count. The last two are zero after an error."""
        if not context.is_authorized(permission, name):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED, ZERO_UUID, 0
        if (topic := self._image().topics_by_name.get(name)) is None:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ZERO_UUID, 0
        return ErrorCode.NONE, topic.topic_id, len(topic.partitions)

    def _get_group(self, group_id: str) -> ShareGroup:
        group = self._coordinator.get_group(group_id)
        if not isinstance(group, ShareGroup):
            raise GroupIdNotFound(group_id, f"Group {group_id} is not a share group.")
        return group

    # -- membership -------------------------------------------------------------------------------------------------

    def share_group_heartbeat(
        self, request: ShareGroupHeartbeatRequest, context: RequestContext
    ) -> MaybeAwaitable[ShareGroupHeartbeatResponse]:
        """Process a member's heartbeat and return its epoch and any new assignment."""
        names = request.subscribed_topic_names
        code = self._check_access(context, GROUP_READ, request.group_id)
        if code not in (ErrorCode.NONE, ErrorCode.INVALID_GROUP_ID):
            return ShareGroupHeartbeatResponse(error_code=code)
        if not 0 < len(request.member_id) <= MAX_MEMBER_ID_LENGTH:
            return ShareGroupHeartbeatResponse(error_code=ErrorCode.INVALID_REQUEST)
        if names and not may_describe_topics(names, context):
            return ShareGroupHeartbeatResponse(error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        heartbeat = ConsumerHeartbeatRequest(
            group_id=request.group_id,
            member_id=request.member_id,
            epoch=request.member_epoch,
            rack_id=request.rack_id,
            topic_names=None if names is None else frozenset(names),
            client_id=context.client_id,
            client_host=f"/{context.client_host}",
            principal=context.principal,
        )
        return catch(CoordinatorError, partial(self._heartbeat, heartbeat), _build_heartbeat_error)

    def _heartbeat(self, heartbeat: ConsumerHeartbeatRequest) -> MaybeAwaitable[ShareGroupHeartbeatResponse]:
        validate_share_heartbeat(heartbeat)
        return then(self._coordinator.share_group_heartbeat(heartbeat), _build_heartbeat_response)

    async def share_group_describe(
        self, request: ShareGroupDescribeRequest, context: RequestContext
    ) -> ShareGroupDescribeResponse:
        """Describe groups and their members, in request order."""
        descriptions = {
            group_id: self._describe_group(group_id, context, request.include_authorized_operations)
            async for group_id in sliced(dict.fromkeys(request.group_ids))
        }
        return ShareGroupDescribeResponse(groups=[descriptions[group_id] for group_id in request.group_ids])

    def _describe_group(self, group_id: str, context: RequestContext, has_operations: bool) -> DescribedGroup:
        if code := self._check_access(context, GROUP_DESCRIBE, group_id):
            return DescribedGroup(group_id=group_id, error_code=code)
        try:
            group = self._get_group(group_id)
        except CoordinatorError as exc:
            return DescribedGroup(group_id=group_id, error_code=exc.error_code, error_message=str(exc) or None)
        members, image = list(group.members.values()), self._image()
        description = DescribedGroup(
            group_id=group_id,
            group_state=group.state.value,
            group_epoch=group.epoch,
            assignment_epoch=group.assignment_epoch,
            assignor_name=ASSIGNOR_NAME,
            members=lazy_map(partial(_describe_member, image), members),
        )
        if has_operations:
            description.authorized_operations = context.authorized_operations(ResourceType.GROUP, group_id)
        topic_ids = set().union(*(member.assigned for member in members)) & image.topics_by_id.keys()
        if may_describe_topics((image.topics_by_id[topic_id].name for topic_id in topic_ids), context):
            return description
        return DescribedGroup(
            group_id=group_id,
            error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED,
            error_message="No permission to describe a topic that is assigned to the group.",
        )

    # -- offsets ----------------------------------------------------------------------------------------------------

    async def describe_share_group_offsets(
        self, request: DescribeShareGroupOffsetsRequest, context: RequestContext
    ) -> DescribeShareGroupOffsetsResponse:
        """Return the start offsets and lag of the requested partitions, or of all that a group has state for."""
        results, partition_count = [], 0
        async for group in sliced(request.groups):
            code = self._check_access(context, GROUP_DESCRIBE, group.group_id)
            topics: list[DescribeShareGroupOffsetsResponseTopic] = []
            if code in (ErrorCode.NONE, ErrorCode.INVALID_GROUP_ID):
                code = ErrorCode.NONE
                try:
                    if partition_count >= MAX_DESCRIBED_PARTITIONS:
                        raise InvalidRequest
                    topics = await self._describe_offsets(group, context)
                except CoordinatorError as exc:
                    code = exc.error_code
            partition_count += sum(len(topic.partitions) for topic in topics)
            results.append(
                DescribeShareGroupOffsetsResponseGroup(group_id=group.group_id, topics=topics, error_code=code)
            )
        return DescribeShareGroupOffsetsResponse(groups=results)

    def _list_initialized(self, group_id: str, context: RequestContext) -> list[tuple[str, Sequence[int]]]:
        try:
            initialized = self._get_group(group_id).state_partitions.initialized
        except GroupIdNotFound:
            return []
        topics = self._image().topics_by_id
        return [
            (topics[topic_id].name, sorted(indexes))
            for topic_id, indexes in initialized.items()
            if topic_id in topics and context.is_authorized(TOPIC_DESCRIBE, topics[topic_id].name, audit=False)
        ]

    async def _describe_offsets(
        self, group: DescribeShareGroupOffsetsRequestGroup, context: RequestContext
    ) -> list[DescribeShareGroupOffsetsResponseTopic]:
        group_id = group.group_id
        wanted = (
            self._list_initialized(group_id, context)
            if group.topics is None
            else ((topic.topic_name, topic.partitions) for topic in group.topics)
        )
        resolved = [
            (name, indexes, *self._resolve_topic(context, TOPIC_DESCRIBE, name))
            async for name, indexes in sliced(wanted)
        ]
        keys = {
            SharePartitionKey(group_id, topic_id, index)
            async for _, indexes, _, topic_id, count in sliced(resolved)
            for index in indexes
            if 0 <= index < count
        }
        offsets = await self._coordinator.share_groups.read_offsets(keys)

        def describe(code: ErrorCode, topic_id: bytes, index: int) -> DescribeShareGroupOffsetsResponsePartition:
            entry = offsets.get(SharePartitionKey(group_id, topic_id, index)) or SharePartitionOffsets()
            code = code if code is ErrorCode.TOPIC_AUTHORIZATION_FAILED else entry.error_code
            return DescribeShareGroupOffsetsResponsePartition(
                partition_index=index,
                start_offset=entry.start_offset,
                leader_epoch=entry.leader_epoch,
                lag=entry.lag,
                error_code=code,
                error_message=_message(code),
            )

        return [
            DescribeShareGroupOffsetsResponseTopic(
                topic_name=name, topic_id=topic_id, partitions=lazy_map(partial(describe, code, topic_id), indexes)
            )
            async for name, indexes, code, topic_id, _ in sliced(resolved)
        ]

    async def alter_share_group_offsets(
        self, request: AlterShareGroupOffsetsRequest, context: RequestContext
    ) -> AlterShareGroupOffsetsResponse:
        """Set the start offsets of an empty group, creating the group if necessary."""
        group_id = request.group_id
        if code := self._check_access(context, GROUP_READ, group_id):
            return AlterShareGroupOffsetsResponse(error_code=code, error_message=code.text)
        context.continues_after_disconnect = True
        resolved, start_offsets = {}, {}
        async for topic in sliced(request.topics):
            if topic.topic_name not in resolved:
                resolved[topic.topic_name] = self._resolve_topic(context, TOPIC_READ, topic.topic_name)
            _, topic_id, count = resolved[topic.topic_name]
            for partition in topic.partitions:
                if 0 <= partition.partition_index < count:
                    start_offsets[SharePartitionKey(group_id, topic_id, partition.partition_index)] = (
                        partition.start_offset
                    )
        try:
            if not await self._coordinator.ensure_topic():
                raise CoordinatorNotAvailable
            failures = await self._coordinator.share_groups.alter_offsets(group_id, start_offsets, context.principal)
        except CoordinatorError as exc:
            code = exc.error_code
            return AlterShareGroupOffsetsResponse(error_code=code, error_message=str(exc) or code.text)

        def partition_result(
            code: ErrorCode, topic_id: bytes, partition: AlterShareGroupOffsetsRequestPartition
        ) -> AlterShareGroupOffsetsResponsePartition:
            key = SharePartitionKey(group_id, topic_id, partition.partition_index)
            if key not in start_offsets:
                code = code or ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            elif key in failures:
                code = failures[key].error_code
            return AlterShareGroupOffsetsResponsePartition(
                partition_index=key.partition, error_code=code, error_message=_message(code)
            )

        def topic_result(topic: AlterShareGroupOffsetsRequestTopic) -> AlterShareGroupOffsetsResponseTopic:
            code, topic_id, _ = resolved[topic.topic_name]
            partitions = [partition_result(code, topic_id, partition) for partition in topic.partitions]
            return AlterShareGroupOffsetsResponseTopic(
                topic_name=topic.topic_name, topic_id=topic_id, partitions=partitions
            )

        return AlterShareGroupOffsetsResponse(responses=[topic_result(topic) for topic in request.topics])

    async def delete_share_group_offsets(
        self, request: DeleteShareGroupOffsetsRequest, context: RequestContext
    ) -> DeleteShareGroupOffsetsResponse:
        """Delete an empty group's state for some topics."""
        if code := self._check_access(context, GROUP_DELETE, request.group_id):
            return DeleteShareGroupOffsetsResponse(error_code=code, error_message=code.text)
        context.continues_after_disconnect = True
        resolved = {
            topic.topic_name: self._resolve_topic(context, TOPIC_READ, topic.topic_name)
            async for topic in sliced(request.topics)
        }
        topic_ids = {topic_id for code, topic_id, _ in resolved.values() if not code}
        try:
            outcomes = await self._coordinator.share_groups.delete_offsets(
                request.group_id, topic_ids, context.principal
            )
        except CoordinatorError as exc:
            code = exc.error_code
            return DeleteShareGroupOffsetsResponse(error_code=code, error_message=str(exc) or code.text)

        def result(topic: DeleteShareGroupOffsetsRequestTopic) -> DeleteShareGroupOffsetsResponseTopic:
            code, topic_id, _ = resolved[topic.topic_name]
            message = _message(code)
            if not code and topic_id not in outcomes:
                code, topic_id = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ZERO_UUID
                message = "There is no offset information to delete."
            elif failure := outcomes.get(topic_id):
                code, message = failure.error_code, failure.message
            return DeleteShareGroupOffsetsResponseTopic(
                topic_name=topic.topic_name, topic_id=topic_id, error_code=code, error_message=message
            )

        return DeleteShareGroupOffsetsResponse(responses=[result(topic) for topic in request.topics])


def _build_heartbeat_response(result: ConsumerHeartbeatResult) -> ShareGroupHeartbeatResponse:
    response = ShareGroupHeartbeatResponse(
        member_id=result.member_id, member_epoch=result.epoch, heartbeat_interval_ms=result.heartbeat_interval_ms
    )
    if result.assignment is not None:
        response.assignment = share_group_heartbeat.Assignment(
            topic_partitions=[
                share_group_heartbeat.TopicPartitions(topic_id=topic_id, partitions=sorted(partitions))
                for topic_id, partitions in sorted(result.assignment.items())
            ]
        )
    return response


def _build_heartbeat_error(error: CoordinatorError) -> ShareGroupHeartbeatResponse:
    code = error.error_code
    return ShareGroupHeartbeatResponse(error_code=code, error_message=str(error) or code.text)


def _message(code: ErrorCode) -> str | None:
    return code.text if code else None


def _describe_member(image: MetadataImage, member: ConsumerGroupMember) -> Member:
    topics = image.topics_by_id
    assigned = [
        share_group_describe.TopicPartitions(topic_id=topic_id, topic_name=topics[topic_id].name, partitions=list(each))
        for topic_id, each in sorted(member.assigned.items())
        if topic_id in topics
    ]
    return Member(
        member_id=member.member_id,
        rack_id=member.rack_id,
        member_epoch=member.epoch,
        client_id=member.client_id,
        client_host=member.client_host,
        subscribed_topic_names=sorted(member.topic_names),
        assignment=share_group_describe.Assignment(topic_partitions=assigned),
    )
