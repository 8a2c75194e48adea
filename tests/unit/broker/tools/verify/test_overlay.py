"""The memory use of the overlay on which `odradek verify` runs recovery."""

import os
import tempfile
from contextlib import closing

import pytest

from odradek.broker.tools.verify.overlay import OverlayFileSystem, read_sparse_file
from odradek.storage.env.posix import PosixFileSystem

FILE_BYTES = 1 << 20


@pytest.mark.parametrize("has_temporary_dir", [True, False])
def test_large_writes_leave_memory_if_possible_and_can_be_read(tmp_path, monkeypatch, has_temporary_dir):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if has_temporary_dir else tmp_path / "missing"))
    temporary_files, create_file = [], tempfile.TemporaryFile

    def record_file(**options):
        temporary_files.append(create_file(**options))
        return temporary_files[-1]

    monkeypatch.setattr(tempfile, "TemporaryFile", record_file)
    paths = [str(tmp_path / f"{number}.index") for number in range(8)]
    with closing(OverlayFileSystem(PosixFileSystem())) as overlay:
        for number, path in enumerate(paths):
            overlay.write_file(path, bytes([number]) * FILE_BYTES)
        spilled_bytes = sum(os.fstat(file.fileno()).st_size for file in temporary_files)
        assert spilled_bytes == (len(paths) * FILE_BYTES if has_temporary_dir else 0)
        for number, path in enumerate(paths):
            assert overlay.read_file(path) == bytes([number]) * FILE_BYTES
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("change", ["none", "write", "truncate", "replace"])
def test_hole_is_skipped_unless_the_overlay_has_changed_the_file(tmp_path, change):
    path = str(tmp_path / "0.index")
    with open(path, "wb") as file:
        file.write(b"entry")
        file.truncate(FILE_BYTES)
    with closing(OverlayFileSystem(PosixFileSystem())) as overlay:
        with closing(overlay.open(path)) as opened:
            if change == "write":
                opened.write_at(b"x", FILE_BYTES // 2)
            elif change == "truncate":
                opened.truncate(2)
            elif change == "replace":
                overlay.write_file(path + ".tmp", b"other")
                overlay.rename(path + ".tmp", path)
        data, hole_bytes = read_sparse_file(overlay, path)
        assert data + bytes(hole_bytes) == overlay.read_file(path)
        assert hole_bytes == (read_sparse_file(overlay.base, path)[1] if change == "none" else 0)
