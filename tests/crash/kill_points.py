"""Runs a broker that kills itself at a chosen file operation of a log directory move.

Usage: `python -m tests.crash.kill_points serve server.properties`.

Each mutating operation of a move has a name, such as "write future .log" or "rename to delete". New names are appended
to the file at ODRADEK_TEST_CALLS. If the file at ODRADEK_TEST_KILL contains a name, the process sends itself SIGKILL
instead of running that operation. Files are used so that a running broker can be reconfigured.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from odradek.broker.tools.cli import main
from odradek.storage.env.posix import PosixFile, PosixFileSystem

CALLS_FILE_ENV, KILL_FILE_ENV = "ODRADEK_TEST_CALLS", "ODRADEK_TEST_KILL"
_PARTITION_DIR_PATTERN = re.compile(
    r"/(?P<folder>[^/]+-\d+)(\.[0-9a-f]{32}-(?P<marker>future|delete))?(/(?P<file>[^/]*))?$"
)


class KillPoints:
    """Records named file operations and kills the process at the selected one."""

    def __init__(self, calls: Path, kill: Path) -> None:
        self._calls = calls
        self._kill = kill
        self._known: set[str] = set()

    def on_operation(self, name: str) -> None:
        if not self._calls.exists():  # the test deleted the file to restart recording
            self._known.clear()
        if name not in self._known:
            self._known.add(name)
            with self._calls.open("a") as file:
                file.write(f"{name}\n")
        if self._kill.exists() and self._kill.read_text() == name:
            os.kill(os.getpid(), signal.SIGKILL)

    def wrap(self, owner: type, method: str, get_name: Callable[..., str]) -> None:
        """Patch a file system method to report its operation before running."""
        original = getattr(owner, method)

        def wrapper(*arguments: Any, **options: Any) -> Any:
            name = get_name(*arguments, **options)
            if name:
                self.on_operation(name)
            return original(*arguments, **options)

        setattr(owner, method, wrapper)


def classify_path(path: str) -> str:
    """Return a path's role in a move, or an empty string if it has none."""
    match = _PARTITION_DIR_PATTERN.search(path)
    directory = os.path.basename(os.path.dirname(path))
    if match is None:
        is_checkpoint = "-checkpoint" in os.path.basename(path)
        return f"{os.path.basename(path)} of {directory}" if is_checkpoint else ""
    if match["folder"] == "__cluster_metadata-0":
        return "the metadata log" if match["file"] and match["file"].endswith(".log") else ""
    if match["marker"] is None:
        return ""
    if match["file"] is None:
        return match["marker"]
    return f"{match['marker']} {os.path.splitext(match['file'])[1] or match['file']}"


def operation_name(verb: str, path: str) -> str:
    label = classify_path(path)
    return f"{verb} {label}" if label else ""


def main_with_kill_points() -> int:
    points = KillPoints(Path(os.environ[CALLS_FILE_ENV]), Path(os.environ[KILL_FILE_ENV]))
    points.wrap(PosixFileSystem, "make_dirs", lambda fs, path: operation_name("mkdir", path))
    points.wrap(PosixFileSystem, "remove_dir", lambda fs, path: operation_name("remove", path))
    points.wrap(PosixFileSystem, "unlink", lambda fs, path: operation_name("unlink", path))
    points.wrap(
        PosixFileSystem, "open", lambda fs, path, create=False, **_: operation_name("create", path) if create else ""
    )
    points.wrap(PosixFileSystem, "write_file", lambda fs, path, *_, **__: operation_name("write", path))
    points.wrap(PosixFileSystem, "sync_dir", sync_operation_name)
    points.wrap(PosixFileSystem, "rename", rename_operation_name)
    for method, verb in (("write_at", "write"), ("writev_at", "write"), ("truncate", "truncate"), ("sync", "sync")):
        points.wrap(PosixFile, method, lambda file, *_, verb=verb: operation_name(verb, file.path))
    return main(sys.argv[1:])


def sync_operation_name(fs: object, path: str) -> str:
    return operation_name("sync", path) or (
        f"sync {os.path.basename(path)}" if not _PARTITION_DIR_PATTERN.search(path) else ""
    )


def rename_operation_name(fs: object, source: str, target: str) -> str:
    if classify_path(source) == "future":
        return f"rename future to {classify_path(target) or 'current'}"
    return operation_name("rename to", target)


if __name__ == "__main__":
    sys.exit(main_with_kill_points())
