"""When a page waits for a new diagnosis."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from odradek.broker.runtime.executors import Pool
from odradek.broker.web.console.diagnosis.problems import Finding, Problem
from odradek.broker.web.console.lazy import LazyConsolePages
from odradek.broker.web.console.readers import diagnosis
from odradek.broker.web.server import HttpUser
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize(
    ("commit_count", "elapsed_ms", "waits"), [(0, 5_000, True), (50_000, 61_000, False), (50_000, 91_000, True)]
)
async def test_large_broker_shows_recent_findings_while_it_refreshes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, commit_count: int, elapsed_ms: int, waits: bool
) -> None:
    harness = StatusHarness(tmp_path)
    harness.context.lag_history.partition_count = commit_count
    monkeypatch.setattr(diagnosis, "_find_problems", AsyncMock(side_effect=[[Finding(Problem.LOW_MEMORY, "old")], []]))
    assert await diagnosis.diagnose(harness.context, HttpUser())
    harness.host.timers.advance_ms(elapsed_ms)
    assert bool(await diagnosis.diagnose(harness.context, HttpUser())) != waits
    await harness.context.console_tasks.join()
    assert not await diagnosis.diagnose(harness.context, HttpUser())


@pytest.mark.slow
@pytest.mark.parametrize(("commit_count", "run_count"), [(0, 0), (50_000, 1)])
async def test_only_a_large_broker_runs_the_diagnosis_without_a_page_view(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, commit_count: int, run_count: int
) -> None:
    components = StatusHarness(tmp_path).context
    components.lag_history.partition_count = commit_count
    monkeypatch.setattr(diagnosis, "_find_problems", find_problems := AsyncMock(wraps=diagnosis._find_problems))
    await LazyConsolePages(components, partial(components.executors.run, Pool.MONITORING), nullcontext).check_health()
    assert (find_problems.await_count, len(components.health_history.samples)) == (run_count, 1)
