"""The overview dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Row, per_second, quantiles, series, stat, table, time_series

LATENCY = "odradek_network_request_seconds"
# Matches the all-topics total, which has no topic label.
ALL_TOPICS = 'topic=""'
STATES = {1: "starting", 2: "recovering", 3: "running", 6: "stopping"}

HEALTH = Row(
    "Health",
    (
        stat(
            "State",
            "Broker lifecycle state. Clients are served only while it is running.",
            f"min({series('kafka_server_kafkaserver_brokerstate')})",
            value_mappings=STATES,
            thresholds=((4, YELLOW),),
        ),
        stat(
            "Started",
            "When the process started.",
            f"max({series('process_start_time_seconds')}) * 1000",
            unit="dateTimeFromNow",
        ),
        stat(
            "Partitions",
            "Total partitions, including those of internal topics.",
            f"sum({series('kafka_server_replicamanager_partitioncount')})",
        ),
        stat(
            "Offline partitions",
            "Partitions that are unavailable because their log directory failed.",
            f"sum({series('kafka_server_replicamanager_offlinereplicacount')})",
            thresholds=((1, RED),),
        ),
        stat(
            "Offline log directories",
            "Log directories that have failed.",
            f"sum({series('kafka_log_logmanager_offlinelogdirectorycount')})",
            thresholds=((1, RED),),
        ),
        stat(
            "Alerts firing",
            "Firing alerts defined in docker/prometheus/.",
            'count(ALERTS{alertname=~"Odradek.*", alertstate="firing"}) or vector(0)',
            thresholds=((1, RED),),
        ),
    ),
)
TRAFFIC = Row(
    "Traffic",
    (
        time_series(
            "Throughput",
            "Record batch bytes per second, after any producer compression.",
            (f"sum({per_second('kafka_server_brokertopicmetrics_bytesin_total', ALL_TOPICS)})", "in"),
            (f"sum({per_second('kafka_server_brokertopicmetrics_bytesout_total', ALL_TOPICS)})", "out"),
            unit="Bps",
        ),
        time_series(
            "Records in",
            "Records appended per second.",
            (
                f"sum by (instance) ({per_second('kafka_server_brokertopicmetrics_messagesin_total', ALL_TOPICS)})",
                "{{instance}}",
            ),
            unit="suffix: rec/s",
        ),
        time_series(
            "Requests",
            "Completed requests per second for the ten busiest APIs.",
            (f"topk(10, sum by (request) ({per_second(LATENCY + '_count')}))", "{{request}}"),
            unit="reqps",
            stacked=True,
        ),
    ),
)
LATENCIES = Row(
    "Latency",
    (
        time_series(
            "Produce",
            "Time from request to response, including disk and quota waits.",
            *quantiles(LATENCY, 'request="produce"'),
            unit="s",
        ),
        time_series(
            "Fetch",
            "Includes the time that caught-up consumers wait for new records, up to fetch.max.wait.ms.",
            *quantiles(LATENCY, 'request="fetch"'),
            unit="s",
        ),
        time_series(
            "Offset commits",
            "Time from request to response.",
            *quantiles(LATENCY, 'request="offset_commit"'),
            unit="s",
        ),
    ),
)
ERRORS = Row(
    "Errors and alerts",
    (
        time_series(
            "Error responses",
            "The ten most frequent error codes, per second. Some are routine, for example during a rebalance.",
            (
                f"topk(10, sum by (request, error) ({per_second('odradek_network_errors_total')}))",
                "{{request}} {{error}}",
            ),
            unit="cps",
        ),
        time_series(
            "Free disk space",
            "Free space on each log directory's file system.",
            (f"{series('odradek_log_dir_usable_bytes')} / {series('odradek_log_dir_total_bytes')}", "{{dir}}"),
            unit="percentunit",
            max=1,
        ),
        table(
            "Alerts",
            "Pending and firing alerts defined in docker/prometheus/.",
            (("alertname", "Alert", ""), ("severity", "Severity", ""), ("alertstate", "State", "")),
            'max by (alertname, severity, alertstate) (ALERTS{alertname=~"Odradek.*"})',
            width=8,
            height=7,
        ),
    ),
)
BOARD = Dashboard(
    "odradek-overview",
    "Odradek: overview",
    "Broker health, throughput, latency and errors.",
    (HEALTH, TRAFFIC, LATENCIES, ERRORS),
)
