"""Runs a segment check without blocking the event loop."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from odradek.broker.runtime.descriptors import retry_transient, retry_transient_io
from odradek.storage.errors import StorageFailure
from odradek.storage.log.integrity import SegmentCheck


async def run_check(check: SegmentCheck, run_step: Callable[[Callable[[], bool]], Awaitable[bool]]) -> None:
    """Run a check and apply its result, unless the segment is removed meanwhile.

    Args:
        check: A new check.
        run_step: Calls a blocking function in an executor.

    Raises:
        StorageFailure: The segment cannot be read or corrected.
    """

    async def advance() -> bool:
        return check.is_valid() and await run_step(check.run_step)

    try:
        while await retry_transient_io(advance):
            pass
    except StorageFailure:
        if check.is_valid():
            raise
    else:
        await retry_transient(check.apply)
