"""Bounded caches for downloaded chunks and read indexes.

A chunk is a file in the `remote-log-index-cache` directory of a log directory, so that it can be sent with sendfile.
The files are never reused or synced, and are deleted at startup. Their names end in `.tmp`, which makes Kafka delete
them too. A chunk is kept in a small amount of memory instead if no disk has spare space, if a write fails, or if it is
*transient*: expected to be read only once, in which case writing it would cost more than downloading it.

A chunk that a consumer is about to read is *leased*: it cannot be evicted until it has been read to its end or the
lease expires. A download starts only once its space is reserved. If the working set exceeds the cache, partitions
therefore take turns instead of evicting each other's unread chunks. One chunk is always admitted, whatever its size.
A tenant that finds the cache fully leased revokes leases of the tenant that holds the most.

Memory that no chunk needs can hold *blocks*: aligned, unverified parts of packs, from which the small segments of
several partitions are copied. A block is never leased, and is evicted before any chunk.

A client that receives damaged data fetches it again, so files that are read repeatedly are verified in the background.
"""

from __future__ import annotations

import logging
import os.path
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.errors import CorruptRemoteObject, RemoteStorageError, StorageFailure
from odradek.storage.remote.chunks import BatchTable, SegmentIndex
from odradek.storage.remote.layout import find_packed_range
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment
from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR
from odradek.storage.segment.region import FileRegion, MemoryRegion, Region

logger: Final = logging.getLogger(__name__)

T = TypeVar("T")

MAX_INDEX_MEMORY_BYTES: Final = 8 * 1024 * 1024
MAX_TABLE_BYTES: Final = 16 * 1024 * 1024
"""Limits the batch tables of the chunks, and the indexes that they keep alive."""
MAX_MEMORY_BYTES: Final = 56 * 1024 * 1024
"""Limits the chunks that are not in files."""
MAX_FILES: Final = 1024
PINNED_FILES_DIVISOR: Final = 8
"""Every cached file is open and counts as pinned. The cache takes at most an eighth of that limit."""

UNREAD_LEASE_S: Final = 10.0
"""Covers the time that a consumer needs to come back if its fetch has ended before the download."""
READ_LEASE_S: Final = 2.0
MAX_LEASE_S: Final = 20.0
"""Limits renewals, with which a few slow consumers could block all downloads."""
VERIFICATIONS_PER_RUN: Final = 2
DISK_RETRY_S: Final = 10.0

BLOCK_BYTES: Final = 256 * 1024
BLOCK_OVERHEAD_BYTES: Final = 512
BLOCK_TTL_S: Final = 10.0

ChunkKey = tuple[bytes, int]
"""A segment id and a chunk number."""


class Usage(NamedTuple):
    """Amounts of the resources that the chunk cache limits."""

    disk_bytes: int = 0
    files: int = 0
    memory_bytes: int = 0
    table_bytes: int = 0

    def plus(self, other: Usage, factor: int = 1) -> Usage:
        """Return the sum of this usage and `factor` times another."""
        return Usage(
            self.disk_bytes + factor * other.disk_bytes,
            self.files + factor * other.files,
            self.memory_bytes + factor * other.memory_bytes,
            self.table_bytes + factor * other.table_bytes,
        )


class CachedChunk:
    """A verified chunk, in a file or in memory."""

    __slots__ = (
        "content",
        "index",
        "key",
        "lease_end_s",
        "lease_limit_s",
        "log_dir",
        "read_offset",
        "table",
        "tenant",
        "usage",
    )

    def __init__(
        self,
        index: SegmentIndex,
        number: int,
        table: BatchTable,
        content: File | memoryview,
        log_dir: LogDir | None,
        tenant: str,
    ) -> None:
        self.key: ChunkKey = (index.segment.segment_id, number)
        self.index = index  # keeps the index, without which the chunk cannot be found, in the IndexCache
        self.table = table
        self.tenant = tenant
        self.content = content
        self.log_dir = log_dir
        self.lease_end_s = self.lease_limit_s = 0.0
        self.read_offset = -1  # the highest offset at which a fetch has ended
        size, table_bytes = index.chunk_size(number), table.memory_bytes + index.memory_bytes
        usage = Usage(memory_bytes=size) if log_dir is None else Usage(disk_bytes=size, files=1)
        self.usage = usage._replace(table_bytes=table_bytes)

    def region(self, batches: range) -> Region:
        """Return consecutive batches as a region, which the caller must release. It survives eviction."""
        start, end = self.table.positions[batches.start], self.table.positions[batches.stop]
        if isinstance(self.content, memoryview):
            return MemoryRegion(self.content[start:end], start)
        return FileRegion(self.content, start, end - start)


class _CachedBlock(NamedTuple):
    data: bytes
    expiry_s: float

    @property
    def usage(self) -> Usage:
        return Usage(memory_bytes=len(self.data) + BLOCK_OVERHEAD_BYTES)


class IndexCache:
    """The most recently used read indexes, and those that a cached chunk or a download still uses."""

    def __init__(self) -> None:
        self._recent: OrderedDict[bytes, SegmentIndex] = OrderedDict()
        self._alive: WeakValueDictionary[bytes, SegmentIndex] = WeakValueDictionary()
        self._memory_bytes = 0

    def get(self, segment_id: bytes) -> SegmentIndex | None:
        """Return a segment's index, or None if it must be downloaded."""
        if segment_id in self._recent:
            self._recent.move_to_end(segment_id)
        return self._alive.get(segment_id)

    def add(self, index: SegmentIndex) -> None:
        """Add an index that is not cached, and evict the least recently used ones."""
        self._memory_bytes += index.memory_bytes
        while self._recent and self._memory_bytes > MAX_INDEX_MEMORY_BYTES:
            self._memory_bytes -= self._recent.popitem(last=False)[1].memory_bytes
        self._recent[index.segment.segment_id] = self._alive[index.segment.segment_id] = index


class PackCache:
    """Local copies of the packs that a cluster member has uploaded. This base class keeps none.

    Attributes:
        size_bytes: The disk space of the copies, which the chunk cache may not use.
    """

    size_bytes = 0

    def add(self, key: str, parts: Sequence[bytes]) -> None:
        """Offer the content of a pack that has just been uploaded. Does not wait for a disk."""

    async def read(self, verifiers: Mapping[ObjectRange, Callable[[memoryview], T]]) -> dict[ObjectRange, T]:
        """Read ranges of packs, and return the verifier's result for each range that has an intact copy.

        Args:
            verifiers: For each range, a function that raises CorruptRemoteObject unless its argument is the expected
                content. It runs in an executor. The argument is untrusted and may be too short.
        """
        return {}

    async def read_segments(
        self, segments: Iterable[RemoteSegment], verify: Callable[[RemoteSegment, memoryview], T]
    ) -> dict[bytes, T]:
        """Like `read`, for the batches and the read index of whole segments. Returns the results by segment id."""
        located = {location: segment for segment in segments if (location := find_packed_range(segment)) is not None}
        results = await self.read({location: partial(verify, segment) for location, segment in located.items()})
        return {located[location].segment_id: result for location, result in results.items()}


class CacheDisks:
    """The files of the chunk cache. Their errors never take a log directory offline.

    Args:
        fs: A file system that does not use the disks' emergency space.
        online_dirs: Returns the log directories, in order of preference.
        spare_bytes: Returns how much space the cache may still take from a directory's disk. May block.
    """

    def __init__(
        self,
        *,
        fs: FileSystem,
        online_dirs: Callable[[], Iterable[LogDir]],
        spare_bytes: Callable[[LogDir], int],
        executors: Executors,
    ) -> None:
        self._fs = fs
        self._online_dirs = online_dirs
        self._spare_bytes = spare_bytes
        self._executors = executors
        self._file_numbers = count()

    async def write(self, data: memoryview) -> tuple[File, LogDir]:
        """Write a new file to the first directory that accepts it.

        Raises:
            StorageFailure: No directory did.
        """
        reason: object = "no log directory is online"
        for log_dir in list(self._online_dirs()):
            path = os.path.join(log_dir.path, REMOTE_INDEX_CACHE_DIR, f"chunk-{next(self._file_numbers)}.tmp")
            try:
                return await self._run(log_dir, partial(self._write, log_dir, path, data)), log_dir
            except (OSError, StorageFailure) as error:
                reason = error
        raise StorageFailure(str(reason))

    def _write(self, log_dir: LogDir, path: str, data: memoryview) -> File:
        if log_dir.disk.is_full or self._spare_bytes(log_dir) < len(data):
            raise StorageFailure(f"{log_dir.path} has too little free space")
        self._fs.make_dirs(os.path.dirname(path))
        file = self._fs.open(path, create=True)
        try:
            file.write_at(data, 0)
        except OSError:
            file.close()
            self._fs.unlink(path)
            raise
        return file

    async def read(self, log_dir: LogDir, region: FileRegion, check: Callable[[memoryview], None] | None) -> bytes:
        """Read a region of a cache file in an executor.

        Args:
            log_dir: The directory that holds the file.
            region: The bytes to read. The caller still owns it.
            check: Verifies the data in the same thread; its exceptions propagate. None skips the verification.

        Raises:
            OSError: The read failed.
            StorageFailure: The file is truncated, or the disk is not responding.
        """

        def read() -> bytes:
            data = region.read()
            if len(data) < len(region):
                raise StorageFailure("the file is truncated")
            if check is not None:
                check(memoryview(data))
            return data

        return await self._run(log_dir, read)

    async def is_usable(self, log_dir: LogDir) -> bool:
        """Return whether the cache may keep its files in a directory."""
        try:
            return log_dir.is_online and await self._run(log_dir, partial(self._spare_bytes, log_dir)) >= 0
        except (OSError, StorageFailure):
            return False

    async def delete(self, log_dir: LogDir, path: str) -> None:
        """Delete a file if possible. On a stalled disk, this waits until the disk responds."""
        with suppress(OSError, StorageFailure):
            await self._executors.run(Pool.BACKGROUND, partial(self._fs.unlink, path), disk=log_dir.disk)

    async def delete_all(self) -> None:
        """Delete the files in every cache directory, as far as possible."""
        for log_dir in list(self._online_dirs()):
            with suppress(OSError, StorageFailure):
                await self._run(log_dir, partial(self._delete_files, log_dir))

    def _delete_files(self, log_dir: LogDir) -> None:
        directory = os.path.join(log_dir.path, REMOTE_INDEX_CACHE_DIR)
        for entry in self._fs.list_dir(directory) if self._fs.exists(directory) else []:  # the first write creates it
            if entry.is_file:
                self._fs.unlink(os.path.join(directory, entry.name))

    async def _run(self, log_dir: LogDir, call: Callable[[], T]) -> T:
        return await unless_stalled(partial(self._executors.run, Pool.READ, call, disk=log_dir.disk), log_dir.disk)


class ChunkCache:
    """The downloaded chunks. Those without a lease are evicted in least recently used order.

    Args:
        max_bytes: Returns the current limit on the size of the files.
        budget_bytes: Lowers the limits on memory for a small broker. See `ResourceLimits.cache_bytes`.
        pinned_files: The broker's limit on files that are open for responses.
        now_s: Returns monotonic time in seconds.
    """

    def __init__(
        self,
        *,
        disks: CacheDisks,
        max_bytes: Callable[[], int],
        budget_bytes: int,
        pinned_files: ResourceLimit,
        now_s: Callable[[], float],
    ) -> None:
        self._disks = disks
        self._max_bytes = max_bytes
        self._budget_bytes = budget_bytes
        self._pinned_files = pinned_files
        self._now_s = now_s
        self._tasks = TaskOwner("remote-cache")
        self._leased: dict[ChunkKey, CachedChunk] = {}
        self._evictable: OrderedDict[ChunkKey, CachedChunk] = OrderedDict()
        self._blocks: OrderedDict[ObjectRange, _CachedBlock] = OrderedDict()  # oldest first
        self._unverified: dict[ChunkKey, None] = {}  # files that were read repeatedly, first in, first out
        self._claimed = Usage()  # by reservations and leased chunks
        self._total = Usage()  # by reservations and all chunks
        self._block_usage = Usage()  # not part of `_total`
        self._disk_retry_s = 0.0  # until then, new chunks are kept in memory
        self.size_bytes = 0  # of the files

    @property
    def max_memory_bytes(self) -> int:
        """The limit on the chunks and blocks that are not in files."""
        return min(MAX_MEMORY_BYTES, self._budget_bytes)

    async def start(self) -> None:
        """Delete the files of an earlier run."""
        await self._disks.delete_all()

    async def close(self) -> None:
        """Delete all chunks. No download may be running."""
        self._discard_if(lambda chunk: True)
        await self._tasks.close()
        await self._disks.delete_all()

    def get(self, key: ChunkKey) -> CachedChunk | None:
        """Return a chunk, or None if it is not cached."""
        return self._leased.get(key) or self._evictable.get(key)

    def get_block(self, block: ObjectRange) -> bytes | None:
        """Return a block, which is shorter at the end of its pack, or None if it is not cached."""
        cached = self._blocks.get(block)
        return None if cached is None else cached.data

    def has_space_for_block(self) -> bool:
        """Return whether the chunks leave enough memory for a block."""
        return self._total.memory_bytes + BLOCK_BYTES + BLOCK_OVERHEAD_BYTES <= self.max_memory_bytes

    def add_block(self, block: ObjectRange, data: bytes) -> None:
        """Keep a block that is not cached, for BLOCK_TTL_S or until its memory is needed."""
        cached = self._blocks[block] = _CachedBlock(data, self._now_s() + BLOCK_TTL_S)
        self._block_usage = self._block_usage.plus(cached.usage)
        self._evict()

    def discard_block(self, block: ObjectRange) -> None:
        """Discard a block if it is cached."""
        if (cached := self._blocks.pop(block, None)) is not None:
            self._block_usage = self._block_usage.plus(cached.usage, -1)

    def renew_lease(self, chunk: CachedChunk) -> None:
        """Protect a chunk of which a consumer has not read everything yet."""
        if self._now_s() >= chunk.lease_limit_s:
            self.end_lease(chunk)
            return
        if self._evictable.pop(chunk.key, None) is not None:
            self._leased[chunk.key] = chunk
            self._claimed = self._claimed.plus(chunk.usage)
        chunk.lease_end_s = self._now_s() + READ_LEASE_S

    def end_lease(self, chunk: CachedChunk) -> None:
        """Make a chunk evictable, as the most recently used one."""
        if self._leased.pop(chunk.key, None) is not None:
            self._evictable[chunk.key] = chunk
            self._claimed = self._claimed.plus(chunk.usage, -1)
            chunk.lease_end_s = self._now_s()
        elif chunk.key in self._evictable:
            self._evictable.move_to_end(chunk.key)
            chunk.lease_end_s = self._now_s()

    def request_verification(self, chunk: CachedChunk) -> None:
        """Have a later maintenance run discard a cached chunk if its file is damaged."""
        if chunk.log_dir is not None:
            self._unverified[chunk.key] = None

    def discard_unless_leased(self, key: ChunkKey) -> None:
        """Discard a chunk that is not expected to be read again."""
        if key in self._evictable:
            self._discard(self._evictable[key])

    def try_reserve(
        self, size: int, tenant: str, *, is_read_ahead: bool, is_transient: bool, may_revoke: bool
    ) -> Usage | None:
        """Make space for a download.

        Args:
            size: The size of the chunk.
            is_read_ahead: Whether the download must leave half of the cache for chunks that consumers wait for.
            is_transient: Whether to prefer memory to a file.
            may_revoke: False if the tenant has other reservations, which are not counted as its leases yet.

        Returns:
            A reservation that the caller must pass to `release`, or None if the space is leased or reserved.
        """
        has_disk = self._now_s() >= self._disk_retry_s
        fits_in_memory = self._claimed.memory_bytes + size <= self.max_memory_bytes
        is_file = has_disk and not (is_transient and fits_in_memory)
        usage = Usage(disk_bytes=size, files=1) if is_file else Usage(memory_bytes=size)
        limits = self._get_limits()
        if is_read_ahead:
            halves = Usage(*(limit // 2 for limit in limits))
            limits = halves._replace(memory_bytes=limits.memory_bytes) if has_disk else halves
        if not self._can_claim(usage, limits):
            self._expire_leases()
            if may_revoke and not is_read_ahead:
                self._revoke_leases(tenant, usage, limits)
            if not self._can_claim(usage, limits) and (is_read_ahead or any(self._claimed)):
                return None
        self._claimed, self._total = self._claimed.plus(usage), self._total.plus(usage)
        self._evict()
        return usage

    def release(self, reservation: Usage) -> None:
        """Release the result of `try_reserve`, once the download has been added or has failed."""
        self._claimed, self._total = self._claimed.plus(reservation, -1), self._total.plus(reservation, -1)
        self._evict()

    async def add(
        self, index: SegmentIndex, number: int, table: BatchTable, data: memoryview, reservation: Usage, tenant: str
    ) -> None:
        """Store and lease a verified chunk that is not cached. If no disk accepts it, it stays in memory.

        Args:
            number: The chunk's number in the index.
            data: The chunk's content, which must not be modified afterwards.
            reservation: The result of `try_reserve`, which the caller must release afterwards.
            tenant: Holds the lease.
        """
        content: File | memoryview = data
        log_dir = None
        if reservation.files:
            try:
                content, log_dir = await self._disks.write(data)
            except StorageFailure as failure:
                self._suspend_disks(failure)
        chunk = CachedChunk(index, number, table, content, log_dir, tenant)
        chunk.lease_end_s, chunk.lease_limit_s = self._now_s() + UNREAD_LEASE_S, self._now_s() + MAX_LEASE_S
        self._leased[chunk.key] = chunk
        self._claimed = self._claimed.plus(chunk.usage)
        self._account(chunk, 1)

    async def read(self, chunk: CachedChunk, batches: range) -> bytes:
        """Return consecutive batches of a cached chunk, or discard it and raise RemoteStorageError.

        A file is verified if all its batches are read.
        """
        region = chunk.region(batches)
        if isinstance(region, MemoryRegion):
            return region.read()
        assert chunk.log_dir is not None
        is_whole = len(region) == chunk.usage.disk_bytes
        check = partial(chunk.index.check_chunk, chunk.key[1]) if is_whole else None
        try:
            return await self._disks.read(chunk.log_dir, region, check)
        except (OSError, StorageFailure, CorruptRemoteObject) as error:
            self.on_read_failure(region.path, error)
            raise RemoteStorageError(f"cannot read {region.path}: {error}") from error
        finally:
            region.release()

    def on_read_failure(self, path: str, reason: Exception) -> None:
        """Discard the chunk in a file that cannot be read, and avoid the disks for a while."""
        self._suspend_disks(reason)
        self._discard_if(lambda chunk: not isinstance(chunk.content, memoryview) and chunk.content.path == path)

    async def run_maintenance(self, ttl_ms: int) -> None:
        """Discard damaged chunks, those on nearly full disks, and those unused for `ttl_ms`, unless that is -1."""
        self._expire_leases()
        self._evict()
        if ttl_ms >= 0:
            cutoff_s = self._now_s() - ttl_ms / 1000
            self._discard_if(lambda chunk: chunk.lease_end_s < cutoff_s)
        log_dirs = {chunk.log_dir for chunk in self._chunks()}
        unusable = [log_dir for log_dir in log_dirs if log_dir is not None and not await self._disks.is_usable(log_dir)]
        self._discard_if(lambda chunk: chunk.log_dir in unusable)
        for key in list(self._unverified)[:VERIFICATIONS_PER_RUN]:
            self._unverified.pop(key, None)
            if (chunk := self.get(key)) is not None:
                with suppress(RemoteStorageError):  # logged, and the chunk is discarded
                    await self.read(chunk, range(len(chunk.table.end_offsets)))

    def _suspend_disks(self, reason: Exception) -> None:
        if self._now_s() >= self._disk_retry_s:
            logger.warning("remote read cache cannot use a disk, using memory reason=%s", reason)
            self._disk_retry_s = self._now_s() + DISK_RETRY_S

    def _get_limits(self) -> Usage:
        max_files = min(MAX_FILES, self._pinned_files.maximum // PINNED_FILES_DIVISOR)
        return Usage(self._max_bytes(), max_files, self.max_memory_bytes, min(MAX_TABLE_BYTES, self._budget_bytes // 2))

    def _can_claim(self, usage: Usage, limits: Usage) -> bool:
        """Return whether each resource that a download needs is available. The size of its table is not known yet."""
        needs = usage._replace(table_bytes=1)
        amounts = zip(self._claimed, needs, limits, strict=True)
        return all(claimed + needed <= limit for claimed, needed, limit in amounts if needed)

    def _revoke_leases(self, tenant: str, usage: Usage, limits: Usage) -> None:
        """End the oldest leases of the heaviest tenant until `usage` fits, or `tenant` would be the heaviest."""
        for resource, needed in enumerate(usage._replace(table_bytes=1)):
            if not needed or self._claimed[resource] + needed <= limits[resource]:
                continue
            held: Counter[str] = Counter()
            for chunk in self._leased.values():
                held[chunk.tenant] += chunk.usage[resource]
            heaviest = max(held, key=held.__getitem__, default=tenant)
            for chunk in [each for each in self._leased.values() if each.tenant == heaviest and each.usage[resource]]:
                if self._claimed[resource] + needed <= limits[resource] or held[heaviest] <= held[tenant] + needed:
                    break
                held[heaviest] -= chunk.usage[resource]
                chunk.lease_limit_s = 0.0  # so that it cannot be renewed
                self.end_lease(chunk)

    def _chunks(self) -> list[CachedChunk]:
        return [*self._leased.values(), *self._evictable.values()]

    def _expire_leases(self) -> None:
        now_s = self._now_s()
        for chunk in [chunk for chunk in self._leased.values() if chunk.lease_end_s <= now_s]:
            self.end_lease(chunk)

    def _evict(self) -> None:
        while self._blocks:
            block, cached = next(iter(self._blocks.items()))
            fits = self._total.memory_bytes + self._block_usage.memory_bytes <= self.max_memory_bytes
            if fits and self._now_s() < cached.expiry_s:
                break
            self.discard_block(block)
        for resource, limit in enumerate(self._get_limits()):
            if self._total[resource] > limit:
                for chunk in [chunk for chunk in self._evictable.values() if chunk.usage[resource]]:
                    self._discard(chunk)
                    if self._total[resource] <= limit:
                        break

    def _discard_if(self, predicate: Callable[[CachedChunk], bool]) -> None:
        for chunk in filter(predicate, self._chunks()):
            self._discard(chunk)

    def _discard(self, chunk: CachedChunk) -> None:
        self.end_lease(chunk)
        del self._evictable[chunk.key]
        self._unverified.pop(chunk.key, None)
        self._account(chunk, -1)
        if chunk.log_dir is not None and not isinstance(chunk.content, memoryview):
            chunk.content.close()  # first, so that the deletion frees the blocks unless a region pins them
            self._tasks.spawn("delete", self._disks.delete(chunk.log_dir, chunk.content.path))

    def _account(self, chunk: CachedChunk, factor: int) -> None:
        self._total = self._total.plus(chunk.usage, factor)
        self.size_bytes += factor * chunk.usage.disk_bytes
        self._pinned_files.add(factor * chunk.usage.files)
