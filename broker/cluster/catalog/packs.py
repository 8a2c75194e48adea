"""Uploading the remote segments of cluster mode in packs.

A pack is one object that holds, for each of its segments, the batches followed by the read index. It has no directory,
because the catalog has the positions. A large segment gets its own pack, so that it does not keep small ones from being
deleted and the other way round.

A *linked* segment is a large segment whose batches stay in the WAL objects that they were committed in. Its pack holds
only read indexes, which locate them. Merging reads whole segments from their packs, but never includes a large one.

Packs are streamed: an executor reads and verifies about 1 MiB at a time, however many segments that is.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from typing import Final, NamedTuple

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.writer import NewObject
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ClusterConfig
from odradek.storage.errors import CorruptRecord, StorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.upload import READ_BYTES, BatchUpload, LinkedUpload, StoredChunk, plan_range_uploads
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.segment.txn_index import decode_aborted_txns, encode_aborted_txns

LARGE_SEGMENT_BYTES: Final = 8 * 1024 * 1024
"""The size from which a segment gets its own pack, and is not merged."""
LARGE_DATABASE_SEGMENT_BYTES: Final = 1024 * 1024
"""The same for a store in the database, where a request costs little, but each merge adds to PostgreSQL's own WAL."""
MIN_LINKED_CHUNK_BYTES: Final = 512 * 1024
"""The mean chunk size from which a large segment is linked. Reading it takes one request per chunk."""
MIN_LINKED_DATABASE_CHUNK_BYTES: Final = 64 * 1024
MAX_SHARED_PACK_BYTES: Final = 16 * 1024 * 1024
MAX_CACHED_PACK_BYTES: Final = 4 * 1024 * 1024
"""Limits the batches of a pack that is copied to the `PackCache`, so that bulk traffic is not written twice."""
MAX_CONCURRENT_PACKS: Final = 4


class PlannedSegment(NamedTuple):
    """A remote segment to upload."""

    partition: TopicIdPartition
    batches: BatchUpload
    """A RangeUpload, FileUpload or MemoryUpload that has not been read."""
    aborted_txns: bytes = b""
    """`.txnindex` entries in the order of their markers, including at least those whose marker is in the segment."""
    needs_own_pack: bool = False
    """Whether the segment shares no pack even if it is small."""


class UploadedPacks(NamedTuple):
    """The arguments for registering an upload in the database."""

    objects: list[NewObject]
    segments: list[RemoteSegment]
    """In the planned order. A segment is omitted if it has been removed from its local log in the meantime."""
    linked_keys: dict[bytes, list[str]]
    """The WAL objects of each linked segment, by segment id."""


def get_large_segment_bytes(config: ClusterConfig) -> int:
    """Return the size from which a segment gets its own pack in a cluster's store."""
    return LARGE_DATABASE_SEGMENT_BYTES if config.is_store_in_database else LARGE_SEGMENT_BYTES


def plan_segments(
    partition: TopicIdPartition, log: PartitionLog, start_offset: int, end_offset: int
) -> list[PlannedSegment]:
    """Plan one remote segment per local segment. Reads nothing but the transaction indexes.

    Args:
        start_offset: The first offset. Like `end_offset`, it must not be inside a batch.
        end_offset: The offset after the last record.

    Raises:
        CheckPending: A segment is being checked. Try again later.
        CorruptRecord: A segment is damaged.
        StorageFailure: A read failed.
    """
    uploads = plan_range_uploads(log, start_offset, end_offset)
    return [PlannedSegment(partition, batches, aborted_txns) for batches, aborted_txns in uploads]


def link_segment(
    source: PlannedSegment, chunks: Sequence[StoredChunk], log: PartitionLog, config: ClusterConfig
) -> PlannedSegment:
    """Return a linked segment in place of `source` if it is large and consists of some of `chunks`, or else `source`.

    Args:
        source: A result of `plan_segments`.
        chunks: Batches of its partition in WAL objects, in offset order.
    """
    offsets = source.batches.offsets
    first, end = (bisect_left(chunks, offset, key=lambda chunk: chunk.offsets.start_offset) for offset in offsets)
    chunks = chunks[first:end]
    min_chunk_bytes = MIN_LINKED_DATABASE_CHUNK_BYTES if config.is_store_in_database else MIN_LINKED_CHUNK_BYTES
    if (
        sum(chunk.size for chunk in chunks) < max(get_large_segment_bytes(config), min_chunk_bytes * len(chunks))
        or chunks[-1].offsets.end_offset != offsets.end_offset
        or sum(len(range(*chunk.offsets)) for chunk in chunks) != len(range(*offsets))
        or max(chunk.max_timestamp for chunk in chunks) < 0
        or log.config.is_compact  # another partition's segment could keep the records that the cleaner has removed
    ):
        return source
    return source._replace(batches=LinkedUpload(chunks, log.epoch_entries()))


@asynccontextmanager
async def upload_segments(
    context: ClusterContext, planned: Sequence[PlannedSegment], *, is_urgent: Callable[[], bool] = lambda: True
) -> AsyncIterator[UploadedPacks]:
    """Upload segments in packs. Register the packs inside the block, because afterwards they count as orphans.

    Args:
        planned: Segments of any partitions. Each can be used only once.
        is_urgent: Is called before each pack. Until it returns True, one request is sent at a time, which is slower
            but delays other requests less.

    Raises:
        RemoteStorageError: An upload failed.
        CorruptRecord: A segment's batches are damaged.
        StorageFailure: A read failed.
    """
    entries = [_Entry(source, context.writer.next_segment_id()) for source in planned]
    if entries:
        await context.executors.run(Pool.BACKGROUND, partial(_locate, entries))
    _raise_errors(entries)
    with ExitStack() as reservations:
        groups = _group([entry for entry in entries if entry.error is None], context.config)
        packs = [_Pack(reservations.enter_context(context.writer.new_object("packs")), group) for group in groups]
        await _upload_packs(context, packs, is_urgent)
        yield UploadedPacks(
            [pack.object._replace(size=pack.size) for pack in packs],
            [entry.segment for entry in entries if entry.segment is not None and entry.source.batches.is_valid()],
            {
                entry.segment_id: sorted({key for key, _ in locations})
                for entry in entries
                if (locations := entry.source.batches.locations)
            },
        )


class _Entry:
    """A segment and its outcome. Executors only record errors, because only the event loop knows whether they count."""

    __slots__ = ("error", "segment", "segment_id", "source")

    def __init__(self, source: PlannedSegment, segment_id: bytes) -> None:
        self.source = source
        self.segment_id = segment_id
        self.segment: RemoteSegment | None = None
        self.error: StorageError | None = None


def _locate(entries: Sequence[_Entry]) -> None:
    for entry in entries:
        try:
            entry.source.batches.locate()
        except StorageError as error:
            entry.error = error


def _raise_errors(entries: Sequence[_Entry]) -> None:
    for entry in entries:
        if entry.error is not None and entry.source.batches.is_valid():
            raise entry.error


def _group(entries: Sequence[_Entry], config: ClusterConfig) -> list[list[_Entry]]:
    """Divide segments into packs.

    One retained segment keeps its whole pack. In the database, where space costs more than requests, a shared pack is
    therefore small and holds only one topic.
    """
    large: list[list[_Entry]] = []
    shared: list[list[_Entry]] = []
    linked = [entry for entry in entries if entry.source.batches.locations]
    large_bytes, is_per_topic = get_large_segment_bytes(config), config.is_store_in_database
    shared_bytes, max_shared_bytes = 0, large_bytes if is_per_topic else MAX_SHARED_PACK_BYTES
    if is_per_topic:
        entries = sorted(entries, key=lambda entry: entry.source.partition.topic_id)
    for entry in entries:
        size = entry.source.batches.size
        if entry.source.batches.locations:
            continue
        if size >= large_bytes or entry.source.needs_own_pack:
            large.append([entry])
            continue
        if (
            not shared
            or shared_bytes + size > max_shared_bytes
            or (is_per_topic and shared[-1][0].source.partition.topic_id != entry.source.partition.topic_id)
        ):
            shared.append([])
            shared_bytes = 0
        shared[-1].append(entry)
        shared_bytes += size
    return large + shared + ([linked] if linked else [])


class _Pack:
    """Produces the content of one object, and the catalog entries of its segments."""

    def __init__(self, new_object: NewObject, entries: list[_Entry]) -> None:
        self.object = new_object
        self.size = 0
        self._entries = entries
        self._parts = self._read_segments()

    async def upload(self, context: ClusterContext, *, is_parallel: bool) -> None:
        is_cached, copy = self._is_worth_caching(), list[bytes]()

        async def stream() -> AsyncIterator[bytes]:
            while data := await context.executors.run(Pool.BACKGROUND, self._read):
                if is_cached:
                    copy.append(data)
                yield data
            _raise_errors(self._entries)

        with closing(self._parts):
            await context.store.put(self.object.key, stream(), is_parallel=is_parallel)
        if is_cached:
            context.pack_cache.add(self.object.key, copy)

    def _is_worth_caching(self) -> bool:
        """Return False also for the packs of old segments, which are so many that they would evict all others."""
        is_old = self._entries[0].source.needs_own_pack
        return not is_old and sum(entry.source.batches.size for entry in self._entries) <= MAX_CACHED_PACK_BYTES

    def _read(self) -> bytes:
        parts, limit = [], self.size + READ_BYTES
        while self.size < limit and (part := next(self._parts, None)) is not None:
            parts.append(part)
            self.size += len(part)
        return b"".join(parts)

    def _read_segments(self) -> Generator[bytes, None, None]:
        for entry in self._entries:
            try:
                with closing(entry.source.batches):
                    yield from self._read_segment(entry)
            except StorageError as error:
                entry.error = error

    def _read_segment(self, entry: _Entry) -> Iterator[bytes]:
        partition, batches, txn_index, _ = entry.source
        data_position, (start_offset, end_offset) = self.size, batches.offsets
        batches.open()
        yield from iter(batches.read, b"")
        indexed = decode_aborted_txns(txn_index)
        # The index has no checksum and is never synced, so a failed write shows only as zeros.
        if any(txn.last_offset == txn.last_stable_offset == 0 for txn in indexed):
            raise CorruptRecord(f"the transaction index of {partition} at offset {start_offset} is damaged")
        # A later marker may never be committed. If it is, the segment that has it lists it in `spanning_aborts`.
        aborted = [txn for txn in indexed if start_offset <= txn.last_offset < end_offset]
        read_index = batches.encode_read_index(entry.segment_id, aborted)
        entry.segment = batches.describe(partition, entry.segment_id)._replace(
            pack_key=self.object.key,
            data_position=data_position,
            read_index_position=self.size,
            read_index_size=len(read_index),
            spanning_aborts=encode_aborted_txns(txn for txn in aborted if txn.first_offset < start_offset),
        )
        yield read_index


async def _upload_packs(context: ClusterContext, packs: Sequence[_Pack], is_urgent: Callable[[], bool]) -> None:
    """Upload packs. After a failure, start no more, and raise it when the running uploads have ended."""
    remaining, tasks = deque(packs), TaskOwner("packs")
    errors: list[StorageError] = []
    while remaining and not is_urgent():
        await remaining.popleft().upload(context, is_parallel=False)

    async def work() -> None:
        try:
            while remaining and not errors:
                await remaining.popleft().upload(context, is_parallel=True)
        except StorageError as error:
            errors.append(error)

    try:
        await asyncio.gather(*[tasks.spawn("upload", work()) for _ in range(min(len(remaining), MAX_CONCURRENT_PACKS))])
    finally:
        await tasks.close()
    if errors:
        raise errors[0]
