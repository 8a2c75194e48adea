"""Produce (key 0), versions 3 to 13, flexible since 9.

- v4: same layout as v3.
- v5: response adds log_start_offset.
- v6: same layout as v5.
- v7: same layout as v6.
- v8: response adds record_errors, error_message.
- v9: flexible.
- v10: response adds node_endpoints, current_leader.
- v11: same layout as v10.
- v12: same layout as v11.
- v13: request adds topic_id and drops name; response adds topic_id and drops name.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, RECORDS, STRING, UUID, RecordData, array
from odradek.protocol.codec.schema import field, message


@message
class PartitionProduceData:
    """An element of TopicProduceData.partition_data."""

    index: int = field(INT32)
    records: RecordData | None = field(RECORDS, nullable=True)


@message
class TopicProduceData:
    """An element of ProduceRequest.topic_data."""

    name: str = field(STRING, until=12)
    topic_id: bytes = field(UUID, since=13)
    partition_data: list[PartitionProduceData] = field(array(PartitionProduceData))


@message
class ProduceRequest:
    """The Produce request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.PRODUCE
    MIN_VERSION: ClassVar[int] = 3
    MAX_VERSION: ClassVar[int] = 13
    FLEXIBLE_SINCE: ClassVar[int] = 9

    transactional_id: str | None = field(STRING, nullable=True, default=None)
    acks: int = field(INT16)
    timeout_ms: int = field(INT32)
    topic_data: list[TopicProduceData] = field(array(TopicProduceData))


@message
class BatchIndexAndErrorMessage:
    """An element of PartitionProduceResponse.record_errors."""

    batch_index: int = field(INT32)
    batch_index_error_message: str | None = field(STRING, nullable=True, default=None)


@message
class LeaderIdAndEpoch:
    """The value of PartitionProduceResponse.current_leader."""

    leader_id: int = field(INT32, default=-1)
    leader_epoch: int = field(INT32, default=-1)


@message
class PartitionProduceResponse:
    """An element of TopicProduceResponse.partition_responses."""

    index: int = field(INT32)
    error_code: int = field(INT16)
    base_offset: int = field(INT64)
    log_append_time_ms: int = field(INT64, default=-1)
    log_start_offset: int = field(INT64, since=5, default=-1)
    record_errors: list[BatchIndexAndErrorMessage] = field(array(BatchIndexAndErrorMessage), since=8)
    error_message: str | None = field(STRING, since=8, nullable=True, default=None)
    current_leader: LeaderIdAndEpoch = field(LeaderIdAndEpoch, since=10, tag=0)


@message
class TopicProduceResponse:
    """An element of ProduceResponse.responses."""

    name: str = field(STRING, until=12)
    topic_id: bytes = field(UUID, since=13)
    partition_responses: list[PartitionProduceResponse] = field(array(PartitionProduceResponse))


@message
class NodeEndpoint:
    """An element of ProduceResponse.node_endpoints."""

    node_id: int = field(INT32)
    host: str = field(STRING)
    port: int = field(INT32)
    rack: str | None = field(STRING, nullable=True, default=None)


@message
class ProduceResponse:
    """The Produce response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.PRODUCE
    MIN_VERSION: ClassVar[int] = 3
    MAX_VERSION: ClassVar[int] = 13
    FLEXIBLE_SINCE: ClassVar[int] = 9

    responses: list[TopicProduceResponse] = field(array(TopicProduceResponse))
    throttle_time_ms: int = field(INT32)
    node_endpoints: list[NodeEndpoint] = field(array(NodeEndpoint), since=10, tag=0)
