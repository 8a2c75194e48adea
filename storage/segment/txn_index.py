"""The `.txnindex`: aborted transactions of one segment in the order of their markers.

Entry: version i16 = 0, producer id i64, first offset i64, last offset i64 (of the abort marker), last stable offset i64
(at the time of the abort). The file is created with its first entry, so a missing file means no aborted transactions.
Source: Kafka's TransactionIndex.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import suppress
from struct import Struct
from typing import NamedTuple

from odradek.storage.env.fs import File, FileSystem
from odradek.storage.env.sectors import salvage
from odradek.storage.errors import CorruptIndex, DiskFull
from odradek.storage.segment.names import CLEANED_SUFFIX, TXN_INDEX_SUFFIX, resolve_index_path
from odradek.storage.segment.open_files import OpenSegmentHandle

ENTRY = Struct(">hqqqq")
VERSION = 0
LOOKUP_READ_BYTES = 1024 * ENTRY.size
"""The size of the reads of a lookup."""


class AbortedTxn(NamedTuple):
    """One aborted transaction; last_offset is inclusive."""

    producer_id: int
    first_offset: int
    last_offset: int
    last_stable_offset: int


def encode_aborted_txns(transactions: Iterable[AbortedTxn]) -> bytes:
    """Encode aborted transactions as the content of a `.txnindex` file.

    Args:
        transactions: The transactions in the order of their abort markers.

    Returns:
        The concatenated entries, 34 bytes each.
    """
    return b"".join(ENTRY.pack(VERSION, *txn) for txn in transactions)


def decode_aborted_txns(data: bytes) -> list[AbortedTxn]:
    """Decode the complete entries in `data`, the content of a possibly damaged file, without validating them."""
    return [AbortedTxn(*fields[1:]) for fields in ENTRY.iter_unpack(data[: len(data) - len(data) % ENTRY.size])]


class TransactionIndex:
    """The aborted transactions of a segment. The file is not cached.

    Args:
        path: Path of the `.txnindex` file, which need not exist, or of the segment's `.log`.
    """

    __slots__ = ("_file", "_fs", "_path", "_unwritten", "base_offset", "open_segment_handle", "size")

    def __init__(self, fs: FileSystem, path: str, base_offset: int) -> None:
        self._fs = fs
        self._path = path
        self.base_offset = base_offset
        self.size = 0  # bytes in use
        self._unwritten = b""  # the last entries, while the disk is full
        self._file: File | None = None
        self.open_segment_handle: OpenSegmentHandle | None = None  # set by LogSegment.track_open_files

    @property
    def path(self) -> str:
        """The path of the file."""
        return resolve_index_path(self._path, TXN_INDEX_SUFFIX)

    def load(self, size_bytes: int) -> None:
        """Initialize from the size of an existing file.

        Args:
            size_bytes: Size of the file; 0 if it does not exist.
        """
        self.size = size_bytes

    def sanity_check(self) -> None:
        """Read and validate all entries.

        Raises:
            CorruptIndex: An entry is incomplete, or has an unknown version or invalid offsets.
        """
        if self.size % ENTRY.size:
            raise CorruptIndex(self.path, f"length {self.size} is not a multiple of {ENTRY.size}")
        for txn in self.entries():
            if txn.last_offset < self.base_offset or txn.last_offset <= txn.first_offset:
                raise CorruptIndex(self.path, f"{txn} does not belong to a segment at {self.base_offset}")

    def prepare_append(self) -> None:
        """Create and open the file, so that the next `append` needs no new descriptor. May raise OSError."""
        self._open(create=True)

    def append(self, txn: AbortedTxn) -> None:
        """Add an entry, creating the file with the first one.

        Args:
            txn: The transaction whose abort marker was just appended to the segment.
        """
        self._unwritten += ENTRY.pack(VERSION, *txn)
        self.size += ENTRY.size
        with suppress(DiskFull):  # the marker is already in the log, so readers must see its entry
            self.write_pending()

    def write_pending(self) -> None:
        """Write the entries that found the disk full. Required before a flush or roll. May raise OSError."""
        if self._unwritten:
            self._open(create=True).write_at(self._unwritten, self.size - len(self._unwritten))
            self._unwritten = b""

    def entries(self) -> list[AbortedTxn]:
        """Read and return all entries.

        Raises:
            CorruptIndex: An entry has an unknown version.
        """
        transactions = []
        for version, *fields in self._read_entries(0, self.size):
            if version != VERSION:
                raise CorruptIndex(self.path, f"unknown entry version {version}")
            transactions.append(AbortedTxn(*fields))
        return transactions

    def read_intact(self) -> bytes:
        """Return the bytes of the file for a copy, or raise BadSector."""
        return self._read(0, self.size)

    def read_bytes(self) -> bytes:
        """Return the bytes of the file, with invalid ones in place of bad sectors."""
        return salvage(lambda size, start: self._read(start, start + size), self.size, 0, set())

    def _read(self, start: int, end: int) -> bytes:
        """Return a range of the index, including the entries that have not been written yet."""
        written = self.size - len(self._unwritten)
        data = self._open(create=False).read_at(min(end, written) - start, start) if start < written else b""
        return data + self._unwritten[max(start - written, 0) : max(end - written, 0)]

    def _read_entries(self, start: int, size: int) -> Iterator[tuple[int, int, int, int, int]]:
        data = self._read(start, start + size)
        return ENTRY.iter_unpack(data[: len(data) - len(data) % ENTRY.size])

    def collect_aborted(self, start_offset: int, upper_bound: int) -> tuple[list[AbortedTxn], bool]:
        """Find the aborted transactions that overlap an offset range.

        Args:
            upper_bound: End of the range, exclusive.

        Returns:
            The matching entries, and True if later segments cannot contain any more.
        """
        if not self.size:
            return [], False
        aborted = []
        chunks = range(0, self.size, LOOKUP_READ_BYTES)

        def is_reached(chunk: int) -> bool:
            """Return whether the last marker before a chunk is at or after the start offset."""
            return all(fields[3] >= start_offset for fields in self._read_entries(chunk - ENTRY.size, ENTRY.size))

        for chunk in chunks[bisect_left(chunks[1:], True, key=is_reached) :]:
            for version, producer_id, first_offset, last_offset, stable_offset in self._read_entries(
                chunk, LOOKUP_READ_BYTES
            ):
                if version != VERSION:
                    raise CorruptIndex(self.path, f"unknown entry version {version}")
                if first_offset < upper_bound and last_offset >= start_offset:
                    aborted.append(AbortedTxn(producer_id, first_offset, last_offset, stable_offset))
                if stable_offset >= upper_bound:
                    return aborted, True
        return aborted, False

    def truncate_to(self, offset: int) -> None:
        """Drop the entries whose marker is at or above `offset`.

        Args:
            offset: The offset that the log is truncated to.
        """
        self.write_pending()
        retained_bytes = 0
        for txn in self.entries():
            if txn.last_offset >= offset:
                break
            retained_bytes += ENTRY.size
        if retained_bytes < self.size:
            self._open(create=False).truncate(retained_bytes)
            self.size = retained_bytes

    def replace(self, transactions: Iterable[AbortedTxn]) -> bool:
        """Atomically replace all entries by writing a new file and renaming it.

        A crash during an in-place rewrite could leave an incomplete index that looks valid.

        Args:
            transactions: The new entries in the order of their abort markers.

        Returns:
            False if the file already had these entries. After True, the caller must fsync the directory.
        """
        data = encode_aborted_txns(transactions)
        if self.read_bytes() == data:
            return False
        self._fs.write_file(self.path + CLEANED_SUFFIX, data)
        self.replace_with_file(self.path + CLEANED_SUFFIX, len(data))
        return True

    def replace_with_file(self, path: str, size_bytes: int) -> None:
        """Rename the fsynced file at `path`, of `size_bytes`, over the index. The caller must fsync the directory."""
        self.close()
        self._fs.rename(path, self.path)
        self.size = size_bytes

    def prepare_flush(self) -> File | None:
        """Return the open file to fsync, or None if there is none."""
        self.write_pending()
        return self._open(create=False) if self.size else self._file

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def set_path(self, path: str) -> None:
        """Update the path after the file or its directory was renamed."""
        self._path = path

    def _open(self, *, create: bool) -> File:
        if self._file is None:
            self._file = self._fs.open(self.path, create=create)
            if self.open_segment_handle is not None:
                self.open_segment_handle.on_opened()
        return self._file
