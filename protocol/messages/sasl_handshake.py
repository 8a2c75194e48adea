"""SaslHandshake (key 17), versions 0 to 1, never flexible.

- v1: same layout as v0.
"""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE, ApiKey
from odradek.protocol.codec.primitives import INT16, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class SaslHandshakeRequest:
    """The SaslHandshake request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.SASL_HANDSHAKE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    mechanism: str = field(STRING)


@message
class SaslHandshakeResponse:
    """The SaslHandshake response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.SASL_HANDSHAKE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    error_code: int = field(INT16)
    mechanisms: list[str] = field(array(STRING))
