"""Checks that the service resumes in time, and that the health reports agree with what clients experience.

A broker is *healthy* for a `Service` if no fault holds it or impairs that service. All brokers are healthy after the
last repair.

- While any broker is healthy, every partition and coordinator serves, and transactions complete.
- Every healthy broker is ready and reports no problem.
- A broker that cannot write to its partitions reports a problem within MAX_UNREPORTED_S. In a cluster, it must
  be not ready or report offline partitions: a degraded service alone does not show that writes fail.

The beginning and the end of a fault suspend the first two rules for the services that it `interrupts`, until a
*deadline*: RECOVERY_SESSIONS session timeouts later, plus SLACK_S and its `extra_recovery_s`.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from logging import DEBUG
from typing import Any, NamedTuple

from odradek.broker.web.server import HttpRequest
from odradek.protocol.errors import ErrorCode
from odradek.protocol.uuids import format_uuid
from tests.simulation.client import (
    COORDINATOR_ERRORS,
    GROUP,
    LEADER_ERRORS,
    TRANSACTION,
    Client,
    Retriable,
    check_error,
)
from tests.simulation.node import Node
from tests.simulation.plugins import Check, Fault, Service
from tests.simulation.runtime.kernel import Violation
from tests.simulation.simulation import Simulation
from tests.support.clients.raw_client import produce_values
from tests.support.clients.wire import Struct
from tests.support.formats import batches

TOPIC = "liveness"
PROBER_HOST = "10.0.9.2"
SHARE = 2
"""A key type of FindCoordinator."""
TRANSACTIONAL = 0x10
"""An attribute of a batch."""
SHARD_COUNT = 3
"""Keys that differ in their last digit have consecutive hashes, so this many reach all shards of a coordinator."""

RECOVERY_SESSIONS = 2
"""One to fence a failed broker, and one for reconnecting to PostgreSQL, which restarts that measurement."""
SLACK_S = 8.0
"""For starting a process, opening partitions, loading coordinators and the prober's own timeouts."""
MAX_UNREPORTED_S = 30.0
REQUEST_TIMEOUT_S = 3.0
RETRY_INTERVAL_S = 0.5
PROBE_INTERVAL_S = 10.0
TRANSACTION_ERRORS = frozenset(
    {*LEADER_ERRORS, *COORDINATOR_ERRORS, ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.INVALID_PRODUCER_EPOCH}
)
"""A delayed InitProducerId of an earlier attempt fences the prober, which then starts again like a new instance."""


class Prober:
    """Uses each service once. Every method raises Retriable if the service is unavailable."""

    def __init__(self, simulation: Simulation, name: str) -> None:
        self._simulation = simulation
        self.client = Client(simulation, name, host=PROBER_HOST)

    async def request(self, node_id: int, api: str, version: int, /, **values: Any) -> Struct:
        if node_id < 0:
            raise Retriable(f"{api}: there is no leader")
        connection = await self.client.connect(node_id)
        return await connection.request(api, version, timeout_s=REQUEST_TIMEOUT_S, **values)

    async def describe(self, node_id: int, name: str | None = TOPIC) -> list[Struct]:
        """Return the metadata of one topic or of all."""
        topics = None if name is None else [{"name": name}]
        rows = (await self.request(node_id, "metadata", 12, topics=topics, allow_auto_topic_creation=False)).topics
        for row in rows:
            check_error(row.error_code, LEADER_ERRORS, f"Metadata of {row.name}")
        return rows

    async def write(self, node_id: int, *, leader_id: int | None = None) -> None:
        """Append to each partition of TOPIC, or to those of one leader, according to the metadata of `node_id`."""
        for row in (await self.describe(node_id))[0].partitions:
            if leader_id in (None, row.leader_id):
                batch = batches.from_values("probe", timestamp=self._simulation.now_ms())
                values = produce_values(TOPIC, {row.partition_index: batch})
                [result] = (await self.request(row.leader_id, "produce", 11, **values)).responses[0].partition_responses
                check_error(result.error_code, LEADER_ERRORS, f"Produce to partition {row.partition_index}")

    async def list_end_offsets(self, node_id: int) -> None:
        """Ask the leader of every partition of every topic."""
        wanted: defaultdict[int, defaultdict[str, list[object]]] = defaultdict(lambda: defaultdict(list))
        for topic in await self.describe(node_id, None):
            for row in topic.partitions:
                wanted[row.leader_id][topic.name].append({"partition_index": row.partition_index, "timestamp": -1})
        for leader_id, rows in wanted.items():
            topics = [{"name": name, "partitions": partitions} for name, partitions in rows.items()]
            for topic in (await self.request(leader_id, "list_offsets", 1, replica_id=-1, topics=topics)).topics:
                for row in topic.partitions:
                    what = f"ListOffsets of {topic.name}-{row.partition_index} on broker {leader_id}"
                    check_error(row.error_code, LEADER_ERRORS, what)

    async def commit_offsets(self, node_id: int) -> None:
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
        for key, coordinator_id in await self._find_coordinators(node_id, GROUP, TOPIC):
            response = await self.request(coordinator_id, "offset_commit", 8, group_id=key, topics=topics)
            check_error(response.topics[0].partitions[0].error_code, COORDINATOR_ERRORS, f"OffsetCommit of {key}")

    async def init_transactions(self, node_id: int) -> None:
        for key, coordinator_id in await self._find_coordinators(node_id, TRANSACTION, TOPIC):
            await self._init_producer(coordinator_id, key)

    async def abort_transaction(self, shard: int, node_id: int) -> tuple[str, Struct]:
        """Return a transactional id and its new producer. This succeeds once all markers of that id are written."""
        key, coordinator_id = (await self._find_coordinators(node_id, TRANSACTION, "aborted"))[shard]
        return key, await self._init_producer(coordinator_id, key)

    async def begin_transaction(self, shard: int, node_id: int) -> None:
        """Write to each partition of TOPIC, whose leader adds it to the transaction (KIP-890)."""
        key, producer = await self.abort_transaction(shard, node_id)
        identity = {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch, "base_sequence": 0}
        batch = batches.from_values("probe", timestamp=self._simulation.now_ms(), attributes=TRANSACTIONAL, **identity)
        for row in (await self.describe(node_id))[0].partitions:
            values = produce_values(TOPIC, {row.partition_index: batch}, transactional_id=key)
            [result] = (await self.request(row.leader_id, "produce", 12, **values)).responses[0].partition_responses
            check_error(result.error_code, TRANSACTION_ERRORS, f"Produce of {key} to partition {row.partition_index}")

    async def _init_producer(self, coordinator_id: int, key: str) -> Struct:
        values = {"transactional_id": key, "transaction_timeout_ms": 600_000}
        response = await self.request(coordinator_id, "init_producer_id", 4, **values)
        retriable = {*COORDINATOR_ERRORS, ErrorCode.CONCURRENT_TRANSACTIONS}
        check_error(response.error_code, retriable, f"InitProducerId of {key}")
        return response

    async def read_share_states(self, node_id: int) -> None:
        topic_id = (await self.describe(node_id))[0].topic_id
        for key, coordinator_id in await self._find_coordinators(node_id, SHARE, f"{TOPIC}:{format_uuid(topic_id)}:"):
            values = {
                "group_id": TOPIC,
                "topics": [{"topic_id": topic_id, "partitions": [{"partition": int(key[-1])}]}],
            }
            response = await self.request(coordinator_id, "read_share_group_state_summary", 0, **values)
            check_error(response.results[0].partitions[0].error_code, COORDINATOR_ERRORS, f"the share state of {key}")

    async def _find_coordinators(self, node_id: int, key_type: int, prefix: str) -> list[tuple[str, int]]:
        keys = [f"{prefix}{number}" for number in range(SHARD_COUNT)]
        response = await self.request(node_id, "find_coordinator", 6, key_type=key_type, coordinator_keys=keys)
        for row in response.coordinators:
            check_error(row.error_code, COORDINATOR_ERRORS, f"FindCoordinator of {row.key}")
        return [(row.key, row.node_id) for row in response.coordinators]


async def read_health(node: Node) -> str:
    """Return why a broker is not ready, or else the problems that /healthz reports, or else an empty string.

    The routes run on the broker's event loop, so a paused or blocked broker does not respond.
    """
    if not node.is_started:
        return "not ready: not started"
    loop, routes = asyncio.get_running_loop(), {route.path: route.handler for route in node.broker._monitoring.routes}
    bodies: asyncio.Queue[list[str]] = asyncio.Queue()

    async def call_routes() -> None:
        responses = [await routes[path](HttpRequest(path, "", "")) for path in ("/readyz", "/healthz")]
        loop.call_soon_threadsafe(bodies.put_nowait, [each.body.decode().strip() for each in responses])

    node.loop.call_soon_threadsafe(lambda: node.loop.create_task(call_routes()))
    try:
        readiness, health = await asyncio.wait_for(bodies.get(), REQUEST_TIMEOUT_S)
    except TimeoutError:
        return "not ready: no response"
    return readiness if readiness != "ready" else health.removeprefix("ok")


class Allowance(NamedTuple):
    """The time until which the services that a fault interrupts may fail."""

    fault: Fault
    deadline_s: float


class Liveness(Check):
    name = "liveness"

    async def set_up(self) -> None:
        self._prober = Prober(self.simulation, self.name)
        failover_s = RECOVERY_SESSIONS * self.scenario.session_timeout_s
        self._recovery_s = SLACK_S + (failover_s if self.simulation.is_cluster else 0)
        self._round_lock = asyncio.Lock()
        self.allowances: list[Allowance] = []
        if not self.scenario.focus:
            await self._prober.client.create_topic(TOPIC, max(SHARD_COUNT, len(self.simulation.nodes)))

    def allow_recovery(self, fault: Fault) -> Allowance:
        """Set a new deadline, because a fault has begun, changed or ended."""
        # The change may move partitions to a broker that has another fault.
        faults = [each for each in self.scenario.active_faults if Service.REQUESTS in each.interrupts]
        extra_s = max(each.extra_recovery_s for each in (fault, *faults))
        self.allowances.append(Allowance(fault, self.simulation.now_s + self._recovery_s + extra_s))
        return self.allowances[-1]

    async def outlast_deadline(self, fault: Fault) -> None:
        """Return after a round of probes that began after the deadline of a fault."""
        self.record(f"{fault.name} lasts beyond its deadline")
        duration_s = self._recovery_s + fault.extra_recovery_s
        await asyncio.sleep(max(duration_s, self.rng.choice((0, MAX_UNREPORTED_S + PROBE_INTERVAL_S))))
        if await self._probe_services():
            self.count("liveness: served during a fault that lasted beyond its deadline")

    def find_healthy_nodes(self, service: Service) -> list[Node]:
        impairments = self.scenario.impairments
        return [node for node in self.simulation.nodes if not node.is_held and not impairments[node.host, service]]

    async def run(self) -> None:
        if self.scenario.focus:  # its faults end before their deadlines
            return
        # The check of the reports keeps every broker writing, which would hide the bugs of idle ones in all seeds.
        nodes = self.simulation.nodes if self.rng.random() < 0.5 else ()
        await asyncio.gather(self._check_recoveries(), *map(self._check_reports, nodes))

    async def _check_recoveries(self) -> None:
        while not self.scenario.is_ending:
            await self.think(PROBE_INTERVAL_S)
            await self._probe_services()
        await self._probe_services()  # the previous round may have begun before the last repair

    async def _probe_services(self) -> bool:
        """Probe each service that has a healthy broker, and return whether requests were served."""
        prober, shard = self._prober, self.rng.randrange(SHARD_COUNT)
        coordinator_probes = prober.commit_offsets, prober.init_transactions, prober.read_share_states
        transaction_probes = partial(prober.begin_transaction, shard), partial(prober.abort_transaction, shard)
        async with self._round_lock:
            is_served = await self._probe(Service.REQUESTS, prober.write, *coordinator_probes, prober.list_end_offsets)
            if is_served:
                self.count("liveness: served during a fault" if self.scenario.active_faults else "liveness: served")
            await self._probe(Service.TRANSACTIONS, *transaction_probes)
            await self._probe(Service.HEALTH, self._check_health)
        return is_served

    async def _probe(self, service: Service, *probes: Callable[[int], Awaitable[object]]) -> bool:
        """Retry each probe until it succeeds. Return False if no broker is healthy."""
        started_s, remaining = self.simulation.now_s, list(probes)
        while remaining and (nodes := self.find_healthy_nodes(service)):
            attempted_s = self.simulation.now_s
            try:
                await remaining[0](self.rng.choice(nodes).id)
                del remaining[0]
            except Retriable as failure:
                self.simulation.timeline.record(self.name, f"retrying: {failure}", DEBUG)
                if attempted_s > (deadline_s := self._get_deadline_s(service, started_s)):
                    raise Violation(
                        f"{service.name} has failed since {started_s:.0f} s and beyond its deadline at "
                        f"{deadline_s:.0f} s, with the healthy brokers {[node.id for node in nodes]}: {failure}"
                    ) from None
                await asyncio.sleep(RETRY_INTERVAL_S)
        return not remaining

    def _get_deadline_s(self, service: Service, started_s: float) -> float:
        """A broker notices a fault only when it uses the affected resource, so even a late probe gets some time."""
        faults = [fault for fault in self.scenario.active_faults if service in fault.interrupts]
        deadlines_s = (
            started_s + SLACK_S,
            *(started_s + self._recovery_s + fault.extra_recovery_s for fault in faults if fault.is_latent),
            *(
                each.deadline_s + (each.fault.extra_report_s if service is Service.HEALTH else 0)
                for each in self.allowances
                if service in each.fault.interrupts
            ),
            # A fault that holds a broker may crash it or start it at any time.
            *(node.changed_s + self._recovery_s for node in self.simulation.nodes if node.is_held),
        )
        return max(deadlines_s)

    async def _check_health(self, _: int) -> None:
        for node in self.find_healthy_nodes(Service.HEALTH):
            if report := await read_health(node):
                raise Retriable(f"{node.name} reports {report!r}")

    def _explains_failed_writes(self, report: str) -> bool:
        if self.simulation.is_cluster:
            return report.startswith("not ready") or "Offline partitions" in report
        return bool(report)

    async def _check_reports(self, node: Node) -> None:
        """Write to the partitions that a broker claims to lead, for as long as it reports no problem."""
        prober, failing_since_s = Prober(self.simulation, f"prober {node.id}"), math.inf
        while not self.scenario.is_ending:
            await (self.think(PROBE_INTERVAL_S / 2) if failing_since_s == math.inf else asyncio.sleep(1))
            attempted_s = self.simulation.now_s
            try:
                if not self._explains_failed_writes(await read_health(node)):
                    await prober.write(node.id, leader_id=node.id)
                elif failing_since_s < math.inf:
                    self.count("liveness: a failing broker reported a problem")
                failing_since_s = math.inf
            except Retriable as failure:
                failing_since_s = min(failing_since_s, attempted_s)
                if attempted_s - failing_since_s > MAX_UNREPORTED_S:
                    raise Violation(
                        f"{node.name} has reported no problem for {MAX_UNREPORTED_S:g} s despite: {failure}"
                    ) from None
