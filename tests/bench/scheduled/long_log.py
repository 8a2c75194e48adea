"""Measures a log with 1 GiB of small due batches between two pending batches.

When the first pending batch becomes due, the broker scans batch headers to find the next one. The scan must not delay
other clients or startup.
"""

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.report import percentile
from tests.bench.harness.requests import MIB, now_ms
from tests.bench.scheduled import topics
from tests.bench.scheduled.topics import DAY_MS, TOPIC, batch_at

BATCH_BYTES = 1024
BATCHES = 1024 * MIB // BATCH_BYTES
REQUESTS_PER_SEND = 64
MAX_IN_FLIGHT = 4
FIRST_BATCH_DELAY_MS = 90_000
SEGMENTS = {"one segment": 2048 * MIB - 1, "segments of 64 MiB": 64 * MIB}


def run(bench: Bench) -> None:
    for name, segment_bytes in SEGMENTS.items():
        _measure(bench, f"1 GiB, {name}", segment_bytes)


def _measure(bench: Bench, name: str, segment_bytes: int) -> None:
    count = bench.scaled(BATCHES)
    with bench.run_broker() as (broker, client):
        client.create_topic(TOPIC, delivery_mode="scheduled", segment_bytes=str(segment_bytes))
        due_ms = topics.choose_due_ms(bench, FIRST_BATCH_DELAY_MS)
        client.append(TOPIC, batch_at(due_ms), acks=1)
        request = requests.produce(client, TOPIC, {0: batch_at(now_ms() - 60_000, BATCH_BYTES - 61 - 12)})
        requests.send_pipelined(client.address, request.repeat(count - 1, REQUESTS_PER_SEND), MAX_IN_FLIGHT)
        client.append(TOPIC, batch_at(due_ms + DAY_MS), acks=1)
        assert client.end_offset(TOPIC) == 0
        topics.wait_for(due_ms)
        with topics.run_probe(broker) as latencies_ms:
            meter = process.CpuMeter(broker.pid)
            requests.exchange(client, topics.poll_frame(TOPIC, 0, 120_000))
            bench.add(f"{name}: first fetch", "ms", topics.lateness_ms(due_ms))
            topics.wait_until_visible(client, 1, count + 1)
            bench.add(f"{name}: watermark catch-up time", "ms", topics.lateness_ms(due_ms))
            bench.add(f"{name}: CPU time", "ms", 1000 * meter.read().running_s)
        bench.add(f"{name}: max latency of another client", "ms", max(latencies_ms))
        bench.add(f"{name}: p99 latency of another client", "ms", percentile(latencies_ms, 99))
        ready_s, caught_up_s = topics.restart(broker, lambda new_client: topics.is_visible(new_client, 1, count + 1))
        bench.add(f"{name}: restart after SIGKILL, ready", "s", ready_s, "<= 2")
        bench.add(f"{name}: startup including watermark catch-up", "s", caught_up_s)
