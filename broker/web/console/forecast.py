"""Predicts when a log directory will be full. Pure functions for the console and `odradek log-dirs forecast`.

A log grows at its write rate until its oldest segment expires. Its size then moves evenly to the peak that retention
allows at that rate. The forecast adds up these lines, as if all logs reached their peaks together. It assumes that
uploads keep up, and that compacted topics get no new keys. Other files count only if their growth threatens the volume.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from odradek.broker.web.console.formatting import format_bytes, format_duration, format_rate

HORIZON_MS = 365 * 86_400_000
MAX_TOPICS = 5
MIN_SHARE = 0.01
"""A topic is named only if it has this fraction of the largest growth."""


class LogTrend(NamedTuple):
    """A log's size, write rate and local retention."""

    topic: str
    size_bytes: float
    bytes_per_ms: float
    retention_ms: float = math.inf
    retention_bytes: float = math.inf
    """For a compacted log, at most the size at which it is cleaned."""
    segment_bytes: float = 0
    """The size at which a segment is rolled, whether by size or by time."""
    delay_ms: float = 0
    """The time from the expiry of a segment until its files are deleted."""
    oldest_age_ms: float = 0
    """The age of the newest record in the oldest segment."""
    newest_age_ms: float = 0
    protected_ms: float | None = None
    """The age from which the disk budget may delete segments, or None if it never does."""


class BudgetSpace(NamedTuple):
    """How much the logs may grow until the disk budget deletes segments, and until it rejects producers."""

    until_deletion_bytes: int
    until_exhausted_bytes: int
    active_bytes: int = 0
    """The total size up to which active segments grow."""


class TopicGrowth(NamedTuple):
    """A topic's write rate in a directory, and its growth until the directory is full or reaches its budget."""

    topic: str
    bytes_per_second: int
    growth_bytes: int


class DiskForecast(NamedTuple):
    """When a directory will reject producers, and when its budget will delete segments. None is beyond HORIZON_MS."""

    full_in_ms: int | None
    at_budget_in_ms: int | None
    topics: tuple[TopicGrowth, ...]
    """The topics that grow most, largest growth first."""
    other_bytes_per_second: float = 0
    """The growth of the volume's other files that the forecast includes."""

    def describe(self, *, names_topics: bool = True) -> str:
        """Return the forecast as sentences."""
        text = "Not full within a year" if self.full_in_ms is None else f"Full {_format_wait(self.full_in_ms)}"
        others = "if other files do not grow"
        if self.other_bytes_per_second:
            others = f"if other files keep growing by {format_rate(self.other_bytes_per_second, 'B')}"
        text += f" at the current rate and retention, {others}." if self.full_in_ms != 0 else "."
        if self.at_budget_in_ms is not None and self.full_in_ms != 0:
            event = "The next deletion by the disk budget is due" if self.full_in_ms is None else "At its disk budget"
            text += f" {event} {_format_wait(self.at_budget_in_ms)}."
        for topic, rate, growth_bytes in self.topics if names_topics else ():
            growth = f" and will grow by {format_bytes(growth_bytes)}" if growth_bytes else ""
            text += f"\nTopic {topic} receives {format_rate(rate, 'B')}{growth}."
        return text


def _format_wait(wait_ms: int) -> str:
    return f"in {format_duration(math.ceil(wait_ms / 1000))}" if wait_ms else "now"


def forecast_disk(
    logs: Sequence[LogTrend], free_bytes: int, budget: BudgetSpace | None = None, other_bytes_per_ms: float = 0
) -> DiskForecast:
    """Predict the usage of a directory with these `logs`, whose volume accepts another `free_bytes`.

    Args:
        other_bytes_per_ms: The growth of the volume's other files.
    """
    full_ms, at_budget_ms = _find_time(logs, free_bytes), None
    if budget is not None and free_bytes > max(budget.until_deletion_bytes, 0):
        # The budget rolls segments early, and deletes expired data first.
        scale = min(budget.active_bytes / (sum(log.segment_bytes for log in logs) or 1), 1)
        logs = [log._replace(segment_bytes=scale * log.segment_bytes, delay_ms=0) for log in logs]
        at_budget_ms = _find_time(logs, budget.until_deletion_bytes)
        protected = [_get_protected_part(log) for log in logs]
        deletable_bytes = sum(log.size_bytes for log in logs) - sum(log.size_bytes for log in protected)
        full_ms = _find_time(protected, min(budget.until_exhausted_bytes, free_bytes) + deletable_bytes)
        logs = logs if full_ms is None else protected
    if other_bytes_per_ms:
        unlimited_logs = logs if at_budget_ms is None else ()
        filled_ms = _find_time([LogTrend("", 0, other_bytes_per_ms), *unlimited_logs], free_bytes)
        full_ms = min((each for each in (full_ms, filled_ms) if each is not None), default=None)
    end_ms = next(each for each in (full_ms, at_budget_ms, HORIZON_MS) if each is not None)
    rates: Counter[str] = Counter()
    growth: Counter[str] = Counter()
    for log in logs:
        rates[log.topic] += round(1000 * log.bytes_per_ms)
        growth[log.topic] += round(sum(change * max(end_ms - at_ms, 0) for at_ms, change in _iter_rate_changes(log)))
    largest = (+growth if end_ms else +rates).most_common(MAX_TOPICS)
    topics = [topic for topic, amount in largest if amount >= MIN_SHARE * largest[0][1]]
    rows = tuple(TopicGrowth(each, rates[each], growth[each]) for each in topics)
    return DiskForecast(full_ms, at_budget_ms, rows, 1000 * other_bytes_per_ms)


def _get_protected_part(log: LogTrend) -> LogTrend:
    if log.protected_ms is None:
        return log
    is_young = log.oldest_age_ms < log.protected_ms
    max_bytes = min(log.bytes_per_ms * log.protected_ms, log.retention_bytes)
    size_bytes = log.size_bytes if is_young else min(log.size_bytes, max_bytes)
    return log._replace(size_bytes=size_bytes, retention_bytes=max_bytes, segment_bytes=0, delay_ms=0)


def _iter_rate_changes(log: LogTrend) -> Iterator[tuple[float, float]]:
    """Yield each time from now at which the log's net growth changes, with the change in bytes per millisecond."""
    rate, size_bytes, lifetime_ms = log.bytes_per_ms, log.size_bytes, log.retention_ms + log.delay_ms
    max_bytes = log.retention_bytes + log.segment_bytes + rate * log.delay_ms
    roll_ms = log.segment_bytes / rate if rate else 0
    first_roll_ms = max(roll_ms - size_bytes / rate, 0) if rate and log.oldest_age_ms == log.newest_age_ms else 0
    first_expiry_ms = min(max(first_roll_ms + lifetime_ms - log.oldest_age_ms, 0), HORIZON_MS)
    points = [(first_expiry_ms, size_bytes + rate * first_expiry_ms)] if first_expiry_ms else []
    if first_expiry_ms < HORIZON_MS:
        last_expiry_ms = max(roll_ms + lifetime_ms - log.newest_age_ms, first_expiry_ms + 1)
        points.append((last_expiry_ms, rate * (roll_ms + lifetime_ms)))
    start_ms = 0.0
    for end_ms, target_bytes in points:
        slope = min((target_bytes - size_bytes) / (end_ms - start_ms), rate)
        growth_bytes = min(target_bytes, max(max_bytes, size_bytes)) - size_bytes
        if slope and growth_bytes:
            yield start_ms, slope
            yield start_ms + growth_bytes / slope, -slope
        start_ms, size_bytes = end_ms, size_bytes + growth_bytes


def _find_time(logs: Iterable[LogTrend], growth_bytes: float) -> int | None:
    """Return when the logs will first have grown by `growth_bytes` in total."""
    if growth_bytes <= 0:
        return 0
    start_ms = rate = 0.0
    for end_ms, change in sorted(each for log in logs for each in _iter_rate_changes(log)):
        added_bytes = rate * (min(end_ms, HORIZON_MS) - start_ms)
        if added_bytes >= growth_bytes:
            return round(start_ms + growth_bytes / rate)
        start_ms, rate, growth_bytes = min(end_ms, HORIZON_MS), rate + change, growth_bytes - added_bytes
    return None
