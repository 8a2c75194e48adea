"""Attacks on the built-in schema registry and the schema processes."""

import json

from odradek.broker.web.server import HEADER_TIMEOUT_S
from tests.support.brokers.process import BrokerProcess
from tests.support.faults.tenant_attacks.deployment import Tenant, get_registry_port
from tests.support.faults.tenant_attacks.neighbour import build_schema
from tests.support.faults.tenant_attacks.registry import Area, Evidence

OPERATION_NOT_PERMITTED = 42205

AREA = Area({"odradek.schema.registry.max.bytes": 1_000_000}, configure=BrokerProcess.enable_schema_registry)


def find_forwarding_node(attacker: Tenant) -> BrokerProcess:
    """Return a node that does not lead `_schemas`, or the only node. The leader must still recognise the tenant."""
    leader_id = attacker.connect().topic("_schemas").partitions[0].leader_id
    return min(attacker.deployment.nodes, key=lambda node: node.node_id == leader_id)


@AREA.attack("schema.registry.connections", is_stranger=True)
def leave_connections_idle(attacker: Tenant, maximum: int) -> None:
    port, sockets = get_registry_port(attacker.deployment.leader), []

    def connect() -> None:
        while sockets:
            sockets.pop().close()
        sockets.extend(attacker.open_socket(port) for _ in range(maximum + 50))

    attacker.repeat(connect, pause_s=HEADER_TIMEOUT_S)


@AREA.attack("schema.processes", evidence=Evidence.SLOTS)
def check_large_schemas(attacker: Tenant, maximum: int) -> None:
    node, path = find_forwarding_node(attacker), "/compatibility/subjects/any/versions"
    attacker.repeat(lambda: attacker.call_registry(path, build_schema(attacker.new_id(), 1000), node), maximum + 4)


@AREA.attack("schema.registry.requests", evidence=Evidence.SLOTS)
def queue_for_a_process(attacker: Tenant, maximum: int) -> None:
    check_large_schemas(attacker, maximum)


@AREA.attack("odradek.schema.registry.max.bytes", is_stored=True)
def register_schemas(attacker: Tenant, maximum: int) -> None:
    node = find_forwarding_node(attacker)
    for length in (500_000, 100_000, 20_000, 4_000, 0):
        error_code = None
        while error_code is None:
            path, schema = f"/subjects/{attacker.new_id()}/versions", build_schema(attacker.new_id(length))
            error_code = json.loads(attacker.call_registry(path, schema, node).text).get("error_code")
        assert error_code == OPERATION_NOT_PERMITTED
