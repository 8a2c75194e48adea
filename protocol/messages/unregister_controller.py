"""UnregisterController (key 94), version 0, flexible throughout."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING
from odradek.protocol.codec.schema import field, message


@message
class UnregisterControllerRequest:
    """The UnregisterController request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.UNREGISTER_CONTROLLER
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    controller_id: int = field(INT32)


@message
class UnregisterControllerResponse:
    """The UnregisterController response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.UNREGISTER_CONTROLLER
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
