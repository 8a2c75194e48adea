"""Reads a former owner's write-ahead log, to replay the records above the offloaded offsets."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import WalRow
from odradek.broker.cluster.errors import ClusterError
from odradek.broker.cluster.wal.format import INLINE, DirectoryEntry, compute_checksum, decode_directory
from odradek.broker.runtime.backoff import Backoff
from odradek.protocol.records.batch import iter_batches
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.metadata import ObjectRange, TopicIdPartition

logger: Final = logging.getLogger(__name__)

PAGE_BYTES = 4 << 20
DIRECTORY_PAGE_BYTES: Final = 256 << 10
"""Decoding these directories blocks the event loop for about 5 ms."""
MAX_RANGE_BYTES: Final = 2 << 20
"""Adjacent entries are read with one request up to this size."""
MAX_CONCURRENT_READS: Final = 8
STALL_TIMEOUT_S: Final = 2.0
MIN_BACKOFF_S: Final = 0.05
MAX_BACKOFF_S: Final = 1.0

PartitionKey = tuple[bytes, int]
"""A topic id and a partition index."""


class WalEntry(NamedTuple):
    """Consecutive batches of one partition, with the offsets [base_offset, end_offset), as they were in the log."""

    topic_id: bytes
    partition: int
    base_offset: int
    end_offset: int
    data: memoryview


class CorruptWal(ClusterError):
    """Committed records cannot be read, so `partitions` must not be served. All others were read completely."""

    def __init__(self, message: str, partitions: set[PartitionKey]) -> None:
        super().__init__(message)
        self.partitions = partitions


@dataclass(slots=True)
class EntryRange:
    """Wanted entries in bytes [start, end) of an object, or of a payload if `key` is None."""

    key: str | None
    start: int
    end: int
    entries: list[DirectoryEntry]
    data: memoryview | None = None  # stays None if the object is missing or too short
    read: asyncio.Task[None] | None = None


async def read_wal(
    context: ClusterContext,
    source_writer_id: int,
    wanted: Mapping[PartitionKey, int],
    defer: Callable[[PartitionKey], None] | None = None,
) -> AsyncGenerator[WalEntry, None]:
    """Yield the wanted records of a WAL, in offset order for each partition. Call after `acquire_partitions`.

    Waits while PostgreSQL or the object store is unavailable. Holds one page of rows and a few ranges in memory.

    Args:
        source_writer_id: A writer that commits no more records of these partitions.
        wanted: The first wanted offset of each partition. Batches that end at or below it are omitted.
        defer: If given, no further objects are read once one has taken STALL_TIMEOUT_S. This is then called for each
            partition that needs one, and its remaining entries are omitted.

    Raises:
        CorruptWal: Some entries are damaged or missing. It is raised after the entries of all intact partitions.
        WriterFenced: This writer is fenced.
    """
    sequence, example = 0, ""
    damaged: set[PartitionKey] = set()
    deferred: set[PartitionKey] = set()
    while rows := await context.database.read_wal(source_writer_id, sequence, PAGE_BYTES):
        sequence = rows[-1].sequence
        ranges: deque[EntryRange] = deque()
        for row in rows:
            try:
                ranges += find_ranges(row, wanted)
            except ValueError as error:
                message = f"cannot read row {row.sequence} of the WAL of writer {source_writer_id:016x}: {error}"
                raise CorruptWal(message, set(wanted)) from None
        unread = deque(item for item in ranges if item.key is not None)
        reads: list[asyncio.Task[None]] = []
        try:
            while ranges:
                while unread and not deferred and len(reads) < MAX_CONCURRENT_READS:
                    item = unread.popleft()
                    item.read = context.tasks.spawn("wal read", _read_range(context, item))
                    reads.append(item.read)
                item = ranges.popleft()
                if item.read is not None and not deferred:
                    await asyncio.wait([item.read], timeout=None if defer is None else STALL_TIMEOUT_S)
                if item.read is not None and item.read.done():
                    item.read.result()
                    reads.remove(item.read)
                elif item.key is not None and defer is not None:
                    for key in {(entry.topic_id, entry.partition) for entry in item.entries} - deferred:
                        deferred.add(key)
                        defer(key)
                for entry in item.entries:
                    key, start = (entry.topic_id, entry.partition), entry.position - item.start
                    data = None if item.data is None else item.data[start : start + entry.size]
                    if key in deferred:
                        continue
                    if data is None or compute_checksum(data) != entry.checksum:
                        damaged.add(key)
                        example = item.key or "PostgreSQL"
                    elif key not in damaged:
                        yield _trim_entry(entry, data, wanted.get(key, 0))
        finally:
            for read in reads:
                read.cancel()
    if damaged:
        message = f"the WAL of writer {source_writer_id:016x} has damaged or missing records, such as in {example}"
        raise CorruptWal(message, damaged)


async def find_idle_partitions(
    context: ClusterContext, partitions: Sequence[TopicIdPartition]
) -> set[TopicIdPartition]:
    """Return the partitions that have no entry in the WALs of their source writers. Call after `acquire_partitions`.

    Raises:
        WriterFenced: This writer is fenced.
    """
    database, written = context.database, set[PartitionKey]()
    for source in await database.list_source_writers(partitions):
        sequence = 0
        while rows := await database.read_wal(source, sequence, DIRECTORY_PAGE_BYTES, with_payloads=False):
            sequence = rows[-1].sequence
            try:
                written.update((e.topic_id, e.partition) for row in rows for e in decode_directory(row.directory))
            except ValueError:
                return set()  # the row may have records of any partition, as the replay will report
    return {partition for partition in partitions if (partition.topic_id, partition.partition) not in written}


def find_ranges(row: WalRow, wanted: Mapping[PartitionKey, int]) -> list[EntryRange]:
    """Locate the entries of a row that end above the wanted offsets, or raise ValueError if the row is damaged."""
    ranges: list[EntryRange] = []
    for entry in decode_directory(row.directory):
        if entry.end_offset <= wanted.get((entry.topic_id, entry.partition), entry.end_offset):
            continue
        if entry.source > len(row.object_keys):
            raise ValueError("it lacks an object key")
        key = None if entry.source == INLINE else row.object_keys[entry.source - 1]
        last, end = ranges[-1] if ranges else None, entry.position + entry.size
        if key is None:
            ranges.append(EntryRange(None, 0, len(row.payload), [entry], memoryview(row.payload)))
        elif last is not None and (last.key, last.end) == (key, entry.position) and end - last.start <= MAX_RANGE_BYTES:
            last.end = end
            last.entries.append(entry)
        else:
            ranges.append(EntryRange(key, entry.position, end, [entry]))
    return ranges


async def _read_range(context: ClusterContext, item: EntryRange) -> None:
    assert item.key is not None
    backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
    while True:
        try:
            item.data = await context.store.get_range(ObjectRange(item.key, item.start, item.end - item.start))
        except (RemoteObjectMissing, CorruptRemoteObject) as error:
            logger.error("write-ahead log object is lost key=%s reason=%s", item.key, error)
        except RemoteStorageError as error:
            if not backoff.failure_count:
                logger.warning("replay waits for the object store key=%s reason=%s", item.key, error)
            await backoff.sleep()
            continue
        return


def _trim_entry(entry: DirectoryEntry, data: memoryview, min_offset: int) -> WalEntry:
    """Drop the batches below `min_offset`, since an offload can end in the middle of an entry."""
    base_offset = entry.base_offset
    if base_offset < min_offset:
        position, header = next(batch for batch in iter_batches(data) if batch[1].next_offset > min_offset)
        base_offset, data = header.base_offset, data[position:]
    return WalEntry(entry.topic_id, entry.partition, base_offset, entry.end_offset, data)
