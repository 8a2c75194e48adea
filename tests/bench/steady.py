"""An open-loop load that sends one small request per millisecond.

Latency is measured from each request's scheduled time, which avoids coordinated omission when the broker stalls.
"""

import select
import socket
import statistics
import time
from collections import deque
from collections.abc import Callable

from tests.support.raw_client import RawClient, produce_values

VERSION = 9
INTERVAL_NS = 1_000_000
MIN_REQUESTS = 3_000
STOP_CHECK_INTERVAL_NS = 20_000_000


def run(connection: socket.socket, frame: bytes, response_size: int, should_stop: Callable[[], bool]) -> list[float]:
    """Send a request every millisecond until `should_stop` returns True. Return latencies in milliseconds."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    latencies: list[float] = []
    scheduled_ns: deque[int] = deque()
    received = 0
    next_ns = time.perf_counter_ns()
    last_check_ns = next_ns
    is_running = True
    while is_running or scheduled_ns:
        now_ns = time.perf_counter_ns()
        if is_running and now_ns >= next_ns:
            connection.sendall(frame)
            scheduled_ns.append(next_ns)
            next_ns += INTERVAL_NS
            if now_ns - last_check_ns > STOP_CHECK_INTERVAL_NS:
                last_check_ns = now_ns
                is_running = len(latencies) < MIN_REQUESTS or not should_stop()
        elif poll.poll(0 if is_running else 1_000):
            received += len(connection.recv(65536))
            now_ns = time.perf_counter_ns()
            while received >= response_size:
                received -= response_size
                latencies.append((now_ns - scheduled_ns.popleft()) / 1e6)
    return latencies


def for_seconds(seconds: float) -> Callable[[], bool]:
    """Return a predicate that becomes True after `seconds`."""
    end = time.perf_counter() + seconds
    return lambda: time.perf_counter() >= end


def record_percentiles(samples: dict[str, list[float]], latencies: list[float]) -> None:
    """Add a round's median, p99 and maximum."""
    percentiles = statistics.quantiles(latencies, n=100)
    for name, value in (("p50", percentiles[49]), ("p99", percentiles[98]), ("max", max(latencies))):
        samples[name].append(value)


def prepare_request(client: RawClient, topic: str, batch: bytes) -> tuple[bytes, int]:
    """Encode a request, send it once, and return the frame and its response size."""
    _, frame = client.frame("produce", VERSION, **produce_values(topic, {0: batch}, acks=1))
    client.socket.sendall(frame)
    return frame, len(client.receive_frame()) + 4
