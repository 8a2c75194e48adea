"""Standard output and standard error of the broker process, which never make the caller wait for their reader."""

from __future__ import annotations

import atexit
import logging
import os
import select  # noqa: TID251 - process set-up
import stat
import sys
import threading
import time
from contextlib import suppress
from functools import cache
from logging.handlers import QueueHandler, QueueListener
from queue import Empty, SimpleQueue  # noqa: TID251 - process set-up
from typing import Any, TextIO

logger = logging.getLogger(__name__)

MAX_QUEUED_BYTES = 2 * 1024 * 1024
WRITE_BYTES = 64 * 1024
DRAIN_TIMEOUT_S = 3.0

_writers: list[OutputWriter] = []


class OutputWriter(QueueListener):
    """A text stream whose thread writes to a pipe, socket or terminal.

    A full queue drops its oldest lines, because the newest ones explain an exit.
    """

    def __init__(self, stream: TextIO) -> None:
        # A finalizer may log during any call, so the queue and the lock must be reentrant.
        self._queue: SimpleQueue[bytes] = SimpleQueue()
        self._lock = threading.RLock()  # noqa: TID251
        super().__init__(self._queue)
        self._descriptor, self.encoding = stream.fileno(), stream.encoding
        self.unwritten_bytes = 0
        self._dropped_count = 0

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._descriptor

    def flush(self) -> None:
        """Do nothing. See `drain_output`."""

    def write(self, text: str) -> int:
        """Queue text, from any thread."""
        data = text.encode(self.encoding, "backslashreplace")
        with self._lock:
            with suppress(Empty):
                while self.unwritten_bytes + len(data) > MAX_QUEUED_BYTES:
                    oldest = self._queue.get_nowait()
                    self.unwritten_bytes -= len(oldest)
                    self._dropped_count += oldest.count(b"\n")
            self.unwritten_bytes += len(data)
            self._queue.put(data)
        return len(text)

    def handle(self, record: Any) -> None:
        """Write an item and those behind it. One write per line could not keep up, because each one loses the GIL."""
        data = bytearray(record)
        with suppress(Empty):
            while len(data) < WRITE_BYTES:
                data += self._queue.get_nowait()
        size = len(data)
        with suppress(OSError):  # the reader has exited
            while data:
                try:
                    del data[: os.write(self._descriptor, data)]
                except BlockingIOError:  # another process has made the shared descriptor non-blocking
                    select.select([], [self._descriptor], [])
        with self._lock:
            dropped_count, self._dropped_count = self._dropped_count, 0
        if dropped_count:
            logger.warning("dropped log lines because their reader was too slow count=%d", dropped_count)
        with self._lock:
            self.unwritten_bytes -= size


class _LineQueueHandler(QueueHandler):
    def enqueue(self, record: logging.LogRecord) -> None:
        self.queue.write(f"{record.msg}\n")  # type: ignore[attr-defined]


@cache
def open_output() -> logging.Handler:
    """Make `sys.stderr` non-blocking, and return a handler for standard output."""
    stdout = _start_writer(sys.stdout)
    # One queue for one reader keeps the lines in order. With two readers, neither waits for the other.
    is_shared = stdout is not None and sys.stderr is not None and os.path.sameopenfile(1, 2)
    sys.stderr = (stdout if is_shared else _start_writer(sys.stderr)) or sys.stderr
    atexit.register(drain_output)
    return logging.StreamHandler(sys.stdout) if stdout is None else _LineQueueHandler(stdout)  # type: ignore[arg-type]


def _start_writer(stream: TextIO | None) -> OutputWriter | None:
    """Return None for a regular file. It has no reader to wait for, and direct writes survive SIGKILL."""
    if stream is None or stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        return None
    writer = OutputWriter(stream)
    try:
        writer.start()
    except RuntimeError:  # no thread is available, which startup must be able to report
        return None
    _writers.append(writer)
    return writer


def drain_output(timeout_s: float = DRAIN_TIMEOUT_S) -> None:
    """Wait until the queued lines are written. Call it before `os._exit`, which skips the exit handlers."""
    deadline_s = time.monotonic() + timeout_s  # noqa: TID251 - process exit
    while any(writer.unwritten_bytes for writer in _writers) and time.monotonic() < deadline_s:  # noqa: TID251
        time.sleep(0.002)  # noqa: TID251
