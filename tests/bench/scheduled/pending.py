"""Measures 100,000 pending batches in 100 and 1,000 partitions: memory, idle CPU, restart and release.

Memory is compared with that of the same batches in an immediate topic.
"""

import time
from functools import partial

from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import read_metric
from tests.bench.harness.connection_pool import open_pool
from tests.bench.harness.requests import now_ms, produce_to_all
from tests.bench.scheduled import topics
from tests.bench.scheduled.topics import DAY_MS, SCHEDULER_WAKEUPS, TOPIC, batch_at

BATCHES = 100_000
VISIBLE_BATCHES = 10
"""Visible batches per partition, before the pending ones."""
RESTARTS = 3
SETTLED_S = 1.0


def run(bench: Bench) -> None:
    """Measure each partition count on fresh brokers."""
    for partitions in map(bench.scaled, (100, 1_000)):
        _measure_pending(bench, partitions, bench.scaled(BATCHES) // partitions)
        _measure_release(bench, partitions, bench.scaled(BATCHES) // partitions)


def _measure_pending(bench: Bench, partitions: int, count: int) -> None:
    """Compare `count` batches per partition that stay pending with the same batches in an immediate topic."""
    name, growth_mb, ready_s, caught_up_s = f"{count * partitions:,} pending, {partitions:,} partitions", {}, {}, {}
    for mode, end in (("immediate", VISIBLE_BATCHES + count), ("scheduled", VISIBLE_BATCHES)):
        with bench.run_broker() as (broker, client):
            client.create_topic(TOPIC, partitions, delivery_mode=mode, message_timestamp_after_max_ms=str(2 * DAY_MS))
            produce_to_all(client, TOPIC, partitions, batch_at(now_ms() - 60_000), VISIBLE_BATCHES)
            time.sleep(SETTLED_S)
            before_mb = process.resident_megabytes(broker.pid)
            produce_to_all(client, TOPIC, partitions, batch_at(now_ms() + DAY_MS), count)
            time.sleep(SETTLED_S)
            growth_mb[mode] = process.resident_megabytes(broker.pid) - before_mb
            if mode == "scheduled":
                passes = read_metric(broker, SCHEDULER_WAKEUPS)
                topics.measure_idle(bench, broker, name)
                passes = read_metric(broker, SCHEDULER_WAKEUPS) - passes
                bench.add(f"{name}: idle scheduler passes", "/s", passes / (topics.IDLE_S * bench.scale), "<= 1")
            is_caught_up = partial(topics.is_visible, partitions=partitions, end=end)
            restarts = [topics.restart(broker, is_caught_up) for _ in range(RESTARTS)]
            ready_s[mode], caught_up_s[mode] = zip(*restarts, strict=True)
    overhead_bytes = 1e6 * (growth_mb["scheduled"] - growth_mb["immediate"]) / (count * partitions)
    bench.add(f"{name}: memory", "MB", growth_mb["scheduled"])
    bench.add(f"{name}: overhead per pending batch", "bytes", overhead_bytes, "about 0")
    for label, seconds in (("ready after SIGKILL", ready_s), ("caught up after SIGKILL", caught_up_s)):
        bench.add(f"{name}: {label} : immediate", "s", seconds["scheduled"], "<= 2", reference=seconds["immediate"])


def _measure_release(bench: Bench, partitions: int, count: int) -> None:
    """Make all batches due simultaneously, with a long poll waiting on each partition."""
    name = f"{count * partitions:,} due at once, {partitions:,} partitions"
    with bench.run_broker() as (broker, client):
        client.create_topic(TOPIC, partitions, delivery_mode="scheduled")
        due_ms = topics.choose_due_ms(bench, 8_000) + 10 * partitions
        produce_to_all(client, TOPIC, partitions, batch_at(due_ms), count)
        with open_pool(client.address, partitions) as pool:
            for index in range(partitions):
                pool.send(index, topics.poll_frame(TOPIC, index, 120_000))
            topics.wait_for(due_ms)
            with topics.run_probe(broker) as latencies_ms:
                bench.add_latencies(f"{name}: lateness", topics.receive_polls(pool, due_ms))
                topics.wait_until_visible(client, partitions, count)
                bench.add(f"{name}: watermark catch-up time", "ms", topics.lateness_ms(due_ms))
        bench.add(f"{name}: max latency of another client", "ms", max(latencies_ms))
