"""The broker process dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Row, per_second, quantiles, series, stat, time_series

BOARD = Dashboard(
    "odradek-process",
    "Odradek: process",
    "Event loop, CPU, memory, file descriptors and scrape overhead.",
    (
        Row(
            "Event loop",
            (
                time_series(
                    "Event loop lag",
                    "Timer delay, sampled ten times per second. Every request waits at least this long.",
                    *quantiles("odradek_event_loop_lag_seconds"),
                    unit="s",
                    thresholds=((0.1, YELLOW), (0.5, RED)),
                    width=10,
                ),
                time_series(
                    "Event loop utilization",
                    "CPU utilization of the event loop thread over the last minute.",
                    (series("odradek_event_loop_busy_ratio"), "{{instance}}"),
                    unit="percentunit",
                    max=1,
                    thresholds=((0.9, YELLOW),),
                    width=10,
                ),
                stat(
                    "Version",
                    "Broker version and build type: compiled (with mypyc) or pure (Python only).",
                    series("odradek_build_info"),
                    legend="{{version}} {{form}}",
                    show_series_name=True,
                    height=7,
                ),
            ),
        ),
        Row(
            "Process",
            (
                time_series(
                    "CPU",
                    "CPU cores used by all threads, including system time.",
                    (per_second("process_cpu_seconds_total"), "{{instance}}"),
                    unit="suffix: CPUs",
                ),
                time_series(
                    "Memory",
                    "Resident memory and the memory limit. Excludes log data in the page cache.",
                    (series("process_resident_memory_bytes"), "{{instance}} used"),
                    (series("odradek_memory_limit_bytes"), "{{instance}} limit"),
                    unit="bytes",
                ),
                time_series(
                    "File descriptors",
                    "Open file descriptors and their limit.",
                    (series("process_open_fds"), "{{instance}} open"),
                    (series("process_max_fds"), "{{instance}} limit"),
                ),
                time_series(
                    "Limits",
                    "Usage of the two memory budgets and the other broker-wide limits.",
                    (f"{series('odradek_limit_used')} / {series('odradek_limit_max')}", "{{instance}} {{limit}}"),
                    unit="percentunit",
                ),
                time_series(
                    "Limit hits",
                    "Operations per second that a limit has rejected or delayed.",
                    (per_second("odradek_limit_hits_total"), "{{instance}} {{limit}}"),
                ),
                time_series(
                    "Stored state",
                    "Estimated memory by kind. The sum counts towards odradek.state.memory.bytes.",
                    (series("odradek_state_bytes"), "{{instance}} {{kind}}"),
                    unit="bytes",
                ),
                time_series(
                    "Early expiry",
                    "Idle ids per second that expire early to keep the stored state within its budget.",
                    (per_second("odradek_state_expired_ids_total"), "{{instance}} {{kind}}"),
                ),
                time_series(
                    "Disk I/O",
                    "Bytes per second read from and written to disk by the process.",
                    (f"rate({series('kafka_server_kafkaserver_linux_disk_read_bytes')}[$__rate_interval])", "read"),
                    (f"rate({series('kafka_server_kafkaserver_linux_disk_write_bytes')}[$__rate_interval])", "written"),
                    unit="Bps",
                ),
                time_series(
                    "Metadata",
                    "Topics and partitions in the cluster.",
                    (series("kafka_controller_kafkacontroller_globaltopiccount"), "topics"),
                    (series("kafka_controller_kafkacontroller_globalpartitioncount"), "partitions"),
                ),
                time_series(
                    "Client telemetry",
                    "Clients with stored telemetry (KIP-714).",
                    (series("odradek_client_metrics_clients"), "{{instance}}"),
                ),
            ),
        ),
        Row(
            "Scraping",
            (
                time_series(
                    "Scrape duration",
                    "Scrape duration as measured by Prometheus.",
                    (series("scrape_duration_seconds"), "{{instance}}"),
                    unit="s",
                ),
                time_series(
                    "Series",
                    "Samples per scrape. Set odradek.metrics.per.partition=false to omit per-partition series.",
                    (series("scrape_samples_scraped"), "{{instance}}"),
                ),
                time_series(
                    "Event loop blocking",
                    "Longest time that the last scrape blocked the event loop.",
                    (series("odradek_metrics_scrape_longest_slice_seconds"), "{{instance}}"),
                    unit="s",
                ),
            ),
        ),
    ),
)
