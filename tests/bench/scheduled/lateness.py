"""Measures scheduled delivery lateness: the time from when a record is due until a consumer receives it.

Each client in turn reads 10,000 single-record batches per minute with random due times. The `bare` client is a minimal
long-poll loop that excludes client library overhead. The broker's share comes from its own histogram of the time
between a batch becoming due and becoming visible.
"""

import contextlib
import itertools
import random
import shutil
import time
from collections.abc import Iterator

from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker
from tests.bench.harness.requests import FETCH_VERSION, PRODUCE_VERSION
from tests.bench.scheduled.topics import SCHEDULER_WAKEUPS
from tests.support.checkers.delivery_checks import (
    UNCERTAINTY_MS,
    PartitionOffset,
    check_never_early,
    check_once_in_order,
    lateness_ms,
)
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumers import ConsumerFactory, ConsumerSpec, RecordingConsumer, consumer_factories, now_ms
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values, produce_values
from tests.support.formats import batches
from tests.support.services import java

RECORDS_PER_S = 10_000 / 60
PARTITIONS = 4
SECONDS = 60
MAX_IN_FLIGHT = 50
# Lead time, so that all records are appended before the first one is due.
LEAD_PER_RECORD_MS = 0.6
LEAD_MS = 2_000
WAIT_MS = 500
ARRIVAL_TIMEOUT_S = 30
HISTOGRAM = "odradek_delivery_activation_lateness_seconds"


class BareReader(RecordingConsumer):
    """Long polls over a plain socket."""

    def _run(self) -> None:
        host, port = self.bootstrap.split(":")
        offsets = dict.fromkeys(range(self.spec.partitions), 0)
        with RawClient((host, int(port))) as client:
            self.is_ready = True
            while not self._stop_requested.is_set():
                rows = [fetch_row(partition, offset) for partition, offset in offsets.items()]
                topics = [{"topic": self.spec.topic, "partitions": rows}]
                values = fetch_values(topics, version=FETCH_VERSION, max_wait_ms=WAIT_MS)
                response = client.request("fetch", FETCH_VERSION, **values)
                at_ms = now_ms()
                for row in (row for topic in response.responses for row in topic.partitions):
                    for batch in batches.parse(row.records or b""):
                        offsets[row.partition_index] = batch.next_offset
                        for record in batch.records():
                            self._record(row.partition_index, record.offset, record.value, at_ms)


def run(bench: Bench) -> None:
    with bench.run_broker() as (broker, _), _clients() as clients:
        for number, (name, create_reader) in itertools.product(range(bench.rounds), clients.items()):
            _measure(bench, broker, name, f"{name}-{number}", create_reader)


@contextlib.contextmanager
def _clients() -> Iterator[dict[str, ConsumerFactory]]:
    """Yield reader factories for the clients installed on this machine."""
    host = ClientHost() if java.unavailable_reason() is None else None
    try:
        yield {"bare": BareReader, **consumer_factories(host, shutil.which("kcat"))}
    finally:
        if host is not None:
            host.close()


def _measure(bench: Bench, broker: Broker, name: str, topic: str, create_reader: ConsumerFactory) -> None:
    """Produce all records, consume them with one client, and add client and broker statistics."""
    seconds = SECONDS * bench.scale
    count = round(seconds * RECORDS_PER_S)
    with broker.connect() as client:
        client.create_topic(topic, PARTITIONS, delivery_mode="scheduled")
        reader = create_reader(broker.bootstrap, ConsumerSpec(topic, PARTITIONS))
        try:
            eventually(lambda: reader.is_ready, what=f"a consumer on {topic}")
            first_ms = int(now_ms() + LEAD_MS + count * LEAD_PER_RECORD_MS)
            due_ms = _append(client, topic, _times_ms(first_ms, count, seconds))
            assert now_ms() < first_ms, "some records were due before all had been sent"
            before = _scrape_delivery_metrics(broker)
            meter = process.CpuMeter(broker.pid)
            time.sleep((first_ms - now_ms()) / 1000 + seconds)
            eventually(
                lambda: len(reader.received) >= count, timeout_s=ARRIVAL_TIMEOUT_S, what=f"all records of {topic}"
            )
            cpu_s = meter.read().running_s
            after = _scrape_delivery_metrics(broker)
        finally:
            reader.stop()
    check_never_early(reader.received, due_ms)
    check_once_in_order(reader.received, {partition_offset: "" for partition_offset in due_ms})
    bench.add_latencies(f"{name}: lateness", lateness_ms(reader.received, due_ms))
    _add_broker_lateness(bench, name, {key: after[key] - before.get(key, 0) for key in after})
    bench.add(f"{name}: broker CPU", "%", 100 * cpu_s / seconds)


def _times_ms(first_ms: int, count: int, seconds: float) -> list[int]:
    """Return random due times, sorted so that no record is blocked by an earlier offset."""
    rng = random.Random(count)
    return sorted(first_ms + rng.randrange(round(seconds * 1000)) for _ in range(count))


def _append(client: RawClient, topic: str, times_ms: list[int]) -> dict[PartitionOffset, int]:
    """Produce one batch per timestamp and return due times by (partition, offset)."""
    due_ms: dict[PartitionOffset, int] = {}
    ends = [0] * PARTITIONS
    for index, time_ms in enumerate(times_ms):
        partition = index % PARTITIONS
        batch = batches.from_values("", timestamp=time_ms)
        client.send("produce", PRODUCE_VERSION, **produce_values(topic, {partition: batch}))
        due_ms[partition, ends[partition]] = time_ms + UNCERTAINTY_MS
        ends[partition] += 1
        if index >= MAX_IN_FLIGHT:
            client.receive("produce", PRODUCE_VERSION)
    for _ in range(min(MAX_IN_FLIGHT, len(times_ms))):
        client.receive("produce", PRODUCE_VERSION)
    return due_ms


def _scrape_delivery_metrics(broker: Broker) -> dict[str, float]:
    """Return the broker's lateness histogram and scheduler wakeup count."""
    metrics = scrape(broker)
    buckets = {f"le {dict(labels)['le']}": value for labels, value in metrics.get(f"{HISTOGRAM}_bucket", {}).items()}
    names = (f"{HISTOGRAM}_sum", f"{HISTOGRAM}_count", SCHEDULER_WAKEUPS)
    return buckets | {name: sum(metrics.get(name, {}).values()) for name in names}


def _add_broker_lateness(bench: Bench, name: str, deltas: dict[str, float]) -> None:
    """Summarize broker-side lateness. Quantiles are histogram bucket bounds."""
    count = deltas[f"{HISTOGRAM}_count"]
    buckets = sorted((float(key.removeprefix("le ")), value) for key, value in deltas.items() if key.startswith("le "))
    bench.add(f"{name}: broker lateness, mean", "ms", 1000 * deltas[f"{HISTOGRAM}_sum"] / count)
    for label, quantile in (("p99", 0.99), ("max", 1)):
        bound_s = next(bound for bound, value in buckets if value >= quantile * count)
        bench.add(f"{name}: broker lateness, {label} below", "ms", 1000 * bound_s)
    bench.add(f"{name}: scheduler wakeups", "", deltas[SCHEDULER_WAKEUPS])
