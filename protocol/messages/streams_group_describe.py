"""StreamsGroupDescribe (key 89), versions 0 to 1, flexible throughout.

- v1: adds the topology description (KIP-1331) and assignor_name (KIP-1357).
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.messages.streams_group_topology_description_update import TopologyDescription
from odradek.protocol.streams import Endpoint, KeyValue, TaskIds, TaskOffset, TopicInfo


@message
class StreamsGroupDescribeRequest:
    """The StreamsGroupDescribe request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_DESCRIBE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 0

    group_ids: list[str] = field(array(STRING))
    include_authorized_operations: bool = field(BOOL)
    include_topology_description: bool = field(BOOL, since=1)


@message
class Subtopology:
    """An element of Topology.subtopologies."""

    subtopology_id: str = field(STRING)
    source_topics: list[str] = field(array(STRING))
    repartition_sink_topics: list[str] = field(array(STRING))
    state_changelog_topics: list[TopicInfo] = field(array(TopicInfo))
    repartition_source_topics: list[TopicInfo] = field(array(TopicInfo))


@message
class Topology:
    """The value of DescribedGroup.topology."""

    epoch: int = field(INT32)
    subtopologies: list[Subtopology] | None = field(array(Subtopology), nullable=True, default=None)


@message
class Assignment:
    """The value of Member.assignment."""

    active_tasks: list[TaskIds] = field(array(TaskIds))
    standby_tasks: list[TaskIds] = field(array(TaskIds))
    warmup_tasks: list[TaskIds] = field(array(TaskIds))


@message
class Member:
    """An element of DescribedGroup.members."""

    member_id: str = field(STRING)
    member_epoch: int = field(INT32)
    instance_id: str | None = field(STRING, nullable=True, default=None)
    rack_id: str | None = field(STRING, nullable=True, default=None)
    client_id: str = field(STRING)
    client_host: str = field(STRING)
    topology_epoch: int = field(INT32)
    process_id: str = field(STRING)
    user_endpoint: Endpoint | None = field(Endpoint, nullable=True, default=None)
    client_tags: list[KeyValue] = field(array(KeyValue))
    task_offsets: list[TaskOffset] = field(array(TaskOffset))
    task_end_offsets: list[TaskOffset] = field(array(TaskOffset))
    assignment: Assignment = field(Assignment)
    target_assignment: Assignment = field(Assignment)
    is_classic: bool = field(BOOL)


@message
class DescribedGroup:
    """An element of StreamsGroupDescribeResponse.groups."""

    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
    group_id: str = field(STRING)
    group_state: str = field(STRING)
    group_epoch: int = field(INT32)
    assignment_epoch: int = field(INT32)
    topology: Topology | None = field(Topology, nullable=True, default=None)
    members: list[Member] = field(array(Member))
    authorized_operations: int = field(INT32, default=-0x80000000)
    topology_description: TopologyDescription | None = field(TopologyDescription, since=1, nullable=True, default=None)
    topology_description_status: int = field(INT8, since=1)
    assignor_name: str | None = field(STRING, since=1, nullable=True, default=None)


@message
class StreamsGroupDescribeResponse:
    """The StreamsGroupDescribe response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_DESCRIBE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    groups: list[DescribedGroup] = field(array(DescribedGroup))
