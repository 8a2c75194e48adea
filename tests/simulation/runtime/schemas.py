"""The schema processes, which run the real operations."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

MAX_DELAY_S = 1.0


class SimulatedSchemaProcessor:
    """Runs each operation on the event loop, after a delay that is usually short."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    async def run(self, tenant: str, operation: Callable[..., T], /, *args: object, **kwargs: object) -> T:
        await asyncio.sleep(0.001 + MAX_DELAY_S * self._rng.random() ** 32)
        return operation(*args, **kwargs)

    async def close(self) -> None:
        pass
