"""After an unclean shutdown, everything that is not known to be flushed is written again, and little else."""

from __future__ import annotations

import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from odradek.storage.checkpoints.rewrite import CHUNK_BYTES, rewrite_file, rewrite_unflushed
from odradek.storage.env.posix import PosixFile, PosixFileSystem
from tests.support.sim.logs import append, batch

pytestmark = pytest.mark.usefixtures("no_fsync")

BATCH_BYTES = len(batch())
TOPIC_ID = bytes(range(16))


@pytest.fixture
def rewrite(monkeypatch, tmp_path):
    """Return a function that rewrites the test's log, and returns the first written position by short file name."""

    def run(recovery_point: int = 0) -> dict[str, int]:
        positions, write_at = {}, PosixFile.write_at

        def record(file, data, position):
            name = Path(file.path).name
            positions.setdefault(name[18:] if name[0] == "0" else name, position)
            write_at(file, data, position)

        contents = {path: path.read_bytes() for path in tmp_path.glob("t-0/*")}
        with monkeypatch.context() as patch:
            patch.setattr(PosixFile, "write_at", record)
            rewrite_unflushed(PosixFileSystem(), str(tmp_path / "t-0"), recovery_point)
        assert contents == {path: path.read_bytes() for path in contents}
        return positions

    return run


def append_batches(log, count: int) -> None:
    for _ in range(count):
        append(log)


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize("flushed_count", [1, 2, 300, 599])
def test_a_segment_is_rewritten_from_its_first_unflushed_batch(open_log, rewrite, tmp_path, flushed_count, has_index):
    log = open_log(topic_id=TOPIC_ID, index_interval_bytes=100)
    append_batches(log, flushed_count)
    log.flush()
    append_batches(log, 600 - flushed_count)
    if not has_index:
        next(tmp_path.glob("t-0/*.index")).unlink()
    assert rewrite() == {"00.log": flushed_count * BATCH_BYTES}


def test_a_flushed_and_checkpointed_log_is_rewritten_only_where_it_has_an_error(open_log, rewrite, monkeypatch):
    log = open_log(topic_id=TOPIC_ID, index_interval_bytes=100)
    append_batches(log, 10)
    log.flush()
    log.close()
    assert rewrite(recovery_point=10) == {}
    monkeypatch.setattr(PosixFileSystem, "take_write_error", lambda fs, path: not path.endswith(".index"))
    assert rewrite(recovery_point=10) == {"00.timeindex": 0, "10.snapshot": 0, "flushed-offset": 0}


def test_a_new_log_is_rewritten_with_its_topic_id(open_log, rewrite):
    append(open_log(topic_id=TOPIC_ID))
    assert rewrite() == {"00.log": 0, "partition.metadata": 0}


def test_a_roll_makes_the_indexes_and_the_snapshot_unflushed(open_log, rewrite):
    log = open_log(topic_id=TOPIC_ID, index_interval_bytes=1)
    for _ in range(2):
        append_batches(log, 3)
        log.flush()
        log.roll()
    assert rewrite(recovery_point=6) == {"03.index": 0, "03.timeindex": 0, "06.snapshot": 0}


def test_a_truncation_overrides_a_higher_recovery_point(open_log, rewrite):
    log = open_log(topic_id=TOPIC_ID)
    append_batches(log, 5)
    log.flush()
    log.truncate_to(2)
    append_batches(log, 3)
    assert rewrite(recovery_point=5)["00.log"] == 2 * BATCH_BYTES


@pytest.mark.parametrize("state", ["empty", "flushed", "rolled"])
def test_a_log_without_unflushed_batches_needs_no_sync(open_log, tmp_path, state):
    log, synced = open_log(topic_id=TOPIC_ID), []
    append_batches(log, 0 if state == "empty" else 3)
    log.flush()
    if state == "rolled":
        log.roll()
    rewrite_unflushed(PosixFileSystem(lambda sync, fd, path: synced.append(path)), log.path, log.log_end_offset)
    assert not synced


@pytest.mark.parametrize("failure_count", [1, 2])
def test_only_the_error_of_an_earlier_write_is_ignored(tmp_path, failure_count):
    errors = [OSError("injected")] * failure_count

    def run_sync(sync, fd, path):
        if errors:
            raise errors.pop()

    (path := tmp_path / "file").write_bytes(b"data")
    with pytest.raises(OSError, match="injected") if failure_count == 2 else nullcontext():
        rewrite_file(PosixFileSystem(run_sync), str(path))


def test_a_sparse_file_stays_sparse(tmp_path):
    (path := tmp_path / "file").touch()
    os.truncate(path, 10 * CHUNK_BYTES + 1)
    allocated_blocks = path.stat().st_blocks
    rewrite_file(PosixFileSystem(), str(path))
    assert 0 <= (path.stat().st_blocks - allocated_blocks) * 512 < CHUNK_BYTES
