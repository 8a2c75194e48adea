"""Metadata of remote segments, and the sorted segments of one partition.

Source: Kafka's RemoteLogSegmentMetadata and RemoteLogMetadataCache. Unlike in Kafka, end offsets are exclusive.
"""

from __future__ import annotations

import marshal
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, islice, repeat, takewhile
from operator import attrgetter
from typing import NamedTuple

from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns
from odradek.storage.types import NO_OFFSET

SEGMENTS_PER_BLOCK = 32
"""A larger block compresses better, but each partition has up to that many uncompressed segments of 600 bytes."""
MAX_DECOMPRESSED_BLOCKS = 64

_WINDOW_BITS = -12  # a small window, and no header
_BASE_OFFSET = attrgetter("base_offset")
_END_OFFSET = attrgetter("end_offset")
_MARKER_OFFSET = attrgetter("last_offset")


class TopicIdPartition(NamedTuple):
    """A partition of one incarnation of a topic. A topic that is deleted and created again has a new id."""

    topic_id: bytes
    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class ObjectRange(NamedTuple):
    """Bytes [position, position + size) of the object named `key`, which is relative to the store's prefix."""

    key: str
    position: int
    size: int


class RemoteSegment(NamedTuple):
    """A catalog entry: a range of offsets, and the locations of its batches and its read index."""

    partition: TopicIdPartition
    segment_id: bytes
    """16 bytes; see `layout.make_segment_id`. Every upload attempt has a new id."""
    base_offset: int
    end_offset: int
    """Exclusive: the base offset of the next segment."""
    max_timestamp: int
    """The largest timestamp in epoch milliseconds, or the file's modification time if no batch has one."""
    leader_epochs: tuple[tuple[int, int], ...]
    """(epoch, start offset) of each leader epoch in the segment, ascending."""
    size: int
    """The size of the batches in bytes."""
    read_index_position: int
    read_index_size: int
    data_position: int = 0
    pack_key: str | None = None
    """The object that holds both byte ranges if it is shared with other segments. Otherwise the keys are derived."""
    spanning_aborts: bytes = b""
    """`.txnindex` entries of the aborted transactions that end in this segment and begin before it. Set only in cluster
    mode, where the earlier segments may have been uploaded while these transactions were open."""


class _Block(NamedTuple):
    """Consecutive segments, compressed to about 40 bytes each. The format exists only in memory."""

    partition: TopicIdPartition
    base_offset: int
    end_offset: int
    max_timestamp: int
    segment_count: int
    size: int
    data: bytes


def _compress(segments: Sequence[RemoteSegment]) -> Iterator[_Block]:
    for start in range(0, len(segments), SEGMENTS_PER_BLOCK):
        part = segments[start : start + SEGMENTS_PER_BLOCK]
        columns = list(zip(*part, strict=True))[1:]  # all have the same partition
        yield _Block(
            partition=part[0].partition,
            base_offset=part[0].base_offset,
            end_offset=part[-1].end_offset,
            max_timestamp=max(segment.max_timestamp for segment in part),
            segment_count=len(part),
            size=sum(segment.size for segment in part),
            data=zlib.compress(marshal.dumps(columns, 2), 1, _WINDOW_BITS),
        )


@lru_cache(maxsize=MAX_DECOMPRESSED_BLOCKS)
def _decompress(block: _Block) -> Sequence[RemoteSegment]:
    columns = marshal.loads(zlib.decompress(block.data, _WINDOW_BITS))
    return tuple(map(RemoteSegment._make, zip(repeat(block.partition), *columns)))


class RemoteLog:
    """The readable remote segments of one partition, in offset order. Not thread-safe.

    The catalog owns and updates it. A segment is listed only once its objects and its catalog entry are durable, and is
    removed before its objects are deleted. Segments do not overlap.

    After `compress`, the older segments are stored in compressed blocks. Compare results by value, not by identity.
    """

    __slots__ = ("_blocks", "_count", "_recent", "_spanning_aborts", "cleaner_offset", "highest_offset", "size_bytes")

    def __init__(self, segments: Iterable[RemoteSegment] = ()) -> None:
        self._blocks: list[_Block] = []
        if isinstance(segments, RemoteLog):  # a copy shares the blocks, instead of decompressing them
            self._blocks = segments._blocks.copy()
            aborts, segments = segments._spanning_aborts.copy(), segments._recent.copy()
        else:
            segments = sorted(segments, key=_BASE_OFFSET)
            aborts = [txn for s in segments if s.spanning_aborts for txn in decode_aborted_txns(s.spanning_aborts)]
        self._recent: list[RemoteSegment] = segments  # the segments after the last block
        self._spanning_aborts: list[AbortedTxn] = aborts
        self._count = len(self._recent) + sum(block.segment_count for block in self._blocks)
        self.size_bytes = sum(part.size for part in self._recent) + sum(block.size for block in self._blocks)
        self.highest_offset = max(self.end_offset - 1, NO_OFFSET)
        """The last offset of the newest segment. As in Kafka, it is kept when all segments are removed."""
        self.cleaner_offset = 0
        """The offset below which the segments have been compacted. Used in cluster mode, and stored by offloads."""

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[RemoteSegment]:
        """Iterate over the segments that are listed now. The iterator may be used in any thread."""
        return chain(chain.from_iterable(map(_decompress, self._blocks.copy())), self._recent.copy())

    @property
    def start_offset(self) -> int:
        """The base offset of the oldest segment, or -1 if there is none."""
        return (self._blocks or self._recent)[0].base_offset if self._count else NO_OFFSET

    @property
    def end_offset(self) -> int:
        """The exclusive end offset of the newest segment, or -1 if there is none."""
        return (self._recent or self._blocks)[-1].end_offset if self._count else NO_OFFSET

    def find(self, offset: int) -> RemoteSegment | None:
        """Return the segment whose offset range contains `offset`, or None if there is none."""
        segments = self._get_block(self._find_block(offset))
        index = bisect_right(segments, offset, key=_END_OFFSET)
        if index < len(segments) and segments[index].base_offset <= offset:
            return segments[index]
        return None

    def from_offset(self, offset: int, max_count: int) -> list[RemoteSegment]:
        """Return the first `max_count` segments that end above `offset`."""
        return list(islice(self._iter_from(offset), max_count))

    def overlapping(self, start_offset: int, end_offset: int) -> list[RemoteSegment]:
        """Return the segments that contain any offset in [start_offset, end_offset)."""
        return list(takewhile(lambda segment: segment.base_offset < end_offset, self._iter_from(start_offset)))

    def end_offset_before(self, offset: int) -> int:
        """Return the largest end offset of a segment that is at most `offset`, or -1 if there is none."""
        segments = self._get_block(number := self._find_block(offset))
        if index := bisect_right(segments, offset, key=_END_OFFSET):
            return segments[index - 1].end_offset
        return self._blocks[number - 1].end_offset if number else NO_OFFSET

    def largest_timestamp(self, offset: int) -> int:
        """Return the largest timestamp of the segments that end above `offset`, or -1 if there is none."""
        number = self._find_block(offset)
        parts: Iterable[RemoteSegment | _Block] = self._recent
        if number < len(self._blocks):
            parts = chain(self._get_block(number), self._blocks[number + 1 :], parts)
        return max((part.max_timestamp for part in parts if part.end_offset > offset), default=-1)

    def _find_block(self, offset: int) -> int:
        """Return the number of the first block that ends above `offset`. The recent segments count as the last one."""
        return bisect_right(self._blocks, offset, key=_END_OFFSET)

    def _get_block(self, number: int) -> Sequence[RemoteSegment]:
        return _decompress(self._blocks[number]) if number < len(self._blocks) else self._recent

    def _iter_from(self, offset: int) -> Iterator[RemoteSegment]:
        for number in range(self._find_block(offset), len(self._blocks) + 1):
            segments = self._get_block(number)
            for index in range(bisect_right(segments, offset, key=_END_OFFSET), len(segments)):
                yield segments[index]

    def covers(self, start_offset: int, end_offset: int) -> bool:
        """Return whether segments contain every offset in [start_offset, end_offset)."""
        while start_offset < end_offset:
            segment = self.find(start_offset)
            if segment is None:
                return False
            start_offset = segment.end_offset
        return True

    def find_gaps(self, start_offset: int, end_offset: int) -> Iterator[range]:
        """Yield the parts of [start_offset, end_offset) that no segment contains."""
        for segment in self:
            if gap := range(start_offset, min(segment.base_offset, end_offset)):
                yield gap
            start_offset = max(start_offset, segment.end_offset)
        if start_offset < end_offset:
            yield range(start_offset, end_offset)

    def leader_epochs(self) -> list[tuple[int, int]]:
        """Return (epoch, start offset) of each leader epoch in the segments, ascending."""
        epochs: list[tuple[int, int]] = []
        for segment in self:
            for entry in segment.leader_epochs:
                if not epochs or entry[0] > epochs[-1][0]:
                    epochs.append(entry)
        return epochs

    def find_spanning_aborts(self, start_offset: int, end_offset: int) -> Iterator[AbortedTxn]:
        """Yield the transactions in the segments' `spanning_aborts` that overlap [start_offset, end_offset)."""
        aborts = self._spanning_aborts
        for index in range(self._find_abort(start_offset), len(aborts)):
            if aborts[index].first_offset < end_offset:
                yield aborts[index]
            if aborts[index].last_stable_offset >= end_offset:
                return

    def _find_abort(self, offset: int) -> int:
        return bisect_left(self._spanning_aborts, offset, key=_MARKER_OFFSET)

    def replace(self, removed: Iterable[RemoteSegment], added: Iterable[RemoteSegment]) -> None:
        """Remove and add segments, once the catalog has stored the same change.

        Args:
            removed: Listed segments to remove.
            added: Segments that overlap none of the remaining ones.
        """
        removed, added = list(removed), list(added)
        if not (offsets := [segment.base_offset for segment in (*removed, *added)]):
            return
        first, stop = self._find_block(min(offsets)), self._find_block(max(offsets)) + 1
        if first == len(self._blocks):
            self._replace_in(self._recent, removed, added)
        else:
            # The previous block is included, or each merge of segments would leave a partly filled one behind.
            first, includes_recent = max(first - 1, 0), stop > len(self._blocks)
            segments = [segment for number in range(first, stop) for segment in self._get_block(number)]
            self._replace_in(segments, removed, added)
            self._blocks[first:stop] = () if includes_recent else _compress(segments)
            if includes_recent:
                self._recent = segments
        if self._count:
            self.highest_offset = self.end_offset - 1

    def _replace_in(
        self, segments: list[RemoteSegment], removed: Sequence[RemoteSegment], added: Sequence[RemoteSegment]
    ) -> None:
        for segment in removed:
            index = bisect_right(segments, segment.base_offset, key=_BASE_OFFSET) - 1
            assert index >= 0 and segments[index].segment_id == segment.segment_id, segment
            del segments[index]
            del self._spanning_aborts[self._find_abort(segment.base_offset) : self._find_abort(segment.end_offset)]
            self.size_bytes -= segment.size
        for segment in added:
            index = bisect_right(segments, segment.base_offset, key=_END_OFFSET)
            assert index == len(segments) or segments[index].base_offset >= segment.end_offset, segment
            segments.insert(index, segment)
            index = self._find_abort(segment.base_offset)
            self._spanning_aborts[index:index] = decode_aborted_txns(segment.spanning_aborts)
            self.size_bytes += segment.size
        self._count += len(added) - len(removed)

    def take_segments(self, source: RemoteLog) -> None:
        """Replace all segments with those of `source`, which must not be used afterwards. Reads no block."""
        self._blocks, self._recent, self._spanning_aborts = source._blocks, source._recent, source._spanning_aborts
        self._count, self.size_bytes = source._count, source.size_bytes
        if self._count:
            self.highest_offset = source.highest_offset

    def remove_before(self, offset: int) -> int:
        """Remove the segments that end at or below `offset`, and return their number. Reads at most one block."""
        previous_count, number = self._count, self._find_block(offset)
        self._count -= sum(block.segment_count for block in self._blocks[:number])
        self.size_bytes -= sum(block.size for block in self._blocks[:number])
        del self._spanning_aborts[: self._find_abort(self.end_offset_before(offset))]
        del self._blocks[:number]
        segments = self._get_block(0)
        self.replace(reversed(segments[: bisect_right(segments, offset, key=_END_OFFSET)]), ())
        return previous_count - self._count

    def compress(self) -> None:
        """Compress the recent segments that fill whole blocks, which takes about 3 µs per segment."""
        count = len(self._recent) - len(self._recent) % SEGMENTS_PER_BLOCK
        self._blocks += _compress(self._recent[:count])
        del self._recent[:count]
