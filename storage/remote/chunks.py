"""Lookups in a read index and in a downloaded chunk.

The constructors take time proportional to their input and may run in any thread. The lookups are binary searches, so
the event loop can use them even for a chunk of tiny batches.
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import pairwise
from struct import Struct
from typing import Final, NamedTuple

from odradek.protocol.records.batch import HEADER_SIZE, LOG_OVERHEAD, MAGIC_V2, MIN_BATCH_LENGTH
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote.layout import data_range
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment
from odradek.storage.remote.read_index import decode_read_index
from odradek.storage.segment import txn_index
from odradek.storage.segment.log_file import parse_header_any_magic

_BATCH_FIELDS: Final = Struct(">qi4xb6xi8xq")  # base offset, length, magic, last offset delta, max timestamp
_OBJECT_OVERHEAD_BYTES: Final = 1024
_WAL_KEY: Final = re.compile(r"wal/[0-9a-f]+/[0-9]+")

MAX_DUE_BATCHES: Final = 4096
"""Bounds the timestamps that one read compares, if only some batches of a chunk are due."""


class SegmentIndex:
    """A verified read index, with one array per field of `read_index.Chunk`.

    Args:
        data: The stored read index.

    Raises:
        CorruptRemoteObject: The index is damaged or does not describe the segment.
    """

    __slots__ = (
        "__weakref__",
        "aborted_txns",
        "crcs",
        "end_offsets",
        "locations",
        "max_timestamps",
        "positions",
        "segment",
    )

    def __init__(self, segment: RemoteSegment, data: memoryview) -> None:
        chunks, self.aborted_txns, self.locations = decode_read_index(segment.segment_id, bytes(data))
        position, offset = 0, segment.base_offset
        for chunk in chunks:
            if chunk.position != position or chunk.size <= 0 or not offset < chunk.end_offset <= segment.end_offset:
                raise CorruptRemoteObject(f"the read index has an invalid chunk at position {position}")
            position, offset = position + chunk.size, chunk.end_offset
        if not all(_WAL_KEY.fullmatch(key) for key, _ in self.locations):
            raise CorruptRemoteObject("the read index refers to an object outside the write-ahead log")
        if position != segment.size:
            raise CorruptRemoteObject("the chunks of the read index do not add up to the segment")
        self.segment = segment
        self.end_offsets = array("q", [chunk.end_offset for chunk in chunks])
        self.max_timestamps = array("q", [chunk.max_timestamp for chunk in chunks])
        self.positions = array("q", [0, *(chunk.position + chunk.size for chunk in chunks)])  # and the end
        self.crcs = array("I", [chunk.crc for chunk in chunks])

    @property
    def chunk_count(self) -> int:
        """The number of chunks."""
        return len(self.end_offsets)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory in use."""
        return _OBJECT_OVERHEAD_BYTES + 28 * self.chunk_count + 180 * len(self.locations) + len(self.aborted_txns)

    def find_chunk(self, offset: int) -> int:
        """Return the number of the first chunk that has a batch at or after `offset`, or else `chunk_count`."""
        return bisect_right(self.end_offsets, offset)

    def chunk_start_offset(self, number: int) -> int:
        """Return the lowest offset that a chunk can contain."""
        return self.end_offsets[number - 1] if number else self.segment.base_offset

    def chunk_size(self, number: int) -> int:
        """Return the size of a chunk in bytes."""
        return self.positions[number + 1] - self.positions[number]

    def chunk_range(self, number: int) -> ObjectRange:
        """Return the location of a chunk in the object store."""
        if self.locations:
            return ObjectRange(*self.locations[number], self.chunk_size(number))
        key, position, _ = data_range(self.segment)
        return ObjectRange(key, position + self.positions[number], self.chunk_size(number))

    def check_chunk(self, number: int, data: memoryview) -> None:
        """Raise CorruptRemoteObject unless a downloaded chunk matches its checksum. Not for the event loop."""
        if crc32c(data) != self.crcs[number]:
            raise CorruptRemoteObject(f"the chunk at position {self.positions[number]} does not match its checksum")


class BatchTable:
    """The batches and aborted transactions of a verified chunk. Batches are identified by their number in the chunk.

    Args:
        number: The chunk's number in the index.
        data: The downloaded chunk.

    Raises:
        CorruptRemoteObject: The chunk does not match the index.
    """

    __slots__ = ("_aborted_txns", "_max_timestamp", "end_offsets", "max_timestamps", "positions")

    def __init__(self, index: SegmentIndex, number: int, data: memoryview) -> None:
        index.check_chunk(number, data)
        self.end_offsets, self.max_timestamps = array("q"), array("q")
        self.positions = array("I", [0])  # and the end
        self._max_timestamp = index.max_timestamps[number]
        offset, chunk_end_offset = index.chunk_start_offset(number), index.end_offsets[number]
        for end_position, end_offset, max_timestamp in _scan_batches(data):
            if not offset < end_offset <= chunk_end_offset:
                break
            offset = end_offset
            self.positions.append(end_position)
            self.end_offsets.append(end_offset)
            self.max_timestamps.append(max_timestamp)
        if self.positions[-1] != len(data) or offset != chunk_end_offset:
            raise CorruptRemoteObject(f"the chunk at position {index.positions[number]} does not match the read index")
        aborted = _find_aborted(index.aborted_txns, index.chunk_start_offset(number), self.end_offsets[-1])
        self._aborted_txns = b"".join(txn_index.ENTRY.pack(*entry) for entry in aborted)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory in use."""
        return _OBJECT_OVERHEAD_BYTES + 20 * len(self.end_offsets) + len(self._aborted_txns)

    def find_batch(self, offset: int) -> int:
        """Return the first batch that ends at or above `offset`."""
        return bisect_right(self.end_offsets, offset)

    def select(
        self, offset: int, *, max_bytes: int, max_offset: int, min_one_batch: bool, max_timestamp: int | None
    ) -> range:
        """Return the batches that a read returns.

        Args:
            offset: First offset wanted. The first batch may begin before it.
            max_offset: Only batches that are entirely below this offset are returned.
            min_one_batch: Whether the first batch may exceed `max_bytes`.
            max_timestamp: The read stops at the first batch with a larger timestamp. None for no limit.
        """
        first = self.find_batch(offset)
        end = max(bisect_right(self.positions, self.positions[first] + max_bytes) - 1, first + min_one_batch)
        end = min(end, self.find_batch(max_offset))
        if max_timestamp is not None and self._max_timestamp > max_timestamp:
            end = min(end, first + MAX_DUE_BATCHES)
            end = next((batch for batch in range(first, end) if self.max_timestamps[batch] > max_timestamp), end)
        return range(first, end)

    def collect_aborted(self, start_offset: int, end_offset: int) -> list[tuple[int, int]]:
        """Return (producer ID, first offset) of the aborted transactions that overlap [start_offset, end_offset)."""
        entries = _find_aborted(self._aborted_txns, start_offset, end_offset)
        return sorted(((entry[1], entry[2]) for entry in entries), key=lambda txn: txn[1])


class VerifiedChunk(NamedTuple):
    """A chunk that matches its read index."""

    table: BatchTable
    data: memoryview


class PackedSegment(NamedTuple):
    """A verified segment of a pack."""

    read_index: SegmentIndex
    chunks: list[VerifiedChunk]


def verify_chunk(index: SegmentIndex, number: int, data: memoryview) -> VerifiedChunk:
    """Verify a downloaded chunk, or raise CorruptRemoteObject. Not for the event loop."""
    return VerifiedChunk(BatchTable(index, number, data), data)


def split_packed_segment(segment: RemoteSegment, data: memoryview) -> tuple[SegmentIndex, list[memoryview]]:
    """Return a segment's verified read index and its unverified chunks. Not for the event loop.

    Args:
        data: The segment's pack, from the segment's first batch on.

    Raises:
        CorruptRemoteObject: The read index is damaged, incomplete or another segment's.
    """
    index_data = data[segment.read_index_position - segment.data_position :][: segment.read_index_size]
    if len(index_data) < segment.read_index_size:
        raise CorruptRemoteObject("the pack is truncated")
    index = SegmentIndex(segment, index_data)
    return index, [data[start:end] for start, end in pairwise(index.positions)]


def verify_packed_segment(segment: RemoteSegment, data: memoryview) -> PackedSegment:
    """Like `split_packed_segment`, but also verify the chunks."""
    index, chunks = split_packed_segment(segment, data)
    return PackedSegment(index, [verify_chunk(index, number, chunk) for number, chunk in enumerate(chunks)])


def _scan_batches(data: memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield the end position, end offset and max timestamp of each batch. The last one may extend beyond `data`.

    Raises:
        CorruptRemoteObject: A header is invalid or incomplete.
    """
    position, size = 0, len(data)
    while position < size:
        magic = length = 0
        if position + HEADER_SIZE <= size:
            base_offset, length, magic, delta, max_timestamp = _BATCH_FIELDS.unpack_from(data, position)
        if magic != MAGIC_V2 or length < MIN_BATCH_LENGTH:
            try:
                header = parse_header_any_magic(data, position)
            except CorruptBatch as error:
                raise CorruptRemoteObject(str(error)) from error
            base_offset, length, delta, max_timestamp = header.last_offset, header.batch_length, 0, header.max_timestamp
        position += LOG_OVERHEAD + length
        yield position, base_offset + delta + 1, max_timestamp


def _find_aborted(entries: bytes, start_offset: int, end_offset: int) -> Iterator[tuple[int, ...]]:
    """Yield the `.txnindex` entries that overlap [start_offset, end_offset)."""
    entry = txn_index.ENTRY
    positions = range(0, len(entries), entry.size)
    first = bisect_left(positions, start_offset, key=lambda position: entry.unpack_from(entries, position)[3])
    for fields in entry.iter_unpack(memoryview(entries)[first * entry.size :]):
        _, _, first_offset, _, last_stable_offset = fields
        if first_offset < end_offset:
            yield fields
        if last_stable_offset >= end_offset:
            return
