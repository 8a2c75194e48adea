"""Measures the memory cost of 5,000 idle connections and their effect on an active one."""

import contextlib
import socket

from tests.bench.kafka import process, small_requests
from tests.bench.kafka.raw_clients import produce_frame, produce_response_size
from tests.bench.kafka.session import Session
from tests.bench.load import connect
from tests.bench.members import frame

CONNECTIONS = 5_000
CONNECT_BATCH_SIZE = 25
"""Smaller than the listen backlog, to avoid connection retries by the kernel."""
MEASURE_S = 1.5


def run(session: Session, name: str) -> None:
    """Record kilobytes per idle connection and the request rate of one active connection."""
    session.client.create_topic(name)
    request = produce_frame(name)
    response_size = produce_response_size(session.client, request)
    api_versions_request = frame("api_versions", 0)
    count = session.scaled(CONNECTIONS)
    before = process.resident_megabytes(session.broker.pid)
    with contextlib.ExitStack() as stack:
        for first in range(0, count, CONNECT_BATCH_SIZE):
            indexes = range(first, min(first + CONNECT_BATCH_SIZE, count))
            idle = [stack.enter_context(socket.create_connection(session.address, timeout=60)) for _ in indexes]
            for connection in idle:
                connection.sendall(api_versions_request)
            for connection in idle:
                _receive_response(connection)
        session.add_sample(f"{name}-memory", (process.resident_megabytes(session.broker.pid) - before) * 1e3 / count)
        active_connections = [stack.enter_context(connect(session.address))]
        small_requests.run_single_connection(active_connections, request, response_size, small_requests.WARM_UP_S)
        cpu_before = session.cpu_seconds()
        done, seconds = small_requests.run_single_connection(
            active_connections, request, response_size, max(MEASURE_S * session.scale, 0.2)
        )
        session.add_sample(f"{name}-requests", done / seconds)
        session.add_cpu_sample(f"{name}-requests", session.cpu_seconds() - cpu_before, done)
    session.client.delete_topic(name)


def _receive_response(connection: socket.socket) -> None:
    size = int.from_bytes(connection.recv(4, socket.MSG_WAITALL))
    if not size or len(connection.recv(size, socket.MSG_WAITALL)) != size:
        raise ConnectionError("idle connection was closed")
