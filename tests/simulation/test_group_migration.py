"""Migration of groups between the classic protocol and KIP-848."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from tests.simulation.client import GROUP, Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.group_members import ClassicMember, ConsumerMember, Group, Member


async def send_heartbeats(*members: Member) -> None:
    for _ in range(15):
        for member in members:
            await member.client.retry(member.heartbeat)
        await asyncio.sleep(1)


def test_the_rebalance_after_a_downgrade_survives_a_restart(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"offsets.topic.num.partitions": "1"})
        await simulation.start_nodes()
        group = Group("group", 2, is_migrating=True, members=[])
        classic = ClassicMember(Client(simulation, "classic"), group, None)
        consumer = ConsumerMember(Client(simulation, "consumer"), group, None)
        await classic.client.create_topic(group.name, group.partition_count)
        await send_heartbeats(consumer, classic)
        assert len(classic.claims) == len(consumer.claims) == 1

        await consumer.leave()
        simulation.nodes[0].process.kill()
        await simulation.start_nodes()
        await send_heartbeats(classic)

        assert list(classic.claims) == [0, 1]

    simulate(scenario)


def test_upgrading_a_group_before_its_first_generation_returns_a_positive_epoch(
    simulate: Callable[..., Result],
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"offsets.topic.num.partitions": "1"})
        await simulation.start_nodes()
        classic = ClassicMember(Client(simulation, "classic"), Group("group", 1, is_migrating=True, members=[]), None)
        await classic.client.create_topic("group", 1)
        joining = asyncio.create_task(classic.client.retry(classic.heartbeat))
        await asyncio.sleep(2)  # less than the initial rebalance delay

        connection = await Client(simulation, "consumer").coordinator(GROUP, "group")
        response = await connection.request(
            "consumer_group_heartbeat",
            1,
            group_id="group",
            member_id="consumer",
            member_epoch=0,
            rebalance_timeout_ms=10_000,
            subscribed_topic_regex="group",  # is resolved later, so it does not bump the group epoch yet
            topic_partitions=[],
        )

        assert response.error_code == 0
        assert response.member_epoch > 0
        await joining

    simulate(scenario)


def test_a_static_member_that_upgrades_a_rebalancing_group_receives_all_partitions(
    simulate: Callable[..., Result],
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"offsets.topic.num.partitions": "1"})
        await simulation.start_nodes()
        group = Group("group", 2, is_migrating=True, members=[])
        static = ClassicMember(Client(simulation, "static"), group, "instance")
        leaving = ConsumerMember(Client(simulation, "leaving"), group, None)
        await static.client.create_topic(group.name, group.partition_count)
        await send_heartbeats(leaving, static)
        assert len(static.claims) == len(leaving.claims) == 1

        await leaving.leave()  # the group is downgraded, and its rebalance waits for the static member
        successor = ConsumerMember(Client(simulation, "successor"), group, "instance")
        await send_heartbeats(successor)

        assert sorted(successor.claims) == [0, 1]

    simulate(scenario)
