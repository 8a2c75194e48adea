"""The segments and offsets of one log: the part of its state that readers and scans need."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from odradek.config.views import LogConfig
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex, CorruptRecord, LogClosed, StorageFailure
from odradek.storage.segment.log_file import WriteQueue
from odradek.storage.segment.segment import LogSegment, LogSegments
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition

MIN_POSITION_CACHE_SIZE: Final = 4
MAX_POSITION_CACHE_SIZE: Final = 128  # The number of sequential consumers per partition that can avoid index lookups.

_T = TypeVar("_T")


class LogOffsets:
    """The offsets of one log.

    The methods maintain two invariants: log_start_offset <= last_stable_offset <= high_watermark <= log_end_offset, and
    recovery_point <= log_end_offset.

    Args:
        log_start_offset: The first offset that may be read.
        log_end_offset: The offset of the next record.
        recovery_point: The offset below which the log is flushed; capped at the log end offset.
        high_watermark: The initial high watermark; clamped to the range of the log.
    """

    __slots__ = ("high_watermark", "last_stable_offset", "log_end_offset", "log_start_offset", "recovery_point")

    def __init__(self, log_start_offset: int, log_end_offset: int, recovery_point: int, high_watermark: int) -> None:
        assert 0 <= log_start_offset <= log_end_offset, (log_start_offset, log_end_offset)
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset
        self.recovery_point = min(recovery_point, log_end_offset)
        self.high_watermark = max(min(high_watermark, log_end_offset), log_start_offset)
        self.last_stable_offset = self.high_watermark

    def advance_log_end_offset(self, log_end_offset: int) -> None:
        """Advance the log end offset after an append.

        Args:
            log_end_offset: The offset after the last appended record. It must not decrease.
        """
        assert log_end_offset >= self.log_end_offset, (log_end_offset, self.log_end_offset)
        self.log_end_offset = log_end_offset

    def advance_high_watermark(self, offset: int) -> bool:
        """Advance the high watermark, at most to the log end offset, and return whether it moved.

        Args:
            offset: The proposed high watermark. A value at or below the current one is ignored.
        """
        if offset > self.log_end_offset:
            offset = self.log_end_offset
        if offset <= self.high_watermark:
            return False
        self.high_watermark = offset
        return True

    def advance_high_watermark_and_lso(self, offset: int) -> bool:
        """Advance the high watermark and the last stable offset together.

        Use this only if no transaction holds back the last stable offset.

        Args:
            offset: The proposed high watermark; capped at the log end offset.

        Returns:
            True if the offsets moved.
        """
        if offset > self.log_end_offset:
            offset = self.log_end_offset
        if offset <= self.high_watermark:
            return False
        self.high_watermark = self.last_stable_offset = offset
        return True

    def update_last_stable_offset(self, first_unstable_offset: int | None) -> None:
        """Derive the last stable offset from the high watermark and the oldest undecided transaction.

        Args:
            first_unstable_offset: First offset of the oldest open or unreplicated transaction, or None if there is
                none.
        """
        last_stable_offset = self.high_watermark
        if first_unstable_offset is not None and first_unstable_offset < last_stable_offset:
            last_stable_offset = max(first_unstable_offset, self.log_start_offset)
        self.last_stable_offset = last_stable_offset

    def advance_log_start(self, offset: int) -> bool:
        """Advance the log start offset, which must not pass the high watermark. Return whether it moved.

        Args:
            offset: The new log start offset. A value at or below the current one is ignored.
        """
        assert offset <= self.high_watermark, (offset, self.high_watermark)
        if offset <= self.log_start_offset:
            return False
        self.log_start_offset = offset
        if self.last_stable_offset < offset:
            self.last_stable_offset = offset
        return True

    def advance_recovery_point(self, offset: int) -> None:
        """Record that everything below `offset` is flushed.

        Args:
            offset: The new recovery point, at most the log end offset. A lower value than the current one is ignored.
        """
        assert offset <= self.log_end_offset, (offset, self.log_end_offset)
        if offset > self.recovery_point:
            self.recovery_point = offset

    def truncate(self, offset: int) -> None:
        """Lower all offsets to at most `offset`.

        Args:
            offset: The new log end offset.
        """
        assert offset <= self.log_end_offset, (offset, self.log_end_offset)
        self._set_bounds(min(self.log_start_offset, offset), offset)

    def reset(self, log_start_offset: int, log_end_offset: int) -> None:
        """Reset the offsets after a full truncation.

        Args:
            log_start_offset: The new log start offset, which is also the new high watermark and recovery point.
        """
        self.recovery_point = log_start_offset
        self.high_watermark = log_start_offset
        self._set_bounds(log_start_offset, log_end_offset)

    def _set_bounds(self, log_start_offset: int, log_end_offset: int) -> None:
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset
        self.recovery_point = min(self.recovery_point, log_end_offset)
        self.high_watermark = max(min(self.high_watermark, log_end_offset), log_start_offset)
        self.last_stable_offset = max(min(self.last_stable_offset, self.high_watermark), log_start_offset)


class LocalLog:
    """A log's directory, config, segments and offsets, comparable to Kafka's LocalLog.

    Not thread-safe; use it on the event loop thread.

    Args:
        path: The partition directory.
        segments: The segment collection, which the loader fills.
    """

    __slots__ = (
        "config",
        "fs",
        "is_closed",
        "offsets",
        "path",
        "position_cache",
        "position_cache_size",
        "segments",
        "stats",
        "tp",
        "truncation_count",
        "write_queue",
    )

    def __init__(
        self,
        *,
        fs: FileSystem,
        path: str,
        tp: TopicPartition,
        config: LogConfig,
        stats: StorageStats,
        segments: LogSegments,
    ) -> None:
        self.fs = fs
        self.tp = tp
        self.stats = stats
        self.path = path  # written by PartitionLog when its directory is renamed
        self.config = config  # replaced by PartitionLog on a config change
        self.is_closed = False  # set by PartitionLog on close, deletion or log directory failure
        # Lets background reads detect a truncation, after which an offset may refer to a different record.
        self.truncation_count = 0
        self.write_queue = WriteQueue()  # modified by direct I/O appends and LogDirectWrites
        self.segments = segments  # written by the loader, roll, truncation and retention
        self.offsets = LogOffsets(0, 0, 0, 0)  # Set by the loader.
        # Maps an offset to the (segment, position) of the first batch that ends at or above that offset. Reads fill the
        # cache; truncation and segment deletion clear it.
        self.position_cache: dict[int, tuple[LogSegment, int]] = {}
        self.position_cache_size = MIN_POSITION_CACHE_SIZE  # raised by LogReader when reads miss the cache

    @property
    def written_end_offset(self) -> int:
        """The first offset whose direct I/O write is still pending, or the log end offset if there is none."""
        return self.write_queue.written_end_offset if self.write_queue.files else self.offsets.log_end_offset

    @property
    def local_log_start_offset(self) -> int:
        """The first offset that may be read from local segments. Only a tiered log has records below it."""
        return max(self.offsets.log_start_offset, self.segments.first().base_offset)

    def largest_remote_timestamp(self) -> int:
        """Return the largest timestamp in the remote tier, or -1 if there is none."""
        return -1

    def cleanable_end_offset(self) -> int:
        """Return the offset below which records may be compacted."""
        return self.offsets.last_stable_offset

    def ensure_open(self) -> None:
        """Check that the log is still usable.

        Raises:
            LogClosed: The log is closed, deleted or offline.
        """
        if self.is_closed:
            raise LogClosed(f"the log of {self.tp} is closed")

    def write_coalesced(self) -> None:
        """Write the appends that the active segment has coalesced, or raise StorageFailure."""
        try:
            self.segments.active.log.write_coalesced()
        except OSError as error:
            raise StorageFailure(f"cannot append: {error}", self.segments.active.log.path) from error

    def cache_position(self, offset: int, segment: LogSegment, position: int) -> None:
        """Cache the location of the first batch that ends at or above `offset`.

        If the cache is full, its oldest entry is evicted.

        Args:
            offset: The offset that a later read is expected to ask for.
            segment: The segment that contains the batch.
            position: Byte position of the batch in `segment`.
        """
        cache = self.position_cache
        if len(cache) >= self.position_cache_size and offset not in cache:
            del cache[next(iter(cache))]
        cache[offset] = (segment, position)

    def locate_offset(self, offset: int) -> tuple[LogSegment, int] | None:
        """Find the first batch that ends at or above an offset. May block on disk I/O.

        Returns:
            The batch's segment and byte position, or None if there is no such batch.
        """
        segments = self.segments
        segment: LogSegment | None = segments.floor(offset) or segments.first()
        while segment is not None:
            position = segment.locate(offset)
            if position is not None:
                return segment, position
            segment = segments.next_segment(segment)
        return None

    def segment_end_offset(self, segment: LogSegment) -> int:
        """Return the exclusive upper bound of a segment's offsets.

        Args:
            segment: A segment of this log. For the active segment, the result is the log end offset.
        """
        next_segment = self.segments.next_segment(segment)
        return self.offsets.log_end_offset if next_segment is None else next_segment.base_offset

    def with_storage_errors(self, operation: str, action: Callable[[], _T]) -> _T:
        """Call `action` and convert low-level errors to storage errors that name the log.

        Args:
            operation: Verb phrase for the message "cannot <operation> <path>".

        Returns:
            The result of `action`.

        Raises:
            StorageFailure: The action raised OSError.
            CorruptRecord: The action found a corrupt batch or index.
        """
        try:
            return action()
        except OSError as error:
            raise StorageFailure(f"cannot {operation} {self.path}: {error}", self.path) from error
        except (CorruptBatch, InvalidBatch, CorruptIndex) as corruption:
            raise CorruptRecord(f"cannot {operation} {self.path}: {corruption}") from corruption
