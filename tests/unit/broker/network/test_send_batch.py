"""Tests for sending the responses of several connections together."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from odradek.broker.network.framing import SHARED_BUFFER_BYTES
from odradek.broker.network.send_batch import (
    BACKOFF_RESPONSES,
    MAX_BATCHED_BYTES,
    MAX_DELAY_NS,
    MIN_USEFUL_SIZE,
    SendBatch,
)
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.waiting import settle

ECHOED_BYTES = 16


class EchoServer:
    """Echoes the start of each request, and records how many responses had been sent when it handled the request."""

    def __init__(self) -> None:
        self.request_ns = self._now_ns = 0
        self.sent_counts: list[int] = []
        resources = create_resources(SimpleNamespace(monotonic_ns=lambda: self._now_ns, execute=self._execute))
        self.peers = [SocketPeer(resources) for _ in range(6)]

    def _execute(self, frame: memoryview, _: object) -> list[bytes]:
        self._now_ns += self.request_ns
        self.sent_counts.append(self._count_responses())
        return [len(frame[:ECHOED_BYTES]).to_bytes(4, "big") + frame[:ECHOED_BYTES]]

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
        assert [peer.responses.pop() for peer in self.peers[:count]] == [payload[:ECHOED_BYTES]] * count
        return self.sent_counts


@pytest.fixture
async def server() -> AsyncIterator[EchoServer]:
    server = EchoServer()
    for _ in range(BACKOFF_RESPONSES):
        await server.exchange(1)
    yield server
    for peer in server.peers:
        peer.close()


async def test_small_responses_after_the_first_two_are_sent_together_until_the_deadline(server: EchoServer) -> None:
    assert await server.exchange(6) == [0, 1, 2, 2, 2, 2]
    server.request_ns = MAX_DELAY_NS // 2
    assert await server.exchange(6) == [0, 1, 2, 2, 2, 5]


async def test_large_requests_are_not_batched(server: EchoServer) -> None:
    assert await server.exchange(6, bytes(MAX_BATCHED_BYTES)) == list(range(6))


async def test_batching_pauses_after_an_iteration_with_few_requests(server: EchoServer) -> None:
    await server.exchange(2)
    assert await server.exchange(6) == list(range(6))


async def test_delayed_responses_are_sent_before_a_large_request_is_handled(server: EchoServer) -> None:
    server.sent_counts.clear()
    for peer, size in zip(server.peers, (1, 1, 1, 1, MAX_BATCHED_BYTES), strict=False):
        peer.queue(bytes(size))
        peer.write()
    await settle(3)
    assert server.sent_counts == [0, 1, 2, 2, 4]


async def test_response_to_a_large_frame_is_not_delayed(server: EchoServer) -> None:
    server.sent_counts.clear()
    peer = server.peers[0]
    peer.queue(bytes(SHARED_BUFFER_BYTES))
    while not server.sent_counts:
        peer.write()
        await asyncio.sleep(0)
    peer.read()
    assert len(peer.responses) == 1


def test_failed_send_does_not_affect_the_others() -> None:
    loop, send = Mock(), Mock(side_effect=[ValueError, None])
    batch = SendBatch(loop)
    for _ in range(BACKOFF_RESPONSES + MIN_USEFUL_SIZE - 1):
        batch.add(lambda: None, 0)
    batch.add(send, 0)
    batch.add(send, 0)
    batch.flush()
    assert (send.call_count, loop.call_exception_handler.call_count) == (2, 1)
