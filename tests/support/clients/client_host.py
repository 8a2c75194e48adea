"""Controls Java consumers and producers that share one JVM (`tests/support/jvm/ClientHost.java`)."""

from __future__ import annotations

import itertools
import os
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

from tests.support.services import java

SOURCE = Path(__file__).resolve().parents[1] / "jvm" / "ClientHost.java"

# Called for each consumed record with partition, offset, poll time in milliseconds and value.
RecordCallback = Callable[[int, int, float, str], None]


class JavaClientError(Exception):
    """A Java client failed. The message starts with the exception's class name."""


class ClientHost:
    """A JVM that hosts named clients."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            java.program_command(SOURCE),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "LC_ALL": "C.UTF-8"},
            text=True,
            encoding="utf-8",
        )
        self._request_ids = itertools.count()
        self._pending: dict[int, Future[str]] = {}  # added by callers, removed by the reader thread
        self._record_callbacks: dict[str, RecordCallback] = {}  # registered before the consumer starts
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def send(self, command: str, name: str, *arguments: object) -> Future[str]:
        """Send a command and return a future for its response."""
        response: Future[str] = Future()
        assert self._process.stdin is not None
        with self._lock:
            request_id = next(self._request_ids)
            self._pending[request_id] = response
            self._process.stdin.write("\t".join(map(str, (request_id, command, name, *arguments))) + "\n")
            self._process.stdin.flush()
        return response

    def call(self, command: str, name: str, *arguments: object) -> str:
        """Send a command and wait for its response, raising JavaClientError if the client fails."""
        return self.send(command, name, *arguments).result(java.TIMEOUT_S)

    def create_client(
        self, kind: str, name: str, config: dict[str, object], on_record: RecordCallback | None = None
    ) -> None:
        """Create a consumer or producer."""
        if on_record is not None:
            self._record_callbacks[name] = on_record
        self.call(kind, name, *(f"{key}={value}" for key, value in config.items()))

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            kind, *fields = line.rstrip("\n").split("\t")
            if kind == "record":
                name, partition, offset, at_us, value = fields
                self._record_callbacks[name](int(partition), int(offset), int(at_us) / 1000, value)
            elif kind == "response":
                future = self._pending.pop(int(fields[0]))
                if fields[1] == "ok":
                    future.set_result(fields[2])
                else:
                    future.set_exception(JavaClientError(fields[2]))
        for future in self._pending.values():
            future.set_exception(JavaClientError("the JVM has exited"))

    def close(self) -> None:
        """Stop the JVM."""
        java.stop_jvm(self._process)
