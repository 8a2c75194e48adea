"""StreamsGroupTopologyDescriptionUpdate (key 93), version 0, flexible."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class TopologyDescriptionNode:
    """An element of TopologyDescriptionSubtopology.nodes."""

    name: str = field(STRING)
    node_type: int = field(INT8)
    source_topics: list[str] = field(array(STRING))
    sink_topic: str | None = field(STRING, nullable=True, default=None)
    stores: list[str] = field(array(STRING))
    successors: list[str] = field(array(STRING))


@message
class TopologyDescriptionSubtopology:
    """An element of TopologyDescription.subtopologies."""

    subtopology_id: str = field(STRING)
    nodes: list[TopologyDescriptionNode] = field(array(TopologyDescriptionNode))


@message
class TopologyDescriptionGlobalStore:
    """An element of TopologyDescription.global_stores."""

    source: TopologyDescriptionNode = field(TopologyDescriptionNode)
    processor: TopologyDescriptionNode = field(TopologyDescriptionNode)


@message
class TopologyDescription:
    """The value of StreamsGroupTopologyDescriptionUpdateRequest.topology_description."""

    subtopologies: list[TopologyDescriptionSubtopology] = field(array(TopologyDescriptionSubtopology))
    global_stores: list[TopologyDescriptionGlobalStore] = field(array(TopologyDescriptionGlobalStore))


@message
class StreamsGroupTopologyDescriptionUpdateRequest:
    """The StreamsGroupTopologyDescriptionUpdate request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    group_id: str = field(STRING)
    member_id: str = field(STRING)
    topology_epoch: int = field(INT32)
    topology_description: TopologyDescription = field(TopologyDescription)


@message
class StreamsGroupTopologyDescriptionUpdateResponse:
    """The StreamsGroupTopologyDescriptionUpdate response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
