"""A private network in which a test can drop packets."""

from __future__ import annotations

import ctypes
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.support.prerequisites import require_program, skip_or_fail

CLONE_NEWNET = 0x40000000


@contextmanager
def private_network() -> Iterator[Callable[[int], None]]:
    """Move this thread, with the threads and processes that it starts, to a new loopback interface.

    Yields a function that silently drops all further packets from and to a TCP port.
    """
    ip, iptables = require_program("ip", package="iproute2"), require_program("iptables", package="iptables")
    libc = ctypes.CDLL(None)

    def drop(port: int) -> None:
        for direction in ("--sport", "--dport"):
            subprocess.run([iptables, "-w", "-A", "INPUT", "-p", "tcp", direction, str(port), "-j", "DROP"], check=True)

    with open("/proc/thread-self/ns/net", "rb") as original:
        if libc.unshare(CLONE_NEWNET):
            skip_or_fail("creating a network namespace needs root")
        try:
            subprocess.run([ip, "link", "set", "lo", "up"], check=True)
            yield drop
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0
