"""Encodes length-prefixed fields for the specialised codecs. Flexible versions use compact lengths (KIP-482)."""

from struct import Struct
from typing import Final

from odradek.protocol.records.varint import encode_uvarint

_pack_int16: Final = Struct(">h").pack
_pack_int32: Final = Struct(">i").pack


def encode_length(length: int, is_flexible: bool) -> bytes:
    """Encode the length of an array or records field. -1 means null."""
    return encode_uvarint(length + 1) if is_flexible else _pack_int32(length)


def encode_string(value: str, is_flexible: bool) -> bytes:
    """Encode a UTF-8 string with its length."""
    data = value.encode()
    return (encode_uvarint(len(data) + 1) if is_flexible else _pack_int16(len(data))) + data
