"""Crashes a broker at the file system calls of log directory moves, with concurrent appends.

The scenario completes one move, cancels one and redirects one, interleaved with DeleteRecords, retention and rolls. A
kill preserves all writes; a power failure preserves synced writes and some others. The restart is crashed as well.

After each crash:

- Startup succeeds, and one log holds all acknowledged records (flushed ones after a power failure) once and in order.
- Deleted records do not reappear.
- An interrupted move completes and leaves no stale partition directory or checkpoint entry.
- The log accepts appends.
"""

from __future__ import annotations

import asyncio
import copy
import os
import random
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.protocol.records.control import build_marker
from tests.support.harnesses.clocks import NOW_MS
from tests.support.runner.sweeps import sized
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.log_model import StoredBatch
from tests.support.sim.moving_broker import (
    CONFIG,
    DIRECTORIES,
    METADATA,
    PRODUCER_ID,
    TP,
    MovingBroker,
    PartitionHistory,
)

CHECKPOINTS = ("recovery-point-offset-checkpoint", "log-start-offset-checkpoint", "replication-offset-checkpoint")
STRIDE = sized(106, full=17)


@pytest.fixture(autouse=True)
def _disable_fsync(no_fsync, monkeypatch):
    """Skip real fsyncs; CrashFS tracks durability itself."""
    monkeypatch.setattr("odradek.broker.background.moves.move.GIL_YIELD_SECONDS", 0)
    monkeypatch.setattr("odradek.storage.log.copier.FLUSH_INTERVAL_BYTES", 700)
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)  # or the number of calls depends on the CPU load


def append_next_batch(broker: MovingBroker, number: int) -> None:
    """Append a non-idempotent, idempotent or transactional batch, or a transaction marker."""
    if number % 8 == 7:
        fields = {"producer_id": PRODUCER_ID + 1, "producer_epoch": 0, "coordinator_epoch": 0}
        broker.end_transaction(bytes(build_marker(is_abort=number % 16 == 7, timestamp=NOW_MS, **fields)))
    else:
        broker.produce(is_idempotent=number % 3 == 0, is_transactional=number % 4 == 1)


async def append_while_moving(broker: MovingBroker, iterations: int) -> None:
    """Append every few event loop iterations while a move is in progress."""
    for iteration in range(iterations):
        if not broker.moves.active_moves():
            return
        if iteration % 6 == 0:
            append_next_batch(broker, iteration // 6)
        await asyncio.sleep(0)


def path(broker: MovingBroker, name: str) -> str:
    return str(broker.root / name)


async def move_scenario(broker: MovingBroker) -> None:
    for number in range(16):
        append_next_batch(broker, number)
    await broker.wait_until_visible()
    await broker.disk.flusher.flush(broker.partition)
    broker.history.setup_call_count = broker.fs.calls
    await broker.delete_records(4)
    await broker.moves.alter(TP, path(broker, "b"))
    await append_while_moving(broker, 20)
    await broker.delete_records(20)
    await broker.apply_retention()
    broker.partition.log.roll()
    await append_while_moving(broker, 150)
    await broker.wait_until_idle()
    assert broker.log_dir_name(broker.partition) == "b"
    append_next_batch(broker, 0)
    for number in range(64):  # enough for the next move to outlast a checkpoint
        append_next_batch(broker, number)
    await broker.wait_until_visible()
    await broker.moves.alter(TP, path(broker, "c"))
    await append_while_moving(broker, 8)
    await broker.checkpoints.checkpoint_all()  # this recovery point must not apply to the directory's next future log
    assert broker.log_dir_name(broker.partition) == "b", "the move completed before it could be cancelled"
    await broker.moves.alter(TP, path(broker, "b"))
    assert not broker.moves.active_moves()
    await broker.moves.alter(TP, path(broker, "c"))
    await append_while_moving(broker, 3)
    await broker.moves.alter(TP, path(broker, "a"))
    await append_while_moving(broker, 150)
    await broker.wait_until_idle()
    await broker.wait_until_visible()
    assert broker.log_dir_name(broker.partition) == "a"


def run_broker(
    root: Path, history: PartitionHistory, scenario, *, preallocate: bool, crash_at: int | None = None, seed: int = 1
) -> CrashFS:
    """Run a scenario and return its file system, whether or not it crashed."""
    for name in (*DIRECTORIES, METADATA):
        (root / name).mkdir(parents=True, exist_ok=True)
    fs = CrashFS(str(root), crash_at=crash_at, direct_block_bytes=32 if preallocate else None)

    async def broker() -> None:
        broker = MovingBroker(root, fs, history, config=replace(CONFIG, preallocate=preallocate), seed=seed)
        try:
            await broker.run_scenario(scenario)
            check_final_state(broker)
            await broker.close()
        finally:
            broker.logs.close(clean=False)

    with suppress(SimulatedCrash):
        asyncio.run(broker())
    return fs


def check_final_state(broker: MovingBroker) -> None:
    (partition_dir,) = broker.partition_dirs()
    name, _, partition_dir_name = partition_dir.partition("/")
    assert partition_dir_name == str(TP)
    for directory in DIRECTORIES:
        for checkpoint in CHECKPOINTS:
            file = broker.root / directory / checkpoint
            rows = file.read_text().splitlines()[2:] if file.exists() else []
            assert directory == name or not rows, (directory, checkpoint, rows)
    history, log = broker.history, broker.partition.log
    assert history.acked_log_start <= log.log_start_offset <= history.requested_log_start
    found = [batch.data for batch in broker.readable_batches()]
    assert found == [batch.data for batch in history.stored if batch.last >= log.log_start_offset]
    assert log.log_end_offset == history.end


def exclude_lost_unflushed(history: PartitionHistory, found: list[StoredBatch], path: str) -> list[StoredBatch]:
    """Return the expected batches, without unflushed ones that were lost at the end of a segment."""
    present_offsets = {batch.base for batch in found}
    missing = [batch for batch in history.stored if found and found[0].base < batch.base < found[-1].base]
    missing = [batch for batch in missing if batch.base not in present_offsets]
    for batch in missing:
        assert batch.base >= history.durable_end, "a flushed batch is missing"
        following = min(base for base in present_offsets if base > batch.base)
        assert os.path.exists(os.path.join(path, f"{following:020}.log")), "gap inside a segment"
    return [batch for batch in history.stored if batch not in missing]


def verify_recovered_log(broker: MovingBroker, *, is_kill: bool) -> None:
    """Check the recovered log against the acknowledged history, then adopt it as the expected state."""
    history = broker.history
    found = broker.readable_batches()
    start, end = broker.partition.log.log_start_offset, broker.partition.log.log_end_offset
    assert history.acked_log_start <= start <= history.requested_log_start
    attempted = history.end  # base offset of the interrupted append
    if not is_kill:
        history.stored = exclude_lost_unflushed(history, found, broker.partition.log.path)
    expected = [batch for batch in history.stored if batch.last >= start]
    common = min(len(found), len(expected))
    assert [batch.data for batch in found[:common]] == [batch.data for batch in expected[:common]]
    if len(found) > len(expected):
        (extra,) = found[len(expected) :]
        assert history.in_flight_value is not None and extra.base == attempted
        history.stored.append(extra)
    guaranteed_end = history.visible_end if is_kill else history.durable_end
    assert end >= guaranteed_end, "acknowledged records were lost"
    history.stored = [batch for batch in history.stored if batch.last < end]
    history.durable_end = history.visible_end = 0
    history.in_flight_value = None


def restart(
    root: Path, history: PartitionHistory, *, preallocate: bool, is_kill: bool, crash_at: int | None, seed: int
) -> CrashFS:
    """Restart after a crash, wait for moves to complete and append more records."""

    async def restart_scenario(broker: MovingBroker) -> None:
        verify_recovered_log(broker, is_kill=is_kill)
        await broker.wait_until_idle()
        append_next_batch(broker, 3)
        append_next_batch(broker, 0)
        await broker.wait_until_visible()

    return run_broker(root, history, restart_scenario, preallocate=preallocate, crash_at=crash_at, seed=seed)


def write_crash_image(fs: CrashFS, target: Path, *, is_kill: bool, seed: int) -> None:
    """Write the post-crash disk contents to `target`."""
    if is_kill:
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(fs.root, target)
    else:
        fs.write_crash_image(str(target), seed)


@pytest.mark.parametrize("preallocate", sized([False], full=[False, True]))
@pytest.mark.timeout(900)  # the full sweep needs about 30 CPU seconds, and may get a tenth of a core
def test_crash_at_any_call_leaves_one_complete_log(tmp_path: Path, seed: int, preallocate: bool) -> None:
    baseline = PartitionHistory()
    calls = run_broker(tmp_path / "baseline", baseline, move_scenario, preallocate=preallocate).calls
    assert calls - baseline.setup_call_count > 300
    for crash_at in range(baseline.setup_call_count + seed % STRIDE, calls, STRIDE):
        shutil.rmtree(tmp_path / "run", ignore_errors=True)
        history = PartitionHistory()
        fs = run_broker(tmp_path / "run", history, move_scenario, preallocate=preallocate, crash_at=crash_at)
        assert fs.has_crashed
        for is_kill in (True, False):
            try:
                check_restarts(
                    fs, tmp_path, copy.deepcopy(history), preallocate=preallocate, is_kill=is_kill, seed=seed
                )
            except BaseException as error:
                raise AssertionError(f"SEED={seed} crash_at={crash_at} is_kill={is_kill}") from error


def check_restarts(
    fs: CrashFS, tmp_path: Path, history: PartitionHistory, *, preallocate: bool, is_kill: bool, seed: int
) -> None:
    """Restart after a crash, crash again at a random call, and restart once more."""
    options: dict[str, bool] = {"preallocate": preallocate, "is_kill": is_kill}
    write_crash_image(fs, tmp_path / "after", is_kill=is_kill, seed=seed)
    second = random.Random(fs.calls).randrange(150)
    crashed = restart(tmp_path / "after", history, **options, crash_at=second, seed=2)
    if crashed.has_crashed:
        write_crash_image(crashed, tmp_path / "again", is_kill=is_kill, seed=seed)
        assert not restart(tmp_path / "again", history, **options, crash_at=None, seed=3).has_crashed
