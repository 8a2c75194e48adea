"""The standard asyncio event loop, with simulated time, sockets and threads."""

from __future__ import annotations

import asyncio
import selectors
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from odradek.broker.runtime.threads import current_threads
from tests.simulation.runtime.kernel import Kernel, Thread
from tests.simulation.runtime.network import SimulatedSockets, Socket
from tests.simulation.runtime.threads import SimulatedThreads

ITERATION_S = 20e-6
"""The duration of an iteration that does not wait. It lets other threads run while the loop is busy."""


class _Selector(selectors._BaseSelectorImpl):
    def __init__(self, kernel: Kernel, sockets: SimulatedSockets) -> None:
        super().__init__()
        self._kernel = kernel
        self._sockets = sockets
        self._candidates: dict[Socket, None] = {}  # the sockets that may be ready
        self._waiting_thread: Thread | None = None

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        sock = self._sockets.open_sockets[key.fd]
        sock.on_change = self._on_change
        self._candidates[sock] = None
        return key

    def _on_change(self, sock: Socket) -> None:
        self._candidates[sock] = None
        self.interrupt()

    def interrupt(self) -> None:
        thread, self._waiting_thread = self._waiting_thread, None
        if thread is not None:
            thread.wake()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 or (self._candidates and self._poll()):
            self._kernel.sleep(ITERATION_S)
        else:
            self._waiting_thread = self._kernel.current
            self._waiting_thread.block(timeout)
            self._waiting_thread = None
        return self._poll() if self._candidates else []

    def _poll(self) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for sock in list(self._candidates):
            key, events = self._fd_to_key.get(sock.fileno()), 0
            if key is not None:
                if key.events & selectors.EVENT_READ and sock.is_readable:
                    events |= selectors.EVENT_READ
                if key.events & selectors.EVENT_WRITE and sock.is_writable:
                    events |= selectors.EVENT_WRITE
            if events:
                ready.append((key, events))
            else:
                del self._candidates[sock]
        return ready


class SimulatedEventLoop(asyncio.selector_events.BaseSelectorEventLoop):
    """The event loop of one simulated process. Host names are not resolved, so they must be IP addresses."""

    def __init__(self, threads: SimulatedThreads, sockets: SimulatedSockets) -> None:
        self._sockets = sockets
        self._simulated_selector = _Selector(threads.kernel, sockets)
        super().__init__(self._simulated_selector)
        self.time = threads.monotonic_s
        self._default_executor = threads.create_pool("asyncio", 4)

    def start(self, threads: SimulatedThreads, main: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run a coroutine function in a new thread, and end the process when it returns."""

        async def run_main() -> None:
            current_threads.set(threads)
            await main()

        def run() -> None:
            self.run_until_complete(run_main())
            threads.process.kill()

        threads.start("event loop", run)

    def _make_self_pipe(self) -> None:
        pass

    def _close_self_pipe(self) -> None:
        pass

    def _write_to_self(self) -> None:
        self._simulated_selector.interrupt()

    async def getaddrinfo(self, host: str, port: int | None, **_: object) -> list[tuple[Any, ...]]:
        socket.inet_aton(host)
        return [(Socket.family, Socket.type, Socket.proto, "", (host, port or 0))]

    async def create_connection(
        self, create_protocol: Callable[[], asyncio.Protocol], host: str, port: int, **options: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connect without TLS. The host of `local_addr` may be any, so that one process can act as many clients."""
        assert not options.get("ssl"), "TLS is not simulated"
        sock, connected = Socket(self._sockets, options.get("local_addr", (None,))[0]), self.create_future()

        def finish(error: OSError | None) -> None:
            if not connected.done():
                connected.set_result(None) if error is None else connected.set_exception(error)

        sock.start_connecting((host, port), lambda error: self.call_soon_threadsafe(finish, error))
        try:
            await connected
        except BaseException:
            sock.close()
            raise
        return await super().create_connection(create_protocol, sock=sock)
