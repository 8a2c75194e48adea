"""The rules over the health history."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest

from odradek.broker.monitoring import health_sampling
from odradek.broker.monitoring.health_history import MAX_SAMPLES, HealthHistory, HealthSample
from odradek.broker.web.console.diagnosis.trends import MINUTE_MS, RULES, Rule, check_trends
from odradek.storage.types import TopicPartition

SHAPES: dict[str, Callable[[int], float]] = {
    "free_ratio": lambda minute: 0.4 - minute / 200,
}
"""By default, a series rises by 1,000 per minute and its total by 100."""


def evaluate(rule: Rule, shape: Callable[[int], float], minutes: int) -> list[str]:
    samples = [
        HealthSample(minute * MINUTE_MS, {rule.series: {"": shape(minute)}, f"{rule.series}.total": {"": 100 * minute}})
        for minute in range(minutes + 1)
    ]
    return [finding.problem.name for finding in check_trends(samples)]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.series)
def test_rule_reports_a_lasting_condition_and_not_a_new_one(rule: Rule) -> None:
    assert f'"{rule.series}"' in inspect.getsource(health_sampling)
    shape = SHAPES.get(rule.series, lambda minute: 1_000 * minute)
    assert evaluate(rule, shape, rule.minutes + 1) == [rule.problem.name]
    assert evaluate(rule, shape, rule.minutes) == []


def test_rate_clears_after_its_window_and_a_burst_is_not_reported() -> None:
    server_errors, slow_syncs = (next(r for r in RULES if r.series == name) for name in ("server_errors", "slow_syncs"))
    assert [bool(evaluate(server_errors, lambda minute: min(minute, 1), now)) for now in (5, 6)] == [True, False]
    assert not any(evaluate(slow_syncs, lambda minute: 100 * (minute > 20), now) for now in range(40))


def test_history_is_bounded_and_restarts_if_the_clock_is_set_back() -> None:
    history, tp = HealthHistory(), TopicPartition("t", 0)
    for seconds in range(0, 10_000, 20):
        history.update(HealthSample(1_000 * seconds, {}), {tp: 7})
    assert (len(history.samples), history.unstable_offsets) == (MAX_SAMPLES, {tp: (7, 0)})
    assert history.samples[-1].time_ms - history.samples[0].time_ms == 60 * MINUTE_MS
    history.update(HealthSample(5, {}), {tp: 7})
    assert (len(history.samples), history.unstable_offsets) == (1, {tp: (7, 5)})


@pytest.mark.parametrize(
    ("own_growth", "sibling_growth", "expected"),
    [(0, 0, "Files other"), (5, 0, "This broker's logs"), (2.5, 0, "Not known"), (0, 5, "Not known")],
)
def test_disk_forecast_attributes_the_growth_and_not_the_used_space(
    own_growth: float, sibling_growth: float, expected: str
) -> None:
    def sample(minute: int) -> HealthSample:
        free = 400 - 5 * minute
        disk = {"free_ratio": {"a": free / 1_000}, "free_bytes": {"a": free}, "used_bytes": {"a": 1_000 - free}}
        logs = {"a": 590 + own_growth * minute, "b": sibling_growth * minute}
        return HealthSample(minute * MINUTE_MS, {**disk, "log_bytes": logs})

    [finding] = check_trends([sample(minute) for minute in range(20)])
    assert finding.explanation.cause.startswith(expected)
    assert ("retention" in finding.explanation.next_step) == (own_growth == 5)
