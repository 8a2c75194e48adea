"""Runs the event loop's file operations on one log directory in a thread, so that a hung disk cannot block the loop.

The queue's thread runs the operations in order. For the event loop, there are three kinds:

- Writes, truncations and closes are only queued. Consecutive writes to a file are merged, and reads include them.
- Other changes, such as a rename, are awaited briefly. After that they are treated as successful and stay queued.
- Reads that miss the page cache are awaited briefly. After that they raise DiskBusy.

The files therefore lag behind the logs, as if the process had been killed a little earlier. An append is acknowledged
only after `notify` reports it as written, and other threads wait for earlier operations before they use the directory.

The event loop also waits for its writes once per iteration, but only as long as writes to the page cache should take.
If both threads ran in parallel, they would exchange the GIL at every system call, which costs more than the writes.

An asynchronous operation cannot report an error to its caller. The queue retries it on a full disk, and otherwise
fails the directory. Writes and file creations that find no space are postponed, so that reads and deletions can
overtake them.

Before the queue starts, the thread that runs startup waits for each operation, but only until a timeout. The directory
is then abandoned, and all operations on it fail.

See docs/design/adr/0023-disk-isolation.md.
"""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty
from typing import Any, Final, Protocol

from odradek._platform import read_resident
from odradek.storage.env.fs import Buffer, File, FileCounter
from odradek.storage.env.io_tracker import IoTracker
from odradek.storage.env.threads import BlockingQueue, Threads, WorkerSignal
from odradek.storage.errors import DiskBusy, DiskFull, StorageFailure

MAX_WAIT_S: Final = 0.04
WAIT_WINDOW_S: Final = 0.2
FAST_WAIT_S: Final = 0.002
"""The event loop waits for a disk for at most MAX_WAIT_S per window. Waits up to FAST_WAIT_S are not counted."""
MAX_QUEUED_BYTES: Final = 8 * 1024 * 1024
"""Producers wait while a directory has more unwritten data than this."""
MAX_MERGED_BYTES: Final = 256 * 1024
"""A write of this size starts immediately instead of at the end of the event loop iteration."""
RETRY_INTERVAL_S: Final = 0.1
MIN_WRITE_WAIT_S = 0.0005
MAX_WRITE_WAIT_S = 0.005
WAIT_PER_WRITE_S: Final = 30e-6
WAIT_PER_BYTE_S: Final = 2e-9
"""The wait for writes is the minimum plus these generous estimates for the page cache, up to the maximum."""
WRITE_WAIT_BACKOFF: Final = 10
"""After a wait for writes times out, the event loop skips such waits for this multiple of the timeout."""
_NO_DATA: Final = bytearray()


class EventLoop(Protocol):
    """The part of an asyncio event loop that the queue needs."""

    def call_soon(self, callback: Callable[[], object], /) -> object:
        """Run a callback in the next iteration."""

    def call_soon_threadsafe(self, callback: Callable[[], object], /) -> object:
        """Schedule a callback from another thread."""


class _Operation:
    """A queued call, or a write of `data` if `call` is None. `file` is set for the kinds that can be postponed."""

    def __init__(self, call: Callable[[], Any] | None, path: str, file: QueuedFile | None = None) -> None:
        self.call = call
        self.path = path
        self.file = file
        self.position = 0
        self.data = _NO_DATA
        self.batch_number = 0
        self.is_cleanup = False  # runs even if the directory has failed
        self.when_full: Callable[[], None] | None = None  # replaces `call` if that finds no space and is not awaited
        self.is_read = False
        self.is_open = False  # opens `file`, and may create it
        self.waiter: BlockingQueue[tuple[Any, Exception | None]] | None = None


class _Batch:
    """Operations that are passed to the thread together, and the callbacks (with their arguments) to run afterwards."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.operations: list[_Operation] = []
        self.callbacks: dict[Callable[[int], None], int] = {}
        self.size_bytes = 0
        self.waiter: BlockingQueue[None] | None = None  # set while the event loop waits for the batch


class IoQueue:
    """The queued operations of one log directory. Until `start`, every call runs in the calling thread.

    Args:
        path: The log directory.
    """

    def __init__(self, path: str, threads: Threads, tracker: IoTracker) -> None:
        self.path = path
        self._threads = threads
        self._get_thread_id = threads.current_id
        self._monotonic_s = threads.monotonic_s
        self.failure: Exception | None = None  # once set, nothing more is written
        self.queued_bytes = 0
        self.is_abandoned = False
        self._startup_thread = 0
        self._startup_timeout_s = 0.0
        self._loop: Any = None
        self._loop_thread = 0
        self._on_failure: Callable[[StorageFailure], None] = lambda failure: None
        self._tracker = tracker
        self._submitted: deque[_Batch] = deque()
        self._wakeup: WorkerSignal | None = None  # set by `start`
        # Idle files are closed in a second thread, because the first may be waiting for a free descriptor.
        self._closes: BlockingQueue[Callable[[], None] | None] = self._threads.create_queue()
        self._condition = threads.create_condition()
        self._waiting_thread_count = 0  # guarded by the condition
        # Written by the event loop.
        self._open_batch: _Batch | None = None
        self._batches: deque[_Batch] = deque()  # whose callbacks have not run
        self._last_number = 0
        self._overdue_number = 0  # the loop gave up waiting for this batch, and does not wait for later ones meanwhile
        self._window_end = 0.0
        self._remaining_wait_s = 0.0
        self._is_write_scheduled = False
        self._write_backoff_end = 0.0
        self._expedite_count = 0  # calls of `expedite` in this event loop iteration
        self._is_contended = False  # the last iteration with writes had several
        # Written by the queue's thread.
        self._queue_thread = 0
        self._processed_number = 0
        self._written_number = 0  # lags while writes are postponed
        self._postponed: deque[_Operation] = deque()
        self.postponed_paths: set[str] = set()
        self._uncreated_files: list[QueuedFile] = []  # whose opening is postponed

    def limit_waits(self, timeout_s: float) -> None:
        """Until `start`, abandon the directory if one of the calling thread's operations takes `timeout_s`."""
        self._startup_thread, self._startup_timeout_s = self._get_thread_id(), timeout_s

    def abandon(self) -> None:
        """Fail all later operations, including reads, because the disk hangs during startup."""
        self.is_abandoned = True
        if self.failure is None:
            self.failure = _not_responding()

    def start(self, loop: EventLoop, on_failure: Callable[[StorageFailure], None]) -> None:
        """Queue the calling thread's operations from now on.

        Args:
            loop: The event loop that runs in the calling thread.
            on_failure: Called on the event loop if a queued operation fails permanently.
        """
        self._loop, self._loop_thread, self._on_failure = loop, self._get_thread_id(), on_failure
        self._startup_thread = 0
        wakeup = self._wakeup = self._threads.create_signal()
        wakeup.worker_id = self._threads.start("disk", partial(self._run, wakeup)).native_id or 0
        self._threads.start("disk", self._run_closes)

    def stop(self) -> None:
        """Request shutdown without blocking. The worker threads drain the queue and then exit."""
        self._submit()
        if self._wakeup is not None:
            self._wakeup.close()
        self._closes.put(None)
        self._loop_thread = 0

    @property
    def is_on_loop(self) -> bool:
        """Whether the calling thread must not block."""
        return self._get_thread_id() == self._loop_thread

    @property
    def is_backlogged(self) -> bool:
        """Whether producers must wait for queued writes."""
        return self.queued_bytes > MAX_QUEUED_BYTES

    # --- any thread ---

    def run(
        self, call: Callable[[], Any], path: str, *, is_read: bool = False, when_full: Callable[[], None] | None = None
    ) -> Any:
        """Run an operation after the queued ones.

        Args:
            call: The operation. Its exceptions propagate while it is awaited.
            path: The file or directory, for error messages.
            is_read: Whether the operation changes nothing.
            when_full: Runs instead of a retry if the operation was left in the queue and finds no space.

        Returns:
            The result of the call, or None if the event loop left a change in the queue.

        Raises:
            DiskBusy: The event loop cannot wait for a read any longer.
        """
        if self.is_abandoned:
            raise _not_responding()
        if self._get_thread_id() == self._startup_thread:
            return self._run_during_startup(partial(self.run, call, path, is_read=is_read))
        if self.is_on_loop:
            operation = _Operation(call, path)
            operation.when_full = when_full
            return self._run_with_deadline(operation, is_read)
        number = self._last_number
        if self._processed_number < number and self._get_thread_id() != self._queue_thread:
            with self._condition:
                self._waiting_thread_count += 1
                while self._processed_number < number:
                    self._condition.wait()
                self._waiting_thread_count -= 1
        if not is_read:
            self._ensure_online()
        return self._tracker.track(call)

    def _run_during_startup(self, call: Callable[[], Any]) -> Any:
        outcomes: BlockingQueue[tuple[Any, Exception | None]] = self._threads.create_queue()
        self._threads.start("disk", partial(_report_outcome, call, outcomes))
        deadline = self._monotonic_s() + self._startup_timeout_s
        while not self.is_abandoned and self._monotonic_s() < deadline:
            try:
                result, error = outcomes.get(timeout=RETRY_INTERVAL_S)
            except Empty:
                continue
            if error is not None:
                raise error
            return result
        self.abandon()
        raise _not_responding()

    def open(self, file: QueuedFile, call: Callable[[], None]) -> None:
        """Like `run`, to open or create `file`. The call is postponed if it finds no space and is not awaited."""
        if self.is_on_loop:
            operation = _Operation(call, file.path, file)
            operation.is_open = True
            self._run_with_deadline(operation, False)
        else:
            self.run(call, file.path)

    def find_uncreated(self, path: str) -> list[QueuedFile]:
        """Return the files at or below `path` whose creation waits for space."""
        return [
            file
            for file in self._uncreated_files
            if not file.is_deleted and (file.path == path or file.path.startswith(path + os.sep))
        ]

    def ensure_created(self, path: str) -> None:
        """Raise DiskFull if the creation of a file at or below `path` waits for space."""
        if self.find_uncreated(path):
            raise _disk_full(path)

    def ensure_renamed(self, directory: str) -> None:
        """Raise DiskFull if the rename of a file in `directory` waits for space."""
        for file in self.find_uncreated(directory):
            if file.is_rename_target and os.path.dirname(file.path) == directory:
                raise _disk_full(directory)

    def cancel_creation(self, path: str) -> None:
        """Drop the postponed creations at or below `path`, which is being deleted, and the writes to those files."""
        for file in self.find_uncreated(path):
            file.is_deleted = True

    def clean_up(self, close: Callable[[], None], file: QueuedFile | None = None) -> None:
        """Close a descriptor after the queued operations, even if the directory has failed.

        Args:
            close: Closes the descriptor.
            file: The file, if its writes may be postponed.
        """
        if self.is_abandoned:
            self._closes.put(close)
        elif not self.is_on_loop:
            try:
                self.run(close, self.path, is_read=True)
            except OSError:
                if not self.is_abandoned:
                    raise
        elif file is not None and file.fd >= 0 and file.last_batch_number <= self._written_number:
            self._closes.put(close)
        else:
            operation = _Operation(close, self.path if file is None else file.path, file)
            operation.is_cleanup = True
            self.add(operation)

    def is_idle(self, file: QueuedFile) -> bool:
        """Return whether `file` has no queued changes, so that the queue's thread does not hold its inode lock."""
        return file.last_batch_number <= self._processed_number

    def ensure_written(self, path: str) -> None:
        """Raise DiskFull if the file at `path` has postponed writes."""
        if path in self.postponed_paths:
            raise _disk_full(path)

    def _ensure_online(self) -> None:
        if self.failure is not None:
            raise OSError(errno.EIO, f"the log directory has failed: {self.failure}")

    # --- event loop ---

    def notify(self, callback: Callable[[int], None], argument: int = 0) -> None:
        """Run a callback on the event loop once all operations so far have succeeded.

        Args:
            callback: If it is already waiting for the same operations, only its argument is replaced.
        """
        (self._batches[-1] if self._batches else self._get_open_batch()).callbacks[callback] = argument

    def expedite(self) -> None:
        """Try to complete a request's writes and run their callbacks now, unless other requests may share the wait."""
        self._expedite_count += 1
        if self._expedite_count == 1 and not self._is_contended:
            self._submit_and_wait()

    def add(self, operation: _Operation) -> None:
        """Queue an operation without waiting for it."""
        batch = self._get_open_batch()
        operation.batch_number = batch.number
        batch.operations.append(operation)
        if operation.file is not None:
            operation.file.last_batch_number = batch.number

    def write(self, file: QueuedFile, data: Buffer, position: int) -> None:
        """Queue a copy of `data`, merged with the file's previous write if possible.

        Args:
            data: The bytes. The caller may reuse the buffer afterwards.
            position: Their position in the file. Only a write that continues the previous one is merged.
        """
        batch, write = self._get_open_batch(), file.last_write
        if write is None or write.batch_number != batch.number or write.position + len(write.data) != position:
            write = file.last_write = _Operation(None, file.path, file)
            write.position, write.data = position, bytearray(data)
            file.writes.append(write)
            self.add(write)
        else:
            write.data += data
        size = len(data)
        batch.size_bytes += size
        self.queued_bytes += size
        if len(write.data) >= MAX_MERGED_BYTES:
            self._submit()

    def _get_open_batch(self) -> _Batch:
        batch = self._open_batch
        if batch is None:
            self._last_number += 1
            batch = self._open_batch = _Batch(self._last_number)
            self._batches.append(batch)
            if not self._is_write_scheduled:
                self._is_write_scheduled = True
                self._loop.call_soon(self._end_iteration)
        return batch

    def _end_iteration(self) -> None:
        self._is_write_scheduled = False
        self._is_contended, self._expedite_count = self._expedite_count > 1, 0
        self._submit_and_wait()

    def _submit_and_wait(self) -> None:
        batch = self._open_batch
        if batch is None:
            return
        if self._submitted or self._monotonic_s() < self._write_backoff_end:  # the thread is behind
            self._submit()
            return
        expected_s = len(batch.operations) * WAIT_PER_WRITE_S + self.queued_bytes * WAIT_PER_BYTE_S
        timeout_s = min(MIN_WRITE_WAIT_S + expected_s, MAX_WRITE_WAIT_S)
        waiter = batch.waiter = self._threads.create_queue()
        self._submit()
        try:
            waiter.get(True, timeout_s)
        except Empty:
            self._write_backoff_end = self._monotonic_s() + timeout_s * WRITE_WAIT_BACKOFF
        batch.waiter = None  # first, so that one of the two threads sees the other's update
        self._run_callbacks()

    def _submit(self) -> None:
        batch, self._open_batch = self._open_batch, None
        if batch is not None and self._wakeup is not None:
            for operation in batch.operations:
                if operation.file is not None:
                    operation.file.last_write = None
            self._submitted.append(batch)
            self._wakeup.send(None if batch.waiter is None else self._is_drained)

    def _is_drained(self) -> bool:
        return self._processed_number == self._last_number

    def _run_with_deadline(self, operation: _Operation, is_read: bool) -> Any:
        started = self._monotonic_s()
        if started >= self._window_end:
            self._window_end, self._remaining_wait_s = started + WAIT_WINDOW_S, MAX_WAIT_S
        if not is_read:
            self._ensure_online()
        operation.is_read = is_read
        if self._processed_number >= self._overdue_number:
            waiter = operation.waiter = self._threads.create_queue()
            self.add(operation)
            self._submit()
            outcome = self._wait(operation, waiter, max(self._remaining_wait_s, FAST_WAIT_S))
            if self._monotonic_s() - started > FAST_WAIT_S:
                self._remaining_wait_s -= self._monotonic_s() - started
            if outcome is not None:
                result, error = outcome
                if error is not None:
                    raise error
                return result
            self._overdue_number = operation.batch_number
        elif not is_read:
            self.add(operation)
            self._submit()
        if is_read:
            raise DiskBusy(errno.EBUSY, "the disk is not responding", operation.path)
        return None

    def _wait(
        self, operation: _Operation, waiter: BlockingQueue[tuple[Any, Exception | None]], timeout_s: float
    ) -> tuple[Any, Exception | None] | None:
        try:
            return waiter.get(timeout=timeout_s)
        except Empty:
            with self._condition:  # exactly one of the two threads must handle an error
                operation.waiter = None
            return None if waiter.empty() else waiter.get()

    def _run_callbacks(self) -> None:
        while self._batches and self._batches[0].number <= self._written_number:
            batch = self._batches.popleft()
            self.queued_bytes -= batch.size_bytes
            for callback, argument in batch.callbacks.items():
                callback(argument)

    # --- the queue's thread ---

    def _run(self, wakeup: WorkerSignal) -> None:
        self._queue_thread = self._get_thread_id()
        while wakeup.receive(RETRY_INTERVAL_S if self._postponed else None):
            if self._postponed and not self._submitted:
                self._process(_Batch(self._processed_number))
            while self._submitted:
                self._process(self._submitted.popleft())

    def _run_closes(self) -> None:
        while (close := self._closes.get()) is not None:
            try:
                self._tracker.track(close)
            except OSError as error:
                self._fail(error, self.path)

    def _process(self, batch: _Batch) -> None:
        postponed = self._postponed
        if postponed:
            self._retry_postponed()
        for operation in batch.operations:
            # All later writes are postponed too, so that a log never has data after a gap.
            must_wait = bool(postponed) and (operation.call is None or operation.path in self.postponed_paths)
            if (must_wait and operation.file is not None and not operation.is_open) or not self._execute(operation):
                postponed.append(operation)
                self.postponed_paths.add(operation.path)
                if operation.is_open and operation.file is not None:
                    self._uncreated_files.append(operation.file)
        batch.operations.clear()
        self._processed_number = batch.number
        if self._waiting_thread_count:
            with self._condition:
                self._condition.notify_all()
        is_written = not postponed and self.failure is None
        if is_written:
            self._written_number = batch.number
        waiter = batch.waiter
        if waiter is not None:
            waiter.put(None)
        elif is_written:
            self._call_on_loop(self._run_callbacks)

    def _retry_postponed(self) -> None:
        postponed = self._postponed
        while postponed and self._execute(postponed[0]):
            if postponed.popleft().is_open:
                self._uncreated_files = self._uncreated_files[1:]  # other threads may be iterating over it
        self.postponed_paths = {operation.path for operation in postponed}
        for file in {operation.file for operation in postponed}:
            if file is not None:
                file.free_if_deleted()

    def _execute(self, operation: _Operation) -> bool:
        """Run an operation. Return False if it must be postponed."""
        error: Exception | None = self._tracker.track(self._attempt_with_retries, operation)
        if isinstance(error, DiskFull) and not operation.is_cleanup:
            return False
        if error is not None:
            self._fail(error, operation.path)
        return True

    def _attempt_with_retries(self, operation: _Operation) -> Exception | None:
        error = self._attempt(operation)
        if operation.when_full is not None and isinstance(error, DiskFull):
            operation.when_full()
            error = None
        while operation.file is None and isinstance(error, DiskFull):
            self._threads.sleep(RETRY_INTERVAL_S)
            self._retry_postponed()  # the operation may need a file that is not created yet
            error = self._attempt(operation)
        return error

    def _fail(self, error: Exception, path: str) -> None:
        if self.failure is None:
            self.failure = error
            self._call_on_loop(partial(self._on_failure, StorageFailure(f"cannot write {path}: {error}", path)))

    def _attempt(self, operation: _Operation) -> Exception | None:
        """Run an operation, and return its error if the queue has to handle it."""
        result: Any = None
        error: Exception | None = None
        try:
            if not operation.is_cleanup and not operation.is_read:
                self._ensure_online()
            call, file = operation.call, operation.file
            if file is None or not file.is_deleted or operation.is_cleanup:
                if call is not None:
                    result = call()
                elif file is not None:
                    file.write_oldest()
        except Exception as failure:
            error = failure
        if operation.waiter is not None:
            with self._condition:
                if operation.waiter is not None:
                    operation.waiter.put((result, error))
                    return None
        return None if operation.is_read else error

    def _call_on_loop(self, callback: Callable[[], object]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:  # the loop is closed
            return


class QueuedFile:
    """A `File` or `DirectFile` whose operations go through an IoQueue.

    Args:
        path: Path of the file. Call `attach` once it is open.
        pinned_files: Counts the file while only pins keep it open.
    """

    def __init__(self, queue: IoQueue, path: str, pinned_files: FileCounter) -> None:
        self._pinned_files = pinned_files
        self.queue = queue
        self.path = path
        self.fd = -1  # until the file is open
        self.block_bytes = 1
        self.is_rename_target = False  # a placeholder that is never opened
        self.writes: deque[_Operation] = deque()  # not yet written, oldest first
        self.last_write: _Operation | None = None  # while later writes can be merged into it
        self.last_batch_number = 0  # of the last queued change
        self._file: File | None = None
        self._pin_count = 0
        self._is_close_requested = False
        self.is_deleted = False  # its remaining changes are skipped

    def attach(self, file: File) -> None:
        """Set the underlying file."""
        self._file, self.fd = file, file.fd

    def _get_file(self) -> File:
        if self._file is None:
            self.queue.ensure_written(self.path)
            raise OSError(errno.EIO, "the file could not be opened", self.path)
        return self._file

    def read_at(self, size: int, position: int) -> bytes:
        """Read a byte range, including queued writes."""
        end = position + size
        # Copy first, because a write leaves the deque when it is in the file.
        writes = [write for write in self.writes.copy() if write.position < end] if self.writes else []
        if not writes:
            return self._read_file(size, position)
        cursor = writes[0].position
        data = self._read_file(cursor - position, position) if position < cursor else b""
        for write in writes:
            if write.position != cursor:
                break
            data += write.data[max(position - cursor, 0) : end - cursor]
            cursor += len(write.data)
        else:
            if len(data) == size:
                return data
        return self._read_in_order(size, position)

    def _read_file(self, size: int, position: int) -> bytes:
        data = read_resident(self.fd, position, size) if self.queue.is_on_loop else None
        return self._read_in_order(size, position) if data is None else bytes(data)

    def _read_in_order(self, size: int, position: int) -> bytes:
        data: bytes = self.queue.run(lambda: self._get_file().read_at(size, position), self.path, is_read=True)
        if len(data) < size:
            self.queue.ensure_written(self.path)
        return data

    def read_into(self, buffer: memoryview, position: int) -> int:
        """Read into `buffer` and return the byte count."""
        if not self.queue.is_on_loop and not self.writes:
            count: int = self.queue.run(lambda: self._get_file().read_into(buffer, position), self.path, is_read=True)
            return count
        data = self.read_at(len(buffer), position)  # an abandoned read must not modify the buffer later
        buffer[: len(data)] = data
        return len(data)

    def write_at(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position`."""
        if self.queue.is_on_loop:
            self.queue.write(self, data, position)
        else:
            self._write_now(data, position)

    def _write_now(self, data: Buffer, position: int) -> None:
        self._change(lambda file: file.write_at(data, position))

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write all `buffers` consecutively."""
        if self.queue.is_on_loop:
            self.queue.write(self, b"".join(buffers), position)
        else:
            self._change(lambda file: file.writev_at(buffers, position))

    def write_oldest(self) -> None:
        """Perform the oldest queued write, in the queue's thread."""
        write = self.writes[0]
        self._get_file().write_at(write.data, write.position)
        self.writes.popleft()

    def free_if_deleted(self) -> None:
        """Free the space of a deleted file that only its postponed writes keep open."""
        with suppress(OSError):
            if self._is_close_requested and not self._pin_count and not os.fstat(self.fd).st_nlink:
                self.is_deleted = True
                self._get_file().truncate(0)

    def truncate(self, size: int) -> None:
        """Set the file size."""
        self._change(lambda file: file.truncate(size))

    def reserve(self, size: int) -> None:
        """Allocate disk blocks. The event loop does not learn of a failure."""
        if self.queue.is_on_loop:
            self._change(partial(_try_reserve, size))
        else:
            self._change(lambda file: file.reserve(size))

    def size(self) -> int:
        """Return the file size in bytes."""
        size: int = self.queue.run(lambda: self._get_file().size(), self.path, is_read=True)
        return size

    def sync(self) -> None:
        """Make the file durable. On the event loop, this only precedes all later operations."""
        self._change(lambda file: file.sync())

    def write_and_sync(self, data: Buffer, position: int) -> None:
        """Overwrite whole blocks durably. Not for the event loop."""
        self._change(lambda file: file.write_and_sync(data, position))

    def _change(self, call: Callable[[File], None]) -> None:
        if self.queue.is_on_loop:
            self.last_write = None
            self.queue.add(_Operation(lambda: call(self._get_file()), self.path, self))
        else:
            self.queue.run(partial(self._change_now, call), self.path)

    def _change_now(self, call: Callable[[File], None]) -> None:
        # An fsync must not overtake a write, which may be postponed under the path that the file had before a rename.
        if self.queue.postponed_paths:
            raise _disk_full(self.path)
        call(self._get_file())

    def pin(self) -> None:
        """Keep the descriptor open until a matching `unpin`."""
        self._pin_count += 1

    def unpin(self) -> None:
        """Release one pin. Releasing the last pin performs a deferred close."""
        self._pin_count -= 1
        if self._is_close_requested and not self._pin_count:
            self._pinned_files.add(-1)
            self.queue.clean_up(self._close_now, self)

    def close(self) -> None:
        """Close the file after its queued operations and its last pin."""
        if self._is_close_requested:
            return
        self._is_close_requested = True
        if self._pin_count:
            self._pinned_files.add(1)
        else:
            self.queue.clean_up(self._close_now, self)

    def _close_now(self) -> None:
        self.fd = -1
        if self.is_deleted:
            self.writes.clear()
        if self._file is not None:
            self._file.close()


def _disk_full(path: str) -> DiskFull:
    return DiskFull(errno.ENOSPC, os.strerror(errno.ENOSPC), path)


def _not_responding() -> OSError:
    return OSError(errno.EIO, "the disk is not responding")


def _report_outcome(call: Callable[[], Any], outcomes: BlockingQueue[tuple[Any, Exception | None]]) -> None:
    try:
        outcomes.put((call(), None))
    except Exception as error:
        outcomes.put((None, error))


def _try_reserve(size: int, file: File) -> None:
    with suppress(OSError):
        file.reserve(size)
