"""File descriptor and memory limits of the process.

Log segments get up to a quarter of the descriptors, a fixed number is reserved for other files, and connections get the
rest. Without this budget, too many clients could make a file open fail and take a log directory offline.

The memory limit is the minimum of physical memory and the limits of the process's cgroup and its ancestors, read at the
conventional mount points from `memory.max` (v2) or `memory.limit_in_bytes` (v1).
"""

from __future__ import annotations

import os
import resource
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import PurePosixPath

from odradek.storage.segment.open_files import FILES_PER_SEGMENT

RESERVED_FDS = 256
"""Descriptors for checkpoints, snapshots, sealed segment flushes, listeners and pipes. Fewer under a low limit."""
MAX_OPEN_SEGMENTS = 4096
"""Above this count, reopening files is cheaper than keeping them open."""
MIN_OPEN_SEGMENTS = 8

CGROUP_V2_ROOT = PurePosixPath("/sys/fs/cgroup")
CGROUP_V1_ROOT = PurePosixPath("/sys/fs/cgroup/memory")
PROC_SELF_CGROUP = "/proc/self/cgroup"

PAGE_CACHE_FRACTION = 0.5
"""The default page cache budget for written data, as a fraction of the memory limit."""

ReadText = Callable[[str], str]


def raise_fd_limit() -> int:
    """Raise the soft descriptor limit to the hard limit, as the JVM does, and return the resulting limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the OS may enforce a lower maximum
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return get_fd_limit()


def get_fd_limit() -> int:
    """Return the soft file descriptor limit, or sys.maxsize if it is unlimited."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def max_open_segments(fd_limit: int) -> int:
    """Return how many segments may keep their files open.

    Args:
        fd_limit: The process's file descriptor limit.
    """
    return max(MIN_OPEN_SEGMENTS, min(MAX_OPEN_SEGMENTS, fd_limit // 4 // FILES_PER_SEGMENT))


def first_reserved_fd(fd_limit: int) -> int:
    """Return the lowest descriptor number that connections may not use.

    The kernel allocates the lowest free number, so reaching this one means that all lower ones are in use.

    Args:
        fd_limit: The process's file descriptor limit.
    """
    return fd_limit - max_open_segments(fd_limit) * FILES_PER_SEGMENT - min(RESERVED_FDS, fd_limit // 4)


def current_thread_predicate() -> Callable[[], bool]:
    """Return a predicate that is true only in the thread that called this function."""
    owner_id = threading.get_ident()
    return lambda: threading.get_ident() == owner_id


def read_text(path: str) -> str:
    """Return the contents of a small text file, or raise OSError."""
    with open(path, encoding="ascii", errors="replace") as file:
        return file.read()


def default_page_cache_bytes() -> int:
    """Return the default page cache budget for written data, in bytes."""
    return int(memory_limit_bytes() * PAGE_CACHE_FRACTION)


def memory_limit_bytes(read: ReadText = read_text, physical_bytes: int | None = None) -> int:
    """Return the lowest memory limit that applies to this process."""
    limit = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if physical_bytes is None else physical_bytes
    for path in _iter_limit_files(read):
        try:
            limit = min(limit, int(read(path)))
        except (OSError, ValueError):
            continue  # the cgroup is not visible here, or its limit is "max"
    return limit


def _iter_limit_files(read: ReadText) -> Iterator[str]:
    """Yield the limit files of the process's cgroups and their ancestors, including a container's root."""
    try:
        lines = read(PROC_SELF_CGROUP).splitlines()
    except OSError:
        lines = []
    for line in lines:
        _, _, rest = line.partition(":")
        controllers, _, group = rest.partition(":")
        if not controllers:
            yield from _iter_ancestor_files(CGROUP_V2_ROOT, group, "memory.max")
        elif "memory" in controllers.split(","):
            yield from _iter_ancestor_files(CGROUP_V1_ROOT, group, "memory.limit_in_bytes")


def _iter_ancestor_files(root: PurePosixPath, group: str, name: str) -> Iterator[str]:
    cgroup_dir = root / group.lstrip("/")
    for directory in (cgroup_dir, *cgroup_dir.parents):
        if directory.is_relative_to(root):
            yield str(directory / name)
