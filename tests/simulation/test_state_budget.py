"""For a year, applications use a new transactional id, producer id and group for each task, and are never rejected.

All clocks jump over the idle time between two bursts of work. The clients fail on any error that is not retriable.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from itertools import product

import pytest

from odradek.broker.cluster.membership.manager import HEARTBEATS_PER_SESSION
from odradek.broker.runtime.state_budget import StateBudget, StateKind
from tests.simulation.checks.supervisor import Supervisor
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, check_error
from tests.simulation.runner import REAL_TIMEOUT_S, Result
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.early_expiry import EarlyExpiryWorkload
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.recorder import Recorder
from tests.support.formats.batches import Record

DAY_MS = 86_400_000
BURST_COUNT = 92
JUMP_MS = 4 * DAY_MS
SESSION_TIMEOUT_MS = 2 * JUMP_MS  # the leases must outlast a jump
TASKS_PER_BURST = 9
BURSTS_PER_RESTART = 8
BUDGET_BYTES = 105_000
ID_KINDS = (StateKind.TRANSACTIONAL_IDS, StateKind.PRODUCER_IDS)
PROPERTIES = {
    "odradek.state.memory.bytes": str(BUDGET_BYTES),
    "transactional.id.expiration.ms": str(24 * DAY_MS),  # the budget holds the ids of far fewer days
    "producer.id.expiration.ms": str(24 * DAY_MS),
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "log.index.size.max.bytes": "65536",
    "odradek.cluster.session.timeout.ms": str(SESSION_TIMEOUT_MS),
}


async def run_burst(workload: EarlyExpiryWorkload, burst: int) -> None:
    """Run the tasks, roll a segment, and commit an offset with a new group."""

    async def commit_offset() -> None:
        topics = [{"name": "rolled", "partitions": [{"partition_index": 0, "committed_offset": burst}]}]
        connection = await client.coordinator(GROUP, client.name)
        response = await connection.request("offset_commit", 8, group_id=client.name, topics=topics)
        check_error(response.topics[0].partitions[0].error_code, COORDINATOR_ERRORS, "OffsetCommit")

    names = [f"task-{burst}-{task}" for task in range(TASKS_PER_BURST)]
    await asyncio.gather(*map(workload.run_transaction, names), *map(workload.run_producer, names))
    with closing(Client(workload.simulation, f"group-{burst}")) as client:
        await Producer(client).send(("rolled", 0), [Record(b"", timestamp=workload.simulation.now_ms())])
        await client.retry(commit_offset)


async def restart_nodes(simulation: Simulation, *, is_crash: bool) -> None:
    for node in simulation.nodes:
        node.process.kill() if is_crash else node.terminate()
        await node.wait_for_exit()
    for node in simulation.nodes:
        node.start()
    if is_crash and simulation.is_cluster:  # the brokers wait for their previous sessions to expire
        for _ in range(HEARTBEATS_PER_SESSION + 1):
            await asyncio.sleep(1)
            simulation.kernel.now_ns += SESSION_TIMEOUT_MS * 1_000_000 // HEARTBEATS_PER_SESSION
    await simulation.start_nodes()


@pytest.mark.timeout(REAL_TIMEOUT_S + 120)
@pytest.mark.parametrize("cluster_size", [0, pytest.param(2, marks=[pytest.mark.external, pytest.mark.full])])
def test_ids_churn_through_the_budget_for_a_year(simulate: Callable[..., Result], cluster_size: int) -> None:
    async def run(simulation: Simulation) -> None:
        if cluster_size:
            simulation.create_cluster(PROPERTIES, size=cluster_size)
        else:
            simulation.create_single_node(PROPERTIES)
        await simulation.start_nodes()
        scenario = Scenario(simulation, Options(cluster_size, faults=["none"]))
        workload = EarlyExpiryWorkload(scenario)
        workload.recorder = Recorder(workload, "kept", 1)
        await workload.recorder.create_topic({"segment.ms": 1_000 * DAY_MS})
        await Client(simulation, "admin").create_topic("rolled", 1, {"segment.ms": DAY_MS, "retention.ms": 10 * DAY_MS})
        occasional_producer = await workload.run_producer("occasional")

        budgets: set[StateBudget] = set()  # one for each broker process
        # Both kinds of ids get more memory if they are on different brokers, so each placement has its own series.
        series: dict[int, list[Counter[StateKind]]] = defaultdict(list)
        for burst in range(1, BURST_COUNT + 1):
            async with asyncio.timeout(120):
                await run_burst(workload, burst)
                if burst % 7 == 0:  # these ids return after they have expired
                    await workload.send(occasional_producer)
                    await workload.run_transaction("occasional")
            current = [node.broker._runtime.limits.state for node in simulation.nodes]
            budgets.update(current)
            holders = {max(current, key=lambda each, kind=kind: each.usage[kind].used_bytes) for kind in ID_KINDS}
            usages = series[len(holders)]
            usages.append(Counter({kind: sum(each.usage[kind].used_bytes for each in current) for kind in StateKind}))
            assert max(each.limit.used for each in current) <= BUDGET_BYTES * 1.1, usages[-1]
            if burst % BURSTS_PER_RESTART == 0:
                await restart_nodes(simulation, is_crash=burst % (2 * BURSTS_PER_RESTART) == 0)
            await asyncio.sleep(1)
            simulation.kernel.now_ns += JUMP_MS * 1_000_000
            await asyncio.sleep(2)

        await workload.recorder.verify(is_committed=True)
        await Supervisor(scenario).verify()
        assert [each.limit.hit_count for each in budgets if each.limit.hit_count] == []
        # Most ids have expired early, and not at the end of their normal expiration time. A task has two producer ids.
        expired_counts = [sum(each.usage[kind].expired_count for each in budgets) for kind in ID_KINDS]
        task_count = BURST_COUNT * TASKS_PER_BURST
        assert expired_counts[0] > task_count / 2 and expired_counts[1] > task_count, expired_counts
        kinds = (*ID_KINDS, StateKind.GROUPS, StateKind.OFFSETS, StateKind.SEGMENTS)
        for usages, kind in product(series.values(), kinds):
            sizes, count = [usage[kind] for usage in usages], max(len(usages) // 3, BURSTS_PER_RESTART)
            assert 0 < max(sizes[-count:]) <= 1.5 * max(sizes[:count]), (kind, sizes)

    simulate(run)
