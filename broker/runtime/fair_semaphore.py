"""A semaphore whose slots are divided among tenants."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from odradek.storage.limits import ResourceLimit


class FairSemaphore:
    """Grants slots to the waiting tenants in turn, and to the waiters of one tenant in arrival order.

    A tenant gets a second slot only within its share, so by default it never takes the last free one. The caller bounds
    the number of waiters.

    Args:
        limit: The number of slots. Waiting for a slot is normal and does not count as a hit.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self.limit = limit
        self._waiters: OrderedDict[str, OrderedDict[asyncio.Future[None], None]] = OrderedDict()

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
        return tenant in self._waiters or not self._has_slot_for(tenant)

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
        queue = self._waiters.setdefault(tenant, OrderedDict())
        queue[waiter] = None
        try:
            await waiter
        except BaseException:
            if waiter in queue:
                del queue[waiter]
                if not queue:
                    del self._waiters[tenant]
            elif not waiter.cancelled():
                self.release(tenant)
            raise

    def release(self, tenant: str) -> None:
        """Return a slot."""
        limit, waiters = self.limit, self._waiters
        limit.add(-1, tenant)
        # While a slot is free, only tenants that hold one are skipped, so the search is short.
        while limit.used < limit.maximum and (chosen := next(filter(self._has_slot_for, waiters), None)) is not None:
            queue = waiters.pop(chosen)
            waiter, _ = queue.popitem(last=False)
            if queue:
                waiters[chosen] = queue
            if not waiter.cancelled():
                limit.add(1, chosen)
                waiter.set_result(None)

    def _has_slot_for(self, tenant: str) -> bool:
        limit = self.limit
        return limit.used < limit.maximum and (tenant not in limit.used_by_tenant or limit.available(tenant) > 0)
