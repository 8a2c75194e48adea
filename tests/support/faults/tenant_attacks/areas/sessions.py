"""The attack on the number of fetch sessions. It has its own broker, because the sessions outlive it."""

from tests.support.clients.raw_client import fetch_row, fetch_values
from tests.support.faults.tenant_attacks.deployment import TOPIC, Tenant
from tests.support.faults.tenant_attacks.registry import Area, grows

SESSION_SLOTS = "max.incremental.fetch.session.cache.slots"
AREA = Area({SESSION_SLOTS: 100})


@AREA.attack(SESSION_SLOTS, grows("kafka_server_fetchsessioncache_numincrementalfetchsessions", 100))
def open_many_fetch_sessions(attacker: Tenant, maximum: int) -> None:
    client, topics = attacker.connect(), [{"topic": TOPIC, "partitions": [fetch_row(1, 0), fetch_row(2, 0)]}]
    for _ in range(maximum):
        client.request("fetch", 11, **fetch_values(topics, version=11, session_epoch=0))
