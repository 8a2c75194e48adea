"""Local copies of the small packs that this broker has uploaded. They are the part of its cache that a restart keeps.

Small segments cost the most requests per byte. Merges, hydration and fetches therefore look for them here first.

Nothing about a file is trusted, so nothing is synced and startup checks nothing. A caller verifies a copy like a
download: the read index must have the id of a segment of the current catalog, and the batches must match its checksums.
A segment id is never reused, and a segment never changes, so those are the bytes of the object store. Any other
content, and any disk error, is a cache miss.

The files are in `remote-log-index-cache/packs` of the first log directory, and are evicted oldest first.
"""

from __future__ import annotations

import asyncio
import logging
import os.path
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple, TypeVar

from odradek.broker.remote.cache import PackCache
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import CorruptRemoteObject, StorageFailure
from odradek.storage.log.deletion_queue import remove_log_files
from odradek.storage.remote.metadata import ObjectRange
from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR

logger: Final = logging.getLogger(__name__)

T = TypeVar("T")

CACHE_SIZE_DIVISOR: Final = 4
"""The copies take at most a quarter of remote.log.index.file.cache.total.size.bytes."""
MAX_PACK_FILES: Final = 4096
MAX_AGE_MS: Final = 86_400_000
"""Limits how long deleted records stay on the disk. By this age, segments have left their shared packs."""
MAX_PENDING_PACKS: Final = 4
CHECK_INTERVAL_S: Final = 5.0
LOG_INTERVAL_S: Final = 60.0


class _Copy(NamedTuple):
    size: int
    expiry_s: float


class DiskPackCache(PackCache):
    """A PackCache in files, which one background task writes and deletes. No error takes a log directory offline.

    Args:
        fs: A file system that does not use the disks' emergency space.
        spare_bytes: Returns how much space a cache may still take from a directory's disk. May block.
        cache_bytes: Returns the current remote.log.index.file.cache.total.size.bytes.
        now_ms: Returns the time in epoch milliseconds.
    """

    def __init__(
        self,
        *,
        fs: FileSystem,
        log_dirs: Callable[[], Sequence[LogDir]],
        spare_bytes: Callable[[LogDir], int],
        cache_bytes: Callable[[], int],
        executors: Executors,
        now_ms: Callable[[], int],
    ) -> None:
        self._fs = fs
        self._log_dirs = log_dirs
        self._spare_bytes = spare_bytes
        self._cache_bytes = cache_bytes
        self._executors = executors
        self._now_ms = now_ms
        self._copies: dict[str, _Copy] = {}  # by file name, oldest first
        self._pending: deque[tuple[str, Sequence[bytes]]] = deque(maxlen=MAX_PENDING_PACKS)
        self._has_pending = asyncio.Event()
        self._is_loaded = False
        self._failure_log = LogRateLimiter(LOG_INTERVAL_S)

    async def start(self, tasks: TaskOwner) -> None:
        """Start the background task. Waits for its first run only if the disk needs the space of the copies."""
        with suppress(OSError, StorageFailure):
            if await self._get_spare_bytes() < 0:
                await self._run_once()
        tasks.spawn("pack cache", self._run())

    def add(self, key: str, parts: Sequence[bytes]) -> None:
        """See `PackCache`. The copy is dropped if the disk is slower than the uploads."""
        self._pending.append((_to_file_name(key), parts))
        self._has_pending.set()

    async def read(self, verifiers: Mapping[ObjectRange, Callable[[memoryview], T]]) -> dict[ObjectRange, T]:
        """See `PackCache`."""
        wanted = {each: verify for each, verify in verifiers.items() if _to_file_name(each.key) in self._copies}
        with suppress(StorageFailure):
            return await self._call(partial(self._read, wanted)) if wanted else {}
        return {}

    def _read(self, verifiers: Mapping[ObjectRange, Callable[[memoryview], T]]) -> dict[ObjectRange, T]:
        found = {}
        for key, locations in groupby(sorted(verifiers), lambda location: location.key):
            with suppress(OSError), closing(self._fs.open(self._get_path(_to_file_name(key)), writable=False)) as file:
                for location in locations:
                    data = memoryview(file.read_at(location.size, location.position))
                    with suppress(CorruptRemoteObject):
                        found[location] = verifiers[location](data)
        return found

    async def _run(self) -> None:
        while True:
            self._has_pending.clear()
            try:
                await self._run_once()
            except (OSError, StorageFailure) as error:
                self._pending.clear()
                self._log_failure(error)
            with suppress(TimeoutError):
                async with timeout(CHECK_INTERVAL_S):
                    await self._has_pending.wait()

    async def _run_once(self) -> None:
        if not self._is_loaded:
            await self._load()
        if self._copies:
            await self._make_space(0)
        while self._pending:
            name, parts = self._pending.popleft()
            if await self._make_space(size := sum(map(len, parts))):
                self._register(name, size, 0)  # first, so that a partly written file is also evicted
                await self._call(partial(self._write, name, parts))

    async def _load(self) -> None:
        for log_dir in self._log_dirs()[1:]:
            await self._call(partial(self._delete_all, log_dir), log_dir)  # log.dirs had another order
        for mtime_ms, name, size in await self._call(self._list_files):
            self._register(name, size, max(0, self._now_ms() - mtime_ms))
        self._is_loaded = True

    def _register(self, name: str, size: int, age_ms: int) -> None:
        self._copies[name] = _Copy(size, loop_time_s() + (MAX_AGE_MS - age_ms) / 1000)
        self.size_bytes += size

    async def _make_space(self, size: int) -> bool:
        """Evict copies until the limits are met, and return whether they also allow a new file of this size."""
        max_bytes = min(self._cache_bytes() // CACHE_SIZE_DIVISOR, self.size_bytes + await self._get_spare_bytes())
        fits = 0 < size <= max_bytes

        def has_space() -> bool:
            return self.size_bytes + fits * size <= max_bytes and len(self._copies) + fits <= MAX_PACK_FILES

        for name in list(self._copies):
            if has_space() and loop_time_s() < self._copies[name].expiry_s:
                break
            try:
                await self._call(partial(self._fs.unlink, self._get_path(name)))
            except OSError as error:  # the file still counts towards the limits, and the next run tries again
                self._log_failure(error)
            else:
                self.size_bytes -= self._copies.pop(name).size
        return fits and has_space()

    def _log_failure(self, error: Exception) -> None:
        if self._failure_log.allow(loop_time_s()):
            logger.warning("cannot update the copies of packs reason=%s", error)

    async def _get_spare_bytes(self) -> int:
        return await self._call(partial(self._spare_bytes, self._log_dirs()[0]))

    def _list_files(self) -> list[tuple[int, str, int]]:
        """Return the modification time, name and size of each file, oldest first."""
        directory = _get_directory(self._log_dirs()[0])
        files = [entry for entry in self._fs.list_dir(directory) if entry.is_file] if self._fs.is_dir(directory) else []
        return sorted((self._fs.mtime_ms(self._get_path(file.name)), file.name, file.size_bytes) for file in files)

    def _delete_all(self, log_dir: LogDir) -> None:
        if self._fs.is_dir(directory := _get_directory(log_dir)):
            remove_log_files(self._fs, directory)

    def _write(self, name: str, parts: Sequence[bytes]) -> None:
        self._fs.make_dirs(os.path.dirname(path := self._get_path(name)))
        self._fs.write_file(path, b"".join(parts), sync=False)

    def _get_path(self, name: str) -> str:
        return os.path.join(_get_directory(self._log_dirs()[0]), name)

    async def _call(self, call: Callable[[], T], log_dir: LogDir | None = None) -> T:
        log_dir = log_dir or self._log_dirs()[0]
        return await unless_stalled(partial(self._executors.run, Pool.READ, call, disk=log_dir.disk), log_dir.disk)


def _get_directory(log_dir: LogDir) -> str:
    return os.path.join(log_dir.path, REMOTE_INDEX_CACHE_DIR, "packs")


def _to_file_name(key: str) -> str:
    return key.replace("/", "-")
