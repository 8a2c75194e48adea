"""Compares three brokers on PostgreSQL and SeaweedFS with three Kafka nodes, and measures the costs of cluster mode.

Kafka runs with replication factor 3, min.insync.replicas=2 and acks=all, both with its defaults and with the topic
config flush.messages=1. All processes share this machine and the file system of TMPDIR, which needs 30 GiB of space.
PostgreSQL syncs every commit; SeaweedFS does not sync.

Kafka is warmed up until its JIT compilers are quiet. Odradek's throughput includes the time to offload what a turn
has left in the write-ahead log.

The compared sides take turns, and a ratio is that of their medians.

The parts named cloud-* run without Kafka. Proxies add 2 ms to each PostgreSQL reply, 30 ms to each GET and 60 ms to
each PUT. The part many-partitions uses a file:// store. --scale shortens the brokers' periodic intervals in that part
along with the number of partitions.
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import math
import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import confluent_kafka
from obstore.store import S3Store

from odradek.broker.cluster.wal.log import MAX_INLINE_BYTES, MAX_OBJECT_BYTES
from odradek.broker.remote.cloud_backend import PART_BYTES
from tests.bench.harness import generators, machine, process
from tests.bench.harness.bench import Bench, alternate
from tests.bench.harness.brokers import DEFAULT_TASK_DELAY, SINGLE_NODE, KafkaBroker, connect
from tests.bench.harness.cloud import PUT_MS, Cloud, run_cloud
from tests.bench.harness.generators import LOADGEN, RECORDS
from tests.bench.harness.report import log, percentile
from tests.bench.harness.requests import MIB, now_ms
from tests.bench.harness.saturation import MAX_JIT_CORES
from tests.bench.harness.services import run_postgres, run_seaweedfs
from tests.support.brokers.cluster import DEFAULT_PROPERTIES, Cluster
from tests.support.brokers.process import BrokerProcess, start_kafka_cluster
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually, fetch_row, fetch_values, produce_values
from tests.support.clients.routing_client import LEADER_ERRORS
from tests.support.formats import batches
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import SeaweedFS

NODE_IDS = (1, 2, 3)
ODRADEK, FLUSHING_KAFKA, DEFAULT_KAFKA = "Odradek", "flushing Kafka", "default Kafka"
KAFKA_CONFIGS = {FLUSHING_KAFKA: {"flush.messages": "1"}, DEFAULT_KAFKA: {}}
POSTGRES_SETTINGS = {"fsync": "on", "shared_buffers": "512MB", "wal_buffers": "64MB", "max_wal_size": "4GB"}
RECORDS_PER_S = 1000
LOW_RECORDS_PER_S = 100
"""For comparison, because three JVMs on a small machine are short of CPU time at the higher rate."""
LATENCY_PARTITIONS = 12
BATCH_RECORDS = 1000
"""About 220 kB. A request has one batch for each of LOAD_PARTITIONS, and a connection has five requests in flight."""
LOAD_PARTITIONS = 4
LOAD_CONNECTIONS = 4
"""Per broker. They keep two WAL objects in flight."""
INLINE_BUDGET_KEY = "odradek.cluster.wal.inline.bytes.per.second"
INLINE_BUDGETS = {"inline": str(1 << 40), "object": "0"}
LOAD_TURNS = {"inline": 2, "object": 3}
"""In multiples of --seconds, so that a turn spans several offloads."""
LIBRDKAFKA_SETTINGS = {"linger.ms": 0, "enable.idempotence": True}
CLOUD_PARTITIONS = 300
CLOUD_RECORD_BYTES = 10_000
CLOUD_TURN, INLINE_CLOUD_TURN = 5, 22
"""In multiples of --seconds, so that a turn includes offloads. They are 30 seconds apart at a low rate."""
SMALL_RECORD_BYTES = 200
TRICKLE_PARTITIONS, TRICKLE_OFFLOADS = 100, 120
TRICKLE_PROPERTIES = {
    "odradek.cluster.offload.interval.ms": "500",
    "odradek.cluster.maintenance.interval.ms": "1000",
    "auto.leader.rebalance.enable": "true",  # the default, so that a restarted broker leads partitions again
}
QUIET_STORE_S = 2
"""Two maintenance intervals of TRICKLE_PROPERTIES."""
MANY_TOPICS, PARTITIONS_PER_TOPIC = 30, 1000
PERIODIC_INTERVALS_MS = {
    "log.initial.task.delay.ms": 30_000,
    "log.flush.offset.checkpoint.interval.ms": 60_000,
    "log.flush.start.offset.checkpoint.interval.ms": 60_000,
    "odradek.cluster.offload.interval.ms": 30_000,
    "odradek.cluster.maintenance.interval.ms": 60_000,
}
"""The defaults of the timers that start background work after a write."""
IDLE_CORES, IDLE_WINDOW_S, IDLE_WINDOWS = 0.3, 10, 7
"""The brokers are idle once they have together used fewer cores in consecutive windows that outlast every timer."""
TAIL_TARGET = "ratio <= 5, aim 3"
MOVE_TARGET = "<= 2, aim 0.5"
TIMEOUT_S = 90

Brokers = Mapping[int, BrokerProcess]
Samples = dict[str, list[float]]


class PartTimeout(BaseException):
    """A part has exceeded its time limit. Unlike an Exception, it ends the whole part."""


class Testbed:
    """The servers that all parts share, each started on first use."""

    def __init__(self, stack: contextlib.ExitStack, bench: Bench) -> None:
        self.bench = bench
        self.kafka_processes = stack.enter_context(contextlib.ExitStack())
        self._stack = stack

    @functools.cached_property
    def postgres(self) -> Postgres:
        return self._stack.enter_context(run_postgres(POSTGRES_SETTINGS))

    @functools.cached_property
    def seaweedfs(self) -> SeaweedFS:
        return self._stack.enter_context(run_seaweedfs(self.bench.directory))

    @functools.cached_property
    def kafka(self) -> Brokers:
        """Three nodes in combined mode, or none if they are disabled or have failed to start."""
        if self.bench.options.no_kafka:
            return {}
        log("starting Kafka")
        with self.bench.attempt("starting Kafka"):
            root = self.bench.directory
            nodes = {n: KafkaBroker(root / f"kafka-{n}", {**SINGLE_NODE, "node.id": str(n)}) for n in NODE_IDS}
            self.kafka_processes.callback(kill, nodes)
            start_kafka_cluster(list(nodes.values()))
            return nodes
        return {}

    @contextlib.contextmanager
    def run_cluster(
        self, properties: Mapping[str, str] | None = None, *, cloud: Cloud | None = None, has_file_store: bool = False
    ) -> Iterator[Cluster]:
        """Run three brokers with the default timeouts. Leaders stay where they are assigned."""
        overrides = dict(entry.split("=", 1) for entry in self.bench.options.set)
        properties = {"auto.leader.rebalance.enable": "false", **(properties or {}), **overrides}
        with self.bench.create_directory() as home:
            s3 = None if has_file_store else self.seaweedfs.new_location()
            cluster = Cluster(home, self.postgres, properties, s3=s3, has_file_store=has_file_store)
            if cloud and s3:
                url = self.postgres.url(cluster.database, port=cloud.postgres_port)
                cluster.properties["odradek.cluster.postgres.url"] = url
                cluster.environment.update(s3._replace(endpoint=cloud.store_endpoint).environment)
            for name in DEFAULT_PROPERTIES:
                del cluster.properties[name]
            try:
                for _ in NODE_IDS:
                    cluster.add(start=False)
                cluster.start()
                yield cluster
            finally:
                for node_id, broker in cluster.brokers.items():
                    for line in [line for line in broker.log_text().splitlines() if " WARN" in line][:5]:
                        log(f"broker {node_id}: {line}")
                if errors := cluster.logged_errors():
                    self.bench.failures.append("broker log")
                    log(f"the brokers logged errors: {errors}")
                kill(cluster.brokers)
                self.postgres.query(f"DROP DATABASE {cluster.database} WITH (FORCE)")

    @contextlib.contextmanager
    def run_cloud_cluster(self, properties: Mapping[str, str] = {}) -> Iterator[tuple[Cluster, Cloud]]:
        """End Kafka, and run three brokers that reach PostgreSQL and SeaweedFS with cloud latencies."""
        self.kafka_processes.close()
        with (
            run_cloud(self.postgres.port, self.seaweedfs.endpoint) as cloud,
            self.run_cluster({**DEFAULT_TASK_DELAY, **properties}, cloud=cloud) as cluster,
        ):
            yield cluster, cloud

    def count(self, cluster: Cluster) -> Counter[str]:
        """Return the cumulative costs of a cluster. Subtracting two results gives those of the time in between."""
        # A WAL object is one PUT. A large pack is a multipart upload, which has two more requests than parts.
        query = f"""
            SELECT pg_current_wal_lsn() - '0/0' AS postgres_wal_bytes,
                (SELECT sum(counter) FROM odradek.heartbeats), count(*) FILTER (WHERE key LIKE 'wal/%'),
                count(*) FILTER (WHERE key LIKE 'packs/%'),
                coalesce(sum(CASE WHEN size < {PART_BYTES} THEN 1 ELSE ceil(size / {PART_BYTES}.0) + 2 END)
                         FILTER (WHERE key LIKE 'packs/%'), 0)
            FROM odradek.objects
        """
        names = ("postgres_wal_bytes", "heartbeats", "wal_objects", "packs", "pack_requests")
        counts = Counter(dict(zip(names, map(float, cluster.query(query)[0]), strict=True)))
        counts.update(read_metrics(*cluster.brokers.values()))
        counts["postgres_cpu_ms"] = 1000 * process.cpu_seconds(self.postgres.pid)
        counts["broker_cpu_ms"] = 1000 * read_broker_cpu_s(cluster)
        counts["seconds"] = time.monotonic()
        return counts


def read_broker_cpu_s(cluster: Cluster) -> float:
    return sum(process.cpu_seconds(broker.pid) for broker in cluster.brokers.values())


def read_metrics(*brokers: BrokerProcess) -> Counter[str]:
    """Return some of the brokers' metrics, added up."""
    names = {
        "commits": "odradek_cluster_wal_commit_seconds_count",
        "commit_s": "odradek_cluster_wal_commit_seconds_sum",
        "bytes": "odradek_cluster_wal_committed_bytes_total",
        "uploads": "odradek_cluster_wal_upload_seconds_count",
        "upload_s": "odradek_cluster_wal_upload_seconds_sum",
        "offloads": "odradek_cluster_offload_seconds_count",
        "offload_s": "odradek_cluster_offload_seconds_sum",
        "wal_bytes": "odradek_cluster_wal_size_bytes",
    }
    counts: Counter[str] = Counter()
    for samples in map(scrape, brokers):
        counts.update({name: sum(samples.get(metric, {}).values()) for name, metric in names.items()})
        counts["inline_bytes"] += samples[names["bytes"]].get(frozenset({("storage", "inline")}), 0)
    return counts


def kill(brokers: Brokers) -> None:
    for broker in brokers.values():
        if broker.process is not None:
            broker.kill()


# --- rows ---


def add_ratio(bench: Bench, name: str, unit: str, ours: list[float], theirs: list[float], target: str = "") -> None:
    bench.add(name, unit, ours, target, reference=theirs, is_paired=False)


def add_peak(bench: Bench, name: str, brokers: Brokers, kafka: Mapping[int, BrokerProcess] = {}) -> None:
    ours, theirs = (
        sorted(process.peak_megabytes(broker.pid) for broker in side.values() if broker.process is not None)[-1:]
        for side in (brokers, kafka)
    )
    add_ratio(bench, f"Peak RSS of a broker, {name}", "MB", ours, theirs, "<= 250, aim 150")


def add_costs(bench: Bench, name: str, costs: Mapping[str, tuple[float, float]]) -> None:
    """Add quotients, given as (dividend, divisor)."""
    for unit, (dividend, divisor) in costs.items():
        bench.add(f"Cost, {name}: {unit}", "", [dividend / divisor] if divisor else [])


# --- topics and loads ---


def replicas_led_by(leader: int) -> list[int]:
    return [leader, *(node_id for node_id in NODE_IDS if node_id != leader)]


def request_topic(
    brokers: Brokers, name: str, leaders: Sequence[int], configs: Mapping[str, str] | None = None
) -> None:
    """Send CreateTopics for a topic with three replicas and the given leaders."""
    orders = {leader: itertools.cycle(itertools.permutations(replicas_led_by(leader)[1:])) for leader in NODE_IDS}
    topic = {
        "name": name,
        "num_partitions": -1,
        "replication_factor": -1,
        "assignments": [
            {"partition_index": index, "broker_ids": [leader, *next(orders[leader])]}
            for index, leader in enumerate(leaders)
        ],
        "configs": [{"name": k, "value": v} for k, v in {"min.insync.replicas": "2", **(configs or {})}.items()],
    }
    with connect(brokers[1]) as client:
        response = client.request("create_topics", 7, topics=[topic], timeout_ms=TIMEOUT_S * 1000)
    assert response.topics[0].error_code == 0, response


def create_topic(brokers: Brokers, name: str, leaders: Sequence[int], configs: Mapping[str, str] | None = None) -> None:
    """Create a topic with the given leaders, and wait until each partition accepts a write."""
    request_topic(brokers, name, leaders, configs)
    write_to_all(brokers.values(), name, range(len(leaders)))


def create_empty_topic(brokers: Brokers, name: str, partitions: int) -> None:
    """Create a topic with `spread_leaders`, and wait until each partition is served."""
    request_topic(brokers, name, spread_leaders(partitions))

    def is_served(leader: int) -> bool:
        rows = [{"partition_index": index, "timestamp": -1} for index in partitions_led_by(leader, partitions)]
        with connect(brokers[leader]) as client:
            response = client.request("list_offsets", 1, replica_id=-1, topics=[{"name": name, "partitions": rows}])
        return all(row.error_code == 0 for topic in response.topics for row in topic.partitions)

    for leader in NODE_IDS:
        eventually(functools.partial(is_served, leader), timeout_s=TIMEOUT_S, interval_s=0.2)


def spread_leaders(partitions: int) -> list[int]:
    return [NODE_IDS[index % len(NODE_IDS)] for index in range(partitions)]


def partitions_led_by(leader: int, partitions: int) -> list[int]:
    return [index for index, node_id in enumerate(spread_leaders(partitions)) if node_id == leader]


def write_to_all(
    brokers: Iterable[BrokerProcess], topic: str, partitions: Iterable[int], pause_s: float = 0.1, batch: bytes = b""
) -> None:
    """Offer a batch for each partition to all brokers until one acknowledges it, so that no client backoff is timed."""
    remaining = dict.fromkeys(partitions, batch or batches.of_size(1024))
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(broker)) for broker in brokers]

        def is_written() -> bool:
            for client in clients:
                client.send("produce", 9, **produce_values(topic, remaining))
            for client in clients:
                for result in client.receive("produce", 9)[1].responses[0].partition_responses:
                    if result.error_code == 0:
                        remaining.pop(result.index, None)
            return not remaining

        eventually(is_written, timeout_s=TIMEOUT_S, interval_s=pause_s, what=f"writes to {topic}")


def write_small_records(brokers: Brokers, topic: str, partitions: int) -> None:
    """Write one record to each partition of a topic with `spread_leaders`, with one request per leader."""
    batch = batches.from_values(os.urandom(SMALL_RECORD_BYTES), timestamp=now_ms())
    for leader, broker in brokers.items():
        write_to_all([broker], topic, partitions_led_by(leader, partitions), batch=batch)


@functools.cache
def build_batch() -> bytes:
    return generators.build_batches(1, BATCH_RECORDS, producer_id=0, producer_epoch=0, base_sequence=0)[0]


@contextlib.contextmanager
def start_load(
    bench: Bench, topics: Mapping[str, BrokerProcess], partitions: int, batch: bytes = b""
) -> Iterator[Callable[[float], tuple[float, float]]]:
    """Yield a function that saturates the topics' leaders for some seconds, and returns the MB and the actual time.

    The generator replays prepared batches with idempotence, which leaves the CPU time to the servers.
    A `batch` must have BATCH_RECORDS records.
    """
    batch = batch or build_batch()
    with contextlib.ExitStack() as stack:
        inputs = stack.enter_context(bench.create_directory())
        for partition in range(partitions):
            (inputs / str(partition)).write_bytes(batch)
        connections = LOAD_CONNECTIONS * LOAD_PARTITIONS // partitions
        flags = {"input": inputs, "clients": connections, "batches_per_request": partitions}
        producers = [
            stack.enter_context(generators.start([LOADGEN, "replay"], broker=broker.bootstrap, topic=topic, **flags))
            for topic, broker in topics.items()
        ]
        pool = ThreadPoolExecutor(len(producers))
        stack.callback(pool.shutdown, wait=False)

        def run(seconds: float) -> tuple[float, float]:
            reports = list(pool.map(lambda producer: producer.call(seconds), producers))
            size = sum(report["records"] for report in reports) / BATCH_RECORDS * len(batch)
            return size / 1e6, max(report["seconds"] for report in reports)

        run(0)  # waits for the producer ids
        yield run


# --- latency ---


@contextlib.contextmanager
def start_franz_go(
    broker: BrokerProcess, topic: str, rate: int = RECORDS_PER_S
) -> Iterator[Callable[[float], Mapping[str, float]]]:
    flags = {"broker": broker.bootstrap, "topic": topic, "input": RECORDS, "rate": rate}
    with generators.start([LOADGEN, "paced"], **flags) as producer:
        yield producer.call


@contextlib.contextmanager
def start_librdkafka(
    broker: BrokerProcess,
    topic: str,
    rate: float = RECORDS_PER_S,
    settings: Mapping[str, object] = LIBRDKAFKA_SETTINGS,
    records: Sequence[Sequence[bytes]] = (),
) -> Iterator[Callable[[float], Mapping[str, float]]]:
    """Yield a function that produces `records`, which are keys and values, at a fixed rate for some seconds.

    It returns percentiles in milliseconds, and the records per second that were offered and acknowledged.
    """
    settings = {"socket.nagle.disable": True, "message.timeout.ms": 30_000, **settings}
    producer = confluent_kafka.Producer({"bootstrap.servers": broker.bootstrap, "log_level": 2, **settings})
    records = records or generators.read_records(BATCH_RECORDS)

    def run(seconds: float) -> Mapping[str, float]:
        count, results = int(seconds * rate), []
        delivery_times: list[float] = []

        def on_delivery(error: object, message: confluent_kafka.Message) -> None:
            results.append(None if error else message.latency() * 1000)
            delivery_times.append(time.monotonic())

        def send() -> float:
            start = time.monotonic()
            for index, (key, value) in zip(range(count), itertools.cycle(records)):
                if (delay_s := start + index / rate - time.monotonic()) > 0:  # even sleep(0) yields the core
                    time.sleep(delay_s)
                producer.produce(topic, value, key, on_delivery=on_delivery)
            return time.monotonic() - start

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(send)
            while len(results) < count and not (sender.done() and sender.exception()):
                producer.poll(0.05)
            send_s = sender.result()
        assert None not in results, "records were not delivered"
        return {
            "p50": percentile(results, 50),
            "p99": percentile(results, 99),
            "offered": count / send_s,
            "achieved": count / (delivery_times[-1] - delivery_times[0]),
        }

    yield run


def warm_up(bench: Bench, kafka: Brokers, topics: Sequence[str]) -> None:
    """Run the latency workload until Kafka's JIT compilers are quiet, and print the cores that they use at the end."""
    pids, start = [node.pid for node in kafka.values()], time.monotonic()
    with contextlib.ExitStack() as stack:
        libraries = (start_franz_go, start_librdkafka)
        producers = [stack.enter_context(library(kafka[1], topic)) for library in libraries for topic in topics]
        while True:
            meter = process.CpuMeter(*pids)
            medians = ", ".join(f"{producer(2)['p50']:.1f}" for producer in producers)
            cpu, elapsed_s = meter.read(), time.monotonic() - start
            cores, jit_cores = cpu.running_s / cpu.seconds, cpu.jit_s / cpu.seconds
            log(f"warming up Kafka: p50 {medians} ms, {cores:.2f} cores, {jit_cores:.2f} of them for the JIT")
            if jit_cores <= MAX_JIT_CORES or elapsed_s > bench.options.warm_up_seconds:
                break
    name = f"All Kafka nodes at {RECORDS_PER_S:,} records/s after {elapsed_s:.0f} s"
    bench.add(name, "cores", cores)
    bench.add(f"{name}, JIT", "cores", jit_cores, f"<= {MAX_JIT_CORES}")


def run_latency(testbed: Testbed, bench: Bench) -> None:
    """Time single records with linger.ms=0, and measure the costs of an idle cluster and of small commits."""
    kafka, seconds = testbed.kafka, bench.options.seconds
    topics = {side: f"latency-{side.split()[0]}" for side in (ODRADEK, *KAFKA_CONFIGS)}
    sides: dict[str, Brokers] = {}
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: testbed.seaweedfs)  # mostly waits for its master
        if kafka:
            with bench.attempt("warming up Kafka"):
                for side, configs in KAFKA_CONFIGS.items():
                    create_topic(kafka, topics[side], spread_leaders(LATENCY_PARTITIONS), configs)
                    sides[side] = kafka
                warm_up(bench, kafka, [topics[side] for side in sides])
    with testbed.run_cluster() as cluster:
        create_topic(cluster.brokers, topics[ODRADEK], spread_leaders(LATENCY_PARTITIONS))
        sides[ODRADEK] = cluster.brokers
        os.sync()
        before = testbed.count(cluster)
        time.sleep(seconds)
        idle = testbed.count(cluster) - before
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'odradek%'"
        broker_s = idle["seconds"] * len(NODE_IDS)
        costs = {
            "PostgreSQL connections": (int(cluster.query(query)[0][0]), len(NODE_IDS)),
            "heartbeats/s": (idle["heartbeats"], broker_s),
            "PostgreSQL WAL bytes/s": (idle["postgres_wal_bytes"], broker_s),
            "PostgreSQL CPU ms/s, at most": (idle["postgres_cpu_ms"], broker_s),
            "broker CPU ms/s, at most": (idle["broker_cpu_ms"], broker_s),
        }
        add_costs(bench, "per idle broker", costs)

        used: Counter[str] = Counter()
        for library, rate, start_producer in (
            ("franz-go", RECORDS_PER_S, start_franz_go),
            ("librdkafka", RECORDS_PER_S, start_librdkafka),
            ("franz-go", LOW_RECORDS_PER_S, functools.partial(start_franz_go, rate=LOW_RECORDS_PER_S)),
        ):
            samples: Samples = defaultdict(list)
            with contextlib.ExitStack() as stack:
                producers = {side: stack.enter_context(start_producer(sides[side][1], topics[side])) for side in sides}
                for side, producer in producers.items():
                    with bench.attempt(f"warming up {side} with {library}"):
                        producer(seconds / 6)
                for side in alternate(sides, bench.rounds):
                    with bench.attempt(f"latency of {side} with {library}"):
                        before = testbed.count(cluster)
                        report = producers[side](seconds)
                        if side == ODRADEK and rate == RECORDS_PER_S:
                            used += testbed.count(cluster) - before
                        for key, value in report.items():
                            samples[f"{side} {key}"].append(value)
            for key in ("p50", "p99"):
                for side, target in ((FLUSHING_KAFKA, "ratio <= 1"), (DEFAULT_KAFKA, "aim 1")):
                    name = f"Produce {key} at {rate:,} records/s, {library} : {side}"
                    add_ratio(bench, name, "ms", samples[f"{ODRADEK} {key}"], samples[f"{side} {key}"], target)
        costs = {
            "commits/s of all brokers": (used["commits"], used["seconds"]),
            "payload bytes per commit": (used["bytes"], used["commits"]),
            "mean commit ms": (1000 * used["commit_s"], used["commits"]),
            "PostgreSQL CPU ms per commit": (used["postgres_cpu_ms"], used["commits"]),
            "PostgreSQL WAL bytes per commit": (used["postgres_wal_bytes"], used["commits"]),
            "broker CPU ms per commit": (used["broker_cpu_ms"], used["commits"]),
        }
        add_costs(bench, f"{RECORDS_PER_S:,} records/s", costs)
        add_peak(bench, f"{RECORDS_PER_S:,} records/s", cluster.brokers)


# --- throughput ---


async def repeat(writers: Sequence[Callable[[int], Awaitable[object]]], seconds: float) -> float:
    """Call each writer in a loop with a unique number, all concurrently, and return the calls per second."""
    numbers, start = itertools.count(), time.monotonic()

    async def run(write: Callable[[int], Awaitable[object]]) -> None:
        while time.monotonic() - start < seconds:
            await write(next(numbers))

    await asyncio.gather(*map(run, writers))
    return next(numbers) / (time.monotonic() - start)


def build_payload(size: int) -> bytes:
    return (build_batch() * (size // len(build_batch()) + 1))[:size]


async def measure_bare_commits(postgres: Postgres, size: int, seconds: float) -> float:
    """Return the commits per second of one asyncpg connection per broker that inserts uncompressed rows."""
    connections, payload = [await asyncpg.connect(postgres.url()) for _ in NODE_IDS], build_payload(size)
    try:
        await connections[0].execute(
            "DROP TABLE IF EXISTS bare; CREATE TABLE bare (number bigint PRIMARY KEY, payload bytea);"
            "ALTER TABLE bare ALTER payload SET STORAGE EXTERNAL"
        )
        insert = "INSERT INTO bare VALUES ($1, $2)"
        rate = await repeat([lambda n, c=c: c.execute(insert, n, payload) for c in connections], seconds)
        await connections[0].execute("DROP TABLE bare")
        return rate
    finally:
        for connection in connections:
            connection.terminate()


async def measure_bare_puts(seaweedfs: SeaweedFS, seconds: float) -> float:
    """Return the MB/s of obstore with two PUTs in flight per broker, and with the checksums that a broker sends."""
    plain, payload = seaweedfs.new_location().connect(), build_payload(MAX_OBJECT_BYTES)
    config = {**plain.config, "checksum_algorithm": "SHA256"}
    store = S3Store(prefix=plain.prefix, config=config, client_options=plain.client_options)
    writers = [lambda number: store.put_async(str(number), payload, use_multipart=False)] * 2 * len(NODE_IDS)
    return await repeat(writers, seconds) * len(payload) / 1e6


def create_load(
    testbed: Testbed, brokers: Brokers, name: str, configs: Mapping[str, str] | None = None
) -> contextlib.AbstractContextManager[Callable[[float], tuple[float, float]]]:
    """Create one topic per leader, and return `start_load` for them."""
    for leader in NODE_IDS:
        create_topic(brokers, f"{name}-{leader}", [leader] * LOAD_PARTITIONS, configs)
    return start_load(testbed.bench, {f"{name}-{n}": brokers[n] for n in NODE_IDS}, LOAD_PARTITIONS)


def wait_for_offloads(cluster: Cluster) -> float:
    """Wait until the WALs are empty, and return the seconds in which an offload was running."""
    covered_until, intervals = time.monotonic(), []
    totals = {node_id: read_metrics(broker)["offload_s"] for node_id, broker in cluster.brokers.items()}

    def is_empty() -> bool:
        for node_id in list(totals):
            metrics, now = read_metrics(cluster[node_id]), time.monotonic()
            intervals.append((now - (metrics["offload_s"] - totals.pop(node_id)), now))
            if metrics["wal_bytes"]:
                totals[node_id] = metrics["offload_s"]
        return not totals

    eventually(is_empty, timeout_s=TIMEOUT_S, interval_s=0.25)
    busy_s = 0.0
    for start, end in sorted(intervals):
        busy_s += max(0.0, end - max(start, covered_until))
        covered_until = max(covered_until, end)
    return busy_s


def run_throughput(testbed: Testbed, bench: Bench) -> None:
    """Saturate all brokers, with every batch inline or every batch in an object."""
    kafka, seconds = testbed.kafka, bench.options.seconds
    rates: Samples = defaultdict(list)
    used: dict[str, Counter[str]] = defaultdict(Counter)
    sides: dict[str, Callable[[], float]] = {}
    clusters: dict[str, Cluster] = {}

    def measure_odradek(mode: str, load: Callable[[float], tuple[float, float]]) -> float:
        before = testbed.count(clusters[mode])
        megabytes, elapsed_s = load(LOAD_TURNS[mode] * seconds)
        rates[f"{mode} burst"].append(megabytes / elapsed_s)
        offload_s = wait_for_offloads(clusters[mode])
        used[mode] += testbed.count(clusters[mode]) - before
        used[mode]["load_s"] += elapsed_s
        return megabytes / (elapsed_s + offload_s)

    def measure_kafka(load: Callable[[float], tuple[float, float]]) -> float:
        megabytes, elapsed_s = load(seconds)
        return megabytes / elapsed_s

    with contextlib.ExitStack() as stack:
        for mode, budget in INLINE_BUDGETS.items():
            with bench.attempt(f"starting the {mode} cluster"):
                # The short interval offloads the rest of a round before the next side runs.
                properties = {INLINE_BUDGET_KEY: budget, "odradek.cluster.offload.interval.ms": "3000"}
                clusters[mode] = stack.enter_context(testbed.run_cluster(properties))
                load = stack.enter_context(create_load(testbed, clusters[mode].brokers, "load"))
                load(seconds / 6)
                sides[mode] = functools.partial(measure_odradek, mode, load)
        sides["bare commits"] = lambda: (
            asyncio.run(measure_bare_commits(testbed.postgres, MAX_INLINE_BYTES, seconds)) * MAX_INLINE_BYTES / 1e6
        )
        sides["bare PUTs"] = lambda: asyncio.run(measure_bare_puts(testbed.seaweedfs, seconds))
        for side, configs in KAFKA_CONFIGS.items() if kafka else ():
            with bench.attempt(f"creating topics on {side}"):
                load = stack.enter_context(create_load(testbed, kafka, f"load-{side.split()[0]}", configs))
                load(seconds / 2)
                sides[side] = functools.partial(measure_kafka, load)
        for cluster in clusters.values():
            wait_for_offloads(cluster)
        for side in alternate(sides, bench.rounds):
            with bench.attempt(f"throughput of {side}"):
                os.sync()
                rates[side].append(sides[side]())
                log(f"{side}: {rates[side][-1]:.0f} MB/s")

        for mode, bare in zip(INLINE_BUDGETS, ("bare commits", "bare PUTs"), strict=True):
            for side, target in ((bare, "ratio >= 0.7, aim 0.9"), (FLUSHING_KAFKA, "aim 1.0"), (DEFAULT_KAFKA, "")):
                add_ratio(bench, f"Throughput, {mode} WAL : {side}", "MB/s", rates[mode], rates[side], target)
            add_ratio(
                bench, f"Acknowledged in a burst, {mode} WAL : {bare}", "MB/s", rates[f"{mode} burst"], rates[bare]
            )
            if mode == "inline":  # an offload also uploads each byte, which competes for the same cores here
                both = [1 / (1 / first + 1 / put) for first, put in zip(rates[bare], rates["bare PUTs"], strict=False)]
                add_ratio(
                    bench, "Throughput, inline WAL : bare commits and then PUTs (computed)", "MB/s", rates[mode], both
                )
            if not (total := used[mode]):
                continue
            megabytes = total["bytes"] / 1e6
            costs = {
                "commits/s of all brokers": (total["commits"], total["load_s"]),
                "share of the bytes that were inline": (total["inline_bytes"], total["bytes"]),
                "PostgreSQL CPU ms per MB": (total["postgres_cpu_ms"], megabytes),
                "PostgreSQL WAL bytes per MB": (total["postgres_wal_bytes"], megabytes),
                "broker CPU ms per MB": (total["broker_cpu_ms"], megabytes),
                "WAL PUTs per GB": (total["wal_objects"], megabytes / 1000),
                "packs per GB": (total["packs"], megabytes / 1000),
                "pack requests per GB (from their sizes)": (total["pack_requests"], megabytes / 1000),
                "packs per offload": (total["packs"], total["offloads"]),
                "pack requests per offload": (total["pack_requests"], total["offloads"]),
            }
            add_costs(bench, f"saturated {mode} WAL", costs)
            add_peak(bench, f"saturated {mode} WAL", clusters[mode].brokers, kafka)
    rate = asyncio.run(measure_bare_commits(testbed.postgres, 300, seconds / 2))
    bench.add("Bare commits of 300 bytes on three connections", "/s", rate)


# --- failover and moves ---


def measure_failover(brokers: Brokers, victim: int, partitions: int) -> float:
    """Kill a broker, and return the seconds until each of its partitions has acknowledged a write."""
    create_topic(brokers, "failover", spread_leaders(partitions))
    for _ in range(5):
        write_to_all(brokers.values(), "failover", range(partitions))
    survivors = [broker for node_id, broker in brokers.items() if node_id != victim]
    with connect(survivors[0]) as client:
        eventually(lambda: all(len(row.isr_nodes) == 3 for row in client.topic("failover").partitions), interval_s=0.5)
        lost = [row.partition_index for row in client.topic("failover").partitions if row.leader_id == victim]
    assert lost, "the broker leads no partition"
    os.sync()
    start = time.monotonic()
    brokers[victim].kill()
    write_to_all(survivors, "failover", lost)
    return time.monotonic() - start


def run_failover(testbed: Testbed, bench: Bench) -> None:
    """Kill one broker on each side, once. For Kafka it is not the active controller, which would take longer."""
    partitions, ours, theirs = bench.scaled(bench.options.partitions), [], []
    if kafka := testbed.kafka:
        with bench.attempt("failover of Kafka"), testbed.kafka_processes, connect(kafka[1]) as client:
            topics = [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]
            controller = client.request("describe_quorum", 0, topics=topics).topics[0].partitions[0].leader_id
            theirs.append(measure_failover(kafka, replicas_led_by(controller)[-1], partitions))
            log(f"Kafka: {theirs[0]:.2f} s")
    with bench.attempt("failover of Odradek"), testbed.run_cluster() as cluster:
        ours.append(measure_failover(cluster.brokers, NODE_IDS[-1], partitions))
        add_peak(bench, f"{partitions:,} partitions after a failover", cluster.brokers)
    name = f"Unavailability after SIGKILL, {partitions:,} partitions : Kafka"
    add_ratio(bench, name, "s", ours, theirs, "ratio <= 1, aim 0.5")


def measure_move(cluster: Cluster, leader: int) -> tuple[float, float]:
    """Return the seconds until a new leader acknowledges a write, and then until it returns the first record."""
    topics = [{"name": "move", "partitions": [{"partition_index": 0, "replicas": [leader]}]}]
    with connect(cluster[leader]) as client:
        start = time.monotonic()
        response = client.request("alter_partition_reassignments", 0, topics=topics, timeout_ms=30_000)
        assert response.responses[0].partitions[0].error_code == 0, response
        write_to_all([cluster[leader]], "move", [0], pause_s=0.01)
        moved = time.monotonic()
        result = client.fetch_across_tiers("move", 0, partition_max_bytes=MIB, max_wait_ms=500)
        assert result.error_code == 0 and result.records, result.error_code
        return moved - start, time.monotonic() - moved


def fill_and_move(bench: Bench, cluster: Cluster, label: str, limit_s: float) -> None:
    """Saturate one partition until it has the target size or the time is up, and reassign it immediately."""
    create_topic(cluster.brokers, "move", [1])
    total_mb, start = 0.0, time.monotonic()
    with start_load(bench, {"move": cluster[1]}, 1) as load:
        while total_mb * 1e6 < bench.options.gib * 1024 * MIB and time.monotonic() - start < limit_s:
            total_mb += load(min(2.0, bench.options.seconds))[0]
    fill_s, backlog_mb = time.monotonic() - start, read_metrics(cluster[1])["wal_bytes"] / 1e6
    moved_s, _ = measure_move(cluster, 2)
    name = f"Moving a {total_mb * 1e6 / 1024 / MIB:.1f} GiB partition, {label}, {backlog_mb:.0f} MB in the WAL"
    bench.add(name, "s", moved_s, MOVE_TARGET)
    bench.add(f"Throughput of one partition, {label}", "MB/s", total_mb / fill_s)
    add_peak(bench, f"filling one partition, {label}", cluster.brokers)


def run_move(testbed: Testbed, bench: Bench) -> None:
    """Move a busy partition, and then a quiet one. The worst case is a full WAL that must all be uploaded."""
    testbed.kafka_processes.close()
    with testbed.run_cluster({INLINE_BUDGET_KEY: INLINE_BUDGETS["inline"]}) as cluster:
        fill_and_move(bench, cluster, "unlimited inline budget", 3 * bench.options.seconds)
    with testbed.run_cluster() as cluster:
        fill_and_move(bench, cluster, "default config", bench.options.fill_seconds)
        for leader in (3, 1, 2):
            os.sync()
            write_s, read_s = measure_move(cluster, leader)
            bench.add("Moving it again while it is quiet", "s", write_s, MOVE_TARGET)
            bench.add("Reading its first record after a move", "s", read_s)


# --- cloud latencies ---


def read_cpu_s(testbed: Testbed, cluster: Cluster, cloud: Cloud) -> dict[str, float]:
    """Return the cumulative CPU seconds of everything that shares the machine. The client is this process."""
    return {
        "brokers": read_broker_cpu_s(cluster),
        "PostgreSQL": process.cpu_seconds(testbed.postgres.pid),
        "SeaweedFS": process.cpu_seconds(testbed.seaweedfs.pid),
        "PostgreSQL proxy": process.cpu_seconds(cloud.postgres_proxy.pid),
        "store proxy": process.cpu_seconds(cloud.store_proxy.pid),
        "client": time.process_time(),
        "idle": process.machine_idle_seconds(),
    }


def run_cloud_latency(testbed: Testbed, bench: Bench, rates: Sequence[float] = (), turn: int = CLOUD_TURN) -> None:
    """Time keyed 10 KB records at fixed rates. Idempotence is off, because it limits the requests in flight."""
    seconds, value = bench.options.seconds, os.urandom(CLOUD_RECORD_BYTES)
    records = [(b"key-%d" % number, value) for number in range(100 * CLOUD_PARTITIONS)]
    with testbed.run_cloud_cluster() as (cluster, cloud):
        create_empty_topic(cluster.brokers, "cloud", CLOUD_PARTITIONS)
        for mb_per_s in alternate(rates or bench.options.rates, bench.rounds):
            name, rate = f"cloud, {mb_per_s:g} MB/s", mb_per_s * 1e6 / CLOUD_RECORD_BYTES
            with bench.attempt(name), start_librdkafka(cluster[1], "cloud", rate, {"linger.ms": 10}, records) as run:
                os.sync()
                run(seconds)  # connects, and lets the brokers find their busiest partitions
                metrics = read_metrics(*cluster.brokers.values()) + cloud.count_requests()
                before, start = read_cpu_s(testbed, cluster, cloud), time.monotonic()
                report = run(turn * seconds)
                after, elapsed_s = read_cpu_s(testbed, cluster, cloud), time.monotonic() - start
                used = read_metrics(*cluster.brokers.values()) + cloud.count_requests() - metrics
                log(f"{name}: p50 {report['p50']:.0f} ms, p99 {report['p99']:.0f} ms")
                for key in ("p50", "p99"):
                    bench.add(f"Produce {key}, {name} : a PUT", "ms", report[key], reference=PUT_MS)
                bench.add(f"Produce p99, {name} : p50", "ms", report["p99"], TAIL_TARGET, reference=report["p50"])
                achieved, offered = (report[key] * CLOUD_RECORD_BYTES / 1e6 for key in ("achieved", "offered"))
                bench.add(f"Achieved rate, {name} : offered rate", "MB/s", achieved, reference=offered)
                cores = {user: (cpu_s - before[user]) / elapsed_s for user, cpu_s in after.items()}
                cores["kernel, hypervisor and other processes"] = os.cpu_count() - sum(cores.values())
                for user, share in cores.items():
                    bench.add(f"CPU, {name}: {user}", "cores", share)
                costs = {
                    "share of the bytes that were inline": (used["inline_bytes"], used["bytes"]),
                    "mean commit ms": (1000 * used["commit_s"], used["commits"]),
                    "mean WAL upload ms": (1000 * used["upload_s"], used["uploads"]),
                    "commits/s per broker": (used["commits"], elapsed_s * len(NODE_IDS)),
                    "WAL PUTs/s per broker": (used["uploads"], elapsed_s * len(NODE_IDS)),
                    "other writes per GB": (used["PUT"] + used["POST"] - used["uploads"], used["bytes"] / 1e9),
                    "GETs per GB": (used["GET"], used["bytes"] / 1e9),
                }
                add_costs(bench, name, costs)


def wait_for_empty_wal(cluster: Cluster) -> None:
    """Unlike `wait_for_offloads`, poll the database, because a scrape costs broker CPU time for every partition."""
    eventually(lambda: not cluster.query("SELECT 1 FROM odradek.wal LIMIT 1"), timeout_s=TIMEOUT_S, interval_s=0.05)


def read_topic(cluster: Cluster, topic: str, end_offset: int) -> float:
    """Fetch all partitions up to an offset, with one request in flight per leader, and return the seconds."""
    offsets, start = dict.fromkeys(range(len(cluster.leaders(topic))), 0), time.monotonic()
    with contextlib.ExitStack() as stack:
        clients = {node_id: stack.enter_context(connect(broker)) for node_id, broker in cluster.brokers.items()}
        while offsets:
            assert time.monotonic() - start < TIMEOUT_S, f"the read is stuck at the offsets {offsets}"
            leaders, rows = cluster.leaders(topic), defaultdict(list)
            for partition, offset in offsets.items():
                rows[leaders[partition]].append(fetch_row(partition, offset, partition_max_bytes=MIB))
            asked = [node_id for node_id in clients if node_id in rows]
            for node_id in asked:
                topics = [{"topic": topic, "partitions": rows[node_id]}]
                clients[node_id].send("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=500))
            for node_id in asked:
                for result in clients[node_id].receive("fetch", 11)[1].responses[0].partitions:
                    assert result.error_code in (0, *LEADER_ERRORS), result
                    for batch in batches.parse(result.records or b""):
                        assert batch.base_offset == offsets[result.partition_index], "records are missing"
                        offsets[result.partition_index] = batch.next_offset
            offsets = {partition: offset for partition, offset in offsets.items() if offset < end_offset}
    return time.monotonic() - start


@contextlib.contextmanager
def measure_requests(bench: Bench, cloud: Cloud, name: str, target: str = "") -> Iterator[None]:
    """Add rows for the store requests during a block, including the merges and read-ahead that follow it."""
    before = cloud.count_requests()
    yield
    after = cloud.count_requests()
    while True:
        time.sleep(QUIET_STORE_S)
        previous, after = after, cloud.count_requests()
        if (after - previous).keys() <= {"LIST"}:  # idle brokers list the store periodically
            break
    used = after - before
    log(f"store requests {name}: {', '.join(f'{count} {kind}' for kind, count in used.items()) or 'none'}")
    bench.add(f"Store requests {name}", "", used.total(), target)
    for kind in sorted({"GET", "PUT", *used}):
        bench.add(f"Store requests {name}: {kind}", "", used[kind])


def run_cloud_requests(testbed: Testbed, bench: Bench) -> None:
    """Write one small record per partition and offload, and read them all before and after a rolling restart."""
    offloads = bench.scaled(TRICKLE_OFFLOADS)
    with testbed.run_cloud_cluster(TRICKLE_PROPERTIES) as (cluster, cloud):
        create_empty_topic(cluster.brokers, "trickle", TRICKLE_PARTITIONS)
        name = f"to write {TRICKLE_PARTITIONS} partitions in {offloads} offloads"
        with measure_requests(bench, cloud, name, "<= 800, aim 400"):
            for _ in range(offloads):
                write_small_records(cluster.brokers, "trickle", TRICKLE_PARTITIONS)
                wait_for_empty_wal(cluster)
        with measure_requests(bench, cloud, "to read them before a restart"):
            warm_s = read_topic(cluster, "trickle", offloads)
        with measure_requests(bench, cloud, "during a rolling restart"):
            for node_id in NODE_IDS:
                cluster.restart(node_id)
                cluster.wait_until_balanced()
        with measure_requests(bench, cloud, "to read them after the restart", "<= 150, aim 0"):
            cold_s = read_topic(cluster, "trickle", offloads)
        bench.add("Reading them after the restart : before it", "s", cold_s, reference=warm_s)


# --- many partitions ---


def wait_until_idle(cluster: Cluster, window_s: float) -> float:
    """Wait for IDLE_WINDOWS quiet windows in a row, and return the brokers' CPU seconds in those."""
    readings = [read_broker_cpu_s(cluster)]
    while len(readings) <= IDLE_WINDOWS:
        time.sleep(window_s)
        readings.append(read_broker_cpu_s(cluster))
        if (cores := (readings[-1] - readings[-2]) / window_s) > IDLE_CORES:
            log(f"the brokers are busy: {cores:.2f} cores")
            del readings[:-1]
    return readings[-1] - readings[0]


def run_many_partitions(testbed: Testbed, bench: Bench) -> None:
    """Write one record to each partition, and measure the brokers' CPU time until their background work has ended."""
    testbed.kafka_processes.close()
    topics, partitions = [f"many-{n}" for n in range(MANY_TOPICS)], max(bench.scaled(PARTITIONS_PER_TOPIC), 3)
    properties = {key: str(bench.scaled(interval_ms)) for key, interval_ms in PERIODIC_INTERVALS_MS.items()}
    with testbed.run_cluster(properties, has_file_store=True) as cluster:
        started = read_broker_cpu_s(cluster)
        for topic in topics:
            create_empty_topic(cluster.brokers, topic, partitions)
        created = read_broker_cpu_s(cluster)
        for topic in topics:
            write_small_records(cluster.brokers, topic, partitions)
        written = read_broker_cpu_s(cluster)
        log(f"creating took {created - started:.1f} CPU seconds, and writing {written - created:.1f}")
        wait_for_empty_wal(cluster)
        idle_s = wait_until_idle(cluster, IDLE_WINDOW_S * bench.scale)
        ended = read_broker_cpu_s(cluster)
        name = f"Broker CPU, {MANY_TOPICS * partitions:,} partitions"
        bench.add(f"{name}: creating them", "s", created - started)
        bench.add(f"{name}: one record in each, until idle", "s", ended - created, "<= 25, aim 10")
        bench.add(f"{name}: of that, writing", "s", written - created)
        bench.add(f"{name}: of that, in the background", "s", ended - written - idle_s)
        bench.add(f"{name}: of that, the last {IDLE_WINDOWS * IDLE_WINDOW_S * bench.scale:g} s", "s", idle_s)
        add_peak(bench, f"{MANY_TOPICS * partitions:,} partitions", cluster.brokers)


PARTS = {
    "latency": run_latency,
    "throughput": run_throughput,
    "failover": run_failover,
    "move": run_move,
    "cloud-inline": functools.partial(run_cloud_latency, rates=[3], turn=INLINE_CLOUD_TURN),
    "cloud-latency": run_cloud_latency,
    "cloud-requests": run_cloud_requests,
    "many-partitions": run_many_partitions,
}
"""In the order in which they run: the failover ends Kafka."""


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=3, help="length of one side's turn")
    parser.add_argument("--warm-up-seconds", type=float, default=125, help="limit of Kafka's warm-up for the latency")
    parser.add_argument("--partitions", type=int, default=1000, help="partitions during the failover")
    parser.add_argument("--gib", type=float, default=5, help="size of the moved partition")
    parser.add_argument("--fill-seconds", type=float, default=110, help="time after which it is moved even if smaller")
    parser.add_argument("--rates", type=float, nargs="+", default=[12, 20, 30], help="MB/s offered by cloud-latency")
    parser.add_argument("--part-seconds", type=float, default=600, help="time after which a part is abandoned")
    parser.add_argument("--no-kafka", action="store_true", help="measure only Odradek and the bare references")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="properties of Odradek's brokers")


def run(bench: Bench, parts: Mapping[str, Callable[[Testbed, Bench], None]] = PARTS) -> None:
    def on_alarm(*_: object) -> None:
        raise PartTimeout

    def run_part(name: str, bench: Bench) -> None:
        log(f"running {name}")
        try:
            signal.alarm(math.ceil(bench.options.part_seconds))
            parts[name](testbed, bench)
        except PartTimeout as error:
            raise TimeoutError("--part-seconds has passed") from error
        finally:
            signal.alarm(0)

    for option in ("seconds", "warm_up_seconds", "gib", "fill_seconds"):
        vars(bench.options)[option] *= bench.scale
    signal.signal(signal.SIGALRM, on_alarm)
    with machine.keep_free_memory_backed(bench.scale), contextlib.ExitStack() as stack:
        testbed = Testbed(stack, bench)
        bench.run_parts({name: functools.partial(run_part, name) for name in parts})
