"""Broker-side handle of a cleaner child process: spawn it, submit tasks, receive progress and kill it.

The process is spawned from an executor because subprocess uses `vfork`, which blocks until the child has executed its
program. That takes hundreds of milliseconds on a busy machine. The kernel kills the child when the spawning *thread*
exits, so the executor's threads must live until shutdown.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from odradek.broker.background.cleaner.ipc import (
    CleanFailure,
    CleanFailureKind,
    CleanRequest,
    CleanSuccess,
    IpcDecoder,
    MalformedIpcMessage,
    ProgressReport,
    SetRateRequest,
    encode_message,
)
from odradek.broker.runtime.child_process import spawn_child
from odradek.broker.runtime.executors import RunInExecutor

CLEANER_COMMAND = (sys.executable, "-P", "-m", "odradek.broker.background.cleaner.process")


class CleanerProcessDied(Exception):
    """The cleaner process exited during a task."""


class CleaningFailed(Exception):
    """The cleaner process reported that its task failed."""

    def __init__(self, kind: CleanFailureKind, reason: str, details: str) -> None:
        super().__init__(reason)
        self.kind = kind
        self.details = details


class CleanerWorker(Protocol):
    """A worker that cleans one log at a time."""

    @property
    def is_alive(self) -> bool:
        """Whether the worker can accept another task."""
        ...

    async def clean(self, request: CleanRequest, on_progress: Callable[[Any], None]) -> Any:
        """Run a cleaning task and return its result.

        Raises:
            CleanerProcessDied: The worker exited during the task.
            CleaningFailed: The task failed.
        """
        ...

    def set_rate(self, bytes_per_second: float) -> None:
        """Change the I/O rate limit of the running task."""
        ...

    def kill(self) -> None:
        """Terminate the worker immediately."""
        ...

    async def wait_closed(self) -> None:
        """Wait until a killed worker has exited and can no longer modify files."""
        ...


class CleanerProcess:
    """A cleaner child process, connected through a socket pair.

    Pipes are unsafe with uvloop: it closes a pipe's descriptor twice, and the second close may hit a file that another
    thread has just opened. Sockets are safe, because uvloop closes their descriptors only once.

    Args:
        process: The running child process. Use `start` to spawn one and connect to it.
        run_in_executor: Runs the blocking wait for the process's exit in another thread.
    """

    def __init__(self, process: subprocess.Popen[bytes], run_in_executor: RunInExecutor) -> None:  # noqa: TID251
        self._process = process
        self._run_in_executor = run_in_executor
        self._transport: asyncio.WriteTransport | None = None  # set by start
        self._response: asyncio.Future[Any] | None = None  # set while a task is running
        self._on_progress: Callable[[Any], None] | None = None
        self._is_closed = False  # the process was killed or closed its socket

    @classmethod
    async def start(cls, run_in_executor: RunInExecutor, command: Sequence[str] = CLEANER_COMMAND) -> CleanerProcess:
        """Spawn a cleaner process and connect to it.

        Args:
            run_in_executor: Runs the spawn in a thread that outlives the child.
            command: Command line; the broker's PID is appended.

        Returns:
            The connected process, ready for `clean`.

        Raises:
            OSError: The process could not be started.
        """
        parent_socket, child_socket = socket.socketpair()  # noqa: TID251
        try:
            process = await run_in_executor(partial(spawn_child, command, child_socket, os.environ))
        except BaseException:
            parent_socket.close()  # if the child did start, this makes it exit
            raise
        child = cls(process, run_in_executor)
        loop = asyncio.get_running_loop()
        try:
            child._transport, _ = await loop.create_connection(lambda: _Receiver(child), sock=parent_socket)
        except BaseException:
            parent_socket.detach()  # the failed transport has already closed the descriptor
            process.kill()
            raise
        return child

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process can accept another task."""
        return not self._is_closed

    async def clean(self, request: CleanRequest, on_progress: Callable[[Any], None]) -> Any:
        """Run a cleaning task and return its result.

        Raises:
            CleanerProcessDied: The process exited during the task.
            CleaningFailed: The task failed.
        """
        assert self._response is None, "the process is already running a task"
        if self._is_closed:
            raise CleanerProcessDied(await self._reap_and_describe_exit())
        assert self._transport is not None
        response = self._response = asyncio.get_running_loop().create_future()
        self._on_progress = on_progress
        self._transport.write(encode_message(request))
        try:
            message = await response
        finally:
            self._response = None
        if isinstance(message, CleanSuccess):
            return message.result
        if isinstance(message, CleanFailure):
            raise CleaningFailed(*message)
        raise CleanerProcessDied(await self._reap_and_describe_exit())

    def set_rate(self, bytes_per_second: float) -> None:
        """Change the I/O rate limit of the running task."""
        if self._transport is not None and not self._is_closed:
            self._transport.write(encode_message(SetRateRequest(bytes_per_second)))

    def kill(self) -> None:
        """Kill the process immediately."""
        self._is_closed = True
        self._process.kill()

    async def wait_closed(self) -> None:
        """Close the socket and wait for the process to exit."""
        if self._transport is not None:
            self._transport.close()
        await self._run_in_executor(self._process.wait)

    async def _reap_and_describe_exit(self) -> str:
        self.kill()  # it may have closed its socket without exiting
        status = await self._run_in_executor(self._process.wait)
        if status < 0:
            signal_number = -status
            hint = ", possibly out of memory" if signal_number == signal.SIGKILL else ""
            return f"the cleaner process was killed by signal {signal_number}{hint}"
        return f"the cleaner process exited with status {status}"

    def on_message(self, message: Any) -> None:
        """Handle a message from the child."""
        if isinstance(message, ProgressReport):
            if self._on_progress is not None:
                self._on_progress(message.progress)
        elif self._response is not None and not self._response.done():
            self._response.set_result(message)

    def on_connection_lost(self) -> None:
        """Mark the process as closed and wake the caller of `clean`."""
        self._is_closed = True
        if self._response is not None and not self._response.done():
            self._response.set_result(None)


class _Receiver(asyncio.Protocol):
    """Decodes the child's output and dispatches its messages."""

    def __init__(self, child: CleanerProcess) -> None:
        self._child = child
        self._decoder = IpcDecoder()

    def data_received(self, data: bytes) -> None:
        try:
            for message in self._decoder.feed(data):
                self._child.on_message(message)
        except MalformedIpcMessage:
            self._child.kill()

    def connection_lost(self, failure: Exception | None) -> None:
        self._child.on_connection_lost()
