"""Closed-loop and fixed-rate workloads of single-record (100 B) requests over raw sockets.

The generator sends pre-encoded frames and only counts response bytes, to minimize its own CPU use.
"""

import select
import socket
import time
from collections import deque
from collections.abc import Sequence

from tests.bench.kafka.raw_clients import produce_frame, produce_response_size
from tests.bench.kafka.session import Session
from tests.bench.load import connect

BROKER_WARM_UP_S = 4.0
WARM_UP_S = 0.7
MEASURE_S = 2.5
RATE_PER_S = 5_000
RATE_CONNECTIONS = 10
RATE_S = 6.0
RATE_WARM_UP_S = 1.0
IN_FLIGHT = {"one-in-flight-1": 1, "one-in-flight-64": 64}
_RECEIVE_BYTES = 4096


def warm_up(session: Session) -> None:
    """Warm up the JIT for small requests, which takes tens of thousands of them."""
    topic = "warm-up-small"
    session.client.create_topic(topic)
    request = produce_frame(topic)
    response_size = produce_response_size(session.client, request)
    connections = [connect(session.address) for _ in range(max(IN_FLIGHT.values()))]
    try:
        run_multiple_connections(connections, request, response_size, BROKER_WARM_UP_S * session.scale)
    finally:
        for connection in connections:
            connection.close()
    session.client.delete_topic(topic)


def one_in_flight(session: Session, name: str) -> None:
    """Record the request rate with one request in flight per connection."""
    count = IN_FLIGHT[name]
    session.client.create_topic(name)
    request = produce_frame(name)
    response_size = produce_response_size(session.client, request)
    connections = [connect(session.address) for _ in range(count)]
    try:
        load = run_single_connection if count == 1 else run_multiple_connections
        sent = 1 + load(connections, request, response_size, WARM_UP_S)[0]
        before = session.cpu_seconds()
        done, seconds = load(connections, request, response_size, max(MEASURE_S * session.scale, 0.2))
        cpu_used = session.cpu_seconds() - before
    finally:
        for connection in connections:
            connection.close()
    session.check_record_count(name, 1, sent + done)
    session.add_sample(name, done / seconds)
    session.add_cpu_sample(name, cpu_used, done)
    session.client.delete_topic(name)


def run_single_connection(
    connections: Sequence[socket.socket], request: bytes, response_size: int, duration_s: float
) -> tuple[int, float]:
    """Run a closed loop on one connection and return (completed requests, seconds)."""
    [connection] = connections
    start_time = time.perf_counter()
    done = 0
    while done & 15 or time.perf_counter() - start_time < duration_s:
        connection.sendall(request)
        missing = response_size
        while missing:
            received_count = len(connection.recv(missing))
            if not received_count:
                raise ConnectionError("connection closed under load")
            missing -= received_count
        done += 1
    return done, time.perf_counter() - start_time


def run_multiple_connections(
    connections: Sequence[socket.socket], request: bytes, response_size: int, duration_s: float
) -> tuple[int, float]:
    """Run a closed loop on each connection and return (completed requests, seconds)."""
    by_descriptor = {connection.fileno(): connection for connection in connections}
    missing = dict.fromkeys(by_descriptor, response_size)
    poll = select.epoll()
    for descriptor in by_descriptor:
        poll.register(descriptor, select.EPOLLIN)
    start_time = time.perf_counter()
    for connection in connections:
        connection.sendall(request)
    done, open_count = 0, len(connections)
    while open_count:
        is_running = time.perf_counter() - start_time < duration_s
        for descriptor, _ in poll.poll(60):
            connection = by_descriptor[descriptor]
            received_count = len(connection.recv(_RECEIVE_BYTES))
            if not received_count:
                raise ConnectionError("connection closed under load")
            missing[descriptor] -= received_count
            if not missing[descriptor]:
                done += 1
                missing[descriptor] = response_size
                if is_running:
                    connection.send(request)
                else:
                    open_count -= 1
    seconds = time.perf_counter() - start_time
    poll.close()
    return done, seconds


def fixed_rate(session: Session, name: str) -> None:
    """Send 5,000 requests per second open-loop, and record p50 and p99 from the scheduled send times."""
    session.client.create_topic(name)
    request = produce_frame(name)
    response_size = produce_response_size(session.client, request)
    connections = [connect(session.address) for _ in range(RATE_CONNECTIONS)]
    try:
        warmed = len(send_at_fixed_rate(connections, request, response_size, RATE_WARM_UP_S))
        before = session.cpu_seconds()
        latencies = sorted(send_at_fixed_rate(connections, request, response_size, max(RATE_S * session.scale, 0.2)))
        cpu_used = session.cpu_seconds() - before
    finally:
        for connection in connections:
            connection.close()
    session.check_record_count(name, 1, 1 + warmed + len(latencies))
    session.add_sample(f"{name}-p50", latencies[len(latencies) // 2] * 1e3)
    session.add_sample(f"{name}-p99", latencies[len(latencies) * 99 // 100] * 1e3)
    session.add_cpu_sample(f"{name}-p50", cpu_used, len(latencies))
    session.client.delete_topic(name)


def send_at_fixed_rate(
    connections: Sequence[socket.socket], request: bytes, response_size: int, duration_s: float
) -> list[float]:
    """Send round-robin at a fixed rate and return latencies in seconds from the scheduled send times.

    Busy-waits, because kernel timers are coarser than the latencies being measured.
    """
    poll = select.epoll()
    due: dict[int, deque[float]] = {}
    received: dict[int, int] = {}
    by_descriptor = {connection.fileno(): connection for connection in connections}
    for descriptor in by_descriptor:
        poll.register(descriptor, select.EPOLLIN)
        due[descriptor], received[descriptor] = deque(), 0
    order = list(by_descriptor)
    latencies: list[float] = []
    count = int(RATE_PER_S * duration_s)
    start_time = time.perf_counter()
    sent = 0
    while len(latencies) < count:
        while sent < count and time.perf_counter() >= (next_s := start_time + sent / RATE_PER_S):
            descriptor = order[sent % len(order)]
            due[descriptor].append(next_s)
            by_descriptor[descriptor].sendall(request)
            sent += 1
        for descriptor, _ in poll.poll(0):
            received_count = len(by_descriptor[descriptor].recv(_RECEIVE_BYTES))
            if not received_count:
                raise ConnectionError("connection closed under load")
            now = time.perf_counter()
            received[descriptor] += received_count
            while received[descriptor] >= response_size:
                received[descriptor] -= response_size
                latencies.append(now - due[descriptor].popleft())
    poll.close()
    return latencies
