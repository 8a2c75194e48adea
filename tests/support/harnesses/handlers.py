"""Calls an API handler with messages that have passed through the codec."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

from odradek.broker.api.routes import build_handler_table
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime.tasks import start_inline
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.messages import RESPONSES


def as_coroutine_function(function: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Wrap a function that returns an awaitable only if it has to wait, so that a test can always await it."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        return await resolve(function(*args, **kwargs))

    return call


async def await_operation(operation: DelayedOperation) -> Any:
    """Return a delayed operation's response. Cancelling the caller cancels the operation."""
    future = asyncio.get_running_loop().create_future()
    operation.set_callbacks(future.set_result, future.set_exception)
    try:
        return await future
    except asyncio.CancelledError:
        operation.cancel()
        raise


async def call_handler(api: Any, request: Any, context: RequestContext) -> Any:
    """Encode `request`, pass it to its route in `api`, and return the decoded response or None.

    Like a shared receive buffer, the frame is overwritten as soon as the handler suspends.
    """
    api_key, version = request.API_KEY, context.api_version
    route = build_handler_table([api])[api_key]
    body = bytearray(encode_bytes(request, version))
    decoded = decode(type(request), version, body)
    result = route.handler(decoded, context)
    if inspect.isawaitable(result):
        is_done, result = start_inline(result)
        if not is_done:
            body[:] = bytes(len(body))
            result = await result
    if isinstance(result, DelayedOperation):
        result = await await_operation(result)
    if result is None:
        return None
    return decode(RESPONSES[api_key], version, encode_bytes(result, version))
