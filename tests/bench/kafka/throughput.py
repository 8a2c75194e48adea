"""Measures 16 KiB batches and 1 MiB fetches against the baseline server."""

import os
from collections.abc import Iterator
from functools import partial

from tests.bench.harness import records, workloads
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import NO_JOURNAL
from tests.bench.harness.requests import MIB, now_ms
from tests.bench.harness.workloads import BATCH_BYTES
from tests.support.formats import batches
from tests.support.formats.batches import Record

LARGE_BYTES = 256 * MIB
FETCHED_MIB, FETCH_PASSES = 256, 4

Comparison = tuple[str, list[float], list[float]]
"""A name, and the MB/s of the broker and of the baseline server."""


def _build_equal_batch(count: int, size: int) -> bytes:
    """Build a batch of at most 16 KiB with `count` records of about `size` bytes."""
    value_size, now = min(size, (BATCH_BYTES - batches.HEADER_SIZE) // count - 9), now_ms()
    return batches.build([Record(os.urandom(value_size), timestamp=now) for _ in range(count)])


def _build_varied_batch() -> bytes:
    """Build a batch of about 16 KiB whose keys and values together average about 100 bytes."""
    now = now_ms()
    return batches.build(
        [Record(item.value[: len(item.value) * 9 // 20], key=item.key, timestamp=now) for item in records.generate(148)]
    )


LARGE_BATCHES = {
    "16 x 1 KiB": partial(_build_equal_batch, 16, 1024),
    "160 x 100 B": partial(_build_equal_batch, 160, 100),
    "varied records": _build_varied_batch,
}


def compare_produce(bench: Bench, rounds: int, **options: object) -> Iterator[Comparison]:
    """Produce each of LARGE_BATCHES to a new topic per round. The baseline receives, checks the CRC and writes."""
    with bench.run_broker(NO_JOURNAL, **options) as (broker, client):
        for name, batch in LARGE_BATCHES.items():
            sizes = {"count": LARGE_BYTES // len(batch()), "per_send": 4, "max_in_flight": 4}
            for number in range(rounds):
                topic = f"large-{number:02}"
                workload = workloads.prepare_produce(bench, broker, client, topic=topic, batch=batch, **sizes)
                seconds = workload.run(client.address)
                client.delete_topic(topic)  # so that its writeback does not slow down the baseline
                yield name, [workload.megabytes / seconds], [workload.megabytes / workload.run_baseline()]


def compare_fetch(bench: Bench, rounds: int, **options: object) -> Iterator[Comparison]:
    """Fill one partition, then read it repeatedly from the page cache. The baseline calls sendfile."""
    [record] = batches.parse(batches.of_size(BATCH_BYTES))[0].records()
    batch, size_mib = batches.build([Record(record.value, timestamp=now_ms())]), bench.scaled(FETCHED_MIB)
    sizes = {"batches_per_fetch": MIB // BATCH_BYTES, "total_bytes": FETCH_PASSES * size_mib * MIB}
    with bench.run_broker(NO_JOURNAL, **options) as (broker, client):
        workloads.fill(client, "warm", 1, batch, size_mib * MIB // BATCH_BYTES)
        for name, max_in_flight in (("one in flight", 1), ("two in flight", 2)):
            workload = workloads.prepare_fetch(broker, client, "warm", max_in_flight=max_in_flight, **sizes)
            yield name, *workload.compare_with_baseline(client.address, rounds)
