"""Broker-wide limits on the memory of requests and responses (docs/design/adr/0022-resource-limits.md).

The memory for requests has independent pools, so that one kind of request cannot block another:

- A quarter is for the connections' receive buffers. When it is used up, connections read only a little at a time.
  Long pipelines of Produce requests may use half of it, which is divided among the tenants.
- A quarter is for large frames of up to POOLED_BUFFER_BYTES, which include the requests of ordinary producers.
- Half is for frames above that size.
- Frames that are too large for both pools are received one at a time, in addition to the limit.

A large frame reserves its whole size, and is not read while it waits for the reservation. It never needs a second one,
so partly received frames cannot deadlock. The waiting tenants are served in turn. One tenant cannot fill a pool, so
another tenant's first frame does not wait for it (see `ResourceLimit.can_grant`).
"""

from __future__ import annotations

import asyncio
import mmap
from typing import Final, Generic, Protocol, TypeVar

from odradek._platform import advise_huge_pages
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue

POOLED_BUFFER_BYTES: Final = 4 * 1024 * 1024
MAX_POOLED_BUFFERS: Final = 3
"""Number of large frame buffers kept for reuse. Faulting in new pages takes longer than receiving a frame."""
MAX_UNTRIMMED_BUFFERS: Final = 8
"""Number of buffers in use that may hold more memory than their frames have reserved."""
MAX_FRAME_PERCENT: Final = 40
"""The largest part of a pool that one frame takes. Two such frames fit into a share, so one slow client blocks none."""
LONG_WAIT_S: Final = 1.0
"""A shorter wait for memory is ordinary back-pressure, and does not count as a hit."""


K = TypeVar("K")


class Closeable(Protocol):
    """A Kafka or HTTP connection."""

    def close(self) -> None:
        """Close the connection, which releases its memory."""


class MemoryUser(Closeable, Protocol):
    """A connection that receives large frames."""

    def on_frame_reserved(self, size: int) -> None:
        """Continue with the frame that was waiting for memory."""


class Holders(Generic[K]):
    """The objects that count towards a limit, such as connections, from which a pool chooses what to evict.

    Attributes:
        by_tenant: The amount of each holder, least recently updated first.
        tenants: The tenant that was charged for each holder.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self.limit = limit
        self.by_tenant: dict[str, dict[K, int]] = {}
        self.tenants: dict[K, str] = {}

    def update(self, holder: K, amount: int, tenant: str) -> None:
        """Set a holder's amount and tenant, without checking the limit."""
        self.remove(holder)
        self.tenants[holder] = tenant
        self.by_tenant.setdefault(tenant, {})[holder] = amount
        self.limit.add(amount, tenant)

    def remove(self, holder: K) -> None:
        """Release a holder's amount, if it has one."""
        tenant = self.tenants.pop(holder, None)
        if tenant is None:
            return
        amounts = self.by_tenant[tenant]
        self.limit.add(-amounts.pop(holder), tenant)
        if not amounts:
            del self.by_tenant[tenant]

    def evict(self) -> K:
        """Remove and return the heaviest tenant's least recently updated holder, which must exist, and record a hit."""
        tenant = max(self.by_tenant, key=lambda each: self.limit.used_by_tenant.get(each, 0))
        holder = next(iter(self.by_tenant[tenant]))
        self.remove(holder)
        self.limit.record_hit(tenant)
        return holder


class _FramePool:
    """The reservations for one range of frame sizes."""

    def __init__(self, size_bytes: int) -> None:
        self.limit = ResourceLimit("", size_bytes)
        self.max_frame_bytes = size_bytes * MAX_FRAME_PERCENT // 100
        self.waiters: RoundRobinQueue[_Frame] = RoundRobinQueue()
        self.is_grant_scheduled = False


class _Frame:
    """A large frame that has a reservation or waits for one."""

    def __init__(self, user: MemoryUser, pool: _FramePool, size: int, tenant: str) -> None:
        self.user = user
        self.pool = pool
        self.size = size
        self.tenant = tenant
        self.queued_at = 0.0  # event loop time

    def fits(self) -> bool:
        return self.pool.limit.can_grant(self.size, self.tenant)


class RequestMemory:
    """Accounts for received bytes and provides the buffers of large frames.

    Args:
        limit: A part of the request budget, or `queued.max.request.bytes`.

    Attributes:
        is_buffering_restricted: Whether the receive buffers have used up their pool.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self._limit = limit
        self._max_buffered_bytes = limit.maximum // 4
        self._buffered_bytes = 0
        self.is_buffering_restricted = False
        self._pipelines = ResourceLimit("", self._max_buffered_bytes // 2)
        self._ordinary = _FramePool(limit.maximum // 4)
        self._ordinary.max_frame_bytes = min(self._ordinary.max_frame_bytes, POOLED_BUFFER_BYTES)
        self._oversized = _FramePool(limit.maximum // 2)
        self._exclusive = _FramePool(1)
        self._pools = [self._ordinary, self._oversized, self._exclusive]
        self._reserved: dict[MemoryUser, _Frame] = {}
        self._waiting: dict[MemoryUser, _Frame] = {}
        self.buffer_pool: list[mmap.mmap] = []
        self._is_pool_idle = True

    def add_buffered(self, delta_bytes: int, tenant: str) -> None:
        """Record a change in the size of a receive buffer."""
        self._buffered_bytes += delta_bytes
        self._limit.add(delta_bytes, tenant)
        self.is_buffering_restricted = self._buffered_bytes > self._max_buffered_bytes

    def add_pipelined(self, delta_bytes: int, tenant: str) -> None:
        """Record a change in the size of a long pipeline."""
        self._pipelines.add(delta_bytes, tenant)
        self.add_buffered(delta_bytes, tenant)

    def can_extend_pipeline(self, tenant: str) -> bool:
        """Return whether a tenant's long pipelines may grow."""
        return not self.is_buffering_restricted and self._pipelines.available(tenant) > 0

    def try_add_buffered(self, delta_bytes: int, tenant: str) -> bool:
        """Like `add_buffered`, but record a hit and return False if growth would exceed the tenant's share."""
        if self.is_buffering_restricted and delta_bytes > max(0, self._limit.available(tenant)):
            self._limit.record_hit(tenant)
            return False
        self.add_buffered(delta_bytes, tenant)
        return True

    def try_reserve(self, user: MemoryUser, size: int, is_buffer_full: bool, tenant: str) -> bool:
        """Reserve memory for a frame. If that fails and the receive buffer is full, queue the connection.

        Only a third of a pool is available before the buffer is full, so that size prefixes alone cannot exhaust it.

        Args:
            size: Size of the frame in bytes.
            is_buffer_full: Whether the connection has filled its receive buffer with the start of the frame.

        Returns:
            Whether the memory is reserved now.
        """
        pool = self._ordinary
        if size > pool.max_frame_bytes:
            pool = self._oversized if size <= self._oversized.max_frame_bytes else self._exclusive
        if not is_buffer_full and pool.limit.used + size > pool.limit.maximum // 3:
            return False
        frame = _Frame(user, pool, size, tenant)
        if frame.fits() and tenant not in pool.waiters and not pool.is_grant_scheduled:
            self._reserve(frame)
            return True
        if is_buffer_full:
            frame.queued_at = asyncio.get_running_loop().time()
            self._waiting[user] = frame
            pool.waiters.add(frame, tenant)
        return False

    def _reserve(self, frame: _Frame) -> None:
        self._reserved[frame.user] = frame
        self._count(frame, frame.size)

    def _count(self, frame: _Frame, delta_bytes: int) -> None:
        frame.pool.limit.add(delta_bytes, frame.tenant)
        self._limit.add(delta_bytes, frame.tenant)

    def release(self, user: MemoryUser) -> None:
        """Release a connection's reservation, or remove it from the queue."""
        frame = self._reserved.pop(user, None)
        if frame is not None:
            self._count(frame, -frame.size)
        elif user in self._waiting:
            frame = self._waiting.pop(user)
            frame.pool.waiters.discard(frame, frame.tenant)
        if frame is not None and frame.pool.waiters.size and not frame.pool.is_grant_scheduled:
            frame.pool.is_grant_scheduled = True
            asyncio.get_running_loop().call_soon(self._grant, frame.pool)

    def _grant(self, pool: _FramePool) -> None:
        pool.is_grant_scheduled = False
        while (frame := pool.waiters.pop_eligible(lambda waiting, _: waiting.fits())) is not None:
            del self._waiting[frame.user]
            self._reserve(frame)
            frame.user.on_frame_reserved(frame.size)

    def record_long_waits(self, now: float) -> None:
        """Record a hit for each tenant and pool with a frame that has waited for LONG_WAIT_S of event loop time."""
        for pool in self._pools:
            for frame in pool.waiters.list_first_items():
                if now - frame.queued_at >= LONG_WAIT_S:
                    self._limit.record_hit(frame.tenant)

    def is_blocking_others(self, user: MemoryUser) -> bool:
        """Return whether a tenant waits for the pool in which `user` has a reservation.

        Tenants that hold more memory than the tenant of `user` are ignored.
        """
        frame = self._reserved.get(user)
        if frame is None:
            return False
        held = frame.pool.limit.used_by_tenant
        return any(held.get(each.tenant, 0) <= held[frame.tenant] for each in frame.pool.waiters.list_first_items())

    def is_starving_lighter_tenant(self, user: MemoryUser, queued_before: float) -> bool:
        """Return whether `user` belongs to the heaviest tenant, and a lighter tenant's next frame does not fit.

        The waiting frame counts towards its tenant. Otherwise announcing a huge frame would disconnect other clients.

        Args:
            user: A connection that has a reservation.
            queued_before: Frames that began to wait after this event loop time are ignored.
        """
        frame = self._reserved[user]
        pool, held = frame.pool, frame.pool.limit.used_by_tenant
        for waiting in pool.waiters.list_first_items():
            is_lighter = held.get(waiting.tenant, 0) + waiting.size < held[frame.tenant]
            if is_lighter and waiting.queued_at < queued_before and not waiting.fits():
                return frame.tenant == pool.limit.find_heaviest_tenant()
        return False

    def evict_for_waiters(self) -> None:
        """In each pool for which a tenant without a reservation waits, close the heaviest tenant's connections."""
        for pool in self._pools:
            if any(each.tenant not in pool.limit.used_by_tenant for each in pool.waiters.list_first_items()):
                heaviest = pool.limit.find_heaviest_tenant()
                for user, frame in list(self._reserved.items()):
                    if frame.pool is pool and frame.tenant == heaviest:
                        user.close()

    def try_demote(self, user: MemoryUser) -> bool:
        """Move a long-lived reservation out of the pool that ordinary producers need."""
        frame = self._reserved.get(user)
        if (
            frame is None
            or frame.pool is not self._ordinary
            or not self._oversized.limit.can_grant(frame.size, frame.tenant)
        ):
            return False
        self.release(user)
        self._reserve(_Frame(user, self._oversized, frame.size, frame.tenant))
        return True

    def acquire_buffer(self, size: int) -> mmap.mmap:
        """Return a buffer of at least `size` bytes, or raise OSError. It uses memory only as data arrives."""
        if size > POOLED_BUFFER_BYTES:
            return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        self._is_pool_idle = False
        pool = self.buffer_pool
        buffer = pool.pop() if pool else mmap.mmap(-1, POOLED_BUFFER_BYTES, flags=mmap.MAP_PRIVATE)
        end = size + -size % mmap.PAGESIZE
        if len(self._reserved) > MAX_UNTRIMMED_BUFFERS and end < len(buffer):
            buffer.madvise(mmap.MADV_DONTNEED, end)
            advise_huge_pages(buffer, enabled=False)  # they would round the usage up to 2 MiB
        return buffer

    def release_buffer(self, buffer: mmap.mmap) -> None:
        """Offer a buffer for reuse. No handler may be using it."""
        if len(buffer) == POOLED_BUFFER_BYTES and len(self.buffer_pool) < MAX_POOLED_BUFFERS:
            self.buffer_pool.append(buffer)

    def release_idle_pool(self) -> None:
        """Unmap the pooled buffers if none was needed since the previous call."""
        if self._is_pool_idle:
            self.buffer_pool.clear()
        self._is_pool_idle = True


class ResponseMemory:
    """Accounts for responses that their sockets could not accept immediately.

    Above half of the limit, fetch responses shrink and listings wait, which slows down the clients that are reading.
    The size of a response is known only once it is in memory, so the limit itself is enforced by closing connections.
    The largest response is exempt, so that a response of any size can be sent.

    Args:
        limit: A part of the request budget.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self._holders: Holders[Closeable] = Holders(limit)
        self._updated_at: dict[Closeable, float] = {}  # event loop time

    def update(self, user: Closeable, size: int, tenant: str) -> None:
        """Record a connection's progress. Above the limit, close the heaviest tenant's longest stalled connections.

        Args:
            user: The connection. It is never closed by its own call.
            size: Bytes in memory. 0 releases the usage.
        """
        holders, limit = self._holders, self._holders.limit
        holders.remove(user)
        if not size:
            self._updated_at.pop(user, None)
            return
        while holders.tenants and limit.used + size > limit.maximum:
            largest = max([max(sizes.values()) for sizes in holders.by_tenant.values()])
            if limit.used + size - max(size, largest) <= limit.maximum:
                break
            holders.evict().close()
        holders.update(user, size, tenant)
        self._updated_at[user] = asyncio.get_running_loop().time()

    def is_draining(self, tenant: str) -> bool:
        """Return whether a tenant's clients are reading so much that its next large response should wait.

        Stalled clients and the largest response do not count, so that no single client delays the others.
        """
        holders = self._holders
        if not holders.limit.is_half_used or tenant not in holders.by_tenant:
            return False
        active_since = asyncio.get_running_loop().time() - LONG_WAIT_S
        sizes = [size for user, size in holders.by_tenant[tenant].items() if self._updated_at[user] > active_since]
        return bool(sizes) and sum(sizes) - max(sizes) > holders.limit.maximum // 2

    def close_stalled(self, updated_before: float) -> None:
        """While memory is scarce, close the connections that have read nothing since an event loop time."""
        limit = self._holders.limit
        for user, tenant in list(self._holders.tenants.items()):
            if limit.is_half_used and self._updated_at[user] < updated_before:
                limit.record_hit(tenant)
                self.update(user, 0, tenant)
                user.close()
