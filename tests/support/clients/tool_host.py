"""Runs Apache Kafka's tools in one JVM (`tests/support/jvm/ToolHost.java`), since JVM startup dominates their cost.

`run` and `run_unchecked` use one shared JVM per test process.
"""

from __future__ import annotations

import base64
import functools
import os
import select
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.services import java
from tests.support.services.java import MAIN_CLASSES

SOURCE = Path(__file__).resolve().parents[1] / "jvm" / "ToolHost.java"


class CommandResult(NamedTuple):
    """A command's exit code and output."""

    code: int
    out: str
    err: str

    @property
    def text(self) -> str:
        """Standard output followed by standard error."""
        return self.out + self.err


class ToolHost:
    """A JVM that runs tools one at a time."""

    def __init__(self, jvm_options: tuple[str, ...] = java.TOOL_OPTIONS) -> None:
        self._command = java.program_command(SOURCE, jvm_options=jvm_options)
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "LC_ALL": "C.UTF-8"},
        )

    def run_unchecked(
        self, name: str, *arguments: str, stdin: str = "", timeout_s: float = java.TIMEOUT_S
    ) -> CommandResult:
        """Run a tool by script name without checking its exit code."""
        return self._run(MAIN_CLASSES[name], arguments, stdin, timeout_s)

    def run_concurrently(
        self, name: str, count: int, *arguments: str, timeout_s: float = java.TIMEOUT_S
    ) -> CommandResult:
        """Run `count` instances of a tool concurrently. `#` in an argument becomes the instance number."""
        return self._run("ToolHost$ConcurrentRunner", (str(count), MAIN_CLASSES[name], *arguments), "", timeout_s)

    def _run(self, main_class: str, arguments: Sequence[str], stdin: str, timeout_s: float) -> CommandResult:
        if self._process.poll() is not None:  # the previous tool terminated the JVM
            self._process = self._start()
        assert self._process.stdin is not None and self._process.stdout is not None
        fields = (main_class, stdin, *arguments)
        # The "-" prefix keeps empty fields from vanishing when the line is split.
        line = " ".join(base64.b64encode(f"-{field}".encode()).decode("ascii") for field in fields)
        self._process.stdin.write(f"{line}\n".encode("ascii"))
        self._process.stdin.flush()
        ready, _, _ = select.select([self._process.stdout], [], [], timeout_s)
        if not ready:
            self._process.kill()
            self._process.wait()
        assert ready, f"timed out after {timeout_s} s: {main_class} {' '.join(arguments)}"
        response = self._process.stdout.readline().decode("ascii").split()
        assert len(response) == 3, f"{main_class}: {response}"
        code, out, err = response
        return CommandResult(int(code), *(base64.b64decode(text[1:]).decode("utf-8") for text in (out, err)))

    def close(self) -> None:
        """Stop the JVM."""
        java.stop_jvm(self._process)


@functools.cache
def shared_host() -> ToolHost:
    """Return the shared JVM. It exits with this process, when its stdin closes."""
    return ToolHost()


def run_unchecked(name: str, *arguments: str, stdin: str = "") -> CommandResult:
    """Run a tool by script name without checking its exit code."""
    return shared_host().run_unchecked(name, *arguments, stdin=stdin)


def run(name: str, *arguments: str, stdin: str = "") -> str:
    """Run a tool by its script's name and return its standard output; its exit code must be 0."""
    result = run_unchecked(name, *arguments, stdin=stdin)
    assert result.code == 0, f"{name} {' '.join(arguments)}\n{result.text}"
    return result.out


class KafkaTools:
    """Runs Kafka's tools against one broker."""

    def __init__(self, host: ToolHost, bootstrap: str) -> None:
        self._host = host
        self._bootstrap = bootstrap

    def run_unchecked(self, name: str, *arguments: str, stdin: str = "") -> CommandResult:
        """Run a tool that may fail."""
        return self._host.run_unchecked(name, "--bootstrap-server", self._bootstrap, *arguments, stdin=stdin)

    def run(self, name: str, *arguments: str, stdin: str = "") -> str:
        """Run a tool and return its standard output; its exit code must be 0."""
        result = self.run_unchecked(name, *arguments, stdin=stdin)
        assert result.code == 0, f"{name} {' '.join(arguments)}\n{result.text}"
        return result.out

    def run_expecting_error(self, name: str, *arguments: str) -> str:
        """Run a tool and return all it prints; its exit code must not be 0."""
        result = self.run_unchecked(name, *arguments)
        assert result.code != 0, f"{name} {' '.join(arguments)}\n{result.text}"
        return result.text
