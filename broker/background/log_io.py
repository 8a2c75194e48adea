"""Background disk I/O that makes partition data durable.

DurabilityManager is the entry point. It holds each log directory's journal, and combines four other operations:

- A flush fsyncs a log's files and advances its recovery point.
- A direct write uses O_DIRECT to write the appends that a preallocated log still holds in memory. The write
  of a very large batch to any other log is scheduled in the same way.
- A writeback syncs a `.log` file ahead of the next flush, so that dirty pages do not accumulate.
- An eviction removes synced data from the page cache when the broker-wide limit (PageCacheBudget) is exceeded.

For the first three, the storage layer creates a plan on the event loop: an object that holds everything the I/O needs.
An executor thread runs the plan, and the log's state is then updated on the event loop.

FsyncMetrics measures fsync latency per log directory.
"""

from __future__ import annotations

import asyncio
import logging
import os.path
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import NamedTuple, Protocol

from odradek.broker.partition.admission import AppendQueue
from odradek.broker.partition.journal import Journal
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.descriptors import RETRY_BACKOFF_S
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.dirs.manager import normalize_path
from odradek.storage.env.clock import Clock
from odradek.storage.env.disk import Disk
from odradek.storage.env.disk_fs import find_disk
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull, StorageFailure
from odradek.storage.log.flush import FlushPlan, WritebackPlan
from odradek.storage.log.page_cache import PageCacheBudget, PageEviction
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.direct_io import TailCacheLimit

NO_FLUSH_REQUESTED = -1
FULL_DISK_BACKOFF_S = 0.25

logger = logging.getLogger(__name__)


MAX_OUTSTANDING_WRITEBACKS = 2
"""Limit per partition: one writeback running and one queued. More would only mask a disk that cannot keep up."""

MAX_PLANNED_FLUSHES = 32
"""Limit per log directory, because plans keep their files open while they wait for an executor thread."""

MAX_UNWRITTEN_BYTES_PER_DIR = 32 * 1024 * 1024
MAX_WRITING_LOGS_PER_DIR = 64
"""Above either limit, producers to the preallocated logs of a directory wait. A log that is writing keeps its files
open, and its write is queued ahead of the directory's other I/O."""

MAX_SYNC_PATH_DEPTH = 3
"""Number of path levels searched for the log directory of a synced file: `<log dir>/<partition dir>/<file>`."""


class IoPlan(Protocol):
    """A prepared flush, writeback or direct write."""

    def run(self) -> None:
        """Perform the I/O. May be called from any thread."""


class IoPlanRunner:
    """Runs I/O plans in the log directory's executor and records their latency.

    A failure takes the directory offline, unless a file was missing because its log was deleted or moved while the plan
    ran. A failed fsync is never retried, because the kernel may have dropped the dirty pages.
    """

    def __init__(self, executors: Executors, monotonic_ns: Callable[[], int]) -> None:
        self._executors = executors
        self._monotonic_ns = monotonic_ns

    async def run(self, jobs: Sequence[tuple[Partition, PartitionLog, IoPlan]], latency: Histogram) -> list[bool]:
        """Run plans of one log directory in order, with one call to its thread pool.

        Args:
            jobs: Each plan with its partition and its log, which a log directory move may replace in the meantime.
            latency: Receives the duration of each successful run, in seconds.

        Returns:
            Whether each plan succeeded.
        """
        paths, plans = [log.path for _, log, _ in jobs], [plan for _, _, plan in jobs]
        outcomes: list[float | StorageFailure]
        try:
            outcomes = await self._executors.run(
                Pool.WRITE, lambda: list(map(self._run_timed, plans)), disk=jobs[0][1].disk
            )
        except StorageFailure as failure:
            outcomes = [failure.with_traceback(None)] * len(jobs)
        for (partition, log, _), path, outcome in zip(jobs, paths, outcomes, strict=True):
            if isinstance(outcome, float):
                latency.observe(outcome)
            elif not ((log.is_closed or log.path != path) and isinstance(outcome.__cause__, FileNotFoundError)):
                partition.fail_log_dir(outcome)
        return [isinstance(outcome, float) for outcome in outcomes]

    def _run_timed(self, plan: IoPlan) -> float | StorageFailure:
        started_ns = self._monotonic_ns()
        try:
            plan.run()
        except StorageFailure as failure:
            if failure.__cause__ is not None:  # the frames of a traceback would form a cycle with the result
                failure.__cause__.with_traceback(None)
            return failure.with_traceback(None)
        return (self._monotonic_ns() - started_ns) / 1e9


class DirectWriteScheduler:
    """Writes the in-memory appends of preallocated logs in an executor, one write per log at a time.

    Unlike a page cache write, an O_DIRECT write blocks on the disk, so appends are batched. A write starts in the next
    event loop iteration and includes all appends up to then. Appends that arrive during a write share the next one. A
    write that finds the disk full is retried. Any other failure takes the log directory offline.

    Attributes:
        append_queues: The producers that wait because a disk is behind with its direct writes.
    """

    def __init__(self, runner: IoPlanRunner, tail_caches: TailCacheLimit) -> None:
        self._runner = runner
        self._tasks = TaskOwner("direct writes")
        self._is_closing = False
        self._tail_caches = tail_caches
        self._writing_partitions: dict[Partition, tuple[Disk, int]] = {}  # the disk and the unwritten bytes
        self._unwritten_bytes = Counter[Disk]()
        self._writing_logs = Counter[Disk]()
        self.append_queues: dict[Disk, AppendQueue] = {}
        self.latency_seconds = Histogram()

    def start(self, partition: Partition) -> None:
        """Start writing a log's unwritten appends, unless a write is already running.

        Args:
            partition: Owner of the log. It is notified after each write.
        """
        if partition not in self._writing_partitions:
            self._tasks.spawn(str(partition.tp), self._run(partition))
        self._update_backlog(partition, is_writing=True)

    def _update_backlog(self, partition: Partition, *, is_writing: bool) -> None:
        """Count a log's unwritten bytes towards its disk, and pause or resume that disk's producers."""
        counted = self._writing_partitions.pop(partition, None)
        disk, counted_bytes = counted or (partition.log.disk, 0)
        unwritten_bytes = partition.log.direct_writes.unwritten_bytes if is_writing else 0
        if is_writing:
            self._writing_partitions[partition] = disk, unwritten_bytes
        self._unwritten_bytes[disk] += unwritten_bytes - counted_bytes
        self._writing_logs[disk] += is_writing - (counted is not None)
        queue = self.append_queues.get(disk)
        if (
            self._unwritten_bytes[disk] > MAX_UNWRITTEN_BYTES_PER_DIR
            or self._writing_logs[disk] > MAX_WRITING_LOGS_PER_DIR
        ):
            if queue is None:
                queue = self.append_queues[disk] = AppendQueue(partial(self.append_queues.__delitem__, disk))
            queue.is_paused = True
        elif queue is not None:
            queue.resume()

    async def _run(self, partition: Partition) -> None:
        log = partition.log
        try:
            while (plan := log.direct_writes.plan()) is not None:
                while not all(await self._runner.run([(partition, log, plan)], self.latency_seconds)):
                    if self._is_closing and not log.is_closed:
                        partition.fail_log_dir(StorageFailure("cannot complete a direct write at shutdown", log.path))
                    if not log.is_closed:  # the disk is full
                        await asyncio.sleep(FULL_DISK_BACKOFF_S)
                    if log.is_closed:
                        log.direct_writes.on_write_failed(plan)
                        return
                log.direct_writes.on_write_completed(plan)
                if plan.file.direct_appender is not None and not self._is_closing:
                    self._tail_caches.update(plan.file.direct_appender)
                self._update_backlog(partition, is_writing=True)
                partition.on_written()
        except Exception as failure:  # The write will never complete, so fail the requests that are waiting for it.
            partition.fail_waiting_requests(failure)
            raise
        finally:
            self._update_backlog(partition, is_writing=False)

    async def drain(self, partition: Partition) -> bool:
        """Wait for the partition's in-flight writes and return whether there were any."""
        return await self._tasks.join(str(partition.tp))

    async def close(self) -> None:
        """Wait for all in-flight writes."""
        self._is_closing = True
        self._tail_caches.close()
        await self._tasks.join()


class _PendingFlush:
    """The requests that the next flush of one log must satisfy."""

    __slots__ = ("includes_indexes", "target_offset", "waiters")

    def __init__(self) -> None:
        self.target_offset = NO_FLUSH_REQUESTED  # highest requested offset
        self.includes_indexes = False
        self.waiters: list[asyncio.Future[None]] = []  # completed when the next flush succeeds or fails


def _complete_waiters(waiters: Iterable[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


class _FlushTimer(NamedTuple):
    """A log's flush timer and the flush.ms it was computed from, to detect config changes."""

    handle: asyncio.TimerHandle
    flush_ms: int


class LogFlusher:
    """Flushes partition logs, one flush per log at a time, coalescing concurrent requests.

    Flushes are triggered by appends, flush.ms, segment rolls and recovery point checkpoints. A flush starts in the next
    event loop iteration and serves all requests up to then. Requests that arrive during a flush share the next one.

    flush.ms is enforced by a timer that runs while a log has unflushed data. If log.flush.scheduler.interval.ms is set,
    all logs are also checked periodically, as in Kafka. Unlike the timer, that check reacts to wall clock changes.
    Producers never wait for a flush that flush.ms triggered.
    """

    def __init__(
        self,
        runner: IoPlanRunner,
        now_ms: Callable[[], int],
        on_synced: Callable[[], None],
        on_flushed: Callable[[Partition], None],
    ) -> None:
        self._runner = runner
        self._on_flushed = on_flushed
        self._now_ms = now_ms
        self._on_synced = on_synced
        self._tasks = TaskOwner("flushes")
        self._pending: dict[Partition, _PendingFlush] = {}  # the requests that no flush has begun to serve
        self._running: dict[Partition, asyncio.Task[None]] = {}
        self._slots_by_dir: dict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, MAX_PLANNED_FLUSHES))
        self._retrying: set[Partition] = set()
        self._is_closing = False
        self._timers: dict[Partition, _FlushTimer] = {}
        self._has_flushed_sealed_segments = False  # reset by poll_sealed_segments_flushed
        self.latency_seconds = Histogram()

    @property
    def running_count(self) -> int:
        """Number of partitions with a flush in progress."""
        return len(self._running)

    # --- flush requests ---

    def request_flush(self, partition: Partition, target_offset: int) -> None:
        """Request a flush without waiting for it.

        Args:
            partition: Owner of the log. It is notified when the flush completes.
            target_offset: All records below this offset are flushed.
        """
        self._add_request(partition, target_offset)
        self._start([partition])

    async def flush(self, partition: Partition) -> None:
        """Flush all batches and indexes, and wait until the flush succeeds or fails."""
        waiter = self._add_waiter(partition)
        self._pending[partition].includes_indexes = True
        self._start([partition])
        await waiter

    async def flush_batches(self, partitions: Sequence[Partition]) -> None:
        """Like `flush`, for logs of one disk and without their indexes. The logs share a task and an executor call."""
        waiters = [self._add_waiter(partition) for partition in partitions]
        for partition in partitions:
            if partition.log.direct_writes.has_unwritten:  # its flush would delay the others
                self._start([partition])
        self._start(partitions)
        for waiter in waiters:
            await waiter

    def _add_request(self, partition: Partition, target_offset: int) -> _PendingFlush:
        pending = self._pending.get(partition)
        if pending is None:
            pending = self._pending[partition] = _PendingFlush()
        pending.target_offset = max(pending.target_offset, target_offset)
        return pending

    def _add_waiter(self, partition: Partition) -> asyncio.Future[None]:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._add_request(partition, partition.log.log_end_offset).waiters.append(waiter)
        return waiter

    def _start(self, partitions: Sequence[Partition]) -> None:
        """Start one task for the partitions that have no flush in progress."""
        if idle := [partition for partition in partitions if partition not in self._running]:
            self._running |= dict.fromkeys(idle, self._tasks.spawn(str(idle[0].tp), self._run(idle)))

    def schedule_timed_flush(self, partition: Partition) -> None:
        """Start the flush.ms timer, unless it is running, a flush is pending or the log needs no flush.

        Args:
            partition: Owner of the log. A running timer is restarted if the log's flush.ms has changed.
        """
        timer = self._timers.get(partition)
        if timer is not None:
            if timer.flush_ms == partition.log.config.flush_ms:
                return
            timer.handle.cancel()
            del self._timers[partition]
        if partition in self._running or partition in self._retrying or partition.acknowledgement.has_wal:
            return
        delay_ms = partition.log.durability.ms_until_flush(self._now_ms())
        if delay_ms is not None:
            loop = asyncio.get_running_loop()
            handle = loop.call_later(delay_ms / 1000, self._on_timer, partition)
            self._timers[partition] = _FlushTimer(handle, partition.log.config.flush_ms)

    def _on_timer(self, partition: Partition) -> None:
        del self._timers[partition]
        self._flush_if_due(partition)
        if not partition.log.is_closed:
            self.schedule_timed_flush(partition)  # an intervening flush may have moved the deadline

    def flush_dirty_logs(self, partitions: Iterable[Partition]) -> None:
        """Request a flush of each log whose flush.ms has elapsed."""
        for partition in partitions:
            self._flush_if_due(partition)

    def _flush_if_due(self, partition: Partition) -> None:
        log = partition.log
        if (
            not log.is_closed
            and not partition.acknowledgement.has_wal
            and log.durability.ms_until_flush(self._now_ms()) == 0
        ):
            self.request_flush(partition, log.log_end_offset)

    def poll_sealed_segments_flushed(self) -> bool:
        """Return whether any sealed (non-active) segment was flushed since the previous call, and reset that flag."""
        has_flushed, self._has_flushed_sealed_segments = self._has_flushed_sealed_segments, False
        return has_flushed

    async def drain(self, partition: Partition) -> bool:
        """Wait for the partition's in-flight flushes and return whether there were any."""
        had_flushes = partition in self._running
        while (task := self._running.get(partition)) is not None:
            await asyncio.wait([task])
        return had_flushes

    async def close(self) -> None:
        """Cancel the timers and wait for all in-flight flushes."""
        self._is_closing = True
        for timer in self._timers.values():
            timer.handle.cancel()
        self._timers.clear()
        await self._tasks.join()

    # --- flush execution ---

    async def _run(self, partitions: list[Partition]) -> None:
        requests = {partition: self._pending.pop(partition) for partition in partitions}
        try:
            await self._flush(requests)
        except Exception as failure:  # The flush will never complete, so fail the requests that are waiting for it.
            for partition in partitions:
                partition.fail_waiting_requests(failure)
                _complete_waiters(self._pending.pop(partition, _PendingFlush()).waiters)
            raise
        finally:
            for partition, request in requests.items():
                del self._running[partition]
                _complete_waiters(request.waiters)
        for partition in partitions:
            if partition in self._pending:  # requested during this flush
                self._start([partition])
            elif not partition.log.is_closed:
                self.schedule_timed_flush(partition)
            self._on_flushed(partition)

    async def _flush(self, requests: dict[Partition, _PendingFlush]) -> None:
        jobs: list[tuple[Partition, PartitionLog, FlushPlan]] = []
        logs = [partition.log for partition in requests]
        for partition, request in requests.items():
            with suppress(Exception):  # raised if the partition is no longer online; its log is then closed
                await partition.acknowledgement.wait_until_written(request.target_offset)
        async with self._slots_by_dir[os.path.dirname(logs[0].path)]:
            for (partition, request), log in zip(requests.items(), logs, strict=True):
                if (plan := await self._plan(partition, log, request)) is not None:
                    jobs.append((partition, log, plan))
            results = await self._runner.run(jobs, self.latency_seconds) if jobs else []
        for (partition, log, plan), is_flushed in zip(jobs, results, strict=True):
            if is_flushed:
                log.durability.on_flush_completed(plan)
                self._has_flushed_sealed_segments |= plan.has_sealed_segments
                partition.acknowledgement.on_flushed(plan.target_offset)
                self._on_synced()
            else:
                log.durability.on_flush_failed(plan)
                if not log.is_closed:  # the disk is full, and no fsync has failed
                    self._schedule_retry(partition)

    async def _plan(self, partition: Partition, log: PartitionLog, request: _PendingFlush) -> FlushPlan | None:
        """Return the plan for a request, or None if the log needs no flush or has failed."""
        while not log.is_closed:
            try:
                plan = log.durability.plan_flush(request.target_offset, may_skip_indexes=not request.includes_indexes)
            except StorageFailure as failure:
                if not failure.is_transient or isinstance(failure.os_error, DiskFull):
                    partition.fail_log_dir(failure)
                    break
            else:
                if plan is None:
                    partition.acknowledgement.on_flushed(log.recovery_point)
                else:
                    partition.acknowledgement.on_flush_started(plan.target_offset)
                return plan
            await asyncio.sleep(RETRY_BACKOFF_S)  # until a descriptor is free
        if not log.is_closed:  # the disk is full, which must delay neither the other logs nor a shutdown
            self._schedule_retry(partition)
        return None

    def _schedule_retry(self, partition: Partition) -> None:
        def retry() -> None:
            self._retrying.discard(partition)
            if not self._is_closing:
                self.request_flush(partition, partition.log.log_end_offset)

        if partition not in self._retrying:
            self._retrying.add(partition)
            asyncio.get_running_loop().call_later(FULL_DISK_BACKOFF_S, retry)


class PageCacheEvictor:
    """Evicts file ranges that exceed the page cache budget, in the background.

    Eviction is advisory, so failures are ignored.
    """

    def __init__(self, budget: PageCacheBudget, executors: Executors, fs: FileSystem) -> None:
        self._budget = budget
        self._executors = executors
        self._fs = fs
        self._tasks = TaskOwner("page-cache")

    def start_eviction(self) -> None:
        """Start evicting the ranges that exceed the budget."""
        by_dir: dict[str, list[PageEviction]] = defaultdict(list)
        for eviction in self._budget.pop_evictions():
            by_dir[os.path.dirname(os.path.dirname(eviction.path))].append(eviction)
        for path, evictions in by_dir.items():
            evict = partial(self._evict, evictions)
            self._tasks.spawn("drop", self._executors.run(Pool.BACKGROUND, evict, disk=find_disk(self._fs, path)))

    def _evict(self, evictions: Sequence[PageEviction]) -> None:
        for eviction in evictions:
            try:
                self._fs.drop_cached(eviction.path, eviction.position, eviction.size)
            except OSError as error:
                logger.debug("page cache eviction failed path=%s reason=%s", eviction.path, error)

    async def close(self) -> None:
        """Wait for all in-flight evictions."""
        await self._tasks.join()


class WritebackScheduler:
    """Syncs a partition's `.log` file after every `odradek.log.writeback.window.bytes` of appended data.

    That amount of data is called a window. At most two writebacks per partition are in flight. If another window of
    data is appended before either finishes, appends are paused until one does. This bounds the dirty data that a later
    flush or eviction has to write.

    While the disk keeps up, a log directory runs one writeback at a time. Concurrent ones compete with the event loop
    for the CPU and for the lock of a file's last page, which delays all clients. A partition's second writeback means
    that the disk is falling behind, so it starts immediately, for throughput.
    """

    def __init__(self, runner: IoPlanRunner, monotonic_ns: Callable[[], int], on_synced: Callable[[], None]) -> None:
        self._runner = runner
        self._monotonic_ns = monotonic_ns
        self._on_synced = on_synced
        self._tasks = TaskOwner("write-back")
        self._locks_by_dir: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._outstanding_counts: dict[Partition, int] = {}
        self._paused_since_ns: dict[Partition, int] = {}  # partitions whose appends are paused
        self.latency_seconds = Histogram()
        self.append_pause_count = 0
        self.append_pause_seconds = 0.0

    @property
    def running_count(self) -> int:
        """Number of writebacks in progress."""
        return sum(self._outstanding_counts.values())

    @property
    def paused_count(self) -> int:
        """Number of partitions whose appends are paused because the disk cannot keep up."""
        return len(self._paused_since_ns)

    def start(self, partition: Partition) -> None:
        """Start a writeback of the newly appended data, or pause appends if too many writebacks are in flight.

        Args:
            partition: A partition that has appended a full window since its last writeback.
        """
        if partition in self._paused_since_ns:
            return
        if self._outstanding_counts.get(partition, 0) >= MAX_OUTSTANDING_WRITEBACKS:
            self._paused_since_ns[partition] = self._monotonic_ns()
            self.append_pause_count += 1
            partition.admission.pause_appends()
            return
        log = partition.log
        try:
            plan = log.durability.plan_writeback()
        except StorageFailure as failure:
            partition.fail_log_dir(failure)
            return
        if plan is not None:
            is_behind = partition in self._outstanding_counts
            self._outstanding_counts[partition] = self._outstanding_counts.get(partition, 0) + 1
            self._tasks.spawn(str(partition.tp), self._run(partition, log, plan, is_behind=is_behind))

    async def _run(self, partition: Partition, log: PartitionLog, plan: WritebackPlan, *, is_behind: bool) -> None:
        try:
            async with nullcontext() if is_behind else self._locks_by_dir[os.path.dirname(log.path)]:
                [is_synced] = await self._runner.run([(partition, log, plan)], self.latency_seconds)
            if is_synced:
                log.durability.on_writeback_completed(plan)
                self._on_synced()
            else:
                plan.release()
        finally:
            self._on_complete(partition)

    def _on_complete(self, partition: Partition) -> None:
        remaining = self._outstanding_counts.pop(partition) - 1
        if remaining:
            self._outstanding_counts[partition] = remaining
        since_ns = self._paused_since_ns.pop(partition, None)
        if since_ns is None:
            return
        self.append_pause_seconds += (self._monotonic_ns() - since_ns) / 1e9
        if not partition.log.is_closed:
            self.start(partition)
        partition.admission.resume_appends()

    async def drain(self, partition: Partition) -> bool:
        """Wait for the partition's in-flight writebacks and return whether there were any."""
        return await self._tasks.join(str(partition.tp))

    async def close(self) -> None:
        """Wait for all in-flight writebacks."""
        await self._tasks.join()


class DurabilityManager:
    """Runs direct writes, flushes, writebacks and page cache evictions for all partitions. Implements `BackgroundIo`.

    Args:
        page_cache: Broker-wide limit on written data kept in the page cache.
        fs: Evicts file ranges from the page cache.
        tail_caches: Broker-wide limit on the tail caches of preallocated logs.
    """

    def __init__(
        self,
        executors: Executors,
        clock: Clock,
        page_cache: PageCacheBudget,
        fs: FileSystem,
        on_flushed: Callable[[Partition], None] = lambda partition: None,
        tail_caches: TailCacheLimit | None = None,
    ) -> None:
        runner = IoPlanRunner(executors, clock.monotonic_ns)
        self.page_cache = page_cache
        self.journals: dict[Disk, Journal] = {}  # filled by a single node
        self.get_journal = self.journals.get
        self._evictor = PageCacheEvictor(page_cache, executors, fs)
        self.flusher = LogFlusher(runner, clock.now_ms, self._evictor.start_eviction, on_flushed)
        self.writeback_scheduler = WritebackScheduler(runner, clock.monotonic_ns, self._evictor.start_eviction)
        self.direct_writes = DirectWriteScheduler(runner, tail_caches or TailCacheLimit(sys.maxsize))
        self.start_direct_write = self.direct_writes.start
        self.request_flush = self.flusher.request_flush
        self.schedule_timed_flush = self.flusher.schedule_timed_flush
        self.start_writeback = self.writeback_scheduler.start

    def get_direct_write_queue(self, disk: Disk) -> AppendQueue | None:
        """See `DirectWriteCapacity`."""
        return self.direct_writes.append_queues.get(disk)

    async def remove_from_journal(self, partition: Partition, disk: Disk) -> None:
        """Call `Journal.checkpoint` if a log directory's journal may have entries of a partition."""
        if disk in self.journals and self.journals[disk].may_have_entries(partition):
            await self.journals[disk].checkpoint()

    async def drain(self, partition: Partition) -> None:
        """Wait until a log has no direct write, writeback or flush in flight."""
        while any(
            [
                await scheduler.drain(partition)
                for scheduler in (self.direct_writes, self.writeback_scheduler, self.flusher)
            ]
        ):
            pass

    async def close(self) -> None:
        """Wait for all in-flight I/O; an fsync cannot be cancelled."""
        for journal in self.journals.values():
            await journal.close()
        await self.direct_writes.close()
        await self.writeback_scheduler.close()
        await self.flusher.close()
        await self._evictor.close()


class FsyncMetrics:
    """Measures the latency of every fsync and fdatasync, per log directory. Thread-safe."""

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._lock = threading.Lock()
        self.latency_by_dir: dict[str, Histogram] = {}

    def register_dirs(self, directories: Iterable[str]) -> None:
        """Start recording fsync latency for `directories`, keeping any existing measurements.

        Args:
            directories: Log directory paths. An fsync of a file outside the registered directories is not recorded.
        """
        for directory in map(normalize_path, directories):
            self.latency_by_dir.setdefault(directory, Histogram())

    def run(self, sync: Callable[[int], None], fd: int, path: str) -> None:
        """Run a blocking fsync and record its latency if it succeeds. Implements `RunSync`.

        Args:
            sync: os.fsync or os.fdatasync.
            path: Path of `fd`, which selects the histogram.
        """
        started_ns = self._monotonic_ns()
        sync(fd)
        seconds = (self._monotonic_ns() - started_ns) / 1e9
        histogram = self._find_histogram(path)
        if histogram is not None:
            with self._lock:
                histogram.observe(seconds)

    def _find_histogram(self, path: str) -> Histogram | None:
        for _ in range(MAX_SYNC_PATH_DEPTH):
            histogram = self.latency_by_dir.get(path)
            if histogram is not None:
                return histogram
            path = os.path.dirname(path)
        return None
