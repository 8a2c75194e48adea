"""Measures 100,000 pending batches in 100 and 1,000 partitions: memory, idle CPU, restart and release.

Memory is compared with that of the same batches in an immediate topic.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp has passed. It
is then due, and the broker releases it, that is, makes it visible. Lateness is the time from becoming due until a
consumer receives the batch.
"""

import statistics
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.bench.connection_pool import ConnectionPool, open_pool
from tests.bench.load import PinnedBroker, Result
from tests.bench.scheduled.probe import Probe
from tests.bench.scheduled.topics import (
    UNCERTAINTY_MS,
    Usage,
    batch_at,
    fill,
    now_ms,
    poll_frame,
    restart,
    running_broker,
    visible_ends,
    wait_for,
    wait_until_visible,
)
from tests.support.metrics_scraper import scrape
from tests.support.raw_client import RawClient

BATCHES = 100_000
VISIBLE_BATCHES = 10
"""Visible batches per partition, before the pending ones."""

DAY_MS = 86_400_000
IDLE_S = 10.0
RESTARTS = 3
TOPIC = "t"
WAKE_UPS = "odradek_delivery_scheduler_wakeups_total"
SETTLED_S = 1.0


def run(directory: Path) -> Iterator[Result]:
    """Measure each partition count on fresh brokers."""
    for partitions in (100, 1_000):
        yield from _measure_pending(directory / f"held-{partitions}", partitions)
        yield from _measure_release(directory / f"released-{partitions}", partitions)


def _measure_pending(directory: Path, partitions: int) -> Iterator[Result]:
    """Compare batches that stay pending with the same batches in an immediate topic."""
    ends = {"immediate": VISIBLE_BATCHES + BATCHES // partitions, "scheduled": VISIBLE_BATCHES}
    growth_bytes: dict[str, int] = {}
    ready: dict[str, list[float]] = {}
    caught_up: dict[str, list[float]] = {}
    for mode, end in ends.items():
        with running_broker(directory / mode) as (broker, client):
            growth_bytes[mode] = _measure_memory_growth(broker, client, partitions, mode)
            if mode == "scheduled":
                yield Result(
                    f"{BATCHES:,} pending, {partitions:,} partitions: memory", "MB", [growth_bytes[mode] / 1e6]
                )
                bytes_per_batch = (growth_bytes["scheduled"] - growth_bytes["immediate"]) / BATCHES
                yield Result("... overhead per pending batch", "bytes", [bytes_per_batch], "~ 0")
                yield from _measure_idle(broker)
            is_caught_up = partial(_ends_at, partitions=partitions, end=end)
            restart_times = [restart(broker, is_caught_up) for _ in range(RESTARTS)]
            ready[mode], caught_up[mode] = ([seconds[part] for seconds in restart_times] for part in (0, 1))
    for what, seconds in (("restart after SIGKILL: ready", ready), ("startup including watermark catch-up", caught_up)):
        yield Result(f"... {what}", "s", seconds["scheduled"], "<= 2")
        yield Result("...... immediate topic, for comparison", "s", seconds["immediate"])


def _ends_at(client: RawClient, *, partitions: int, end: int) -> bool:
    return visible_ends(client, TOPIC, partitions) == [end] * partitions


def _measure_memory_growth(broker: PinnedBroker, client: RawClient, partitions: int, mode: str) -> int:
    """Fill the partitions and return the broker's RSS growth in bytes."""
    client.create_topic(TOPIC, partitions, delivery_mode=mode, message_timestamp_after_max_ms=str(2 * DAY_MS))
    now, numbers = now_ms(), range(partitions)
    fill(client, TOPIC, numbers, batch_at(now - 60_000), VISIBLE_BATCHES)
    time.sleep(SETTLED_S)
    before = broker.resident_bytes()
    fill(client, TOPIC, numbers, batch_at(now + DAY_MS), BATCHES // partitions)
    time.sleep(SETTLED_S)
    return broker.resident_bytes() - before


def _measure_idle(broker: PinnedBroker) -> Iterator[Result]:
    before = scrape(broker)
    usage = Usage(broker)
    time.sleep(IDLE_S)
    percent, wakeups_per_s = usage.cpu_percent(), usage.wakeups_per_s()
    passes = _total(scrape(broker), WAKE_UPS) - _total(before, WAKE_UPS)
    yield Result("... idle: scheduler passes", "/s", [passes / IDLE_S], "<= 1")
    yield Result("... idle: event loop wakeups", "/s", [wakeups_per_s])
    yield Result("... idle: CPU usage", "%", [percent])


def _total(metrics: dict[str, dict[frozenset[tuple[str, str]], float]], name: str) -> float:
    return sum(metrics[name].values())


def _measure_release(directory: Path, partitions: int) -> Iterator[Result]:
    """Make all batches due simultaneously, with a long poll waiting on each partition."""
    with running_broker(directory) as (_, client):
        client.create_topic(TOPIC, partitions, delivery_mode="scheduled")
        due_ms = now_ms() + 8_000 + 10 * partitions
        fill(client, TOPIC, range(partitions), batch_at(due_ms), BATCHES // partitions)
        with open_pool(client.address, partitions) as pool:
            for index in range(partitions):
                pool.send(index, poll_frame(TOPIC, index, 0, 120_000))
            wait_for(due_ms)
            probe = Probe(client.address)
            lateness_ms = lateness(pool, due_ms)
            wait_until_visible(client, TOPIC, partitions, BATCHES // partitions)
            caught_up = now_ms() - due_ms - UNCERTAINTY_MS
            samples = probe.stop()
        yield from summarize_lateness(f"{BATCHES:,} due simultaneously, {partitions:,} partitions", lateness_ms)
        yield Result("... watermark catch-up time", "ms", [caught_up])
        yield Result("... max latency of another client", "ms", samples[-1:])


def lateness(pool: ConnectionPool, at_ms: int) -> list[float]:
    """Receive one response per connection and return their lateness in milliseconds."""
    due_ms = at_ms + UNCERTAINTY_MS
    lateness_ms: list[float] = []
    while len(lateness_ms) < len(pool):
        for _, response in pool.poll_responses():
            lateness_ms.append(time.time() * 1000 - due_ms)
            assert len(response) > 100, "empty fetch response"
    assert min(lateness_ms) >= 0, f"early by {-min(lateness_ms)} ms"
    return lateness_ms


def summarize_lateness(name: str, lateness_ms: list[float]) -> Iterator[Result]:
    """Yield p50, p99 and maximum lateness."""
    percentiles = statistics.quantiles(lateness_ms, n=100)
    yield Result(f"{name}: delivery lateness, p50", "ms", [percentiles[49]])
    yield Result("... p99", "ms", [percentiles[98]])
    yield Result("... max", "ms", [max(lateness_ms)])
