"""Tests for creating, promoting and dropping future logs.

A log directory move copies a log into a future log in bounded steps. The swap then retires the current log (renames it
to `-delete`) and promotes the future log in its place.
"""

import errno
import os

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.segment.names import CLEANER_CHECKPOINT
from odradek.storage.types import TopicPartition
from tests.support.sim.logs import append, batch, purge_deleted_logs, read_all
from tests.support.sim.moves import begin_move, catch_up, copy_all, swap

TP = TopicPartition("t", 0)
TOPIC_ID = bytes(range(16))
CONFIG = LogConfig()


class FailingFileSystem(PosixFileSystem):
    """Fails the calls that `fails` selects by name and path."""

    fails = staticmethod(lambda call, path: False)

    def rename(self, source: str, target: str) -> None:
        self._maybe_fail("rename", source)
        super().rename(source, target)

    def sync_dir(self, path: str) -> None:
        self._maybe_fail("sync_dir", path)
        super().sync_dir(path)

    def _maybe_fail(self, call: str, path: str) -> None:
        if self.fails(call, path):
            raise OSError(errno.EIO, "injected I/O error", path)


@pytest.fixture
def fs():
    return FailingFileSystem()


@pytest.fixture
def start_manager(fs, clock, rng):
    started = []

    def start(*paths) -> LogManager:
        manager = LogManager(fs, clock, rng, [str(path) for path in paths])
        started.append(manager)
        manager.open_dirs(1)
        manager.load_all(lambda tp: CONFIG)
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


@pytest.fixture
def manager(start_manager, tmp_path):
    """A manager with two directories and a five-batch log in the first."""
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    log = manager.create(TP, TOPIC_ID, CONFIG)
    for _ in range(5):
        append(log)
    return manager


def subdirectories(path) -> list[str]:
    return sorted(name for name in os.listdir(path) if os.path.isdir(path / name))


def test_future_log_inherits_log_start_offset_and_topic_id(manager, tmp_path):
    manager.logs[TP].increment_log_start_offset(3)
    future = begin_move(manager, TP, str(tmp_path / "b"))
    assert manager.future_logs == {TP: future}
    assert (future.log.log_start_offset, future.log.log_end_offset, future.log.topic_id) == (3, 3, TOPIC_ID)
    (name,) = subdirectories(tmp_path / "b")
    assert name.startswith("t-0.")
    assert name.endswith("-future")
    assert (manager.dir_for_partition(TP).path, manager.logs[TP].path) == (
        str(tmp_path / "a"),
        str(tmp_path / "a" / "t-0"),
    )


def test_swap_makes_future_log_current(manager, tmp_path, clock):
    before = manager.logs[TP]
    content = read_all(before)
    future = begin_move(manager, TP, str(tmp_path / "b"))
    catch_up(manager, future)
    read_result = before.read(0, max_bytes=1000, max_offset=5, min_one_batch=True)
    swap(manager, TP)
    log = manager.logs[TP]
    assert log is future.log
    assert future.is_detached
    assert manager.future_logs == {}
    assert (manager.dir_for_partition(TP).path, log.path) == (str(tmp_path / "b"), str(tmp_path / "b" / "t-0"))
    assert read_all(log) == content
    append(log)
    with pytest.raises(LogClosed):
        append(before)
    assert len(read_result.region.read()) == read_result.size
    read_result.region.release()
    (name,) = subdirectories(tmp_path / "a")
    assert name.endswith("-delete")
    purge_deleted_logs(manager, clock.now_ms() + CONFIG.file_delete_delay_ms - 1)
    assert subdirectories(tmp_path / "a") == [name]
    purge_deleted_logs(manager, clock.now_ms() + CONFIG.file_delete_delay_ms)
    assert subdirectories(tmp_path / "a") == []


def test_retired_log_still_serves_reads(manager, tmp_path):
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "b")))
    content = read_all(manager.logs[TP])
    retired = manager.retire_current_log(TP)
    assert manager.logs[TP] is retired.log
    assert read_all(manager.logs[TP]) == content
    assert os.path.basename(retired.log.path).endswith("-delete")


def test_retired_log_is_restored_if_promotion_fails(manager, tmp_path, fs):
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "b")))
    retired = manager.retire_current_log(TP)
    fs.fails = lambda call, path: path.startswith(str(tmp_path / "b"))
    with pytest.raises(StorageFailure):
        manager.promote_future_log(TP, retired)
    assert manager.future_logs == {}
    assert [log_dir.is_online for log_dir in manager.dirs] == [True, False]
    manager.restore_retired_log(TP, retired)
    assert subdirectories(tmp_path / "a") == ["t-0"]
    append(manager.logs[TP])
    assert len(manager.deleted_logs) == 0


def test_source_rename_failure_keeps_future_log(manager, tmp_path, fs):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    catch_up(manager, future)
    fs.fails = lambda call, path: path.startswith(str(tmp_path / "a"))
    with pytest.raises(StorageFailure):
        manager.retire_current_log(TP)
    assert TP not in manager.logs
    assert manager.future_logs == {TP: future}
    assert not future.is_detached


def test_dropped_future_log_is_deleted_after_delay(manager, tmp_path, clock):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    catch_up(manager, future)
    manager.drop_future_log(TP, delay_ms=60_000)
    assert future.is_detached
    assert manager.future_logs == {}
    (name,) = subdirectories(tmp_path / "b")
    assert name.endswith("-delete")
    purge_deleted_logs(manager, clock.now_ms() + 60_000)
    assert subdirectories(tmp_path / "b") == []
    append(manager.logs[TP])
    manager.drop_future_log(TP)


def test_drop_is_deferred_while_step_runs(manager, tmp_path):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    future.begin_step()
    manager.drop_future_log(TP)
    assert (future.is_detached, future.log.is_closed, manager.future_logs) == (True, False, {})
    assert subdirectories(tmp_path / "b")[0].endswith("-future")
    future.end_step()
    assert future.log.is_closed
    assert subdirectories(tmp_path / "b")[0].endswith("-delete")


def test_destination_failure_closes_future_log_and_keeps_files(manager, tmp_path):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    future.begin_step()
    assert manager.handle_log_dir_failure(manager.dirs[1], StorageFailure("EIO", str(tmp_path / "b"))) == []
    assert (future.is_detached, future.log.is_closed, manager.future_logs) == (True, False, {})
    future.end_step()
    assert future.log.is_closed
    assert subdirectories(tmp_path / "b")[0].endswith("-future")
    append(manager.logs[TP])


def test_source_failure_keeps_future_log(manager, tmp_path):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    assert manager.handle_log_dir_failure(manager.dirs[0], StorageFailure("EIO", str(tmp_path / "a"))) == [TP]
    assert manager.future_logs == {TP: future}
    assert not future.is_detached


def test_deferred_drop_does_not_modify_failed_directory(manager, tmp_path):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    future.begin_step()
    manager.drop_future_log(TP)
    manager.handle_log_dir_failure(manager.dirs[1], StorageFailure("EIO", str(tmp_path / "b")))
    future.end_step()
    assert future.log.is_closed
    assert subdirectories(tmp_path / "b")[0].endswith("-future")


def test_partition_deletion_deletes_future_log(manager, tmp_path):
    future = begin_move(manager, TP, str(tmp_path / "b"))
    manager.delete(TP)
    assert (manager.logs, manager.future_logs, future.log.is_closed) == ({}, {}, True)
    assert [name.endswith("-delete") for dir_name in "ab" for name in subdirectories(tmp_path / dir_name)] == [
        True,
        True,
    ]
    assert len(manager.deleted_logs) == 2


def test_future_log_is_deleted_even_if_source_deletion_fails(manager, tmp_path, fs):
    begin_move(manager, TP, str(tmp_path / "b"))
    fs.fails = lambda call, path: path.startswith(str(tmp_path / "a"))
    with pytest.raises(StorageFailure):
        manager.delete(TP)
    assert (manager.logs, manager.future_logs) == ({}, {})
    assert subdirectories(tmp_path / "a") == ["t-0"]
    assert subdirectories(tmp_path / "b")[0].endswith("-delete")


def test_removed_destination_directory_is_not_recreated(manager, tmp_path):
    (tmp_path / "b").rename(tmp_path / "c")
    with pytest.raises(StorageFailure, match="was removed"):
        begin_move(manager, TP, str(tmp_path / "b"))
    assert not (tmp_path / "b").exists()


def test_deleted_future_log_segments_are_unlinked_before_and_after_swap(manager, tmp_path, clock):
    config = LogConfig(segment_bytes=len(batch()), retention_bytes=2 * len(batch()))
    future = begin_move(manager, TP, str(tmp_path / "b"))
    manager.logs[TP].config = config
    copy_all(manager.logs[TP], future, max_bytes=1)

    def apply_retention() -> None:
        deletion = future.log.delete_old_segments(clock.now_ms())
        deletion.rename()
        future.log.complete_deletion(deletion)

    apply_retention()
    assert len(manager.file_deletion_queue) == 0, "a future log has its own deletion queue"
    future.unlink_deleted_segments()
    assert not [name for name in os.listdir(future.log.path) if name.endswith(".deleted")]
    for _ in range(3):
        append(manager.logs[TP])
    copy_all(manager.logs[TP], future, max_bytes=1)
    apply_retention()
    swap(manager, TP)
    log = manager.logs[TP]
    assert [name for name in os.listdir(log.path) if name.endswith(".deleted")]
    calls = manager.take_due_deletions(clock.now_ms())
    assert [log_dir for log_dir, _ in calls] == [manager.dirs[1]]
    for _, unlink in calls:
        unlink()
    assert not [name for name in os.listdir(log.path) if name.endswith(".deleted")]


def test_future_log_uses_shared_stats_only_after_promotion(manager, tmp_path):
    appended, open_count = manager.stats.appended_batches, len(manager.open_files)
    future = begin_move(manager, TP, str(tmp_path / "b"))
    catch_up(manager, future)
    assert (manager.stats.appended_batches, len(manager.open_files)) == (appended, open_count)
    swap(manager, TP)
    append(manager.logs[TP])
    assert manager.stats.appended_batches == appended + 1
    assert len(manager.open_files) == 1, "the retired log's files are closed, the new one's are counted"


def test_cleaner_checkpoint_moves_with_log(manager, tmp_path):
    manager.set_cleaner_checkpoint(TP, 4)
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "b")))
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    assert not (tmp_path / "b/cleaner-offset-checkpoint").read_bytes().startswith(b"0\n1\n")
    swap(manager, TP)
    assert manager.cleaner_checkpoint(TP) == 4
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    assert (tmp_path / "a/cleaner-offset-checkpoint").read_bytes() == b"0\n0\n"
    assert (tmp_path / "b/cleaner-offset-checkpoint").read_bytes() == b"0\n1\nt 0 4\n"


def test_future_log_of_a_partition_that_was_deleted_during_its_creation_is_deleted(manager, tmp_path):
    creation = manager.plan_future_log(TP, manager.dirs[1], CONFIG)
    log = creation.run()
    manager.delete(TP)
    manager.create(TP, TOPIC_ID[::-1], CONFIG)
    with pytest.raises(LogClosed):
        manager.finish_future_log(creation, log)
    purge_deleted_logs(manager, 1 << 60)
    assert (dict(manager.future_logs), subdirectories(tmp_path / "b")) == ({}, [])
