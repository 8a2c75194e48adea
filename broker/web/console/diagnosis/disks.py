"""Explains a lack of disk space by comparing the size of the broker's logs with the usage of the file system."""

from __future__ import annotations

from collections.abc import Sequence

from odradek.broker.monitoring.health_history import HealthSample
from odradek.broker.web.console.diagnosis.problems import Explanation, unknown
from odradek.broker.web.console.formatting import format_bytes, format_duration

GROWTH_WINDOWS_MS = (15 * 60_000, 61 * 60_000)
MIN_WINDOW_MS = 30_000
"""The logs and the file system are measured up to two seconds apart, which distorts a shorter window."""
MIN_GROWTH = 0.03
"""Growth counts from this fraction of the used space or, for a forecast, of the free space."""
MAIN_SHARE = 2 / 3
OWN_LOGS = "This broker's logs"
"""The beginning of a cause that blames the logs."""
BUDGET_EXHAUSTED = Explanation(
    "The disk budget cannot free space. It keeps compacted topics, topics with unlimited retention, open transactions, "
    "pending scheduled records, segments that await upload, and records younger than odradek.log.dir.min.retention.ms.",
    next_step="Raise odradek.log.dir.max.bytes or odradek.log.dir.max.percent, or find the large topics and delete "
    "what is no longer needed. The broker resumes by itself.",
)


def explain_disk_usage(samples: Sequence[HealthSample], path: str, *, needs_growth: bool = False) -> Explanation:
    """Attribute the recent growth of a file system or, if there is none, its used space.

    Args:
        samples: Oldest first. The last one holds the current values.
        path: A log directory.
        needs_growth: Whether the problem is the growth itself, which the used space does not explain.
    """
    current = samples[-1]
    used_bytes = current.get("used_bytes", path)
    evidence = (
        f"This broker's logs in the directory take {format_bytes(current.get('log_bytes', path))} of the "
        f"{format_bytes(used_bytes)} that are in use."
    )
    baseline = _find_baseline(
        samples, path, MIN_GROWTH * (current.get("free_bytes", path) if needs_growth else used_bytes)
    )
    log_bytes = {
        each: max(size - (baseline.get("log_bytes", each) if baseline else 0), 0)
        for each, size in current.series.get("log_bytes", {}).items()
    }
    if baseline:
        used_bytes -= baseline.get("used_bytes", path)
        evidence = (
            f"In the last {format_duration((current.time_ms - baseline.time_ms) / 1000)}, the used space grew by "
            f"{format_bytes(used_bytes)} and the logs by {format_bytes(log_bytes.get(path, 0))}. {evidence}"
        )
    claim = "account for most of the growth" if baseline else "take most of the used space"
    if baseline or not needs_growth:
        if log_bytes.get(path, 0) >= MAIN_SHARE * used_bytes:
            return Explanation(
                f"{OWN_LOGS} {claim}.",
                evidence,
                "Enlarge the disk. With an object store, check that uploads succeed. Without one, sort the topics by "
                "size, and lower the retention only of those whose old records are no longer needed. If a topic "
                "exceeds its retention, set retention.strict=true. The Disks page previews a disk budget.",
            )
        if sum(log_bytes.values()) <= (1 - MAIN_SHARE) * used_bytes:  # other directories may share the file system
            return Explanation(
                f"Files other than this broker's logs {claim}.",
                evidence,
                "Find them by running du -x on the file system, or enlarge the disk.",
            )
    return Explanation(unknown("Neither the logs nor other files clearly account for it."), evidence)


def _find_baseline(samples: Sequence[HealthSample], path: str, min_bytes: float) -> HealthSample | None:
    """Return the sample since which the used space has grown by over `min_bytes`, preferring a recent one."""
    current = samples[-1]
    for window_ms in GROWTH_WINDOWS_MS:
        earlier = (each for each in reversed(samples) if MIN_WINDOW_MS <= current.time_ms - each.time_ms <= window_ms)
        measured = (each for each in earlier if each.get("used_bytes", path))
        lowest = min(measured, key=lambda each: each.get("used_bytes", path), default=current)
        if current.get("used_bytes", path) - lowest.get("used_bytes", path) > min_bytes:
            return lowest
    return None
