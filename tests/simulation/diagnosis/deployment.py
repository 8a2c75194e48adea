"""Runs all applications on one deployment, disturbs it, fills a disk, and keeps reading the console's overview."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections import defaultdict
from contextlib import suppress
from typing import Any

from odradek.broker.monitoring.metrics import loop_monitor
from odradek.broker.web.server import HttpRequest, HttpUser
from tests.simulation.client import Client
from tests.simulation.diagnosis.applications import HEALTHY, LONG_TIMEOUT_MS, PROBLEMS, TICK_S, Application
from tests.simulation.diagnosis.truth import GRACE_S, Truth
from tests.simulation.node import Node
from tests.simulation.simulation import CLIENTS_HOST, Simulation
from tests.simulation.workloads import group_members
from tests.simulation.workloads.producer import Producer, ProducerBatch
from tests.support.formats.batches import Record

DURATION_S = 900
SESSION_TIMEOUT_MS = 30_000
DISK_BYTES = 32 << 20
BROKER_REPORT_S = 15
"""The time within which the overview must name a broker that has stopped."""
PROPERTIES = {
    "odradek.http.listener": "127.0.0.1:9404",
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "2",
    "group.consumer.min.session.timeout.ms": str(SESSION_TIMEOUT_MS),
    "group.consumer.session.timeout.ms": str(SESSION_TIMEOUT_MS),
}


class _Finished(Exception):
    """Cancels the tasks of the deployment."""


class Deployment:
    """Adds its verdicts to the timeline: the counts `planted` and `statements`, and events of `checker`.

    Args:
        simulation: A simulation without brokers.
        size: The number of brokers. 1 is a single node.
        disturbance: What happens to one broker: "none", "kill", "restart", "pause" or, in a cluster, "loss".
    """

    def __init__(self, simulation: Simulation, size: int, disturbance: str) -> None:
        self._simulation, self._disturbance = simulation, disturbance
        self._rng = simulation.create_rng("deployment")
        if size == 1:
            simulation.create_single_node(PROPERTIES)
        else:
            simulation.create_cluster(PROPERTIES, size=size)
        self._truths: defaultdict[str, Truth] = defaultdict(Truth)  # by group, log directory or broker
        self._down_since_s: dict[Node, float] = {}
        self._disturbed_s = 0.0
        # Each simulation has its own process, so these changes end with it.
        group_members.SESSION_TIMEOUT_MS, group_members.REBALANCE_TIMEOUTS_MS = SESSION_TIMEOUT_MS, (LONG_TIMEOUT_MS,)
        loop_monitor.INTERVAL_NS *= 50  # saves CPU time

    async def run(self) -> None:
        simulation = self._simulation
        nodes = self._rng.sample(simulation.nodes, len(simulation.nodes))
        nodes[0].disks[0].capacity_bytes = DISK_BYTES * (100 if simulation.is_cluster else 1)
        await simulation.start_nodes()
        try:
            async with asyncio.TaskGroup() as tasks:
                applications = [Application(simulation, story, tasks) for story in (*PROBLEMS, *HEALTHY)]
                for application in applications:
                    await application.create_topics()
                    self._truths[application.name] = application.truth
                    tasks.create_task(application.run())
                tasks.create_task(self._produce({each.topic: each for each in applications}))
                tasks.create_task(self._fill_disk(nodes[0]))
                tasks.create_task(self._disturb(nodes[-1]))
                while simulation.now_s < DURATION_S:
                    await asyncio.sleep(self._rng.uniform(2, 18))
                    await self._check_console()
                raise _Finished
        except* _Finished:
            pass
        for name, truth in self._truths.items():
            simulation.timeline.counts.update(planted=len(truth.planted))
            for cause in truth.planted - truth.listed:
                simulation.timeline.record("checker", f"not listed: {cause} of {name}", logging.ERROR)

    async def _produce(self, applications: dict[str, Application]) -> None:
        def on_acknowledged(batch: ProducerBatch) -> None:
            topic, index = batch.partition
            applications[topic].end_offsets[index] = batch.offset + len(batch.records)

        producer = Producer(Client(self._simulation, "producer"))
        producer.on_acknowledged = on_acknowledged
        while True:
            record = Record(timestamp=self._simulation.now_ms())
            for topic, application in applications.items():
                burst, application.burst = application.burst, 0
                for index, rate in enumerate(application.rates):
                    if rate + burst:
                        await producer.enqueue((topic, index), [record] * (rate + burst))
            await producer.flush()
            await asyncio.sleep(TICK_S - self._simulation.now_s % TICK_S)

    async def _fill_disk(self, node: Node) -> None:
        """Leave 9% free. A cluster member evicts its own files before that."""
        disk, producer = node.disks[0], Producer(Client(self._simulation, "bulk"))
        is_foreign = self._simulation.is_cluster or self._simulation.seed % 2
        await producer.client.create_topic("bulk", 1)
        await asyncio.sleep(self._rng.uniform(20, 300))
        self._truths[node.properties["log.dirs"]].change(
            self._simulation.now_s, "foreign files" if is_foreign else "own files"
        )
        interval_s, step_bytes = self._rng.choice((0.01, 1, 3)), disk.capacity_bytes // 100
        while disk.free_bytes > 9 * step_bytes:
            if is_foreign:
                disk.foreign_bytes += step_bytes
            else:
                await producer.send(("bulk", 0), [Record(bytes(step_bytes), timestamp=self._simulation.now_ms())])
            await asyncio.sleep(interval_s)

    async def _disturb(self, node: Node) -> None:
        simulation, disturbance, truth = self._simulation, self._disturbance, self._truths[node.name]
        if disturbance == "none":
            return
        await asyncio.sleep(self._rng.uniform(150, 280))
        simulation.timeline.record("deployment", f"{disturbance} of {node.name}")
        self._disturbed_s = self._down_since_s[node] = simulation.now_s
        if simulation.is_cluster:
            truth.change(simulation.now_s, "shut down" if disturbance == "restart" else "dead")
        {"restart": node.terminate, "pause": node.process.pause}.get(disturbance, node.process.kill)()
        if disturbance == "loss":
            return
        await asyncio.sleep(self._rng.uniform(30, 100))
        node.process.resume() if disturbance == "pause" else node.start()
        del self._down_since_s[node]
        self._disturbed_s = simulation.now_s
        truth.change(simulation.now_s, None)

    async def _check_console(self) -> None:
        simulation = self._simulation
        nodes = [node for node in simulation.nodes if node.is_started and node not in self._down_since_s]
        overdue = [node for node, since_s in self._down_since_s.items() if simulation.now_s > since_s + BROKER_REPORT_S]
        if not nodes or (issues := await read_issues(self._rng.choice(nodes))) is None:
            return
        subjects = [self._find_subject(issue) for issue in issues]
        for node in overdue:
            if node in self._down_since_s and (count := subjects.count(node.name)) != 1:
                simulation.timeline.record("checker", f"not one entry: {count} name {node.name}", logging.ERROR)
        for issue, subject in zip(issues, subjects, strict=True):
            simulation.timeline.counts["statements"] += 1
            if issue["kind"] == "coordinator_loading" and simulation.now_s < self._disturbed_s + GRACE_S:
                continue
            if issue["kind"] == "long_transaction" and subject == "retrying-past-transaction":
                continue  # true, but not the cause of the group's problem
            if fault := self._truths[subject].find_fault(issue, simulation.now_s):
                text = (
                    f"{fault}: {subject}: {issue['message']} {issue['cause']} {issue['evidence']} {issue['next_step']}"
                )
                simulation.timeline.record("checker", text, logging.ERROR)

    def _find_subject(self, issue: dict[str, Any]) -> str:
        for node in self._simulation.nodes:
            for name in (node.name, node.properties["log.dirs"]):
                if re.search(re.escape(name), issue["message"], re.IGNORECASE):
                    return name
        return issue["group_id"] or issue["topic"] or ""


async def read_issues(node: Node) -> list[dict[str, Any]] | None:
    """Call the route /status.json on a broker's event loop. Return None if the broker stops meanwhile."""
    loop, path, bodies = asyncio.get_running_loop(), "/status.json", asyncio.Queue[bytes]()
    [route] = (route for route in node.broker._monitoring.routes if route.path == path)

    async def call_route() -> None:
        response = await route.handler(HttpRequest(path, "", "", user=HttpUser(host=CLIENTS_HOST), route=path))
        loop.call_soon_threadsafe(bodies.put_nowait, response.body)

    node.loop.call_soon_threadsafe(lambda: node.loop.create_task(call_route()), context=node.context)
    with suppress(TimeoutError):
        return json.loads(await asyncio.wait_for(bodies.get(), 20))["broker"]["health"]["issues"]
    return None
