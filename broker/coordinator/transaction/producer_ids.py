"""Producer id allocation.

The controller reserves ids in blocks and persists only where each block ends. After a restart, the unused ids of the
last block are skipped, so no id is ever reused.

Mirrors Kafka's ProducerIdManager (KIP-730).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from odradek.broker.coordinator.errors import CoordinatorNotAvailable
from odradek.broker.metadata.controller.producer_ids import ProducerIdBlock
from odradek.broker.metadata.errors import ControllerClosed
from odradek.broker.runtime.waiting import MaybeAwaitable


class ProducerIdManager:
    """Generates producer ids for idempotent and transactional producers.

    Args:
        allocate: Reserves the next block of ids from the controller.
    """

    def __init__(self, allocate: Callable[[], Awaitable[ProducerIdBlock]]) -> None:
        self._allocate_block = allocate
        # Unused ids of the current block: [_next_id, _block_end).
        self._next_id = 0
        self._block_end = 0
        self._discard_count = 0
        # Not None while a block is being allocated. Concurrent callers wait on it.
        self._allocation_done: asyncio.Event | None = None

    def generate_producer_id(self) -> MaybeAwaitable[int]:
        """Return a producer id that has never been used.

        Raises:
            CoordinatorNotAvailable: A new block is needed and the controller is closed or unavailable.
        """
        return self._take_id() if self._next_id < self._block_end else self._wait_for_id()

    def _take_id(self) -> int:
        self._next_id += 1
        return self._next_id - 1

    async def _wait_for_id(self) -> int:
        while self._next_id >= self._block_end:
            if self._allocation_done is not None:
                await self._allocation_done.wait()
            else:
                await self._fetch_block()
        return self._take_id()

    def discard_block(self) -> None:
        """Skip the unused ids of the current block, and those of a block that is being allocated."""
        self._block_end = 0
        self._discard_count += 1

    async def _fetch_block(self) -> None:
        allocation_done = self._allocation_done = asyncio.Event()
        try:
            discard_count = self._discard_count
            block = await self._allocate_block()
            if discard_count == self._discard_count:
                self._next_id, self._block_end = block.first, block.first + block.size
        except ControllerClosed:
            raise CoordinatorNotAvailable from None
        finally:
            # Waiters check again and request a block themselves if this attempt failed.
            self._allocation_done = None
            allocation_done.set()
