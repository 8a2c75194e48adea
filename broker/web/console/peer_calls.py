"""Encodes and sends the calls of `peers.READERS`, and encodes and decodes their replies."""

from __future__ import annotations

import json
import zlib
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum
from functools import cache, partial
from operator import attrgetter
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

from odradek.broker.api.forwarding import CONSOLE_READ_PREFIX, MAX_RESPONSE_BYTES, ForwardingError
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.names import FinalName, is_long_name
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.truncation import truncate_view
from odradek.broker.web.server import HttpError, HttpUser

T = TypeVar("T")
Reader = Callable[..., Awaitable[T]]
"""Takes the components, the user and scalars or lists of them. Its annotations define the encoding."""
ROWS_PER_CHUNK = 200
_TRUNCATED_MARK = b"\n"
"""Ends a reply whose names are shortened. Earlier releases send them in full."""
_FIRST_VERSION = "0.1.0"
_FIRST_FINGERPRINTS = frozenset(
    ("4d68d281", "7ab72ba7", "93c170cc", "cb93198d", "5eb9424f", "901215bb", "4ae06996", "19d5f085", "6a59e35c")
)
"""The readers of brokers with schema version 2, which send and expect _FIRST_VERSION instead. Never add to these."""


async def send_call(
    components: MonitoredComponents, user: HttpUser, node_id: int, reader: Reader[Any], *args: object
) -> bytes:
    """Run `reader` on another broker and return the reply for `decode_reply`, or raise HttpError (503)."""
    if (forwarder := components.get_forwarder()) is None:
        raise HttpError(UNAVAILABLE, "the broker is not ready")
    call = CONSOLE_READ_PREFIX + json.dumps([compute_version(reader), reader.__name__, *args]).encode()
    try:
        return await forwarder.send(call, principal=user.principal, host=user.host, node_id=node_id)
    except ForwardingError as error:
        raise HttpError(UNAVAILABLE, str(error)) from error


def encode_reply(reply: list[Any]) -> bytes:
    """Encode a status and a value. Stop as soon as the result is too large, and return an error instead."""
    chunks, size_bytes = [], 0
    for chunk in _iterate_json(truncate_view(reply)):
        chunks.append(chunk.encode())
        size_bytes += len(chunk)
        if size_bytes >= MAX_RESPONSE_BYTES:
            return encode_reply([UNAVAILABLE, "the page has too much data to send to another broker"])
    return b"".join((*chunks, _TRUNCATED_MARK))


def _iterate_json(value: Any) -> Iterator[str]:
    """Encode long lists in chunks, because `json.dumps` holds the GIL and would block the event loop."""
    encode = partial(json.dumps, default=attrgetter("value"))
    if not value or not isinstance(value, (tuple, list)):
        yield encode(value)
        return
    step = ROWS_PER_CHUNK if len(value) > ROWS_PER_CHUNK else 1
    for start in range(0, len(value), step):
        yield "," if start else "["
        yield from _iterate_json(value[start]) if step == 1 else [encode(value[start : start + step])[1:-1]]
    yield "]"


@cache
def compute_version(reader: Reader[Any]) -> str:
    """Return a fingerprint of the types of a reader's arguments and result."""
    types = [_describe_type(hint) for hint in list(get_type_hints(reader).values())[2:]]
    fingerprint = f"{zlib.crc32(json.dumps(types).encode()):08x}"
    return _FIRST_VERSION if fingerprint in _FIRST_FINGERPRINTS else fingerprint


def _describe_type(hint: Any) -> object:
    """Describe what determines the encoding, independently of class names and of the Python version."""
    if origin := get_origin(hint):
        args = [_describe_type(arg) for arg in get_args(hint)]
        return sorted(args, key=str) if origin in (Union, UnionType, Literal) else [origin.__name__, *args]
    if not isinstance(hint, type):
        return repr(hint)
    if issubclass(hint, Enum):
        return [member.value for member in hint]
    return {name: _describe_type(field) for name, field in get_type_hints(hint).items()} or hint.__name__


def decode_reply(reader: Reader[T], reply: bytes) -> T:
    """Rebuild the result of `reader` from the reply of `serve_read`, or raise the HttpError that it contains."""
    status, value = json.loads(reply, parse_int=_parse_int)
    if status:
        raise HttpError(status, value)
    result: T = _decode(get_type_hints(reader)["return"], value)
    if reply.endswith(_TRUNCATED_MARK):
        # The cache lets the rows that repeat a name share one string.
        result = truncate_view(result, shorten=cache(lambda name: FinalName(name) if is_long_name(name) else name))
    return result


def _parse_int(text: str) -> int:
    """Unlike `int` itself, let `json.loads` hand the GIL to the event loop."""
    return int(text)


def _decode(hint: Any, value: Any) -> Any:
    if value is None or _is_scalar(hint):
        return value
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        return _decode(next(arg for arg in args if arg is not NoneType), value)
    if origin is dict:
        return {key: _decode(args[1], item) for key, item in value.items()}
    if origin is list or Ellipsis in args:
        return origin(_decode(args[0], item) for item in value)
    if origin is tuple:
        return tuple(map(_decode, args, value))
    if issubclass(hint, Enum):
        return hint(value)
    for position, field_hint in _find_nested_fields(hint):
        value[position] = _decode(field_hint, value[position])
    return hint._make(value)


@cache
def _is_scalar(hint: Any) -> bool:
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        return all(map(_is_scalar, get_args(hint)))
    return origin is Literal or hint in (bool, int, float, str, NoneType)


@cache
def _find_nested_fields(row_type: type) -> list[tuple[int, Any]]:
    return [(position, hint) for position, hint in enumerate(get_type_hints(row_type).values()) if not _is_scalar(hint)]
