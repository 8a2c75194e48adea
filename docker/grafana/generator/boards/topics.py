"""The topics dashboard."""

from __future__ import annotations

from shapes import Dashboard, Row, Variable, per_second, quantiles, series, table, time_series

TOPIC = Variable("topic", 'kafka_log_log_size{job="odradek", instance=~"$instance"}', "topic", "Topic")
TOPIC_FILTER = 'topic=~"$topic"'


def by_topic(expr: str) -> str:
    """Sum an expression by topic and keep the top 20."""
    return f"topk(20, sum by (topic) ({expr}))"


SCHEDULED = Row(
    "Scheduled delivery",
    (
        time_series(
            "Pending records",
            "Records in topics with delivery.mode=scheduled that are not yet visible to consumers.",
            (by_topic(series("odradek_delivery_pending_records", TOPIC_FILTER)), "{{topic}}"),
            width=6,
        ),
        time_series(
            "Next delivery",
            "Time until the topic's next batch is due. A positive value means nothing is overdue.",
            (
                f"topk(20, min by (topic) ({series('odradek_delivery_next_timestamp_seconds', TOPIC_FILTER)}) - "
                f"time())",
                "{{topic}}",
            ),
            unit="s",
            width=6,
        ),
        time_series(
            "Delivery delay",
            "How long after it was due a scheduled batch became visible to consumers, across all topics.",
            *quantiles("odradek_delivery_activation_lateness_seconds"),
            unit="s",
            width=6,
        ),
        time_series(
            "Scheduler wakeups",
            "Delivery scheduler runs per second.",
            (f"sum by (instance) ({per_second('odradek_delivery_scheduler_wakeups_total')})", "{{instance}}"),
            unit="ops",
            width=6,
        ),
    ),
)

BOARD = Dashboard(
    "odradek-topics",
    "Odradek: topics",
    "Throughput, size and partitions per topic. Graphs show the top 20 topics.",
    (
        Row(
            "Traffic",
            (
                time_series(
                    "Bytes in",
                    "Record batch bytes appended per second.",
                    (by_topic(per_second("kafka_server_brokertopicmetrics_bytesin_total", TOPIC_FILTER)), "{{topic}}"),
                    unit="Bps",
                ),
                time_series(
                    "Bytes out",
                    "Record batch bytes fetched per second by all clients.",
                    (by_topic(per_second("kafka_server_brokertopicmetrics_bytesout_total", TOPIC_FILTER)), "{{topic}}"),
                    unit="Bps",
                ),
                time_series(
                    "Records in",
                    "Records appended per second.",
                    (
                        by_topic(per_second("kafka_server_brokertopicmetrics_messagesin_total", TOPIC_FILTER)),
                        "{{topic}}",
                    ),
                    unit="suffix: rec/s",
                ),
            ),
        ),
        Row(
            "Size",
            (
                time_series(
                    "Log size",
                    "Total segment size per topic.",
                    (by_topic(series("kafka_log_log_size", TOPIC_FILTER)), "{{topic}}"),
                    unit="bytes",
                    stacked=True,
                    width=12,
                ),
                time_series(
                    "Records",
                    "Log end offset minus log start offset. Compacted topics contain fewer records.",
                    (
                        by_topic(
                            f"{series('kafka_log_log_logendoffset', TOPIC_FILTER)} - "
                            f"{series('kafka_log_log_logstartoffset', TOPIC_FILTER)}"
                        ),
                        "{{topic}}",
                    ),
                    width=12,
                ),
                time_series(
                    "Segments",
                    "Segments across all partitions. Each has open files and indexes.",
                    (by_topic(series("kafka_log_log_numlogsegments", TOPIC_FILTER)), "{{topic}}"),
                    width=12,
                ),
                time_series(
                    "Oldest record",
                    "Age of the oldest retained record, based on its timestamp.",
                    (
                        f"topk(20, time() - min by (topic) "
                        f"({series('odradek_log_oldest_timestamp_seconds', TOPIC_FILTER)}))",
                        "{{topic}}",
                    ),
                    unit="s",
                    width=12,
                ),
            ),
        ),
        SCHEDULED,
        Row(
            "Partitions",
            (
                table(
                    "Topics",
                    "Partition count, size and produce rate per topic.",
                    (
                        ("topic", "Topic", ""),
                        ("Value #A", "Partitions", ""),
                        ("Value #B", "Bytes", "bytes"),
                        ("Value #C", "Segments", ""),
                        ("Value #D", "Records per second", "suffix: rec/s"),
                    ),
                    f"count by (topic) ({series('kafka_log_log_size', TOPIC_FILTER)})",
                    f"sum by (topic) ({series('kafka_log_log_size', TOPIC_FILTER)})",
                    f"sum by (topic) ({series('kafka_log_log_numlogsegments', TOPIC_FILTER)})",
                    f"sum by (topic) ({per_second('kafka_server_brokertopicmetrics_messagesin_total', TOPIC_FILTER)})",
                ),
                table(
                    "Partitions",
                    "Offsets and size per partition. Use the Topic variable to filter.",
                    (
                        ("topic", "Topic", ""),
                        ("partition", "Partition", ""),
                        ("Value #A", "Start offset", "none"),
                        ("Value #B", "End offset", "none"),
                        ("Value #C", "Bytes", "bytes"),
                    ),
                    f"max by (topic, partition) ({series('kafka_log_log_logstartoffset', TOPIC_FILTER)})",
                    f"max by (topic, partition) ({series('kafka_log_log_logendoffset', TOPIC_FILTER)})",
                    f"max by (topic, partition) ({series('kafka_log_log_size', TOPIC_FILTER)})",
                    height=12,
                ),
            ),
        ),
    ),
    (TOPIC,),
)
