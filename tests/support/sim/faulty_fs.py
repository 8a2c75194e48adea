"""A fault-injecting file system that fails operations by name, path and call count.

Operations are named after the FileSystem methods, with `read` and `write` covering all I/O on open files. A fault
persists until it is removed, like a failed disk.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from odradek.storage.env.fs import Buffer, DirEntry, DiskSpace
from odradek.storage.env.posix import PosixDirHandle, PosixFileSystem, PosixLock
from odradek.storage.errors import DiskFull

T = TypeVar("T")

MUTATING_OPERATIONS = {
    "create",
    "write",
    "truncate",
    "reserve",
    "write_file",
    "set_mtime",
    "rename",
    "unlink",
    "make_dirs",
} | {
    "remove_dir",
    "open_direct",
}


class Fault:
    """An injected error for one operation on paths with a given prefix and suffix."""

    def __init__(self, operation: str, prefix: str, suffix: str, code: int, skip_count: int) -> None:
        self.operation = operation
        self.prefix = prefix
        self.suffix = suffix
        self.code = code
        self.skip_count = skip_count  # matching calls that succeed before the first failure
        self.hit_count = 0
        self.error_type = OSError

    def maybe_raise(self, operation: str, path: str) -> None:
        if operation != self.operation or not path.startswith(self.prefix) or not path.endswith(self.suffix):
            return
        if self.skip_count:
            self.skip_count -= 1
            return
        self.hit_count += 1
        raise self.error_type(self.code, os.strerror(self.code), path)


class FaultyFile:
    """An open file of a FaultyFS."""

    def __init__(self, fs: FaultyFS, file: Any) -> None:
        self._fs = fs
        self._file = file
        self.path: str = file.path
        self.block_bytes: int = getattr(file, "block_bytes", 0)

    @property
    def fd(self) -> int:
        return self._file.fd

    def read_at(self, size: int, position: int) -> bytes:
        return self._fs.run("read", self.path, lambda: self._file.read_at(size, position))

    def read_into(self, buffer: memoryview, position: int) -> int:
        return self._fs.run("read", self.path, lambda: self._file.read_into(buffer, position))

    def write_at(self, data: Buffer, position: int) -> None:
        self._fs.run("write", self.path, lambda: self._file.write_at(data, position))

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        self._fs.run("write", self.path, lambda: self._file.writev_at(buffers, position))

    def truncate(self, size: int) -> None:
        self._fs.run("truncate", self.path, lambda: self._file.truncate(size))

    def reserve(self, size: int) -> None:
        self._fs.run("reserve", self.path, lambda: self._file.reserve(size))

    def size(self) -> int:
        return self._fs.run("size", self.path, self._file.size)

    def sync(self) -> None:
        self._fs.run("sync", self.path, self._file.sync)

    def write_and_sync(self, data: Buffer, position: int) -> None:
        self.write_at(data, position)
        self.sync()

    def pin(self) -> None:
        self._file.pin()

    def unpin(self) -> None:
        self._file.unpin()

    def close(self) -> None:
        self._file.close()


class FaultyFS:
    """Adds injectable faults to a file system, by default the real one."""

    def __init__(self, real: Any = None) -> None:
        self._real = real or PosixFileSystem()
        self.faults: list[Fault] = []
        self.reads: list[str] = []  # the path of every read from an open file
        self.changes: list[tuple[str, str]] = []  # (operation, path) of every mutation

    def inject_fault(
        self, operation: str, prefix: object, suffix: str = "", *, code: int = errno.EIO, skip_count: int = 0
    ) -> Fault:
        """Make an operation fail from now on."""
        fault = Fault(operation, str(prefix), suffix, code, skip_count)
        self.faults.append(fault)
        return fault

    def inject_disk_full(self, operation: str, prefix: object, suffix: str = "") -> Fault:
        """Make an operation fail as it does once a disk's emergency space is used up."""
        fault = self.inject_fault(operation, prefix, suffix, code=errno.ENOSPC)
        fault.error_type = DiskFull
        return fault

    def run(self, operation: str, path: str, call: Callable[[], T]) -> T:
        for fault in self.faults:
            fault.maybe_raise(operation, path)
        if operation == "read":
            self.reads.append(path)
        if operation in MUTATING_OPERATIONS:
            self.changes.append((operation, path))
        return call()

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> FaultyFile:
        operation = "create" if create and not os.path.exists(path) else "open"
        return FaultyFile(
            self, self.run(operation, path, lambda: self._real.open(path, create=create, writable=writable))
        )

    def open_direct(self, path: str) -> FaultyFile | None:
        file = self.run("open_direct", path, lambda: self._real.open_direct(path))
        return None if file is None else FaultyFile(self, file)

    def read_file(self, path: str) -> bytes:
        return self.run("read_file", path, lambda: self._real.read_file(path))

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        self.run("write_file", path, lambda: self._real.write_file(path, data, sync=sync))

    def list_dir(self, path: str) -> list[DirEntry]:
        return self.run("list_dir", path, lambda: self._real.list_dir(path))

    def exists(self, path: str) -> bool:
        return self._real.exists(path)

    def is_dir(self, path: str) -> bool:
        return self._real.is_dir(path)

    def file_size(self, path: str) -> int:
        return self.run("file_size", path, lambda: self._real.file_size(path))

    def allocated_bytes(self, path: str) -> int:
        return self._real.allocated_bytes(path)

    def mtime_ms(self, path: str) -> int:
        return self.run("mtime", path, lambda: self._real.mtime_ms(path))

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        self.run("set_mtime", path, lambda: self._real.set_mtime_ms(path, mtime_ms))

    def rename(self, source: str, target: str) -> None:
        self.run("rename", source, lambda: self._real.rename(source, target))

    def unlink(self, path: str) -> None:
        self.run("unlink", path, lambda: self._real.unlink(path))

    def make_dirs(self, path: str) -> None:
        self.run("make_dirs", path, lambda: self._real.make_dirs(path))

    def remove_dir(self, path: str) -> None:
        self.run("remove_dir", path, lambda: self._real.remove_dir(path))

    def sync_dir(self, path: str) -> None:
        self.run("sync_dir", path, lambda: self._real.sync_dir(path))

    def take_write_error(self, path: str) -> bool:
        return False

    def drop_cached(self, path: str, position: int, size: int) -> None:
        self._real.drop_cached(path, position, size)

    def lock(self, path: str) -> PosixLock:
        return self.run("lock", path, lambda: self._real.lock(path))

    def open_dir(self, path: str) -> PosixDirHandle:
        return self.run("open_dir", path, lambda: self._real.open_dir(path))

    def space(self, path: str) -> DiskSpace:
        return self.run("space", path, lambda: self._real.space(path))

    def realpath(self, path: str) -> str:
        return self._real.realpath(path)
