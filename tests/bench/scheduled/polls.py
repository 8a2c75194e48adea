"""Measures 5,000 long polls on scheduled partitions: memory, idle CPU, append overhead and release.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp has passed. It
is then due, and the broker releases it, that is, makes it visible. Lateness is the time from becoming due until a
consumer receives the batch.
"""

import time
from collections.abc import Iterator
from pathlib import Path

from tests.bench.connection_pool import ConnectionPool, open_pool
from tests.bench.load import PinnedBroker, Result
from tests.bench.scheduled.pending import lateness, summarize_lateness
from tests.bench.scheduled.probe import Probe
from tests.bench.scheduled.topics import Usage, batch_at, fill, now_ms, poll_frame, running_broker, wait_for
from tests.support.raw_client import RawClient

POLLS = 5_000
PARTITIONS = 100
APPENDS = 200
"""Appends per partition, after its pending batch."""

IDLE_S = 10.0
TOPIC = "t"
WAIT_MS = 300_000
RELEASE_AFTER_MS = 60_000


def run(directory: Path) -> Iterator[Result]:
    """Start the long polls, then measure idling, appends and the release."""
    with running_broker(directory / "polls") as (broker, client):
        client.create_topic(TOPIC, PARTITIONS, delivery_mode="scheduled")
        due_ms = now_ms() + RELEASE_AFTER_MS
        fill(client, TOPIC, range(PARTITIONS), batch_at(due_ms), 1)
        without_polls_us = _measure_append_cpu_us(broker, client, due_ms)
        before = broker.resident_bytes()
        with open_pool(client.address, POLLS) as pool:
            connected = broker.resident_bytes()
            _start_long_polls(pool)
            time.sleep(1)
            polling_bytes = broker.resident_bytes()
            yield Result(
                f"{POLLS:,} long polls, {PARTITIONS} partitions: memory per poll",
                "KB",
                [(polling_bytes - connected) / POLLS / 1e3],
            )
            yield Result("... including the connection", "KB", [(polling_bytes - before) / POLLS / 1e3])
            usage = Usage(broker)
            time.sleep(IDLE_S)
            yield Result("... idle: event loop wakeups", "/s", [usage.wakeups_per_s()])
            yield Result("... idle: CPU usage", "%", [usage.cpu_percent()])
            with_polls_us = _measure_append_cpu_us(broker, client, due_ms)
            yield Result("append after a pending batch, no long polls", "us", [without_polls_us])
            yield Result("... 50 long polls waiting", "us", [with_polls_us])
            wait_for(due_ms)
            probe, usage = Probe(client.address), Usage(broker)
            lateness_ms = lateness(pool, due_ms)
            cpu_us = usage.cpu_us()
            latencies = probe.stop()
        yield from summarize_lateness(f"{POLLS:,} long polls released simultaneously", lateness_ms)
        yield Result("... max latency of another client", "ms", latencies[-1:])
        yield Result("... CPU time per fetch", "us", [cpu_us / POLLS])


def _start_long_polls(pool: ConnectionPool) -> None:
    for index in range(POLLS):
        pool.send(index, poll_frame(TOPIC, index % PARTITIONS, 0, WAIT_MS))


def _measure_append_cpu_us(broker: PinnedBroker, client: RawClient, at_ms: int) -> float:
    """Append pending batches to every partition and return the CPU microseconds per append."""
    usage = Usage(broker)
    fill(client, TOPIC, range(PARTITIONS), batch_at(at_ms), APPENDS)
    return usage.cpu_us() / APPENDS / PARTITIONS
