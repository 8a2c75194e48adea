"""Closed-loop and fixed-rate workloads of single-record (100 B) requests over raw sockets.

The generator sends pre-encoded frames and only counts response bytes, to minimize its own CPU use.
"""

import contextlib
import select
import socket
import time
from collections.abc import Iterator, Sequence

from tests.bench.harness import process, requests
from tests.bench.harness.requests import Request
from tests.bench.kafka.raw_clients import build_batch
from tests.bench.kafka.session import Session

BROKER_WARM_UP_S = 4.0
WARM_UP_S = 0.7
MEASURE_S = 2.5
RATE_PER_S = 5_000
RATE_CONNECTIONS = 10
RATE_S = 6.0
RATE_WARM_UP_S = 1.0
IN_FLIGHT = {"one-in-flight-1": 1, "one-in-flight-64": 64}
IDLE_CONNECTIONS = 5_000
IDLE_MEASURE_S = 1.5
CONNECT_BATCH_SIZE = 25
"""Smaller than the listen backlog, to avoid connection retries by the kernel."""
_RECEIVE_BYTES = 4096


@contextlib.contextmanager
def _open_load(session: Session, topic: str, count: int) -> Iterator[tuple[list[socket.socket], Request]]:
    """Yield connections and a request to a temporary topic, which then has one record."""
    session.client.create_topic(topic)
    request = requests.produce(session.client, topic, {0: build_batch()}, acks=-1)
    with requests.open_sockets(session.client.address, count) as connections:
        yield connections, request
    session.client.delete_topic(topic)


def warm_up(session: Session) -> None:
    """Warm up the JIT for small requests, which takes tens of thousands of them."""
    with _open_load(session, "warm-up-small", max(IN_FLIGHT.values())) as (connections, request):
        run_multiple_connections(connections, request, BROKER_WARM_UP_S * session.bench.scale)


def one_in_flight(session: Session, name: str) -> None:
    """Record the request rate with one request in flight per connection."""
    _measure_closed_loop(session, name, IN_FLIGHT[name], MEASURE_S)


def _measure_closed_loop(session: Session, name: str, count: int, duration_s: float) -> None:
    load = run_single_connection if count == 1 else run_multiple_connections
    with _open_load(session, name, count) as (connections, request):
        sent = 1 + load(connections, request, WARM_UP_S)[0]
        before = session.cpu_seconds()
        done, seconds = load(connections, request, max(duration_s * session.bench.scale, 0.2))
        session.add_cpu_sample(name, session.cpu_seconds() - before, done)
        session.add_sample(name, done / seconds)
        session.check_record_count(name, 1, sent + done)


def idle_connections(session: Session, name: str) -> None:
    """Record kilobytes per idle connection, and the request rate of one active connection next to them."""
    count, request = session.bench.scaled(IDLE_CONNECTIONS), requests.frame("api_versions", 0)
    before = process.resident_megabytes(session.broker.pid)
    with contextlib.ExitStack() as stack:
        for first in range(0, count, CONNECT_BATCH_SIZE):
            idle = [
                stack.enter_context(session.broker.connect()) for _ in range(min(CONNECT_BATCH_SIZE, count - first))
            ]
            for client in idle:
                client.socket.sendall(request)
            for client in idle:
                client.receive_frame()
        session.add_sample(f"{name}-memory", (process.resident_megabytes(session.broker.pid) - before) * 1e3 / count)
        _measure_closed_loop(session, f"{name}-requests", 1, IDLE_MEASURE_S)


def run_single_connection(
    connections: Sequence[socket.socket], request: Request, duration_s: float
) -> tuple[int, float]:
    """Run a closed loop on one connection and return (completed requests, seconds)."""
    [connection], (frame, response_size) = connections, request
    start_time = time.perf_counter()
    done = 0
    while done & 15 or time.perf_counter() - start_time < duration_s:
        connection.sendall(frame)
        missing = response_size
        while missing:
            received_count = len(connection.recv(missing))
            if not received_count:
                raise ConnectionError("connection closed under load")
            missing -= received_count
        done += 1
    return done, time.perf_counter() - start_time


def run_multiple_connections(
    connections: Sequence[socket.socket], request: Request, duration_s: float
) -> tuple[int, float]:
    """Run a closed loop on each connection and return (completed requests, seconds)."""
    frame, response_size = request
    by_descriptor = {connection.fileno(): connection for connection in connections}
    missing = dict.fromkeys(by_descriptor, response_size)
    poll = select.epoll()
    for descriptor in by_descriptor:
        poll.register(descriptor, select.EPOLLIN)
    start_time = time.perf_counter()
    for connection in connections:
        connection.sendall(frame)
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
                    connection.send(frame)
                else:
                    open_count -= 1
    seconds = time.perf_counter() - start_time
    poll.close()
    return done, seconds


def fixed_rate(session: Session, name: str) -> None:
    """Send 5,000 requests per second open-loop, and record p50 and p99 from the scheduled send times."""
    with _open_load(session, name, RATE_CONNECTIONS) as (connections, request):

        def send(seconds: float) -> list[float]:
            return requests.send_at_fixed_rate(connections, request, RATE_PER_S, lambda n: n >= RATE_PER_S * seconds)

        warmed = len(send(RATE_WARM_UP_S))
        before = session.cpu_seconds()
        latencies_ms = send(max(RATE_S * session.bench.scale, 0.2))
        session.add_latency_samples(name, latencies_ms, session.cpu_seconds() - before)
        session.check_record_count(name, 1, 1 + warmed + len(latencies_ms))
