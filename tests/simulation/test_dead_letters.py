"""Dead letters survive power failures, slow brokers, and changes of their topic or of `share.version`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tests.simulation.client import GROUP, Client, Retriable
from tests.simulation.runner import Result
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.dead_letters import TOPIC, DeadLetterQueue
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import read_log
from tests.simulation.workloads.share_state import STATE_TOPIC
from tests.support.clients.share_queue import GROUP_RESOURCE, REJECT, source_offset
from tests.support.formats.batches import Record

GROUP_ID, SOURCE = "workers", ("jobs", 0)
ONE_COORDINATOR = {"share.coordinator.state.topic.num.partitions": "1", "offsets.topic.num.partitions": "1"}
PROPERTIES = {
    "odradek.log.journal.enable": "false",
    "odradek.log.flush.on.append": "false",
    "log.flush.interval.messages": "1",
    "log.flush.offset.checkpoint.interval.ms": "3600000",
    "log.roll.ms": "3600000",
}


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("seed", range(3))
def test_power_failures_lose_no_dead_letter(simulate: Callable[..., Result], seed: int) -> None:
    """Only the other topics are configured to flush."""

    async def run(simulation: Simulation) -> None:
        scenario = Scenario(simulation, Options(0, ["share"], ["power-failure"], duration_s=60))
        scenario.properties |= PROPERTIES
        await scenario.run()

    simulate(run, seed)


class Worker:
    """A share group with one member. Its source partition is on the broker of its share coordinator."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.client = simulation, Client(simulation, "worker")
        self.queue = DeadLetterQueue(GROUP_ID, Ledger(simulation, SOURCE), 5)

    async def start(self) -> None:
        """Start the brokers and the group. In a cluster, the dead-letter topic is on another broker."""
        client, nodes = self.client, self.simulation.nodes
        await self.simulation.start_nodes()
        await client.create_topic("first", 1)
        await self._join("first")  # creates the topic of the share coordinator
        self.source = nodes[(await client.retry(lambda: client.leader((STATE_TOPIC, 0)))).node_id - 1]
        self.destination = nodes[self.source.id % len(nodes)]
        enable = [{"name": "errors.deadletterqueue.group.enable", "value": "true"}]
        for name, node in ((SOURCE[0], self.source), (TOPIC, self.destination)):
            assignments = [{"partition_index": 0, "broker_ids": [node.id]}]
            topic = {"name": name, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
            await self.request("create_topics", 7, topics=[topic | {"configs": enable}], timeout_ms=5_000)
        configs = await self.queue.create(client, copies_records=True)
        configs.append({"name": "share.auto.offset.reset", "config_operation": 0, "value": "earliest"})
        resource = {"resource_type": GROUP_RESOURCE, "resource_name": GROUP_ID, "configs": configs}
        await self.request("incremental_alter_configs", 1, resources=[resource])
        await self._join(SOURCE[0])

    async def request(self, api: str, version: int, **values: Any) -> Any:
        return await (await self.client.any_broker()).request(api, version, **values)

    async def _join(self, topic: str) -> None:
        values = {"group_id": GROUP_ID, "member_id": topic, "member_epoch": 0, "subscribed_topic_names": [topic]}

        async def heartbeat() -> None:
            connection = await self.client.coordinator(GROUP, GROUP_ID)
            response = await connection.request("share_group_heartbeat", 1, **values)
            values["member_epoch"] = response.member_epoch
            if not (response.assignment and response.assignment.topic_partitions):
                raise Retriable("no assignment")

        await self.client.retry(heartbeat, timeout_s=60)

    async def reject(self, offset: int) -> None:
        """Produce the record with this offset, reject it, and close the session."""
        await Producer(self.client).send(SOURCE, [Record(b"job", timestamp=self.simulation.now_ms())])
        connection, partition = await self.client.leader(SOURCE), {"partition_index": 0}
        topics = [{"topic_id": self.client.topic_ids[SOURCE[0]], "partitions": [partition]}]
        values = {"group_id": GROUP_ID, "member_id": "member", "topics": topics}
        limits = {"max_records": 1, "batch_size": 1, "max_wait_ms": 5_000, "min_bytes": 1}
        await connection.request("share_fetch", 2, share_session_epoch=0, **values, **limits)
        row = {"first_offset": offset, "last_offset": offset, "acknowledge_types": [REJECT]}
        partition["acknowledgement_batches"] = [row]
        response = await connection.request("share_acknowledge", 2, share_session_epoch=-1, **values)
        assert response.responses[0].partitions[0].error_code == 0

    async def read_dead_letters(self) -> list[int]:
        """Allow time for retries, and return the source offsets."""
        await asyncio.sleep(15)
        self.client.forget_metadata()
        return list(map(source_offset, await read_log(self.client, (TOPIC, 0), is_committed=False)))


@pytest.mark.external
@pytest.mark.parametrize("fault", ["slow", "power failure"])
def test_a_write_waits_for_a_slow_broker_but_not_for_a_fenced_one(simulate: Callable[..., Result], fault: str) -> None:
    async def run(simulation: Simulation) -> None:
        simulation.create_cluster(ONE_COORDINATOR, size=2)
        await (worker := Worker(simulation)).start()
        await worker.reject(0)
        await asyncio.sleep(1)
        simulation.network.links[worker.destination.host, worker.source.host].delay_s = 6
        await worker.reject(1)
        await worker.reject(2)
        if fault == "power failure":
            worker.destination.power_off()
        stats = worker.source.broker._runtime.stats.share
        await simulation.wait_until(lambda: stats.dead_letters == 3, 20, "all dead letters are written")
        offsets = await worker.read_dead_letters()
        assert (offsets if fault == "slow" else sorted(set(offsets))) == [0, 1, 2]

    simulate(run)


def test_a_downgrade_keeps_the_pending_dead_letters(simulate: Callable[..., Result]) -> None:
    async def run(simulation: Simulation) -> None:
        simulation.create_single_node(ONE_COORDINATOR)
        await (worker := Worker(simulation)).start()
        await worker.queue.set_writable(worker.client, False)
        await worker.reject(0)
        updates = [{"feature": "share.version", "max_version_level": 1, "upgrade_type": 2}]
        assert (await worker.request("update_features", 2, feature_updates=updates, timeout_ms=5_000)).error_code == 0
        await worker.reject(1)
        await worker.queue.set_writable(worker.client, True)
        assert await worker.read_dead_letters() == [0]

    simulate(run)
