"""The log cleaner's interface to a log: find the dirty range, create a task and swap in the cleaned segments."""

from __future__ import annotations

from odradek.config.views import CleanerConfig
from odradek.storage.compaction.output import remove_cleaned
from odradek.storage.compaction.plan import DirtyRange, compute_dirty_range, create_cleaning_task, is_cleanable
from odradek.storage.compaction.task import CleanedGroup, CleaningResult, CleaningTask
from odradek.storage.env.disk_fs import find_disk
from odradek.storage.errors import CheckPending
from odradek.storage.log.integrity import ensure_trusted
from odradek.storage.log.state import LogState
from odradek.storage.log.swap import SegmentSwap

MIN_BUDGET_DIRTY_RATIO = 0.05
"""Replaces min.cleanable.dirty.ratio before the disk budget deletes records. It limits the cleaner's extra writes."""


class LogCompaction:
    """Compaction operations on one log."""

    __slots__ = ("_state",)

    def __init__(self, state: LogState) -> None:
        self._state = state

    @property
    def outdated_offsets(self) -> range:
        """The offsets that are compacted locally but not yet in the remote tier. Empty outside cluster mode."""
        return self._state.outdated_offsets

    def find_next_upload(self) -> range:
        """Return the part of `outdated_offsets` that ends with their oldest local segment."""
        state, outdated = self._state, self._state.outdated_offsets
        segment = state.segments.floor(outdated.start) or state.segments.first()
        return range(outdated.start, min(state.segment_end_offset(segment), outdated.stop))

    def on_uploaded(self, end_offset: int) -> None:
        """Record that the remote tier has the compacted records below `end_offset`."""
        self._state.outdated_offsets = range(end_offset, self._state.outdated_offsets.stop)

    def compute_dirty_range(self, checkpoint: int | None, now_ms: int) -> DirtyRange:
        """Compute the range that a cleaning pass would cover. May block on disk I/O.

        Args:
            checkpoint: Cleaner checkpoint offset, or None if the log was never cleaned.
            now_ms: Current time in epoch milliseconds.

        Returns:
            The offset range that has not been compacted yet and is eligible for cleaning.

        Raises:
            StorageFailure: An I/O error occurred.
        """
        state = self._state
        if checkpoint is None and state.config.is_cache and state.remote is not None:
            checkpoint = max(state.remote.cleaner_offset, state.offsets.log_start_offset)  # of an earlier leader
        dirty_range = state.with_storage_errors(
            "compute the dirty range of", lambda: compute_dirty_range(state, checkpoint, now_ms)
        )
        if (budget := find_disk(state.fs, state.path).budget) is not None:
            is_worthwhile = budget.needs_compaction and dirty_range.ratio > MIN_BUDGET_DIRTY_RATIO
            dirty_range = dirty_range._replace(is_space_needed=budget.is_exhausted or is_worthwhile)
        # With a damaged or missing transaction index, the cleaner would delete committed records.
        needs_all = state.stats.had_transactions and is_cleanable(dirty_range, state.config)
        if not ensure_trusted(state, [segment for segment in state.segments if needs_all or segment.txn_index.size]):
            raise CheckPending(state.path)
        return dirty_range

    def create_task(
        self, dirty_range: DirtyRange, *, now_ms: int, cleaner_config: CleanerConfig
    ) -> CleaningTask | None:
        """Capture the inputs of a cleaning pass.

        Args:
            dirty_range: Result of `compute_dirty_range`.
            now_ms: Current time in epoch milliseconds, for delete horizons.

        Returns:
            The task, or None if the log is closed or there is nothing to clean.
        """
        if self._state.is_closed:
            return None
        return create_cleaning_task(
            self._state,
            dirty_range,
            producers=self._state.producers,
            now_ms=now_ms,
            cleaner_config=cleaner_config,
        )

    def create_split_task(
        self, base_offset: int, segment_bytes: int, cleaner_config: CleanerConfig
    ) -> tuple[CleaningTask, DirtyRange] | None:
        """Capture the inputs of a pass that splits one segment into segments of about `segment_bytes`.

        Returns:
            The task and its range, or None if the segment is deleted, active or damaged.

        Raises:
            CheckPending: The segment is still being written, or its transaction index is being verified.
        """
        state = self._state
        segment = None if state.is_closed else state.segments.floor(base_offset)
        if segment is None or segment.base_offset != base_offset or segment is state.segments.active:
            return None
        has_transactions = state.stats.had_transactions or segment.txn_index.size
        is_incomplete = segment.has_pending_writes or state.segment_end_offset(segment) > state.offsets.high_watermark
        if is_incomplete or (has_transactions and not ensure_trusted(state, [segment])):
            raise CheckPending(state.path)
        dirty_range = DirtyRange(base_offset, state.segment_end_offset(segment), 0, segment.size)
        task = self.create_task(dirty_range, now_ms=state.clock.now_ms(), cleaner_config=cleaner_config)
        if task is None or segment.damage:
            return None
        indexes = tuple(index for index in task.txn_indexes if index.base_offset == base_offset)
        task = task._replace(is_split=True, sources=task.sources[-1:], txn_indexes=indexes, segment_bytes=segment_bytes)
        return task, dirty_range

    def plan_swap(self, group: CleanedGroup, truncation_count: int) -> SegmentSwap | None:
        """Plan the replacement of a group of source segments with their cleaned versions. Does not change the log.

        Args:
            group: The cleaned segments and their sources.
            truncation_count: The number of times that the log had been truncated when the task was created.

        Returns:
            The swap, or None if the log is closed, has become tiered or the sources have changed. After None, the
            caller must call `remove_cleaned`.
        """
        if self._state.config.remote_storage_enable:  # the sources may have been uploaded
            return None
        swap = SegmentSwap(self._state, group, truncation_count)
        return swap if not self._state.is_closed and swap.is_valid() else None

    def remove_cleaned(self) -> None:
        """Remove the `.cleaned` files of an aborted or failed pass. Blocking; may run in any thread.

        Raises:
            StorageFailure: An I/O error occurred.
        """
        self._state.with_storage_errors(
            "remove leftover .cleaned files in", lambda: remove_cleaned(self._state.fs, self._state.path)
        )

    def install(self, result: CleaningResult) -> bool:
        """Replace the source segments of a completed pass with their cleaned versions. Blocks on disk I/O.

        Returns:
            True if every group was swapped in. False if the log is closed or the sources of any group have changed.

        Raises:
            StorageFailure: An I/O error occurred.
        """
        if self._state.is_closed:
            return False
        return all([SegmentSwap(self._state, group, result.truncation_count).run() for group in result.groups])
