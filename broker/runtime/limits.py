"""Divides the process's file descriptor and memory limits among their uses.

Log segments get up to half of the descriptors, a fixed number is reserved for other files, and connections get the
rest. Otherwise too many clients could make opening a file fail, which would take a log directory offline.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from odradek._platform import memory_limit_bytes
from odradek.storage.segment.open_files import FILES_PER_SEGMENT

RESERVED_FDS = 256
"""Descriptors reserved for checkpoints, snapshots, flushes of rolled segments, listeners and pipes.

The reservation is capped at a quarter of the descriptor limit.
"""
MAX_OPEN_SEGMENT_FILES = 20_480
MIN_OPEN_SEGMENT_FILES = 8 * FILES_PER_SEGMENT

PAGE_CACHE_FRACTION = 0.5
"""The default limit on recently written log data in the page cache, as a fraction of the memory limit."""


def max_open_segment_files(fd_limit: int) -> int:
    """Return how many files the log segments may keep open.

    Args:
        fd_limit: The process's file descriptor limit.

    Returns:
        A quarter of the first 4,096 descriptors and half of the rest, within fixed bounds.
    """
    share = max(fd_limit // 4, fd_limit // 2 - 1024)
    return max(MIN_OPEN_SEGMENT_FILES, min(MAX_OPEN_SEGMENT_FILES, share))


def first_reserved_fd(fd_limit: int) -> int:
    """Return the lowest descriptor number that connections may not use.

    The kernel allocates the lowest free number, so if accept() returns this number or higher, the connection limit has
    been reached.

    Args:
        fd_limit: The process's file descriptor limit.

    Returns:
        The limit minus the descriptors reserved for segments and other files.
    """
    return fd_limit - max_open_segment_files(fd_limit) - min(RESERVED_FDS, fd_limit // 4)


def current_thread_predicate() -> Callable[[], bool]:
    """Return a predicate that is true only in the thread that called this function."""
    thread_id = threading.get_ident()
    return lambda: threading.get_ident() == thread_id


def default_page_cache_bytes() -> int:
    """Return how many bytes of recently written log data may stay in the page cache by default."""
    return int(memory_limit_bytes() * PAGE_CACHE_FRACTION)
