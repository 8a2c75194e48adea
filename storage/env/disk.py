"""The state of the disk behind a log directory: whether it is full or stalled, and its emergency space.

Another process can fill a disk between two checks of its free space. Deleting a topic and starting the broker then
still need a few blocks. This emergency space is allocated beyond the end of the `.lock` file, where Kafka and backup
tools ignore it, and is released in steps when an operation fails for lack of space.
"""

from __future__ import annotations

import errno
import os
import sys
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from odradek.storage.env.held_files import HeldFiles
from odradek.storage.env.io_queue import IoQueue
from odradek.storage.env.io_tracker import IoTracker
from odradek.storage.env.posix import PosixFileSystem, PosixLock
from odradek.storage.env.threads import SYSTEM_THREADS, Thread, Threads
from odradek.storage.errors import SPACE_ERRNOS, DiskBusy, DiskFull, StorageFailure, SyncFailed

MAX_EMERGENCY_BYTES: Final = 16 * 1024 * 1024
EMERGENCY_STEP_BYTES: Final = 128 * 1024
STALL_POLL_INTERVAL_S: Final = 0.025
MIN_CALL_TIMEOUT_S: Final = 0.5
MAX_PAST_STALLS: Final = 1_000
BUDGET_STEPS: Final = 20
_BLOCK_BYTES: Final = 4096
_METADATA_LOG: Final = "/__cluster_metadata-0"


class PastStall(NamedTuple):
    """A period in which a disk was overdue: its end in monotonic time, and the duration of its longest operation."""

    end_s: float
    duration_s: float


class DiskBudget:
    """Counts the bytes written to a log directory that has a disk budget. Only the event loop thread changes it.

    Args:
        request_check: Called when a step has been written or the budget is used up. See `DiskBudgetManager`.
    """

    def __init__(self, request_check: Callable[[], None]) -> None:
        self._request_check = request_check
        self._step_start_bytes = 0
        self._max_written_bytes = 0
        self.written_bytes = 0
        self.max_bytes = 0  # 0 until the first check
        self.step_bytes = 0
        self.is_used_up = True  # producers wait for a check
        self.is_exhausted = False  # the check could free nothing, so producers get an error instead
        self.needs_compaction = False  # the next step would be a deletion, so the cleaner lowers its dirty ratio

    def charge(self, size_bytes: int) -> None:
        """Count a write."""
        self.written_bytes += size_bytes
        self.is_used_up = self.written_bytes >= self._max_written_bytes
        if self.is_used_up or self.written_bytes >= self._step_start_bytes + self.step_bytes:
            self._request_check()

    def start_step(self) -> None:
        """Make the next check due after another `step_bytes`."""
        self._step_start_bytes = self.written_bytes

    def update(self, *, max_bytes: int, max_written_bytes: int) -> None:
        """Set the budget, and the value of `written_bytes` at which it is used up."""
        self.max_bytes, self.step_bytes = max_bytes, max_bytes // BUDGET_STEPS
        self._max_written_bytes = max_written_bytes
        self.is_used_up = self.written_bytes >= max_written_bytes


class Disk:
    """The disk of one log directory.

    Args:
        path: The log directory.
        is_isolated: Whether the event loop uses the directory through an IoQueue.
        threads: Provides the threads and locks of everything that uses this disk.
    """

    def __init__(self, path: str, *, is_isolated: bool = False, threads: Threads = SYSTEM_THREADS) -> None:
        self.path = path
        self.threads = threads
        self.tracker = IoTracker(threads)
        self.queue = IoQueue(path, threads, self.tracker) if is_isolated else None
        self.is_full = False  # set by any thread, and cleared by the directory monitor
        self.is_low = False  # caches should shrink; written by the directory monitor
        self.spare_bytes = sys.maxsize  # the free space above the minimum; written by the directory monitor
        self.journal_file_bytes = 0  # the size limit of a journal file; written by the directory monitor
        self.budget: DiskBudget | None = None  # written by DiskBudgetManager
        self.held_files: HeldFiles | None = None  # set during a backup
        self.is_overdue = False  # an operation has exceeded the stall timeout; written by the stall monitor
        self.is_stalled = False  # overdue and isolated, so that work fails or skips the disk instead of waiting
        self.past_stalls: deque[PastStall] = deque(maxlen=MAX_PAST_STALLS)  # written by the stall monitor
        self.lock_path = ""  # this, `dir_lock` and `posix` are set once the directory is locked
        self.dir_lock: PosixLock | None = None
        self.posix: PosixFileSystem | None = None
        self.emergency_bytes = 0  # the target size; 0 during startup, which may use all of it
        self.waiting_bytes = 0  # size of the Produce requests that wait for this disk
        self.max_waiting_bytes = 0
        self.postponed_renames: dict[str, str] = {}  # from a partition directory's new path to its actual one
        self._rename_lock = threads.create_lock()
        self._emergency_lock = threads.create_lock()
        self._call_timeout_s = MIN_CALL_TIMEOUT_S
        self._abandoned_call: Thread | None = None

    @property
    def is_unresponsive(self) -> bool:
        """Whether the disk is stalled, or a call that `run_unless_stalled` has abandoned is not undone yet."""
        return self.is_stalled or (self._abandoned_call is not None and self._abandoned_call.is_alive())

    @property
    def is_out_of_space(self) -> bool:
        """Whether producers are rejected because the disk is full or its budget is exhausted."""
        return self.is_full or (self.budget is not None and self.budget.is_exhausted)

    @property
    def is_blocked(self) -> bool:
        """Whether accepted appends cannot be written for now, so that their producers should stop waiting."""
        return self.is_stalled or (self.queue is not None and bool(self.queue.postponed_paths))

    def unavailable_error(self) -> StorageFailure:
        """Return the transient error for an operation that is rejected because the disk is full or not responding."""
        is_full = self.is_out_of_space and not self.is_stalled
        failure = StorageFailure(f"Log directory {self.path} is {'full' if is_full else 'not responding'}.", self.path)
        failure.__cause__ = DiskFull(errno.ENOSPC, "full") if is_full else DiskBusy(errno.EBUSY, "not responding")
        return failure

    def create_space_error(self, reason: str) -> StorageFailure:
        """Return the transient error "Log directory <path> <reason>." for a write that does not fit."""
        failure = StorageFailure(f"Log directory {self.path} {reason}.", self.path)
        failure.__cause__ = DiskFull(errno.ENOSPC, "full")
        return failure

    def claim_space(self, size_bytes: int) -> None:
        """Deduct a deferred write from `spare_bytes`, or raise a transient StorageFailure if it does not fit.

        An accepted write is retried until it succeeds, and each attempt would fill the disk for all other logs.
        """
        if size_bytes > self.spare_bytes:
            raise self.create_space_error(f"has no space for {size_bytes} bytes")
        self.spare_bytes -= size_bytes

    def run_unless_stalled(self, call: Callable[[], Any], undo: Callable[[Any], None], *, is_long: bool = False) -> Any:
        """Run a blocking call for a thread that also serves other disks, and abandon it after a short timeout.

        The timeout doubles with each consecutive abandoned call, so that a retry succeeds on a disk that is only slow.

        Args:
            call: The call. Its exceptions propagate.
            undo: Receives the result if the call succeeds after it was abandoned.
            is_long: Whether the call may take any time, as long as none of its file operations stalls.

        Returns:
            The result of the call.

        Raises:
            StorageFailure: The disk is stalled or too slow. This error is transient.
        """
        if self.is_unresponsive:
            raise self.unavailable_error()
        if self.queue is None or self.queue.is_on_loop:
            return call()
        future: Future[Any] = Future()
        threads = self.threads
        thread = threads.start("disk", partial(_complete, future, call, undo))
        deadline = threads.monotonic_s() + self._call_timeout_s
        while not threads.wait(future, STALL_POLL_INTERVAL_S):
            if (self.is_stalled or (not is_long and threads.monotonic_s() >= deadline)) and future.cancel():
                self._abandoned_call = thread
                self._call_timeout_s *= 2
                raise self.unavailable_error()
        self._call_timeout_s = MIN_CALL_TIMEOUT_S
        return future.result()

    def run_on_path(self, call: Callable[[str], Any], path: str) -> Any:
        """Pass a path to a call, with the old name of its partition directory if the rename is postponed."""
        if not self.postponed_renames:
            return call(path)
        with self._rename_lock:
            renames = self.postponed_renames
            new = next((new for new in renames if (path + os.sep).startswith(new + os.sep)), None)
            return call(path if new is None else renames[new] + path[len(new) :])

    def record_rename(self, source: str, target: str, is_postponed: bool) -> None:
        """Update `postponed_renames` after a partition directory was renamed, or its rename found no space."""
        with self._rename_lock:
            actual = self.postponed_renames.get(source, source)
            if is_postponed and actual != target:
                self.postponed_renames[target] = actual
            self.postponed_renames.pop(source, None)

    def retry_renames(self, rename: Callable[[str, str], None]) -> None:
        """Call `rename` with the source and target of each postponed rename. Its errors propagate."""
        with self._rename_lock:
            for target, source in list(self.postponed_renames.items()):
                rename(source, target)
                del self.postponed_renames[target]

    def run_with_emergency_space(self, call: Callable[[], Any], path: str, is_essential: bool = False) -> Any:
        """Run an idempotent operation, releasing emergency space for as long as it finds the disk full.

        Args:
            call: The operation.
            path: The file that it changes.
            is_essential: Whether deleting data depends on the operation. This is assumed for the metadata log.

        Returns:
            The result of the call.

        Raises:
            DiskFull: No more emergency space is available for this file.
        """
        while True:
            try:
                return self.tracker.track(call)
            except OSError as error:
                if error.errno not in SPACE_ERRNOS or isinstance(error, SyncFailed):
                    raise
                self.is_full = True
                is_essential = is_essential or (_METADATA_LOG in path and ".checkpoint" not in path)
                # Half is kept for essential operations, and half of that for the next startup.
                if not self._release_emergency_space(self.emergency_bytes // (4 if is_essential else 2)):
                    raise DiskFull(error.errno, error.strerror, error.filename) from error

    def trim_emergency_space(self, max_bytes: int) -> None:
        """Release the emergency space above `max_bytes`. Blocks on disk I/O."""
        self._release_emergency_space(max_bytes + -max_bytes % _BLOCK_BYTES, step_bytes=MAX_EMERGENCY_BYTES)

    def _release_emergency_space(self, min_bytes: int, step_bytes: int | None = None) -> bool:
        posix = self.posix
        if posix is None:
            return False
        with self._emergency_lock, suppress(OSError):
            size = posix.allocated_bytes(self.lock_path)
            if max(size, posix.file_size(self.lock_path)) > min_bytes:  # a power failure can leave the file sparse
                posix.truncate(self.lock_path, size)  # blocks beyond the end of a file cannot be freed in part
                posix.truncate(self.lock_path, max(size - (step_bytes or EMERGENCY_STEP_BYTES), min_bytes))
                return posix.allocated_bytes(self.lock_path) < size
        return False

    def allocate_emergency_space(self) -> None:
        """Allocate `emergency_bytes` if the file system supports it. Blocks on disk I/O."""
        with suppress(OSError):
            if self.posix is not None and self.posix.allocated_bytes(self.lock_path) < self.emergency_bytes:
                with self._emergency_lock:
                    if self.dir_lock is not None:
                        self.dir_lock.reserve(self.emergency_bytes)

    def release(self) -> None:
        """Release the directory's lock. Waits for a running allocation, which uses the lock's descriptor."""
        with self._emergency_lock:
            lock, self.dir_lock = self.dir_lock, None
        if lock is not None:
            lock.release()


def _complete(future: Future[Any], call: Callable[[], Any], undo: Callable[[Any], None]) -> None:
    try:
        result = call()
    except Exception as failure:
        if future.set_running_or_notify_cancel():
            future.set_exception(failure)
        return
    if future.set_running_or_notify_cancel():
        future.set_result(result)
    else:
        undo(result)
