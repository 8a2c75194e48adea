"""The StreamsGroupHeartbeat request and result as the coordinator sees them, and request validation."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.errors import InvalidRequest
from odradek.broker.coordinator.group.consumer.member import LEAVE_GROUP_STATIC_MEMBER_EPOCH
from odradek.broker.coordinator.group.consumer.requests import (
    JOIN_GROUP_MEMBER_EPOCH,
    ConsumerHeartbeatRequest,
    ensure_not_blank,
)
from odradek.broker.coordinator.group.streams.assignor import Task
from odradek.broker.coordinator.group.streams.tasks import from_task_ids
from odradek.broker.coordinator.group.streams.topology import (
    MAX_INPUT_PARTITIONS,
    MAX_SUBTOPOLOGY_ID_LENGTH,
    StreamsTopology,
    reject_regexes,
    validate_topology,
)
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.protocol.messages.streams_group_heartbeat import (
    StreamsGroupHeartbeatRequest,
    StreamsGroupHeartbeatResponse,
)
from odradek.protocol.streams import TaskOffset

MAX_CLIENT_TAGS = 100
"""Kafka Streams allows five."""

_UNSET_TIMEOUT_MS = -1


class StreamsHeartbeatRequest(NamedTuple):
    """A valid StreamsGroupHeartbeat request. A field is None if it is unchanged since the previous heartbeat.

    Attributes:
        common: The fields that ConsumerGroupHeartbeat also has. Its owned partitions are the member's tasks.
        topology: Present if and only if the member is joining.
        understands_missing_tags: Whether the request's version has the status MISSING_CLIENT_TAGS.
    """

    common: ConsumerHeartbeatRequest
    topology: StreamsTopology | None
    process_id: str | None
    user_endpoint: tuple[str, int] | None
    client_tags: Mapping[str, str] | None
    task_offsets: Mapping[Task, int] | None
    task_end_offsets: Mapping[Task, int] | None
    endpoint_information_epoch: int
    shutdown_application: bool
    understands_missing_tags: bool

    @property
    def has_member_info(self) -> bool:
        """Whether any of the fields for a StreamsMemberInfo is present, which is rare after the join."""
        return (self.topology, self.process_id, self.user_endpoint, self.client_tags) != (None, None, None, None)


class StreamsHeartbeatResult(NamedTuple):
    """The response, and the internal topics that the caller should create on behalf of the member."""

    response: StreamsGroupHeartbeatResponse
    missing_topics: Collection[NewTopic] = ()


def parse_heartbeat(
    request: StreamsGroupHeartbeatRequest, *, version: int, client_id: str, client_host: str, principal: str
) -> StreamsHeartbeatRequest:
    """Validate a heartbeat before its group is looked up, and convert it.

    The check order and messages match Kafka's GroupCoordinatorService.streamsGroupHeartbeat.

    Raises:
        InvalidRequest: A field is missing or invalid.
        StreamsInvalidTopology: The topology is malformed or too large.
    """
    _validate(request)
    topology, endpoint, tags = request.topology, request.user_endpoint, request.client_tags
    offsets, end_offsets = request.task_offsets, request.task_end_offsets
    owned = None
    if request.active_tasks is not None:
        by_role = request.active_tasks, request.standby_tasks or [], request.warmup_tasks or []
        if any(len(entries) > MAX_INPUT_PARTITIONS for entries in by_role) or any(
            len(entry.subtopology_id) > MAX_SUBTOPOLOGY_ID_LENGTH for entries in by_role for entry in entries
        ):
            raise InvalidRequest("The request has more tasks than a topology can have, or an invalid subtopology id.")
        owned = from_task_ids(*by_role)
    common = ConsumerHeartbeatRequest(
        group_id=request.group_id,
        member_id=request.member_id,
        epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=None
        if request.rebalance_timeout_ms == _UNSET_TIMEOUT_MS
        else request.rebalance_timeout_ms,
        owned_partitions=owned,
        client_id=client_id,
        client_host=client_host,
        principal=principal,
    )
    return StreamsHeartbeatRequest(
        common=common,
        topology=None if topology is None else StreamsTopology(topology.epoch, topology.subtopologies),
        process_id=request.process_id,
        user_endpoint=None if endpoint is None else (endpoint.host, endpoint.port),
        client_tags=None if tags is None else {tag.key: tag.value for tag in tags},
        task_offsets=None if offsets is None else _parse_offsets(offsets),
        task_end_offsets=None if end_offsets is None else _parse_offsets(end_offsets),
        endpoint_information_epoch=request.endpoint_information_epoch,
        shutdown_application=request.shutdown_application,
        understands_missing_tags=version >= 1,
    )


def _validate(request: StreamsGroupHeartbeatRequest) -> None:
    epoch, topology = request.member_epoch, request.topology
    tasks = {"Active": request.active_tasks, "Standby": request.standby_tasks, "Warmup": request.warmup_tasks}
    if topology is not None:
        reject_regexes(topology)
    ensure_not_blank(request.member_id, "MemberId can't be empty.")
    ensure_not_blank(request.group_id, "GroupId can't be empty.")
    ensure_not_blank(request.instance_id, "InstanceId can't be empty.")
    ensure_not_blank(request.rack_id, "RackId can't be empty.")
    if epoch == JOIN_GROUP_MEMBER_EPOCH:
        if request.rebalance_timeout_ms == _UNSET_TIMEOUT_MS:
            raise InvalidRequest("RebalanceTimeoutMs must be provided in first request.")
        for role, entries in tasks.items():
            if entries != []:
                raise InvalidRequest(f"{role}Tasks must be empty when (re-)joining.")
        if topology is None:
            raise InvalidRequest("Topology must be non-null when (re-)joining.")
        validate_topology(topology)
    elif epoch == LEAVE_GROUP_STATIC_MEMBER_EPOCH and request.instance_id is None:
        raise InvalidRequest("InstanceId can't be null.")
    elif epoch < LEAVE_GROUP_STATIC_MEMBER_EPOCH:
        raise InvalidRequest(f"MemberEpoch is {epoch}, but must be greater than or equal to -2.")
    if len({entries is None for entries in tasks.values()}) > 1:
        raise InvalidRequest("If one task-type is non-null, all must be non-null.")
    if epoch != JOIN_GROUP_MEMBER_EPOCH and topology is not None:
        raise InvalidRequest("Topology can only be provided when (re-)joining.")
    tags = request.client_tags or []
    if len(tags) > MAX_CLIENT_TAGS or len({tag.key for tag in tags}) < len(tags):
        raise InvalidRequest(f"ClientTags can't have duplicate keys, or more than {MAX_CLIENT_TAGS} tags.")


def _parse_offsets(entries: Sequence[TaskOffset]) -> dict[Task, int]:
    """Return the offsets in task order. They are only hints, so those that no topology can have are dropped."""
    offsets: dict[Task, int] = {}
    for entry in entries[:MAX_INPUT_PARTITIONS]:
        if (task := (entry.subtopology_id, entry.partition)) in offsets:
            raise InvalidRequest(
                f"Task offsets contain a duplicate entry for subtopology {task[0]} and partition {task[1]}."
            )
        if len(entry.subtopology_id) <= MAX_SUBTOPOLOGY_ID_LENGTH:
            offsets[task] = entry.offset
    return dict(sorted(offsets.items()))
