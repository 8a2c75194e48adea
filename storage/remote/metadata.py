"""Metadata of remote segments, and the sorted segments of one partition.

Source: Kafka's RemoteLogSegmentMetadata and RemoteLogMetadataCache. Unlike in Kafka, end offsets are exclusive.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns
from odradek.storage.types import NO_OFFSET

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


class RemoteLog:
    """The readable remote segments of one partition, in offset order. Not thread-safe.

    The catalog owns and updates it. A segment is listed only once its objects and its catalog entry are durable, and is
    removed before its objects are deleted. Segments do not overlap.
    """

    __slots__ = ("_segments", "_spanning_aborts", "cleaner_offset", "highest_offset", "size_bytes")

    def __init__(self, segments: Iterable[RemoteSegment] = ()) -> None:
        self._segments = sorted(segments, key=_BASE_OFFSET)
        self.size_bytes = sum(segment.size for segment in self._segments)
        self.highest_offset = max(self.end_offset - 1, NO_OFFSET)
        """The last offset of the newest segment. As in Kafka, it is kept when all segments are removed."""
        self.cleaner_offset = 0
        """The offset below which the segments have been compacted. Used in cluster mode, and stored by offloads."""
        self._spanning_aborts = [
            txn
            for segment in self._segments
            if segment.spanning_aborts
            for txn in decode_aborted_txns(segment.spanning_aborts)
        ]

    def __len__(self) -> int:
        return len(self._segments)

    def __iter__(self) -> Iterator[RemoteSegment]:
        return iter(self._segments)

    @property
    def start_offset(self) -> int:
        """The base offset of the oldest segment, or -1 if there is none."""
        return self._segments[0].base_offset if self._segments else NO_OFFSET

    @property
    def end_offset(self) -> int:
        """The exclusive end offset of the newest segment, or -1 if there is none."""
        return self._segments[-1].end_offset if self._segments else NO_OFFSET

    def find(self, offset: int) -> RemoteSegment | None:
        """Return the segment whose offset range contains `offset`, or None if there is none."""
        index = bisect_right(self._segments, offset, key=_END_OFFSET)
        if index < len(self._segments) and self._segments[index].base_offset <= offset:
            return self._segments[index]
        return None

    def from_offset(self, offset: int, max_count: int) -> list[RemoteSegment]:
        """Return the first `max_count` segments that end above `offset`."""
        index = bisect_right(self._segments, offset, key=_END_OFFSET)
        return self._segments[index : index + max_count]

    def overlapping(self, start_offset: int, end_offset: int) -> list[RemoteSegment]:
        """Return the segments that contain any offset in [start_offset, end_offset)."""
        first = bisect_right(self._segments, start_offset, key=_END_OFFSET)
        return self._segments[first : bisect_left(self._segments, end_offset, key=_BASE_OFFSET)]

    def end_offset_before(self, offset: int) -> int:
        """Return the largest end offset of a segment that is at most `offset`, or -1 if there is none."""
        index = bisect_right(self._segments, offset, key=_END_OFFSET)
        return self._segments[index - 1].end_offset if index else NO_OFFSET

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
        for segment in self._segments:
            if gap := range(start_offset, min(segment.base_offset, end_offset)):
                yield gap
            start_offset = max(start_offset, segment.end_offset)
        if start_offset < end_offset:
            yield range(start_offset, end_offset)

    def leader_epochs(self) -> list[tuple[int, int]]:
        """Return (epoch, start offset) of each leader epoch in the segments, ascending."""
        epochs: list[tuple[int, int]] = []
        for segment in self._segments:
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
        segments = self._segments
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
        if segments:
            self.highest_offset = self.end_offset - 1
