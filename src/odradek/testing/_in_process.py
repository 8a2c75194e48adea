"""Runs an embedded broker in a thread with its own event loop.

Signal handlers, resource limits and interpreter settings are left unchanged, except that `ignore_throw_deprecation` may
add a warning filter. Log messages go to the application's logging handlers and to the web console.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

import uvloop

from odradek._compiled import ignore_throw_deprecation
from odradek._platform import get_fd_limit
from odradek.broker.runtime.errors import format_startup_error
from odradek.broker.server.broker import Broker
from odradek.broker.server.main import STARTUP_ERRORS, run_with_restarts
from odradek.config.errors import InvalidConfig
from odradek.testing._control import BrokerControl
from odradek.testing._messages import (
    RESPONSE_TIMEOUT_S,
    STOP_TIMEOUT_S,
    BrokerFailed,
    Command,
    CommandResult,
    StartRequest,
    StartupInfo,
)
from odradek.testing._server import build_startup_info, load_embedded_config


class _ShutdownHandle(NamedTuple):
    """Requests a broker's shutdown from another thread."""

    loop: asyncio.AbstractEventLoop
    get_broker: Callable[[], Broker]
    """Returns the current broker, which is replaced when its cluster has fenced it."""

    def request_shutdown(self) -> None:
        with suppress(RuntimeError):  # the loop is closed, so the broker has already stopped
            self.loop.call_soon_threadsafe(
                lambda: self.get_broker().request_shutdown("requested by the host application")
            )


class _BrokerThread:
    """A thread that runs one broker from startup to shutdown."""

    def __init__(self, request: StartRequest) -> None:
        self._config = load_embedded_config(request.properties)
        self.control = BrokerControl(request.clock_offset_ms, request.faults)
        # Completed by the broker thread.
        self.shutdown_handle: Future[_ShutdownHandle] = Future()
        self.startup_info: Future[StartupInfo] = Future()
        self.exit_status: Future[int] = Future()
        self.thread = threading.Thread(target=self._run, name="odradek", daemon=True)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                self.exit_status.set_result(runner.run(run_with_restarts(self._create_broker, self._run_until_stopped)))
        except BaseException as failure:  # propagate every exception to the waiting thread
            for future in (self.shutdown_handle, self.startup_info, self.exit_status):
                if not future.done():
                    future.set_exception(failure)

    def _create_broker(self, restart_count: int) -> Broker:
        broker = self.control.create_broker(self._config.resolver, get_fd_limit(), restart_count=restart_count)
        if not restart_count:
            self.shutdown_handle.set_result(_ShutdownHandle(asyncio.get_running_loop(), lambda: self.control.broker))
        return broker

    async def _run_until_stopped(self, broker: Broker) -> int:
        broker.log_started()
        if not self.startup_info.done():
            self.startup_info.set_result(build_startup_info(broker, self._config.warnings))
        await broker.wait_for_shutdown_request()
        return await broker.stop()


class ThreadRunner:
    """Runs a broker in a thread. Can be started again after it stops."""

    def __init__(self) -> None:
        self._broker_thread: _BrokerThread | None = None  # between start and stop

    @property
    def pid(self) -> int:
        """Always 0, since there is no child process."""
        return 0

    @property
    def is_running(self) -> bool:
        """Whether the broker thread is alive."""
        return self._broker_thread is not None and self._broker_thread.thread.is_alive()

    def start(self, request: StartRequest, timeout_s: float) -> StartupInfo:
        """Start the thread and wait until the broker is ready, or raise BrokerFailed."""
        try:
            broker_thread = self._broker_thread = _BrokerThread(request)
        except InvalidConfig as error:
            raise BrokerFailed(error.message) from error
        ignore_throw_deprecation()
        broker_thread.thread.start()
        try:
            return broker_thread.startup_info.result(timeout_s)
        except TimeoutError:
            broker_thread.shutdown_handle.result().request_shutdown()
            raise BrokerFailed(f"it was not ready within {timeout_s:g} s") from None
        except STARTUP_ERRORS as failure:
            self.join()
            raise BrokerFailed(format_startup_error(failure)) from failure
        except BaseException:  # includes KeyboardInterrupt
            broker_thread.shutdown_handle.result().request_shutdown()
            raise

    def execute(self, command: Command) -> CommandResult:
        """Run a command on the broker's event loop, or raise BrokerFailed."""
        broker_thread = self._broker_thread
        if broker_thread is None or not self.is_running:
            raise BrokerFailed("the broker has exited")
        loop = broker_thread.shutdown_handle.result().loop
        try:
            status = asyncio.run_coroutine_threadsafe(broker_thread.control.execute(command), loop)
            return status.result(RESPONSE_TIMEOUT_S)
        except (RuntimeError, TimeoutError):  # RuntimeError means that the loop is closed
            raise BrokerFailed("the broker did not respond") from None

    def stop(self) -> None:
        """Stop the broker and raise BrokerFailed unless it shuts down cleanly."""
        broker_thread = self._broker_thread
        if broker_thread is None:
            return
        broker_thread.shutdown_handle.result().request_shutdown()
        self.join()
        failure = broker_thread.exit_status.exception()
        if failure is not None:
            raise BrokerFailed(f"it raised {type(failure).__name__}: {failure}") from failure
        if broker_thread.exit_status.result():
            raise BrokerFailed(f"it exited with status {broker_thread.exit_status.result()}; see the log for details")

    def kill(self) -> None:
        """Raise BrokerFailed, since a thread cannot be killed."""
        raise BrokerFailed("kill() requires a child process and is not supported with in_process=True")

    def join(self) -> None:
        """Wait for the thread to exit, or raise BrokerFailed on timeout."""
        assert self._broker_thread is not None
        broker_thread, self._broker_thread = self._broker_thread, None
        broker_thread.thread.join(STOP_TIMEOUT_S)
        if broker_thread.thread.is_alive():
            raise BrokerFailed(f"it did not stop within {STOP_TIMEOUT_S:g} s")
