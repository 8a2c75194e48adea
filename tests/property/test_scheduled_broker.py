"""Randomized simulations of scheduled topics with log directory moves, failures and clock changes.

A failure prints its seed. Reproduce it with `SEED=… make test-one T=tests/property/test_scheduled_broker.py`.
"""

from __future__ import annotations

import os

import pytest

from tests.support.runner.sweeps import sized
from tests.support.sim.scheduled_broker import simulate_broker

EVENTS = 150
FIRST_SEED = int(os.environ.get("SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + sized(4, full=16))


@pytest.fixture(autouse=True)
def _disable_fsync(no_fsync, monkeypatch):
    """Skip fsyncs and copy pauses, since this test simulates no power failures."""
    monkeypatch.setattr("odradek.broker.background.moves.move.GIL_YIELD_SECONDS", 0)


@pytest.mark.parametrize("seed", SEEDS)
async def test_records_are_never_visible_early_and_due_records_are_delivered(tmp_path, monkeypatch, seed):
    if seed % 3:
        for name in ("MAX_STEPS", "INLINE_LATENESS_STEPS", "_PROBE_STEPS"):
            monkeypatch.setattr(f"odradek.storage.delivery.watermark.{name}", 9 + seed % 4)
    await simulate_broker(tmp_path, seed, EVENTS)
