"""Recent traffic history for the console, sampled from existing counters every few seconds.

The console modules are imported only when a page is first requested, but the sampler runs from startup so that this
first page already has a history. The sampler scans the topics in chunks to avoid blocking the event loop, and keeps
state only for topics that have had traffic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from odradek.broker.metadata.topic_names import BROKER_STATE_TOPICS
from odradek.broker.monitoring.metrics.loop_monitor import EventLoopMonitor
from odradek.broker.partition.topic_stats import BrokerTopicStats
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.request_errors import ROUTINE_ERRORS
from odradek.broker.runtime.slicing import sliced

SAMPLE_INTERVAL_MS = 5_000
MAX_SAMPLES = 120
"""Ten minutes of history."""
WRITE_WINDOW_NS = 300 * 10**9
"""The write rates of the disk forecast cover between one and two such periods."""
STALL_THRESHOLD_SECONDS = 0.25
"""An event loop delay longer than this counts as a stall, because every client notices it."""


class TopicRates(NamedTuple):
    """Per-second traffic rates for one topic. Transaction markers count as bytes, but not as records."""

    records_in: float = 0.0
    bytes_in: float = 0.0
    bytes_out: float = 0.0


class TrafficSample(NamedTuple):
    """Broker-wide per-second rates, and the number of event loop stalls since the previous sample.

    The records and bytes exclude internal topics.
    """

    records_in: float
    bytes_in: float
    bytes_out: float
    requests: float
    errors: float
    """Error codes returned to clients per second, except for ROUTINE_ERRORS, plus the rate in `failures`."""
    failures: float
    """Requests per second that were malformed or failed unexpectedly."""
    stall_count: int


_TopicCounters = tuple[int, int, int]
_ZERO_COUNTERS: _TopicCounters = (0, 0, 0)
_ZERO_RATES = TopicRates()


class _WriteMark(NamedTuple):
    time_ns: int
    bytes_in: int


class _CumulativeCounts(NamedTuple):
    requests: int = 0
    errors: int = 0
    failures: int = 0
    stalls: int = 0


class TrafficSampler:
    """Keeps a ring buffer of recent traffic samples."""

    def __init__(
        self,
        traffic: BrokerTopicStats,
        stats: BrokerStats,
        loop_monitor: EventLoopMonitor,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._traffic = traffic
        self._stats = stats
        self._loop_monitor = loop_monitor
        self._monotonic_ns = monotonic_ns
        # Updated by take_sample().
        self.history: deque[TrafficSample] = deque(maxlen=MAX_SAMPLES)
        self._last_sample_ns = monotonic_ns()
        self._topic_counters: dict[str, _TopicCounters] = {}  # only topics that have had traffic
        self._totals = _CumulativeCounts()
        self._topic_rates: dict[str, TopicRates] = {}  # only topics with traffic in the last interval
        self._write_marks: dict[str, tuple[_WriteMark, _WriteMark]] = {}  # only topics with recent writes

    def topic_rates(self, topic: str) -> TopicRates | None:
        """Return a topic's rates over the last interval, or None before the first sample."""
        return self._topic_rates.get(topic, _ZERO_RATES) if self.history else None

    def get_write_rate(self, topic: str) -> float:
        """Return the bytes per second that `topic` has received recently or, without sampling, since startup."""
        start, stats = self._get_write_marks(topic)[0], self._traffic.topics.get(topic)
        elapsed_seconds = max((self._monotonic_ns() - start.time_ns) / 1e9, 1)
        return 0 if stats is None else max(stats.bytes_in - start.bytes_in, 0) / elapsed_seconds

    def _get_write_marks(self, topic: str) -> tuple[_WriteMark, _WriteMark]:
        """Return the start of the period that a topic's write rate covers, and the next start."""
        _, bytes_in, _ = self._topic_counters.get(topic, _ZERO_COUNTERS)
        last_sample = _WriteMark(self._last_sample_ns, bytes_in)
        return self._write_marks.get(topic, (last_sample, last_sample))

    async def take_sample(self) -> None:
        """Compute the rates since the previous sample and append them to the history."""
        now_ns = self._monotonic_ns()
        elapsed_seconds = max((now_ns - self._last_sample_ns) / 1e9, 1e-3)
        write_marks: dict[str, tuple[_WriteMark, _WriteMark]] = {}
        counters_by_topic: dict[str, _TopicCounters] = {}
        rates_by_topic: dict[str, TopicRates] = {}
        async for name, stats in sliced(tuple(self._traffic.topics.items())):
            counters = (stats.messages_in - stats.markers_in, stats.bytes_in, stats.bytes_out)
            if counters == _ZERO_COUNTERS:
                continue
            counters_by_topic[name] = counters
            previous_counters = self._topic_counters.get(name, _ZERO_COUNTERS)
            if counters != previous_counters or name in self._write_marks:
                start, next_start = self._get_write_marks(name)
                if now_ns - next_start.time_ns >= WRITE_WINDOW_NS:
                    start, next_start = next_start, _WriteMark(now_ns, stats.bytes_in)
                if start.bytes_in < stats.bytes_in:
                    write_marks[name] = start, next_start
            if counters != previous_counters:
                # The counters of a recreated topic restart at zero, so the difference can be negative.
                rates_by_topic[name] = TopicRates(
                    *(
                        max(current - previous, 0) / elapsed_seconds
                        for current, previous in zip(counters, previous_counters, strict=True)
                    )
                )
        self._topic_counters, self._topic_rates = counters_by_topic, rates_by_topic
        self._last_sample_ns, self._write_marks = now_ns, write_marks
        previous_totals, self._totals = self._totals, self._read_totals()
        requests, errors, failures, stalls = (
            current - previous for current, previous in zip(self._totals, previous_totals, strict=True)
        )
        user_rates = [rates for name, rates in rates_by_topic.items() if name not in BROKER_STATE_TOPICS]
        self.history.append(
            TrafficSample(
                sum(rates.records_in for rates in user_rates),
                sum(rates.bytes_in for rates in user_rates),
                sum(rates.bytes_out for rates in user_rates),
                requests / elapsed_seconds,
                errors / elapsed_seconds,
                failures / elapsed_seconds,
                stalls,
            )
        )

    def _read_totals(self) -> _CumulativeCounts:
        all_api_stats = tuple(self._stats.requests.values())
        failures = sum(api_stats.failed_count + api_stats.malformed_count for api_stats in all_api_stats)
        error_counts = (entry for api_stats in all_api_stats for entry in api_stats.errors.items())
        loop_lag = self._loop_monitor.lag
        return _CumulativeCounts(
            sum(api_stats.latency.count for api_stats in all_api_stats),
            sum(count for code, count in error_counts if code not in ROUTINE_ERRORS) + failures,
            failures,
            sum(loop_lag.counts[loop_lag.bounds.index(STALL_THRESHOLD_SECONDS) + 1 :]),
        )
