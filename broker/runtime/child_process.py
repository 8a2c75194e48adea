"""Set-up of the broker's child processes, which use a socket as their standard input and output."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence

from odradek import _platform
from odradek.broker.runtime.signals import IGNORED_SIGNALS

NICENESS = 10
"""Gives a child about a tenth of the broker's CPU weight, so that it neither slows requests nor starves."""
TIME_SLICE_NS = 100_000
"""Scheduler time slice of a child. A shorter one lets the broker preempt it sooner.

Setting it requires Linux 6.12 or later. The kernel's default is about 3 ms.
"""
OOM_SCORE_ADJ = 1000
"""The maximum. With less, the kernel can kill a large broker instead of its child."""


def spawn_child(
    command: Sequence[str], child_socket: socket.socket, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:  # noqa: TID251
    """Spawn a child that calls `configure_child`. Blocks, and the calling thread must outlive the child.

    Args:
        command: Command line; the PID of this process is appended.
        child_socket: Closed by this call, because a cancelled caller cannot know whether the spawn still needs it.
        environment: The child's environment variables.
    """
    # The child must import the same code as the broker, whether installed or run from source.
    environment = {**environment, "PYTHONPATH": os.pathsep.join(sys.path)}
    with child_socket:
        if not os.path.exists(sys.executable):  # noqa: TID251
            raise FileNotFoundError(f"{sys.executable} has been removed; install Odradek again, and restart the broker")
        fd = child_socket.fileno()
        return subprocess.Popen([*command, str(os.getpid())], stdin=fd, stdout=fd, env=environment)  # noqa: TID251


def configure_child(parent_pid: int, niceness: int = NICENESS) -> None:
    """Make this process exit with its parent, lower its CPU priority and raise its OOM score."""
    for signal_number in (signal.SIGINT, signal.SIGTERM, *IGNORED_SIGNALS):
        signal.signal(signal_number, signal.SIG_IGN)
    _platform.set_parent_death_signal(signal.SIGKILL)
    if os.getppid() != parent_pid:  # the parent exited before the signal was set
        os._exit(0)
    _platform.lower_priority(niceness=niceness, time_slice_ns=TIME_SLICE_NS, oom_score=OOM_SCORE_ADJ)
