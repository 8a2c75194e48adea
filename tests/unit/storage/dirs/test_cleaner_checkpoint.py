"""Tests for cleaner checkpoints across restarts, deletion and truncation."""

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.names import CLEANER_CHECKPOINT
from odradek.storage.types import TopicPartition
from tests.support.sim.logs import append

TP = TopicPartition("t", 0)
OTHER = TopicPartition("t", 1)
TOPIC_ID = bytes(range(16))


@pytest.fixture
def start(fs, clock, rng, tmp_path):
    started = []

    def start() -> LogManager:
        for manager in started:
            manager.close(clean=False)
        manager = LogManager(fs, clock, rng, [str(tmp_path)])
        started.append(manager)
        manager.open_dirs(1)
        manager.load_all(lambda tp: LogConfig())
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


def create(manager: LogManager, *partitions: TopicPartition, count: int = 5) -> None:
    for tp in partitions:
        append(manager.create(tp, TOPIC_ID, LogConfig()), count)


def test_checkpoint_survives_restart(start, tmp_path):
    manager = start()
    create(manager, TP, OTHER)
    assert manager.cleaner_checkpoint(TP) is None
    manager.set_cleaner_checkpoint(TP, 3)
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    assert (tmp_path / "cleaner-offset-checkpoint").read_bytes() == b"0\n1\nt 0 3\n"
    manager = start()
    assert (manager.cleaner_checkpoint(TP), manager.cleaner_checkpoint(OTHER)) == (3, None)


def test_checkpoint_beyond_log_end_is_dropped_at_startup(start, tmp_path):
    create(start(), TP, OTHER)
    (tmp_path / "cleaner-offset-checkpoint").write_text("0\n2\nt 0 6\nt 1 5\n")
    manager = start()
    assert (manager.cleaner_checkpoint(TP), manager.cleaner_checkpoint(OTHER)) == (None, 5)


def test_log_deletion_removes_checkpoint(start, tmp_path):
    manager = start()
    create(manager, TP, OTHER)
    for tp in (TP, OTHER):
        manager.set_cleaner_checkpoint(tp, 2)
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    manager.delete(TP)
    manager.write_checkpoints(CLEANER_CHECKPOINT)
    assert (tmp_path / "cleaner-offset-checkpoint").read_bytes() == b"0\n1\nt 1 2\n"
    create(manager, TP)
    assert manager.cleaner_checkpoint(TP) is None


def test_checkpoint_for_offline_log_is_ignored(start):
    manager = start()
    create(manager, TP)
    manager.handle_log_dir_failure(manager.dirs[0], StorageFailure("EIO", manager.dirs[0].path))
    manager.set_cleaner_checkpoint(TP, 2)
    assert manager.cleaner_checkpoint(TP) is None
