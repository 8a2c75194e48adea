"""Heartbeat (key 12), versions 0 to 4, flexible since 4.

- v1: response adds throttle_time_ms.
- v2: same layout as v1.
- v3: request adds group_instance_id.
- v4: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING
from odradek.protocol.codec.schema import field, message


@message
class HeartbeatRequest:
    """The Heartbeat request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.HEARTBEAT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 4

    group_id: str = field(STRING)
    generation_id: int = field(INT32)
    member_id: str = field(STRING)
    group_instance_id: str | None = field(STRING, since=3, nullable=True, default=None)


@message
class HeartbeatResponse:
    """The Heartbeat response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.HEARTBEAT
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 4

    throttle_time_ms: int = field(INT32, since=1)
    error_code: int = field(INT16)
