"""One or several brokers, and the tenants that share them."""

from __future__ import annotations

import http.client
import itertools
import json
import re
import socket
import ssl
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

from odradek.broker.runtime.state_budget import StateKind
from odradek.protocol.errors import ErrorCode
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import sasl
from tests.support.clients.groups import describe
from tests.support.clients.http_client import HttpResult, basic
from tests.support.clients.raw_client import DEFAULT_TIMEOUT_S, ConnectionClosed, RawClient, eventually
from tests.support.clients.routing_client import GROUP_KEY, TRANSACTION_KEY
from tests.support.clients.streams_groups import IMMEDIATE_ASSIGNMENT

STATE_MEMORY = "odradek.state.memory.bytes"
REQUEST_MEMORY = "odradek.request.memory.bytes"
TOPIC = "shared"
"""All tenants use partition 0. In a cluster, the other partitions involve the other nodes."""
PARTITION_COUNT = 3
PASSWORD = "secret"
TENANT_NUMBERS = range(2, 255)
SMALL_INTERNAL_TOPICS = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
}
PROPERTIES = {
    "auto.leader.rebalance.enable": "false",
    "odradek.cluster.session.timeout.ms": "30000",
    "group.consumer.assignment.interval.ms": "0",
    "group.share.assignment.interval.ms": "0",
    **IMMEDIATE_ASSIGNMENT,
    "odradek.http.metrics.access": "open",
}
DISCONNECTS = (ConnectionClosed, OSError, http.client.HTTPException)


class Deployment:
    """Configures nodes that have not been started.

    Args:
        nodes: In the order of their ids, from 1.
        uses_sasl: Whether tenants are principals with the same address, or anonymous clients with their own addresses.
        has_small_internal_topics: Gives all tenants the same coordinators, which a cluster requires.

    Attributes:
        leader: The leader of partition 0 of TOPIC. Connections and HTTP requests go there by default.
    """

    def __init__(
        self, nodes: Sequence[BrokerProcess], *, uses_sasl: bool = True, has_small_internal_topics: bool = True
    ) -> None:
        self.nodes = nodes
        self.uses_sasl = uses_sasl
        self.leader = self.group_coordinator = self.transaction_coordinator = nodes[0]
        self.topic_id = b""
        self._tenant_numbers = iter(TENANT_NUMBERS)
        users = ["broker", *(f"tenant{number}" for number in TENANT_NUMBERS)]
        for node in nodes:
            node.properties |= PROPERTIES | (sasl.sasl_properties(dict.fromkeys(users, PASSWORD)) if uses_sasl else {})
            node.properties |= SMALL_INTERNAL_TOPICS if has_small_internal_topics else {}
        self._monitor = self.create_tenant(is_stranger=True)

    def start(self) -> None:
        """Start the nodes, create TOPIC if necessary, and wait for its leader, the coordinators and the registry."""
        with self.create_tenant() as admin:
            self._start_nodes(admin)
            clients = {node.node_id: admin.connect(node) for node in self.nodes}
            eventually(lambda: all(len(client.metadata([]).brokers) == len(clients) for client in clients.values()))
            topic = {"name": TOPIC, "num_partitions": PARTITION_COUNT, "replication_factor": 1}
            clients[1].request("create_topics", 7, topics=[topic], timeout_ms=30_000)
            eventually(lambda: self._find_roles(clients), timeout_s=60)
            for node in filter(get_registry_port, self.nodes):
                eventually(partial(self._load_registry, admin, node), timeout_s=60)

    def _start_nodes(self, admin: Tenant) -> None:
        """Start the first node, and start the others once it is the leader of every existing partition.

        An attack sends its requests to one broker, so all partitions of its topic must have the same leader.
        """
        first, *others = self.nodes
        first.start()
        if others:
            client = admin.connect(first)

            def list_leaders() -> set[int]:
                return {row.leader_id for topic in client.metadata(None).topics for row in topic.partitions}

            eventually(lambda: list_leaders() <= {first.node_id}, timeout_s=60)
        for node in others:
            node.launch()
        for node in others:
            node.wait_ready(timeout_s=60)

    @staticmethod
    def _load_registry(admin: Tenant, node: BrokerProcess) -> bool:
        """The first registration creates `_schemas`, and the first request after a restart loads it."""
        return admin.call_registry(f"/subjects/{TOPIC}-key/versions", '"string"', node).status == 200

    def _find_roles(self, clients: Mapping[int, RawClient]) -> bool:
        for key_type in (GROUP_KEY, TRANSACTION_KEY):
            clients[1].request("find_coordinator", 1, key="any", key_type=key_type)

        def find(request: Callable[[RawClient], int], expected_code: int = 0) -> BrokerProcess:
            codes = [request(client) for client in clients.values()]
            assert codes.count(expected_code) == 1, codes
            return self.nodes[codes.index(expected_code)]

        def describe_transaction(client: RawClient) -> int:
            return (
                client.request("describe_transactions", 0, transactional_ids=["any"]).transaction_states[0].error_code
            )

        self.leader = find(lambda client: client.list_offset(TOPIC, -1).error_code)
        self.group_coordinator = find(lambda client: describe(client, "any").error_code)
        self.transaction_coordinator = find(describe_transaction, ErrorCode.TRANSACTIONAL_ID_NOT_FOUND)
        self.topic_id = clients[self.leader.node_id].topic(TOPIC).topic_id
        return all(client.topic(TOPIC).error_code == 0 for client in clients.values())

    def stop(self) -> None:
        """Stop the nodes one by one, so that state also moves between them."""
        for node in self.nodes:
            node.close()

    def create_tenant(self, *, is_stranger: bool = False) -> Tenant:
        """Return a tenant that holds nothing yet. A stranger does not log in."""
        number = next(self._tenant_numbers)
        if self.uses_sasl and not is_stranger:
            return Tenant(self, "127.0.0.1", f"tenant{number}")
        return Tenant(self, f"127.0.0.{number}", None)

    def read_metric(self, prefix: str, nodes: Sequence[BrokerProcess] = ()) -> float:
        """Return the sum of the series with a prefix, by default on all nodes."""
        total = 0.0
        for node in nodes or self.nodes:
            status, text, _ = self._monitor.http("/metrics", node=node)
            assert status == 200, text
            total += sum(map(float, re.findall(rf"\n{re.escape(prefix)}.* (\S+)", text)))
        return total

    def read_maximum(self, limit: str) -> int:
        return int(self.read_metric(f'odradek_limit_max{{limit="{limit}"}}', [self.leader]))

    def read_state_bytes(self, kind: StateKind) -> float:
        return self.read_metric(f'odradek_state_bytes{{kind="{kind.value}"}}')


class Tenant(ExitStack):
    """A principal or an anonymous address. On exit, its threads end and its connections are closed.

    Attributes:
        name: The name under which brokers account for the tenant.
    """

    def __init__(self, deployment: Deployment, host: str, user: str | None) -> None:
        super().__init__()
        self.deployment = deployment
        self.host = host
        self.user = user
        self.name = f"User:{user}" if user else host
        self._ids = itertools.count()
        self._threads: list[Future[None]] = []
        self._served_threads: set[int] = set()
        self._is_closing = threading.Event()

    def __exit__(self, *details: object) -> None:
        self._is_closing.set()
        super().__exit__(*details)
        for thread in self._threads:
            thread.result()

    def new_id(self, length: int = 0) -> str:
        """Return an unused name of at least this length for a group, transactional id or topic."""
        return f"{self.user or self.host}-{next(self._ids)}-".ljust(length, "x")

    def connect(self, node: BrokerProcess | None = None) -> RawClient:
        """Connect to a Kafka port and log in."""
        node = node or self.deployment.leader
        client = self.enter_context(RawClient((node.host, node.port), source_host=self.host))
        if self.user:
            sasl.login(client, self.user, PASSWORD)
        return client

    def open_socket(self, port: int) -> socket.socket:
        return self.enter_context(socket.create_connection(("127.0.0.1", port), DEFAULT_TIMEOUT_S, (self.host, 0)))

    def create_topic(self, partition_count: int, name: str = "", *, configs: Mapping[str, str] = {}) -> str:
        """Create a topic whose partitions are all on `Deployment.leader`, unless it exists, and return its name."""
        name, node_id = name or self.new_id(), self.deployment.leader.node_id
        assignments = [{"partition_index": index, "broker_ids": [node_id]} for index in range(partition_count)]
        topic = {"name": name, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
        topic["configs"] = [{"name": key, "value": value} for key, value in configs.items()]
        with self.connect() as client:
            client.request("create_topics", 7, topics=[topic], timeout_ms=30_000)
            client.wait_for_topic(name, partition_count)
        for node in self.deployment.nodes:
            with self.connect(node) as client:
                eventually(lambda: client.topic(name).error_code == 0)
        return name

    def http(
        self,
        path: str,
        form: str | None = None,
        headers: Mapping[str, str] = {},
        node: BrokerProcess | None = None,
        port: int | None = None,
    ) -> HttpResult:
        """Send a GET request, or POST a form, on a new connection."""
        node = node or self.deployment.leader
        port = port or node.http_port
        defaults = {"Sec-Fetch-Site": "same-origin", "Content-Type": "application/x-www-form-urlencoded"}
        if self.user:
            defaults["Authorization"] = basic(self.user, PASSWORD)
        with closing(http.client.HTTPConnection(node.host, port, DEFAULT_TIMEOUT_S, (self.host, 0))) as web:
            if node.properties.get("odradek.http.ssl.enable") == "true":
                web.connect()
                web.sock = create_tls_context().wrap_socket(web.sock)
            web.request("GET" if form is None else "POST", path, form, {**defaults, **headers})
            response = web.getresponse()
            return HttpResult(response.status, response.read().decode(errors="replace"), None)

    def call_registry(self, path: str, schema: str | None, node: BrokerProcess) -> HttpResult:
        """Send a GET request, or POST a schema, to a node's schema registry."""
        body = None if schema is None else json.dumps({"schema": schema})
        return self.http(path, body, {"Content-Type": "application/json"}, node, get_registry_port(node))

    def repeat(self, step: Callable[[], object], thread_count: int = 1, *, pause_s: float = 0) -> None:
        """Call `step` in a loop in each of several threads until exit. Disconnects are ignored."""

        def run() -> None:
            while not self._is_closing.is_set():
                try:
                    step()
                    self._served_threads.add(threading.get_ident())
                    self._is_closing.wait(pause_s)
                except DISCONNECTS:
                    self._is_closing.wait(0.05)

        pool = self.enter_context(ThreadPoolExecutor(thread_count))
        self._threads += [pool.submit(run) for _ in range(thread_count)]

    def flood(
        self,
        frames: Sequence[bytes],
        connection_count: int = 1,
        node: BrokerProcess | None = None,
        *,
        pause_s: float = 0,
    ) -> None:
        """Pipeline the frames and read their responses until exit, reconnecting if necessary."""
        data = b"".join(frames)

        def send() -> None:
            with self.connect(node) as client:
                while not self._is_closing.is_set():
                    client.socket.sendall(data)
                    for _ in frames:
                        client.receive_frame()
                    self._served_threads.add(threading.get_ident())
                    self._is_closing.wait(pause_s)

        self.repeat(send, connection_count)

    def send_unread(self, data: bytes, node: BrokerProcess | None = None) -> None:
        """Send as much as a new connection accepts without blocking for long, and never read from it."""
        with suppress(*DISCONNECTS):
            sock = self.connect(node).socket
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.settimeout(0.1)
            sock.sendall(data)

    def is_served(self) -> bool:
        """Return whether each thread of `repeat` and `flood` has completed a step without being disconnected."""
        return len(self._served_threads) == len(self._threads) > 0


def get_registry_port(node: BrokerProcess) -> int | None:
    """Return the port of the built-in schema registry, if it is enabled."""
    listener = node.properties.get("odradek.schema.registry.listener")
    return int(listener.rpartition(":")[2]) if listener else None


def create_tls_context() -> ssl.SSLContext:
    """Return a client context that accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
