"""Tests for synced writes, and that non-regular files neither block file operations nor appear as empty files."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from odradek import _platform
from odradek.storage.env.posix import PosixFileSystem
from tests.support.runner.descriptors import list_descriptors

KINDS = ("pipe", "socket", "device", "directory")


@pytest.fixture(params=KINDS)
def special_file(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    path = tmp_path / "no-file"
    if request.param == "pipe":
        os.mkfifo(path)
    elif request.param == "socket":
        monkeypatch.chdir(tmp_path)  # the path of a socket must be short
        with socket.socket(socket.AF_UNIX) as sock:
            sock.bind(path.name)
    elif request.param == "device":
        path.symlink_to("/dev/zero")
    else:
        path.mkdir()
    return str(path)


@pytest.mark.timeout(10)
def test_non_regular_file_is_rejected_without_blocking(special_file: str) -> None:
    fs = PosixFileSystem()
    calls = {
        "read_file": lambda: fs.read_file(special_file),
        "open": lambda: fs.open(special_file),
        "open to create": lambda: fs.open(special_file, create=True),
        "open to read": lambda: fs.open(special_file, writable=False),
        "write_file": lambda: fs.write_file(special_file, b"x"),
        "drop_cached": lambda: fs.drop_cached(special_file, 0, 0),
    }
    for name, call in calls.items():
        with pytest.raises(OSError) as raised:
            call()
        assert raised.value.filename == special_file, name
        assert raised.value.strerror in ("Not a regular file", "Is a directory"), name


def test_rejecting_non_regular_file_leaks_no_descriptor(special_file: str) -> None:
    before = list_descriptors(include_sockets=False)
    for _ in range(3):
        with pytest.raises(OSError):
            PosixFileSystem().open(special_file, writable=False)
    assert list_descriptors(include_sockets=False) <= before


def test_write_file_replaces_content_and_read_follows_symlink(tmp_path: Path) -> None:
    fs = PosixFileSystem()
    path, link = str(tmp_path / "file"), tmp_path / "link"
    link.symlink_to("file")
    for content in (b"longer content", b"short", b""):
        fs.write_file(path, content)
        assert fs.read_file(str(link)) == content


@pytest.mark.parametrize("code", [None, errno.ENOTSUP, errno.ENOSPC])
def test_write_and_sync_uses_two_calls_only_if_one_is_unsupported_or_finds_no_space(tmp_path, monkeypatch, code):
    def write_synced(fd: int, data: bytes, position: int) -> None:
        if code is not None:
            raise OSError(code, "injected")
        os.pwrite(fd, data, position)

    synced = []
    monkeypatch.setattr(_platform, "write_synced", write_synced)
    monkeypatch.setattr(_platform, "fdatasync", synced.append)
    (path := tmp_path / "file").write_bytes(b"old data")
    with closing(PosixFileSystem().open(str(path))) as file:
        file.write_and_sync(b"new", 0)
    assert path.read_bytes() == b"new data" and len(synced) == (code is not None)
