"""DescribeConfigs (key 32), versions 1 to 4, flexible since 4.

- v2: same layout as v1.
- v3: request adds include_documentation; response adds config_type, documentation.
- v4: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class DescribeConfigsResource:
    """An element of DescribeConfigsRequest.resources."""

    resource_type: int = field(INT8)
    resource_name: str = field(STRING)
    configuration_keys: list[str] | None = field(array(STRING), nullable=True)


@message
class DescribeConfigsRequest:
    """The DescribeConfigs request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_CONFIGS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 4

    resources: list[DescribeConfigsResource] = field(array(DescribeConfigsResource))
    include_synonyms: bool = field(BOOL)
    include_documentation: bool = field(BOOL, since=3)


@message
class DescribeConfigsSynonym:
    """An element of DescribeConfigsResourceResult.synonyms."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)
    source: int = field(INT8)


@message
class DescribeConfigsResourceResult:
    """An element of DescribeConfigsResult.configs."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)
    read_only: bool = field(BOOL)
    config_source: int = field(INT8, default=-1)
    is_sensitive: bool = field(BOOL)
    synonyms: list[DescribeConfigsSynonym] = field(array(DescribeConfigsSynonym))
    config_type: int = field(INT8, since=3)
    documentation: str | None = field(STRING, since=3, nullable=True)


@message
class DescribeConfigsResult:
    """An element of DescribeConfigsResponse.results."""

    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    resource_type: int = field(INT8)
    resource_name: str = field(STRING)
    configs: list[DescribeConfigsResourceResult] = field(array(DescribeConfigsResourceResult))


@message
class DescribeConfigsResponse:
    """The DescribeConfigs response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_CONFIGS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 4

    throttle_time_ms: int = field(INT32)
    results: list[DescribeConfigsResult] = field(array(DescribeConfigsResult))
