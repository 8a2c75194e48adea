"""The rules over the health history."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable

import pytest

from odradek.broker.monitoring import health_sampling
from odradek.broker.monitoring.health_history import MAX_SAMPLES, HealthHistory, HealthSample
from odradek.broker.web.console.diagnosis.disks import describe_disk_usage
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


def test_disk_usage_states_the_share_of_the_logs_in_the_space_and_its_growth() -> None:
    sizes = [{"used_bytes": {"a": used}, "log_bytes": {"a": logs, "b": 1}} for used, logs in ((600, 590), (700, 592))]
    samples = [HealthSample(minute * MINUTE_MS, series) for minute, series in enumerate([{}, *sizes])]
    assert re.findall(r"(\d+)\sB", describe_disk_usage(samples, "a")) == ["592", "700", "100", "2"]
