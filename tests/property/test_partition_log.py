"""Randomized simulations of a log against a list model, with and without machine crashes.

A failure prints its seed. Reproduce it with `SEED=… make test-one T=tests/property/test_partition_log.py`.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.indexes import OffsetIndex
from tests.support.runner.sweeps import sized
from tests.support.sim.log_runner import simulate_log, simulate_moving_log, simulate_scheduled_log, simulate_tiered_log

STEPS = 120


def seeds(count: int) -> Sequence[int]:
    """Return `count` seeds at full size, and otherwise a tenth of them."""
    first = int(os.environ.get("SEED", "0"))
    return range(first, first + sized(count // 10, full=count))


@pytest.fixture(autouse=True)
def _disable_fsync(no_fsync):
    """Skip real fsyncs, since the simulated disk tracks durability."""


@pytest.mark.parametrize("seed", seeds(20))
def test_log_matches_model(seed, tmp_path):
    simulate_log(str(tmp_path), seed, STEPS, crashes=False)


@pytest.mark.parametrize("seed", [*seeds(30), 157, 172, 207, 214])  # these four crash in or after a truncation
def test_log_is_durable_across_crashes(seed, tmp_path):
    simulate_log(str(tmp_path), seed, STEPS, crashes=True)


@pytest.mark.parametrize("seed", seeds(15))
def test_log_matches_model_during_log_dir_moves(seed, tmp_path):
    simulate_moving_log(str(tmp_path), seed, STEPS, crashes=False)


@pytest.mark.parametrize("seed", seeds(25))
def test_log_dir_moves_are_durable_across_crashes(seed, tmp_path):
    simulate_moving_log(str(tmp_path), seed, STEPS, crashes=True)


@pytest.mark.parametrize("seed", seeds(20))
def test_scheduled_log_matches_model(seed, tmp_path, monkeypatch):
    reduce_scan_limits(monkeypatch, seed)
    simulate_scheduled_log(str(tmp_path), seed, STEPS, crashes=False)


@pytest.mark.parametrize("seed", seeds(20))
def test_scheduled_log_is_durable_across_crashes(seed, tmp_path, monkeypatch):
    reduce_scan_limits(monkeypatch, seed)
    simulate_scheduled_log(str(tmp_path), seed, STEPS, crashes=True)


@pytest.mark.parametrize("seed", seeds(10))
def test_tiered_log_matches_model(seed, tmp_path):
    simulate_tiered_log(str(tmp_path), seed, STEPS, crashes=False)


@pytest.mark.parametrize("seed", seeds(25))
def test_tiered_log_keeps_its_start_producers_and_epochs_across_crashes(seed, tmp_path):
    simulate_tiered_log(str(tmp_path), seed, STEPS, crashes=True)


def reduce_scan_limits(monkeypatch, seed):
    """Lower the delivery scan limits for most seeds, so that multiple advances and searches are needed."""
    if seed % 4:
        for name in ("MAX_STEPS", "INLINE_LATENESS_STEPS", "_PROBE_STEPS"):
            monkeypatch.setattr(f"odradek.storage.delivery.watermark.{name}", 9 + seed % 4)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(1, 50), st.integers(1, 9000)), min_size=1, max_size=1500), st.data())
def test_index_lookups_equal_a_linear_scan(deltas, data):
    root = Path(tempfile.mkdtemp())
    try:
        index = OffsetIndex(PosixFileSystem(), str(root / "x.index"), 7, 8 * len(deltas))
        index.file.make_writable(8 * len(deltas))
        entries, offset, position = [], 7, 0
        for step, size in deltas:
            offset, position = offset + step, position + size
            index.append(offset, position)
            entries.append((offset, position))
            if data.draw(st.integers(0, 200)) == 0:
                target = data.draw(st.integers(0, offset + 10))
                assert index.lookup(target) == max((p for o, p in entries if o <= target), default=0)
        for _ in range(10):
            target = data.draw(st.integers(0, offset + 10))
            assert index.lookup(target) == max((p for o, p in entries if o <= target), default=0)
            limit = data.draw(st.integers(0, position + 10))
            assert index.boundary_at_or_before(limit) == max((p for _, p in entries if p <= limit), default=0)
    finally:
        shutil.rmtree(root)
