"""The broker process: event loop, logging to standard output, signal handling and exit status."""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NoReturn, Protocol

import uvloop

from odradek._extras import MissingExtra
from odradek._platform import load_c_library, raise_fd_limit
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.runtime.errors import BrokerStopping, OperationalError, format_startup_error
from odradek.broker.runtime.executors import set_gil_switch_interval
from odradek.broker.runtime.gc_tuning import (
    HEAP_CHECK_INTERVAL_S,
    FullCollectionPolicy,
    GcGuard,
    collect_and_freeze,
    freeze_startup_objects,
    gc_disabled,
)
from odradek.broker.runtime.loggers import configure_logging, set_initial_levels
from odradek.broker.runtime.output import DRAIN_TIMEOUT_S, drain_output, open_output
from odradek.broker.runtime.signals import IGNORED_SIGNALS
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.server.banner import format_banner
from odradek.broker.server.broker import Broker
from odradek.config.builders import build_broker_config
from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.storage.errors import StorageError

logger = logging.getLogger(__name__)

STARTUP_ERRORS = (StorageError, MetadataError, InvalidConfig, InvalidSslConfig, MissingExtra, OperationalError, OSError)
"""Expected startup errors, which do not indicate a bug."""

DUPLICATE_SIGNAL_WINDOW_S = 1.0
"""One signal can arrive twice: `timeout` sends it to the process group, and `make` forwards it to its child."""

SHUTDOWN_WATCHDOG_DELAY_S = 3.0
"""How long after the shutdown timeout the watchdog ends the process."""

BrokerFactory = Callable[[ConfigResolver, int, GcGuard, int], Broker]


class StartupListener(Protocol):
    """Receives notifications of startup progress."""

    def on_starting(self, broker: Broker) -> None:
        """Handle the creation of the broker, which accepts shutdown requests from now on.

        Called again for each broker that replaces a fenced one.

        Args:
            broker: The broker, which has not started yet.
        """

    def on_ready(self, broker: Broker) -> None:
        """Handle the completion of startup, once."""

    def on_failure(self, reason: str) -> None:
        """Handle a startup failure.

        Args:
            reason: A one-line description of the failure.
        """


class StderrStartupListener:
    """The default StartupListener, which reports the result of startup on standard error."""

    def on_starting(self, broker: Broker) -> None:
        """Do nothing; progress is already logged."""

    def on_ready(self, broker: Broker) -> None:
        """Notify systemd, and print how to connect if standard error is a terminal."""
        if address := os.environ.get("NOTIFY_SOCKET"):  # see sd_notify(3)
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:  # noqa: TID251 - process set-up
                sock.sendto(b"READY=1", "\0" + address[1:] if address.startswith("@") else address)
        if os.isatty(2):
            with suppress(OSError):  # the terminal has just been closed
                sys.stderr.write(format_banner(broker.listeners[0], broker.console_url) + "\n")

    def on_failure(self, reason: str) -> None:
        """Print the reason to standard error."""
        print(f"odradek: {reason}", file=sys.stderr)


def run(
    resolver: ConfigResolver,
    listener: StartupListener | None = None,
    create_broker: BrokerFactory = Broker,
    stop_signals: Sequence[signal.Signals] = (signal.SIGINT, signal.SIGTERM),
) -> int:
    """Configure the process and run a broker until shutdown.

    Args:
        listener: Notified of startup progress. None reports failures on standard error.
        create_broker: Takes the first four arguments of `Broker`. `odradek.testing` uses it to add its hooks.
        stop_signals: The signals that request a shutdown.

    Returns:
        The process exit status.
    """
    set_gil_switch_interval()
    load_c_library()
    configure_logging(open_output())
    set_initial_levels(build_broker_config(resolver).logger_levels)
    return uvloop.run(_serve(resolver, listener or StderrStartupListener(), create_broker, stop_signals))


async def run_with_restarts(create: Callable[[int], Broker], serve: Callable[[Broker], Awaitable[int]]) -> int:
    """Run a broker, and a new one whenever it has to rejoin its cluster.

    Args:
        create: Returns a broker that has not started, given the number of earlier ones.
        serve: Awaited after each startup. Stops the broker once that is requested, and returns its exit status.

    Returns:
        The exit status of the last broker. The errors of `Broker.start`, except BrokerStopping, propagate.
    """
    restart_count = 0
    while True:
        broker = create(restart_count)
        try:
            await broker.start()
        except BrokerStopping:
            broker.log_stopping()
            status = broker.exit_status
        else:
            status = await serve(broker)
        if status or not broker.should_restart:
            return status
        restart_count += 1


async def _serve(
    resolver: ConfigResolver,
    listener: StartupListener,
    create_broker: BrokerFactory,
    stop_signals: Sequence[signal.Signals],
) -> int:
    broker: Broker | None = None
    pending_listener: StartupListener | None = listener  # until the first startup has completed

    def create(restart_count: int) -> Broker:
        nonlocal broker
        if broker is not None:
            if broker.has_stuck_threads:
                _exit_now(1)
            gc.unfreeze()  # the next startup collects the stopped broker, which has reference cycles
        broker = create_broker(resolver, raise_fd_limit(), gc_disabled, restart_count)
        listener.on_starting(broker)
        return broker

    async def serve(started: Broker) -> int:
        nonlocal pending_listener
        ready_listener, pending_listener = pending_listener, None
        return await _run_until_stopped(started, ready_listener)

    _install_signal_handlers(stop_signals, lambda reason: None if broker is None else broker.request_shutdown(reason))
    try:
        status = await run_with_restarts(create, serve)
    except STARTUP_ERRORS as failure:
        listener.on_failure(format_startup_error(failure))
        status = 1
    return _exit_now(status) if broker is not None and broker.has_stuck_threads else status


async def _run_until_stopped(broker: Broker, listener: StartupListener | None) -> int:
    freeze_startup_objects()  # also enables garbage collection, which is disabled during startup
    tasks = TaskOwner("process")
    tasks.spawn("heap checks", _check_heap_periodically(FullCollectionPolicy(state_bytes=broker.state_bytes)))
    broker.log_started()
    if listener is not None:
        listener.on_ready(broker)
    await broker.wait_for_shutdown_request()
    await tasks.close()
    # Cancellation cannot interrupt disk I/O. This watchdog thread prints all stacks and exits with status 1.
    with suppress(RuntimeError):  # no thread is available, or standard error is closed
        faulthandler.dump_traceback_later(broker.shutdown_timeout_ms / 1000 + SHUTDOWN_WATCHDOG_DELAY_S, exit=True)
    try:
        return await broker.stop()
    except TimeoutError:
        _exit_now(1)
    finally:
        faulthandler.cancel_dump_traceback_later()


def _exit_now(status: int, drain_timeout_s: float = DRAIN_TIMEOUT_S) -> NoReturn:
    """Exit without waiting for threads, which may be stuck in disk I/O."""
    drain_output(drain_timeout_s)
    os._exit(status)


async def _check_heap_periodically(policy: FullCollectionPolicy) -> None:
    while True:
        collect_and_freeze()
        policy.check()
        await asyncio.sleep(HEAP_CHECK_INTERVAL_S)


def _install_signal_handlers(stop_signals: Sequence[signal.Signals], request_shutdown: Callable[[str], None]) -> None:
    """Shut down gracefully on the first signal, and exit immediately on a later one that is not a duplicate."""
    loop = asyncio.get_running_loop()
    first_signal_s: float | None = None

    def on_signal(signum: signal.Signals) -> None:
        nonlocal first_signal_s
        if signum not in stop_signals:
            logger.info("signal ignored signal=%s", signum.name)
        elif first_signal_s is None:
            first_signal_s = time.monotonic()  # noqa: TID251 - signal handling
            request_shutdown(signum.name)
        elif signum is signal.SIGHUP:
            pass  # closing the terminal must not interrupt the shutdown
        elif time.monotonic() - first_signal_s >= DUPLICATE_SIGNAL_WINDOW_S:  # noqa: TID251 - signal handling
            _exit_now(128 + signum, drain_timeout_s=0.2)

    for signum in {*stop_signals, *IGNORED_SIGNALS}:
        loop.add_signal_handler(signum, on_signal, signum)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, IGNORED_SIGNALS)
