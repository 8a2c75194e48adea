"""The POSIX FileSystem implementation, the only storage module that opens files through `os`."""

from __future__ import annotations

import errno
import logging
import operator
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from os import pread, pwrite
from time import monotonic  # noqa: TID251 - only the real file system uses it
from typing import Any, TypeVar

from odradek import _platform
from odradek._platform import IOV_MAX, preadv, pwritev
from odradek.storage.env.fs import Buffer, DirEntry, DiskSpace, FileCounter
from odradek.storage.env.page_cache import DIRECT_WRITE_CHUNK_BYTES, AlignedBufferPool
from odradek.storage.env.sectors import MAX_FOLIO_BYTES, BadSector, salvage
from odradek.storage.errors import DESCRIPTOR_ERRNOS, SPACE_ERRNOS, SyncFailed

T = TypeVar("T")

READ_ONLY_FLAGS = os.O_RDONLY | os.O_NONBLOCK  # without O_NONBLOCK, opening a FIFO would block until it has a writer
SLOW_WRITE_S = 0.1  # the lowest stall timeout

logger = logging.getLogger(__name__)

RunSync = Callable[[Callable[[int], None], int, str], None]
"""Called as (sync function, descriptor, path) to run an fsync or fdatasync, for example to time it."""


def default_run_sync(sync: Callable[[int], None], fd: int, path: str) -> None:
    """Call `sync` without instrumentation."""
    sync(fd)


def _ignore(seconds: float) -> None:
    pass


def _sync(run_sync: RunSync, sync: Callable[[int], None], fd: int, path: str) -> None:
    try:
        run_sync(sync, fd, path)
    except OSError as error:
        if error.errno in SPACE_ERRNOS:
            raise SyncFailed(error.errno, error.strerror) from error
        _name_file(error, path)
        raise


def _name_file(error: OSError, path: str) -> None:
    if error.errno is not None:  # otherwise the name would replace the message
        error.filename = path


def read_fully(fd: int, path: str, size: int, position: int) -> bytes:
    """Read `size` bytes at `position`, or fewer at end of file. May raise BadSector, or another error with `path`."""
    try:
        return _read(fd, size, position)
    except OSError as error:
        return retry_read(error, partial(_read, fd, size, position), fd, path, position, size)


def _read(fd: int, size: int, position: int) -> bytes:
    data = pread(fd, size, position)
    # A read is short at the end of the file, after a signal, before a bad sector, or at the 2 GiB limit of one call.
    while 0 < len(data) < size and (chunk := pread(fd, size - len(data), position + len(data))):
        data += chunk
    return data


def retry_read(error: OSError, read: Callable[[], T], fd: int, path: str, position: int, size: int) -> T:
    """Repeat a failed read of a byte range without readahead, which makes the neighbours of a bad sector fail too.

    Raises:
        BadSector: A block of the range is unreadable.
        OSError: The read failed for another reason, or the whole device fails. The error names the file.
    """
    if error.errno == errno.EIO:
        start, end = position - position % MAX_FOLIO_BYTES, position + size
        try:
            _platform.disable_readahead(fd)
            _platform.evict_pages(fd, start, end + -end % MAX_FOLIO_BYTES - start)
            return read()
        except OSError as second_error:
            if second_error.errno == errno.EIO and _is_device_readable(path):
                raise BadSector(error.errno, error.strerror, path) from None
    _name_file(error, path)
    raise error


def _is_device_readable(path: str) -> bool:
    """Return whether the `meta.properties` of the log directory that holds a file can be read from the device."""
    directory = os.path.dirname(path)
    for log_dir in (directory, os.path.dirname(directory)):
        probe = os.path.join(log_dir, "meta.properties")
        with suppress(OSError), closing(PosixFile(_open_regular_file(probe, READ_ONLY_FLAGS)[0], probe)) as file:
            _platform.evict_pages(file.fd, 0, 0)
            return bool(pread(file.fd, 1, 0))
    return False


class PosixFile:
    """An open file descriptor.

    `pin` and `unpin` count the operations that still use the descriptor, such as a response being sent from the file.
    `close` is deferred until that count is zero, and the file counts towards `pinned_files` in the meantime.
    """

    __slots__ = (
        "_is_close_requested",
        "_pin_count",
        "_pinned_files",
        "_run_sync",
        "fd",
        "on_slow_write",
        "path",
        "retry_when_full",
        "track",
    )

    def __init__(
        self, fd: int, path: str, run_sync: RunSync = default_run_sync, pinned_files: FileCounter | None = None
    ) -> None:
        self.path = path
        self._pinned_files = pinned_files
        self._run_sync = run_sync
        self.fd = fd  # -1 once closed
        self.retry_when_full: Callable[[Callable[[], None], str], object] | None = None  # set by DiskFileSystem
        self.track: Callable[..., Any] = operator.call  # DiskFileSystem sets this to `IoTracker.track`
        self.on_slow_write: Callable[[float], None] = _ignore  # and this to `IoTracker.record`
        self._pin_count = 0
        self._is_close_requested = False

    def read_at(self, size: int, position: int) -> bytes:
        """Read `size` bytes at `position`, or fewer at end of file."""
        data: bytes = self.track(read_fully, self.fd, self.path, size, position)
        return data

    def read_into(self, buffer: memoryview, position: int) -> int:
        """Read into `buffer` at `position` and return the byte count, which is short only at end of file."""
        filled: int = self.track(preadv, self.fd, (buffer,), position)
        while 0 < filled < len(buffer) and (count := preadv(self.fd, (buffer[filled:],), position + filled)):
            filled += count
        return filled

    def write_at(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position` or raise."""
        try:
            start_s = monotonic()  # `track` would make small appends 7% slower
            written = pwrite(self.fd, data, position)
            if (seconds := monotonic() - start_s) >= SLOW_WRITE_S:
                self.on_slow_write(seconds)
            if written != len(data):
                self._write_remaining(data, written, position)
        except OSError as error:
            if self.retry_when_full is None or error.errno not in SPACE_ERRNOS:
                _name_file(error, self.path)
                raise
            self.retry_when_full(partial(self._write_remaining, data, 0, position), self.path)

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write all `buffers` consecutively starting at `position`, or raise OSError."""
        total = sum(map(len, buffers))
        if len(buffers) <= IOV_MAX and self.track(pwritev, self.fd, buffers, position) == total:
            return
        for buffer in buffers:
            self._write_remaining(buffer, 0, position)
            position += len(buffer)

    def _write_remaining(self, data: Buffer, written: int, position: int) -> None:
        with memoryview(data) as view:
            while written < len(view):
                count = pwrite(self.fd, view[written:], position + written)
                if count == 0:
                    raise OSError(errno.EIO, "write made no progress", self.path)
                written += count

    def truncate(self, size: int) -> None:
        """Set the file size."""
        self.track(os.ftruncate, self.fd, size)

    def reserve(self, size: int) -> None:
        """Allocate disk blocks up to `size` without changing the file size."""
        self.track(_platform.reserve_blocks, self.fd, size)

    def size(self) -> int:
        """Return the current file size in bytes."""
        return os.fstat(self.fd).st_size

    def sync(self) -> None:
        """Block until the file's data and size are durable (fdatasync)."""
        self.track(_sync, self._run_sync, _platform.fdatasync, self.fd, self.path)

    def write_and_sync(self, data: Buffer, position: int) -> None:
        """Overwrite whole blocks durably. With one system call, the thread waits only once for the GIL."""
        try:
            self.track(self._run_sync, lambda fd: _platform.write_synced(fd, data, position), self.fd, self.path)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOSYS, *SPACE_ERRNOS):
                raise
            self.write_at(data, position)  # separate calls distinguish a full file system from a failed sync
            self.sync()

    def pin(self) -> None:
        """Keep the descriptor open until a matching `unpin`, even if `close` is called."""
        self._pin_count += 1

    def unpin(self) -> None:
        """Release one pin. Releasing the last pin performs a deferred close."""
        self._pin_count -= 1
        if self._is_close_requested and self._pin_count == 0:
            self._close_now()

    def close(self) -> None:
        """Close the file now, or when the last pin is released."""
        if self._pin_count == 0:
            self._close_now()
        elif not self._is_close_requested and self.fd >= 0:
            self._is_close_requested = True
            if self._pinned_files is not None:
                self._pinned_files.add(1)

    def _close_now(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            if self._is_close_requested and self._pinned_files is not None:
                self._pinned_files.add(-1)
            os.close(fd)

    def __del__(self) -> None:
        self._close_now()


class PosixDirectFile(PosixFile):
    """An O_DIRECT descriptor that copies data through an aligned buffer and writes whole blocks."""

    __slots__ = ("_buffer_pool", "block_bytes")

    def __init__(self, fd: int, path: str, block_bytes: int, buffer_pool: AlignedBufferPool) -> None:
        super().__init__(fd, path)
        self.block_bytes = block_bytes
        self._buffer_pool = buffer_pool

    def write_at(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position` or raise."""
        self.writev_at((data,), position)

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write all `buffers` consecutively starting at `position`, or raise OSError."""
        if self.retry_when_full is None:
            self._write_aligned(buffers, position)
        else:
            self.retry_when_full(partial(self._write_aligned, buffers, position), self.path)

    def _write_aligned(self, buffers: Sequence[Buffer], position: int) -> None:
        block_bytes = self.block_bytes
        assert position % block_bytes == sum(map(len, buffers)) % block_bytes == 0, (position, buffers)
        aligned_buffer = self._buffer_pool.acquire()
        try:
            filled = 0
            for buffer in buffers:
                start = 0
                while start < len(buffer):
                    count = min(len(buffer) - start, len(aligned_buffer) - filled)
                    aligned_buffer[filled : filled + count] = buffer[start : start + count]
                    start, filled = start + count, filled + count
                    if filled == len(aligned_buffer):
                        self._write_blocks(aligned_buffer, filled, position)
                        position, filled = position + filled, 0
            self._write_blocks(aligned_buffer, filled, position)
        finally:
            self._buffer_pool.release(aligned_buffer)

    def _write_blocks(self, aligned_buffer: memoryview, size: int, position: int) -> None:
        """Write the first `size` bytes, resuming at a block boundary after a short write."""
        written = 0
        while written < size:
            count = pwrite(self.fd, aligned_buffer[written:size], position + written)
            if count < self.block_bytes:
                raise OSError(errno.EIO, "direct write made no progress", self.path)
            written += count - count % self.block_bytes


class PosixLock:
    """A lock on an open file. The kernel releases it at process exit, so a leftover file is harmless."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def reserve(self, size: int) -> None:
        """Allocate disk blocks for the lock file, which must not be reopened (see `_platform.lock_file`)."""
        _platform.reserve_blocks(self._fd, size)

    def release(self) -> None:
        """Release the lock without removing the file."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


class PosixDirHandle:
    """A directory descriptor, which prevents the inode number from being reused."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def is_same_dir(self, path: str) -> bool:
        """Return whether `path` exists and refers to this directory."""
        try:
            stat_result = os.stat(path)  # noqa: TID251
        except (FileNotFoundError, NotADirectoryError):
            return False
        return os.path.samestat(stat_result, os.fstat(self._fd))

    def close(self) -> None:
        """Close the descriptor."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def __del__(self) -> None:
        self.close()


def _open_regular_file(path: str, flags: int) -> tuple[int, int]:
    """Open a regular file and return its descriptor and size.

    FIFOs, sockets and devices raise OSError, because they would otherwise look like empty files. A file that is opened
    for writing becomes private, because an earlier release or Kafka may have created it readable by everyone.
    """
    try:
        fd = os.open(path, flags | os.O_CLOEXEC, 0o600)  # noqa: TID251
    except OSError as error:
        if error.errno == errno.ENXIO:  # a socket, or a FIFO without a reader
            raise _not_regular_file_error(path) from error
        raise
    stat_result = os.fstat(fd)
    if stat.S_ISREG(stat_result.st_mode):
        if stat_result.st_mode & stat.S_IROTH and flags & (os.O_WRONLY | os.O_RDWR):
            with suppress(OSError):  # another user owns it, or the file system has no modes
                os.fchmod(fd, 0o600)
        return fd, stat_result.st_size
    os.close(fd)
    if stat.S_ISDIR(stat_result.st_mode):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    raise _not_regular_file_error(path)


def _not_regular_file_error(path: str) -> OSError:
    return OSError(errno.EINVAL, "Not a regular file", path)


class PosixFileSystem:
    """The operating system's file system.

    Args:
        run_sync: Wrapper that runs every fsync and fdatasync.
        on_descriptor_shortage: Called after EMFILE or ENFILE. Returns whether to try again.
        pinned_files: Counts the files that are open only because they are pinned.
    """

    __slots__ = ("_buffer_pool", "_on_descriptor_shortage", "_pinned_files", "_run_sync")

    def __init__(
        self,
        run_sync: RunSync = default_run_sync,
        on_descriptor_shortage: Callable[[], bool] = lambda: False,
        pinned_files: FileCounter | None = None,
    ) -> None:
        self._on_descriptor_shortage = on_descriptor_shortage
        self._pinned_files = pinned_files
        self._run_sync = run_sync
        self._buffer_pool = AlignedBufferPool()  # shared by all direct files

    def _open_with(self, opener: Callable[..., T], *args: Any) -> T:
        """Call a function that allocates a descriptor. Every such call must use this method."""
        while True:
            try:
                return opener(*args)
            except OSError as error:
                if error.errno not in DESCRIPTOR_ERRNOS or not self._on_descriptor_shortage():
                    raise

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> PosixFile:
        """Open an existing file, or create it when missing and `create` is set."""
        flags = os.O_RDWR if writable else READ_ONLY_FLAGS
        if create:
            flags |= os.O_CREAT
        return PosixFile(self._open_with(_open_regular_file, path, flags)[0], path, self._run_sync, self._pinned_files)

    def open_direct(self, path: str) -> PosixDirectFile | None:
        """Open an existing file with O_DIRECT; return None if the file system does not support it."""
        try:
            fd = self._open_with(os.open, path, os.O_RDWR | _platform.O_DIRECT | os.O_CLOEXEC)  # noqa: TID251
        except OSError as error:
            if error.errno == errno.EINVAL:
                return None
            raise
        block_bytes = _platform.get_direct_io_alignment(fd)
        if block_bytes is None or DIRECT_WRITE_CHUNK_BYTES % block_bytes:
            os.close(fd)
            return None
        return PosixDirectFile(fd, path, block_bytes, self._buffer_pool)

    def read_file(self, path: str) -> bytes:
        """Return the contents of a file, with invalid bytes in place of any bad sectors.

        Args:
            path: A regular file that is small enough to hold in memory.

        Raises:
            OSError: The file is missing, unreadable or not a regular file.
        """
        # This avoids a file object, because startup reads thousands of small files.
        fd, size = self._open_with(_open_regular_file, path, READ_ONLY_FLAGS)
        try:
            return read_fully(fd, path, size, 0)
        except BadSector:
            logger.error("file has a bad sector path=%s", path)
            return salvage(partial(read_fully, fd, path), size, 0, set())
        finally:
            os.close(fd)

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        """Create or replace the content of `path`."""
        fd, _ = self._open_with(_open_regular_file, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NONBLOCK)
        try:
            view = memoryview(data)
            while view:
                view = view[os.write(fd, view) :]
            if sync:
                _sync(self._run_sync, _platform.fdatasync, fd, path)
        finally:
            os.close(fd)

    def list_dir(self, path: str) -> list[DirEntry]:
        """Return the entries sorted by name. An entry whose stat fails is neither a file nor a directory."""
        entries = []
        with self._open_with(lambda: os.scandir(path)) as dir_entries:  # noqa: TID251
            for entry in dir_entries:
                try:
                    stat_result = entry.stat()
                except OSError:
                    entries.append(DirEntry(entry.name, False, False, 0))
                    continue
                is_file = stat.S_ISREG(stat_result.st_mode)
                size = stat_result.st_size if is_file else 0
                entries.append(DirEntry(entry.name, stat.S_ISDIR(stat_result.st_mode), is_file, size))
        return sorted(entries)

    def exists(self, path: str) -> bool:
        """Return whether the path exists.

        Args:
            path: A file or directory. Symlinks are followed.
        """
        return os.path.exists(path)  # noqa: TID251

    def is_dir(self, path: str) -> bool:
        """Return whether the path is a directory."""
        return os.path.isdir(path)  # noqa: TID251

    def file_size(self, path: str) -> int:
        """Return the size of a file in bytes."""
        return os.stat(path).st_size  # noqa: TID251

    def allocated_bytes(self, path: str) -> int:
        """Return the disk space that a file occupies, including blocks that are reserved beyond its end."""
        return os.stat(path).st_blocks * _platform.STAT_BLOCK_BYTES  # noqa: TID251

    def truncate(self, path: str, size: int) -> None:
        """Set the size of a file without using a descriptor."""
        os.truncate(path, size)  # noqa: TID251

    def mtime_ms(self, path: str) -> int:
        """Return the modification time in wall-clock milliseconds."""
        return os.stat(path).st_mtime_ns // 1_000_000  # noqa: TID251

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        """Set the modification time."""
        os.utime(path, ns=(mtime_ms * 1_000_000, mtime_ms * 1_000_000))  # noqa: TID251

    def rename(self, source: str, target: str) -> None:
        """Atomically rename `source`, replacing any file at `target`."""
        os.rename(source, target)  # noqa: TID251

    def unlink(self, path: str) -> None:
        """Remove a file if it exists."""
        with suppress(FileNotFoundError):
            os.unlink(path)  # noqa: TID251

    def make_dirs(self, path: str) -> None:
        """Create the directory, which only its owner can enter, and missing parents."""
        os.makedirs(path, 0o700, exist_ok=True)  # noqa: TID251

    def remove_dir(self, path: str) -> None:
        """Remove an empty directory if it exists."""
        with suppress(FileNotFoundError):
            os.rmdir(path)  # noqa: TID251

    def sync_dir(self, path: str) -> None:
        """Make creations, renames and removals in `path` durable."""
        fd = self._open_with(os.open, path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)  # noqa: TID251
        try:
            _sync(self._run_sync, _platform.fsync, fd, path)
        finally:
            os.close(fd)

    def take_write_error(self, path: str) -> bool:
        """Return whether a writeback of a file has failed without being reported, and reset that error."""
        with closing(self.open(path, writable=False)) as file:
            return _platform.take_write_error(file.fd)

    def drop_cached(self, path: str, position: int, size: int) -> None:
        """Evict the clean pages of a byte range from the page cache.

        Args:
            path: The file. A missing file is ignored.
            position: Byte position at which the range starts.
            size: Length of the range in bytes.
        """
        with suppress(FileNotFoundError), closing(self.open(path, writable=False)) as file:
            _platform.evict_pages(file.fd, position, size)

    def lock(self, path: str) -> PosixLock:
        """Acquire an exclusive file lock, or raise BlockingIOError if another broker holds it."""
        fd = self._open_with(os.open, path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)  # noqa: TID251
        try:
            _platform.lock_file(fd)
        except OSError:
            os.close(fd)
            raise
        return PosixLock(fd)

    def open_dir(self, path: str) -> PosixDirHandle:
        """Open an existing directory."""
        return PosixDirHandle(self._open_with(os.open, path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))  # noqa: TID251

    def space(self, path: str) -> DiskSpace:
        """Return the disk space of the file system that contains `path`."""
        stat_result = os.statvfs(path)  # noqa: TID251
        blocks = stat_result.f_blocks, stat_result.f_bavail, stat_result.f_bfree - stat_result.f_bavail
        total_bytes, usable_bytes, reserved_bytes = (count * stat_result.f_frsize for count in blocks)
        return DiskSpace(total_bytes, usable_bytes, reserved_bytes, os.stat(path).st_dev)  # noqa: TID251

    def realpath(self, path: str) -> str:
        """Return the path with links resolved."""
        return os.path.realpath(path)  # noqa: TID251
