"""Keeps each log directory within odradek.log.dir.max.bytes and odradek.log.dir.max.percent.

A step is a twentieth of the budget. Whenever a step has been written to a directory, a check rolls its larger active
segments, so that records can be deleted, compacted and uploaded in small portions. The check then frees space until
two steps are unused: one for the appends until the next check, and one for those that arrive during that check.

See docs/design/adr/0041-strict-retention-and-disk-budget.md.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import os.path
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import accumulate, chain, repeat
from typing import NamedTuple

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.dir_monitor import LogDirMonitor
from odradek.broker.background.retention import RetentionManager
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, wait_for_high_watermarks
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import iter_snapshot, sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.timeouts import timeout
from odradek.config.constants import MIN_DISK_BUDGET_BYTES
from odradek.config.errors import invalid_value
from odradek.config.views import DiskBudgetConfig
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock
from odradek.storage.env.disk import BUDGET_STEPS, STALL_POLL_INTERVAL_S, Disk, DiskBudget
from odradek.storage.env.fs import DiskSpace, FileSystem
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import StorageError, StorageFailure
from odradek.storage.journal.files import get_max_journal_bytes
from odradek.storage.log import reclaim
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.reclaim import OversizedSegment, ReclaimableSegment
from odradek.storage.log.retention import SegmentDeletion
from odradek.storage.segment.names import CLUSTER_METADATA_TOPIC, REMOTE_INDEX_CACHE_DIR
from odradek.storage.types import TopicPartition

MIN_ROLL_BYTES = 64 * 1024
NEGLIGIBLE_FRACTION = 0.01
"""Less than this fraction of the budget is not worth deleting or compacting."""
MAX_CONCURRENT_DELETIONS = 4
CONSUMER_GRACE_MS = 2_000
"""A log is emptied only this long after an append, so that consumers that keep up can fetch its last records."""
MAX_CLEANING_WAIT_S = 20
"""Applies only while producers are waiting, so it is less than the default request.timeout.ms."""
MAX_SPLIT_WAIT_S = 120
MIN_REWRITE_STEPS = 4
"""Large segments that total more than this are from before the budget. The cleaner splits them before a deletion."""
RETRY_INTERVAL_S = 1.0
FREE_SPACE_POLL_INTERVAL_S = 2.0
WARNING_INTERVAL_S = 60

Splits = dict[Partition, list[OversizedSegment]]

logger = logging.getLogger(__name__)


class DirUsage(NamedTuple):
    """The disk space that the broker uses in a log directory. The files of other programs are not included."""

    partitions: list[Partition]
    """Includes those that are being moved to the directory, which count with their full size."""
    used_bytes: int
    deleted_bytes: int
    """The part of `used_bytes` that only waits for file.delete.delay.ms, or belongs to deleted topics."""
    temporary_bytes: int
    """The additional space that the cleaner's output and the journal may need."""
    max_bytes: int
    """The budget or, if that is less or there is none, the capacity of the volume."""
    config: DiskBudgetConfig
    """The settings from which `max_bytes` was derived."""
    volume_free_bytes: int

    @property
    def excess_bytes(self) -> int:
        """The space that a check must free. It is negative while the directory is below that threshold."""
        return self.used_bytes + self.temporary_bytes + 2 * self.max_bytes // BUDGET_STEPS - self.max_bytes

    @property
    def spare_bytes(self) -> int:
        """The space left for producers. It excludes their last batch, and a margin for commits and emergency space."""
        step_bytes = self.max_bytes // BUDGET_STEPS
        reserved_bytes = min(self.config.max_batch_bytes, step_bytes) + step_bytes // 2
        return self.max_bytes - reserved_bytes - self.temporary_bytes - self.used_bytes


class EarlyDeletion(NamedTuple):
    """Records that the disk budget has deleted before their retention ended."""

    tp: TopicPartition
    start_offset: int
    end_offset: int
    size_bytes: int
    timestamp_ms: int
    """The time of the newest of the records."""
    empties_log: bool = False
    """Whether the partition has no records left."""


class DiskBudgetManager:
    """Measures the log directories and frees space in those that exceed their budget.

    Args:
        config: The static config, which applies until `reconfigure`.

    Attributes:
        on_early_deletion: Called after records have become unreadable.
        request_offload: Called by each check, because a member of a cluster can evict only offloaded segments.
        checkpoint_journal: Called when a budget changes, because the existing journal files may be too large for it.
        free_retained_logs: Erases deleted topics, given a directory, the needed bytes and a reason.
    """

    def __init__(
        self,
        *,
        fs: FileSystem,
        clock: Clock,
        logs: LogManager,
        partitions: PartitionManager,
        executors: Executors,
        dir_monitor: LogDirMonitor,
        checkpoints: CheckpointScheduler,
        retention: RetentionManager,
        config: DiskBudgetConfig,
        cleaner: LogCleaner,
    ) -> None:
        self._fs = fs
        self._clock = clock
        self._configured_ms = 0
        self._logs = logs
        self._partitions = partitions
        self._executors = executors
        self._dir_monitor = dir_monitor
        self._checkpoints = checkpoints
        self._retention = retention
        self._config = self._static_config = config
        self._cleaner = cleaner
        self._check_requests = {log_dir: asyncio.Event() for log_dir in logs.dirs}
        self._warnings = {log_dir: LogRateLimiter(WARNING_INTERVAL_S) for log_dir in logs.dirs}
        self._largest_spaces: dict[LogDir, DiskSpace] = {}
        self.on_early_deletion: Callable[[EarlyDeletion], None] = lambda deletion: None
        self.request_offload: Callable[[], None] = lambda: None
        self.checkpoint_journal: Callable[[Disk], Awaitable[None]] | None = None
        self.free_retained_logs: Callable[[LogDir, int, str], Awaitable[bool]] | None = None

    async def start(self, scheduler: Scheduler) -> None:
        """Start one job per directory, which is idle until a check is requested. Raises like `validate_percent`."""
        self._configured_ms = self._clock.now_ms()  # a loaded segment counts as created when it was loaded
        if self._static_config.max_percent > 0 or self._config.max_percent > 0:  # a percentage depends on all volumes
            await asyncio.gather(*map(self._dir_monitor.check, self._logs.dirs))
        if self._static_config.max_percent > 0:
            # A dynamic message.max.bytes must not prevent startup, because only a running broker can change it.
            self.validate_percent(self._static_config.max_percent, self._static_config.min_budget_bytes)
        for log_dir in self._logs.dirs:
            scheduler.schedule_periodic("disk-budget", 0, partial(self._check_when_requested, log_dir))

    def validate_percent(self, percent: int, min_bytes: int | None = None) -> None:
        """Raise InvalidConfig if odradek.log.dir.max.percent would leave a directory less than the minimum budget."""
        min_bytes = min_bytes or self._config.min_budget_bytes
        for log_dir, space in self._dir_monitor.disk_space.items():
            if 0 < space.total_bytes * percent < 100 * min_bytes:
                min_percent = -(-100 * min_bytes // space.total_bytes)
                reason = f"must be at least {min_percent}, so that {log_dir.path} gets the minimum of {min_bytes} bytes"
                raise invalid_value("odradek.log.dir.max.percent", percent, reason)

    def reconfigure(self, config: DiskBudgetConfig) -> None:
        """Enable, change or disable the budgets. Producers wait for the first check of a new budget."""
        if config != self._config:
            self._config, self._configured_ms = config, self._clock.now_ms()
        for log_dir, request in self._check_requests.items():
            if config.max_bytes < 0 and config.max_percent < 0:
                log_dir.disk.budget = None
            else:
                log_dir.disk.budget = log_dir.disk.budget or DiskBudget(request.set)
                request.set()

    # --- measuring and planning ---

    async def measure(self, log_dir: LogDir, max_bytes: int = -1, max_percent: float = -1) -> DirUsage:
        """Measure a directory, whether or not it has a budget.

        Args:
            max_bytes: If positive, a budget to assume instead of the configured one.
            max_percent: Like `max_bytes`, as a percentage.

        Raises:
            StorageFailure: The disk is stalled, or a file operation failed.
        """
        neighbours = self._list_neighbours(log_dir)
        deleted_paths, paths = self._logs.list_deleted_paths(log_dir), _list_other_paths(log_dir)
        neighbour_paths = [
            path for each in neighbours for path in (*self._logs.list_deleted_paths(each), *_list_other_paths(each))
        ]

        def read_sizes() -> tuple[DiskSpace, int, int, int]:
            measure = partial(reclaim.measure_paths, self._fs)
            return log_dir.disk_space(), measure(deleted_paths), measure(paths), measure(neighbour_paths)

        run = partial(self._executors.run, Pool.METADATA, read_sizes, disk=log_dir.disk)
        space, deleted_bytes, used_bytes, neighbour_bytes = await unless_stalled(run, log_dir.disk)
        deleted_bytes += self._measure_retained(log_dir)
        neighbour_bytes += sum(map(self._measure_retained, neighbours))
        used_bytes += deleted_bytes
        partitions, neighbour_disks = [], {each.disk for each in neighbours}
        async for partition in sliced(iter_snapshot(self._partitions)):
            log, future_log = partition.log, self._logs.future_logs.get(partition.tp)
            for disk in {log.disk} if future_log is None else {log.disk, future_log.log_dir.disk}:
                if disk is log_dir.disk:
                    partitions.append(partition)
                    used_bytes += reclaim.estimate_disk_bytes(log)
                elif disk in neighbour_disks:
                    neighbour_bytes += reclaim.estimate_disk_bytes(log)
        config = self._config
        if max_bytes <= 0 and max_percent <= 0:
            max_bytes, max_percent = config.max_bytes, config.max_percent
        max_bytes = self._resolve_budget(log_dir, space, used_bytes + neighbour_bytes, max_bytes, max_percent)
        compaction_bytes, has_journal = 0, False
        async for partition in sliced(partitions):
            compaction_bytes = max(compaction_bytes, _estimate_compaction_bytes(partition.log, max_bytes))
            has_journal |= partition.log.config.journal_enable
        temporary_bytes = compaction_bytes + (get_max_journal_bytes(max_bytes) if has_journal else 0)
        free_bytes = min(space.usable_bytes, log_dir.disk.spare_bytes)
        return DirUsage(partitions, used_bytes, deleted_bytes, temporary_bytes, max_bytes, config, free_bytes)

    def _measure_retained(self, log_dir: LogDir) -> int:
        return sum(self._logs.retained_logs.measure(log_dir).values())

    def _list_neighbours(self, log_dir: LogDir) -> list[LogDir]:
        """Return the other log directories on the same volume."""
        devices = {each: space.device_id for each, space in self._dir_monitor.disk_space.items()}
        device_id = devices.pop(log_dir, None)
        return [each for each in devices if device_id is not None and devices[each] == device_id]

    async def measure_free_bytes(self) -> int:
        """Return how much the online directories can take before they are full or delete records early."""
        total_bytes = 0
        for log_dir in self._logs.dirs:
            with suppress(StorageFailure):
                if log_dir.is_online:
                    usage = await self.measure(log_dir)
                    limit_bytes = usage.max_bytes if log_dir.disk.budget is None else -usage.excess_bytes
                    total_bytes += max(0, min(usage.volume_free_bytes, limit_bytes))
        return total_bytes

    def _resolve_budget(self, log_dir: LogDir, space: DiskSpace, log_bytes: int, max_bytes: int, percent: float) -> int:
        """Return a directory's budget in bytes. `log_bytes` is the usage of all log directories on its volume."""
        # A volume in a shared pool, as with ZFS or APFS, appears to shrink when other programs fill the pool.
        largest = max(space, self._largest_spaces.get(log_dir, space), key=self._dir_monitor.get_capacity_bytes)
        self._largest_spaces[log_dir] = largest
        capacity_bytes = self._dir_monitor.get_capacity_bytes(largest)
        limits = [limit for limit in (max_bytes, capacity_bytes) if limit > 0]  # some file systems report no size
        if percent > 0 and (volume_bytes := largest.total_bytes - largest.reserved_bytes) > 0:
            disks = [each.disk for each in (log_dir, *self._list_neighbours(log_dir))]
            own_bytes = log_bytes + sum(map(_get_reserved_bytes, disks))
            foreign_bytes = min(max(volume_bytes - space.usable_bytes - own_bytes, 0), volume_bytes // 2)
            limits.append(int((volume_bytes - foreign_bytes) * percent / 100))
            limits.append((capacity_bytes - foreign_bytes) // len(disks))
        return max(min(limits, default=1 << 60), MIN_DISK_BUDGET_BYTES)

    async def plan_splits(self, usage: DirUsage, budget_set_ms: int) -> Splits:
        """Select the segments from before the budget that are split before records are deleted. Raises like `plan`."""
        if usage.excess_bytes <= usage.deleted_bytes or not self._cleaner.is_enabled:
            return {}
        splits, total_bytes, step_bytes = {}, 0, usage.max_bytes // BUDGET_STEPS
        max_copy_bytes = usage.volume_free_bytes - step_bytes // 2  # the rest is for the producers
        async for partition in sliced(usage.partitions):
            segments = reclaim.find_oversized(partition.log, usage.max_bytes, budget_set_ms)
            total_bytes += sum(segment.size_bytes for segment in segments)
            if segments := [each for each in segments if each.size_bytes < max_copy_bytes]:
                splits[partition] = segments
        return splits if total_bytes > MIN_REWRITE_STEPS * step_bytes else {}

    async def plan(self, usage: DirUsage, splits: Splits | None = None) -> dict[Partition, list[ReclaimableSegment]]:
        """Select the segments that remove the excess: first local copies of remote data, then the oldest records.

        Args:
            splits: For a preview, the result of `plan_splits`. The segments that it would create are estimated.

        Returns:
            The segments of each log, oldest first. They free too little if the other data is protected or negligible.

        Raises:
            StorageFailure: An index could not be read.
        """
        wanted_bytes, min_age_ms = usage.excess_bytes - usage.deleted_bytes, usage.config.min_retention_ms
        if wanted_bytes <= 0:
            return {}
        candidates, spared = [], await _find_negligible(usage)
        async for partition in sliced(each for each in usage.partitions if each not in spared):
            if splits and partition in splits:
                segments = reclaim.estimate_reclaimable(partition.log, splits[partition], min_age_ms=min_age_ms)
            else:
                segments = reclaim.iter_reclaimable(partition.log, min_age_ms=min_age_ms)
            if first := next(segments, None):  # `merge` would read the first index of all logs without a pause
                candidates.append(zip(chain([first], segments), repeat(partition)))
        plan: dict[Partition, list[ReclaimableSegment]] = {}
        async for segment, partition in sliced(heapq.merge(*candidates, key=_get_deletion_order)):
            plan.setdefault(partition, []).append(segment)
            if (wanted_bytes := wanted_bytes - segment.size_bytes) <= 0:
                break
        # A large last segment can make the deletions in other logs unnecessary.
        sizes = {
            partition: sum(each.size_bytes for each in segments)
            async for partition, segments in sliced(plan.items())
            if segments[-1].is_only_copy
        }
        for partition in _select_smallest(sizes, -wanted_bytes - usage.max_bytes // BUDGET_STEPS):
            del plan[partition]
        return plan

    async def ensure_fits(self, partition: Partition, destination: LogDir) -> None:
        """Raise a transient StorageFailure if a move would fill the destination's budget with protected data."""
        if destination.disk.budget is None:
            return
        usage = await self.measure(destination)
        usage = usage._replace(
            partitions=[*usage.partitions, partition],
            used_bytes=usage.used_bytes + reclaim.estimate_disk_bytes(partition.log),
        )
        freed_bytes = sum(segment.size_bytes for segments in (await self.plan(usage)).values() for segment in segments)
        if usage.deleted_bytes + freed_bytes < usage.excess_bytes:
            logger.warning("move does not fit into the disk budget partition=%s to=%s", partition.tp, destination.path)
            raise destination.disk.create_space_error(f"has no space for {partition.tp} in its disk budget")

    # --- checks ---

    async def _check_when_requested(self, log_dir: LogDir) -> None:
        request, disk = self._check_requests[log_dir], log_dir.disk
        while self._config.max_percent > 0 and not request.is_set():
            with suppress(TimeoutError):
                async with timeout(FREE_SPACE_POLL_INTERVAL_S):
                    await request.wait()
            if disk.budget is not None and disk.spare_bytes < disk.budget.step_bytes:
                request.set()  # other programs are filling the volume, and a full volume gets no appends
        await request.wait()
        request.clear()
        budget = log_dir.disk.budget
        if budget is None:
            return
        budget.start_step()
        try:
            is_stuck = not log_dir.is_online or not await self._check(log_dir, budget)
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
            is_stuck = True
        except Exception:  # producers must not keep waiting for the check
            logger.exception("disk budget check failed dir=%s", log_dir.path)
            is_stuck = True
        budget.is_exhausted = budget.is_used_up and (is_stuck or budget.is_exhausted)
        if log_dir.is_online and (is_stuck or budget.is_used_up):
            await asyncio.sleep(RETRY_INTERVAL_S if is_stuck else 0)
            request.set()

    async def _check(self, log_dir: LogDir, budget: DiskBudget) -> bool:
        """Roll segments and free space. Return False if producers have no space and nothing could be freed."""
        usage = await self._update(log_dir, budget)
        config = usage.config
        await self._roll_segments(usage)
        self.request_offload()
        has_freed = False

        async def free(delete: Callable[[DirUsage], Awaitable[bool]]) -> bool:
            nonlocal usage, has_freed
            if has_deleted := usage.excess_bytes > 0 and await delete(usage):
                await self._checkpoints.purge_now(log_dir)
                usage, has_freed = await self._update(log_dir, budget, usage), True
            return has_deleted

        await free(self._has_deleted_files)
        await free(self._delete_expired)
        while await free(partial(self._erase_deleted_topics, log_dir)):
            pass
        usage = await self._compact(log_dir, budget, usage)
        if splits := await self.plan_splits(usage, self._configured_ms):
            await self._split(log_dir, budget, usage, splits)
            usage = await self._update(log_dir, budget, usage)
        if usage.config != config or self._cleaner.is_closing:  # the next check repeats the rolls and splits
            return True
        while await free(partial(self._erase_deleted_topics, log_dir)):  # a topic may have been deleted meanwhile
            pass
        await free(self._delete_planned)
        if has_freed or usage.spare_bytes > 0:
            return True
        self._cleaner.request_scan()
        if self._warnings[log_dir].allow(asyncio.get_running_loop().time()):
            logger.warning(
                "disk budget is filled with protected data, rejecting produce requests dir=%s used_bytes=%d "
                "max_bytes=%d largest_partition=%s",
                log_dir.path,
                usage.used_bytes,
                usage.max_bytes,
                max([(each.log.size_bytes, str(each.tp)) for each in usage.partitions], default=(0, "none"))[1],
            )
        return False

    async def _update(self, log_dir: LogDir, budget: DiskBudget, previous: DirUsage | None = None) -> DirUsage:
        """Measure a directory. The budget stays that of `previous`, because some file systems free space late."""
        written_bytes = budget.written_bytes  # the measurement may miss later appends
        usage = await self.measure(log_dir, previous.max_bytes if previous and previous.config == self._config else -1)
        is_changed = abs(usage.max_bytes - budget.max_bytes) > budget.step_bytes  # the size of some volumes fluctuates
        if is_changed:
            logger.info(
                "disk budget dir=%s max_bytes=%d used_bytes=%d", log_dir.path, usage.max_bytes, usage.used_bytes
            )
        budget.update(max_bytes=usage.max_bytes, max_written_bytes=written_bytes + usage.spare_bytes)
        if is_changed and self.checkpoint_journal is not None:
            with suppress(StorageFailure):  # it has been handled, and the periodic checkpoint tries again
                await self.checkpoint_journal(log_dir.disk)
            return await self._update(log_dir, budget)
        return usage

    async def _roll_segments(self, usage: DirUsage) -> None:
        """Roll the larger active segments. The others total at most two steps, or MIN_ROLL_BYTES each."""
        partitions = [each for each in usage.partitions if each.log.active_segment.size >= MIN_ROLL_BYTES]
        min_bytes = 2 * usage.max_bytes // BUDGET_STEPS // max(len(partitions), 4)
        await self._roll(partitions, min_bytes)

    async def _roll(self, partitions: list[Partition], min_bytes: int) -> int:
        """Roll the active segments that have at least `min_bytes`, and return their total size."""
        total_bytes, compacted = 0, {}
        async for partition in sliced(partitions):
            log = partition.log
            is_writable = partition.failure is None and not (log.is_closed or log.disk.is_full or log.disk.is_stalled)
            if not is_writable or (size_bytes := log.active_segment.size) < min_bytes:
                continue
            try:
                log.roll()
                total_bytes += size_bytes
            except StorageFailure as failure:
                self._partitions.handle_storage_failure(failure)
            except StorageError as failure:  # the log is corrupt, or its config prevents a roll
                logger.error("cannot roll for the disk budget partition=%s reason=%s", log.tp, failure)
            if log.config.is_compact:
                compacted[partition] = log.log_end_offset
        if compacted:
            await wait_for_high_watermarks(compacted)  # the cleaner skips a segment that awaits its sync
            self._cleaner.request_scan()
        return total_bytes

    async def _compact(self, log_dir: LogDir, budget: DiskBudget, usage: DirUsage) -> DirUsage:
        """Remove obsolete records, so that they do not displace other topics. Return the new usage.

        This waits until the excess is gone or the cleaner has finished. Producers wait at most MAX_CLEANING_WAIT_S.
        """
        config = usage.config
        partitions = [] if log_dir.disk.is_full else await self._plan_compaction(usage)
        budget.needs_compaction = bool(partitions)
        if not partitions:
            return usage
        await self._roll(partitions, MIN_ROLL_BYTES)
        self._cleaner.request_scan()
        blocked_since_ns = self._clock.monotonic_ns()
        while usage.excess_bytes > 0:
            await asyncio.sleep(STALL_POLL_INTERVAL_S)
            now_ns, is_idle = self._clock.monotonic_ns(), not self._cleaner.is_busy
            blocked_since_ns = blocked_since_ns if budget.is_used_up else now_ns
            # Producers must not wait again for a pass that was too slow for the previous check.
            since_ns = min([blocked_since_ns, *(each.started_ns for each in self._cleaner.active_passes())])
            is_overdue = budget.is_used_up and now_ns - since_ns > MAX_CLEANING_WAIT_S * 1e9
            must_stop = is_overdue or log_dir.disk.is_full or self._cleaner.is_closing or config != self._config
            if is_idle or must_stop or self._logs.list_deleted_paths(log_dir):
                await self._checkpoints.purge_now(log_dir)  # the replaced segments could fill the volume
                usage = await self._update(log_dir, budget, usage)
            # Producers continue meanwhile, and their records may account for the remaining excess.
            rolled_bytes = await self._roll(partitions, MIN_ROLL_BYTES if is_idle else budget.step_bytes)
            if must_stop or (is_idle and rolled_bytes < usage.excess_bytes):
                break
        return usage

    async def _plan_compaction(self, usage: DirUsage) -> list[Partition]:
        """Return the compacted partitions, unless they have few dirty records or no records are at risk."""
        partitions, dirty_bytes = [], 0
        async for partition in sliced(usage.partitions if usage.excess_bytes > 0 else ()):
            log = partition.log
            if log.config.is_compact and not log.config.is_cache:
                partitions.append(partition)
                dirty_offset = self._logs.cleaner_checkpoint(log.tp) or 0
                dirty_bytes += sum(each.size for each in log.log_segments() if each.base_offset >= dirty_offset)
        if dirty_bytes < usage.max_bytes * NEGLIGIBLE_FRACTION:
            return []
        segments = chain.from_iterable((await self.plan(usage)).values())
        evictable_bytes = sum(each.size_bytes for each in segments if not each.is_only_copy)
        return partitions if evictable_bytes < usage.excess_bytes else []

    async def _split(self, log_dir: LogDir, budget: DiskBudget, usage: DirUsage, splits: Splits) -> None:
        """Split segments. Producers may exceed the budget meanwhile, and end the splits if the volume runs low."""
        pending = [(partition.log, segment) for partition, segments in splits.items() for segment in segments]
        free_bytes = usage.volume_free_bytes - max(segment.size_bytes for _, segment in pending)
        if not budget.is_exhausted:
            budget.update(max_bytes=usage.max_bytes, max_written_bytes=budget.written_bytes + free_bytes // 2)
        for log, segment in pending:
            if (budget.is_used_up and not budget.is_exhausted) or usage.config != self._config:
                return
            try:
                async with timeout(MAX_SPLIT_WAIT_S):
                    await self._cleaner.split(log, segment.offsets.start, segment.part_bytes)
            except TimeoutError:
                self._cleaner.abort(log.tp, "the split took too long")
                return
            await self._checkpoints.purge_now(log_dir)

    async def _has_deleted_files(self, usage: DirUsage) -> bool:
        return usage.deleted_bytes > 0

    async def _erase_deleted_topics(self, log_dir: LogDir, usage: DirUsage) -> bool:
        free = self.free_retained_logs
        return free is not None and await free(log_dir, usage.excess_bytes, "the disk budget is used up")

    async def _delete_expired(self, usage: DirUsage) -> bool:
        return any([await self._retention.delete_old_segments(each) async for each in sliced(usage.partitions)])

    async def _delete_planned(self, usage: DirUsage) -> bool:
        # A segment that awaits its sync cannot be deleted, so the plan would select newer records or none.
        journaled = (each for each in usage.partitions if each.log.config.journal_enable)
        await wait_for_high_watermarks({each: each.log.log_end_offset for each in journaled})
        planned = await self.plan(usage)
        await _wait_for_consumers(planned)
        plan = iter(planned.items())

        async def work() -> int:
            count = 0
            for partition, segments in plan:
                while self._retention.is_renaming(partition.tp) and not partition.log.disk.is_stalled:  # noqa: ASYNC110
                    await asyncio.sleep(STALL_POLL_INTERVAL_S)
                detach = partial(self._detach, segments[-1], usage.config)
                count += await self._retention.delete_old_segments(partition, detach)
            return count

        return any(await asyncio.gather(*(work() for _ in range(MAX_CONCURRENT_DELETIONS))))

    def _detach(self, last: ReclaimableSegment, config: DiskBudgetConfig, log: PartitionLog) -> SegmentDeletion | None:
        if config != self._config or log.disk.budget is None:  # the operator may have raised or removed the budget
            return None
        start_offset = log.log_start_offset
        deletion = reclaim.detach_reclaimable(log, end_offset=last.end_offset, min_age_ms=config.min_retention_ms)
        if deletion is not None and log.log_start_offset > start_offset:
            early = EarlyDeletion(log.tp, start_offset, log.log_start_offset, deletion.size_bytes, last.timestamp_ms)
            self.on_early_deletion(early._replace(empties_log=log.log_start_offset == log.log_end_offset))
        return deletion


async def _find_negligible(usage: DirUsage) -> set[Partition]:
    """Return the logs that are too small to be worth deleting. They total at most one step."""
    sizes = {
        each: reclaim.estimate_disk_bytes(each.log) - reclaim.LOG_OVERHEAD_BYTES
        async for each in sliced(usage.partitions)
        if 0 < each.log.size_bytes < usage.max_bytes * NEGLIGIBLE_FRACTION
        and reclaim.allows_early_deletion(each.tp.topic, each.log.config)
    }
    return _select_smallest(sizes, usage.max_bytes // BUDGET_STEPS)


def _select_smallest(sizes: dict[Partition, int], max_total_bytes: int) -> set[Partition]:
    ordered = sorted(sizes, key=sizes.__getitem__)
    return set(ordered[: bisect_right(list(accumulate(sizes[each] for each in ordered)), max_total_bytes)])


async def _wait_for_consumers(plan: dict[Partition, list[ReclaimableSegment]]) -> None:
    """Apply CONSUMER_GRACE_MS to the logs that lose all their sealed segments."""
    wait_ms = 0
    async for partition, segments in sliced(plan.items()):
        log, last = partition.log, segments[-1]
        if last.is_only_copy and last.end_offset >= log.active_segment.base_offset:
            wait_ms = max(wait_ms, CONSUMER_GRACE_MS - reclaim.get_age_ms(log, last))
    await asyncio.sleep(wait_ms / 1000)


def _list_other_paths(log_dir: LogDir) -> list[str]:
    """Return the data in a directory that belongs to no online partition."""
    paths = [os.path.join(log_dir.path, name) for name in (f"{CLUSTER_METADATA_TOPIC}-0", REMOTE_INDEX_CACHE_DIR)]
    return paths + [log.path for log in log_dir.offline_logs.values()]


def _get_reserved_bytes(disk: Disk) -> int:
    """Return the broker's space that does not count towards the budget: emergency space and a backup's files."""
    return disk.emergency_bytes + (0 if disk.held_files is None else disk.held_files.retained_bytes)


def _get_deletion_order(candidate: tuple[ReclaimableSegment, Partition]) -> tuple[bool, int]:
    segment, _ = candidate
    return segment.is_only_copy, segment.arrival_ms


def _estimate_compaction_bytes(log: PartitionLog, max_bytes: int) -> int:
    """Return the size of the largest group of segments that the cleaner may rewrite at once.

    The result is at most a quarter of the budget, so that a large segment from before the budget does not displace all
    other topics.
    """
    if not log.config.is_compact:
        return 0
    sizes = [segment.size for segment in log.log_segments()]
    return min(sum(sizes), max(max_bytes // BUDGET_STEPS, *sizes), max_bytes // 4)
