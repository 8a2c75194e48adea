"""Metrics of requests, by API. APIs that have received no requests have no series."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from odradek.broker.monitoring.collectors.quantiles import QUANTILES, WindowedQuantiles
from odradek.broker.monitoring.metrics.table import MetricSet, Rows, Summary, label_items
from odradek.broker.runtime.instruments import BrokerStats, Histogram, RequestStats
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.clock import Clock

_EMPTY_HISTOGRAM = Histogram()
_ZERO_QUANTILES = tuple((quantile, 0) for quantile in QUANTILES)


class RequestMetrics:
    """The request statistics, and the history from which their quantiles are estimated."""

    def __init__(self, stats: BrokerStats, clock: Clock) -> None:
        self.stats = stats
        self.clock = clock
        self.windows: dict[str, dict[str, WindowedQuantiles]] = defaultdict(lambda: defaultdict(WindowedQuantiles))

    def list_active(self) -> list[tuple[str, RequestStats]]:
        """Return the name and statistics of each API that has received a request."""
        return [(api, stats) for api, stats in self.stats.requests.items() if stats.received_bytes or stats.errors]

    def list_active_as_in_jmx(self) -> list[tuple[str, RequestStats]]:
        """Like `list_active`, with the names in Kafka's MBeans, such as OffsetCommit. Fetch has two names."""
        return [
            (name, stats)
            for api, stats in self.list_active()
            for name in (("Fetch", "FetchConsumer") if api == "fetch" else (api.title().replace("_", ""),))
        ]


METRICS = MetricSet[RequestMetrics]()

frames = METRICS.scalars(lambda requests: requests.stats)
frames.counter(
    "odradek_network_refused_frames",
    "Request frames rejected for an unknown API, unsupported version or malformed header",
    lambda stats: stats.rejected_frames,
)

apis = METRICS.table(("request",), lambda requests: label_items(requests.list_active()))
apis.histogram(
    "odradek_network_request_seconds",
    "Time from receiving the complete request to responding, including time in purgatory",
    lambda stats: stats.latency,
)
apis.histogram(
    "odradek_network_request_wait_seconds",
    "Time that delayed requests waited for data, a flush or other group members",
    lambda stats: None if stats.delayed is None else stats.delayed.wait_time,
)
apis.counter("odradek_network_request_bytes", "Bytes of requests received", lambda stats: stats.received_bytes)
apis.counter(
    "odradek_network_failed_requests",
    "Requests that failed and closed the connection",
    lambda stats: stats.failed_count,
)
apis.counter(
    "odradek_network_malformed_requests", "Requests that could not be decoded", lambda stats: stats.malformed_count
)


def _list_errors(active_apis: list[tuple[str, RequestStats]]) -> Rows[int]:
    for api, stats in active_apis:
        for code, count in tuple(stats.errors.items()):
            yield (api, ErrorCode.for_code(code).name), count


errors = METRICS.table(("request", "error"), lambda requests: _list_errors(requests.list_active()))
errors.counter(
    "odradek_network_errors", "Error codes returned to clients, by API and code; a response can contain several"
)

jmx_errors = METRICS.table(("request", "error"), lambda requests: _list_errors(requests.list_active_as_in_jmx()))
jmx_errors.counter(
    "kafka_network_requestmetrics_errors",
    "Error codes returned to clients, excluding NONE; a response can contain several",
)


class _RequestTimes(NamedTuple):
    """Computes the summaries of one API."""

    stats: RequestStats
    windows: dict[str, WindowedQuantiles]
    now_ns: int

    def summarize_total_time(self) -> Summary:
        return self.windows["total"].summarize(self.now_ns, self.stats.latency)

    def summarize_local_time(self) -> Summary:
        """Summarize the latencies, with the total time of each delayed request replaced by its local time."""
        latency, delayed = self.stats.latency, self.stats.delayed
        local_time = latency
        if delayed is not None:
            local_time = Histogram()
            local_time.counts = [
                request_count - delayed_count + local_count
                for request_count, delayed_count, local_count in zip(
                    latency.counts, delayed.total_time.counts, delayed.local_time.counts, strict=True
                )
            ]
            local_time.total = latency.total - delayed.wait_time.total
        return self.windows["local"].summarize(self.now_ns, local_time)

    def summarize_remote_time(self) -> Summary:
        """Summarize the time in purgatory. Requests that never waited count as zero."""
        wait_time = _EMPTY_HISTOGRAM if self.stats.delayed is None else self.stats.delayed.wait_time
        return self.windows["remote"].summarize(self.now_ns, wait_time, self.stats.latency)

    def summarize_queue_time(self) -> Summary:
        """Report 0 for every request, because Odradek does not have Kafka's request and response queues."""
        return Summary(_ZERO_QUANTILES, self.stats.latency.count, 0)


def _list_request_times(requests: RequestMetrics) -> Rows[_RequestTimes]:
    now_ns = requests.clock.monotonic_ns()
    return [
        ((api,), _RequestTimes(stats, requests.windows[api], now_ns)) for api, stats in requests.list_active_as_in_jmx()
    ]


_QUANTILES_NOTE = (
    "; quantiles cover the last few minutes and are estimated from the odradek_network_request_seconds buckets"
)
_NO_QUEUE_HELP = "Always 0: the event loop handles requests and sends responses without queueing"
jmx_apis = METRICS.table(("request",), _list_request_times)
jmx_apis.counter("kafka_network_requestmetrics_requests", "Requests, by API", lambda times: times.stats.latency.count)
jmx_apis.summary(
    "kafka_network_requestmetrics_totaltimems",
    "Total request latency in milliseconds" + _QUANTILES_NOTE,
    _RequestTimes.summarize_total_time,
)
jmx_apis.summary(
    "kafka_network_requestmetrics_localtimems",
    "Milliseconds spent processing a request before it completed or was delayed" + _QUANTILES_NOTE,
    _RequestTimes.summarize_local_time,
)
jmx_apis.summary(
    "kafka_network_requestmetrics_remotetimems",
    "Milliseconds a request waited for data, a flush or other group members" + _QUANTILES_NOTE,
    _RequestTimes.summarize_remote_time,
)
jmx_apis.summary("kafka_network_requestmetrics_requestqueuetimems", _NO_QUEUE_HELP, _RequestTimes.summarize_queue_time)
jmx_apis.summary("kafka_network_requestmetrics_responsequeuetimems", _NO_QUEUE_HELP, _RequestTimes.summarize_queue_time)

queues = METRICS.scalars(lambda requests: requests)
queues.gauge("kafka_network_requestchannel_requestqueuesize", _NO_QUEUE_HELP, lambda _: 0)
queues.gauge("kafka_network_requestchannel_responsequeuesize", _NO_QUEUE_HELP, lambda _: 0)
