"""InitializeShareGroupState (key 83), version 0, always flexible."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class PartitionData:
    """An element of TopicData.partitions."""

    partition: int = field(INT32)
    state_epoch: int = field(INT32)
    start_offset: int = field(INT64)
    client_principal: str = field(STRING, tag=10_000)
    """An extension of Odradek: the principal whose request has caused the initialization."""


@message
class TopicData:
    """An element of InitializeShareGroupStateRequest.topics."""

    topic_id: bytes = field(UUID)
    partitions: list[PartitionData] = field(array(PartitionData))


@message
class InitializeShareGroupStateRequest:
    """The InitializeShareGroupState request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.INITIALIZE_SHARE_GROUP_STATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    group_id: str = field(STRING)
    topics: list[TopicData] = field(array(TopicData))


@message
class PartitionResult:
    """An element of TopicResult.partitions."""

    partition: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)


@message
class TopicResult:
    """An element of InitializeShareGroupStateResponse.results."""

    topic_id: bytes = field(UUID)
    partitions: list[PartitionResult] = field(array(PartitionResult))


@message
class InitializeShareGroupStateResponse:
    """The InitializeShareGroupState response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.INITIALIZE_SHARE_GROUP_STATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    results: list[TopicResult] = field(array(TopicResult))
