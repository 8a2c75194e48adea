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
from odradek.storage.dirs.renames import LogDeletionQueue
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.durability import FlushPlan
from tests.support.partition_host import NOW_MS, PartitionHost


class CheckpointHarness:
    def __init__(self, *directories: Path) -> None:
        self.pools = Executors()
        self.hosted = PartitionHost(*directories, pools=self.pools)
        assert self.hosted.disk is not None
        self.checkpoints = CheckpointScheduler(
            self.hosted.logs,
            self.hosted.manager,
            self.hosted.disk.flusher,
            self.pools,
            self.hosted.clock,
            LogManagerConfig(),
        )


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[CheckpointHarness]:
    harness = CheckpointHarness(tmp_path / "a", tmp_path / "b")
    yield harness
    harness.pools.close()
    harness.hosted.logs.close(clean=False)


def batch(**options: Any) -> bytearray:
    return build_batch([(b"k", b"v")], timestamp=NOW_MS, **options)


def read_lines(directory: Path, name: str) -> list[str]:
    return (directory / name).read_text().splitlines()


async def test_checkpointed_recovery_point_matches_flushed_offset(harness: CheckpointHarness, tmp_path: Path) -> None:
    partition = harness.hosted.create("t")
    partition.append(batch())
    await harness.checkpoints.flush()
    directory = Path(partition.log.path).parent
    assert partition.log.recovery_point == 1
    assert read_lines(directory, "recovery-point-offset-checkpoint") == ["0", "1", "t 0 1"]
    partition.append(batch())
    await harness.checkpoints.checkpoint_high_watermarks()
    assert read_lines(directory, "replication-offset-checkpoint") == ["0", "1", "t 0 2"]
    assert read_lines(directory, "recovery-point-offset-checkpoint") == ["0", "1", "t 0 1"]


async def test_recovery_point_is_checkpointed_after_roll(harness: CheckpointHarness) -> None:
    partition = harness.hosted.create("t", config=LogConfig(segment_bytes=100))
    path = Path(partition.log.path).parent / "recovery-point-offset-checkpoint"
    assert harness.hosted.disk is not None
    partition.append(batch())
    await harness.checkpoints.checkpoint_pending()
    assert not path.exists()
    partition.append(batch())
    await harness.hosted.disk.flusher.close()
    await harness.checkpoints.checkpoint_pending()
    assert path.read_text().splitlines() == ["0", "1", "t 0 1"]


class NoOpScheduler:
    """A scheduler that never runs its tasks."""

    def schedule_periodic(self, name: str, interval_ms: int, job: Any, initial_delay_ms: int | None = None) -> None:
        pass


@pytest.mark.parametrize("was_clean", [False, True])
async def test_stale_entries_are_removed_after_unclean_shutdown(tmp_path: Path, was_clean: bool) -> None:
    CheckpointHarness(tmp_path / "a", tmp_path / "b").hosted.logs.close(clean=was_clean)
    stale = tmp_path / "a" / "replication-offset-checkpoint"
    stale.write_text("0\n1\nmoved 0 7\n")
    harness = CheckpointHarness(tmp_path / "a", tmp_path / "b")
    harness.checkpoints.start(NoOpScheduler())  # type: ignore[arg-type]
    await harness.checkpoints.checkpoint_pending()
    assert ("moved 0 7" in stale.read_text()) is was_clean
    harness.pools.close()
    harness.hosted.logs.close(clean=False)


async def test_log_start_offset_inside_segment_is_checkpointed(harness: CheckpointHarness) -> None:
    partition = harness.hosted.create("t")
    for _ in range(3):
        partition.append(batch())
    partition.log.increment_log_start_offset(2)
    await harness.checkpoints.checkpoint_log_start_offsets()
    assert read_lines(Path(partition.log.path).parent, "log-start-offset-checkpoint") == ["0", "1", "t 0 2"]


async def test_failed_flush_takes_directory_offline_without_checkpoint(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.hosted.create("t", partitions=2)
    for partition in harness.hosted.manager:
        partition.append(batch())
    failed, surviving = (harness.hosted.manager.get("t", index) for index in (0, 1))
    run = FlushPlan.run

    def failing_run(plan: FlushPlan) -> None:
        if failed.log.durability.has_unflushed_data and not failed.log.is_closed:
            raise StorageFailure("I/O error", failed.log.path)
        run(plan)

    monkeypatch.setattr(FlushPlan, "run", failing_run)
    await harness.checkpoints.flush()
    assert [remaining.tp for remaining in harness.hosted.manager] == [surviving.tp]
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
    harness.hosted.create("t", partitions=2)
    failing = harness.hosted.logs.dirs[0]
    write = LogDir.write_checkpoint

    def failing_write(log_dir: LogDir, name: str, offsets: Any) -> None:
        if log_dir is failing:
            raise StorageFailure("I/O error", failing.path)
        write(log_dir, name, offsets)

    monkeypatch.setattr(LogDir, "write_checkpoint", failing_write)
    await harness.checkpoints.checkpoint_high_watermarks()
    assert not failing.is_online
    assert (len(harness.hosted.manager), harness.hosted.manager.offline_count) == (1, 1)


async def test_deleted_files_are_unlinked_after_delay(harness: CheckpointHarness) -> None:
    partition = harness.hosted.create("t")
    directory = Path(partition.log.path).parent
    harness.hosted.delete("t")
    await harness.checkpoints.purge()
    assert [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]
    harness.hosted.clock.wall_ms += LogConfig().file_delete_delay_ms
    await harness.checkpoints.purge()
    assert not [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]


@pytest.mark.parametrize("set_by_ms", [-31_536_000_000, 31_536_000_000])
async def test_wall_clock_change_does_not_affect_deletion_delay(harness: CheckpointHarness, set_by_ms: int) -> None:
    config = LogConfig(segment_bytes=200, retention_bytes=0, file_delete_delay_ms=60_000)
    deleted, surviving = harness.hosted.create("gone", config=config), harness.hosted.create("kept", config=config)
    for _ in range(5):
        surviving.append(batch())
    removal = surviving.log.delete_old_segments(NOW_MS)
    assert removal is not None
    removal.rename()
    surviving.log.complete_deletion(removal)
    harness.hosted.delete("gone")
    directories = {Path(deleted.log.path).parent, Path(surviving.log.path)}

    def count_pending() -> int:
        names = [entry.name for directory in directories for entry in directory.iterdir()]
        return sum(name.endswith(("-delete", ".log.deleted")) for name in names)

    waiting = count_pending()
    assert waiting > 1
    harness.hosted.clock.wall_offset_ms = set_by_ms
    harness.hosted.clock.wall_ms += 59_999
    await harness.checkpoints.purge()
    assert count_pending() == waiting
    harness.hosted.clock.wall_ms += 1
    await harness.checkpoints.purge()
    assert count_pending() == 0


async def test_deletion_is_synced_by_next_purge_off_the_event_loop(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.hosted.create("t", partitions=6)
    synced: list[tuple[str, bool]] = []
    loop_thread = threading.get_ident()
    sync_dir = PosixFileSystem.sync_dir

    def recording_sync_dir(fs: PosixFileSystem, path: str) -> None:
        synced.append((path, threading.get_ident() == loop_thread))
        sync_dir(fs, path)

    monkeypatch.setattr(PosixFileSystem, "sync_dir", recording_sync_dir)
    harness.hosted.delete("t")
    assert synced == []
    await harness.checkpoints.purge()
    assert sorted(synced) == [(log_dir.path, False) for log_dir in harness.hosted.logs.dirs]
    await harness.checkpoints.purge()
    assert len(synced) == 2


async def test_files_are_not_unlinked_before_rename_is_durable(
    harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.hosted.default_config = LogConfig(file_delete_delay_ms=0)
    partition = harness.hosted.create("t")
    directory = Path(partition.log.path).parent

    def failing_sync_dir(fs: PosixFileSystem, path: str) -> None:
        raise OSError(5, "I/O error")

    monkeypatch.setattr(PosixFileSystem, "sync_dir", failing_sync_dir)
    harness.hosted.delete("t")
    await harness.checkpoints.purge()
    assert harness.hosted.failed_dirs == [str(directory)]
    (deleted,) = [entry for entry in directory.iterdir() if entry.name.endswith("-delete")]
    assert list(deleted.glob("*.log"))


async def test_concurrent_purges_are_serialized(harness: CheckpointHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.hosted.default_config = LogConfig(file_delete_delay_ms=0)
    harness.hosted.create("t", partitions=8)
    harness.hosted.delete("t")
    running, max_running = 0, 0
    purge = LogDeletionQueue.purge

    def recording_purge(logs: LogDeletionQueue, now_ms: int) -> int:
        nonlocal running, max_running
        running += 1
        max_running = max(max_running, running)
        count = purge(logs, now_ms)
        running -= 1
        return count

    monkeypatch.setattr(LogDeletionQueue, "purge", recording_purge)
    await asyncio.gather(*(harness.checkpoints.purge() for _ in range(8)), harness.checkpoints.after_retention_check())
    assert max_running == 1
    assert harness.hosted.logs.deleted_logs.next_purge_ms() is None


async def test_idle_producers_expire(harness: CheckpointHarness) -> None:
    partition = harness.hosted.create("t")
    partition.append(batch(producer_id=5, producer_epoch=0, base_sequence=0))
    harness.checkpoints.expire_producers()
    assert len(list(partition.log.active_producers())) == 1
    harness.hosted.clock.wall_ms += 2 * 86_400_000
    harness.checkpoints.expire_producers()
    assert list(partition.log.active_producers()) == []
