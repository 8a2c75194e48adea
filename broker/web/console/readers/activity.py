"""Reads recent traffic, the usage of limits and background job progress for the console."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.sampler import SAMPLE_INTERVAL_MS
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.state_budget import EXPIRING_KINDS
from odradek.broker.web.console.formatting import format_run_time
from odradek.broker.web.console.model import (
    BackgroundJobRow,
    BrokerTraffic,
    BudgetRow,
    LimitsSummary,
    LogDirMoveRow,
    StateGrowth,
    StateRow,
    TimeSeries,
)
from odradek.broker.web.server import HttpError, HttpUser

_TRAFFIC_CHARTS = (
    ("records_in", "Records in", ""),
    ("bytes_in", "Bytes in", "B"),
    ("bytes_out", "Bytes out", "B"),
    ("requests", "Requests", ""),
    ("errors", "Errors", ""),
)
"""The TrafficSample field, display name and unit of each chart."""

MAX_SHOWN_LOG_DIR_MOVES = 20
MAX_SHOWN_CLEANER_PASSES = 5


def read_traffic(components: MonitoredComponents) -> tuple[TimeSeries, ...]:
    """Return the recent traffic history as one time series per measurement."""
    samples = tuple(components.sampler.history)
    return tuple(
        TimeSeries(
            name=name,
            unit=unit,
            values=tuple(getattr(sample, field) for sample in samples),
            interval_seconds=SAMPLE_INTERVAL_MS / 1000,
        )
        for field, name, unit in _TRAFFIC_CHARTS
    )


async def read_broker_traffic(components: MonitoredComponents, user: HttpUser) -> BrokerTraffic:
    """Return the traffic of the broker in `components`, or raise HttpError if `user` may not describe the cluster."""
    if not user.may_describe_cluster():
        raise HttpError("403 Forbidden", "traffic requires DESCRIBE on the cluster")
    return BrokerTraffic(
        node_id=components.config.node_id,
        series=read_traffic(components),
        connection_count=components.socket_server.connection_count,
        event_loop_utilization=components.loop_monitor.busy_ratio,
    )


def read_log_dir_moves(components: MonitoredComponents) -> tuple[LogDirMoveRow, ...]:
    """List the replicas being moved between log directories, oldest first, up to MAX_SHOWN_LOG_DIR_MOVES."""
    moves = components.log_dir_moves
    now_ns = moves.monotonic_ns()
    return tuple(
        LogDirMoveRow(
            partition=str(move.tp),
            source=move.source.path,
            destination=move.destination.path,
            completed_bytes=move.future_log_bytes,
            remaining_bytes=move.remaining_bytes,
            bytes_per_second=move.bytes_per_second(now_ns),
            remaining_seconds=move.remaining_seconds(now_ns),
            last_error=move.last_error,
        )
        for move in sorted(moves.active_moves(), key=lambda move: move.started_ns)[:MAX_SHOWN_LOG_DIR_MOVES]
    )


def read_jobs(components: MonitoredComponents) -> tuple[BackgroundJobRow, ...]:
    """List the background jobs with their state and progress."""
    return (
        *_log_loading_jobs(components),
        *_cleaner_jobs(components),
        _log_dir_move_job(components),
        _retention_job(components),
        _flush_job(components),
        _writeback_job(components),
    )


def _log_loading_jobs(components: MonitoredComponents) -> Iterator[BackgroundJobRow]:
    """Yield a row per log directory that is still loading, or one summary row once all have loaded."""
    recovery = components.recovery
    loaders = recovery.loaders
    for loader in loaders:
        if loader.remaining_log_count:
            loaded_count = loader.log_count - loader.remaining_log_count
            fraction = (
                loader.scanned_bytes / loader.bytes_to_scan if loader.bytes_to_scan else loaded_count / loader.log_count
            )
            detail = f"{loader.log_dir.path}: {loaded_count:,} of {loader.log_count:,} logs"
            yield BackgroundJobRow(name="Loading logs", state="running", detail=detail, progress=min(fraction, 1.0))
    if loaders and not any(loader.remaining_log_count for loader in loaders):
        scanned_bytes, truncated_bytes = (
            sum(loader.scanned_bytes for loader in loaders),
            sum(loader.truncated_bytes for loader in loaders),
        )
        detail = f"{sum(loader.log_count for loader in loaders):,} logs in {format_run_time(recovery.elapsed_seconds)}"
        detail += f", {scanned_bytes:,} bytes checked" if scanned_bytes else ""
        yield BackgroundJobRow(
            name="Loading logs",
            state="done",
            detail=detail + (f", {truncated_bytes:,} bytes truncated" if truncated_bytes else ""),
        )


def _cleaner_jobs(components: MonitoredComponents) -> Iterator[BackgroundJobRow]:
    cleaner = components.cleaner
    active_passes = list(cleaner.active_passes())
    for cleaner_pass in active_passes[:MAX_SHOWN_CLEANER_PASSES]:
        progress = cleaner_pass.progress
        fraction = progress.bytes_read / max(progress.bytes_to_read, 1) if progress is not None else 0.0
        yield BackgroundJobRow(
            name="Compaction", state="running", detail=str(cleaner_pass.tp), progress=min(fraction, 1.0)
        )
    stats = cleaner.stats
    queued_text = f"{cleaner.waiting_count:,} logs queued, " if cleaner.waiting_count else ""
    failed_text = f", {stats.failed_pass_count:,} failed" if stats.failed_pass_count else ""
    detail = (
        f"{queued_text}{stats.completed_pass_count:,} passes{failed_text}, {stats.removed_records:,} records removed"
    )
    yield BackgroundJobRow(name="Compaction", state=_format_job_state(len(active_passes)), detail=detail)


def _log_dir_move_job(components: MonitoredComponents) -> BackgroundJobRow:
    moves = components.log_dir_moves
    return BackgroundJobRow(
        name="Log directory moves",
        state=_format_job_state(len(moves.active_moves())),
        detail=f"{moves.completed_count:,} completed",
    )


def _retention_job(components: MonitoredComponents) -> BackgroundJobRow:
    retention = components.retention
    detail = f"{sum(components.log_manager.stats.deleted_segments.values()):,} segments deleted"
    checked_count, total_count = retention.checked_count, retention.total_count
    if checked_count < total_count:
        return BackgroundJobRow(name="Retention", state="running", detail=detail, progress=checked_count / total_count)
    return BackgroundJobRow(
        name="Retention",
        state="idle",
        detail=detail
        + (f", last run took {format_run_time(retention.last_run_duration_seconds)}" if total_count else ""),
    )


def _flush_job(components: MonitoredComponents) -> BackgroundJobRow:
    flusher = components.durability.flusher
    return BackgroundJobRow(
        name="Flushes", state=_format_job_state(flusher.running_count), detail=_format_latency(flusher.latency_seconds)
    )


def _writeback_job(components: MonitoredComponents) -> BackgroundJobRow:
    """Describe writeback, the background fdatasync calls that limit the amount of unsynced log data."""
    writeback = components.durability.writeback_scheduler
    waits_text = f", producers waited {writeback.append_pause_count:,} times" if writeback.append_pause_count else ""
    return BackgroundJobRow(
        name="Writeback",
        state=_format_job_state(writeback.running_count),
        detail=_format_latency(writeback.latency_seconds) + waits_text,
    )


def _format_job_state(running_count: int) -> str:
    return f"{running_count:,} running" if running_count else "idle"


def _format_latency(histogram: Histogram) -> str:
    count = histogram.count
    return f"{count:,} completed, {1000 * histogram.total / count:.1f} ms on average" if count else "none yet"


def read_limits(components: MonitoredComponents) -> LimitsSummary:
    """Return the usage of the limits. It names ids and principals, so the user must have `Visibility.EVERYTHING`."""
    limits, growth = components.stats.limits, None
    if report := limits.state.report_growth():
        growth = StateGrowth(report.kind.value, report.principal, report.samples, report.can_expire)
    return LimitsSummary(
        state_budget=_build_budget_row("Stored state", limits.state_memory),
        request_budget=_build_budget_row("Requests and responses", limits.request_memory),
        state=tuple(
            StateRow(kind.value, usage.used_bytes, usage.expired_count if kind in EXPIRING_KINDS else None)
            for kind, usage in limits.state.usage.items()
            if usage.used_bytes or usage.expired_count
        ),
        min_idle_ms=limits.state.min_idle_ms,
        growth=growth,
        warnings=tuple(limits.list_warnings(components.clock.monotonic_ns() / 1e6)),
    )


def _build_budget_row(name: str, limit: ResourceLimit) -> BudgetRow:
    return BudgetRow(name, limit.name, limit.used, None if limit.maximum == sys.maxsize else limit.maximum)
