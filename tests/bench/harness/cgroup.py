"""Runs a process and its children under a memory limit, as a container does. Needs a writable cgroup v1 or v2."""

import contextlib
import os
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.support.clients.raw_client import eventually

MOUNT = Path("/sys/fs/cgroup")


def _find_parent() -> Path:
    """Return the closest cgroup of this process whose children can have a memory limit."""
    paths = {}
    for line in Path("/proc/self/cgroup").read_text(encoding="ascii").splitlines():
        _, controllers, path = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), Path(path.lstrip("/")))
    if "memory" in paths:
        return MOUNT / "memory" / paths["memory"]
    for path in (paths[""], *paths[""].parents):  # in v2, a cgroup with processes cannot delegate a controller
        if "memory" in (MOUNT / path / "cgroup.subtree_control").read_text(encoding="ascii").split():
            return MOUNT / path
    raise RuntimeError("no cgroup of this process delegates the memory controller")


class MemoryCgroup:
    """A new cgroup with a memory limit and without swap."""

    def __init__(self, limit_bytes: int) -> None:
        self._path = Path(tempfile.mkdtemp(prefix="odradek-bench-", dir=_find_parent()))
        self._is_v2 = (self._path / "memory.max").exists()
        if self._is_v2:
            self._write("memory.max", limit_bytes)
            if (self._path / "memory.swap.max").exists():
                self._write("memory.swap.max", 0)
        else:
            self._write("memory.limit_in_bytes", limit_bytes)
            self._write("memory.swappiness", 0)  # unlike the global setting, this prevents swapping

    def wrap(self, command: Sequence[str]) -> list[str]:
        """Return a command line that joins the cgroup before it runs `command`."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._path / "cgroup.procs"), *command]

    def read_anonymous_bytes(self) -> int:
        """Return the memory of all processes that the kernel cannot reclaim, including shared mappings."""
        counters = self._read_counters("memory.stat")
        return counters["anon" if self._is_v2 else "rss"] + counters["shmem"]

    def count_oom_kills(self) -> int:
        return self._read_counters("memory.events" if self._is_v2 else "memory.oom_control")["oom_kill"]

    def close(self) -> None:
        """Kill the remaining processes and remove the cgroup."""

        def remove() -> bool:
            for pid in (self._path / "cgroup.procs").read_text(encoding="ascii").split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            self._path.rmdir()
            return True

        eventually(remove)

    def _write(self, name: str, value: int) -> None:
        (self._path / name).write_text(str(value), encoding="ascii")

    def _read_counters(self, name: str) -> dict[str, int]:
        lines = (self._path / name).read_text(encoding="ascii").splitlines()
        return {key: int(value) for key, value in map(str.split, lines)}
