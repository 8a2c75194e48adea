"""Offsets expire once they have been unused for the retention period, and not earlier."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, check_error
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.group_members import ClassicMember, Group

RETENTION_S = 120
CHECK_INTERVAL_S = 5
PROPERTIES = {
    "offsets.retention.minutes": str(RETENTION_S // 60),
    "offsets.retention.check.interval.ms": str(CHECK_INTERVAL_S * 1000),
    "offsets.topic.num.partitions": "1",
}
GROUPS = ("simple", "left", "live")
"""A group that never has a member, one whose member leaves, and one whose member stays. Each has its own topic."""


async def commit(client: Client, name: str, member_id: str = "", generation: int = -1) -> None:
    response = await (await client.coordinator(GROUP, name)).request(
        "offset_commit",
        9,
        group_id=name,
        member_id=member_id,
        generation_id_or_member_epoch=generation,
        topics=[{"name": name, "partitions": [{"partition_index": 0, "committed_offset": 1}]}],
    )
    check_error(response.topics[0].partitions[0].error_code, COORDINATOR_ERRORS, "OffsetCommit")


async def list_groups_with_offsets(client: Client) -> list[str]:
    connection = await client.coordinator(GROUP, GROUPS[0])  # the offsets topic has one partition
    groups = [{"group_id": name, "member_epoch": -1, "topics": None} for name in GROUPS]
    response = await connection.request("offset_fetch", 9, groups=groups)
    for group in response.groups:
        check_error(group.error_code, COORDINATOR_ERRORS, "OffsetFetch")
    names = [group.group_id for group in response.groups if group.topics]
    assert {group.group_id for group in (await connection.request("list_groups", 4)).groups} == set(names)
    return names


@pytest.mark.parametrize("cluster_size", [0, pytest.param(1, marks=pytest.mark.external)])
def test_offsets_expire_after_the_retention_period(simulate: Callable[..., Result], cluster_size: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        if cluster_size:
            simulation.create_cluster(PROPERTIES, size=cluster_size)
        else:
            simulation.create_single_node(PROPERTIES)
        await simulation.start_nodes()
        client = Client(simulation, "client")
        for name in GROUPS:
            await client.create_topic(name, 1)
        members = [
            ClassicMember(Client(simulation, name), Group(name, 1, is_migrating=False, members=[]), None)
            for name in GROUPS[1:]
        ]
        await asyncio.gather(*(member.client.retry(member.heartbeat) for member in members))
        await commit(client, "simple")
        for member in members:
            await commit(client, member.group.name, member.member_id, member.epoch)
        committed_s = simulation.now_s

        async def list_groups_at(time_s: float) -> list[str]:
            while simulation.now_s < time_s:
                for member in members:
                    await member.client.retry(member.heartbeat)
                await asyncio.sleep(min(2, time_s - simulation.now_s))
            return await client.retry(lambda: list_groups_with_offsets(client))

        assert await list_groups_at(committed_s + 40) == ["simple", "left", "live"]
        await members.pop(0).leave()
        left_s = simulation.now_s
        await list_groups_at(left_s + 10)
        simulation.nodes[0].terminate()
        await simulation.wait_until(lambda: not simulation.nodes[0].is_running, 30, "the broker stops")
        await simulation.start_nodes()

        assert await list_groups_at(committed_s + RETENTION_S - 1) == ["simple", "left", "live"]
        assert await list_groups_at(committed_s + RETENTION_S + CHECK_INTERVAL_S + 1) == ["left", "live"]
        assert await list_groups_at(left_s + RETENTION_S - 1) == ["left", "live"]
        assert await list_groups_at(left_s + RETENTION_S + CHECK_INTERVAL_S + 1) == ["live"]

    simulate(scenario)
