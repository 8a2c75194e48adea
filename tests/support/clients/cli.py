"""Runs Odradek's command-line tools in-process."""

from __future__ import annotations

import contextlib
import io
import json
from typing import Any

from odradek.broker.tools.cli import main
from tests.support.clients.tool_host import CommandResult


def run_unchecked(name: str, *arguments: str, bootstrap: str | None = None) -> CommandResult:
    """Run a command without checking its exit status."""
    out, err = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True), io.StringIO()
    bootstrap_args = () if bootstrap is None else ("--bootstrap-server", bootstrap)
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main([name, *bootstrap_args, *arguments])
    return CommandResult(code, out.buffer.getvalue().decode(), err.getvalue())


def run(name: str, *arguments: str, bootstrap: str | None = None) -> str:
    """Run a command that must succeed and return what it printed."""
    result = run_unchecked(name, *arguments, bootstrap=bootstrap)
    assert result.code == 0, f"{name} {' '.join(arguments)}\n{result.text}"
    return result.out


def run_json(name: str, *arguments: str, bootstrap: str | None = None) -> Any:
    """Run a command with --json and return the parsed output."""
    return json.loads(run(name, *arguments, "--json", bootstrap=bootstrap))


def run_expecting_error(name: str, *arguments: str, bootstrap: str | None = None) -> str:
    """Run a command that must exit with status 1 and one line on stderr, and return that line."""
    result = run_unchecked(name, *arguments, bootstrap=bootstrap)
    assert result.code == 1 and result.err.startswith("odradek: ") and result.err.count("\n") == 1, result
    return result.err.removeprefix("odradek: ").rstrip("\n")
