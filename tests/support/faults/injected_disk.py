"""A disk that hangs or fills up without privileges, because the broker runs with patched system calls.

A fault is active while a file with its name exists next to the disk's directory.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # the broker runs this module, and should not import the test libraries
    from tests.support.brokers.process import BrokerProcess

ALLOCATING_CALLS = ("pwrite", "pwritev", "write", "mkdir")
OTHER_CALLS = (
    *("open", "close", "pread", "preadv", "sendfile", "stat", "lstat", "fstat", "statvfs", "scandir", "posix_fadvise"),
    *("ftruncate", "truncate", "rename", "unlink", "rmdir", "utime", "fsync", "fdatasync"),
)


class InjectedDisk:
    """Has the `freeze`, `thaw`, `fill` and `free` methods of a LoopDisk, but worse faults.

    A frozen disk also blocks reads and has an empty page cache. A full disk reports free space, and stays full when the
    broker releases its emergency space.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()

    def attach(self, broker: BrokerProcess) -> None:
        """Make the faults affect a broker that has not started yet."""
        command = [sys.executable, "-m", __name__, str(self.path), "serve", str(broker.properties_path)]
        broker.command = lambda: command  # type: ignore[method-assign]

    def freeze(self) -> None:
        self.path.with_suffix(".frozen").touch()

    def freeze_at(self, pattern: str) -> None:
        """Freeze the disk at the first use of a path that ends with a glob pattern."""
        self.path.with_suffix(".trigger").symlink_to(f"*{pattern}")

    def thaw(self) -> None:
        self.path.with_suffix(".trigger").unlink(missing_ok=True)
        self.path.with_suffix(".frozen").unlink(missing_ok=True)

    @contextmanager
    def hold_journal_syncs(self) -> Iterator[None]:
        """Block the syncs of the journal, but no other operation."""
        self.path.with_suffix(".held").touch()
        try:
            yield
        finally:
            self.path.with_suffix(".held").unlink()

    def fill(self) -> None:
        self.path.with_suffix(".full").touch()

    def free(self) -> None:
        for suffix in (".full", ".nocreate", ".norename"):
            self.path.with_suffix(suffix).unlink(missing_ok=True)

    def exhaust_inodes(self) -> None:
        self.path.with_suffix(".nocreate").touch()

    def fail_renames(self, pattern: str, delay_s: float = 0) -> None:
        """Make renames fail with ENOSPC after a delay until `free`, if the source ends with a glob pattern."""
        self.path.with_suffix(".norename").symlink_to(f"{delay_s} *{pattern}")

    def fail_reads(self, path: Path, position: int) -> None:
        """Make the reads of a file fail with EIO if they include a byte position."""
        self.path.with_suffix(".noread").symlink_to(f"{position} {path}")

    def fail_syncs(self) -> None:
        """Make fdatasync fail with ENOSPC, as on a full thin-provisioned volume."""
        self.path.with_suffix(".nosync").touch()


def _with_faults(module: object, name: str, root: str) -> Callable[..., Any]:
    real_call = getattr(module, name)

    def is_active(fault: str) -> bool:
        return os.access(f"{root}.{fault}", os.F_OK)

    def is_sync(args: tuple[Any, ...]) -> bool:
        return name == "fdatasync" or (name == "pwritev" and len(args) > 3)  # RWF_DSYNC

    def lacks_space(path: str, args: tuple[Any, ...]) -> bool:
        if name == "open":
            return bool(args[1] & os.O_CREAT) and is_active("nocreate") and not os.access(path, os.F_OK)
        if name == "rename":
            with suppress(FileNotFoundError):
                delay_s, pattern = os.readlink(f"{root}.norename").split(" ", 1)
                if fnmatch(path, pattern) and os.access(path, os.F_OK):
                    time.sleep(float(delay_s))
                    return True
        return (name in ALLOCATING_CALLS and is_active("full")) or (is_sync(args) and is_active("nosync"))

    def call(*args: Any, **kwargs: Any) -> Any:
        target = args[1] if name == "sendfile" else args[0]
        path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else str(target)
        if path.startswith(root + os.sep):
            with suppress(FileNotFoundError):
                if fnmatch(path, os.readlink(f"{root}.trigger")):
                    Path(f"{root}.frozen").touch()
            while is_active("frozen") or (is_sync(args) and path.endswith(".journal") and is_active("held")):
                if name == "_read_nowait":
                    raise BlockingIOError
                time.sleep(0.005)
            if name == "pread" and os.access(f"{root}.noread", os.F_OK, follow_symlinks=False):
                position, bad_path = os.readlink(f"{root}.noread").split(" ", 1)
                if path == bad_path and args[2] <= int(position) < args[2] + args[1]:
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
            if lacks_space(path, args):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real_call(*args, **kwargs)

    return call


if __name__ == "__main__":
    assert "odradek.storage.env.posix" not in sys.modules
    for call_name in (*ALLOCATING_CALLS, *OTHER_CALLS):
        setattr(os, call_name, _with_faults(os, call_name, sys.argv[1]))

    from odradek import _platform

    _platform._read_nowait = _with_faults(_platform, "_read_nowait", sys.argv[1])

    from odradek.broker.tools.cli import main

    sys.exit(main(sys.argv[2:]))
