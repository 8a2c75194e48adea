"""Transactions that commit, abort, time out, are abandoned or are fenced, and consumers of both isolation levels."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress

from tests.simulation.client import TRANSACTION, Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.coordinators import CoordinatorWorkload
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.recorder import Recorder
from tests.simulation.workloads.transactional_producer import FENCING_ERRORS, TransactionalId, TransactionalProducer
from tests.support.checkers.history.model import Transaction, TransactionOutcome

TIMEOUTS_MS = (4_000, 30_000, 30_000)
TIERED_CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": 1, "segment.ms": 3_000}


async def transact(
    workload: Workload,
    recorder: Recorder,
    producer: TransactionalProducer,
    write: Callable[[str], Awaitable[None]],
    *,
    is_commit: bool,
) -> None:
    """Run a transaction, keep its outcome in the history up to date, and check that fencing is neither early nor late.

    Args:
        write: Writes to the transaction whose name it is given.

    Raises:
        Rejected: The producer must abort or be replaced.
    """
    transactions, simulation = recorder.history.transactions, workload.simulation
    name = f"{producer.client.name} transaction {len(transactions)}"
    transactions[name] = Transaction(name, TransactionOutcome.ABORTED)
    workload.record(f"{name} begins: producer_id={producer.producer_id} epoch={producer.epoch}")
    producer.is_outcome_unknown = False
    try:
        await write(name)
        was_fenced = producer.is_fenced
        if is_commit and not was_fenced:
            transactions[name] = Transaction(name, TransactionOutcome.UNKNOWN, simulation.now_s)
        await producer.end(is_commit=is_commit)
    except Rejected as rejection:
        workload.record(f"{name} failed: {rejection}")
        workload.count(f"transaction: {rejection}")
        if not producer.is_outcome_unknown:
            transactions[name] = Transaction(name, TransactionOutcome.ABORTED)
        has_clock_faults = any("clock" in fault.name for fault in workload.scenario.faults)
        if rejection.code in FENCING_ERRORS and not producer.may_be_fenced and not has_clock_faults:
            raise Violation(f"{name} failed with {rejection}, without a timeout or another instance") from None
        raise
    workload.record(f"{name} {'committed' if is_commit else 'aborted'}")
    workload.count(f"transaction: version {producer.version} {'commit' if is_commit else 'abort'}")
    if is_commit:
        if was_fenced:
            raise Violation(f"{name} was committed by a fenced instance")
        transactions[name] = transactions[name]._replace(outcome=TransactionOutcome.COMMITTED)


async def recover(producer: TransactionalProducer) -> bool:
    """Abort after an error, as the Java client does. Return False if the instance must be replaced."""
    with suppress(Rejected):
        await producer.end(is_commit=False)
        if producer.version == 1:
            await producer.init()
        return True
    return False


class TransactionsWorkload(CoordinatorWorkload):
    name = "transactions"

    def draw_properties(self) -> dict[str, object]:
        self._is_tiered = not self.scenario.topology.cluster_size and self.rng.random() < 0.6
        if not self._is_tiered:
            return super().draw_properties()
        interval_ms = round(2_000 * self.scenario.time_scale)
        return super().draw_properties() | {
            "log.initial.task.delay.ms": 0,
            "log.retention.check.interval.ms": interval_ms,
            "remote.log.manager.task.interval.ms": interval_ms,
        }

    async def set_up(self) -> None:
        self._recorder = Recorder(self, self.name, self.rng.choice((1, 1, 2, 2, 4)))
        self._numbers = itertools.count()
        await self._recorder.create_topic(TIERED_CONFIGS if self._is_tiered else None)
        await self.compact_often(TRANSACTION)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as self._tasks:
            for is_slow in [False] * self.rng.randint(1, 2) + [True] * self.rng.choice((0, 3, 3, 4)):
                self._tasks.create_task(self._run_application(is_slow=is_slow))
            self._tasks.create_task(self._produce_without_transactions())
            self._tasks.create_task(self._recorder.consume("committed reader", is_committed=True))
            if self.rng.random() < 0.3:
                self._tasks.create_task(self._recorder.consume("uncommitted reader", is_committed=False))

    async def _run_application(self, *, is_slow: bool) -> None:
        """Run one instance after another. Only the timeout can end the transaction of an id that is given up.

        Half of the transactions of a slow application span faults, segments and other transactions, or time out.
        """
        owner, version = None, 1
        while not self.scenario.is_ending:
            if owner is None or self.rng.random() < 0.2:
                owner, version = TransactionalId(f"id-{next(self._numbers)}"), self.rng.randint(1, 2)
            elif self.rng.random() < 0.1:
                version = 2
            await self._run_instance(await self._start_instance(owner, version), is_slow=is_slow)
        if owner is not None:  # the coordinator must still work for this id
            producer = await self._start_instance(owner, version)
            while not await self._transact(producer, is_last=True):
                producer = await self._start_instance(owner, version)

    async def _start_instance(self, owner: TransactionalId, version: int) -> TransactionalProducer:
        client = Client(self.simulation, f"{owner.name}/{next(self._numbers)}")
        producer = TransactionalProducer(client, owner, version=version, timeout_ms=self.rng.choice(TIMEOUTS_MS))
        self._recorder.add_producer(producer)
        await producer.init()
        return producer

    async def _run_instance(self, producer: TransactionalProducer, *, is_slow: bool) -> None:
        """Return when the instance has failed or crashed, or is considered dead although it continues as a zombie."""
        while not self.scenario.is_ending:
            transaction = self._tasks.create_task(self._transact(producer, is_slow=is_slow and self.rng.random() < 0.5))
            if self.rng.random() < 0.15:
                await asyncio.wait([transaction], timeout=0.001 * 2000 ** self.rng.random())
                transaction.add_done_callback(lambda _: producer.client.close())
                if self.rng.random() < 0.4:
                    transaction.cancel()
                return
            if not await transaction and not await recover(producer):
                break
            if self.rng.random() < 0.6:  # otherwise the next transaction overtakes the markers
                await self.think(2.5)
        producer.client.close()

    async def _transact(self, producer: TransactionalProducer, *, is_slow: bool = False, is_last: bool = False) -> bool:
        async def write(name: str) -> None:
            for _ in range(self.rng.randint(1, 2) + is_slow):
                was_fenced = producer.is_fenced
                for _ in range(self.rng.randint(1, 3)):
                    await self._recorder.enqueue(producer, transaction=name, large_probability=0.003)
                await producer.flush()
                if was_fenced:
                    raise Violation(f"records of {name} were accepted from a fenced instance")
                if is_slow:
                    await self.scenario.sleep(self.rng.uniform(1, 10))
                elif not is_last and self.rng.random() < 0.6:
                    await asyncio.sleep(self.rng.uniform(3, 7) if self.rng.random() < 0.1 else self.rng.random())

        with suppress(Rejected):
            await transact(self, self._recorder, producer, write, is_commit=is_last or self.rng.random() < 0.7)
            return True
        return False

    async def _produce_without_transactions(self) -> None:
        producer = Producer(Client(self.simulation, "non-transactional producer"))
        self._recorder.add_producer(producer)
        while not self.scenario.is_ending:
            await self._recorder.enqueue(producer)
            await producer.flush()
            await self.think(5)

    async def verify(self) -> None:
        """Reading with read_committed reaches the high watermark only if no transaction hangs."""
        await self._recorder.verify(is_committed=True)
