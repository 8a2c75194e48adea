"""A directory as an object store, typically on a network file system or a large, slow disk.

obstore's local store is not used, because it never calls fsync and would write into the mount point of a file system
that is not mounted. Here, every change is made relative to an open root directory that contains cluster.json.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path, PurePosixPath  # noqa: TID251
from typing import BinaryIO, Final, TypeVar

from odradek import _platform
from odradek.broker.remote.backend import ObjectInfo, StoreAccessDenied, StoreRejected
from odradek.broker.runtime.threads import run_in_daemon_thread
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.errors import RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.layout import CLUSTER_KEY

T = TypeVar("T")

STAGING_PREFIX: Final = ".staging-"
"""Objects are written under such a name in the root directory, then renamed."""
SYNC_INTERVAL_BYTES: Final = 16 << 20
"""Limits the dirty pages of an upload, so that no fsync takes long."""
MAX_THREADS: Final = 16
DELETIONS_PER_CALL: Final = 100
TIMEOUT_S = 60.0


class FileBackend:
    """The files under a directory. Implements `Backend`."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._threads = asyncio.Semaphore(MAX_THREADS)
        # Keeps a deletion from removing the empty directory that an object is about to be renamed into.
        self._directory_lock = threading.Lock()

    async def create(self, key: str, data: bytes) -> None:
        """Create a file unless it exists. Only for cluster.json, also create the root directory."""
        if key == CLUSTER_KEY:
            await self.run(partial(self._create, key, data))
        else:
            await self.run(partial(_StagedFile(self, _parse_key(key), may_replace=False).write_all, data))

    async def probe(self, key: str, *, is_shared: bool) -> None:
        """Do nothing: a directory that can be claimed supports every operation."""

    async def remove_abandoned_writes(self, min_age_s: float) -> None:
        """Delete the staging files that have not been written for `min_age_s`."""
        await self.run(partial(self._remove_staging_files, min_age_s))

    def open_upload(self, key: str, *, is_parallel: bool) -> _StagedFile:
        """Begin to write an object, always sequentially."""
        return _StagedFile(self, _parse_key(key))

    async def get(self, key: str, max_bytes: int) -> bytes | None:
        """Return an object, or None if it is larger than `max_bytes`."""
        data = await self.run(partial(self._read, key, 0, max_bytes + 1))
        return None if len(data) > max_bytes else data

    async def get_range(self, key: str, position: int, size: int) -> memoryview:
        """Return the part of a byte range that the object contains."""
        return memoryview(await self.run(partial(self._read, key, position, size)))

    async def delete(self, keys: Sequence[str]) -> None:
        """Durably delete objects and the directories that become empty."""
        paths = [_parse_key(key) for key in keys]
        for start in range(0, len(paths), DELETIONS_PER_CALL):
            await self.run(partial(self._delete, paths[start : start + DELETIONS_PER_CALL]))

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yield the objects under a prefix, reading one directory at a time."""
        directories = [_parse_key(prefix)]
        while directories:
            objects, subdirectories = await self.run(partial(self._scan, directories.pop()))
            directories += subdirectories
            for info in objects:
                yield info

    async def run(self, call: Callable[[], T]) -> T:
        """Run blocking I/O in a daemon thread, so that a hung file system cannot keep the process from exiting."""
        loop = asyncio.get_running_loop()

        def call_and_release() -> T:
            try:
                return call()
            finally:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._threads.release)

        try:
            async with timeout(TIMEOUT_S):
                await self._threads.acquire()
                return await run_in_daemon_thread("object-store", call_and_release)
        except TimeoutError:
            raise RemoteStorageError("the file system is not responding") from None
        except PermissionError as error:
            raise StoreAccessDenied(f"permission denied for user {os.geteuid()}, group {os.getegid()}") from error
        except OSError as error:
            error_type = StoreRejected if isinstance(error, NotADirectoryError) else RemoteStorageError
            raise error_type(error.strerror) from error

    # The methods below block.

    @contextmanager
    def open_root(self) -> Iterator[int]:
        """Yield a descriptor of the root directory, after checking that it is a store."""
        with _open_directory(self._root) as root:
            if root is None or not _exists(CLUSTER_KEY, root):
                raise RemoteStorageError(f"{CLUSTER_KEY} is missing; is the file system mounted?")
            yield root

    def publish(self, staging_name: str, path: PurePosixPath, *, may_replace: bool) -> None:
        """Durably rename a staging file. Without `may_replace`, leave it if the target exists."""
        with self.open_root() as root:
            with self._directory_lock:
                for directory in reversed(path.parents[:-1]):
                    with suppress(FileExistsError):
                        os.mkdir(directory, 0o770, dir_fd=root)  # noqa: TID251
                if not may_replace:
                    with suppress(OSError):  # the target exists, or the file system has no hard links
                        os.link(staging_name, path, src_dir_fd=root, dst_dir_fd=root)  # noqa: TID251
                if may_replace or not _exists(str(path), root):
                    os.rename(staging_name, path, src_dir_fd=root, dst_dir_fd=root)  # noqa: TID251
            # Also those that existed: whichever call created them may not have synced them yet.
            for directory in path.parents:
                _sync_directory(directory, root)

    def _create(self, key: str, data: bytes) -> None:
        changed = [self._root, *(path.parent for path in (self._root, *self._root.parents) if not path.exists())]
        self._root.mkdir(0o770, parents=True, exist_ok=True)  # the brokers of a cluster may share only a group
        staging, target = self._root / _make_staging_name(), self._root / key
        try:
            with staging.open("xb") as file:
                file.write(data)
                _sync_file(file)
            try:
                os.link(staging, target)  # noqa: TID251
            except OSError:  # the target exists, or the file system has no hard links
                if not target.exists():
                    staging.rename(target)
        finally:
            staging.unlink(missing_ok=True)
        for directory in changed:
            _sync_directory(directory)

    def _remove_staging_files(self, min_age_s: float) -> None:
        for path in self._root.glob(f"{STAGING_PREFIX}*"):
            with suppress(FileNotFoundError):
                if not min_age_s or time.time() - path.stat().st_mtime >= min_age_s:  # noqa: TID251
                    path.unlink()

    def _read(self, key: str, position: int, size: int) -> bytes:
        try:
            with (self._root / _parse_key(key)).open("rb") as file:
                file.seek(position)
                return file.read(max(0, min(size, os.fstat(file.fileno()).st_size - position)))
        except FileNotFoundError:
            raise RemoteObjectMissing("no such file") from None

    def _delete(self, paths: Sequence[PurePosixPath]) -> None:
        # Missing files are treated like the others, which completes a deletion that a crash has interrupted.
        directories = sorted({parent for path in paths for parent in path.parents}, reverse=True)  # children first
        with self.open_root() as root:
            for path in paths:
                with suppress(FileNotFoundError):
                    os.unlink(path, dir_fd=root)  # noqa: TID251
            for directory in directories:
                with self._directory_lock, suppress(OSError):  # it is not empty, or it is the root
                    os.rmdir(directory, dir_fd=root)  # noqa: TID251
                _sync_directory(directory, root)

    def _scan(self, directory: PurePosixPath) -> tuple[Sequence[ObjectInfo], Sequence[PurePosixPath]]:
        objects, subdirectories = [], []
        with self.open_root() as root, _open_directory(directory, root) as descriptor:
            if descriptor is None:
                return (), ()
            with os.scandir(descriptor) as entries:  # noqa: TID251
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        if entry.name != "lost+found":  # only root may read it
                            subdirectories.append(directory / entry.name)
                    elif not entry.name.startswith(STAGING_PREFIX):
                        with suppress(FileNotFoundError):
                            status = entry.stat()
                            key = str(directory / entry.name)
                            objects.append(ObjectInfo(key, status.st_size, status.st_mtime_ns // 1_000_000))
        return objects, subdirectories


class _StagedFile:
    """Implements `ObjectUpload`."""

    def __init__(self, backend: FileBackend, path: PurePosixPath, *, may_replace: bool = True) -> None:
        self._backend = backend
        self._may_replace = may_replace
        self._path = path
        self._name = _make_staging_name()
        self._file: BinaryIO | None = None
        self._unsynced_bytes = 0
        self._lock = threading.Lock()  # after a timeout, the previous call is still running

    async def write(self, data: bytes) -> None:
        await self._backend.run(partial(self._write, data))

    async def commit(self) -> None:
        await self._backend.run(self._commit)

    async def abort(self) -> None:
        await self._backend.run(self._abort)

    def write_all(self, data: bytes) -> None:
        """Write and commit the object, and remove the staging file. Blocks."""
        try:
            self._write(data)
            self._commit()
        finally:
            self._abort()

    def _open(self) -> BinaryIO:
        if self._file is None:
            with self._backend.open_root() as root:
                descriptor = os.open(self._name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o660, dir_fd=root)  # noqa: TID251
            self._file = os.fdopen(descriptor, "wb")
        return self._file

    def _write(self, data: bytes) -> None:
        with self._lock:
            self._unsynced_bytes += self._open().write(data)
            if self._unsynced_bytes >= SYNC_INTERVAL_BYTES:
                _sync_file(self._open())
                self._unsynced_bytes = 0

    def _commit(self) -> None:
        with self._lock:
            with self._open() as file:
                _sync_file(file)
            self._backend.publish(self._name, self._path, may_replace=self._may_replace)

    def _abort(self) -> None:
        with self._lock:
            if self._file is not None:
                with suppress(OSError):  # closing flushes, which fails again if the disk is full
                    self._file.close()
                with self._backend.open_root() as root, suppress(FileNotFoundError):
                    os.unlink(self._name, dir_fd=root)  # noqa: TID251


def _parse_key(key: str) -> PurePosixPath:
    path = PurePosixPath(key)
    if path.is_absolute() or ".." in path.parts:
        raise RemoteStorageError("the key is outside the store")
    return path


def _make_staging_name() -> str:
    return STAGING_PREFIX + uuid.uuid4().hex  # noqa: TID251


def _exists(name: str, directory: int) -> bool:
    try:
        os.stat(name, dir_fd=directory)  # noqa: TID251
    except FileNotFoundError:
        return False
    return True


@contextmanager
def _open_directory(path: PurePosixPath | Path, parent: int | None = None) -> Iterator[int | None]:
    """Yield a descriptor of a directory, or None if it does not exist."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=parent)  # noqa: TID251
    except FileNotFoundError:
        descriptor = None
    try:
        yield descriptor
    finally:
        if descriptor is not None:
            os.close(descriptor)


def _sync_directory(path: PurePosixPath | Path, parent: int | None = None) -> None:
    with _open_directory(path, parent) as descriptor:
        if descriptor is not None:
            _platform.fsync(descriptor)


def _sync_file(file: BinaryIO) -> None:
    file.flush()
    _platform.fsync(file.fileno())
