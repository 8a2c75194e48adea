"""Tests for recovering future logs at startup and keeping, promoting or marking them as stray."""

import errno
import os
import shutil
from itertools import permutations
from unittest.mock import Mock, patch

import pytest

from odradek.config.views import LogConfig
from odradek.storage.checkpoints.metadata_files import read_partition_metadata
from odradek.storage.dirs.errors import DuplicateLog
from odradek.storage.dirs.loader import LogFactory
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import CorruptRecord, DiskFull, NoSpaceForRecovery, StorageFailure
from odradek.storage.log.copier import LogCopier
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
)
from odradek.storage.types import TopicPartition
from tests.support.sim.logs import append, batch, purge_deleted_logs, read_base_offsets
from tests.support.sim.moves import begin_move, catch_up, copy_all, swap

TP = TopicPartition("t", 0)
TOPIC_ID = bytes(range(16))
OTHER_ID = bytes(reversed(TOPIC_ID))
CONFIG = LogConfig(segment_bytes=3 * len(batch()))
CHECKPOINTS = ("recovery-point-offset", "log-start-offset", "replication-offset", "cleaner-offset")


@pytest.fixture
def start(fs, clock, rng, tmp_path):
    """Return a function that kills the previous manager and starts a new one over directories a, b and c."""
    started = []

    def start(*, names: str = "abc", config: LogConfig = CONFIG) -> LogManager:
        for manager in started:
            manager.close(clean=False)
        manager = LogManager(fs, clock, rng, [str(tmp_path / name) for name in names])
        started.append(manager)
        manager.open_dirs(1)
        manager.load_all(lambda tp: config)
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


@pytest.fixture
def manager_with_move(start, tmp_path):
    """A manager with a nine-batch log in directory a and a five-batch future log in b."""
    manager = start()
    log = manager.create(TP, TOPIC_ID, CONFIG)
    for _ in range(5):
        append(log)
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "b")))
    for _ in range(4):
        append(log)
    return manager


def reconcile(manager: LogManager, *, assigned_dir: int | None = None, topic_id: bytes | None = TOPIC_ID) -> None:
    """Reconcile all logs against metadata that assigns the partition to `assigned_dir`."""
    directory_id = manager.dirs[assigned_dir].directory_id if assigned_dir is not None else bytes(16)

    def is_assigned(tp: TopicPartition, found: bytes | None) -> bool:
        return found == topic_id

    manager.resolve_topic_id_conflicts(is_assigned)
    for tp, log in list(manager.logs.items()):
        if not is_assigned(tp, log.topic_id):
            manager.mark_stray(tp)
    manager.reconcile_future_logs(is_assigned, lambda tp: directory_id)
    for log in manager.logs.values():
        log.advance_high_watermark(log.log_end_offset)  # as a leader without followers would


def partition_dirs(path) -> list[str]:
    """List partition directories by name for current logs and by suffix for all others."""
    found = [name for name in os.listdir(path) if os.path.isdir(path / name)]
    return sorted(name[name.index("-", 4) :] if "." in name else name for name in found)


@pytest.mark.parametrize("is_clean", [True, False])
def test_move_can_resume_after_restart(manager_with_move, start, tmp_path, is_clean):
    if is_clean:
        manager_with_move.close()
    manager = start()
    reconcile(manager, assigned_dir=0)
    future = manager.future_logs[TP]
    assert (future.log.log_end_offset, future.log.topic_id, future.log_dir.path) == (5, TOPIC_ID, str(tmp_path / "b"))
    assert manager.dir_for_partition(TP).path == str(tmp_path / "a")
    catch_up(manager, future)
    swap(manager, TP)
    assert read_base_offsets(manager.logs[TP]) == list(range(9))
    assert (partition_dirs(tmp_path / "a"), partition_dirs(tmp_path / "b")) == (["-delete"], ["t-0"])
    manager = start()
    reconcile(manager, assigned_dir=1)
    assert read_base_offsets(manager.logs[TP]) == list(range(9))
    assert manager.future_logs == {}


def test_torn_future_log_is_recovered_from_recovery_point(manager_with_move, start, tmp_path):
    manager_with_move.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    (name,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    segment = sorted(entry for entry in os.listdir(tmp_path / "b" / name) if entry.endswith(".log"))[-1]
    with open(tmp_path / "b" / name / segment, "ab") as file:
        file.write(b"torn")
    manager = start()
    assert manager.future_logs[TP].log.log_end_offset == 5
    loader = next(entry for entry in manager.loaders if entry.log_dir.path == str(tmp_path / "b"))
    assert (loader.log_count, loader.had_clean_shutdown, loader.truncated_bytes) == (1, False, len(b"torn"))
    assert loader.scanned_bytes < 5 * len(batch())


@pytest.mark.parametrize("is_clean", [True, False])
def test_lone_future_log_in_assigned_directory_is_promoted(manager_with_move, start, tmp_path, is_clean):
    """This is the state after a crash between renaming the current log and renaming the future log."""
    catch_up(manager_with_move, manager_with_move.future_logs[TP])
    manager_with_move.retire_current_log(TP)
    if is_clean:
        manager_with_move.close()
    manager = start()
    assert TP not in manager.logs
    reconcile(manager, assigned_dir=1)
    assert manager.future_logs == {}
    assert (manager.dir_for_partition(TP).path, manager.logs[TP].path) == (
        str(tmp_path / "b"),
        str(tmp_path / "b" / "t-0"),
    )
    assert read_base_offsets(manager.logs[TP]) == list(range(9))
    append(manager.logs[TP])
    manager.close()
    assert start().logs[TP].log_end_offset == 10


@pytest.mark.parametrize("is_truncated", [False, True])
def test_records_synced_by_loading_stay_durable_after_promotion(manager_with_move, start, is_truncated):
    """Otherwise the high watermark would move back until the next flush."""
    future_log = manager_with_move.future_logs[TP].log
    append(future_log)
    manager_with_move.retire_current_log(TP)
    manager = start(config=LogConfig(journal_enable=True))
    log = manager.future_logs[TP].log
    assert log.recovery_point < log.log_end_offset
    if is_truncated:
        log.truncate_to(log.log_end_offset - 1)
        append(log)
    reconcile(manager, assigned_dir=1)
    assert manager.logs[TP].durability.synced_offset == (log.recovery_point if is_truncated else log.log_end_offset)


def test_promotion_is_synced_by_next_purge(manager_with_move, start, clock):
    catch_up(manager_with_move, manager_with_move.future_logs[TP])
    manager_with_move.retire_current_log(TP)
    manager = start()
    reconcile(manager, assigned_dir=1)
    assert manager.deleted_logs.next_purge_ms() == 0


@pytest.mark.parametrize("assigned_dir", [0, 2, None])
def test_lone_future_log_in_other_directory_is_kept_but_not_served(
    manager_with_move, start, tmp_path, caplog, assigned_dir
):
    shutil.rmtree(tmp_path / "a" / "t-0")
    manager = start()
    reconcile(manager, assigned_dir=assigned_dir)
    assert manager.logs == {}
    assert partition_dirs(tmp_path / "b") == ["-future"]
    assert manager.future_logs[TP].log.path in caplog.text
    with pytest.raises(StorageFailure, match="incomplete future log"):
        manager.ensure_safe_to_recreate(TP, manager.dirs[0].directory_id)


def test_future_log_is_not_promoted_while_current_log_exists(manager_with_move, start, tmp_path):
    manager = start()
    reconcile(manager, assigned_dir=1)
    assert manager.dir_for_partition(TP).path == str(tmp_path / "a")
    assert manager.future_logs[TP].log_dir.path == str(tmp_path / "b")


@pytest.mark.parametrize("cause", ["offline directory", "full disk"])
def test_future_log_is_not_promoted_while_current_log_is_not_loaded(manager_with_move, start, tmp_path, cause):
    load = LogFactory.load

    def load_without_space(factory, log_to_load, *arguments):
        if cause == "full disk" and not log_to_load.is_future:
            raise NoSpaceForRecovery("no space", 1)
        return load(factory, log_to_load, *arguments)

    with patch.object(LogFactory, "load", load_without_space):
        manager = start()
    if cause == "offline directory":
        manager.handle_log_dir_failure(manager.dirs[0], StorageFailure("failed"))
    assert TP not in manager.logs
    reconcile(manager, assigned_dir=1)
    assert partition_dirs(tmp_path / "b") == ["-future"]
    assert start().logs[TP].log_end_offset == 9


def begin_move_and_lose_topic_id(manager: LogManager, destination) -> None:
    os.unlink(os.path.join(begin_move(manager, TP, str(destination)).log.path, "partition.metadata"))


def test_empty_future_log_with_lost_topic_id_inherits_it(start, tmp_path):
    """The future log may be that of a deleted topic, so its log start offset does not count."""
    manager = start()
    log = manager.create(TP, OTHER_ID, CONFIG)
    append(log, 2)
    log.advance_high_watermark(2)
    log.increment_log_start_offset(2)
    begin_move_and_lose_topic_id(manager, tmp_path / "b")
    manager.close()
    manager = start(names="a")
    manager.delete(TP)
    log = manager.create(TP, TOPIC_ID, CONFIG)
    for _ in range(3):
        append(log)
    manager.close()
    manager = start()
    reconcile_allowing_missing_topic_id(manager)
    catch_up(manager, manager.future_logs[TP])
    swap(manager, TP)
    assert (start().logs[TP].topic_id, manager.logs[TP].log_start_offset) == (TOPIC_ID, 0)
    assert start().logs[TP].size_bytes == 3 * len(batch())


def test_future_log_with_records_but_no_topic_id_is_marked_stray(manager_with_move, start, tmp_path):
    (name,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    (tmp_path / "b" / name / "partition.metadata").write_bytes(b"torn")
    manager = start()
    reconcile_allowing_missing_topic_id(manager)
    assert (manager.future_logs, partition_dirs(tmp_path / "b")) == ({}, ["-stray"])


@pytest.mark.parametrize("base_offset", [0, 3])
def test_future_log_is_not_truncated_if_the_source_is_damaged(manager_with_move, start, tmp_path, base_offset):
    manager_with_move.close()
    with open(tmp_path / "a" / "t-0" / f"{base_offset:020}.log", "r+b") as file:
        file.seek(len(batch()) - 10)
        file.write(b"damaged")
    manager = start()
    reconcile(manager, assigned_dir=0)
    manager.future_logs[TP].log.mark_for_recopy_from(0)
    with pytest.raises(CorruptRecord):
        copy_all(manager.logs[TP], manager.future_logs[TP])
    assert manager.future_logs[TP].log.size_bytes == 5 * len(batch())


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", "acb"])
@pytest.mark.parametrize("source", ["current", "retired", "empty duplicate"])
def test_move_that_began_while_an_earlier_future_log_was_unmounted(manager_with_move, start, tmp_path, source, names):
    manager_with_move.close()
    manager = start(names="ac")
    reconcile(manager, assigned_dir=0)
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "c")))
    if source != "current":
        manager.retire_current_log(TP)
    manager.close()
    if source == "empty duplicate":
        start(names="a").create(TP, TOPIC_ID, CONFIG)
    manager = start(names=names)
    assigned_dir = "a" if source == "current" else "c"
    manager.unload_unused_duplicates(lambda tp: manager.dirs[names.index(assigned_dir)].directory_id)
    reconcile(manager, assigned_dir=names.index(assigned_dir))
    assert read_base_offsets(manager.logs[TP]) == list(range(9))
    assert manager.dir_for_partition(TP).path == str(tmp_path / assigned_dir)
    assert (manager.future_logs, partition_dirs(tmp_path / "b")) == ({}, ["-stray"])


def test_future_log_of_a_deleted_topic_does_not_displace_an_empty_log(manager_with_move, start, tmp_path):
    manager_with_move.close()
    manager = start(names="a")
    manager.delete(TP)
    manager.create(TP, OTHER_ID, CONFIG)
    manager = start()
    manager.unload_unused_duplicates(lambda tp: manager.dirs[1].directory_id)
    assert manager.logs[TP].topic_id == OTHER_ID


@pytest.mark.parametrize("assigned_dir", [0, 1])
def test_lone_empty_future_log_without_topic_id_is_marked_stray(start, tmp_path, assigned_dir):
    """A power failure has undone the deletion of a future log, and has lost its ID and the log of a recreated topic."""
    manager = start()
    append(manager.create(TP, OTHER_ID, CONFIG))
    begin_move_and_lose_topic_id(manager, tmp_path / "b")
    manager.retire_current_log(TP)
    manager = start()
    directory_id = manager.dirs[assigned_dir].directory_id
    manager.reconcile_future_logs(lambda tp, topic_id: topic_id in (None, TOPIC_ID), lambda tp: directory_id)
    assert partition_dirs(tmp_path / "b") == ["-stray"]
    manager.ensure_safe_to_recreate(TP, directory_id, TOPIC_ID)


def test_future_log_has_a_durable_topic_id_before_it_has_records(start, tmp_path):
    manager = start()
    append(manager.create(TP, TOPIC_ID, CONFIG))
    future = begin_move(manager, TP, str(tmp_path / "b"))
    copy_all(manager.logs[TP], future)
    assert (future.log.log_end_offset, future.log.recovery_point) == (1, 0)
    assert not future.log._state.is_topic_id_unsynced


def test_move_is_abandoned_if_its_topic_id_finds_no_space(start, tmp_path, monkeypatch):
    manager = start()
    append(manager.create(TP, TOPIC_ID, CONFIG), 2)
    begin_move_and_lose_topic_id(manager, tmp_path / "b")
    (name,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    manager = start()
    monkeypatch.setattr(PosixFileSystem, "write_file", Mock(side_effect=DiskFull(errno.ENOSPC, "full")))
    reconcile_allowing_missing_topic_id(manager)
    assert all(log_dir.is_online for log_dir in manager.dirs)
    assert (manager.future_logs, manager.logs[TP].log_end_offset) == ({}, 2)
    assert not (tmp_path / "b" / name).exists()


def test_new_log_at_the_path_of_an_unused_duplicate_is_not_purged(start, tmp_path):
    """A power failure has undone the deletion of a topic, and has lost the id of its successor in directory a."""
    manager = start()
    manager.set_preferred_dir(TP, str(tmp_path / "b"))
    append(manager.create(TP, OTHER_ID, CONFIG))
    (tmp_path / "a" / "t-0").mkdir()
    (tmp_path / "a" / "t-0" / f"{0:020}.log").touch()
    manager = start()
    reconcile(manager)
    append(manager.create(TP, TOPIC_ID, CONFIG, directory_id=manager.dirs[0].directory_id))
    purge_deleted_logs(manager, 1 << 60)
    assert start().logs[TP].log_end_offset == 1


@pytest.mark.parametrize(("remove", "remains"), [(LogManager.delete, []), (LogManager.mark_stray, ["-stray"])])
def test_name_is_not_reused_until_a_rename_on_a_full_disk_succeeds(start, tmp_path, remove, remains):
    manager = start()
    append(manager.create(TP, OTHER_ID, CONFIG))
    with patch.object(PosixFileSystem, "rename", side_effect=DiskFull(errno.ENOSPC, "full")):
        remove(manager, TP)
    manager.create(TP, TOPIC_ID, CONFIG)
    with pytest.raises(StorageFailure) as caught:
        begin_move(manager, TP, str(tmp_path / "a"))
    assert caught.value.is_transient
    purge_deleted_logs(manager, 1 << 60)
    assert partition_dirs(tmp_path / "a") == remains
    catch_up(manager, begin_move(manager, TP, str(tmp_path / "a")))
    swap(manager, TP)


def create_duplicates(start, tmp_path, logs: dict[str, tuple[bytes, int]]) -> None:
    """Create a log of TP with the given topic ID and number of batches in each named directory."""
    for name, (topic_id, batch_count) in logs.items():
        manager = start(names=name)
        log = manager.create(TP, topic_id, CONFIG)
        for _ in range(batch_count):
            append(log)
        manager.close()
        (tmp_path / name / "meta.properties").unlink()  # each directory has received its own cluster ID


@pytest.mark.slow
@pytest.mark.parametrize("names", ["".join(names) for names in permutations("abc")])
def test_unused_duplicate_never_replaces_records(start, tmp_path, names):
    create_duplicates(start, tmp_path, {"a": (OTHER_ID, 1), "b": (TOPIC_ID, 2), "c": (TOPIC_ID, 0)})
    manager = start(names=names)
    reconcile(manager)
    assert manager.logs[TP].log_end_offset == 2
    assert [partition_dirs(tmp_path / name) for name in "abc"] == [["-stray"], ["t-0"], ["-delete"]]


@pytest.mark.parametrize("names", ["ab", "ba"])
@pytest.mark.parametrize(("other_log", "is_served"), [((OTHER_ID, 1), True), ((TOPIC_ID, 0), False)])
def test_unreadable_duplicate_fails_only_its_directory(start, tmp_path, names, other_log, is_served):
    create_duplicates(start, tmp_path, {"a": (TOPIC_ID, 2), "b": other_log})

    def read_unless_failed(fs, path):
        if path == str(tmp_path / "a" / "t-0"):
            raise OSError(errno.EIO, "failed")
        return read_partition_metadata(fs, path)

    with patch("odradek.storage.dirs.reconciliation.read_partition_metadata", read_unless_failed):
        manager = start(names=names)
    assert [log_dir.path for log_dir in manager.online_dirs()] == [str(tmp_path / "b")]
    assert (TP in manager.logs) == is_served


def reconcile_allowing_missing_topic_id(manager: LogManager) -> None:
    manager.reconcile_future_logs(lambda tp, topic_id: topic_id in (None, TOPIC_ID), lambda tp: None)


def test_unsynced_file_paths_are_updated_on_promotion(manager_with_move, start, tmp_path):
    catch_up(manager_with_move, manager_with_move.future_logs[TP])
    manager_with_move.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    manager_with_move.retire_current_log(TP)
    (name,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    (tmp_path / "b" / name / "00000000000000000000.txnindex").write_bytes(b"torn")  # rebuilt by recovery
    manager = start()
    reconcile(manager, assigned_dir=1)
    unsynced = manager.logs[TP]._state.unsynced_files
    assert unsynced
    assert {os.path.dirname(path) for path in unsynced} == {manager.logs[TP].path}


@pytest.mark.parametrize("topic_id", [None, OTHER_ID])
def test_future_log_of_deleted_topic_is_marked_stray(manager_with_move, start, tmp_path, topic_id):
    manager = start()
    reconcile(manager, assigned_dir=1, topic_id=topic_id)
    assert (manager.logs, manager.future_logs) == ({}, {})
    assert (partition_dirs(tmp_path / "a"), partition_dirs(tmp_path / "b")) == (["-stray"], ["-stray"])
    manager.create(TP, OTHER_ID, CONFIG)
    assert start().future_logs == {}


def test_future_log_in_same_directory_as_current_log_is_marked_stray(manager_with_move, start, tmp_path):
    (name,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    (tmp_path / "b" / name).rename(tmp_path / "a" / name)
    manager = start()
    manager.write_checkpoints(HIGH_WATERMARK_CHECKPOINT)
    assert (tmp_path / "a/replication-offset-checkpoint").read_bytes() == b"0\n1\nt 0 0\n"
    reconcile(manager, assigned_dir=0)
    assert (list(manager.logs), manager.future_logs) == ([TP], {})
    assert partition_dirs(tmp_path / "a") == ["-stray", "t-0"]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["", f".{'0b' * 16}-future"])
def test_duplicate_log_error_names_both_paths(manager_with_move, start, tmp_path, suffix):
    manager_with_move.close(clean=False)
    (future,) = [entry for entry in os.listdir(tmp_path / "b") if entry.endswith("-future")]
    first = tmp_path / "b" / future if suffix else tmp_path / "a" / "t-0"
    second = tmp_path / ("b" if suffix else "c") / f"t-0{suffix}"
    shutil.copytree(first, second)
    before = {path: path.read_bytes() for path in sorted(tmp_path.rglob("*")) if path.is_file() and "t-0" in str(path)}
    with pytest.raises(DuplicateLog) as caught:
        start()
    assert str(first) in str(caught.value)
    assert str(second) in str(caught.value)
    after = {path: path.read_bytes() for path in sorted(tmp_path.rglob("*")) if path.is_file() and "t-0" in str(path)}
    assert after == before
    shutil.rmtree(second)
    assert list(start().logs) == [TP]


@pytest.mark.slow
@pytest.mark.parametrize("is_first_current", [True, False])
def test_future_log_with_current_topic_id_wins_conflict(manager_with_move, start, tmp_path, is_first_current):
    """The topic was recreated while the directory with its future log was offline."""
    manager = start(names="abc")
    manager.delete(TP)
    assert manager.future_logs == {}
    purge_deleted_logs(manager, 1 << 60)
    for dir_name, topic_id in (("b", TOPIC_ID), ("c", OTHER_ID)):
        manager.set_preferred_dir(TP, str(tmp_path / "a"))
        append(manager.create(TP, topic_id, CONFIG), 1 if dir_name == "b" else 2)
        catch_up(manager, begin_move(manager, TP, str(tmp_path / dir_name)))
        (name,) = [entry for entry in os.listdir(tmp_path / dir_name) if entry.endswith("-future")]
        shutil.copytree(tmp_path / dir_name / name, tmp_path / f"kept-{dir_name}" / name)
        if (topic_id == TOPIC_ID) is is_first_current:
            shutil.copytree(tmp_path / "a" / "t-0", tmp_path / "kept-a" / "t-0")
        manager.delete(TP)
        purge_deleted_logs(manager, 1 << 60)
    manager.close(clean=False)
    for dir_name in "abc":
        shutil.copytree(tmp_path / f"kept-{dir_name}", tmp_path / dir_name, dirs_exist_ok=True)
    manager = start()
    reconcile(manager, assigned_dir=0, topic_id=TOPIC_ID if is_first_current else OTHER_ID)
    current, other = ("b", "c") if is_first_current else ("c", "b")
    assert (partition_dirs(tmp_path / current), partition_dirs(tmp_path / other)) == (["-future"], ["-stray"])
    assert manager.future_logs[TP].log_dir.path == str(tmp_path / current)
    assert manager.future_logs[TP].log.log_end_offset == manager.logs[TP].log_end_offset


def test_checkpoints_include_future_logs_and_drop_moved_logs(manager_with_move, start, tmp_path):
    manager = manager_with_move
    append(manager.logs[TP], 3)
    future = manager.future_logs[TP]
    catch_up(manager, future)
    manager.set_cleaner_checkpoint(TP, 3)
    manager.logs[TP].increment_log_start_offset(10)
    future.log.increment_log_start_offset(10)

    def write() -> dict[str, list[bytes]]:
        manager.logs[TP].flush()
        manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT, LOG_START_CHECKPOINT)
        manager.write_checkpoints(HIGH_WATERMARK_CHECKPOINT, CLEANER_CHECKPOINT)
        return {
            dir_name: [(tmp_path / dir_name / f"{name}-checkpoint").read_bytes() for name in CHECKPOINTS]
            for dir_name in "ab"
        }

    in_both, clean, nothing = [b"0\n1\nt 0 12\n", b"0\n1\nt 0 10\n", b"0\n1\nt 0 12\n"], b"0\n1\nt 0 3\n", b"0\n0\n"
    assert write() == {"a": [*in_both, clean], "b": [*in_both, nothing]}
    swap(manager, TP)
    assert write() == {"a": [nothing] * 4, "b": [*in_both, clean]}
    manager.close(clean=False)
    manager = start()
    log = manager.logs[TP]
    assert (log.log_start_offset, log.high_watermark, log.recovery_point) == (10, 12, 12)
    assert manager.cleaner_checkpoint(TP) == 3


def test_clean_shutdown_flushes_future_logs(manager_with_move, start, tmp_path):
    future = manager_with_move.future_logs[TP]
    current = manager_with_move.logs[TP]
    copy_all(current, future)
    manager_with_move.close()
    assert (tmp_path / "b/recovery-point-offset-checkpoint").read_bytes() == b"0\n1\nt 0 9\n"
    assert (tmp_path / "b/.kafka_cleanshutdown").exists()
    manager = start()
    assert (manager.future_logs[TP].log.recovery_point, manager.future_logs[TP].log.log_end_offset) == (9, 9)


@pytest.mark.parametrize("later_clean_shutdowns", [0, 2])
def test_unflushed_future_log_data_is_recopied_after_unclean_shutdown(
    manager_with_move, start, tmp_path, later_clean_shutdowns
):
    """A power failure may have lost batches in the middle, which later clean shutdowns do not repair."""
    copy_all(manager_with_move.logs[TP], manager_with_move.future_logs[TP])
    manager_with_move.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    manager = start()
    for _ in range(later_clean_shutdowns):
        reconcile(manager, assigned_dir=0)
        manager.close()
        manager = start()
    reconcile(manager, assigned_dir=0)
    future = manager.future_logs[TP]
    assert (future.log.log_end_offset, future.log.recovery_point_to_checkpoint) == (9, 5)
    copy = LogCopier(manager.logs[TP], future.log)
    while (step := copy.plan(1 << 20)).check is not None:
        assert not step.run_chunk()
        copy.on_step_completed(step)
    assert not step.run_chunk()
    assert future.log.log_end_offset == 5
    copy.on_step_completed(step)
    copy.close()
    catch_up(manager, future)
    assert read_base_offsets(future.log) == list(range(9))


def test_future_log_close_failure_skips_clean_shutdown_file(manager_with_move, tmp_path):
    append(manager_with_move.logs[TP])
    future = manager_with_move.future_logs[TP]
    current = manager_with_move.logs[TP]
    copy_all(current, future)
    shutil.rmtree(future.log.path)
    manager_with_move.close()
    assert not (tmp_path / "b/.kafka_cleanshutdown").exists()
    assert (tmp_path / "a/.kafka_cleanshutdown").exists()


def test_recovery_point_beyond_future_log_end_is_corrected_at_startup(manager_with_move, start, tmp_path):
    manager_with_move.close()
    (tmp_path / "b/recovery-point-offset-checkpoint").write_bytes(b"0\n1\nt 0 7\n")
    start()
    assert (tmp_path / "b/recovery-point-offset-checkpoint").read_bytes() == b"0\n1\nt 0 5\n"


def test_move_resumes_after_destination_comes_back_online(manager_with_move, start, tmp_path):
    (tmp_path / "b").rename(tmp_path / "away")
    (tmp_path / "b").touch()
    manager = start()
    reconcile(manager, assigned_dir=0)
    assert (list(manager.logs), manager.future_logs) == ([TP], {})
    append(manager.logs[TP])
    (tmp_path / "b").unlink()
    (tmp_path / "away").rename(tmp_path / "b")
    manager = start()
    reconcile(manager, assigned_dir=0)
    assert manager.future_logs[TP].log.log_end_offset == 5
    catch_up(manager, manager.future_logs[TP])
    assert manager.future_logs[TP].log.log_end_offset == 10
