"""Buffered reading of the source segments of a cleaning pass. The buffer grows to fit large batches."""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator

from odradek.protocol.records.batch import HEADER_SIZE, LOG_OVERHEAD, BatchHeader
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.compaction.task import SourceSegment
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.log_file import has_valid_crc, parse_header_any_magic
from odradek.storage.segment.names import LOG_SUFFIX, segment_file_name

BatchSlice = tuple[bytes, int, int, BatchHeader]
"""(buffer, start, end, header), where the batch is buffer[start:end]. Adjacent batches share the buffer object."""


class SourceSegmentReader:
    """Reads and validates the batches of one non-active segment."""

    __slots__ = ("_end_offset", "_file", "_initial_buffer_bytes", "_on_read", "_size", "path")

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
        self.path = os.path.join(directory, segment_file_name(source.base_offset, LOG_SUFFIX))
        self._size = source.log_bytes
        self._end_offset = end_offset  # base offset of the next segment
        self._initial_buffer_bytes = max(buffer_bytes, HEADER_SIZE)
        self._on_read = on_read
        self._file = fs.open(self.path, writable=False)

    def batches(self, position: int = 0) -> Iterator[BatchSlice]:
        """Yield every batch from `position` to the end of the segment. Blocks on disk I/O.

        CRCs are verified, because rewriting would otherwise give corrupt records a valid CRC. Offsets are verified
        separately, since the CRC does not cover them.

        Raises:
            CorruptBatch: A batch is truncated, fails its CRC check or has an out-of-range offset.
        """
        buffer_size = self._initial_buffer_bytes
        last_offset, end_offset = -1, self._end_offset
        while position < self._size:
            read_size = min(buffer_size, self._size - position)
            buffer = self._file.read_at(read_size, position)
            if len(buffer) != read_size:
                raise CorruptBatch(f"{self.path} ends at position {position + len(buffer)} instead of {self._size}")
            view = memoryview(buffer)
            start = 0
            while start < read_size:
                if read_size - start < HEADER_SIZE and position + read_size < self._size:
                    break
                header = parse_header_any_magic(buffer, start)
                end = start + header.batch_length + LOG_OVERHEAD
                if end > read_size:
                    buffer_size = max(buffer_size, end - start)
                    break
                if not has_valid_crc(header, view[start:end]):
                    raise CorruptBatch(f"wrong checksum in the batch at position {position + start} of {self.path}")
                if not last_offset < header.base_offset + header.last_offset_delta < end_offset:
                    raise CorruptBatch(
                        f"the batch at position {position + start} of {self.path} has the out-of-range last offset "
                        f"{header.last_offset}"
                    )
                last_offset = header.base_offset + header.last_offset_delta
                yield buffer, start, end, header
                start = end
            if start == 0 and (buffer_size <= read_size or position + buffer_size > self._size):
                raise CorruptBatch(f"the batch at position {position} of {self.path} ends beyond the segment")
            if start:
                position += start
                self._on_read(start)

    def close(self) -> None:
        """Close the segment file."""
        self._file.close()
