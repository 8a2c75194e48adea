"""Tests for round-robin scheduling by time."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.run_queue import MAX_BUSY_NS, MAX_EXEMPT_REQUESTS, RunQueue
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.waiting import wait_until


@pytest.mark.parametrize(("other_slices", "expected"), [(0, ".a.b.c.a.b.c."), (2, ".ab.ca.bc."), (50, ".abc.abc.")])
async def test_other_work_runs_between_turns_and_cannot_starve_them(other_slices: int, expected: str) -> None:
    trace: list[str] = []
    queue = RunQueue(lambda: sum(other_slices if name == "." else 1 for name in trace) * TIME_SLICE_NS)

    def step(name: str) -> None:
        trace.append(name)
        if trace.count(name) < 2:
            queue.add(partial(step, name), "tenant")

    for name in "abc":
        queue.add(partial(step, name), "tenant")
    trace.append(".")
    while trace.count("c") < 2:
        await asyncio.sleep(0)
        trace.append(".")
    assert "".join(trace) == expected


async def test_failed_callback_does_not_stop_the_queue() -> None:
    queue, has_run, on_failure = RunQueue(), asyncio.Event(), Mock()
    asyncio.get_running_loop().set_exception_handler(on_failure)
    queue.add(Mock(side_effect=ValueError), "tenant")
    queue.add(has_run.set, "tenant")
    await wait_until(has_run.is_set)
    assert on_failure.call_count == 1


async def test_only_the_time_of_one_iteration_causes_congestion() -> None:
    queue = RunQueue()
    for _ in range(10):
        for _ in range(MAX_BUSY_NS // TIME_SLICE_NS - 1):
            queue.record_busy_time(TIME_SLICE_NS)
        assert not queue.is_congested
        await asyncio.sleep(0)
    queue.record_busy_time(MAX_BUSY_NS)
    assert queue.is_congested


@pytest.mark.parametrize("light", [("other", b"\0\x58"), ("busy", b"\0\0")], ids=["another tenant", "another API"])
async def test_many_readable_connections_do_not_delay_a_different_request(light: tuple[str, bytes]) -> None:
    served: list[tuple[str, bytes]] = []  # each request takes a millisecond
    resources = create_resources(
        SimpleNamespace(
            monotonic_ns=lambda: len(served) * 1_000_000,
            execute=lambda frame, context: served.append((context.tenant, bytes(frame))) or [],
        )
    )
    burst = [("busy", b"\0\x58")] * 110
    requests = [*burst, light, *burst]
    peers = [SocketPeer(resources, principal) for principal, _ in requests]
    for peer, (_, api_key) in zip(peers, requests, strict=True):
        peer.queue(api_key)
        peer.write()
    await wait_until(lambda: len(served) == len(peers))
    for peer in peers:
        peer.close()
    assert served.index(light) < MAX_BUSY_NS // 1_000_000 + MAX_EXEMPT_REQUESTS + 2


@pytest.mark.parametrize("size", [1000, 150_000, 600_000])
async def test_queued_requests_arrive_intact_and_small_ones_keep_their_socket_registered(
    monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    served: list[bytes] = []  # each request takes a millisecond
    resources = create_resources(
        SimpleNamespace(
            monotonic_ns=lambda: len(served) * 1_000_000, execute=lambda frame, _: served.append(bytes(frame)) or []
        )
    )
    payloads = [bytes([index]) * size for index in range(60)]
    peers = [SocketPeer(resources) for _ in payloads]
    unregistered = Mock(wraps=resources.loop.remove_reader)
    monkeypatch.setattr(resources.loop, "remove_reader", unregistered)
    for peer, payload in zip(peers, payloads, strict=True):
        peer.queue(payload)
    while len(served) < len(peers):
        for peer in peers:
            peer.write()
        await asyncio.sleep(0)
    assert sorted(served) == payloads
    assert size > 1000 or not unregistered.called
    for peer in peers:
        peer.close()
