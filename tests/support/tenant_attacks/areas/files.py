"""Attacks on the files and connections of a broker that has few file descriptors."""

from contextlib import suppress

from tests.support.broker import BrokerProcess
from tests.support.raw_client import fetch_row, fetch_values, produce_values
from tests.support.tenant_attacks.deployment import DISCONNECTS, Tenant
from tests.support.tenant_attacks.neighbour import build_batch
from tests.support.tenant_attacks.registry import Area

MAX_OPEN_FILES = 400
BROKER_RESOURCE = 4
SET, DELETE = 0, 1


def limit_open_files(node: BrokerProcess) -> None:
    command = ["sh", "-c", f'ulimit -n {MAX_OPEN_FILES} && exec "$@"', "sh", *node.command()]
    node.command = lambda: command


AREA = Area({"quota.window.num": 2}, configure=limit_open_files)


@AREA.attack("pinned.files")
def leave_fetches_unread(attacker: Tenant, maximum: int) -> None:
    count = 2 * maximum  # a file counts once the cache of open segments has evicted it
    client, topic, batch = attacker.connect(), attacker.create_topic(count), build_batch(bytes(70_000))
    client.request("produce", 9, **produce_values(topic, dict.fromkeys(range(count), batch)))
    for first in range(0, count, 4):
        rows = [fetch_row((first + index) % count, 0) for index in range(count)]
        _, frame = client.frame("fetch", 11, **fetch_values([{"topic": topic, "partitions": rows}], version=11))
        attacker.send_unread(frame * 10)


@AREA.attack("max.connections")
def open_connections(attacker: Tenant, maximum: int) -> None:
    for _ in range(maximum):
        with suppress(*DISCONNECTS):
            attacker.connect()


@AREA.attack("throttled.connections", is_stranger=True)
def exceed_the_connection_rate(attacker: Tenant, maximum: int) -> None:
    node = attacker.deployment.leader
    admin = attacker.enter_context(attacker.deployment.create_tenant()).connect()

    def alter_rate(operation: int) -> None:
        config = {"name": "max.connection.creation.rate", "config_operation": operation, "value": "50"}
        resource = {"resource_type": BROKER_RESOURCE, "resource_name": str(node.node_id), "configs": [config]}
        assert not admin.request("incremental_alter_configs", 1, resources=[resource]).responses[0].error_code

    def connect() -> None:
        for _ in range(maximum):
            attacker.open_socket(node.port).close()

    alter_rate(SET)
    attacker.callback(alter_rate, DELETE)
    attacker.repeat(connect, pause_s=0.3)
