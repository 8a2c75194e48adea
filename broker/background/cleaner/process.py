"""Entry point of the cleaner child process, which keeps compaction off the broker's event loop and heap.

The process only reads source segments and writes `.cleaned` files; the broker decides whether they replace the source
segments. Keep the imports of this module minimal, because the process is started on demand.

Three independent mechanisms ensure that the process exits with the broker:

- Linux kills the process when the broker thread that spawned it exits.
- The thread that receives requests terminates the process on EOF.
- The progress callback terminates the process if the parent PID has changed.

The process runs at low priority and is the OOM killer's preferred victim. It ignores SIGINT and SIGTERM, because the
broker kills it during shutdown.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from queue import SimpleQueue  # noqa: TID251 - the child's own set-up
from typing import Any

from odradek.broker.background.cleaner.ipc import (
    CleanerMessage,
    CleanFailure,
    CleanFailureKind,
    CleanRequest,
    CleanSuccess,
    IpcDecoder,
    ProgressReport,
    SetRateRequest,
    encode_message,
)
from odradek.broker.runtime.child_process import configure_child
from odradek.storage.compaction.rewrite import clean_segments
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import DISK_FAILURE_ERRNOS, UncleanableLog

REPORT_INTERVAL_NS = 500_000_000
MAX_SLEEP_SECONDS = 0.5
"""Longest single sleep while throttled. Bounds the delay in noticing a rate change."""
RECEIVE_BYTES = 65_536

CleanFunction = Callable[[Any, Callable[[Any], None]], Any]
"""A function that takes a cleaning task and a progress callback, and returns the task's result."""


class CleanerThrottler:
    """Limits the process's I/O rate by sleeping."""

    def __init__(self, now_ns: Callable[[], int], sleep: Callable[[float], None]) -> None:
        self._now_ns = now_ns
        self._sleep = sleep
        self._bytes_per_second = float("inf")  # set by the thread that receives requests
        self._last_check_ns = now_ns()
        self._throttled_until_ns = self._last_check_ns
        self._total_bytes = 0  # bytes that the current task has read and written

    def set_rate(self, bytes_per_second: float) -> None:
        """Change the rate limit, effective immediately."""
        self._bytes_per_second = max(bytes_per_second, 1.0)

    def reset(self) -> None:
        """Start counting for a new task. Idle time does not accumulate credit."""
        self._total_bytes = 0
        self._last_check_ns = self._now_ns()

    def maybe_throttle(self, total_bytes: int) -> None:
        """Sleep until the task's cumulative `total_bytes` of reads and writes are within the rate limit."""
        new_bytes, self._total_bytes = total_bytes - self._total_bytes, total_bytes
        rate = self._bytes_per_second
        self._throttled_until_ns = max(self._throttled_until_ns, self._last_check_ns) + int(new_bytes * 1e9 / rate)
        while (wait_ns := self._throttled_until_ns - self._now_ns()) > 0:
            self._sleep(min(wait_ns / 1e9, MAX_SLEEP_SECONDS))
            if self._bytes_per_second != rate:
                self._throttled_until_ns = self._now_ns()
        self._last_check_ns = self._now_ns()


class CleanerProgressReporter:
    """Progress callback that throttles the task, reports to the broker and exits if the broker has died."""

    def __init__(
        self,
        throttler: CleanerThrottler,
        send: Callable[[CleanerMessage], None],
        now_ns: Callable[[], int],
        parent_pid: int,
    ) -> None:
        self._throttler = throttler
        self._send = send
        self._now_ns = now_ns
        self._parent_pid = parent_pid
        self._last_sent_ns = 0

    def __call__(self, progress: Any) -> None:
        """Handle one progress update."""
        if os.getppid() != self._parent_pid:
            os._exit(0)
        self._throttler.maybe_throttle(progress.bytes_read + progress.bytes_written)
        now_ns = self._now_ns()
        if progress.completed_group is not None or now_ns - self._last_sent_ns >= REPORT_INTERVAL_NS:
            self._last_sent_ns = now_ns
            self._send(ProgressReport(progress))


def run_task(clean: Callable[[], Any]) -> CleanSuccess | CleanFailure:
    """Run a task and convert its result or exception into a response."""
    try:
        return CleanSuccess(clean())
    except BadSector as error:
        return CleanFailure(CleanFailureKind.BAD_SECTOR, str(error), error.filename)
    except Exception as failure:  # Every error is sent to the broker, which decides how to handle it.
        # UncleanableLog is an expected error, so it needs no traceback.
        details = "" if isinstance(failure, UncleanableLog) else traceback.format_exc()
        return CleanFailure(classify_failure(failure), f"{type(failure).__name__}: {failure}", details)


def classify_failure(failure: Exception) -> CleanFailureKind:
    """Classify an exception. As in Kafka, anything but an I/O or memory error is attributed to the data."""
    if isinstance(failure, MemoryError):
        return CleanFailureKind.TRANSIENT
    cause = failure if isinstance(failure, OSError) else failure.__cause__
    if isinstance(cause, OSError):
        return CleanFailureKind.DISK if cause.errno in DISK_FAILURE_ERRNOS else CleanFailureKind.TRANSIENT
    return CleanFailureKind.DATA


def serve(clean: CleanFunction, input_fd: int, output_fd: int, parent_pid: int) -> None:
    """Run tasks sequentially until the broker closes the socket."""
    clock = SystemClock()
    throttler = CleanerThrottler(clock.monotonic_ns, time.sleep)  # noqa: TID251 - the child's own set-up
    requests: SimpleQueue[CleanRequest] = SimpleQueue()
    threading.Thread(target=_receive_requests, args=(input_fd, requests.put, throttler), daemon=True).start()  # noqa: TID251 - the child's own set-up

    def send(message: CleanerMessage) -> None:
        _write(output_fd, encode_message(message))

    while True:
        request = requests.get()
        throttler.reset()
        reporter = CleanerProgressReporter(throttler, send, clock.monotonic_ns, parent_pid)
        send(run_task(lambda task=request.task, report=reporter: clean(task, report)))  # type: ignore[misc]


def _receive_requests(input_fd: int, enqueue: Callable[[CleanRequest], None], throttler: CleanerThrottler) -> None:
    """Receive requests until EOF, then exit the process immediately."""
    decoder = IpcDecoder()
    try:
        while data := os.read(input_fd, RECEIVE_BYTES):
            for message in decoder.feed(data):
                if isinstance(message, CleanRequest | SetRateRequest):
                    throttler.set_rate(message.bytes_per_second)
                if isinstance(message, CleanRequest):
                    enqueue(message)
    finally:
        os._exit(0)


def _write(output_fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        try:
            view = view[os.write(output_fd, view) :]
        except ConnectionError:
            os._exit(0)


def clean_log(task: Any, report: Callable[[Any], None]) -> Any:
    """Compact one log on the real file system."""
    return clean_segments(task, PosixFileSystem(), SystemClock(), report=report)


def main(clean: CleanFunction = clean_log) -> None:
    """Serve cleaning requests from the parent process."""
    parent_pid = int(sys.argv[1])
    configure_child(parent_pid)
    gc.disable()  # compaction allocates millions of tuples but creates no cycles
    output_fd = os.dup(1)
    os.dup2(2, 1)  # keep stray prints out of the message stream
    serve(clean, 0, output_fd, parent_pid)


if __name__ == "__main__":
    main()
