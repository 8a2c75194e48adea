"""Tests for retention with real logs and executors and a manual clock."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.retention import RetentionManager
from odradek.broker.partition.errors import NotLeader
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig, LogManagerConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.recording_watcher import RecordingWatcher

RETENTION_MS = 1000
DELAY_MS = 500


class RetentionHarness:
    def __init__(self, *directories: Path, config: LogManagerConfig | None = None) -> None:
        self.executors = Executors()
        self.host = PartitionHost(*directories, executors=self.executors)
        assert self.host.disk is not None
        self.being_cleaned: set[TopicPartition] = set()
        clock = self.host.clock
        config = config or LogManagerConfig()
        self.checkpoints = CheckpointScheduler(
            self.host.logs, self.host.manager, self.host.disk.flusher, self.executors, clock, config
        )
        self.retention = RetentionManager(
            self.host.manager,
            self.executors,
            clock,
            config,
            self.checkpoints,
            is_cleaning=self.being_cleaned.__contains__,
        )

    def create_filled_topic(self, name: str = "t", *, count: int = 3, **config: Any) -> Partition:
        """Create a topic with `count` single-batch segments, timestamped with the current time."""
        settings = {"retention_ms": RETENTION_MS, "file_delete_delay_ms": DELAY_MS, "segment_bytes": 100, **config}
        partition = self.host.create(name, config=LogConfig(**settings))
        for _ in range(count):
            partition.append(build_batch([(b"k", b"v" * 20)], timestamp=self.host.clock.wall_ms))
        return partition

    def advance_clock(self, milliseconds: int) -> None:
        self.host.clock.wall_ms += milliseconds


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[RetentionHarness]:
    harness = RetentionHarness(tmp_path / "a", tmp_path / "b")
    yield harness
    harness.executors.close()
    harness.host.logs.close(clean=False)


def file_names(partition: Partition, suffix: str) -> list[str]:
    return sorted(path.name for path in Path(partition.log.path).iterdir() if path.name.endswith(suffix))


async def test_expired_files_keep_deleted_suffix_until_delay_expires(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic()
    await harness.retention.run_once()
    assert file_names(partition, ".deleted") == []
    harness.advance_clock(RETENTION_MS + 1)
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 3
    assert file_names(partition, ".log") == [f"{3:020d}.log"]
    assert f"{0:020d}.log.deleted" in file_names(partition, ".deleted")
    harness.advance_clock(DELAY_MS - 1)
    await harness.checkpoints.purge()
    assert file_names(partition, ".deleted")
    harness.advance_clock(1)
    await harness.checkpoints.purge()
    assert file_names(partition, ".deleted") == []


async def test_zero_delay_unlinks_files_immediately(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic(file_delete_delay_ms=0)
    harness.advance_clock(RETENTION_MS + 1)
    await harness.retention.run_once()
    assert file_names(partition, ".deleted") == []


async def test_compacted_internal_topic_ignores_time_and_size_retention(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic(
        "__consumer_offsets", cleanup_policy=frozenset({"compact"}), retention_bytes=0
    )
    harness.advance_clock(1 << 50)
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 0


async def test_closed_partition_with_an_open_log_is_skipped(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic()
    harness.advance_clock(RETENTION_MS + 1)
    partition.close(NotLeader(2, 1))
    assert await harness.retention.delete_old_segments(partition) == 0
    assert partition.log.log_start_offset == 0


async def test_partition_is_skipped_during_compaction(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic(cleanup_policy=frozenset({"compact", "delete"}))
    harness.advance_clock(RETENTION_MS + 1)
    harness.being_cleaned.add(partition.tp)
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 0
    harness.being_cleaned.clear()
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 3


async def test_retention_can_be_applied_to_single_partition(harness: RetentionHarness) -> None:
    target, other = harness.create_filled_topic("a"), harness.create_filled_topic("b")
    harness.advance_clock(RETENTION_MS + 1)
    assert await harness.retention.delete_old_segments(target) == 3
    assert (target.log.log_start_offset, other.log.log_start_offset) == (3, 0)


async def test_segment_deletion_wakes_delayed_operations(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic()
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    await harness.retention.run_once()
    assert not waiter.changed
    harness.advance_clock(RETENTION_MS + 1)
    await harness.retention.run_once()
    assert waiter.changed == {partition}


async def test_disk_failure_does_not_stop_retention_in_other_directories(
    harness: RetentionHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed, surviving = harness.create_filled_topic("a"), harness.create_filled_topic("b")
    harness.advance_clock(RETENTION_MS + 1)
    rename = PosixFileSystem.rename

    def failing_rename(self: PosixFileSystem, source: str, target: str) -> None:
        if source.startswith(failed.log.path):
            raise OSError(errno.EIO, "I/O error", source)
        rename(self, source, target)

    monkeypatch.setattr(PosixFileSystem, "rename", failing_rename)
    await harness.retention.run_once()
    assert harness.host.failed_dirs == [str(Path(failed.log.path).parent)]
    assert [partition.tp for partition in harness.host.manager] == [surviving.tp]
    assert surviving.log.log_start_offset == 3


async def test_failed_unlink_takes_directory_offline(
    harness: RetentionHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = harness.create_filled_topic(file_delete_delay_ms=0)
    harness.advance_clock(RETENTION_MS + 1)

    def failing_unlink(self: PosixFileSystem, path: str) -> None:
        raise OSError(errno.EIO, "I/O error", path)

    monkeypatch.setattr(PosixFileSystem, "unlink", failing_unlink)
    await harness.retention.run_once()
    assert harness.host.failed_dirs == [str(Path(partition.log.path).parent)]


async def test_files_in_offline_directory_are_not_unlinked(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic()
    harness.advance_clock(RETENTION_MS + 1)
    await harness.retention.run_once()
    log_dir = harness.host.logs.dir_for_partition(partition.tp)
    assert log_dir is not None
    harness.host.logs.handle_log_dir_failure(log_dir, StorageFailure("I/O error", partition.log.path))
    harness.advance_clock(DELAY_MS)
    await harness.checkpoints.purge()
    assert file_names(partition, ".deleted")


async def test_log_start_offset_stays_checkpointed_until_segments_are_renamed(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic(retention_ms=-1)
    partition.delete_records(2)
    checkpoint = Path(partition.log.path).parent / "log-start-offset-checkpoint"
    await harness.checkpoints.checkpoint_log_start_offsets()
    assert checkpoint.read_text() == "0\n1\nt 0 2\n"
    deletion = partition.log.delete_old_segments(NOW_MS)
    assert deletion is not None
    await harness.checkpoints.checkpoint_log_start_offsets()
    assert checkpoint.read_text() == "0\n1\nt 0 2\n"
    deletion.rename()
    partition.log.complete_deletion(deletion)
    await harness.checkpoints.checkpoint_log_start_offsets()
    assert checkpoint.read_text() == "0\n0\n"


@pytest.mark.parametrize(("interval_ms", "is_written"), [(0, True), (60_000, False)])
async def test_zero_interval_checkpoints_log_start_offsets_after_each_check(
    tmp_path: Path, interval_ms: int, is_written: bool
) -> None:
    harness = RetentionHarness(tmp_path, config=LogManagerConfig(flush_start_offset_checkpoint_interval_ms=interval_ms))
    partition = harness.create_filled_topic(segment_bytes=1 << 20)
    partition.delete_records(2)
    await harness.retention.run_once()
    assert (tmp_path / "log-start-offset-checkpoint").exists() is is_written
    harness.executors.close()


async def test_roll_failure_is_logged_and_does_not_affect_other_logs(
    harness: RetentionHarness, caplog: pytest.LogCaptureFixture
) -> None:
    stuck, other = harness.create_filled_topic("a"), harness.create_filled_topic("b")
    harness.host.configure("a", LogConfig(retention_ms=RETENTION_MS, segment_bytes=100, segment_index_bytes=4))
    harness.advance_clock(RETENTION_MS + 1)
    await harness.retention.run_once()
    assert [record.getMessage().split(" reason")[0] for record in caplog.records if record.levelname == "ERROR"] == [
        "cannot apply retention partition=a-0"
    ]
    assert (stuck.log.log_start_offset, other.log.log_start_offset) == (0, 3)


async def test_segments_with_scheduled_records_are_retained_until_delivery_time(harness: RetentionHarness) -> None:
    partition = harness.create_filled_topic(count=3, retention_bytes=0, retention_ms=-1, delivery_mode="scheduled")
    now_ms = harness.host.clock.wall_ms
    for time_ms in (now_ms + 10_000, now_ms - 10_000, now_ms):
        partition.append(build_batch([(b"k", b"v" * 20)], timestamp=time_ms))
    harness.host.timers.advance_ms(9_000)
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 3
    harness.host.timers.advance_ms(1_250)
    await harness.retention.run_once()
    assert partition.log.log_start_offset == 6
    await harness.host.delivery_scheduler.close()
