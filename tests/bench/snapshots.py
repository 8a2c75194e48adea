"""Measures the cost of cluster snapshots, and the restore of a large catalog, on PostgreSQL and SeaweedFS.

The throughput is measured with snapshots every few seconds, which exaggerates their cost. The rows of the large catalog
are generated, and its objects have one byte each: a restore lists objects, but does not read them.
"""

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from tests.bench.cluster import Testbed, create_load, kill, wait_for_offloads
from tests.bench.harness import process
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.report import log
from tests.support.brokers.cluster import Cluster
from tests.support.clients.raw_client import eventually
from tests.support.services.postgres import find_program

INTERVAL_KEY = "odradek.cluster.snapshot.interval.ms"
DEFAULT_INTERVAL_S = 240
PARTITIONS = 1000
CONCURRENT_PUTS = 16
PACK_PREFIX = f"packs/{1:016x}/"

_FILL_CATALOG = """
    INSERT INTO odradek.objects (key, size) SELECT '{prefix}' || n, 1 FROM generate_series(0, {objects} - 1) n;
    INSERT INTO odradek.segments
    SELECT topic_id, partition, n * 99991, (n + 1) * 99991, uuid_send(gen_random_uuid()), 1e12 * (1 + random()),
        ARRAY[n / 50, n * 99991], '{prefix}' || (n * {partitions} + partition) % {objects}, 1e8 * random(),
        1e8 * random(), 1e8 * random(), 1e4 * random(), ''
    FROM odradek.partitions, generate_series(0, {segments} / {partitions} - 1) n
"""


def run_throughput(bench: Bench) -> None:
    """Saturate two clusters in turn, of which one takes snapshots."""

    def measure(side: tuple[Cluster, Callable[[float], tuple[float, float]]]) -> float:
        cluster, load = side
        os.sync()
        megabytes, elapsed_s = load(bench.options.seconds)
        wait_for_offloads(cluster)
        log(f"{INTERVAL_KEY}={cluster.properties[INTERVAL_KEY]}: {megabytes / elapsed_s:.0f} MB/s")
        return megabytes / elapsed_s

    with contextlib.ExitStack() as stack:
        testbed, sides = Testbed(stack, bench), []
        for interval_ms in (int(bench.options.seconds * 1000), 0):
            properties = {INTERVAL_KEY: str(interval_ms), "odradek.cluster.offload.interval.ms": "3000"}
            cluster = stack.enter_context(testbed.run_cluster(properties))
            sides.append((cluster, stack.enter_context(create_load(testbed, cluster.brokers, "load"))))
            measure(sides[-1])
        ours, theirs = take_turns(sides, bench.rounds, measure)
    name = f"Throughput with a snapshot every {bench.options.seconds:g} s : without snapshots"
    bench.add(name, "MB/s", ours, "ratio >= 0.95", reference=theirs)


async def create_objects(cluster: Cluster, count: int) -> None:
    store = cluster.s3.connect()

    async def put(numbers: Iterator[int]) -> None:
        for number in numbers:
            await store.put_async(f"{PACK_PREFIX}{number}", b"x", use_multipart=False)
            if number % 10_000 == 0:
                log(f"created {number:,} of {count:,} objects")

    await asyncio.gather(*map(put, [iter(range(count))] * CONCURRENT_PUTS))


def measure_snapshot(testbed: Testbed, cluster: Cluster) -> None:
    """Make a snapshot due, and report the CPU time of the brokers and PostgreSQL until it is complete."""
    bench, before = testbed.bench, testbed.count(cluster)
    cluster.query("UPDATE odradek.snapshots SET is_complete = false")
    query = "SELECT key, extract(epoch FROM now() - started_at) FROM odradek.snapshots WHERE is_complete"
    [[key, seconds]] = eventually(lambda: cluster.query(query), timeout_s=600, interval_s=0.5)
    used = testbed.count(cluster) - before
    cpu_s = (used["postgres_cpu_ms"] + used["broker_cpu_ms"]) / 1000
    bench.add("Snapshot: duration", "s", float(seconds))
    bench.add("Snapshot: size", "MB", cluster.s3.connect().head(key)["size"] / 1e6)
    bench.add("Snapshot: share of one core at the default interval", "%", 100 * cpu_s / DEFAULT_INTERVAL_S, "< 5")
    bench.add(
        "Snapshot: peak RSS of a broker", "MB", max(process.peak_megabytes(b.pid) for b in cluster.running.values())
    )


def measure_restore(bench: Bench, cluster: Cluster) -> None:
    cluster.database = cluster.postgres.create_database()
    override = f"--override=odradek.cluster.postgres.url={cluster.postgres.url(cluster.database)}"
    command = [sys.executable, "-m", "odradek", "cluster", "restore", cluster[1].properties_path, override]
    start, peak_mb = time.monotonic(), 0.0
    with subprocess.Popen(command, env=os.environ | cluster.environment, stdout=sys.stderr) as restore:
        while restore.poll() is None:
            peak_mb = max(peak_mb, process.peak_megabytes(restore.pid))
            time.sleep(0.05)
    assert restore.returncode == 0
    bench.add("Restore: duration", "s", time.monotonic() - start, "< 300")
    bench.add("Restore: peak RSS", "MB", peak_mb, "< 400")


def run_catalog(bench: Bench) -> None:
    """Take a snapshot of a large catalog, and restore it."""
    segments, objects = bench.options.segments, bench.options.objects
    with contextlib.ExitStack() as stack:
        testbed = Testbed(stack, bench)
        idle = {INTERVAL_KEY: "3600000", "odradek.cluster.maintenance.interval.ms": "3600000"}
        cluster = stack.enter_context(testbed.run_cluster(idle))
        cluster.create_topic("large", PARTITIONS)
        asyncio.run(create_objects(cluster, objects))
        log(f"creating {segments:,} segments")
        script = _FILL_CATALOG.format(prefix=PACK_PREFIX, objects=objects, segments=segments, partitions=PARTITIONS)
        subprocess.run([find_program("psql"), "-q", "-c", script, cluster.postgres.url(cluster.database)], check=True)
        measure_snapshot(testbed, cluster)
        kill(cluster.brokers)
        measure_restore(bench, cluster)
        assert int(cluster.query("SELECT count(*) FROM odradek.segments")[0][0]) == segments


PARTS = {"throughput": run_throughput, "catalog": run_catalog}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=4, help="length of one side's turn, and the snapshot interval")
    parser.add_argument("--segments", type=int, default=1_000_000, help=f"a multiple of {PARTITIONS}")
    parser.add_argument("--objects", type=int, default=100_000, help="the packs that hold the segments")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="properties of the brokers")
