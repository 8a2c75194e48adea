"""DescribeLogDirs (key 35), versions 1 to 5, flexible since 2.

- v2: flexible.
- v3: response adds error_code.
- v4: response adds total_bytes, usable_bytes.
- v5: response adds is_cordoned.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class DescribableLogDirTopic:
    """An element of DescribeLogDirsRequest.topics."""

    topic: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class DescribeLogDirsRequest:
    """The DescribeLogDirs request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_LOG_DIRS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 5
    FLEXIBLE_SINCE: ClassVar[int] = 2

    topics: list[DescribableLogDirTopic] | None = field(array(DescribableLogDirTopic), nullable=True)
    include_forecast: bool = field(BOOL, since=2, tag=10_000)
    """An extension of Odradek, which Kafka skips."""


@message
class DescribeLogDirsPartition:
    """An element of DescribeLogDirsTopic.partitions."""

    partition_index: int = field(INT32)
    partition_size: int = field(INT64)
    offset_lag: int = field(INT64)
    is_future_key: bool = field(BOOL)


@message
class DescribeLogDirsTopic:
    """An element of DescribeLogDirsResult.topics."""

    name: str = field(STRING)
    partitions: list[DescribeLogDirsPartition] = field(array(DescribeLogDirsPartition))


@message
class DescribeLogDirsResult:
    """An element of DescribeLogDirsResponse.results."""

    error_code: int = field(INT16)
    log_dir: str = field(STRING)
    topics: list[DescribeLogDirsTopic] = field(array(DescribeLogDirsTopic))
    total_bytes: int = field(INT64, since=4, default=-1)
    usable_bytes: int = field(INT64, since=4, default=-1)
    is_cordoned: bool = field(BOOL, since=5)
    forecast: str = field(STRING, since=2, tag=10_000)
    """An extension of Odradek, sent only on request: a JSON object that says when the directory will be full."""


@message
class DescribeLogDirsResponse:
    """The DescribeLogDirs response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_LOG_DIRS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 5
    FLEXIBLE_SINCE: ClassVar[int] = 2

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16, since=3)
    results: list[DescribeLogDirsResult] = field(array(DescribeLogDirsResult))
