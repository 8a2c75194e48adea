"""Runs a cluster of real broker processes on one PostgreSQL database, and optionally a separate object store."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import S3Location

SESSION_TIMEOUT_MS = 4_000
"""Short enough for failover tests. A loaded machine does not starve a broker for that long."""
TIMEOUT_S = 60.0
DEFAULT_PROPERTIES = {
    "odradek.cluster.session.timeout.ms": str(SESSION_TIMEOUT_MS),
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "6",
    "share.coordinator.state.topic.num.partitions": "6",
}
PRODUCTION_PROPERTIES = {
    "default.replication.factor": "3",
    "min.insync.replicas": "2",
    "odradek.cluster.offload.interval.ms": "2000",
}
"""The usual settings of a Kafka cluster. Frequent offloads make failovers use both the WAL and the object store."""


class Cluster:
    """Brokers with the node ids 1, 2, 3 and so on.

    Args:
        directory: Holds the brokers' directories and a file:// store.
        postgres: The server on which a new database is created.
        properties: The properties of all brokers.
        s3: A bucket. By default, the objects are stored in the database.
        has_file_store: Whether to store the objects in `store_directory`.
        environment: Additional environment variables of all brokers.
    """

    def __init__(
        self,
        directory: Path,
        postgres: Postgres,
        properties: Mapping[str, str] | None = None,
        *,
        s3: S3Location | None = None,
        has_file_store: bool = False,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.directory = directory
        self.postgres = postgres
        self.database = postgres.create_database()
        self.s3 = s3
        directory.mkdir(parents=True, exist_ok=True)
        store_url = s3.url if s3 else ""
        if has_file_store:
            self.store_directory = directory / "store"
            self.store_directory.mkdir()
            store_url = self.store_directory.as_uri()
        self._has_file_store = has_file_store
        self.environment = {**(s3.environment if s3 else {}), **(environment or {})}
        self.properties = {
            **DEFAULT_PROPERTIES,
            "odradek.cluster.postgres.url": postgres.url(self.database),
            **({"odradek.object.store.url": store_url} if store_url else {}),
            **(properties or {}),
        }
        self.brokers: dict[int, BrokerProcess] = {}  # by node id, including stopped ones

    def __getitem__(self, node_id: int) -> BrokerProcess:
        return self.brokers[node_id]

    @property
    def running(self) -> dict[int, BrokerProcess]:
        """The brokers that have been started and not stopped, including paused ones."""
        return {node_id: broker for node_id, broker in self.brokers.items() if broker.process is not None}

    @property
    def bootstrap(self) -> str:
        """The addresses of all brokers, separated by commas."""
        return ",".join(broker.bootstrap for broker in self.brokers.values())

    # --- processes ---

    def add(
        self,
        properties: Mapping[str, str] | None = None,
        *,
        environment: Mapping[str, str] | None = None,
        start: bool = True,
    ) -> int:
        """Add a broker and return its node id. Its own settings can point it at a proxy for the database or store."""
        node_id = max(self.brokers, default=0) + 1
        self.brokers[node_id] = BrokerProcess(
            self.directory / f"broker-{node_id}",
            {**self.properties, "node.id": str(node_id), **(properties or {})},
            environment={**self.environment, **(environment or {})},
        )
        if start:
            self.start(node_id)
        return node_id

    def start(self, *node_ids: int) -> None:
        """Start brokers concurrently, by default all stopped ones, and wait until each of them knows the others.

        Leaders may still move afterwards. Use `connect_routing`, or call `wait_until_balanced`.
        """
        node_ids = node_ids or tuple(self.brokers.keys() - self.running.keys())
        for node_id in node_ids:
            self[node_id].launch()
        for node_id in node_ids:
            self[node_id].wait_ready(timeout_s=TIMEOUT_S)
        for node_id in node_ids:
            eventually(lambda: self.live_ids(via=node_id) >= set(node_ids), timeout_s=TIMEOUT_S)  # noqa: B023

    def wait_until_balanced(self) -> None:
        """Wait until each running broker reports that the leader counts differ by at most one."""

        def is_balanced(via: int) -> bool:
            with self.connect(via) as client:
                counts = Counter(p.leader_id for topic in client.metadata(None).topics for p in topic.partitions)
            return max(counts.values(), default=0) - min(counts[node_id] for node_id in self.running) <= 1

        eventually(lambda: all(map(is_balanced, self.running)), timeout_s=TIMEOUT_S)

    def kill(self, *node_ids: int, wipe: bool = False) -> None:
        """Kill brokers with SIGKILL, by default all running ones, and optionally delete their disks."""
        for node_id in node_ids or tuple(self.running):
            self[node_id].kill()
            if wipe:
                self.wipe(node_id)

    def wipe(self, node_id: int) -> None:
        """Delete the log directories of a stopped broker."""
        assert self[node_id].process is None, "the broker is running"
        for path in self[node_id].log_directories:
            shutil.rmtree(path, ignore_errors=True)

    def restart(self, node_id: int) -> None:
        """Stop a broker with SIGTERM and start it again."""
        assert self[node_id].stop() == 0, self[node_id].log_tail()
        self.start(node_id)

    def kill_each(self, wait_for_progress: Callable[[], object]) -> None:
        """Kill each broker in turn and wipe its disk. Restart it once the clients have made progress without it."""
        for node_id in self.brokers:
            self.kill(node_id, wipe=True)
            eventually(lambda: node_id not in self.live_ids(), timeout_s=TIMEOUT_S)  # noqa: B023
            wait_for_progress()
            self.start(node_id)

    def close(self) -> None:
        """Stop all brokers concurrently."""
        running = list(self.running.values())
        for broker in running:
            broker.resume()
            broker.signal(signal.SIGTERM)
        for broker in running:
            try:
                broker.wait()
            except subprocess.TimeoutExpired:
                broker.kill()

    def logged_errors(self) -> dict[int, list[str]]:
        """Return the error lines of each broker that has logged any."""
        return {node_id: lines for node_id, broker in self.brokers.items() if (lines := broker.logged_errors())}

    # --- requests ---

    def connect(self, node_id: int | None = None, **options: Any) -> RawClient:
        """Connect to a broker, by default the first running one."""
        broker = self[min(self.running) if node_id is None else node_id]
        return RawClient((broker.host, broker.port), **options)

    def connect_routing(self) -> RoutingClient:
        """Return a client that reaches every partition and coordinator through the first running broker."""
        broker = self[min(self.running)]
        return RoutingClient((broker.host, broker.port))

    def live_ids(self, *, via: int | None = None) -> set[int]:
        """Return the brokers in the Metadata response of the broker `via`."""
        with self.connect(via) as client:
            return {broker.node_id for broker in client.metadata([]).brokers}

    def partitions(self, topic: str, *, via: int | None = None) -> list[Struct]:
        """Return a topic's partitions, in order, from the Metadata response of the broker `via`."""
        with self.connect(via) as client:
            return sorted(client.topic(topic).partitions, key=lambda partition: partition.partition_index)

    def leaders(self, topic: str, *, via: int | None = None) -> list[int]:
        """Return the leader of each partition of a topic, according to the broker `via`."""
        return [partition.leader_id for partition in self.partitions(topic, via=via)]

    def leader_of(self, topic: str, partition: int = 0, *, via: int | None = None) -> int:
        """Wait until a running broker leads a partition, and return its node id."""

        def find() -> list[int]:
            return [leader for leader in self.leaders(topic, via=via)[partition:][:1] if leader in self.running]

        return eventually(find, timeout_s=TIMEOUT_S)[0]

    def connect_to_leader(self, topic: str, partition: int = 0, *, via: int | None = None) -> RawClient:
        """Wait until a partition's leader serves it, and connect to that broker."""

        def connect() -> RawClient | None:
            client = None
            with suppress(OSError):
                client = self.connect(self.leader_of(topic, partition, via=via))
                if client.list_offset(topic, -1, partition=partition).error_code == 0:
                    return client
            if client is not None:
                client.close()
            return None

        return eventually(connect, timeout_s=TIMEOUT_S)

    def read_records(self, topic: str, partition: int = 0) -> list[batches.Record]:
        """Return a partition's records, following its leader. A failure includes the end of the brokers' logs."""
        try:
            with self.connect_routing() as client:
                return batches.parse_records(client.fetch_all(topic, partition))
        except Exception as failure:
            for node_id, broker in self.brokers.items():
                failure.add_note(f"the log of broker {node_id} ends with:\n{broker.log_tail()}")
            raise

    def create_topic(self, name: str, partitions: int = 1, *, replication_factor: int = 1, **configs: str) -> bytes:
        """Create a topic, wait until all running brokers know it and return its id. Write dots in configs as `_`."""
        entries = [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": replication_factor}
        with self.connect() as client:
            response = client.request("create_topics", 7, topics=[{**topic, "configs": entries}], timeout_ms=30_000)
        assert response.topics[0].error_code == 0, response
        for node_id in self.running:
            eventually(lambda: len(self.leaders(name, via=node_id)) == partitions, timeout_s=TIMEOUT_S)  # noqa: B023
        return bytes(response.topics[0].topic_id)

    def query(self, statement: str) -> list[list[str]]:
        """Run SQL in the cluster's database and return the rows as text."""
        return self.postgres.query(statement, self.database)

    def wait_for_snapshot(self) -> str:
        """Return the name of a snapshot that has begun after this call."""
        [[now]] = self.query("SELECT logical_time FROM odradek.cluster")
        query = f"SELECT key FROM odradek.snapshots WHERE is_complete AND logical_time > {now}"
        return eventually(lambda: self.query(query), timeout_s=TIMEOUT_S)[0][0].removeprefix("snapshots/")

    def object_keys(self) -> set[str]:
        """Return the keys of all objects in the store."""
        if self.s3 is not None:
            return self.s3.list_keys()
        if not self._has_file_store:
            return {key for [key] in self.query("SELECT key FROM odradek.stored_objects WHERE key IS NOT NULL")}
        paths: Iterable[Path] = self.store_directory.rglob("*")
        return {str(path.relative_to(self.store_directory)) for path in paths if path.is_file()}


ClusterFactory = Callable[..., Cluster]
"""`make(properties, size=3, start=True, postgres=..., s3=..., has_file_store=..., environment=...)`"""


@contextmanager
def open_cluster_factory(directory: Path, default_postgres: Postgres) -> Iterator[ClusterFactory]:
    """Yield a factory for clusters, which are stopped and checked for logged errors on exit."""
    clusters: list[Cluster] = []

    def make(
        properties: Mapping[str, str] | None = None,
        *,
        size: int = 3,
        start: bool = True,
        postgres: Postgres = default_postgres,
        **options: Any,
    ) -> Cluster:
        cluster = Cluster(directory / f"cluster-{len(clusters)}", postgres, properties, **options)
        clusters.append(cluster)
        for _ in range(size):
            cluster.add(start=False)
        if start:
            cluster.start()
        return cluster

    try:
        yield make
    finally:
        for cluster in clusters:
            cluster.close()
    errors = [found for cluster in clusters if (found := cluster.logged_errors())]
    assert not errors, f"the brokers logged errors: {errors}"
