"""Tests for opening a log directory, detecting its replacement and reporting its failure."""

import errno
import logging
import os
import shutil

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.errors import DuplicateLog, NoUsableDir
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import append, purge_deleted_logs
from tests.support.sim.rng import SeededRng

TOPIC_ID = bytes(range(16))
TP = TopicPartition("t", 0)


@pytest.fixture
def faulty():
    return FaultyFS()


@pytest.fixture
def start_manager(faulty, clock, rng):
    started = []

    def start(*paths) -> LogManager:
        manager = LogManager(faulty, clock, rng, [str(path) for path in paths])
        started.append(manager)
        manager.open_dirs(1)
        manager.load_all(lambda tp: LogConfig())
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


def open_log_dir(fs, path) -> LogDir:
    log_dir = LogDir(fs, str(path))
    log_dir.open()
    log_dir.init_meta_properties("cluster", 1, SeededRng(1))
    log_dir.persist_meta_properties()
    return log_dir


def test_write_probe_leaves_no_file(faulty, tmp_path):
    open_log_dir(faulty, tmp_path / "a").release()
    assert sorted(path.name for path in (tmp_path / "a").iterdir()) == [".lock", "meta.properties"]


@pytest.mark.parametrize(
    ("operation", "suffix", "code"),
    [
        ("make_dirs", "", errno.EACCES),
        ("list_dir", "", errno.EIO),
        ("lock", ".lock", errno.EROFS),
        ("open_dir", "", errno.EIO),
        ("file_size", "meta.properties", errno.EIO),
        ("write_file", ".write-probe", errno.ENOSPC),
        ("write_file", ".write-probe", errno.EROFS),
        ("unlink", ".write-probe", errno.EIO),
        ("write_file", "meta.properties.tmp", errno.EIO),
        ("rename", "meta.properties.tmp", errno.EIO),
    ],
)
def test_open_failure_takes_only_that_directory_offline(faulty, start_manager, tmp_path, operation, suffix, code):
    faulty.inject_fault(operation, tmp_path / "b", suffix, code=code)
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    assert [log_dir.is_online for log_dir in manager.dirs] == [True, False]
    reason = str(manager.dirs[1].failure)
    assert str(tmp_path / "b") in reason
    assert os.strerror(code) in reason
    for number in range(2):
        log = manager.create(TopicPartition("t", number), TOPIC_ID, LogConfig())
        assert log.path.startswith(str(tmp_path / "a"))
    changes = len(faulty.changes)
    manager.close()
    assert not [path for _, path in faulty.changes[changes:] if path.startswith(str(tmp_path / "b"))]


@pytest.mark.parametrize(
    ("operation", "suffix"),
    [
        ("unlink", ".kafka_cleanshutdown"),
        ("list_dir", "/b"),
        ("list_dir", "/t-1"),
        ("read_file", "partition.metadata"),
        ("open", ".log"),
    ],
)
def test_load_failure_takes_only_that_directory_offline(faulty, start_manager, tmp_path, operation, suffix):
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    for number in range(2):
        append(manager.create(TopicPartition("t", number), TOPIC_ID, LogConfig()), 3)
    manager.close()
    skip_open = 1 if suffix == "/b" else 0  # LogDir.open also lists the directory
    faulty.inject_fault(operation, tmp_path / "b", suffix, skip_count=skip_open)
    reopened = start_manager(tmp_path / "a", tmp_path / "b")
    assert [log_dir.is_online for log_dir in reopened.dirs] == [True, False]
    assert list(reopened.logs) == [TP]
    assert reopened.logs[TP].log_end_offset == 3


def test_no_usable_directory_error_names_all_directories(faulty, start_manager, tmp_path):
    faulty.inject_fault("write_file", tmp_path, ".write-probe", code=errno.EROFS)
    with pytest.raises(NoUsableDir) as raised:
        start_manager(tmp_path / "a", tmp_path / "b")
    assert str(tmp_path / "a") in str(raised.value)
    assert str(tmp_path / "b") in str(raised.value)


def test_ensure_present_detects_replaced_directory(faulty, tmp_path):
    path = tmp_path / "a"
    log_dir = open_log_dir(faulty, path)
    log_dir.ensure_present()
    shutil.rmtree(path)
    path.mkdir()
    (path / "meta.properties").write_text("")
    with pytest.raises(StorageFailure, match="removed or replaced"):
        log_dir.ensure_present()
    log_dir.release()
    log_dir.ensure_present()  # a no-op after release


def test_checkpoint_is_not_written_to_replaced_directory(start_manager, tmp_path):
    path = tmp_path / "a"
    log_dir = start_manager(path).dirs[0]
    path.rename(tmp_path / "unmounted")
    path.mkdir()
    with pytest.raises(StorageFailure, match="removed or replaced"):
        log_dir.write_checkpoint("recovery-point-offset-checkpoint", {TP: 1})
    assert list(path.iterdir()) == []


def test_only_first_failure_is_recorded_and_logged(start_manager, tmp_path, caplog):
    caplog.set_level(logging.ERROR)
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    for number in range(4):
        manager.create(TopicPartition("t", number), TOPIC_ID, LogConfig())
    log_dir = manager.dirs[0]
    manager.handle_log_dir_failure(
        log_dir, StorageFailure("cannot append: [Errno 5] I/O error", f"{log_dir.path}/t-0/0.log")
    )
    manager.handle_log_dir_failure(log_dir, StorageFailure("cannot flush: [Errno 5] I/O error", log_dir.path))
    assert [record.getMessage() for record in caplog.records] == [
        f"log directory offline dir={log_dir.path} partitions=2 "
        f"reason=cannot append: [Errno 5] I/O error ({log_dir.path}/t-0/0.log)"
    ]
    assert "append" in str(log_dir.failure)


@pytest.mark.parametrize("failing", ["a", "b"])
@pytest.mark.parametrize("is_removed", [True, False])
def test_remnant_of_failed_creation_is_removed_at_next_startup(faulty, start_manager, tmp_path, failing, is_removed):
    """The failed disk may also prevent removal of the partially created log."""
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    manager.create(TopicPartition("u", 0), TOPIC_ID, LogConfig())
    if failing == "b":  # give "b" the fewest logs
        manager.create(TopicPartition("u", 1), TOPIC_ID, LogConfig())
        manager.create(TopicPartition("u", 2), TOPIC_ID, LogConfig())
    target = tmp_path / failing
    faulty.inject_fault("write_file", target, "partition.metadata.tmp")
    if not is_removed:
        faulty.inject_fault("unlink", target, ".log", skip_count=1)  # log creation also starts with an unlink
    log = None
    for number in range(2):
        log = manager.create(TopicPartition("t", number), TOPIC_ID, LogConfig())
    append(log, 3)
    manager.close(clean=False)
    assert (len(list(target.glob("t-*"))) == 0) is is_removed
    faulty.faults.clear()
    reopened = start_manager(tmp_path / "a", tmp_path / "b")
    assert reopened.logs[log.tp].log_end_offset == 3
    assert reopened.logs[log.tp].path == log.path
    purge_deleted_logs(reopened, 1 << 62)
    assert not list(target.glob("t-*"))


def test_duplicate_nonempty_logs_are_rejected(start_manager, tmp_path):
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    log = manager.create(TP, TOPIC_ID, LogConfig())
    append(log, 3)
    manager.close()
    shutil.copytree(tmp_path / "a" / "t-0", tmp_path / "b" / "t-0")
    with pytest.raises(DuplicateLog):
        start_manager(tmp_path / "a", tmp_path / "b")


def test_dir_for_path_returns_innermost_directory(start_manager, tmp_path):
    manager = start_manager(tmp_path, tmp_path / "inner")
    outer, inner = manager.dirs
    assert manager.dir_for_path(str(tmp_path / "inner" / "t-0" / "0.log")) is inner
    assert manager.dir_for_path(str(tmp_path / "inner")) is inner
    assert manager.dir_for_path(str(tmp_path / "inner-2")) is outer
    assert manager.dir_for_path(str(tmp_path) + "-2") is None
    assert manager.dir_for_path(None) is None


@pytest.mark.timeout(20)
def test_fifo_as_meta_properties_takes_directory_offline(start_manager, tmp_path):
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    os.mkfifo(tmp_path / "b" / "meta.properties")
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    assert [log_dir.is_online for log_dir in manager.dirs] == [True, False]
    assert "Not a regular file" in str(manager.dirs[1].failure)


@pytest.mark.timeout(20)
def test_fifo_as_checkpoint_file_is_ignored(faulty, tmp_path, caplog):
    log_dir = open_log_dir(faulty, tmp_path / "a")
    os.mkfifo(tmp_path / "a" / "replication-offset-checkpoint")
    assert log_dir.read_checkpoint("replication-offset-checkpoint") == {}
    assert "Not a regular file" in caplog.text
