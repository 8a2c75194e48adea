"""Connects to the first of several hosts or addresses that responds, even if some of them are silent."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout

T = TypeVar("T")
C = TypeVar("C")

NEXT_HOST_DELAY_S: Final = 0.5
"""An attempt that takes longer continues, while the next candidate is tried as well."""


async def resolve(host: str, port: int) -> list[str]:
    """Return the IP addresses of a host, or raise OSError."""
    entries = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)  # noqa: TID251 - opens no socket
    addresses: list[tuple[Any, ...]] = [address for *_, address in entries]
    return list(dict.fromkeys(f"{ip}%{ipv6[1]}" if ipv6 and ipv6[1] else ip for ip, _, *ipv6 in addresses))


async def connect_to_any(
    candidates: Sequence[T],
    connect: Callable[[T], Awaitable[C]],
    close: Callable[[C], object],
    *,
    rank_error: Callable[[Exception], Any],
    timeout_s: float | None = None,
) -> tuple[C, T]:
    """Return the first connection and its candidate. While one candidate is silent, the failed ones are retried.

    Args:
        candidates: Distinct hosts or addresses, in order of preference.
        connect: Makes one attempt.
        close: Closes a surplus connection.
        rank_error: Returns a sort key. If no attempt succeeds, the error with the highest one is raised.
        timeout_s: The time that each candidate gets at least, or None if the caller sets the deadline.
    """

    async def attempt(candidate: T) -> C | Exception:
        try:
            return await connect(candidate)
        except Exception as error:  # raised below, unless another candidate succeeds
            return error

    tasks, turns = TaskOwner("connect"), itertools.cycle(candidates)
    attempts: dict[T, asyncio.Task[Any]] = {}
    errors: dict[T | None, Exception] = {}
    try:
        async with timeout(timeout_s and timeout_s + NEXT_HOST_DELAY_S * (len(candidates) - 1)):
            while len(errors) < len(candidates):
                if (candidate := next(turns)) not in attempts:
                    attempts[candidate] = tasks.spawn("attempt", attempt(candidate))
                await asyncio.wait(attempts.values(), timeout=NEXT_HOST_DELAY_S, return_when=asyncio.FIRST_COMPLETED)
                for candidate in [candidate for candidate, task in attempts.items() if task.done()]:
                    if not isinstance(result := attempts.pop(candidate).result(), Exception):
                        return result, candidate
                    errors[candidate] = result
    except TimeoutError as error:
        errors[None] = error
    finally:
        for task in attempts.values():
            if not task.cancel() and not task.cancelled() and not isinstance(result := task.result(), Exception):
                close(result)
    raise max(errors.values(), key=rank_error)
