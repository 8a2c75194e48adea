"""The complete list of metric sources, in the order in which `/metrics` lists them."""

from __future__ import annotations

from collections.abc import Iterator

from odradek.broker.monitoring.collectors.coordinators import coordinator_sources, lag_sources
from odradek.broker.monitoring.collectors.log_dirs import log_dir_sources
from odradek.broker.monitoring.collectors.metadata import controller_sources, topic_sources
from odradek.broker.monitoring.collectors.network import client_sources, request_sources
from odradek.broker.monitoring.collectors.partitions import delivery_sources, partition_sources
from odradek.broker.monitoring.collectors.process import console_action_source, process_sources
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.lag.monitor import LagMonitor
from odradek.broker.monitoring.metrics.catalog import jmx
from odradek.broker.monitoring.metrics.sources import AnySource, scalar_source

_BROKER_STATE_BY_PHASE = {"running": 3, "log recovery": 2}
_STARTING, _SHUTTING_DOWN = 1, 6


def broker_state(phase: str) -> int:
    """Map a lifecycle phase to Kafka's numeric BrokerState."""
    return _BROKER_STATE_BY_PHASE.get(phase, _SHUTTING_DOWN if phase.startswith("stop") else _STARTING)


def broker_sources(components: MonitoredComponents, lag_monitor: LagMonitor) -> Iterator[AnySource]:
    """Yield the sources for all metrics in the catalog."""
    yield scalar_source(jmx.BROKER_STATE, lambda: broker_state(components.lifecycle.current_phase))
    yield from request_sources(components.stats, components.socket_server, components.clock.monotonic_ns)
    yield from client_sources(components)
    yield from partition_sources(components.partitions, has_min_isr=components.cluster is None)
    yield from delivery_sources(components.partitions, components.delivery_scheduler, components.stats.deliveries)
    yield from log_dir_sources(components)
    yield from coordinator_sources(components.get_coordinators)
    yield from topic_sources(components)
    yield from lag_sources(lag_monitor)
    yield from controller_sources(components)
    yield from process_sources(components.loop_monitor, components.durability)
    yield console_action_source(components.audit)
    if components.security is not None:
        from odradek.broker.monitoring.collectors.security import security_sources

        yield from security_sources(components.security)
    if components.remote is not None:
        from odradek.broker.monitoring.collectors.remote import remote_sources

        yield from remote_sources(components.remote, components.partitions, components.clock)
    if components.cluster is not None:
        from odradek.broker.monitoring.collectors.cluster import cluster_sources

        yield from cluster_sources(components.cluster, components.restart_count)
