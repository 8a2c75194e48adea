"""Metrics of the group, transaction and share coordinators."""

from __future__ import annotations

from typing import Any

from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import MetricSet, Rows, label_items

METRICS = MetricSet[MonitoredComponents]()


def _get_coordinators(broker: MonitoredComponents) -> dict[str, Coordinator[Any]]:
    started = broker.get_coordinators()
    return {} if started is None else {each.NAME.removesuffix("-coordinator"): each for each in started.all}


coordinators = METRICS.table(("coordinator",), lambda broker: label_items(_get_coordinators(broker).items()))
coordinators.histogram(
    "odradek_coordinator_load_seconds",
    "Time taken to load a coordinator partition",
    lambda coordinator: coordinator.stats.load_seconds,
)
coordinators.histogram(
    "odradek_coordinator_queue_seconds",
    "Time that coordinator operations spent queued, excluding those that ran immediately",
    lambda coordinator: coordinator.stats.queue_seconds,
)
coordinators.histogram(
    "odradek_coordinator_write_seconds",
    "Time taken to append and replay a coordinator operation's records, including any configured flush",
    lambda coordinator: coordinator.stats.write_seconds,
)
coordinators.counter(
    "odradek_coordinator_failed_loads",
    "Coordinator partitions that failed to load",
    lambda coordinator: coordinator.stats.failed_loads,
)


def _count_partitions(broker: MonitoredComponents) -> Rows[int]:
    for name, coordinator in _get_coordinators(broker).items():
        counts = coordinator.count_partitions()
        for state in ("loading", "active", "failed"):
            yield (name, state), counts[state]


partitions = METRICS.table(("coordinator", "state"), _count_partitions)
partitions.gauge(
    "odradek_coordinator_partitions",
    "Partitions of the group, transaction and share coordinators by state: loading, active or failed",
)

# --- groups ---

rebalances = METRICS.table(
    ("protocol",),
    lambda broker: label_items(
        started.groups.group_stats.rebalances.items() if (started := broker.get_coordinators()) else ()
    ),
)
rebalances.counter(
    "kafka_server_groupcoordinatormetrics_rebalance_count",
    "Completed rebalances of classic groups and epoch bumps of consumer, share and streams groups",
)

offsets = METRICS.scalars(lambda broker: started.groups.group_stats if (started := broker.get_coordinators()) else None)
offsets.counter(
    "kafka_server_groupcoordinatormetrics_offset_commit_count", "Offsets committed", lambda stats: stats.offset_commits
)
offsets.counter(
    "kafka_server_groupcoordinatormetrics_offset_expiration_count",
    "Committed offsets that have expired",
    lambda stats: stats.offset_expirations,
)
offsets.counter(
    "kafka_server_groupcoordinatormetrics_offset_deletion_count",
    "Committed offsets that were deleted",
    lambda stats: stats.offset_deletions,
)

# --- transactions ---

transactional_ids = METRICS.table(
    ("state",),
    lambda broker: label_items(
        started.transactions.count_by_state().items() if (started := broker.get_coordinators()) else ()
    ),
)
transactional_ids.gauge("odradek_transaction_transactional_ids", "Transactional ids by transaction state")

transactions = METRICS.table((), lambda broker: [((), broker.get_coordinators())])
transactions.gauge(
    "odradek_transaction_completing",
    "Transactions whose commit or abort markers are being written",
    lambda started: started.transactions.completing_transaction_count if started else 0,
)
transactions.gauge(
    "odradek_transaction_markers_waiting",
    "Transaction markers awaiting retry after a failed write",
    lambda started: started.transactions.retrying_marker_count if started else 0,
)
transactions.counter(
    "odradek_transaction_timed_out",
    "Transactions aborted for exceeding their timeout",
    lambda started: started.transactions.timed_out_count if started else 0,
)
transactions.histogram(
    "odradek_transaction_verification_seconds",
    "Time taken to verify that partitions belong to a transaction",
    lambda started: started.verifier.latency_seconds if started else None,
)
transactions.counter(
    "odradek_transaction_verification_failures",
    "Partitions that failed transaction verification",
    lambda started: started.verifier.failure_count if started else 0,
)
