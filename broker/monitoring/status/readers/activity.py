"""Reads recent traffic and background job progress for the status page."""

from __future__ import annotations

from collections.abc import Iterator

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.sampler import SAMPLE_INTERVAL_MS
from odradek.broker.monitoring.status.formatting import format_elapsed
from odradek.broker.monitoring.status.model import BackgroundJobRow, LogDirMoveRow, TimeSeries
from odradek.broker.runtime.instruments import Histogram

_SERIES = (
    ("records_in", "Records in", ""),
    ("bytes_in", "Bytes in", "B"),
    ("bytes_out", "Bytes out", "B"),
    ("requests", "Requests", ""),
    ("errors", "Errors", ""),
)
"""The TrafficSample field, display name and unit of each chart."""

MAX_MOVES = 20
MAX_PASSES = 5


def read_traffic(context: MonitoredComponents) -> tuple[TimeSeries, ...]:
    """Return the recent traffic history as one time series per measurement."""
    samples = tuple(context.sampler.history)
    return tuple(
        TimeSeries(
            name=name,
            unit=unit,
            values=tuple(getattr(sample, field) for sample in samples),
            interval_seconds=SAMPLE_INTERVAL_MS / 1000,
        )
        for field, name, unit in _SERIES
    )


def read_moves(context: MonitoredComponents) -> tuple[LogDirMoveRow, ...]:
    """List up to MAX_MOVES log directory moves in progress, oldest first."""
    moves = context.log_dir_moves
    now_ns = moves.now_ns()
    return tuple(
        LogDirMoveRow(
            partition=str(move.tp),
            source=move.source.path,
            destination=move.destination.path,
            completed_bytes=move.completed_bytes,
            remaining_bytes=move.remaining_bytes,
            bytes_per_second=move.rate(now_ns),
            remaining_seconds=move.remaining_seconds(now_ns),
            last_error=move.last_error,
        )
        for move in sorted(moves.active_moves(), key=lambda move: move.started_ns)[:MAX_MOVES]
    )


def read_jobs(context: MonitoredComponents) -> tuple[BackgroundJobRow, ...]:
    """List the background jobs with their state and progress."""
    return (
        *_log_loading_jobs(context),
        *_cleaner_jobs(context),
        _log_dir_move_job(context),
        _retention_job(context),
        _flush_job(context),
        _writeback_job(context),
    )


def _log_loading_jobs(context: MonitoredComponents) -> Iterator[BackgroundJobRow]:
    """Yield a row per log directory that is still loading, or one summary row once all have loaded."""
    recovery = context.recovery
    directories = recovery.loaders
    for directory in directories:
        if directory.remaining_log_count:
            done = directory.log_count - directory.remaining_log_count
            fraction = (
                directory.scanned_bytes / directory.bytes_to_scan
                if directory.bytes_to_scan
                else done / directory.log_count
            )
            detail = f"{directory.log_dir.path}: {done:,} of {directory.log_count:,} logs"
            yield BackgroundJobRow(name="Loading logs", state="running", detail=detail, progress=min(fraction, 1.0))
    if directories and not any(directory.remaining_log_count for directory in directories):
        scanned, truncated = (
            sum(directory.scanned_bytes for directory in directories),
            sum(directory.truncated_bytes for directory in directories),
        )
        detail = (
            f"{sum(directory.log_count for directory in directories):,} logs in "
            f"{format_elapsed(recovery.elapsed_seconds)}"
        )
        detail += f", {scanned:,} bytes checked" if scanned else ""
        yield BackgroundJobRow(
            name="Loading logs", state="done", detail=detail + (f", {truncated:,} bytes truncated" if truncated else "")
        )


def _cleaner_jobs(context: MonitoredComponents) -> Iterator[BackgroundJobRow]:
    cleaner = context.cleaner
    passes = list(cleaner.active_passes())
    for cleaner_pass in passes[:MAX_PASSES]:
        progress = cleaner_pass.progress
        fraction = progress.bytes_read / max(progress.bytes_to_read, 1) if progress is not None else 0.0
        yield BackgroundJobRow(
            name="Compaction", state="running", detail=str(cleaner_pass.tp), progress=min(fraction, 1.0)
        )
    stats = cleaner.stats
    waiting = f"{cleaner.waiting_count:,} logs queued, " if cleaner.waiting_count else ""
    failures = f", {stats.failures:,} failed" if stats.failures else ""
    detail = f"{waiting}{stats.passes:,} passes{failures}, {stats.removed_records:,} records removed"
    yield BackgroundJobRow(name="Compaction", state=_format_state(len(passes)), detail=detail)


def _log_dir_move_job(context: MonitoredComponents) -> BackgroundJobRow:
    moves = context.log_dir_moves
    return BackgroundJobRow(
        name="Log directory moves",
        state=_format_state(len(moves.active_moves())),
        detail=f"{moves.completed_count:,} completed",
    )


def _retention_job(context: MonitoredComponents) -> BackgroundJobRow:
    retention = context.retention
    detail = f"{sum(context.log_manager.stats.deleted_segments.values()):,} segments deleted"
    checked, total = retention.checked_count, retention.total_count
    if checked < total:
        return BackgroundJobRow(name="Retention", state="running", detail=detail, progress=checked / total)
    return BackgroundJobRow(
        name="Retention",
        state="idle",
        detail=detail + (f", last run {format_elapsed(retention.last_run_seconds)}" if total else ""),
    )


def _flush_job(context: MonitoredComponents) -> BackgroundJobRow:
    flushes = context.disk_io.flusher
    return BackgroundJobRow(
        name="Flushes", state=_format_state(flushes.running_count), detail=_format_latency(flushes.latency_seconds)
    )


def _writeback_job(context: MonitoredComponents) -> BackgroundJobRow:
    writeback = context.disk_io.writeback
    waits = f", producers waited {writeback.wait_count:,} times" if writeback.wait_count else ""
    return BackgroundJobRow(
        name="Writeback",
        state=_format_state(writeback.running_count),
        detail=_format_latency(writeback.latency_seconds) + waits,
    )


def _format_state(count: int) -> str:
    return f"{count:,} running" if count else "idle"


def _format_latency(histogram: Histogram) -> str:
    count = histogram.count
    return f"{count:,} completed, {1000 * histogram.total / count:.1f} ms on average" if count else "none yet"
