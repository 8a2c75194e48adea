"""Broker-wide limits on the memory of requests and responses (docs/design/adr/0022-resource-limits.md).

`queued.max.request.bytes` has three independent shares, so that one kind of request cannot block another:

- A quarter is for the connections' receive buffers. When it is used up, connections read only a little at a time.
- A quarter is for large frames of up to POOLED_BUFFER_BYTES, which include the requests of ordinary producers.
- Half is for frames above that size.

A large frame reserves its whole size, and is not read while it waits for the reservation. It never needs a second one,
so partly received frames cannot deadlock.
"""

from __future__ import annotations

import asyncio
import mmap
from collections import OrderedDict
from typing import Final, Generic, Protocol, TypeVar

from odradek._platform import advise_huge_pages
from odradek.storage.limits import ResourceLimit

POOLED_BUFFER_BYTES: Final = 4 * 1024 * 1024
MAX_POOLED_BUFFERS: Final = 3
"""Number of large frame buffers kept for reuse. Faulting in new pages takes longer than receiving a frame."""
MAX_UNTRIMMED_BUFFERS: Final = 8
"""Number of buffers in use that may hold more memory than their frames have reserved."""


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

    def remove(self, holder: K) -> int:
        """Release a holder's amount and return it, or 0 if it holds nothing."""
        tenant = self.tenants.pop(holder, None)
        if tenant is None:
            return 0
        amounts = self.by_tenant[tenant]
        amount = amounts.pop(holder)
        if not amounts:
            del self.by_tenant[tenant]
        self.limit.add(-amount, tenant)
        return amount

    def find_heaviest_tenant(self) -> str:
        """Return the heaviest of the tenants that have a holder. There must be one."""
        return min(self.by_tenant, key=self.limit.available)

    def evict(self, tenant: str) -> K:
        """Remove and return a tenant's least recently updated holder, and record a hit."""
        holder = next(iter(self.by_tenant[tenant]))
        self.remove(holder)
        self.limit.record_hit(tenant)
        return holder


class _Share:
    """The reservations for one range of frame sizes, granted in arrival order."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.used_bytes = 0
        self.holders: dict[MemoryUser, int] = {}
        self.waiters: OrderedDict[MemoryUser, int] = OrderedDict()

    def fits(self, size: int) -> bool:
        """Return whether `size` bytes are available. A frame that exceeds the whole share is admitted alone."""
        return not self.holders or self.used_bytes + size <= self.max_bytes


class RequestMemory:
    """Accounts for received bytes and provides the buffers of large frames.

    Args:
        limit: `queued.max.request.bytes`.

    Attributes:
        is_buffering_restricted: Whether the receive buffers have used up their share.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self._limit = limit
        self._max_buffered_bytes = limit.maximum // 4
        self._buffered_bytes = 0
        self.is_buffering_restricted = False
        self._ordinary = _Share(limit.maximum // 4)
        self._oversized = _Share(limit.maximum // 2)
        self._shares = [self._ordinary, self._oversized]
        self.buffer_pool: list[mmap.mmap] = []
        self._is_pool_idle = True

    def add_buffered(self, delta_bytes: int) -> None:
        """Record a change in the size of a receive buffer."""
        self._buffered_bytes += delta_bytes
        self._limit.used += delta_bytes
        self.is_buffering_restricted = self._buffered_bytes > self._max_buffered_bytes

    def try_reserve(self, user: MemoryUser, size: int, is_buffer_full: bool) -> bool:
        """Reserve memory for a frame. If that fails and the receive buffer is full, queue the connection.

        Only half of a share is available before the buffer is full, so that size prefixes alone cannot exhaust it.

        Args:
            user: The connection.
            size: Size of the frame in bytes.
            is_buffer_full: Whether the connection has filled its receive buffer with the start of the frame.

        Returns:
            Whether the memory is reserved now.
        """
        share = self._ordinary if size <= POOLED_BUFFER_BYTES else self._oversized
        fits = share.fits(size) if is_buffer_full else share.used_bytes + size <= share.max_bytes // 2
        if fits and not share.waiters:
            self._reserve(share, user, size)
            return True
        if is_buffer_full:
            share.waiters[user] = size
            self._limit.hit_count += 1
        return False

    def _reserve(self, share: _Share, user: MemoryUser, size: int) -> None:
        share.holders[user] = size
        share.used_bytes += size
        self._limit.used += size

    def release(self, user: MemoryUser) -> None:
        """Release a connection's reservation, or remove it from the queue."""
        for share in self._shares:
            size = share.holders.pop(user, 0)
            share.used_bytes -= size
            self._limit.used -= size
            if share.waiters and (size or share.waiters.pop(user, 0)):
                asyncio.get_running_loop().call_soon(self._grant, share)

    def _grant(self, share: _Share) -> None:
        while share.waiters and share.fits(next(iter(share.waiters.values()))):
            user, size = share.waiters.popitem(last=False)
            self._reserve(share, user, size)
            user.on_frame_reserved(size)

    def is_blocking_others(self, user: MemoryUser) -> bool:
        """Return whether other connections wait for the share in which `user` has a reservation."""
        return any(user in share.holders and bool(share.waiters) for share in self._shares)

    def find_contenders(self) -> dict[MemoryUser, int]:
        """Return the frame size of each holder and waiter in the shares that have waiters."""
        contended = [share for share in self._shares if share.waiters]
        return {user: size for share in contended for user, size in (*share.holders.items(), *share.waiters.items())}

    def try_demote(self, user: MemoryUser) -> bool:
        """Move a long-lived reservation out of the share that ordinary producers need."""
        size = self._ordinary.holders.get(user, 0)
        if not size or not self._oversized.fits(size):
            return False
        self.release(user)
        self._reserve(self._oversized, user, size)
        return True

    def acquire_buffer(self, size: int) -> mmap.mmap:
        """Return a buffer of at least `size` bytes, or raise OSError. It uses memory only as data arrives."""
        if size > POOLED_BUFFER_BYTES:
            return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        self._is_pool_idle = False
        pool = self.buffer_pool
        buffer = pool.pop() if pool else mmap.mmap(-1, POOLED_BUFFER_BYTES, flags=mmap.MAP_PRIVATE)
        end = size + -size % mmap.PAGESIZE
        if len(self._ordinary.holders) + len(self._oversized.holders) > MAX_UNTRIMMED_BUFFERS and end < len(buffer):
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

    The size of a response is known only once it is in memory, so the limit is enforced by closing connections.

    Args:
        limit: `odradek.queued.max.response.bytes`.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self._holders: Holders[Closeable] = Holders(limit)

    def update(self, user: Closeable, size: int, tenant: str) -> None:
        """Record a connection's usage. Above the limit, close the heaviest tenant's longest stalled connections.

        Args:
            user: The connection. It is never closed by its own call, so one response can exceed the limit.
            size: Bytes in memory. 0 releases the usage.
            tenant: The connection's current tenant.
        """
        holders, limit = self._holders, self._holders.limit
        holders.remove(user)
        if not size:
            return
        limit.add(size, tenant)
        while limit.used > limit.maximum and holders.tenants:
            heaviest = holders.find_heaviest_tenant()
            if limit.available(tenant) < limit.available(heaviest) and limit.used - size <= limit.maximum:
                break
            holders.evict(heaviest).close()
        limit.add(-size, tenant)
        holders.update(user, size, tenant)
