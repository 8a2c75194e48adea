"""Compares the size of the broker's logs with the usage of their file system."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from odradek.broker.monitoring.health_history import HealthSample
from odradek.broker.web.console.diagnosis.problems import Explanation
from odradek.broker.web.console.formatting import format_bytes, format_duration

BUDGET_EXHAUSTED = Explanation(
    "The disk budget cannot free space. It keeps compacted topics, topics with unlimited retention, open transactions, "
    "pending scheduled records, segments that await upload, and records younger than odradek.log.dir.min.retention.ms.",
    next_step="Raise odradek.log.dir.max.bytes or odradek.log.dir.max.percent, or find the large topics and delete "
    "what is no longer needed. The broker resumes by itself.",
)


class Growth(NamedTuple):
    """The change of a file system's used space, and of the logs in one of its directories."""

    duration_ms: int
    used_bytes: float
    log_bytes: float


def measure_growth(samples: Sequence[HealthSample], path: str) -> Growth:
    """Return the growth of the log directory `path` over `samples`, oldest first."""
    last = samples[-1]
    first = next((each for each in samples if each.get("used_bytes", path)), last)
    changes = (last.get(name, path) - first.get(name, path) for name in ("used_bytes", "log_bytes"))
    return Growth(last.time_ms - first.time_ms, *changes)


def describe_disk_usage(samples: Sequence[HealthSample], path: str) -> str:
    """State the share of the logs in the used space and in its growth. The arguments are those of `measure_growth`."""
    text = (
        f"This broker's logs in the directory take {format_bytes(samples[-1].get('log_bytes', path))} of the "
        f"{format_bytes(samples[-1].get('used_bytes', path))} that are in use."
    )
    if (growth := measure_growth(samples, path)).used_bytes > 0:
        text += (
            f" In the last {format_duration(growth.duration_ms / 1000)}, the used space grew by "
            f"{format_bytes(growth.used_bytes)} and the logs by {format_bytes(max(growth.log_bytes, 0))}."
        )
    return text
