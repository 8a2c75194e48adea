"""Reads the intact batches of segments and write-ahead logs (WALs) whose objects may be damaged.

Only the errors in DAMAGE count as a loss. Every other error of the store propagates, because it may be an outage.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import closing
from tempfile import NamedTemporaryFile
from typing import IO, NamedTuple

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import WalRow
from odradek.broker.cluster.wal.format import DirectoryEntry, compute_checksum
from odradek.broker.cluster.wal.reader import PAGE_BYTES, CorruptWal, EntryRange, PartitionKey, find_ranges
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.files import open_segment
from odradek.broker.tools.inventory import DAMAGE, DATA_CONCURRENCY, fetch_chunk
from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.remote.layout import data_range, read_index_range
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment
from odradek.storage.remote.read_index import CHUNK_BYTES
from odradek.storage.segment.damage import MAX_EPOCH, iter_segment
from odradek.storage.segment.log_file import BatchView, has_valid_crc, parse_header_any_magic


class Batch(NamedTuple):
    """An intact batch."""

    header: BatchHeader
    data: bytes


class Gap(NamedTuple):
    """Unreadable offsets. The range is empty if the damage has cost no record."""

    offsets: range
    reason: str


class CheckedEntry(NamedTuple):
    """An entry of a WAL. `key` is None if it is inline, and `damage` is empty if `data` matches its checksum."""

    entry: DirectoryEntry
    key: str | None
    data: memoryview
    damage: str


def split_batches(data: bytes | memoryview) -> Iterator[Batch]:
    """Yield consecutive batches without checking their CRCs, or raise CorruptBatch."""
    position = 0
    while position < len(data):
        header = parse_header_any_magic(data, position)
        yield Batch(header, bytes(data[position : position + header.size_bytes]))
        position += header.size_bytes


async def read_index(store: ObjectStore, segment: RemoteSegment) -> SegmentIndex:
    """Return the verified read index of a segment, or raise one of DAMAGE."""
    return SegmentIndex(segment, await store.get_range(read_index_range(segment)))


async def read_segment(
    context: ClusterContext, segment: RemoteSegment, index: SegmentIndex | None
) -> AsyncIterator[Batch | Gap]:
    """Yield the batches and gaps of a segment, with at least one gap if it is damaged. A lost `index` is None."""
    store, max_epoch = context.store, max(segment.leader_epochs, default=(MAX_EPOCH, 0))[0]
    if index is not None:
        for number in range(index.chunk_count):
            try:
                for batch in split_batches(await fetch_chunk(store, index, number)):
                    yield batch
            except DAMAGE:
                offsets = range(index.chunk_start_offset(number), index.end_offsets[number])
                async for item in _salvage_range(store, index.chunk_range(number), offsets, max_epoch):
                    yield item
        return
    query = """
        SELECT key, 0, size FROM odradek.linked_objects JOIN odradek.objects ON key = object_key
        WHERE (topic_id, partition, base_offset) = ($1, $2, $3)
    """
    topic_id, _, partition = segment.partition
    if rows := await context.database.catalog_connection.fetch(query, topic_id, partition, segment.base_offset):
        items = _salvage_linked(store, segment, [ObjectRange(*row) for row in rows])
    else:
        items = _salvage_range(store, data_range(segment), range(segment.base_offset, segment.end_offset), max_epoch)
    async for item in items:
        yield item


async def _salvage_range(
    store: ObjectStore, location: ObjectRange, offsets: range, max_epoch: int
) -> AsyncIterator[Batch | Gap]:
    with NamedTemporaryFile() as file:
        async for data in _read_available(store, location):
            file.write(data)
        for item in _salvage_file(file, location.size, offsets, max_epoch, _describe(location.key)):
            yield item


def _describe(key: str | None) -> str:
    return "a row of the write-ahead log is corrupt" if key is None else f"object {key} is missing or corrupt"


async def _read_available(store: ObjectStore, location: ObjectRange) -> AsyncIterator[memoryview]:
    """Yield the part of a range that exists."""
    position, end, step = location.position, location.position + location.size, CHUNK_BYTES
    while step := min(step, end - position):
        try:
            yield await store.get_range(ObjectRange(location.key, position, step))
            position += step
        except RemoteObjectMissing:
            return
        except CorruptRemoteObject:
            step //= 2


def _salvage_file(file: IO[bytes], size: int, offsets: range, max_epoch: int, reason: str) -> Iterator[Batch | Gap]:
    """Yield the batches with a valid CRC from the part of `size` bytes that a file has. The last item is a gap."""
    file.flush()
    offset, is_after_damage = offsets.start, False
    with closing(open_segment(PosixFileSystem(), file.name)) as log:
        for item in iter_segment(log, offsets.start, offsets.stop, max_epoch=max_epoch):
            if isinstance(item, BatchView):
                batch = Batch(item.header(), log.read(item.position, item.size))
            elif item.restored is not None:
                batch = Batch(item.restored.header(), bytes(item.restored.data()))
            else:
                is_after_damage = True
                continue
            if is_after_damage:
                yield Gap(range(offset, batch.header.base_offset), reason)
            yield batch
            offset, is_after_damage = batch.header.next_offset, False
        yield Gap(range(offset, offsets.stop if is_after_damage or log.size < size else offset), reason)


async def _salvage_linked(
    store: ObjectStore, segment: RemoteSegment, objects: Sequence[ObjectRange]
) -> AsyncIterator[Batch | Gap]:
    """Find the batches of a linked segment without its read index.

    Its objects also hold batches of other partitions, which may have the same offsets. A batch certainly belongs to
    the segment if every sequence of batches from the segment's base offset to its end offset includes it.
    """
    found: list[tuple[int, int, int, int]] = []  # base offset, next offset, position in the file, size
    offset, reason = segment.base_offset, _describe(segment.pack_key)
    with NamedTemporaryFile() as file:
        try:
            for location in objects:
                for header, data in split_batches(await store.get_range(location)):
                    if not has_valid_crc(header, memoryview(data)):
                        raise CorruptBatch(location.key)
                    if segment.base_offset <= header.base_offset < segment.end_offset:
                        found.append((header.base_offset, header.next_offset, file.tell(), len(data)))
                        file.write(data)
        except (*DAMAGE, CorruptBatch):
            found.clear()  # the only complete sequence could belong to another partition
        found.sort()
        paths_to, paths_from = Counter([segment.base_offset]), Counter([segment.end_offset])
        modulus = 2**255 - 19  # a prime that keeps the counts small
        for start, end, _, _ in found:
            paths_to[end] = (paths_to[end] + paths_to[start]) % modulus
        for start, end, _, _ in reversed(found):
            paths_from[start] = (paths_from[start] + paths_from[end]) % modulus
        for start, end, position, size in found:
            if paths_to[start] * paths_from[end] % modulus == paths_to[segment.end_offset] > 0:
                yield Gap(range(offset, start), reason)
                file.seek(position)
                yield next(split_batches(file.read(size)))
                offset = end
    yield Gap(range(offset, segment.end_offset), reason)


async def scan_wal(
    context: ClusterContext, writer_id: int, wanted: Mapping[PartitionKey, int]
) -> AsyncIterator[CheckedEntry]:
    """Yield the entries that end above each partition's wanted offset. A live writer may trim its WAL meanwhile.

    Raises:
        CorruptWal: The directory of a row is damaged.
    """

    async def check(item: EntryRange) -> list[CheckedEntry]:
        content, checked = item.data or memoryview(b""), []
        if item.key is not None:
            location = ObjectRange(item.key, item.start, item.end - item.start)
            content = memoryview(b"".join([part async for part in _read_available(context.store, location)]))
        for entry in item.entries:
            data = content[entry.position - item.start :][: entry.size]
            is_intact = len(data) == entry.size and compute_checksum(data) == entry.checksum
            checked.append(CheckedEntry(entry, item.key, data, "" if is_intact else _describe(item.key)))
        return checked

    fetch, sequence = context.database.catalog_connection.fetch, 0
    [[last_sequence]] = await fetch("SELECT max(sequence) FROM odradek.wal WHERE writer_id = $1", writer_id)
    query = """
        SELECT sequence, directory, payload, object_keys FROM (
            SELECT *, sum(length(directory) + length(payload)) OVER (
                ORDER BY sequence ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS position
            FROM (SELECT * FROM odradek.wal WHERE writer_id = $1 AND sequence > $2 AND sequence <= $3
                  ORDER BY sequence LIMIT 2000) w
        ) page WHERE coalesce(position, 0) < $4 ORDER BY sequence
    """
    while rows := await fetch(query, writer_id, sequence, last_sequence, PAGE_BYTES):
        sequence = rows[-1][0]
        try:
            ranges = [item for row in rows for item in find_ranges(WalRow(*row), wanted)]
        except ValueError as error:
            raise CorruptWal(f"cannot read a row of the WAL of writer {writer_id:016x}: {error}", set(wanted)) from None
        for start in range(0, len(ranges), DATA_CONCURRENCY):
            checks = map(check, ranges[start : start + DATA_CONCURRENCY])
            for result in await asyncio.gather(*checks, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                for checked in result:
                    yield checked


def read_entry(checked: CheckedEntry, max_epoch: int) -> Iterator[Batch | Gap]:
    """Yield the batches and gaps of a WAL entry, with at least one gap if it is damaged."""
    entry, _, data, damage = checked
    if not damage:
        yield from split_batches(data)
        return
    with NamedTemporaryFile() as file:
        file.write(data)
        yield from _salvage_file(file, entry.size, range(entry.base_offset, entry.end_offset), max_epoch, damage)
