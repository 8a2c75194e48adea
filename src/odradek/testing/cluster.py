"""An embedded cluster for tests of failovers: broker processes that share a PostgreSQL database."""

from __future__ import annotations

import secrets
import signal
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from importlib import import_module
from types import ModuleType
from typing import Self

from odradek._extras import require_extras
from odradek.testing._awaitable import awaitable
from odradek.testing._cleanup import CleanupGuard
from odradek.testing._messages import BrokerFailed, Command, RemoveFault, StartupInfo, WaitUntilSettled
from odradek.testing._process import ProcessRunner
from odradek.testing._time import Duration
from odradek.testing.base import (
    HTTP_LISTENER_KEY,
    LISTENER_KEYS,
    LOG_DIR_KEYS,
    POSTGRES_URL_KEY,
    REGISTRY_LISTENER_KEY,
    AsyncKafka,
    EmbeddedKafka,
    Node,
)
from odradek.testing.postgres import PostgresServer
from odradek.testing.records import ConfigValue, Topic

START_TIMEOUT_S = 120.0
MAX_SKEW_KEY = "odradek.cluster.clock.max.skew.ms"
MANAGED_KEYS = {
    *("node.id", "broker.id", "metadata.log.dir", *LOG_DIR_KEYS),
    *(*LISTENER_KEYS, HTTP_LISTENER_KEY, REGISTRY_LISTENER_KEY, POSTGRES_URL_KEY, MAX_SKEW_KEY),
}
CLUSTER_DEFAULTS = {
    # A busy machine must not cause a failover. `kill_broker` ends the session itself, so it does not wait this long.
    "odradek.cluster.session.timeout.ms": "60000",
    "auto.leader.rebalance.enable": "false",  # leaders move only when the test moves them
    MAX_SKEW_KEY: str(2**62),  # `advance_clock` does not advance PostgreSQL's clock
    "odradek.cluster.snapshot.interval.ms": "0",
    "default.replication.factor": "3",
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "6",
    "share.coordinator.state.topic.num.partitions": "6",
}


class EmbeddedCluster(EmbeddedKafka):
    """Several brokers on the loopback interface. Use it as a context manager, or call `start` and `close`.

    The methods that change the cluster return when all running brokers know of the change, and all partitions and
    coordinators are available. They raise ValueError for an unknown node id, and BrokerFailed for other failures.

    Args:
        config: Kafka configs of all brokers, except for node ids, listeners and directories.
        size: The number of brokers. Their node ids start at 1.
        topics: Topic names or `Topic` objects to create at startup.
        postgres_url: A server on which the cluster creates a database, and drops it at the end. None starts a temporary
            server from the installed programs.
        secure: Require TLS and SASL, and enforce ACLs. Connect with the settings from `admin` or `add_user`.
        schema_registry: True starts the built-in registry on every broker. A URL selects an external one.
        start_timeout_s: Maximum time to wait for the startup of a broker.

    Raises:
        ValueError: `size` is not positive, or `config` has a key that the cluster sets itself.
        ImportError: The `cluster` extra is not installed.
        BrokerFailed: The platform is Windows.
    """

    def __init__(
        self,
        config: Mapping[str, ConfigValue] | None = None,
        *,
        size: int = 3,
        topics: Iterable[str | Topic] = (),
        postgres_url: str | None = None,
        secure: bool = False,
        schema_registry: bool | str = False,
        start_timeout_s: Duration = START_TIMEOUT_S,
    ) -> None:
        super().__init__(
            config, topics=topics, secure=secure, schema_registry=schema_registry, start_timeout_s=start_timeout_s
        )
        require_extras(cluster="EmbeddedCluster")
        if size < 1:
            raise ValueError("size must be at least 1")
        if managed := sorted(MANAGED_KEYS & self._config.keys()):
            raise ValueError(f"EmbeddedCluster sets {', '.join(managed)} itself")
        self._size = size
        self._postgres_url = postgres_url
        self._database_url = self._bootstrap_servers = ""
        self._guard: CleanupGuard
        self._resources = ExitStack()
        self._lock = threading.RLock()  # `aio` may run several changes concurrently

    @property
    def aio(self) -> AsyncCluster:
        """The blocking methods as coroutines, as in `await cluster.aio.kill_broker(1)`."""
        return AsyncCluster(self)

    @property
    def bootstrap_servers(self) -> str:
        """The addresses of all brokers, including stopped ones, separated by commas and ordered by node id."""
        if not self._bootstrap_servers:
            raise BrokerFailed("the cluster has not been started")
        return self._bootstrap_servers

    @property
    def running_brokers(self) -> list[int]:
        """The node ids of the brokers that are running."""
        return [node_id for node_id, node in enumerate(self._nodes, 1) if node.is_running]

    # --- leaders and coordinators ---

    def leader(self, topic: str, partition: int = 0) -> int:
        """Return the node id of a partition's leader."""
        with self._connect() as client:
            return int(client.describe_partition(topic, partition).leader_id)

    def coordinator(self, *, group: str | None = None, transactional_id: str | None = None) -> int:
        """Return the node id of the coordinator of either a group or a transactional ID, which need not exist yet."""
        return self.leader(*self._find_coordinator_partition(group, transactional_id))

    def move_leader(self, topic: str, partition: int = 0, *, to: int | None = None) -> int:
        """Reassign a partition and run a preferred leader election. Client connections stay open.

        Args:
            to: The node id of a running broker. None selects the next one after the current leader.

        Returns:
            The node id of the new leader.
        """
        with self._lock:
            self.fail_over()
            if to is None:
                leader = self.leader(topic, partition)
                to = min(self.running_brokers, key=lambda node_id: (node_id <= leader, node_id))
                if to == leader:
                    raise BrokerFailed("no other broker is running")
            if not self._get_node(to).is_running:
                raise BrokerFailed(f"broker {to} is not running")
            with self._connect() as client:
                client.move_leader(topic, partition, to)
            self._settle()
            return to

    def move_coordinator(
        self, *, group: str | None = None, transactional_id: str | None = None, to: int | None = None
    ) -> int:
        """Like `move_leader`, for the coordinator of either a group or a transactional ID.

        As in Kafka, the other IDs in the same partition of the internal topic move too.
        """
        return self.move_leader(*self._find_coordinator_partition(group, transactional_id), to=to)

    # --- brokers ---

    def kill_broker(self, node_id: int, *, fail_over: bool = True) -> None:
        """Simulate a crash with SIGKILL.

        Args:
            fail_over: False leaves the broker's partitions and coordinators unavailable until the next change of the
                cluster, such as `fail_over`, or for odradek.cluster.session.timeout.ms.
        """
        with self._lock:
            self._get_node(node_id).kill()
            self._on_processes_changed()
            if fail_over:
                self.fail_over()

    def fail_over(self) -> None:
        """Move the partitions and coordinators of all killed brokers now, instead of after the session timeout."""
        with self._lock:
            stopped = [node_id for node_id, node in enumerate(self._nodes, 1) if not node.is_running]
            _import_database().fence_brokers(self._database_url, stopped)
            self._settle()

    def stop_broker(self, node_id: int) -> None:
        """Shut a broker down as on SIGTERM. It hands its partitions over, and redirects clients for two seconds."""
        with self._lock:
            node = self._get_node(node_id)
            self.fail_over()  # a handover must not select a killed broker
            if node.is_running:
                for fault in self.faults._list_active():  # delayed requests would hold up the shutdown
                    node.execute(RemoveFault(fault.counter_path))
            try:
                node.stop()
            finally:
                self._on_processes_changed()
            self.fail_over()

    def start_broker(self, node_id: int) -> None:
        """Start a stopped or killed broker on its old port. It takes only the partitions that have no leader."""
        with self._lock:
            node = self._get_node(node_id)
            if node.is_running:
                raise BrokerFailed(f"broker {node_id} is already running")
            self.kill_broker(node_id)  # the new process would otherwise wait for the old session to expire
            try:
                self._spawn(node)
                self._start_node(node)
            finally:
                self._on_processes_changed()
            self._settle()

    def restart_broker(self, node_id: int) -> None:
        """Stop a broker if it is running, then start it."""
        with self._lock:
            self.stop_broker(node_id)
            self.start_broker(node_id)

    # --- lifecycle ---

    def start(self) -> Self:
        """Start an empty cluster, and create the declared topics.

        Returns:
            This cluster.

        Raises:
            BrokerFailed: PostgreSQL is not installed, startup failed, or the cluster is already started.
        """
        if self._nodes:
            raise BrokerFailed("the cluster is already started")
        try:
            started = self._start_processes()
            self._bootstrap_servers = ",".join(info.bootstrap_servers for info in started)
            self._warn(started[0])
            self._settle()  # first, so that the partitions are spread over all brokers
            if self._topics:
                with self._connect() as client:
                    for topic in self._topics:
                        client.create_topic(topic)
                self._settle()
        except BaseException:
            with suppress(BrokerFailed):
                self.close()
            raise
        return self

    def close(self) -> None:
        """End all processes, and delete the database and all files.

        Raises:
            BrokerFailed: A broker had exited unexpectedly, or the database cannot be dropped.
        """
        with self._lock, self._resources:
            self._bootstrap_servers = ""
            for node in self._nodes:
                if not node.is_running:
                    node.stop()  # raises if it has crashed

    # --- internals ---

    def _start_processes(self) -> list[StartupInfo]:
        resources, server_url, database = self._resources, self._postgres_url, f"odradek_test_{secrets.token_hex(8)}"
        if not server_url:
            resources.callback((postgres := PostgresServer()).close)
        directory = self._create_temp_dir()
        self._guard = CleanupGuard(signal.SIGKILL, directory, postgres_url=server_url or "", database=database)
        resources.callback(self._guard.cancel)
        resources.callback(self._release)
        after_brokers = resources.enter_context(ExitStack())
        # The brokers import their modules while PostgreSQL starts.
        for node_id in range(1, self._size + 1):
            name = f"broker-{node_id}"
            own = {"node.id": str(node_id), "log.dirs": str(directory / name)}
            properties = self._build_properties({**CLUSTER_DEFAULTS, **own}, has_peers=True)
            log_path = directory / f"{name}.log"
            self._nodes.append(node := Node(f"broker {node_id}", ProcessRunner(log_path), properties, log_path))
            resources.callback(node.kill)
            self._spawn(node)
        if server_url:
            # Registered first, because the server completes the creation even if Ctrl-C interrupts the call.
            after_brokers.callback(_import_database().drop_database, server_url, database)
            self._database_url = _import_database().create_database(server_url, database)
        else:
            postgres.start()
            self._database_url = postgres.private_url
        for node in self._nodes:
            node.properties[POSTGRES_URL_KEY] = self._database_url
        with ThreadPoolExecutor(self._size) as threads:
            return list(threads.map(self._start_node, self._nodes))

    def _spawn(self, node: Node) -> None:
        assert isinstance(node.runner, ProcessRunner)
        node.runner.spawn("odradek.broker.server.cluster")
        self._on_processes_changed()

    def _on_processes_changed(self) -> None:
        self._guard.watch(node.runner.pid for node in self._nodes if node.runner.pid)
        self._close_schema_helper()  # it is connected to one broker

    def _get_node(self, node_id: int) -> Node:
        if not self._nodes:
            raise BrokerFailed("the cluster has not been started")
        if node_id not in range(1, self._size + 1):
            raise ValueError(f"unknown node id {node_id!r}; expected 1 to {self._size}")
        return self._nodes[node_id - 1]

    def _find_coordinator_partition(self, group: str | None, transactional_id: str | None) -> tuple[str, int]:
        if (group is None) == (transactional_id is None):
            raise ValueError("pass either group or transactional_id")
        with self._connect() as client:
            partition: tuple[str, int] = client.find_coordinator_partition(group, transactional_id)
        self._settle()  # the internal topic may be new
        return partition

    def _execute(self, command: Command) -> None:
        with self._lock:  # a broker that is starting must not miss the command
            super()._execute(command)

    def _ensure_available(self) -> None:
        if len(self._list_started()) < self._size:
            self.fail_over()

    def _settle(self) -> None:
        if self.running_brokers:
            self._execute(WaitUntilSettled())


class AsyncCluster(AsyncKafka):
    """The type of `EmbeddedCluster.aio`."""

    start = awaitable(EmbeddedCluster.start)
    leader = awaitable(EmbeddedCluster.leader)
    coordinator = awaitable(EmbeddedCluster.coordinator)
    move_leader = awaitable(EmbeddedCluster.move_leader)
    move_coordinator = awaitable(EmbeddedCluster.move_coordinator)
    kill_broker = awaitable(EmbeddedCluster.kill_broker)
    fail_over = awaitable(EmbeddedCluster.fail_over)
    stop_broker = awaitable(EmbeddedCluster.stop_broker)
    start_broker = awaitable(EmbeddedCluster.start_broker)
    restart_broker = awaitable(EmbeddedCluster.restart_broker)


def _import_database() -> ModuleType:
    return import_module("odradek.testing._database")
