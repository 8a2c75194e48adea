"""Monitors the log directories and reports their state to the controller.

The controller is informed of replica placements, cordoned directories and directory failures. After a failure the
broker keeps serving the remaining directories, and the affected partitions have no leader in the metadata.

The broker shuts down if its last log directory or the metadata log directory fails. It also shuts down if it cannot
report a failure within log.dir.failure.timeout.ms, because the metadata would keep directing clients to it.

See KIP-112, KIP-858, KIP-1066 and Kafka's BrokerLifecycleManager and AssignmentsManager.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar

from odradek.broker.metadata.controller.directories import DirectoryAssignments
from odradek.broker.metadata.controller.quorum_controller import QuorumController
from odradek.broker.metadata.errors import ControllerClosed
from odradek.broker.metadata.features import supports_cordoned_dirs
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataDelta, MetadataImage
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.single_node import SingleNodeHosting
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.config.constants import MIN_DISK_BUDGET_BYTES
from odradek.config.views import LogManagerConfig
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.disk import MAX_EMERGENCY_BYTES, Disk, PastStall
from odradek.storage.env.fs import DiskSpace
from odradek.storage.env.io_queue import MAX_QUEUED_BYTES
from odradek.storage.env.mounts import is_memory_file_system
from odradek.storage.errors import StorageFailure
from odradek.storage.journal.files import get_max_file_bytes

T = TypeVar("T")

logger = logging.getLogger(__name__)

CHECK_INTERVAL_MS = 2_000
"""Interval between checks of each log directory.

A check costs only three system calls. For comparison, Kafka detects a failed directory when it checkpoints the high
watermarks, every five seconds.
"""
FULL_CHECK_INTERVAL_S = 0.25
STALL_CHECK_INTERVAL_S = 0.1
DEFAULT_MIN_FREE_BYTES = 256 * 1024 * 1024
LOW_SPACE_BYTES = 4 << 30
"""With less than this above the reserve, deleted topics are erased, and a cluster member evicts offloaded segments."""
SMALL_DISK_DIVISOR = 50
"""The default free space reserve and the emergency space each take at most 2% of a file system."""
EMERGENCY_BUDGET_DIVISOR = 100
"""The emergency space takes at most 1% of a disk budget, which fits into the part that producers cannot use."""


class LogDirReporter:
    """Reports log directory events to the controller and shuts the broker down on fatal failures.

    Args:
        is_metadata_dir: Returns whether a directory holds the cluster metadata log.
        on_fatal_error: Called with an error message to shut the broker down.
        timeout_ms: Deadline for reporting a failure (log.dir.failure.timeout.ms).
    """

    def __init__(
        self,
        *,
        logs: LogManager,
        hosting: SingleNodeHosting,
        controller: QuorumController,
        is_metadata_dir: Callable[[LogDir], bool],
        on_fatal_error: Callable[[str], None],
        timeout_ms: int,
    ) -> None:
        self._logs = logs
        self._hosting = hosting
        self._controller = controller
        self._is_metadata_dir = is_metadata_dir
        self._on_fatal_error = on_fatal_error
        self._timeout_ms = timeout_ms
        self._tasks = TaskOwner("directory reports")
        self._offline_dir_ids: set[bytes] = set()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Report the directories chosen for new replicas and the current set of cordoned directories."""
        self.report_assignments(self._hosting.new_directory_assignments(delta))
        cordoned_may_have_changed = delta.features_changed or any(
            kind == BROKER_RESOURCE for kind, _ in delta.changed_configs
        )
        if cordoned_may_have_changed and supports_cordoned_dirs(image):
            self._tasks.spawn("cordoned", self._report_cordoned())

    def report_assignments(self, assignments: DirectoryAssignments) -> None:
        """Start recording the directories of new or recovered logs in the metadata.

        Args:
            assignments: Directory id by partition. It may be empty.
        """
        if assignments:
            self._tasks.spawn("assignments", self._report_assignments(assignments))

    def on_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> None:
        """Report a failed directory to the controller, or shut down if the failure is fatal.

        Args:
            log_dir: The directory, already offline. It is not reported if it never had a directory ID.
        """
        if self._is_metadata_dir(log_dir):
            self._controller.fail(failure)
            self._on_fatal_error(f"the log directory of the cluster metadata failed: {failure}")
        elif not any(self._logs.online_dirs()):
            self._on_fatal_error(f"the last log directory failed: {failure}")
        elif any(log_dir.directory_id):
            self._offline_dir_ids.add(log_dir.directory_id)
            self._tasks.spawn(log_dir.path, self._report_offline(log_dir.path))

    async def _report_assignments(self, assignments: DirectoryAssignments) -> None:
        with suppress(ControllerClosed):  # shutting down; the next startup discovers the assignments
            await self._controller.assign_directories(assignments)

    async def _report_cordoned(self) -> None:
        cordoned_dir_ids = [
            log_dir.directory_id for log_dir in self._logs.online_dirs() if log_dir.path in self._logs.cordoned_paths
        ]
        with suppress(ControllerClosed):  # shutting down; the next startup reports them
            await self._controller.cordon_directories(cordoned_dir_ids)

    async def _report_offline(self, path: str) -> None:
        controller = self._controller
        try:
            async with timeout(self._timeout_ms / 1000):
                await controller.handle_directories_offline(
                    frozenset(self._offline_dir_ids), self._hosting.directory_assignments(controller.image)
                )
        except TimeoutError:
            self._on_fatal_error(
                f"could not notify the controller within log.dir.failure.timeout.ms={self._timeout_ms} "
                f"that log directory {path} has failed"
            )
        except ControllerClosed as error:  # shutting down; the next startup detects the failure
            logger.warning("could not report log directory failure dir=%s reason=%s", path, error)

    async def close(self) -> None:
        """Cancel pending reports; the next startup rediscovers the directory state."""
        await self._tasks.close()


class LogDirMonitor:
    """Periodically verifies that each online log directory exists and measures its disk space.

    Without this check, a removed or unmounted directory could go unnoticed: writes to open files still succeed,
    although the data is lost. Each directory is checked in its own executor, so a hung disk does not delay the others.

    Args:
        partitions: Takes a directory offline when its check fails.
        min_free_bytes: The free space below which a directory is full, or -1 for the default.
    """

    def __init__(
        self, logs: LogManager, partitions: PartitionManager, executors: Executors, min_free_bytes: int = -1
    ) -> None:
        self._min_free_bytes = min_free_bytes
        self._logs = logs
        self._partitions = partitions
        self._executors = executors
        self._disk_space: dict[LogDir, DiskSpace] = {}  # as of the last check

    def start(self, scheduler: Scheduler, metadata_dir: LogDir) -> None:
        """Schedule periodic checks of every online log directory and of `metadata_dir`.

        Args:
            metadata_dir: Directory of the cluster metadata log, which may also be in `log.dirs`.
        """
        for log_dir in dict.fromkeys((*self._logs.dirs, metadata_dir)):
            if log_dir.is_online:
                job = partial(self._check_until_writable, log_dir)
                scheduler.schedule_periodic(f"watch {log_dir.path}", CHECK_INTERVAL_MS, job, initial_delay_ms=0)

    @property
    def disk_space(self) -> Mapping[LogDir, DiskSpace]:
        """Disk space of each online directory in `log.dirs`, as of its last check."""
        return {
            log_dir: self._disk_space[log_dir] for log_dir in self._logs.online_dirs() if log_dir in self._disk_space
        }

    @property
    def volatile_paths(self) -> tuple[str, ...]:
        """The log and metadata directories that are stored in memory."""
        return tuple(each.path for each, space in self._disk_space.items() if is_memory_file_system(space.device_id))

    def spare_bytes(self, log_dir: LogDir) -> int:
        """Return the free space beyond twice the reserve, which a cache may use. Blocks; may run in any thread.

        Raises:
            StorageFailure: The file system could not be queried.
        """
        space = log_dir.disk_space()
        return space.usable_bytes - 2 * (self._get_min_free_bytes(space) + MAX_EMERGENCY_BYTES)

    def get_capacity_bytes(self, space: DiskSpace) -> int:
        """Return how much a directory can store on an otherwise empty volume before it counts as full."""
        emergency_bytes = self._get_max_emergency_bytes(space)
        return space.total_bytes - space.reserved_bytes - self._get_min_free_bytes(space) - emergency_bytes

    def get_missing_bytes(self, space: DiskSpace) -> int:
        """Return how much must be freed so that a volume no longer counts as low on space, or 0."""
        low_bytes = self._get_min_free_bytes(space) + min(LOW_SPACE_BYTES, space.total_bytes // 5)
        return max(0, low_bytes - space.usable_bytes)

    def _get_max_emergency_bytes(self, space: DiskSpace) -> int:
        return min(MAX_EMERGENCY_BYTES, space.total_bytes // SMALL_DISK_DIVISOR)

    def _get_min_free_bytes(self, space: DiskSpace) -> int:
        default_bytes = min(DEFAULT_MIN_FREE_BYTES, space.total_bytes // SMALL_DISK_DIVISOR)
        return self._min_free_bytes if self._min_free_bytes >= 0 else default_bytes

    async def check(self, log_dir: LogDir) -> None:
        """Check one directory and take it offline if it was removed, replaced or is inaccessible."""
        if not log_dir.is_online:
            return
        try:
            measure = partial(self._measure, log_dir)
            self._disk_space[log_dir] = await self._executors.run(Pool.METADATA, measure, disk=log_dir.disk)
        except StorageFailure as failure:
            self._partitions.handle_log_dir_failure(log_dir, failure)

    async def _check_until_writable(self, log_dir: LogDir) -> None:
        was_full = log_dir.disk.is_full  # a write found no space
        await self.check(log_dir)
        if not was_full and not log_dir.disk.is_full:
            return
        logger.warning("log directory full, rejecting produce requests dir=%s", log_dir.path)
        while log_dir.disk.is_full and log_dir.is_online:
            await asyncio.sleep(FULL_CHECK_INTERVAL_S)
            await self.check(log_dir)
        if log_dir.is_online:
            logger.info("log directory has free space again dir=%s", log_dir.path)

    def _measure(self, log_dir: LogDir) -> DiskSpace:
        """Update whether the disk is full, and restore its emergency space. Blocks on disk I/O."""
        log_dir.disk.tracker.track(log_dir.ensure_present)
        space, disk = log_dir.disk_space(), log_dir.disk
        limit_bytes = self._get_max_emergency_bytes(space)
        min_free_bytes = self._get_min_free_bytes(space)
        if (budget := disk.budget) is not None:
            # The size of a budget is unknown until its first check.
            limit_bytes = min(limit_bytes, (budget.max_bytes or MIN_DISK_BUDGET_BYTES) // EMERGENCY_BUDGET_DIVISOR)
            if budget.max_bytes:
                disk.tracker.track(disk.trim_emergency_space, limit_bytes)
        disk.emergency_bytes, disk.journal_file_bytes = limit_bytes, get_max_file_bytes(space.usable_bytes)
        if space.usable_bytes >= 2 * disk.emergency_bytes:
            disk.tracker.track(disk.allocate_emergency_space)
        disk.spare_bytes = space.usable_bytes - min_free_bytes
        disk.is_low = self.get_missing_bytes(space) > 0
        if space.usable_bytes < min_free_bytes:
            disk.is_full = True
        elif disk.postponed_renames or (disk.is_full and space.usable_bytes >= min_free_bytes + disk.emergency_bytes):
            try:
                disk.is_full = disk.is_blocked or not log_dir.try_write()  # inodes or a quota may still be exhausted
            except OSError as error:
                raise StorageFailure(f"cannot write to {log_dir.path}: {error}", log_dir.path) from error
        return space


class DiskStallMonitor:
    """The broker's only detector of disk stalls. It also starts and stops the I/O queues of the isolated disks.

    A disk that is not isolated is only marked as overdue, for the log, health checks and metrics. The broker cannot
    work without it, so requests keep waiting.

    Args:
        partitions: Notified when a disk's state changes.
        executors: Stop waiting for a stalled disk at shutdown.
        config: Provides the ages at which an operation is overdue, and at which startup abandons its directory.
        while_blocked: Called by every check that finds a blocked disk.
        fails_stalled_dirs: Whether a directory goes offline when it has stalled for log.dir.failure.timeout.ms.
    """

    def __init__(
        self,
        logs: LogManager,
        partitions: PartitionManager,
        executors: Executors,
        config: LogManagerConfig,
        *,
        while_blocked: Callable[[], None],
        fails_stalled_dirs: bool,
    ) -> None:
        self._disks = [log_dir.disk for log_dir in logs.dirs]
        self._queues = {log_dir: log_dir.disk.queue for log_dir in logs.dirs if log_dir.disk.queue is not None}
        self._partitions = partitions
        self._executors = executors
        self._timeout_s = config.dir_stall_timeout_ms / 1000
        self._startup_timeout_s = config.dir_startup_timeout_ms / 1000
        self._failure_timeout_s = config.dir_failure_timeout_ms / 1000
        self._has_started = False
        self._blocked_dirs: set[LogDir] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._while_blocked = while_blocked
        self._fails_stalled_dirs = fails_stalled_dirs
        self.is_stopping = False  # a stalled directory then goes offline, so that the others can close cleanly

    def watch_startup(self) -> None:
        """Abandon any disk that hangs before `start`. Its operations then fail, which takes its directory offline."""
        self._check()

    async def run_startup_step(self, step: Callable[[], T]) -> T:
        """Run a step that may use every disk. If one is isolated, use a thread, so that health probes get a response.

        Nothing else uses the logs during startup, so the step may change them.
        """
        if not self._queues:
            return step()

        def run() -> T:
            self.limit_waits()
            return step()

        try:
            return await self._executors.run(Pool.METADATA, run)
        finally:
            self.limit_waits()

    def limit_waits(self) -> None:
        """Apply the startup timeout to the calling thread, which uses all disks, instead of the previous caller."""
        for queue in self._queues.values():
            queue.limit_waits(self._startup_timeout_s)

    def start(self) -> None:
        """Isolate the disks. Until then, startup waits for them up to its timeout."""
        self._has_started = True
        for log_dir, queue in self._queues.items():
            queue.start(asyncio.get_running_loop(), self._partitions.handle_storage_failure)
            if queue.is_abandoned:
                self._partitions.handle_log_dir_failure(log_dir, log_dir.disk.unavailable_error())
        if self._queues:
            # Freeing a large block raises glibc's trim threshold, so that queued writes reuse pages without faults.
            bytes(MAX_QUEUED_BYTES)

    def close(self) -> None:
        """Stop the queues, after the logs have been closed."""
        if self._timer is not None:
            self._timer.cancel()
        for log_dir, queue in self._queues.items():
            queue.stop()
            if log_dir.disk.tracker.blocked_seconds > STALL_CHECK_INTERVAL_S:
                self._executors.abandon(log_dir.disk)

    def _check(self) -> None:
        interval_s = STALL_CHECK_INTERVAL_S if self._queues else self._timeout_s / 5  # a report is not urgent
        self._timer = asyncio.get_running_loop().call_later(interval_s, self._check)
        for disk in self._disks:
            self._update_overdue(disk)
        for log_dir, queue in self._queues.items():
            disk, seconds = log_dir.disk, log_dir.disk.tracker.blocked_seconds
            was_stalled, disk.is_stalled = disk.is_stalled, disk.is_overdue
            if disk.is_stalled and not was_stalled:
                logger.warning("log directory stalled dir=%s blocked_s=%.1f", log_dir.path, seconds)
            if not self._has_started:
                if queue.is_abandoned or seconds >= self._startup_timeout_s or (self.is_stopping and disk.is_stalled):
                    queue.abandon()
                    self._executors.abandon(log_dir.disk)
                continue
            if disk.is_blocked != (log_dir in self._blocked_dirs):
                self._blocked_dirs ^= {log_dir}
                for partition in self._partitions:
                    if partition.log.disk is disk:
                        partition.on_disk_state_changed()
            if disk.is_blocked:
                self._while_blocked()
            if self._fails_stalled_dirs and disk.is_stalled and seconds >= self._failure_timeout_s:
                self._partitions.handle_log_dir_failure(log_dir, disk.unavailable_error())
            if self.is_stopping and disk.is_blocked:
                self._partitions.handle_log_dir_failure(log_dir, disk.unavailable_error())
                self._executors.abandon(log_dir.disk)

    def _update_overdue(self, disk: Disk) -> None:
        """Report the start and the end of a stall. Only the end is noticed if the stall has blocked the event loop."""
        seconds = disk.tracker.blocked_seconds
        was_overdue, disk.is_overdue = disk.is_overdue, seconds >= self._timeout_s
        if disk.is_overdue:
            if not was_overdue and disk.queue is None:  # in a thread, because the output may go to the same disk
                message = "log directory is slow or not responding dir=%s blocked_s=%.1f"
                disk.threads.start("stall-warning", partial(logger.warning, message, disk.path, seconds))
        elif (seconds := disk.tracker.pop_longest_seconds()) >= self._timeout_s:
            disk.past_stalls.append(PastStall(disk.threads.monotonic_s(), seconds))
            logger.warning("log directory responds again dir=%s blocked_s=%.1f", disk.path, seconds)
