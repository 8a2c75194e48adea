"""Crashes a scripted log simulation at every mutating file system call.

The script covers producers, transactions, rolls, deletion, compaction, checkpoints and shutdowns. After each crash the
recovered log is compared with the simulation's model, and the simulation continues. By default every third call is
tested, starting at a seed-dependent one; STRIDE=1 tests all.
"""

from __future__ import annotations

import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.sim import log_cleaning, log_restarts, log_steps
from tests.support.sim.crash_fs import SimulatedCrash
from tests.support.sim.log_checks import check_log
from tests.support.sim.log_simulation import CONFIG, LogSimulation

STRIDE = int(os.environ.get("STRIDE", "3"))
SCRIPT = [
    *[log_steps.append, log_steps.append_idempotent, log_steps.append_transactional, log_steps.append_transactional]
    * 2,
    *[
        log_steps.roll,
        log_steps.end_random_transaction,
        log_steps.flush,
        log_steps.checkpoint,
        log_steps.delete_records,
    ],
    *[
        log_steps.append_transactional,
        log_steps.append_idempotent,
        log_steps.append,
        log_steps.end_random_transaction,
        log_steps.replicate,
    ],
    *[
        log_steps.bump_epoch,
        log_steps.append,
        log_steps.roll,
        log_steps.apply_retention,
        log_steps.flush_in_background,
        log_steps.write,
    ],
    *[
        log_cleaning.clean,
        log_steps.checkpoint,
        log_steps.append,
        log_steps.end_random_transaction,
        log_steps.advance_time,
    ],
    *[log_restarts.stop, log_steps.append, log_steps.truncate, log_steps.append_idempotent, log_restarts.kill],
    *[
        log_steps.append_transactional,
        log_steps.flush,
        log_steps.end_random_transaction,
        log_steps.apply_retention,
        log_steps.checkpoint,
    ],
]
POST_CRASH_SCRIPT = (
    log_steps.append,
    log_steps.append_idempotent,
    log_steps.end_random_transaction,
    log_steps.flush,
    log_restarts.kill,
)


@pytest.fixture(autouse=True)
def _disable_fsync(monkeypatch):
    """Skip real fsyncs; CrashFS tracks durability itself."""
    monkeypatch.setattr(os, "fdatasync", lambda fd: None)
    monkeypatch.setattr(os, "fsync", lambda fd: None)


def start_simulation(root: Path, seed: int, *, is_direct: bool, is_deferring: bool) -> LogSimulation:
    shutil.rmtree(root, ignore_errors=True)
    simulation = LogSimulation(
        str(root), random.Random(seed), direct_block_bytes=32 if is_direct else None, defers_direct_writes=is_deferring
    )
    simulation.config = simulation.log.config = replace(
        CONFIG,
        preallocate=is_direct,
        segment_bytes=1300,
        retention_bytes=3000,
        cleanup_policy=frozenset({"compact", "delete"}),
    )
    return simulation


@pytest.mark.parametrize(("is_direct", "is_deferring"), [(False, False), (True, False), (True, True)])
@pytest.mark.slow
def test_log_matches_model_after_crash_at_any_call(tmp_path, seed, is_direct, is_deferring):
    options = {"is_direct": is_direct, "is_deferring": is_deferring}
    simulation = start_simulation(tmp_path / "run", seed, **options)
    first = simulation.fs.calls
    for step in SCRIPT:
        simulation.current_step = step.__name__
        step(simulation)
        check_log(simulation, full=False)
    calls = simulation.fs.calls
    simulation.manager.close(clean=False)
    assert calls - first > 150
    for crash_at in range(first + seed % STRIDE, calls, STRIDE):
        simulation = start_simulation(tmp_path / "run", seed, **options)
        simulation.fs.crash_at = crash_at
        try:
            with pytest.raises(SimulatedCrash):
                for step in SCRIPT:
                    simulation.current_step = step.__name__
                    step(simulation)
                    check_log(simulation, full=False)
            log_restarts.crash(simulation)
            check_log(simulation, full=True)
            for step in POST_CRASH_SCRIPT:
                step(simulation)
            check_log(simulation, full=True)
        except BaseException as error:
            raise AssertionError(f"SEED={seed} crash_at={crash_at} in {simulation.current_step}") from error
        simulation.manager.close(clean=False)
