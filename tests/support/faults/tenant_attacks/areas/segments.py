"""The attack on the number of segments."""

import itertools

from tests.support.clients.raw_client import produce_values
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.registry import Area
from tests.support.formats import batches

AREA = Area({"odradek.max.small.segments": 300})
PARTITION_COUNT = 50  # enough to exhaust the share before each partition has its 2 % of the limit


@AREA.attack("odradek.max.small.segments")
def roll_on_every_append(attacker: Tenant, maximum: int) -> None:
    configs = {"segment.ms": "1", "retention.ms": "-1"}
    topic, client = attacker.create_topic(PARTITION_COUNT, configs=configs), attacker.connect()
    timestamps = itertools.count(1000, 10)
    for _ in range(maximum // PARTITION_COUNT + 1):
        records = dict.fromkeys(range(PARTITION_COUNT), batches.from_values(b"v", timestamp=next(timestamps)))
        response = client.request("produce", 9, **produce_values(topic, records))
        assert not any(row.error_code for row in response.responses[0].partition_responses), response
