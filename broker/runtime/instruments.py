"""Counters and histograms that the broker updates and the collectors read at scrape time.

A prometheus_client counter takes a lock on every increment, so the data path uses plain ints on the event loop thread
instead.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.request_errors import RequestErrorLog
from odradek.storage.types import TopicPartition

LATENCY_BOUNDS_SECONDS = (
    *(0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5),
    *(5.0, 10.0, 30.0),
)
"""Bucket bounds for latencies, from a fast Produce request (12 µs) to a long poll of 30 s."""


DELIVERY_BOUNDS_SECONDS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0)
"""Bucket bounds for `DeliveryStats.lateness`.

A batch is normally a few milliseconds late, but can be much later if an earlier batch in its log is not yet due.
"""


class Histogram:
    """A histogram with fixed buckets.

    Args:
        bounds: Inclusive upper bounds in ascending order. An unbounded last bucket is added.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_BOUNDS_SECONDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    @property
    def count(self) -> int:
        """The total number of observations."""
        return sum(self.counts)

    def observe(self, value: float) -> None:
        """Record a value in the unit of the bucket bounds."""
        bucket = 0
        for bound in self.bounds:  # compiled, this is faster than calling bisect
            if value <= bound:
                break
            bucket += 1
        self.counts[bucket] = self.counts[bucket] + 1  # `+=` would compile to a generic call
        self.total += value


class DelayedRequestStats:
    """Latency breakdown for one API's delayed requests."""

    __slots__ = ("local_time", "total_time", "wait_time")

    def __init__(self) -> None:
        self.total_time = Histogram()
        self.local_time = Histogram()  # processing time before the delay
        self.wait_time = Histogram()  # from the start of the delay to the response


class RequestStats:
    """Request statistics for one API."""

    __slots__ = ("delayed", "errors", "failed_count", "latency", "malformed_count", "received_bytes")

    def __init__(self) -> None:
        self.latency = Histogram()
        self.delayed: DelayedRequestStats | None = None  # created for the first delayed request
        self.errors: dict[int, int] = {}  # counts by error code; a response can contain several
        self.received_bytes = 0
        self.failed_count = 0
        self.malformed_count = 0

    def count_errors(self, codes: list[int]) -> None:
        """Count the error codes in a response.

        Args:
            codes: Kafka error codes, one entry per occurrence.
        """
        errors = self.errors
        for code in codes:
            errors[code] = errors.get(code, 0) + 1

    def observe_delayed(self, local_seconds: float, wait_seconds: float) -> None:
        """Record the latency of a delayed request.

        Args:
            local_seconds: Processing time before the request was delayed.
            wait_seconds: Time from then until the response.
        """
        delayed = self.delayed
        if delayed is None:
            delayed = self.delayed = DelayedRequestStats()
        delayed.local_time.observe(local_seconds)
        delayed.wait_time.observe(wait_seconds)
        delayed.total_time.observe(local_seconds + wait_seconds)
        self.latency.observe(local_seconds + wait_seconds)


class TopicStats:
    """Traffic counters for one topic. As in Kafka, a request counts once per partition."""

    __slots__ = (
        "bytes_in",
        "bytes_out",
        "bytes_rejected",
        "failed_fetch_requests",
        "failed_produce_requests",
        "fetch_requests",
        "markers_in",
        "messages_in",
        "produce_requests",
    )

    def __init__(self) -> None:
        self.bytes_in = 0
        self.messages_in = 0
        self.markers_in = 0  # the transaction markers among messages_in
        self.bytes_out = 0
        self.bytes_rejected = 0
        self.produce_requests = 0
        self.failed_produce_requests = 0
        self.fetch_requests = 0
        self.failed_fetch_requests = 0

    def add(self, other: TopicStats) -> None:
        """Add another topic's counters to these.

        Args:
            other: The counters to add. They are not modified.
        """
        self.bytes_in += other.bytes_in
        self.messages_in += other.messages_in
        self.markers_in += other.markers_in
        self.bytes_out += other.bytes_out
        self.bytes_rejected += other.bytes_rejected
        self.produce_requests += other.produce_requests
        self.failed_produce_requests += other.failed_produce_requests
        self.fetch_requests += other.fetch_requests
        self.failed_fetch_requests += other.failed_fetch_requests


class ScrapeStats:
    """The cost of metrics scrapes."""

    __slots__ = ("busy_ns", "duration_seconds", "longest_time_slice_ns")

    def __init__(self) -> None:
        self.duration_seconds = Histogram()
        self.busy_ns = 0
        self.longest_time_slice_ns = 0  # longest time for which the last scrape blocked the event loop


class DeliveryStats:
    """Statistics of topics with `delivery.mode=scheduled`, which hide each batch until its due time.

    The due time is derived from the batch's timestamp. `lateness` is the time in seconds from the due time until the
    batch becomes visible to consumers. It samples only the first batches of a large release.
    """

    __slots__ = ("lateness", "wakeups")

    def __init__(self) -> None:
        self.lateness = Histogram(DELIVERY_BOUNDS_SECONDS)
        self.wakeups = 0  # number of times that the delivery scheduler's timer fired

    def observe_lateness(self, lateness_ms: int) -> None:
        """Record that one batch has become visible.

        Args:
            lateness_ms: Time since the batch became due.
        """
        self.lateness.observe(lateness_ms / 1000)


class BlockedDeadLetters(NamedTuple):
    """A share-partition whose latest attempt to write dead letters has failed."""

    group_id: str
    tp: TopicPartition
    reason: str


class ShareStats:
    """Totals over all share groups. Records are counted by offset, so gaps and transaction markers are included.

    Attributes:
        acquired_records: Deliveries, including repeated ones.
        redelivered_records: Deliveries of records that had been delivered before.
        acknowledged_records: Acknowledgements, indexed by acknowledge type.
        expired_locks: Records whose acquisition lock has expired.
        undeliverable_records: Records that have reached the delivery count limit.
        dead_letters: Records written to dead-letter queues.
        uncopied_dead_letters: Dead letters that were written without the requested copy of their source record.
        dead_letter_failures: Failed attempts to write dead letters.
        pending_dead_letters: Records in the loaded share-partitions whose dead letter has yet to be written.
        blocked_dead_letters: The share-partitions that are retrying such a write.
        session_count: Open share sessions.
        partition_count: Share-partitions in memory.
    """

    def __init__(self) -> None:
        self.acquired_records = 0
        self.redelivered_records = 0
        self.acknowledged_records = [0] * 5
        self.expired_locks = 0
        self.undeliverable_records = 0
        self.dead_letters = 0
        self.uncopied_dead_letters = 0
        self.dead_letter_failures = 0
        self.pending_dead_letters = 0
        self.blocked_dead_letters: dict[object, BlockedDeadLetters] = {}
        self.session_count = 0
        self.partition_count = 0


class BrokerStats:
    """Broker-wide statistics, excluding those of the storage layer."""

    __slots__ = ("deliveries", "limits", "rejected_frames", "request_errors", "requests", "scrapes", "share")

    def __init__(self, limits: ResourceLimits | None = None) -> None:
        self.limits = limits or ResourceLimits()
        self.deliveries = DeliveryStats()
        self.share = ShareStats()
        self.scrapes = ScrapeStats()
        self.requests: dict[str, RequestStats] = {}
        self.rejected_frames = 0
        self.request_errors: RequestErrorLog | None = None  # set if the console is enabled

    def for_api(self, api: str) -> RequestStats:
        """Return an API's statistics, creating them on first use.

        Args:
            api: The API name in snake case, e.g. "offset_commit".
        """
        return self.requests.setdefault(api, RequestStats())
