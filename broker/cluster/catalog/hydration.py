"""Downloads the remote segments that a partition needs in its local log.

A new leader's log begins at the offloaded offset, and consumers read older records from the remote tier. That is not
enough for three kinds of topics:

- A coordinator loads all of its internal topic from the local log.
- Scheduled delivery scans the batches from the delivery watermark on. The watermark stops until they are local.
- The cleaner needs all of a compacted topic. It skips the log until that is local.

The first two are hydrated before the partition is served. Everything else, including a topic whose config changes
later, is hydrated in the background. Only compaction can do without hydration, so it waits for free space: the download
cannot be evicted, and a full disk would reject the appends of all partitions.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Final

from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import Pool, RunInExecutor
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import (
    CorruptRemoteObject,
    DiskFull,
    RemoteObjectMissing,
    RemoteStorageError,
    StorageFailure,
)
from odradek.storage.log.hydration import SegmentHydration, first_needed_offset, needs_hydration
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.chunks import PackedSegment, SegmentIndex, verify_chunk, verify_packed_segment
from odradek.storage.remote.layout import data_range, find_packed_range, read_index_range
from odradek.storage.remote.metadata import RemoteSegment
from odradek.storage.remote.read_index import CHUNK_BYTES
from odradek.storage.segment.names import COORDINATOR_TOPICS, SCHEMAS_TOPIC

logger: Final = logging.getLogger(__name__)

SCAN_INTERVAL_S: Final = 1.0
MIN_BACKOFF_S: Final = 0.1
MAX_BACKOFF_S: Final = 5.0
MAX_DAMAGED_BACKOFF_S: Final = 60.0
"""Applies after a missing or corrupt object, which only an operator can restore."""
MAX_INTERNAL_LOGS: Final = 12
MAX_SCHEDULED_LOGS: Final = 4
MAX_BACKGROUND_LOGS: Final = 2
"""Logs of each kind that are hydrated at the same time. Each holds up to CHUNK_BYTES in memory."""
MAX_REQUESTS_PER_LOG: Final = 8


class DamagedSegment(RemoteStorageError):
    """A remote segment that must be downloaded is missing or corrupt, which only an operator can fix."""

    def __init__(self, segment: RemoteSegment, cause: RemoteStorageError) -> None:
        offsets = f"{segment.base_offset} to {segment.end_offset - 1}"
        super().__init__(f"object {data_range(segment).key} with offsets {offsets} is missing or corrupt: {cause}")
        self.segment = segment


@contextmanager
def _reading(source: RemoteSegment) -> Iterator[None]:
    try:
        yield
    except (RemoteObjectMissing, CorruptRemoteObject) as error:
        raise DamagedSegment(source, error) from None


def is_hydrated_before_serving(owned: OwnedPartition) -> bool:
    """Return whether a new leader must download records before it serves a partition."""
    return owned.id.topic in COORDINATOR_TOPICS or owned.partition.log.config.is_scheduled


def list_required_segments(owned: OwnedPartition) -> list[RemoteSegment]:
    """Return the remote segments without which a new leader could not serve a partition."""
    start_offset, end_offset = first_needed_offset(owned.partition.log), owned.offloaded_offset
    is_required = start_offset < end_offset and is_hydrated_before_serving(owned)
    return owned.remote.overlapping(start_offset, end_offset) if is_required else []


class LogHydrator:
    """Hydrates the owned partitions. Its tasks end with `context.tasks`.

    Args:
        get_spare_bytes: Returns the space that a download may use in a log directory. Called in an executor.
        read_from_block: Shares requests between the segments of a pack. If it is None or returns None, a segment is
            requested on its own.

    Attributes:
        downloaded_bytes: The size of the remote segments that have been added to local logs.
        failure_count: Attempts that failed and were retried.
    """

    def __init__(
        self,
        context: ClusterContext,
        get_spare_bytes: Callable[[str], float] = lambda _: inf,
        read_from_block: Callable[[RemoteSegment], Awaitable[PackedSegment | None]] | None = None,
    ) -> None:
        self._context = context
        self._read_from_block = read_from_block
        self._get_spare_bytes = get_spare_bytes
        self._internal_slots = asyncio.Semaphore(MAX_INTERNAL_LOGS)
        self._scheduled_slots = asyncio.Semaphore(MAX_SCHEDULED_LOGS)
        self._background_slots = asyncio.Semaphore(MAX_BACKGROUND_LOGS)
        self._in_progress: set[OwnedPartition] = set()
        self._damaged: set[PartitionLog] = set()
        self._failure_log = LogRateLimiter(MAX_BACKOFF_S)
        self.downloaded_bytes = 0
        self.failure_count = 0

    def start(self) -> None:
        """Start hydrating in the background."""
        self._context.tasks.spawn("hydration", self._scan_periodically())

    async def prepare_log(self, owned: OwnedPartition) -> None:
        """Download what a partition needs before it is served. Waits for the store without limit; may be cancelled.

        Args:
            owned: A partition that has just been restored, and need not be in `context.owned` yet. If its log is
                closed meanwhile, the call returns.

        Raises:
            DamagedSegment: The partition cannot be served.
            StorageFailure: The log directory has failed.
        """
        is_internal = owned.id.topic in COORDINATOR_TOPICS
        if is_hydrated_before_serving(owned):
            self._in_progress.add(owned)
            await self._hydrate(owned, self._internal_slots if is_internal else self._scheduled_slots, is_opening=True)

    async def _scan_periodically(self) -> None:
        while True:
            await asyncio.sleep(SCAN_INTERVAL_S)
            async for owned in sliced(list(self._context.watched.values())):
                log = owned.partition.log
                if owned not in self._in_progress and needs_hydration(log):
                    slots = self._scheduled_slots if log.config.is_scheduled else self._background_slots
                    if log.tp.topic == SCHEMAS_TOPIC:  # the schema registry must not wait for large topics
                        slots = self._internal_slots
                    self._in_progress.add(owned)
                    self._context.tasks.spawn(f"hydrate {owned.id}", self._hydrate(owned, slots, is_opening=False))

    async def _hydrate(self, owned: OwnedPartition, slots: asyncio.Semaphore, *, is_opening: bool) -> None:
        log, backoff = owned.partition.log, Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        try:
            while needs_hydration(log):
                async with slots:
                    has_progressed = await self._try_prepend_segment(log, is_opening=is_opening)
                if has_progressed:
                    backoff.reset()
                    self._damaged.discard(log)
                    owned.partition.wake_waiters()
                else:
                    backoff.max_s = MAX_DAMAGED_BACKOFF_S if log in self._damaged else MAX_BACKOFF_S
                    await backoff.sleep()
        finally:
            self._in_progress.discard(owned)
            self._damaged.discard(log)

    async def _try_prepend_segment(self, log: PartitionLog, *, is_opening: bool) -> bool:
        try:
            return not needs_hydration(log) or await self.prepend_segment(log)
        except (RemoteStorageError, StorageFailure) as error:
            if isinstance(error, StorageFailure) and not error.is_transient:
                raise
            if isinstance(error, DamagedSegment) and is_opening:
                raise
            self.failure_count += 1
            if isinstance(error, DamagedSegment) and log not in self._damaged:
                self._damaged.add(log)
                logger.error("cannot hydrate a damaged remote segment partition=%s reason=%s", log.tp, error)
            elif self._failure_log.allow(asyncio.get_running_loop().time()):
                logger.warning("hydration failed partition=%s reason=%s", log.tp, error)
            return False

    async def prepend_segment(self, log: PartitionLog) -> bool:
        """Make one attempt to add a segment to a log that `needs_hydration`. Return False if the log has changed.

        Raises:
            RemoteStorageError: A download failed.
            StorageFailure: A write failed.
        """
        hydration, is_installed = SegmentHydration(log), False
        run_io: RunInExecutor = partial(self._context.executors.run, Pool.BACKGROUND, disk=log.disk)
        get_range, log_dir = self._context.store.get_range, log.disk.path
        size = sum(source.size for source in hydration.sources)
        try:
            is_optional = log.config.is_compact and log.tp.topic not in COORDINATOR_TOPICS
            if is_optional and size > await run_io(partial(self._get_spare_bytes, log_dir)):
                message = f"compaction waits for {size} bytes of free space in {log_dir}"
                raise StorageFailure(message, log_dir) from DiskFull(errno.ENOSPC, "no spare space")
            for group in _group(hydration.sources):
                if not hydration.is_valid():
                    return False
                if _is_small(group[0]):
                    await run_io(partial(_add_small_sources, hydration, await self._download(group)))
                    continue
                with _reading(group[0]):
                    data = await get_range(read_index_range(group[0]))
                    index = await run_io(partial(SegmentIndex, group[0], data))
                    await run_io(partial(hydration.add_index, index))
                    for number in range(index.chunk_count):
                        data = await get_range(index.chunk_range(number))
                        chunk = await run_io(partial(verify_chunk, index, number, data))
                        await run_io(partial(hydration.add_chunk, chunk))
                        if not hydration.is_valid():
                            return False
            await run_io(hydration.finish)
            is_installed = hydration.install()
        except (RemoteStorageError, StorageFailure):
            if hydration.is_valid() and hydration.are_sources_listed():
                raise
        finally:
            if is_installed:
                self.downloaded_bytes += size
            else:
                await run_io(hydration.discard)
        return is_installed

    async def _download(self, sources: Sequence[RemoteSegment]) -> list[PackedSegment]:
        """Download and verify small segments concurrently, each together with its read index."""
        copies = await self._context.pack_cache.read_segments(sources, verify_packed_segment)

        async def get(source: RemoteSegment) -> PackedSegment | RemoteStorageError:
            try:
                with _reading(source):
                    return copies.get(source.segment_id) or await self._download_packed(source)
            except RemoteStorageError as error:
                return error

        tasks, downloads = TaskOwner("hydration"), []
        try:
            for result in await asyncio.gather(*[tasks.spawn("download", get(source)) for source in sources]):
                if isinstance(result, RemoteStorageError):
                    raise result
                downloads.append(result)
        finally:
            await tasks.close()
        return downloads

    async def _download_packed(self, source: RemoteSegment) -> PackedSegment:
        if self._read_from_block is not None and (packed := await self._read_from_block(source)) is not None:
            return packed
        location = find_packed_range(source)
        assert location is not None, source
        data = await self._context.store.get_range(location)
        return await self._context.executors.run(Pool.READ, partial(verify_packed_segment, source, data))


def _is_small(source: RemoteSegment) -> bool:
    """Return whether one request can fetch the batches and the read index."""
    return find_packed_range(source) is not None and source.size <= CHUNK_BYTES


def _group(sources: Sequence[RemoteSegment]) -> Iterator[list[RemoteSegment]]:
    """Yield each large source alone, and the small ones in groups that are downloaded together."""
    group: list[RemoteSegment] = []
    for source in sources:
        has_space = len(group) < MAX_REQUESTS_PER_LOG and sum(s.size for s in group) + source.size <= CHUNK_BYTES
        if group and not (has_space and _is_small(source) and _is_small(group[0])):
            yield group
            group = []
        group.append(source)
    yield group


def _add_small_sources(hydration: SegmentHydration, sources: Sequence[PackedSegment]) -> None:
    for source in sources:
        hydration.add_index(source.read_index)
        for chunk in source.chunks:
            hydration.add_chunk(chunk)
