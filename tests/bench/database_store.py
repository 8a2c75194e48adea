"""Compares a cluster that keeps its objects in PostgreSQL with the same cluster on a directory.

Three brokers, PostgreSQL with its default settings and the clients share this machine. All values are incompressible.
The parts `*-standby` use a synchronous standby, and a proxy that adds 2 ms to each reply of PostgreSQL.
A cold read follows a move of the partitions, so no broker has a copy, but the page cache may. The part `large` needs
zstd, and 2.5 times --gb of space in TMPDIR.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from odradek.testing.postgres import USER
from tests.bench import cluster as suite
from tests.bench.cluster import BATCH_RECORDS, NODE_IDS, TIMEOUT_S
from tests.bench.harness import generators, machine
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import connect
from tests.bench.harness.cloud import POSTGRES_REPLY_MS
from tests.bench.harness.generators import LOADGEN
from tests.bench.harness.report import log
from tests.bench.harness.requests import now_ms
from tests.bench.harness.services import run_postgres
from tests.support.brokers.cluster import DEFAULT_PROPERTIES, Cluster
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches
from tests.support.services.postgres import Postgres, find_program

POSTGRES_DEFAULTS = {"fsync": "on", "shared_buffers": "128MB", "max_connections": "100"}
PARTITIONS_PER_BROKER = 8
PARTITIONS = PARTITIONS_PER_BROKER * len(NODE_IDS)
PACED_MB_PER_S, PACED_RECORD_BYTES = 5, 10_000
PACED_S = 65
"""Includes two offloads, and a round of merges."""
SATURATED_S, SATURATED_RECORD_BYTES = 12, 200
RETENTION_S, RETENTION_PERIODS = 30, 10
SHORT_TIMERS = {
    "log.initial.task.delay.ms": "0",
    "odradek.cluster.offload.interval.ms": "1000",
    "odradek.cluster.maintenance.interval.ms": "1000",
    "odradek.cluster.object.deletion.delay.ms": "1000",
}
SMALL_CACHE = {"log.local.retention.bytes": "1", "log.segment.bytes": str(64 << 20)}
LABELS = {False: "local", True: "with a standby"}


class Measure(NamedTuple):
    """A row of the report."""

    name: str
    unit: str
    target: str = ""


class Server(NamedTuple):
    """PostgreSQL, and the port at which the brokers reach it."""

    postgres: Postgres
    port: int


@contextlib.contextmanager
def run_server(settings: Mapping[str, str] = {}, *, has_standby: bool = False) -> Iterator[Server]:
    with contextlib.ExitStack() as stack:
        standby_names = {"synchronous_standby_names": "*"} if has_standby else {}
        primary = stack.enter_context(run_postgres({**POSTGRES_DEFAULTS, **standby_names, **settings}))
        if not has_standby:
            yield Server(primary, primary.port)
            return
        source = {"primary_conninfo": f"host=127.0.0.1 port={primary.port} user={USER}"}
        standby = stack.enter_context(contextlib.closing(Postgres({**POSTGRES_DEFAULTS, **source})))
        standby.run("pg_basebackup", "--checkpoint=fast", "-d", primary.url(), "-D", standby.data_directory)
        (standby.data_directory / "standby.signal").touch()
        standby.start()
        proxy = stack.enter_context(generators.start([LOADGEN, "relay"], broker=f"127.0.0.1:{primary.port}"))
        yield Server(primary, proxy.call(POSTGRES_REPLY_MS)["port"])


@contextlib.contextmanager
def run_cluster(
    bench: Bench, server: Server, properties: Mapping[str, str] = {}, *, has_file_store: bool = False
) -> Iterator[Cluster]:
    """Run three brokers with the default timeouts. Leaders stay where they are assigned."""
    with bench.create_directory() as home:
        properties = {"auto.leader.rebalance.enable": "false", **properties}
        cluster = Cluster(home, server.postgres, properties, has_file_store=has_file_store)
        cluster.properties["odradek.cluster.postgres.url"] = server.postgres.url(cluster.database, port=server.port)
        for name in DEFAULT_PROPERTIES:
            del cluster.properties[name]
        try:
            for _ in NODE_IDS:
                cluster.add(start=False)
            cluster.start()
            os.sync()
            yield cluster
            assert not cluster.logged_errors(), cluster.logged_errors()
        finally:
            for node_id, broker in cluster.brokers.items():
                for line in [line for line in broker.log_text().splitlines() if " WARN" in line][:5]:
                    log(f"broker {node_id}: {line}")
            suite.kill(cluster.brokers)
            server.postgres.query(f"DROP DATABASE IF EXISTS {cluster.database} WITH (FORCE)")


def read_number(cluster: Cluster, expression: str) -> float:
    return float(cluster.query(f"SELECT {expression}")[0][0])


def start_paced(cluster: Cluster, configs: Mapping[str, str] = {}) -> contextlib.AbstractContextManager:
    """Create a topic, and return a librdkafka producer for it. See `start_librdkafka`."""
    suite.create_topic(cluster.brokers, "paced", suite.spread_leaders(PARTITIONS), configs)
    records = [(b"key-%d" % number, os.urandom(PACED_RECORD_BYTES)) for number in range(100 * PARTITIONS)]
    rate = PACED_MB_PER_S * 1e6 / PACED_RECORD_BYTES
    return suite.start_librdkafka(cluster[1], "paced", rate, {"enable.idempotence": True}, records)


def start_saturating(bench: Bench, cluster: Cluster) -> contextlib.AbstractContextManager:
    """Create the topic `load-N` on each broker N, and return a load on all of them. See `start_load`."""
    for node_id in NODE_IDS:
        suite.create_topic(cluster.brokers, f"load-{node_id}", [node_id] * PARTITIONS_PER_BROKER)
    values = (os.urandom(SATURATED_RECORD_BYTES) for _ in range(BATCH_RECORDS))
    batch = batches.from_values(*values, timestamp=now_ms(), producer_id=0, producer_epoch=0, base_sequence=0)
    topics = {f"load-{node_id}": cluster[node_id] for node_id in NODE_IDS}
    return suite.start_load(bench, topics, PARTITIONS_PER_BROKER, batch)


def read_cold(cluster: Cluster) -> float:
    """Move each topic of `start_saturating` to the next broker, read all three concurrently, and return the MB/s."""
    leaders = {f"load-{node_id}": node_id % len(NODE_IDS) + 1 for node_id in NODE_IDS}
    end_offsets = {}
    for topic, leader in leaders.items():
        rows = [{"partition_index": index, "replicas": [leader]} for index in range(PARTITIONS_PER_BROKER)]
        with connect(cluster[leader]) as client:
            topics = [{"name": topic, "partitions": rows}]
            client.request("alter_partition_reassignments", 0, topics=topics, timeout_ms=TIMEOUT_S * 1000)

            def list_ends() -> list[int]:
                results = [client.list_offset(topic, -1, partition=row["partition_index"]) for row in rows]  # noqa: B023
                return [] if any(each.error_code for each in results) else [each.offset for each in results]

            end_offsets[topic] = min(eventually(list_ends, timeout_s=TIMEOUT_S))
    os.sync()

    def read(topic: str) -> dict[str, float]:
        flags = {"topic": topic, "partitions": PARTITIONS_PER_BROKER, "reuse_buffer": True}
        with generators.start([LOADGEN, "catch-up"], broker=cluster[leaders[topic]].bootstrap, **flags) as reader:
            return reader.call(end_offsets[topic], timeout_s=3600)

    with ThreadPoolExecutor(len(leaders)) as pool:
        reports = list(pool.map(read, leaders))
    return sum(report["bytes"] for report in reports) / 1e6 / max(report["seconds"] for report in reports)


def measure_paced(bench: Bench, server: Server, has_file_store: bool) -> dict[Measure, float]:
    with run_cluster(bench, server, has_file_store=has_file_store) as cluster, start_paced(cluster) as produce:
        produce(1)
        start_lsn, seconds = read_number(cluster, "pg_current_wal_lsn() - '0/0'"), PACED_S * bench.scale
        report = produce(seconds)
        cluster.close()  # offloads the rest
        wal_mb = (read_number(cluster, "pg_current_wal_lsn() - '0/0'") - start_lsn) / 1e6
    return {
        Measure(f"Produce p50 at {PACED_MB_PER_S} MB/s", "ms", "ratio <= 1.2, aim 1"): report["p50"],
        Measure(f"Produce p99 at {PACED_MB_PER_S} MB/s", "ms"): report["p99"],
        Measure("PostgreSQL's WAL per byte of data", "", "<= 2.8, aim 2.2"): wal_mb / (PACED_MB_PER_S * seconds),
    }


def measure_saturated(bench: Bench, server: Server, has_file_store: bool) -> dict[Measure, float]:
    with run_cluster(bench, server, has_file_store=has_file_store) as cluster:
        with start_saturating(bench, cluster) as load:
            size_mb, seconds = load(SATURATED_S * bench.scale)
        return {
            Measure("Highest rate", "MB/s", "ratio >= 0.35, aim 0.6"): size_mb / seconds,
            Measure("Cold read", "MB/s", "ratio >= 0.45, aim 0.8"): read_cold(cluster),
        }


def compare(bench: Bench, measure: Callable[[Bench, Server, bool], dict[Measure, float]], *, has_standby: bool) -> None:
    with machine.keep_free_memory_backed(bench.scale), run_server(has_standby=has_standby) as server:
        ours, theirs = take_turns((False, True), bench.rounds, partial(measure, bench, server))
    for key in ours[0]:
        samples, reference = ([report[key] for report in side] for side in (ours, theirs))
        bench.add(
            f"{key.name}, {LABELS[has_standby]} : a directory", key.unit, samples, key.target, reference=reference
        )


def run_size(bench: Bench, *, has_standby: bool) -> None:
    """Sample the database's size after each retention period. All timers, including autovacuum's, are a second."""
    retention_s, sizes = RETENTION_S * bench.scale, []
    with (
        run_server({"autovacuum_naptime": "1s"}, has_standby=has_standby) as server,
        run_cluster(bench, server, SHORT_TIMERS) as cluster,
        start_paced(cluster, {"retention.ms": str(int(retention_s * 1000))}) as produce,
    ):
        for _ in range(RETENTION_PERIODS):
            produce(retention_s)
            sizes.append(read_number(cluster, "pg_database_size(current_database())") / 1e6)
    log(f"database size after each period: {', '.join(f'{size:.0f}' for size in sizes)} MB")
    name, retained_mb = f"Database size, {LABELS[has_standby]}", PACED_MB_PER_S * retention_s
    bench.add(f"{name} : retained data", "MB", sizes[-1], "ratio <= 2, aim 1.3", reference=retained_mb)
    bench.add(f"{name} : halfway", "MB", sizes[-1], "ratio 1", reference=sizes[RETENTION_PERIODS // 2 - 1])


@contextlib.contextmanager
def add_duration(bench: Bench, name: str) -> Iterator[None]:
    start_s = time.monotonic()
    yield
    bench.add(name, "s", time.monotonic() - start_s)
    bench.flush()


def run_large(bench: Bench) -> None:
    """Fill the database, read all records, kill a broker, and dump and restore the database."""
    target_mb, size_mb = bench.options.gb * 1000 * bench.scale, 0.0
    with run_server() as server, run_cluster(bench, server, SMALL_CACHE) as cluster:
        with add_duration(bench, f"Producing {target_mb:,.0f} MB"), start_saturating(bench, cluster) as load:
            while size_mb < target_mb:
                size_mb += load(2)[0]
        bench.add("Cold read", "MB/s", read_cold(cluster))
        assert read_number(cluster, "count(*) FROM odradek.writers") == len(NODE_IDS), "a broker has been fenced"
        database_mb = read_number(cluster, "pg_database_size(current_database())") / 1e6
        bench.add("Database size : data", "MB", database_mb, reference=size_mb)
        suite.add_peak(bench, "after the cold read", cluster.brokers)
        with add_duration(bench, "Unavailability after SIGKILL"):
            cluster.kill(2)
            suite.write_to_all(cluster.running.values(), "load-1", range(PARTITIONS_PER_BROKER))
        url, dump = server.postgres.url(cluster.database), bench.directory / "dump.zst"
        with add_duration(bench, "pg_dump with zstd"):
            run_shell(f"{find_program('pg_dump')} -Fc -Z0 '{url}' | zstd -q -1 -o {dump}")
        bench.add("Size of the dump : data", "MB", dump.stat().st_size / 1e6, reference=size_mb)
        cluster.close()
        server.postgres.query(f"DROP DATABASE {cluster.database} WITH (FORCE)")
        server.postgres.query(f"CREATE DATABASE {cluster.database}")
        with add_duration(bench, "pg_restore"):
            run_shell(f"zstd -dc {dump} | {find_program('pg_restore')} -d '{url}'")
        odradek, config = Path(sys.executable).with_name("odradek"), f"--override 'odradek.cluster.postgres.url={url}'"
        for command in ("restore --from-database", "verify --download"):
            with add_duration(bench, f"odradek cluster {command}"):
                run_shell(f"{odradek} cluster {command} {config}")


def run_shell(pipeline: str) -> None:
    subprocess.run(["bash", "-o", "pipefail", "-c", pipeline], check=True, stdout=subprocess.DEVNULL)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gb", type=float, default=20, help="retained data in the part `large`")


PARTS = {
    "paced-local": partial(compare, measure=measure_paced, has_standby=False),
    "paced-standby": partial(compare, measure=measure_paced, has_standby=True),
    "saturated-local": partial(compare, measure=measure_saturated, has_standby=False),
    "saturated-standby": partial(compare, measure=measure_saturated, has_standby=True),
    "size-local": partial(run_size, has_standby=False),
    "size-standby": partial(run_size, has_standby=True),
    "large": run_large,
}
