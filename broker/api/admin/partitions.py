"""Handlers for partition reassignment, leader election and record deletion.

AlterPartitionReassignments (key 45), versions 0 to 1, and ListPartitionReassignments (key 46), version 0:

- v1 can forbid changes to the replication factor.
- An accepted reassignment completes before the response is sent, so `timeout_ms` is ignored.

ElectLeaders (key 43), versions 0 to 2:

- v1 adds the election type and a top-level error, and v2 is flexible.
- A request for all partitions omits those that need no election, but still lists their topics.
- Results are durable before the response is sent, so `timeout_ms` is ignored.

DeleteRecords (key 21), versions 0 to 2 (v2 is flexible):

- Offset -1 deletes up to the high watermark. An offset at or below the log start offset is a successful no-op.
- The response is sent once the new log start offset is durable. Concurrent requests share one checkpoint write.
- In a cluster, `odradek.broker.api.clustered` extends the handler.
- Segments entirely below the log start offset are removed by the next retention run.
- On a topic with delivery.mode=scheduled, records are hidden from consumers until their timestamp, and deletion stops
  at the first record that is still hidden. The response reports the offset reached. If scanning for that record exceeds
  `timeout_ms`, the partition gets REQUEST_TIMED_OUT and nothing is deleted. A retry reuses the result of the scan.
- Each partition succeeds or fails independently.

See KIP-107, KIP-455, KIP-460, KIP-860 and Kafka's ControllerApis, QuorumController,
ReplicationControlManager.electLeaders and ReplicaManager.deleteRecordsOnLocalLog.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.elections import (
    ElectionResult,
    all_partitions,
    parse_election_type,
    plan_elections,
)
from odradek.broker.metadata.controller.reassignments import OngoingReassignment, Reassignment, list_reassignments
from odradek.broker.metadata.errors import ElectionNotNeeded, InvalidTopic, MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import InconsistentTopicIdRequested
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, wait_until_visible
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import CLUSTER_ALTER, CLUSTER_DESCRIBE, TOPIC_DELETE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    AlterPartitionReassignmentsResponse,
    ReassignablePartitionResponse,
    ReassignableTopicResponse,
)
from odradek.protocol.messages.delete_records import (
    DeleteRecordsPartition,
    DeleteRecordsPartitionResult,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsTopicResult,
)
from odradek.protocol.messages.elect_leaders import (
    ElectLeadersRequest,
    ElectLeadersResponse,
    PartitionResult,
    ReplicaElectionResult,
)
from odradek.protocol.messages.list_partition_reassignments import (
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment,
    OngoingTopicReassignment,
)
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.env.disk import Disk
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.types import TopicPartition

NO_LOW_WATERMARK = -1


class DeleteRecordsApi:
    """Handles DeleteRecords by advancing log start offsets.

    Args:
        checkpoint_log_start_offsets: Completes once all previously set log start offsets are durable.
            Returns the errors of the full or stalled disks, on which they are not.
        internal_topics: Topics whose records clients may not delete.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        checkpoint_log_start_offsets: Callable[[], Awaitable[Mapping[Disk, StorageFailure] | None]],
        internal_topics: frozenset[str] = INTERNAL_TOPICS,
    ) -> None:
        self._partitions = partitions
        self._internal_topics = internal_topics
        self._checkpoint_log_start_offsets = checkpoint_log_start_offsets

    async def delete_records(self, request: DeleteRecordsRequest, context: RequestContext) -> DeleteRecordsResponse:
        """Delete each partition's records before the requested offset."""
        deadline = asyncio.get_running_loop().time() + max(0, request.timeout_ms) / 1000
        accepted: list[tuple[Partition, DeleteRecordsPartitionResult]] = []
        offsets: dict[Partition, int] = {}
        topics = []
        async for topic in sliced(request.topics):
            results = []
            is_authorized = context.is_authorized(TOPIC_DELETE, topic.name)
            async for requested in sliced(topic.partitions):
                result = DeleteRecordsPartitionResult(
                    partition_index=requested.partition_index, low_watermark=NO_LOW_WATERMARK
                )
                results.append(result)
                if not is_authorized:
                    result.error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                    continue
                try:
                    partition = await self._get_ready_partition(topic.name, requested, deadline)
                    if topic.expected_topic_id not in (ZERO_UUID, partition.topic_id):
                        raise InconsistentTopicIdRequested
                    offsets[partition] = max(self._stage(partition, requested.offset), offsets.get(partition, 0))
                    accepted.append((partition, result))
                    context.continues_after_disconnect = True
                except Exception as failure:
                    result.error_code = to_error_code(failure, context)
            topics.append(DeleteRecordsTopicResult(name=topic.name, partitions=results))
        failures = await self._commit(offsets, request.timeout_ms) if offsets else {}
        for partition, result in accepted:
            if partition in failures:
                result.error_code = to_error_code(failures[partition], context)
            elif partition.log.is_closed:  # the topic was deleted, or the checkpoint write failed
                result.error_code = to_error_code(LogClosed(str(partition.tp)), context)
            else:
                result.low_watermark = partition.log.log_start_offset
        return DeleteRecordsResponse(topics=topics)

    def _stage(self, partition: Partition, offset: int) -> int:
        """Validate and start a deletion. Return the log start offset for `_commit`."""
        partition.delete_records(offset)
        return partition.log.log_start_offset

    async def _commit(self, offsets: Mapping[Partition, int], timeout_ms: int) -> Mapping[Partition, Exception]:
        """Make log start offsets durable. Return the errors of the partitions for which that has failed."""
        failures = await self._checkpoint_log_start_offsets() or {}
        return {p: failures[p.log.disk] for p in offsets if p.log.disk in failures and not p.log.is_closed}

    async def _get_ready_partition(self, topic: str, requested: DeleteRecordsPartition, deadline: float) -> Partition:
        partition = self._partitions.get(topic, requested.partition_index)
        if topic in self._internal_topics:
            raise InvalidTopic(f"Cannot delete records of internal topic {topic}.")
        await wait_until_visible([partition])
        await partition.wait_for_delivery_watermark(deadline)
        partition = self._partitions.get(topic, requested.partition_index)
        # The partition is being moved to another log directory, and its future log is about to replace the current log.
        # Wait until that is done, or the future log could keep the deleted records.
        while partition.admission.is_replacing_log:
            await partition.admission.wait_for_append_capacity()
            partition = self._partitions.get(topic, requested.partition_index)
        self._partitions.ensure_lease()
        return partition


class ElectLeadersApi:
    """Handles ElectLeaders."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    async def elect_leaders(self, request: ElectLeadersRequest, context: RequestContext) -> ElectLeadersResponse:
        """Elect leaders for the requested partitions, or for all partitions if the list is null."""
        requested = request.topic_partitions
        if requested is None:
            return await self._elect_all_partitions(request, context)
        partitions = [
            TopicPartition(topic.topic, partition_index) for topic in requested for partition_index in topic.partitions
        ]
        try:
            authorize(context, CLUSTER_ALTER)
            if not requested:
                return ElectLeadersResponse()
            election_type = parse_election_type(request.election_type)
            results = await self._controller.execute_move(
                lambda image: plan_elections(image, election_type, partitions, self._controller.damaged_partitions),
                size=len(partitions),
            )
        except MetadataError as exc:
            results = [ElectionResult(tp, exc.detached()) for tp in partitions]
            response = ElectLeadersResponse(error_code=to_error_code(exc, context))
        else:
            response = ElectLeadersResponse()
        result_iter = iter(results)
        response.replica_election_results = [
            ReplicaElectionResult(
                topic=topic.topic,
                partition_result=[_build_election_result(next(result_iter), context) for _ in topic.partitions],
            )
            for topic in requested
        ]
        return response

    async def _elect_all_partitions(
        self, request: ElectLeadersRequest, context: RequestContext
    ) -> ElectLeadersResponse:
        try:
            authorize(context, CLUSTER_ALTER)
            election_type = parse_election_type(request.election_type)
            results = await self._controller.execute_move(
                lambda image: plan_elections(
                    image, election_type, list(all_partitions(image)), self._controller.damaged_partitions
                ),
                size=sum(len(topic.partitions) for topic in self._controller.image.topics_by_id.values()),
            )
        except MetadataError as exc:
            return ElectLeadersResponse(error_code=to_error_code(exc, context))
        topics: dict[str, ReplicaElectionResult] = {}
        async for result in sliced(results):
            name = result.partition.topic
            topic = topics.setdefault(name, ReplicaElectionResult(topic=name))
            if not isinstance(result.error, ElectionNotNeeded):
                topic.partition_result.append(_build_election_result(result, context))
        return ElectLeadersResponse(replica_election_results=list(topics.values()))


def _build_election_result(result: ElectionResult, context: RequestContext) -> PartitionResult:
    response_entry = PartitionResult(partition_id=result.partition.partition, error_message=None)
    if result.error is not None:
        response_entry.error_code, response_entry.error_message = (
            to_error_code(result.error, context),
            str(result.error),
        )
    return response_entry


class ReassignmentsApi:
    """Handles AlterPartitionReassignments and ListPartitionReassignments."""

    def __init__(self, controller: Controller, image: Callable[[], MetadataImage]) -> None:
        self._controller = controller
        self._image = image

    async def alter_partition_reassignments(
        self, request: AlterPartitionReassignmentsRequest, context: RequestContext
    ) -> AlterPartitionReassignmentsResponse:
        """Start or cancel partition reassignments."""
        try:
            authorize(context, CLUSTER_ALTER)
        except MetadataError as exc:
            return _build_alter_error_response(request, to_error_code(exc, context), str(exc))
        if not request.topics:
            return AlterPartitionReassignmentsResponse(error_message="")
        reassignments = [
            Reassignment(
                topic.name, requested.partition_index, None if requested.replicas is None else tuple(requested.replicas)
            )
            for topic in request.topics
            for requested in topic.partitions
        ]
        allow_replication_factor_change = request.allow_replication_factor_change
        response = AlterPartitionReassignmentsResponse(
            allow_replication_factor_change=allow_replication_factor_change, error_message=None
        )
        try:
            results = iter(
                await self._controller.alter_partition_reassignments(
                    reassignments, allow_replication_factor_change=allow_replication_factor_change
                )
            )
        except MetadataError as exc:
            response.error_code, response.error_message = to_error_code(exc, context), str(exc)
            return response
        response.responses = [
            ReassignableTopicResponse(
                name=topic.name,
                partitions=[
                    _build_reassignment_result(requested.partition_index, next(results), context)
                    for requested in topic.partitions
                ],
            )
            for topic in request.topics
        ]
        return response

    def list_partition_reassignments(
        self, request: ListPartitionReassignmentsRequest, context: RequestContext
    ) -> ListPartitionReassignmentsResponse:
        """List ongoing reassignments for the requested partitions, or for all if the list is null."""
        try:
            authorize(context, CLUSTER_DESCRIBE)
        except MetadataError as exc:
            return _build_list_error_response(request, to_error_code(exc, context), str(exc))
        requested = None if request.topics is None else [(each.name, each.partition_indexes) for each in request.topics]
        ongoing = list_reassignments(self._image(), requested)
        return ListPartitionReassignmentsResponse(error_message=None, topics=_group_reassignments_by_topic(ongoing))


def _build_alter_error_response(
    request: AlterPartitionReassignmentsRequest, code: ErrorCode, message: str
) -> AlterPartitionReassignmentsResponse:
    return AlterPartitionReassignmentsResponse(
        error_code=code,
        error_message=message,
        responses=[
            ReassignableTopicResponse(
                name=topic.name,
                partitions=[
                    ReassignablePartitionResponse(
                        partition_index=partition.partition_index, error_code=code, error_message=message
                    )
                    for partition in topic.partitions
                ],
            )
            for topic in request.topics
        ],
    )


def _build_list_error_response(
    request: ListPartitionReassignmentsRequest, code: ErrorCode, message: str
) -> ListPartitionReassignmentsResponse:
    return ListPartitionReassignmentsResponse(
        error_code=code,
        error_message=message,
        topics=[
            OngoingTopicReassignment(
                name=topic.name,
                partitions=[OngoingPartitionReassignment(partition_index=index) for index in topic.partition_indexes],
            )
            for topic in request.topics or ()
        ],
    )


def _build_reassignment_result(
    partition_index: int, error: MetadataError | None, context: RequestContext
) -> ReassignablePartitionResponse:
    result = ReassignablePartitionResponse(partition_index=partition_index, error_message=None)
    if error is not None:
        result.error_code, result.error_message = to_error_code(error, context), str(error) or None
    return result


def _group_reassignments_by_topic(ongoing: Iterable[OngoingReassignment]) -> list[OngoingTopicReassignment]:
    topics: dict[str, OngoingTopicReassignment] = {}
    for reassignment in ongoing:
        topic = topics.setdefault(reassignment.topic, OngoingTopicReassignment(name=reassignment.topic))
        topic.partitions.append(
            OngoingPartitionReassignment(
                partition_index=reassignment.partition,
                replicas=list(reassignment.image.replicas),
                adding_replicas=list(reassignment.image.adding_replicas),
                removing_replicas=list(reassignment.image.removing_replicas),
            )
        )
    return list(topics.values())
