"""A disk is blocked for the duration of a single file operation, however long the job is."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.storage.env import posix
from odradek.storage.env.disk import Disk
from odradek.storage.env.disk_fs import DiskFileSystem
from odradek.storage.env.threads import Threads


@pytest.mark.parametrize("is_isolated", [False, True])
def test_each_operation_is_timed_separately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_isolated: bool) -> None:
    threads, now_s, blocked_seconds = Threads(), 0.0, []
    threads.monotonic_s = lambda: now_s
    disk = Disk(str(tmp_path), is_isolated=is_isolated, threads=threads)

    def block_briefly(*_: object) -> bytes:
        nonlocal now_s
        now_s += 0.125
        blocked_seconds.append(disk.tracker.blocked_seconds)
        return b""

    def job() -> None:
        with closing(fs.open(f"{tmp_path}/log", create=True)) as file:
            file.read_at(1, 0)
            file.sync()
        fs.sync_dir(str(tmp_path))

    monkeypatch.setattr(posix, "pread", block_briefly)
    fs = DiskFileSystem(posix.PosixFileSystem(block_briefly), [disk], ResourceLimit())
    disk.run_unless_stalled(job, lambda _: None)
    assert blocked_seconds == [0.125] * 3
    assert disk.tracker.blocked_seconds == 0
