"""Sums up the progress of mirrors for the metrics and the console, without importing the feature."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus

UNPROMOTED_STATES = ("MIRRORING", "PAUSED", "DRAINING", "STOPPING", "FAILED", "SOURCE_DELETED")
"""The values of `MirrorState`, except STOPPED."""


class MirrorProgress:
    """The totals over some partitions of a mirror.

    Attributes:
        state_counts: The number of partitions by `MirrorState`.
        lag_records: The sum of the known lags of unpromoted partitions, or None if none is known.
        max_lag_seconds: The largest known lag of the partitions that are being copied, or None if none is known.
        retrying_count: The partitions that should be copied, but whose latest fetch failed or whose lag is unknown.
        incomplete_topics: The names of the topics that have a warning.
    """

    def __init__(self) -> None:
        self.state_counts: Counter[str] = Counter()
        self.lag_records: int | None = None
        self.max_lag_seconds: float | None = None
        self.retrying_count = 0
        self.incomplete_topics: set[str] = set()

    def add(self, status: MirrorPartitionStatus) -> None:
        """Count a partition."""
        self.state_counts[status.state] += 1
        if status.warning:
            self.incomplete_topics.add(status.topic)
        if status.state in UNPROMOTED_STATES and status.lag_records >= 0:
            self.lag_records = (self.lag_records or 0) + status.lag_records
        if status.state in ("MIRRORING", "DRAINING"):
            self.retrying_count += bool(status.error) or status.lag_records < 0
            if status.lag_ms >= 0:
                self.max_lag_seconds = max(self.max_lag_seconds or 0, status.lag_ms / 1000)
