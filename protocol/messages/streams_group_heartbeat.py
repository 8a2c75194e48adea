"""StreamsGroupHeartbeat (key 88), versions 0 to 1, flexible throughout.

- v1: response widens acceptable_recovery_lag, and adds topology_description_required and a status code.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.streams import (
    Endpoint,
    KeyValue,
    TaskIds,
    TaskOffset,
    Topology,
)


@message
class StreamsGroupHeartbeatRequest:
    """The StreamsGroupHeartbeat request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_HEARTBEAT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 0

    group_id: str = field(STRING)
    member_id: str = field(STRING)
    member_epoch: int = field(INT32)
    endpoint_information_epoch: int = field(INT32)
    instance_id: str | None = field(STRING, nullable=True, default=None)
    rack_id: str | None = field(STRING, nullable=True, default=None)
    rebalance_timeout_ms: int = field(INT32, default=-1)
    topology: Topology | None = field(Topology, nullable=True, default=None)
    active_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    standby_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    warmup_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    process_id: str | None = field(STRING, nullable=True, default=None)
    user_endpoint: Endpoint | None = field(Endpoint, nullable=True, default=None)
    client_tags: list[KeyValue] | None = field(array(KeyValue), nullable=True, default=None)
    task_offsets: list[TaskOffset] | None = field(array(TaskOffset), nullable=True, default=None)
    task_end_offsets: list[TaskOffset] | None = field(array(TaskOffset), nullable=True, default=None)
    shutdown_application: bool = field(BOOL)


@message
class Status:
    """An element of StreamsGroupHeartbeatResponse.status."""

    status_code: int = field(INT8)
    status_detail: str = field(STRING)


@message
class TopicPartition:
    """An element of EndpointToPartitions.active_partitions."""

    topic: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class EndpointToPartitions:
    """An element of StreamsGroupHeartbeatResponse.partitions_by_user_endpoint."""

    user_endpoint: Endpoint = field(Endpoint)
    active_partitions: list[TopicPartition] = field(array(TopicPartition))
    standby_partitions: list[TopicPartition] = field(array(TopicPartition))


@message
class StreamsGroupHeartbeatResponse:
    """The StreamsGroupHeartbeat response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_HEARTBEAT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
    member_id: str = field(STRING)
    member_epoch: int = field(INT32)
    heartbeat_interval_ms: int = field(INT32)
    acceptable_recovery_lag_legacy: int = field(INT32, until=0)
    task_offset_interval_ms: int = field(INT32)
    acceptable_recovery_lag: int = field(INT64, since=1, default=-1)
    status: list[Status] | None = field(array(Status), nullable=True)
    active_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    standby_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    warmup_tasks: list[TaskIds] | None = field(array(TaskIds), nullable=True, default=None)
    topology_description_required: bool = field(BOOL, since=1)
    endpoint_information_epoch: int = field(INT32)
    partitions_by_user_endpoint: list[EndpointToPartitions] | None = field(
        array(EndpointToPartitions), nullable=True, default=None
    )
