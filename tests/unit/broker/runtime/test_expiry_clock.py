"""The expiry clock follows the passing of time, but a step of the wall clock only once it has persisted."""

from __future__ import annotations

import pytest

from odradek.broker.runtime.expiry_clock import CONFIRMATION_MS, MAX_STEP_MS, ExpiryClock
from tests.support.harnesses.clocks import ManualClock

MONTH_MS = 30 * 86_400_000
HALF_MS = CONFIRMATION_MS // 2


@pytest.mark.parametrize(
    "steps",  # the elapsed time, the wall clock's offset after it, and the expected offset
    [
        pytest.param([(0, MONTH_MS, 0), (10_000, MONTH_MS, 0), (0, 0, 0), (MONTH_MS, 0, 0)], id="corrected"),
        pytest.param([(0, MONTH_MS, 0), (HALF_MS, MONTH_MS, 0), (HALF_MS, MONTH_MS, MONTH_MS)], id="persistent"),
        pytest.param([(MONTH_MS, MONTH_MS, 0), (0, 0, 0), (MONTH_MS, MONTH_MS, 0)], id="repeated"),
        pytest.param([(0, MONTH_MS, 0), (CONFIRMATION_MS, 2 * MONTH_MS, 0)], id="second step"),
        pytest.param([(0, MAX_STEP_MS, MAX_STEP_MS), (0, 2 * MAX_STEP_MS, 2 * MAX_STEP_MS)], id="small"),
        pytest.param([(0, -MONTH_MS, -MONTH_MS), (10_000, 0, 0)], id="backward and corrected"),
        pytest.param([(MONTH_MS, 0, 0)], id="suspended"),
    ],
)
def test_steps(steps: list[tuple[int, int, int]]) -> None:
    wall = ManualClock()
    clock = ExpiryClock(wall, lambda: wall.wall_ms / 1000)
    for elapsed_ms, wall.wall_offset_ms, expected_ms in steps:
        wall.wall_ms += elapsed_ms
        assert clock.now_ms() == wall.wall_ms + expected_ms
        assert clock.get_ignored_step_ms() == wall.wall_offset_ms - expected_ms
