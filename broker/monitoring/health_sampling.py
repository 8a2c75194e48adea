"""Reads the counters and gauges of `HealthHistory`. The rules in `console.diagnosis.trends` refer to them by name."""

from __future__ import annotations

import os.path
from collections import Counter, defaultdict

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.health_history import HealthSample
from odradek.broker.monitoring.mirrors import MirrorProgress
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.slicing import sliced
from odradek.protocol.errors import ErrorCode
from odradek.storage.types import TopicPartition

MAX_DELIVERY_DELAY_MS = 60_000
MAX_OVERDUE_TOPICS = 100
MAX_CLEANER_WAIT_S = 3_600
MAX_COMPACTION_DELAY_MS = 600_000
MAX_LIMIT_USAGE = 0.8
SLOW_SECONDS = {"slow_produce": 1.0, "slow_loop": 0.1, "late_deliveries": 1.0, "slow_syncs": 1.0, "slow_commits": 0.5}
"""For each series of slow observations, the histogram bound above which they count."""
_SERVER_ERRORS = (ErrorCode.UNKNOWN_SERVER_ERROR, ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.CORRUPT_MESSAGE)


class _SampleBuilder:
    def __init__(self) -> None:
        self.series: defaultdict[str, dict[str, float]] = defaultdict(dict)

    def add(self, name: str, value: float, label: str = "") -> None:
        if value:
            self.series[name][label] = self.series[name].get(label, 0) + value

    def add_slow(self, name: str, histogram: Histogram, label: str = "") -> None:
        """Add the number of observations above the series' bound, and the number of all."""
        self.add(name, sum(histogram.counts[histogram.bounds.index(SLOW_SECONDS[name]) + 1 :]), label)
        self.add(f"{name}.total", histogram.count, label)


async def sample_health(components: MonitoredComponents) -> HealthSample:
    """Update the health history of `components` and return the current values."""
    builder, now_ms = _SampleBuilder(), components.clock.now_ms()
    last_stable_offsets: dict[TopicPartition, int] = {}
    overdue_counts: Counter[str] = Counter()
    async for partition in sliced(tuple(components.partitions)):
        offsets, delivery = partition.log.offsets, partition.delivery
        builder.add("log_bytes", partition.log.size_bytes, os.path.dirname(partition.log.path))
        if offsets.last_stable_offset < offsets.high_watermark:
            last_stable_offsets[partition.tp] = offsets.last_stable_offset
        if (
            delivery is not None
            and delivery.unreleased_offset_count > 0
            and (delivery.due_ms is None or now_ms - delivery.due_ms > MAX_DELIVERY_DELAY_MS)
        ):
            overdue_counts[partition.tp.topic] += 1
    for topic, count in overdue_counts.most_common(MAX_OVERDUE_TOPICS):
        builder.add("overdue_partitions", count, topic)
    _add_requests(builder, components)
    _add_limits(builder, components.stats.limits)
    _add_storage(builder, components)
    _add_security(builder, components)
    _add_cluster(builder, components)
    await _add_mirrors(builder, components)
    sample = HealthSample(now_ms, dict(builder.series))
    components.health_history.update(sample, last_stable_offsets)
    return sample


def _add_requests(builder: _SampleBuilder, components: MonitoredComponents) -> None:
    stats = components.stats
    for api, api_stats in stats.requests.items():
        builder.add("failed_requests", api_stats.failed_count, api)
        for code in _SERVER_ERRORS:
            builder.add("server_errors", api_stats.errors.get(code, 0), code.name)
        if api in ("produce", "fetch"):
            builder.add("errors", sum(api_stats.errors.values()), api)
            builder.add("errors.total", api_stats.latency.count, api)
        if api == "produce":
            builder.add("produce_timeouts", api_stats.errors.get(ErrorCode.REQUEST_TIMED_OUT, 0))
            builder.add_slow("slow_produce", api_stats.latency)
    for manager in components.client_quotas.managers:
        sensors = manager.iter_sensors()
        builder.add("throttle_seconds", sum(sensor.throttled_ms for _, sensor in sensors) / 1000, manager.name)
    builder.add("scrape_seconds", stats.scrapes.duration_seconds.total)
    builder.add("scrape_seconds.total", stats.scrapes.duration_seconds.count)
    builder.add_slow("slow_loop", components.loop_monitor.lag)
    builder.add_slow("late_deliveries", stats.deliveries.lateness)
    if (coordinators := components.get_coordinators()) is not None:
        builder.add("waiting_markers", coordinators.transactions.retrying_marker_count)
    if components.registry is not None:
        builder.add("registry_failures", components.registry.response_counts[500])


def _add_limits(builder: _SampleBuilder, limits: ResourceLimits) -> None:
    for limit in limits:
        if not limits.is_normally_full(limit) and limit.used > MAX_LIMIT_USAGE * limit.maximum > 0:
            builder.add("limit_usage", limit.used / limit.maximum, limit.name)
    lasting_bytes = limits.state.lasting_bytes
    if lasting_bytes > MAX_LIMIT_USAGE * limits.state_memory.maximum > 0:
        builder.add("state_usage", lasting_bytes / limits.state_memory.maximum)


def _add_storage(builder: _SampleBuilder, components: MonitoredComponents) -> None:
    for log_dir, space in components.log_dir_monitor.disk_space.items():
        builder.add("free_ratio", space.usable_bytes / max(space.total_bytes, 1), log_dir.path)
        builder.add("free_bytes", space.usable_bytes, log_dir.path)
        builder.add("used_bytes", space.total_bytes - space.usable_bytes, log_dir.path)
    for move in components.log_dir_moves.active_moves():
        builder.add("log_bytes", move.future_log_bytes, move.destination.path)
    for path, histogram in components.fsync_stats.latency_by_dir.items():
        builder.add_slow("slow_syncs", histogram, path)
    builder.add("writeback_wait_seconds", components.durability.writeback_scheduler.append_pause_seconds)
    cleaner = components.cleaner
    builder.add(
        "cleaner_behind",
        cleaner.oldest_waiting_seconds > MAX_CLEANER_WAIT_S
        or cleaner.stats.max_compaction_delay_ms > MAX_COMPACTION_DELAY_MS,
    )


def _add_security(builder: _SampleBuilder, components: MonitoredComponents) -> None:
    if (security := components.security) is None:
        return
    for listener, count in security.count_jwks_refresh_failures().items():
        builder.add("jwks_failures", count, listener)


async def _add_mirrors(builder: _SampleBuilder, components: MonitoredComponents) -> None:
    for name, mirror in components.list_mirrors():
        progress = MirrorProgress()
        async for status in sliced(mirror.iter_statuses()):
            progress.add(status)
        builder.add("mirror_lag_seconds", progress.max_lag_seconds or 0, name)
        builder.add("mirror_retrying", progress.retrying_count, name)
        builder.add("mirror_promoting", progress.state_counts["DRAINING"] + progress.state_counts["STOPPING"], name)
        builder.add("mirror_sync_errors", len(mirror.errors), name)


def _add_cluster(builder: _SampleBuilder, components: MonitoredComponents) -> None:
    if (cluster := components.cluster) is None:
        return
    builder.add_slow("slow_commits", cluster.wal.commit_seconds)
    builder.add("wal_full", cluster.wal.capacity.is_full)
    builder.add("offload_age_seconds", cluster.offloader.age_s)
    builder.add("opening_partitions", cluster.host.count_by_state().get("opening", 0))
    builder.add("peer_failures", 0 if (client := cluster.peer_offsets.get_client()) is None else client.failure_count)
    maintenance = cluster.store_maintenance
    builder.add("snapshot_overdue_seconds", maintenance.snapshotter.overdue_s)
    builder.add("unknown_objects", maintenance.collector.unknown_object_count)
    builder.add("store_failures", cluster.wal.failed_upload_count, "wal")
    builder.add("store_failures", cluster.compaction_uploader.failure_count, "compaction")
    builder.add("store_failures", cluster.hydrator.failure_count, "hydration")
    builder.add("store_failures", maintenance.merger.failure_count, "merge")
    builder.add("store_failures", maintenance.collector.failure_count, "garbage")
