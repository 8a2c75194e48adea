"""Starts `python -m odradek` by forking a process that has already imported the broker.

Imports take two thirds of a broker's startup, and the tests start more than a thousand brokers. A forked broker runs
the same entry point. However, it shares its hash seed and the modules in `PRELOADED` with the other brokers, and skips
the interpreter's teardown, so `make test-all` starts a new interpreter for each broker instead.
"""

from __future__ import annotations

import atexit
import functools
import gc
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

COMMAND = [sys.executable, "-m", "odradek"]
PRELOADED = (
    "odradek.broker.tools.cli.serve",
    "odradek.broker.server.main",
    "odradek.broker.server.cluster",
    "obstore.store",
    "tornado.web",
)
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "ODRADEK_PURE")
"""Environment variables that a forked process would ignore."""
POLL_INTERVAL_S = 0.005

_lock = threading.RLock()


def can_fork(command: Sequence[str], variables: Iterable[str]) -> bool:
    """Return whether a forked process can run a command with these additional environment variables."""
    return command[: len(COMMAND)] == COMMAND and not any(
        name.startswith(STARTUP_VARIABLE_PREFIXES) for name in variables
    )


class ForkedProcess:
    """A command in a new session, with the part of `subprocess.Popen`'s interface that the broker fixtures use."""

    def __init__(self, command: Sequence[str], cwd: Path, env: Mapping[str, str], log_path: Path) -> None:
        self.args = command
        self.returncode: int | None = None
        self.pid: int = _request(arguments=command[len(COMMAND) :], cwd=str(cwd), env=env, log_path=str(log_path))

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is running."""
        with _lock:
            if self.returncode is None:
                self.returncode = _request(poll=self.pid)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Return the exit status, or raise subprocess.TimeoutExpired."""
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(POLL_INTERVAL_S)
        return status

    def send_signal(self, signum: signal.Signals) -> None:
        """Send a signal unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, signum)


@functools.cache
def _start_server() -> subprocess.Popen[str]:
    """Start this process's fork server, which exits when its stdin closes."""
    command = [sys.executable, "-P", __file__]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)


def _request(**fields: object) -> Any:
    with _lock:
        server = _start_server()
        print(json.dumps(fields), file=server.stdin, flush=True)
        return json.loads(server.stdout.readline())


def _serve() -> None:
    """Handle requests in the server. Each child leaves the loop to run its command."""
    # Exit handlers run in reverse order, so this one runs last. Destroying the modules would copy all their pages.
    exit_status = 1
    atexit.register(lambda: os._exit(exit_status))

    from odradek.broker.tools.cli import main
    from odradek.broker.tools.cli.imports import fast_import

    for module in PRELOADED:
        fast_import(module)
    gc.freeze()  # a collection in a child would copy every page
    for line in sys.stdin:
        request = json.loads(line)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        elif (response := os.fork()) == 0:
            _detach(request["cwd"], request["env"], request["log_path"])
            try:
                exit_status = main(request["arguments"])
            except SystemExit as error:  # from argparse
                exit_status = error.code
            return
        print(json.dumps(response), flush=True)


def _detach(cwd: str, env: dict[str, str], log_path: str) -> None:
    """Start a new session in the child, and set its standard streams, working directory and environment."""
    os.setsid()
    with open(os.devnull, "rb") as null, open(log_path, "ab") as log:
        for descriptor, file in enumerate((null, log, log)):
            os.dup2(file.fileno(), descriptor)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)


if __name__ == "__main__":
    _serve()
