"""Sliding-window quantiles, estimated from histograms that accumulate from startup.

Kafka's quantiles mostly reflect the last few minutes, because its histograms give older samples less weight. To
approximate that, a snapshot of the bucket counts from a few minutes earlier is subtracted from the current counts. As
in Prometheus, observations are assumed to be uniformly distributed within a bucket. All work happens at scrape time.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from odradek.broker.monitoring.metrics.table import Summary
from odradek.broker.runtime.instruments import Histogram

QUANTILES = {"0.50": 0.5, "0.75": 0.75, "0.95": 0.95, "0.98": 0.98, "0.99": 0.99, "0.999": 0.999}
WINDOW_NS = 300_000_000_000
"""Quantiles cover at least this much time, except shortly after the first scrape."""
SNAPSHOT_INTERVAL_NS = 60_000_000_000
MS_PER_S = 1000

HistogramSnapshot = tuple[int, tuple[int, ...], int]
"""Monotonic time in nanoseconds, bucket counts, and the number of zero-duration observations."""


class WindowedQuantiles:
    """Keeps recent snapshots of one histogram to estimate its quantiles."""

    def __init__(self) -> None:
        self._snapshots: deque[HistogramSnapshot] = deque()

    def summarize(self, now_ns: int, histogram: Histogram, all_requests: Histogram | None = None) -> Summary:
        """Return the quantiles of the last few minutes and the count and sum since startup, in milliseconds.

        Args:
            histogram: Durations in seconds, accumulated since startup.
            all_requests: A histogram of all requests, if `histogram` covers only some of them. Each request that
                `histogram` does not cover is counted with a duration of zero.
        """
        observation_count = histogram.count if all_requests is None else all_requests.count
        zero_count = observation_count - histogram.count
        bucket_counts = tuple(histogram.counts)
        snapshots = self._snapshots
        while len(snapshots) > 1 and now_ns - snapshots[1][0] >= WINDOW_NS:
            snapshots.popleft()
        _, previous_counts, previous_zero_count = snapshots[0] if snapshots else (0, (0,) * len(bucket_counts), 0)
        window_counts = [current - previous for current, previous in zip(bucket_counts, previous_counts, strict=True)]
        if not snapshots or now_ns - snapshots[-1][0] >= SNAPSHOT_INTERVAL_NS:
            snapshots.append((now_ns, bucket_counts, zero_count))
        quantiles = tuple(
            (
                name,
                MS_PER_S
                * estimate_quantile(fraction, histogram.bounds, window_counts, zero_count - previous_zero_count),
            )
            for name, fraction in QUANTILES.items()
        )
        return Summary(quantiles, observation_count, MS_PER_S * histogram.total)


def estimate_quantile(fraction: float, bounds: Sequence[float], counts: Sequence[int], zero_count: int = 0) -> float:
    """Estimate a quantile from bucket counts.

    Args:
        fraction: The quantile to estimate, e.g. 0.99.
        bounds: The upper bound of each bucket, in ascending order.
        counts: The number of observations in each bucket, followed by the number above the last bound.
        zero_count: The number of additional observations, not included in `counts`, that have the value 0.

    Returns:
        The estimate, which never exceeds the last bound, or NaN if there are no observations.
    """
    total = zero_count + sum(counts)
    if not total:
        return math.nan
    rank = fraction * total - zero_count
    if rank <= 0:
        return 0.0
    lower = 0.0
    for upper, count in zip(bounds, counts, strict=False):
        if rank <= count:
            return lower + (upper - lower) * rank / count
        rank -= count
        lower = upper
    return lower
