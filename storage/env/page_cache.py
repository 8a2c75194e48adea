"""Page cache loading and prefetching, and aligned buffers for bypassing the page cache."""

from __future__ import annotations

import mmap
import os

from odradek import _platform

DIRECT_WRITE_CHUNK_BYTES = 1 << 20  # large enough for full disk throughput, small enough to pool
_MAX_FREE_BUFFERS = 4  # one per thread of an I/O executor

LOAD_CHUNK_BYTES = 128 * 1024
FADVISE_CHUNK_BYTES = 128 * 1024
"""Bytes per prefetch request. Linux reads only about `read_ahead_kb` per request, so larger ranges are split."""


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


def load(fd: int, position: int, size: int) -> None:
    """Read [position, position + size) into the page cache. Blocking; call from an executor.

    Args:
        fd: File descriptor, which must stay open during the call.
        position: Byte position to start at.
        size: Number of bytes. Reading stops early at end of file.

    Raises:
        OSError: The read failed.
    """
    end = position + size
    while position < end and (data := os.pread(fd, min(LOAD_CHUNK_BYTES, end - position), position)):
        position += len(data)


def read_ahead_end(position: int, size: int, max_bytes: int) -> int:
    """Return the end position to prefetch to: the end of the read plus min(size, max_bytes).

    Args:
        position: Byte position of the current read.
        size: Size of the current read in bytes.
        max_bytes: Maximum number of bytes to prefetch beyond it.
    """
    return position + size + min(size, max_bytes)


def advise_will_need(fd: int, position: int, end: int) -> None:
    """Ask the kernel to prefetch [position, end), up to the end of the file. Errors are ignored.

    May block on the disk's request queue; call from an executor.

    Args:
        fd: File descriptor, which must stay open during the call.
        position: Byte position to start at.
        end: Exclusive end position.
    """
    try:
        end = min(end, os.fstat(fd).st_size)
        for start in range(position, end, FADVISE_CHUNK_BYTES):
            _platform.prefetch_pages(fd, start, min(FADVISE_CHUNK_BYTES, end - start))
    except OSError:
        return
