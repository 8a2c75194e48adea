"""Page cache control: residency probes, prefetching, eviction, and aligned buffers for bypassing it.

`sendfile` and `pread` block on uncached pages. A non-blocking read (RWF_NOWAIT) detects such pages. If the kernel or
file system does not support it, all pages are assumed to be cached.
"""

from __future__ import annotations

import errno
import mmap
import os

DIRECT_WRITE_CHUNK_BYTES = 1 << 20  # large enough for full disk throughput, small enough to pool
_MAX_FREE_BUFFERS = 4  # one per thread of an I/O executor

PROBE_INTERVAL_BYTES = 512 * 1024
"""The kernel reads ahead and reclaims in chunks of this order, so pages between two cached probes
are rarely uncached.
"""
LOAD_CHUNK_BYTES = 128 * 1024
FADVISE_CHUNK_BYTES = 128 * 1024
"""The kernel honors only about read_ahead_kb of each hint, so one hint is issued per chunk."""

_probe_buffers = (bytearray(1),)
_NOWAIT = getattr(os, "RWF_NOWAIT", 0)


class AlignedBufferPool:
    """A thread-safe pool of page-aligned buffers for O_DIRECT writes."""

    __slots__ = ("_free",)

    def __init__(self) -> None:
        self._free: list[memoryview] = []  # append and pop are atomic

    def acquire(self) -> memoryview:
        """Return a buffer of DIRECT_WRITE_CHUNK_BYTES for exclusive use."""
        try:
            return self._free.pop()
        except IndexError:
            return memoryview(mmap.mmap(-1, DIRECT_WRITE_CHUNK_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))

    def release(self, buffer: memoryview) -> None:
        """Return a buffer to the pool, or free it if the pool is full."""
        if len(self._free) < _MAX_FREE_BUFFERS:
            self._free.append(buffer)


def is_resident(fd: int, position: int, size: int) -> bool:
    """Probe whether [position, position + size) of a file is in the page cache.

    Returns:
        False if a probed page is uncached or fails with EIO. In the latter case `load` reports the error.
    """
    last = position + size - 1
    try:
        while position < last:
            os.preadv(fd, _probe_buffers, position, _NOWAIT)
            position += PROBE_INTERVAL_BYTES
        os.preadv(fd, _probe_buffers, last, _NOWAIT)
    except BlockingIOError:
        return False
    except OSError as error:
        return error.errno != errno.EIO
    return True


def read_resident(fd: int, position: int, size: int) -> bytes | None:
    """Read a small range without blocking; return None if it is not fully cached or the read fails."""
    data = bytearray(size)
    try:
        return bytes(data) if os.preadv(fd, (data,), position, _NOWAIT) == size else None
    except OSError:
        return None


def load(fd: int, position: int, size: int) -> None:
    """Read [position, position + size) into the page cache. Blocking; call from an executor.

    Raises:
        OSError: The read failed.
    """
    end = position + size
    while position < end:
        bytes_read = len(os.pread(fd, min(LOAD_CHUNK_BYTES, end - position), position))
        if not bytes_read:
            return
        position += bytes_read


def read_ahead_end(position: int, size: int, max_bytes: int) -> int:
    """Return the end position to prefetch to: the end of the read plus min(size, max_bytes)."""
    return position + size + min(size, max_bytes)


def advise_will_need(fd: int, position: int, end: int) -> None:
    """Ask the kernel to prefetch [position, end), up to the end of the file. Errors are ignored.

    May block on the disk's request queue; call from an executor.
    """
    advise = getattr(os, "posix_fadvise", None)
    if advise is None:
        return
    try:
        end = min(end, os.fstat(fd).st_size)
        while position < end:
            size = min(FADVISE_CHUNK_BYTES, end - position)
            advise(fd, position, size, os.POSIX_FADV_WILLNEED)
            position += size
    except OSError:
        return


def evict(fd: int, position: int, size: int) -> None:
    """Evict the clean pages of a range from the page cache; dirty pages remain. May raise OSError."""
    os.posix_fadvise(fd, position, size, os.POSIX_FADV_DONTNEED)
