"""Evaluates the alert rules that depend on rates or on how long a condition has lasted.

A test compares the thresholds with docker/prometheus/. Each rule holds for at least a minute less than its
alert, because the history has only one sample per minute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from odradek.broker.monitoring.health_history import HealthSample
from odradek.broker.web.console.diagnosis.problems import Finding, Problem
from odradek.broker.web.console.model import Visibility

MINUTE_MS = 60_000
MIN_SAFE_FREE_RATIO = 0.5
DISK_HORIZON_MS = 4 * 60 * MINUTE_MS


class Window(NamedTuple):
    """One series in the samples up to the time of evaluation, oldest first."""

    samples: Sequence[HealthSample]
    name: str
    label: str

    def value(self) -> float:
        """Return the latest value."""
        return self.samples[-1].get(self.name, self.label)

    def rate(self, minutes: int = 5, suffix: str = "") -> float:
        """Return the increase per second over `minutes`, of this series or the one whose name has `suffix`."""
        last, name = self.samples[-1], self.name + suffix
        first = self.samples[_find_index(self.samples, last.time_ms - minutes * MINUTE_MS) or 0]
        return 1000 * (last.get(name, self.label) - first.get(name, self.label)) / max(last.time_ms - first.time_ms, 1)

    def ratio(self) -> float:
        """Return the increase as a fraction of the increase of the series' total."""
        total = self.rate(suffix=".total")
        return self.rate() / total if total > 0 else 0


class Rule(NamedTuple):
    """Reports a problem for each label of a series for which a condition has held for some minutes."""

    problem: Problem
    series: str
    condition: Callable[[Window], bool]
    minutes: int
    message: str
    """May contain {label} and {value}."""
    visibility: Visibility = Visibility.CLUSTER
    """RESOURCES means that the label is a topic."""


@dataclass(frozen=True)
class Exceeds:
    """The condition that a measure of a window is above a threshold."""

    measure: Callable[[Window], float]
    threshold: float

    def __call__(self, window: Window) -> bool:
        """Evaluate the condition."""
        return self.measure(window) > self.threshold


_is_set = Exceeds(Window.value, 0)
_is_rising = Exceeds(Window.rate, 0)
_is_p99_slow = Exceeds(Window.ratio, 0.01)


def _fills_soon(window: Window) -> bool:
    """Extrapolate the free space by linear regression, like PromQL's predict_linear."""
    if window.value() >= MIN_SAFE_FREE_RATIO:
        return False
    now_ms = window.samples[-1].time_ms
    points = [(s.time_ms - now_ms, free) for s in window.samples if (free := s.get(window.name, window.label))]
    if len(points) < 2:
        return False
    mean_ms, mean_free = (sum(column) / len(points) for column in zip(*points, strict=True))
    variance = sum((time_ms - mean_ms) ** 2 for time_ms, _ in points) or 1
    slope = sum((time_ms - mean_ms) * (free - mean_free) for time_ms, free in points) / variance
    return bool(mean_free + slope * (DISK_HORIZON_MS - mean_ms) < 0)


_P, _EVERYTHING = Problem, Visibility.EVERYTHING
RULES = (
    Rule(_P.DISK_FILLS_SOON, "free_ratio", _fills_soon, 14, "Log directory {label} may be full within 4 hours"),
    Rule(_P.SLOW_DISK, "slow_syncs", _is_p99_slow, 9, "Syncs in log directory {label} take over a second"),
    Rule(_P.SLOW_DISK, "writeback_wait_seconds", Exceeds(Window.rate, 0.1), 9, "Producers keep waiting for the disk"),
    Rule(_P.CLEANER_BEHIND, "cleaner_behind", _is_set, 14, "Compaction is falling behind"),
    Rule(_P.MARKERS_WAITING, "waiting_markers", _is_set, 1, "Transaction markers cannot be written"),
    Rule(
        _P.DELIVERY_STUCK,
        "overdue_partitions",
        _is_set,
        4,
        "Scheduled records of {label} are overdue",
        Visibility.RESOURCES,
    ),
    Rule(_P.DELIVERY_LATE, "late_deliveries", _is_p99_slow, 9, "Scheduled records are over a second late", _EVERYTHING),
    Rule(_P.REQUESTS_FAIL, "failed_requests", _is_rising, 4, "Requests of the API {label} keep failing"),
    Rule(
        _P.SCHEMA_REGISTRY_FAILS,
        "registry_failures",
        lambda w: w.rate(2) > 0,
        4,
        "Schema registry requests keep failing",
    ),
    Rule(_P.SERVER_ERRORS, "server_errors", _is_rising, 0, "Clients have received {label} in the last 5 minutes"),
    Rule(_P.MANY_ERRORS, "errors", Exceeds(Window.ratio, 0.2), 5, "Over 20% of {label} requests have errors"),
    Rule(_P.SLOW_PRODUCE, "produce_timeouts", _is_rising, 0, "Produce requests have timed out in the last 5 minutes"),
    Rule(_P.SLOW_PRODUCE, "slow_produce", _is_p99_slow, 9, "Over 1% of produce requests take over a second"),
    Rule(_P.THROTTLING, "throttle_seconds", Exceeds(Window.rate, 0.5), 14, "A {label} quota keeps throttling clients"),
    Rule(_P.EVENT_LOOP_LAGS, "slow_loop", _is_p99_slow, 9, "The event loop is often delayed by over 100 ms"),
    Rule(_P.SLOW_SCRAPES, "scrape_seconds", Exceeds(Window.ratio, 2), 9, "Scraping the metrics takes over 2 seconds"),
    Rule(
        _P.STATE_NEAR_BUDGET,
        "state_usage",
        _is_set,
        9,
        "Stored state that cannot expire early uses {value:.0%} of its memory budget",
        _EVERYTHING,
    ),
    Rule(_P.RESOURCE_LIMIT, "limit_usage", _is_set, 9, "{value:.0%} of the limit {label} is used", _EVERYTHING),
    Rule(
        _P.JWKS_FAILING,
        "jwks_failures",
        lambda w: w.rate(2) > 0,
        9,
        "The signing keys of the listener {label} cannot be refreshed",
    ),
    Rule(_P.MIRROR_FETCH_FAILING, "mirror_retrying", _is_set, 1, "Mirror {label} cannot copy from its source"),
    Rule(_P.MIRROR_BEHIND, "mirror_lag_seconds", Exceeds(Window.value, 60), 4, "Mirror {label} lags by over a minute"),
    Rule(_P.MIRROR_SYNC_FAILING, "mirror_sync_errors", _is_set, 1, "Mirror {label} keeps failing to synchronise"),
    Rule(_P.MIRROR_PROMOTION_STUCK, "mirror_promoting", _is_set, 4, "A promotion in mirror {label} is not finishing"),
    Rule(_P.SLOW_COMMITS, "slow_commits", _is_p99_slow, 9, "Commits to PostgreSQL take over half a second"),
    Rule(_P.WAL_FULL, "wal_full", _is_set, 1, "The write-ahead log is at its limit, which delays producers"),
    Rule(
        _P.OFFLOADS_STALLED,
        "offload_age_seconds",
        Exceeds(Window.value, 300),
        0,
        "No offload has completed for over 5 minutes",
    ),
    Rule(
        _P.PARTITIONS_NOT_OPENING,
        "opening_partitions",
        _is_set,
        4,
        "Partitions that this broker leads are not served yet",
    ),
    Rule(_P.PEERS_FAILING, "peer_failures", lambda w: w.rate(2) > 0, 9, "Requests to other brokers keep failing"),
    Rule(
        _P.STORE_MAINTENANCE_FAILING,
        "store_failures",
        _is_rising,
        14,
        "The object store operation “{label}” keeps failing",
    ),
    Rule(_P.SNAPSHOT_OVERDUE, "snapshot_overdue_seconds", Exceeds(Window.value, 60), 4, "No recent cluster snapshot"),
    Rule(_P.UNKNOWN_OBJECTS, "unknown_objects", _is_set, 0, "The object store has objects of unknown writers"),
)


def check_trends(samples: Sequence[HealthSample]) -> Iterator[Finding]:
    """Evaluate RULES over `samples`, oldest first, of which the last holds the current values."""
    current = samples[-1]
    for rule in RULES:
        start = _find_index(samples, current.time_ms - rule.minutes * MINUTE_MS)
        if start is None:
            continue
        for label, value in current.series.get(rule.series, {}).items():
            if all(rule.condition(Window(samples[:end], rule.series, label)) for end in range(len(samples), start, -1)):
                topic = label if rule.visibility is Visibility.RESOURCES else None
                message = rule.message.format(label=label, value=value)
                log_dir = label if rule.problem in (Problem.DISK_FILLS_SOON, Problem.SLOW_DISK) else ""
                yield Finding(rule.problem, message, rule.visibility, topic, log_dir=log_dir)


def _find_index(samples: Sequence[HealthSample], time_ms: int) -> int | None:
    """Return the index of the newest sample at or before a time, or None if the history starts later."""
    return next((index for index in reversed(range(len(samples))) if samples[index].time_ms <= time_ms), None)
