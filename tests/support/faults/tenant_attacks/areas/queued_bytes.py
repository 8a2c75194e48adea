"""The attack on Kafka's own limit on request memory, which applies only if it is configured."""

from tests.support.faults.tenant_attacks.areas.network import MIB, send_partial_frames
from tests.support.faults.tenant_attacks.registry import Area

LIMIT = "queued.max.request.bytes"
AREA = Area(configure=lambda node: node.properties.update({LIMIT: str(32 * MIB)}))
AREA.attack(LIMIT)(send_partial_frames)
