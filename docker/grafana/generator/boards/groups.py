"""The consumer groups and transactions dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Row, Variable, per_second, quantiles, series, stat, table, time_series

GROUP = Variable("group", 'kafka_consumergroup_members{job="odradek", instance=~"$instance"}', "consumergroup", "Group")
GROUP_FILTER = 'consumergroup=~"$group"'
LAG_SUM = series("kafka_consumergroup_lag_sum", GROUP_FILTER)
LAG_SECONDS = series("odradek_consumer_group_lag_seconds", GROUP_FILTER)
FAILED_PARTITIONS = "sum(" + series("odradek_coordinator_partitions", 'state="failed"') + ")"
OPEN_TRANSACTIONS = "sum(" + series("odradek_transaction_transactional_ids", 'state="Ongoing"') + ") or vector(0)"

SUMMARY = Row(
    "Summary",
    (
        stat(
            "Groups",
            "All groups, including empty ones.",
            f"sum({series('kafka_coordinator_group_groupmetadatamanager_numgroups')})",
        ),
        stat(
            "Members",
            "Members of the selected groups.",
            f"sum({series('kafka_consumergroup_members', GROUP_FILTER)})",
        ),
        stat(
            "Max time lag",
            "Age of the oldest uncommitted record across the selected groups.",
            f"max({series('odradek_consumer_group_max_lag_seconds', GROUP_FILTER)})",
            unit="s",
            thresholds=((60, YELLOW), (300, RED)),
        ),
        stat(
            "Failed coordinator partitions",
            "Coordinator partitions that failed to load. Their groups and transactional ids are unavailable.",
            FAILED_PARTITIONS,
            thresholds=((1, RED),),
        ),
        stat(
            "Open transactions",
            "Transactions that are neither committed nor aborted.",
            OPEN_TRANSACTIONS,
        ),
        stat(
            "Pending markers",
            "Transaction markers awaiting retry. They block read_committed consumers.",
            f"sum({series('odradek_transaction_markers_waiting')})",
            thresholds=((1, YELLOW),),
        ),
    ),
)
LAG = Row(
    "Lag",
    (
        time_series(
            "Time lag",
            "Age of the oldest uncommitted record, by group and topic (top 20).",
            (f"topk(20, max by (consumergroup, topic) ({LAG_SECONDS}))", "{{consumergroup}} · {{topic}}"),
            unit="s",
        ),
        time_series(
            "Offset lag",
            "End offset minus committed offset, summed over partitions (top 20).",
            (f"topk(20, sum by (consumergroup, topic) ({LAG_SUM}))", "{{consumergroup}} · {{topic}}"),
        ),
        time_series(
            "Consumption rate",
            "Rate at which committed offsets advance (top 20).",
            (
                "topk(20, sum by (consumergroup, topic) "
                f"(rate({series('kafka_consumergroup_current_offset_sum', GROUP_FILTER)}[$__rate_interval])))",
                "{{consumergroup}} · {{topic}}",
            ),
            unit="suffix: rec/s",
        ),
        table(
            "Groups",
            "Members, lag and last commit of the selected groups.",
            (
                ("consumergroup", "Group", ""),
                ("Value #A", "Members", "none"),
                ("Value #B", "Time lag", "s"),
                ("Value #C", "Offset lag", "none"),
                ("Value #D", "Last commit", "dateTimeFromNow"),
            ),
            f"max by (consumergroup) ({series('kafka_consumergroup_members', GROUP_FILTER)})",
            f"max by (consumergroup) ({series('odradek_consumer_group_max_lag_seconds', GROUP_FILTER)})",
            f"sum by (consumergroup) ({LAG_SUM})",
            f"max by (consumergroup) "
            f"({series('odradek_consumer_group_last_commit_timestamp_seconds', GROUP_FILTER)}) * 1000",
        ),
        table(
            "Partitions",
            "Committed offset and lag per partition for the selected groups.",
            (
                ("consumergroup", "Group", ""),
                ("topic", "Topic", ""),
                ("partition", "Partition", ""),
                ("Value #A", "Committed", "none"),
                ("Value #B", "Offset lag", "none"),
                ("Value #C", "Time lag", "s"),
            ),
            f"max by (consumergroup, topic, partition) ({series('kafka_consumergroup_current_offset', GROUP_FILTER)})",
            f"max by (consumergroup, topic, partition) ({series('kafka_consumergroup_lag', GROUP_FILTER)})",
            f"max by (consumergroup, topic, partition) ({LAG_SECONDS})",
        ),
    ),
)
MEMBERS = Row(
    "Groups",
    (
        time_series(
            "Groups by state",
            "Empty groups have no members. NotReady streams groups have missing or wrongly partitioned topics.",
            (f"sum by (state) ({series('kafka_coordinator_group_groupmetadatamanager_numgroups')})", "{{state}}"),
            stacked=True,
        ),
        time_series(
            "Rebalances",
            "Completed rebalances of classic groups and epoch bumps of consumer, share and streams groups.",
            (
                f"sum by (protocol) ({per_second('kafka_server_groupcoordinatormetrics_rebalance_count_total')})",
                "{{protocol}}",
            ),
            unit="ops",
        ),
        time_series(
            "Offsets",
            "Offsets committed, expired and deleted per second.",
            (f"sum({per_second('kafka_server_groupcoordinatormetrics_offset_commit_count_total')})", "committed"),
            (f"sum({per_second('kafka_server_groupcoordinatormetrics_offset_expiration_count_total')})", "expired"),
            (f"sum({per_second('kafka_server_groupcoordinatormetrics_offset_deletion_count_total')})", "deleted"),
            unit="ops",
        ),
    ),
)
SHARE_GROUPS = Row(
    "Share groups",
    (
        time_series(
            "Share group lag",
            "Records that are not yet accepted, rejected or archived, by group and topic (top 20).",
            (
                f"topk(20, sum by (consumergroup, topic) ({series('odradek_share_group_lag', GROUP_FILTER)}))",
                "{{consumergroup}} · {{topic}}",
            ),
        ),
        time_series(
            "Share deliveries",
            "Records delivered to all share groups, and those that had to be delivered again or were given up.",
            (f"sum({per_second('odradek_share_delivered_records_total')})", "delivered"),
            (f"sum({per_second('odradek_share_redelivered_records_total')})", "redelivered"),
            (f"sum({per_second('odradek_share_expired_locks_total')})", "lock expired"),
            (f"sum({per_second('odradek_share_undeliverable_records_total')})", "delivery limit reached"),
            unit="suffix: rec/s",
        ),
        time_series(
            "Dead letters",
            "Records written to dead-letter queues, those that lack the requested copy, and failed writes.",
            (f"sum({per_second('odradek_share_dead_letters_total')})", "written"),
            (f"sum({per_second('odradek_share_uncopied_dead_letters_total')})", "without a copy"),
            (f"sum({per_second('odradek_share_dead_letter_failures_total')})", "failed writes"),
            unit="suffix: /s",
        ),
        time_series(
            "Share acknowledgements",
            "Records acknowledged in all share groups, by acknowledge type.",
            (f"sum by (type) ({per_second('odradek_share_acknowledged_records_total')})", "{{type}}"),
            unit="suffix: rec/s",
            stacked=True,
        ),
    ),
)
TRANSACTIONS = Row(
    "Transactions and coordinators",
    (
        time_series(
            "Transactional ids",
            "Transactional ids by the state of their latest transaction.",
            (f"sum by (state) ({series('odradek_transaction_transactional_ids')})", "{{state}}"),
            stacked=True,
        ),
        time_series(
            "Transaction timeouts",
            "Transactions aborted by the broker for exceeding their timeout.",
            (f"sum({per_second('odradek_transaction_timed_out_total')})", "timed out"),
            unit="ops",
        ),
        time_series(
            "Coordinator write latency",
            "Time taken to append and replay an operation's records, including any configured flush.",
            *quantiles("odradek_coordinator_write_seconds", by="coordinator", legend="{{coordinator}} "),
            unit="s",
        ),
    ),
)
BOARD = Dashboard(
    "odradek-groups",
    "Odradek: groups and transactions",
    "Consumer lag, group membership, share groups, transactions and coordinator performance.",
    (SUMMARY, LAG, MEMBERS, SHARE_GROUPS, TRANSACTIONS),
    (GROUP,),
)
