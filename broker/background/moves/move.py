"""State, progress and copy steps of a single log directory move.

A move (AlterReplicaLogDirs, KIP-113) copies a partition's log into a future log in the destination directory. Each copy
step appends a bounded amount of data in an executor thread. Finally, the swap replaces the current log with the future
log.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import CallAbandoned, Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.threads import current_threads
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.registry import FutureLog
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import StorageFailure
from odradek.storage.log.copier import CopyStep, LogCopier

logger = logging.getLogger(__name__)

REPEATED_ERROR_LOG_INTERVAL_NS = 60_000_000_000
PROGRESS_LOG_INTERVAL_NS = 10_000_000_000
RATE_WINDOW_NS = 10_000_000_000
RATE_SAMPLES = 10
MEBIBYTE = 1 << 20

GIL_YIELD_SECONDS = 0.0001
"""Duration of each sleep during a copy step; long enough for the event loop thread to acquire the GIL."""


class LogDirMove:
    """An in-progress move of one partition to another log directory. Accessed only on the event loop.

    Args:
        source: The directory that holds the partition's current log.
        future_log: The copy in the destination directory. It already has data if the move is being resumed.
        now_ns: Monotonic time at which the move starts.
    """

    def __init__(self, partition: Partition, source: LogDir, future_log: FutureLog, now_ns: int) -> None:
        self.partition = partition
        self.tp = partition.tp
        self.source_log = partition.log
        self.source = source
        self.future_log = future_log
        self.copier = LogCopier(partition.log, future_log.log)
        self.started_ns = now_ns
        self.retry_at_ns = 0  # set after an error
        self.is_busy = False  # a copy step or the swap is running
        self.is_committing = False  # the swap has begun to update the metadata, so the move can no longer be cancelled
        self.last_error = ""  # empty if the last attempt succeeded
        self.error_log = LogRateLimiter(REPEATED_ERROR_LOG_INTERVAL_NS)
        self.stop_reason = ""  # set once, when the move is stopped
        self.finished = asyncio.Event()  # set once the move no longer accesses the future log
        self._progress_log = LogRateLimiter(PROGRESS_LOG_INTERVAL_NS)
        self._progress_log.allow(now_ns)  # a short move logs no progress
        self._rate_samples: deque[tuple[int, int]] = deque([(now_ns, 0)], maxlen=RATE_SAMPLES)  # (time, copied bytes)

    # --- state ---

    @property
    def is_obsolete(self) -> bool:
        """Whether the source log or the future log is no longer available."""
        return self.future_log.is_detached or self.source_log.is_closed or self.partition.log is not self.source_log

    @property
    def obsolete_reason(self) -> str:
        """The reason why the move is obsolete. Meaningful only if `is_obsolete` is true."""
        for log_dir in (self.source, self.destination):
            if not log_dir.is_online:
                return f"log directory {log_dir.path} is offline"
        return "the partition was removed"

    @property
    def has_succeeded(self) -> bool:
        """Whether the future log has replaced the source log."""
        return self.partition.log is self.future_log.log

    @property
    def is_stopped(self) -> bool:
        """Whether the move was cancelled or is obsolete."""
        return bool(self.stop_reason) or self.is_obsolete

    @property
    def destination(self) -> LogDir:
        """The destination log directory."""
        return self.future_log.log_dir

    @property
    def future_log_bytes(self) -> int:
        """Size of the future log, including bytes copied before a restart."""
        return self.future_log.log.size_bytes

    @property
    def remaining_bytes(self) -> int:
        """Bytes that are still to be copied."""
        return self.copier.remaining_bytes

    @property
    def offset_lag(self) -> int:
        """Number of offsets by which the future log is behind the source log."""
        return self.copier.lag

    def bytes_per_second(self, now_ns: int) -> float:
        """Return the recent copy rate in bytes per second."""
        sample_ns, sample_bytes = self._rate_samples[0]
        return (self.copier.copied_bytes - sample_bytes) * 1e9 / max(now_ns - sample_ns, 1)

    def remaining_seconds(self, now_ns: int) -> float | None:
        """Estimate the remaining time at the current rate; return None if the move is stalled."""
        rate = self.bytes_per_second(now_ns)
        return self.remaining_bytes / rate if rate else None

    def record_progress(self, now_ns: int) -> None:
        """Sample the copy rate and log progress at most every ten seconds."""
        if now_ns - self._rate_samples[-1][0] >= RATE_WINDOW_NS // RATE_SAMPLES:
            self._rate_samples.append((now_ns, self.copier.copied_bytes))
        if self._progress_log.allow(now_ns):
            self._report_progress(now_ns)

    # --- logging ---

    def report_started(self) -> None:
        """Log the source, destination and size of the move."""
        logger.info(
            "move started topic=%s partition=%d from=%s to=%s total_bytes=%d already_copied_bytes=%d",
            *self.tp,
            self.source.path,
            self.destination.path,
            self.source_log.size_bytes,
            self.future_log.log.size_bytes,
        )

    def _report_progress(self, now_ns: int) -> None:
        remaining_seconds = self.remaining_seconds(now_ns)
        logger.info(
            "move progress topic=%s partition=%d to=%s completed_bytes=%d total_bytes=%d lag=%d mib_per_s=%.1f "
            "eta_s=%s",
            *self.tp,
            self.destination.path,
            self.future_log_bytes,
            self.future_log_bytes + self.remaining_bytes,
            self.offset_lag,
            self.bytes_per_second(now_ns) / MEBIBYTE,
            "unknown" if remaining_seconds is None else f"{remaining_seconds:.0f}",
        )

    def report_completed(self, paused_ns: int, now_ns: int) -> None:
        """Log the totals of a completed move."""
        seconds = (now_ns - self.started_ns) / 1e9
        logger.info(
            "move done topic=%s partition=%d from=%s to=%s copied_bytes=%d took_s=%.3f mib_per_s=%.1f "
            "end_offset=%d appends_paused_ms=%.1f",
            *self.tp,
            self.source.path,
            self.destination.path,
            self.copier.copied_bytes,
            seconds,
            self.copier.copied_bytes / MEBIBYTE / max(seconds, 1e-9),
            self.partition.log.log_end_offset,
            paused_ns / 1e6,
        )

    def report_aborted(self) -> None:
        """Log the reason why the move was aborted."""
        logger.info(
            "move aborted topic=%s partition=%d from=%s to=%s copied_bytes=%d reason=%s",
            *self.tp,
            self.source.path,
            self.destination.path,
            self.copier.copied_bytes,
            self.stop_reason,
        )


class CopyStepRunner:
    """Runs copy steps, one per move at a time, in executors separate from flushes and reads.

    Appending small batches competes with the event loop for the GIL. The thread therefore runs each step in small parts
    and sleeps briefly between them. The event loop then waits for at most one part instead of a full GIL switch
    interval.
    """

    def __init__(self, executors: Executors) -> None:
        self._executors = executors

    async def run(self, move: LogDirMove, max_bytes: int, *, should_flush: bool = False) -> None:
        """Copy the next batches of a log to its future log.

        Args:
            max_bytes: Soft limit; at least one whole batch is copied.
            should_flush: Whether to flush the future log afterwards.

        Raises:
            StorageError: The step failed. The future log is revalidated before the next step.
        """
        if move.destination.disk.is_full or move.future_log.is_step_running:  # an abandoned step may still be running
            raise move.destination.disk.unavailable_error()
        await unless_stalled(partial(self._run, move, max_bytes, should_flush), move.source.disk, move.destination.disk)

    async def _run(self, move: LogDirMove, max_bytes: int, should_flush: bool) -> None:
        step = move.copier.plan(max_bytes, should_flush=should_flush)
        future_log, is_abandoned = move.future_log, False
        future_log.begin_step()
        try:
            run_step = partial(_run_step, future_log, step, current_threads.get().sleep)
            await self._executors.run(
                Pool.BACKGROUND, run_step, disk=move.destination.disk, source_disk=move.source.disk
            )
        except CallAbandoned:
            is_abandoned = True  # the thread may resume, so it keeps the future log
            raise
        except BaseException as failure:
            move.copier.on_step_failed(step)
            if isinstance(failure, StorageFailure):
                move.partition.fail_log_dir(failure)  # the caller may have stopped waiting
            raise
        else:
            if (budget := move.destination.disk.budget) is not None:
                budget.charge(step.copied_bytes)
            move.copier.on_step_completed(step)
        finally:
            if not is_abandoned:
                future_log.end_step()


def _run_step(future_log: FutureLog, step: CopyStep, sleep: Callable[[float], None]) -> None:
    while step.run_chunk():
        sleep(GIL_YIELD_SECONDS)
    if step.should_flush:
        future_log.record_flush()
    future_log.unlink_deleted_segments()
