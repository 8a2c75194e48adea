"""Checks, before a partition is released, that its next leader can download the segments that it needs to open it.

A leader serves coordinator topics and pending scheduled records from its local log, so it does not notice a lost
object. The release deletes that log, which may be the only copy, so unreadable segments are uploaded again first.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator
from functools import partial
from typing import Final

from odradek.broker.cluster.catalog.compaction import CompactionUploader
from odradek.broker.cluster.catalog.hydration import MAX_BACKOFF_S, MIN_BACKOFF_S, list_required_segments
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.storage.errors import CheckPending, RemoteStorageError, StorageFailure
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.remote.layout import read_index_range
from odradek.storage.remote.metadata import RemoteSegment

logger: Final = logging.getLogger(__name__)

MAX_CONCURRENT_SEGMENTS: Final = 16
"""Each holds up to CHUNK_BYTES in memory."""
MAX_FULL_CHECK_BYTES: Final = 64 << 20
"""Partitions are unavailable during the check. Above this total, it reads only the last chunk in each object."""
MAX_PARTIAL_CHECK_S: Final = 3.0
"""The time limit of a check that reads only the last chunks. It does not apply once damage has been found."""


class ReleaseCheck:
    """Reads the required segments of demoted partitions, and replaces the unreadable ones."""

    def __init__(self, context: ClusterContext, uploader: CompactionUploader) -> None:
        self._context = context
        self._uploader = uploader
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_SEGMENTS)
        self._errors: dict[RemoteSegment, str] = {}
        self._unreadable_count = 0

    @property
    def error(self) -> str | None:
        """Why a partition cannot be released, or None."""
        return next(iter(self._errors.values()), None)

    async def run(self, partitions: Collection[OwnedPartition]) -> None:
        """Return once each required segment is readable, replaced, deleted or skipped. Retries without limit."""
        pending = {row: owned for owned in partitions for row in list_required_segments(owned)}
        is_full = sum(row.size for row in pending) <= MAX_FULL_CHECK_BYTES
        backoff, deadline_s = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S), loop_time_s() + MAX_PARTIAL_CHECK_S
        unreadable_count, skipped = self._unreadable_count, list[RemoteSegment]()

        async def work(rows: Iterator[RemoteSegment]) -> None:
            for row in rows:
                error = None
                if is_full or self._unreadable_count > unreadable_count or loop_time_s() < deadline_s:
                    async with self._slots:
                        error = await self._check(pending[row], row, is_full=is_full)
                else:
                    skipped.append(row)
                if error is None:
                    del pending[row]
                    self._errors.pop(row, None)
                else:
                    self._errors[row] = f"partition {row.partition} would be offline after a move: {error}"

        while pending:
            rows, count = iter(list(pending)), min(len(pending), MAX_CONCURRENT_SEGMENTS)
            await asyncio.gather(*[self._context.tasks.spawn("release check", work(rows)) for _ in range(count)])
            if pending:
                logger.warning("cannot release partitions segments=%d reason=%s", len(pending), self.error)
                await backoff.sleep()
        if skipped:
            logger.info("no time to check all segments before a release skipped=%d", len(skipped))

    async def _check(self, owned: OwnedPartition, row: RemoteSegment, *, is_full: bool) -> str | None:
        """Return an error message if the catalog still lists an unreadable segment afterwards."""

        def is_listed() -> bool:
            return self._context.owned.get(owned.id) is owned and owned.remote.find(row.base_offset) == row

        if not is_listed() or (error := await self._read(row, is_full=is_full)) is None or not is_listed():
            return None
        self._unreadable_count += 1
        try:
            is_final = await self._uploader.upload_if_cached(owned, row)
        except (RemoteStorageError, PreconditionFailed, CheckPending, StorageFailure) as failure:
            if isinstance(failure, StorageFailure) and not failure.is_transient:
                raise
            return f"{error}; {failure}"
        if is_listed():
            return f"{error}; put the object back, or run `odradek cluster repair`" if is_final else error
        logger.warning("replaced an unreadable segment from the cache partition=%s reason=%s", owned.id, error)
        return None

    async def _read(self, row: RemoteSegment, *, is_full: bool) -> str | None:
        get_range, run_cpu = self._context.store.get_range, partial(self._context.executors.run, Pool.CPU)
        try:
            index = await run_cpu(partial(SegmentIndex, row, await get_range(read_index_range(row))))
            numbers = range(index.chunk_count)
            for number in numbers if is_full else {index.chunk_range(each).key: each for each in numbers}.values():
                await run_cpu(partial(index.check_chunk, number, await get_range(index.chunk_range(number))))
        except RemoteStorageError as error:
            return str(error)
        return None
