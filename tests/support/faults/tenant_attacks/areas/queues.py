"""Attacks on the queues in which large requests and responses wait."""

from odradek.broker.api.dispatcher import (
    LARGE_RESPONSE_BYTES,
    MAX_INLINE_ELEMENTS,
    SMALL_RESPONSE_BYTES,
)
from odradek.broker.runtime.limits import MAX_LARGE_REQUESTS
from tests.support.clients.offsets import commit
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, TOPIC, Tenant
from tests.support.faults.tenant_attacks.registry import Area, is_served

AREA = Area({REQUEST_MEMORY: 2_000_000})
LARGE_COUNT = MAX_INLINE_ELEMENTS + 1


def build_large_request(attacker: Tenant) -> bytes:
    """Return a request that needs a slot, but no memory reservation."""
    return attacker.connect().frame("describe_groups", 5, groups=["g" * 24] * LARGE_COUNT)[1]


@AREA.attack(MAX_LARGE_REQUESTS + 1, is_served)
def send_large_assignments(attacker: Tenant, maximum: int) -> None:
    assignments = [{"member_id": "m", "assignment": b""}] * LARGE_COUNT
    attacker.flood([attacker.connect().frame("sync_group", 4, group_id="g", assignments=assignments)[1]], 2 * maximum)


@AREA.attack(MAX_LARGE_REQUESTS + 1, is_served)
def send_large_requests(attacker: Tenant, maximum: int) -> None:
    attacker.flood([build_large_request(attacker)], 2 * maximum)


@AREA.attack(REQUEST_MEMORY)
def queue_large_responses(attacker: Tenant, maximum: int) -> None:
    node, group, metadata = attacker.deployment.group_coordinator, attacker.new_id(), "x" * 4000
    clients = [attacker.connect(node) for _ in range(maximum // 4 // SMALL_RESPONSE_BYTES + 4)]
    commit(clients[0], group, TOPIC, 0, metadata=metadata)
    topics = [{"name": TOPIC, "partition_indexes": [0] * (2 * LARGE_RESPONSE_BYTES // len(metadata))}]
    _, frame = clients[0].frame("offset_fetch", 7, group_id=group, topics=topics)
    for client in clients:
        client.socket.sendall(frame)
    attacker.flood([frame], 8, node)


@AREA.attack(REQUEST_MEMORY)
def queue_large_requests(attacker: Tenant, maximum: int) -> None:
    frame = build_large_request(attacker)
    count = maximum // len(frame)

    def send() -> None:
        # A round trip between frames keeps them from filling the receive buffers, which would give them reservations.
        for client in [attacker.connect() for _ in range(count)]:
            with client:  # the request outlives its connection
                client.request("metadata", 1, topics=[])
                client.socket.sendall(frame)

    attacker.repeat(send, 2)
