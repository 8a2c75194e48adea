"""Encodes and decodes the calls of `peers.READERS` and their replies (ADR 40).

A call is the JSON array `[version, reader name, *arguments]`. A reply is `["", result]` or `[HTTP status, reason]`.
The functions import msgspec on first use, because a single node loads this module without the `cluster` extra.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, TypeVar, get_type_hints

from odradek._version import VERSION
from odradek.broker.api.forwarding import CONSOLE_READ_PREFIX, MAX_RESPONSE_BYTES, ForwardingError
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.names import FinalName, is_long_name
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.truncation import truncate_view
from odradek.broker.web.server import HttpError, HttpUser

logger = logging.getLogger(__name__)

T = TypeVar("T")
Reader = Callable[..., Awaitable[T]]
"""Takes the components, the user and the arguments of a call. Its annotations define the encoding."""
VERSION_INDEPENDENT_READER = "read_member_state"
MAX_CALL_BYTES = 200_000
"""Enough for the longest group id, even if each character is escaped."""
_reported_readers: set[Reader[Any]] = set()
"""The readers whose decoding failure has been logged. Every page view would repeat the message."""


async def send_call(
    components: MonitoredComponents, user: HttpUser, node_id: int, reader: Reader[Any], *args: object
) -> bytes:
    """Run `reader` on another broker and return the reply for `decode_reply`, or raise HttpError (503)."""
    if (forwarder := components.get_forwarder()) is None:
        raise HttpError(UNAVAILABLE, "the broker is not ready")
    call = CONSOLE_READ_PREFIX + encode_call(reader.__name__, *args)
    try:
        return await forwarder.send(call, principal=user.principal, host=user.host, node_id=node_id)
    except ForwardingError as error:
        raise HttpError(UNAVAILABLE, str(error)) from error


def encode_call(reader_name: str, *args: object) -> bytes:
    """Encode a call for `decode_call`."""
    return _encode([VERSION, reader_name, *args])


def decode_call(readers: Mapping[str, Reader[Any]], call: bytes) -> tuple[Reader[Any], list[object]]:
    """Return the reader and its validated arguments. Any client can send a call if the cluster has no authorizer.

    Raises:
        HttpError: The call is malformed (400), or the caller runs another version (503).
    """
    import msgspec

    with suppress(ValueError, TypeError, KeyError, RecursionError):
        version, name, *args = msgspec.json.decode(call[:MAX_CALL_BYTES], type=list)
        if version != VERSION and name != VERSION_INDEPENDENT_READER:
            raise HttpError(UNAVAILABLE, "the brokers run different versions of Odradek")
        hints = list(get_type_hints(readers[name]).values())[2:-1]
        return readers[name], [msgspec.convert(arg, hint) for arg, hint in zip(args, hints, strict=True)]
    raise HttpError("400 Bad Request", "malformed console request")


def encode_reply(reply: list[Any]) -> bytes:
    """Encode a status and a value, or an error if the result is too large."""
    encoded = _encode(truncate_view(reply))
    if len(encoded) > MAX_RESPONSE_BYTES:
        return _encode([UNAVAILABLE, "the page has too much data to send to another broker"])
    return encoded


def decode_reply(reader: Reader[T], reply: bytes) -> T:
    """Return the result of `reader` from the reply of `serve_read`.

    Raises:
        HttpError: The reply contains this error, or cannot be decoded (503).
    """
    import msgspec

    try:
        status, value = msgspec.json.decode(reply, type=tuple[str, msgspec.Raw])
        if status:
            raise HttpError(status, msgspec.json.decode(value, type=str))
        view = msgspec.json.decode(value, type=get_type_hints(reader)["return"])
    except (ValueError, RecursionError) as error:
        if reader not in _reported_readers:
            _reported_readers.add(reader)
            logger.warning("decoding a console reply failed reader=%s reason=%s", reader.__name__, error)
        raise HttpError(UNAVAILABLE, "another broker sent a reply that cannot be decoded") from error
    # The sender has already shortened the names. The cache lets the rows that repeat a name share one string.
    result: T = truncate_view(view, shorten=cache(lambda name: FinalName(name) if is_long_name(name) else name))
    return result


def _encode(value: object) -> bytes:
    import msgspec

    to_exact_str = str.__str__  # msgspec does not encode subclasses such as FinalName
    try:
        return msgspec.json.encode(value, enc_hook=to_exact_str)
    except UnicodeEncodeError:  # a lone surrogate, as in a path that is not UTF-8, must not hide the whole report
        text = json.dumps(msgspec.to_builtins(value, enc_hook=to_exact_str), ensure_ascii=False)
        return text.encode(errors="replace")
