"""The log cleaner: selects logs for compaction, dirtiest first, and cleans them in child processes.

A cleaning pass is one compaction of one log. Its inputs are collected on the event loop and sent to a child process,
which only reads segments and writes `.cleaned` files, one group of adjacent segments at a time. The broker then
installs each group: it verifies that the source segments are unchanged and replaces them with the cleaned ones.

At most `log.cleaner.threads` passes run at a time, each on a different log. A scan computes the dirty ratio of each
compacted log to decide which logs to clean. Every pass is followed by a scan. When no log needs cleaning, the child
processes are stopped and the next scan follows after `log.cleaner.backoff.ms`.

Callers must `pause` a log before truncating or moving it. `on_metadata_update` aborts the pass of a deleted log.
Mirrors Kafka's LogCleaner and LogCleanerManager.
"""

from __future__ import annotations

import asyncio
import logging
import os.path
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from odradek.broker.background.checkpoints import create_checkpoint_job
from odradek.broker.background.cleaner.child import CleanerProcessDied, CleanerWorker, CleaningFailed
from odradek.broker.background.cleaner.ipc import CleanFailureKind, CleanRequest
from odradek.broker.background.cleaner.state import CleanerFailureTracker, CleanerStats, CleaningPass
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.descriptors import retry_transient, retry_transient_io
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.slicing import iter_snapshot, sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.config.views import CleanerConfig
from odradek.storage.compaction.plan import DirtyRange, is_cleanable
from odradek.storage.compaction.task import CleanedGroup, CleaningProgress, CleaningResult, CleaningTask
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.errors import CheckPending, StorageError, StorageFailure
from odradek.storage.log.bad_sectors import create_read_failure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
)
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

MIN_BACKOFF_MS = 100
"""Lower bound for log.cleaner.backoff.ms."""
LOG_CHANGED_REASON = "the log has changed"

CleanerWorkerFactory = Callable[[], Awaitable[CleanerWorker]]
AfterPassCallback = Callable[[Partition], Awaitable[object]]


class LogToClean(NamedTuple):
    """A log that needs cleaning."""

    log: PartitionLog
    dirty_range: DirtyRange


class LogCleaner:
    """Schedules cleaning passes. All methods run on the event loop.

    Args:
        after_pass: Called with the partition after each successful pass.
        get_ignored_step_ms: Returns how far the wall clock is ahead of `clock`.
    """

    def __init__(
        self,
        *,
        logs: LogManager,
        partitions: PartitionManager,
        executors: Executors,
        clock: Clock,
        rng: Rng,
        config: Callable[[], CleanerConfig],
        start_child: CleanerWorkerFactory,
        after_pass: AfterPassCallback,
        get_ignored_step_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self._logs = logs
        self._partitions = partitions
        self._executors = executors
        self._clock = clock
        self._config = config
        self._start_child = start_child
        self._after_pass = after_pass
        self._get_ignored_step_ms = get_ignored_step_ms
        self._tasks = TaskOwner("cleaner")
        self._last_scan_ms = -1
        self._scan_requested = asyncio.Event()
        self._must_rescan = False  # the disk budget waits for a log whose segments are still being verified
        self.write_checkpoints = create_checkpoint_job(logs, partitions, executors, CLEANER_CHECKPOINT)
        self.stats = CleanerStats(clock.monotonic_ns())
        self.failure_tracker = CleanerFailureTracker(rng)
        self._passes: dict[TopicPartition, CleaningPass] = {}
        self._pause_counts: Counter[TopicPartition] = Counter()
        self._idle_children: list[CleanerWorker] = []  # stopped when there is nothing to clean
        self._waiting_since_ns: dict[TopicPartition, int] = {}  # cleanable logs without a pass, as of the last scan
        self.is_enabled = False
        self.is_busy = False  # from `request_scan` until no log needs cleaning
        self.is_closing = False
        self.has_last_scan_failed = False

    # --- status and control ---

    @property
    def running_count(self) -> int:
        """Number of passes in progress."""
        return len(self._passes)

    def active_passes(self) -> list[CleaningPass]:
        """Return the passes in progress."""
        return list(self._passes.values())

    @property
    def waiting_count(self) -> int:
        """Number of cleanable logs that were waiting for a free cleaner at the last scan."""
        return len(self._waiting_since_ns)

    @property
    def oldest_waiting_seconds(self) -> float:
        """The longest time that a cleanable log has been waiting, or 0 if none is."""
        since_ns = min(self._waiting_since_ns.values(), default=None)
        return 0.0 if since_ns is None else (self._clock.monotonic_ns() - since_ns) / 1e9

    @property
    def time_since_last_run_ms(self) -> int:
        """Time since the last scan for cleanable logs."""
        return (self._clock.monotonic_ns() - self.stats.last_scan_ns) // 1_000_000

    def uncleanable_by_dir(self) -> dict[str, list[PartitionLog]]:
        """Return the uncleanable logs, keyed by log directory path."""
        logs: dict[str, list[PartitionLog]] = {log_dir.path: [] for log_dir in self._logs.dirs}
        for entry in self.failure_tracker.uncleanable_entries:
            logs.setdefault(os.path.dirname(entry.log.path), []).append(entry.log)
        return logs

    def is_cleaning(self, tp: TopicPartition) -> bool:
        """Return whether a pass is in progress for the partition.

        Args:
            tp: The partition, which need not be hosted or compacted.
        """
        return tp in self._passes

    def request_scan(self) -> None:
        """Look for cleanable logs without waiting for log.cleaner.backoff.ms."""
        self.is_busy = self.is_enabled
        self._scan_requested.set()

    async def split(self, log: PartitionLog, base_offset: int, segment_bytes: int) -> None:
        """Split a sealed segment into segments of about `segment_bytes`, unless its log cannot be cleaned now."""
        while self.is_enabled and not self.is_closing and not self._should_skip(log):
            try:
                planned = log.compaction.create_split_task(base_offset, segment_bytes, self._config())
            except CheckPending:
                await asyncio.sleep(MIN_BACKOFF_MS / 1000)
                continue
            if planned is not None:
                logger.info("splitting a segment for the disk budget partition=%s base_offset=%d", log.tp, base_offset)
                await self._spawn_pass(log, *planned).done.wait()
            return

    def abort(self, tp: TopicPartition, reason: str) -> None:
        """Abort the partition's pass, if any, without waiting for it to finish."""
        cleaning_pass = self._passes.get(tp)
        if cleaning_pass is not None:
            cleaning_pass.abort(reason)

    async def pause(self, tp: TopicPartition) -> None:
        """Abort the partition's pass, wait for it to finish, and prevent new passes.

        Pauses are counted: each call needs a matching call to `resume`.
        """
        self._pause_counts[tp] += 1
        self.abort(tp, "cleaning of the log is paused")
        cleaning_pass = self._passes.get(tp)
        if cleaning_pass is not None:
            await cleaning_pass.done.wait()

    def resume(self, tp: TopicPartition) -> None:
        """Undo one call to `pause`."""
        assert self._pause_counts[tp] > 0, tp
        self._pause_counts[tp] -= 1
        if not self._pause_counts[tp]:
            del self._pause_counts[tp]
            partition = self._partitions.find(tp)
            if partition is not None and partition.log.config.is_compact:
                self._scan_requested.set()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Abort the passes of logs that were deleted or are no longer compacted.

        Args:
            delta: The committed metadata change, already applied by the partition manager.
        """
        if delta.deleted_topics or delta.changed_configs:
            self._abort_obsolete_passes()
            self.failure_tracker.prune(self._logs.logs.values())
            self._scan_requested.set()
        has_undeleted = any(topic.topic_id in image.retained_topics for topic in delta.created_topics)
        if (delta.deleted_topics or has_undeleted) and not self.is_closing:
            self._tasks.spawn("checkpoint", self.write_checkpoints())

    def _abort_obsolete_passes(self) -> None:
        for cleaning_pass in self._passes.values():
            if cleaning_pass.obsolete_reason:
                cleaning_pass.abort(cleaning_pass.obsolete_reason)

    # --- lifecycle ---

    def start(self) -> None:
        """Start scanning after one backoff interval, so that cleaning does not slow down startup."""
        self.is_enabled = True
        self._tasks.spawn("scan", self._run())

    async def close(self) -> None:
        """Abort all passes, wait for them to finish and stop the child processes."""
        self.is_closing = True
        for cleaning_pass in tuple(self._passes.values()):
            cleaning_pass.abort("the broker is shutting down")
        for cleaning_pass in tuple(self._passes.values()):
            with suppress(StorageFailure):
                await unless_stalled(cleaning_pass.done.wait, cleaning_pass.log.disk)
        if not self._passes:  # a child process that hangs in disk I/O cannot be killed
            await self._tasks.close()
        await self._stop_idle_children()

    async def _run(self) -> None:
        while not self.is_closing:
            with suppress(TimeoutError):
                async with timeout(self.next_scan_delay_ms / 1000):
                    await self._scan_requested.wait()
            self._scan_requested.clear()
            await self.try_scan()
            if self._must_rescan:
                self._must_rescan = False
                await asyncio.sleep(MIN_BACKOFF_MS / 1000)
                self._scan_requested.set()
            if not self._passes and not self._scan_requested.is_set():
                self.is_busy = False

    async def try_scan(self) -> None:
        """Run a scan, logging unexpected exceptions instead of raising them."""
        try:
            await self.scan()
            self.has_last_scan_failed = False
        except Exception as failure:  # One failed scan must not stop the cleaner.
            self.has_last_scan_failed = True
            logger.error("log cleaner scan failed reason=%s", failure, exc_info=exc_info_if_unexpected(failure))

    @property
    def next_scan_delay_ms(self) -> int:
        """Delay until the next scan: log.cleaner.backoff.ms, or less if a retry is due earlier."""
        backoff_ms = self._config().backoff_ms
        retry_ms = self.failure_tracker.next_retry_ms(after_ms=self._last_scan_ms)
        if retry_ms is not None:
            backoff_ms = min(backoff_ms, retry_ms - self._monotonic_ms())
        return max(backoff_ms, MIN_BACKOFF_MS)

    def _monotonic_ms(self) -> int:
        return self._clock.monotonic_ns() // 1_000_000

    # --- selecting logs ---

    async def scan(self) -> None:
        """Start passes on the dirtiest cleanable logs, up to log.cleaner.threads."""
        self._last_scan_ms = self._monotonic_ms()
        candidates = await self._find_cleanable_logs()
        config = self._config()
        now_ns = self._clock.monotonic_ns()
        waiting_since_ns: dict[TopicPartition, int] = {}
        for log, dirty_range in candidates:
            running_count = sum(not running.log.disk.is_stalled for running in self._passes.values())
            if running_count >= config.threads or self.is_closing:
                waiting_since_ns[log.tp] = self._waiting_since_ns.get(log.tp, now_ns)
            elif not log.is_closed and log.tp not in self._passes and log.tp not in self._pause_counts:
                self._start_pass(log, dirty_range, config)
        self._waiting_since_ns = waiting_since_ns
        self._update_rate_limits()
        if not self._passes:
            await self._stop_idle_children()

    async def try_clean_fully(self, log: PartitionLog) -> bool:
        """Clean all sealed segments of a compacted log now, whatever its dirty ratio. Used by `odradek.testing`.

        Returns:
            False if the log is busy or the pass did not complete, so that the call must be repeated.
        """
        if self._should_skip(log) or log.compaction.outdated_offsets or self.is_closing:
            return False
        try:  # ignore the checkpoint, because tombstones in clean segments may have expired
            dirty_range = log.compaction.compute_dirty_range(log.log_start_offset, self._clock.now_ms())
        except CheckPending:
            return False
        incomplete_count = self.stats.failed_pass_count + self.stats.aborted_pass_count
        self._start_pass(log, dirty_range, self._config())
        if (cleaning_pass := self._passes.get(log.tp)) is not None:
            await cleaning_pass.done.wait()
        return incomplete_count == self.stats.failed_pass_count + self.stats.aborted_pass_count

    async def _find_cleanable_logs(self) -> list[LogToClean]:
        """Return the compacted logs that need cleaning, dirtiest first."""
        stats = self.stats
        stats.last_scan_ns = self._clock.monotonic_ns()
        now_ms = self._clock.now_ms()
        max_ratio, max_delay_ms = 0.0, 0
        candidates = []
        has_reset_checkpoint = False
        async for partition in sliced(iter_snapshot(self._partitions)):
            log = partition.log
            if not log.config.is_compact or log.is_closed or self._should_skip(log):
                continue
            dirty_range = self._compute_dirty_range(log, now_ms)
            if dirty_range is None:
                continue
            if dirty_range.needs_checkpoint_reset:
                self._logs.set_cleaner_checkpoint(log.tp, dirty_range.first_dirty_offset)
                has_reset_checkpoint = True
            max_ratio = max(max_ratio, dirty_range.ratio)
            if is_cleanable(dirty_range, log.config):
                max_delay_ms = max(max_delay_ms, dirty_range.compaction_delay_ms)
                candidates.append(LogToClean(log, dirty_range))
        stats.max_dirty_ratio, stats.max_compaction_delay_ms = max_ratio, max_delay_ms
        if has_reset_checkpoint:
            await self.write_checkpoints()
        candidates.sort(key=lambda candidate: candidate.dirty_range.ratio, reverse=True)
        return candidates

    def _should_skip(self, log: PartitionLog) -> bool:
        return (
            log.tp in self._passes
            or log.tp in self._pause_counts
            or log.disk.is_stalled
            or self.failure_tracker.should_skip(log, self._monotonic_ms())
        )

    def _compute_dirty_range(self, log: PartitionLog, now_ms: int) -> DirtyRange | None:
        try:
            return log.compaction.compute_dirty_range(self._logs.cleaner_checkpoint(log.tp), now_ms)
        except CheckPending:
            self._must_rescan |= log.disk.budget is not None and log.disk.budget.needs_compaction
            return None
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
        except StorageError as failure:
            self._mark_uncleanable(log, str(failure), "")
        return None

    def _start_pass(self, log: PartitionLog, dirty_range: DirtyRange, config: CleanerConfig) -> None:
        task = log.compaction.create_task(dirty_range, now_ms=self._clock.now_ms(), cleaner_config=config)
        if task is not None:
            # New delete horizons follow the wall clock. Otherwise they would have passed once its step is confirmed.
            retention_ms = task.delete_retention_ms + self._get_ignored_step_ms()
            self._spawn_pass(log, task._replace(delete_retention_ms=retention_ms), dirty_range)

    def _spawn_pass(self, log: PartitionLog, task: CleaningTask, dirty_range: DirtyRange) -> CleaningPass:
        if (budget := log.disk.budget) is not None:  # it leaves room for one group of this size
            task = task._replace(segment_bytes=min(task.segment_bytes, budget.step_bytes))
        cleaning_pass = CleaningPass(log, task, dirty_range, self._clock.monotonic_ns())
        self._passes[log.tp] = cleaning_pass
        cleaning_pass.report_started()
        self._tasks.spawn(f"clean {log.tp}", self._run_pass(cleaning_pass))
        return cleaning_pass

    def _update_rate_limits(self) -> None:
        """Divide log.cleaner.io.max.bytes.per.second among the running passes."""
        bytes_per_second = self._rate_per_pass()
        for cleaning_pass in self._passes.values():
            if cleaning_pass.child is not None:
                cleaning_pass.child.set_rate(bytes_per_second)

    def _rate_per_pass(self) -> float:
        return self._config().io_max_bytes_per_second / max(len(self._passes), 1)

    # --- running a pass ---

    async def _run_pass(self, cleaning_pass: CleaningPass) -> None:
        """Run a pass and handle its failure. This task is never cancelled; `close` waits for it."""
        partition = self._partitions.find(cleaning_pass.tp)
        has_succeeded = False
        try:
            has_succeeded = await self._clean(cleaning_pass)
        except (CleanerProcessDied, CleaningFailed, StorageFailure, OSError) as failure:
            await self._handle_failure(cleaning_pass, failure)
        except Exception:  # An unexpected error fails only this pass, which is retried later.
            logger.exception("cleaning failed topic=%s partition=%d", *cleaning_pass.tp)
            await self._handle_failure(cleaning_pass, CleanerProcessDied("internal broker error"))
        finally:
            del self._passes[cleaning_pass.tp]
            cleaning_pass.done.set()
            self._update_rate_limits()
            self._scan_requested.set()
        if has_succeeded and partition is not None and not self.is_closing:
            await self._after_pass(partition)

    async def _clean(self, cleaning_pass: CleaningPass) -> bool:
        """Compact the log in a child process, install the output and return whether the pass completed."""
        child = cleaning_pass.child = await self._acquire_child()
        if cleaning_pass.abort_reason:
            child.kill()
        try:
            result = await child.clean(
                CleanRequest(cleaning_pass.task, self._rate_per_pass()), partial(self._on_progress, cleaning_pass)
            )
        finally:
            cleaning_pass.child = None
            await self._release_child(child)
            if cleaning_pass.install_task is not None:
                await cleaning_pass.install_task
        if cleaning_pass.install_failure is not None:
            raise cleaning_pass.install_failure
        if cleaning_pass.log.is_closed:  # the partition's next log must not get this cleaner checkpoint
            cleaning_pass.abort(cleaning_pass.obsolete_reason)
        if cleaning_pass.abort_reason:
            await self._handle_abort(cleaning_pass, cleaning_pass.abort_reason)
            return False
        assert len(cleaning_pass.installed_groups) == len(result.groups), (
            cleaning_pass.installed_groups,
            result.groups,
        )
        await self._complete_pass(cleaning_pass, result)
        return True

    async def _acquire_child(self) -> CleanerWorker:
        while self._idle_children:
            child = self._idle_children.pop()
            if child.is_alive:
                return child
            await child.wait_closed()
        return await self._start_child()

    async def _release_child(self, child: CleanerWorker) -> None:
        if child.is_alive:
            self._idle_children.append(child)
        else:
            await child.wait_closed()

    async def _stop_idle_children(self) -> None:
        """Stop the idle child processes to free their memory."""
        while self._idle_children:
            child = self._idle_children.pop()
            child.kill()
            await child.wait_closed()

    def _on_progress(self, cleaning_pass: CleaningPass, progress: CleaningProgress) -> None:
        """Handle a progress report, aborting the pass if its log is closed or no longer compacted."""
        if cleaning_pass.obsolete_reason:
            cleaning_pass.abort(cleaning_pass.obsolete_reason)
            return
        cleaning_pass.record_progress(progress, self._clock.monotonic_ns())
        if progress.completed_group is not None:
            cleaning_pass.pending_groups.append(progress.completed_group)
            if cleaning_pass.install_task is None or cleaning_pass.install_task.done():
                cleaning_pass.install_task = self._tasks.spawn(
                    f"install {cleaning_pass.tp}", self._install_pending_groups(cleaning_pass)
                )

    # --- installing cleaned segments ---

    async def _install_pending_groups(self, cleaning_pass: CleaningPass) -> None:
        """Install finished groups in order while the child cleans the next ones.

        This avoids doubling a large log's disk usage and preserves the progress of an aborted pass.
        """
        try:
            while cleaning_pass.pending_groups and not cleaning_pass.abort_reason:
                group = cleaning_pass.pending_groups.popleft()
                if await self._install(cleaning_pass, group):
                    cleaning_pass.installed_groups.append(group)
                else:
                    cleaning_pass.abort(LOG_CHANGED_REASON)
        except StorageFailure as failure:
            cleaning_pass.install_failure = failure
            cleaning_pass.abort("the source segments could not be replaced")

    async def _install(self, cleaning_pass: CleaningPass, group: CleanedGroup) -> bool:
        """Replace a group's source segments; return False if they are no longer in the log or the log is closed.

        Aborting the pass does not interrupt this method.
        """
        log = cleaning_pass.log

        def run_in_executor(step: Callable[[], None]) -> Awaitable[None]:
            return retry_transient_io(partial(self._executors.run, Pool.BACKGROUND, step, disk=log.disk))

        swap = log.compaction.plan_swap(group, cleaning_pass.task.truncation_count)
        if swap is None:
            return False
        await run_in_executor(swap.stage)
        if log.is_closed or not swap.switch():
            await run_in_executor(swap.abort)
            return False
        await run_in_executor(swap.mark_sources_deleted)
        await retry_transient(lambda: None if log.is_closed else swap.commit())
        if log.is_closed:
            return False
        if (budget := log.disk.budget) is not None and not cleaning_pass.task.is_split:  # a split's source is purged
            budget.charge(sum(segment.log_bytes for segment in group.segments))
        await run_in_executor(swap.sync)
        return True

    async def _complete_pass(self, cleaning_pass: CleaningPass, result: CleaningResult) -> None:
        """Advance the cleaner checkpoint once the output is durably installed.

        A crash before this point only causes a redundant pass.
        """
        assert result.end_offset > cleaning_pass.task.first_dirty_offset, result
        if not cleaning_pass.task.is_split:
            self._logs.set_cleaner_checkpoint(cleaning_pass.tp, result.end_offset)
            await self.write_checkpoints()
        self.failure_tracker.record_success(cleaning_pass.tp)
        stats = result.stats
        self.stats.record_pass(
            cleaning_pass.report_completed(result.end_offset, stats, self._clock.monotonic_ns()),
            stats.records_read - stats.records_written,
        )

    # --- failure handling ---

    async def _handle_failure(
        self, cleaning_pass: CleaningPass, failure: CleanerProcessDied | CleaningFailed | StorageFailure | OSError
    ) -> None:
        """Handle an exception from a pass.

        If the pass was aborted or its log has changed, it counts as aborted instead of failed. Otherwise a disk error
        takes the log directory offline, a data error marks the log as uncleanable, and any other error schedules a
        retry.
        """
        abort_reason = cleaning_pass.obsolete_reason or (
            cleaning_pass.abort_reason if cleaning_pass.install_failure is None else ""
        )
        if not abort_reason and cleaning_pass.install_failure is None and cleaning_pass.has_log_changed:
            abort_reason = LOG_CHANGED_REASON
        if abort_reason:
            await self._handle_abort(cleaning_pass, abort_reason)
            return
        self.stats.failed_pass_count += 1
        await self._remove_output(cleaning_pass)
        kind = failure.kind if isinstance(failure, CleaningFailed) else CleanFailureKind.TRANSIENT
        if isinstance(failure, StorageFailure) and not failure.is_transient:
            self._partitions.handle_storage_failure(failure)
        elif kind is CleanFailureKind.DISK:
            self._partitions.handle_storage_failure(
                StorageFailure(f"cannot clean {cleaning_pass.tp}: {failure}", cleaning_pass.log.path)
            )
        elif isinstance(failure, CleaningFailed) and kind is CleanFailureKind.BAD_SECTOR:
            if any(path == failure.details for path, _ in cleaning_pass.log.damaged_ranges()):
                self._mark_uncleanable(cleaning_pass.log, str(failure), "")
            else:  # the check records the damage, or rebuilds the index
                self._partitions.handle_storage_failure(create_read_failure(failure.details))
                self._schedule_retry(cleaning_pass.log)
        elif kind is CleanFailureKind.DATA:
            self._mark_uncleanable(cleaning_pass.log, str(failure), getattr(failure, "details", ""))
        else:
            backoff_ms = self._schedule_retry(cleaning_pass.log)
            logger.warning(
                "cleaning failed topic=%s partition=%d retry_ms=%d reason=%s", *cleaning_pass.tp, backoff_ms, failure
            )

    def _mark_uncleanable(self, log: PartitionLog, reason: str, details: str) -> None:
        logger.error(
            "partition is uncleanable until the broker restarts or cleanup.policy changes topic=%s partition=%d "
            "reason=%s%s",
            *log.tp,
            reason,
            f"\n{details}" if details else "",
        )
        self.failure_tracker.mark_uncleanable(log, reason)

    def _schedule_retry(self, log: PartitionLog) -> int:
        return self.failure_tracker.schedule_retry(log, self._monotonic_ms(), self._config().backoff_ms)

    async def _handle_abort(self, cleaning_pass: CleaningPass, reason: str) -> None:
        """Clean up after a pass that was aborted or whose log has changed."""
        self.stats.aborted_pass_count += 1
        logger.info("cleaning aborted topic=%s partition=%d reason=%s", *cleaning_pass.tp, reason)
        await self._remove_output(cleaning_pass)
        if reason == LOG_CHANGED_REASON:  # an immediate retry would probably hit another change
            self._schedule_retry(cleaning_pass.log)

    async def _remove_output(self, cleaning_pass: CleaningPass) -> None:
        """Remove the pass's `.cleaned` files. Those of a deleted log are removed with its directory."""
        log = cleaning_pass.log
        if log.is_closed:
            return
        try:
            await self._executors.run(Pool.BACKGROUND, log.compaction.remove_cleaned, disk=log.disk)
        except StorageFailure as failure:
            if not log.is_closed:
                self._partitions.handle_storage_failure(failure)
