"""Memory-bounded reading of untrusted log segments, snapshots and other files.

Each batch's length field locates the next batch, so reading continues past a CRC mismatch. A file is read in 1 MiB
chunks into a reused buffer. A batch that does not fit gets its own buffer of up to `MAX_BUFFERED_BYTES`. For an even
larger batch, the CRC is computed incrementally and the data is not returned, so a corrupt length field cannot exhaust
memory.
"""

from __future__ import annotations

import errno
import os
import os.path
import re
from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

from odradek.protocol.records.batch import (
    CRC_DATA_START,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_LEGACY_LENGTH,
    BatchHeader,
)
from odradek.protocol.records.control import ControlRecordType
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.protocol.stored.raft import (
    KRaftVersionRecord,
    LeaderChangeMessage,
    SnapshotFooterRecord,
    SnapshotHeaderRecord,
    VotersRecord,
)
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.log_file import MIN_LEGACY_SIZE, has_valid_crc, parse_header_any_magic

METADATA_SNAPSHOT_NAME_PATTERN = re.compile(r"(\d{20})-(\d{10})\.checkpoint")
TXN_MARKER_TYPES = (ControlRecordType.ABORT, ControlRecordType.COMMIT)
KRAFT_CONTROL_TYPES: dict[int, tuple[str, str, type]] = {
    ControlRecordType.LEADER_CHANGE: ("LeaderChange: ", "leaderChange", LeaderChangeMessage),
    ControlRecordType.SNAPSHOT_HEADER: ("SnapshotHeader ", "snapshotHeader", SnapshotHeaderRecord),
    ControlRecordType.SNAPSHOT_FOOTER: ("SnapshotFooter ", "snapshotFooter", SnapshotFooterRecord),
    ControlRecordType.KRAFT_VERSION: ("KRaftVersion ", "kRaftVersion", KRaftVersionRecord),
    ControlRecordType.KRAFT_VOTERS: ("KRaftVoters ", "kRaftVoters", VotersRecord),
}
"""Maps a control type to (text label, JSON key, message class)."""

MAX_READ_FILE_BYTES = (1 << 31) - 1
"""Limit for files that are read whole. No valid index, snapshot or checkpoint is larger."""

_INT32 = Struct(">i")
_LENGTH_FIELD_POSITION = 8

READ_BUFFER_BYTES = 1 << 20
LOOKUP_BUFFER_BYTES = 1 << 13
"""Read buffer size for callers that read only a few batches."""
MAX_BUFFERED_BYTES = 128 << 20
"""Memory limit for one batch, both as stored and after decompression."""


class SizeLimitedFileSystem(PosixFileSystem):
    """A file system that limits whole-file reads, because tools may be given arbitrary files."""

    __slots__ = ()

    def read_file(self, path: str) -> bytes:
        """Return a file's contents.

        Raises:
            OSError: The file is unreadable, not a regular file, or larger than MAX_READ_FILE_BYTES.
        """
        if os.stat(path).st_size > MAX_READ_FILE_BYTES:
            raise OSError(errno.EFBIG, "File too large", path)
        return super().read_file(path)


class FileBatch(NamedTuple):
    """A record batch and its position in a file."""

    position: int
    header: BatchHeader
    data: memoryview | None
    """The batch bytes, valid until the next batch is read. None if the batch is too large to buffer."""
    is_crc_valid: bool


class BatchFileReader:
    """Single-use iterator over a file's batches. Afterwards, its attributes describe where it stopped.

    Args:
        fs: File system.
        path: Log segment or metadata snapshot.
        start: Byte position of the first batch.
        end: Exclusive byte limit. None means the end of the file.
        buffer_bytes: Read buffer size.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(
        self,
        fs: FileSystem,
        path: str,
        *,
        start: int = 0,
        end: int | None = None,
        buffer_bytes: int = READ_BUFFER_BYTES,
    ) -> None:

        self._file: File = fs.open(path, writable=False)
        self._buffer_bytes = buffer_bytes
        self.path = path
        self.file_size = self._file.size()
        self._limit = self.file_size if end is None else min(end, self.file_size)
        # End position of the last complete batch.
        self.end_position = start
        # The corruption that stopped the iteration early, or an empty string if there was none.
        self.corruption_reason = ""
        # Whether the iteration stopped because the last batch is incomplete, as after an interrupted write.
        self.has_incomplete_batch = False

    def __iter__(self) -> Iterator[FileBatch]:
        """Yield the batches and close the file. Read failures raise OSError."""
        buffer = memoryview(bytearray(min(self._buffer_bytes, max(self._limit - self.end_position, 0))))
        try:
            while self.end_position < self._limit and not self.corruption_reason:
                chunk = buffer[: self._limit - self.end_position]
                chunk = chunk[: self._file.read_into(chunk, self.end_position)]
                if not chunk:  # the file was truncated concurrently
                    return
                yield from self._scan_chunk(chunk)
        finally:
            self._file.close()

    def _scan_chunk(self, chunk: memoryview) -> Iterator[FileBatch]:
        """Yield the batches in one chunk of the file.

        A batch that extends past the end of the chunk is left for the next chunk. If such a batch begins at the start
        of the chunk, it is larger than the buffer and is read separately.
        """
        chunk_start, position, chunk_size = self.end_position, 0, len(chunk)
        is_last_chunk = chunk_start + chunk_size >= self._limit
        while position < chunk_size:
            if chunk_size - position < HEADER_SIZE and not is_last_chunk and position:
                return
            try:
                header = parse_header_any_magic(chunk, position)
            except CorruptBatch as error:
                self.corruption_reason = str(error)
                self.has_incomplete_batch = _is_truncated_header(chunk[position:])
                return
            length = header.batch_length + LOG_OVERHEAD
            batch_end = position + length
            if chunk_start + batch_end > self._limit:
                self.corruption_reason = (
                    f"batch of {length} bytes is truncated after {self._limit - chunk_start - position} bytes"
                )
                self.has_incomplete_batch = True
                return
            if batch_end > chunk_size:
                if position:
                    return
                yield self._read_large_batch(header, chunk)
                self.end_position = chunk_start + length
                return
            batch = chunk[position:batch_end]
            yield FileBatch(chunk_start + position, header, batch, has_valid_crc(header, batch))
            position = batch_end
            self.end_position = chunk_start + position

    def _read_large_batch(self, header: BatchHeader, chunk: memoryview) -> FileBatch:
        length = header.batch_length + LOG_OVERHEAD
        if length <= MAX_BUFFERED_BYTES or header.magic != MAGIC_V2:
            data = memoryview(self._file.read_at(min(length, MAX_BUFFERED_BYTES), self.end_position))
            is_complete = len(data) == length
            return FileBatch(
                self.end_position, header, data if is_complete else None, is_complete and has_valid_crc(header, data)
            )
        crc, bytes_read = crc32c(chunk[CRC_DATA_START:]), len(chunk)
        buffer = memoryview(bytearray(READ_BUFFER_BYTES))
        while bytes_read < length:
            count = self._file.read_into(buffer[: length - bytes_read], self.end_position + bytes_read)
            if not count:
                break
            crc, bytes_read = crc32c(buffer[:count], crc), bytes_read + count
        return FileBatch(self.end_position, header, None, crc == header.crc)

    def has_only_trailing_zeros(self, fs: FileSystem) -> bool:
        """Return whether only zeros, as left by preallocation, follow the last complete batch."""
        file = fs.open(self.path, writable=False)
        try:
            position, zeros = self.end_position, bytes(READ_BUFFER_BYTES)
            while chunk := file.read_at(READ_BUFFER_BYTES, position):
                if chunk != zeros[: len(chunk)]:
                    return False
                position += len(chunk)
            return True
        finally:
            file.close()


def _is_truncated_header(trailing_bytes: memoryview) -> bool:
    """Return whether unparsable bytes could be the prefix of a valid batch header."""
    if len(trailing_bytes) < MIN_LEGACY_SIZE:
        return True
    (length,) = _INT32.unpack_from(trailing_bytes, _LENGTH_FIELD_POSITION)
    return (
        len(trailing_bytes) < HEADER_SIZE
        and length >= MIN_LEGACY_LENGTH
        and LOG_OVERHEAD + length > len(trailing_bytes)
    )
