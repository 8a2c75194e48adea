"""Splits a file into batches as kafka-dump-log.sh does: by their length fields, even if a CRC is wrong.

Unlike `iter_segment`, this shows the stored bytes without interpreting damage, and stops at the first invalid header.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from odradek.broker.tools.files import FileBatch, open_segment, read_batch
from odradek.protocol.records.batch import CRC_DATA_START, HEADER_SIZE, LOG_OVERHEAD, MIN_LEGACY_LENGTH
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.log_file import BATCH_WINDOW_BYTES, MIN_LEGACY_SIZE, LogFile, has_valid_crc


class BatchFileReader:
    """Single-use iterator over a file's batches. Afterwards, its attributes describe where it stopped.

    Args:
        path: Log segment or metadata snapshot.
        start: Byte position of the first batch.
        end: Exclusive byte limit. None means the end of the file.

    Attributes:
        end_position: The end of the last complete batch.
        corruption_reason: What stopped the iteration early, or an empty string.
        has_incomplete_batch: Whether it stopped because the last batch is incomplete, as after an interrupted write.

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
        buffer_bytes: int = BATCH_WINDOW_BYTES,
    ) -> None:
        self._log = open_segment(fs, path)
        self._buffer_bytes = buffer_bytes
        self.file_size = self._log.size
        self._log.size = self.file_size if end is None else min(end, self.file_size)
        self.end_position = start
        self.corruption_reason = ""
        self.has_incomplete_batch = False

    def __iter__(self) -> Iterator[FileBatch]:
        """Yield the batches and close the file. Read failures raise OSError."""
        with closing(self._log) as log:
            window_bytes = self._buffer_bytes
            try:
                for view in log.batches(self.end_position, window_bytes=window_bytes, max_buffered_bytes=window_bytes):
                    batch = read_batch(log, view)
                    yield batch._replace(is_crc_valid=_has_valid_crc(log, batch))
                    self.end_position += view.size
                if (remaining_bytes := log.size - self.end_position) > 0:
                    size = log.header_at(self.end_position).size_bytes
                    self.corruption_reason = f"batch of {size} bytes is truncated after {remaining_bytes} bytes"
                    self.has_incomplete_batch = True
            except CorruptBatch as error:
                self.corruption_reason = str(error)
                self.has_incomplete_batch = _is_truncated_header(log.read(self.end_position, HEADER_SIZE))


def _has_valid_crc(log: LogFile, batch: FileBatch) -> bool:
    if batch.data is not None:
        return has_valid_crc(batch.header, batch.data)
    crc, end = 0, batch.position + batch.header.size_bytes
    for position in range(batch.position + CRC_DATA_START, end, BATCH_WINDOW_BYTES):
        crc = crc32c(log.read(position, min(BATCH_WINDOW_BYTES, end - position)), crc)
    return crc == batch.header.crc


def _is_truncated_header(data: bytes) -> bool:
    """Return whether unparsable bytes could be the prefix of a valid batch header."""
    length = int.from_bytes(data[8:LOG_OVERHEAD], "big", signed=True)
    return len(data) < MIN_LEGACY_SIZE or (
        len(data) < HEADER_SIZE and length >= MIN_LEGACY_LENGTH and LOG_OVERHEAD + length > len(data)
    )
