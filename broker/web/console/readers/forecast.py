"""Gathers the inputs of the disk forecast, regardless of ACLs."""

from __future__ import annotations

import asyncio
import json
import math
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from weakref import WeakKeyDictionary

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.slicing import sliced
from odradek.broker.web.console.diagnosis.disks import measure_growth
from odradek.broker.web.console.diagnosis.problems import Problem
from odradek.broker.web.console.diagnosis.trends import check_trends
from odradek.broker.web.console.forecast import BudgetSpace, DiskForecast, LogTrend, forecast_disk
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.disk import BUDGET_STEPS
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.reclaim import allows_early_deletion
from odradek.storage.log.retention import with_local_retention
from odradek.storage.segment.retention_limits import get_retention_limits

_PURGED_TOPIC_SUFFIXES = ("__share_group_state", "-repartition")
"""The share coordinator and Kafka Streams delete the records of these topics, whose retention is unlimited."""
TIMEOUT_S = 5.0
_recent: WeakKeyDictionary[MonitoredComponents, tuple[int, asyncio.Task[dict[str, DiskForecast]]]] = WeakKeyDictionary()


async def read_recent_forecasts(components: MonitoredComponents, max_age_s: float) -> dict[str, DiskForecast]:
    """Like `read_forecasts` for `components`, but reuse a result up to `max_age_s`, and return none after TIMEOUT_S."""
    now_ns = components.clock.monotonic_ns()
    started_ns, task = _recent.get(components, (0, None))
    if task is None or (task.done() and now_ns - started_ns >= max_age_s * 1e9):
        task = components.console_tasks.spawn("forecast", read_forecasts(components))
        _recent[components] = now_ns, task
    await asyncio.wait([task], timeout=TIMEOUT_S)
    return task.result() if task.done() and not task.cancelled() else {}


async def read_forecasts(components: MonitoredComponents) -> dict[str, DiskForecast]:
    """Return the forecast for each log directory in `components` that can be measured, by path."""
    logs = [(each.log, each.log.log_end_offset) async for each in sliced(tuple(components.partitions))]
    record_counts: Counter[str] = Counter()
    async for log, end_offset in sliced(logs):
        record_counts[log.tp.topic] += end_offset
    min_retention_ms = components.get_config_resolver().get("odradek.log.dir.min.retention.ms")
    samples, forecasts = [*components.health_history.samples, components.health_history.latest], {}
    filling_paths = {each.log_dir for each in check_trends(samples) if each.problem is Problem.DISK_FILLS_SOON}
    for log_dir, space in components.log_dir_monitor.disk_space.items():
        disk, trends = log_dir.disk, []
        async for log, end_offset in sliced(logs):
            if end_offset and not log.is_closed and components.log_manager.dir_for_partition(log.tp) is log_dir:
                # Only topics have counters, so a partition's share of the rate is its share of the records.
                rate = components.sampler.get_write_rate(log.tp.topic) * end_offset / record_counts[log.tp.topic]
                trends.append(_describe_log(components, log, rate / 1000, min_retention_ms))
        free_bytes = 0 if disk.is_out_of_space else min(disk.spare_bytes, space.usable_bytes)
        growth = measure_growth(samples, log_dir.path)
        other_bytes = max(growth.used_bytes - growth.log_bytes, 0) if log_dir.path in filling_paths else 0
        with suppress(StorageFailure):
            budget = await _measure_budget(components, log_dir)
            predict = partial(forecast_disk, trends, free_bytes, budget, other_bytes / max(growth.duration_ms, 1))
            forecasts[log_dir.path] = await components.executors.run(Pool.MONITORING, predict)
    return forecasts


async def encode_forecasts(components: MonitoredComponents) -> dict[str, str]:
    """Like `read_forecasts` for `components`, but return the JSON that `odradek log-dirs forecast` prints."""
    return {
        path: json.dumps(
            {
                "summary": forecast.describe().replace("\N{NO-BREAK SPACE}", " "),
                "fullInMs": forecast.full_in_ms,
                "atBudgetInMs": forecast.at_budget_in_ms,
                "topics": [
                    {"topic": each.topic, "bytesPerSecond": each.bytes_per_second, "growthBytes": each.growth_bytes}
                    for each in forecast.topics
                ],
            }
        )
        for path, forecast in (await read_forecasts(components)).items()
    }


async def _measure_budget(components: MonitoredComponents, log_dir: LogDir) -> BudgetSpace | None:
    if log_dir.disk.budget is None:
        return None
    usage = await components.disk_budget.measure(log_dir)
    return BudgetSpace(
        until_deletion_bytes=usage.deleted_bytes - usage.excess_bytes,
        until_exhausted_bytes=usage.deleted_bytes + usage.spare_bytes,
        active_bytes=2 * usage.max_bytes // BUDGET_STEPS,
    )


def _describe_log(
    components: MonitoredComponents, log: PartitionLog, bytes_per_ms: float, min_retention_ms: int
) -> LogTrend:
    config, segments, now_ms = log.config, log.log_segments(), components.clock.now_ms()
    protected_ms = min_retention_ms if allows_early_deletion(log.tp.topic, config) else None
    limits = get_retention_limits(replace(config, mirror_name="") if config.mirror_name else config)  # the source's
    if config.has_remote_tier and not config.remote_log_copy_disable and not config.is_compact:
        limits, protected_ms = get_retention_limits(with_local_retention(config)), 0
    retention_bytes = math.inf if limits.retention_bytes is None else limits.retention_bytes
    if limits.retention_ms is None and log.log_start_offset and log.tp.topic.endswith(_PURGED_TOPIC_SUFFIXES):
        retention_bytes = min(retention_bytes, log.size_bytes)
    elif config.is_compact and config.min_cleanable_dirty_ratio < 1:
        dirty_offset = components.log_manager.cleaner_checkpoint(log.tp) or 0
        clean_bytes = sum(segment.size for segment in segments if segment.base_offset < dirty_offset)
        lag_bytes = bytes_per_ms * config.min_compaction_lag_ms
        retention_bytes = min(retention_bytes, clean_bytes / (1 - config.min_cleanable_dirty_ratio) + lag_bytes)
    segment_bytes = min(config.max_segment_bytes, bytes_per_ms * min(config.max_segment_ms, config.strict_segment_ms))
    delay_ms = components.get_static_config("log.retention.check.interval.ms") + config.file_delete_delay_ms
    oldest_age_ms, newest_age_ms = (
        max(now_ms - each.largest_timestamp, 0) if each.is_largest_timestamp_known and each.largest_timestamp > 0 else 0
        for each in (segments[0], segments[-1])
    )
    return LogTrend(
        topic=log.tp.topic,
        size_bytes=log.size_bytes,
        bytes_per_ms=bytes_per_ms,
        retention_ms=math.inf if limits.retention_ms is None else limits.retention_ms,
        retention_bytes=retention_bytes,
        segment_bytes=segment_bytes,
        delay_ms=0 if config.has_strict_retention else delay_ms,  # strict retention does not wait if space is low
        oldest_age_ms=oldest_age_ms,
        newest_age_ms=newest_age_ms,
        protected_ms=protected_ms,
    )
