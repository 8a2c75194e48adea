"""OffsetDelete (key 47), version 0, never flexible."""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE, ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class OffsetDeleteRequestPartition:
    """An element of OffsetDeleteRequestTopic.partitions."""

    partition_index: int = field(INT32)


@message
class OffsetDeleteRequestTopic:
    """An element of OffsetDeleteRequest.topics."""

    name: str = field(STRING)
    partitions: list[OffsetDeleteRequestPartition] = field(array(OffsetDeleteRequestPartition))


@message
class OffsetDeleteRequest:
    """The OffsetDelete request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.OFFSET_DELETE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    topics: list[OffsetDeleteRequestTopic] = field(array(OffsetDeleteRequestTopic))


@message
class OffsetDeleteResponsePartition:
    """An element of OffsetDeleteResponseTopic.partitions."""

    partition_index: int = field(INT32)
    error_code: int = field(INT16)


@message
class OffsetDeleteResponseTopic:
    """An element of OffsetDeleteResponse.topics."""

    name: str = field(STRING)
    partitions: list[OffsetDeleteResponsePartition] = field(array(OffsetDeleteResponsePartition))


@message
class OffsetDeleteResponse:
    """The OffsetDelete response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.OFFSET_DELETE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    error_code: int = field(INT16)
    throttle_time_ms: int = field(INT32)
    topics: list[OffsetDeleteResponseTopic] = field(array(OffsetDeleteResponseTopic))
