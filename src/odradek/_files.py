"""Writes small files that hold settings or secrets."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path

from odradek import _platform


def write_file(path: Path, text: str, mode: int = 0o600) -> Path:
    """Create or replace a file atomically and durably, and return its path.

    A symbolic link is replaced, not followed. If root writes the file, it keeps its previous owner, and a new file
    gets the owner of its directory. A file that is written with `sudo` therefore stays readable for its user.
    """
    descriptor, temporary_path = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            directory = path.parent.stat()
            if os.geteuid() == 0 and not directory.st_mode & 0o002:  # in /tmp, any user could have planted a file
                owner = path.lstat() if os.path.lexists(path) else directory
                with suppress(PermissionError):
                    os.fchown(descriptor, owner.st_uid, owner.st_gid)
            os.fchmod(descriptor, mode)
            file.write(text)
            file.flush()
            _platform.fsync(descriptor)
        os.replace(temporary_path, path)
    except BaseException:
        Path(temporary_path).unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
    return path


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        _platform.fsync(descriptor)
    finally:
        os.close(descriptor)
