"""A private network in which a test can drop packets."""

from __future__ import annotations

import ctypes
import multiprocessing
import subprocess
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from tests.support.runner.prerequisites import require_program, skip_or_fail

CLONE_NEWNET = 0x40000000


def run_in_private_network(scenario: Callable[..., None], *arguments: object) -> None:
    """Call `scenario(drop_packets, *arguments)` in a new process with its own loopback interface.

    `drop_packets(port)` silently drops all further packets from and to a TCP port. This process cannot enter the
    namespace itself: the fork server and obstore's threads stay in the namespace of the test that first uses them.
    """
    ip, iptables = require_program("ip", package="iproute2"), require_program("iptables", package="iptables")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        if not executor.submit(_run, ip, iptables, scenario, *arguments).result():
            skip_or_fail("creating a network namespace needs root")


def _run(ip: str, iptables: str, scenario: Callable[..., None], *arguments: object) -> bool:
    def drop_packets(port: int) -> None:
        for direction in ("--sport", "--dport"):
            subprocess.run([iptables, "-w", "-A", "INPUT", "-p", "tcp", direction, str(port), "-j", "DROP"], check=True)

    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        return False
    subprocess.run([ip, "link", "set", "lo", "up"], check=True)
    scenario(drop_packets, *arguments)
    return True
