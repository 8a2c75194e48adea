"""Transactional ids and producer ids expire early during faults. The other workloads and checks must not notice."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

from odradek.broker.runtime import state_budget
from tests.simulation.client import COORDINATOR_ERRORS, Client, Retriable, check_error
from tests.simulation.runtime.kernel import NS_PER_S
from tests.simulation.settings import MIB
from tests.simulation.workloads.coordinators import CoordinatorWorkload
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.recorder import Recorder
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.simulation.workloads.transactions import transact

BUDGET_BYTES = 32 * MIB
ID_COUNT = 12
ID_INTERVAL_S = 3
MAX_SET_UP_AND_END_S = 1_500
EXPIRY_TIMEOUT_S = 120


class EarlyExpiryWorkload(CoordinatorWorkload):
    """Creates ids long before the scenario, so that they reach the minimum idle time one after another during it.

    That time exceeds the whole scenario, because the other clients retry without a limit.
    """

    name = "early-expiry"
    probability = 0.3

    def draw_properties(self) -> dict[str, object]:
        self._min_idle_s = round(self.scenario.options.duration_s) + MAX_SET_UP_AND_END_S
        budget = {"odradek.state.memory.bytes": BUDGET_BYTES, "odradek.state.min.idle.ms": self._min_idle_s * 1000}
        return super().draw_properties() | budget

    async def prepare(self) -> None:
        # The brokers act as if the budget were nearly full. A full one would reject the state of other workloads.
        state_budget.EXPIRY_START_FRACTION = state_budget.EXPIRY_END_FRACTION = state_budget.MIN_EXPIRING_FRACTION = 0
        simulation, self.recorder = self.simulation, Recorder(self, self.name, 2)
        await simulation.start_nodes()
        await self.recorder.create_topic()
        started_s, self._producers = simulation.now_s, []
        for number in range(ID_COUNT):
            await self.run_transaction(f"{self.name}-{number}")
            self._producers.append(await self.run_producer(f"{self.name} producer {number}"))
            await asyncio.sleep(ID_INTERVAL_S)
        for node in simulation.nodes:
            node.terminate()
        for node in simulation.nodes:
            await node.wait_for_exit()
        expiry_s = started_s + self._min_idle_s
        simulation.kernel.now_ns = round(expiry_s - self.rng.uniform(5, 40)) * NS_PER_S

    async def run(self) -> None:
        """Use every other id again, before or after its expiry."""
        for number in range(0, ID_COUNT, 2):
            await self.think(10)
            await self.send(self._producers[number])
            with suppress(Rejected):  # `transact` has checked the reason
                await self.run_transaction(f"{self.name}-{number}")

    async def verify(self) -> None:
        client = Client(self.simulation, f"{self.name} verifier")
        idle_ids = {f"{self.name}-{number}" for number in range(1, ID_COUNT, 2)}

        async def check_expired() -> None:
            for node in self.simulation.nodes:
                response = await (await client.connect(node.id)).request("list_transactions", 0)
                check_error(response.error_code, COORDINATOR_ERRORS, "ListTransactions")
                if remaining := idle_ids.intersection(row.transactional_id for row in response.transaction_states):
                    raise Retriable(f"{sorted(remaining)} have not expired")

        await client.retry(check_expired, timeout_s=EXPIRY_TIMEOUT_S)
        await self.recorder.verify(is_committed=True)

    async def run_transaction(self, transactional_id: str) -> None:
        """Commit or abort one transaction with a new instance of an id."""
        with closing(Client(self.simulation, f"{transactional_id}/{len(self.recorder.history.producers)}")) as client:
            owner, version = TransactionalId(transactional_id), self.rng.randint(1, 2)
            producer = TransactionalProducer(client, owner, version=version, timeout_ms=30_000)
            self.recorder.add_producer(producer)
            await producer.init()
            is_commit = self.rng.random() < 0.7
            await transact(self, self.recorder, producer, lambda name: self.send(producer, name), is_commit=is_commit)

    async def run_producer(self, name: str) -> Producer:
        """Send one batch with a new producer id."""
        with closing(Client(self.simulation, name)) as client:
            self.recorder.add_producer(producer := Producer(client))
            await self.send(producer)
            return producer

    async def send(self, producer: Producer, transaction: str | None = None) -> None:
        await self.recorder.enqueue(producer, transaction=transaction)
        await producer.flush()
