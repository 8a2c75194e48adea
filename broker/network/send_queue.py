"""A connection's ordered queue of unsent bytes and file regions. Nothing else writes to the transport.

A region is a byte range of a log segment. File regions are sent from the page cache with sendfile. Memory regions
already hold their data and are sent as bytes. Small cached file regions are copied and coalesced with adjacent buffers.
If a file ends before its region does, the connection must close, because the response's size prefix has already been
sent. A region keeps its file open until it is released, which happens after sending or when the queue is cleared.

A cold region (one not in the page cache) is loaded in an executor, and the kernel is advised to prefetch the data after
it. The queue remembers how far each file has been prefetched, and prefetches further as the consumer reads on, so that
the consumer's next region is already cached. A consumer at the log end reads only cached data and causes no
prefetching.
"""

from __future__ import annotations

import errno
import os
from enum import Enum
from typing import Any, Final

from odradek._platform import MSG_MORE, is_resident, read_resident
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.transport import Transport
from odradek.broker.runtime.threads import current_threads
from odradek.protocol.codec.writer import BYTES_LIKE
from odradek.storage.env.page_cache import FADVISE_CHUNK_BYTES, read_ahead_end
from odradek.storage.errors import DiskBusy
from odradek.storage.segment.region import FileRegion, MemoryRegion

MAX_COALESCE_BYTES: Final = 32 * 1024
"""Regions up to this size are copied, which takes one system call. Using sendfile takes four, and ends a packet."""

MAX_GATHER_BYTES: Final = 256 * 1024
"""No more buffers are added to a sendmsg call of this size. This also bounds the copies that a connection holds."""

MAX_JOINED_BYTES: Final = 8 * 1024
"""Up to this total size, joining buffers costs less than passing them to sendmsg."""

MAX_IOVECS: Final = 128
ITEM_OVERHEAD_BYTES: Final = 80

SEND_CHUNK_BYTES: Final = 1024 * 1024
"""Size of the chunks in which a region is looked up in the page cache, loaded and sent.

This limits the duration of one sendfile call and the amount of data loaded from disk at a time.
"""


MAX_PREFETCH_FILES: Final = 64
"""Maximum number of files for which a connection tracks a prefetch position. The oldest entry is evicted first."""


class SendStatus(Enum):
    """The result of flushing a send queue."""

    DRAINED = 0
    SOCKET_FULL = 1
    COLD = 2
    """The next region is not in the page cache. Load it in an executor, then flush again."""
    YIELDED = 3
    """The time slice is used up. Flush again in a later event loop iteration."""


class TruncatedRegionError(Exception):
    """A segment file ended before the end of the region being sent."""


class SendQueue:
    """The pending output of one socket, in order."""

    __slots__ = (
        "_items",
        "_memory_bytes",
        "_page_loader",
        "_prefetch_ends",
        "_region_cached_bytes",
        "_region_sent_bytes",
        "_send",
        "_threads",
        "_transport",
        "size_bytes",
    )

    def __init__(self, transport: Transport, page_loader: PageCacheLoader) -> None:
        self._transport = transport
        self._send = transport.send
        self._page_loader = page_loader
        self._threads = current_threads.get()
        self._prefetch_ends: dict[int, int] | None = None  # file descriptor -> end of the prefetched range
        self._items: list[Any] = []
        self._region_sent_bytes = 0  # bytes already sent of the region at the head of the queue
        self._region_cached_bytes = 0  # bytes at the start of that region known to be in the page cache
        self.size_bytes = 0
        self._memory_bytes = 0  # the result of `memory_bytes`, or 0 if buffers were added since

    def __bool__(self) -> bool:
        return bool(self._items)

    def add(self, buffers: list[Any]) -> None:
        """Queue bytes-like objects and regions."""
        self._memory_bytes = 0
        for buffer in buffers:
            size = len(buffer)
            if size:
                self.size_bytes += size
                self._items.append(buffer.data if isinstance(buffer, MemoryRegion) else buffer)

    def memory_bytes(self) -> int:
        """Return an upper estimate of the memory that the queue holds until it has drained."""
        if not self._memory_bytes:
            size = copied_size = 0
            for item in self._items:
                if isinstance(item, (bytes, bytearray)):
                    size += len(item)
                elif isinstance(item, memoryview):
                    size += memoryview(item.obj).nbytes  # a view keeps the whole buffer alive
                elif len(item) <= MAX_COALESCE_BYTES:
                    copied_size += len(item)
            self._memory_bytes = size + min(copied_size, MAX_GATHER_BYTES) + ITEM_OVERHEAD_BYTES * len(self._items)
        return self._memory_bytes + self._transport.unsent_bytes

    def list_files(self) -> set[int]:
        """Return the descriptors of the files that the queue keeps open."""
        return {item.fd for item in self._items if not isinstance(item, (bytes, bytearray, memoryview))}

    def flush(self) -> SendStatus:
        """Send as much as possible within one time slice, without blocking.

        Raises:
            OSError: The socket failed.
            TruncatedRegionError: A file is shorter than its region.
        """
        items = self._items
        deadline_ns = self._threads.monotonic_ns() + TIME_SLICE_NS if self.size_bytes > MAX_GATHER_BYTES else 0
        try:
            while self.size_bytes:
                if not self._send_buffers() and not self._send_region_chunk(items[0]):
                    return SendStatus.COLD
                if self.size_bytes > MAX_GATHER_BYTES and self._threads.monotonic_ns() >= deadline_ns:
                    return SendStatus.YIELDED
        except (BlockingIOError, InterruptedError):
            return SendStatus.SOCKET_FULL
        return SendStatus.DRAINED

    def _send_buffers(self) -> bool:
        """Send the leading buffers and small regions in one call. Return False if the first item needs sendfile."""
        items = self._items
        count = size = 0
        while count < min(len(items), MAX_IOVECS) and size < MAX_GATHER_BYTES:
            buffer = items[count]
            if type(buffer) not in BYTES_LIKE:
                buffer = self._try_copy(buffer)
                if buffer is None:
                    break
                items[count] = buffer
            count += 1
            size += len(buffer)
        if not count:
            return False
        flags = MSG_MORE if count < len(items) else 0
        if count == 1 or size <= MAX_JOINED_BYTES:
            sent = self._send(items[0] if count == 1 else b"".join(items[:count]), flags)
        else:
            sent = self._transport.sendmsg(items[:count], (), flags)
        self.size_bytes -= sent
        if not self.size_bytes:
            items.clear()
            return True
        count = 0
        while sent >= len(items[count]):
            sent -= len(items[count])
            count += 1
        del items[:count]
        if sent:
            items[0] = memoryview(items[0])[sent:]
        return True

    def _try_copy(self, region: object) -> bytearray | None:
        """If a region is small and in the page cache, release it and return a copy of its bytes."""
        if (
            not isinstance(region, FileRegion)
            or region.size > MAX_COALESCE_BYTES
            or self._region_cached_bytes  # it was loaded for sendfile, and may be partly sent
            or (self._prefetch_ends and region.fd in self._prefetch_ends)
        ):
            return None
        data = read_resident(region.fd, region.position, region.size)
        if data is not None:
            region.release()
        return data

    def _send_region_chunk(self, region: Any) -> bool:
        """Send the next chunk of a region. Return False if the chunk is not in the page cache."""
        already_sent = self._region_sent_bytes
        chunk_size = min(len(region) - already_sent, SEND_CHUNK_BYTES)
        if already_sent >= self._region_cached_bytes:
            if not is_resident(region.fd, region.position + already_sent, chunk_size):
                return False
            if self._prefetch_ends and not already_sent:
                self._advance_prefetch(region, self._prefetch_ends)
            self._region_cached_bytes = already_sent + chunk_size
        chunk_size = min(chunk_size, self._region_cached_bytes - already_sent)
        position = region.position + already_sent
        file = region.queued_file if isinstance(region, FileRegion) else None
        # On an isolated disk, sendfile is safe only if no write holds the inode lock and the cache probes work.
        try:
            if file is None or (file.queue.is_idle(file) and read_resident(file.fd, position, 1) is not None):
                sent = self._transport.sendfile(region.fd, position, chunk_size)
            else:
                sent = self._send(file.read_at(min(chunk_size, MAX_GATHER_BYTES), position))
        except OSError as error:
            if isinstance(error, DiskBusy) or error.errno == errno.EIO:  # a page between the probes was not cached
                return False  # loading it reports a read error
            raise
        if not sent:
            raise TruncatedRegionError("segment file is shorter than the region being sent")
        self.size_bytes -= sent
        self._region_sent_bytes = already_sent + sent
        if self._region_sent_bytes == len(region):
            self._items.pop(0)
            self._region_sent_bytes = self._region_cached_bytes = 0
            region.release()
        return True

    def cold_range(self) -> tuple[Any, int, int]:
        """Return the (region, file position, size) to load after a flush returned COLD."""
        region = self._items[0]
        size = min(len(region) - self._region_sent_bytes, SEND_CHUNK_BYTES)
        return region, region.position + self._region_sent_bytes, size

    def plan_prefetch(self) -> int:
        """Choose how far to prefetch when loading `cold_range()`, and remember that position for the file.

        Returns:
            The file position to prefetch up to, or 0 if the prefetch for an earlier chunk already covers the range.
        """
        region, position, _ = self.cold_range()
        prefetch_ends = self._prefetch_ends
        if prefetch_ends is None:
            prefetch_ends = self._prefetch_ends = {}
        if self._region_sent_bytes and position < prefetch_ends.get(region.fd, 0):
            return 0
        if len(prefetch_ends) >= MAX_PREFETCH_FILES and region.fd not in prefetch_ends:
            del prefetch_ends[next(iter(prefetch_ends))]
        remaining_bytes = region.position + len(region) - position
        prefetch_ends[region.fd] = end = read_ahead_end(position, remaining_bytes, self._page_loader.max_prefetch_bytes)
        return end

    def _advance_prefetch(self, region: Any, prefetch_ends: dict[int, int]) -> None:
        """Prefetch further ahead of `region`. If the region is past the prefetched range, stop prefetching.

        The range is extended only if enough of the file remains to justify an executor call. Otherwise a consumer that
        has caught up with the log end would cause such a call on every read.
        """
        prefetched_end = prefetch_ends.get(region.fd)
        if prefetched_end is None:
            return
        if region.position >= prefetched_end:
            del prefetch_ends[region.fd]
            return
        end = read_ahead_end(region.position, len(region), self._page_loader.max_prefetch_bytes)
        file = region.queued_file if isinstance(region, FileRegion) else None
        try:
            file_size = os.fstat(region.fd).st_size if file is None else file.size()
        except DiskBusy:
            return
        if min(end, file_size) - prefetched_end >= FADVISE_CHUNK_BYTES:
            prefetch_ends[region.fd] = end
            self._page_loader.start_prefetch(region, prefetched_end, end)

    def mark_loaded(self) -> None:
        """Record that `cold_range()` was loaded. The next flush sends it without checking the page cache again."""
        region, _, size = self.cold_range()
        self._region_cached_bytes = min(len(region), self._region_sent_bytes + size)

    def clear(self) -> None:
        """Discard all queued data and release the regions."""
        for buffer in self._items:
            release_if_region(buffer)
        self._items.clear()
        self.size_bytes = 0


def release_if_region(buffer: Any) -> None:
    """Release a response buffer if it is a region."""
    if not isinstance(buffer, (bytes, bytearray, memoryview)):
        buffer.release()
