"""AlterConfigs (key 33), versions 0 to 2, flexible since 2.

- v1: same layout as v0.
- v2: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class AlterableConfig:
    """An element of AlterConfigsResource.configs."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)


@message
class AlterConfigsResource:
    """An element of AlterConfigsRequest.resources."""

    resource_type: int = field(INT8)
    resource_name: str = field(STRING)
    configs: list[AlterableConfig] = field(array(AlterableConfig))


@message
class AlterConfigsRequest:
    """The AlterConfigs request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_CONFIGS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    resources: list[AlterConfigsResource] = field(array(AlterConfigsResource))
    validate_only: bool = field(BOOL)


@message
class AlterConfigsResourceResponse:
    """An element of AlterConfigsResponse.responses."""

    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    resource_type: int = field(INT8)
    resource_name: str = field(STRING)


@message
class AlterConfigsResponse:
    """The AlterConfigs response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_CONFIGS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    throttle_time_ms: int = field(INT32)
    responses: list[AlterConfigsResourceResponse] = field(array(AlterConfigsResourceResponse))
