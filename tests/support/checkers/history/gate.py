"""Named breakpoints at which a test can stop and kill a client process, controlled through stdin.

After ``arm NAME``, the client prints ``at NAME`` when it next reaches that phase and waits for ``go``. With a trailing
``+`` it reports the phase without waiting, so that the fault overlaps it. Closing stdin asks the client to exit.
"""

from __future__ import annotations

import sys
import threading


def emit(*fields: object) -> None:
    """Print and flush one line."""
    print(*fields, flush=True)


class Breakpoints:
    """Client side of the breakpoint protocol."""

    def __init__(self) -> None:
        self.stop_requested = threading.Event()
        self._go = threading.Event()
        self._armed = ""
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        for line in sys.stdin:
            verb, *names = line.split()
            if verb == "arm":
                self._go.clear()
                self._armed = names[0]
            else:
                self._go.set()
        self.stop_requested.set()
        self._go.set()

    def reach(self, phase: str) -> None:
        """Mark a phase as reached, and block if it is armed."""
        if self._armed.rstrip("+") != phase:
            return
        is_waiting = not self._armed.endswith("+")
        self._armed = ""
        emit("at", phase)
        if is_waiting:
            self._go.wait()
