"""Tests for broker restarts during a log directory move."""

from __future__ import annotations

import asyncio
from pathlib import Path

from odradek.config.views import LogConfig
from tests.support.log_dir_moves import CONFIG, LogDirMoveHarness, cleaner_pause_count, read_log_bytes
from tests.support.waiting import settle


async def test_move_resumes_after_restart(paths: list[Path]) -> None:
    harness = LogDirMoveHarness(*paths)
    partition = harness.create("t", paths[0], batches=60)
    before = read_log_bytes(partition)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.endswith(" moves")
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


async def test_cleaner_checkpoint_follows_the_move(paths: list[Path]) -> None:
    harness = LogDirMoveHarness(*paths)
    partition = harness.create("t", paths[0], config=LogConfig(cleanup_policy=frozenset({"compact"})))
    harness.logs.set_cleaner_checkpoint(partition.tp, 8)
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.moves.start()
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert harness.logs.cleaner_checkpoint(partition.tp) == 8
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
