"""A tenant that keeps exhausting the limits on stored state. The other workloads and checks must not notice it."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable

from odradek.broker.background.checkpoints import PRODUCER_TENANTS_INTERVAL_MS
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.protocol.errors import ErrorCode
from tests.simulation.checks.liveness import SHARD_COUNT, TOPIC
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, LEADER_ERRORS, TRANSACTION, Client, check_error
from tests.simulation.faults.processes import Restart
from tests.simulation.node import Node
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.settings import MIB
from tests.simulation.workloads.records import produce
from tests.simulation.workloads.streams_members import TASK_FIELDS
from tests.support.formats import batches

HOST = "10.0.9.3"
LIMITS = {
    "odradek.groups.max.bytes": MIB,
    "odradek.group.members.max.bytes": 2 * MIB,
    "odradek.group.offsets.max.bytes": MIB,
    "odradek.transactional.ids.max.bytes": MIB // 2,
    "odradek.max.producer.ids": 1_200,
}
"""Each other tenant fits into 1 %, which is all that it is guaranteed after a failover."""
PADDINGS = tuple("\0" * length for length in (30_000, 4_000, 500, 0))
"""Long values fill a limit with few requests, and short ones take the rest. Leading zeros do not change a hash."""
FIRST_PRODUCER_ID = 1 << 40
PRODUCERS_PER_STEP = 15
OFFLOAD_INTERVAL = "odradek.cluster.offload.interval.ms"
MAX_SAVE_DURATION_S = 5.0
REJECTIONS = (ErrorCode.POLICY_VIOLATION, ErrorCode.GROUP_MAX_SIZE_REACHED)


class GreedyTenantWorkload(Workload):
    """Fills the limits before the others start. It shares the topic of the liveness check with its probes."""

    name = "greedy-tenant"
    # With tiny chunks, a coordinator would need minutes to load this much state from the object store.
    kept_constants = ("storage.remote.read_index.CHUNK_BYTES",)

    def is_applicable(self) -> bool:
        """Run only if selected by name, because some workloads need more than 1 % of LIMITS."""
        return self.name in self.scenario.options.workloads

    def draw_properties(self) -> dict[str, object]:
        return {**LIMITS, "offset.metadata.max.bytes": len(PADDINGS[0]), OFFLOAD_INTERVAL: PRODUCER_TENANTS_INTERVAL_MS}

    async def set_up(self) -> None:
        self._client = Client(self.simulation, self.name, host=HOST)
        self._numbers = itertools.count()
        self._uncommitted: list[list[tuple[str, int]]] = [[] for _ in range(SHARD_COUNT)]  # group and partition
        interval_ms = max(PRODUCER_TENANTS_INTERVAL_MS, int(self.scenario.properties[OFFLOAD_INTERVAL]))
        self._save_delay_s = interval_ms / 1000 + MAX_SAVE_DURATION_S
        self._saved_ids: set[int] = set()
        await self._client.retry(self._exhaust_limits)
        for key in LIMITS:
            limits = (limit for node in self.simulation.nodes for limit in node.broker._runtime.limits)
            if not any(limit.name == key and limit.hit_count for limit in limits):
                raise Violation(f"the greedy tenant has not reached {key}")
        await asyncio.sleep(self._save_delay_s)  # otherwise the first crash could exempt all producer ids

    async def run(self) -> None:
        while not self.scenario.is_ending:
            await self.think(5)
            await self._client.retry(self._exhaust_limits)

    async def verify(self) -> None:
        """State that has lost its tenant in a restart or a failover would give that tenant a new share."""
        for node in self.simulation.nodes:
            limits = node.broker._runtime.limits
            for limit in limits.measured:
                if limit is limits.producer_ids:
                    self._verify_producers(node)
                elif limit is not limits.small_segments and (used := limit.used_by_tenant.get(UNKNOWN_TENANT)):
                    raise Violation(f"{node.name} has no tenant for {used} of {limit}")

    def _verify_producers(self, node: Node) -> None:
        """Only new ids may lose their tenant, unless the file of a single node is lost, which is not fsynced."""
        if not self.simulation.is_cluster and (node.has_lost_power or node.disk_fault_end_s > -math.inf):
            return
        for partition in node.broker._storage.partitions:
            for entry in partition.log.active_producers():
                if entry.producer_id in self._saved_ids and entry.tenant != HOST:
                    raise Violation(f"{node.name} has lost the tenant of {entry} in {partition.tp}")

    def _count_ended_faults(self) -> int:
        """Graceful restarts do not count, because they must keep the tenants of all producer ids."""
        counts = self.simulation.timeline.counts
        return sum(counts[f"fault: {fault.name}"] for fault in self.scenario.faults if fault.name != Restart.name)

    def _mark_saved(self, producer_ids: list[int], ended_fault_count: int) -> None:
        """Require the ids to keep their tenant, unless there has been a fault since they were sent."""
        is_fault_active = any(fault.name != Restart.name for fault in self.scenario.active_faults)
        if not is_fault_active and self._count_ended_faults() == ended_fault_count:
            self._saved_ids.update(producer_ids)

    async def _exhaust_limits(self) -> None:
        """The order matters: members need a new group, a new group needs an offset, and offsets use those groups."""
        for add in (self._add_member, self._add_group, self._add_offset, self._add_transactional_id):
            for shard, padding in itertools.product(range(SHARD_COUNT), PADDINGS):
                await self._repeat(add, shard, padding)
        for index in range(SHARD_COUNT):
            await self._repeat(self._add_producers, index)
        self.count("greedy-tenant: exhausted all limits")

    async def _repeat(self, add: Callable[..., Awaitable[int]], *args: object) -> None:
        """Add state until the broker rejects it."""
        retriable = COORDINATOR_ERRORS | LEADER_ERRORS
        while not check_error(await add(*args), retriable, f"{self.name} {add.__name__}", expected=REJECTIONS):
            pass

    async def _add_member(self, shard: int, padding: str) -> int:
        """Alternate between a consumer group and a streams group."""
        if (number := next(self._numbers)) % 2:
            api, version = "consumer_group_heartbeat", 1
            fields = {"rack_id": padding or None, "subscribed_topic_names": [self.name], "topic_partitions": []}
        else:
            api, version = "streams_group_heartbeat", 0
            fields = {
                "process_id": f"{padding}process",
                "topology": {"subtopologies": [{"subtopology_id": "0", "source_topics": [self.name]}]},
                "task_offsets": [{"subtopology_id": "0", "partition": index} for index in range(3)],
                **{role: [] for role in TASK_FIELDS},
            }
        group_id = f"{self.name} {api} {shard}"
        response = await (await self._client.coordinator(GROUP, group_id)).request(
            api, version, group_id=group_id, member_id=str(number), member_epoch=0, rebalance_timeout_ms=5_000, **fields
        )
        return response.error_code

    async def _add_group(self, shard: int, padding: str) -> int:
        group_id = self._create_id(shard, padding)
        if not (error_code := await self._commit(group_id, 0, "")):
            self._uncommitted[shard] += ((group_id, index) for index in range(1, SHARD_COUNT))
        return error_code

    async def _add_offset(self, shard: int, padding: str) -> int:
        if not (uncommitted := self._uncommitted[shard]):
            return ErrorCode.POLICY_VIOLATION  # another shard of its broker has used up the limit on groups
        if not (error_code := await self._commit(*uncommitted[-1], padding)):
            uncommitted.pop()
        return error_code

    async def _commit(self, group_id: str, index: int, metadata: str) -> int:
        partitions = [{"partition_index": index, "committed_offset": 0, "committed_metadata": metadata}]
        response = await (await self._client.coordinator(GROUP, group_id)).request(
            "offset_commit", 8, group_id=group_id, topics=[{"name": TOPIC, "partitions": partitions}]
        )
        return response.topics[0].partitions[0].error_code

    async def _add_transactional_id(self, shard: int, padding: str) -> int:
        key = self._create_id(shard, padding)
        connection = await self._client.coordinator(TRANSACTION, key)
        response = await connection.request("init_producer_id", 4, transactional_id=key, transaction_timeout_ms=60_000)
        return response.error_code

    def _create_id(self, shard: int, padding: str) -> str:
        """Return a new id whose coordinator depends only on the arguments: "Aa" and "BB" have the same hash in Java."""
        unique = f"{next(self._numbers):020b}".replace("0", "Aa").replace("1", "BB")
        return f"{padding}{unique}{shard}"

    async def _add_producers(self, index: int) -> int:
        """Pipeline the requests, because each may wait for the object store. Return the first error."""
        await self._client.leader((TOPIC, index))  # the requests share its connection
        producer_ids = [FIRST_PRODUCER_ID + number for number in itertools.islice(self._numbers, PRODUCERS_PER_STEP)]
        requests, ended_fault_count = [], self._count_ended_faults()
        for producer_id in producer_ids:
            identity = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": 0}
            batch = batches.from_values(self.name, timestamp=self.simulation.now_ms(), **identity)
            requests.append(produce(self._client, (TOPIC, index), batch))
        rows = await asyncio.gather(*requests)
        asyncio.get_running_loop().call_later(self._save_delay_s, self._mark_saved, producer_ids, ended_fault_count)
        return next((row.error_code for row in rows if row.error_code), 0)
