"""A semaphore whose slots are divided among tenants."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue


class FairSemaphore:
    """Grants slots to the waiting tenants in turn, and to the waiters of one tenant in arrival order.

    A tenant gets a second slot only within its share, so it never takes the last free one. The caller bounds
    the number of waiters.
    """

    def __init__(self, slot_count: int) -> None:
        self.limit = ResourceLimit(maximum=slot_count)
        self._waiters: RoundRobinQueue[tuple[asyncio.Future[None], str]] = RoundRobinQueue()

    @asynccontextmanager
    async def hold(self, tenant: str) -> AsyncIterator[None]:
        """Hold a slot for the duration of an `async with` block."""
        await self.acquire(tenant)
        try:
            yield
        finally:
            self.release(tenant)

    def is_locked(self, tenant: str) -> bool:
        """Return whether a tenant would have to wait for a slot."""
        return tenant in self._waiters or not self.limit.can_grant(1, tenant)

    def try_acquire(self, tenant: str) -> bool:
        """Take a slot if that needs no waiting."""
        if self.is_locked(tenant):
            return False
        self.limit.add(1, tenant)
        return True

    async def acquire(self, tenant: str) -> None:
        """Wait for a slot. A cancelled call holds none."""
        if self.try_acquire(tenant):
            return
        waiter = asyncio.get_running_loop().create_future()
        entry = waiter, tenant
        self._waiters.add(entry, tenant)
        try:
            await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled():
                self.release(tenant)
            else:
                self._waiters.discard(entry, tenant)
            raise

    def release(self, tenant: str) -> None:
        """Return a slot."""
        limit, waiters = self.limit, self._waiters
        limit.add(-1, tenant)
        # While a slot is free, only tenants that hold one are skipped, so the search is short.
        while limit.used < limit.maximum and (entry := waiters.pop_eligible(lambda _, key: limit.can_grant(1, key))):
            waiter, chosen = entry
            if not waiter.cancelled():
                limit.add(1, chosen)
                waiter.set_result(None)
