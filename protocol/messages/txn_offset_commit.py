"""TxnOffsetCommit (key 28), versions 0 to 6, flexible since 3.

- v1: same layout as v0.
- v2: request adds committed_leader_epoch.
- v3: request adds generation_id_or_member_epoch, member_id, group_instance_id; flexible.
- v4: same layout as v3.
- v5: same layout as v4.
- v6: topic_id replaces the topic name in the request and the response.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class TxnOffsetCommitRequestPartition:
    """An element of TxnOffsetCommitRequestTopic.partitions."""

    partition_index: int = field(INT32)
    committed_offset: int = field(INT64)
    committed_leader_epoch: int = field(INT32, since=2, default=-1)
    committed_metadata: str | None = field(STRING, nullable=True)


@message
class TxnOffsetCommitRequestTopic:
    """An element of TxnOffsetCommitRequest.topics."""

    name: str = field(STRING, until=5)
    topic_id: bytes = field(UUID, since=6)
    partitions: list[TxnOffsetCommitRequestPartition] = field(array(TxnOffsetCommitRequestPartition))


@message
class TxnOffsetCommitRequest:
    """The TxnOffsetCommit request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.TXN_OFFSET_COMMIT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 6
    FLEXIBLE_SINCE: ClassVar[int] = 3

    transactional_id: str = field(STRING)
    group_id: str = field(STRING)
    producer_id: int = field(INT64)
    producer_epoch: int = field(INT16)
    generation_id_or_member_epoch: int = field(INT32, since=3, default=-1)
    member_id: str = field(STRING, since=3)
    group_instance_id: str | None = field(STRING, since=3, nullable=True, default=None)
    topics: list[TxnOffsetCommitRequestTopic] = field(array(TxnOffsetCommitRequestTopic))


@message
class TxnOffsetCommitResponsePartition:
    """An element of TxnOffsetCommitResponseTopic.partitions."""

    partition_index: int = field(INT32)
    error_code: int = field(INT16)


@message
class TxnOffsetCommitResponseTopic:
    """An element of TxnOffsetCommitResponse.topics."""

    name: str = field(STRING, until=5)
    topic_id: bytes = field(UUID, since=6)
    partitions: list[TxnOffsetCommitResponsePartition] = field(array(TxnOffsetCommitResponsePartition))


@message
class TxnOffsetCommitResponse:
    """The TxnOffsetCommit response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.TXN_OFFSET_COMMIT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 6
    FLEXIBLE_SINCE: ClassVar[int] = 3

    throttle_time_ms: int = field(INT32)
    topics: list[TxnOffsetCommitResponseTopic] = field(array(TxnOffsetCommitResponseTopic))
