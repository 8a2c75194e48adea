"""A connection's ordered queue of unsent bytes and file regions. This is the only caller of sendfile.

A region is a byte range of a log segment. File regions are sent from the page cache with `os.sendfile`. Memory regions
already hold their data and are sent as bytes. Small cached file regions are copied and coalesced with adjacent buffers.
If a file ends before its region does, the connection must close, because the response's size prefix has already been
sent. A region keeps its file open until it is released, which happens after sending or when the queue is cleared.

A cold region (one not in the page cache) is loaded in an executor, and the kernel is advised to prefetch the data after
it. The queue remembers how far each file has been prefetched, and prefetches further as the consumer reads on, so that
the consumer's next region is already cached. A consumer at the log end reads only cached data and causes no
prefetching.
"""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Iterable
from enum import Enum
from typing import Any, Final

from odradek._platform import MSG_MORE, is_resident, read_resident
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.storage.env.page_cache import FADVISE_CHUNK_BYTES, read_ahead_end
from odradek.storage.segment.region import FileRegion, MemoryRegion

MAX_COALESCE_BYTES: Final = 16 * 1024
"""Buffers up to this size are coalesced, because a short copy is cheaper than an extra iovec."""

MAX_COPIED_BYTES: Final = 64 * 1024
"""Limit on the total size of small regions copied for one response, which may cover many partitions."""

MAX_IOVECS: Final = 256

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


class TruncatedRegionError(Exception):
    """A segment file ended before the end of the region being sent."""


class SendQueue:
    """The pending output of one socket, in order."""

    __slots__ = (
        "_items",
        "_page_loader",
        "_prefetch_ends",
        "_region_cached_bytes",
        "_region_sent_bytes",
        "_socket",
        "size_bytes",
    )

    def __init__(self, sock: socket.socket, page_loader: PageCacheLoader) -> None:
        self._socket = sock
        self._page_loader = page_loader
        self._prefetch_ends: dict[int, int] | None = None  # file descriptor -> end of the prefetched range
        self._items: deque[Any] = deque()
        self._region_sent_bytes = 0  # bytes already sent of the region at the head of the queue
        self._region_cached_bytes = 0  # bytes at the start of that region known to be in the page cache
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._items)

    def add(self, buffers: Iterable[Any]) -> None:
        """Queue bytes-like objects and regions."""
        remaining_copy_bytes = MAX_COPIED_BYTES
        for buffer in buffers:
            size = len(buffer)
            if not size:
                continue
            self.size_bytes += size
            if type(buffer) is MemoryRegion:
                self._items.append(buffer.data)
            elif (
                type(buffer) is FileRegion
                and size <= MAX_COALESCE_BYTES
                and size <= remaining_copy_bytes
                and not self._prefetch_ends
            ):
                remaining_copy_bytes -= size
                self._items.append(_copy_if_cached(buffer))
            else:
                self._items.append(buffer)

    def flush(self) -> SendStatus:
        """Send as much as possible without blocking.

        Raises:
            OSError: The socket failed.
            TruncatedRegionError: A file is shorter than its region.
        """
        items = self._items
        try:
            while items:
                if isinstance(items[0], (bytes, bytearray, memoryview)):
                    self._send_bytes()
                    continue
                status = self._send_region_chunk(items[0])
                if status is not None:
                    return status
        except (BlockingIOError, InterruptedError):
            return SendStatus.SOCKET_FULL
        return SendStatus.DRAINED

    def _send_bytes(self) -> None:
        items = self._items
        if len(items) == 1:
            self._discard_sent_bytes(self._socket.send(items[0]))
            return
        iovecs: list[Any] = []
        small_buffers: list[Any] = []
        region_follows = False
        for buffer in items:
            if not isinstance(buffer, (bytes, bytearray, memoryview)):
                region_follows = True
                break
            if len(buffer) <= MAX_COALESCE_BYTES:
                small_buffers.append(buffer)
                continue
            if small_buffers:
                iovecs.append(b"".join(small_buffers))
                small_buffers = []
            iovecs.append(buffer)
            if len(iovecs) >= MAX_IOVECS:
                break
        if small_buffers:
            iovecs.append(b"".join(small_buffers))
        flags = MSG_MORE if region_follows else 0
        if len(iovecs) == 1:
            self._discard_sent_bytes(self._socket.send(iovecs[0], flags))
        else:
            self._discard_sent_bytes(self._socket.sendmsg(iovecs, (), flags))

    def _discard_sent_bytes(self, count: int) -> None:
        """Remove `count` bytes from the head of the queue."""
        items = self._items
        self.size_bytes -= count
        while count:
            buffer = items[0]
            size = len(buffer)
            if count < size:
                items[0] = memoryview(buffer)[count:]
                return
            items.popleft()
            count -= size

    def _send_region_chunk(self, region: Any) -> SendStatus | None:
        """Send the next chunk of a region and return None, or return COLD if the chunk is not in the page cache."""
        already_sent = self._region_sent_bytes
        chunk_size = min(len(region) - already_sent, SEND_CHUNK_BYTES)
        if already_sent >= self._region_cached_bytes:
            if not is_resident(region.fd, region.position + already_sent, chunk_size):
                return SendStatus.COLD
            if self._prefetch_ends and not already_sent:
                self._advance_prefetch(region, self._prefetch_ends)
            self._region_cached_bytes = already_sent + chunk_size
        chunk_size = min(chunk_size, self._region_cached_bytes - already_sent)
        sent = os.sendfile(self._socket.fileno(), region.fd, region.position + already_sent, chunk_size)
        if not sent:
            raise TruncatedRegionError("segment file is shorter than the region being sent")
        self.size_bytes -= sent
        self._region_sent_bytes = already_sent + sent
        if self._region_sent_bytes == len(region):
            self._items.popleft()
            self._region_sent_bytes = self._region_cached_bytes = 0
            region.release()
        return None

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
        if min(end, os.fstat(region.fd).st_size) - prefetched_end >= FADVISE_CHUNK_BYTES:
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


def _copy_if_cached(region: FileRegion) -> bytes | FileRegion:
    """If the region is in the page cache, release it and return a copy of its bytes. Otherwise return the region."""
    data = read_resident(region.fd, region.position, region.size)
    if data is None:
        return region
    region.release()
    return data


def release_if_region(buffer: Any) -> None:
    """Release a response buffer if it is a region."""
    if not isinstance(buffer, (bytes, bytearray, memoryview)):
        buffer.release()
