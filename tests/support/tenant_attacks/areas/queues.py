"""Attacks on the connections of the Kafka ports, and on the queues in which connections and large requests wait."""

from contextlib import suppress

from odradek.broker.api.dispatcher import MAX_INLINE_ELEMENTS
from tests.support.tenant_attacks.areas.files import limit_open_files
from tests.support.tenant_attacks.deployment import DISCONNECTS, Tenant
from tests.support.tenant_attacks.registry import Area, Evidence

AREA = Area(
    {"queued.max.request.bytes": 2_000_000, "odradek.queued.max.response.bytes": 500_000, "quota.window.num": 2},
    configure=limit_open_files,
)
LARGE_COUNT = MAX_INLINE_ELEMENTS + 1
BROKER_RESOURCE = 4
SET, DELETE = 0, 1


def build_large_request(attacker: Tenant) -> bytes:
    """Return a request that needs a slot, but no memory reservation."""
    return attacker.connect().frame("describe_groups", 5, groups=["g" * 24] * LARGE_COUNT)[1]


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


@AREA.attack("large.rebalance.requests", evidence=Evidence.SLOTS)
def send_large_assignments(attacker: Tenant, maximum: int) -> None:
    assignments = [{"member_id": "m", "assignment": b""}] * LARGE_COUNT
    attacker.flood([attacker.connect().frame("sync_group", 4, group_id="g", assignments=assignments)[1]], 2 * maximum)


@AREA.attack("large.requests", evidence=Evidence.SLOTS)
def send_large_requests(attacker: Tenant, maximum: int) -> None:
    attacker.flood([build_large_request(attacker)], 2 * maximum)


@AREA.attack("waiting.response.bytes")
def queue_large_responses(attacker: Tenant, maximum: int) -> None:
    send_large_requests(attacker, 3)
    _, frame = attacker.connect().frame("find_coordinator", 4, coordinator_keys=["g"] * (MAX_INLINE_ELEMENTS - 100))
    attacker.flood([frame], 8)


@AREA.attack("waiting.request.bytes")
def queue_large_requests(attacker: Tenant, maximum: int) -> None:
    frame = build_large_request(attacker)

    def send() -> None:
        with attacker.connect() as client:  # the request outlives its connection
            client.socket.sendall(frame)

    attacker.repeat(send, 3)
