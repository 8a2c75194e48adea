"""Handlers for the streams group protocol (KIP-1071).

- StreamsGroupHeartbeat (key 88), versions 0 to 1: v1 adds the status MISSING_CLIENT_TAGS.
- StreamsGroupDescribe (key 89), versions 0 to 1: v1 adds the assignor and the topology description.
- StreamsGroupTopologyDescriptionUpdate (key 93), version 0: always fails, as in Kafka without a plugin (KIP-1331).

All three return UNSUPPORTED_VERSION while the `streams.version` feature is 0, or if
`group.coordinator.rebalance.protocols` does not include `streams`.

A joining member needs DESCRIBE on every topic of its own topology and of the group's topology. Describing a group
requires DESCRIBE on every topic of the group's topology.

A heartbeat creates the missing internal topics if its sender may create all of them. Unlike in Kafka, the response
waits for their creation, so that it can report a failure. The next heartbeat then finds the topics.

See Kafka's KafkaApis, GroupCoordinatorService and AutoTopicCreationManager.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, chain
from operator import attrgetter

from odradek.broker.api.audit import OnCreated
from odradek.broker.api.groups.consumer import may_describe_topics
from odradek.broker.coordinator.errors import CoordinatorError, GroupIdNotFound, StreamsInvalidTopology
from odradek.broker.coordinator.group.consumer.member import EMPTY_ASSIGNMENT, ConsumerGroupMember, MemberAssignment
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.streams.assignor import ASSIGNOR_NAME, Task
from odradek.broker.coordinator.group.streams.group import NO_TASK_OFFSETS, StreamsGroup, TaskOffsets
from odradek.broker.coordinator.group.streams.requests import StreamsHeartbeatResult, parse_heartbeat
from odradek.broker.coordinator.group.streams.tasks import to_task_ids
from odradek.broker.coordinator.group.streams.topology import StatusCode, all_topics
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, unlimited_quota
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.errors import MetadataError, TopicAlreadyExists
from odradek.broker.metadata.features import supports_streams_groups
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, then
from odradek.broker.security.acl import CLUSTER_CREATE, GROUP_DESCRIBE, GROUP_READ, TOPIC_CREATE, ResourceType
from odradek.config.views import GroupCoordinatorConfig
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import streams_group_describe as describe
from odradek.protocol.messages.streams_group_describe import (
    DescribedGroup,
    StreamsGroupDescribeRequest,
    StreamsGroupDescribeResponse,
)
from odradek.protocol.messages.streams_group_heartbeat import (
    StreamsGroupHeartbeatRequest,
    StreamsGroupHeartbeatResponse,
)
from odradek.protocol.messages.streams_group_topology_description_update import (
    StreamsGroupTopologyDescriptionUpdateRequest,
    StreamsGroupTopologyDescriptionUpdateResponse,
)
from odradek.protocol.streams import Endpoint, KeyValue, Subtopology, TaskOffset, TopicInfo
from odradek.storage.segment.names import is_valid_topic_name

TOPOLOGY_DESCRIPTION_NOT_STORED = 1

MAX_MESSAGE_LENGTH = 8_000
"""Error messages and status details repeat names from the client, and must fit in a protocol string."""
MAX_LISTED_ERRORS = 3


class StreamsGroupApi:
    """Handles the streams group APIs."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        config: GroupCoordinatorConfig,
        controller: Controller,
        on_created: OnCreated,
    ) -> None:
        self._coordinator = coordinator
        self._on_created = on_created
        self._is_protocol_enabled = "streams" in config.rebalance_protocols
        self._controller = controller

    def _is_enabled(self) -> bool:
        return self._is_protocol_enabled and supports_streams_groups(self._controller.get_image())

    def _check_member_access(self, group_id: str, context: RequestContext) -> ErrorCode:
        if not self._is_enabled():
            return ErrorCode.UNSUPPORTED_VERSION
        return ErrorCode.NONE if context.is_authorized(GROUP_READ, group_id) else ErrorCode.GROUP_AUTHORIZATION_FAILED

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def streams_group_heartbeat(
        self, request: StreamsGroupHeartbeatRequest, context: RequestContext
    ) -> MaybeAwaitable[StreamsGroupHeartbeatResponse]:
        """Process a member's heartbeat, and return its epoch, any new tasks and the status of the group."""
        if code := self._check_member_access(request.group_id, context):
            return StreamsGroupHeartbeatResponse(error_code=code)
        return catch(CoordinatorError, partial(self._heartbeat, request, context), _build_heartbeat_error)

    def _heartbeat(
        self, request: StreamsGroupHeartbeatRequest, context: RequestContext
    ) -> MaybeAwaitable[StreamsGroupHeartbeatResponse]:
        if request.topology is not None:
            names = dict.fromkeys(all_topics(request.topology.subtopologies))
            _validate_topic_names(names)
            if not may_describe_topics(
                chain(names, self._find_newer_topics(request.group_id, request.topology.epoch)), context
            ):
                return StreamsGroupHeartbeatResponse(error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        heartbeat = parse_heartbeat(
            request,
            version=context.api_version,
            client_id=context.client_id,
            client_host=f"/{context.client_host}",
            principal=context.principal,
        )
        return then(
            self._coordinator.streams_group_heartbeat(heartbeat),
            lambda result: self._respond_after_creation(result, context) if result.missing_topics else result.response,
        )

    async def _respond_after_creation(
        self, result: StreamsHeartbeatResult, context: RequestContext
    ) -> StreamsGroupHeartbeatResponse:
        response, topics = result.response, [topic async for topic in sliced(result.missing_topics)]
        if failure := await self._create_internal_topics(topics, context):
            (status,) = (
                each for each in response.status or () if each.status_code == StatusCode.MISSING_INTERNAL_TOPICS
            )
            status.status_detail += f"; {failure[:MAX_MESSAGE_LENGTH]}."
        return response

    def _find_newer_topics(self, group_id: str, epoch: int) -> Iterable[str]:
        """Return the topics of a group's topology if it is newer than the member's, which may then name others."""
        try:
            group = self._coordinator.get_group(group_id)
        except GroupIdNotFound:
            return ()
        topology = group.topology if isinstance(group, StreamsGroup) else None
        return () if topology is None or topology.epoch <= epoch else all_topics(topology.subtopologies.values())

    async def _create_internal_topics(self, topics: Sequence[NewTopic], context: RequestContext) -> str | None:
        """Create topics as the client, within its quota and limits. Return a description of the failure, if any."""
        if not context.is_authorized(CLUSTER_CREATE, audit=False) and (
            denied := [each.name async for each in sliced(topics) if not context.is_authorized(TOPIC_CREATE, each.name)]
        ):
            return f"Unauthorized to CREATE on topics {', '.join(denied)}"
        # The controller limits the size of one operation, so later heartbeats create the remaining topics.
        totals = list(accumulate(topic.num_partitions for topic in topics))
        topics = topics[: max(1, bisect_right(totals, MAX_RECORDS_PER_OPERATION))]
        quota = None if context.request_quotas is None else context.request_quotas.new_auto_create_quota(strict=True)
        try:
            results = await self._controller.create_topics(
                topics, charge_quota=unlimited_quota if quota is None else quota.try_record, principal=context.principal
            )
        except MetadataError as exc:
            return f"Creation failed: {exc}"
        self._on_created(results, context)
        failed = [each for each in results if each.error is not None and not isinstance(each.error, TopicAlreadyExists)]
        if not failed:
            return None
        listed = ", ".join(f"{each.name} ({each.error})" for each in failed[:MAX_LISTED_ERRORS])
        omitted_count = len(failed) - MAX_LISTED_ERRORS
        return f"Creation failed: {listed}" + (f" and {omitted_count} more" if omitted_count > 0 else "")

    def streams_group_topology_description_update(
        self, request: StreamsGroupTopologyDescriptionUpdateRequest, context: RequestContext
    ) -> StreamsGroupTopologyDescriptionUpdateResponse:
        """Reject the description. Clients send one only if a heartbeat response asks for it."""
        if code := self._check_member_access(request.group_id, context):
            return StreamsGroupTopologyDescriptionUpdateResponse(error_code=code)
        return StreamsGroupTopologyDescriptionUpdateResponse(
            error_code=ErrorCode.UNSUPPORTED_VERSION,
            error_message="The broker has no streams group topology description plugin configured.",
        )

    # -- describe ---------------------------------------------------------------------------------------------------

    async def streams_group_describe(
        self, request: StreamsGroupDescribeRequest, context: RequestContext
    ) -> StreamsGroupDescribeResponse:
        """Describe groups with their topologies and members, in request order."""
        descriptions = {
            group_id: self._describe(group_id, request, context)
            async for group_id in sliced(dict.fromkeys(request.group_ids))
        }
        return StreamsGroupDescribeResponse(groups=[descriptions[group_id] for group_id in request.group_ids])

    def _describe(self, group_id: str, request: StreamsGroupDescribeRequest, context: RequestContext) -> DescribedGroup:
        if not self._is_enabled():
            return DescribedGroup(group_id=group_id, error_code=ErrorCode.UNSUPPORTED_VERSION)
        if not context.is_authorized(GROUP_DESCRIBE, group_id):
            return DescribedGroup(group_id=group_id, error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        if not group_id:
            return DescribedGroup(group_id=group_id, error_code=ErrorCode.INVALID_GROUP_ID)
        try:
            group = self._coordinator.get_group(group_id)
            if not isinstance(group, StreamsGroup):
                raise GroupIdNotFound(group_id, f"Group {group_id} is not a streams group.")
        except CoordinatorError as exc:
            message = str(exc)[:MAX_MESSAGE_LENGTH] or exc.error_code.text
            return DescribedGroup(group_id=group_id, error_code=exc.error_code, error_message=message)
        description, topology = _describe_group(group), group.topology
        if topology is not None and not may_describe_topics(all_topics(topology.subtopologies.values()), context):
            return DescribedGroup(
                group_id=group_id,
                error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED,
                error_message="No permission to describe a topic of the group's topology.",
            )
        if request.include_authorized_operations:
            description.authorized_operations = context.authorized_operations(ResourceType.GROUP, group_id)
        if request.include_topology_description:
            description.topology_description_status = TOPOLOGY_DESCRIPTION_NOT_STORED
        return description


def _build_heartbeat_error(error: CoordinatorError) -> StreamsGroupHeartbeatResponse:
    code = error.error_code
    return StreamsGroupHeartbeatResponse(error_code=code, error_message=str(error)[:MAX_MESSAGE_LENGTH] or code.text)


def _validate_topic_names(names: Collection[str]) -> None:
    if prohibited := list(filter(INTERNAL_TOPICS.__contains__, names)):
        raise StreamsInvalidTopology(
            f"Use of Kafka internal topics {','.join(prohibited)} in a Kafka Streams topology is prohibited."
        )
    if invalid := [name[:MAX_MESSAGE_LENGTH] for name in names if not is_valid_topic_name(name)]:
        raise StreamsInvalidTopology(f"Topic names {','.join(invalid[:1000])} are not valid topic names.")


def _describe_group(group: StreamsGroup) -> DescribedGroup:
    topology, configured = group.topology, group.configured_topology
    partition_counts = configured.partition_counts if configured is not None and configured.status is None else {}
    return DescribedGroup(
        group_id=group.group_id,
        group_state=group.state.value,
        group_epoch=group.epoch,
        assignment_epoch=group.assignment_epoch,
        assignor_name=ASSIGNOR_NAME,
        topology=None
        if topology is None
        else describe.Topology(
            epoch=topology.epoch,
            subtopologies=lazy_map(
                partial(_describe_subtopology, partition_counts),
                sorted(topology.subtopologies.values(), key=attrgetter("subtopology_id")),
            ),
        ),
        members=lazy_map(
            partial(_describe_member, dict(group.target_assignments), dict(group.task_offsets)),
            list(group.members.values()),
        ),
    )


def _describe_subtopology(partition_counts: Mapping[str, int], subtopology: Subtopology) -> describe.Subtopology:
    def describe_topics(topics: Iterable[TopicInfo]) -> list[TopicInfo]:
        return lazy_map(
            lambda topic: replace(topic, partitions=partition_counts.get(topic.name, topic.partitions)),
            sorted(topics, key=attrgetter("name")),
        )

    return describe.Subtopology(
        subtopology_id=subtopology.subtopology_id,
        source_topics=sorted(subtopology.source_topics),
        repartition_sink_topics=sorted(subtopology.repartition_sink_topics),
        state_changelog_topics=describe_topics(subtopology.state_changelog_topics),
        repartition_source_topics=describe_topics(subtopology.repartition_source_topics),
    )


def _describe_member(
    targets: Mapping[str, MemberAssignment], task_offsets: Mapping[str, TaskOffsets], member: ConsumerGroupMember
) -> describe.Member:
    info, offsets = member.streams_info, task_offsets.get(member.member_id, NO_TASK_OFFSETS)
    return describe.Member(
        member_id=member.member_id,
        member_epoch=member.epoch,
        instance_id=member.instance_id,
        rack_id=member.rack_id,
        client_id=member.client_id,
        client_host=member.client_host,
        topology_epoch=info.topology_epoch,
        process_id=info.process_id,
        user_endpoint=None if info.user_endpoint is None else Endpoint(*info.user_endpoint),
        client_tags=[KeyValue(*tag) for tag in info.client_tags.items()],
        task_offsets=_describe_offsets(offsets.offsets),
        task_end_offsets=_describe_offsets(offsets.end_offsets),
        assignment=describe.Assignment(*to_task_ids(member.assigned)),
        target_assignment=describe.Assignment(*to_task_ids(targets.get(member.member_id, EMPTY_ASSIGNMENT))),
    )


def _describe_offsets(offsets: Mapping[Task, int]) -> list[TaskOffset]:
    return lazy_map(lambda task: TaskOffset(*task, offsets[task]), offsets)
