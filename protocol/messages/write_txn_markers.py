"""WriteTxnMarkers (key 27), versions 1 to 2, flexible throughout.

- v2: request adds transaction_version.

Tags from 10000 are Odradek's own, which Kafka ignores. Brokers in cluster mode use them to reject delayed requests.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class WritableTxnMarkerTopic:
    """An element of WritableTxnMarker.topics."""

    name: str = field(STRING)
    partition_indexes: list[int] = field(array(INT32))
    leader_epochs: list[int] = field(array(INT32), since=2, tag=10_000)
    topic_id: bytes = field(UUID, since=2, tag=10_001)


@message
class WritableTxnMarker:
    """An element of WriteTxnMarkersRequest.markers."""

    producer_id: int = field(INT64)
    producer_epoch: int = field(INT16)
    transaction_result: bool = field(BOOL)
    topics: list[WritableTxnMarkerTopic] = field(array(WritableTxnMarkerTopic))
    coordinator_epoch: int = field(INT32)
    transaction_version: int = field(INT8, since=2)


@message
class WriteTxnMarkersRequest:
    """The WriteTxnMarkers request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.WRITE_TXN_MARKERS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 1

    markers: list[WritableTxnMarker] = field(array(WritableTxnMarker))
    sender_token: int = field(INT64, since=2, tag=10_001)
    sequence: int = field(INT64, since=2, tag=10_002)


@message
class WritableTxnMarkerPartitionResult:
    """An element of WritableTxnMarkerTopicResult.partitions."""

    partition_index: int = field(INT32)
    error_code: int = field(INT16)


@message
class WritableTxnMarkerTopicResult:
    """An element of WritableTxnMarkerResult.topics."""

    name: str = field(STRING)
    partitions: list[WritableTxnMarkerPartitionResult] = field(array(WritableTxnMarkerPartitionResult))


@message
class WritableTxnMarkerResult:
    """An element of WriteTxnMarkersResponse.markers."""

    producer_id: int = field(INT64)
    topics: list[WritableTxnMarkerTopicResult] = field(array(WritableTxnMarkerTopicResult))


@message
class WriteTxnMarkersResponse:
    """The WriteTxnMarkers response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.WRITE_TXN_MARKERS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 1

    markers: list[WritableTxnMarkerResult] = field(array(WritableTxnMarkerResult))
