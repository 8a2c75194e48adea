"""Mixes acks=1 and acks=all on a single node, in topics that are recreated and that opt out of the journal."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.administration import ADMIN_ERRORS
from tests.simulation.workloads.records import fetch, read_log
from tests.support.formats import batches

PARTITION_WEIGHTS = (8, 3, 1)
ACKS_ALL = -1


@dataclass
class Write:
    """An acknowledged record. `unsynced` is None if it had acks=all, or if a consumer has read it."""

    offset: int
    value: bytes
    unsynced: UnsyncedWrite | None


class JournalWorkload(Workload):
    name = "journal"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def set_up(self) -> None:
        self._writers = [TopicWriter(self, f"journaled-{number}") for number in range(2)]
        for writer in self._writers:
            await writer.create()
        for disk in self.simulation.nodes[0].disks:
            disk.on_change.append(self._on_change)

    def _on_change(self, operation: str, path: str) -> None:
        if operation == "rename" and path.endswith(".journal"):
            self.count("journal: file reused")

    async def run(self) -> None:
        await asyncio.gather(*(writer.run() for writer in self._writers))

    async def verify(self) -> None:
        for writer in self._writers:
            await writer.compare()


class TopicWriter:
    """The only client of one topic name. It sends one request at a time."""

    def __init__(self, workload: Workload, topic: str) -> None:
        self._workload, self._topic, self._simulation = workload, topic, workload.simulation
        self._client = Client(workload.simulation, f"{topic} client")
        self._client.timeout_s = 1.5  # or one power failure would stop the workload for most of a short scenario
        self._rng, self._node = self._client.rng, workload.simulation.nodes[0]
        self._has_delayed_opt_out = False  # a request without a response may take effect at any later time

    async def create(self) -> None:
        client = self._client
        configs = {"retention.ms": -1, "internal.segment.bytes": self._rng.choice((1_500, 6_000, 100_000))}
        await client.create_topic(self._topic, len(PARTITION_WEIGHTS), configs)
        client.forget_metadata()
        await client.retry(lambda: client.leader((self._topic, 0)))
        self._id, self._has_opted_out = client.topic_ids[self._topic], False
        self._sent: set[bytes] = set()
        self._writes: dict[int, list[Write]] = defaultdict(list)  # by partition index

    @property
    def _is_journaled(self) -> bool:
        return not self._has_opted_out and not self._has_delayed_opt_out

    async def run(self) -> None:
        rng, scenario, process = self._rng, self._workload.scenario, self._node.process
        change_probability = rng.choice((0.01, 0.1))
        while not scenario.is_ending:
            with suppress(Retriable):
                for index in rng.choices(range(len(PARTITION_WEIGHTS)), PARTITION_WEIGHTS, k=rng.randint(1, 5)):
                    await self._produce(index, rng.choice((1, ACKS_ALL)))
            if self._node.process is not process:
                process = self._node.process
                await self.compare()
            if rng.random() < (0.3 if self._has_opted_out else change_probability):
                await rng.choice((self._recreate, self._toggle_journal))()
            await self._workload.think(0.4 if scenario.focus else 2)

    async def _produce(self, index: int, acks: int) -> None:
        self._sent.add(value := self._rng.randbytes(self._rng.choice((8, 8, 100, 1_000))))
        batch, sent_s = batches.from_values(value, timestamp=self._simulation.now_ms()), self._simulation.now_s
        topic_data = [{"topic_id": self._id, "partition_data": [{"index": index, "records": batch}]}]
        connection = await self._client.any_broker()
        response = await connection.request("produce", 13, acks=acks, timeout_ms=1_000, topic_data=topic_data)
        [row] = response.responses[0].partition_responses
        check_error(row.error_code, LEADER_ERRORS, f"Produce to {self._topic}-{index}")
        self._workload.record(f"wrote {len(batch)} bytes to {self._topic}-{index} at {row.base_offset} acks={acks}")
        if not self._is_journaled:
            return
        unsynced = None if acks == ACKS_ALL else UnsyncedWrite(self._workload.scenario, sent_s)
        self._writes[index].append(write := Write(row.base_offset, value, unsynced))
        if acks == ACKS_ALL and write.offset and self._has_bypassed_journal(value):
            self._workload.count("journal: bypassed")
        if acks != ACKS_ALL and self._rng.random() < 0.3:
            partition, expected = (self._topic, index), [ErrorCode.OFFSET_OUT_OF_RANGE]
            fetched = await fetch(self._client, partition, write.offset, is_committed=False, expected=expected)
            if any(record.value == value for record in fetched.records):
                write.unsynced = None

    def _has_bypassed_journal(self, value: bytes) -> bool:
        paths = [path for disk in self._node.disks for path in Path(disk.path).glob("*.journal")]
        return bool(paths) and not any(value in path.read_bytes() for path in paths)

    async def _toggle_journal(self) -> None:
        self._has_opted_out = not self._has_opted_out
        self._workload.record(f"{self._topic} has_opted_out={self._has_opted_out}")
        is_retried = await self._client.set_configs({"journal.enable": not self._has_opted_out}, topic=self._topic)
        self._has_delayed_opt_out |= is_retried and self._has_opted_out

    async def _recreate(self) -> None:
        async def delete() -> None:
            connection, topics = await self._client.any_broker(), [{"name": None, "topic_id": self._id}]
            [row] = (await connection.request("delete_topics", 6, topics=topics, timeout_ms=5_000)).responses
            check_error(row.error_code, ADMIN_ERRORS, "DeleteTopics", expected=[ErrorCode.UNKNOWN_TOPIC_ID])

        await self._client.retry(delete)
        await self.create()

    async def compare(self) -> None:
        for index in range(len(PARTITION_WEIGHTS)):
            name, writes = f"{self._topic}-{index}", self._writes[index]
            required = [each for each in writes if each.unsynced is None or each.unsynced.is_durable]
            records = await read_log(self._client, (self._topic, index), is_committed=False)
            stored = {record.offset: record.value for record in records}
            if foreign := [offset for offset, value in stored.items() if value not in self._sent]:
                raise Violation(f"{name} has records of a deleted topic at the offsets {foreign}")
            if lost := [each.offset for each in required if stored.get(each.offset) != each.value]:
                raise Violation(f"{name} has lost the durable offsets {lost}")
            if any(stored.get(each.offset) != each.value and each.unsynced.may_be_lost for each in writes):
                self._workload.count("journal: acks=1 record lost")
