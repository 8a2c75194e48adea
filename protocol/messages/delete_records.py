"""DeleteRecords (key 21), versions 0 to 2, flexible since 2.

- v1: same layout as v0.
- v2: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class DeleteRecordsPartition:
    """An element of DeleteRecordsTopic.partitions."""

    partition_index: int = field(INT32)
    offset: int = field(INT64)


@message
class DeleteRecordsTopic:
    """An element of DeleteRecordsRequest.topics."""

    name: str = field(STRING)
    partitions: list[DeleteRecordsPartition] = field(array(DeleteRecordsPartition))
    expected_topic_id: bytes = field(UUID, since=2, tag=10_000)
    """An extension of Odradek: unless this is zero, a topic with another id returns INCONSISTENT_TOPIC_ID."""


@message
class DeleteRecordsRequest:
    """The DeleteRecords request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_RECORDS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    topics: list[DeleteRecordsTopic] = field(array(DeleteRecordsTopic))
    timeout_ms: int = field(INT32)


@message
class DeleteRecordsPartitionResult:
    """An element of DeleteRecordsTopicResult.partitions."""

    partition_index: int = field(INT32)
    low_watermark: int = field(INT64)
    error_code: int = field(INT16)


@message
class DeleteRecordsTopicResult:
    """An element of DeleteRecordsResponse.topics."""

    name: str = field(STRING)
    partitions: list[DeleteRecordsPartitionResult] = field(array(DeleteRecordsPartitionResult))


@message
class DeleteRecordsResponse:
    """The DeleteRecords response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_RECORDS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    throttle_time_ms: int = field(INT32)
    topics: list[DeleteRecordsTopicResult] = field(array(DeleteRecordsTopicResult))
