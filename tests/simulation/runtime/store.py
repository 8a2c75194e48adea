"""An object store in memory, and a client with the deadlines, retries and connection pool of `CloudBackend`.

A request is a Python function. Only its number crosses the simulated network, so all network faults apply to it.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeVar

from odradek.broker.remote.backend import ObjectInfo, StoreAccessDenied
from odradek.storage.errors import RemoteObjectMissing, RemoteStorageError
from tests.simulation.runtime.kernel import Process
from tests.simulation.runtime.network import Network, SimulatedSockets, Socket

T = TypeVar("T")

STORE_HOST = "10.0.2.1"
STORE_PORT = 443
STORE_URL = "s3://simulated/prefix"
# The settings of CloudBackend, and the defaults of its HTTP client.
REQUEST_TIMEOUT_S = 30.0
MAX_RETRIES = 3
RETRY_TIMEOUT_S = 40.0
CONNECT_TIMEOUT_S = 5.0
IDLE_TIMEOUT_S = 90.0
MIN_BACKOFF_S = 0.1


class _Request(NamedTuple):
    apply: Callable[[], Any]
    is_write: bool
    outcome: Future[Any]


class _RetriableError(RemoteStorageError):
    """A failure after which the client repeats the request."""


class Store:
    """The server.

    Attributes:
        objects: The content and the modification time in milliseconds, by key.
        latency_s: The least time that it takes to process a request.
        write_statuses: By client host. Its writes fail with the last of these HTTP statuses, if there is one.
        on_write: Called with the client host of each write. A callback that returns True discards the request.
    """

    def __init__(self, network: Network, now_ms: Callable[[], int]) -> None:
        self.network = network
        self.now_ms = now_ms
        self.objects: dict[str, tuple[bytes, int]] = {}
        self.latency_s = 0.01
        self.write_statuses: defaultdict[str, list[int]] = defaultdict(list)
        self.on_write: list[Callable[[str], bool]] = []
        self._requests: dict[bytes, _Request] = {}
        self._numbers = itertools.count()
        listener = SimulatedSockets(network, Process(network.kernel, "store"), STORE_HOST).create_listener()
        listener.bind((STORE_HOST, STORE_PORT))
        listener.listen()
        listener.on_change = lambda listener: setattr(listener.accept()[0], "on_change", self._receive)

    def read(self, key: str) -> bytes:
        if key not in self.objects:
            raise RemoteObjectMissing("HTTP 404 NoSuchKey")
        return self.objects[key][0]

    def write(self, key: str, data: bytes) -> None:
        self.objects[key] = data, self.now_ms()

    def encode(self, request: _Request) -> bytes:
        """Return the packet that makes the server apply a request."""
        packet = next(self._numbers).to_bytes(8)
        self._requests[packet] = request
        return packet

    def _receive(self, sock: Socket) -> None:
        try:
            packet = sock.recv(8)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:
            return sock.close()
        kernel = self.network.kernel
        kernel.call_later(self.latency_s * (1 + kernel.rng.expovariate(1)), self._apply, sock, packet)

    def _apply(self, sock: Socket, packet: bytes) -> None:
        """Apply a request that has arrived, even if its connection has been closed since."""
        apply, is_write, outcome = self._requests.pop(packet)
        if is_write and any(callback(sock.peer.address[0]) for callback in self.on_write):
            return
        try:
            if is_write and (statuses := self.write_statuses[sock.peer.address[0]]):
                error_class = StoreAccessDenied if statuses[-1] == 403 else _RetriableError
                raise error_class(f"the server responded with HTTP {statuses[-1]}")
            outcome.set_result(apply())
        except RemoteStorageError as error:
            outcome.set_exception(error)
        if not sock.is_closed:
            sock.send(packet)


class StoreBackend:
    """The `Backend` of the broker on `host`. A request that was sent may be applied even if the broker dies."""

    def __init__(self, store: Store, host: str) -> None:
        self._store = store
        self._host = host
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter, float]] = []  # with their expiry times

    async def request(self, apply: Callable[[], T], *, is_write: bool = False, is_idempotent: bool = True) -> T:
        """Run a function on the server. After a lost response, only an idempotent one is repeated."""
        kernel = self._store.network.kernel
        deadline_s = kernel.now_s + RETRY_TIMEOUT_S
        for retry_count in itertools.count():
            try:
                return await self._attempt(_Request(apply, is_write, Future()), is_idempotent)
            except _RetriableError as error:
                if retry_count == MAX_RETRIES or kernel.now_s > deadline_s:
                    raise RemoteStorageError(str(error)) from None
            await asyncio.sleep(MIN_BACKOFF_S * kernel.rng.uniform(1, 2**retry_count))

    async def _attempt(self, request: _Request, is_idempotent: bool) -> Any:
        writer = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                reader, writer = await self._connect()
                writer.write(self._store.encode(request))
                await reader.readexactly(8)
            self._idle.append((reader, writer, self._store.network.kernel.now_s + IDLE_TIMEOUT_S))
            writer = None
        except (OSError, EOFError) as error:
            error_class = _RetriableError if is_idempotent or isinstance(error, ConnectionRefusedError) else None
            reason = "the request timed out" if isinstance(error, TimeoutError) else "the connection failed"
            raise (error_class or RemoteStorageError)(reason) from None
        finally:
            if writer is not None:
                writer.transport.abort()
        return request.outcome.result()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self._idle:
            reader, writer, expiry_s = self._idle.pop()
            if not writer.is_closing() and self._store.network.kernel.now_s < expiry_s:
                return reader, writer
            writer.transport.abort()
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return await asyncio.open_connection(STORE_HOST, STORE_PORT, local_addr=(self._host, 0))

    async def create(self, key: str, data: bytes) -> None:
        store = self._store
        await self.request(lambda: key in store.objects or store.write(key, data), is_write=True, is_idempotent=False)

    async def probe(self, key: str, *, is_shared: bool) -> None:
        pass

    async def remove_abandoned_writes(self, min_age_s: float) -> None:
        pass

    def open_upload(self, key: str, *, is_parallel: bool) -> _Upload:
        return _Upload(lambda data: self.request(lambda: self._store.write(key, data), is_write=True))

    async def get(self, key: str, max_bytes: int) -> bytes | None:
        data = await self.request(lambda: self._store.read(key))
        return data if len(data) <= max_bytes else None

    async def get_range(self, key: str, position: int, size: int) -> memoryview:
        return memoryview(await self.request(lambda: self._store.read(key)))[position : position + size]

    async def delete(self, keys: Sequence[str]) -> None:
        objects = self._store.objects
        await self.request(lambda: [objects.pop(key, None) for key in keys], is_write=True, is_idempotent=False)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        prefix = prefix.rstrip("/") + "/" if prefix else ""
        for key, (data, modified_ms) in await self.request(lambda: sorted(self._store.objects.items())):
            if key.startswith(prefix):
                yield ObjectInfo(key, len(data), modified_ms)


class _Upload:
    def __init__(self, put: Callable[[bytes], object]) -> None:
        self._put = put
        self._data = bytearray()

    async def write(self, data: bytes) -> None:
        self._data += data

    async def commit(self) -> None:
        await self._put(bytes(self._data))

    async def abort(self) -> None:
        pass
