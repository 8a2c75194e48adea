"""The storage dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Row, per_second, quantiles, series, stat, table, time_series

DIRECTORIES = Row(
    "Directories",
    (
        table(
            "Log directories",
            "Log count, log size and disk space per log directory.",
            (
                ("dir", "Directory", ""),
                ("Value #A", "Logs", "none"),
                ("Value #B", "Log size", "bytes"),
                ("Value #C", "Free", "bytes"),
                ("Value #D", "Capacity", "bytes"),
                ("Value #E", "Cordoned", "bool_yes_no"),
                ("Value #F", "Full", "bool_yes_no"),
                ("Value #G", "Stalled", "bool_yes_no"),
            ),
            f"sum by (dir) ({series('odradek_log_dir_logs')})",
            f"sum by (dir) ({series('odradek_log_dir_size_bytes')})",
            f"min by (dir) ({series('odradek_log_dir_usable_bytes')})",
            f"min by (dir) ({series('odradek_log_dir_total_bytes')})",
            f"max by (dir) ({series('odradek_log_dir_cordoned')})",
            f"max by (dir) ({series('odradek_log_dir_full')})",
            f"max by (dir) ({series('odradek_log_dir_stalled')})",
            width=16,
            height=6,
        ),
        stat(
            "Offline log directories",
            "Log directories that have failed.",
            f"sum({series('kafka_log_logmanager_offlinelogdirectorycount')})",
            thresholds=((1, RED),),
            height=6,
        ),
        stat(
            "Uncleanable partitions",
            "Partitions that the log cleaner skips because their data caused a failure.",
            f"sum({series('kafka_log_logcleanermanager_uncleanable_partitions_count')})",
            thresholds=((1, RED),),
            height=6,
        ),
        time_series(
            "Free space",
            "Free space on each log directory's file system.",
            (f"{series('odradek_log_dir_usable_bytes')} / {series('odradek_log_dir_total_bytes')}", "{{dir}}"),
            unit="percentunit",
            max=1,
            width=12,
        ),
        time_series(
            "Log size",
            "Total segment size per log directory, including future logs.",
            (f"sum by (dir) ({series('odradek_log_dir_size_bytes')})", "{{dir}}"),
            unit="bytes",
            width=12,
        ),
    ),
)
DISK = Row(
    "Disk",
    (
        time_series(
            "Fsync latency",
            "Duration of fsync and fdatasync calls per log directory.",
            *quantiles("odradek_log_dir_sync_seconds", by="dir", legend="{{dir}} "),
            unit="s",
            thresholds=((0.1, YELLOW), (1, RED)),
        ),
        time_series(
            "Flush latency",
            "Duration of log flushes, excluding queue time. Empty when there are no flushes.",
            *quantiles("odradek_log_flush_seconds"),
            unit="s",
        ),
        time_series(
            "Writeback latency",
            "Duration of the background fdatasync after every odradek.log.writeback.window.bytes appended.",
            *quantiles("odradek_log_writeback_seconds"),
            unit="s",
        ),
        time_series(
            "Append stalls",
            "Time per second that appends wait for a background fdatasync, summed over partitions.",
            (f"sum({per_second('odradek_log_writeback_wait_seconds_total')})", "waiting"),
            unit="s",
        ),
        time_series(
            "Page cache",
            "Flushed log bytes kept in the page cache, and their limit (odradek.log.page.cache.budget.bytes).",
            (f"sum({series('odradek_log_page_cache_bytes')})", "cached"),
            (f"sum({series('odradek_log_page_cache_budget_bytes')} >= 0)", "budget"),
            unit="bytes",
        ),
        time_series(
            "Page cache evictions",
            "Bytes per second that the broker asked the kernel to evict.",
            (f"sum({per_second('odradek_log_page_cache_dropped_bytes_total')})", "dropped"),
            unit="Bps",
        ),
    ),
)
CLEANING = Row(
    "Compaction and retention",
    (
        time_series(
            "Cleaner backlog",
            "Logs queued for cleaning and logs being cleaned.",
            (f"sum({series('odradek_log_cleaner_waiting')})", "waiting"),
            (f"sum({series('odradek_log_cleaner_running')})", "running"),
        ),
        time_series(
            "Cleaner queue time",
            "Longest current wait among the logs queued for cleaning.",
            (f"max({series('odradek_log_cleaner_oldest_waiting_seconds')})", "waiting"),
            unit="s",
        ),
        time_series(
            "Max dirty ratio",
            "Highest dirty ratio among compacted logs that are not being cleaned.",
            (f"max({series('kafka_log_logcleanermanager_max_dirty_percent')})", "dirty"),
            unit="percent",
            max=100,
        ),
        time_series(
            "Cleaner throughput",
            "Bytes read and written per second, counted when a cleaner pass completes.",
            (f"sum({per_second('odradek_log_cleaner_read_bytes_total')})", "read"),
            (f"sum({per_second('odradek_log_cleaner_written_bytes_total')})", "written"),
            unit="Bps",
        ),
        time_series(
            "Cleaner passes",
            "Passes that completed, failed, or were aborted because the log changed.",
            (f"sum({per_second('odradek_log_cleaner_passes_total')})", "completed"),
            (f"sum({per_second('odradek_log_cleaner_aborted_total')})", "aborted"),
            (f"sum({per_second('odradek_log_cleaner_failures_total')})", "failed"),
            unit="ops",
        ),
        time_series(
            "Deleted by retention",
            "Bytes deleted per second, by reason.",
            (f"sum by (reason) ({per_second('odradek_log_retention_deleted_bytes_total')})", "{{reason}}"),
            unit="Bps",
        ),
    ),
)
MOVES = Row(
    "Log directory moves and recovery",
    (
        time_series(
            "Log directory moves",
            "Moves in progress and moves whose last attempt failed.",
            (f"sum({series('odradek_log_dir_moves_running')})", "running"),
            (f"sum({series('kafka_server_replicaalterlogdirsmanager_failedpartitionscount')})", "failing"),
        ),
        time_series(
            "Log directory move throughput",
            "Bytes copied between log directories per second.",
            (f"sum({per_second('odradek_log_dir_moves_copied_bytes_total')})", "copied"),
            unit="Bps",
        ),
        stat(
            "Log recovery time",
            "Time taken to load and recover the logs at the last startup.",
            f"max({series('odradek_log_recovery_seconds')})",
            unit="s",
            height=7,
        ),
        stat(
            "Truncated by recovery",
            "Incomplete or corrupt bytes truncated at the last startup.",
            f"sum({series('odradek_log_recovery_cut_bytes')})",
            unit="bytes",
            thresholds=((1, YELLOW),),
            height=7,
        ),
    ),
)
BOARD = Dashboard(
    "odradek-storage",
    "Odradek: storage",
    "Log directories, disk latency, compaction, retention and log directory moves.",
    (DIRECTORIES, DISK, CLEANING, MOVES),
)
