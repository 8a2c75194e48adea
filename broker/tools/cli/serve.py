"""`odradek serve`: run the broker in the foreground.

Accepts the environment variables of the official Kafka image. Exits with the broker's status, which is 0 after a clean
shutdown.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence

from odradek.broker.runtime.gc_tuning import load_modules
from odradek.broker.runtime.signals import IGNORED_SIGNALS, list_stop_signals
from odradek.broker.tools.cli.broker_options import build_server_parser, resolve_broker_config


def run(arguments: Sequence[str]) -> int:
    """Run the broker until shutdown and return its exit status."""
    parser = build_server_parser("serve", "Run the broker in the foreground.")
    resolver = resolve_broker_config(parser.parse_args(arguments))
    # As PID 1 in a container, the process would ignore SIGTERM unless it has a handler. This handler covers the time
    # until the broker installs its own.
    signal.signal(signal.SIGTERM, lambda signum, _: os._exit(128 + signum))
    stop_signals = list_stop_signals()  # while the terminal is still open
    signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED_SIGNALS)  # until the broker can log them
    (server_main,) = load_modules("odradek.broker.server.main")  # imported after parsing so that usage errors are fast
    status: int = server_main.run(resolver, stop_signals=stop_signals)
    return status
