"""Concurrent test processes are allocated disjoint ports."""

import subprocess
import sys

from tests.support.brokers.process import ROOT
from tests.support.runner.ports import FIRST_PORT, PORT_COUNT, free_port

PROGRAM = """
import sys
from tests.support.runner import ports
ports._candidates = ports.deque(range(int(sys.argv[1]), 65536))
print(ports.free_port())
"""


def test_another_process_skips_a_port_that_is_reserved_but_not_bound() -> None:
    port = free_port()
    assert FIRST_PORT <= port < FIRST_PORT + PORT_COUNT
    assert free_port() != port
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM, str(port)], cwd=ROOT)) > port
