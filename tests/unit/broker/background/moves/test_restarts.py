"""Tests for broker restarts during a log directory move."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from tests.support.harnesses.log_dir_moves import CONFIG, LogDirMoveHarness, cleaner_pause_count, read_log_bytes
from tests.support.runner.waiting import settle


async def test_move_resumes_after_restart(paths: list[Path]) -> None:
    harness = LogDirMoveHarness(*paths)
    partition = harness.create("t", paths[0], batches=60)
    before = read_log_bytes(partition)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    for _ in range(5):
        await harness.run_until(lambda: harness.executors.waiting)
        harness.executors.release()
    await harness.run_until(lambda: harness.executors.waiting)
    stopping = asyncio.ensure_future(harness.moves.close())
    await settle(50)
    assert not stopping.done()
    harness.executors.release()
    await stopping
    await harness.disk.close()
    harness.logs.close()

    restarted = LogDirMoveHarness(*paths)
    restarted.host.publish_initial_image({"t": 1}, directory_id=restarted.logs.dirs[0].directory_id)
    partition = restarted.host.manager.get("t", 0)
    copied = restarted.logs.future_logs[partition.tp].log.size_bytes
    assert 0 < copied < len(before)
    await restarted.moves.start()
    assert cleaner_pause_count(restarted, "t") == 1
    await restarted.run_until(lambda: not restarted.moves.active_moves())
    assert restarted.log_dir_name(partition) == "b"
    assert read_log_bytes(partition) == before
    assert restarted.moves.copied_bytes == len(before) - copied
    await restarted.close()


@pytest.mark.parametrize(
    ("policy", "cleaner_offset", "starts_over"), [("delete", None, False), ("compact", None, True), ("delete", 8, True)]
)
async def test_resumed_move_starts_over_if_the_log_is_or_was_compacted(
    paths: list[Path], policy: str, cleaner_offset: int | None, starts_over: bool
) -> None:
    harness = LogDirMoveHarness(*paths)
    partition = harness.create("t", paths[0], config=LogConfig(cleanup_policy=frozenset({policy})))
    before = read_log_bytes(partition)
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.moves._step_runner.run(harness.get_move(partition), 500)
    harness.moves._finish(harness.get_move(partition), "simulated shutdown")
    copied = harness.logs.future_logs[partition.tp].log.size_bytes
    assert 0 < copied < len(before)
    if cleaner_offset is not None:
        harness.logs.set_cleaner_checkpoint(partition.tp, cleaner_offset)
    await harness.moves.start()
    copier = harness.get_move(partition).copier
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert (harness.log_dir_name(partition), read_log_bytes(partition)) == ("b", before)
    assert copier.copied_bytes == len(before) - (0 if starts_over else copied)
    assert harness.logs.cleaner_checkpoint(partition.tp) == cleaner_offset
    await harness.close()


async def test_future_log_without_source_is_not_resumed(paths: list[Path]) -> None:
    harness = LogDirMoveHarness(*paths)
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    harness.fail(paths[0])
    assert not harness.moves.active_moves() and harness.logs.future_logs
    await harness.moves.start()
    assert not harness.moves.active_moves()
    await harness.close()
