"""Metrics of connections, delayed requests, fetch and share sessions, quotas and client telemetry."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypeVar

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import MetricSet, Rows, label_items
from odradek.broker.network.stats import count_connections_by_listener, count_pending_requests, measure_buffer_usage
from odradek.broker.quota.manager import QuotaSensor
from odradek.protocol.api_keys import ApiKey

Result = TypeVar("Result")

MAX_QUOTA_SERIES = 200
"""Maximum number of series per quota type. Clients choose their own ids, so there is no natural limit."""
API_KEYS_BY_PURGATORY = {"Fetch": ApiKey.FETCH, "Produce": ApiKey.PRODUCE, "DeleteRecords": ApiKey.DELETE_RECORDS}
_ACKNOWLEDGE_TYPES = ("gap", "accept", "release", "reject", "renew")

METRICS = MetricSet[MonitoredComponents]()


def _finish_scan(scan: Iterable[Result | None], get_counts: Callable[[Result], Iterable[tuple[str, int]]]) -> Rows[int]:
    """Yield the pauses of a scan over the connections, and then the counts in its result."""
    for result in scan:
        yield from (None,) if result is None else label_items(get_counts(result))


socket_server = METRICS.scalars(lambda broker: broker.socket_server)
socket_server.counter(
    "kafka_server_socketservermetrics_connection_creation",
    "Client connections accepted",
    lambda server: server.accepted_count,
)

connections = METRICS.table(
    ("listener",),
    lambda broker: _finish_scan(count_connections_by_listener(broker.socket_server), lambda counts: counts.items()),
)
connections.gauge("kafka_server_socketservermetrics_connection_count", "Open client connections")
connections.gauge(
    "kafka_server_socket_server_metrics_connection_count",
    "Open client connections (the name used by Strimzi's exporter rules)",
)

buffers = METRICS.table(
    (), lambda broker: (None if usage is None else ((), usage) for usage in measure_buffer_usage(broker.socket_server))
)
buffers.gauge(
    "odradek_network_received_bytes_held",
    "Buffered bytes of requests that are incomplete or queued after a delayed request",
    lambda usage: usage.received_bytes,
)
buffers.gauge(
    "odradek_network_receive_buffer_bytes",
    "Size of the buffers currently allocated for receiving large requests",
    lambda usage: usage.large_frame_bytes,
)
buffers.gauge(
    "odradek_network_unsent_bytes",
    "Response bytes not yet written to sockets, including record data to be sent directly from segment files",
    lambda usage: usage.unsent_bytes,
)

delayed_requests = METRICS.table(
    ("request",),
    lambda broker: _finish_scan(
        count_pending_requests(broker.socket_server),
        lambda counts: ((ApiKey(key).name.lower(), count) for key, count in counts.items()),
    ),
)
delayed_requests.gauge("odradek_network_waiting_requests", "Requests currently waiting in purgatory")

purgatories = METRICS.table(
    ("delayedOperation",),
    lambda broker: _finish_scan(
        count_pending_requests(broker.socket_server),
        lambda counts: ((name, counts[key]) for name, key in API_KEYS_BY_PURGATORY.items()),
    ),
)
purgatories.gauge("kafka_server_delayedoperationpurgatory_purgatorysize", "Delayed requests, by operation")

# --- sessions ---

fetch_sessions = METRICS.scalars(lambda broker: broker.fetch_sessions)
fetch_sessions.gauge("kafka_server_fetchsessioncache_numincrementalfetchsessions", "Incremental fetch sessions", len)
fetch_sessions.gauge(
    "kafka_server_fetchsessioncache_numincrementalfetchpartitionscached",
    "Partitions in fetch sessions",
    lambda sessions: sessions.partition_count,
)
fetch_sessions.counter(
    "kafka_server_fetchsessioncache_incrementalfetchsessionevictions",
    "Fetch sessions evicted",
    lambda sessions: sessions.evicted_count,
)

share = METRICS.scalars(lambda broker: broker.stats.share)
share.gauge("odradek_share_sessions", "Open share sessions", lambda stats: stats.session_count)
share.gauge(
    "odradek_share_partitions",
    "Share-partitions that this broker has loaded as their leader",
    lambda stats: stats.partition_count,
)
share.counter(
    "odradek_share_delivered_records",
    "Records acquired by share consumers, including redeliveries",
    lambda stats: stats.acquired_records,
)
share.counter(
    "odradek_share_redelivered_records",
    "Records acquired with a delivery count above 1",
    lambda stats: stats.redelivered_records,
)
share.counter(
    "odradek_share_expired_locks", "Records whose acquisition lock has expired", lambda stats: stats.expired_locks
)
share.counter(
    "odradek_share_undeliverable_records",
    "Records that have reached the delivery count limit",
    lambda stats: stats.undeliverable_records,
)
share.counter("odradek_share_dead_letters", "Records written to dead-letter queues", lambda stats: stats.dead_letters)
share.counter(
    "odradek_share_uncopied_dead_letters",
    "Dead letters that lack the requested copy, because their source record was too large, deleted or unreadable",
    lambda stats: stats.uncopied_dead_letters,
)
share.counter(
    "odradek_share_dead_letter_failures",
    "Failed attempts to write dead letters, which are retried",
    lambda stats: stats.dead_letter_failures,
)
share.gauge(
    "odradek_share_pending_dead_letters",
    "Dead letters that the loaded share-partitions have yet to write",
    lambda stats: stats.pending_dead_letters,
)
share.gauge(
    "odradek_share_dead_letter_blocked_partitions",
    "Share-partitions whose latest attempt to write dead letters has failed",
    lambda stats: len(stats.blocked_dead_letters),
)

acknowledgements = METRICS.table(
    ("type",), lambda broker: label_items(zip(_ACKNOWLEDGE_TYPES, broker.stats.share.acknowledged_records, strict=True))
)
acknowledgements.counter(
    "odradek_share_acknowledged_records",
    "Records acknowledged by share consumers, by type: gap, accept, release, reject or renew",
)

# --- quotas ---


class _Quota(NamedTuple):
    sensor: QuotaSensor[Any]
    limit: float
    now_ms: int


def _list_quotas(broker: MonitoredComponents) -> Rows[_Quota]:
    now_ms = broker.client_quotas.now_ms()
    for manager in broker.client_quotas.managers:
        sensors = manager.most_throttled(MAX_QUOTA_SERIES)
        yield None
        for key, sensor in sensors:
            # The quota may have been changed or deleted since the client's last request.
            if (quota := manager.get_quota(*key)) is not None and quota.sensor_key == key:
                yield ((manager.name, key.user, key.client_id), _Quota(sensor, quota.limit, now_ms))


quotas = METRICS.table(("kind", "user", "client_id"), _list_quotas)
quotas.gauge(
    "odradek_quota_level",
    "Current usage of the quota: bytes per second for produce and fetch quotas, and percent of broker time for "
    "request quotas. For controller mutation quotas, the number of partition mutations still allowed. Limited to the "
    "200 most throttled entities per quota type",
    lambda quota: quota.sensor.stat.metric_value(quota.limit, quota.now_ms),
)
quotas.gauge("odradek_quota_limit", "Quota that applies to the user and client id", lambda quota: quota.limit)
quotas.counter("odradek_quota_throttled", "Requests throttled by the quota", lambda quota: quota.sensor.throttled_count)
quotas.counter(
    "odradek_quota_throttle_seconds",
    "Total throttle time imposed by the quota",
    lambda quota: quota.sensor.throttled_ms / 1000,
)

quota_types = METRICS.table(
    ("kind",), lambda broker: [((manager.name,), manager) for manager in broker.client_quotas.managers]
)
quota_types.gauge(
    "odradek_quota_uses",
    "Users, client ids and (user, client id) pairs whose quota usage is tracked",
    lambda manager: manager.sensor_count,
)

connection_quotas = METRICS.table(
    ("listener", "cause"), lambda broker: list(broker.connection_quotas.throttled_ms.items())
)
connection_quotas.counter(
    "odradek_connection_throttle_seconds",
    "Total time that new connections were throttled; the cause label shows which connection rate limit was exceeded",
    lambda throttled_ms: throttled_ms / 1000,
)

# --- client telemetry ---

client_metrics = METRICS.table(
    ("client_instance_id", "client_id", "metric", "attributes"),
    lambda broker: ((sample[:4], sample) for sample in tuple(broker.client_metrics.samples())),
)
client_metrics.gauge(
    "odradek_client_metric",
    "Latest value of a metric pushed by a client (KIP-714); if the client pushes deltas, their running total. "
    "Limited to "
    "2,500 series",
    lambda sample: sample.value,
)

telemetry = METRICS.scalars(lambda broker: broker.client_metrics)
telemetry.gauge("odradek_client_metrics_clients", "Clients with stored telemetry", len)
telemetry.counter(
    "odradek_client_metrics_pushes", "Telemetry pushes received from clients", lambda store: store.push_count
)
telemetry.counter(
    "odradek_client_metrics_dropped",
    "Client telemetry data points dropped because a limit was reached",
    lambda store: store.dropped_count,
)
