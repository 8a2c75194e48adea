"""Tests for round-robin scheduling by time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from odradek.broker.network.connection import SMALL_REQUEST_BYTES
from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.run_queue import MAX_OVERRUN_NS, UNCHECKED_REQUESTS, RunQueue
from odradek.broker.runtime import slicing
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.waiting import wait_until


@pytest.mark.parametrize(("other_slices", "expected"), [(0, ".a.b.c.a.b.c."), (2, ".ab.ca.bc."), (50, ".abc.abc.")])
async def test_other_work_runs_between_turns_and_cannot_starve_them(other_slices: int, expected: str) -> None:
    trace: list[str] = []
    queue = RunQueue(lambda: sum(other_slices if name == "." else 1 for name in trace) * TIME_SLICE_NS)

    def step(name: str) -> bool:
        trace.append(name)
        return trace.count(name) < 2

    futures = [queue.repeat(lambda name=name: step(name)) for name in "abc"]
    trace.append(".")
    while not futures[-1].done():
        await asyncio.sleep(0)
        trace.append(".")
    assert "".join(trace) == expected


async def test_failed_and_cancelled_steps_do_not_stop_the_queue() -> None:
    queue, ran = RunQueue(), []
    failed = queue.repeat(lambda: 1 / 0 > 0)
    queue.repeat(lambda: bool(ran.append("cancelled"))).cancel()
    await queue.repeat(lambda: bool(ran.append("last")))
    assert isinstance(failed.exception(), ZeroDivisionError) and ran == ["last"]


async def test_overrun_that_the_handler_and_the_connection_report_counts_once() -> None:
    queue = RunQueue()
    for now_ns in (MAX_OVERRUN_NS - 2, MAX_OVERRUN_NS - 1):
        queue.record_overrun(TIME_SLICE_NS, now_ns)
    assert not queue.is_overrun
    queue.record_overrun(TIME_SLICE_NS, MAX_OVERRUN_NS)
    assert queue.is_overrun


@pytest.mark.parametrize("light", [("other", b"\0\x58"), ("busy", b"\0\0")], ids=["another tenant", "another API"])
async def test_many_readable_connections_do_not_delay_a_different_request(light: tuple[str, bytes]) -> None:
    served: list[tuple[str, bytes]] = []  # each request takes a millisecond
    resources = create_resources(
        SimpleNamespace(
            monotonic_ns=lambda: len(served) * 1_000_000,
            execute=lambda frame, context: served.append((context.tenant, bytes(frame))) or [],
        )
    )
    burst = [("busy", b"\0\x58")] * 50
    requests = [*burst, light, *burst]
    peers = [SocketPeer(resources, principal) for principal, _ in requests]
    for peer, (_, api_key) in zip(peers, requests, strict=True):
        peer.queue(api_key)
        peer.write()
    await wait_until(lambda: len(served) == len(peers))
    for peer in peers:
        peer.close()
    assert served.index(light) < UNCHECKED_REQUESTS + 12


@pytest.mark.parametrize("size", [10, SMALL_REQUEST_BYTES - 4, SMALL_REQUEST_BYTES, 150_000])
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
    assert size >= SMALL_REQUEST_BYTES or not unregistered.called
    for peer in peers:
        peer.close()


@pytest.mark.parametrize(("previous_size", "is_read_ahead"), [(10, True), (2 * SMALL_REQUEST_BYTES, False)])
async def test_only_a_connection_with_small_requests_reads_ahead(previous_size: int, is_read_ahead: bool) -> None:
    served: list[int] = []  # each request takes a millisecond
    buffered: list[bool] = []

    def execute(frame: memoryview, context: object) -> list[bytes]:
        served.append(len(frame))
        buffered.append(any(peer.connection.recv_buffer for peer in peers))
        return []

    resources = create_resources(SimpleNamespace(monotonic_ns=lambda: len(served) * 1_000_000, execute=execute))
    peers = [SocketPeer(resources) for _ in range(60)]
    for size in previous_size, 10:
        expected = len(served) + len(peers)
        buffered.clear()
        for peer in peers:
            peer.queue(bytes(size))
            peer.write()
        await wait_until(lambda: len(served) == expected)  # noqa: B023
    assert any(buffered) == is_read_ahead
    for peer in peers:
        peer.close()


async def test_busy_handlers_take_turns_by_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SCAN_SLICE_NS", 0)
    queue, finished = RunQueue(), []

    async def handle(tenant: str) -> None:
        for _ in range(3):
            await asyncio.sleep(0)
        finished.append(tenant)

    async def run(tenant: str) -> None:
        await slicing.run_in_turns(handle(tenant), lambda: queue.wait_for_turn(tenant))

    await asyncio.gather(*map(run, ["heavy"] * 20 + ["light"]))
    assert finished[0] == "light"
