"""Attacks on the files and connections of a broker that has few file descriptors."""

import socket
from collections.abc import Callable
from contextlib import suppress

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.faults.tenant_attacks.deployment import DISCONNECTS, Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area, grows

MAX_OPEN_FILES = 300
CONNECTIONS_PER_S = 50
MAX_THROTTLED_CONNECTIONS = MAX_OPEN_FILES // 20
TOPIC_RESOURCE, BROKER_RESOURCE = 2, 4
SET, DELETE = 0, 1


def limit_open_files(node: BrokerProcess) -> None:
    command = ["sh", "-c", f'ulimit -n {MAX_OPEN_FILES} && exec "$@"', "sh", *node.command()]
    node.command = lambda: command


AREA = Area({"quota.window.num": 2}, configure=limit_open_files)


def build_fetch_request(client: RawClient, topic: str, partition_count: int, first: int) -> bytes:
    rows = [fetch_row((first + index) % partition_count, 0) for index in range(partition_count)]
    return client.frame("fetch", 11, **fetch_values([{"topic": topic, "partitions": rows}], version=11))[1]


def shortens_fetches(attacker: Tenant) -> Callable[[], bool]:
    """So many files are pinned that a response has records of only one partition."""

    def check() -> bool:
        with attacker.connect() as client:
            client.socket.sendall(build_fetch_request(client, attacker.user, 2, 0))
            return not all(row.records for row in client.receive("fetch", 11)[1].responses[0].partitions)

    return check


@AREA.attack("file.descriptors", shortens_fetches)
def leave_fetches_unread(attacker: Tenant, maximum: int) -> None:
    count = MAX_OPEN_FILES // 2  # a file counts once the cache of open segments has evicted it
    client, topic, batch = attacker.connect(), attacker.create_topic(count, attacker.user), build_batch(bytes(70_000))
    client.request("produce", 9, **produce_values(topic, dict.fromkeys(range(count), batch)))
    for first in range(0, count, 4):
        attacker.send_unread(build_fetch_request(client, topic, count, first) * 10)


@AREA.attack("max.connections")
def open_connections(attacker: Tenant, maximum: int) -> list[RawClient]:
    clients = []
    for _ in range(maximum + 1):
        with suppress(*DISCONNECTS):
            clients.append(attacker.connect())
    return clients


@AREA.attack("max.connections")
def use_every_kind_of_descriptor(attacker: Tenant, maximum: int) -> None:
    deployment, node, count = attacker.deployment, attacker.deployment.leader, MAX_OPEN_FILES // 3
    stranger = attacker.enter_context(deployment.create_tenant(is_stranger=True))
    writer, topic = attacker.connect(), attacker.create_topic(count)
    config = {"name": "segment.ms", "config_operation": SET, "value": "1"}  # each append rolls a segment
    resource = {"resource_type": TOPIC_RESOURCE, "resource_name": topic, "configs": [config]}
    assert not writer.request("incremental_alter_configs", 1, resources=[resource]).responses[0].error_code
    readers = open_connections(attacker, maximum)

    def append_to_all() -> None:
        records = dict.fromkeys(range(count), build_batch(bytes(70_000)))
        [response] = writer.request("produce", 9, **produce_values(topic, records)).responses
        assert not any(row.error_code for row in response.partition_responses), "the broker has run out of descriptors"

    append_to_all()
    for first, reader in zip(range(0, count, 8), readers, strict=False):
        reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        reader.socket.sendall(build_fetch_request(reader, topic, count, first) * 2)
    for port in [node.port, node.http_port] * count:
        stranger.open_socket(port)
    append_to_all()


@AREA.attack(MAX_THROTTLED_CONNECTIONS, grows("odradek_connection_throttle_seconds_total", 0.1), is_stranger=True)
def exceed_the_connection_rate(attacker: Tenant, maximum: int) -> None:
    node = attacker.deployment.leader
    admin = attacker.enter_context(attacker.deployment.create_tenant()).connect()

    def alter_rate(operation: int) -> None:
        rate = str(CONNECTIONS_PER_S)
        config = {"name": "max.connection.creation.rate", "config_operation": operation, "value": rate}
        resource = {"resource_type": BROKER_RESOURCE, "resource_name": str(node.node_id), "configs": [config]}
        assert not admin.request("incremental_alter_configs", 1, resources=[resource]).responses[0].error_code

    def connect() -> None:
        for _ in range(CONNECTIONS_PER_S + maximum):  # exceeds the rate even if the bursts are a second apart
            attacker.open_socket(node.port).close()

    alter_rate(SET)
    attacker.callback(alter_rate, DELETE)
    attacker.repeat(connect, pause_s=0.3)
