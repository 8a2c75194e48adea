"""The disks of a simulated machine.

The files are real, because the broker passes their descriptors to system calls. Everything else is simulated: the
duration of operations, modification times, free space, locks, the page cache, and what survives a power failure.

A real file is the page cache, and `Inode.durable` is the disk. A failed writeback has the same effects as on Linux:

- The pages become clean and keep their data, so a later sync succeeds without writing them.
- One sync of each open descriptor reports the error. A descriptor that is opened later reports it only if none has yet.
- A write to such a page makes the whole page dirty again.
- An eviction or a power failure replaces the page with the disk's content, which is zeros for appended data.
"""

from __future__ import annotations

import errno
import math
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Any, NoReturn

from odradek import _platform
from odradek.broker.network import prefetch
from odradek.storage.env import posix
from odradek.storage.env.fs import Buffer, DiskSpace
from odradek.storage.env.posix import PosixFile, PosixFileSystem
from odradek.storage.env.sectors import salvage
from tests.simulation.runtime.kernel import NS_PER_S, Kernel, Process, WaitQueue, build_os_error
from tests.support.sim.crash_fs import Content, CrashFS, Directory, Entry, Inode

BLOCK_BYTES = PAGE_BYTES = 4096
MAX_CACHED_OPERATION_S = 20e-6
TOTAL_LOSS_PROBABILITY = 0.5
"""The probability that a power failure keeps none of the unsynced changes."""
DIRECTORY_GROWTH_PROBABILITY = 0.3
MAX_PENDING_CHANGES = 1000
"""The kernel writes a file back once it has this many changes. This bounds the simulator's memory."""

_descriptors: dict[int, tuple[Disk, Inode, Process]] = {}  # the open files of all simulated processes


class Disk:
    """The file system of one log directory, which outlives the machine's processes.

    Attributes:
        foreign_bytes: The space that other programs use. With `capacity_bytes`, they also take all that is freed.
        latency_s: The mean duration of an fsync, and of a read that misses the page cache.
        eviction_probability: The probability that a probe finds a clean file evicted from the page cache.
        delay_s: While the disk is slow, the most that is added to an operation that is not served from memory.
        hang_count: While positive, changes and reads that miss the page cache wait. Call `notify` after lowering it.
        failing_operations: The names of the operations that fail with EIO.
        last_failure_s: When an operation last failed with EIO.
        last_delay_s: When an operation last began while the disk was slow.
        dropped_paths: The files whose failed pages the broker has evicted, until it writes to them again.
        lock_owner: The process that has locked the directory.
        on_change: Called with the name and path of each operation that changes the disk, before it has any effect.
    """

    def __init__(self, path: str, kernel: Kernel, rng: random.Random, now_ms: Callable[[], int]) -> None:
        os.makedirs(path)
        self.path = path
        self.files = CrashFS(path)
        self.now_ms = now_ms
        self.capacity_bytes = rng.choice((256 << 20, 100 << 30))
        self.used_bytes = self.foreign_bytes = 0
        self.latency_s = rng.choice((0.0002, 0.002, 0.008))
        self.eviction_probability = rng.choice((0, 0, 0.05, 0.5))
        self.delay_s = 0.0
        self.hang_count = 0
        self.failing_operations: list[str] = []
        self.last_failure_s = self.last_delay_s = -math.inf
        self.dropped_paths: set[str] = set()
        self.lock_owner: Process | None = None
        self.on_change: list[Callable[[str, str], None]] = []
        self._owner_at_failure: Process | None = None  # at the last failed writeback
        self._kernel = kernel
        self._rng = rng
        self._waiters = WaitQueue(kernel)
        self.notify = self._waiters.notify_all

    # --- time ---

    def begin_read(self, inode: Inode | None = None) -> None:
        """Block for a read of a file's data, or of metadata, which is in memory unless the disk hangs."""
        if inode is not None and not inode.is_cached:
            self._wait("read", self.latency_s + self.delay_s / 2)
            inode.is_cached = True
        elif inode is None and self.hang_count:
            self._wait("read", MAX_CACHED_OPERATION_S)

    def begin_change(self, operation: str, path: str, mean_s: float = MAX_CACHED_OPERATION_S / 2) -> None:
        """Block until a change takes effect. The process may be killed meanwhile."""
        for callback in self.on_change:
            callback(operation, path)
        self._wait(operation, mean_s + (self.delay_s and self.delay_s / 2 * self._rng.random() ** 4))

    def _wait(self, operation: str, mean_s: float) -> None:
        if self.delay_s:
            self.last_delay_s = self._kernel.now_ns / NS_PER_S
        self._kernel.sleep(2 * mean_s * self._rng.random())
        if self.hang_count:
            self._waiters.wait_until(lambda: not self.hang_count)
        if operation in self.failing_operations:
            self.raise_io_error()

    def raise_io_error(self) -> NoReturn:
        self.last_failure_s = self._kernel.now_ns / NS_PER_S
        raise build_os_error(errno.EIO)

    def sync(self, entry: Entry, path: str) -> None:
        """Make the changes durable that precede this call."""
        last = entry.pending[-1] if entry.pending else None
        self.begin_change("sync", path, MAX_CACHED_OPERATION_S if last is None else self.latency_s + self.delay_s / 2)
        if last is not None:
            entry.sync(last)

    def is_cached(self, inode: Inode) -> bool:
        if self.eviction_probability and not inode.pending and self._rng.random() < self.eviction_probability:
            inode.is_cached = False
        return inode.is_cached

    # --- space ---

    @property
    def free_bytes(self) -> int:
        return max(self.capacity_bytes - self.used_bytes - self.foreign_bytes, 0) // BLOCK_BYTES * BLOCK_BYTES

    def ensure_free(self, size: int) -> None:
        if size > self.free_bytes:
            raise build_os_error(errno.ENOSPC)

    def ensure_space_for_name(self) -> None:
        """A new name needs a free block only if its directory has to grow."""
        if not self.free_bytes and self._rng.random() < DIRECTORY_GROWTH_PROBABILITY:
            raise build_os_error(errno.ENOSPC)

    def set_allocation(self, inode: Inode, size: int) -> None:
        size += -size % BLOCK_BYTES
        self.used_bytes += size - inode.allocated_bytes
        inode.allocated_bytes = size

    def release(self, entry: Entry | None) -> None:
        """Drop a name or a descriptor of a file, and free its space if that was the last."""
        if isinstance(entry, Inode):
            entry.reference_count -= 1
            if not entry.reference_count:
                self.set_allocation(entry, 0)

    # --- contents ---

    def record(self, inode: Inode, kind: str, position: int, data: bytes = b"") -> None:
        """Record a write or truncation that has been applied to the real file."""
        if len(inode.pending) >= MAX_PENDING_CHANGES:
            inode.sync()
        inode.pending.append((kind, position, data))
        if kind == "write":
            inode.failed_pages = inode.failed_pages.difference(_list_pages(position, len(data)))
            inode.bad_pages = inode.bad_pages.difference(_list_pages(position, len(data)))
        else:
            inode.bad_pages = inode.bad_pages.intersection(_list_pages(0, position))
            inode.failed_pages = inode.failed_pages.intersection(_list_pages(0, position))
        inode.mtime_ms = self.now_ms()
        self.set_allocation(inode, (max if kind == "write" else min)(inode.allocated_bytes, position + len(data)))

    def break_sector(self, path: str, position: int) -> None:
        """Write a file back, and make the page at a position unreadable."""
        inode = self.files.find(path)
        inode.sync()
        inode.bad_pages |= {position // PAGE_BYTES}

    def list_files(self) -> Iterator[tuple[str, Inode]]:
        return _walk(self.path, self.files.find(self.path))

    def fail_writeback(self, inode: Inode, probability: float = 1.0) -> None:
        """Mark a file's dirty pages clean. Each fails to reach the disk with a probability, but the size is stored."""
        changes, cached = inode.pending.copy(), inode.durable.copy()
        cached.apply(changes)
        dirty = {page for kind, position, data in changes if data for page in _list_pages(position, len(data))}
        inode.pending[:] = [("truncate", position, b"") for kind, position, _ in changes if kind == "truncate"]
        inode.pending.append(("truncate", cached.size, b""))
        for page in sorted(dirty.intersection(_list_pages(0, cached.size))):
            if self._rng.random() < probability:
                inode.failed_pages |= {page}
            else:
                inode.pending.append(("write", page * PAGE_BYTES, _read_page(cached, page)))
        inode.sync()
        inode.error_count, inode.is_error_unseen = inode.error_count + 1, True
        self._owner_at_failure = self.lock_owner or self._owner_at_failure

    def evict(self, path: str, inode: Inode, position: int = 0, size: int = sys.maxsize) -> bool:
        """Evict the clean pages that a range covers completely, and return whether that has discarded a failed write.

        Failed pages stay until the broker that ran during the failure has ended. It would otherwise serve zeros
        before it learns of the error, which no broker can prevent.
        """
        inode.is_cached = inode.is_cached and bool(inode.pending)
        pages = {page for page in inode.failed_pages if 0 <= page * PAGE_BYTES - position <= size - PAGE_BYTES}
        if not pages or (self._owner_at_failure is not None and self._owner_at_failure.is_alive):
            return False
        stored = inode.durable.copy()
        stored.apply(inode.pending)
        with open(path, "r+b") as file:
            for page in pages:
                os.pwrite(file.fileno(), _read_page(stored, page), page * PAGE_BYTES)
        inode.failed_pages -= pages
        return True

    def lose_power(self) -> None:
        """Keep none or a random part of the unsynced changes. The machine's processes must be dead."""
        if self._rng.random() < TOTAL_LOSS_PROBABILITY:
            _discard_unsynced(self.files.find(self.path))
        self.files.lose_power(self._rng)
        self.used_bytes = 0
        for _, inode in self.list_files():
            size = max(inode.allocated_bytes, len(inode.durable.data))
            inode.reference_count, inode.allocated_bytes = 1, 0
            inode.failed_pages, inode.is_error_unseen = frozenset(), False
            self.set_allocation(inode, size)

    def wipe(self) -> None:
        """Replace the disk with an empty one. The machine's processes must be dead."""
        shutil.rmtree(self.path)
        os.mkdir(self.path)
        self.files, self.used_bytes = CrashFS(self.path), 0


def _walk(path: str, entry: Entry) -> Iterator[tuple[str, Inode]]:
    if isinstance(entry, Inode):
        yield path, entry
    else:
        for name, child in entry.current.items():
            yield from _walk(f"{path}/{name}", child)


def _list_pages(position: int, size: int) -> range:
    return range(position // PAGE_BYTES, math.ceil((position + size) / PAGE_BYTES))


def _read_page(content: Content, page: int) -> bytes:
    start, end = page * PAGE_BYTES, min((page + 1) * PAGE_BYTES, content.size)
    return bytes(content.data[start:end]).ljust(end - start, b"\0")


def _discard_unsynced(entry: Entry) -> None:
    entry.pending.clear()
    if isinstance(entry, Directory):
        for child in entry.durable.values():
            _discard_unsynced(child)


class SimulatedFile(PosixFile):
    """An open file. Its operations wait before they use the descriptor, so they fail if it is closed meanwhile."""

    __slots__ = ("_disk", "_inode", "_process", "_seen_error_count")

    def attach(self, disk: Disk, inode: Inode, process: Process) -> None:
        self._disk, self._inode, self._process = _descriptors[self.fd] = disk, inode, process
        inode.reference_count += 1
        self._seen_error_count = 0 if inode.is_error_unseen else inode.error_count

    def read_at(self, size: int, position: int) -> bytes:
        self._disk.begin_read(self._inode)
        return super().read_at(size, position)

    def read_into(self, buffer: memoryview, position: int) -> int:
        self._disk.begin_read(self._inode)
        return super().read_into(buffer, position)

    def write_at(self, data: Buffer, position: int) -> None:
        write = partial(self._write, bytes(data), position)
        try:
            write()
        except OSError as error:
            if self.retry_when_full is None or error.errno != errno.ENOSPC:
                raise
            self.retry_when_full(write, self.path)

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        self._write(b"".join(buffers), position)

    def _write(self, data: bytes, position: int) -> None:
        disk = self._disk
        disk.begin_change("write", self.path)
        if any(
            edge % PAGE_BYTES and edge // PAGE_BYTES in self._inode.bad_pages
            for edge in (position, position + len(data))
        ):
            disk.raise_io_error()  # the kernel must first read a page that is written in part
        if fitting := data[: max(self._inode.allocated_bytes + disk.free_bytes - position, 0)]:
            os.pwrite(self.fd, fitting, position)
            start, dirty, pages = position, fitting, _list_pages(position, len(fitting))
            if not self._inode.failed_pages.isdisjoint(pages):
                start = pages.start * PAGE_BYTES
                dirty = os.pread(self.fd, len(pages) * PAGE_BYTES, start)
            disk.record(self._inode, "write", start, dirty)
            disk.dropped_paths.discard(self.path)
        if len(fitting) < len(data):
            raise build_os_error(errno.ENOSPC)

    def truncate(self, size: int) -> None:
        self._disk.begin_change("truncate", self.path)
        super().truncate(size)
        self._disk.record(self._inode, "truncate", size)

    def reserve(self, size: int) -> None:
        self._disk.begin_change("reserve", self.path)
        self._disk.ensure_free(size - self._inode.allocated_bytes)
        self._disk.set_allocation(self._inode, max(size, self._inode.allocated_bytes))

    def sync(self) -> None:
        if self.fd < 0:
            raise build_os_error(errno.EBADF)
        self.track(self._run_sync, self._sync, self.fd, self.path)

    def _sync(self, _fd: int) -> None:
        disk, inode = self._disk, self._inode
        try:
            disk.sync(inode, self.path)
        except OSError:
            disk.fail_writeback(inode)
        if self._seen_error_count != inode.error_count:
            self._seen_error_count, inode.is_error_unseen = inode.error_count, False
            disk.raise_io_error()

    def write_and_sync(self, data: Buffer, position: int) -> None:
        self.write_at(data, position)
        self.sync()

    def _close_now(self) -> None:
        if self.fd >= 0 and self._process.is_alive:
            self._disk.release(_descriptors.pop(self.fd)[1])
            super()._close_now()


def _read_metadata(name: str) -> Any:
    def read(self: SimulatedFileSystem, path: str) -> Any:
        self._get_disk(path).begin_read()
        return getattr(PosixFileSystem, name)(self, path)

    return read


class SimulatedFileSystem(PosixFileSystem):
    """One process's view of a machine's disks. It has no direct I/O."""

    def __init__(self, disks: Sequence[Disk], process: Process, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._disks = disks
        self._process = process
        process.on_exit.append(self._close_all)

    def _close_all(self) -> None:
        for fd, (disk, inode, process) in list(_descriptors.items()):
            if process is self._process:
                disk.release(inode)
                del _descriptors[fd]
                os.close(fd)

    def _get_disk(self, path: str) -> Disk:
        for disk in self._disks:
            if path.startswith(disk.path):
                return disk
        raise AssertionError(f"{path} is not on a simulated disk")

    def _begin_change(self, operation: str, path: str) -> Disk:
        disk = self._get_disk(path)
        disk.begin_change(operation, path)
        return disk

    def _find(self, path: str) -> Entry:
        disk = self._get_disk(path)
        disk.begin_read()
        if (entry := disk.files.find(path)) is None:
            raise build_os_error(errno.ENOENT, path)
        return entry

    exists = _read_metadata("exists")
    file_size = _read_metadata("file_size")
    is_dir = _read_metadata("is_dir")
    list_dir = _read_metadata("list_dir")
    open_dir = _read_metadata("open_dir")

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> SimulatedFile:
        disk = self._get_disk(path)
        if create and disk.files.find(path) is None:
            disk.begin_change("create", path)
            disk.ensure_free(1)
            disk.files.open(path, create=True).close()
            disk.files.find(path).mtime_ms = disk.now_ms()
        inode = self._find(path)
        fd = os.open(path, os.O_RDWR if writable else os.O_RDONLY)
        file = SimulatedFile(fd, path, self._run_sync, self._pinned_files)
        file.attach(disk, inode, self._process)
        return file

    def open_direct(self, path: str) -> None:
        return None

    def read_file(self, path: str) -> bytes:
        self._get_disk(path).begin_read(inode := self._find(path))
        if isinstance(inode, Inode) and inode.bad_pages:
            with closing(self.open(path, writable=False)) as file:
                return salvage(file.read_at, file.size(), 0, set())
        return super().read_file(path)

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        file = self.open(path, create=True)
        try:
            if file.size():
                file.truncate(0)
            file.write_at(data, 0)
            if sync:
                file.sync()
        finally:
            file.close()

    def allocated_bytes(self, path: str) -> int:
        return self._find(path).allocated_bytes

    def truncate(self, path: str, size: int) -> None:
        disk = self._begin_change("truncate", path)
        super().truncate(path, size)
        disk.record(disk.files.find(path), "truncate", size)

    def mtime_ms(self, path: str) -> int:
        return self._find(path).mtime_ms

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        self._begin_change("utime", path)
        self._find(path).mtime_ms = mtime_ms

    def rename(self, source: str, target: str) -> None:
        disk = self._begin_change("rename", source)
        replaced = disk.files.find(target)
        if isinstance(replaced, Directory) and replaced.current:
            raise build_os_error(errno.ENOTEMPTY, source)
        if replaced is None:
            disk.ensure_space_for_name()
        disk.files.rename(source, target)
        disk.release(replaced)

    def unlink(self, path: str) -> None:
        disk = self._get_disk(path)
        disk.begin_read()
        if disk.files.find(path) is not None:
            disk.begin_change("unlink", path)
            removed = disk.files.find(path)
            disk.files.unlink(path)
            disk.release(removed)

    def make_dirs(self, path: str) -> None:
        if not self.is_dir(path):
            disk = self._begin_change("mkdir", path)
            disk.ensure_free(1)
            disk.files.make_dirs(path)

    def remove_dir(self, path: str) -> None:
        self._begin_change("rmdir", path).files.remove_dir(path)

    def sync_dir(self, path: str) -> None:
        if path != os.path.dirname(self._disks[0].path):  # the log directories themselves are durable
            directory = self._find(path)
            self._run_sync(lambda _: self._get_disk(path).sync(directory, path), -1, path)

    def take_write_error(self, path: str) -> bool:
        inode = self._find(path)
        has_error, inode.is_error_unseen = inode.is_error_unseen, False
        return has_error

    def drop_cached(self, path: str, position: int, size: int) -> None:
        disk = self._get_disk(path)
        disk.begin_read()
        if (inode := disk.files.find(path)) is not None and disk.evict(path, inode, position, size):
            disk.dropped_paths.add(path)

    def space(self, path: str) -> DiskSpace:
        self._find(path)
        disk = self._get_disk(path)
        return DiskSpace(disk.capacity_bytes, disk.free_bytes)

    def lock(self, path: str) -> _FileLock:
        self.open(path, create=True).close()
        disk = self._get_disk(path)
        if disk.lock_owner is not None and disk.lock_owner.is_alive:
            raise build_os_error(errno.EAGAIN)
        disk.lock_owner = self._process
        return _FileLock(disk, self, path)


class _FileLock:
    def __init__(self, disk: Disk, fs: SimulatedFileSystem, path: str) -> None:
        self._disk: Disk | None = disk
        self._fs, self._path = fs, path

    def reserve(self, size: int) -> None:
        with closing(self._fs.open(self._path)) as file:
            file.reserve(size)

    def release(self) -> None:
        if self._disk is not None:
            self._disk.lock_owner = self._disk = None


def replace_page_cache_calls() -> None:
    """Redirect the calls that take only a descriptor, and whose outcome would depend on the host's disk."""

    def check_sectors(fd: int, position: int, size: int) -> None:
        if fd in _descriptors and not _descriptors[fd][1].bad_pages.isdisjoint(_list_pages(position, size)):
            raise build_os_error(errno.EIO)

    def pread(fd: int, size: int, position: int) -> bytes:
        data = os.pread(fd, size, position)
        if data:
            check_sectors(fd, position, len(data))
        return data

    def read_nowait(fd: int, buffer: bytearray, position: int) -> int:
        if fd not in _descriptors:
            raise build_os_error(errno.EBADF)
        disk, inode, _ = _descriptors[fd]
        if not disk.is_cached(inode) or inode.bad_pages:
            raise BlockingIOError
        return _platform.preadv(fd, (memoryview(buffer),), position)

    def load(fd: int, position: int, size: int) -> None:
        if fd not in _descriptors:
            raise build_os_error(errno.EBADF)
        disk, inode, _ = _descriptors[fd]
        disk.begin_read(inode)
        check_sectors(fd, position, size)

    _platform._read_nowait, prefetch.load, posix.pread = read_nowait, load, pread
