"""Log cleaner state: passes in progress, statistics and failed logs.

A cleaning pass is one compaction of one log. A child process rewrites groups of adjacent segments, and the broker
installs each group by replacing its source segments with the cleaned ones. A scan is the search for logs to clean.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Iterable
from typing import NamedTuple

from odradek.broker.background.cleaner.child import CleanerWorker
from odradek.storage.compaction.plan import DirtyRange
from odradek.storage.compaction.task import CleanedGroup, CleaningProgress, CleaningStats, CleaningTask
from odradek.storage.env.clock import Rng
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

MAX_RETRY_BACKOFF_MS = 600_000
MIN_RETRY_BACKOFF_MS = 1_000
RETRY_JITTER_FRACTION = 0.2

logger = logging.getLogger(__name__)

PROGRESS_LOG_INTERVAL_NS = 10_000_000_000
MEBIBYTE = 1 << 20


class CleaningPassSummary(NamedTuple):
    """Statistics of a completed pass, for the gauges that Kafka reports on a cleaner thread's last run."""

    read_bytes: int = 0  # read to build the offset map and to copy the segments
    copy_read_bytes: int = 0  # read to copy the segments; written_bytes / copy_read_bytes is the fraction retained
    written_bytes: int = 0
    duration_seconds: float = 0.0
    offset_map_utilization: float = 0.0


class CleanerStats:
    """Counters since startup, and the results of the most recent scan and pass."""

    __slots__ = (
        "aborted_pass_count",
        "completed_pass_count",
        "failed_pass_count",
        "last_pass",
        "last_scan_ns",
        "max_compaction_delay_ms",
        "max_dirty_ratio",
        "read_bytes",
        "removed_records",
        "total_pass_seconds",
        "written_bytes",
    )

    def __init__(self, now_ns: int) -> None:
        self.completed_pass_count = 0
        self.failed_pass_count = 0
        self.aborted_pass_count = 0
        self.read_bytes = 0
        self.written_bytes = 0
        self.removed_records = 0
        self.total_pass_seconds = 0.0
        self.last_pass = CleaningPassSummary()
        self.last_scan_ns = now_ns
        self.max_dirty_ratio = 0.0
        self.max_compaction_delay_ms = 0

    def record_pass(self, summary: CleaningPassSummary, removed_records: int) -> None:
        """Add a completed pass to the counters."""
        self.completed_pass_count += 1
        self.read_bytes += summary.read_bytes
        self.written_bytes += summary.written_bytes
        self.removed_records += removed_records
        self.total_pass_seconds += summary.duration_seconds
        self.last_pass = summary


class UncleanableLogEntry(NamedTuple):
    """A log whose data cannot be cleaned, and its cleanup policy at the time of the failure."""

    log: PartitionLog
    cleanup_policy: frozenset[str]
    reason: str


class _RetryState(NamedTuple):
    log: PartitionLog
    failure_count: int
    retry_at_ms: int


class CleanerFailureTracker:
    """Tracks the logs that the cleaner must skip because a pass failed.

    If a log's data caused the failure, the log is uncleanable until the broker restarts or its cleanup policy changes.
    Other failures (a dead child, lack of memory or disk space) are retried with bounded exponential backoff and jitter.
    All times are monotonic.
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._uncleanable: dict[TopicPartition, UncleanableLogEntry] = {}
        self._retries: dict[TopicPartition, _RetryState] = {}

    @property
    def uncleanable_entries(self) -> Collection[UncleanableLogEntry]:
        """The logs marked as uncleanable."""
        return self._uncleanable.values()

    def mark_uncleanable(self, log: PartitionLog, reason: str) -> None:
        """Skip a log until it is replaced or its cleanup policy changes."""
        self._retries.pop(log.tp, None)
        self._uncleanable[log.tp] = UncleanableLogEntry(log, log.config.cleanup_policy, reason)

    def schedule_retry(self, log: PartitionLog, now_ms: int, min_backoff_ms: int) -> int:
        """Record a transient failure and return the backoff in milliseconds."""
        previous = self._retries.get(log.tp)
        failure_count = previous.failure_count + 1 if previous is not None and previous.log is log else 1
        backoff_ms = min(max(min_backoff_ms, MIN_RETRY_BACKOFF_MS) << min(failure_count - 1, 32), MAX_RETRY_BACKOFF_MS)
        random_fraction = (self._rng.int32() & 0xFFFF) / 0x10000
        backoff_ms -= int(backoff_ms * RETRY_JITTER_FRACTION * random_fraction)
        self._retries[log.tp] = _RetryState(log, failure_count, now_ms + backoff_ms)
        return backoff_ms

    def record_success(self, tp: TopicPartition) -> None:
        """Reset the partition's backoff."""
        self._retries.pop(tp, None)

    def should_skip(self, log: PartitionLog, now_ms: int) -> bool:
        """Return whether a log is uncleanable or still backing off."""
        entry = self._uncleanable.get(log.tp)
        if entry is not None:
            if entry.log is log and entry.cleanup_policy == log.config.cleanup_policy:
                return True
            del self._uncleanable[log.tp]
        retry = self._retries.get(log.tp)
        return retry is not None and retry.log is log and now_ms < retry.retry_at_ms

    def prune(self, hosted_logs: Iterable[PartitionLog]) -> None:
        """Drop the entries of logs that are no longer hosted or whose cleanup policy has changed."""
        logs_by_partition = {log.tp: log for log in hosted_logs}
        for tp, entry in tuple(self._uncleanable.items()):
            if logs_by_partition.get(tp) is not entry.log or entry.cleanup_policy != entry.log.config.cleanup_policy:
                del self._uncleanable[tp]
        for tp, retry in tuple(self._retries.items()):
            if logs_by_partition.get(tp) is not retry.log:
                del self._retries[tp]

    def next_retry_ms(self, after_ms: int = -1) -> int | None:
        """Return the time of the earliest retry scheduled after `after_ms`, or None if there is none."""
        return min(
            (retry.retry_at_ms for retry in self._retries.values() if retry.retry_at_ms > after_ms), default=None
        )


class CleaningPass:
    """One in-progress compaction of one log."""

    def __init__(self, log: PartitionLog, task: CleaningTask, dirty_range: DirtyRange, now_ns: int) -> None:
        self.log = log
        self.tp = log.tp
        self.task = task
        self.dirty_range = dirty_range
        self.started_ns = now_ns
        self.progress: CleaningProgress | None = None  # latest report from the child
        self.child: CleanerWorker | None = None  # set while a child runs the task
        self.abort_reason = ""  # set by the first call to abort
        self.pending_groups: deque[CleanedGroup] = deque()  # reported by the child, not yet installed
        self.installed_groups: list[CleanedGroup] = []
        self.install_task: asyncio.Task[None] | None = None  # set with the first finished group
        self.install_failure: StorageFailure | None = None
        self.done = asyncio.Event()  # set once the pass no longer accesses the log
        self._progress_log = LogRateLimiter(PROGRESS_LOG_INTERVAL_NS)
        self._progress_log.allow(now_ns)  # a short pass logs no progress

    def abort(self, reason: str) -> None:
        """Kill the child process. The remaining `.cleaned` files are removed before `done` is set."""
        if not self.abort_reason:
            self.abort_reason = reason
            if self.child is not None:
                self.child.kill()

    @property
    def obsolete_reason(self) -> str:
        """The reason why the log should no longer be cleaned, or an empty string."""
        if self.log.is_closed:
            return "the log is closed"
        return "" if self.log.config.is_compact or self.task.is_split else "cleanup.policy no longer includes compact"

    @property
    def has_log_changed(self) -> bool:
        """Whether another operation removed source segments, which would explain a read failure."""
        replaced = {source for group in self.installed_groups for source in group.sources}
        remaining = tuple(source for source in self.task.sources if source not in replaced)
        return self.log.compaction.plan_swap(CleanedGroup(remaining, ()), self.task.truncation_count) is None

    def report_started(self) -> None:
        """Log the range and size of the pass."""
        logger.info(
            "cleaning started topic=%s partition=%d first_dirty_offset=%d end_offset=%d clean_bytes=%d "
            "dirty_bytes=%d ratio=%.3f max_compaction_lag_exceeded=%s",
            *self.tp,
            self.dirty_range.first_dirty_offset,
            self.dirty_range.first_uncleanable_offset,
            self.dirty_range.clean_bytes,
            self.dirty_range.cleanable_bytes,
            self.dirty_range.ratio,
            self.dirty_range.exceeds_max_compaction_lag,
        )

    @property
    def read_bytes(self) -> int:
        """Bytes read so far, for both building the offset map and copying."""
        return 0 if self.progress is None else self.progress.bytes_read

    @property
    def remaining_bytes(self) -> int:
        """Estimated number of bytes still to be read."""
        progress = self.progress
        return 0 if progress is None else max(progress.bytes_to_read - progress.bytes_read, 0)

    def record_progress(self, progress: CleaningProgress, now_ns: int) -> None:
        """Store a progress report and log it at most every ten seconds."""
        self.progress = progress
        if not self._progress_log.allow(now_ns):
            return
        bytes_per_second = progress.bytes_read * 1e9 / max(now_ns - self.started_ns, 1)
        remaining_bytes = self.remaining_bytes
        logger.info(
            "cleaning progress topic=%s partition=%d read_bytes=%d total_bytes=%d written_bytes=%d mib_per_s=%.1f "
            "eta_s=%s",
            *self.tp,
            progress.bytes_read,
            progress.bytes_to_read,
            progress.bytes_written,
            bytes_per_second / MEBIBYTE,
            f"{remaining_bytes / bytes_per_second:.0f}" if bytes_per_second else "unknown",
        )

    def report_completed(self, end_offset: int, stats: CleaningStats, now_ns: int) -> CleaningPassSummary:
        """Log a summary of the pass and return its statistics."""
        seconds = (now_ns - self.started_ns) / 1e9
        read_bytes = stats.map_bytes_read + stats.copy_bytes_read
        logger.info(
            "cleaning done topic=%s partition=%d end_offset=%d read_bytes=%d written_bytes=%d removed_records=%d "
            "keys=%d took_s=%.3f mib_per_s=%.1f",
            *self.tp,
            end_offset,
            read_bytes,
            stats.bytes_written,
            stats.records_read - stats.records_written,
            stats.map_entries,
            seconds,
            read_bytes / MEBIBYTE / max(seconds, 1e-9),
        )
        return CleaningPassSummary(
            read_bytes=read_bytes,
            copy_read_bytes=stats.copy_bytes_read,
            written_bytes=stats.bytes_written,
            duration_seconds=seconds,
            offset_map_utilization=stats.map_entries / max(stats.map_slots, 1),
        )
