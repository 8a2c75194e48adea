import pytest

from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.deletion_queue import MAX_DELAYED_FILES, FileDeletionQueue, unlink_files


def test_due_files_are_returned_in_deadline_order():
    deletions = FileDeletionQueue()
    deletions.schedule(200, ["b"])
    deletions.schedule(100, ["a", "c"])
    deletions.schedule(100, ["d"])
    assert (deletions.next_due_ms(), len(deletions)) == (100, 4)
    assert deletions.pop_due(99) == []
    assert deletions.pop_due(100) == ["a", "c", "d"]
    assert deletions.next_due_ms() == 200
    assert deletions.pop_due(1 << 62) == ["b"]
    assert deletions.pop_due(1 << 62) == []
    assert deletions.next_due_ms() is None


def test_the_longest_delay_is_shortened_when_the_queue_is_too_long():
    deletions = FileDeletionQueue()
    deletions.schedule(300, ["late"])
    deletions.schedule(200, ["b"] * (MAX_DELAYED_FILES - 1))
    deletions.schedule(100, ["a"])
    assert deletions.pop_due(0) == ["late"]
    assert (deletions.pop_due(0), len(deletions)) == ([], MAX_DELAYED_FILES)


def test_empty_path_list_is_not_scheduled():
    deletions = FileDeletionQueue()
    deletions.schedule(100, [])
    assert deletions.next_due_ms() is None


def test_unlink_ignores_missing_file(tmp_path):
    existing = tmp_path / "there"
    existing.write_bytes(b"x")
    unlink_files(PosixFileSystem(), [str(tmp_path / "missing"), str(existing)])
    assert not existing.exists()


def test_failed_unlink_reports_path(tmp_path):
    with pytest.raises(StorageFailure) as exc_info:
        unlink_files(PosixFileSystem(), [str(tmp_path)])
    assert exc_info.value.path == str(tmp_path)
