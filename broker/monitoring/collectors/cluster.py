"""Collectors for cluster mode. Imported only if it is enabled."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from odradek.broker.monitoring.cluster import ClusterMonitor
from odradek.broker.monitoring.metrics.catalog import cluster as catalog
from odradek.broker.monitoring.metrics.sources import (
    AnySource,
    HistogramSource,
    MetricSource,
    Sample,
    TableRow,
    TableSource,
    histogram_source,
    scalar_source,
)
from odradek.broker.runtime.instruments import Histogram


def cluster_sources(cluster: ClusterMonitor, restart_count: int) -> Iterator[AnySource]:
    """Yield the sources for the `odradek_cluster_*` metrics of a broker with `restart_count` predecessors."""
    yield scalar_source(catalog.RESTARTS, lambda: restart_count)
    yield from _membership_sources(cluster)
    yield from _write_sources(cluster)
    yield from _partition_sources(cluster)
    yield from _maintenance_sources(cluster)


def _membership_sources(cluster: ClusterMonitor) -> Iterator[AnySource]:
    membership, peer_offsets = cluster.membership, cluster.peer_offsets
    yield scalar_source(catalog.LIVE_BROKERS, lambda: len(membership.current.members))
    yield scalar_source(catalog.LEASE_HELD, lambda: int(cluster.context.writer.has_lease()))
    yield scalar_source(catalog.LEASE_EXPIRIES, lambda: membership.lease_expiry_count)
    yield scalar_source(catalog.FENCINGS, lambda: membership.fenced_count)
    yield scalar_source(catalog.POSTGRES_AVAILABLE, lambda: int(cluster.is_database_available))
    yield MetricSource(
        catalog.POSTGRES_FAILURES, lambda: [((name,), c.failure_count) for name, c in cluster.connections.items()]
    )
    yield TableSource(
        (catalog.PEER_REQUESTS, catalog.PEER_FAILURES),
        lambda: [((), (client.request_count, client.failure_count))] if (client := peer_offsets.client) else [],
    )
    yield MetricSource(
        catalog.PEER_LOG_START_OFFSET,
        lambda: (((topic, str(index)), p.start_offset) for (topic, index), p in peer_offsets.partitions.items()),
    )


def _write_sources(cluster: ClusterMonitor) -> Iterator[AnySource]:
    wal, capacity, offloader = cluster.wal, cluster.wal.capacity, cluster.offloader
    yield histogram_source(catalog.WAL_COMMIT_SECONDS, wal.commit_seconds)
    yield histogram_source(catalog.WAL_UPLOAD_SECONDS, wal.upload_seconds)
    yield scalar_source(catalog.WAL_SIZE, lambda: capacity.size_bytes)
    yield scalar_source(catalog.WAL_MAX_SIZE, lambda: capacity.max_bytes)
    yield scalar_source(catalog.WAL_BATCHES, lambda: capacity.batch_count)
    yield scalar_source(catalog.WAL_UNCOMMITTED_BYTES, lambda: capacity.uncommitted_bytes)
    yield scalar_source(catalog.WAL_FULL, lambda: int(capacity.is_full))
    yield scalar_source(catalog.WAL_PAUSES, lambda: capacity.pause_count)
    yield MetricSource(catalog.WAL_BYTES, lambda: [(("inline",), wal.inline_bytes), (("object",), wal.object_bytes)])
    yield scalar_source(catalog.OFFLOAD_AGE, lambda: offloader.age_s)
    yield histogram_source(catalog.OFFLOAD_SECONDS, offloader.duration_seconds)


def _partition_sources(cluster: ClusterMonitor) -> Iterator[AnySource]:
    def states() -> Iterator[Sample]:
        if cluster.host is not None:
            yield from (((state,), count) for state, count in cluster.host.count_by_state().items())

    def open_times() -> Iterator[tuple[tuple[str], Histogram]]:
        if cluster.host is not None:
            yield ("failover",), cluster.host.failover_seconds
            yield ("planned",), cluster.host.open_seconds

    def changes() -> Iterator[Sample]:
        if cluster.leadership is not None:
            yield ("failover",), cluster.leadership.failover_change_count
            yield ("balance",), cluster.leadership.balance_change_count

    yield MetricSource(catalog.PARTITIONS, states)
    yield HistogramSource(catalog.PARTITION_OPEN_SECONDS, open_times)
    yield MetricSource(catalog.LEADERSHIP_CHANGES, changes)


def _maintenance_sources(cluster: ClusterMonitor) -> Iterator[AnySource]:
    maintenance = cluster.store_maintenance
    collector = maintenance.collector
    yield TableSource((catalog.STORE_FAILURES, catalog.STORE_BYTES), partial(_job_rows, cluster))
    yield scalar_source(catalog.MERGED_SEGMENTS, lambda: maintenance.merger.merged_segment_count)
    yield scalar_source(catalog.EXPIRED_SEGMENTS, lambda: maintenance.retention.expired_segment_count)
    yield MetricSource(
        catalog.DELETED_OBJECTS,
        lambda: [(("garbage",), collector.deleted_object_count), (("orphan",), collector.deleted_orphan_count)],
    )
    yield scalar_source(catalog.UNKNOWN_OBJECTS, lambda: collector.unknown_object_count)


def _job_rows(cluster: ClusterMonitor) -> Iterator[TableRow]:
    merger, uploader = cluster.store_maintenance.merger, cluster.compaction_uploader
    yield ("wal",), (cluster.wal.failed_upload_count, cluster.wal.object_bytes)
    yield ("checkpoint",), (cluster.offloader.failure_count, cluster.offloader.uploaded_bytes)
    yield ("compaction",), (uploader.failure_count, uploader.uploaded_bytes)
    yield ("hydration",), (cluster.hydrator.failure_count, cluster.hydrator.downloaded_bytes)
    yield ("merge",), (merger.failure_count, merger.merged_bytes)
    yield ("garbage",), (cluster.store_maintenance.collector.failure_count, None)
