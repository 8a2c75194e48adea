"""Attacks on the built-in schema registry and the schema processes."""

from odradek.broker.runtime.state_budget import StateKind
from odradek.broker.schemas.pool import MAX_PROCESSES
from odradek.broker.web.registry.server import MAX_CONCURRENT_REQUESTS
from odradek.broker.web.server import HEADER_TIMEOUT_S
from tests.support.brokers.process import BrokerProcess
from tests.support.faults.tenant_attacks.deployment import Tenant, get_registry_port
from tests.support.faults.tenant_attacks.neighbour import build_schema
from tests.support.faults.tenant_attacks.registry import Area, fill, is_served

AREA = Area(configure=BrokerProcess.enable_schema_registry)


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


@AREA.attack(MAX_PROCESSES, is_served)
def check_large_schemas(attacker: Tenant, maximum: int, field_count: int = 1000) -> None:
    node, path = find_forwarding_node(attacker), "/compatibility/subjects/any/versions"

    def check() -> None:
        assert attacker.call_registry(path, build_schema(attacker.new_id(), field_count), node).status in (200, 429)

    attacker.repeat(check, maximum + 4)


@AREA.attack(MAX_CONCURRENT_REQUESTS, is_served)
def queue_for_a_process(attacker: Tenant, maximum: int) -> None:
    check_large_schemas(attacker, maximum, 300)  # a slow machine must drain the queue within the request timeout


@AREA.attack_state(StateKind.SCHEMAS)
def register_schemas(attacker: Tenant, maximum: int) -> None:
    node = find_forwarding_node(attacker)

    def register(length: int) -> bool:
        path, schema = f"/subjects/{attacker.new_id()}/versions", build_schema(attacker.new_id(length))
        return attacker.call_registry(path, schema, node).status != 200

    fill(attacker, register, 500_000)
