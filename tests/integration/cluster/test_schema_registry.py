"""The schema registry of a secured cluster, while the leader of `_schemas` changes."""

from __future__ import annotations

import http.client
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from odradek.broker.security.acl import TOPIC_WRITE
from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.http_client import basic
from tests.support.clients.raw_client import eventually
from tests.support.clients.sasl import plain_jaas_config
from tests.support.runner.ports import free_port

TOPIC, GROUP = "_schemas", "schema-registry"
LISTENER = "odradek.schema.registry.listener"
PROPERTIES = PRODUCTION_PROPERTIES | {
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,INTERNAL:SASL_PLAINTEXT",
    "inter.broker.listener.name": "INTERNAL",
    "sasl.enabled.mechanisms": "PLAIN",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.internal.plain.sasl.jaas.config": plain_jaas_config({"admin": "secret", "alice": "secret"}),
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:admin;User:ANONYMOUS",
    "offsets.topic.num.partitions": "1",
}


class Registry:
    """A client of all brokers. Each subject has one schema, which is named after it.

    Attributes:
        ids: The acknowledged registrations, by subject.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.ids: dict[str, int] = {}

    def send(self, via: int, line: str, body: object = None, user: str = "admin") -> tuple[int, Any]:
        """Make one attempt, and return the status and the body. The status is 503 if there is no response."""
        running = self.cluster.running
        broker = running.get(via) or running[min(running)]
        with closing(http.client.HTTPConnection(broker.properties[LISTENER], timeout=5)) as connection:
            try:
                connection.request(*line.split(), body and json.dumps(body), {"Authorization": basic(user, "secret")})
                response = connection.getresponse()
                return response.status, json.loads(response.read())
            except (OSError, http.client.HTTPException) as error:
                return 503, {"message": str(error)}

    def request(self, via: int, line: str, body: object = None, user: str = "admin") -> tuple[int, Any]:
        """Like `send`, but retry while the registry is unavailable."""

        def attempt() -> tuple[int, Any]:
            status, result = self.send(via, line, body, user)
            assert status < 500, result
            return status, result

        return eventually(attempt, timeout_s=TIMEOUT_S, interval_s=0.1)

    def register(self, via: int, subject: str, user: str = "admin") -> None:
        status, result = self.request(via, f"POST /subjects/{subject}/versions", build_schema(subject), user)
        assert status == 200, result
        self.ids[subject] = result["id"]

    def check(self, via: int) -> None:
        """Check that a broker returns every acknowledged registration, and that the ids are unique."""
        acknowledged = {(subject, 1, schema_id) for subject, schema_id in self.ids.copy().items()}
        _, listed = self.request(via, "GET /schemas")
        assert {(json.loads(each["schema"])["name"], each["version"], each["id"]) for each in listed} >= acknowledged
        assert len({each["id"] for each in listed}) == len({each["subject"] for each in listed}) == len(listed)


def build_schema(name: str) -> dict[str, str]:
    return {"schema": json.dumps({"type": "record", "name": name, "fields": []})}


def move(cluster: Cluster, topic: str, node_id: int) -> None:
    def request_move() -> bool:
        topics = [{"name": topic, "partitions": [{"partition_index": 0, "replicas": [node_id]}]}]
        with cluster.connect() as client:
            client.request("alter_partition_reassignments", 0, topics=topics)
        return all(cluster.leaders(topic, via=via) == [node_id] for via in cluster.running)

    eventually(request_move, timeout_s=TIMEOUT_S, interval_s=0.2)


def test_registrations_survive_leader_changes(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES, start=False)
    for broker in cluster.brokers.values():
        broker.properties["listeners"] = f"PLAINTEXT://{broker.bootstrap},INTERNAL://{broker.host}:{free_port()}"
        broker.enable_schema_registry()
    cluster.start()
    registry = Registry(cluster)
    register_during_failovers(cluster, registry)
    move_offloaded_records(cluster, registry)
    check_forwarded_acls(cluster, registry)
    register_in_every_console(cluster, registry)
    check_other_registry_blocks_writes(cluster, registry)
    for via in cluster.brokers:
        registry.check(via)


def register_during_failovers(cluster: Cluster, registry: Registry) -> None:
    numbers, is_done = itertools.count(), threading.Event()

    def write(via: int) -> None:
        while not is_done.wait(0.02):
            registry.register(via, f"subject{next(numbers)}")

    def wait_for_progress() -> None:
        count = len(registry.ids) + 3 * len(writers)
        eventually(lambda: len(registry.ids) >= count or any(each.done() for each in writers), timeout_s=TIMEOUT_S)

    with ThreadPoolExecutor(6) as pool:
        writers = [pool.submit(write, via) for via in 2 * list(cluster.brokers)]
        try:
            wait_for_progress()
            cluster[frozen := cluster.leader_of(TOPIC)].pause()
            wait_for_progress()
            cluster[frozen].resume()
            registry.check(frozen)
            wait_for_progress()
            cluster.kill(cluster.leader_of(TOPIC), wipe=True)
            wait_for_progress()
        finally:
            is_done.set()
    for writer in writers:
        writer.result()


def move_offloaded_records(cluster: Cluster, registry: Registry) -> None:
    """Move the partition to a broker with an empty disk, which must load it from the object store."""
    with cluster.connect_routing() as client:
        topic_id, end_offset = client.topic(TOPIC).topic_id, client.end_offset(TOPIC)
    query = rf"SELECT checkpoint_offset FROM odradek.partitions WHERE topic_id = '\x{topic_id.hex()}'"
    eventually(lambda: int(cluster.query(query)[0][0]) >= end_offset, timeout_s=TIMEOUT_S, interval_s=0.2)
    [wiped] = cluster.brokers.keys() - cluster.running.keys()
    cluster.start(wiped)
    move(cluster, TOPIC, wiped)
    registry.check(wiped)
    registry.register(2, "moved")


def check_forwarded_acls(cluster: Cluster, registry: Registry) -> None:
    """Only the leader authorizes lists, ids and references. The forwarding broker itself is a super user."""
    resource = {"resource_type": TOPIC_WRITE.resource_type, "resource_name": "own", "resource_pattern_type": 3}
    entry = {"principal": "User:alice", "host": "127.0.0.1", "operation": TOPIC_WRITE.operation, "permission_type": 3}
    with cluster.connect(2) as client:
        assert client.request("create_acls", 3, creations=[resource | entry]).results[0].error_code == 0
    for via in cluster.brokers:
        eventually(lambda: registry.request(via, "GET /subjects/own/versions", user="alice")[0] == 404)  # noqa: B023
    referrer = build_schema("own") | {"references": [{"name": "moved", "subject": "moved", "version": 1}]}
    for via in cluster.brokers:
        registry.register(via, "own", "alice")
        assert registry.request(via, "GET /subjects", user="alice") == (200, ["own"])
        assert registry.request(via, f"GET /schemas/ids/{registry.ids['moved']}", user="alice")[0] == 404
        assert registry.request(via, "POST /subjects/own/versions", referrer, "alice")[0] == 403


def register_in_every_console(cluster: Cluster, registry: Registry) -> None:
    def submit(via: int, **fields: str) -> str:
        url = f"http://{cluster[via].host}:{cluster[via].http_port}"
        body = urlencode({"subject": f"console{via}", "type": "AVRO", **fields}).encode()
        headers = {"Authorization": basic("admin", "secret"), "Origin": url}
        with urlopen(Request(f"{url}/new-schema", body, headers), timeout=TIMEOUT_S) as response:
            return response.read().decode()

    for via in cluster.brokers:  # a leader can still move after the failovers
        eventually(partial(submit, via, **build_schema(f"console{via}")), timeout_s=TIMEOUT_S)
        assert registry.request(via, f"GET /subjects/console{via}/versions") == (200, [1])
        checked = eventually(partial(submit, via, schema='"int"', check="yes"), timeout_s=TIMEOUT_S)
        assert 'class="banner error" id="check"' in checked


def check_other_registry_blocks_writes(cluster: Cluster, registry: Registry) -> None:
    def is_rejected(via: int) -> bool:
        status, result = registry.send(via, "POST /subjects/blocked/versions", build_schema("blocked"))
        return status == 500 and "has members" in result["message"]

    with cluster.connect_routing() as client:
        client.find_coordinator(GROUP, 0)
    leader = cluster.leader_of(TOPIC)
    move(cluster, "__consumer_offsets", coordinator := leader % 3 + 1)
    with cluster.connect(coordinator) as client:
        find_coordinator(client, GROUP)
        member = RawClassicMember(client, GROUP, [("v0", b"{}")], protocol_type="sr", session_timeout_ms=120_000)
        member.become_stable()
        for via in cluster.brokers:
            eventually(partial(is_rejected, via), timeout_s=TIMEOUT_S)
            assert registry.request(via, "GET /subjects/blocked/versions")[0] == 404
        assert cluster.leader_of(TOPIC) == leader
        assert member.leave() == 0
    registry.register(3, "blocked")
