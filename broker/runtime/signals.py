"""Which signals stop `odradek serve` and `odradek dev`, and which are ignored."""

from __future__ import annotations

import os
import signal

IGNORED_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""Other daemons reload, reopen their logs or print their threads on these. By default, they would kill the process."""


def list_stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that request a shutdown, even if they are in IGNORED_SIGNALS. Call it before setting handlers.

    SIGHUP is one of them on a terminal, so that closing the terminal leaves no orphan that holds the ports. That does
    not apply under `nohup`, or to the main process of a container.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))  # noqa: TID251 - process set-up
    except OSError:
        return signal.SIGINT, signal.SIGTERM
    is_detached = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN or os.getpid() == 1
    return signal.SIGINT, signal.SIGTERM, *(() if is_detached else (signal.SIGHUP,))
