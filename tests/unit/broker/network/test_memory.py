"""The limits on request and response memory."""

import asyncio
from unittest.mock import Mock

import pytest

from odradek.broker.network.memory import LONG_WAIT_S, RequestMemory, ResponseMemory
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.runtime.resource_limit import ResourceLimit
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.waiting import settle

MIB = 1 << 20
TIMEOUT_S = 3_600


class Server:
    """Responds to "big" with 2 MiB and to anything else with "ok"."""

    def __init__(self, request_bytes=8 * MIB):
        self.requests, self.responses = ResourceLimit("", request_bytes), ResourceLimit("", 5 * MIB)
        self.memory = RequestMemory(self.requests)
        self.resources = create_resources(
            self, request_memory=self.memory, response_memory=ResponseMemory(self.responses)
        )
        self.peers = []

    def monotonic_ns(self):
        return 0

    def execute(self, frame, context):
        body = bytes(2 * MIB) if frame == b"big" else b"ok"
        return [len(body).to_bytes(4, "big") + body]

    def connect(self, principal="heavy"):
        self.peers.append(SocketPeer(self.resources, principal))
        return self.peers[-1]

    async def send(self, size, *, missing=0, principal="heavy"):
        peer = self.connect(principal)
        peer.unsent += size.to_bytes(4, "big") + bytes(size - missing)
        await peer.exchange()
        return peer


@pytest.fixture
async def server():
    server = Server()
    yield server
    for peer in server.peers:
        peer.close()
    assert server.requests.used == server.responses.used == 0


def is_closed_after(peer, seconds):
    return peer.connection.close_if_stalled(peer.connection.last_active + seconds, TIMEOUT_S, False)


async def test_half_sent_frames_wait_their_turn_while_smaller_requests_progress(server):
    peers = [await server.send(6 * MIB, missing=3 * MIB) for _ in range(5)]
    assert [bool(peer.unsent) for peer in peers] == [False, True, True, True, True]
    for size in (10, MIB):
        assert (await server.send(size)).responses == [b"ok"]
    peers.pop(1).close()
    for peer in peers:
        assert server.requests.used <= server.requests.maximum
        peer.unsent += bytes(3 * MIB)
        await peer.exchange()
        assert peer.responses == [b"ok"]


async def test_size_prefixes_alone_do_not_block_producers(server):
    for _ in range(10):
        await server.send(MIB, missing=MIB)
    assert (await server.send(MIB)).responses == [b"ok"]


async def test_partial_small_frames_count_towards_the_limit(server):
    started_at = asyncio.get_running_loop().time()
    for _ in range(80):
        await server.send(120_000, missing=1)
    assert 0 < server.requests.used <= server.requests.maximum
    now = asyncio.get_running_loop().time()
    server.memory.record_long_waits(started_at)
    assert not server.requests.hit_count, "a short wait is ordinary back-pressure"
    server.memory.record_long_waits(now + LONG_WAIT_S)
    assert server.requests.hit_count
    assert (await server.send(1_000)).responses == [b"ok"]


async def test_stalled_frame_times_out_sooner_if_another_waits(server):
    stalled = await server.send(2 * MIB, missing=1)
    assert not is_closed_after(stalled, TIMEOUT_S / 2)
    waiting = await server.send(2 * MIB, missing=1)
    assert not is_closed_after(waiting, TIMEOUT_S * 2)
    assert is_closed_after(stalled, TIMEOUT_S / 2)
    await waiting.exchange()
    assert not waiting.unsent and is_closed_after(waiting, TIMEOUT_S * 2)


async def test_buffer_pool_is_released_only_when_idle(server):
    for _ in range(3):
        await server.send(MIB)
        server.memory.release_idle_pool()
        assert server.memory.buffer_pool
    server.memory.release_idle_pool()
    assert not server.memory.buffer_pool


@pytest.mark.parametrize(("principals", "closed"), [("aaaa", 0), ("abbb", 1)])
async def test_response_limit_closes_the_longest_stalled_connection_of_the_heaviest_tenant(server, principals, closed):
    peers = [server.connect(principal) for principal in principals]
    for peer in peers:
        peer.queue(b"big")
        peer.write()
        await settle()
    assert [peer.connection.closed for peer in peers] == [index == closed for index in range(4)]
    for peer in peers:
        while peer.connection.is_busy():
            await peer.exchange()
    assert server.responses.used == 0 and server.responses.hit_count == 1


@pytest.mark.parametrize("size", [120_000, MIB, 2 * MIB])
async def test_half_sent_frames_do_not_block_another_tenant(server, size):
    while not server.requests.hit_count:
        await server.send(size, missing=1)
        server.memory.record_long_waits(float("inf"))
    light = await server.send(min(2 * size, MIB), missing=1, principal="light")
    assert not is_closed_after(light, TIMEOUT_S / 2)
    light.unsent += bytes(1)
    await light.exchange()
    assert light.responses == [b"ok"]


@pytest.mark.parametrize("stalled_size", [800_000, 1_600_000, 100 * MIB])
async def test_one_stalled_client_does_not_block_its_own_tenant(server, stalled_size):
    await server.send(stalled_size, missing=stalled_size - 500_000)
    for size in (800_000, 1_600_000):
        assert (await server.send(size)).responses == [b"ok"]


async def test_request_may_exceed_the_limit(server):
    assert (await server.send(2 * server.requests.maximum)).responses == [b"ok"]


async def test_one_large_response_is_closed_only_after_it_has_stalled():
    memory, large, small = ResponseMemory(ResourceLimit("", MIB)), Mock(), Mock()
    large.close.return_value = None
    started_at = asyncio.get_running_loop().time()
    memory.update(large, 10 * MIB, "tenant")
    memory.update(small, 1000, "tenant")
    memory.close_stalled(started_at)
    assert not large.close.called and not memory.is_draining("tenant")
    memory.close_stalled(float("inf"))
    assert large.close.called and not small.close.called


def close_trickling(peers, seconds):
    """Run the stall check after some time, as if each client had just sent a byte. Return which ones it closes."""
    now = asyncio.get_running_loop().time() + seconds
    for peer in peers:
        peer.connection.last_active = now
    return [peer.connection.close_if_stalled(now, TIMEOUT_S, False) for peer in peers]


@pytest.mark.parametrize(
    ("held", "size", "closed"),
    [
        pytest.param([("heavy", 20)], 9, [True], id="one frame fills the pool"),
        pytest.param([("heavy", 8), ("heavy", 8), ("other", 5)], 7, [True, False, False], id="only as many as needed"),
        pytest.param([("heavy", 10)], 15, [False], id="the waiting tenant would be heavier"),
    ],
)
async def test_trickling_connections_of_the_heaviest_tenant_yield_to_a_lighter_one(held, size, closed):
    server = Server(request_bytes=40 * MIB)
    peers = [await server.send(mib * MIB, missing=(mib - 1) * MIB, principal=principal) for principal, mib in held]
    light = await server.send(size * MIB, principal="light")
    assert not any(close_trickling(peers, TIMEOUT_S / 20)) and not light.responses
    assert close_trickling(peers, TIMEOUT_S / 5) == closed
    await light.exchange()
    assert light.responses == [b"ok"] * any(closed)
    for peer in server.peers:
        peer.close()


@pytest.mark.parametrize("continues_after_disconnect", [False, True])
async def test_suspended_handler_yields_to_a_lighter_tenant_only_if_that_frees_memory(continues_after_disconnect):
    server = Server(request_bytes=40 * MIB)

    def suspend(frame, context):
        context.continues_after_disconnect = continues_after_disconnect
        return PendingRequest(context)

    server.execute = suspend
    heavy = await server.send(20 * MIB)
    await server.send(9 * MIB, missing=8 * MIB, principal="light")
    assert close_trickling([heavy], TIMEOUT_S / 5) == [not continues_after_disconnect]
    for peer in server.peers:
        peer.close()


async def test_buffered_bytes_move_to_the_principal_at_login(server):
    peer = server.connect()
    peer.connection.require_login(object(), server.memory, MIB, TIMEOUT_S)
    peer.connection.complete_handshake()
    peer.unsent += bytes(3)
    await peer.exchange()
    peer.connection.complete_login("User:alice")
    assert server.requests.used_by_tenant == {"User:alice": 3}
