"""Direct I/O appends to a `.log` (preallocate=true), and the in-memory "tail cache" of the latest appends.

Direct writes must be block-aligned, so each consists of the previous partial block (kept in memory), the new bytes and
zero padding. The file can therefore be up to one block longer than its logical size, the total size of its batches.
Readers never see the padding, and recovery, roll, close and truncation remove it.

An append is either written synchronously, or waits in the tail cache until a `DirectWrite` writes it. A `DirectWrite`
may run in any thread, but only one per file runs at a time. Unwritten bytes are never evicted from the cache. A failed
write leaves the written size and the partial block unchanged.

A buffered file uses the same classes temporarily, with a block size of 1, to defer the write of a very large batch.
"""

from __future__ import annotations

import errno
import logging
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from odradek.storage.env.fs import Buffer, DirectFile, File

MAX_COPIED_BYTES: Final = 16 * 1024 * 1024
"""A client's batch above this size is written from its own buffer, because a copy would block the event loop."""

_MAX_EVICTED_SLOTS = 64  # evicted chunks leave empty list slots, which are removed in bulk
_MAX_MERGED_BYTES = 8192
_MERGED_CHUNKS_PER_CACHE = 1024  # a small cache merges less, because it evicts whole chunks

_UNSUPPORTED_ERRNOS = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)

logger = logging.getLogger(__name__)


class TailCache:
    """The most recent appends to a direct I/O file: bytes [start, end), where `end` is the logical size.

    A chunk is one append, or several small ones, because each chunk costs memory and slows down reads. The oldest
    chunks are evicted first. The newest chunk and all unwritten chunks are kept even if they exceed `max_bytes`.
    """

    __slots__ = ("_chunk_positions", "_chunks", "_oldest_slot", "end", "max_bytes", "start")

    def __init__(self, position: int, max_bytes: int) -> None:
        self.max_bytes = max_bytes  # updated on a config change
        self.start = self.end = position
        self._chunks: list[Buffer] = []
        self._chunk_positions: list[int] = []  # file position of each chunk
        self._oldest_slot = 0  # slot of the oldest chunk still held

    def push(self, chunk: Buffer) -> None:
        """Append a chunk. Call `evict` once it has been written."""
        max_merged_bytes = min(self.max_bytes // _MERGED_CHUNKS_PER_CACHE, _MAX_MERGED_BYTES)
        if self._chunks and len(self._chunks[-1]) + len(chunk) <= max_merged_bytes:
            self._chunks[-1] = b"".join((self._chunks[-1], chunk))
        else:
            self._chunks.append(chunk)
            self._chunk_positions.append(self.end)
        self.end += len(chunk)

    def evict(self, written_bytes: int) -> None:
        """Evict the oldest chunks down to `max_bytes`, keeping the newest and any beyond `written_bytes`."""
        self._evict_down_to(self.max_bytes, written_bytes)

    def evict_written(self, written_bytes: int) -> None:
        """Evict all chunks that end at or before `written_bytes`."""
        if written_bytes == self.end:
            self._reset(written_bytes)
        else:
            self._evict_down_to(0, written_bytes)

    def _reset(self, position: int) -> None:
        self._chunks.clear()
        self._chunk_positions.clear()
        self._oldest_slot = 0
        self.start = self.end = position

    def _evict_down_to(self, max_bytes: int, written_bytes: int) -> None:
        positions, oldest_slot, newest_slot = self._chunk_positions, self._oldest_slot, len(self._chunk_positions) - 1
        while (
            self.end - self.start > max_bytes
            and oldest_slot < newest_slot
            and positions[oldest_slot + 1] <= written_bytes
        ):
            self._chunks[oldest_slot] = b""
            oldest_slot += 1
            self.start = positions[oldest_slot]
        self._oldest_slot = oldest_slot
        if oldest_slot > _MAX_EVICTED_SLOTS and oldest_slot * 2 > newest_slot:
            del self._chunks[:oldest_slot], positions[:oldest_slot]
            self._oldest_slot = 0

    def covers(self, position: int, end: int) -> bool:
        """Return whether all of [position, end) is cached."""
        return self.start <= position and end <= self.end

    def views(self, position: int, end: int) -> list[memoryview]:
        """Return bytes [position, end) as memory views, without copying."""
        assert self.covers(position, end), (position, end, self)
        views = []
        index = bisect_right(self._chunk_positions, position, self._oldest_slot) - 1
        while position < end:
            chunk, start = self._chunks[index], self._chunk_positions[index]
            view = memoryview(chunk)[position - start : end - start]
            views.append(view)
            position += len(view)
            index += 1
        return views

    def read(self, position: int, end: int) -> bytes:
        """Return the bytes [position, end)."""
        return b"".join(self.views(position, end))

    def truncate(self, size: int) -> None:
        """Discard the cached bytes from file position `size` on."""
        if size <= self.start:
            self._reset(size)
            return
        while size <= self._chunk_positions[-1]:
            del self._chunks[-1], self._chunk_positions[-1]
        self._chunks[-1] = self._chunks[-1][: size - self._chunk_positions[-1]]
        self.end = size

    def __repr__(self) -> str:
        return f"TailCache([{self.start}, {self.end}), cap={self.max_bytes})"


class DirectWrite:
    """A write of all unwritten appends. With `should_trim` it also trims the file to its logical size.

    Args:
        appender: The write state of the file. Its file handles stay open until `release` is called.
        should_trim: Whether this is the last write, which removes the padding and the preallocated space.
    """

    __slots__ = (
        "_buffers",
        "_direct_file",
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
        self._direct_file, self._file = appender.direct_file, appender.file
        self._direct_file.pin()
        self._file.pin()
        self._reserve_bytes = appender.pop_pending_reservation()
        self.has_reservation_failed = False  # set by run
        self._position = appender.written_bytes - len(appender.partial_block)
        self._buffers: list[Buffer] = [
            appender.partial_block,
            *cache.views(appender.written_bytes, end),
            bytes(-end % block_bytes),
        ]
        block_start = end - end % block_bytes
        prefix = b"" if block_start >= appender.written_bytes else appender.partial_block
        self.partial_block = prefix + cache.read(max(block_start, appender.written_bytes), end)

    def run(self) -> None:
        """Preallocate disk space, write and trim, from any thread. Blocks on disk I/O and may raise OSError."""
        if self._reserve_bytes:
            self.has_reservation_failed = not try_reserve(self._file, self._reserve_bytes)
        if self._direct_file is self._file:
            self._write_buffered()
        else:
            self._direct_file.writev_at(self._buffers, self._position)
        if self.should_trim:
            self._file.truncate(self.end)

    def _write_buffered(self) -> None:
        position = self._position
        try:
            for buffer in self._buffers:
                if buffer:
                    self._file.write_at(buffer, position)  # unlike `writev_at`, this handles a full disk
                position += len(buffer)
        except OSError:
            with suppress(OSError):  # a partial write must not take the remaining space from other logs
                self._file.truncate(self._position)
            raise

    def release(self) -> None:
        """Drop the buffers and the references that keep the files open. Call on the event loop thread."""
        self._buffers = []
        self._direct_file.unpin()
        self._file.unpin()


class DirectAppender:
    """The write state of a file that uses direct I/O, or of a buffered file if `direct_file` is None."""

    __slots__ = (
        "_in_flight_write",
        "_pending_reservation_bytes",
        "block_bytes",
        "borrowed_batch",
        "cache",
        "direct_file",
        "file",
        "is_buffered",
        "is_trim_pending",
        "on_closed",
        "partial_block",
        "reserve_bytes",
        "written_bytes",
    )

    def __init__(
        self, file: File, direct_file: DirectFile | None, position: int, *, reserve_bytes: int, cache_bytes: int
    ) -> None:
        self.file = file  # The handle without O_DIRECT, used for reads, fsyncs and truncations.
        self.is_buffered = direct_file is None
        self.direct_file: File | DirectFile = file if direct_file is None else direct_file
        self.block_bytes = 1 if direct_file is None else direct_file.block_bytes
        self.borrowed_batch: Buffer | None = None  # appended without a copy, and evicted as soon as it is written
        self.reserve_bytes = reserve_bytes  # disk space to preallocate; 0 once preallocation has failed
        self.cache = TailCache(position, cache_bytes)  # cache.end is the logical file size
        self.is_trim_pending = False  # set by LogFile: the next write trims the file and ends direct I/O
        self.on_closed: Callable[[DirectAppender], None] | None = None  # set while TailCacheLimit counts the cache
        self.written_bytes = 0  # updated by rewind and on_write_completed
        self.partial_block = b""  # content of the last, incomplete block
        self._pending_reservation_bytes = 0  # disk space for the next write to preallocate
        self._in_flight_write: DirectWrite | None = None
        self.rewind(position)

    @property
    def has_unwritten(self) -> bool:
        """Whether any appends are still only in memory, or a write is in progress."""
        return self.cache.end > self.written_bytes or self._in_flight_write is not None

    def rewind(self, size: int) -> None:
        """Resume writing at `size`, the new end of the file. Blocks on disk I/O and may raise OSError."""
        assert self._in_flight_write is None, "cannot truncate during a write"
        partial_size = size % self.block_bytes
        partial = self.file.read_at(partial_size, size - partial_size) if partial_size else b""
        if len(partial) != partial_size:
            raise OSError(errno.EIO, "file is shorter than expected", self.file.path)
        self.partial_block = partial
        self.written_bytes = size
        self.cache.truncate(size)
        self._pending_reservation_bytes = self.reserve_bytes

    def append(self, data: Buffer) -> None:
        """Append `data` synchronously. On OSError the state is unchanged."""
        self.append_deferred(data)
        write = self.plan()
        assert write is not None, "a write is running"
        try:
            write.run()
        except OSError:
            self.on_write_failed(write)
            self.cache.truncate(self.written_bytes)
            raise
        self.on_write_completed(write)

    def append_deferred(self, data: Buffer) -> None:
        """Keep `data` in memory for the next `DirectWrite`."""
        self.cache.push(data if data is self.borrowed_batch else bytes(data))

    def try_truncate_unwritten(self, size: int) -> bool:
        """Discard unwritten bytes from position `size` on. Return False if a write already includes any of them."""
        if size < self.written_bytes or (self._in_flight_write is not None and size < self._in_flight_write.end):
            return False
        self.cache.truncate(size)
        return True

    def plan(self) -> DirectWrite | None:
        """Return the next write, None when there is nothing to do or one is running."""
        if self._in_flight_write is not None or not (self.is_trim_pending or self.cache.end > self.written_bytes):
            return None
        self._in_flight_write = DirectWrite(self, should_trim=self.is_trim_pending)
        return self._in_flight_write

    def pop_pending_reservation(self) -> int:
        """Return and clear the number of bytes to preallocate, which is nonzero for a new or truncated file."""
        size, self._pending_reservation_bytes = self._pending_reservation_bytes, 0
        return size

    def on_write_completed(self, write: DirectWrite) -> None:
        """Release the files of a successful write and advance the written size."""
        write.release()
        self._in_flight_write = None
        self.written_bytes = write.end
        self.partial_block = write.partial_block
        if write.has_reservation_failed:
            self.reserve_bytes = 0
        if self.borrowed_batch is None:
            self.cache.evict(self.written_bytes)
        else:  # the batch may be a view of a much larger request
            self.cache.evict_written(self.written_bytes)
            if not self.has_unwritten:
                self.borrowed_batch = None

    def on_write_failed(self, write: DirectWrite) -> None:
        """Release the files of a failed write."""
        write.release()
        self._in_flight_write = None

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
        if self.on_closed is not None:
            self.on_closed(self)
        if not self.is_buffered:
            self.direct_file.close()


class TailCacheLimit:
    """Limits the written bytes in all tail caches, by emptying the least recently written caches. Not thread-safe."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.used_bytes = 0
        self._sizes: OrderedDict[DirectAppender, int] = OrderedDict()

    def update(self, appender: DirectAppender) -> None:
        """Count a file's cache after a write, and empty caches until the limit is met."""
        self._remove(appender)
        size = appender.written_bytes - appender.cache.start
        if 2 * size > self.max_bytes:  # one huge batch must not displace all other caches
            appender.cache.evict_written(appender.written_bytes)
            return
        appender.on_closed = self._remove
        self._sizes[appender] = size
        self.used_bytes += size
        while self.used_bytes > self.max_bytes:
            self._remove(oldest := next(iter(self._sizes)))
            oldest.cache.evict_written(oldest.written_bytes)

    def close(self) -> None:
        """Stop counting, before the logs are handed to other threads to be closed."""
        for appender in list(self._sizes):
            self._remove(appender)

    def _remove(self, appender: DirectAppender) -> None:
        appender.on_closed = None
        self.used_bytes -= self._sizes.pop(appender, 0)


def try_reserve(file: File, size: int) -> bool:
    """Preallocate disk blocks and return whether it succeeded. Blocks on disk I/O."""
    try:
        file.reserve(size)
    except OSError as error:
        level = logging.DEBUG if error.errno in _UNSUPPORTED_ERRNOS else logging.WARNING
        logger.log(level, "preallocation failed path=%s bytes=%d reason=%s", file.path, size, error)
        return False
    return True
