"""A copy-on-write file system, on which the broker's startup code can run without changing any file."""

from __future__ import annotations

import errno
import os
import os.path
import weakref
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import lru_cache
from tempfile import SpooledTemporaryFile
from typing import NamedTuple

from odradek.broker.tools.files import MAX_READ_FILE_BYTES, find_data_end
from odradek.storage.env.fs import Buffer, DirEntry, DiskSpace, File, FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.sectors import BLOCK_BYTES, BadSector, salvage
from odradek.storage.segment.quarantine import QUARANTINE_DIR

MAX_MEMORY_BYTES = 4 << 20
"""The written bytes that an overlay keeps in memory. Rebuilt indexes take about 5 MB per GB of log."""


class _Write(NamedTuple):
    """`size` bytes at `position` of a file, which are stored at `spool_position` of the overlay's spool."""

    position: int
    size: int
    spool_position: int


class _Inode:
    """A file's content: the first `source_bytes` of the real file `source`, then zeros, with `writes` on top."""

    def __init__(self, source: str = "", size: int = 0, mtime_ms: int = 0) -> None:
        self.source = source
        self.source_bytes = self.size = size
        self.mtime_ms = mtime_ms
        self.writes: list[_Write] = []  # oldest first


class _OverlayFile:
    """An open `File` of an overlay. It also serves as the lock and the directory handle, which hold nothing."""

    fd = -1

    def __init__(self, path: str, inode: _Inode, spool: SpooledTemporaryFile[bytes], base: FileSystem) -> None:
        self.path = path
        self._inode = inode
        self._spool = spool
        self._base = base
        self._source: File | None = None  # opened by the first read

    def read_at(self, size: int, position: int) -> bytes:
        inode, end = self._inode, min(position + size, self._inode.size)
        source_bytes = min(end, inode.source_bytes) - position
        data = self._read_source(source_bytes, position) if source_bytes > 0 else b""
        if not inode.writes:
            return data.ljust(end - position, b"\0")
        buffer = bytearray(data.ljust(end - position, b"\0"))
        for start, written_bytes, spool_position in inode.writes:
            if overlap := range(max(start, position), min(start + written_bytes, end)):
                written = self._read_spool(len(overlap), spool_position + overlap.start - start)
                buffer[overlap.start - position : overlap.stop - position] = written
        return bytes(buffer)

    def _read_source(self, size: int, position: int) -> bytes:
        """Read the real file. As on a disk, a bad sector disappears when its whole block is overwritten."""
        if self._source is None:
            self._source = self._base.open(self._inode.source, writable=False)
        bad_blocks: set[int] = set()
        data, writes = salvage(self._source.read_at, size, position, bad_blocks), self._inode.writes
        for block in bad_blocks:
            end = min(block + BLOCK_BYTES, self._inode.size)
            if not any(write.position <= block and end <= write.position + write.size for write in writes):
                raise BadSector(errno.EIO, os.strerror(errno.EIO), self.path)
        return data

    def _read_spool(self, size: int, position: int) -> bytes:
        if self._spool.name is not None:  # it is a file, whose position all forked workers share
            return os.pread(self._spool.fileno(), size, position)
        self._spool.seek(position)
        return self._spool.read(size)

    def read_into(self, buffer: memoryview, position: int) -> int:
        data = self.read_at(len(buffer), position)
        buffer[: len(data)] = data
        return len(data)

    def write_at(self, data: Buffer, position: int) -> None:
        self._inode.size = max(self._inode.size, position + len(data))
        # A quarantined copy can be as large as a segment, and startup never reads it.
        if os.path.basename(os.path.dirname(self.path)) != QUARANTINE_DIR:
            self._inode.writes.append(_Write(position, len(data), self._spool.seek(0, os.SEEK_END)))
            self._spool.write(data)
            if self._spool.tell() > MAX_MEMORY_BYTES:
                with suppress(FileNotFoundError):  # a container may have no writable temporary directory
                    self._spool.rollover()
                self._spool.flush()

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        self.write_at(b"".join(buffers), position)

    write_and_sync = write_at

    def truncate(self, size: int) -> None:
        inode = self._inode
        inode.size, inode.source_bytes = size, min(size, inode.source_bytes)
        inode.writes = [
            write._replace(size=min(write.size, size - write.position))
            for write in inode.writes
            if write.position < size
        ]

    def size(self) -> int:
        return self._inode.size

    def close(self) -> None:
        if self._source is not None:
            self._source.close()

    def is_same_dir(self, path: str) -> bool:
        return True

    def _ignore(self, *arguments: int) -> None:
        """Do nothing, because the overlay has no disk blocks, descriptors or locks."""

    reserve = sync = pin = unpin = release = _ignore


class OverlayFileSystem:
    """A `FileSystem` that reads from `base` and never changes it. A renamed directory loses its files.

    Written bytes go to a spool, which moves from memory to an anonymous temporary file above MAX_MEMORY_BYTES.
    """

    def __init__(self, base: FileSystem) -> None:
        self.base = base
        # By path: a file in use, a directory that was created or renamed, or None for a removed entry.
        self._entries: dict[str, _Inode | DirEntry | None] = {}
        self._entries_by_dir: dict[str, dict[str, _Inode | DirEntry | None]] = {}  # the same, by directory and name
        self._inodes: dict[str, _Inode] = {}  # by source
        self._renamed_sources: set[str] = set()
        self._list_base_dir = lru_cache(maxsize=1)(base.list_dir)  # the check of a log lists its directory often
        self._spool = SpooledTemporaryFile()  # noqa: SIM115
        self._close_spool = weakref.finalize(self, self._spool.close)

    def close(self) -> None:
        """Free the written bytes now instead of at garbage collection. The overlay must not be used afterwards."""
        self._close_spool()

    # --- the changes to a file of the base file system ---

    def is_unchanged(self, path: str) -> bool:
        """Return whether the file still has its name and its content. May raise OSError."""
        if self.was_unlinked(path):
            return False
        inode = self._inodes.get(path)
        return inode is None or (not inode.writes and inode.size == inode.source_bytes == self.base.file_size(path))

    def was_unlinked(self, path: str) -> bool:
        """Return whether the file was removed, replaced or renamed."""
        return path in self._entries and self._entries[path] is not self._inodes.get(path, False)

    def was_renamed(self, path: str) -> bool:
        """Return whether the file was given another name."""
        return path in self._renamed_sources

    def last_size(self, path: str) -> int:
        """Return the size of the file now, or when it was unlinked."""
        return self._inodes[path].size if path in self._inodes else self.base.file_size(path)

    def written_positions(self, path: str) -> list[int]:
        """Return the start of each write to the file."""
        return [write.position for write in self._inodes[path].writes] if path in self._inodes else []

    # --- FileSystem ---

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> _OverlayFile:
        """See `FileSystem`."""
        if create and not self.exists(path):
            self._set_entry(path, _Inode())
        return _OverlayFile(path, self._inode(path), self._spool, self.base)

    def read_file(self, path: str) -> bytes:
        """See `FileSystem`."""
        if path not in self._entries:
            return self.base.read_file(path)
        with closing(self.open(path)) as file:
            return salvage(file.read_at, file.size(), 0, set())

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        """See `FileSystem`."""
        with closing(self.open(path, create=True)) as file:
            file.truncate(0)
            file.write_at(data, 0)

    def list_dir(self, path: str) -> list[DirEntry]:
        """See `FileSystem`."""
        changed = self._entries_by_dir.get(path, {})
        entries = [] if path in self._entries else [e for e in self._list_base_dir(path) if e.name not in changed]
        for name, entry in changed.items():
            if entry is not None:
                entries.append(DirEntry(name, False, True, entry.size) if isinstance(entry, _Inode) else entry)
        return sorted(entries)

    def exists(self, path: str) -> bool:
        """See `FileSystem`."""
        return self._entries[path] is not None if path in self._entries else self.base.exists(path)

    def is_dir(self, path: str) -> bool:
        """See `FileSystem`."""
        return isinstance(self._entries[path], DirEntry) if path in self._entries else self.base.is_dir(path)

    def file_size(self, path: str) -> int:
        """See `FileSystem`."""
        return self._inode(path).size if path in self._entries else self.base.file_size(path)

    def mtime_ms(self, path: str) -> int:
        """See `FileSystem`."""
        return self._inode(path).mtime_ms

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        """See `FileSystem`."""
        self._inode(path).mtime_ms = mtime_ms

    def rename(self, source: str, target: str) -> None:
        """See `FileSystem`."""
        if source in self._entries or self._is_file(source):
            inode = self._inode(source)
            self._renamed_sources.add(inode.source)
            self._set_entry(target, inode)
        else:
            self._set_entry(target, DirEntry(os.path.basename(target), True, False, 0))
        self._set_entry(source, None)

    def unlink(self, path: str) -> None:
        """See `FileSystem`."""
        if self.is_dir(path):
            raise _os_error(errno.EISDIR, path)
        self._set_entry(path, None)

    def make_dirs(self, path: str) -> None:
        """See `FileSystem`."""
        if not self.exists(path):
            self._set_entry(path, DirEntry(os.path.basename(path), True, False, 0))
        elif not self.is_dir(path):
            raise _os_error(errno.EEXIST, path)

    def remove_dir(self, path: str) -> None:
        """See `FileSystem`."""
        self._set_entry(path, None)

    def lock(self, path: str) -> _OverlayFile:
        """Return a handle that holds nothing."""
        return _OverlayFile(path, _Inode(), self._spool, self.base)

    open_dir = lock

    def open_direct(self, path: str) -> None:
        """Return None, because direct I/O is not supported."""

    def sync_dir(self, path: str) -> None:
        """Do nothing."""

    def take_write_error(self, path: str) -> bool:
        """Return False, because the broker must still see the error."""
        return False

    def drop_cached(self, path: str, position: int, size: int) -> None:
        """Do nothing."""

    def space(self, path: str) -> DiskSpace:
        """See `FileSystem`."""
        return self.base.space(path)

    def realpath(self, path: str) -> str:
        """See `FileSystem`."""
        return self.base.realpath(path)

    def _set_entry(self, path: str, entry: _Inode | DirEntry | None) -> None:
        directory, name = os.path.split(path)
        self._entries[path] = self._entries_by_dir.setdefault(directory, {})[name] = entry

    def _is_file(self, path: str) -> bool:
        directory, name = os.path.split(path)
        return any(entry.name == name and entry.is_file for entry in self._list_base_dir(directory))

    def _inode(self, path: str) -> _Inode:
        if path not in self._entries:
            with closing(self.base.open(path, writable=False)) as file:
                self._inodes[path] = _Inode(path, file.size(), self.base.mtime_ms(path))
            self._set_entry(path, self._inodes[path])
        entry = self._entries[path]
        if not isinstance(entry, _Inode):
            raise _os_error(errno.ENOENT if entry is None else errno.EISDIR, path)
        return entry


def read_sparse_file(fs: FileSystem, path: str) -> tuple[bytes, int]:
    """Like `fs.read_file`, but return the content without a hole at its end, and the size of that hole."""
    with suppress(OSError):  # `read_file` handles the errors
        real_fs = fs
        while isinstance(real_fs, OverlayFileSystem) and real_fs.is_unchanged(path):
            real_fs = real_fs.base
        if isinstance(real_fs, PosixFileSystem):
            with closing(real_fs.open(path, writable=False)) as file:
                if (end := find_data_end(file.fd)) < (size := file.size()) <= MAX_READ_FILE_BYTES:
                    return file.read_at(end, 0), size - end
    return fs.read_file(path), 0


def _os_error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
