"""SizeLimitedFileSystem on symlinks, special files and oversized files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from odradek.broker.tools.files import MAX_READ_FILE_BYTES, SizeLimitedFileSystem


def test_symlinks_are_followed(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"content")
    (tmp_path / "link").symlink_to("file")
    assert SizeLimitedFileSystem().read_file(str(tmp_path / "link")) == b"content"
    assert SizeLimitedFileSystem().open(str(tmp_path / "link"), writable=False).size() == 7


@pytest.mark.parametrize("kind", ["pipe", "device", "directory", "too large"])
def test_special_and_oversized_files_are_rejected(kind: str, tmp_path: Path) -> None:
    path = tmp_path / "x"
    if kind == "pipe":
        os.mkfifo(path)
    elif kind == "device":
        path.symlink_to("/dev/zero")
    elif kind == "directory":
        path.mkdir()
    else:
        path.touch()
        os.truncate(path, MAX_READ_FILE_BYTES + 1)
    with pytest.raises(OSError):
        SizeLimitedFileSystem().read_file(str(path))
    if kind != "too large":
        with pytest.raises(OSError):
            SizeLimitedFileSystem().open(str(path), writable=False)
