"""Tests for topic deletion, directory failure and log corruption during a log directory move."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.partition.errors import UnknownPartition
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.runtime.executors import Executors
from tests.support.harnesses.log_dir_moves import (
    CONFIG,
    LogDirMoveHarness,
    cleaner_pause_count,
    normalized_dir_names,
    read_log_bytes,
)
from tests.support.runner.waiting import settle


async def test_topic_deletion_aborts_move(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    harness.host.delete("t")
    harness.moves.abort_obsolete_moves()
    assert not harness.moves.active_moves() and not harness.logs.future_logs
    assert normalized_dir_names(paths[0]) == normalized_dir_names(paths[1]) == ["t-0-delete"]
    assert cleaner_pause_count(harness, "t") == 0


async def test_future_log_deletion_waits_for_running_step(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: harness.executors.waiting)
    harness.host.delete("t")
    harness.moves.abort_obsolete_moves()
    assert normalized_dir_names(paths[1]) == ["t-0-future"]
    harness.executors.release()
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert normalized_dir_names(paths[1]) == ["t-0-delete"]
    assert harness.host.failed_dirs == []


@pytest.mark.parametrize(
    "recreate_in", [None, 0, 1], ids=["not recreated", "recreated", "recreated in the destination"]
)
@pytest.mark.parametrize("blocked", [0, 1], ids=["during the fsync of the source", "during the creation"])
async def test_topic_deleted_before_future_log_is_created(
    harness: LogDirMoveHarness, paths: list[Path], recreate_in: int | None, blocked: int
) -> None:
    partition = harness.create("t", paths[0])
    harness.executors.is_blocked = lambda pool: pool.path == paths[blocked]
    await harness.moves.start()
    request = asyncio.ensure_future(harness.moves.alter(partition.tp, str(paths[1])))
    await harness.run_until(lambda: harness.executors.waiting)
    harness.host.delete("t")
    if recreate_in is not None:
        harness.create("t", paths[recreate_in])
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release()
    with pytest.raises(UnknownPartition):
        await request
    assert not harness.logs.future_logs and not harness.moves.active_moves()
    assert cleaner_pause_count(harness, "t") == 0
    assert harness.host.failed_dirs == []
    if blocked == 0:  # the log of a recreated topic has not been synced, so it must not even get a future log briefly
        assert normalized_dir_names(paths[1]) == (["t-0"] if recreate_in == 1 else [])
    if recreate_in is not None:
        await harness.moves.alter(partition.tp, str(paths[2]))
        await harness.run_until(lambda: not harness.moves.active_moves())
        assert harness.logs.dir_for_partition(partition.tp) is harness.logs.dirs[2]


async def test_coordinator_load_survives_a_move_while_it_waits_to_retry_a_read(
    harness: LogDirMoveHarness, paths: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = harness.create("t", paths[0])
    expected, destinations = read_log_bytes(partition), itertools.cycle(paths[1:])

    async def retry_after_move(read: Callable[[], Any]) -> Any:
        await harness.moves.alter(partition.tp, str(next(destinations)))
        await harness.run_until(lambda: not harness.moves.active_moves())
        return read()

    monkeypatch.setattr("odradek.broker.partition.internal_scan.retry_transient", retry_after_move)
    await harness.moves.start()
    log = InternalTopicLog("t", harness.host.manager, harness.executors)
    assert b"".join([data async for data in log.scan(0)]) == expected
    assert harness.moves.completed_count > 0


async def test_topic_recreated_during_step_can_be_moved(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    old = harness.create("t", paths[0])
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(old.tp, str(paths[1]))
    await harness.run_until(lambda: harness.executors.waiting)
    harness.host.delete("t")
    new = harness.create("t", paths[0])
    before = read_log_bytes(new)
    request = asyncio.ensure_future(harness.moves.alter(new.tp, str(paths[1])))
    await settle(50)
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    await request
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert (harness.log_dir_name(new), read_log_bytes(new)) == ("b", before)
    assert cleaner_pause_count(harness, "t") == 0


@pytest.mark.parametrize("loop_iterations", range(0, 60, 3))
async def test_topic_deletion_at_any_point_removes_both_logs(
    harness: LogDirMoveHarness, paths: list[Path], loop_iterations: int
) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await settle(loop_iterations)
    harness.host.delete("t")
    harness.moves.abort_obsolete_moves()
    await harness.run_until(lambda: not harness.moves.active_moves())
    await settle(50)
    assert harness.host.failed_dirs == [] and not harness.logs.logs and not harness.logs.future_logs
    assert {*normalized_dir_names(paths[0]), *normalized_dir_names(paths[1])} == {"t-0-delete"}
    assert cleaner_pause_count(harness, "t") == 0


@pytest.mark.parametrize("loop_iterations", range(0, 60, 3))
@pytest.mark.parametrize("failing", [0, 1])
async def test_directory_failure_at_any_point_leaves_at_most_one_served_log(
    harness: LogDirMoveHarness, paths: list[Path], loop_iterations: int, failing: int
) -> None:
    partition = harness.create("t", paths[0])
    before = read_log_bytes(partition)
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await settle(loop_iterations)
    was_in_failed_dir = harness.logs.dir_for_partition(partition.tp) is harness.logs.dirs[failing]
    harness.fail(paths[failing])
    await harness.run_until(lambda: not harness.moves.active_moves())
    await settle(50)
    served = harness.host.manager.find(partition.tp)
    assert (served is None) == was_in_failed_dir
    if served is not None:
        assert read_log_bytes(served) == before
        assert harness.log_dir_name(served) == "ab"[1 - failing]
        assert harness.append(served) == 10
        if harness.assigned:
            assert harness.assigned[-1][1] == harness.logs.dirs[1 - failing].directory_id
    assert cleaner_pause_count(harness, "t") == 0


async def test_corrupt_log_is_retried_and_logged_once(
    harness: LogDirMoveHarness, paths: list[Path], caplog: pytest.LogCaptureFixture
) -> None:
    partition = harness.create("t", paths[0])
    segment_path = Path(partition.log.path) / f"{0:020}.log"
    original_bytes = segment_path.read_bytes()
    with segment_path.open("r+b") as file:
        file.seek(100)
        file.write(b"?")
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    move = harness.get_move(partition)
    for _ in range(3):
        await harness.run_until(lambda: move.last_error)
        harness.clock.wall_ms += 1_001
        harness.moves.reconfigure(CONFIG)
        await settle(50)
    assert "cannot copy" in move.last_error and harness.moves.failing_count == 1
    assert caplog.text.count("move delayed by error") == 1
    assert harness.host.failed_dirs == []
    with segment_path.open("r+b") as file:
        file.write(original_bytes)
    harness.clock.wall_ms += 1_001
    harness.moves.reconfigure(CONFIG)
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"


async def test_error_delays_only_affected_move(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    first, second = harness.create("a", paths[0]), harness.create("b", paths[0])
    with (Path(first.log.path) / f"{0:020}.log").open("r+b") as file:
        file.seek(100)
        file.write(b"?")
    for partition in (first, second):
        await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.moves.start()
    await harness.run_until(lambda: harness.moves.completed_count)
    assert harness.log_dir_name(second) == "b"
    assert [move.tp for move in harness.moves.active_moves()] == [first.tp]


@pytest.mark.parametrize("side", ["source", "destination"])
async def test_abandoning_either_disk_ends_the_wait_for_a_step(
    harness: LogDirMoveHarness, paths: list[Path], monkeypatch: pytest.MonkeyPatch, side: str
) -> None:
    partition, executors, disk_responds = harness.create("t", paths[0]), Executors(), threading.Event()
    await harness.moves.alter(partition.tp, str(paths[1]))
    move = harness.get_move(partition)
    monkeypatch.setattr(harness.executors, "run", executors.run)
    monkeypatch.setattr("odradek.broker.background.moves.move._run_step", lambda *_: disk_responds.wait())
    try:
        await harness.moves.start()
        await harness.run_until(lambda: move.future_log.is_step_running)
        executors.abandon(getattr(move, side).disk)
        await harness.run_until(asyncio.create_task(harness.moves.close()).done)
        assert move.future_log.is_step_running  # the thread still owns the future log
        assert set(harness.host.failed_dirs) <= {getattr(move, side).path}
    finally:
        disk_responds.set()
        executors.close()
