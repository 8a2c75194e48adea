"""The attack on metadata with topic configs."""

from tests.support.faults.tenant_attacks.areas.state import MAX_ID_LENGTH, fill
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.registry import Area

AREA = Area({"odradek.metadata.max.bytes": 2_000_000})


@AREA.attack("odradek.metadata.max.bytes", is_stored=True)
def store_long_topic_configs(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()

    def create(size: int) -> int:
        replicas = ",".join(f"{index:05}:1" for index in range(size // 8))
        configs = [{"name": "leader.replication.throttled.replicas", "value": replicas}]
        topic = {"name": attacker.new_id(), "num_partitions": 1, "replication_factor": 1, "configs": configs}
        return client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code

    fill(create, MAX_ID_LENGTH)
