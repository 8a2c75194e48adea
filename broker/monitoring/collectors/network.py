"""Collectors for requests, connections, fetch sessions, quotas, client telemetry and scrapes.

Each function named `*_sources` yields metric sources, which pair a metric definition with a callback that reads its
current value on every scrape. A `TableSource` reads several metrics together: each of its rows holds the label values
and one value per metric.

The generators here may yield None in place of a sample. It is not exported; it marks a point in a long scan at which
the scrape may pause so that the event loop can serve clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.monitoring.collectors.quantiles import QUANTILES, WindowedQuantiles
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.catalog import custom, jmx
from odradek.broker.monitoring.metrics.sources import (
    AnySource,
    HistogramSource,
    Labels,
    MetricSource,
    Sample,
    Summary,
    SummarySource,
    TableRow,
    TableSource,
    histogram_source,
    scalar_source,
)
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.network.stats import count_connections_by_listener, count_pending_requests, measure_buffer_usage
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.manager import QuotaSensor
from odradek.broker.runtime.instruments import BrokerStats, Histogram, RequestStats, ScrapeStats, ShareStats
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode

MAX_QUOTA_SERIES = 200
"""Maximum number of series per quota type. Clients choose their own ids, so there is no natural limit."""

_EMPTY_HISTOGRAM = Histogram()
_ZERO_SUMMARY = Summary(tuple((quantile, 0) for quantile in QUANTILES), 0, 0)
API_KEYS_BY_PURGATORY = {"Fetch": ApiKey.FETCH, "Produce": ApiKey.PRODUCE, "DeleteRecords": ApiKey.DELETE_RECORDS}


def client_sources(components: MonitoredComponents) -> Iterator[AnySource]:
    """Yield the sources for connection, scrape, fetch session, quota and client telemetry metrics."""
    yield from _connection_sources(components.socket_server)
    yield from _limit_sources(components.stats.limits)
    yield from _scrape_sources(components.stats.scrapes)
    yield from _fetch_session_sources(components.fetch_sessions)
    yield from _share_sources(components.stats.share)
    yield from _quota_sources(components.client_quotas, components.connection_quotas)
    yield from _telemetry_sources(components.client_metrics)


def _connection_sources(socket_server: SocketServer) -> Iterator[AnySource]:
    def connection_count_samples() -> Iterable[Sample | None]:
        for counts in count_connections_by_listener(socket_server):
            if counts is None:
                yield None
            else:
                yield from (((listener,), count) for listener, count in counts.items())

    def buffer_usage_rows() -> Iterable[TableRow | None]:
        for totals in measure_buffer_usage(socket_server):
            yield None if totals is None else ((), totals)

    yield MetricSource(jmx.CONNECTIONS, connection_count_samples)
    yield MetricSource(jmx.CONNECTIONS_STRIMZI, connection_count_samples)
    yield scalar_source(jmx.CONNECTIONS_ACCEPTED, lambda: socket_server.accepted_count)
    yield TableSource(
        (custom.BUFFERED_REQUEST_BYTES, custom.RECEIVE_BUFFER_BYTES, custom.UNSENT_BYTES), buffer_usage_rows
    )


def _limit_sources(limits: ResourceLimits) -> Iterator[MetricSource]:
    measured = [limit for limit in limits if limit is not limits.descriptors]
    yield MetricSource(custom.LIMIT_USED, lambda: (((limit.name,), limit.used) for limit in measured))
    yield MetricSource(custom.LIMIT_MAX, lambda: (((limit.name,), limit.maximum) for limit in measured))
    yield MetricSource(custom.LIMIT_HITS, lambda: (((limit.name,), limit.hit_count) for limit in limits))


def _scrape_sources(stats: ScrapeStats) -> Iterator[AnySource]:
    yield histogram_source(custom.SCRAPE_SECONDS, stats.duration_seconds)
    yield scalar_source(custom.SCRAPE_BUSY_SECONDS, lambda: stats.busy_ns / 1e9)
    yield scalar_source(custom.SCRAPE_LONGEST_SLICE_SECONDS, lambda: stats.longest_time_slice_ns / 1e9)


def _fetch_session_sources(sessions: FetchSessionCache) -> Iterator[MetricSource]:
    yield scalar_source(jmx.FETCH_SESSIONS, lambda: len(sessions))
    yield scalar_source(jmx.FETCH_SESSION_PARTITIONS, lambda: sessions.partition_count)
    yield scalar_source(jmx.FETCH_SESSION_EVICTIONS, lambda: sessions.evicted_count)


def _share_sources(stats: ShareStats) -> Iterator[MetricSource]:
    types = ("gap",), ("accept",), ("release",), ("reject",), ("renew",)
    yield scalar_source(custom.SHARE_SESSIONS, lambda: stats.session_count)
    yield scalar_source(custom.SHARE_PARTITIONS, lambda: stats.partition_count)
    yield scalar_source(custom.SHARE_DELIVERED_RECORDS, lambda: stats.acquired_records)
    yield scalar_source(custom.SHARE_REDELIVERED_RECORDS, lambda: stats.redelivered_records)
    yield MetricSource(custom.SHARE_ACKNOWLEDGED_RECORDS, lambda: zip(types, stats.acknowledged_records, strict=True))
    yield scalar_source(custom.SHARE_EXPIRED_LOCKS, lambda: stats.expired_locks)
    yield scalar_source(custom.SHARE_UNDELIVERABLE_RECORDS, lambda: stats.undeliverable_records)


def _quota_sources(client_quotas: ClientQuotas, connection_quotas: ConnectionRateQuotas) -> Iterator[MetricSource]:

    def samples_per_quota_key(extract: Callable[[QuotaSensor[Any], int], float]) -> Iterable[Sample]:
        now_ms = client_quotas.now_ms()
        for quota_manager in client_quotas.managers:
            for quota_key, sensor in quota_manager.most_throttled(MAX_QUOTA_SERIES):
                yield (quota_manager.name, quota_key.user, quota_key.client_id), extract(sensor, now_ms)

    yield MetricSource(
        custom.QUOTA_USAGE,
        lambda: samples_per_quota_key(lambda sensor, now_ms: sensor.stat.metric_value(sensor.limit, now_ms)),
    )
    yield MetricSource(custom.QUOTA_LIMIT, lambda: samples_per_quota_key(lambda sensor, _: sensor.limit))
    yield MetricSource(custom.QUOTA_THROTTLED, lambda: samples_per_quota_key(lambda sensor, _: sensor.throttled_count))
    yield MetricSource(
        custom.QUOTA_THROTTLE_SECONDS, lambda: samples_per_quota_key(lambda sensor, _: sensor.throttled_ms / 1000)
    )
    yield MetricSource(
        custom.QUOTA_ENTITIES,
        lambda: (((quota_manager.name,), quota_manager.sensor_count) for quota_manager in client_quotas.managers),
    )
    yield MetricSource(
        custom.CONNECTION_THROTTLE_SECONDS,
        lambda: ((labels, throttled_ms / 1000) for labels, throttled_ms in connection_quotas.throttled_ms.items()),
    )


def _telemetry_sources(store: ClientMetricsStore) -> Iterator[MetricSource]:
    yield MetricSource(custom.CLIENT_METRIC, lambda: ((sample[:4], sample.value) for sample in store.samples()))
    yield scalar_source(custom.CLIENT_METRICS_CLIENTS, lambda: len(store))
    yield scalar_source(custom.CLIENT_METRICS_PUSHES, lambda: store.push_count)
    yield scalar_source(custom.CLIENT_METRICS_DROPPED, lambda: store.dropped_count)


def request_sources(
    stats: BrokerStats, socket_server: SocketServer, monotonic_ns: Callable[[], int]
) -> Iterator[AnySource]:
    """Yield the sources for request metrics. APIs that have received no requests have no series."""

    def active_apis() -> list[tuple[str, RequestStats]]:
        return [
            (api, api_stats)
            for api, api_stats in stats.requests.items()
            if api_stats.received_bytes or api_stats.errors
        ]

    def samples_per_api(extract: Callable[[RequestStats], int]) -> Iterable[Sample]:
        return (((api,), extract(api_stats)) for api, api_stats in active_apis())

    yield HistogramSource(
        custom.REQUEST_SECONDS, lambda: (((api,), api_stats.latency) for api, api_stats in active_apis())
    )
    yield HistogramSource(
        custom.REQUEST_WAIT_SECONDS,
        lambda: (
            ((api,), api_stats.delayed.wait_time) for api, api_stats in active_apis() if api_stats.delayed is not None
        ),
    )
    yield MetricSource(custom.REQUEST_BYTES, lambda: samples_per_api(lambda api_stats: api_stats.received_bytes))
    yield MetricSource(custom.REQUEST_FAILURES, lambda: samples_per_api(lambda api_stats: api_stats.failed_count))
    yield MetricSource(custom.REQUEST_MALFORMED, lambda: samples_per_api(lambda api_stats: api_stats.malformed_count))
    yield scalar_source(custom.REJECTED_FRAMES, lambda: stats.rejected_frames)
    yield MetricSource(custom.RESPONSE_ERRORS, lambda: _error_samples(active_apis()))
    yield MetricSource(custom.DELAYED_REQUESTS, lambda: _delayed_request_samples(socket_server))
    yield from _jmx_request_sources(active_apis, socket_server, monotonic_ns)


def _error_samples(active_apis: Iterable[tuple[str, RequestStats]]) -> Iterable[Sample]:
    for api, api_stats in active_apis:
        for code, count in tuple(api_stats.errors.items()):
            yield (api, ErrorCode.for_code(code).name), count


def _delayed_request_samples(socket_server: SocketServer) -> Iterable[Sample | None]:
    for counts in count_pending_requests(socket_server):
        if counts is None:
            yield None
        else:
            yield from (((ApiKey(key).name.lower(),), count) for key, count in counts.items())


# --- JMX-compatible request metrics ---


def jmx_request_name(api: str) -> str:
    """Convert an API name to the spelling in Kafka's MBeans, e.g. OffsetCommit."""
    return "".join(word.capitalize() for word in api.split("_"))


def _jmx_request_sources(
    active_apis: Callable[[], list[tuple[str, RequestStats]]],
    socket_server: SocketServer,
    monotonic_ns: Callable[[], int],
) -> Iterator[AnySource]:
    def labeled_stats() -> Iterator[tuple[Labels, str, RequestStats]]:
        for api, api_stats in active_apis():
            yield (jmx_request_name(api),), api, api_stats
            if api == "fetch":
                yield ("FetchConsumer",), api, api_stats

    def jmx_error_samples() -> Iterable[Sample]:
        for labels, api, api_stats in labeled_stats():
            yield from (((*labels, code), count) for (_, code), count in _error_samples([(api, api_stats)]))

    def zero_summaries() -> Iterable[tuple[Labels, Summary]]:
        """Report a queue time of 0 for every request. Odradek does not have Kafka's request and response queues."""
        return (
            (labels, _ZERO_SUMMARY._replace(observation_count=api_stats.latency.count))
            for labels, _, api_stats in labeled_stats()
        )

    def summary_reader(
        get_histograms: Callable[[RequestStats], tuple[Histogram, ...]],
    ) -> Callable[[], Iterable[tuple[Labels, Summary]]]:
        windows: dict[Labels, WindowedQuantiles] = {}

        def summaries() -> Iterable[tuple[Labels, Summary]]:
            now_ns = monotonic_ns()
            for labels, _, api_stats in labeled_stats():
                window = windows.setdefault(labels, WindowedQuantiles())
                yield labels, window.summarize(now_ns, *get_histograms(api_stats))

        return summaries

    yield MetricSource(
        jmx.REQUESTS, lambda: ((labels, api_stats.latency.count) for labels, _, api_stats in labeled_stats())
    )
    yield MetricSource(jmx.ERRORS, jmx_error_samples)
    yield SummarySource(jmx.TOTAL_TIME, summary_reader(lambda api_stats: (api_stats.latency,)))
    yield SummarySource(jmx.LOCAL_TIME, summary_reader(_local_time_histograms))
    yield SummarySource(jmx.REMOTE_TIME, summary_reader(_remote_time_histograms))
    yield SummarySource(jmx.REQUEST_QUEUE_TIME, zero_summaries)
    yield SummarySource(jmx.RESPONSE_QUEUE_TIME, zero_summaries)
    yield scalar_source(jmx.REQUEST_QUEUE_SIZE, lambda: 0)
    yield scalar_source(jmx.RESPONSE_QUEUE_SIZE, lambda: 0)
    yield MetricSource(jmx.PURGATORY_SIZE, lambda: _purgatory_samples(socket_server))


def _purgatory_samples(socket_server: SocketServer) -> Iterable[Sample | None]:
    for counts in count_pending_requests(socket_server):
        if counts is None:
            yield None
        else:
            yield from (((name,), counts[key]) for name, key in API_KEYS_BY_PURGATORY.items())


def _local_time_histograms(api_stats: RequestStats) -> tuple[Histogram, ...]:
    """Return the histogram for Kafka's LocalTimeMs, the processing time without time spent in purgatory.

    The result is the latency histogram, with the total time of each delayed request replaced by its local time.
    """
    if api_stats.delayed is None:
        return (api_stats.latency,)
    local_time = Histogram()
    local_time.counts = [
        request_count - delayed_count + local_count
        for request_count, delayed_count, local_count in zip(
            api_stats.latency.counts,
            api_stats.delayed.total_time.counts,
            api_stats.delayed.local_time.counts,
            strict=True,
        )
    ]
    local_time.total = api_stats.latency.total - api_stats.delayed.wait_time.total
    return (local_time,)


def _remote_time_histograms(api_stats: RequestStats) -> tuple[Histogram, ...]:
    """Return the histograms for Kafka's RemoteTimeMs: purgatory wait times, and the latencies of all requests.

    The second histogram supplies only the request count, so that requests that never waited count as zero.
    """
    return (_EMPTY_HISTOGRAM if api_stats.delayed is None else api_stats.delayed.wait_time, api_stats.latency)
