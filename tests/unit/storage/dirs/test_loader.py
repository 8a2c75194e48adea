"""Tests for loading the logs of a directory at startup: progress, ordering and failures."""

import os

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.errors import DuplicateLog
from odradek.storage.dirs.loader import LogDirLoader
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageError, StorageFailure
from odradek.storage.segment.names import RECOVERY_POINT_CHECKPOINT
from odradek.storage.types import TopicPartition
from tests.support.sim.logs import append, batch
from tests.support.sim.rng import SeededRng

CONFIG = LogConfig(validate_on_open=False)
TOPIC_ID = bytes(range(16))
CLEAN_SHUTDOWN_FILE = ".kafka_cleanshutdown"


@pytest.fixture
def start_manager(fs, clock):
    """Return a function that simulates a broker startup by opening the directories with a new manager."""
    started = []

    def start(*paths) -> LogManager:
        manager = LogManager(fs, clock, SeededRng(1), [str(path) for path in paths])
        started.append(manager)
        manager.open_dirs(1)
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


def config_for(tp: TopicPartition) -> LogConfig:
    return CONFIG


def create_logs_and_close(manager: LogManager, count: int, *, clean: bool) -> None:
    """Create logs with 1 to `count` batches, then shut down."""
    manager.load_all(config_for)
    for number in range(count):
        log = manager.create(TopicPartition("t", number), TOPIC_ID, CONFIG)
        for _ in range(number + 1):
            append(log)
    manager.close(clean=clean)


def run_worker(loader: LogDirLoader) -> None:
    loader.run_worker(loader.add_worker())


def test_progress_is_accurate_during_loading(start_manager, tmp_path):
    create_logs_and_close(start_manager(tmp_path), 3, clean=False)
    manager = start_manager(tmp_path)
    seen = []

    def record_progress(tp: TopicPartition) -> LogConfig:
        seen.append((loader.remaining_log_count, loader.scanned_bytes))
        return CONFIG

    (loader,) = manager.begin_loading(record_progress)
    loader.discover_logs()
    size = len(batch())
    assert (loader.had_clean_shutdown, loader.log_count, loader.remaining_log_count, loader.bytes_to_scan) == (
        False,
        3,
        3,
        6 * size,
    )
    run_worker(loader)
    assert seen == [(3, 0), (2, size), (1, 3 * size)]
    assert (loader.remaining_log_count, loader.scanned_bytes, loader.truncated_bytes) == (0, 6 * size, 0)
    manager.finish_loading()
    assert (manager.stats.scanned_bytes, manager.stats.recovered_segments) == (6 * size, 3)
    assert (loader.log_count, loader.remaining_log_count) == (3, 0)


def test_bytes_to_scan_excludes_segments_below_recovery_point(start_manager, tmp_path):
    manager = start_manager(tmp_path)
    manager.load_all(config_for)
    log = manager.create(TopicPartition("t", 0), TOPIC_ID, LogConfig(segment_bytes=3 * len(batch())))
    for _ in range(8):
        append(log)
    log.flush()
    append(log)
    manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    manager.close(clean=False)
    (loader,) = start_manager(tmp_path).begin_loading(config_for)
    loader.discover_logs()
    assert loader.bytes_to_scan == 3 * len(batch())


def test_clean_startup_scans_only_with_validate_on_open(start_manager, tmp_path):
    create_logs_and_close(start_manager(tmp_path), 3, clean=True)
    manager = start_manager(tmp_path)
    manager.load_all(config_for)
    assert (manager.loaders[0].bytes_to_scan, manager.stats.scanned_bytes) == (0, 0)
    manager.close()
    manager = start_manager(tmp_path)
    manager.load_all(lambda tp: LogConfig(validate_on_open=True))
    assert manager.stats.scanned_bytes == 6 * len(batch())


def test_logs_are_registered_in_listing_order(start_manager, tmp_path):
    create_logs_and_close(start_manager(tmp_path), 6, clean=True)
    manager = start_manager(tmp_path)
    (loader,) = manager.begin_loading(config_for)
    loader.discover_logs()
    loader._queue.reverse()
    run_worker(loader)
    manager.finish_loading()
    assert [tp.partition for tp in manager.logs] == [0, 1, 2, 3, 4, 5]


def test_load_failure_affects_only_its_directory(start_manager, tmp_path):
    for name in ("a", "b"):
        create_logs_and_close(start_manager(tmp_path / name), 2, clean=False)
    os.rename(tmp_path / "b/t-0", tmp_path / "b/u-0")
    os.rename(tmp_path / "b/t-1", tmp_path / "b/u-1")
    manager = start_manager(tmp_path / "a")
    log_file = tmp_path / "a/t-1/00000000000000000000.log"
    log_file.unlink()
    log_file.mkdir()
    (tmp_path / "a/t-1/00000000000000000000.index").unlink()
    (tmp_path / "a/t-1/00000000000000000000.timeindex").unlink()
    manager.close(clean=False)
    (tmp_path / "b/meta.properties").write_bytes((tmp_path / "a/meta.properties").read_bytes())
    lines = (tmp_path / "b/meta.properties").read_text().splitlines()
    (tmp_path / "b/meta.properties").write_text("\n".join(x for x in lines if not x.startswith("directory.id")) + "\n")
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    manager.load_all(config_for)
    assert [log_dir.is_online for log_dir in manager.dirs] == [False, True]
    assert set(manager.logs) == {TopicPartition("u", 0), TopicPartition("u", 1)}
    manager.close()
    assert not (tmp_path / "a" / CLEAN_SHUTDOWN_FILE).exists()
    assert (tmp_path / "b" / CLEAN_SHUTDOWN_FILE).exists()


def test_first_failure_in_listing_order_is_reported(start_manager, tmp_path, monkeypatch):
    create_logs_and_close(start_manager(tmp_path), 4, clean=False)
    manager = start_manager(tmp_path)

    def failing(tp: TopicPartition) -> LogConfig:
        if tp.partition in (1, 2):
            raise StorageFailure(f"{tp}", str(tmp_path))
        return CONFIG

    (loader,) = manager.begin_loading(failing)
    loader.discover_logs()
    third = loader._queue[2]
    run_worker(loader)
    third.failure = StorageFailure("simulated earlier failure in another thread")
    assert str(loader.first_failure()) == str(TopicPartition("t", 1))
    assert loader.remaining_log_count > 0, "loading must stop after a failure"


@pytest.mark.parametrize("was_clean", [True, False])
def test_aborted_startup_writes_no_clean_shutdown_file_or_checkpoints(start_manager, tmp_path, was_clean):
    create_logs_and_close(start_manager(tmp_path / "a"), 2, clean=was_clean)
    (tmp_path / "a/recovery-point-offset-checkpoint").write_bytes(b"0\n2\nt 0 1\nt 1 2\n")
    before = (tmp_path / "a/recovery-point-offset-checkpoint").read_bytes()
    manager = start_manager(tmp_path / "a")
    manager.close()
    assert (tmp_path / "a" / CLEAN_SHUTDOWN_FILE).exists() == was_clean, (
        "nothing has been loaded and nothing has changed"
    )
    manager = start_manager(tmp_path / "a")

    def failing_config_for(tp: TopicPartition) -> LogConfig:
        if tp.partition == 1:
            raise StorageError("injected failure")
        return CONFIG

    with pytest.raises(StorageError, match="injected"):
        manager.load_all(failing_config_for)
    manager.close()
    assert not (tmp_path / "a" / CLEAN_SHUTDOWN_FILE).exists()
    assert (tmp_path / "a/recovery-point-offset-checkpoint").read_bytes() == before


def test_duplicates_are_rejected_before_recovery(start_manager, tmp_path):
    create_logs_and_close(start_manager(tmp_path / "a", tmp_path / "b"), 1, clean=False)
    (holder,) = [name for name in ("a", "b") if (tmp_path / name / "t-0").exists()]
    other = "b" if holder == "a" else "a"
    (tmp_path / other / "t-0").mkdir()
    (tmp_path / other / "t-0" / f"{5:020}.log").write_bytes(b"")  # empty, but it had records once
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    opened = []
    with pytest.raises(DuplicateLog):
        manager.load_all(opened.append)
    assert not opened
