"""The parent side of embedding: port reservation and child process control.

This module must not import the broker, config, protocol or storage packages. Only the child loads them.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

from odradek import _compiled
from odradek.testing._messages import (
    MAX_LINE_BYTES,
    RESPONSE_TIMEOUT_S,
    STOP_TIMEOUT_S,
    BrokerFailed,
    Command,
    CommandResult,
    StartRequest,
    StartupInfo,
    decode_message,
    encode_message,
)

HOST = "127.0.0.1"

COMMAND = (sys.executable, "-P", "-m", "odradek.testing._child")


def child_environment() -> dict[str, str]:
    """Return an environment in which a child process imports the same modules as this one."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join((_compiled.ROOT, *sys.path))}


class ReservedPort:
    """Reserves a loopback port, by default a free one, across broker restarts.

    The kernel never assigns the port of a bound socket as an ephemeral port. The broker can still bind the port and
    listen on it, because this socket does not listen and both sockets set SO_REUSEADDR. This works only on Linux.
    """

    def __init__(self, number: int = 0) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((HOST, number))
        self.number: int = self._socket.getsockname()[1]

    def close(self) -> None:
        """Release the port."""
        self._socket.close()


class ProcessRunner:
    """Runs a broker in a child process. Can be started again after it stops."""

    def __init__(self, log_path: Path) -> None:
        self._log_path = log_path
        self._process: subprocess.Popen[bytes] | None = None  # set from start to stop, even if the process has died
        self._channel: socket.socket | None = None  # the child detects our exit when this socket closes
        self._command_lock = threading.Lock()
        self._pending_count = 0  # requests whose responses have not been read
        self._received = b""

    @property
    def pid(self) -> int:
        """The child's process id, or 0 if not started."""
        return self._process.pid if self._process is not None else 0

    @property
    def is_running(self) -> bool:
        """Whether the child process is alive."""
        return self._process is not None and self._process.poll() is None

    def spawn(self, *modules: str) -> None:
        """Create the child, which imports the broker and `modules` and then waits for `start`."""
        self._channel, child_socket = socket.socketpair()
        self._pending_count, self._received = 0, b""
        command, environment = (*COMMAND, *modules), child_environment()
        with child_socket, self._log_path.open("ab") as log:
            # Use a new session so that Ctrl-C reaches only the parent, which then stops the broker.
            self._process = subprocess.Popen(
                command, stdin=child_socket.fileno(), stdout=log, stderr=log, env=environment, start_new_session=True
            )

    def start(self, request: StartRequest, timeout_s: float) -> StartupInfo:
        """Start the broker and wait until it is ready, or raise BrokerFailed."""
        if self._process is None:
            self.spawn()
        try:
            response = self._request(request, timeout_s)
        except TimeoutError:
            self.kill()
            raise BrokerFailed(f"it was not ready within {timeout_s:g} s") from None
        except BaseException:  # includes KeyboardInterrupt; the child would otherwise leak
            self.kill()
            raise
        if isinstance(response, StartupInfo):
            return response
        status = self._wait_for_exit(STOP_TIMEOUT_S)
        raise BrokerFailed(response.reason if response is not None else f"its process {describe_exit_status(status)}")

    def execute(self, command: Command) -> CommandResult:
        """Send a command to the child, or raise BrokerFailed."""
        with self._command_lock:
            try:
                status: CommandResult | None = self._request(command, RESPONSE_TIMEOUT_S)
            except OSError as error:
                raise BrokerFailed(f"the broker did not respond: {error}") from None
        if status is None:
            raise BrokerFailed("the broker has exited")
        return status

    def _request(self, request: StartRequest | Command, timeout_s: float) -> Any:
        """Send a request and return the response, or None if the child exits first. May raise TimeoutError."""
        assert self._channel is not None
        self._channel.settimeout(timeout_s)
        with suppress(ConnectionError):  # the child has exited
            self._channel.sendall(encode_message(request))
            self._pending_count += 1
            while data := self._channel.recv(MAX_LINE_BYTES):
                *lines, self._received = (self._received + data).split(b"\n")
                self._pending_count -= len(lines)
                if not self._pending_count:  # earlier lines respond to calls that were interrupted
                    return decode_message(lines[-1])
        return None

    def stop(self) -> None:
        """Stop the child with SIGTERM and raise BrokerFailed unless it exits cleanly."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            status = self._wait_for_exit(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
            raise BrokerFailed(f"it did not stop within {STOP_TIMEOUT_S:g} s and was killed") from None
        if status:
            raise BrokerFailed(f"its process {describe_exit_status(status)}")

    def kill(self) -> None:
        """Kill the child with SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._wait_for_exit(None)

    def _wait_for_exit(self, timeout_s: float | None) -> int:
        assert self._process is not None
        status = self._process.wait(timeout_s)
        self._process = None
        if self._channel is not None:
            self._channel.close()
        return status


def describe_exit_status(status: int) -> str:
    """Describe a process's return code, e.g. "was killed by signal 9" for -9."""
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
