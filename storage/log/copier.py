"""Copying a live log (the source) to its future log in another log directory.

The copy proceeds in steps (`CopyStep`), each of which copies one byte range of a source segment. `LogCopier.plan`
creates a step on the event loop thread, the step runs in any thread, and its result is applied on the event loop
thread. While a step runs, its thread has exclusive use of the future log. The step accesses the source only through a
file region, which keeps the file open. Batches keep their offsets and bytes; the future log builds its own segments,
indexes, epochs and producer state.

The future log follows the source as a replica follows its leader. The first step truncates the future log to the offset
at which the two logs diverge. Comparing end offsets cannot find that offset, so the copier compares leader epochs: logs
with the same leader epoch at an offset are identical up to that offset (KIP-101). Later truncations of the source are
applied to the future log before copying continues.

After an unclean shutdown the unflushed part of the future log is copied again, because a power failure may have left
gaps that leader epochs cannot reveal. The source is checked before anything is copied again, because the future log may
hold the only intact copy of a batch.

Only the local segments of a tiered log are copied. Its future log inherits the log start offset, and the leader epochs
and producer state at the first local offset.

Source: Kafka's ReplicaAlterLogDirsThread.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.protocol.records.batch import PREFIX_SIZE, parse_prefix
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.errors import CorruptRecord, InvalidRecord, StorageFailure
from odradek.storage.log.append import LogAppender, roll
from odradek.storage.log.integrity import SegmentCheck
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import complete_deletion, detach_segments_below
from odradek.storage.log.state import LogState, ignore_truncation
from odradek.storage.log.truncation import LogHistory
from odradek.storage.producers.snapshot import read_snapshot
from odradek.storage.segment.region import Region
from odradek.storage.segment.segment import LogSegment

BATCHES_PER_CHUNK = 128
"""Batches per append, about 200 µs of interpreter time. Other threads can run between chunks."""
FLUSH_INTERVAL_BYTES = 8 * 1024 * 1024
"""Bytes between flushes of the future log. Bounds dirty pages and recovery work after a restart."""
MAX_REMAINING_SEGMENTS = 4
"""The most segments that a nearly complete copy has left. Each one takes a step, however small it is."""


def _find_divergence_offset(source: LogState, future: LogState) -> int:
    """Return the offset below which both logs are identical according to their leader epochs.

    Epochs unknown to the source are skipped, newest first. Without a common epoch the result is capped at the future
    log's high watermark, which never exceeds the copied data.
    """
    end_offset = future.offsets.log_end_offset
    for epoch, epoch_start_offset in reversed(future.epochs.entries()):
        if epoch_start_offset >= end_offset:
            continue
        source_epoch, source_end_offset = source.epochs.end_offset_for(epoch, source.offsets.log_end_offset)
        if source_epoch == epoch:
            return min(end_offset, source_end_offset)
        end_offset = epoch_start_offset
    return min(end_offset, future.offsets.high_watermark, source.offsets.log_end_offset)


class CopyCursor(NamedTuple):
    """The location in the source log of the next batch to copy."""

    segment: LogSegment
    position: int
    offset: int


class CopyStep:
    """One copy step: truncate the future log, append a region and update its offsets.

    Call `run_chunk` until it returns False.

    Args:
        copier: The copier that created the step.
        truncation_offset: Offset to truncate the future log to first, or None to keep its data.
        truncate_fully: Whether to empty the future log and restart it at the source's local log start offset.
    """

    __slots__ = (
        "_copier",
        "_data",
        "_position",
        "_region",
        "_truncate_fully",
        "_truncation_offset",
        "check",
        "copied_bytes",
        "cursor",
        "epochs",
        "high_watermark",
        "is_check_complete",
        "is_short_read",
        "local_log_start_offset",
        "log_start_offset",
        "oversized_batch_bytes",
        "should_flush",
        "source_end_offset",
        "source_path",
    )

    def __init__(self, copier: LogCopier, *, truncation_offset: int | None, truncate_fully: bool) -> None:
        self._copier = copier
        self._truncation_offset = truncation_offset
        self._truncate_fully = truncate_fully
        self._region: Region | None = None
        self.source_path = ""  # path of the source file at planning time
        self._data: memoryview | None = None  # content of the region, once read
        self._position = 0  # bytes of _data appended so far
        # Set during planning.
        self.check: SegmentCheck | None = None  # advanced instead of copying
        self.cursor: CopyCursor | None = None
        self.source_end_offset: int | None = None  # the source's log end offset, if no batches remain to copy
        self.high_watermark = 0
        self.log_start_offset = 0
        self.local_log_start_offset = 0
        self.epochs: list[tuple[int, int]] = []  # the epochs below the local log start, for a full truncation
        self.should_flush = False
        # Set while running.
        self.is_check_complete = False
        self.copied_bytes = 0
        self.is_short_read = False  # the file ended within the region
        self.oversized_batch_bytes = 0  # size of the first batch if it exceeds the region

    def set_region(self, region: Region, cursor: CopyCursor) -> None:
        """Set the source region that this step appends."""
        self._region, self.cursor, self.source_path = region, cursor, cursor.segment.log.path

    def run_chunk(self) -> bool:
        """Copy the next chunk. Blocks on disk I/O and CPU; may run in any thread.

        Returns:
            True if the step has more work.

        Raises:
            StorageFailure: I/O failed. Its path identifies the failed log directory.
            CorruptRecord: The source contains a corrupt batch.
        """
        if self.check is not None:
            try:
                self.is_check_complete = not self.check.run_step()
            except StorageFailure as failure:
                if not isinstance(failure.os_error, FileNotFoundError):
                    raise
                raise CorruptRecord(str(failure)) from failure  # retention deleted the segment; the move is retried
        if self._data is None:
            self._data = memoryview(self._truncate_and_read())
        if self._append_chunk():
            return True
        self._finish()
        return False

    def _truncate_and_read(self) -> bytes:
        future_log = self._copier.future_log
        if future_log._state.is_topic_id_unsynced:
            future_log.flush()  # after a power failure, records without a topic ID could pass for a recreated topic's
        if self._truncate_fully and self.log_start_offset < self.local_log_start_offset:
            self._copier.restart_after_remote_tier(self)
        elif self._truncate_fully:
            future_log.truncate_fully_and_start_at(self.log_start_offset)
        elif self._truncation_offset is not None:
            future_log.truncate_to(self._truncation_offset)
        if self._region is None:
            return b""
        if future_log.config.has_disk_budget and self.cursor is not None and not self.cursor.position:
            future_log.roll()  # like the source, whose segments the budget has kept small
        try:
            data = self._region.read()
        except OSError as error:
            raise StorageFailure(f"cannot read {self.source_path}: {error}", self.source_path) from error
        self.is_short_read = len(data) < len(self._region)
        return data

    def _append_chunk(self) -> bool:
        """Append one chunk and return whether more may follow."""
        assert self._data is not None
        remaining = self._data[self._position :]
        if len(remaining) < PREFIX_SIZE:
            return False
        try:
            appended_bytes = self._copier.append(remaining)
        except (CorruptRecord, CorruptBatch, InvalidRecord) as error:
            raise CorruptRecord(f"cannot copy {self.source_path}: {error}") from error
        if not appended_bytes and not self._position:
            self.oversized_batch_bytes = parse_prefix(remaining).size_bytes
        self._position += appended_bytes
        self.copied_bytes += appended_bytes
        return appended_bytes > 0

    def _finish(self) -> None:
        copier, future_log = self._copier, self._copier.future_log
        if self.source_end_offset is not None:
            copier.advance_log_end_offset(self.source_end_offset)
        future_log.advance_high_watermark(self.high_watermark)
        future_log.increment_log_start_offset(min(self.log_start_offset, future_log.high_watermark))
        copier.delete_segments_below(min(self.local_log_start_offset, future_log.high_watermark))
        if self.should_flush or copier.unflushed_bytes >= FLUSH_INTERVAL_BYTES:
            future_log.flush()
            copier.unflushed_bytes = 0

    def release(self) -> None:
        """Release the source region. Idempotent; call on the event loop thread."""
        region, self._region = self._region, None
        if region is not None:
            region.release()


class LogCopier:
    """Copies one log to its future log. Used on the event loop thread, except for calls from `CopyStep`.

    Args:
        source: The current log. It may have only one active copier.
        future_log: The log to copy to. Copying resumes after the data that it shares with the source.
    """

    __slots__ = (
        "_appender",
        "_check",
        "_cursor",
        "_future_state",
        "_is_divergence_checked",
        "_min_read_bytes",
        "_source",
        "_truncation_offset",
        "copied_bytes",
        "future_log",
        "unflushed_bytes",
    )

    def __init__(self, source: PartitionLog, future_log: PartitionLog) -> None:
        self._source = source._state
        self.future_log = future_log
        self._future_state = future_log._state
        self._appender = LogAppender(future_log._state, future_log.disk)
        self._is_divergence_checked = False  # True once truncation to the divergence offset has been planned
        self._truncation_offset: int | None = None  # lowest offset that the source was truncated to since `plan`
        self._cursor: CopyCursor | None = None
        self._check: SegmentCheck | None = None
        self._min_read_bytes = 0  # size of the next batch, if it did not fit in the previous step
        self.copied_bytes = 0
        self.unflushed_bytes = 0  # updated by CopyStep
        self._source.on_truncated = self._on_source_truncated

    def close(self) -> None:
        """Stop tracking truncations of the source log."""
        self._source.on_truncated = ignore_truncation

    def _on_source_truncated(self, offset: int) -> None:
        self._truncation_offset = offset if self._truncation_offset is None else min(self._truncation_offset, offset)

    # --- progress ---

    @property
    def is_caught_up(self) -> bool:
        """Whether the future log matches the source and the source has no pending writes."""
        end_offset = self._source.offsets.log_end_offset
        return (
            self._is_divergence_checked
            and self._truncation_offset is None
            and self._future_state.offsets.log_end_offset == end_offset == self._source.written_end_offset
        )

    @property
    def is_complete(self) -> bool:
        """Whether the future log can replace the source: caught up, flushed and with the same log start offset."""
        future_state = self._future_state
        return (
            self.is_caught_up
            and not self.future_log.durability.has_unflushed_data
            and future_state.offsets.log_start_offset == self._source.offsets.log_start_offset
        )

    def is_nearly_caught_up(self, max_bytes: int) -> bool:
        """Return whether so little remains that appends can be paused to finish the copy.

        Args:
            max_bytes: The most data that may be copied while appends are paused.

        Returns:
            True if the copy has caught up, or if at most `max_bytes` in a few segments remain and no truncation is
            pending.
        """
        return self.is_caught_up or (
            self._is_divergence_checked
            and self._truncation_offset is None
            and self.remaining_segment_count <= MAX_REMAINING_SEGMENTS
            and self.remaining_bytes <= max_bytes
        )

    @property
    def lag(self) -> int:
        """The number of offsets by which the future log trails the source."""
        return max(self._source.offsets.log_end_offset - self._future_state.offsets.log_end_offset, 0)

    @property
    def remaining_segment_count(self) -> int:
        """The number of source segments from the copy position onwards, including the active segment."""
        return len(self._source.segments.from_offset(self._future_state.offsets.log_end_offset))

    @property
    def remaining_bytes(self) -> int:
        """The number of bytes still to copy."""
        segments, cursor = self._source.segments, self._cursor
        if cursor is None or segments.floor(cursor.segment.base_offset) is not cursor.segment:
            return max(segments.size_bytes() - self._future_state.segments.size_bytes(), 0)
        return sum(segment.log.size for segment in segments.from_offset(cursor.segment.base_offset)) - cursor.position

    # --- planning and completion ---

    def plan(self, max_bytes: int, *, should_flush: bool = False) -> CopyStep:
        """Plan the next step. The first call may block on index pages.

        Args:
            max_bytes: Soft limit on the bytes to copy; exceeded for a single larger batch.
            should_flush: Whether to flush the future log at the end of the step.

        Returns:
            A step to run and then pass to `on_step_completed` or `on_step_failed`.

        Raises:
            LogClosed: Either log is closed.
            StorageFailure: The source cannot be read.
            CorruptRecord: The source is corrupt.
        """
        source, future_state = self._source, self._future_state
        source.ensure_open()
        future_state.ensure_open()
        future_state.config = source.config
        future_state.producers.first_local_epoch = source.config.first_local_epoch
        if (recopy_offset := future_state.recopy_from_offset) is not None:
            step = CopyStep(self, truncation_offset=None, truncate_fully=False)
            step.check = self._find_pending_check(recopy_offset, future_state.offsets.log_end_offset)
            if step.check is not None:
                return step
        truncation_offset = self._pop_truncation_offset()
        resume_offset = (
            future_state.offsets.log_end_offset
            if truncation_offset is None
            else min(truncation_offset, future_state.offsets.log_end_offset)
        )
        local_start_offset = source.local_log_start_offset
        must_restart = resume_offset < local_start_offset or (
            source.config.has_remote_tier and resume_offset < future_state.segments.first().base_offset
        )
        step = CopyStep(self, truncation_offset=truncation_offset, truncate_fully=must_restart)
        step.high_watermark, step.log_start_offset = source.offsets.high_watermark, source.offsets.log_start_offset
        step.local_log_start_offset, step.should_flush = local_start_offset, should_flush
        if must_restart:
            step.epochs = [entry for entry in source.epochs.entries() if entry[1] < local_start_offset]
        elif resume_offset == future_state.offsets.log_end_offset:
            try:
                source.with_storage_errors("plan a copy of", lambda: self._plan_append(step, resume_offset, max_bytes))
            except StorageFailure:
                self.on_step_failed(step)
                raise
        return step

    def _pop_truncation_offset(self) -> int | None:
        """Return and clear the offset to truncate the future log to, or None if there is none."""
        truncation_offset, self._truncation_offset = self._truncation_offset, None
        if not self._is_divergence_checked:
            self._is_divergence_checked = True
            divergence_offset = _find_divergence_offset(self._source, self._future_state)
            if self._future_state.recopy_from_offset is not None:
                divergence_offset = min(divergence_offset, self._future_state.recopy_from_offset)
            truncation_offset = (
                divergence_offset if truncation_offset is None else min(truncation_offset, divergence_offset)
            )
        return truncation_offset

    def _find_pending_check(self, offset: int, end_offset: int) -> SegmentCheck | None:
        """Return the check of the first unchecked source segment from `offset` to the batch after `end_offset`.

        Raises:
            CorruptRecord: The source is known to be damaged at or after the segment of `offset`.
        """
        segments = self._source.segments.from_offset(offset)
        for segment in segments:
            if segment.damage:
                raise CorruptRecord(f"{segment.log.path} is damaged: {segment.damage[0].describe()}")
            if self._source.gap_after(segment):
                raise CorruptRecord(f"the segment after {segment.log.path} is missing")
        for segment in segments:
            if not segment.is_trusted:
                if self._check is None or not self._check.is_valid():
                    self._check = SegmentCheck(self._source, segment)
                return self._check
            if segment.base_offset > end_offset and segment.size:
                break
        return None

    def _plan_append(self, step: CopyStep, offset: int, max_bytes: int) -> None:
        # Offsets and lengths are outside the CRC. Copying a wrong one would skip batches, and the source is deleted.
        step.check = self._find_pending_check(offset, offset)
        if step.check is not None:
            return
        cursor = self._find_cursor(offset)
        if cursor is None:
            if self._source.written_end_offset == self._source.offsets.log_end_offset:
                step.source_end_offset = self._source.offsets.log_end_offset
            return
        file = cursor.segment.log
        end_position = min(cursor.position + max(max_bytes, self._min_read_bytes, PREFIX_SIZE), file.written_bytes)
        step.set_region(file.region(cursor.position, end_position), cursor)

    def _find_cursor(self, offset: int) -> CopyCursor | None:
        """Return the next location to read, or None if all written data has been copied."""
        segments, cursor = self._source.segments, self._cursor
        if (
            cursor is None
            or cursor.offset != offset
            or cursor.position > cursor.segment.log.size
            or segments.floor(cursor.segment.base_offset) is not cursor.segment
        ):
            location = self._source.locate_offset(offset)
            cursor = None if location is None else CopyCursor(*location, offset)
        while cursor is not None and cursor.position >= cursor.segment.log.written_bytes:
            next_segment = segments.next_segment(cursor.segment)
            cursor = None if next_segment is None else CopyCursor(next_segment, 0, offset)
        return cursor

    def on_step_completed(self, step: CopyStep) -> None:
        """Advance the copy position after a successful step, and release the step's file region.

        Args:
            step: A step from `plan` whose `run_chunk` has returned False.

        Raises:
            CorruptRecord: The source file is shorter than expected.
        """
        step.release()
        if step.check is not None and step.is_check_complete:
            self._check = None
            step.check.apply()
        if step.is_short_read and self._truncation_offset is None:
            self._cursor = None
            raise CorruptRecord(f"{step.source_path} is shorter than expected")
        if self._is_divergence_checked:  # a step has truncated any data marked for recopying
            self._future_state.recopy_from_offset = None
        self.copied_bytes += step.copied_bytes
        self._min_read_bytes = step.oversized_batch_bytes
        cursor = step.cursor
        self._cursor = cursor and CopyCursor(
            cursor.segment, cursor.position + step.copied_bytes, self._future_state.offsets.log_end_offset
        )

    def on_step_failed(self, step: CopyStep) -> None:
        """Release the file region of a failed step. The next step checks for divergence again.

        Args:
            step: A step from `plan` that did not finish.
        """
        step.release()
        self._cursor = self._check = None
        self._is_divergence_checked = False

    # --- called by CopyStep ---

    def append(self, data: memoryview) -> int:
        """Append one chunk of complete batches and return its size in bytes. May raise StorageError."""
        future_state = self._future_state
        first_batch = parse_prefix(data)
        if first_batch.size_bytes > len(data):
            return 0
        if first_batch.base_offset < future_state.offsets.log_end_offset and first_batch.magic > 1:
            self.future_log.truncate_to(first_batch.base_offset)  # the future log ends inside this batch
        appended_bytes = self._appender.append_complete_batches(data, max_batches=BATCHES_PER_CHUNK).size
        self.unflushed_bytes += appended_bytes
        return appended_bytes

    def advance_log_end_offset(self, offset: int) -> None:
        """Advance the future log's end offset. The source's end offset can be beyond the end of its last batch."""
        state = self._future_state
        if offset > state.offsets.log_end_offset:
            state.with_storage_errors("roll", lambda: roll(state, offset))  # so that a file name records the offset
            state.offsets.advance_log_end_offset(offset)

    def restart_after_remote_tier(self, step: CopyStep) -> None:
        """Empty the future log and restart it at the first local offset of a tiered source.

        If local retention has just deleted the snapshot, it has also raised that offset, and the next step restarts.
        """
        source, offset = self._source, step.local_log_start_offset
        snapshot = source.with_storage_errors("read", lambda: read_snapshot(source.fs, source.path, offset))
        self.future_log.truncate_fully_and_start_at(offset, step.log_start_offset, LogHistory(step.epochs, snapshot))

    def delete_segments_below(self, offset: int) -> None:
        """Delete the future log's segments that are entirely below `offset` or its log start offset."""
        state = self._future_state
        if state.local_log_start_offset < state.segments.from_offset(offset)[0].base_offset:
            self.future_log.flush()  # recovery could not restore the leader epochs of the deleted segments
        deletion = detach_segments_below(state, max(offset, state.offsets.log_start_offset))
        if deletion is not None:
            deletion.rename()
            complete_deletion(self._future_state, deletion)
