"""Waits for processes that are not children of the test."""

import time
from pathlib import Path


def wait_for_exit(pid: int, timeout_s: float) -> bool:
    """Return whether the process exits in time. Polls /proc, because some Python builds lack os.pidfd_open."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return True
        if "State:\tZ" in status and "Threads:\t1\n" in status:
            return True
        time.sleep(0.005)
    return False
