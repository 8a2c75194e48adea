"""Measures how the failover time and the memory of a cluster depend on its partitions and its catalog.

Three brokers share this machine, PostgreSQL and a file:// store, and have the default session timeout of 6 s.

A failover lasts from the SIGKILL of a broker until the others have acknowledged a write to its partitions. It is timed
for the active partitions, which have records in the write-ahead log, and for a sample of the idle partitions of every
topic, which have one offloaded record. Afterwards, ListOffsets is repeated until all partitions are served.

The catalog of the part large-catalog is synthetic: it lists segments of 8 MiB, whose objects do not exist.
"""

import contextlib
import os
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from odradek.broker.cluster.catalog.packs import LARGE_SEGMENT_BYTES
from tests.bench import cluster as suite
from tests.bench.cluster import NODE_IDS, TIMEOUT_S, Testbed, add_options, partitions_led_by
from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import connect
from tests.bench.harness.report import log
from tests.bench.harness.requests import now_ms
from tests.support.brokers.cluster import Cluster
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually, produce_values
from tests.support.formats import batches

__all__ = ["PARTS", "add_options", "run"]

VICTIM = NODE_IDS[-1]
FEW_PARTITIONS, MANY_PARTITIONS = 1000, 100_000
ACTIVE_PARTITIONS = 300
MAX_TOPIC_PARTITIONS = 1000
SAMPLES_PER_TOPIC = 10
PROPERTIES = {"odradek.state.memory.bytes": "-1"}
FREQUENT_OFFLOADS = {"odradek.cluster.offload.interval.ms": "5000"}
"""Shortens the wait for the offload of the idle partitions."""
CATALOG_PARTITIONS = 30
CATALOG_TB = 4
"""Of the broker that is killed."""
RECORDS_PER_SEGMENT = 40_000


class Failover(NamedTuple):
    """The seconds until partitions are available again, and the longest response time of ApiVersions meanwhile."""

    active_s: float
    sample_s: float
    all_s: float
    stall_s: float


def create_idle_topics(cluster: Cluster, partitions: int) -> dict[str, int]:
    """Create topics with one offloaded record in each partition, and return their partition counts."""
    starts = range(0, partitions, MAX_TOPIC_PARTITIONS)
    topics = {f"idle-{start}": max(min(MAX_TOPIC_PARTITIONS, partitions - start), len(NODE_IDS)) for start in starts}
    for topic, count in topics.items():
        suite.request_topic(cluster.brokers, topic, suite.spread_leaders(count))
    for topic, count in topics.items():
        suite.write_small_records(cluster.brokers, topic, count)
    suite.wait_for_empty_wal(cluster)
    return topics


def write_until_acknowledged(brokers: Sequence[BrokerProcess], partitions: Mapping[str, Sequence[int]]) -> None:
    """Like `write_to_all`, with all topics in one request."""
    batch = batches.from_values(b"value", timestamp=now_ms())
    remaining = {topic: dict.fromkeys(indexes, batch) for topic, indexes in partitions.items()}
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(broker)) for broker in brokers]

        def is_written() -> bool:
            data = [produce_values(topic, rows)["topic_data"][0] for topic, rows in remaining.items() if rows]
            for client in clients:
                client.send("produce", 9, **produce_values("", {}) | {"topic_data": data})
            for topic in (topic for client in clients for topic in client.receive("produce", 9)[1].responses):
                for result in topic.partition_responses:
                    if result.error_code == 0:
                        remaining[topic.name].pop(result.index, None)
            return not any(remaining.values())

        eventually(is_written, timeout_s=TIMEOUT_S, interval_s=0.1)


def wait_until_served(brokers: Sequence[BrokerProcess], topic: str, indexes: Sequence[int]) -> None:
    remaining = set(indexes)

    def is_served() -> bool:
        for broker in brokers:
            topics = [{"name": topic, "partitions": [{"partition_index": i, "timestamp": -1} for i in remaining]}]
            with connect(broker) as client:
                [result] = client.request("list_offsets", 1, replica_id=-1, topics=topics).topics
            remaining.difference_update(row.partition_index for row in result.partitions if row.error_code == 0)
            if not remaining:
                return True
        return False

    eventually(is_served, timeout_s=TIMEOUT_S, interval_s=0.1)


def measure_failover(cluster: Cluster, idle_topics: Mapping[str, int]) -> Failover:
    """Create the active topic, which therefore comes last in the metadata, and kill a broker."""
    survivors = [broker for node_id, broker in cluster.brokers.items() if node_id != VICTIM]
    lost = {topic: partitions_led_by(VICTIM, count) for topic, count in idle_topics.items()}
    sample = {topic: indexes[:: -max(len(indexes) // SAMPLES_PER_TOPIC, 1)] for topic, indexes in lost.items()}

    def write_active() -> float:
        write_until_acknowledged(survivors, {"active": partitions_led_by(VICTIM, ACTIVE_PARTITIONS)})
        return time.monotonic() - start

    def write_idle() -> tuple[float, float]:
        write_until_acknowledged(survivors, sample)
        sample_s = time.monotonic() - start
        for topic, indexes in lost.items():
            wait_until_served(survivors, topic, indexes)
        return sample_s, time.monotonic() - start

    suite.create_empty_topic(cluster.brokers, "active", ACTIVE_PARTITIONS)
    os.sync()
    for _ in range(5):
        suite.write_small_records(cluster.brokers, "active", ACTIVE_PARTITIONS)
    start, stall_s = time.monotonic(), 0.0
    cluster.kill(VICTIM)
    with ThreadPoolExecutor() as pool, connect(survivors[0]) as client:
        active, idle = pool.submit(write_active), pool.submit(write_idle)
        while not (active.done() and idle.done()):
            time.sleep(0.02)
            sent_s = time.monotonic()
            client.request("api_versions", 0)
            stall_s = max(stall_s, time.monotonic() - sent_s)
    failover = Failover(active.result(), *idle.result(), stall_s)
    assert not any("read lease restored" in broker.log_text() for broker in survivors), "heartbeats were starved"
    log(f"{failover}")
    return failover


def run_idle_failover(testbed: Testbed, bench: Bench) -> None:
    """Compare a failover with many idle partitions to one with few."""
    counts, results = (bench.scaled(MANY_PARTITIONS), FEW_PARTITIONS), []
    for count in counts:
        with testbed.run_cluster({**PROPERTIES, **FREQUENT_OFFLOADS}, has_file_store=True) as cluster:
            topics = create_idle_topics(cluster, max(count - ACTIVE_PARTITIONS, 1))
            log(f"created {count:,} partitions")
            results.append(measure_failover(cluster, topics))
            peak_mb = max(process.peak_megabytes(broker.pid) for broker in cluster.running.values())
            bench.add(f"Peak RSS of a broker, {count:,} partitions after a failover", "MB", peak_mb)
    (many, few), name, target = results, f"{counts[0]:,} partitions : {counts[1]:,}", "ratio <= 3, aim 1.5"
    bench.add(f"Failover of the active partitions, {name}", "s", many.active_s, target, reference=few.active_s)
    bench.add(f"Failover of a sample of the idle ones, {name}", "s", many.sample_s, target, reference=few.sample_s)
    bench.add(f"Failover of all partitions, {name}", "s", many.all_s, reference=few.all_s)
    bench.add(f"Slowest ApiVersions during the failover, {name}", "s", many.stall_s, reference=few.stall_s)


def insert_catalog(cluster: Cluster, terabytes: float) -> None:
    """Insert synthetic remote segments of varying sizes for the partitions of the broker that will be killed.

    Their offsets are negative, so they do not overlap the real segments, which begin at offset 0.
    """
    count = int(terabytes * 1e12 / LARGE_SEGMENT_BYTES / len(partitions_led_by(VICTIM, CATALOG_PARTITIONS)))
    cluster.query(f"""
        INSERT INTO odradek.segments
        SELECT topic_id, partition, base, lead(base, 1, 0::bigint) OVER (PARTITION BY partition ORDER BY base),
            int8send(owner) || int8send(number), time_ms, ARRAY[0, base],
            'packs/' || to_hex(owner) || '/' || number + 1, 0, size, size, 300 + size % 100, ''
        FROM odradek.partitions JOIN odradek.writers ON writer_id = owner, LATERAL (
            SELECT -n::bigint * {RECORDS_PER_SEGMENT} + (random() * 9999)::bigint AS base,
                (1e9 - 500 * n + random() * 400 + partition)::bigint AS number,
                (extract(epoch FROM now()) * 1000 - 5000 * n - random() * 4000)::bigint AS time_ms,
                ({LARGE_SEGMENT_BYTES} + random() * 100000)::bigint AS size
            FROM generate_series(1, {count}) n
        ) synthetic WHERE node_id = {VICTIM}
    """)


def run_large_catalog(testbed: Testbed, bench: Bench) -> None:
    """Compare the failover of a broker with a large catalog, and its successors' memory, to those with a small one."""
    terabytes, results, megabytes, peaks = CATALOG_TB * bench.scale, [], [], []
    for size in (terabytes, 0):
        with testbed.run_cluster(FREQUENT_OFFLOADS, has_file_store=True) as cluster:
            topics = create_idle_topics(cluster, CATALOG_PARTITIONS)
            insert_catalog(cluster, size)
            results.append(measure_failover(cluster, topics))
            megabytes.append(sum(process.resident_megabytes(broker.pid) for broker in cluster.running.values()))
            peaks.append(sum(process.peak_megabytes(broker.pid) for broker in cluster.running.values()))
    bench.add("Leader memory per TB retained", "MB", (megabytes[0] - megabytes[1]) / terabytes, "<= 10")
    bench.add("Leader memory per TB retained: peak", "MB", (peaks[0] - peaks[1]) / terabytes)
    large, small = results
    name = f"Failover of a broker that leads {terabytes:g} TB : no data"
    bench.add(f"{name}, those partitions", "s", large.sample_s, reference=small.sample_s)
    bench.add(f"{name}, its other partitions", "s", large.active_s, reference=small.active_s)
    bench.add(f"{name}, slowest ApiVersions", "s", large.stall_s, reference=small.stall_s)


PARTS = {"large-catalog": run_large_catalog, "idle-failover": run_idle_failover}


def run(bench: Bench) -> None:
    suite.run(bench, PARTS)
