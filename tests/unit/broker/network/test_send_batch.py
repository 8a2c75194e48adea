"""Tests for sending the responses of several connections together."""

from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from odradek.broker.network.connection import SMALL_REQUEST_BYTES
from odradek.broker.network.send_batch import BACKOFF_RESPONSES, MAX_DELAY_NS
from tests.support.socket_peer import SocketPeer, create_resources
from tests.support.waiting import settle


class EchoServer:
    """Echoes requests, and records how many responses had been sent when it handled each of them."""

    def __init__(self) -> None:
        self.request_ns = self._now_ns = 0
        self.sent_counts: list[int] = []
        resources = create_resources(SimpleNamespace(monotonic_ns=lambda: self._now_ns, execute=self._execute))
        self.peers = [SocketPeer(resources) for _ in range(6)]

    def _execute(self, frame: memoryview, _: object) -> list[bytes]:
        self._now_ns += self.request_ns
        self.sent_counts.append(self._count_responses())
        return [len(frame).to_bytes(4, "big") + frame]

    def _count_responses(self) -> int:
        for peer in self.peers:
            peer.read()
        return sum(len(peer.responses) for peer in self.peers)

    async def exchange(self, count: int, payload: bytes = b"request") -> list[int]:
        """Send a request on `count` connections in one event loop iteration, check the responses, return the counts."""
        self.sent_counts.clear()
        for peer in self.peers[:count]:
            peer.queue(payload)
            peer.write()
        await settle(3)
        self._count_responses()
        assert [peer.responses.pop() for peer in self.peers[:count]] == [payload] * count
        return self.sent_counts


@pytest.fixture
async def server() -> AsyncIterator[EchoServer]:
    server = EchoServer()
    for _ in range(BACKOFF_RESPONSES):
        await server.exchange(1)
    yield server
    for peer in server.peers:
        peer.close()


async def test_small_responses_are_sent_together_until_the_deadline(server: EchoServer) -> None:
    assert await server.exchange(6) == [0] * 6
    server.request_ns = MAX_DELAY_NS // 2
    assert await server.exchange(6) == [0, 0, 0, 3, 3, 3]


async def test_large_requests_are_not_batched(server: EchoServer) -> None:
    assert await server.exchange(6, bytes(SMALL_REQUEST_BYTES)) == list(range(6))


async def test_batching_pauses_after_an_iteration_with_few_requests(server: EchoServer) -> None:
    await server.exchange(2)
    assert await server.exchange(6) == list(range(6))
