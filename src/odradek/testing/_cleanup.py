"""Removes the processes, files and database of a process that has exited without doing so, as after SIGKILL.

A shell waits for the end of a pipe from that process, and only then starts Python to run this module.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from odradek.testing._messages import POLL_INTERVAL_S
from odradek.testing._process import child_environment

SCRIPT = 'pids=; while read -r line; do pids=$line; done; exec "$@" $pids'
URL_VARIABLE = "ODRADEK_CLEANUP_POSTGRES_URL"
"""The URL may contain a password, which an argument would show to other users."""
EXIT_TIMEOUT_S = 15.0
"""In a container without an init process, a process that has exited never disappears."""


class CleanupGuard:
    """Cleans up when this process exits, unless `cancel` is called first.

    Args:
        stop_signal: Ends the watched processes.
        directory: A directory to delete.
        postgres_url: A server on which to drop `database`.
        database: The name of that database.
    """

    def __init__(
        self, stop_signal: signal.Signals, directory: Path | None, *, postgres_url: str = "", database: str = ""
    ) -> None:
        command = (sys.executable, "-P", "-m", __name__, stop_signal.name, str(directory or ""), database)
        self._shell = subprocess.Popen(
            ("/bin/sh", "-c", SCRIPT, "odradek-cleanup", *command),
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**child_environment(), URL_VARIABLE: postgres_url},
            start_new_session=True,
        )

    def watch(self, pids: Iterable[int]) -> None:
        """Replace the list of processes to end. Each must lead a process group."""
        assert self._shell.stdin is not None
        with suppress(BrokenPipeError):
            self._shell.stdin.write(" ".join(map(str, pids)).encode() + b"\n")

    def cancel(self) -> None:
        """End the guard without cleaning up. Idempotent."""
        with self._shell:
            self._shell.kill()


def main(signal_name: str, directory: str, database: str, *pids: str) -> None:
    """End the processes first, so that they create no more files or connections."""
    for pid in pids:
        with suppress(OSError):
            os.kill(int(pid), signal.Signals[signal_name])  # the children of initdb would leak their shared memory
    deadline_s = time.monotonic() + EXIT_TIMEOUT_S
    for pid in pids:
        with suppress(OSError):
            while time.monotonic() < deadline_s:
                os.killpg(int(pid), 0)
                time.sleep(POLL_INTERVAL_S)
    if directory:
        shutil.rmtree(directory, ignore_errors=True)
    if url := os.environ[URL_VARIABLE]:
        import_module("odradek.testing._database").drop_database(url, database)


if __name__ == "__main__":
    main(*sys.argv[1:])
