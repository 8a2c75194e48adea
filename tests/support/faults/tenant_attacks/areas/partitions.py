"""The attack on metadata with topics and partitions.

Each attack on this limit has its own area, because the first attacker on a broker remains its heaviest tenant.
"""

from tests.support.faults.tenant_attacks.areas.state import fill
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.registry import Area

AREA = Area({"odradek.metadata.max.bytes": 2_000_000})


@AREA.attack("odradek.metadata.max.bytes", is_stored=True)
def create_partitions(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()

    def create_and_grow(count: int) -> bool:
        name = attacker.new_id()
        topic = {"name": name, "num_partitions": count, "replication_factor": 1}
        growth = {"name": name, "count": 2 * count, "assignments": None}
        return bool(
            client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code
            or client.request("create_partitions", 3, topics=[growth], timeout_ms=30_000).results[0].error_code
        )

    fill(create_and_grow, min(500, maximum // 50_000))
