"""Crashes the catalog at every file system call of copies, replacements, deletions and snapshots.

After a kill or a power failure it must load, and hold every acknowledged change and all or none of the pending one.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from odradek.broker.remote import topic_catalog
from odradek.storage.remote import catalog_log
from odradek.storage.remote.metadata import RemoteSegment
from tests.support.harnesses.catalog import PARTITION, CatalogHarness
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash

State = tuple[list[RemoteSegment], set[bytes]]
"""The readable segments, and the ids of the others."""


async def run_scenario(broker: CatalogHarness, states: list[State]) -> None:
    """Append the expected state before each change."""
    catalog = broker.catalog
    await catalog.load()
    for index in (0, 1, 2, 0, 1):
        readable, segment = states[-1][0], broker.new_segment(index)
        removed = readable[index : index + 1]
        states.append((readable, {segment.segment_id}))
        await catalog.start_copy(segment)
        readable = [*readable[:index], segment, *readable[index + 1 :]]
        states.append((readable, {old.segment_id for old in removed}))
        await catalog.replace(removed=removed, added=[segment])
        states.append((readable, set()))
        await catalog.finish_deletion(removed)
    await broker.checkpoints.checkpoint_all()
    assert broker.log.log_start_offset > 0


async def run_until_crash(root: Path, crash_at: int, seed: int) -> tuple[list[State], bool]:
    """Write the directories `killed` and `crashed`. Return the states that they may have, and whether the run ended."""
    states: list[State] = [([], set())]
    (root / "live" / "logs").mkdir(parents=True)
    fs = CrashFS(str(root / "live"))
    broker = CatalogHarness(root / "live" / "logs", fs=fs)
    fs.crash_at = fs.calls + crash_at
    task = asyncio.ensure_future(run_scenario(broker, states))
    await broker.run_until(lambda: task.done() or fs.has_crashed)
    possible_states, is_complete = states[-2:], not fs.has_crashed
    shutil.copytree(root / "live", root / "killed")
    fs.write_crash_image(str(root / "crashed"), seed + crash_at)
    task.cancel()
    [error] = await asyncio.gather(task, return_exceptions=True)
    assert fs.has_crashed or error is None, error
    with suppress(SimulatedCrash):
        await broker.close()
    shutil.rmtree(root / "live")
    return possible_states, is_complete


@pytest.mark.usefixtures("no_fsync")
async def test_catalog_survives_a_crash_at_every_call(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(topic_catalog, "MIN_OBSOLETE_RECORDS", 4)
    monkeypatch.setattr(catalog_log, "SNAPSHOT_BATCH_RECORDS", 2)
    for crash_at in range(10_000):
        states, is_complete = await run_until_crash(tmp_path, crash_at, seed)
        for root in (tmp_path / "killed", tmp_path / "crashed"):
            broker = CatalogHarness(root / "logs", seed=2)
            catalog = broker.catalog
            await catalog.load()
            state = list(catalog.remote_log(PARTITION)), {segment.segment_id for segment in catalog.garbage()}
            assert state in states, f"SEED={seed} {crash_at=} {root.name}"
            assert all(map(catalog.is_orphan, state[1]))
            await broker.copy(3)
            await broker.close()
            shutil.rmtree(root)
        if is_complete:
            break
    assert 50 < crash_at < 9_999
