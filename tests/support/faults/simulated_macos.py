"""Makes Python on Linux resemble Python on macOS. The kernel, and therefore its behaviour, is still Linux."""

from __future__ import annotations

import errno
import fcntl
import importlib
import os
import socket
import sys
import sysconfig
import weakref
from pathlib import Path

F_FULLFSYNC = 51
_REMOVED_PREFIXES = {
    "errno": "EUCLEAN",
    "fcntl": "F_OFD_ F_GETPIPE_SZ F_SETPIPE_SZ",
    "mmap": "MADV_HUGEPAGE MAP_POPULATE",
    "os": "O_DIRECT O_NOATIME O_PATH POSIX_FADV_ RWF_ copy_file_range eventfd fdatasync memfd_ pidfd_ pipe2 "
    "posix_fa preadv pwritev sched_getaffinity sched_set splice",
    "resource": "RUSAGE_THREAD prlimit",
    "select": "epoll",
    "socket": "MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}


def missing_attributes() -> list[tuple[object, str]]:
    """Return the (module, name) pairs that exist here but not in a Python built for macOS 10."""
    return [
        (module, name)
        for module in map(importlib.import_module, _REMOVED_PREFIXES)
        for name in dir(module)
        if name.startswith(tuple(_REMOVED_PREFIXES[module.__name__].split())) and name != "O_DIRECTORY"
    ]


class SimulatedMacOS:
    """Applies the simulation to Python processes started with `environment`, and to their children."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._sync_log = directory / "synced"
        self._sync_log.touch()
        (directory / "sitecustomize.py").write_text(f"from {__name__} import install\ninstall({str(self._sync_log)!r})")
        self.environment = {"PYTHONPATH": os.pathsep.join((str(directory), str(Path(__file__).parents[3])))}

    def synced_paths(self) -> list[Path]:
        """Return the path of every F_FULLFSYNC call so far."""
        return [Path(line) for line in self._sync_log.read_text().splitlines()]


def install(sync_log: str) -> None:
    """Irreversibly apply the simulation to this process."""
    # On macOS these load system modules that do not exist here.
    sysconfig.get_config_vars()
    for name in ("ctypes.util", "urllib.request"):
        importlib.import_module(name)
    for module, name in missing_attributes():
        delattr(module, name)
    importlib.reload(importlib.import_module("selectors"))
    sys.platform = "darwin"
    os.process_cpu_count = os.cpu_count  # since Python 3.13, the Linux version calls sched_getaffinity
    real_fcntl, real_fsync = fcntl.fcntl, os.fsync
    bound_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()

    def macos_fcntl(fd, command, argument=0):
        assert isinstance(argument, int), "structures have a different layout on macOS"
        if command != F_FULLFSYNC:
            return real_fcntl(fd, command, argument)
        real_fsync(fd)
        with open(sync_log, "a") as log:
            log.write(os.readlink(f"/proc/self/fd/{fd}") + "\n")
        return 0

    def reject_fsync(fd):
        raise AssertionError("fsync is not durable on macOS")

    def audit(event, arguments):
        if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
        if event == "ctypes.dlsym":
            assert arguments[1] not in ("fallocate", "fallocate64", "prctl", "statx", "syscall")
        if event == "socket.bind":  # SO_REUSEADDR does not allow two sockets with the same address
            if any(other.fileno() >= 0 and other.getsockname() == arguments[1] for other in bound_sockets):
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
            bound_sockets.add(arguments[0])

    fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync = F_FULLFSYNC, macos_fcntl, reject_fsync
    sys.addaudithook(audit)
