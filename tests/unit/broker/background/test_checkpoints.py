"""Tests for checkpoint ordering, delayed deletion and checkpoint write failures."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig, LogManagerConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.renames import LogPurge, PurgeResult
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.flush import FlushPlan
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost


class CheckpointHarness:
    def __init__(self, *directories: Path) -> None:
        self.executors = Executors()
        self.host = PartitionHost(*directories, executors=self.executors)
        assert self.host.disk is not None
        self.checkpoints = CheckpointScheduler(
            self.host.logs,
            self.host.manager,
            self.host.disk.flusher,
            self.executors,
            self.host.clock,
            LogManagerConfig(),
        )


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[CheckpointHarness]:
    harness = CheckpointHarness(tmp_path / "a", tmp_path / "b")
    yield harness
    harness.executors.close()
    harness.host.logs.close(clean=False)


def batch(**options: Any) -> bytearray:
    return build_batch([(b"k", b"v")], timestamp=NOW_MS, **options)


def read_lines(directory: Path, name: str) -> list[str]:
    return (directory / name).read_text().splitlines()


async def test_checkpointed_recovery_point_matches_flushed_offset(harness: CheckpointHarness, tmp_path: Path) -> None:
    partition = harness.host.create("t")
    partition.append(batch())
    await harness.checkpoints.flush_and_checkpoint()
    directory = Path(partition.log.path).parent
    assert partition.log.recovery_point == 1
    assert read_lines(directory, "recovery-point-offset-checkpoint") == ["0", "1", "t 0 1"]
    partition.append(batch())
    await harness.checkpoints.checkpoint_high_watermarks()
    assert read_lines(directory, "replication-offset-checkpoint") == ["0", "1", "t 0 2"]
    assert read_lines(directory, "recovery-point-offset-checkpoint") == ["0", "1", "t 0 1"]


async def test_recovery_point_is_checkpointed_after_roll(harness: CheckpointHarness) -> None:
    partition = harness.host.create("t", config=LogConfig(segment_bytes=100))
    path = Path(partition.log.path).parent / "recovery-point-offset-checkpoint"
    assert harness.host.disk is not None
    partition.append(batch())
    await harness.checkpoints.checkpoint_if_requested()
    assert not path.exists()
    partition.append(batch())
    await harness.host.disk.flusher.close()
    await harness.checkpoints.checkpoint_if_requested()
    assert path.read_text().splitlines() == ["0", "1", "t 0 1"]


class NoOpScheduler:
    """A scheduler that never runs its tasks."""

    def schedule_periodic(self, name: str, interval_ms: int, job: Any, initial_delay_ms: int | None = None) -> None:
        pass


@pytest.mark.parametrize("was_clean", [False, True])
async def test_stale_entries_are_removed_after_unclean_shutdown(tmp_path: Path, was_clean: bool) -> None:
    CheckpointHarness(tmp_path / "a", tmp_path / "b").host.logs.close(clean=was_clean)
    stale = tmp_path / "a" / "replication-offset-checkpoint"
    stale.write_text("0\n1\nmoved 0 7\n")
    harness = CheckpointHarness(tmp_path / "a", tmp_path / "b")
    harness.checkpoints.start(NoOpScheduler())  # type: ignore[arg-type]
    await harness.checkpoints.checkpoint_if_requested()
    assert ("moved 0 7" in stale.read_text()) is was_clean
    harness.executors.close()
    harness.host.logs.close(clean=False)


async def test_log_start_offset_inside_segment_is_checkpointed(harness: CheckpointHarness) -> None:
    partition = harness.host.create("t")
    for _ in range(3):
        partition.append(batch())
    partition.log.increment_log_start_offset(2)
    await harness.checkpoints.checkpoint_log_start_offsets()
    assert read_lines(Path(partition.log.path).parent, "log-start-offset-checkpoint") == ["0", "1", "t 0 2"]


async def test_failed_flush_takes_directory_offline_without_checkpoint(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.host.create("t", partitions=2)
    for partition in harness.host.manager:
        partition.append(batch())
    failed, surviving = (harness.host.manager.get("t", index) for index in (0, 1))
    run = FlushPlan.run

    def failing_run(plan: FlushPlan) -> None:
        if failed.log.durability.has_unflushed_data and not failed.log.is_closed:
            raise StorageFailure("I/O error", failed.log.path)
        run(plan)

    monkeypatch.setattr(FlushPlan, "run", failing_run)
    await harness.checkpoints.flush_and_checkpoint()
    assert [remaining.tp for remaining in harness.host.manager] == [surviving.tp]
    assert surviving.log.recovery_point == 1
    assert read_lines(Path(surviving.log.path).parent, "recovery-point-offset-checkpoint") == [
        "0",
        "1",
        f"t {surviving.tp[1]} 1",
    ]
    assert not (Path(failed.log.path).parent / "recovery-point-offset-checkpoint").exists()


async def test_failed_checkpoint_write_takes_directory_offline(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.host.create("t", partitions=2)
    failing = harness.host.logs.dirs[0]
    write = LogDir.write_checkpoint

    def failing_write(log_dir: LogDir, *arguments: Any) -> bool:
        if log_dir is failing:
            raise StorageFailure("I/O error", failing.path)
        return write(log_dir, *arguments)

    monkeypatch.setattr(LogDir, "write_checkpoint", failing_write)
    await harness.checkpoints.checkpoint_high_watermarks()
    assert not failing.is_online
    assert (len(harness.host.manager), harness.host.manager.offline_count) == (1, 1)


async def test_deleted_files_are_unlinked_after_delay(harness: CheckpointHarness) -> None:
    partition = harness.host.create("t")
    directory = Path(partition.log.path).parent
    harness.host.delete("t")
    await harness.checkpoints.purge()
    assert [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]
    harness.host.clock.wall_ms += LogConfig().file_delete_delay_ms
    await harness.checkpoints.purge()
    assert not [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]


@pytest.mark.parametrize("clock_jump_ms", [-31_536_000_000, 31_536_000_000])
async def test_wall_clock_change_does_not_affect_deletion_delay(harness: CheckpointHarness, clock_jump_ms: int) -> None:
    config = LogConfig(segment_bytes=200, retention_bytes=0, file_delete_delay_ms=60_000)
    deleted, surviving = harness.host.create("gone", config=config), harness.host.create("kept", config=config)
    for _ in range(5):
        surviving.append(batch())
    deletion = surviving.log.delete_old_segments(NOW_MS)
    assert deletion is not None
    deletion.rename()
    surviving.log.complete_deletion(deletion)
    harness.host.delete("gone")
    directories = {Path(deleted.log.path).parent, Path(surviving.log.path)}

    def count_pending() -> int:
        names = [entry.name for directory in directories for entry in directory.iterdir()]
        return sum(name.endswith(("-delete", ".log.deleted")) for name in names)

    waiting = count_pending()
    assert waiting > 1
    harness.host.clock.wall_offset_ms = clock_jump_ms
    harness.host.clock.wall_ms += 59_999
    await harness.checkpoints.purge()
    assert count_pending() == waiting
    harness.host.clock.wall_ms += 1
    await harness.checkpoints.purge()
    assert count_pending() == 0


async def test_deletion_is_synced_by_next_purge_off_the_event_loop(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.host.create("t", partitions=6)
    synced: list[tuple[str, bool]] = []
    loop_thread = threading.get_ident()
    sync_dir = PosixFileSystem.sync_dir

    def recording_sync_dir(fs: PosixFileSystem, path: str) -> None:
        synced.append((path, threading.get_ident() == loop_thread))
        sync_dir(fs, path)

    monkeypatch.setattr(PosixFileSystem, "sync_dir", recording_sync_dir)
    harness.host.delete("t")
    assert synced == []
    await harness.checkpoints.purge()
    assert sorted(synced) == [(log_dir.path, False) for log_dir in harness.host.logs.dirs]
    await harness.checkpoints.purge()
    assert len(synced) == 2


async def test_files_are_not_unlinked_before_rename_is_durable(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.host.default_config = LogConfig(file_delete_delay_ms=0)
    partition = harness.host.create("t")
    directory = Path(partition.log.path).parent

    def failing_sync_dir(fs: PosixFileSystem, path: str) -> None:
        raise OSError(5, "I/O error")

    monkeypatch.setattr(PosixFileSystem, "sync_dir", failing_sync_dir)
    harness.host.delete("t")
    await harness.checkpoints.purge()
    assert harness.host.failed_dirs == [str(directory)]
    (deleted,) = [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]
    assert list(deleted.glob("*.log"))


async def test_purged_log_leaves_no_recovery_point(harness: CheckpointHarness, tmp_path: Path) -> None:
    """After a crash, it would mark a recreated topic whose log does not exist yet as lost."""
    harness.host.default_config = LogConfig(file_delete_delay_ms=0)
    harness.host.create("t").append(batch())
    await harness.checkpoints.flush_and_checkpoint()
    checkpoint = tmp_path / "a" / "recovery-point-offset-checkpoint"
    assert "t 0 1" in checkpoint.read_text()
    harness.host.delete("t")
    await harness.checkpoints.purge()
    assert not list(checkpoint.parent.glob("t-0*")) and "t 0" not in checkpoint.read_text()


async def test_concurrent_purges_are_serialized(harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.host.default_config = LogConfig(file_delete_delay_ms=0)
    harness.host.create("t", partitions=8)
    harness.host.delete("t")
    running, max_running = [], 0
    run = LogPurge.run

    def recording_run(purge: LogPurge) -> PurgeResult:
        nonlocal max_running
        running.append(purge.log_dir)
        max_running = max(max_running, running.count(purge.log_dir))
        result = run(purge)
        running.remove(purge.log_dir)
        return result

    monkeypatch.setattr(LogPurge, "run", recording_run)
    await asyncio.gather(*(harness.checkpoints.purge() for _ in range(8)), harness.checkpoints.after_retention_check())
    assert max_running == 1
    assert harness.host.logs.deleted_logs.next_purge_ms() is None


async def test_idle_producers_expire(harness: CheckpointHarness) -> None:
    partition = harness.host.create("t")
    partition.append(batch(producer_id=5, producer_epoch=0, base_sequence=0))
    await harness.checkpoints.expire_producers()
    assert len(list(partition.log.active_producers())) == 1
    harness.host.clock.wall_ms += 2 * 86_400_000
    await harness.checkpoints.expire_producers()
    assert list(partition.log.active_producers()) == []


@pytest.mark.parametrize(("used", "is_saved"), [(24, False), (25, True)])
async def test_producer_times_are_saved_once_memory_may_become_scarce(
    harness: CheckpointHarness, used: int, is_saved: bool
) -> None:
    partition = harness.host.create("t")
    partition.append(batch(producer_id=5, producer_epoch=0, base_sequence=0))
    harness.host.budget.limit.resize(100)
    harness.host.budget.limit.add(used)
    await harness.checkpoints.save_producer_times()
    assert harness.host.fs.exists(f"{partition.log.path}/producer-times") == is_saved
