"""Shared helpers for the scheduled delivery benchmarks."""

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker, read_logged_startup_s, time_startup
from tests.bench.harness.connection_pool import ConnectionPool
from tests.bench.harness.requests import FETCH_VERSION, MIB, now_ms
from tests.support.checkers.delivery_checks import UNCERTAINTY_MS
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values

TOPIC = "t"
DAY_MS = 86_400_000
IDLE_S = 10.0
SCHEDULER_WAKEUPS = "odradek_delivery_scheduler_wakeups_total"


def choose_due_ms(bench: Bench, delay_ms: int) -> int:
    """Return a time that leaves `delay_ms` for filling a topic, or a few seconds in a smoke test."""
    return now_ms() + max(bench.scaled(delay_ms), 3_000)


def wait_for(at_ms: int) -> None:
    """Sleep until shortly before `at_ms`, which must be in the future."""
    remaining_s = (at_ms - now_ms()) / 1000
    assert remaining_s > 0, "filling took too long on this machine"
    time.sleep(max(0.0, remaining_s - 0.5))


def lateness_ms(timestamp_ms: int) -> float:
    """Return the time since a batch with this timestamp became due."""
    return time.time() * 1000 - timestamp_ms - UNCERTAINTY_MS


def batch_at(timestamp_ms: int, size: int = 100) -> bytes:
    """Build a single-record batch scheduled for `timestamp_ms`."""
    return requests.build_record_batch(size, timestamp_ms)


def is_visible(client: RawClient, partitions: int, end: int) -> bool:
    """Return whether every partition is visible up to the offset `end`."""
    return requests.list_end_offsets(client, TOPIC, partitions) == [end] * partitions


def wait_until_visible(client: RawClient, partitions: int, end: int) -> None:
    eventually(lambda: is_visible(client, partitions, end), interval_s=0.002, what=f"visible end offsets {end}")


def poll_frame(topic: str, partition: int, max_wait_ms: int, max_bytes: int = MIB) -> bytes:
    """Encode a long poll from the start of one partition."""
    topics = [{"topic": topic, "partitions": [fetch_row(partition, 0, partition_max_bytes=max_bytes)]}]
    values = fetch_values(topics, version=FETCH_VERSION, max_wait_ms=max_wait_ms, max_bytes=max_bytes)
    return requests.frame("fetch", FETCH_VERSION, **values)


def receive_polls(pool: ConnectionPool, timestamp_ms: int) -> list[float]:
    """Receive one response per connection and return their lateness in milliseconds."""
    samples: list[float] = []
    while len(samples) < len(pool):
        for _, response in pool.poll_responses():
            samples.append(lateness_ms(timestamp_ms))
            assert len(response) > 100, "empty fetch response"
    assert min(samples) >= 0, f"early by {-min(samples)} ms"
    return samples


@contextlib.contextmanager
def run_probe(broker: Broker) -> Iterator[list[float]]:
    """Detect event loop stalls with ApiVersions requests a millisecond apart. Yields their latencies."""
    request = requests.frame("api_versions", 0)
    with broker.connect() as client:
        requests.exchange(client, request)
        step = partial(requests.time_round_trip_ms, client, request)
        with requests.repeat_in_process(step, 0.001, niceness=-10) as latencies_ms:
            yield latencies_ms


def measure_idle(bench: Bench, broker: Broker, name: str) -> None:
    meter, wakeups = process.CpuMeter(broker.pid), process.count_wakeups(broker.pid)
    time.sleep(IDLE_S * bench.scale)
    usage, wakeups = meter.read(), process.count_wakeups(broker.pid) - wakeups
    bench.add(f"{name}: idle event loop wakeups", "/s", wakeups / usage.seconds)
    bench.add(f"{name}: idle CPU usage", "%", usage.percent)


def restart(broker: Broker, is_caught_up: Callable[[RawClient], bool]) -> tuple[float, float]:
    """Kill and restart the broker. Return its logged startup time and the seconds from exec until it catches up."""
    broker.kill()
    caught_up_s = time_startup(broker, is_caught_up)
    return read_logged_startup_s(broker), caught_up_s
