"""Single-pass checks of a segment's offset and time indexes against its batches.

Each `.index` entry must point to the start of a batch and hold a batch's last offset. Each `.timeindex` entry must hold
the largest timestamp in the segment up to its offset. Trailing zeros are allowed only in the active segment's indexes
after an unclean shutdown, where they are preallocated space.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from odradek.broker.tools.verify.findings import FindingCollector
from odradek.protocol.records.batch import NO_TIMESTAMP, BatchHeader
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY

_ZEROS = bytes(1 << 16)


class IndexToCheck(NamedTuple):
    """An index file to check, and the collector that receives the findings."""

    path: str
    base_offset: int
    data: bytes
    findings: FindingCollector
    may_be_preallocated: bool
    """True for the active segment after an unclean shutdown, and for the active segment of the metadata log."""
    hole_bytes: int = 0
    """The number of zeros that follow `data` in the file."""

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return len(self.data) + self.hole_bytes


def read_entries(index: IndexToCheck, entry_struct: Struct, finding_kind_prefix: str) -> list[tuple[int, ...]]:
    """Return the index entries, reporting an invalid file size or unexpected trailing zeros."""
    data, size = index.data, index.size
    trailing_bytes = size % entry_struct.size
    if trailing_bytes:
        description = f"size {size} is not a multiple of {entry_struct.size}"
        index.findings.add_error(f"{finding_kind_prefix}-size", index.path, description, size - trailing_bytes)
    aligned_size = size - trailing_bytes
    used_size = min(len(data), aligned_size)
    while data.endswith(_ZEROS, 0, used_size):  # a copy may have no holes, and `rstrip` is slow
        used_size -= len(_ZEROS)
    used_size = len(data[:used_size].rstrip(b"\0"))
    used_size += -used_size % entry_struct.size
    if aligned_size > used_size and not index.may_be_preallocated:
        description = f"{aligned_size - used_size} unexpected trailing zero bytes"
        index.findings.add_error(f"{finding_kind_prefix}-size", index.path, description, used_size)
    return list(entry_struct.iter_unpack(data[:used_size].ljust(used_size, b"\0")))


class OffsetIndexChecker:
    """Checks a `.index` file. `last_offset` is the offset in its last entry, or -1."""

    def __init__(self, index: IndexToCheck) -> None:
        self._index = index
        entries = read_entries(index, OFFSET_ENTRY, "index")
        self._entries = [(index.base_offset + relative_offset, position) for relative_offset, position in entries]
        self.last_offset = self._entries[-1][0] if entries else -1
        self._next_entry_index = 0
        # The scan has reached this entry's position but not yet its offset. The two can be in different batches: for an
        # append of several batches, older Kafka versions wrote one entry with the position of the first batch and the
        # last offset of the last batch.
        self._pending_entry: tuple[int, int] | None = None
        self._is_ordered = self._check_order()

    def _check_order(self) -> bool:
        for entry_index in range(1, len(self._entries)):
            offset, position = self._entries[entry_index]
            previous_offset, previous_position = self._entries[entry_index - 1]
            if offset <= previous_offset or position <= previous_position:
                self._report(
                    "index-order",
                    entry_index,
                    f"offset {offset} at position {position} follows offset {previous_offset} at position "
                    f"{previous_position}",
                )
                return False
        return True

    def check_batch(self, position: int, header: BatchHeader) -> None:
        """Check the index against the segment's next batch."""
        if not self._is_ordered:
            return
        entries = self._entries
        while self._next_entry_index < len(entries) and entries[self._next_entry_index][1] < position:
            offset, indexed_position = entries[self._next_entry_index]
            self._report(
                "index-position",
                self._next_entry_index,
                f"position {indexed_position} of offset {offset} is not a batch boundary",
            )
            self._next_entry_index += 1
        if self._next_entry_index < len(entries) and entries[self._next_entry_index][1] == position:
            self._fail_unmatched_pending_entry()
            self._pending_entry = entries[self._next_entry_index]
            self._next_entry_index += 1
        if self._pending_entry is not None and header.last_offset >= self._pending_entry[0]:
            if header.last_offset != self._pending_entry[0]:
                self._report_pending_entry(f"the batch there ends at offset {header.last_offset}")
            self._pending_entry = None

    def finish(self, end_position: int) -> None:
        """Report entries that matched no batch. `end_position` is where the segment's last batch ends."""
        if self._is_ordered:
            self._fail_unmatched_pending_entry()
            for entry_index in range(self._next_entry_index, len(self._entries)):
                offset, position = self._entries[entry_index]
                self._report(
                    "index-position",
                    entry_index,
                    f"position {position} of offset {offset} matches no batch; the last one ends at position "
                    f"{end_position}",
                )

    def _fail_unmatched_pending_entry(self) -> None:
        if self._pending_entry is not None:
            self._report_pending_entry("no batch ends at that offset")
            self._pending_entry = None

    def _report_pending_entry(self, detail: str) -> None:
        assert self._pending_entry is not None
        offset, position = self._pending_entry
        self._report("index-offset", self._next_entry_index - 1, f"offset {offset} at position {position}: {detail}")

    def _report(self, kind: str, entry_index: int, description: str) -> None:
        index = self._index
        index.findings.add_error(kind, index.path, description, entry_index * OFFSET_ENTRY.size)


class TimeIndexChecker:
    """Checks a `.timeindex` file. `last_offset` is the offset in its last entry, or -1."""

    def __init__(self, index: IndexToCheck) -> None:
        self._index = index
        # One entry of zeros is valid for timestamp 0.
        is_entry_zero = index.size == TIME_ENTRY.size and not any(index.data) and not index.may_be_preallocated
        entries = [(0, 0)] if is_entry_zero else read_entries(index, TIME_ENTRY, "timeindex")
        self._entries = [(timestamp, index.base_offset + relative_offset) for timestamp, relative_offset in entries]
        self.last_offset = self._entries[-1][1] if entries else -1
        self._next_entry_index = 0
        self._max_timestamp = NO_TIMESTAMP
        self._is_ordered = self._check_order()

    def _check_order(self) -> bool:
        for entry_index in range(1, len(self._entries)):
            timestamp, offset = self._entries[entry_index]
            previous_timestamp, previous_offset = self._entries[entry_index - 1]
            if timestamp <= previous_timestamp or offset < previous_offset:
                self._report(
                    "timeindex-order",
                    entry_index,
                    f"timestamp {timestamp} at offset {offset} follows {previous_timestamp} at offset "
                    f"{previous_offset}",
                )
                return False
        return True

    def check_batch(self, header: BatchHeader) -> None:
        """Check the index against the segment's next batch."""
        entries, max_timestamp = self._entries, max(self._max_timestamp, header.max_timestamp)
        while (
            self._is_ordered
            and self._next_entry_index < len(entries)
            and entries[self._next_entry_index][1] <= header.last_offset
        ):
            timestamp, offset = entries[self._next_entry_index]
            if header.max_timestamp != timestamp or max_timestamp > timestamp:
                description = (
                    f"timestamp {timestamp} at offset {offset}: the largest timestamp up to that offset is "
                    f"{max_timestamp}"
                )
                self._report("timeindex-entry", self._next_entry_index, description)
            self._next_entry_index += 1
        self._max_timestamp = max_timestamp

    def finish(self) -> None:
        """Report entries beyond the last batch, and check that the segment's largest timestamp is indexed."""
        if not self._is_ordered:
            return
        for entry_index in range(self._next_entry_index, len(self._entries)):
            timestamp, offset = self._entries[entry_index]
            self._report(
                "timeindex-entry",
                entry_index,
                f"timestamp {timestamp} at offset {offset}: no batch contains that offset",
            )
        last_timestamp = self._entries[-1][0] if self._entries else NO_TIMESTAMP
        if last_timestamp < self._max_timestamp and not self._index.may_be_preallocated:
            description = (
                f"last indexed timestamp is {last_timestamp}, but the segment's largest is {self._max_timestamp}"
            )
            self._report("timeindex-incomplete", len(self._entries), description)

    def _report(self, kind: str, entry_index: int, description: str) -> None:
        index = self._index
        index.findings.add_error(kind, index.path, description, entry_index * TIME_ENTRY.size)
