"""Coordinator counters and histograms, read when metrics are scraped."""

from __future__ import annotations

from collections import Counter

from odradek.broker.coordinator.runtime.rebalance_log import RebalanceLog
from odradek.broker.runtime.instruments import Histogram


class CoordinatorRuntimeMetrics:
    """Load, queue and write metrics for one coordinator.

    Unlike Kafka's CoordinatorRuntimeMetricsImpl, queue time is recorded only for operations that had to queue.
    """

    __slots__ = ("failed_loads", "load_seconds", "queue_seconds", "write_seconds")

    def __init__(self) -> None:
        self.load_seconds = Histogram()
        # Time that an operation waits behind earlier writes to the same internal topic partition.
        self.queue_seconds = Histogram()
        # Time to build, append and replay a batch.
        self.write_seconds = Histogram()
        self.failed_loads = 0


class GroupCoordinatorMetrics:
    """Rebalance and offset counters across all groups. Mirrors Kafka's class of the same name."""

    __slots__ = ("offset_commits", "offset_deletions", "offset_expirations", "rebalance_log", "rebalances")

    def __init__(self) -> None:
        # By group type: completed rebalances of classic groups, and epoch bumps of the other groups.
        self.rebalances: Counter[str] = Counter(classic=0, consumer=0)
        self.rebalance_log = RebalanceLog()
        self.offset_commits = 0
        self.offset_expirations = 0
        self.offset_deletions = 0
