"""Runs a migration command and kills it with SIGKILL.

Usage: python -m tests.support.faults.killed_command STEP ARGUMENT...

A step is a call of one of the patched functions: a database call, an upload, a replaced file and so on. The command is
killed after the first step with the name STEP, and the exit status is then STOPPED. If STEP is `-`, the command is
repeated until it exits by itself, and each attempt is killed a few steps later than the previous one.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from odradek.broker.cluster.connection import DatabaseConnection
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.cli import main
from odradek.broker.tools.cluster import exporter, importer, source
from odradek.broker.tools.restore import directories
from tests.support.runner.sweeps import sized

STOPPED = 77
FIRST_KILL_STEP = 9
"""The earlier steps only read."""
KILL_STRIDE = sized(17, full=5)


def _attempt(arguments: list[str], kill_step: int, stop: str) -> None:
    steps = itertools.count(1)

    def step(name: str) -> None:
        if next(steps) == kill_step or name == stop:
            os.kill(os.getpid(), signal.SIGKILL)

    def patch(owner: Any, name: str, *, is_async: bool) -> None:
        original: Callable[..., Any] = getattr(owner, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            step(name)
            return result

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            result = await original(*args, **kwargs)
            step(name)
            return result

        setattr(owner, name, call_async if is_async else call)

    for owner, name in [(DatabaseConnection, "run"), (ObjectStore, "put"), (importer, "_store_states")]:
        patch(owner, name, is_async=True)
    for owner, name in [(source, "replace_file"), (directories, "replace_file"), (exporter, "write_metadata_log")]:
        patch(owner, name, is_async=False)
    importer.MAX_SEGMENTS_PER_COMMIT = 4
    source.usable_cpu_count = lambda: 1
    os._exit(main(arguments))


def _run(stop: str, arguments: list[str]) -> int:
    for kills, kill_step in enumerate(itertools.count(FIRST_KILL_STEP, KILL_STRIDE) if stop == "-" else [0]):
        if (pid := os.fork()) == 0:
            _attempt(arguments, kill_step, stop)
        if (status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) != -signal.SIGKILL:
            print(f"kills={kills}")
            return status
    return STOPPED


if __name__ == "__main__":
    sys.exit(_run(sys.argv[1], sys.argv[2:]))
