"""A child process that runs the functions of `operations` within limits, because schemas are hostile input.

This module has both the parent's handle and the child's entry point. They exchange length-prefixed pickles. The child
sends an empty message when it is ready, and then one response per request.
"""

# ruff: noqa: TID251 - an implementation of the Environment

from __future__ import annotations

import io
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple, cast

from odradek import _platform
from odradek._extras import MissingExtra, describe_missing_extras
from odradek.broker.runtime.child_process import configure_child, spawn_child
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.interfaces import P, SchemaLimitExceeded, SchemaProcessUnavailable, T

COMMAND = (sys.executable, "-P", "-c", f"from {__name__} import main; main()")
INHERITED_VARIABLES = ("LD_LIBRARY_PATH", "PYTHONDONTWRITEBYTECODE", "PYTHONHOME", "PYTHONPYCACHEPREFIX", "TMPDIR")
"""Other environment variables may hold the broker's secrets."""
NICENESS = 2
"""Less than the cleaner's, because requests wait for this process and would time out on a busy machine."""
START_TIMEOUT_S = 60
LENGTH_PREFIX_BYTES = 4
MIN_MEMORY_BYTES = 64 << 20
"""Enough for a schema with 5,000 fields."""
MIN_REPLACED_BYTES = 52 << 20
"""A process with less resident memory is always reused. The interpreter and the libraries alone take about 42 MiB."""


class ProcessLimits(NamedTuple):
    """The limits of one operation.

    Attributes:
        cpu_time_s: Unlike elapsed time, it does not depend on the machine's load.
        timeout_s: Elapsed time, for a child that is blocked or gets no CPU.
        memory_bytes: Includes the interpreter and the cached schemas.
    """

    cpu_time_s: float = 5
    timeout_s: float = 60
    memory_bytes: int = 512 << 20
    result_bytes: int = 32 << 20


DEFAULT_LIMITS = ProcessLimits()


def size_process_limits(machine_memory_bytes: int) -> ProcessLimits:
    """Return the limits of a broker's schema process, which gets an eighth of the memory within fixed bounds."""
    memory_bytes = max(MIN_MEMORY_BYTES, min(machine_memory_bytes // 8, DEFAULT_LIMITS.memory_bytes))
    return ProcessLimits(memory_bytes=memory_bytes, result_bytes=min(memory_bytes // 8, DEFAULT_LIMITS.result_bytes))


class _Response(NamedTuple):
    result: Any = None
    error: SchemaError | None = None
    is_reusable: bool = True


class _Child(NamedTuple):
    process: subprocess.Popen[bytes]
    connection: socket.socket


class SchemaProcess:
    """A child process that is started on first use, and replaced after a failure. Thread-safe."""

    def __init__(self, limits: ProcessLimits = DEFAULT_LIMITS) -> None:
        self._limits = limits
        self._lock = threading.Lock()
        self._child: _Child | None = None
        self._is_closed = False
        # Linux kills the child when the spawning thread exits, and a caller's thread may exit at any time.
        self._spawner = ThreadPoolExecutor(1, "schema-spawner")

    def run(self, operation: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a module-level function in the child. It may return built-in types, named tuples and SchemaErrors.

        Raises:
            SchemaLimitExceeded: The operation exceeded a limit, or crashed the child.
            SchemaProcessUnavailable: The child cannot be started, or a library is missing.
            SchemaError: The operation failed.
        """
        request = pickle.dumps((partial(operation, *args, **kwargs), self._limits))
        with self._lock:
            response = None
            try:
                response = self._exchange(self._ensure_started(), request)
            finally:
                if response is None or not response.is_reusable:
                    self._stop()
        if response.error is not None:
            raise response.error
        return cast(T, response.result)

    def close(self) -> None:
        """End the child and wait for its exit. A running operation fails, as do all later ones."""
        self._is_closed = True
        if (child := self._child) is not None:
            child.process.kill()
        with self._lock:
            self._stop()
        self._spawner.shutdown()

    def _ensure_started(self) -> _Child:
        if self._child is not None and self._child.process.poll() is not None:
            self._stop()
        if self._child is None and not self._is_closed:
            try:
                self._child = self._spawner.submit(_spawn).result()
                _receive(self._child.connection, 0)
            except (OSError, EOFError, ValueError) as error:
                raise SchemaProcessUnavailable(f"cannot start the schema process: {error}") from None
        if self._child is None or self._is_closed:
            raise SchemaProcessUnavailable("the schema process is closed")
        return self._child

    def _exchange(self, child: _Child, request: bytes) -> _Response:
        limits = self._limits
        try:
            child.connection.settimeout(limits.timeout_s)
            _send(child.connection, request)
            return _Response(*_DataUnpickler(io.BytesIO(_receive(child.connection, limits.result_bytes))).load())
        except TimeoutError:
            raise SchemaLimitExceeded(f"processing the schema took more than {limits.timeout_s:g} s") from None
        except (pickle.UnpicklingError, ValueError) as error:
            raise SchemaLimitExceeded(f"the result of the schema process was rejected: {error}") from None
        except (OSError, EOFError):
            self._stop()
        if self._is_closed:
            raise SchemaProcessUnavailable("the schema process is closed")
        if (status := child.process.returncode) == -signal.SIGPROF:
            raise SchemaLimitExceeded(f"processing the schema took more than {limits.cpu_time_s:g} s of CPU time")
        raise SchemaLimitExceeded(f"the schema process exited with status {status}, possibly out of memory")

    def _stop(self) -> None:
        child, self._child = self._child, None
        if child is not None:
            child.process.kill()
            child.connection.close()
            child.process.wait()


class _DataUnpickler(pickle.Unpickler):
    """Imports nothing, and creates only the project's named tuples and schema errors."""

    def find_class(self, module: str, name: str) -> type:
        found = getattr(sys.modules.get(module), name, None) if module.startswith("odradek.") else None
        if isinstance(found, type) and issubclass(found, (tuple, SchemaError)):
            return found
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed")


def _spawn() -> _Child:
    environment = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    environment["ODRADEK_PURE"] = "1"  # no operation needs the compiled modules
    parent_socket, child_socket = socket.socketpair()
    parent_socket.settimeout(START_TIMEOUT_S)
    try:
        return _Child(spawn_child(COMMAND, child_socket, environment), parent_socket)
    except BaseException:
        parent_socket.close()
        raise


def _send(connection: socket.socket, message: bytes) -> None:
    connection.sendall(len(message).to_bytes(LENGTH_PREFIX_BYTES) + message)


def _receive(connection: socket.socket, max_bytes: int) -> bytes:
    with connection.makefile("rb") as stream:  # the peers alternate, so the buffer never holds a second message
        prefix = stream.read(LENGTH_PREFIX_BYTES)
        if (size := int.from_bytes(prefix)) > max_bytes:
            raise ValueError(f"{size} bytes exceed the limit of {max_bytes}")
        if len(prefix) < LENGTH_PREFIX_BYTES or len(message := stream.read(size)) < size:
            raise EOFError("the process has exited")
        return message


# --- the child ---


def _execute(call: Callable[[], object]) -> _Response:
    try:
        return _Response(call())
    except SchemaError as error:
        return _Response(error=error)
    except (MissingExtra, ModuleNotFoundError):
        return _Response(error=SchemaProcessUnavailable(describe_missing_extras(schemas="schemas")))
    except MemoryError:
        return _Response(error=SchemaLimitExceeded("processing the schema needs too much memory"), is_reusable=False)
    except RecursionError:
        return _Response(error=SchemaLimitExceeded("the schema or the value is nested too deeply"))
    except Exception as error:  # the parent reports it
        return _Response(error=SchemaError(f"cannot process the schema: {type(error).__name__}: {error}"[:1000]))


def main() -> None:
    """Run the parent's requests until it closes the socket."""
    configure_child(int(sys.argv[-1]), NICENESS)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)  # ends the process, even inside native code
    connection = socket.socket(fileno=os.dup(0))
    connection.setblocking(True)
    null_fd = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):  # the libraries' warnings quote their input, which must not reach the broker's log
        os.dup2(null_fd, fd)
    _send(connection, b"")
    while True:
        call, limits = pickle.loads(_receive(connection, sys.maxsize))
        _platform.limit_memory(limits.memory_bytes)
        signal.setitimer(signal.ITIMER_PROF, limits.cpu_time_s)
        response = _execute(call)
        # Cached schemas must not take the memory of the next operation.
        resident_bytes, _ = _platform.read_process_usage()
        if resident_bytes > max(limits.memory_bytes // 3, MIN_REPLACED_BYTES):
            response = response._replace(is_reusable=False)
        message = pickle.dumps(response)
        signal.setitimer(signal.ITIMER_PROF, 0)
        _send(connection, message)
        del call, response, message
