"""Log directory lock detection and unreadable metadata files."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from odradek.broker.tools.files import SizeLimitedFileSystem
from odradek.broker.tools.verify.directory import is_locked, read_log_dir
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.storage.env.posix import PosixFileSystem

HOLD_LOCK_SCRIPT = """
import fcntl, sys
lock = open(sys.argv[1], "r+")
fcntl.lockf(lock, fcntl.LOCK_EX)
print("held", flush=True)
sys.stdin.read()
"""


def test_odradek_lock_is_detected_without_taking_it(tmp_path: Path) -> None:
    assert not is_locked(str(tmp_path))
    lock = PosixFileSystem().lock(str(tmp_path / ".lock"))
    assert is_locked(str(tmp_path))
    lock.release()
    assert not is_locked(str(tmp_path))
    PosixFileSystem().lock(str(tmp_path / ".lock")).release()


def test_kafka_lock_is_detected(tmp_path: Path) -> None:
    path = tmp_path / ".lock"
    path.touch()
    with subprocess.Popen(
        [sys.executable, "-c", HOLD_LOCK_SCRIPT, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None and holder.stdin is not None
        assert holder.stdout.readline() == b"held\n"
        assert is_locked(str(tmp_path))
        holder.stdin.close()
    assert not is_locked(str(tmp_path))


def test_unheld_lock_file_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".lock").touch()
    assert not is_locked(str(tmp_path))

    def raise_unsupported(*arguments: object) -> int:
        raise OSError(os.strerror(95))

    monkeypatch.setattr(fcntl, "flock", raise_unsupported)
    assert not is_locked(str(tmp_path)), "no locks on this file system"


def test_fifo_lock_file_does_not_block(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / ".lock")
    assert not is_locked(str(tmp_path))


METADATA_FILE_NAMES = (
    "meta.properties",
    "recovery-point-offset-checkpoint",
    "replication-offset-checkpoint",
    "bootstrap.checkpoint",
    ".kafka_cleanshutdown",
)


@pytest.mark.parametrize("name", METADATA_FILE_NAMES)
def test_unreadable_metadata_file_is_an_error(name: str, tmp_path: Path) -> None:
    (tmp_path / name).symlink_to(name)
    findings = FindingCollector()
    read_log_dir(SizeLimitedFileSystem(), str(tmp_path), findings)
    assert [(finding.kind, finding.path) for finding in findings.to_list()] == [("unreadable", str(tmp_path / name))]
