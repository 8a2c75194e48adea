"""Slow reference codec that runs `construct` definitions directly, used to test the generated codecs."""

from functools import cache
from io import BytesIO
from typing import Any

from construct import ConstructError

from odradek.protocol.codec.schema import build_struct
from odradek.protocol.errors import ProtocolError

_cached_struct = cache(build_struct)


def decode_interpreted(message_type: type, version: int, data: bytes) -> Any:
    """Decode a message, ignoring trailing bytes and raising ProtocolError if it is malformed."""
    try:
        return _cached_struct(message_type, version).parse_stream(BytesIO(data))
    except ConstructError as error:
        raise ProtocolError(str(error)) from error


def encode_interpreted(message: Any, version: int) -> bytes:
    """Encode a message by interpreting its definition."""
    message_type: Any = type(message)
    return bytes(_cached_struct(message_type, version).build(message))
