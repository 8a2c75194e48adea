"""Measures 5,000 long polls on scheduled partitions: memory, idle CPU, append overhead and release."""

import time

from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.connection_pool import open_pool
from tests.bench.harness.requests import produce_to_all
from tests.bench.scheduled import topics
from tests.bench.scheduled.topics import TOPIC, batch_at

POLLS = 5_000
PARTITIONS = 100
APPENDS = 200
"""Appends per partition, after its pending batch."""
WAIT_MS = 300_000
RELEASE_AFTER_MS = 60_000


def run(bench: Bench) -> None:
    """Start the long polls, then measure idling, appends and the release."""
    polls, appends = bench.scaled(POLLS), bench.scaled(APPENDS)
    name = f"{polls:,} long polls, {PARTITIONS} partitions"

    def measure_append_us() -> float:
        meter = process.CpuMeter(broker.pid)
        produce_to_all(client, TOPIC, PARTITIONS, batch_at(due_ms), appends)
        return 1e6 * meter.read().running_s / appends / PARTITIONS

    with bench.run_broker() as (broker, client):
        client.create_topic(TOPIC, PARTITIONS, delivery_mode="scheduled")
        due_ms = topics.choose_due_ms(bench, RELEASE_AFTER_MS)
        produce_to_all(client, TOPIC, PARTITIONS, batch_at(due_ms))
        without_polls_us, before_mb = measure_append_us(), process.resident_megabytes(broker.pid)
        with open_pool(client.address, polls) as pool:
            connected_mb = process.resident_megabytes(broker.pid)
            for index in range(polls):
                pool.send(index, topics.poll_frame(TOPIC, index % PARTITIONS, WAIT_MS))
            time.sleep(1)
            polling_mb = process.resident_megabytes(broker.pid)
            bench.add(f"{name}: memory per poll", "KB", 1000 * (polling_mb - connected_mb) / polls)
            bench.add(f"{name}: including the connection", "KB", 1000 * (polling_mb - before_mb) / polls)
            topics.measure_idle(bench, broker, name)
            bench.add(f"{name}: append : no polls", "µs CPU", measure_append_us(), reference=without_polls_us)
            topics.wait_for(due_ms)
            with topics.run_probe(broker) as latencies_ms:
                meter = process.CpuMeter(broker.pid)
                lateness_ms = topics.receive_polls(pool, due_ms)
                bench.add(f"{name}: release per fetch", "µs CPU", 1e6 * meter.read().running_s / polls)
        bench.add_latencies(f"{name}: lateness", lateness_ms)
        bench.add(f"{name}: max latency of another client", "ms", max(latencies_ms))
