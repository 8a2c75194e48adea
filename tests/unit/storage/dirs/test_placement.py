"""Tests for selecting the log directory of a new log."""

import os

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs import placement
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.sim.moves import begin_move

TOPIC_ID = bytes(range(16))
CONFIG = LogConfig()
A, B, C = range(3)


@pytest.fixture
def manager(fs, clock, rng, tmp_path):
    manager = LogManager(fs, clock, rng, [str(tmp_path / name) for name in "abc"])
    manager.open_dirs(1)
    manager.load_all(lambda tp: CONFIG)
    yield manager
    manager.close(clean=False)


def place(manager: LogManager, number: int, **options) -> int:
    """Create a log and return the index of its directory."""
    tp = TopicPartition("t", number)
    manager.create(tp, TOPIC_ID, CONFIG, **options)
    return manager.dirs.index(manager.dir_for_partition(tp))


def prefer(manager: LogManager, number: int, dir_index: int) -> None:
    manager.set_preferred_dir(TopicPartition("t", number), manager.dirs[dir_index].path)


def test_directory_with_fewest_logs_is_selected(manager):
    for number, dir_index in enumerate((A, A, B)):
        prefer(manager, number, dir_index)
        assert place(manager, number) == dir_index
    assert place(manager, 3) == C


def test_ties_follow_configured_order(manager):
    assert [place(manager, number) for number in range(6)] == [A, B, C, A, B, C]


def test_future_logs_count_towards_load(manager):
    assert [place(manager, number) for number in range(2)] == [A, B]
    begin_move(manager, TopicPartition("t", 0), manager.dirs[C].path)
    assert place(manager, 2) == A


def test_preferred_dir_overrides_load_and_is_used_once(manager):
    tp = TopicPartition("t", 0)
    prefer(manager, 0, B)
    prefer(manager, 0, C)
    assert manager.preferred_dirs == {tp: manager.dirs[C].path}
    assert place(manager, 0) == C
    assert manager.preferred_dirs == {}
    manager.delete(tp)
    assert place(manager, 0) == A


def test_future_log_clears_preferred_dir(manager):
    place(manager, 0)
    prefer(manager, 0, B)
    begin_move(manager, TopicPartition("t", 0), manager.dirs[B].path)
    assert manager.preferred_dirs == {}


def test_precedence_is_preferred_then_assigned_then_least_loaded(manager):
    assert place(manager, 0) == A
    assert place(manager, 1, directory_id=manager.dirs[A].directory_id) == A
    prefer(manager, 2, B)
    assert place(manager, 2, directory_id=manager.dirs[A].directory_id) == B


@pytest.mark.parametrize("number", [0, 1, 2, 99])
def test_reserved_directory_id_is_ignored(manager, number):
    place(manager, 0)
    assert place(manager, 1, directory_id=number.to_bytes(16, "big")) == B


def test_cordoned_directories_are_skipped(manager):
    manager.cordoned_paths = frozenset({manager.dirs[A].path, manager.dirs[C].path})
    assert [place(manager, number) for number in range(3)] == [B, B, B]
    manager.cordoned_paths = frozenset()
    assert place(manager, 3) == A


def test_first_online_directory_is_used_if_all_are_cordoned(manager):
    manager.cordoned_paths = frozenset(log_dir.path for log_dir in manager.dirs)
    assert [place(manager, number) for number in range(2)] == [A, A]
    manager.handle_log_dir_failure(manager.dirs[A], StorageFailure("EIO", manager.dirs[A].path))
    assert place(manager, 2) == B


def test_explicitly_chosen_directory_is_used_even_if_cordoned(manager):
    """As in Kafka, a request accepted before the directory was cordoned remains in effect."""
    prefer(manager, 0, B)
    manager.cordoned_paths = frozenset({manager.dirs[B].path})
    assert place(manager, 0) == B
    assert place(manager, 1, directory_id=manager.dirs[B].directory_id) == B


def test_offline_preferred_dir_has_no_fallback(manager):
    prefer(manager, 0, B)
    manager.handle_log_dir_failure(manager.dirs[B], StorageFailure("EIO", manager.dirs[B].path))
    with pytest.raises(StorageFailure, match="no log directory available"):
        place(manager, 0)
    assert manager.preferred_dirs == {TopicPartition("t", 0): manager.dirs[B].path}
    assert place(manager, 1) == A


def test_creation_failure_takes_directory_offline_and_tries_next(manager, tmp_path):
    (tmp_path / "a" / "t-0").touch()
    assert place(manager, 0) == B
    assert [log_dir.is_online for log_dir in manager.dirs] == [False, True, True]
    os.rename(tmp_path / "b", tmp_path / "elsewhere")
    os.rename(tmp_path / "c", tmp_path / "elsewhere2")
    with pytest.raises(StorageFailure, match="no log directory available"):
        place(manager, 1)
    assert not any(log_dir.is_online for log_dir in manager.dirs)


def test_log_is_not_recreated_while_future_log_exists(manager):
    tp = TopicPartition("t", 0)
    place(manager, 0)
    future = begin_move(manager, tp, manager.dirs[B].path)
    manager.handle_log_dir_failure(manager.dirs[A], StorageFailure("EIO", manager.dirs[A].path))
    with pytest.raises(StorageFailure, match=f"incomplete future log.*{future.log.path}"):
        manager.ensure_safe_to_recreate(tp, manager.dirs[A].directory_id)


def test_oldest_preferred_dirs_are_evicted_at_limit(manager, monkeypatch):
    monkeypatch.setattr(placement, "MAX_PREFERRED_DIRS", 3)
    monkeypatch.setattr(placement, "EVICTION_BATCH_SIZE", 1)
    for number in (0, 1, 2, 0, 3):
        prefer(manager, number, B)
    assert [tp.partition for tp in manager.preferred_dirs] == [2, 0, 3]
