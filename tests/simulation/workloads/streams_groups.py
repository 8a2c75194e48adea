"""Streams groups whose processes have two threads each, while an administrator changes their topics or deletes them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, Retriable, check_error
from tests.simulation.workloads.administration import ADMIN_ERRORS
from tests.simulation.workloads.group_members import SESSION_TIMEOUT_MS
from tests.simulation.workloads.groups import CONVERGENCE_TIMEOUT_S, ExactlyOnceWorkload, GroupWorkload
from tests.simulation.workloads.streams_members import (
    REPARTITION_COUNT,
    TASKS_PER_SUBTOPOLOGY,
    VARIABLE_SUBTOPOLOGY,
    Endpoints,
    StreamsMember,
    Topology,
)
from tests.support.checkers.history.model import Partition

THREADS_PER_PROCESS = 2
FIXED_PARTITION_COUNT = 2
MAX_VARIABLE_PARTITION_COUNT = 4


class StreamsGroupWorkload(GroupWorkload):
    """Each application of `GroupWorkload` is a thread. Only the tasks of the group's topic process records."""

    name = "streams-group"
    probability = 0.25
    member_kinds = (StreamsMember,)
    max_application_count = 5

    def draw_properties(self) -> dict[str, object]:
        return super().draw_properties() | {
            "group.streams.initial.rebalance.delay.ms": self.rng.choice((0, 3_000)),
            "group.streams.assignment.interval.ms": self.rng.choice((0, 1_000, 4_000)),
            "group.streams.num.standby.replicas": self.rng.choice((0, 1, 1, 2)),
        }

    async def set_up(self) -> None:
        await super().set_up()
        self._topology = topology = Topology(self.name)
        self._admin = Client(self.simulation, f"{self.name} administrator")
        self._partition_counts = {
            self.name: self._group.partition_count,
            topology.variable_topic: 1,
            topology.fixed_topic: FIXED_PARTITION_COUNT,
            topology.repartition_topic: REPARTITION_COUNT,
        }
        self._removed_tasks: set[int] = set()
        self._processes: dict[int, tuple[str, str | None]] = {}  # the process id and the host
        for topic in topology.inputs[VARIABLE_SUBTOPOLOGY]:
            await self._admin.create_topic(topic, self._partition_counts[topic])

    async def run(self) -> None:
        self._administration = asyncio.create_task(self._administer())
        await asyncio.gather(super().run(), self._administration)

    async def _start_member(self, application: str, member: StreamsMember) -> None:
        """A process keeps its id unless it has lost its state directory. Its other thread may outlive that."""
        number = int(application.rpartition("-")[2]) // THREADS_PER_PROCESS
        if number not in self._processes or self.rng.random() < 0.2:
            host = f"host-{number}" if self.rng.random() < 0.8 else None
            self._processes[number] = f"process of {member.client.name}", host
        member.process_id, member.host = self._processes[number]
        member.removed_tasks = self._removed_tasks
        await super()._start_member(application, member)

    # -- administration ---------------------------------------------------------------------------------------------

    async def _administer(self) -> None:
        operations = [self._grow_source_topic, self._recreate_source_topic, self._delete_internal_topic]
        if not self.is_transactional:  # without its offsets, the group would process records again
            operations += [self._delete_group, self._reset_application]
        mean_interval_s = self.rng.choice((10, 30, 1_000))
        await self.think(mean_interval_s)
        while not self.scenario.is_ending:
            await self.rng.choice(operations)()
            await self.think(mean_interval_s)

    async def _grow_source_topic(self) -> None:
        topic = self._topology.variable_topic
        if self._partition_counts[topic] == MAX_VARIABLE_PARTITION_COUNT:
            return
        topics = [{"name": topic, "count": self._partition_counts[topic] + 1, "assignments": None}]

        async def attempt() -> None:
            connection = await self._admin.any_broker()
            [row] = (await connection.request("create_partitions", 3, topics=topics, timeout_ms=5_000)).results
            retriable = {*ADMIN_ERRORS, ErrorCode.INVALID_REPLICATION_FACTOR}
            check_error(row.error_code, retriable, f"growing {topic}", expected=[ErrorCode.INVALID_PARTITIONS])

        await self._admin.retry(attempt)
        self._partition_counts[topic] += 1
        self.count("streams-group: source topic has grown")

    async def _recreate_source_topic(self) -> None:
        topic = self._topology.variable_topic
        await self._delete_topic(topic)
        await self.think(self.rng.choice((0.01, 3)))
        self._partition_counts[topic] = self.rng.randint(1, MAX_VARIABLE_PARTITION_COUNT)
        first = VARIABLE_SUBTOPOLOGY * TASKS_PER_SUBTOPOLOGY
        self._removed_tasks.update(range(first + FIXED_PARTITION_COUNT, first + MAX_VARIABLE_PARTITION_COUNT))
        await self._admin.create_topic(topic, self._partition_counts[topic])
        self.count("streams-group: source topic recreated")

    async def _delete_internal_topic(self) -> None:
        """The coordinator must create it again."""
        await self._delete_topic(self.rng.choice((self._topology.repartition_topic, *self._topology.changelog_topics)))

    async def _delete_topic(self, name: str) -> None:
        """Delete by id, so that an attempt that arrives late cannot delete the topic's successor."""
        self.record(f"deleting {name}")

        async def attempt() -> None:
            topic = await self._admin.describe_topic(name)
            if check_error(topic.error_code, ADMIN_ERRORS, name, expected=[ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]):
                return
            topics, connection = [{"name": None, "topic_id": topic.topic_id}], await self._admin.any_broker()
            [row] = (await connection.request("delete_topics", 6, topics=topics, timeout_ms=5_000)).responses
            check_error(row.error_code, ADMIN_ERRORS, f"deleting {name}")

        await self._admin.retry(attempt)

    async def _reset_application(self) -> None:
        """Stop all threads, and delete the group as soon as the last session has expired."""
        self._is_stopped = True
        for _ in range(2 * SESSION_TIMEOUT_MS // 1000):
            if await self._delete_group() or self.scenario.is_ending:
                break
            await asyncio.sleep(1)
        self._is_stopped = False

    async def _delete_group(self) -> bool:
        """Make one attempt, and return whether it has succeeded. If the group had members, they report a violation."""
        with suppress(Retriable):
            connection = await self._admin.coordinator(GROUP, self.name)
            deletion = self._offsets.begin_deletion()
            self._group.deletion_count += 1
            [row] = (await connection.request("delete_groups", 2, groups_names=[self.name])).results
            self.record(f"DeleteGroups returned {ErrorCode(row.error_code).name}")
            rejections = (ErrorCode.NON_EMPTY_GROUP, ErrorCode.GROUP_ID_NOT_FOUND)
            if not check_error(row.error_code, COORDINATOR_ERRORS, f"deleting {self.name}", expected=rejections):
                self._offsets.mark_applied(deletion)
                self.count("streams-group: group deleted")
                return True
            self._offsets.mark_rejected(deletion)
            self._group.deletion_count -= 1
        self._admin.forget_metadata()
        return False

    # -- the final state --------------------------------------------------------------------------------------------

    async def _check_final_state(self) -> None:
        """Also check the effect of single changes, which the next rebalance or failover would hide at other times."""
        change_topic = self.rng.choice((self._grow_source_topic, self._recreate_source_topic))
        for change in (lambda: self._administration, change_topic, self._stop_any_member):
            await change()
            await self._admin.retry(self._read_partition_count)
            await super()._check_final_state()

    async def _read_partition_count(self) -> None:
        """It can differ from the requested one, because a request may arrive late or rely on outdated metadata."""
        name, counts = self._topology.variable_topic, set()
        for node in self.simulation.nodes:
            connection = await self._admin.connect(node.id)
            response = await connection.request(
                "metadata", 12, topics=[{"name": name}], allow_auto_topic_creation=False
            )
            counts.add(len(response.topics[0].partitions))
        if len(counts) > 1:
            raise Retriable(f"the brokers report the partition counts {counts}")
        self._partition_counts[name] = counts.pop()

    async def _stop_any_member(self) -> None:
        if members := self._group.members:
            (member := self.rng.choice(members)).must_leave.set()
            await self.simulation.wait_until(lambda: member not in members, CONVERGENCE_TIMEOUT_S, "a member stops")

    def _list_assignable(self) -> list[int]:
        return [
            number * TASKS_PER_SUBTOPOLOGY + index
            for number, topics in enumerate(self._topology.inputs)
            for index in range(max(self._partition_counts[topic] for topic in topics))
        ]

    def _find_differences(self) -> Iterator[str]:
        yield from super()._find_differences()
        members: list[StreamsMember] = self._group.members
        replica_count = int(self.scenario.properties["group.streams.num.standby.replicas"])
        replica_count = min(replica_count, len({member.process_id for member in members}) - 1)
        stateful = [task for task in self._list_assignable() if task // TASKS_PER_SUBTOPOLOGY != VARIABLE_SUBTOPOLOGY]
        standbys = sorted(task for member in members for task in member.standbys)
        if standbys != sorted(stateful * replica_count):
            yield f"the standby tasks are {standbys} instead of {replica_count} replicas of {stateful}"
        endpoints: Endpoints = {}
        for host in sorted({member.host for member in members if member.host is not None}):
            threads = [member for member in members if member.host == host]
            endpoints[host] = (
                self._list_partitions(task for member in threads for task in member.claims),
                self._list_partitions(task for member in threads for task in member.standbys),
            )
        for member in members:
            if member.endpoints != endpoints:
                yield f"{member.client.name} has the endpoint information {member.endpoints} instead of {endpoints}"

    def _list_partitions(self, tasks: Iterable[int]) -> list[Partition]:
        return sorted(
            (topic, index)
            for number, index in (divmod(task, TASKS_PER_SUBTOPOLOGY) for task in tasks)
            for topic in self._topology.inputs[number]
            if index < self._partition_counts[topic]
        )


class StreamsExactlyOnceWorkload(StreamsGroupWorkload, ExactlyOnceWorkload):
    name = "streams-exactly-once"
    probability = 0.15
