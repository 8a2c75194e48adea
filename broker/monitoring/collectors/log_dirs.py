"""Metrics of disk space, log recovery, retention, flushes, compaction and log directory moves.

- Writeback is a background fdatasync that starts after every `odradek.log.writeback.window.bytes` appended bytes.
- The page cache budget (`odradek.log.page.cache.budget.bytes`) limits how much written log data stays cached.
- A move copies a replica to another log directory on this broker (AlterReplicaLogDirs).
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from odradek.broker.background.moves.move import LogDirMove
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.damage import find_damaged_partitions
from odradek.broker.monitoring.metrics.table import ALL_TOPICS_NOTE, PARTITION_LABELS, MetricSet, Rows, label_items
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.log.retention import SegmentDeletionReason

METRICS = MetricSet[MonitoredComponents]()

log_manager = METRICS.scalars(lambda broker: broker.log_manager)
log_manager.gauge(
    "kafka_log_logmanager_offlinelogdirectorycount",
    "Offline log directories",
    lambda manager: sum(not log_dir.is_online for log_dir in manager.dirs),
)
log_manager.counter(
    "odradek_log_restored_batches",
    "Damaged batch headers and transaction markers that were corrected without loss",
    lambda manager: manager.stats.restored_batches,
)
log_manager.counter(
    "odradek_log_scrubbed_bytes",
    "Bytes of inactive segments checked for damage in the background",
    lambda manager: manager.stats.scrubbed_bytes,
)


def _list_dirs(broker: MonitoredComponents) -> Rows[LogDir]:
    return [((log_dir.path,), log_dir) for log_dir in broker.log_manager.dirs]


jmx_dirs = METRICS.table(("logDirectory",), _list_dirs)
jmx_dirs.gauge(
    "kafka_log_logmanager_logdirectoryoffline",
    "1 if the log directory is offline, otherwise 0",
    lambda log_dir: int(not log_dir.is_online),
)

dirs = METRICS.table(("dir",), _list_dirs)
dirs.gauge(
    "odradek_log_dir_full",
    "1 if the log directory rejects produce requests because its disk is full or its budget is exhausted, otherwise 0",
    lambda log_dir: int(log_dir.disk.is_out_of_space),
)


def _list_stalls(broker: MonitoredComponents) -> Rows[bool]:
    return [((each.path,), each.disk.is_overdue) for each in broker.log_manager.dirs]


stalls = METRICS.table(("dir",), _list_stalls)
stalls.gauge(
    "odradek_log_dir_stalled",
    "1 if an operation on the log directory has exceeded odradek.log.dir.stall.timeout.ms, otherwise 0",
    int,
)


def _list_cordons(broker: MonitoredComponents) -> Rows[bool]:
    manager = broker.log_manager
    return [((log_dir.path,), log_dir.path in manager.cordoned_paths) for log_dir in manager.dirs]


cordons = METRICS.table(("dir",), _list_cordons)
cordons.gauge(
    "odradek_log_dir_cordoned", "1 if the log directory is cordoned (accepts no new partitions), otherwise 0", int
)


class _DirUsage(NamedTuple):
    log_count: int
    size_bytes: int


def _measure_dirs(broker: MonitoredComponents) -> Rows[_DirUsage]:
    log_counts: Counter[str] = Counter()
    sizes_bytes: Counter[str] = Counter()
    for position, (path, size_bytes) in enumerate(broker.log_manager.log_sizes()):
        log_counts[path] += 1
        sizes_bytes[path] += size_bytes
        if not position % ITEMS_PER_YIELD:
            yield None
    for log_dir in broker.log_manager.online_dirs():
        yield (log_dir.path,), _DirUsage(log_counts[log_dir.path], sizes_bytes[log_dir.path])


dir_usage = METRICS.table(("dir",), _measure_dirs)
dir_usage.gauge(
    "odradek_log_dir_logs", "Logs in the log directory, including future logs", lambda usage: usage.log_count
)
dir_usage.gauge(
    "odradek_log_dir_size_bytes",
    "Total size of the log segments in the log directory, including future logs",
    lambda usage: usage.size_bytes,
)

disk_space = METRICS.table(
    ("dir",), lambda broker: [((log_dir.path,), space) for log_dir, space in broker.log_dir_monitor.disk_space.items()]
)
disk_space.gauge(
    "odradek_log_dir_total_bytes",
    "Capacity of the log directory's file system, sampled every 2 s",
    lambda space: space.total_bytes,
)
disk_space.gauge(
    "odradek_log_dir_usable_bytes",
    "Space available to the broker on the log directory's file system, sampled every 2 s",
    lambda space: space.usable_bytes,
)

damage = METRICS.table(
    ("topic", "partition", "detail"),
    lambda broker: (((tp.topic, str(tp.partition), text), 1) for tp, text in find_damaged_partitions(broker).items()),
)
damage.gauge(
    "odradek_log_damaged",
    "1 for each partition that needs `odradek repair`. `detail` has the file, position and offsets of its first damage",
)

# --- recovery ---

recovery = METRICS.scalars(lambda broker: broker.recovery)
recovery.gauge(
    "odradek_log_recovery_seconds",
    "Time taken to load and recover the logs at startup",
    lambda recovery: recovery.elapsed_seconds,
)

loaders = METRICS.table(
    ("dir",), lambda broker: [((loader.log_dir.path,), loader) for loader in broker.recovery.loaders]
)
loaders.gauge(
    "kafka_log_logmanager_remaininglogstorecover",
    "Logs remaining to be loaded during startup",
    lambda loader: loader.remaining_log_count,
)
loaders.gauge(
    "odradek_log_recovery_bytes", "Bytes scanned by log recovery at startup", lambda loader: loader.scanned_bytes
)
loaders.gauge(
    "odradek_log_recovery_expected_bytes",
    "Bytes to scan after an unclean shutdown: the segment containing the recovery point and all later segments",
    lambda loader: loader.bytes_to_scan,
)
loaders.gauge(
    "odradek_log_recovery_cut_bytes",
    "Incomplete or corrupt bytes truncated by log recovery at startup",
    lambda loader: loader.truncated_bytes,
)

recovery_threads = METRICS.table(
    ("dir", "threadNum"),
    lambda broker: [
        ((loader.log_dir.path, str(index)), worker)
        for loader in broker.recovery.loaders
        for index, worker in enumerate(loader.worker_progress)
    ],
)
recovery_threads.gauge(
    "kafka_log_logmanager_remainingsegmentstorecover",
    "Segments remaining in the log that a recovery thread is processing",
    lambda worker: worker.remaining_segments,
)

# --- retention ---

retention = METRICS.scalars(lambda broker: broker.retention)
retention.gauge(
    "odradek_log_retention_run_seconds",
    "Time taken by the last retention pass over all logs",
    lambda retention: retention.last_run_duration_seconds,
)


class _Deletions(NamedTuple):
    segment_count: int
    size_bytes: int


def _list_deletions(broker: MonitoredComponents) -> Rows[_Deletions]:
    stats = broker.log_manager.stats
    for reason in SegmentDeletionReason:
        label = reason.value
        yield (label,), _Deletions(stats.deleted_segments.get(label, 0), stats.deleted_bytes.get(label, 0))


deletions = METRICS.table(("reason",), _list_deletions)
deletions.counter(
    "odradek_log_retention_deleted_segments",
    "Segments deleted by retention, by reason: log_start, size or time",
    lambda deleted: deleted.segment_count,
)
deletions.counter(
    "odradek_log_retention_deleted_bytes",
    "Record batch bytes deleted by retention, by reason",
    lambda deleted: deleted.size_bytes,
)


def _list_early_deletions(broker: MonitoredComponents) -> Rows[int]:
    yield (), 0 if broker.early_deletions is None else broker.early_deletions.total_bytes
    for topic, loss in broker.list_early_deletions():
        yield (topic,), loss.size_bytes


early_deletions = METRICS.table(("topic",), _list_early_deletions)
early_deletions.counter(
    "odradek_log_early_deleted_bytes",
    "Record batch bytes that the disk budget deleted before their retention ended" + ALL_TOPICS_NOTE,
)

# --- flushes and the page cache ---

fsyncs = METRICS.table(("dir",), lambda broker: label_items(broker.fsync_stats.latency_by_dir.items()))
fsyncs.histogram(
    "odradek_log_dir_sync_seconds",
    "Duration of fsync and fdatasync calls in the log directory, including the journal syncs that acks=all waits for, "
    "and excluding those of log cleaner processes",
)

durability = METRICS.scalars(lambda broker: broker.durability)
durability.histogram(
    "odradek_log_flush_seconds",
    "Duration of log flushes (segments, indexes and directory entries), excluding queue time",
    lambda durability: durability.flusher.latency_seconds,
)
durability.histogram(
    "odradek_log_direct_write_seconds",
    "Duration of direct (O_DIRECT) writes to preallocated logs, excluding queue time",
    lambda durability: durability.direct_writes.latency_seconds,
)

writeback = METRICS.scalars(lambda broker: broker.durability.writeback_scheduler)
writeback.histogram(
    "odradek_log_writeback_seconds",
    "Duration of background fdatasync calls (writebacks); one starts each time a log has grown by "
    "odradek.log.writeback.window.bytes",
    lambda writeback: writeback.latency_seconds,
)
writeback.gauge(
    "odradek_log_writebacks_running",
    "Background fdatasync calls (writebacks) in progress",
    lambda writeback: writeback.running_count,
)
writeback.counter(
    "odradek_log_writeback_waits",
    "Number of times appends to a partition waited for a background fdatasync",
    lambda writeback: writeback.append_pause_count,
)
writeback.counter(
    "odradek_log_writeback_wait_seconds",
    "Total time that appends waited for a background fdatasync, summed over partitions",
    lambda writeback: writeback.append_pause_seconds,
)

page_cache = METRICS.scalars(lambda broker: broker.durability.page_cache)
page_cache.gauge(
    "odradek_log_page_cache_bytes",
    "Flushed log bytes kept in the page cache; limited by odradek.log.page.cache.budget.bytes",
    lambda cache: cache.size_bytes,
)
page_cache.counter(
    "odradek_log_page_cache_dropped_bytes",
    "Bytes that the broker asked the kernel to evict from the page cache",
    lambda cache: cache.dropped_bytes,
)
page_cache.gauge(
    "odradek_log_page_cache_budget_bytes",
    "Limit on written log data kept in the page cache (odradek.log.page.cache.budget.bytes); -1 means unlimited",
    lambda cache: cache.default_budget_bytes,
)

# --- compaction ---

cleaner = METRICS.scalars(lambda broker: broker.cleaner)
cleaner.gauge(
    "kafka_log_logcleaner_deadthreadcount",
    "1 if the log cleaner's scan for cleanable logs is failing, otherwise 0",
    lambda cleaner: int(cleaner.has_last_scan_failed),
)
cleaner.gauge(
    "kafka_log_logcleanermanager_time_since_last_run_ms",
    "Milliseconds since the log cleaner last scanned the logs",
    lambda cleaner: cleaner.time_since_last_run_ms,
)
cleaner.gauge("odradek_log_cleaner_running", "Cleaner passes in progress", lambda cleaner: cleaner.running_count)
cleaner.gauge("odradek_log_cleaner_waiting", "Logs queued for cleaning", lambda cleaner: cleaner.waiting_count)
cleaner.gauge(
    "odradek_log_cleaner_oldest_waiting_seconds",
    "Longest current wait among the logs queued for cleaning",
    lambda cleaner: cleaner.oldest_waiting_seconds,
)

cleaner_stats = METRICS.scalars(lambda broker: broker.cleaner.stats)
cleaner_stats.gauge(
    "kafka_log_logcleaner_cleaner_recopy_percent",
    "Size of the segments rewritten by the last cleaner pass, as a percentage of their original size; 100 if nothing "
    "was removed",
    lambda stats: 100 * stats.last_pass.written_bytes // max(stats.last_pass.copy_read_bytes, 1),
)
cleaner_stats.gauge(
    "kafka_log_logcleaner_max_clean_time_secs",
    "Duration of the last cleaner pass in seconds",
    lambda stats: int(stats.last_pass.duration_seconds),
)
cleaner_stats.gauge(
    "kafka_log_logcleaner_max_buffer_utilization_percent",
    "Percentage of a worker's dedupe buffer used in the last cleaner pass; capped by log.cleaner.io.buffer.load.factor",
    lambda stats: round(100 * stats.last_pass.offset_map_utilization),
)
cleaner_stats.gauge(
    "kafka_log_logcleaner_max_compaction_delay_secs",
    "Seconds by which the most overdue log exceeds max.compaction.lag.ms",
    lambda stats: stats.max_compaction_delay_ms // 1000,
)
cleaner_stats.gauge(
    "kafka_log_logcleanermanager_max_dirty_percent",
    "Highest dirty percentage among compacted logs that are not being cleaned",
    lambda stats: int(100 * stats.max_dirty_ratio),
)
cleaner_stats.counter(
    "odradek_log_cleaner_passes", "Completed cleaner passes", lambda stats: stats.completed_pass_count
)
cleaner_stats.counter("odradek_log_cleaner_failures", "Failed cleaner passes", lambda stats: stats.failed_pass_count)
cleaner_stats.counter(
    "odradek_log_cleaner_aborted",
    "Cleaner passes aborted because the log or its cleanup policy changed",
    lambda stats: stats.aborted_pass_count,
)
cleaner_stats.counter(
    "odradek_log_cleaner_read_bytes", "Bytes read by completed cleaner passes", lambda stats: stats.read_bytes
)
cleaner_stats.counter(
    "odradek_log_cleaner_written_bytes", "Bytes written by completed cleaner passes", lambda stats: stats.written_bytes
)
cleaner_stats.counter(
    "odradek_log_cleaner_removed_records",
    "Records removed by completed cleaner passes",
    lambda stats: stats.removed_records,
)
cleaner_stats.counter(
    "odradek_log_cleaner_seconds", "Total duration of completed cleaner passes", lambda stats: stats.total_pass_seconds
)

cleaner_passes = METRICS.table(
    PARTITION_LABELS,
    lambda broker: [((active.tp.topic, str(active.tp.partition)), active) for active in broker.cleaner.active_passes()],
)
cleaner_passes.gauge(
    "odradek_log_cleaning_read_bytes",
    "Bytes read so far by the current cleaner pass, for building the offset map and for copying",
    lambda active: active.read_bytes,
)
cleaner_passes.gauge(
    "odradek_log_cleaning_left_bytes",
    "Bytes remaining to be read by the current cleaner pass",
    lambda active: active.remaining_bytes,
)

uncleanable = METRICS.table(("logDirectory",), lambda broker: label_items(broker.cleaner.uncleanable_by_dir().items()))
uncleanable.gauge(
    "kafka_log_logcleanermanager_uncleanable_partitions_count",
    "Partitions that the log cleaner skips because an earlier attempt to clean them failed on their data",
    len,
)
uncleanable.gauge(
    "kafka_log_logcleanermanager_uncleanable_bytes",
    "Total size of uncleanable partitions in bytes",
    lambda logs: sum(log.size_bytes for log in logs),
)

# --- moves ---

move_totals = METRICS.scalars(lambda broker: broker.log_dir_moves)
move_totals.gauge(
    "kafka_server_replicaalterlogdirsmanager_maxlag",
    "Maximum offset lag of a future log during log directory moves",
    lambda moves: max((move.offset_lag for move in moves.active_moves()), default=0),
)
move_totals.gauge(
    "kafka_server_replicaalterlogdirsmanager_failedpartitionscount",
    "Log directory moves whose last attempt failed and will be retried",
    lambda moves: moves.failing_count,
)
move_totals.gauge(
    "odradek_log_dir_moves_running", "Log directory moves in progress", lambda moves: len(moves.active_moves())
)
move_totals.counter(
    "odradek_log_dir_moves_completed", "Completed log directory moves", lambda moves: moves.completed_count
)
move_totals.counter(
    "odradek_log_dir_moves_copied_bytes", "Bytes copied by log directory moves", lambda moves: moves.copied_bytes
)
move_totals.gauge(
    "odradek_log_dir_moves_limit_bytes_per_second",
    "Throttle rate shared by all log directory moves; 9223372036854775807 means unlimited",
    lambda moves: moves.throttle.max_bytes_per_second,
)


class _ActiveMove(NamedTuple):
    move: LogDirMove
    now_ns: int


def _list_moves(broker: MonitoredComponents) -> Rows[_ActiveMove]:
    now_ns = broker.log_dir_moves.monotonic_ns()
    for move in tuple(broker.log_dir_moves.active_moves()):
        yield (
            (move.tp.topic, str(move.tp.partition), move.source.path, move.destination.path),
            _ActiveMove(move, now_ns),
        )


moves = METRICS.table(("topic", "partition", "from", "to"), _list_moves)
moves.gauge("odradek_log_dir_move_done_bytes", "Size of the future log", lambda active: active.move.future_log_bytes)
moves.gauge(
    "odradek_log_dir_move_left_bytes",
    "Bytes remaining to be copied to the future log",
    lambda active: active.move.remaining_bytes,
)
moves.gauge("odradek_log_dir_move_lag", "Offset lag of the future log", lambda active: active.move.offset_lag)
moves.gauge(
    "odradek_log_dir_move_bytes_per_second",
    "Recent copy rate of the log directory move",
    lambda active: active.move.bytes_per_second(active.now_ns),
)
moves.gauge(
    "odradek_log_dir_move_left_seconds",
    "Estimated time remaining at the current copy rate; absent while the move is stalled",
    lambda active: active.move.remaining_seconds(active.now_ns),
)
