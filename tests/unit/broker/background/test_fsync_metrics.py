"""Tests for per-directory fsync latency metrics."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from odradek import _platform
from odradek.broker.background.log_io import FsyncMetrics
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.journal.files import BLOCK_BYTES, JournalFile, create_frame


class SlowDisk:
    """Replaces fsync and fdatasync with fakes of configurable latency."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_ns = 0
        self.latency_ns = 2_000_000
        for name in ("fdatasync", "fsync"):
            monkeypatch.setattr(_platform, name, self._sync)

    def _sync(self, fd: int) -> None:
        self.now_ns += self.latency_ns


def test_file_and_directory_syncs_are_attributed_to_log_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SlowDisk(monkeypatch)
    metrics = FsyncMetrics(lambda: disk.now_ns)
    a, b = str(tmp_path / "a"), str(tmp_path / "b")
    metrics.register_dirs((a, b))
    fs = PosixFileSystem(metrics.run)
    fs.make_dirs(f"{a}/t-0")
    fs.make_dirs(b)
    file = fs.open(f"{a}/t-0/00.log", create=True)
    file.sync()
    fs.sync_dir(f"{a}/t-0")
    fs.sync_dir(a)
    fs.write_file(f"{a}/checkpoint", b"x")
    fs.write_file(f"{a}/unsynced", b"x", sync=False)
    disk.latency_ns = 40_000_000
    fs.sync_dir(b)
    fs.sync_dir(str(tmp_path))
    file.close()
    histogram_a, histogram_b = metrics.latency_by_dir[a], metrics.latency_by_dir[b]
    assert (sum(histogram_a.counts), histogram_a.total) == (4, pytest.approx(0.008))
    assert (sum(histogram_b.counts), histogram_b.total) == (1, pytest.approx(0.04))


def test_each_journal_write_is_recorded(tmp_path: Path) -> None:
    metrics = FsyncMetrics(lambda: 0)
    metrics.register_dirs((str(tmp_path),))
    with closing(JournalFile(PosixFileSystem(metrics.run), str(tmp_path), generation=1)) as file:
        for sequence in range(10):
            file.write(create_frame([b"entry"]), sequence * BLOCK_BYTES, sequence)
    assert sum(metrics.latency_by_dir[str(tmp_path)].counts) == 10 + 1  # the directory is synced once


def test_failed_sync_is_not_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = FsyncMetrics(lambda: 0)
    metrics.register_dirs((str(tmp_path),))

    def fails(fd: int) -> None:
        raise OSError(5, "bad disk")

    monkeypatch.setattr(_platform, "fsync", fails)
    with pytest.raises(OSError, match="bad disk"):
        PosixFileSystem(metrics.run).sync_dir(str(tmp_path))
    assert sum(metrics.latency_by_dir[str(tmp_path)].counts) == 0


def test_concurrent_syncs_are_all_recorded() -> None:
    metrics = FsyncMetrics(lambda: 0)
    metrics.register_dirs(("/data",))
    with ThreadPoolExecutor(8) as threads:
        for _ in range(2000):
            threads.submit(metrics.run, lambda fd: None, 3, "/data/t-0/1.log")
    assert sum(metrics.latency_by_dir["/data"].counts) == 2000


def test_registering_directory_again_keeps_measurements() -> None:
    metrics = FsyncMetrics(lambda: 0)
    metrics.register_dirs(("/data",))
    metrics.run(lambda fd: None, 3, "/data")
    metrics.register_dirs(("/data", "/more"))
    assert [sum(histogram.counts) for histogram in metrics.latency_by_dir.values()] == [1, 0]
