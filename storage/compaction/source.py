"""Buffered reading of the source segments of a cleaning pass. The buffer grows to fit large batches."""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.compaction.task import SourceSegment
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.names import LOG_SUFFIX, segment_file_name


class SourceSegmentReader:
    """Reads and validates the batches of one non-active segment."""

    __slots__ = ("_buffer_bytes", "_end_offset", "_log", "_on_read")

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        source: SourceSegment,
        *,
        end_offset: int,
        buffer_bytes: int,
        on_read: Callable[[int], None],
    ) -> None:
        path = os.path.join(directory, segment_file_name(source.base_offset, LOG_SUFFIX))
        self._log = LogFile(fs, path, source.log_bytes)
        self._log.file = fs.open(path, writable=False)
        self._end_offset = end_offset  # base offset of the next segment
        self._buffer_bytes = buffer_bytes
        self._on_read = on_read

    def batches(self, position: int = 0) -> Iterator[BatchView]:
        """Yield every batch from `position` to the end of the segment. Blocks on disk I/O.

        CRCs are verified, because rewriting would otherwise give corrupt records a valid CRC. Offsets are verified
        separately, since the CRC does not cover them.

        Raises:
            CorruptBatch: A batch is truncated, fails its CRC check or has an out-of-range offset.
        """
        log, last_offset, reported_position = self._log, -1, position
        for batch in log.batches(position, window_bytes=self._buffer_bytes):
            if not batch.has_valid_crc():
                raise CorruptBatch(f"wrong checksum in the batch at position {position} of {log.path}")
            if not last_offset < batch.last_offset < self._end_offset:
                raise CorruptBatch(
                    f"the batch at position {position} of {log.path} has the out-of-range last offset "
                    f"{batch.last_offset}"
                )
            yield batch
            position, last_offset = position + batch.size, batch.last_offset
            if position - reported_position >= self._buffer_bytes or position == log.size:
                self._on_read(position - reported_position)
                reported_position = position
        if position < log.size:
            raise CorruptBatch(f"the batch at position {position} of {log.path} ends beyond the segment")

    def close(self) -> None:
        """Close the segment file."""
        self._log.close()
