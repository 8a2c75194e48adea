"""Handlers for the consumer group protocol (KIP-848).

- ConsumerGroupHeartbeat (key 68), versions 0 to 1: in v0 the coordinator generates the member id. In v1 the member
  supplies it and may subscribe by regular expression.
- ConsumerGroupDescribe (key 69), versions 0 to 1: v1 adds the member type.

Both APIs return UNSUPPORTED_VERSION while the `group.version` feature is 0. ConsumerGroupHeartbeat also returns it if
`group.coordinator.rebalance.protocols` does not include `consumer`. Unlike in Kafka, a joining member creates the
offsets topic if it is missing.

A member needs DESCRIBE on every topic that it names, and a regular expression matches only such topics. Describing a
group fails if a topic in its assignments is one that the client may not describe.

See Kafka's KafkaApis and GroupCoordinatorService.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from odradek.broker.coordinator.errors import CoordinatorError, GroupIdNotFound
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import (
    EMPTY_ASSIGNMENT,
    ConsumerGroupMember,
    MemberAssignment,
    merge_assignments,
)
from odradek.broker.coordinator.group.consumer.requests import (
    ConsumerHeartbeatRequest,
    ConsumerHeartbeatResult,
    validate_heartbeat,
)
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.metadata.features import GROUP_VERSION
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, then
from odradek.broker.security.acl import GROUP_DESCRIBE, GROUP_READ, TOPIC_DESCRIBE, ResourceType
from odradek.config.views import GroupCoordinatorConfig
from odradek.protocol.codec.lazy import lazy_collection
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.consumer_group_describe import (
    Assignment,
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    DescribedGroup,
    Member,
    TopicPartitions,
)
from odradek.protocol.messages.consumer_group_heartbeat import Assignment as HeartbeatAssignment
from odradek.protocol.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    RequestTopicPartitions,
    ResponseTopicPartitions,
)

FIRST_VERSION_WITH_CLIENT_GENERATED_MEMBER_ID: Final = 1

CLASSIC_MEMBER_TYPE, CONSUMER_MEMBER_TYPE = 0, 1

_UNSET_TIMEOUT_MS: Final = -1


class ConsumerGroupApi:
    """Handles ConsumerGroupHeartbeat and ConsumerGroupDescribe."""

    def __init__(
        self, coordinator: GroupCoordinator, config: GroupCoordinatorConfig, image: Callable[[], MetadataImage]
    ) -> None:
        self._coordinator = coordinator
        self._assignor_names = config.consumer.assignors
        self._is_protocol_enabled = "consumer" in config.rebalance_protocols
        self._image = image

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def consumer_group_heartbeat(
        self, request: ConsumerGroupHeartbeatRequest, context: RequestContext
    ) -> MaybeAwaitable[ConsumerGroupHeartbeatResponse]:
        """Process a member's heartbeat and return its epoch and any new assignment."""
        if not self._is_protocol_enabled or not self._is_group_version_enabled():
            return ConsumerGroupHeartbeatResponse(error_code=ErrorCode.UNSUPPORTED_VERSION)
        if not context.is_authorized(GROUP_READ, request.group_id):
            return ConsumerGroupHeartbeatResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        if request.subscribed_topic_names and not may_describe_topics(request.subscribed_topic_names, context):
            return ConsumerGroupHeartbeatResponse(error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        return catch(CoordinatorError, lambda: self._heartbeat(request, context), _build_heartbeat_error)

    def _heartbeat(
        self, request: ConsumerGroupHeartbeatRequest, context: RequestContext
    ) -> MaybeAwaitable[ConsumerGroupHeartbeatResponse]:
        heartbeat = _to_heartbeat_request(request, context)
        requires_member_id = context.api_version >= FIRST_VERSION_WITH_CLIENT_GENERATED_MEMBER_ID
        validate_heartbeat(heartbeat, self._assignor_names, requires_member_id=requires_member_id)
        return then(self._coordinator.consumer_group_heartbeat(heartbeat), _build_heartbeat_response)

    def _is_group_version_enabled(self) -> bool:
        return self._image().features.get(GROUP_VERSION, 0) >= 1

    # -- describe ---------------------------------------------------------------------------------------------------

    async def consumer_group_describe(
        self, request: ConsumerGroupDescribeRequest, context: RequestContext
    ) -> ConsumerGroupDescribeResponse:
        """Describe groups and their members, in request order."""
        describe = partial(self._describe_if_authorized, request, context)
        if context.authorizer is not None:  # checking a group's topics may take several time slices
            descriptions = {
                group_id: await _hide_unless_topics_are_visible(describe(group_id), context)
                async for group_id in sliced(dict.fromkeys(request.group_ids))
            }
            return ConsumerGroupDescribeResponse(groups=[descriptions[group_id] for group_id in request.group_ids])
        return ConsumerGroupDescribeResponse(groups=lazy_collection(describe, request.group_ids))

    def _describe_if_authorized(
        self, request: ConsumerGroupDescribeRequest, context: RequestContext, group_id: str
    ) -> DescribedGroup:
        if not self._is_group_version_enabled():
            return DescribedGroup(group_id=group_id, error_code=ErrorCode.UNSUPPORTED_VERSION)
        if not context.is_authorized(GROUP_DESCRIBE, group_id):
            return DescribedGroup(group_id=group_id, error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        description = self._describe(group_id)
        if request.include_authorized_operations and description.error_code == ErrorCode.NONE:
            description.authorized_operations = context.authorized_operations(ResourceType.GROUP, group_id)
        return description

    def _describe(self, group_id: str) -> DescribedGroup:
        if not group_id:
            code = ErrorCode.INVALID_GROUP_ID
            return DescribedGroup(group_id=group_id, error_code=code, error_message="GroupId can't be empty.")
        try:
            group = self._coordinator.get_group(group_id)
            if type(group) is not ConsumerGroup:
                raise GroupIdNotFound(group_id, f"Group {group_id} is not a consumer group.")
        except CoordinatorError as exc:
            code = exc.error_code
            return DescribedGroup(group_id=group_id, error_code=code, error_message=str(exc) or code.text)
        assignor, _ = next(iter(group.assignor_counts.most_common(1)), (self._assignor_names[0], 0))
        return DescribedGroup(
            group_id=group_id,
            group_state=group.state.value,
            group_epoch=group.epoch,
            assignment_epoch=group.assignment_epoch,
            assignor_name=assignor,
            members=lazy_collection(
                partial(self._describe_member, dict(group.target_assignments)), list(group.members.values())
            ),
        )

    def _describe_member(self, targets: dict[str, MemberAssignment], member: ConsumerGroupMember) -> Member:
        return Member(
            member_id=member.member_id,
            instance_id=member.instance_id,
            rack_id=member.rack_id,
            member_epoch=member.epoch,
            client_id=member.client_id,
            client_host=member.client_host,
            subscribed_topic_names=sorted(member.topic_names),
            subscribed_topic_regex=member.topic_regex,
            assignment=self._describe_assignment(merge_assignments((member.assigned, member.pending_revocation))),
            target_assignment=self._describe_assignment(targets.get(member.member_id, EMPTY_ASSIGNMENT)),
            member_type=CONSUMER_MEMBER_TYPE if member.classic_info is None else CLASSIC_MEMBER_TYPE,
        )

    def _describe_assignment(self, assignment: MemberAssignment) -> Assignment:
        """Add topic names to an assignment, omitting deleted topics."""
        topics = self._image().topics_by_id
        return Assignment(
            topic_partitions=[
                TopicPartitions(topic_id=topic_id, topic_name=topics[topic_id].name, partitions=sorted(partitions))
                for topic_id, partitions in sorted(assignment.items())
                if topic_id in topics
            ]
        )


def may_describe_topics(names: Iterable[str], context: RequestContext) -> bool:
    """Return whether the client may describe all of the topics."""
    return context.authorizer is None or all(context.is_authorized(TOPIC_DESCRIBE, name) for name in names)


async def _hide_unless_topics_are_visible(group: DescribedGroup, context: RequestContext) -> DescribedGroup:
    description: Any = group  # its members are a lazy array, which compiled code would reject as a list
    names = {
        topic.topic_name
        async for member in sliced(description.members)
        for assignment in (member.assignment, member.target_assignment)
        for topic in assignment.topic_partitions
    }
    if may_describe_topics(names, context):
        return group
    return DescribedGroup(
        group_id=group.group_id,
        error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        error_message="No permission to describe a topic that is assigned to the group.",
    )


def _to_heartbeat_request(request: ConsumerGroupHeartbeatRequest, context: RequestContext) -> ConsumerHeartbeatRequest:
    names = request.subscribed_topic_names
    timeout_ms = request.rebalance_timeout_ms
    return ConsumerHeartbeatRequest(
        group_id=request.group_id,
        member_id=request.member_id,
        epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=None if timeout_ms == _UNSET_TIMEOUT_MS else timeout_ms,
        topic_names=None if names is None else frozenset(names),
        topic_regex=request.subscribed_topic_regex,
        server_assignor=request.server_assignor,
        owned_partitions=_to_owned_partitions(request.topic_partitions),
        client_id=context.client_id,
        client_host=f"/{context.client_host}",
        principal=context.principal,
        may_describe_topic=context.get_filter(TOPIC_DESCRIBE),
    )


def _to_owned_partitions(topics: Sequence[RequestTopicPartitions] | None) -> MemberAssignment | None:
    if topics is None:
        return None
    owned: dict[bytes, list[int]] = {}
    for topic in topics:
        owned.setdefault(topic.topic_id, []).extend(topic.partitions)
    return {topic_id: frozenset(partitions) for topic_id, partitions in owned.items()}


def _build_heartbeat_response(result: ConsumerHeartbeatResult) -> ConsumerGroupHeartbeatResponse:
    assignment = result.assignment
    return ConsumerGroupHeartbeatResponse(
        member_id=result.member_id,
        member_epoch=result.epoch,
        heartbeat_interval_ms=result.heartbeat_interval_ms,
        assignment=None
        if assignment is None
        else HeartbeatAssignment(
            topic_partitions=[
                ResponseTopicPartitions(topic_id=topic_id, partitions=sorted(partitions))
                for topic_id, partitions in sorted(assignment.items())
            ]
        ),
    )


def _build_heartbeat_error(error: CoordinatorError) -> ConsumerGroupHeartbeatResponse:
    code = error.error_code
    return ConsumerGroupHeartbeatResponse(error_code=code, error_message=str(error) or code.text)
