"""The File and FileSystem protocols through which the storage layer performs I/O.

`env.posix` implements them for real disks, and the test suite has a crash-simulating implementation. Any method may
raise OSError, which a log's public methods convert to StorageFailure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

Buffer = bytes | bytearray | memoryview


class DirEntry(NamedTuple):
    """A directory entry. `size_bytes` is 0 for a directory; `is_file` is False for a dangling symlink."""

    name: str
    is_dir: bool
    is_file: bool
    size_bytes: int


class DiskSpace(NamedTuple):
    """The total size of a file system and the space available to unprivileged users."""

    total_bytes: int
    usable_bytes: int
    reserved_bytes: int = 0
    """The free space that only privileged users may use."""
    device_id: int | None = None
    """The same for all directories on the file system, or None if it is unknown."""


class FileCounter(Protocol):
    """Counts the files that are open only because they are pinned."""

    @property
    def used(self) -> int:
        """The number of files."""

    def add(self, amount: int) -> None:
        """Change the number."""


class File(Protocol):
    """An open file with positional I/O.

    `pin` and `unpin` count the operations that still use the descriptor, such as a response being sent from the file.
    `close` is deferred until that count is zero.
    """

    fd: int
    path: str

    def read_at(self, size: int, position: int) -> bytes:
        """Read a byte range. May block on disk I/O.

        Args:
            size: Number of bytes to read.
            position: Byte position to start at.

        Returns:
            `size` bytes, or fewer at end of file.
        """
        ...

    def read_into(self, buffer: memoryview, position: int) -> int:
        """Read into an existing buffer.

        Args:
            buffer: Writable destination. Its length is the number of bytes to read.
            position: Byte position in the file to start at.

        Returns:
            The number of bytes read, which is less than requested only at end of file.
        """
        ...

    def write_at(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position` to the page cache, or raise OSError.

        Args:
            data: The bytes to write. They are not durable until `sync`.
            position: Byte position in the file.
        """
        ...

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write all `buffers` consecutively starting at `position`, or raise OSError.

        Args:
            buffers: Any number of buffers, in file order.
            position: Byte position of the first buffer in the file.
        """
        ...

    def truncate(self, size: int) -> None:
        """Set the file size. Extending the file creates a zero-filled hole.

        Args:
            size: New size in bytes.
        """
        ...

    def reserve(self, size: int) -> None:
        """Allocate disk blocks up to `size` without changing the file size, or raise OSError.

        Args:
            size: Number of bytes to allocate, counted from the start of the file.
        """
        ...

    def size(self) -> int:
        """Return the current file size in bytes."""
        ...

    def sync(self) -> None:
        """Block until the file's data and size are durable (fdatasync)."""
        ...

    def write_and_sync(self, data: Buffer, position: int) -> None:
        """Like `write_at` followed by `sync`, but faster. Only `data` is certain to become durable.

        Args:
            data: Whole blocks that overwrite a synced part of the file.
        """
        ...

    def pin(self) -> None:
        """Keep the descriptor open until a matching `unpin`, even if `close` is called."""
        ...

    def unpin(self) -> None:
        """Release one pin. Releasing the last pin performs a deferred close."""
        ...

    def close(self) -> None:
        """Close the file now, or when the last pin is released. Idempotent."""
        ...


class DirectFile(File, Protocol):
    """An O_DIRECT file handle. Write positions and sizes must be multiples of `block_bytes`.

    Buffers need not be aligned. Completed writes are visible through other handles to the file.
    """

    block_bytes: int


def read_incrementally(file: File, size: int, position: int, *, initial_bytes: int) -> bytes:
    """Read in exponentially growing chunks, so that an untrusted size cannot cause a large allocation.

    Args:
        file: File to read. The call may block on disk I/O.
        size: Number of bytes requested.
        position: Byte position to start at.
        initial_bytes: Size of the first chunk. Later chunks are no larger than the data already read.

    Returns:
        `size` bytes, or fewer at end of file.
    """
    if size <= initial_bytes:
        return file.read_at(size, position)
    chunks: list[bytes] = []
    bytes_read, chunk_bytes = 0, initial_bytes
    while bytes_read < size:
        chunks.append(file.read_at(min(chunk_bytes, size - bytes_read), position + bytes_read))
        if len(chunks[-1]) < chunk_bytes:
            break
        bytes_read += chunk_bytes
        chunk_bytes = bytes_read
    return b"".join(chunks)


class DirLock(Protocol):
    """An exclusive lock held until release() or the end of the process."""

    def release(self) -> None:
        """Release the lock."""
        ...


class DirHandle(Protocol):
    """An open directory. Its inode number cannot be reused while the handle is open."""

    def is_same_dir(self, path: str) -> bool:
        """Return whether `path` exists and refers to this directory. Blocks on disk I/O.

        Args:
            path: The path under which the directory was opened.

        Raises:
            OSError: The path could not be checked.
        """
        ...

    def close(self) -> None:
        """Close the handle. Idempotent."""
        ...


class FileSystem(Protocol):
    """Path-based file and directory operations. All paths are absolute."""

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> File:
        """Open a regular file without truncating it.

        Args:
            create: Create a missing file instead of raising FileNotFoundError.
            writable: If False, open the file read-only.

        Returns:
            The open file, which the caller must close.
        """
        ...

    def open_direct(self, path: str) -> DirectFile | None:
        """Open an existing file with O_DIRECT; return None if the file system does not support it."""
        ...

    def read_file(self, path: str) -> bytes:
        """Return the contents of a file, or raise FileNotFoundError.

        Args:
            path: A regular file that is small enough to hold in memory.
        """
        ...

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        """Create or replace the content of `path` in place and, by default, fdatasync it.

        Args:
            path: The file to write. The replacement is not atomic.
            sync: Whether to make the contents durable. A new directory entry also needs `sync_dir`.
        """
        ...

    def list_dir(self, path: str) -> list[DirEntry]:
        """Return the entries sorted by name.

        Args:
            path: The directory to list, without recursion.
        """
        ...

    def exists(self, path: str) -> bool:
        """Return whether the path exists, following symlinks.

        Args:
            path: A file or directory.
        """
        ...

    def is_dir(self, path: str) -> bool:
        """Return whether the path is a directory."""
        ...

    def file_size(self, path: str) -> int:
        """Return the size of a file in bytes.

        Args:
            path: An existing file.
        """
        ...

    def mtime_ms(self, path: str) -> int:
        """Return the modification time in wall-clock milliseconds.

        Args:
            path: An existing file.
        """
        ...

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        """Set the modification time.

        Args:
            path: An existing file.
            mtime_ms: Milliseconds since the Unix epoch.
        """
        ...

    def rename(self, source: str, target: str) -> None:
        """Atomically rename `source`, replacing any file at `target`.

        Args:
            source: An existing file or directory.
            target: The new path on the same file system. It is not durable until `sync_dir`.
        """
        ...

    def unlink(self, path: str) -> None:
        """Remove a file if it exists.

        Args:
            path: The file. Open handles to it remain usable.
        """
        ...

    def make_dirs(self, path: str) -> None:
        """Create a directory and its parents if they do not exist.

        Args:
            path: The directory to create.
        """
        ...

    def remove_dir(self, path: str) -> None:
        """Remove an empty directory if it exists."""
        ...

    def sync_dir(self, path: str) -> None:
        """Make creations, renames and removals in `path` durable.

        Args:
            path: The directory to fsync. The contents of its files are not synced.
        """
        ...

    def take_write_error(self, path: str) -> bool:
        """Return whether a writeback of a file has failed without being reported, and reset that error."""
        ...

    def drop_cached(self, path: str, position: int, size: int) -> None:
        """Evict the clean pages of a byte range from the page cache.

        Args:
            path: The file. A missing file is ignored.
            position: Byte position at which the range starts.
            size: Length of the range in bytes.
        """
        ...

    def lock(self, path: str) -> DirLock:
        """Acquire an exclusive file lock, or raise BlockingIOError if another process holds it.

        Args:
            path: The lock file, which is created if it is missing.

        Returns:
            The lock, which is held until it is released or the process exits.
        """
        ...

    def open_dir(self, path: str) -> DirHandle:
        """Open a directory so that its removal or replacement can be detected later.

        Args:
            path: An existing directory.

        Returns:
            A handle that the caller must close.
        """
        ...

    def space(self, path: str) -> DiskSpace:
        """Return the disk space of the file system that contains `path`. Blocks on disk I/O.

        Args:
            path: An existing file or directory.
        """
        ...

    def realpath(self, path: str) -> str:
        """Return the canonical path, with symlinks resolved.

        Args:
            path: The path to resolve, which need not exist.
        """
        ...
