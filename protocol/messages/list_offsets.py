"""ListOffsets (key 2), versions 1 to 11, flexible since 6.

- v2: request adds isolation_level; response adds throttle_time_ms.
- v3: same layout as v2.
- v4: request adds current_leader_epoch; response adds leader_epoch.
- v5: same layout as v4.
- v6: flexible.
- v7: same layout as v6.
- v8: same layout as v7.
- v9: same layout as v8.
- v10: request adds timeout_ms.
- v11: same layout as v10.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT8, INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message

# Special timestamps.
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5
EARLIEST_PENDING_UPLOAD = -6

UNKNOWN_OFFSET = -1
"""The result if no record is as late as the timestamp."""
CONSUMER_REPLICA_ID = -1
"""Requests with any other replica id (followers and debugging tools) can see up to the log end offset."""


@message
class ListOffsetsPartition:
    """An element of ListOffsetsTopic.partitions."""

    partition_index: int = field(INT32)
    current_leader_epoch: int = field(INT32, since=4, default=-1)
    timestamp: int = field(INT64)


@message
class ListOffsetsTopic:
    """An element of ListOffsetsRequest.topics."""

    name: str = field(STRING)
    partitions: list[ListOffsetsPartition] = field(array(ListOffsetsPartition))


@message
class ListOffsetsRequest:
    """The ListOffsets request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.LIST_OFFSETS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 11
    FLEXIBLE_SINCE: ClassVar[int] = 6

    replica_id: int = field(INT32)
    isolation_level: int = field(INT8, since=2)
    topics: list[ListOffsetsTopic] = field(array(ListOffsetsTopic))
    timeout_ms: int = field(INT32, since=10)


@message
class ListOffsetsPartitionResponse:
    """An element of ListOffsetsTopicResponse.partitions."""

    partition_index: int = field(INT32)
    error_code: int = field(INT16)
    timestamp: int = field(INT64, default=-1)
    offset: int = field(INT64, default=-1)
    leader_epoch: int = field(INT32, since=4, default=-1)


@message
class ListOffsetsTopicResponse:
    """An element of ListOffsetsResponse.topics."""

    name: str = field(STRING)
    partitions: list[ListOffsetsPartitionResponse] = field(array(ListOffsetsPartitionResponse))


@message
class ListOffsetsResponse:
    """The ListOffsets response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.LIST_OFFSETS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 11
    FLEXIBLE_SINCE: ClassVar[int] = 6

    throttle_time_ms: int = field(INT32, since=2)
    topics: list[ListOffsetsTopicResponse] = field(array(ListOffsetsTopicResponse))
