"""The attack on metadata with group configs."""

from odradek.broker.metadata.image import GROUP_RESOURCE
from tests.support.clients.admin import alter_configs
from tests.support.faults.tenant_attacks.areas.state import MAX_ID_LENGTH, fill
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.registry import Area

AREA = Area({"odradek.metadata.max.bytes": 2_000_000})


@AREA.attack("odradek.metadata.max.bytes", is_stored=True)
def configure_unused_groups(attacker: Tenant, maximum: int) -> None:
    client, configs = attacker.connect(), {"share.auto.offset.reset": "earliest"}

    def configure(size: int) -> int:
        return alter_configs(client, attacker.new_id(size), configs, resource_type=GROUP_RESOURCE).error_code

    fill(configure, MAX_ID_LENGTH)
