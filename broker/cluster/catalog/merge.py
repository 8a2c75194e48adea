"""Merging of small remote segments, which bounds the catalog and lets shared packs expire.

A partition's segments are divided into *runs*: adjacent segments that may become one without making retention much
coarser.

- A run that has reached the size of a large segment becomes one segment, which is never merged again.
- A run with a segment that has been in a shared pack for a day becomes one segment in its own object. Otherwise a
  record that is retained for long would keep its whole pack.
- In other runs, sixteen adjacent segments of similar size become one, so each byte is rewritten only a few times.

Only the second rule applies to compacted topics, whose segments are otherwise merged from the local log (`compaction`).

The merges of many partitions form a batch. Inputs are read from the `PackCache` if possible. Of the others, those that
are close together in a pack are downloaded with one request, but each is verified separately, so damage prevents only
its own merge. The outputs share a pack and one catalog operation.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from odradek.broker.cluster.catalog.packs import PlannedSegment, get_large_segment_bytes, upload_segments
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.slicing import sliced
from odradek.config.views import LogConfig
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.log.upload import MemoryUpload, OffsetRange
from odradek.storage.remote.chunks import split_packed_segment
from odradek.storage.remote.layout import data_range
from odradek.storage.remote.metadata import ObjectRange, RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.retention_limits import get_retention_limits

logger: Final = logging.getLogger(__name__)

MERGE_FACTOR: Final = 16
SIMILAR_SIZE_RATIO: Final = 8
"""Below MERGE_FACTOR, so that an output is not similar to segments like its inputs."""
RETENTION_FRACTION: Final = 8
"""Merging delays the deletion of a record by about retention.ms or retention.bytes divided by this, at most."""
MAX_SHARED_AGE_MS = 86_400_000
MAX_RUN_SEGMENTS: Final = 256
MAX_BATCH_BYTES: Final = 16 << 20
"""Limits the inputs that are in memory together."""
MAX_BATCH_SEGMENTS: Final = 2048
MAX_OVERDUE_SEGMENTS: Final = 20_000
MAX_BYTES_PER_SECOND: Final = 16 << 20
MAX_CONCURRENT_DOWNLOADS: Final = 8
MAX_DOWNLOAD_BYTES: Final = 2 << 20
"""Limits a download of several inputs, including the gaps between them."""
MAX_GAP_BYTES: Final = 64 << 10
"""The most unneeded bytes that are downloaded to save one request."""
MAX_INLINE_COPY_BYTES: Final = 256 << 10
MAX_INLINE_PLAN_SEGMENTS: Final = 2_000


class Merge(NamedTuple):
    """Adjacent segments that become one."""

    inputs: Sequence[RemoteSegment]
    needs_own_pack: bool = False

    @property
    def size(self) -> int:
        """The size of the batches in bytes."""
        return sum(segment.size for segment in self.inputs)


def max_merge_span_ms(config: LogConfig) -> int:
    """Return the largest difference between the timestamps of the segments that one merge may combine."""
    if (retention_ms := get_retention_limits(config).retention_ms) is not None:
        return min(config.segment_ms, retention_ms // RETENTION_FRACTION, config.strict_segment_ms)
    return config.segment_ms


def plan_merges(
    segments: Iterable[RemoteSegment],
    config: LogConfig,
    overdue_ids: Collection[bytes],
    damaged_ids: Collection[bytes],
    large_bytes: int,
) -> list[Merge]:
    """Choose the merges of one partition.

    Args:
        segments: The partition's segments, in offset order.
        overdue_ids: The segments that must leave their shared packs.
        damaged_ids: The segments that cannot be read.
        large_bytes: The result of `get_large_segment_bytes`.
    """
    # A run can have almost twice the target size.
    target_bytes = min(large_bytes, config.segment_bytes, config.strict_segment_bytes // 2)
    if (retention_bytes := get_retention_limits(config).retention_bytes) is not None:
        target_bytes = min(target_bytes, retention_bytes // RETENTION_FRACTION)
    merges = []
    for run in _find_runs(segments, target_bytes, config, damaged_ids):
        if any(segment.segment_id in overdue_ids for segment in run):
            merges.append(Merge(run, needs_own_pack=True))
        elif config.is_compact:
            continue
        elif len(run) > 1 and (Merge(run).size >= target_bytes or len(run) == MAX_RUN_SEGMENTS):
            merges.append(Merge(run))
        else:
            merges += _merge_similar(run)
    return merges


def _find_runs(
    segments: Iterable[RemoteSegment], target_bytes: int, config: LogConfig, damaged_ids: Collection[bytes]
) -> Iterator[list[RemoteSegment]]:
    max_span_ms, period_ms = max_merge_span_ms(config), config.strict_segment_ms
    run: list[RemoteSegment] = []
    # A segment expires only after all earlier ones, so what counts is the largest timestamp so far.
    size = timestamp = first_timestamp = 0
    for segment in segments:
        timestamp = max(timestamp, segment.max_timestamp)
        if segment.pack_key is None or segment.segment_id in damaged_ids:
            continue  # an imported segment lists aborted transactions that no later one has
        if run and (
            segment.base_offset != run[-1].end_offset
            or max(size, segment.size) >= target_bytes
            or timestamp - first_timestamp > max_span_ms
            or timestamp // period_ms != first_timestamp // period_ms
            or len(run) == MAX_RUN_SEGMENTS
            or segment.end_offset - run[0].base_offset > MAX_RELATIVE_OFFSET  # possible after compaction
        ):
            yield run
            run = []
        if not run:
            size, first_timestamp = 0, timestamp
        run.append(segment)
        size += segment.size
    if run:
        yield run


def _merge_similar(run: Sequence[RemoteSegment]) -> Iterator[Merge]:
    """Split a run into tiers of falling size. Small segments between two large ones belong to the tier of those."""
    while len(run) >= MERGE_FACTOR:
        largest = max(segment.size for segment in run)
        end = max(index for index, segment in enumerate(run, 1) if segment.size * SIMILAR_SIZE_RATIO >= largest)
        for stop in range(MERGE_FACTOR, end + 1, MERGE_FACTOR):
            yield Merge(run[stop - MERGE_FACTOR : stop])
        run = run[end:]


class _Download(NamedTuple):
    location: ObjectRange
    segments: list[RemoteSegment]


class _Content(NamedTuple):
    """A verified input, or the reason why it cannot be read."""

    batches: bytes = b""
    aborted_txns: bytes = b""
    """The aborted transactions that end in the segment."""
    damage: str | None = None


class SegmentMerger:
    """Merges the remote segments of the partitions that this broker leads.

    Attributes:
        merged_segment_count: The segments that have been replaced.
        merged_bytes: The size of their batches.
        failure_count: Rounds that ended because the object store failed.
        damaged_ids: The segments that could not be merged because they are missing or corrupt.
    """

    def __init__(self, context: ClusterContext) -> None:
        self._context = context
        self._overdue_ids: set[bytes] = set()
        self._next_age_check_s = 0.0
        self.merged_segment_count = 0
        self.merged_bytes = 0
        self.failure_count = 0
        self.damaged_ids: set[bytes] = set()

    async def run_once(self) -> None:
        """Merge until nothing is left to merge, or the object store fails."""
        try:
            while await self._run_round():
                pass
        except RemoteStorageError as error:
            self.failure_count += 1
            logger.warning("cannot merge remote segments reason=%s", error)

    async def _run_round(self) -> bool:
        """Merge a bounded amount of each partition, so that none starves the others. Return whether anything merged."""
        previous_count, partitions = self.merged_segment_count, list(self._context.owned.values())
        await self._find_overdue(partitions)
        batch: list[tuple[OwnedPartition, Merge]] = []
        batch_bytes = batch_segments = 0
        async for owned in sliced(partitions):
            for merge in await self._plan(owned):
                is_full = batch_bytes + merge.size > MAX_BATCH_BYTES or batch_segments >= MAX_BATCH_SEGMENTS
                if is_full:
                    await self._execute(batch)
                    batch, batch_bytes, batch_segments = [], 0, 0
                batch.append((owned, merge))
                batch_bytes, batch_segments = batch_bytes + merge.size, batch_segments + len(merge.inputs)
                if is_full:
                    break
        await self._execute(batch)
        return self.merged_segment_count > previous_count

    async def _find_overdue(self, partitions: Sequence[OwnedPartition]) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_age_check_s and (
            topic_ids := {p.id.topic_id for p in partitions if self._context.is_leading(p)}
        ):
            found = await self._context.database.find_shared_segments(
                topic_ids, MAX_SHARED_AGE_MS, MAX_OVERDUE_SEGMENTS
            )
            self._overdue_ids = set(found)
            if len(found) < MAX_OVERDUE_SEGMENTS:
                self._next_age_check_s = now_s + MAX_SHARED_AGE_MS / 1000 / 24  # the query scans the catalog

    async def _plan(self, owned: OwnedPartition) -> list[Merge]:
        if not self._context.is_leading(owned):
            return []
        log, segments = owned.partition.log, owned.remote
        segments.compress()  # not in offloads, which apply the segments of all partitions without yielding
        large_bytes = get_large_segment_bytes(self._context.config)
        plan = partial(plan_merges, iter(segments), log.config, self._overdue_ids, self.damaged_ids, large_bytes)
        is_small = len(owned.remote) <= MAX_INLINE_PLAN_SEGMENTS
        return plan() if is_small else await self._context.executors.run(Pool.CPU, plan)

    def _is_current(self, owned: OwnedPartition, merge: Merge) -> bool:
        return self._context.is_leading(owned) and all(owned.remote.find(s.base_offset) == s for s in merge.inputs)

    async def _execute(self, batch: Sequence[tuple[OwnedPartition, Merge]]) -> None:
        loaded = await self._load(batch)
        if not loaded:
            return
        async with upload_segments(self._context, [source for _, _, source in loaded]) as uploaded:
            # Nothing yields between this check and the operation, or between that and the change of `remote`.
            accepted = [
                (owned, merge, output)
                for (owned, merge, _), output in zip(loaded, uploaded.segments, strict=True)
                if self._is_current(owned, merge)
            ]
            try:
                await self._context.database.replace_segments(
                    objects=uploaded.objects,
                    removed=[segment for _, merge, _ in accepted for segment in merge.inputs],
                    added=[output for _, _, output in accepted],
                )
            except PreconditionFailed:
                accepted = []  # an earlier operation in the queue has removed an input or released its partition
            for owned, merge, output in accepted:
                owned.remote.replace(merge.inputs, [output])
                self.merged_segment_count += len(merge.inputs)
                self.merged_bytes += output.size
        loaded.clear()
        await asyncio.sleep(sum(pack.size for pack in uploaded.objects) / MAX_BYTES_PER_SECOND)

    async def _load(
        self, batch: Sequence[tuple[OwnedPartition, Merge]]
    ) -> list[tuple[OwnedPartition, Merge, PlannedSegment]]:
        """Read the inputs of a batch. Omit the merges that are obsolete or have a damaged input."""
        inputs = [segment for _, merge in batch for segment in merge.inputs]
        contents = await self._context.pack_cache.read_segments(inputs, _verify_input)
        remaining = deque(_plan_downloads([segment for segment in inputs if segment.segment_id not in contents]))
        owners = {segment.segment_id: owned for owned, merge in batch for segment in merge.inputs}
        workers = [
            self._download(remaining, owners, contents) for _ in range(min(len(remaining), MAX_CONCURRENT_DOWNLOADS))
        ]
        for result in await asyncio.gather(*workers, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        loaded = []
        async for owned, merge in sliced(batch):
            # The packs of an obsolete merge may have been deleted, which is not damage.
            if not self._is_current(owned, merge) or any(s.segment_id not in contents for s in merge.inputs):
                continue
            parts = [contents.pop(segment.segment_id) for segment in merge.inputs]
            for segment, part in zip(merge.inputs, parts, strict=True):
                if part.damage is not None:
                    self.damaged_ids.add(segment.segment_id)
                    logger.error(
                        "cannot merge a damaged remote segment partition=%s offset=%d key=%s reason=%s",
                        owned.id,
                        segment.base_offset,
                        segment.pack_key,
                        part.damage,
                    )
            if all(part.damage is None for part in parts):
                join = partial(b"".join, [part.batches for part in parts])
                is_small = merge.size <= MAX_INLINE_COPY_BYTES
                data = join() if is_small else await self._context.executors.run(Pool.BACKGROUND, join)
                aborted_txns = b"".join(part.aborted_txns for part in parts)
                loaded.append((owned, merge, _plan_output(owned.id, merge, data, aborted_txns)))
        return loaded

    async def _download(
        self,
        remaining: deque[_Download],
        owners: Mapping[bytes, OwnedPartition],
        contents: dict[bytes, _Content],
    ) -> None:
        """Run downloads from a shared queue and add them to `contents`. A failure of the store empties the queue."""
        while remaining:
            location, segments = remaining.popleft()
            if not any(self._context.is_leading(owners[segment.segment_id]) for segment in segments):
                continue
            try:
                data = await self._context.store.get_partial_range(location)
            except RemoteObjectMissing as error:
                contents |= {segment.segment_id: _Content(damage=str(error)) for segment in segments}
            except RemoteStorageError:
                remaining.clear()
                raise
            else:
                verify = partial(_extract_all, segments, data, location.position)
                contents |= await self._context.executors.run(Pool.BACKGROUND, verify)


def _plan_downloads(segments: Sequence[RemoteSegment]) -> list[_Download]:
    """Cover the batches and the read index of each segment, with one range for the segments that are close together."""
    downloads: list[_Download] = []
    for segment in sorted(segments, key=data_range):
        key, start, _ = data_range(segment)
        end, members = segment.read_index_position + segment.read_index_size, []
        if downloads and (last := downloads[-1].location).key == key:
            gap_bytes = start - (last.position + last.size)
            if gap_bytes <= MAX_GAP_BYTES and end - last.position <= MAX_DOWNLOAD_BYTES:
                start, members = last.position, downloads.pop().segments
        members.append(segment)
        downloads.append(_Download(ObjectRange(key, start, end - start), members))
    return downloads


def _extract_all(segments: Sequence[RemoteSegment], data: memoryview, position: int) -> dict[bytes, _Content]:
    """Verify segments in the part of their pack that begins at `position`, and return their contents by segment id."""
    return {segment.segment_id: _extract(segment, data[segment.data_position - position :]) for segment in segments}


def _extract(segment: RemoteSegment, data: memoryview) -> _Content:
    try:
        return _verify_input(segment, data)
    except CorruptRemoteObject as error:
        return _Content(damage=str(error))


def _verify_input(segment: RemoteSegment, data: memoryview) -> _Content:
    """Check the segment at the start of `data`. Its batches are copied, so that the download can be freed."""
    index, chunks = split_packed_segment(segment, data)
    for number, chunk in enumerate(chunks):
        index.check_chunk(number, chunk)
    return _Content(bytes(data[: segment.size]), index.aborted_txns)


def _plan_output(partition: TopicIdPartition, merge: Merge, data: bytes, aborted_txns: bytes) -> PlannedSegment:
    inputs = merge.inputs
    offsets = OffsetRange(inputs[0].base_offset, inputs[-1].end_offset)
    batches = MemoryUpload(data, offsets, RemoteLog(inputs).leader_epochs(), max(s.max_timestamp for s in inputs))
    return PlannedSegment(partition, batches, aborted_txns, merge.needs_own_pack)
