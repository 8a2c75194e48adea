"""Attacks with the topologies, tasks and internal topics of streams groups."""

import itertools

from tests.support.clients.streams_groups import (
    MISSING_INTERNAL_TOPICS,
    RawStreamsMember,
    internal_topic,
    key_values,
    subtopology,
    topology,
)
from tests.support.faults.tenant_attacks.areas.state import MAX_ID_LENGTH, fill
from tests.support.faults.tenant_attacks.deployment import PARTITION_COUNT, TOPIC, Tenant
from tests.support.faults.tenant_attacks.registry import Area, Evidence

LONG_SESSIONS = {"group.streams.session.timeout.ms": "1800000", "group.streams.max.session.timeout.ms": "1800000"}
AREA = Area(
    {
        "odradek.groups.max.bytes": 2_000_000,
        "odradek.group.members.max.bytes": 4_000_000,
        "odradek.metadata.max.bytes": 2_000_000,
    },
    configure=lambda node: node.properties.update(LONG_SESSIONS),
)


def _read_topic(count: int, topic: str = TOPIC) -> dict[str, object]:
    return topology(*(subtopology(str(number), topic) for number in range(count)))


@AREA.attack("coordinator.threads", evidence=Evidence.SLOTS)
def request_large_assignments(attacker: Tenant, maximum: int) -> None:
    client, large = attacker.connect(attacker.deployment.group_coordinator), _read_topic(20, attacker.create_topic(50))
    members = [RawStreamsMember(client, attacker.new_id(), "m") for _ in range(2 * maximum)]
    for member in members:
        member.join(large)
        attacker.callback(member.leave)
    racks = itertools.count()

    def rebalance() -> None:
        for member in members:
            client.send("streams_group_heartbeat", 1, **member.build_heartbeat(rack_id=str(next(racks))))
        for member in members:
            member.apply(client.receive("streams_group_heartbeat", 1)[1])

    attacker.repeat(rebalance)


@AREA.attack("odradek.metadata.max.bytes", is_stored=True)
def create_internal_topics(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def create(partition_count: int) -> bool:
        member, topic = RawStreamsMember(client, attacker.new_id(), "m"), attacker.new_id()
        reader = subtopology("0", repartition_sources=[internal_topic(topic, partition_count)])
        assert member.join(topology(reader)).error_code == 0
        has_failed = "failed" in member.status[MISSING_INTERNAL_TOPICS]
        member.leave()
        client.request("delete_groups", 2, groups_names=[member.group])
        return has_failed

    fill(create, min(500, maximum // 25_000))


@AREA.attack("odradek.group.members.max.bytes", is_stored=True)
def join_with_client_tags_and_task_offsets(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)
    group, parts = attacker.new_id(), _read_topic(100 // PARTITION_COUNT)

    def join(size: int) -> int:
        tags = key_values({str(number): "x" * size for number in range(5)})
        offsets = [{"subtopology_id": "0", "partition": number, "offset": 1} for number in range(size // 100)]
        member = RawStreamsMember(client, group, attacker.new_id(), endpoint=("x" * size, 1))
        return member.join(parts, client_tags=tags, task_offsets=offsets, task_end_offsets=offsets).error_code

    fill(join, MAX_ID_LENGTH)


@AREA.attack("odradek.groups.max.bytes", is_stored=True)
def leave_large_topologies_behind(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def store(count: int) -> int:
        member = RawStreamsMember(client, attacker.new_id(), "m")
        return member.join(_read_topic(count, "missing")).error_code or member.leave().error_code

    fill(store, min(3000, maximum // 20_000))
