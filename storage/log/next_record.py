"""Skips transaction markers and aborted records. Planned, run and validated like the lookups of `timestamp_search`."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from itertools import islice

from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.control import parse_marker
from odradek.protocol.records.errors import RecordsError
from odradek.storage.errors import CorruptRecord, StorageFailure
from odradek.storage.log.state import LogState
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import LOG_SUFFIX
from odradek.storage.segment.snapshots import LogSnapshot, lookup_position

MAX_SEGMENTS = 10
MAX_BATCHES = 2_000
_MAX_MARKER_BYTES = 1024


class NextRecordLookup:
    """Finds the first offset that is not known to hold a marker or an aborted record.

    Args:
        offset: An offset of the local log, at which the search starts.
    """

    def __init__(self, state: LogState, offset: int) -> None:
        """Plan the lookup. May block on an index page of the active segment."""
        segments = list(islice(state.segments.from_offset(offset), MAX_SEGMENTS))
        self._fs, self._offset = state.fs, offset
        self._position = segments[0].offset_index.lookup(offset) if segments[0].is_active else None
        self._log_snapshot = LogSnapshot(state, segments)

    def is_valid(self, state: LogState) -> bool:
        """Return whether the captured segments are unchanged. Call on the event loop thread."""
        return self._log_snapshot.is_valid(state)

    def run(self) -> int:
        """Return the offset, which may be the log end offset. Blocks on disk I/O; may run in any thread.

        Raises:
            StorageFailure: A read failed, or a segment has been deleted.
            CorruptRecord: A batch is corrupt.
        """
        next_offset, path = self._offset, self._log_snapshot.path
        first_offsets: dict[int, int] = {}  # of the transactions that are not known to be aborted, by producer id
        try:
            with closing(self._iterate_headers()) as headers:
                for file, position, header in islice(headers, MAX_BATCHES):
                    if header.is_control and header.producer_id in first_offsets:
                        marker = parse_marker(file.read(position, min(header.size_bytes, _MAX_MARKER_BYTES)))
                        if marker is None or not marker.is_abort:
                            break
                        del first_offsets[header.producer_id]
                    elif header.record_count and not header.is_control:
                        if not header.is_transactional:
                            break
                        first_offsets.setdefault(header.producer_id, max(header.base_offset, self._offset))
                    next_offset = header.next_offset
        except OSError as error:
            raise StorageFailure(f"cannot read {path}: {error}", path) from error
        except RecordsError as error:
            raise CorruptRecord(f"{path}: {error}") from error
        return min(first_offsets.values(), default=next_offset)

    def _iterate_headers(self) -> Generator[tuple[LogFile, int, BatchHeader]]:
        for snapshot in self._log_snapshot.segment_snapshots:
            hint = lookup_position(self._fs, snapshot, self._offset) if self._position is None else self._position
            with closing(
                LogFile(self._fs, snapshot.path(LOG_SUFFIX), snapshot.log_bytes, holes=snapshot.holes)
            ) as file:
                if (start := file.find_batch(self._offset, hint)) is not None:
                    for position, header in file.headers(start):
                        yield file, position, header
