"""Tests for a connection over a socket pair: framing, ordering, backpressure, regions and closing."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
import tempfile
import termios
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import Any

import pytest

from odradek.broker.network.connection import Connection, ConnectionResources, Phase
from odradek.broker.network.framing import LARGE_FRAME_THRESHOLD_BYTES
from odradek.broker.network.memory import POOLED_BUFFER_BYTES, RequestMemory
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.network.route import TIME_SLICE_NS, CloseConnection, RequestContext
from odradek.broker.network.run_queue import MAX_BUSY_NS
from odradek.broker.network.transport import PlaintextTransport
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ListenerConfig
from tests.support.harnesses.pending import run_handler
from tests.support.harnesses.socket_peer import create_socket_pair
from tests.support.runner.waiting import settle, wait_until

LISTENER = ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092)
MAX_FRAME_BYTES = POOLED_BUFFER_BYTES + 1024


def frame(payload: bytes) -> bytes:
    return struct.pack(">i", len(payload)) + payload


class EchoDispatcher:
    """Echoes each frame, unless its payload selects another behaviour.

    Prefixes: "wait" suspends until its future in `gates` completes, "write" does the same and survives a disconnect,
    "poll" becomes a delayed request, "close" closes the connection, "silent" has no response, and "file<N>" responds
    with a file region of N bytes. The suffix "mute" mutes the connection.
    """

    def __init__(self) -> None:
        self.seen: list[bytes] = []
        self.gates: dict[bytes, asyncio.Future[None]] = {}
        self.regions: list[Region] = []
        self.throttle_ms = 3_600_000
        self.now_ns = 0
        # Simulated duration of each request, and the number handled in the first event loop iteration.
        self.request_ns = 0
        self.first_iteration_counts: list[int] = []
        self.delayed: list[FakeDelayedRequest] = []

    def monotonic_ns(self) -> int:
        return self.now_ns

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        pass

    def execute(self, data: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        context.continues_after_disconnect = bytes(data).startswith(b"write")
        request = PendingRequest(context)
        if bytes(data).startswith(b"poll"):
            self.seen.append(bytes(data))
            self.delayed.append(FakeDelayedRequest())
            request.delay(self.delayed[-1], False)
            return request
        return run_handler(request, self._handle(bytes(data), context))

    async def _handle(self, data: bytes, context: RequestContext) -> list[Any]:
        self.seen.append(data)
        self.now_ns += self.request_ns
        if len(self.seen) == 1:
            asyncio.get_running_loop().call_soon(lambda: self.first_iteration_counts.append(len(self.seen)))
        if data.startswith((b"wait", b"write")):
            gate = self.gates[data] = asyncio.get_running_loop().create_future()
            await gate
        if data.endswith(b"mute"):
            context.throttle_ms = self.throttle_ms
        if data.startswith(b"close"):
            raise CloseConnection("close requested by the test")
        if data.startswith(b"silent"):
            return []
        if data.startswith(b"file"):
            region = Region(int(data[4:]))
            self.regions.append(region)
            return [struct.pack(">i", len(region) + 4), b"head", region]
        return [frame(data)]


class FakeDelayedRequest:
    """A request that waits without a task."""

    is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Region:
    """A file region of known bytes."""

    def __init__(self, size: int, missing: int = 0) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        self.content = bytes(i % 251 for i in range(size))
        self._file.write(self.content[: size - missing])
        self._file.flush()
        self.fd = self._file.fileno()
        self.position = 0
        self.released = 0

    def __len__(self) -> int:
        return len(self.content)

    def release(self) -> None:
        self.released += 1


class FakePageLoader:
    """Records load and prefetch calls."""

    def __init__(self, max_prefetch_bytes: int = 4 << 20) -> None:
        self.max_prefetch_bytes = max_prefetch_bytes
        self.loaded: list[tuple[int, int]] = []
        self.prefetched_ranges: list[tuple[int, int]] = []
        self.loading: asyncio.Future[None] | None = None

    async def load(self, region: Region, position: int, size: int, prefetch_end: int) -> None:
        self.loaded.append((position, size))
        if prefetch_end:
            self.prefetched_ranges.append((position, prefetch_end))
        if self.loading is not None:
            await self.loading

    def start_prefetch(self, region: Region, position: int, end: int) -> None:
        self.prefetched_ranges.append((position, end))


class Peer:
    """A client socket and the broker-side connection under test."""

    def __init__(self, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self.client_socket, server_socket = create_socket_pair()
        server_socket.setblocking(False)
        self.client_socket.setblocking(False)
        self.echo = EchoDispatcher()
        self.tasks = TaskOwner("test")
        self.page_loader = FakePageLoader()
        self.closed: list[Connection] = []
        self.shared = ConnectionResources(self.echo, self.tasks, max_frame_bytes, self.page_loader, self.closed.append)
        self.connection = Connection(self.shared, PlaintextTransport(server_socket), LISTENER, "127.0.0.1", 1)
        self.connection.start()
        self.loop = asyncio.get_running_loop()

    async def send(self, data: bytes) -> None:
        await self.loop.sock_sendall(self.client_socket, data)

    async def receive(self, size: int) -> bytes:
        received = b""
        while len(received) < size:
            chunk = await asyncio.wait_for(self.loop.sock_recv(self.client_socket, size - len(received)), 5)
            assert chunk, f"closed after {received[:50]!r}"
            received += chunk
        return received

    async def is_at_eof(self) -> bool:
        return await asyncio.wait_for(self.loop.sock_recv(self.client_socket, 1), 5) == b""


@pytest.fixture
async def peer() -> AsyncIterator[Peer]:
    peer = Peer()
    yield peer
    peer.connection.close()
    await peer.tasks.close()
    peer.client_socket.close()


async def test_a_frame_split_at_every_byte_is_one_request(peer: Peer) -> None:
    for byte in frame(b"hello"):
        await peer.send(bytes([byte]))
        await asyncio.sleep(0)
    assert await peer.receive(9) == frame(b"hello")
    assert peer.echo.seen == [b"hello"]


async def test_pipelined_requests_get_responses_in_order(peer: Peer) -> None:
    peer.echo.request_ns = TIME_SLICE_NS // 100
    names = [b"n%05d" % i for i in range(307)]
    await peer.send(b"".join(map(frame, names)))
    assert await peer.receive(10 * len(names)) == b"".join(map(frame, names))


@pytest.mark.parametrize(
    ("request_ns", "in_first_iteration"), [(0, 200), (TIME_SLICE_NS // 10, 10), (5 * TIME_SLICE_NS, 1)]
)
async def test_slow_pipelined_requests_yield_to_event_loop(
    peer: Peer, request_ns: int, in_first_iteration: int
) -> None:
    peer.echo.request_ns = request_ns
    frames = [frame(b"%03d" % number) for number in range(200)]
    await peer.send(b"".join(frames))
    assert await peer.receive(7 * 200) == b"".join(frames)
    assert peer.echo.first_iteration_counts == [in_first_iteration]


async def test_small_request_overtakes_a_burst_of_slow_ones(peer: Peer) -> None:
    peer.echo.request_ns = MAX_BUSY_NS
    payloads = [b"slow%d" % number * 400 for number in range(8)] + [b"small"]
    with ExitStack() as stack:
        for number, payload in enumerate(payloads):
            client, server = map(stack.enter_context, create_socket_pair())
            server.setblocking(False)
            client.sendall(frame(payload))
            connection = Connection(peer.shared, PlaintextTransport(server), LISTENER, "127.0.0.1", number)
            stack.callback(connection.close)
            connection.start()
        await wait_until(lambda: len(peer.echo.seen) == len(payloads))
    assert sorted(peer.echo.seen) == payloads
    assert peer.echo.seen.index(b"small") <= 1


async def test_pending_request_blocks_later_requests(peer: Peer) -> None:
    await peer.send(frame(b"one") + frame(b"wait") + frame(b"three"))
    assert await peer.receive(7) == frame(b"one")
    await wait_until(lambda: b"wait" in peer.echo.gates)
    await peer.send(frame(b"four"))
    await asyncio.sleep(0)
    assert peer.echo.seen == [b"one", b"wait"]
    peer.echo.gates[b"wait"].set_result(None)
    assert await peer.receive(25) == frame(b"wait") + frame(b"three") + frame(b"four")


async def test_delayed_request_preserves_response_order(peer: Peer) -> None:
    await peer.send(frame(b"poll") + frame(b"next"))
    await wait_until(lambda: bool(peer.echo.delayed))
    assert peer.echo.seen == [b"poll"] and peer.connection.is_busy()
    peer.connection.pipeline.requests[0].finish([frame(b"poll")])
    assert await peer.receive(16) == frame(b"poll") + frame(b"next")
    assert not peer.connection.is_busy()


async def test_delayed_request_ends_on_failure_or_disconnect(peer: Peer) -> None:
    await peer.send(frame(b"poll"))
    await wait_until(lambda: bool(peer.echo.delayed))
    peer.connection.pipeline.requests[0].finish(CloseConnection("delayed request failed"))
    assert peer.closed == [peer.connection]
    other = Peer()
    await other.send(frame(b"poll"))
    await wait_until(lambda: bool(other.echo.delayed))
    other.client_socket.close()
    await wait_until(lambda: other.closed == [other.connection])
    assert other.echo.delayed[0].is_cancelled and not peer.echo.delayed[0].is_cancelled


async def test_disconnect_cancels_pending_request(peer: Peer) -> None:
    await peer.send(frame(b"wait"))
    await wait_until(lambda: b"wait" in peer.echo.gates)
    peer.client_socket.shutdown(socket.SHUT_WR)
    await wait_until(lambda: peer.echo.gates[b"wait"].cancelled())
    assert peer.closed == [peer.connection]


async def test_requests_received_before_eof_are_processed(peer: Peer) -> None:
    peer.echo.request_ns = TIME_SLICE_NS // 100
    names = [b"silent%05d" % i for i in range(307)]
    await peer.send(b"".join(map(frame, names)) + frame(b"silent torn")[:-1])
    peer.client_socket.close()
    await wait_until(lambda: peer.connection.closed)
    assert peer.echo.seen == names


async def test_state_changing_request_survives_disconnect(peer: Peer) -> None:
    await peer.send(frame(b"write") + frame(b"silent") + frame(b"write more") + frame(b"silent too"))
    await wait_until(lambda: b"write" in peer.echo.gates)
    peer.client_socket.close()
    await asyncio.sleep(0.01)
    assert peer.echo.seen == [b"write"]
    peer.echo.gates[b"write"].set_result(None)
    await wait_until(lambda: b"write more" in peer.echo.gates)
    peer.connection.close()
    peer.echo.gates[b"write more"].set_result(None)
    await settle()
    assert peer.echo.seen == [b"write", b"silent", b"write more"]
    assert not peer.echo.gates[b"write more"].cancelled()


async def test_request_that_suspends_after_eof_is_cancelled(peer: Peer) -> None:
    await peer.send(frame(b"write") + frame(b"wait") + frame(b"never"))
    await wait_until(lambda: b"write" in peer.echo.gates)
    peer.client_socket.shutdown(socket.SHUT_WR)
    await asyncio.sleep(0.01)
    peer.echo.gates[b"write"].set_result(None)
    await wait_until(lambda: b"wait" in peer.echo.gates and peer.echo.gates[b"wait"].cancelled())
    assert peer.connection.closed
    assert peer.echo.seen == [b"write", b"wait"]


async def test_large_frame_and_following_frame_are_received(peer: Peer) -> None:
    large = os.urandom(MAX_FRAME_BYTES)
    assert len(large) > LARGE_FRAME_THRESHOLD_BYTES
    sending = asyncio.ensure_future(peer.send(frame(large) + frame(b"next")))
    assert await peer.receive(4 + len(large) + 8) == frame(large) + frame(b"next")
    await sending


@pytest.mark.parametrize("size", [-1, MAX_FRAME_BYTES + 1, 0x16030100, 0x47455420])
async def test_invalid_frame_size_closes_without_response(peer: Peer, size: int) -> None:
    await peer.send(struct.pack(">i", size))
    assert await peer.is_at_eof()
    assert peer.echo.seen == []


async def test_earlier_responses_are_sent_before_close(peer: Peer) -> None:
    await peer.send(frame(b"one") + frame(b"close") + frame(b"never"))
    assert await peer.receive(7) == frame(b"one")
    assert await peer.is_at_eof()
    assert peer.echo.seen == [b"one", b"close"]


async def test_earlier_responses_are_sent_before_invalid_frame_size(peer: Peer) -> None:
    await peer.send(frame(b"one") + struct.pack(">i", -1))
    assert await peer.receive(7) == frame(b"one")
    assert await peer.is_at_eof()


async def test_request_without_response_does_not_block_next(peer: Peer) -> None:
    await peer.send(frame(b"silent") + frame(b"two"))
    assert await peer.receive(7) == frame(b"two")


async def test_regions_are_sent_in_order_and_released_once(peer: Peer) -> None:
    size = 5 * 1024 * 1024
    await peer.send(frame(b"file%d" % size) + frame(b"after"))
    received = await peer.receive(4 + 4 + size + 9)
    await wait_until(lambda: bool(peer.echo.regions) and peer.echo.regions[0].released == 1)
    region = peer.echo.regions[0]
    assert received == struct.pack(">i", size + 4) + b"head" + region.content + frame(b"after")
    assert region.released == 1


async def test_unread_responses_pause_processing(peer: Peer) -> None:
    size = 8 * 1024 * 1024
    await peer.send(frame(b"file%d" % size) + frame(b"second"))
    await wait_until(lambda: bool(peer.echo.regions))
    await settle()
    assert len(peer.echo.seen) == 1
    assert peer.connection.is_busy()
    await peer.receive(8 + size)
    assert await peer.receive(10) == frame(b"second")


async def test_truncated_file_closes_connection(peer: Peer) -> None:
    region = Region(1000, missing=10)

    async def handle(data: bytes, context: RequestContext) -> list[Any]:
        return [struct.pack(">i", 1000), region]

    peer.echo._handle = handle  # type: ignore[method-assign]
    await peer.send(frame(b"x"))
    assert await peer.receive(4 + 990) == struct.pack(">i", 1000) + region.content[:990]
    assert await peer.is_at_eof()
    assert region.released == 1


async def test_stop_completes_only_the_current_request_of_a_half_closed_connection(peer: Peer) -> None:
    await peer.send(frame(b"write") + frame(b"later"))
    peer.client_socket.shutdown(socket.SHUT_WR)
    await wait_until(lambda: peer.connection.phase is Phase.HALF_CLOSED)
    peer.connection.stop()
    await settle()
    peer.echo.gates[b"write"].set_result(None)
    assert await peer.receive(9) == frame(b"write")
    assert await peer.is_at_eof()
    assert peer.echo.seen == [b"write"]


async def test_stop_completes_current_request_then_closes(peer: Peer) -> None:
    await peer.send(frame(b"wait") + frame(b"later"))
    await wait_until(lambda: b"wait" in peer.echo.gates)
    peer.connection.stop()
    assert not peer.connection.closed
    peer.echo.gates[b"wait"].set_result(None)
    assert await peer.receive(8) == frame(b"wait")
    assert await peer.is_at_eof()
    assert peer.echo.seen == [b"wait"]


async def test_cold_region_is_sent_while_next_request_is_pending(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise available data would be delayed by the consumer's next long poll."""
    monkeypatch.setattr("odradek.broker.network.send_queue.is_resident", lambda fd, position, size: False)
    size = 3 * 1024 * 1024
    await peer.send(frame(b"file%d" % size) + frame(b"wait") + frame(b"after"))
    received = await peer.receive(8 + size)
    assert received[8:] == peer.echo.regions[0].content
    assert [count for _, count in peer.page_loader.loaded] == [1024 * 1024] * 3
    assert not peer.echo.gates[b"wait"].done()
    peer.echo.gates[b"wait"].set_result(None)
    assert await peer.receive(17) == frame(b"wait") + frame(b"after")


async def test_close_cancels_cold_region_load(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.network.send_queue.is_resident", lambda fd, position, size: False)
    loading = peer.page_loader.loading = peer.loop.create_future()
    await peer.send(frame(b"file100"))
    await wait_until(lambda: bool(peer.page_loader.loaded))
    peer.connection.close()
    await wait_until(loading.cancelled)
    assert peer.echo.regions[0].released == 1


async def test_large_frames_reuse_buffers_without_leaking_data(peer: Peer) -> None:
    sizes = [
        LARGE_FRAME_THRESHOLD_BYTES + 1,
        900_000,
        200_000,
        POOLED_BUFFER_BYTES,
        POOLED_BUFFER_BYTES + 1,
        LARGE_FRAME_THRESHOLD_BYTES + 1,
        900_001,
    ]
    for size in sizes:
        sent = frame(os.urandom(min(size, MAX_FRAME_BYTES)))
        sending = asyncio.ensure_future(peer.send(sent + frame(b"next")))
        assert await peer.receive(len(sent) + 8) == sent + frame(b"next")
        await sending
    assert [len(spare) for spare in peer.shared.request_memory.buffer_pool] == [POOLED_BUFFER_BYTES]


@pytest.mark.parametrize("size", range(LARGE_FRAME_THRESHOLD_BYTES - 6, LARGE_FRAME_THRESHOLD_BYTES + 2))
@pytest.mark.linux
async def test_partial_frame_near_large_frame_threshold_completes(peer: Peer, size: int) -> None:
    request = frame(b"x" * size)
    sending = asyncio.ensure_future(peer.send(request[:-1]))
    await wait_until(lambda: sending.done() and not pending_bytes(peer))
    assert peer.echo.seen == []
    await peer.send(request[-1:])
    assert await peer.receive(len(request)) == request


def pending_bytes(peer: Peer) -> int:
    """Bytes that were sent and not received yet by the broker's side."""
    return int.from_bytes(fcntl.ioctl(peer.client_socket, termios.TIOCOUTQ, bytes(4)), "little")


async def test_mute_sends_current_response_and_pauses_processing(peer: Peer) -> None:
    await peer.send(frame(b"one") + frame(b"mute") + frame(b"three"))
    assert await peer.receive(15) == frame(b"one") + frame(b"mute")
    await peer.send(frame(b"four"))
    await asyncio.sleep(0.01)
    assert peer.echo.seen == [b"one", b"mute"]
    assert peer.connection.is_busy(), "a muted connection must not count as idle"


@pytest.mark.parametrize("first", [b"mute", b"wait mute"])
async def test_buffered_requests_are_processed_after_unmute(peer: Peer, first: bytes) -> None:
    peer.echo.throttle_ms = 20
    started = peer.loop.time()
    await peer.send(frame(first) + frame(b"two"))
    if first.startswith(b"wait"):
        await wait_until(lambda: first in peer.echo.gates)
        peer.echo.gates[first].set_result(None)
    await peer.receive(4 + len(first))
    await peer.send(frame(b"three"))
    assert await peer.receive(7 + 9) == frame(b"two") + frame(b"three")
    assert peer.loop.time() - started >= 0.019
    assert not peer.connection.is_busy()


async def test_large_frame_is_processed_after_unmute(peer: Peer) -> None:
    peer.echo.throttle_ms = 20
    large = b"x" * (2 * LARGE_FRAME_THRESHOLD_BYTES)
    sending = asyncio.ensure_future(peer.send(frame(b"mute") + frame(large)))
    assert await peer.receive(8) == frame(b"mute")
    assert await peer.receive(4 + len(large)) == frame(large)
    await sending


async def test_disconnect_while_muted_closes_connection(peer: Peer) -> None:
    await peer.send(frame(b"write mute"))
    await wait_until(lambda: b"write mute" in peer.echo.gates)
    peer.echo.gates[b"write mute"].set_result(None)
    await peer.receive(14)
    peer.client_socket.shutdown(socket.SHUT_WR)
    await wait_until(lambda: peer.connection.closed)


async def test_requests_received_before_eof_are_processed_after_unmute(peer: Peer) -> None:
    peer.echo.throttle_ms = 20
    await peer.send(frame(b"silent mute") + frame(b"silent two") + frame(b"torn")[:-1])
    peer.client_socket.close()
    await wait_until(lambda: peer.connection.closed)
    assert peer.echo.seen == [b"silent mute", b"silent two"]


async def test_stop_does_not_wait_for_unmute(peer: Peer) -> None:
    await peer.send(frame(b"mute") + frame(b"two"))
    assert await peer.receive(8) == frame(b"mute")
    peer.connection.stop()
    assert await peer.is_at_eof()
    assert peer.echo.seen == [b"mute"]


async def test_stopping_connection_is_not_muted(peer: Peer) -> None:
    await peer.send(frame(b"wait mute"))
    await wait_until(lambda: b"wait mute" in peer.echo.gates)
    peer.connection.stop()
    peer.echo.gates[b"wait mute"].set_result(None)
    assert await peer.receive(13) == frame(b"wait mute")
    assert await peer.is_at_eof()


async def test_response_survives_partial_send(peer: Peer) -> None:
    peer.connection._transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    large = frame(bytes(100_000))
    await peer.send(large)
    await wait_until(lambda: bool(peer.echo.seen))
    assert peer.connection.is_busy(), "expected a partial send"
    await peer.send(frame(b"next"))
    assert await peer.receive(len(large) + 8) == large + frame(b"next")


async def test_max_frame_size_applies_to_small_frames() -> None:
    peer = Peer(max_frame_bytes=100)
    await peer.send(frame(bytes(100)))
    assert await peer.receive(104) == frame(bytes(100))
    await peer.send(frame(bytes(101)))
    assert await peer.is_at_eof()
    assert len(peer.echo.seen) == 1
    peer.client_socket.close()


async def test_requests_sent_one_at_a_time_may_be_silent_suspend_or_close(peer: Peer) -> None:
    for name in (b"silent", b"wait", b"plain"):
        await peer.send(frame(name))
        await wait_until(lambda name=name: name in peer.echo.seen)  # type: ignore[misc]
        if name in peer.echo.gates:
            peer.echo.gates[name].set_result(None)
            assert await peer.receive(8) == frame(b"wait")
    assert await peer.receive(9) == frame(b"plain")
    await peer.send(frame(b"close"))
    assert await peer.is_at_eof()


async def test_region_that_becomes_cached_during_its_load_is_sent(
    peer: Peer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Another response must not drain the send queue while the load still refers to its first region."""
    monkeypatch.setattr("odradek.broker.network.send_queue.is_resident", lambda *_: bool(peer.page_loader.loaded))
    loading = peer.page_loader.loading = peer.loop.create_future()
    await peer.send(frame(b"file100") + frame(b"poll"))
    await wait_until(lambda: bool(peer.page_loader.loaded))
    peer.connection.pipeline.requests[0].finish([frame(b"poll")])
    loading.set_result(None)
    assert (await peer.receive(116))[8:] == peer.echo.regions[0].content + frame(b"poll")
    await peer.tasks.join()
    assert not caplog.records


async def test_response_after_eof_waits_for_a_full_socket(peer: Peer) -> None:
    large = b"write" + bytes(900_000)
    await peer.send(frame(large))
    await wait_until(lambda: bool(peer.echo.gates))
    peer.client_socket.shutdown(socket.SHUT_WR)
    await wait_until(lambda: peer.connection.phase is Phase.HALF_CLOSED)
    peer.echo.gates[large].set_result(None)
    await wait_until(lambda: not peer.connection.pipeline.requests)
    assert peer.connection.send_queue
    assert await peer.receive(4 + len(large)) == frame(large)
    await wait_until(lambda: peer.connection.closed)


async def test_suspended_request_counts_as_buffered_until_its_handler_ends(peer: Peer) -> None:
    limit, request = ResourceLimit(maximum=20_000), b"write" + bytes(6000)
    peer.connection.frames.memory = RequestMemory(limit)
    await peer.send(frame(request))
    await wait_until(lambda: request in peer.echo.gates)
    peer.connection.close()
    assert peer.connection.frames.memory.is_buffering_restricted
    peer.echo.gates[request].set_result(None)
    await wait_until(lambda: limit.used == 0)


@pytest.mark.parametrize("field", ["client_id", "group_id"])
async def test_long_ids_count_towards_the_request_memory(peer: Peer, field: str) -> None:
    limit = ResourceLimit(maximum=20_000)
    peer.connection.frames.memory = RequestMemory(limit)
    setattr(peer.connection.context, field, "x" * 2000)
    await peer.send(frame(b"a"))
    await peer.receive(5)
    assert limit.used >= 2000
    setattr(peer.connection.context, field, "x" * 30_000)
    await peer.send(frame(b"b"))
    await wait_until(lambda: peer.connection.closed)
    assert limit.used == 0
