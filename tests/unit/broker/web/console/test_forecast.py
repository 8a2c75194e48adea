"""The disk forecast, its inputs, and its effect on the diagnosis."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from odradek.broker.monitoring.health_sampling import sample_health
from odradek.broker.web.console.forecast import BudgetSpace, LogTrend, forecast_disk
from odradek.broker.web.console.readers.diagnosis import read_issues
from odradek.broker.web.console.readers.forecast import read_forecasts
from odradek.broker.web.server import HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.disk import DiskBudget
from odradek.storage.env.fs import DiskSpace
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness

GROWING = LogTrend("growing", 0, 1)
STEADY = LogTrend("steady", 50_000, 10, retention_ms=5_000, oldest_age_ms=5_000)
EXPIRING = LogTrend("idle", 500, 0, retention_ms=2_000, oldest_age_ms=1_500, newest_age_ms=1_500)
BUDGET = BudgetSpace(until_deletion_bytes=500, until_exhausted_bytes=600)


@pytest.mark.parametrize(
    ("logs", "budget", "full_in_ms", "at_budget_in_ms"),
    [
        ([GROWING, GROWING], None, 500, None),
        ([GROWING._replace(retention_ms=900)], None, None, None),
        ([GROWING._replace(retention_ms=900, segment_bytes=200)], None, 1_000, None),
        ([GROWING._replace(retention_bytes=900, delay_ms=200)], None, 1_000, None),
        ([GROWING, GROWING._replace(retention_bytes=100)], None, 900, None),
        ([GROWING, STEADY], None, 1_000, None),
        ([GROWING, EXPIRING], None, 1_500, None),
        ([GROWING, EXPIRING._replace(retention_ms=3_000)], None, 1_000, None),
        ([GROWING._replace(protected_ms=0)], BUDGET, None, 500),
        ([GROWING._replace(retention_bytes=1, segment_bytes=100)] * 50, BUDGET._replace(active_bytes=100), None, None),
        ([GROWING._replace(protected_ms=700)], BUDGET, 600, 500),
        ([GROWING, STEADY._replace(protected_ms=0)], BUDGET, 50_600, 500),
        ([GROWING._replace(protected_ms=0)], BudgetSpace(2_000, 2_200), 1_000, None),  # other files use the volume
    ],
)
def test_forecast(
    logs: list[LogTrend], budget: BudgetSpace | None, full_in_ms: int | None, at_budget_in_ms: int | None
) -> None:
    forecast = forecast_disk(logs, 1_000, budget)
    assert (forecast.full_in_ms, forecast.at_budget_in_ms) == (full_in_ms, at_budget_in_ms)
    assert [each.topic for each in forecast.topics] == ["growing"]


@pytest.mark.parametrize(
    ("config", "fills"),
    [
        ({"retention_ms": 60_000}, True),  # a segment is larger than the free space
        ({"retention_ms": 60_000, "segment_ms": 60_000}, False),
        ({"retention_ms": 60_000, "retention_strict": True}, False),
        ({"retention_bytes": 10**6, "retention_strict": True}, False),
        ({"retention_ms": 60_000, "retention_strict": True, "file_delete_delay_ms": 10**7}, False),
        ({"retention_ms": 60_000, "segment_ms": 60_000, "file_delete_delay_ms": 10**7}, True),
        ({"segment_ms": 60_000, "local_retention_ms": 1}, True),
        ({"segment_ms": 60_000, "local_retention_ms": 1, "remote_storage_enable": True}, False),
        ({"segment_ms": 60_000, "cleanup_policy": frozenset({"compact"})}, False),
        ({"segment_ms": 60_000, "cleanup_policy": frozenset({"compact"}), "min_compaction_lag_ms": 10**9}, True),
    ],
)
async def test_forecast_follows_the_topic_config(tmp_path: Path, config: dict[str, Any], fills: bool) -> None:
    harness, batch = StatusHarness(tmp_path / "a"), build_batch([(b"k", bytes(5_000))], timestamp=NOW_MS)
    harness.spaces[harness.host.logs.dirs[0]] = DiskSpace(10**9, 1_000 * len(batch))
    harness.host.create("t", config=LogConfig(**config)).append(batch)
    harness.host.timers.advance_ms(5_000)
    [forecast] = (await read_forecasts(harness.context)).values()
    assert forecast.full_in_ms == (5_000_000 if fills else None)


async def test_write_rate_ignores_an_earlier_pause_and_forgets_old_writes(tmp_path: Path) -> None:
    harness, rates = StatusHarness(tmp_path / "a"), []
    stats = harness.host.create("t").stats
    for rate in [0] * 3 + [10] * 7 + [0] * 10:
        stats.bytes_in += 60 * rate
        harness.host.timers.advance_ms(60_000)
        await harness.context.sampler.take_sample()
        rates.append(harness.context.sampler.get_write_rate("t"))
    assert rates[3:10] == [10] * 7 and 0 < rates[11] < 10 and rates[-1] == 0


@pytest.mark.parametrize(
    ("has_budget", "retention_ms", "other_bytes", "kinds"),
    [
        (False, 10**9, 0, {"low_disk", "disk_fills_soon"}),
        (False, 60_000, 0, {"low_disk"}),
        (False, 60_000, 10_000, {"low_disk", "disk_fills_soon"}),
        (True, 10**9, 0, set()),
        (True, -1, 0, {"disk_fills_soon"}),
        (True, 10**9, 10_000, {"disk_fills_soon"}),
    ],
)
async def test_growth_is_a_problem_unless_retention_or_the_budget_stops_it(
    tmp_path: Path, has_budget: bool, retention_ms: int, other_bytes: int, kinds: set[str]
) -> None:
    """DAY-11: the problem and the forecast agree, also if other files fill the disk."""
    harness, batch = StatusHarness(tmp_path / "a"), build_batch([(b"k", bytes(1_000))], timestamp=NOW_MS)
    partition = harness.host.create("orders", config=LogConfig(retention_ms=retention_ms, segment_ms=60_000))
    for minutes_left in reversed(range(20)):
        harness.host.timers.advance_ms(60_000)
        partition.append(bytearray(batch))
        harness.spaces[harness.host.logs.dirs[0]] = DiskSpace(10**6, 80_000 + minutes_left * (len(batch) + other_bytes))
        await sample_health(harness.context)
    if has_budget:
        harness.host.logs.dirs[0].disk.budget = DiskBudget(lambda: None)
        usage = SimpleNamespace(deleted_bytes=0, excess_bytes=0, spare_bytes=50_000, max_bytes=10**6)
        harness.context.disk_budget = AsyncMock(**{"measure.return_value": usage})
    issues = {each.kind: each for each in await read_issues(harness.context, HttpUser()) if "disk" in each.kind}
    assert issues.keys() == kinds
    [forecast] = (await read_forecasts(harness.context)).values()
    assert ("disk_fills_soon" in kinds) == (forecast.full_in_ms is not None and forecast.full_in_ms < 4 * 3_600_000)
    assert "disk_fills_soon" not in kinds or forecast.describe() in issues["disk_fills_soon"].evidence
