"""Parallel log verification in worker processes."""

from __future__ import annotations

import multiprocessing
import os
import signal
from pathlib import Path
from unittest.mock import Mock

import pytest

from odradek.broker.tools.verify import verifier
from odradek.broker.tools.verify.context import LogCheckContext, LogCheckResult
from odradek.broker.tools.verify.verifier import WorkerDiedError, check_logs
from odradek.storage.checkpoints.metadata_files import format_partition_metadata
from odradek.storage.env import posix
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.types import TopicPartition
from tests.support.formats import batches


def create_logs(directory: Path, count: int) -> list[LogCheckContext]:
    contexts = []
    for number in range(count):
        partition_dir = directory / f"t-{number}"
        partition_dir.mkdir()
        (partition_dir / f"{0:020}.log").write_bytes(batches.from_values("x") * (number + 1))
        contexts.append(LogCheckContext(TopicPartition("t", number), str(partition_dir)))
    return contexts


@pytest.mark.parametrize("jobs", [1, 2, 9])
def test_each_log_is_checked_once_and_progress_is_complete(tmp_path: Path, jobs: int) -> None:
    contexts = create_logs(tmp_path, 5)
    progress: list[int] = []
    results = [result for result, _ in check_logs(PosixFileSystem(), contexts, jobs, progress.append)]
    assert sorted(result.tp.partition for result in results) == list(range(5))
    assert sum(progress) == sum(result.size_bytes for result in results) > 0


def test_worker_death_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def die(*arguments: object) -> LogCheckResult:
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError

    monkeypatch.setattr(verifier, "_check_log", die)
    with pytest.raises(WorkerDiedError):
        list(check_logs(PosixFileSystem(), create_logs(tmp_path, 3), 2, lambda count: None))


def test_closing_generator_terminates_workers(tmp_path: Path) -> None:
    before = set(multiprocessing.active_children())
    outcomes = check_logs(PosixFileSystem(), create_logs(tmp_path, 5), 3, lambda count: None)
    next(outcomes)
    outcomes.close()  # type: ignore[attr-defined]
    assert set(multiprocessing.active_children()) <= before


def test_empty_logs_advance_the_progress_to_its_total(tmp_path: Path) -> None:
    for context in create_logs(tmp_path, 3)[1:]:
        os.truncate(f"{context.directory}/{0:020}.log", 0)
    checker, progress = verifier.LogDirVerifier(PosixFileSystem(), [str(tmp_path)]), []
    checker.run(progress.append)
    assert sum(progress) == checker.total_work and len(progress) > 3


def test_preallocated_indexes_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [context] = create_logs(tmp_path, 1)
    for suffix in (".index", ".timeindex"):
        with open(path := f"{context.directory}/{0:020}{suffix}", "wb") as file:
            file.truncate(12 << 20)
    if os.stat(path).st_blocks:
        pytest.skip("the file system has no holes")
    sizes: list[int] = []
    monkeypatch.setattr(posix, "pread", lambda fd, size, position: sizes.append(size) or os.pread(fd, size, position))
    assert verifier.LogDirVerifier(PosixFileSystem(), [str(tmp_path)]).run().results[0].record_count == 1
    assert 0 < sum(sizes) < 1 << 20


def test_equal_unused_logs_are_loaded_once_and_damaged_ones_separately(tmp_path: Path, monkeypatch) -> None:
    contexts = []
    for number in range(1, 9):
        (directory := tmp_path / f"t{number}-0").mkdir()
        topic_id = bytes([number]) * 16
        (directory / "partition.metadata").write_bytes(format_partition_metadata(topic_id))
        for suffix in (".log", ".index", ".timeindex"):
            (directory / f"{0:020}{suffix}").touch()
        contexts.append(LogCheckContext(TopicPartition(f"t{number}", 0), str(directory), topic_id=topic_id))
    (tmp_path / "t3-0" / f"{0:020}.index").write_bytes(b"garbage")
    (tmp_path / "t4-0" / f"{0:020}.timeindex").unlink()
    contexts[4] = contexts[4]._replace(topic_id=bytes([99]) * 16)
    fs = PosixFileSystem()
    separate = [outcome for context in contexts for outcome in check_logs(fs, [context], 1, lambda count: None)]
    monkeypatch.setattr(verifier, "load_log", load_log := Mock(wraps=verifier.load_log))
    assert list(check_logs(fs, contexts, 1, lambda count: None)) == separate
    assert load_log.call_count == 1 + sum(bool(findings) for _, findings in separate) == 4
