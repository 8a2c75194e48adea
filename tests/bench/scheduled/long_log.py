"""Measures a log with 1 GiB of small due batches between two pending batches.

When the first pending batch becomes due, the broker scans batch headers to find the next one. The scan must not delay
other clients or startup.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due. The delivery watermark is the offset of the first pending batch, and
consumers cannot read past it.
"""

import time
from collections.abc import Iterator
from pathlib import Path

from tests.bench.load import MEBIBYTE, Result, connect, send_pipelined
from tests.bench.scheduled.probe import Probe
from tests.bench.scheduled.topics import (
    UNCERTAINTY_MS,
    Usage,
    batch_at,
    now_ms,
    poll_frame,
    restart,
    running_broker,
    wait_for,
    wait_until_visible,
)
from tests.support.raw_client import RawClient, produce_values

BATCH_BYTES = 1024
BATCHES = 1024 * MEBIBYTE // BATCH_BYTES
REQUESTS_PER_SEND = 64
MAX_IN_FLIGHT = 4
FIRST_BATCH_DELAY_MS = 90_000
SEGMENTS = {"one segment": 2048 * MEBIBYTE - 1, "segments of 64 MiB": 64 * MEBIBYTE}
TOPIC = "t"


def run(directory: Path) -> Iterator[Result]:
    """Measure with the log in one segment, and in many."""
    for name, segment_bytes in SEGMENTS.items():
        yield from _measure(directory / str(segment_bytes), name, segment_bytes)


def _measure(directory: Path, name: str, segment_bytes: int) -> Iterator[Result]:
    with running_broker(directory) as (broker, client):
        client.create_topic(TOPIC, delivery_mode="scheduled", segment_bytes=str(segment_bytes))
        due_ms = now_ms() + FIRST_BATCH_DELAY_MS
        client.append(TOPIC, batch_at(due_ms), acks=1)
        _fill(client)
        end = BATCHES + 1
        client.append(TOPIC, batch_at(due_ms + 86_400_000), acks=1)
        assert client.end_offset(TOPIC) == 0
        wait_for(due_ms)
        probe, usage = Probe(client.address), Usage(broker)
        client.socket.sendall(poll_frame(TOPIC, 0, 0, 120_000))
        client.receive_frame()
        first_ms = time.time() * 1000 - due_ms - UNCERTAINTY_MS
        wait_until_visible(client, TOPIC, 1, end)
        caught_up_ms = time.time() * 1000 - due_ms - UNCERTAINTY_MS
        cpu_us = usage.cpu_us()
        latencies = probe.stop()
        yield Result(f"1 GiB after a pending batch, {name}: first fetch", "ms", [first_ms])
        yield Result("... watermark catch-up time", "ms", [caught_up_ms])
        yield Result("... max latency of another client", "ms", latencies[-1:])
        yield Result("... p99 latency of another client", "ms", [latencies[len(latencies) * 99 // 100]])
        yield Result("... CPU time", "ms", [cpu_us / 1000])
        ready, caught_up = restart(broker, lambda new_client: new_client.end_offset(TOPIC) == end)
        yield Result("... restart after SIGKILL: ready", "s", [ready], "<= 2")
        yield Result("... startup including watermark catch-up", "s", [caught_up])


def _fill(client: RawClient) -> None:
    batch = batch_at(now_ms() - 60_000, BATCH_BYTES - 61 - 12)
    _, frame = client.frame("produce", 9, **produce_values(TOPIC, {0: batch}, acks=1))
    client.socket.sendall(frame)
    response_size = (len(client.receive_frame()) + 4) * REQUESTS_PER_SEND
    with connect(client.address) as connection:
        blocks = [frame * REQUESTS_PER_SEND] * (BATCHES // REQUESTS_PER_SEND)
        send_pipelined(connection, blocks[1:], lambda _: response_size, MAX_IN_FLIGHT)
        remaining = REQUESTS_PER_SEND - 1
        send_pipelined(connection, [frame * remaining], lambda _: response_size // REQUESTS_PER_SEND * remaining, 1)
