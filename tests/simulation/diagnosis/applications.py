"""Applications that are healthy, or that develop a known problem. Each has its own topic and group.

Members join, send heartbeats and commit over the wire. To save time, they fetch only from transactional topics, and
otherwise learn the end offsets from the producer.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import closing, suppress
from functools import partial

from tests.simulation.client import GROUP, LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.diagnosis.truth import Truth
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.group_members import ClassicMember, ConsumerMember, Group, Member
from tests.simulation.workloads.records import fetch
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats.batches import Record

TICK_S = 10
PROBLEM_S = 760
LONG_TIMEOUT_MS = 900_000


class Application:
    """Runs one of PROBLEMS or HEALTHY, which are the names of its methods.

    Attributes:
        rates: The records that are produced to each partition per tick.
        burst: The additional records of each partition in the next tick.
        end_offsets: Updated by the producer.
    """

    def __init__(self, simulation: Simulation, story: str, tasks: asyncio.TaskGroup) -> None:
        self._simulation, self._story, self._tasks = simulation, story, tasks
        self.name = story.replace("_", "-")
        self.topic = f"{self.name}-former" if story == "unassigned" else self.name
        self.truth = Truth()
        self._operator = Client(simulation, f"{self.name}-operator")
        self._rng = rng = self._operator.rng
        count = rng.randint(2 if story in ("skew", "slow_by_partition") else 1, 3)
        self._rate = rng.randint(4, 8)
        self.rates, self.burst, self.end_offsets = [self._rate] * count, 0, [0] * count
        self._committed = [0] * count
        self._capacity = 1_000  # records per partition and tick
        self._commit_ticks = 30 if story == "rare_commits" else rng.choice((1, 1, 2, 3, 6))
        self._member_type = ClassicMember if story == "hung_rebalance" else rng.choice((ClassicMember, ConsumerMember))
        self._member_count = 1 if story == "slow_by_partition" else rng.randint(1, min(count, 2))
        self._members: dict[Member, asyncio.Task[None]] = {}
        self._instance_ids = itertools.count()
        self._victim = rng.randrange(count)  # a partition
        self._fault: str | None = None
        self._is_read_committed = False

    async def create_topics(self) -> None:
        for topic in dict.fromkeys((self.name, self.topic)):
            await self._operator.create_topic(topic, len(self.rates))

    async def run(self) -> None:
        await self._sleep(0, TICK_S)
        self._start()
        await self._sleep(70, 110)
        await getattr(self, self._story)()

    def _plant(self, cause: str) -> None:
        self._fault = cause
        self.truth.change(self._simulation.now_s, cause)
        self._simulation.timeline.record(self.name, f"planted: {cause}")

    def _repair(self) -> None:
        self._fault, self._capacity = None, self._rng.choice((2 * max(self.rates), 1_000))
        self.truth.change(self._simulation.now_s, "catching up", is_planted=False)
        self._simulation.timeline.record(self.name, "repaired")

    async def _hold(self, cause: str) -> None:
        self._plant(cause)
        await asyncio.sleep(PROBLEM_S)
        self._repair()

    async def _sleep(self, min_s: float, max_s: float) -> None:
        await asyncio.sleep(self._rng.uniform(min_s, max_s))

    # Members

    def _start(self) -> None:
        while len(self._members) < self._member_count:
            client = Client(self._simulation, f"{self.name}/{next(self._instance_ids)}")
            member = self._member_type(client, Group(self.name, len(self.rates), False, []), None)
            member._has_slow_listener = False
            self._members[member] = self._tasks.create_task(self._consume(member))

    async def _stop(self, *members: Member, is_crash: bool = False) -> None:
        for member in members:
            self._members.pop(member).cancel()
            member.client.close()
            if not is_crash:
                with closing(member.client):
                    await member.client.retry(member.leave)

    async def _consume(self, member: Member) -> None:
        for tick in itertools.count():
            next_tick_s = self._simulation.now_s + TICK_S
            await member.client.retry(lambda: self._heartbeat(member))
            is_busy = self._fault in ("blocked", "leaving", "crashing", "rebalancing") and self._victim in member.claims
            if member.claims and not is_busy and self._fault != "unassigned":
                offsets = {index: await self._process(member, index) for index in member.claims}
                if tick % self._commit_ticks == 0:
                    with suppress(Retriable):
                        await self._commit(member.client, offsets, member.member_id, member.epoch)
            await asyncio.sleep(next_tick_s - self._simulation.now_s)

    async def _heartbeat(self, member: Member) -> None:
        if self._fault == "rebalancing" and self._victim in member.claims:  # only its heartbeat thread runs
            await member._request("heartbeat", 4, ClassicMember.REJOIN_ERRORS, **member._identity())
        else:
            await member.heartbeat()

    async def _process(self, member: Member, index: int) -> int:
        claim, client = member.claims[index], member.client
        if claim.position is None:
            claim.position = self._committed[index]
        if self._story == "slow_by_partition" and index != min(member.claims) and self._fault:
            return claim.position
        if index == self._victim and self._is_read_committed:
            offset = claim.position
            while True:  # reads past markers, but commits only the offset after the last record
                fetched = await client.retry(partial(fetch, client, (self.topic, index), offset, is_committed=True))
                claim.position = fetched.records[-1].offset + 1 if fetched.records else claim.position
                if (offset := fetched.next_offset) >= fetched.row.last_stable_offset:
                    break
        elif index != self._victim or self._fault != "retrying":
            claim.position = min(claim.position + self._capacity, self.end_offsets[index])
        return claim.position

    async def _commit(self, client: Client, offsets: dict[int, int], member_id: str = "", epoch: int = -1) -> None:
        metadata = "x" * 5_000 if self._fault == "rejected" else ""
        rows = [
            {"partition_index": index, "committed_offset": offset, "committed_metadata": metadata}
            for index, offset in offsets.items()
        ]
        identity = {"group_id": self.name, "member_id": member_id, "generation_id_or_member_epoch": epoch}
        connection = await client.coordinator(GROUP, self.name)
        response = await connection.request(
            "offset_commit", 9, topics=[{"name": self.topic, "partitions": rows}], **identity
        )
        for row in response.topics[0].partitions:
            if row.error_code:
                raise Retriable(f"OffsetCommit: error {row.error_code}")
            if self._committed[row.partition_index] != offsets[row.partition_index]:
                self.truth.moved_s.setdefault(row.partition_index, []).append(self._simulation.now_s)
            self._committed[row.partition_index] = offsets[row.partition_index]

    async def _restart_each(self) -> None:
        for member in list(self._members):
            await self._stop(member)
            await self._sleep(1, 20)
            self._start()
            await self._sleep(5, 15)

    async def _begin_transaction(self) -> TransactionalProducer:
        producer = TransactionalProducer(
            self._operator, TransactionalId(self.name), version=2, timeout_ms=LONG_TIMEOUT_MS
        )
        await producer.init()
        await producer.send((self.topic, self._victim), [Record(timestamp=self._simulation.now_ms())])
        return producer

    # Problems

    async def retrying(self) -> None:
        await self._hold("retrying")

    async def blocked(self) -> None:
        await self._hold("blocked")

    async def rejected(self) -> None:
        await self._hold("rejected")

    async def unassigned(self) -> None:
        await self._hold("unassigned")

    async def retrying_across_deployment(self) -> None:
        self._plant("retrying")
        await self._sleep(30, 300)
        await self._restart_each()

    async def retrying_on_quiet_topic(self) -> None:
        self._plant("retrying")
        await self._sleep(20, 60)
        self.rates = [0] * len(self.rates)

    async def retrying_past_transaction(self) -> None:
        """The consumers use read_uncommitted, so the transaction is not their problem."""
        await self._begin_transaction()
        await self._sleep(70, 90)
        self._plant("retrying")

    async def stopped(self) -> None:
        await self._stop(*self._members, is_crash=self._rng.random() < 0.5)
        await self._hold("stopped")
        self._start()

    async def stopped_to_skip_record(self) -> None:
        self._fault = "retrying"
        self.truth.change(self._simulation.now_s, "retrying", is_planted=False)
        self.truth.planted.add("stopped")
        await self._sleep(150, 250)
        await self._stop(*self._members)
        self._plant("stopped")
        await self._sleep(5, 150)
        offsets = {self._victim: self._committed[self._victim] + 1}
        await self._operator.retry(lambda: self._commit(self._operator, offsets))

    async def exit_loop(self, cause: str = "leaving") -> None:
        self._plant(cause)
        while True:
            await self._sleep(5, 15)
            if owners := [member for member in self._members if self._victim in member.claims]:
                await self._stop(*owners, is_crash=cause == "crashing")
                await self._sleep(*((32, 45) if cause == "crashing" else (1, 30)))
                self._start()

    async def crash_loop(self) -> None:
        await self.exit_loop("crashing")

    async def hung_rebalance(self) -> None:
        self._member_count += 1
        self._start()
        await self._hold("rebalancing")

    async def open_transaction(self) -> None:
        self._is_read_committed = True
        producer = await self._begin_transaction()
        self._plant("transaction")
        await asyncio.sleep(PROBLEM_S)
        await producer.end(is_commit=self._rng.random() < 0.5)
        self._repair()

    async def deleted_records(self) -> None:
        async def delete() -> None:
            topics = [{"name": self.topic, "partitions": [{"partition_index": self._victim, "offset": -1}]}]
            connection = await self._operator.leader((self.topic, self._victim))
            response = await connection.request("delete_records", 2, topics=topics, timeout_ms=5_000)
            check_error(response.topics[0].partitions[0].error_code, LEADER_ERRORS, "DeleteRecords")

        await self._stop(*self._members)
        self.truth.change(self._simulation.now_s, "stopped", is_planted=False)
        self.truth.planted.add("deleted")
        await self._sleep(30, 60)
        self._plant("deleted")
        await self._operator.retry(delete)

    async def slow(self) -> None:
        self._capacity = self._rng.randint(1, self._rate * 2 // 3)
        self.truth.change(self._simulation.now_s, "slow", is_planted=False)

    async def slow_by_partition(self) -> None:
        self._capacity = self._rate // 2
        self._plant("starved")

    async def slow_then_stuck(self) -> None:
        self._capacity = self._rate // 2
        self.truth.change(self._simulation.now_s, "slow", is_planted=False)
        await self._sleep(100, 200)
        self._plant(self._rng.choice(("retrying", "blocked")))

    async def skew(self) -> None:
        self._capacity = self._rate + 2
        self.rates[self._victim] *= self._rng.randint(3, 5)
        self.truth.change(self._simulation.now_s, "slow", is_planted=False)

    async def keeping_pace(self) -> None:
        self._capacity, self.burst = self._rate, self._rate * self._rng.randint(40, 60)
        self._plant("keeping pace")

    async def large_backlog(self) -> None:
        self._capacity, self.burst = 2 * self._rate, self._rate * self._rng.randint(120, 200)
        self._plant("catching up")

    # Healthy behaviour

    async def idle(self) -> None:
        await self._sleep(0, 100)
        rates, self.rates = self.rates, [0] * len(self.rates)
        await self._sleep(200, 500)
        self.rates = rates

    async def rare_commits(self) -> None:
        """Commits every 5 minutes from the start."""

    async def bursts(self) -> None:
        self._capacity = 3 * self._rate
        self.truth.change(self._simulation.now_s, "catching up", is_planted=False)
        while True:
            ticks = self._rng.randint(3, 25)  # to work the burst off
            self.burst = 2 * self._rate * ticks
            await self._sleep(TICK_S * (ticks + 3), TICK_S * (ticks + 12))

    async def deployments(self) -> None:
        self._commit_ticks = 1
        self.truth.change(self._simulation.now_s, "leaving", is_planted=False)
        while True:
            await self._restart_each()
            await self._sleep(200, 400)

    async def rare_transactions(self) -> None:
        """Between the transactions, the lag consists of markers and aborted records."""
        self._is_read_committed, self.rates = True, [0] * len(self.rates)
        for is_commit in itertools.cycle((True, False)):
            producer = await self._begin_transaction()
            await self._sleep(1, 20)
            await producer.end(is_commit=is_commit)
            await self._sleep(150, 250)


PROBLEMS = (
    *("retrying", "retrying_across_deployment", "retrying_on_quiet_topic", "retrying_past_transaction", "blocked"),
    *("rejected", "unassigned", "stopped", "stopped_to_skip_record", "exit_loop", "crash_loop", "hung_rebalance"),
    *("open_transaction", "deleted_records", "slow", "slow_then_stuck", "skew", "keeping_pace", "large_backlog"),
    "slow_by_partition",
)
HEALTHY = ("idle", "rare_commits", "bursts", "deployments", "rare_transactions")
