"""Attacks with the topologies, tasks and internal topics of streams groups."""

import itertools

from odradek.broker.runtime.state_budget import StateKind
from tests.support.clients.streams_groups import (
    MISSING_INTERNAL_TOPICS,
    RawStreamsMember,
    internal_topic,
    key_values,
    subtopology,
    topology,
)
from tests.support.faults.tenant_attacks.areas.state import COORDINATOR_THREADS, MAX_ID_LENGTH
from tests.support.faults.tenant_attacks.deployment import PARTITION_COUNT, TOPIC, Tenant
from tests.support.faults.tenant_attacks.registry import Area, fill, is_served

LONG_SESSIONS = {"group.streams.session.timeout.ms": "1800000", "group.streams.max.session.timeout.ms": "1800000"}
AREA = Area(configure=lambda node: node.properties.update(LONG_SESSIONS))


def _read_topic(count: int, topic: str = TOPIC) -> dict[str, object]:
    return topology(*(subtopology(str(number), topic) for number in range(count)))


@AREA.attack(COORDINATOR_THREADS, is_served)
def request_large_assignments(attacker: Tenant, maximum: int) -> None:
    client, large = attacker.connect(attacker.deployment.group_coordinator), _read_topic(20, attacker.create_topic(50))
    members = [RawStreamsMember(client, attacker.new_id(), "m") for _ in range(2 * maximum)]
    for member in members:
        assert member.join(large).error_code == 0
        attacker.callback(member.leave)
    racks = itertools.count()

    def rebalance() -> None:
        for member in members:
            client.send("streams_group_heartbeat", 1, **member.build_heartbeat(rack_id=str(next(racks))))
        for member in members:
            member.apply(client.receive("streams_group_heartbeat", 1)[1])

    attacker.repeat(rebalance)


@AREA.attack_state(StateKind.TOPICS)
def create_internal_topics(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def create(partition_count: int) -> bool:
        member, topic = RawStreamsMember(client, attacker.new_id(), "m"), attacker.new_id()
        reader = subtopology("0", repartition_sources=[internal_topic(topic, partition_count)])
        if member.join(topology(reader)).error_code:
            return True
        has_failed = "failed" in member.status[MISSING_INTERNAL_TOPICS]
        member.leave()
        client.request("delete_groups", 2, groups_names=[member.group])
        return has_failed

    fill(attacker, create, min(500, maximum // 25_000))


@AREA.attack_state(StateKind.MEMBERS)
def join_with_client_tags_and_task_offsets(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)
    group, parts = attacker.new_id(), _read_topic(100 // PARTITION_COUNT)

    def join(size: int) -> int:
        tags = key_values({str(number): "x" * size for number in range(5)})
        offsets = [{"subtopology_id": "0", "partition": number, "offset": 1} for number in range(size // 100)]
        member = RawStreamsMember(client, group, attacker.new_id(), endpoint=("x" * size, 1))
        return member.join(parts, client_tags=tags, task_offsets=offsets, task_end_offsets=offsets).error_code

    fill(attacker, join, MAX_ID_LENGTH)


@AREA.attack_state(StateKind.GROUPS)
def leave_large_topologies_behind(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def store(count: int) -> int:
        member = RawStreamsMember(client, attacker.new_id(), "m")
        return member.join(_read_topic(count, "missing")).error_code or member.leave().error_code

    fill(attacker, store, min(3000, maximum // 20_000))
