"""A connection's ordered queue of unsent bytes and file regions. This is the only caller of sendfile.

A region is a byte range of a log segment. File regions are sent from the page cache with `os.sendfile`. Memory regions
already hold their data and are sent as bytes. Small cached file regions are copied and coalesced with adjacent buffers.
If a file is shorter than its region, the connection must close because the frame size has already been sent. A region
keeps its file open until it is released, which happens after sending or when the queue is cleared.

A cold region (one not in the page cache) is loaded in an executor, and the kernel is advised to prefetch the data after
it. The prefetch position is tracked per file and advances with a sequential reader, so that its next region is already
cached. A consumer at the log end reads cached data, so nothing is prefetched or tracked for it.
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
"""Regions are checked, loaded and sent in chunks, which bounds event loop time and cold read memory."""


MAX_PREFETCH_FILES: Final = 64
"""Limit on tracked prefetch positions. A consumer reads only a few partitions at a time."""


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
        self._prefetch_ends: dict[int, int] | None = None  # end of the prefetched range by file descriptor
        self._items: deque[Any] = deque()
        self._region_sent_bytes = 0
        self._region_cached_bytes = 0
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
                status = self._send_region(items[0])
                if status is not SendStatus.DRAINED:
                    return status
        except (BlockingIOError, InterruptedError):
            return SendStatus.SOCKET_FULL
        return SendStatus.DRAINED

    def _send_bytes(self) -> None:
        items = self._items
        if len(items) == 1:
            self._consume(self._socket.send(items[0]))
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
            self._consume(self._socket.send(iovecs[0], flags))
        else:
            self._consume(self._socket.sendmsg(iovecs, (), flags))

    def _consume(self, count: int) -> None:
        """Drop `count` sent bytes from the front."""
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

    def _send_region(self, region: Any) -> SendStatus:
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
        return SendStatus.DRAINED

    def cold_range(self) -> tuple[Any, int, int]:
        """Return the (region, file position, size) to load after a flush returned COLD."""
        region = self._items[0]
        size = min(len(region) - self._region_sent_bytes, SEND_CHUNK_BYTES)
        return region, region.position + self._region_sent_bytes, size

    def plan_prefetch(self) -> int:
        """Record and return the prefetch end position for the cold range, or 0 if it is already prefetched."""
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
        """Extend the prefetched range for a sequential reader, or stop tracking one that has passed its end.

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
            self._page_loader.read_ahead(region, prefetched_end, end)

    def mark_loaded(self) -> None:
        """Mark the cold range as loaded, so that it is sent even if the kernel has evicted it again since."""
        region, _, size = self.cold_range()
        self._region_cached_bytes = min(len(region), self._region_sent_bytes + size)

    def clear(self) -> None:
        """Discard all queued data and release the regions."""
        for buffer in self._items:
            release_region(buffer)
        self._items.clear()
        self.size_bytes = 0


def _copy_if_cached(region: FileRegion) -> bytes | FileRegion:
    """Return a region's bytes and release it if it is in the page cache. Otherwise return the region."""
    data = read_resident(region.fd, region.position, region.size)
    if data is None:
        return region
    region.release()
    return data


def release_region(buffer: Any) -> None:
    """Release a response buffer if it is a region."""
    if not isinstance(buffer, (bytes, bytearray, memoryview)):
        buffer.release()
