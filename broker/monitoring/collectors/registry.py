"""Selects the metrics that a broker exports. The modules of optional features are imported only if they are enabled."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from odradek.broker.monitoring.collectors import (
    coordinators,
    lag,
    log_dirs,
    metadata,
    mirrors,
    network,
    partitions,
    process,
    requests,
)
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import Metric, MetricSet, MetricSource

_BROKER_METRICS = (
    process.METRICS,
    network.METRICS,
    partitions.METRICS,
    log_dirs.METRICS,
    coordinators.METRICS,
    metadata.METRICS,
    mirrors.METRICS,
)


def broker_sources(broker: MonitoredComponents) -> Iterator[MetricSource]:
    """Yield the sources of a broker's metrics."""
    for metrics in _BROKER_METRICS:
        yield from metrics.bind(broker)
    yield from requests.METRICS.bind(requests.RequestMetrics(broker.stats, broker.clock))
    yield from lag.METRICS.bind(broker.lag_monitor)
    if broker.security is not None:
        from odradek.broker.monitoring.collectors import security

        yield from security.METRICS.bind(broker.security)
        if broker.security.authorizer is not None:
            yield from security.AUTHORIZER_METRICS.bind(broker.security)
    if broker.remote is not None:
        from odradek.broker.monitoring.collectors import remote

        tier = remote.RemoteTier(broker.remote, broker.partitions, broker.clock)
        yield from remote.METRICS.bind(tier)
        if broker.remote.catalog is not None:
            yield from remote.TIERING_METRICS.bind(tier)
    if broker.registry is not None:
        from odradek.broker.monitoring.collectors import schema_registry

        yield from schema_registry.METRICS.bind(broker.registry)
    if broker.cluster is not None:
        from odradek.broker.monitoring.collectors import cluster

        yield from cluster.PROCESS_METRICS.bind(broker)
        yield from cluster.METRICS.bind(broker.cluster)


def list_metrics() -> tuple[Metric, ...]:
    """Return all metrics, including those of optional features. The reference docs and tests are derived from them."""
    from odradek.broker.monitoring.collectors import cluster, remote, schema_registry, security

    optional = (security, remote, schema_registry, cluster)
    modules = (process, network, partitions, log_dirs, coordinators, metadata, mirrors, requests, lag, *optional)
    return tuple(
        chain(*(value for module in modules for value in vars(module).values() if isinstance(value, MetricSet)))
    )
