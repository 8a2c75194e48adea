"""A child process whose output is read line by line."""

import subprocess
import sys
import threading
from collections.abc import Callable

from tests.support.brokers.process import ROOT


class LineProcess:
    """Runs a Python subprocess and calls ``on_line`` for each output line from a reader thread."""

    def __init__(self, on_line: Callable[[str], None], *arguments: str):
        self.process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._line_callback = on_line
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._line_callback(line.strip())

    def close(self) -> int:
        """Close stdin, wait for the process, drain its output and return the exit code."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        code = self.process.wait(30)
        self._thread.join(10)
        return code

    def kill(self) -> None:
        """Kill the process and drain its output."""
        self.process.kill()
        self.process.wait()
        self._thread.join(10)
