"""Tests for loading and prefetching file ranges in an executor."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

import pytest

from odradek.broker.network import prefetch
from odradek.broker.network.prefetch import ExecutorPageLoader
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.region import FileRegion


async def test_load_calls_fadvise_before_reading_and_prefetch_keeps_file_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[tuple[str, int, int]] = []

    def record_call(kind: str, fd: int, position: int, size: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        assert fd >= 0
        calls.append((kind, position, size))

    monkeypatch.setattr(prefetch, "load", lambda *args: record_call("load", *args))
    monkeypatch.setattr(prefetch, "advise_will_need", lambda *args: record_call("hint", *args))
    path = tmp_path / "log"
    path.write_bytes(bytes(100))
    file = PosixFileSystem().open(str(path))
    region = FileRegion(file, 0, 100)
    executors, tasks = Executors(), TaskOwner("test")
    loader = ExecutorPageLoader(executors, tasks, 10, pytest.fail)
    await loader.load(region, 5, 20, 45)
    await loader.load(region, 25, 20, 0)
    assert calls == [("hint", 5, 45), ("load", 5, 20), ("load", 25, 20)]
    loader.start_prefetch(region, 45, 90)
    region.release()
    file.close()
    assert file.fd >= 0
    while len(tasks):
        await next(iter(tasks._tasks))
    assert calls[3:] == [("hint", 45, 90)]
    assert file.fd < 0
    executors.close()


async def test_read_error_is_reported_as_storage_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_io_error(fd: int, position: int, size: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(prefetch, "load", raise_io_error)
    path = tmp_path / "log"
    path.write_bytes(bytes(100))
    file = PosixFileSystem().open(str(path))
    region = FileRegion(file, 0, 100)
    executors, failures = Executors(), []
    loader = ExecutorPageLoader(executors, TaskOwner("test"), 10, failures.append)
    with pytest.raises(StorageFailure, match="Input/output error"):
        await loader.load(region, 0, 100, 0)
    assert [failure.path for failure in failures] == [str(path)]
    region.release()
    file.close()
    executors.close()
