"""Helpers for the tests of a cluster that keeps its objects in PostgreSQL."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

from confluent_kafka import KafkaError, Message, Producer

from tests.support.brokers.cluster import TIMEOUT_S, Cluster
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.feeder import Feeder
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.librdkafka import read_partitions
from tests.support.services.postgres import Postgres, find_program

MIB = 1 << 20
POSTGRES_URL = "odradek.cluster.postgres.url"
STORE_URL = "odradek.object.store.url"
PROPERTIES = {
    "log.retention.ms": "-1",
    "log.initial.task.delay.ms": "0",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "odradek.cluster.offload.interval.ms": "300",
    "odradek.cluster.maintenance.interval.ms": "300",
    "odradek.cluster.object.deletion.delay.ms": "0",
}


class Load:
    """An idempotent librdkafka producer of incompressible values, which retries without a limit."""

    def __init__(self, cluster: Cluster, topic: str, partition_count: int = 1, **configs: str) -> None:
        cluster.create_topic(topic, partition_count, **configs)
        self._partitions = [(topic, index) for index in range(partition_count)]
        config = {"enable.idempotence": True, "message.timeout.ms": 0, "reconnect.backoff.max.ms": 500, "log_level": 0}
        self._producer = Producer({"bootstrap.servers": cluster.bootstrap, "message.max.bytes": 2 * MIB, **config})
        self._sent_count = 0
        self.acknowledged: dict[tuple[int, int], bytes] = {}  # by partition and offset
        self._errors: list[KafkaError] = []

    def send(self, count: int = 1, value_bytes: int = MIB // 16) -> None:
        for _ in range(count):
            topic, partition = self._partitions[self._sent_count % len(self._partitions)]
            self._producer.produce(topic, os.urandom(value_bytes), partition=partition, on_delivery=self._on_delivery)
            self._sent_count += 1

    def flush(self) -> None:
        assert not self._producer.flush(TIMEOUT_S) and not self._errors, self._errors

    @contextmanager
    def run(self, value_bytes: int) -> Iterator[None]:
        """Send up to a hundred values per second during the block."""

        def feed(_: int) -> None:
            self._producer.poll(0)
            self.send(int(len(self._producer) < 100), value_bytes)

        with Feeder(feed):
            yield
        self.flush()

    def wait_for_progress(self, count: int = 120, timeout_s: float = TIMEOUT_S) -> None:
        goal = len(self.acknowledged) + count
        eventually(lambda: len(self.acknowledged) >= goal, timeout_s=timeout_s, what="acknowledgements")

    def check(self, bootstrap: str) -> None:
        """Assert that the topic has exactly the acknowledged values, at their offsets."""
        records, _ = read_partitions(bootstrap, self._partitions, on_error=lambda _: None)
        found = {(record.partition, record.offset): record.value for record in records}
        assert found.keys() == self.acknowledged.keys()
        assert not [position for position, value in found.items() if value != self.acknowledged[position]]

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self.acknowledged[message.partition(), message.offset()] = message.value()
        else:
            self._errors.append(error)


def run_tool(broker: BrokerProcess, action: str, *options: str, status: int = 0) -> str:
    """Run `odradek cluster ACTION` with a broker's config, check its exit status, and return its output."""
    broker.prepare()
    result = cli.run_unchecked("cluster", action, str(broker.properties_path), *options)
    assert result.code == status, result.text
    return result.text


def query_number(cluster: Cluster, query: str) -> int:
    return int(cluster.query(query)[0][0] or 0)


def list_writers(cluster: Cluster) -> list[list[str]]:
    """Return the live writers. A broker that leaves or is fenced returns as another writer."""
    return cluster.query("SELECT node_id, writer_id FROM odradek.writers WHERE is_live ORDER BY node_id")


def wait_for_offload(cluster: Cluster) -> None:
    eventually(lambda: not cluster.query("SELECT 1 FROM odradek.wal LIMIT 1"), timeout_s=TIMEOUT_S, interval_s=0.1)


def drop_caches(cluster: Cluster) -> None:
    """Restart the brokers with empty disks, so that they have to read all records from the store."""
    wait_for_offload(cluster)
    cluster.close()
    for node_id in cluster.brokers:
        cluster.wipe(node_id)
    cluster.start()


@contextmanager
def run_postgres(settings: Mapping[str, str]) -> Iterator[Postgres]:
    with closing(Postgres(settings)) as postgres:
        postgres.start()
        yield postgres


@contextmanager
def open_transaction(cluster: Cluster, statement: str) -> Iterator[None]:
    """Run a statement in a transaction that keeps its locks and its snapshot during the block."""
    command = [find_program("psql"), "-XqAt", "-v", "ON_ERROR_STOP=1", cluster.postgres.url(cluster.database)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
        print(f"BEGIN ISOLATION LEVEL REPEATABLE READ; {statement}; SELECT 'ready';", file=psql.stdin, flush=True)
        assert "ready\n" in psql.stdout
        yield
