"""Brings the catalog up to date with compacted local logs, and merges their small remote segments.

The cleaner works on a hydrated log as on a single node, but only below the offloaded offset. The offsets that it has
rewritten are *outdated* in the catalog until their rows have been replaced with an upload of the local segments:

1. The lowest outdated segment is always replaced first, so a tombstone or marker outlives the records that it covers.
   After a failover, the catalog looks like a log whose cleaning pass was interrupted.
2. While offsets are outdated, no further pass starts and no segment is evicted. Either could leave a local log without
   a tombstone whose key the catalog still has.
3. The cleaner offset is offloaded only when nothing is outdated, or a successor would skip uncleaned records.

Every offload adds a remote segment. To keep hydration fast, runs of small segments are replaced in the same way.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from odradek.broker.cluster.catalog.packs import LARGE_SEGMENT_BYTES, PlannedSegment, plan_segments, upload_segments
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.runtime.slicing import sliced
from odradek.storage.errors import CheckPending, RemoteStorageError, StorageFailure
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.types import TopicPartition

logger: Final = logging.getLogger(__name__)

SCAN_INTERVAL_S: Final = 1.0
RETRY_BACKOFF_S: Final = 5.0
MERGE_COUNT: Final = 16
"""The number of adjacent small segments from which they are merged."""
TINY_SEGMENT_BYTES: Final = 64 * 1024
"""A larger segment is merged again only with segments that together are as large, which limits repeated uploads."""
MAX_UPLOAD_ROWS: Final = 2000
"""The number of replaced rows from which no more partitions join an upload."""


class _Replacement(NamedTuple):
    owned: OwnedPartition
    removed: list[RemoteSegment]
    planned: list[PlannedSegment]
    cleaned_end_offset: int | None
    """The end of the outdated segment that is replaced, or None for a merge."""


class CompactionUploader:
    """Replaces the catalog rows of compacted partitions with uploads from their logs. Ends with `context.tasks`.

    Args:
        get_cleaner_offset: Returns the offset below which the cleaner has compacted a local log, if it has.

    Attributes:
        uploaded_bytes: The size of the registered packs.
        failure_count: Uploads that failed and were retried.
    """

    def __init__(self, context: ClusterContext, get_cleaner_offset: Callable[[TopicPartition], int | None]) -> None:
        self._context = context
        self._get_cleaner_offset = get_cleaner_offset
        self._merged_shapes: dict[TopicIdPartition, tuple[int, int, int]] = {}  # when there was nothing to merge
        self.uploaded_bytes = 0
        self.failure_count = 0

    def start(self) -> None:
        """Start the periodic uploads."""
        self._context.tasks.spawn("compaction uploads", self._run())

    async def _run(self) -> None:
        while True:
            try:
                if not await self.run_once():
                    await asyncio.sleep(SCAN_INTERVAL_S)
            except (RemoteStorageError, PreconditionFailed, StorageFailure) as error:
                if isinstance(error, StorageFailure) and not error.is_transient:
                    raise
                self.failure_count += 1
                logger.warning("upload of compacted segments failed reason=%s", error)
                await asyncio.sleep(RETRY_BACKOFF_S)

    async def run_once(self) -> bool:
        """Make at most one replacement per partition, and return whether there was any. Do not call concurrently."""
        partitions = self._context.watched
        self._merged_shapes = {key: shape for key, shape in self._merged_shapes.items() if key in partitions}
        replacements: list[_Replacement] = []
        has_progressed, size, row_count = False, 0, 0
        async for owned in sliced(list(partitions.values())):
            if (replacement := self._plan(owned)) is not None:
                replacements.append(replacement)
                size += sum(min(row.size, LARGE_SEGMENT_BYTES) for row in replacement.removed)
                row_count += len(replacement.removed)
            # One large upload at a time leaves the store's other slot to offloads.
            if size >= LARGE_SEGMENT_BYTES or row_count >= MAX_UPLOAD_ROWS:
                has_progressed |= await self._replace(replacements)
                replacements, size, row_count = [], 0, 0
        return (bool(replacements) and await self._replace(replacements)) or has_progressed

    async def upload_if_cached(self, owned: OwnedPartition, row: RemoteSegment) -> bool:
        """Replace a damaged segment if the local log has its records. Return False if the call must be repeated."""
        log = owned.partition.log
        if not self._is_owned(owned) or log.compaction.outdated_offsets:
            return False
        start_offset = max(row.base_offset, log.first_segment.base_offset)
        if start_offset > max(row.base_offset, log.log_start_offset) or row.pack_key is None:  # see `find_run`
            return True
        planned = plan_segments(owned.id, log, start_offset, row.end_offset)
        return await self._replace([_Replacement(owned, [row], planned, None)])

    def _plan(self, owned: OwnedPartition) -> _Replacement | None:
        log, remote = owned.partition.log, owned.remote
        outdated = log.compaction.outdated_offsets
        if not (outdated or log.config.is_compact) or not self._is_owned(owned):
            return None
        first_offset, cleaned_end_offset = log.first_segment.base_offset, None
        if outdated:
            cleaned_end_offset = log.compaction.find_next_upload().stop
            removed = remote.overlapping(outdated.start, cleaned_end_offset)
        else:
            remote.cleaner_offset = self._get_cleaner_offset(log.tp) or remote.cleaner_offset
            if not (removed := self._find_mergeable(owned)):
                return None
        if not removed:  # the log start offset has passed them
            return _Replacement(owned, [], [], cleaned_end_offset)
        # Rows can cross segment boundaries after merging, as when the topic was not always compacted.
        try:
            planned = plan_segments(owned.id, log, max(removed[0].base_offset, first_offset), removed[-1].end_offset)
        except CheckPending:
            return None
        return _Replacement(owned, removed, planned, cleaned_end_offset)

    def _find_mergeable(self, owned: OwnedPartition) -> list[RemoteSegment]:
        log, remote = owned.partition.log, owned.remote
        shape = len(remote), remote.end_offset, log.first_segment.base_offset
        if len(remote) < MERGE_COUNT or self._merged_shapes.get(owned.id) == shape:
            return []
        base_offsets = [segment.base_offset for segment in log.log_segments()]
        for start_offset, end_offset in pairwise([*base_offsets, log.log_end_offset]):
            rows = remote.overlapping(start_offset, end_offset)
            if run := find_run([row for row in rows if start_offset <= row.base_offset < row.end_offset <= end_offset]):
                return run
        self._merged_shapes[owned.id] = shape
        return []

    async def _replace(self, replacements: Sequence[_Replacement]) -> bool:
        async with upload_segments(
            self._context, [source for item in replacements for source in item.planned]
        ) as packs:
            added: dict[TopicIdPartition, list[RemoteSegment]] = defaultdict(list)
            for segment in packs.segments:
                added[segment.partition].append(segment)
            accepted = [
                item
                for item in replacements
                if self._is_owned(item.owned)
                and len(added[item.owned.id]) == len(item.planned)
                and _find_listed(item) == item.removed
            ]
            if removed := [row for item in accepted for row in item.removed]:
                await self._context.database.replace_segments(
                    objects=packs.objects,
                    removed=removed,
                    added=[segment for item in accepted for segment in added[item.owned.id]],
                )
                self.uploaded_bytes += sum(pack.size for pack in packs.objects)
            for item in accepted:  # without yielding, so that the next catalog operation finds all of them applied
                _apply(item, added[item.owned.id])
        return bool(accepted)

    def _is_owned(self, owned: OwnedPartition) -> bool:
        return self._context.owned.get(owned.id) is owned and not owned.partition.log.is_closed


def find_run(rows: Sequence[RemoteSegment]) -> list[RemoteSegment]:
    """Return the first run of at least MERGE_COUNT adjacent `rows` that is worth merging, or an empty list."""
    # An imported segment lists aborted transactions that end after it, which an upload would omit.
    kept = [index for index, row in enumerate(rows) if row.size >= LARGE_SEGMENT_BYTES or row.pack_key is None]
    start = 0
    for stop in [*kept, len(rows)]:
        size = sum(row.size for row in rows[start:stop])
        while start < stop and rows[start].size > max(TINY_SEGMENT_BYTES, size - rows[start].size):
            size -= rows[start].size
            start += 1
        if stop - start >= MERGE_COUNT:
            return list(rows[start:stop])
        start = stop + 1
    return []


def _find_listed(replacement: _Replacement) -> list[RemoteSegment]:
    return [row for row in replacement.removed if replacement.owned.remote.find(row.base_offset) == row]


def _apply(replacement: _Replacement, added: list[RemoteSegment]) -> None:
    log = replacement.owned.partition.log
    retained = [segment for segment in added if segment.end_offset > log.log_start_offset]
    replacement.owned.remote.replace(_find_listed(replacement), retained)
    if replacement.cleaned_end_offset is not None:
        log.compaction.on_uploaded(replacement.cleaned_end_offset)
