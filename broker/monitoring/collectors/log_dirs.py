"""Collectors for disk space, log recovery, retention, compaction, flushes and log directory moves.

A move copies a replica to another log directory on this broker (AlterReplicaLogDirs).

Each function named `*_sources` yields metric sources, which pair a metric definition with a callback that reads its
current value on every scrape. A `TableSource` reads several metrics together: each of its rows holds the label values
and one value per metric.

The generators here may yield None in place of a sample. It is not exported; it marks a point in a long scan at which
the scrape may pause so that the event loop can serve clients.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.dir_monitor import LogDirMonitor
from odradek.broker.background.durability import DurabilityManager
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.background.moves.move import LogDirMove
from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.damage import find_damaged_partitions
from odradek.broker.monitoring.metrics.catalog import custom, jmx
from odradek.broker.monitoring.metrics.sources import (
    AnySource,
    HistogramSource,
    MetricSource,
    Sample,
    TableRow,
    TableSource,
    histogram_source,
    scalar_source,
)
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD
from odradek.storage.dirs.loader import LogDirLoader
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.fs import DiskSpace
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import SegmentDeletionReason


def log_dir_sources(components: MonitoredComponents) -> Iterator[AnySource]:
    """Yield the sources for log directory and log maintenance metrics."""
    yield scalar_source(custom.RETENTION_RUN_SECONDS, lambda: components.retention.last_run_duration_seconds)
    yield MetricSource(
        custom.DELETED_SEGMENTS, lambda: _deletion_reason_samples(components.log_manager.stats.deleted_segments)
    )
    yield MetricSource(
        custom.DELETED_BYTES, lambda: _deletion_reason_samples(components.log_manager.stats.deleted_bytes)
    )
    yield from _durability_sources(components.durability)
    yield HistogramSource(
        custom.FSYNC_SECONDS,
        lambda: (((directory,), histogram) for directory, histogram in components.fsync_stats.latency_by_dir.items()),
    )
    yield from _recovery_sources(components.recovery)
    yield MetricSource(
        custom.LOG_DAMAGED,
        lambda: (((tp.topic, str(tp.partition), text), 1) for tp, text in find_damaged_partitions(components).items()),
    )
    yield scalar_source(custom.RESTORED_BATCHES, lambda: components.log_manager.stats.restored_batches)
    yield scalar_source(custom.SCRUBBED_BYTES, lambda: components.log_manager.stats.scrubbed_bytes)
    yield from _dir_status_sources(components.log_manager, components.log_dir_monitor)
    yield from _cleaner_sources(components.cleaner)
    yield from _log_dir_move_sources(components.log_dir_moves)


def _recovery_sources(recovery: LogRecoveryManager) -> Iterator[MetricSource]:
    yield scalar_source(custom.RECOVERY_SECONDS, lambda: recovery.elapsed_seconds)
    yield MetricSource(
        jmx.LOGS_TO_LOAD, lambda: _recovery_dir_samples(recovery, lambda loader: loader.remaining_log_count)
    )
    yield MetricSource(jmx.SEGMENTS_TO_RECOVER, lambda: _recovery_thread_samples(recovery))
    yield MetricSource(
        custom.RECOVERY_BYTES, lambda: _recovery_dir_samples(recovery, lambda loader: loader.scanned_bytes)
    )
    yield MetricSource(
        custom.RECOVERY_BYTES_EXPECTED, lambda: _recovery_dir_samples(recovery, lambda loader: loader.bytes_to_scan)
    )
    yield MetricSource(
        custom.RECOVERY_TRUNCATED_BYTES,
        lambda: _recovery_dir_samples(recovery, lambda loader: loader.truncated_bytes),
    )


def _dir_status_sources(log_manager: LogManager, monitor: LogDirMonitor) -> Iterator[AnySource]:
    yield scalar_source(jmx.OFFLINE_DIR_COUNT, lambda: sum(not log_dir.is_online for log_dir in log_manager.dirs))
    yield MetricSource(
        jmx.DIR_OFFLINE, lambda: (((log_dir.path,), int(not log_dir.is_online)) for log_dir in log_manager.dirs)
    )
    yield MetricSource(
        custom.DIR_CORDONED,
        lambda: (((log_dir.path,), int(log_dir.path in log_manager.cordoned_paths)) for log_dir in log_manager.dirs),
    )
    yield MetricSource(
        custom.DIR_FULL, lambda: (((log_dir.path,), int(log_dir.disk.is_full)) for log_dir in log_manager.dirs)
    )
    yield MetricSource(
        custom.DIR_STALLED, lambda: (((log_dir.path,), int(log_dir.disk.is_stalled)) for log_dir in log_manager.dirs)
    )
    yield TableSource((custom.DIR_LOG_COUNT, custom.DIR_SIZE_BYTES), lambda: _dir_usage_rows(log_manager))
    yield MetricSource(custom.DIR_TOTAL_BYTES, lambda: _disk_space_samples(monitor, lambda space: space.total_bytes))
    yield MetricSource(custom.DIR_USABLE_BYTES, lambda: _disk_space_samples(monitor, lambda space: space.usable_bytes))


def _dir_usage_rows(log_manager: LogManager) -> Iterable[TableRow | None]:
    log_counts: Counter[str] = Counter()
    sizes_bytes: Counter[str] = Counter()
    for index, (path, size_bytes) in enumerate(log_manager.log_sizes()):
        log_counts[path] += 1
        sizes_bytes[path] += size_bytes
        if not index % ITEMS_PER_YIELD:
            yield None
    for log_dir in log_manager.online_dirs():
        yield (log_dir.path,), (log_counts[log_dir.path], sizes_bytes[log_dir.path])


def _disk_space_samples(monitor: LogDirMonitor, extract: Callable[[DiskSpace], int]) -> Iterable[Sample]:
    return (((log_dir.path,), extract(space)) for log_dir, space in monitor.disk_space.items())


def _log_dir_move_sources(moves: AlterLogDirsManager) -> Iterator[MetricSource]:
    yield scalar_source(
        jmx.LOG_DIR_MOVES_MAX_LAG, lambda: max((move.offset_lag for move in moves.active_moves()), default=0)
    )
    yield scalar_source(jmx.LOG_DIR_MOVES_FAILING, lambda: moves.failing_count)
    yield scalar_source(custom.MOVES_RUNNING, lambda: len(moves.active_moves()))
    yield scalar_source(custom.MOVES_COMPLETED, lambda: moves.completed_count)
    yield scalar_source(custom.MOVES_COPIED_BYTES, lambda: moves.copied_bytes)
    yield scalar_source(custom.MOVES_THROTTLE_RATE, lambda: moves.throttle.max_bytes_per_second)
    yield MetricSource(
        custom.MOVE_DONE_BYTES, lambda: _log_dir_move_samples(moves, lambda move, _: move.future_log_bytes)
    )
    yield MetricSource(
        custom.MOVE_REMAINING_BYTES, lambda: _log_dir_move_samples(moves, lambda move, _: move.remaining_bytes)
    )
    yield MetricSource(custom.MOVE_LAG, lambda: _log_dir_move_samples(moves, lambda move, _: move.offset_lag))
    yield MetricSource(
        custom.MOVE_RATE, lambda: _log_dir_move_samples(moves, lambda move, now_ns: move.bytes_per_second(now_ns))
    )
    yield MetricSource(
        custom.MOVE_REMAINING_SECONDS,
        lambda: _log_dir_move_samples(moves, lambda move, now_ns: move.remaining_seconds(now_ns)),
    )


def _log_dir_move_samples(
    moves: AlterLogDirsManager, extract: Callable[[LogDirMove, int], float | None]
) -> Iterable[Sample]:
    now_ns = moves.monotonic_ns()
    for move in moves.active_moves():
        sample_value = extract(move, now_ns)
        if sample_value is not None:
            yield (move.tp.topic, str(move.tp.partition), move.source.path, move.destination.path), sample_value


def _cleaner_sources(cleaner: LogCleaner) -> Iterator[AnySource]:
    stats = cleaner.stats
    yield scalar_source(jmx.CLEANER_DEAD_THREADS, lambda: int(cleaner.has_last_scan_failed))
    yield scalar_source(
        jmx.CLEANER_RECOPY_PERCENT,
        lambda: 100 * stats.last_pass.written_bytes // max(stats.last_pass.copy_read_bytes, 1),
    )
    yield scalar_source(jmx.CLEANER_MAX_CLEAN_SECONDS, lambda: int(stats.last_pass.duration_seconds))
    yield scalar_source(jmx.CLEANER_BUFFER_UTILIZATION, lambda: round(100 * stats.last_pass.offset_map_utilization))
    yield scalar_source(jmx.CLEANER_MAX_DELAY_SECONDS, lambda: stats.max_compaction_delay_ms // 1000)
    yield scalar_source(jmx.CLEANER_MAX_DIRTY_PERCENT, lambda: int(100 * stats.max_dirty_ratio))
    yield scalar_source(jmx.CLEANER_SINCE_LAST_RUN, lambda: cleaner.time_since_last_run_ms)
    yield MetricSource(jmx.UNCLEANABLE_PARTITIONS, lambda: _uncleanable_samples(cleaner, lambda log: 1))
    yield MetricSource(jmx.UNCLEANABLE_BYTES, lambda: _uncleanable_samples(cleaner, lambda log: log.size_bytes))
    yield scalar_source(custom.CLEANER_RUNNING, lambda: cleaner.running_count)
    yield TableSource(
        (custom.CLEANER_CURRENT_PASS_READ_BYTES, custom.CLEANER_CURRENT_PASS_REMAINING_BYTES),
        lambda: _cleaning_progress_rows(cleaner),
    )
    yield scalar_source(custom.CLEANER_WAITING, lambda: cleaner.waiting_count)
    yield scalar_source(custom.CLEANER_LONGEST_WAIT_SECONDS, lambda: cleaner.oldest_waiting_seconds)
    yield scalar_source(custom.CLEANER_PASSES, lambda: stats.completed_pass_count)
    yield scalar_source(custom.CLEANER_FAILURES, lambda: stats.failed_pass_count)
    yield scalar_source(custom.CLEANER_ABORTED, lambda: stats.aborted_pass_count)
    yield scalar_source(custom.CLEANER_READ_BYTES, lambda: stats.read_bytes)
    yield scalar_source(custom.CLEANER_WRITTEN_BYTES, lambda: stats.written_bytes)
    yield scalar_source(custom.CLEANER_REMOVED_RECORDS, lambda: stats.removed_records)
    yield scalar_source(custom.CLEANER_SECONDS, lambda: stats.total_pass_seconds)


def _cleaning_progress_rows(cleaner: LogCleaner) -> Iterable[TableRow]:
    return (
        (
            (cleaner_pass.tp.topic, str(cleaner_pass.tp.partition)),
            (cleaner_pass.read_bytes, cleaner_pass.remaining_bytes),
        )
        for cleaner_pass in cleaner.active_passes()
    )


def _uncleanable_samples(cleaner: LogCleaner, extract: Callable[[PartitionLog], int]) -> Iterable[Sample]:
    return (
        ((path,), sum(map(extract, uncleanable_logs)))
        for path, uncleanable_logs in cleaner.uncleanable_by_dir().items()
    )


def _deletion_reason_samples(counts: Mapping[str, int]) -> Iterable[Sample]:
    return (((reason.value,), counts.get(reason.value, 0)) for reason in SegmentDeletionReason)


def _recovery_dir_samples(recovery: LogRecoveryManager, extract: Callable[[LogDirLoader], int]) -> Iterable[Sample]:
    return (((loader.log_dir.path,), extract(loader)) for loader in recovery.loaders)


def _recovery_thread_samples(recovery: LogRecoveryManager) -> Iterable[Sample]:
    return (
        ((loader.log_dir.path, str(index)), worker.remaining_segments)
        for loader in recovery.loaders
        for index, worker in enumerate(loader.worker_progress)
    )


def _durability_sources(durability: DurabilityManager) -> Iterator[AnySource]:
    """Yield the sources for flushes, O_DIRECT writes, background fdatasync calls (writeback) and the page cache."""
    writeback, page_cache = durability.writeback_scheduler, durability.page_cache
    yield histogram_source(custom.FLUSH_SECONDS, durability.flusher.latency_seconds)
    yield histogram_source(custom.DIRECT_WRITE_SECONDS, durability.direct_writes.latency_seconds)
    yield histogram_source(custom.WRITEBACK_SECONDS, writeback.latency_seconds)
    yield scalar_source(custom.WRITEBACKS_RUNNING, lambda: writeback.running_count)
    yield scalar_source(custom.WRITEBACK_WAITS, lambda: writeback.append_pause_count)
    yield scalar_source(custom.WRITEBACK_WAIT_SECONDS, lambda: writeback.append_pause_seconds)
    yield scalar_source(custom.PAGE_CACHE_BYTES, lambda: page_cache.size_bytes)
    yield scalar_source(custom.PAGE_CACHE_DROPPED_BYTES, lambda: page_cache.dropped_bytes)
