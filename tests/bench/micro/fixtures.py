"""Measures how long the test fixtures take to start, and a cluster's to fail over. Needs PostgreSQL."""

import time
from collections.abc import Callable
from contextlib import closing

from odradek.testing import EmbeddedBroker, EmbeddedCluster, EmbeddedKafka, Topic
from odradek.testing.postgres import PostgresServer
from tests.bench.harness.bench import Bench

TOPICS = [Topic("orders", 3, replication_factor=3)]


def measure(function: Callable[..., object], *arguments: object) -> float:
    started_s = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - started_s


def measure_startup(kafka: EmbeddedKafka) -> float:
    with closing(kafka):
        return measure(kafka.start)


def run(bench: Bench) -> None:
    with closing(PostgresServer()) as postgres:
        postgres.start()
        for _ in range(bench.rounds):
            single_s = measure_startup(EmbeddedBroker(topics=TOPICS))
            for name, url in (("a new", None), ("a running", postgres.private_url)):
                seconds = measure_startup(EmbeddedCluster(topics=TOPICS, postgres_url=url))
                bench.add(f"cluster on {name} PostgreSQL : broker", "s", seconds, "ratio <= 10", reference=single_s)
            with EmbeddedCluster(topics=TOPICS, postgres_url=postgres.private_url) as cluster:
                cluster.produce("orders", "a")
                bench.add("move_leader", "s", measure(cluster.move_leader, "orders"))
                bench.add("kill_broker, with its failover", "s", measure(cluster.kill_broker, cluster.leader("orders")))
