"""The broker's FileSystem, which passes each operation through the `Disk` of its log directory."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from odradek import _platform
from odradek.storage.env.disk import Disk
from odradek.storage.env.fs import DirectFile, DirLock, File, FileCounter, FileSystem
from odradek.storage.env.io_queue import IoQueue, QueuedFile
from odradek.storage.env.posix import PosixDirectFile, PosixFile, PosixFileSystem
from odradek.storage.errors import DiskFull

_NO_DISK = Disk("")


def find_disk(fs: FileSystem, path: str) -> Disk:
    """Look up the disk that holds a path.

    Args:
        path: A log directory or a path in it.

    Returns:
        The disk, or a new one that is not isolated if `fs` does not know the directory.
    """
    disk = fs.disk_for(path) if isinstance(fs, DiskFileSystem) else _NO_DISK
    return Disk(path) if disk is _NO_DISK else disk


def _route(name: str, *, is_read: bool = False, before: Callable[[IoQueue, str], None] | None = None) -> Any:
    """Turn a PosixFileSystem method whose first argument is a path into a DiskFileSystem method."""
    is_unlink = name == "unlink"

    def routed(self: DiskFileSystem, path: str, *args: Any, **kwargs: Any) -> Any:
        disk = self.disk_for(path)
        method = partial(_unlink, self.posix, disk) if is_unlink else getattr(self.posix, name)
        if (queue := disk.queue) is None:
            return disk.run_with_emergency_space(partial(method, path, *args, **kwargs), path)

        def run() -> Any:
            if before is not None:
                before(queue, path)
            call = partial(disk.run_on_path, lambda actual: method(actual, *args, **kwargs), path)
            return disk.run_with_emergency_space(call, path)

        return queue.run(run, path, is_read=is_read)

    return routed


class DiskFileSystem:
    """Adds emergency space and disk isolation to the POSIX file system.

    Args:
        pinned_files: Counts the closed files that are still in use.
    """

    def __init__(self, posix: PosixFileSystem, disks: Iterable[Disk], pinned_files: FileCounter) -> None:
        self._pinned_files = pinned_files
        self.posix = posix
        self._disks = sorted(disks, key=lambda disk: -len(disk.path))  # log directories may be nested

    def disk_for(self, path: str) -> Disk:
        """Return the disk that holds `path`, or a placeholder."""
        for disk in self._disks:
            if path.startswith(disk.path + os.sep) or path == disk.path:
                return disk
        return _NO_DISK

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> File:
        """Open a file. The event loop may get one whose opening is still queued."""
        disk = self.disk_for(path)
        open_path = partial(self.posix.open, create=create, writable=writable)
        open_file = partial(_open, disk, partial(disk.run_on_path, open_path, path), path)
        if disk.queue is None:
            return open_file()
        file = QueuedFile(disk.queue, path, self._pinned_files)
        disk.queue.open(file, partial(self._attach, file, open_file))
        return file

    def _attach(self, file: QueuedFile, open_file: Callable[[], PosixFile]) -> None:
        was_postponed = file in file.queue.find_uncreated(file.path)
        if not was_postponed:
            file.queue.ensure_created(file.path)
        file.attach(open_file())
        if was_postponed:  # the fsync that was meant to cover the new directory entry may have overtaken it
            self.disk_for(file.path).run_on_path(self.posix.sync_dir, os.path.dirname(file.path))

    def open_direct(self, path: str) -> DirectFile | None:
        """Open an existing file with O_DIRECT; return None if the file system does not support it."""
        disk = self.disk_for(path)
        open_file = partial(disk.run_on_path, self.posix.open_direct, path)
        direct_file: PosixDirectFile | None = (
            disk.tracker.track(open_file) if disk.queue is None else disk.queue.run(open_file, path, is_read=True)
        )
        if direct_file is None:
            return None
        direct_file.retry_when_full = disk.run_with_emergency_space
        if disk.queue is None:
            return direct_file
        file = QueuedFile(disk.queue, path, self._pinned_files)
        file.attach(direct_file)
        file.block_bytes = direct_file.block_bytes
        return file

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        """Create or replace the content of `path`."""
        disk = self.disk_for(path)
        if sync or disk.queue is None or not disk.queue.is_on_loop:
            self._write_file(path, data, sync=sync)
        else:
            disk.queue.run(partial(self._write_unless_full, path, data), path)

    def _write_unless_full(self, path: str, data: bytes) -> None:
        """Omit a file that need not survive a crash, because waiting for space would block reads and deletions."""
        try:
            self._write_file(path, data, sync=False)
        except DiskFull:
            self.unlink(path)

    def rename(self, source: str, target: str) -> None:
        """Rename atomically.

        A queued rename that finds no space does not block the queue. That of a `.swap` file waits like the creation of
        `target`. A partition directory is accessed under its old name until `retry_renames` succeeds.
        """
        disk = self.disk_for(source)
        queue, rename = disk.queue, partial(self._rename, disk, source, target)
        if queue is None:
            rename()
        elif not source.endswith(".swap"):
            is_partition_dir = os.path.dirname(source) == disk.path
            postpone = partial(disk.record_rename, source, target, True) if is_partition_dir else None
            queue.run(rename, source, when_full=postpone)
        else:
            file = QueuedFile(queue, target, self._pinned_files)
            file.is_rename_target = True
            queue.open(file, partial(self._rename_in_order, source, file))

    def _rename_in_order(self, source: str, target: QueuedFile) -> None:
        if target not in target.queue.find_uncreated(target.path):  # otherwise it is the oldest postponed operation
            target.queue.ensure_renamed(os.path.dirname(source))
        self._rename(self.disk_for(source), source, target.path)

    def _rename(self, disk: Disk, source: str, target: str) -> None:
        def rename(actual_source: str) -> None:
            if actual_source != target:  # otherwise this reverses a postponed rename
                disk.run_on_path(partial((disk.held_files or self.posix).rename, actual_source), target)
            if actual_source != source:
                disk.record_rename(source, target, False)

        if disk.queue is not None:
            disk.queue.ensure_created(source)
        disk.run_with_emergency_space(partial(disk.run_on_path, rename, source), source, True)

    def retry_renames(self, disk: Disk) -> None:
        """Durably perform a disk's postponed renames. Blocking; may run in any thread except the event loop's.

        Args:
            disk: The disk, which is marked as full if a rename still finds no space.

        Raises:
            OSError: A rename or fsync failed for another reason.
        """

        def rename(source: str, target: str) -> None:
            if disk.tracker.track(self.posix.exists, source):  # otherwise its topic was deleted
                disk.run_with_emergency_space(partial(self.posix.rename, source, target), source, True)
                disk.tracker.track(self.posix.sync_dir, disk.path)

        with suppress(DiskFull):
            disk.retry_renames(rename)

    def lock(self, path: str) -> DirLock:
        """Lock a log directory, whose emergency space may be used from then on."""
        disk = find_disk(self, path)
        disk.dir_lock = self._lock(path)
        disk.lock_path, disk.posix = path, self.posix
        return disk

    drop_cached = _route("drop_cached", is_read=True)
    exists = _route("exists", is_read=True)
    file_size = _route("file_size", is_read=True, before=IoQueue.ensure_created)
    is_dir = _route("is_dir", is_read=True)
    list_dir = _route("list_dir", is_read=True)
    mtime_ms = _route("mtime_ms", is_read=True, before=IoQueue.ensure_created)
    open_dir = _route("open_dir", is_read=True)
    read_file = _route("read_file", is_read=True, before=IoQueue.ensure_created)
    realpath = _route("realpath", is_read=True)
    space = _route("space", is_read=True)
    take_write_error = _route("take_write_error", is_read=True)

    _lock = _route("lock")
    make_dirs = _route("make_dirs")
    remove_dir = _route("remove_dir")
    set_mtime_ms = _route("set_mtime_ms")
    sync_dir = _route("sync_dir", before=IoQueue.ensure_renamed)
    unlink = _route("unlink", before=IoQueue.cancel_creation)
    _write_file = _route("write_file")


def _unlink(posix: PosixFileSystem, disk: Disk, path: str) -> None:
    (disk.held_files or posix).unlink(path)  # a backup may have begun while the operation was queued


def _open(disk: Disk, open_file: Callable[[], PosixFile], path: str) -> PosixFile:
    file = cast(PosixFile, disk.run_with_emergency_space(open_file, path))
    file.retry_when_full, file.track = disk.run_with_emergency_space, disk.tracker.track
    file.on_slow_write = disk.tracker.record
    if disk.queue is not None:
        _platform.disable_atime(file.fd)  # or a read from the page cache could wait for the journal
    return file
