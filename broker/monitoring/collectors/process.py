"""Collectors for the broker process: build info, event loop load, memory limit and disk I/O.

Each function named `*_sources` yields metric sources, which pair a metric definition with a callback that reads its
current value on every scrape.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import cache

from odradek import _compiled
from odradek._platform import memory_limit_bytes, read_io_counter
from odradek._version import VERSION
from odradek.broker.background.durability import DurabilityManager
from odradek.broker.monitoring.metrics.catalog import custom, jmx
from odradek.broker.monitoring.metrics.loop_monitor import EventLoopMonitor
from odradek.broker.monitoring.metrics.sources import AnySource, MetricSource, Sample, histogram_source, scalar_source
from odradek.broker.security.audit import AuditLog


def process_sources(loop_monitor: EventLoopMonitor, durability: DurabilityManager) -> Iterator[AnySource]:
    """Yield the sources for process metrics.

    Args:
        loop_monitor: Provides the event loop statistics.
        durability: Provides the limit on written log data kept in the page cache.
    """
    get_memory_limit_bytes = cache(memory_limit_bytes)
    yield MetricSource(
        custom.BUILD_INFO, lambda: (((VERSION, _compiled.build_type(), ".".join(map(str, sys.version_info[:3]))), 1),)
    )
    yield histogram_source(custom.LOOP_LAG, loop_monitor.lag)
    yield scalar_source(custom.LOOP_BUSY_RATIO, lambda: loop_monitor.busy_ratio)
    yield scalar_source(jmx.NETWORK_IDLE, lambda: 1 - loop_monitor.busy_ratio)
    yield scalar_source(jmx.HANDLERS_IDLE, lambda: 1 - loop_monitor.busy_ratio)
    yield scalar_source(custom.MEMORY_LIMIT, lambda: get_memory_limit_bytes())
    yield scalar_source(custom.PAGE_CACHE_BUDGET, lambda: durability.page_cache.default_budget_bytes)
    yield MetricSource(jmx.DISK_READ_BYTES, lambda: _io_counter_samples("read_bytes"))
    yield MetricSource(jmx.DISK_WRITE_BYTES, lambda: _io_counter_samples("write_bytes"))


def console_action_source(audit: AuditLog) -> AnySource:
    """Return the source for the number of console actions."""
    return MetricSource(
        custom.CONSOLE_ACTIONS,
        lambda: [
            ((action, "success" if has_succeeded else "failure"), count)
            for (action, has_succeeded), count in audit.console_actions.items()
        ],
    )


def _io_counter_samples(name: str) -> Iterable[Sample]:
    """Yield a disk I/O counter, or nothing if the platform does not provide it."""
    if (value := read_io_counter(name)) is not None:
        yield (), value
