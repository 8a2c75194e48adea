"""The emergency space of a log directory."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import ANY, Mock

import pytest

from odradek import _platform
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.storage.env.disk import Disk
from odradek.storage.env.disk_fs import DiskFileSystem
from odradek.storage.env.posix import PosixFileSystem


def test_allocation_uses_the_descriptor_of_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening another descriptor could wait for the event loop, and closing it would release the lock on SMB."""
    disk, path = Disk(str(tmp_path)), str(tmp_path / ".lock")
    disk.emergency_bytes = 1 << 20
    lock = DiskFileSystem(PosixFileSystem(), [disk], ResourceLimit()).lock(path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", Mock(side_effect=AssertionError("the lock file was reopened")))
        patch.setattr(_platform, "reserve_blocks", reserve_blocks := Mock())
        disk.allocate_emergency_space()
        lock.release()
        disk.allocate_emergency_space()
    reserve_blocks.assert_called_once_with(ANY, 1 << 20)
    assert not _platform.is_file_locked(path)


def test_trimming_shortens_a_sparse_lock_file(tmp_path: Path) -> None:
    disk, path = Disk(str(tmp_path)), tmp_path / ".lock"
    lock = DiskFileSystem(PosixFileSystem(), [disk], ResourceLimit()).lock(str(path))
    os.truncate(path, 1 << 20)
    disk.trim_emergency_space(8192)
    lock.release()
    assert path.stat().st_size <= 8192
