"""Delayed unlinking of `.deleted` files.

All logs of a broker share one queue, which is accessed only on the event loop thread. The unlinking itself may run in
any thread. Deadlines are monotonic and fixed when scheduled, so changes to `file.delete.delay.ms` or the wall clock do
not affect them. The queue is lost in a crash; loading a log removes its `.deleted` files.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

from odradek.storage.env.fs import FileSystem
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.quarantine import QUARANTINE_DIR

logger = logging.getLogger(__name__)

MAX_DELAYED_FILES = 100_000
"""Beyond this many files, those with the latest deadlines are due now, so that a long delay cannot exhaust memory."""


class FileDeletionQueue:
    """File paths ordered by deletion deadline."""

    __slots__ = ("_file_count", "_pending", "_sequence", "_warnings")

    def __init__(self) -> None:
        self._pending: list[tuple[int, int, Sequence[str]]] = []  # heap of (deadline, sequence, paths)
        self._sequence = 0
        self._file_count = 0
        self._warnings = LogRateLimiter(600_000)

    def schedule(self, due_ms: int, paths: Sequence[str]) -> None:
        """Schedule files for deletion at `due_ms` on the monotonic clock."""
        if paths:
            self._sequence += 1
            self._file_count += len(paths)
            heappush(self._pending, (due_ms, self._sequence, paths))

    def pop_due(self, now_ms: int) -> list[str]:
        """Remove the files whose deadline has passed from the queue, and those that exceed its capacity.

        Args:
            now_ms: Current time on the monotonic clock, in milliseconds.

        Returns:
            The paths that the caller must unlink. The overdue ones are first, in the order of their deadlines.
        """
        due: list[str] = []
        while self._pending and self._pending[0][0] <= now_ms:
            due += heappop(self._pending)[2]
        if self._file_count - len(due) > MAX_DELAYED_FILES:
            if self._warnings.allow(now_ms):
                logger.warning("unlinking deleted segments before file.delete.delay.ms max_files=%d", MAX_DELAYED_FILES)
            self._pending.sort()  # a sorted list is also a heap
            while self._file_count - len(due) > MAX_DELAYED_FILES:
                due += self._pending.pop()[2]
        self._file_count -= len(due)
        return due

    def list_paths(self, log_dir: str) -> list[str]:
        """Return the queued files of a log directory."""
        prefix = log_dir + os.sep
        return [path for _, _, paths in self._pending if paths[0].startswith(prefix) for path in paths]

    def expedite(self, log_dir: str) -> None:
        """Make the queued files of a log directory due now."""
        prefix = log_dir + os.sep
        self._pending = sorted(  # a sorted list is also a heap
            (0 if paths[0].startswith(prefix) else due_ms, sequence, paths) for due_ms, sequence, paths in self._pending
        )

    def next_due_ms(self) -> int | None:
        """Return the earliest deadline in monotonic ms, or None if the queue is empty."""
        return self._pending[0][0] if self._pending else None

    def __len__(self) -> int:
        """Return the number of queued files."""
        return self._file_count


def unlink_files(fs: FileSystem, paths: Iterable[str]) -> None:
    """Unlink files, ignoring missing ones. Blocks on disk I/O; may run in any thread.

    Args:
        paths: The files to unlink, usually from `FileDeletionQueue.pop_due`.

    Raises:
        StorageFailure: A file could not be unlinked.
    """
    for path in paths:
        try:
            fs.unlink(path)
        except OSError as error:
            raise StorageFailure(f"cannot unlink {path}: {error}", path) from error


def remove_log_files(fs: FileSystem, path: str, *, keep: str | None = None) -> None:
    """Remove a partition directory's files and quarantine, and the directory unless it has other subdirectories.

    Args:
        path: The partition directory.
        keep: The name of a file to keep, together with the directory.

    Raises:
        OSError: Listing the directory or unlinking a file failed. A failure to remove the directory is only logged.
    """
    for entry in fs.list_dir(path):
        if not entry.is_dir and entry.name != keep:
            fs.unlink(os.path.join(path, entry.name))
        elif entry.name == QUARANTINE_DIR:
            remove_log_files(fs, os.path.join(path, entry.name))
    try:
        if keep is None:
            fs.remove_dir(path)
    except OSError as error:
        logger.warning("cannot remove directory of deleted log path=%s reason=%s", path, error)
