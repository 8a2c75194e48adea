"""Tests for repeated, cancelled, redirected and rejected AlterReplicaLogDirs requests."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from odradek.broker.metadata.image import MetadataDelta
from odradek.broker.partition.errors import (
    FutureLogNameTooLong,
    LogDirCordoned,
    LogDirNotFound,
    LogDirOffline,
    PartitionOffline,
    ReplicaNotAvailable,
    UnknownPartition,
)
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.log_dir_moves import CONFIG, LogDirMoveHarness, cleaner_pause_count, normalized_dir_names
from tests.support.runner.waiting import settle


async def test_repeated_request_is_idempotent(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    move = harness.get_move(partition)
    await harness.moves.alter(partition.tp, str(paths[1]))
    assert harness.get_move(partition) is move
    await harness.moves.alter(TopicPartition("t", 0), str(paths[1]))
    assert cleaner_pause_count(harness, "t") == 1


async def test_move_to_source_directory_cancels_move(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.moves.alter(partition.tp, str(paths[0]))
    assert not harness.moves.active_moves() and not harness.logs.future_logs
    assert (harness.log_dir_name(partition), normalized_dir_names(paths[1])) == ("a", ["t-0-delete"])
    assert cleaner_pause_count(harness, "t") == 0
    await harness.moves.alter(partition.tp, str(paths[0]))
    assert not harness.moves.active_moves()


async def test_new_future_log_does_not_inherit_stale_recovery_point(
    harness: LogDirMoveHarness, paths: list[Path]
) -> None:
    partition = harness.create("t", paths[0], batches=50)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.is_move and pool.path == paths[1]
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: harness.executors.waiting)
    harness.logs.future_logs[partition.tp].log.flush()
    harness.executors.release()
    await harness.run_until(lambda: harness.executors.waiting)
    harness.logs.future_logs[partition.tp].log.flush()
    await harness.checkpoints.checkpoint_all()
    recovery_points = paths[1] / "recovery-point-offset-checkpoint"
    assert "t 0 0\n" not in recovery_points.read_text() and "t 0 " in recovery_points.read_text()
    redirected = asyncio.ensure_future(harness.moves.alter(partition.tp, str(paths[0])))
    harness.executors.release()
    await redirected
    await harness.moves.alter(partition.tp, str(paths[1]))
    assert "t 0 " not in recovery_points.read_text()


async def test_future_log_recovery_point_is_checkpointed_after_flush(
    harness: LogDirMoveHarness, paths: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.storage.log.copier.FLUSH_INTERVAL_BYTES", 1)
    partition = harness.create("t", paths[0], batches=50)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.is_move and pool.path == paths[1]
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    for _ in range(3):
        await harness.run_until(lambda: harness.executors.waiting)
        harness.executors.release()
        await settle(50)
    await harness.checkpoints.checkpoint_if_requested()
    durable = harness.logs.future_logs[partition.tp].log.recovery_point
    assert durable > 0
    assert f"t 0 {durable}\n" in (paths[1] / "recovery-point-offset-checkpoint").read_text()


async def test_redirect_waits_for_running_step(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    harness.executors.is_blocked = lambda pool: pool.is_move and pool.path == paths[1]
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: harness.executors.waiting)
    redirected = asyncio.ensure_future(harness.moves.alter(partition.tp, str(paths[2])))
    await settle(50)
    assert not redirected.done(), "the running step still owns the future log"
    harness.executors.release()
    await redirected
    assert normalized_dir_names(paths[1]) == ["t-0-delete"]
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "c"


async def test_cancellation_after_assignment_starts_reverse_move(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    requests = []
    harness.before_assigned = lambda: (
        requests or requests.append(asyncio.ensure_future(harness.moves.alter(partition.tp, str(paths[0]))))
    )
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: requests and requests[0].done())
    await requests[0]
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.moves.completed_count == 2
    assert harness.log_dir_name(partition) == "a"
    assert [directory for _, directory in harness.assigned] == [
        harness.logs.dirs[1].directory_id,
        harness.logs.dirs[0].directory_id,
    ]


async def test_reverse_move_waits_for_previous_move_to_finish(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    harness.logs.set_cleaner_checkpoint(partition.tp, 1)
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: harness.logs.dir_for_partition(partition.tp) is harness.logs.dirs[1])
    assert harness.moves.active_moves(), "the cleaner checkpoint is not written yet"
    await harness.moves.alter(partition.tp, str(paths[0]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "a"
    assert cleaner_pause_count(harness, "t") == 0, "the log cleaner must be resumed"


async def test_cancellation_before_assignment_leaves_partition_unchanged(
    harness: LogDirMoveHarness, paths: list[Path]
) -> None:
    partition = harness.create("t", paths[0])
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    while not partition.admission.is_replacing_log:
        await harness.run_until(lambda: harness.executors.waiting or partition.admission.is_replacing_log)
        if not partition.admission.is_replacing_log:
            harness.append(partition)  # so that there is something left to be copied
            harness.executors.release()
    end = partition.log.log_end_offset
    request = asyncio.ensure_future(harness.moves.alter(partition.tp, str(paths[0])))
    await settle(50)
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    await request
    assert harness.assigned == [] and partition.admission.has_append_capacity and not harness.logs.future_logs
    assert harness.append(partition) == end


async def test_request_fails_if_destination_fsync_fails(
    harness: LogDirMoveHarness, paths: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = harness.create("t", paths[0])
    await harness.checkpoints.checkpoint_all()

    def sync_dir(path: str) -> None:
        if path == str(paths[1]):
            raise OSError(errno.EIO, "injected I/O error", path)

    monkeypatch.setattr(PosixFileSystem, "sync_dir", staticmethod(sync_dir))
    with pytest.raises(StorageFailure):
        await harness.moves.alter(partition.tp, str(paths[1]))
    assert (harness.logs.future_logs, harness.host.failed_dirs) == ({}, [str(paths[1])])
    assert not harness.moves.active_moves() and cleaner_pause_count(harness, "t") == 0


async def test_invalid_requests_raise_specific_errors_and_keep_preferred_dir(
    harness: LogDirMoveHarness, paths: list[Path]
) -> None:
    partition = harness.create("t", paths[0])
    unknown = TopicPartition("u", 0)
    with pytest.raises(UnknownPartition):
        await harness.moves.alter(unknown, str(paths[2]))
    harness.host.create("elsewhere", replicas=(2,), leader=2)
    harness.moves.on_metadata_update(MetadataDelta(), harness.host.image())
    with pytest.raises(ReplicaNotAvailable):
        await harness.moves.alter(TopicPartition("elsewhere", 0), str(paths[2]))
    with pytest.raises(FutureLogNameTooLong):
        await harness.moves.alter(TopicPartition("n" * 249, 0), str(paths[1]))
    for path in (f"{paths[1]}/", "b", str(paths[1].parent)):
        with pytest.raises(LogDirNotFound):
            await harness.moves.alter(unknown, path)
    harness.logs.cordoned_paths = frozenset({str(paths[0])})
    for tp in (unknown, partition.tp):
        with pytest.raises(LogDirCordoned):
            await harness.moves.alter(tp, str(paths[0]))
    harness.fail(paths[1])
    with pytest.raises(LogDirOffline):
        await harness.moves.alter(unknown, str(paths[1]))
    with pytest.raises(LogDirOffline):
        await harness.moves.alter(partition.tp, str(paths[2]))  # the offline directory may hold a future log
    assert harness.logs.preferred_dirs[unknown] == str(paths[2])
    assert harness.log_dir_name(harness.host.create("u")) == "c"
    harness.logs.cordoned_paths = frozenset()
    harness.fail(paths[0])
    with pytest.raises(PartitionOffline):
        await harness.moves.alter(partition.tp, str(paths[2]))


async def test_future_directory_name_length_limit(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("n" * (255 - len("-0.-future") - 32), paths[0])
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    with pytest.raises(FutureLogNameTooLong):
        await harness.moves.alter(TopicPartition(partition.tp.topic + "n", 0), str(paths[1]))


async def test_creating_future_log_clears_preferred_dir(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    assert not harness.logs.preferred_dirs
