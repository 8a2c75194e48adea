"""Envelope (key 58), version 0, flexible. It carries a request that a broker forwards for a client (KIP-590)."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BYTES, INT16
from odradek.protocol.codec.schema import field, message


@message
class EnvelopeRequest:
    """The Envelope request. `request_data` is a request header and body, without the size prefix."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ENVELOPE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    request_data: bytes = field(BYTES)
    request_principal: bytes | None = field(BYTES, nullable=True)
    client_host_address: bytes = field(BYTES)


@message
class EnvelopeResponse:
    """The Envelope response. `response_data` is a response header and body, without the size prefix."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ENVELOPE
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    response_data: bytes | None = field(BYTES, nullable=True)
    error_code: int = field(INT16)
