"""Consumer groups whose members join, leave, crash and stall, with at-least-once and exactly-once processing."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import ClassVar

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import GROUP, REQUEST_TIMEOUT_S, TRANSACTION, Client, Retriable, check_error
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.committed_offsets import RETRIABLE_ERRORS, Commit, CommittedOffsets
from tests.simulation.workloads.coordinators import CoordinatorWorkload
from tests.simulation.workloads.group_members import (
    SESSION_PROPERTIES,
    SESSION_TIMEOUT_MS,
    Claim,
    ClassicMember,
    ConsumerMember,
    Group,
    Member,
    MemberFailed,
)
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.recorder import Recorder, identify
from tests.simulation.workloads.records import fetch
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.simulation.workloads.transactions import recover, transact
from tests.support.checkers.history.model import Partition, TransactionOutcome
from tests.support.formats.batches import Record

CONVERGENCE_TIMEOUT_S = 200.0
PROBE_TIMEOUT_S = 3.0
FENCED_COMMIT_ERRORS = (
    ErrorCode.REBALANCE_IN_PROGRESS,
    ErrorCode.ILLEGAL_GENERATION,
    ErrorCode.UNKNOWN_MEMBER_ID,
    ErrorCode.FENCED_INSTANCE_ID,
    ErrorCode.STALE_MEMBER_EPOCH,
)


class GroupWorkload(CoordinatorWorkload):
    """A group that consumes the topic of the same name at least once.

    `Member` checks the ownership of partitions, and `CommittedOffsets` the results of OffsetFetch.
    """

    member_kinds: ClassVar[Sequence[type[Member]]]
    is_transactional: ClassVar[bool] = False
    max_application_count: ClassVar[int] = 3

    def draw_properties(self) -> dict[str, object]:
        return super().draw_properties() | {
            "group.initial.rebalance.delay.ms": self.rng.choice((0, 3_000)),
            **SESSION_PROPERTIES,
        }

    async def set_up(self) -> None:
        partition_count = self.rng.randint(1, 5)
        self._kinds = (
            self.rng.choice((*([kind] for kind in self.member_kinds), self.member_kinds))
            if self.is_transactional
            else self.member_kinds
        )
        self._input = Recorder(self, self.name, partition_count)
        self._group = Group(self.name, partition_count, is_migrating=len(self._kinds) > 1, members=[])
        self._offsets = CommittedOffsets(
            self.scenario, self.name, partition_count, require_stable=self.is_transactional
        )
        self._consumed: set[str] = set()
        self._numbers = itertools.count()
        self._mean_lifetime_s = self.rng.choice((10, 25, 100))
        self._has_converged = self._is_stopped = False
        await self._input.create_topic()
        await self.compact_often(GROUP)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as self._tasks:
            for slot in range(self.rng.randint(2, self.max_application_count)):
                self._tasks.create_task(self._run_application(f"{self.name}-{slot}", is_static=self.rng.random() < 0.3))
            for node in self.simulation.nodes:
                self._tasks.create_task(self._probe_offsets(node.id))
            await self._produce()
            await self._check_final_state()
            self._has_converged = True

    async def _check_final_state(self) -> None:
        try:
            await self.simulation.wait_until(
                lambda: not any(self._find_differences()), CONVERGENCE_TIMEOUT_S, f"{self.name} converges"
            )
        except Violation as violation:
            raise Violation(f"{violation}, but {'; '.join(self._find_differences())}") from None

    def _list_assignable(self) -> list[int]:
        return list(range(self._group.partition_count))

    def _find_differences(self) -> Iterator[str]:
        """Describe how the group differs from the state that it must reach after the last fault."""
        owned = sorted(index for member in self._group.members for index in member.claims)
        if owned != self._list_assignable():
            yield f"its members own {owned} instead of {self._list_assignable()}"
        for (_, index), offset in self._input.end_offsets.items():
            if self._offsets.highest[index] < offset:
                yield f"the end offset of partition {index} has not been committed"

    async def _produce(self) -> None:
        producer = Producer(Client(self.simulation, f"{self.name} producer"))
        self._input.add_producer(producer)
        while not self.scenario.is_ending:
            await self._input.enqueue(producer)
            await producer.flush()
            await self.think(2)
        for partition in self._input.partitions:
            await self._input.enqueue(producer, partition)
        await producer.flush()

    async def _probe_offsets(self, node_id: int) -> None:
        """Fetch the offsets from one broker, like a client that has not noticed a change of the coordinator."""
        client = Client(self.simulation, f"{self.name} probe {node_id}")
        while not self.scenario.is_ending:
            with suppress(Retriable):
                await self._offsets.fetch(await client.connect(node_id), None, PROBE_TIMEOUT_S)
            await self.think(3)

    async def _run_application(self, name: str, *, is_static: bool) -> None:
        """Run one member after another. At the end, avoid rebalances, which would repair an incomplete assignment."""
        while not self._has_converged:
            if not self._is_stopped and (not self.scenario.is_ending or not self._group.members):
                client = Client(self.simulation, f"{name}/{next(self._numbers)}")
                member = self.rng.choice(self._kinds)(client, self._group, name if is_static else None)
                self._group.members.append(member)
                task = self._tasks.create_task(self._run_member(name, member))
                await asyncio.wait([task], timeout=self.rng.expovariate(1 / self._mean_lifetime_s))
                if self.scenario.is_ending:
                    await task
                elif (fate := self.rng.random()) < 0.3:
                    task.cancel()
                elif fate < 0.5:  # it continues as a zombie while its successor starts
                    asyncio.get_running_loop().call_later(self.rng.uniform(0, 10), member.must_leave.set)
                else:
                    member.must_leave.set()
                    await task
            await self.think(self.rng.choice((0.1, 5)))

    async def _run_member(self, application: str, member: Member) -> None:
        try:
            await self._start_member(application, member)
            while not (member.must_leave.is_set() or self._is_stopped or self._has_converged):
                try:
                    await member.heartbeat()
                    await self._send_delayed_commit(member)
                    await self._poll(member)
                except Retriable as failure:
                    self.record(f"{member.client.name}: {failure}")
                    member.client.forget_metadata()
                await asyncio.sleep(self.rng.uniform(0.5, 2.5))
            with suppress(Retriable):
                await member.leave()
        except MemberFailed as failure:
            self.record(f"{member.client.name} failed: {failure}")
            self.count(f"group member failed: {failure}")
        finally:
            self._group.members.remove(member)
            member.client.close()

    async def _start_member(self, application: str, member: Member) -> None:
        """Prepare what `_process` needs."""

    def _select_input(self, claims: Mapping[int, Claim]) -> dict[int, Claim]:
        """Return the claims on the group's topic. The members of a streams group also have other tasks."""
        return {index: claim for index, claim in claims.items() if index < self._group.partition_count}

    async def _poll(self, member: Member) -> None:
        claims = self._select_input(member.claims)
        if unknown := [index for index, claim in claims.items() if claim.position is None]:
            connection = await member.client.coordinator(GROUP, self.name)
            for index, offset in (await self._offsets.fetch(connection, unknown, REQUEST_TIMEOUT_S)).items():
                member.claims[index].position = max(offset, 0)
        records: dict[int, list[Record]] = {}
        for index, claim in claims.items():
            partition = (self.name, index)
            if claim.position < self._input.end_offsets[partition]:
                records[index] = (await fetch(member.client, partition, claim.position, is_committed=False)).records
            elif self.rng.random() < 0.1:
                records[index] = []
        if records:
            offsets = {i: each[-1].offset + 1 if each else member.claims[i].position for i, each in records.items()}
            await self._stall(member)
            await self._process(member, records, offsets)

    async def _stall(self, member: Member) -> None:
        """Sometimes stop for about as long as the session timeout, like a process that collects garbage."""
        if not self.scenario.is_ending and self.rng.random() < 1 / self._mean_lifetime_s:
            self.record(f"{member.client.name} stalls")
            await asyncio.sleep(self.rng.uniform(0.5, 2.5) * SESSION_TIMEOUT_MS / 1000)

    async def _process(self, member: Member, records: Mapping[int, list[Record]], offsets: dict[int, int]) -> None:
        """Consume records and commit the offsets after them."""
        self._consumed.update(identify(record) for each in records.values() for record in each)
        commit = self._offsets.begin(member.client.name, offsets, is_possible=True)
        if not await self._commit(member, commit, member.member_id, member.epoch):
            self._offsets.mark_rejected(commit)
            return
        member.on_offsets_accepted(offsets, commit.sent_s, commit.metadata)
        self._offsets.mark_applied(commit)
        for index, offset in offsets.items():
            member.claims[index].position = offset

    async def _send_delayed_commit(self, member: Member) -> None:
        """Deliver a commit that was created before another member received the partition. It must be rejected.

        A request on an abandoned connection can arrive that late, and so can one from an application's worker thread.
        """
        former_claims = self._select_input(member.former_claims)
        superseded = [index for index, claim in former_claims.items() if claim.superseded_s < math.inf]
        if not superseded or self.rng.random() < 0.5:
            return
        claim = member.former_claims.pop(index := self.rng.choice(superseded))
        commit = self._offsets.begin(member.client.name, {index: claim.position or 0}, is_possible=False)
        if await self._commit(member, commit, claim.member_id, claim.epoch):
            raise Violation(
                f"the delayed {commit.metadata} was accepted, although partition {index} had moved: {claim}"
            )

    async def _commit(self, member: Member, commit: Commit, member_id: str, epoch: int) -> bool:
        """Make one attempt, and return False if the coordinator has fenced it."""
        connection = await member.client.coordinator(GROUP, self.name)
        response = await connection.request(
            "offset_commit",
            9,
            group_id=self.name,
            generation_id_or_member_epoch=epoch,
            member_id=member_id,
            group_instance_id=member.instance_id,
            topics=self._offsets.to_topics(commit),
        )
        code = max(row.error_code for row in response.topics[0].partitions)
        expected = [*FENCED_COMMIT_ERRORS, *[ErrorCode.GROUP_ID_NOT_FOUND] * self._group.deletion_count]
        if check_error(code, RETRIABLE_ERRORS, commit.metadata, expected=expected):
            self.count(f"offset commit: {ErrorCode(code).name}")
        return not code

    async def verify(self) -> None:
        client = Client(self.simulation, f"{self.name} final reader")

        async def fetch_offsets() -> None:
            for indexes in (list(self._offsets.highest), None):  # only a named partition cannot be omitted
                await self._offsets.fetch(await client.coordinator(GROUP, self.name), indexes, REQUEST_TIMEOUT_S)

        await client.retry(fetch_offsets)
        await self._verify_processing(await self._input.verify())

    async def _verify_processing(self, logs: Mapping[Partition, list[Record]]) -> None:
        if missed := {identify(record) for records in logs.values() for record in records} - self._consumed:
            raise Violation(f"{self.name} has never consumed {sorted(missed)}")


class ClassicGroupWorkload(GroupWorkload):
    name = "classic-group"
    member_kinds = (ClassicMember,)


class ConsumerGroupWorkload(GroupWorkload):
    name = "consumer-group"
    member_kinds = (ConsumerMember,)


class MigratingGroupWorkload(GroupWorkload):
    name = "migrating-group"
    member_kinds = (ClassicMember, ConsumerMember)


class ExactlyOnceWorkload(GroupWorkload):
    """Copies the identity of each record to an output topic, in the transaction that commits its offset (KIP-447)."""

    name = "exactly-once"
    member_kinds = (ClassicMember, ConsumerMember)
    is_transactional = True

    async def set_up(self) -> None:
        await super().set_up()
        self._output = Recorder(self, f"{self.name}-output", self._group.partition_count)
        self._owners: dict[str, tuple[TransactionalId, int]] = {}
        self._producers: dict[str, TransactionalProducer] = {}
        await self._output.create_topic()
        await self.compact_often(TRANSACTION)

    async def _start_member(self, application: str, member: Member) -> None:
        owner, version = self._owners.setdefault(application, (TransactionalId(application), self.rng.randint(1, 2)))
        producer = TransactionalProducer(member.client, owner, version=version, timeout_ms=15_000)
        self._producers[member.client.name] = producer
        self._output.add_producer(producer)
        await producer.init()

    async def _process(self, member: Member, records: Mapping[int, list[Record]], offsets: dict[int, int]) -> None:
        producer, is_commit = self._producers[member.client.name], self.rng.random() < 0.85
        commit, transaction = self._offsets.begin(member.client.name, offsets, is_possible=False), ""

        async def write(name: str) -> None:
            nonlocal transaction
            transaction = name
            for index, each in records.items():
                if values := [identify(record).encode() for record in each]:
                    await self._output.enqueue(producer, (self._output.topic, index), values=values, transaction=name)
            await producer.flush()
            sent_s = self.simulation.now_s
            fields = {
                "group_id": self.name,
                "generation_id_or_member_epoch": member.epoch,
                "member_id": member.member_id,
                "group_instance_id": member.instance_id,
                "topics": self._offsets.to_topics(commit),
            }
            await producer.send_offsets(fields, FENCED_COMMIT_ERRORS)
            member.on_offsets_accepted(offsets, sent_s, commit.metadata)
            await self._stall(member)
            commit.is_possible = is_commit

        try:
            await transact(self, self._output, producer, write, is_commit=is_commit)
        except Rejected as rejection:
            if self._output.history.transactions[transaction].outcome is TransactionOutcome.ABORTED:
                self._offsets.mark_rejected(commit)
            if not await recover(producer):
                raise MemberFailed(str(rejection)) from None
            for claim in member.claims.values():
                claim.position = None
            return
        if is_commit:
            self._offsets.mark_applied(commit)
            for index, offset in offsets.items():
                member.claims[index].position = offset

    async def _verify_processing(self, logs: Mapping[Partition, list[Record]]) -> None:
        for (_, index), copies in (await self._output.verify(is_committed=True)).items():
            expected, actual = list(map(identify, logs[self.name, index])), [record.value.decode() for record in copies]
            if actual != expected:
                raise Violation(f"the output of partition {index} is {actual}, but its input is {expected}")
