"""Connections echo every request in order, whatever the splits, completion order, mutes and speed of the reader."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.network.connection import MAX_UNSENT_BYTES
from odradek.broker.network.framing import LARGE_FRAME_THRESHOLD_BYTES, SHARED_BUFFER_BYTES
from odradek.broker.network.memory import RequestMemory, ResponseMemory
from odradek.broker.network.pipeline import MAX_PIPELINED_REQUESTS, PendingRequest
from odradek.broker.network.route import TIME_SLICE_NS, RequestContext
from odradek.broker.runtime.resource_limit import ResourceLimit
from tests.support.harnesses.clocks import advance_loop_time
from tests.support.harnesses.pending import run_handler
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.sweeps import sized

PIPELINED_API, OTHER_API = 0, 1
SUSPENDS, IS_DELAYED, IS_SILENT, MUTES = 1, 2, 4, 8
MAX_STEPS = 100_000


class ModelDispatcher:
    """Echoes frames of the form (api key, client, flags, data), and checks when each one is processed."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now_ns = 0
        self.expected: dict[int, deque[bytes]] = defaultdict(deque)  # unprocessed requests by client
        self.waiting: dict[int, list[PendingRequest]] = defaultdict(list)
        self.completions: list[Callable[[], None]] = []  # run by the test in random order

    def monotonic_ns(self) -> int:
        return self.now_ns

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        pass

    def execute(self, frame: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        _, api_key, client, flags = frame[:4]
        assert frame.tobytes() == self.expected[client].popleft()
        waiting = self.waiting[client] = [request for request in self.waiting[client] if request.outcome is None]
        assert all(
            api_key == earlier.context.api_key == PIPELINED_API and not earlier.is_handler_running
            for earlier in waiting
        )
        assert len(waiting) < MAX_PIPELINED_REQUESTS
        self.now_ns += self.rng.choice([0, 0, TIME_SLICE_NS // 3, TIME_SLICE_NS])
        correlation_id = len(self.expected[client])
        context.api_key, context.correlation_id, context.continues_after_disconnect = api_key, correlation_id, False
        request = PendingRequest(context)

        def respond(data: bytes) -> list[Any]:
            assert context.correlation_id == correlation_id
            context.throttle_ms = self.rng.randint(1, 20) if flags & MUTES else 0
            return [] if flags & IS_SILENT else [len(data).to_bytes(4, "big"), data]

        def delay(data: bytes) -> None:
            request.delay(asyncio.Future(), api_key == PIPELINED_API)
            self.completions.append(lambda: request.finish(respond(data)))

        async def suspend(data: bytes | memoryview) -> None:
            resumed = asyncio.Event()
            self.completions.append(resumed.set)
            await resumed.wait()
            if flags & IS_DELAYED:
                delay(bytes(data))
            else:
                request.finish(respond(bytes(data)))

        if flags & SUSPENDS:
            run_handler(request, suspend(frame if context.owns_frame else bytes(frame)))
        elif flags & IS_DELAYED:
            delay(bytes(frame))
        else:
            return respond(bytes(frame))
        waiting.append(request)
        return request


def random_requests(rng: random.Random, client: int) -> list[bytes]:
    rates = {flag: rng.choice([0, 0.1, 0.7]) for flag in (SUSPENDS, IS_DELAYED, IS_SILENT, MUTES)}
    other_api_rate, large_rate = rng.choice([0, 0.2]), rng.choice([0, 0.03, 0.15])
    large_sizes = [50_000, LARGE_FRAME_THRESHOLD_BYTES, SHARED_BUFFER_BYTES, MAX_UNSENT_BYTES]
    requests = []
    for _ in range(100):
        api_key = OTHER_API if rng.random() < other_api_rate else PIPELINED_API
        flags = sum(flag for flag, rate in rates.items() if rng.random() < rate)
        size = rng.choice(large_sizes) - rng.randrange(12) if rng.random() < large_rate else rng.randrange(40)
        requests.append(bytes([0, api_key, client, flags]) + rng.randbytes(size))
    return requests


@pytest.mark.parametrize("round_number", range(sized(12, full=40)))
async def test_random_schedule(rng: random.Random, round_number: int, caplog: pytest.LogCaptureFixture) -> None:
    dispatcher = ModelDispatcher(rng)
    request_limit, response_limit = ResourceLimit("", (-1, -1, 1, 1 << 20)[round_number % 4]), ResourceLimit()
    resources = create_resources(
        dispatcher, request_memory=RequestMemory(request_limit), response_memory=ResponseMemory(response_limit)
    )
    responses = {}
    for client in range(3):
        peer, requests = SocketPeer(resources), random_requests(rng, client)
        peer.queue(*requests)
        dispatcher.expected[client].extend(requests)
        responses[peer] = [request for request in requests if not request[3] & IS_SILENT]
    read_rate, completion_rate = rng.choice([0.1, 1]), rng.choice([0.05, 0.7])
    chunk_sizes = [1, 3, 30, 5000, 1 << 17, 1 << 18]
    try:
        for _ in range(MAX_STEPS):
            for peer in responses:
                peer.write(rng.choice(chunk_sizes))
                if rng.random() < read_rate:
                    peer.read(rng.choice(chunk_sizes))
            while dispatcher.completions and rng.random() < completion_rate:
                dispatcher.completions.pop(rng.randrange(len(dispatcher.completions)))()
            for free_buffer in (resources.shared_buffer, *resources.request_memory.buffer_pool):
                free_buffer[:8] = b"poisoned"
            advance_loop_time(0.001)
            await asyncio.sleep(0)
            assert not caplog.records, "a callback or task failed"
            if not any(dispatcher.expected.values()) and not any(peer.connection.is_busy() for peer in responses):
                break
        else:
            pytest.fail("a connection stalled")
        for peer, expected in responses.items():
            await peer.exchange()
            assert peer.responses == expected and not peer.connection.closed
        assert request_limit.used == response_limit.used == 0
    finally:
        for peer in responses:
            peer.close()
        await resources.tasks.close()
