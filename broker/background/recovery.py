"""Loads all logs at startup and closes them at shutdown, in parallel and with progress reports.

All directories are processed concurrently with `num.recovery.threads.per.data.dir` threads each. Closing logs and
syncing them after a crash are I/O-bound and may use more threads. A dynamic change of the thread count applies the
next time logs are loaded or closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from odradek.broker.runtime.executors import Executors, Pool, RunInExecutor
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.stalls import unless_stalled
from odradek.storage.dirs.loader import LogDirCloser, LogDirLoader
from odradek.storage.dirs.manager import LogConfigProvider, LogManager
from odradek.storage.errors import StorageFailure

PROGRESS_INTERVAL_MS = 5_000
MIN_SYNC_THREADS = 8
"""Minimum threads per directory for closing logs, and for syncing them after an unclean shutdown.

File systems batch concurrent fsyncs, so thousands of partitions close several times faster than with two threads.
"""

logger = logging.getLogger(__name__)


class LogRecoveryManager:
    """Runs the LogDirLoader and LogDirCloser of each log directory in executors.

    Args:
        thread_count: Threads per log directory.
    """

    def __init__(
        self,
        logs: LogManager,
        executors: Executors,
        scheduler: Scheduler,
        thread_count: int,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._logs = logs
        self._executors = executors
        self._scheduler = scheduler
        self.thread_count = thread_count  # per directory; dynamically reconfigurable
        self._monotonic_ns = monotonic_ns
        self._started_ns = 0  # set by load
        self._ended_ns = 0  # set by load, 0 until then
        self._progress_timer: asyncio.TimerHandle | None = None

    @property
    def elapsed_seconds(self) -> float:
        """Time spent loading logs so far, or 0 if loading has not started."""
        end_ns = self._ended_ns or (self._monotonic_ns() if self._started_ns else 0)
        return (end_ns - self._started_ns) / 1e9

    @property
    def loaders(self) -> Sequence[LogDirLoader]:
        """The loader of each log directory, with its progress."""
        return self._logs.loaders

    def describe_progress(self) -> str:
        """Return a one-line progress summary, or an empty string if no logs remain to be loaded."""
        return "; ".join(
            _format_progress(loader, self.elapsed_seconds) for loader in self.loaders if loader.remaining_log_count
        )

    async def load(self, config_for: LogConfigProvider, run_step: RunInExecutor) -> None:
        """Load the logs of all directories. An I/O error takes the affected directory offline.

        Args:
            run_step: Runs the blocking steps that span all directories.

        Raises:
            DuplicateLog: Two directories hold a log of the same partition.
            CorruptRecord: A log is corrupt and cannot be recovered.
        """
        self._started_ns = self._monotonic_ns()
        loaders = self._logs.begin_loading(config_for)
        await asyncio.gather(*(self._run(loader, [loader.discover_logs]) for loader in loaders))
        self._progress_timer = self._scheduler.call_later(PROGRESS_INTERVAL_MS, self._log_progress)
        try:
            await asyncio.gather(*map(self._replay_journal, loaders))
            await run_step(self._logs.resolve_duplicate_logs)
            await asyncio.gather(*(self._run(loader, [loader.mark_in_use]) for loader in loaders))
            await asyncio.gather(*map(self._load_dir, loaders))
        finally:
            self._progress_timer.cancel()
            self._ended_ns = self._monotonic_ns()
        await run_step(self._logs.finish_loading)

    async def _run(self, loader: LogDirLoader, calls: Sequence[Callable[[], None]]) -> None:
        """Run a loading phase in threads, unless the directory has failed. Its disk may be abandoned meanwhile."""
        try:
            if loader.failure is None:
                await self._executors.run_parallel(loader.log_dir.disk, calls)
        except StorageFailure as failure:
            loader.failure = failure
            loader.stop()

    async def _replay_journal(self, loader: LogDirLoader) -> None:
        for calls in loader.plan_replay(max(self.thread_count, MIN_SYNC_THREADS)):
            await self._run(loader, calls)

    async def _load_dir(self, loader: LogDirLoader) -> None:
        workers = [loader.add_worker() for _ in range(self.thread_count)]
        path = loader.log_dir.path
        await self._run(loader, [partial(loader.run_worker, worker) for worker in workers[: loader.log_count]])
        if loader.log_count and not loader.is_stopped and loader.failure is None:
            logger.info(
                "logs loaded dir=%s count=%d clean=%s scanned_bytes=%d truncated_bytes=%d took_s=%.3f",
                *(path, loader.log_count, loader.had_clean_shutdown),
                *(loader.scanned_bytes, loader.truncated_bytes, self.elapsed_seconds),
            )

    def _log_progress(self) -> None:
        for loader in self.loaders:
            if loader.remaining_log_count:
                logger.info("loading logs %s", _format_progress(loader, self.elapsed_seconds))
        self._progress_timer = self._scheduler.call_later(PROGRESS_INTERVAL_MS, self._log_progress)

    async def close(self) -> None:
        """Close all logs, then write checkpoints and clean shutdown files.

        An I/O error takes the affected directory offline instead of being raised.
        """
        await asyncio.gather(*map(self._close_unless_stalled, self._logs.begin_closing()))

    async def _close_unless_stalled(self, closer: LogDirCloser) -> None:
        with suppress(StorageFailure):  # the next startup recovers the directory
            await unless_stalled(partial(self._close_dir, closer), closer.log_dir.disk)

    async def _close_dir(self, closer: LogDirCloser) -> None:
        thread_count = min(max(self.thread_count, MIN_SYNC_THREADS), closer.log_count)
        await self._executors.run_parallel(closer.log_dir.disk, [closer.run_worker] * thread_count)
        try:
            write_checkpoints = self._logs.plan_final_checkpoints(closer)
            await self._executors.run(Pool.METADATA, write_checkpoints, disk=closer.log_dir.disk)
        except StorageFailure as failure:
            self._logs.handle_log_dir_failure(closer.log_dir, failure)


def _format_progress(loader: LogDirLoader, elapsed_seconds: float) -> str:
    scanned_bytes, total_bytes = loader.scanned_bytes, loader.bytes_to_scan
    text = f"dir={loader.log_dir.path} remaining_logs={loader.remaining_log_count} total_logs={loader.log_count}"
    if unsynced_count := len(loader.log_dir.journal_replay.unsynced_logs):
        return f"{text} logs_to_sync={unsynced_count}"
    if total_bytes:
        fraction_done = scanned_bytes / total_bytes
        text += (
            f" scanned_bytes={scanned_bytes} total_bytes={total_bytes} "
            f"rate_bytes_per_s={int(scanned_bytes / max(elapsed_seconds, 1e-3))}"
        )
    else:
        fraction_done = 1 - loader.remaining_log_count / loader.log_count
    return text + (f" eta_s={int(elapsed_seconds * (1 / fraction_done - 1))}" if 0 < fraction_done < 1 else "")
