"""Direct I/O appends to a `.log` (preallocate=true), and the in-memory "tail cache" of the latest appends.

Direct writes must be block-aligned, so each consists of the previous partial block (kept in memory), the new bytes and
zero padding. The file can therefore exceed its logical size by less than one block. The padding is never served, and
recovery, roll, close and truncation remove it.

Appends are either written synchronously or buffered in the tail cache for a `DirectWrite`, which may run in any thread,
one at a time. Unwritten bytes are never evicted. A failed write leaves the written size and the partial block
unchanged.
"""

from __future__ import annotations

import errno
import logging
from bisect import bisect_right

from odradek.storage.env.fs import Buffer, DirectFile, File

_MAX_EVICTED_SLOTS = 64  # evicted slots are removed in bulk to avoid shifting the list on every eviction


_UNSUPPORTED_ERRNOS = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)

logger = logging.getLogger(__name__)


class TailCache:
    """The most recent appends to a direct I/O file: bytes [start, end), where `end` is the logical size.

    The oldest chunks are evicted first. The newest is always kept, so the size can exceed `max_bytes` by one append.
    """

    __slots__ = ("_chunks", "_first", "_starts", "end", "max_bytes", "start")

    def __init__(self, position: int, max_bytes: int) -> None:
        self.max_bytes = max_bytes  # updated on a config change
        self.start = self.end = position
        self._chunks: list[bytes] = []
        self._starts: list[int] = []  # positions of the chunks
        self._first = 0  # slot of the oldest chunk still held

    def push(self, chunk: bytes) -> None:
        """Append a chunk. Call `evict` once it has been written."""
        self._chunks.append(chunk)
        self._starts.append(self.end)
        self.end += len(chunk)

    def evict(self, written_bytes: int) -> None:
        """Evict the oldest chunks down to `max_bytes`, keeping the newest and any beyond `written_bytes`."""
        starts, first, last = self._starts, self._first, len(self._starts) - 1
        while self.end - self.start > self.max_bytes and first < last and starts[first + 1] <= written_bytes:
            self._chunks[first] = b""
            first += 1
            self.start = starts[first]
        self._first = first
        if first > _MAX_EVICTED_SLOTS and first * 2 > last:
            del self._chunks[:first], starts[:first]
            self._first = 0

    def covers(self, position: int, end: int) -> bool:
        """Return whether all of [position, end) is cached."""
        return self.start <= position and end <= self.end

    def slices(self, position: int, end: int) -> list[memoryview]:
        """Return bytes [position, end) as memory views, without copying."""
        assert self.covers(position, end), (position, end, self)
        slices = []
        index = bisect_right(self._starts, position, self._first) - 1
        while position < end:
            chunk, start = self._chunks[index], self._starts[index]
            view = memoryview(chunk)[position - start : end - start]
            slices.append(view)
            position += len(view)
            index += 1
        return slices

    def read(self, position: int, end: int) -> bytes:
        """Return the bytes [position, end)."""
        return b"".join(self.slices(position, end))

    def truncate(self, size: int) -> None:
        """Discard the cached bytes from file position `size` on."""
        if size <= self.start:
            self._chunks.clear()
            self._starts.clear()
            self._first = 0
            self.start = self.end = size
            return
        while size <= self._starts[-1]:
            del self._chunks[-1], self._starts[-1]
        self._chunks[-1] = self._chunks[-1][: size - self._starts[-1]]
        self.end = size

    def __repr__(self) -> str:
        return f"TailCache([{self.start}, {self.end}), cap={self.max_bytes})"


class DirectWrite:
    """A write of all buffered appends. With `should_trim` it also trims the file to its logical size.

    Args:
        appender: The write state of the file. Its files stay open until `release` is called.
        should_trim: Whether this is the last write, which removes the padding and the preallocated space.
    """

    __slots__ = (
        "_buffers",
        "_direct",
        "_file",
        "_position",
        "_reserve_bytes",
        "end",
        "has_reservation_failed",
        "partial_block",
        "should_trim",
    )

    def __init__(self, appender: DirectAppender, *, should_trim: bool) -> None:
        cache, block_bytes = appender.cache, appender.block_bytes
        self.should_trim = should_trim
        self.end = end = cache.end
        self._direct, self._file = appender.direct, appender.file
        self._direct.pin()
        self._file.pin()
        self._reserve_bytes = appender.pop_pending_reservation()
        self.has_reservation_failed = False  # set by run
        self._position = appender.written_bytes - len(appender.partial_block)
        self._buffers: list[Buffer] = [
            appender.partial_block,
            *cache.slices(appender.written_bytes, end),
            bytes(-end % block_bytes),
        ]
        block_start = end - end % block_bytes
        prefix = b"" if block_start >= appender.written_bytes else appender.partial_block
        self.partial_block = prefix + cache.read(max(block_start, appender.written_bytes), end)

    def run(self) -> None:
        """Reserve space, write and trim, from any thread. Blocks on disk I/O and may raise OSError."""
        if self._reserve_bytes:
            self.has_reservation_failed = not try_reserve(self._file, self._reserve_bytes)
        self._direct.writev_at(self._buffers, self._position)
        if self.should_trim:
            self._file.truncate(self.end)

    def release(self) -> None:
        """Drop the buffers and the references that keep the files open. Call on the event loop thread."""
        self._buffers = []
        self._direct.unpin()
        self._file.unpin()


class DirectAppender:
    """The direct I/O write state of one file."""

    __slots__ = (
        "_in_flight",
        "_unreserved_bytes",
        "block_bytes",
        "cache",
        "direct",
        "file",
        "is_closing",
        "partial_block",
        "reserve_bytes",
        "written_bytes",
    )

    def __init__(self, file: File, direct: DirectFile, position: int, *, reserve_bytes: int, cache_bytes: int) -> None:
        self.file = file  # The handle without O_DIRECT, used for reads, fsyncs and truncations.
        self.direct = direct
        self.block_bytes = direct.block_bytes
        self.reserve_bytes = reserve_bytes  # 0 after a failed reservation, which is not retried
        self.cache = TailCache(position, cache_bytes)  # cache.end is the logical file size
        self.is_closing = False  # set by LogFile: trim the file and stop direct I/O once all data is written
        self.written_bytes = 0  # updated by rewind and on_write_completed
        self.partial_block = b""  # content of the last, incomplete block
        self._unreserved_bytes = 0  # to be reserved by the next write
        self._in_flight: DirectWrite | None = None
        self.rewind(position)

    @property
    def has_unwritten(self) -> bool:
        """Whether data is buffered or a write is in progress."""
        return self.cache.end > self.written_bytes or self._in_flight is not None

    def rewind(self, size: int) -> None:
        """Resume writing at `size`, the new end of the file. Blocks on disk I/O and may raise OSError."""
        assert self._in_flight is None, "cannot truncate during a write"
        partial_size = size % self.block_bytes
        partial = self.file.read_at(partial_size, size - partial_size) if partial_size else b""
        if len(partial) != partial_size:
            raise OSError(errno.EIO, "file is shorter than expected", self.file.path)
        self.partial_block = partial
        self.written_bytes = size
        self.cache.truncate(size)
        self._unreserved_bytes = self.reserve_bytes

    def append(self, data: Buffer) -> None:
        """Append `data` synchronously. On OSError the state is unchanged."""
        self.buffer_append(data)
        write = self.plan()
        assert write is not None, "a write is running"
        try:
            write.run()
        except OSError:
            self.on_write_failed(write)
            self.cache.truncate(self.written_bytes)
            raise
        self.on_write_completed(write)

    def buffer_append(self, data: Buffer) -> None:
        """Buffer `data` for the next `DirectWrite`."""
        self.cache.push(bytes(data))

    def try_truncate_buffer(self, size: int) -> bool:
        """Truncate to `size` in memory. Return False if written or in-flight data extends beyond it."""
        if size < self.written_bytes or (self._in_flight is not None and size < self._in_flight.end):
            return False
        self.cache.truncate(size)
        return True

    def plan(self) -> DirectWrite | None:
        """Return the next write, None when there is nothing to do or one is running."""
        if self._in_flight is not None or not (self.is_closing or self.cache.end > self.written_bytes):
            return None
        self._in_flight = DirectWrite(self, should_trim=self.is_closing)
        return self._in_flight

    def pop_pending_reservation(self) -> int:
        """Return and clear the number of bytes to reserve, which is nonzero for a new or truncated file."""
        size, self._unreserved_bytes = self._unreserved_bytes, 0
        return size

    def on_write_completed(self, write: DirectWrite) -> None:
        """Release the files of a successful write and advance the written size."""
        write.release()
        self._in_flight = None
        self.written_bytes = write.end
        self.partial_block = write.partial_block
        if write.has_reservation_failed:
            self.reserve_bytes = 0
        self.cache.evict(self.written_bytes)

    def on_write_failed(self, write: DirectWrite) -> None:
        """Release the files of a failed write."""
        write.release()
        self._in_flight = None

    def read(self, position: int, end: int) -> bytes:
        """Return bytes [position, end), reading the file unless the whole range is cached."""
        cache = self.cache
        if position >= cache.start:
            return cache.read(position, end)
        if end <= self.written_bytes:
            return self.file.read_at(end - position, position)
        return self.file.read_at(cache.start - position, position) + cache.read(cache.start, end)

    def close(self) -> None:
        """Close the direct I/O handle."""
        self.direct.close()


def try_reserve(file: File, size: int) -> bool:
    """Preallocate disk blocks and return whether it succeeded. Blocks on disk I/O."""
    try:
        file.reserve(size)
    except OSError as error:
        level = logging.DEBUG if error.errno in _UNSUPPORTED_ERRNOS else logging.WARNING
        logger.log(level, "preallocation failed path=%s bytes=%d reason=%s", file.path, size, error)
        return False
    return True
