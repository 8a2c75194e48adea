"""Attacks on the state budget with topics, configs and segments."""

import itertools

from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.broker.runtime.state_budget import StateKind
from tests.support.clients.admin import alter_configs
from tests.support.clients.raw_client import produce_values
from tests.support.faults.tenant_attacks.areas.state import MAX_ID_LENGTH
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.registry import Area, fill
from tests.support.formats import batches

AREA = Area()
PARTITION_COUNT = 50


@AREA.attack_state(StateKind.TOPICS)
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

    fill(attacker, create_and_grow, min(500, maximum // 50_000))


@AREA.attack_state(StateKind.TOPICS)
def store_long_topic_configs(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()

    def create(size: int) -> int:
        replicas = ",".join(f"{index:05}:1" for index in range(size // 8))
        configs = [{"name": "leader.replication.throttled.replicas", "value": replicas}]
        topic = {"name": attacker.new_id(), "num_partitions": 1, "replication_factor": 1, "configs": configs}
        return client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code

    fill(attacker, create, MAX_ID_LENGTH)


@AREA.attack_state(StateKind.TOPICS)
def configure_unused_groups(attacker: Tenant, maximum: int) -> None:
    client, configs = attacker.connect(), {"share.auto.offset.reset": "earliest"}

    def configure(size: int) -> int:
        return alter_configs(client, attacker.new_id(size), configs, resource_type=GROUP_RESOURCE).error_code

    fill(attacker, configure, MAX_ID_LENGTH)


@AREA.attack_state(StateKind.SEGMENTS)
def roll_on_every_append(attacker: Tenant, maximum: int) -> None:
    configs = {"segment.ms": "1", "retention.ms": "-1"}
    topic, client = attacker.create_topic(PARTITION_COUNT, attacker.user, configs=configs), attacker.connect()
    timestamps = itertools.count(1000, 10)

    def roll(count: int) -> bool:
        records = dict.fromkeys(range(count), batches.from_values(b"v", timestamp=next(timestamps)))
        response = client.request("produce", 9, **produce_values(topic, records))
        return any(row.error_code for row in response.responses[0].partition_responses)

    fill(attacker, roll, PARTITION_COUNT)
