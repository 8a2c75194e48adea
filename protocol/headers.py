"""The frame size prefix, and request and response headers.

Every request and response starts with an int32 size, so an oversized frame can be rejected before any of it is
buffered.

Flexible versions use request header v2 and response header v1. Other versions use request header v1 and response header
v0. The client ID always has an int16 length, even in v2. ApiVersions always uses response header v0, because the client
must read that response to learn which versions the broker supports. For an unknown API version, parsing stops after the
correlation ID, because the rest of the header may have an unknown layout.
"""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from typing import Any, Final

from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.codec.primitives import MAX_STRING_BYTES
from odradek.protocol.codec.reader import read_tags
from odradek.protocol.codec.serde import encode
from odradek.protocol.errors import ProtocolError

SIZE_PREFIX_BYTES: Final = 4
_CLIENT_ID_POSITION: Final = 10

_SIZE: Final = Struct(">i")
unpack_size: Final = _SIZE.unpack_from
pack_size_into: Final = _SIZE.pack_into

_HEADER_THROUGH_CLIENT_ID_LENGTH: Final = Struct(">hhih")
_unpack_header_start: Final = Struct(">hhi").unpack_from
_CORRELATION_ID: Final = Struct(">i")

_FLEXIBLE_REQUEST_SINCE: dict[int, int] = {int(key): versions.flexible_since for key, versions in VERSIONS.items()}
_FLEXIBLE_RESPONSE_SINCE: dict[int, int] = {**_FLEXIBLE_REQUEST_SINCE}
del _FLEXIBLE_RESPONSE_SINCE[ApiKey.API_VERSIONS]
_VERSIONS_BY_KEY: Final[dict[int, tuple[int, int, int]]] = {
    int(key): (versions.min_version, versions.max_version, versions.flexible_since)
    for key, versions in VERSIONS.items()
}


class UnsupportedVersion(ProtocolError):
    """The request uses an API key or version that the schemas do not define.

    Args:
        correlation_id: ID from the request header, needed to respond to an unsupported ApiVersions request.
    """

    def __init__(self, api_key: int, api_version: int, correlation_id: int) -> None:
        api_name = ApiKey(api_key).name if api_key in _VERSIONS_BY_KEY else f"UNKNOWN({api_key})"
        super().__init__(f"{api_name} version {api_version} is not supported")
        self.api_name = api_name
        self.api_key = api_key
        self.api_version = api_version
        self.correlation_id = correlation_id


class RequestHeader:
    """The decoded header of a request. `body_position` is the position of the request body in the frame.

    Args:
        frame: The request without its size prefix.

    Raises:
        UnsupportedVersion: The API key or version is unknown.
        ProtocolError: The header is malformed.
    """

    __slots__ = ("api_key", "api_version", "body_position", "client_id", "correlation_id")

    def __init__(self, frame: memoryview) -> None:
        try:
            start: tuple[int, int, int] = _unpack_header_start(frame)
            api_key, version, correlation_id = start
            versions = _VERSIONS_BY_KEY.get(api_key)
            if versions is None:
                raise UnsupportedVersion(api_key, version, correlation_id)
            min_version, max_version, flexible_since = versions
            if not min_version <= version <= max_version:
                raise UnsupportedVersion(api_key, version, correlation_id)
            client_id, position = None, _CLIENT_ID_POSITION
            length = frame[position - 2] << 8 | frame[position - 1]
            if length <= MAX_STRING_BYTES:  # otherwise negative, which means null
                position += length
                client_id = frame[_CLIENT_ID_POSITION:position].tobytes().decode()
            if version >= flexible_since:
                position = read_tags(frame, position, len(frame))[1] if frame[position] else position + 1
        except (IndexError, StructError, UnicodeDecodeError) as error:
            raise ProtocolError(f"malformed request header: {error}") from error
        if position > len(frame):
            raise ProtocolError("truncated request header")
        self.api_key = api_key
        self.api_version = version
        self.correlation_id = correlation_id
        self.client_id: str | None = client_id
        self.body_position: int = position


def guess_client_id(frame: memoryview) -> str:
    """Return the client ID of an unsupported request for diagnostics, or "" if its header has another layout."""
    if len(frame) < _CLIENT_ID_POSITION:
        return ""
    length: int = _HEADER_THROUGH_CLIENT_ID_LENGTH.unpack_from(frame)[-1]
    if not 0 <= length <= len(frame) - _CLIENT_ID_POSITION:
        return ""
    return frame[_CLIENT_ID_POSITION : _CLIENT_ID_POSITION + length].tobytes().decode(errors="replace")


def encode_request_header(api_key: int, version: int, correlation_id: int, client_id: str) -> bytes:
    """Encode a request header, without the size prefix.

    Args:
        version: API version, which determines the header version.

    Returns:
        A v2 header with no tagged fields for a flexible version, otherwise a v1 header.
    """
    encoded_client_id = client_id.encode()
    header = (
        _HEADER_THROUGH_CLIENT_ID_LENGTH.pack(api_key, version, correlation_id, len(encoded_client_id))
        + encoded_client_id
    )
    return header + b"\0" if version >= _FLEXIBLE_REQUEST_SINCE[api_key] else header


def encode_response_header(api_key: int, version: int, correlation_id: int) -> bytes:
    """Encode a response header, without the size prefix.

    Args:
        version: API version, which determines the header version.

    Returns:
        A v1 header with no tagged fields for a flexible version, otherwise a v0 header. ApiVersions always uses v0.
    """
    header = _CORRELATION_ID.pack(correlation_id)
    flexible_since = _FLEXIBLE_RESPONSE_SINCE.get(api_key)
    return header if flexible_since is None or version < flexible_since else header + b"\0"


def encode_response_frame(body: Any, api_key: int, version: int, correlation_id: int) -> list[Any]:
    """Encode a complete response.

    Args:
        body: A response message, or its encoding as bytes.

    Returns:
        The size prefix, header and body as a list of buffers. A Blob in a records field is a separate element.
    """
    prefix = bytes(SIZE_PREFIX_BYTES) + encode_response_header(api_key, version, correlation_id)
    buffers: list[Any] = [bytearray(prefix + body)] if isinstance(body, bytes) else encode(body, version, prefix)
    pack_size_into(buffers[0], 0, sum(len(buffer) for buffer in buffers) - SIZE_PREFIX_BYTES)
    return buffers
