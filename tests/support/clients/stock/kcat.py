"""kcat. It has its own interface, because it runs one command per process."""

from __future__ import annotations

import re
import subprocess
import threading
from collections.abc import Callable

from tests.support.clients.stock.base import TIMEOUT_S


def run_kcat(kcat: str, bootstrap: str, *arguments: str, stdin: str = "") -> str:
    """Run a command that must succeed, and return its output. `kcat` is the program's path."""
    command = [kcat, "-b", bootstrap, *arguments]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, result.stderr
    return result.stdout


class KcatProcess(subprocess.Popen[bytes]):
    """A running consumer. `assigned` is its last group assignment, and `on_assign` is called after each."""

    def __init__(
        self, kcat: str, bootstrap: str, *arguments: str, on_assign: Callable[[], None] = lambda: None
    ) -> None:
        command = [kcat, "-b", bootstrap, *arguments]
        super().__init__(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self.assigned: set[int] = set()
        threading.Thread(target=self._watch_stderr, args=(on_assign,), daemon=True).start()

    def _watch_stderr(self, on_assign: Callable[[], None]) -> None:
        with self.stderr as lines:
            for line in lines:
                if b"assigned:" in line:
                    self.assigned = {int(number) for number in re.findall(rb"\[(\d+)\]", line.split(b"assigned:")[1])}
                    on_assign()
