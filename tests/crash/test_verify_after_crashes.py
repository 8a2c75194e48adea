"""The verify tool must not report an error for a state that a crash can leave, unless startup empties the log."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.tools.verify.findings import Finding, StartupAction
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.names import CLEAN_SHUTDOWN_FILE
from tests.support.sim import log_cleaning, log_moves, log_restarts, log_runner, log_steps
from tests.support.sim.log_simulation import LogSimulation

RUNS = 12
STEPS = 90
SHUTDOWN_WEIGHT = 8.0
# Compaction and replication leave gaps that verify cannot account for, and only followers truncate durable data.
EXCLUDED_STEPS = (log_cleaning.clean, log_steps.replicate, log_steps.truncate, log_steps.truncate_fully)
# A gap remains if a segment's tail was lost but the next segment survived. Snapshots may be unsynced. The last time
# index entry can be lost below the recovery point, where recovery does not check.
EXPECTED_FINDINGS = ("segment-gap", "snapshot", "timeindex-incomplete")
# Even a clean shutdown leaves files for startup to remove, and sequence gaps from earlier crashes persist.
CLEAN_SHUTDOWN_FINDINGS = ("leftover", "producer-sequence")
MOVES = (log_moves.begin_move, log_moves.copy, log_moves.promote_future_log, log_moves.finish)


def weights_without(steps: Sequence[Any], weights: Mapping[Any, float]) -> dict[Any, float]:
    """Exclude `steps` and raise the shutdown weight so that some shutdowns are clean."""
    return {step: weight for step, weight in weights.items() if step not in steps} | {
        log_restarts.stop: SHUTDOWN_WEIGHT
    }


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    "simulate",
    [
        partial(log_runner.simulate_log, weights=weights_without(EXCLUDED_STEPS, log_runner.WEIGHTS)),
        partial(
            log_runner.simulate_scheduled_log,
            weights=weights_without((*EXCLUDED_STEPS, *MOVES), log_runner.SCHEDULED_WEIGHTS),
        ),
    ],
    ids=["immediate", "scheduled"],
)
@pytest.mark.usefixtures("no_fsync")
def test_verify_reports_no_error_after_any_shutdown(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch, simulate: Callable[..., LogSimulation]
) -> None:
    reopen = LogSimulation.reopen
    shutdowns: list[tuple[bool, list[Finding]]] = []

    def verify_and_reopen(simulation: LogSimulation) -> None:
        is_clean = (Path(simulation.directories[0]) / CLEAN_SHUTDOWN_FILE).exists()
        # Ignore "identity" findings, because the simulation does not give `meta.properties` real cluster IDs.
        findings = LogDirVerifier(PosixFileSystem(), simulation.directories).run().findings
        relevant = [finding for finding in findings if finding.kind != "identity"]
        # A crash after DeleteRecords can leave a log below its start offset, as a corrupt checkpoint does.
        is_emptied = any(finding.action is StartupAction.EMPTY_LOG for finding in relevant)
        relevant = [finding for finding in relevant if is_clean or finding.action is not StartupAction.EMPTY_LOG]
        errors = [finding for finding in relevant if finding.is_error and finding.kind not in EXPECTED_FINDINGS]
        # The clean shutdown file can become durable before the data it covers; startup checks the rest.
        was_interrupted = is_clean and simulation.trace[-1] == "crash in stop"
        assert not errors or was_interrupted, (simulation.trace[-3:], errors)
        if not was_interrupted:
            shutdowns.append((is_clean, [finding for finding in relevant if finding.kind not in EXPECTED_FINDINGS]))
        reopen(simulation)
        assert not is_emptied or 0 < simulation.log.log_start_offset == simulation.log.log_end_offset

    monkeypatch.setattr(LogSimulation, "reopen", verify_and_reopen)
    for number in range(RUNS):
        root = tmp_path / str(number)
        root.mkdir()
        simulate(str(root), seed + number, STEPS, crashes=number % 3 != 0)
    assert any(is_clean for is_clean, _ in shutdowns)
    assert any(finding.kind != "leftover" for is_clean, relevant in shutdowns for finding in relevant if not is_clean)
    assert not [
        finding
        for is_clean, relevant in shutdowns
        for finding in relevant
        if is_clean and finding.kind not in CLEAN_SHUTDOWN_FINDINGS
    ]
