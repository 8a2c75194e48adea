"""PushTelemetry (key 72), version 0, flexible throughout."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, BYTES, INT8, INT16, INT32, UUID
from odradek.protocol.codec.schema import field, message


@message
class PushTelemetryRequest:
    """The PushTelemetry request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.PUSH_TELEMETRY
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    client_instance_id: bytes = field(UUID)
    subscription_id: int = field(INT32)
    terminating: bool = field(BOOL)
    compression_type: int = field(INT8)
    metrics: bytes = field(BYTES)


@message
class PushTelemetryResponse:
    """The PushTelemetry response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.PUSH_TELEMETRY
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
