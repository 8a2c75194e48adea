"""Waits for processes that are not children of the test."""

import subprocess
import sys
from pathlib import Path

from tests.support.clients.raw_client import eventually


def wait_for_exit(pid: int, timeout_s: float) -> bool:
    """Return True once the process has exited, or fail the test after `timeout_s` seconds."""
    return eventually(lambda: has_exited(pid), timeout_s=timeout_s, interval_s=0.005, what=f"process {pid} to exit")


def has_exited(pid: int) -> bool:
    """Return whether a process no longer exists or is a zombie."""
    if sys.platform != "linux":
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout
        return state.strip()[:1] in ("", "Z")
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status
