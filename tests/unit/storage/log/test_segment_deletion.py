import errno
import shutil

import pytest

from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.retention import detach_segments
from tests.support.sim.logs import append, batch, file_names, read_base_offsets

BATCH_SIZE = len(batch())


@pytest.fixture
def log(open_log):
    """Six batches in three segments, at 0, 2 and 4."""
    log = open_log(segment_bytes=2 * BATCH_SIZE, index_interval_bytes=0, file_delete_delay_ms=1000)
    for _ in range(6):
        append(log)
    assert log._state.segments.base_offsets() == [0, 2, 4]
    return log


def detach_oldest(log, count: int, **options):
    return detach_segments(log._state, list(log._state.segments)[:count], **options)


def first_segment_files(log) -> list[str]:
    return [name for name in file_names(log) if name.startswith(f"{0:020d}.")]


def test_detached_segment_is_hidden_but_pinned_region_stays_readable(log):
    result = log.read(0, max_bytes=1 << 20, max_offset=6, min_one_batch=True)
    deletion = detach_oldest(log, 1)
    deletion.rename()
    log.complete_deletion(deletion)
    assert len(result.region.read()) == 2 * BATCH_SIZE
    result.region.release()
    assert read_base_offsets(log) == [2, 3, 4, 5]


def test_files_and_snapshot_are_renamed_and_scheduled_after_delay(log, clock, fs):
    (fs_path := log.path + f"/{0:020d}.snapshot")
    PosixFileSystem().write_file(fs_path, b"")
    deletion = detach_oldest(log, 1)
    deletion.rename()
    assert first_segment_files(log) == [
        f"{0:020d}{kind}.deleted" for kind in (".index", ".log", ".snapshot", ".timeindex")
    ]
    log.complete_deletion(deletion)
    deletions = log._state.deletions
    assert deletions.next_due_ms() == clock.now_ms() + 1000
    assert sorted(deletions.pop_due(clock.now_ms() + 1000)) == [
        f"{log.path}/{name}" for name in first_segment_files(log)
    ]


def test_delay_change_does_not_affect_scheduled_unlinks(log, clock):
    deletion = detach_oldest(log, 1)
    deletion.rename()
    log.complete_deletion(deletion)
    log.config = type(log.config)(file_delete_delay_ms=5)
    assert log._state.deletions.next_due_ms() == clock.now_ms() + 1000


def test_retained_snapshots_are_not_deleted(log):
    PosixFileSystem().write_file(log.path + f"/{0:020d}.snapshot", b"")
    detach_oldest(log, 1, retained_snapshots={0}).rename()
    assert f"{0:020d}.snapshot" in file_names(log)


def test_first_base_offset_advances_only_after_renames(log):
    deletion = detach_oldest(log, 2)
    assert log.first_segment_base_offset == 0
    deletion.rename()
    log.complete_deletion(deletion)
    assert log.first_segment_base_offset == 4


def test_dirty_directory_is_fsynced_before_first_rename(log, monkeypatch):
    calls = []
    fs = log._state.fs
    monkeypatch.setattr(type(fs), "sync_dir", lambda self, path: calls.append("sync"))
    monkeypatch.setattr(type(fs), "rename", lambda self, source, target: calls.append("rename"))
    log.flush()
    calls.clear()
    detach_oldest(log, 1).rename()
    assert calls[0] == "rename" and calls[-1] == "sync"
    log.roll()
    calls.clear()
    detach_oldest(log, 1).rename()
    assert calls[0] == "sync" and calls[-1] == "sync" and "rename" in calls


def test_missing_directory_is_ignored(log):
    deletion = detach_oldest(log, 1)
    shutil.rmtree(log.path)
    deletion.rename()
    assert deletion.renamed_paths == []


def test_failed_rename_raises_storage_failure(log, monkeypatch):
    def raise_io_error(self, source: str, target: str) -> None:
        raise OSError(errno.EIO, "I/O error", source)

    monkeypatch.setattr(PosixFileSystem, "rename", raise_io_error)
    with pytest.raises(StorageFailure) as exc_info:
        detach_oldest(log, 1).rename()
    assert exc_info.value.path == log.path


def test_restart_removes_pending_deleted_files(log, open_log):
    deletion = detach_oldest(log, 1)
    deletion.rename()
    log.complete_deletion(deletion)
    log.close()
    reopened_log = open_log(clean=True)
    assert first_segment_files(reopened_log) == []
    assert (reopened_log.log_start_offset, reopened_log.log_end_offset) == (2, 6)


def test_last_segment_cannot_be_detached(log):
    with pytest.raises(AssertionError):
        detach_oldest(log, 3)
