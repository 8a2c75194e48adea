"""Connection limits, connection floods, idle connections and partial requests."""

from __future__ import annotations

import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.groups import RawClassicMember, find_coordinator, subscription
from tests.support.clients.raw_client import DEFAULT_TIMEOUT_S, RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches

RESET = struct.pack("ii", 1, 0)
"""SO_LINGER value that closes with RST instead of FIN."""
CYCLES = 2_000
CONCURRENT_CONNECTIONS = 500
FETCH_WAIT_MS = 500
"""Kept short, because Kafka notices a reset during a pending Fetch only when it sends the response."""
MAX_IDLE_MS = 3_000
CLOSED_BETWEEN_S = (2.9, 30.0)
KEPT_OPEN_S = 9.0


def count_descriptors(broker: BrokerProcess) -> int:
    return len(os.listdir(f"/proc/{broker.pid}/fd"))


def wait_for_descriptor_count(broker: BrokerProcess, expected: int) -> bool:
    """Wait until the broker has about as many descriptors as before."""
    return eventually(lambda: abs(count_descriptors(broker) - expected) <= 10, what="file descriptors to be closed")


def reset(client: RawClient) -> None:
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    client.close()


def is_responsive(client: RawClient) -> bool:
    return client.request("api_versions", 0).error_code == 0


def try_connect(broker: BrokerProcess) -> RawClient | None:
    """Connect and send a request. Return None if the broker closes the connection."""
    client = RawClient(address(broker))
    try:
        if is_responsive(client):
            return client
    except OSError:
        pass
    client.close()
    return None


@contextmanager
def run_in_background(body: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run a function in a thread and fail the test on exit if it raised."""
    stop_event, failures = threading.Event(), list[BaseException]()

    def run() -> None:
        try:
            body(stop_event)
        except BaseException as failure:
            failures.append(failure)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()
    assert not failures, failures


@pytest.mark.linux
def test_per_ip_limit_is_enforced_and_slots_are_released(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"max.connections.per.ip": "5"})
    with RawClient(address(broker)) as client:
        client.create_topic("t")
    before = count_descriptors(broker)
    for iteration in range(20):
        # Retry: a slot is released only once the broker notices the previous disconnect.
        clients = [eventually(lambda: try_connect(broker), what="a free connection slot") for _ in range(5)]
        with RawClient(address(broker)) as sixth:
            sixth.expect_close()
        assert all(map(is_responsive, clients))
        for client in clients:
            if iteration % 4 >= 2:
                values = fetch_values(
                    [{"topic": "t", "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=FETCH_WAIT_MS
                )
                client.send("fetch", 11, **values)
            (reset if iteration % 2 else RawClient.close)(client)
    assert wait_for_descriptor_count(broker, before)


@pytest.mark.linux
def test_connection_flood_does_not_leak_descriptors_or_block_producers(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient(address(broker)) as client:
        client.create_topic("t")
    offsets: list[int] = []

    def produce(stop_event: threading.Event) -> None:
        with RawClient(address(broker)) as producer:
            while not stop_event.is_set():
                offsets.append(producer.append("t", batches.from_values("v")))

    before = count_descriptors(broker)
    with run_in_background(produce):
        for _ in range(CYCLES):
            socket.create_connection(address(broker), timeout=DEFAULT_TIMEOUT_S).close()
        with ExitStack() as stack:
            clients = [stack.enter_context(RawClient(address(broker))) for _ in range(CONCURRENT_CONNECTIONS)]
            sent = [client.send("api_versions", 0) for client in clients]
            response_ids = [client.receive("api_versions", 0)[0] for client in clients]
            assert response_ids == sent
            count = len(offsets)
            eventually(lambda: len(offsets) > count, what="a Produce response while all connections are open")
    assert wait_for_descriptor_count(broker, before)


def test_only_idle_and_stalled_connections_are_closed(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"connections.max.idle.ms": str(MAX_IDLE_MS)})
    start_s = time.monotonic()

    def is_over() -> bool:
        return time.monotonic() - start_s > KEPT_OPEN_S

    def fetch(stop_event: threading.Event) -> None:
        values = fetch_values([{"topic": "t", "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=2_000)
        with RawClient(address(broker)) as consumer:
            while not is_over():
                assert consumer.request("fetch", 11, **values).error_code == 0

    def send_api_versions(stop_event: threading.Event) -> None:
        with RawClient(address(broker)) as client:
            while not is_over():
                assert is_responsive(client)
                stop_event.wait(1 if not stop_event.is_set() else 0.2)

    def send_heartbeats(stop_event: threading.Event) -> None:
        with RawClient(address(broker)) as connection:
            find_coordinator(connection, "g")
            member = RawClassicMember(connection, "g", (("range", subscription("t")),))
            member.join()
            member.sync()
            while not is_over():
                assert member.heartbeat() == 0
                stop_event.wait(1 if not stop_event.is_set() else 0.2)

    with RawClient(address(broker)) as client:
        client.create_topic("t")
    with (
        run_in_background(fetch),
        run_in_background(send_api_versions),
        run_in_background(send_heartbeats),
        ExitStack() as stack,
    ):
        idle, partial_size_prefix, partial_body = (stack.enter_context(RawClient(address(broker))) for _ in range(3))
        began_idle_s = time.monotonic()
        assert is_responsive(idle)
        partial_size_prefix.socket.sendall(b"\x00\x00")
        partial_body.socket.sendall(struct.pack(">i", 100) + bytes(10))
        for client in (idle, partial_size_prefix, partial_body):
            client.expect_close(timeout_s=CLOSED_BETWEEN_S[1])
            assert CLOSED_BETWEEN_S[0] <= time.monotonic() - began_idle_s <= CLOSED_BETWEEN_S[1]
