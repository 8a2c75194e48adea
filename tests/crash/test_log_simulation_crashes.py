"""Crashes a scripted log simulation at every mutating file system call.

The script covers producers, transactions, rolls, deletion, compaction, checkpoints and shutdowns. A second script
covers local retention and moves of a tiered log. After each crash the recovered log is compared with the simulation's
model, and the simulation continues.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.runner.sweeps import sampled
from tests.support.sim import log_cleaning, log_moves, log_restarts, log_steps, log_tiering
from tests.support.sim.crash_fs import SimulatedCrash
from tests.support.sim.log_checks import check_log
from tests.support.sim.log_simulation import CONFIG, LogSimulation

pytestmark = pytest.mark.usefixtures("no_fsync")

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


def end_transactions(simulation: LogSimulation) -> None:
    for producer_id in log_steps.TRANSACTIONAL_PRODUCER_IDS:
        log_steps.end_transaction(simulation, producer_id, is_abort=producer_id % 2 == 1)


def apply_local_retention(simulation: log_tiering.TieredLogSimulation) -> None:
    log_tiering.apply_local_retention(simulation)
    simulation.finish_deletion()


PRODUCE = [log_steps.append_idempotent, log_steps.bump_epoch, log_steps.append_transactional, log_steps.roll]
TIER = [end_transactions, log_tiering.upload, apply_local_retention]
TIERED_SCRIPT = [
    *[*PRODUCE, *PRODUCE, *TIER, log_restarts.kill],
    *[log_moves.begin_move, log_moves.copy, log_moves.copy, *PRODUCE, *TIER, log_moves.promote_future_log],
    *[log_steps.delete_records, log_tiering.apply_total_retention, log_restarts.stop, *PRODUCE, *TIER],
]
POST_CRASH_SCRIPT = (
    log_steps.append,
    log_steps.append_idempotent,
    log_steps.end_random_transaction,
    log_steps.flush,
    log_restarts.kill,
)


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
def test_log_matches_model_after_crash_at_any_call(tmp_path, seed, is_direct, is_deferring):
    options = {"is_direct": is_direct, "is_deferring": is_deferring}
    crash_at_each_call(partial(start_simulation, tmp_path / "run", seed, **options), SCRIPT, seed)


def test_tiered_log_keeps_its_start_producers_and_epochs_after_crash_at_any_call(tmp_path, seed):
    def start() -> LogSimulation:
        shutil.rmtree(tmp_path / "run", ignore_errors=True)
        simulation = log_tiering.TieredLogSimulation(
            str(tmp_path / "run"), random.Random(seed), direct_block_bytes=None, defers_direct_writes=False
        )
        simulation.config = simulation.log.config = replace(simulation.config, local_retention_bytes=0)
        return simulation

    crash_at_each_call(start, TIERED_SCRIPT, seed)


def crash_at_each_call(start: Callable[[], LogSimulation], script: Sequence[Callable[[Any], None]], seed: int) -> None:
    simulation = start()
    first = simulation.fs.calls
    for step in script:
        simulation.current_step = step.__name__
        step(simulation)
        check_log(simulation, full=False)
    calls = simulation.fs.calls
    simulation.manager.close(clean=False)
    assert calls - first > 150
    for crash_at in sampled(range(first, calls), one_in=7):
        simulation = start()
        simulation.fs.crash_at = crash_at
        try:
            with pytest.raises(SimulatedCrash):
                for step in script:
                    simulation.current_step = step.__name__
                    step(simulation)
                    check_log(simulation, full=False)
            log_restarts.crash(simulation)
            check_log(simulation, full=True)
            simulation.check_extra_invariants()
            for step in POST_CRASH_SCRIPT:
                step(simulation)
            check_log(simulation, full=True)
            simulation.check_extra_invariants()
        except BaseException as error:
            raise AssertionError(f"SEED={seed} crash_at={crash_at} in {simulation.current_step}") from error
        simulation.manager.close(clean=False)
