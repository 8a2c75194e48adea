"""DescribeTransactions (key 65), version 0, flexible throughout."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class DescribeTransactionsRequest:
    """The DescribeTransactions request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_TRANSACTIONS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    transactional_ids: list[str] = field(array(STRING))


@message
class TopicData:
    """An element of TransactionState.topics."""

    topic: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class TransactionState:
    """An element of DescribeTransactionsResponse.transaction_states."""

    error_code: int = field(INT16)
    transactional_id: str = field(STRING)
    transaction_state: str = field(STRING)
    transaction_timeout_ms: int = field(INT32)
    transaction_start_time_ms: int = field(INT64)
    producer_id: int = field(INT64)
    producer_epoch: int = field(INT16)
    topics: list[TopicData] = field(array(TopicData))


@message
class DescribeTransactionsResponse:
    """The DescribeTransactions response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_TRANSACTIONS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    transaction_states: list[TransactionState] = field(array(TransactionState))
