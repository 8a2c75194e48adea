"""Writes small files that hold settings or secrets."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from odradek import _platform


def write_file(path: Path, text: str, mode: int = 0o600, *, owner: os.stat_result | None = None) -> Path:
    """Create or replace a file atomically and durably, and return its path. A symbolic link is replaced, not followed.

    Args:
        owner: If this process is root, the file gets the user and group of this other file.

    Raises:
        OSError: Its `filename` is `path`.
    """
    try:
        descriptor, temporary_path = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        try:
            with open(descriptor, "w", encoding="utf-8") as file:
                os.fchmod(descriptor, mode)
                if owner is not None and os.geteuid() == 0:
                    os.fchown(descriptor, owner.st_uid, owner.st_gid)
                file.write(text)
                file.flush()
                _platform.fsync(descriptor)
            os.replace(temporary_path, path)
        finally:
            Path(temporary_path).unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    return path


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        _platform.fsync(descriptor)
    finally:
        os.close(descriptor)
