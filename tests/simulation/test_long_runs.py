"""Resources stay bounded over weeks, while topics, producers, transactional ids and groups come and go.

All clocks jump over the idle time between two bursts of work, because heartbeats and timers would dominate the cost.
"""

from __future__ import annotations

import asyncio
import gc
import os
from collections import Counter, deque
from collections.abc import Callable
from contextlib import closing
from functools import reduce
from types import FunctionType, ModuleType

import pytest

from odradek.broker.remote import topic_catalog
from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, LEADER_ERRORS, TRANSACTION, Client, check_error
from tests.simulation.node import Node
from tests.simulation.runner import Result
from tests.simulation.runtime.kernel import NS_PER_S
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.records import produce
from tests.support.formats import batches

DAY_MS = 86_400_000
BURSTS_PER_WEEK = 14
WEEK_COUNT = 6
BASELINE_WEEK_COUNT = 4
"""Several things are kept for a week, and their tombstones are in segments that roll a week later. Usage therefore
levels off in the third week, and some of it then has a period of two weeks."""
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "metadata.log.max.record.bytes.between.snapshots": "2048",
    "log.index.size.max.bytes": "4096",
    "odradek.cluster.session.timeout.ms": str(DAY_MS),  # longer than a jump
}
EXPIRY_EVENTS = ("deleting expired offsets and groups", "transactional ids expired", "remote segments expired")


async def run_burst(simulation: Simulation, name: str) -> None:
    """Use a new topic, transactional id, producer id and group. Only the topic is deleted explicitly."""

    async def init_producer():
        connection = await client.coordinator(TRANSACTION, name)
        response = await connection.request("init_producer_id", 2, transactional_id=name, transaction_timeout_ms=9_000)
        check_error(response.error_code, COORDINATOR_ERRORS, "InitProducerId")
        return response

    async def append(topic: str) -> None:
        batch = batches.from_values(
            name, timestamp=simulation.now_ms(), producer_id=producer.producer_id, producer_epoch=0, base_sequence=0
        )
        check_error((await produce(client, (topic, 0), batch)).error_code, LEADER_ERRORS, "Produce")

    async def commit_offset() -> None:
        topics = [{"name": "kept", "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
        response = await (await client.coordinator(GROUP, name)).request(
            "offset_commit", 8, group_id=name, generation_id_or_member_epoch=-1, topics=topics
        )
        check_error(response.topics[0].partitions[0].error_code, COORDINATOR_ERRORS, "OffsetCommit")

    async def delete_topic() -> None:
        response = await (await client.any_broker()).request("delete_topics", 5, topic_names=[name], timeout_ms=5_000)
        check_error(response.responses[0].error_code, [*LEADER_ERRORS, ErrorCode.NOT_CONTROLLER], "DeleteTopics")

    with closing(Client(simulation, name)) as client:
        await client.create_topic(name, 2)
        producer = await client.retry(init_producer, timeout_s=60)
        for attempt in (lambda: append("kept"), lambda: append(name), commit_offset, delete_topic):
            await client.retry(attempt, timeout_s=60)


def count_reachable_objects(roots: list[object]) -> Counter[str]:
    """Count by type and owning class. The search stops at modules, classes and the objects of the simulator."""
    seen: dict[int, object] = {}
    counts: Counter[str] = Counter()
    pending = deque((each, "a task") for each in roots)
    while pending:
        each, owner = pending.popleft()
        kind = type(each)
        module = str(kind.__module__)  # some extension types have a descriptor here
        if id(each) in seen or isinstance(each, type | ModuleType) or module.startswith("tests."):
            continue
        counts[f"{kind.__name__} in {owner}"] += 1
        if kind is not int:  # small ones are shared, so counters would seem to add objects as they increase
            seen[id(each)] = each
            owner = kind.__name__ if module.startswith("odradek.") else owner
            children = (each.__closure__ or ()) if kind is FunctionType else gc.get_referents(each)
            pending += ((child, owner) for child in children)
    return counts


def measure_node(node: Node) -> Counter[str]:
    [loop] = [thread._running_loop for thread in node.process.threads.values() if thread._running_loop]
    tasks, timers = asyncio.all_tasks(loop), [timer for timer in loop._scheduled if not timer.cancelled()]
    usage = count_reachable_objects([node.broker, *tasks, *timers])
    usage.update(tasks=len(tasks), timers=len(timers), threads=len(node.process.threads))
    usage["files"] = sum(len(dirs + files) for disk in node.disks for _, dirs, files in os.walk(disk.path))
    return usage


def measure(simulation: Simulation) -> Counter[str]:
    usage = sum(map(measure_node, simulation.nodes), Counter())
    usage.update({"open files": len(os.listdir("/dev/fd")), "objects in the store": len(simulation.store.objects)})
    if database := simulation.database:
        for [table] in database.query("SELECT tablename FROM pg_tables WHERE schemaname = 'odradek'"):
            usage[f"rows of {table}"] = int(database.query(f"SELECT count(*) FROM odradek.{table}")[0][0])
    return usage


@pytest.mark.parametrize("cluster_size", [0, pytest.param(2, marks=[pytest.mark.external, pytest.mark.full])])
def test_resources_stay_bounded_for_weeks(simulate: Callable[..., Result], cluster_size: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        configs = {"retention.ms": 2 * DAY_MS, "segment.ms": DAY_MS // 8}
        if cluster_size:
            simulation.create_cluster(PROPERTIES, size=cluster_size)
        else:
            simulation.create_single_node(PROPERTIES, dir_count=2)
            configs |= {"remote.storage.enable": "true", "local.retention.ms": DAY_MS // 2}
        topic_catalog.MIN_OBSOLETE_RECORDS = 20  # in the forked process; the default would take years
        await simulation.start_nodes()
        brokers = [node.broker for node in simulation.nodes]
        await Client(simulation, "set-up").create_topic("kept", 1, configs)
        weeks = []
        for week in range(WEEK_COUNT):
            for burst in range(BURSTS_PER_WEEK):
                await run_burst(simulation, f"burst-{week}-{burst}")
                await asyncio.sleep(1)
                simulation.kernel.now_ns += 7 * 86_400 * NS_PER_S // BURSTS_PER_WEEK
                await asyncio.sleep(2)
            await asyncio.sleep(20)  # after a jump, the cleaner may have run before the offload that it needs
            weeks.append(measure(simulation))
        assert [node.broker for node in simulation.nodes] == brokers, "a restart would hide leaks"
        # One leaked item per burst is twice this much.
        allowance = (WEEK_COUNT - BASELINE_WEEK_COUNT) * BURSTS_PER_WEEK // 2
        peaks = reduce(Counter.__or__, weeks[:BASELINE_WEEK_COUNT])
        grown = [name for name, count in weeks[-1].items() if count > peaks[name] + allowance]
        if grown:
            raise AssertionError(f"weekly usage: { {name: [week[name] for week in weeks] for name in grown} }")

    events = simulate(scenario).events
    assert [phrase for phrase in EXPIRY_EVENTS if not any(event.text.startswith(phrase) for event in events)] == []
