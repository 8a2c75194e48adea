"""Client subprocesses that a test can stop at breakpoints, kill, pause and restart."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path

from tests.support.brokers.process import ROOT


class ClientProcess:
    """A client subprocess whose output is read by a background thread."""

    def __init__(self, command: Sequence[str], error_path: Path) -> None:
        with error_path.open("ab") as errors:
            self.process = subprocess.Popen(
                command,
                cwd=ROOT,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                bufsize=1,
                start_new_session=True,
            )
        self.committed = 0
        self.errors: list[str] = []
        self._reached_phases: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with contextlib.suppress(ValueError):
            for line in self.process.stdout:
                verb, _, rest = line.strip().partition(" ")
                if verb == "committed":
                    self.committed += 1
                elif verb == "at":
                    self._reached_phases.put(rest)
                else:
                    self.errors.append(line.strip())

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def arm(self, phase: str) -> None:
        """Set a breakpoint for the next time the client reaches a phase."""
        self._write(f"arm {phase}")

    def release(self) -> None:
        """Continue from the breakpoint."""
        self._write("go")

    def _write(self, line: str) -> None:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(line + "\n")
            self.process.stdin.flush()

    def wait_for_phase(self, timeout_s: float) -> bool:
        """Wait until the client reaches the armed phase. Return False on timeout."""
        try:
            self._reached_phases.get(timeout=timeout_s)
        except queue.Empty:
            return False
        return True

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.kill()
        self.process.wait()
        self._close()

    def pause(self) -> None:
        """Suspend the process with SIGSTOP."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process with SIGCONT."""
        self.process.send_signal(signal.SIGCONT)

    def print_stacks(self) -> None:
        """Make the process dump its thread stacks to stderr."""
        self.process.send_signal(signal.SIGUSR1)

    def stop(self, timeout_s: float) -> int:
        """Ask the process to exit and return its exit code."""
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.close()
        code = self.process.wait(timeout_s)
        self._close()
        return code

    def _close(self) -> None:
        self._reader.join(5)
        for stream in (self.process.stdin, self.process.stdout):
            assert stream is not None
            with contextlib.suppress(BrokenPipeError):
                stream.close()
