"""Metrics of the broker process: its state, build, event loop, limits, disk I/O, scrapes and console."""

from __future__ import annotations

import sys
from functools import cache

from odradek import _compiled
from odradek._platform import memory_limit_bytes, read_io_counter
from odradek._version import VERSION
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import MetricSet, Rows
from odradek.broker.runtime.resource_limit import ResourceLimit

_BROKER_STATE_BY_PHASE = {"running": 3, "log recovery": 2, "consistency repair": 2}
_STARTING, _SHUTTING_DOWN = 1, 6
_PYTHON_VERSION = ".".join(map(str, sys.version_info[:3]))
_get_memory_limit_bytes = cache(memory_limit_bytes)

METRICS = MetricSet[MonitoredComponents]()


def broker_state(phase: str) -> int:
    """Map a lifecycle phase to Kafka's numeric BrokerState."""
    return _BROKER_STATE_BY_PHASE.get(phase, _SHUTTING_DOWN if phase.startswith("stop") else _STARTING)


process = METRICS.scalars(lambda broker: broker)
process.gauge(
    "kafka_server_kafkaserver_brokerstate",
    "Broker state: 1 starting, 2 recovering, 3 running, 6 shutting down",
    lambda broker: broker_state(broker.lifecycle.current_phase),
)
process.gauge(
    "odradek_memory_limit_bytes",
    "Memory available to the process: the cgroup limit, or physical memory",
    lambda _: _get_memory_limit_bytes(),
)
process.gauge(
    "kafka_server_kafkaserver_linux_disk_read_bytes",
    "Bytes read from disk by the broker process",
    lambda _: read_io_counter("read_bytes"),
)
process.gauge(
    "kafka_server_kafkaserver_linux_disk_write_bytes",
    "Bytes written to disk by the broker process",
    lambda _: read_io_counter("write_bytes"),
)

build = METRICS.table(
    ("version", "form", "python"), lambda _: [((VERSION, _compiled.build_type(), _PYTHON_VERSION), 1)]
)
build.gauge(
    "odradek_build_info",
    "Always 1; the labels give the broker version, build type (compiled with mypyc, or pure Python) and Python version",
)

_IDLE_RATIO_HELP = "Fraction of time the event loop thread was idle, as a one-minute moving average"
event_loop = METRICS.scalars(lambda broker: broker.loop_monitor)
event_loop.histogram(
    "odradek_event_loop_lag_seconds", "Event loop timer delay, sampled ten times per second", lambda loop: loop.lag
)
event_loop.gauge(
    "odradek_event_loop_busy_ratio",
    "CPU utilization of the event loop thread, as a one-minute moving average",
    lambda loop: loop.busy_ratio,
)
event_loop.gauge(
    "kafka_network_socketserver_networkprocessoravgidle_percent", _IDLE_RATIO_HELP, lambda loop: 1 - loop.busy_ratio
)
event_loop.gauge(
    "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
    _IDLE_RATIO_HELP,
    lambda loop: 1 - loop.busy_ratio,
)


def _list_measured_limits(broker: MonitoredComponents) -> Rows[ResourceLimit]:
    return [((limit.name,), limit) for limit in broker.stats.limits if limit is not broker.stats.limits.descriptors]


measured_limits = METRICS.table(("limit",), _list_measured_limits)
measured_limits.gauge(
    "odradek_limit_used", "Usage of a broker-wide limit, in the unit of that limit", lambda limit: limit.used
)
measured_limits.gauge("odradek_limit_max", "Value of a broker-wide limit", lambda limit: limit.maximum)


limits = METRICS.table(("limit",), lambda broker: [((limit.name,), limit) for limit in broker.stats.limits])
limits.counter(
    "odradek_limit_hits",
    "Operations rejected or delayed, and connections closed, by a broker-wide limit",
    lambda limit: limit.hit_count,
)

state = METRICS.table(
    ("kind",), lambda broker: [((kind.value,), usage) for kind, usage in broker.stats.limits.state.usage.items()]
)
state.gauge(
    "odradek_state_bytes",
    "Estimated memory of a kind of stored state, which counts towards odradek.state.memory.bytes",
    lambda usage: usage.used_bytes,
)
state.counter(
    "odradek_state_expired_ids",
    "Idle transactional ids and producer ids that expired early to keep the stored state within its budget",
    lambda usage: usage.expired_count,
)

scrapes = METRICS.scalars(lambda broker: broker.stats.scrapes)
scrapes.histogram("odradek_metrics_scrape_seconds", "Duration of metrics scrapes", lambda stats: stats.duration_seconds)
scrapes.counter(
    "odradek_metrics_scrape_busy_seconds", "Total event loop time spent on scrapes", lambda stats: stats.busy_ns / 1e9
)
scrapes.gauge(
    "odradek_metrics_scrape_longest_slice_seconds",
    "Longest time that the last scrape blocked the event loop",
    lambda stats: stats.longest_time_slice_ns / 1e9,
)


def _list_console_actions(broker: MonitoredComponents) -> Rows[int]:
    return [
        ((action, "success" if has_succeeded else "failure"), count)
        for (action, has_succeeded), count in broker.audit.console_actions.items()
    ]


console_actions = METRICS.table(("action", "result"), _list_console_actions)
console_actions.counter("odradek_console_actions", "Actions submitted in the console")
