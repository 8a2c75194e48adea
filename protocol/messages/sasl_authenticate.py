"""SaslAuthenticate (key 36), versions 0 to 2, flexible since 2.

- v1: response adds session_lifetime_ms.
- v2: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BYTES, INT16, INT64, STRING
from odradek.protocol.codec.schema import field, message


@message
class SaslAuthenticateRequest:
    """The SaslAuthenticate request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.SASL_AUTHENTICATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    auth_bytes: bytes = field(BYTES)


@message
class SaslAuthenticateResponse:
    """The SaslAuthenticate response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.SASL_AUTHENTICATE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 2
    FLEXIBLE_SINCE: ClassVar[int] = 2

    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    auth_bytes: bytes = field(BYTES)
    session_lifetime_ms: int = field(INT64, since=1)
