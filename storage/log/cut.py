"""The state of a log at the instant of a backup, and the files from which loading can recreate that state."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from operator import attrgetter

from odradek.storage.env.held_files import HeldDir
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    SNAPSHOT_SUFFIX,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    parse_segment_file,
    segment_file_name,
)

_get_base_offset = attrgetter("base_offset")


class LogCut:
    """Captures a log in a few microseconds, without I/O, because all logs are cut in one event loop iteration.

    Only the active segment can still change, unless the log is truncated. Any thread may therefore use a cut.

    Attributes:
        directory: The files that must be held.
        epochs: The (leader epoch, start offset) entries.
    """

    __slots__ = (
        "_active_bytes",
        "_segments",
        "_state",
        "_truncation_count",
        "config",
        "directory",
        "disk",
        "end_offset",
        "epochs",
        "start_offset",
        "tp",
    )

    def __init__(self, log: PartitionLog) -> None:
        self._state = state = log._state
        self.tp, self.disk, self.config = log.tp, log.disk, state.config
        self.start_offset, self.end_offset = log.log_start_offset, log.log_end_offset
        self.epochs = log.epoch_entries()
        self._segments = segments = list(state.segments.ascending())
        self._active_bytes = segments[-1].size
        self._truncation_count = state.truncation_count

        def contains(name: str) -> bool:
            if (file := parse_segment_file(name)) is None or file.suffix:
                return False
            index = bisect_left(segments, file.base_offset, key=_get_base_offset)
            return index < len(segments) and segments[index].base_offset == file.base_offset

        self.directory = HeldDir(state.path, contains)
        for segment in segments:
            if segment.file_suffix:  # the cleaner is installing it
                for extension in SEGMENT_SUFFIXES[len(segment.renamed_extensions) :]:
                    name = segment_file_name(segment.base_offset, extension)
                    self.directory.set_location(name, name + segment.file_suffix)

    @property
    def local_start_offset(self) -> int:
        """The first offset in the files. A tiered log has the earlier records only in the object store."""
        return max(self.start_offset, self._segments[0].base_offset)

    @property
    def size_bytes(self) -> int:
        """The size of the batches."""
        return sum(segment.size for segment in self._segments[:-1]) + self._active_bytes

    @property
    def is_damaged(self) -> bool:
        """Whether a segment is known to have unreadable records."""
        return any(segment.damage for segment in self._segments)

    @property
    def is_contiguous(self) -> bool:
        """Whether a gap between offsets is a loss, because neither compaction nor a mirror can explain it."""
        return self._state.is_contiguous

    @property
    def was_truncated(self) -> bool:
        """Whether batches of the cut may have been overwritten. Use it on the event loop thread."""
        return self._state.truncation_count != self._truncation_count

    def list_files(self) -> Iterator[tuple[str, int | None]]:
        """Yield the name of each file, with the number of bytes to copy, or None for a whole file that may not exist.

        The indexes of the active segment are omitted, because they are incomplete. So are the offset and time indexes
        of a damaged segment. Loading scans a segment without an offset index, and thereby also finds its damage.
        """
        for segment in self._segments:
            is_sealed, stem = segment is not self._segments[-1], segment_file_name(segment.base_offset, "")
            yield stem + SNAPSHOT_SUFFIX, None
            if is_sealed and segment.txn_index.size:
                yield stem + TXN_INDEX_SUFFIX, segment.txn_index.size
            if is_sealed and not segment.damage:
                yield stem + INDEX_SUFFIX, None
                yield stem + TIME_INDEX_SUFFIX, None
            yield stem + LOG_SUFFIX, segment.size if is_sealed else self._active_bytes
