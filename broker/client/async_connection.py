"""An asyncio connection to one broker. This is the only module of the client that imports asyncio."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, cast

from odradek.broker.client.config import ClientConfig
from odradek.broker.client.connection_state import ConnectionState, Exchange
from odradek.broker.client.errors import ClientError, ConnectionClosedError
from odradek.broker.runtime.addresses import connect_to_any, resolve
from odradek.broker.runtime.socket_options import configure_tcp
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.headers import SIZE_PREFIX_BYTES

_RunInExecutor = Callable[[Callable[[], Any]], Awaitable[Any]]

MAX_INLINE_DECODE_BYTES = 32 * 1024
READ_AHEAD_BYTES = 16 * 1024


class _Reader(asyncio.BufferedProtocol):
    """Receives a large response directly into its final buffer. A StreamReader would copy it three more times."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._chunk = memoryview(bytearray(READ_AHEAD_BYTES))
        self._read_ahead = bytearray()
        self._unfilled: memoryview | None = None  # the rest of the buffer of the current read
        self._is_ready = asyncio.Event()
        self._is_paused = False
        self.error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = self.error or exc or ConnectionClosedError("connection closed")
        self._is_ready.set()

    def eof_received(self) -> None:
        self.connection_lost(None)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._unfilled or self._chunk

    def buffer_updated(self, nbytes: int) -> None:
        if self._unfilled:
            self._unfilled = self._unfilled[nbytes:]
        else:
            self._read_ahead += self._chunk[:nbytes]
            if len(self._read_ahead) >= READ_AHEAD_BYTES and not self._is_paused:
                self._is_paused = True
                self.transport.pause_reading()
        if not self._unfilled:
            self._is_ready.set()

    async def read_exactly(self, size: int) -> bytearray:
        while not self._read_ahead:  # a small response then arrives together with its size prefix
            await self._wait()
        data, count = bytearray(size), min(size, len(self._read_ahead))
        data[:count] = self._read_ahead[:count]
        del self._read_ahead[:count]
        self._unfilled = memoryview(data)[count:]
        try:
            if self._is_paused and not self._read_ahead and self.error is None:
                self._is_paused = False
                self.transport.resume_reading()
            while self._unfilled:
                await self._wait()
        finally:
            self._unfilled = None
        return data

    async def _wait(self) -> None:
        if self.error is not None:
            raise self.error
        self._is_ready.clear()
        await self._is_ready.wait()


class AsyncConnection:
    """A connection with one request in flight.

    The caller sets the deadlines, and must close the connection after any exception, including cancellation. The
    methods raise OSError for socket and TLS errors, and ClientError for all other failures.
    """

    def __init__(
        self,
        reader: _Reader,
        config: ClientConfig,
        name: str,
        decode_in_executor: _RunInExecutor | None,
        large_responses: asyncio.Semaphore | None,
    ) -> None:
        self._reader = reader
        self._now_s = config.now_s
        self._state = ConnectionState(name, config)
        self._decode_in_executor = decode_in_executor
        self._large_responses = large_responses
        self._expires_s = math.inf

    @classmethod
    async def open(
        cls,
        host: str,
        port: int,
        config: ClientConfig,
        run_in_executor: _RunInExecutor,
        *,
        name: str = "the peer",
        decode_in_executor: _RunInExecutor | None = None,
        large_responses: asyncio.Semaphore | None = None,
    ) -> AsyncConnection:
        """Connect to any address of a host, negotiate API versions and log in.

        Args:
            run_in_executor: Runs the steps of the SASL login.
            name: The broker's name in error messages.
            decode_in_executor: Decodes large responses. None decodes all responses on the event loop.
            large_responses: Held while a large response is read and decoded, unless its request reserves memory.
        """
        tls_name = None if config.ssl_context is None else host

        async def connect(address: str) -> AsyncConnection:
            transport, reader = await asyncio.get_running_loop().create_connection(
                _Reader, address, port, ssl=config.ssl_context, server_hostname=tls_name
            )
            if (sock := transport.get_extra_info("socket")) is not None:  # the peer may already have closed it
                configure_tcp(sock)
            connection = cls(reader, config, name, decode_in_executor, large_responses)
            try:
                await connection._negotiate_versions()
                if config.sasl is not None:
                    await connection._authenticate(connection._state.authenticate(config.sasl), run_in_executor)
            except BaseException:
                connection.close()
                raise
            return connection

        connection, _ = await connect_to_any(await resolve(host, port), connect, cls.close, rank_error=is_rejection)
        return connection

    @property
    def is_usable(self) -> bool:
        """Whether the connection is open and its SASL session is not about to end."""
        return not (self._reader.error or self._reader.transport.is_closing() or self._now_s() >= self._expires_s)

    def close(self) -> None:
        """Close the socket immediately."""
        self._reader.transport.abort()

    def latest_usable_version(self, api_key: ApiKey, max_version: int | None = None) -> int:
        """Return the latest version up to `max_version` that both sides support, or raise UnsupportedApiError."""
        return self._state.latest_usable_version(api_key, max_version)

    async def request(self, message: Any, version: int, reserve: Callable[[int], Awaitable[None]] | None = None) -> Any:
        """Send a request and return its response.

        Args:
            reserve: Awaited with the size of the response before memory is allocated for it.
        """
        frame, in_flight = self._state.encode_frame(message, version)
        if not self._reader.transport.is_closing():  # otherwise the read reports the reason
            self._reader.transport.write(frame)
        size = self._state.decode_size(await self._reader.read_exactly(SIZE_PREFIX_BYTES))
        if reserve is not None:
            await reserve(size)
        if self._decode_in_executor is None or size <= MAX_INLINE_DECODE_BYTES:
            return self._state.decode_frame(await self._reader.read_exactly(size), in_flight)
        async with self._large_responses if self._large_responses and reserve is None else nullcontext():
            data = await self._reader.read_exactly(size)
            return await self._decode_in_executor(partial(self._state.decode_frame, data, in_flight))

    async def _negotiate_versions(self) -> None:
        exchange, response = self._state.negotiate_versions(), None
        with suppress(StopIteration):
            while True:
                response = await self.request(*exchange.send(response))

    async def _authenticate(self, exchange: Exchange[float], run_in_executor: _RunInExecutor) -> None:
        started_s, response = self._now_s(), None
        while isinstance(step := await run_in_executor(partial(_resume, exchange, response)), tuple):
            response = await self.request(*step)
        self._expires_s = started_s + step


class ConnectionPool:
    """Connections to one broker. A user holds one of the `slots`, and returns its connection to `idle`."""

    def __init__(self, size: int) -> None:
        self.slots = asyncio.Semaphore(size)
        self.idle: list[AsyncConnection] = []

    def take_idle(self) -> AsyncConnection | None:
        """Remove and return a usable connection, if there is one."""
        while self.idle:
            connection = self.idle.pop()
            if connection.is_usable:
                return connection
            connection.close()
        return None

    def close_idle(self) -> None:
        """Close the connections that are not in use."""
        while self.idle:
            self.idle.pop().close()


def is_rejection(error: Exception) -> bool:
    """Return whether a failed connection attempt has reached a broker, so that its error is the one to report."""
    return isinstance(error, ClientError) or hasattr(error, "verify_message")


def _resume(exchange: Exchange[float], response: Any) -> tuple[Any, int] | float:
    """Return the next request of an exchange, or its result. A future cannot carry StopIteration."""
    try:
        return exchange.send(response)
    except StopIteration as end:
        return float(end.value)
