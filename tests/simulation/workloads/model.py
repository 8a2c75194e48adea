"""Makes one change at a time, so that the correct response to every read is known, and compares the two."""

from __future__ import annotations

import asyncio

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import (
    COORDINATOR_ERRORS,
    GROUP,
    LEADER_ERRORS,
    TRANSACTION,
    Client,
    Retriable,
    check_error,
)
from tests.simulation.model.log import NO_TRANSACTION, LogModel, Transaction
from tests.simulation.model.offsets import GroupModel
from tests.simulation.model.reads import LogReader, SessionReader
from tests.simulation.workloads.coordinators import CoordinatorWorkload
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.producer import MAX_IN_FLIGHT, Producer
from tests.simulation.workloads.records import produce
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

TOPIC = "model"
PARTITION_WEIGHTS = (4, 1)
OPERATION_WEIGHTS = {
    "produce": 4,
    "transact": 5,
    "end_transaction": 3,
    "resend": 1,
    "commit_offset": 1,
    "poll": 0.3,
    "delete_records": 0.2,
}
FOCUS_WEIGHT = 3
MAX_UNSTABLE_OFFSETS = 30
"""Keeps open transactions within retention.bytes."""


class ModelWorkload(CoordinatorWorkload):
    """Tolerates only faults that neither delay a request beyond its retry nor leave a deposed leader running."""

    name = "model"

    def is_applicable(self) -> bool:
        return self.scenario.focus is not None

    def draw_properties(self) -> dict[str, object]:
        return super().draw_properties() | {
            "remote.fetch.max.wait.ms": 500,
            # In a full cache, each seek would wait for the lease of a chunk that an earlier fetch has read partly.
            "remote.log.index.file.cache.total.size.bytes": 1 << 30,
        }

    async def set_up(self) -> None:
        rng, simulation, partition_count = self.rng, self.simulation, len(PARTITION_WEIGHTS)
        self._client = client = Client(simulation, "model client")
        if not simulation.is_cluster:
            client.timeout_s = 1.5  # or one power failure would stop the workload for most of the scenario
        configs = {
            "internal.segment.bytes": rng.choice((600, 1_500, 3_000)),
            "index.interval.bytes": rng.choice((0, 200, 4_096)),
            "delete.retention.ms": rng.choice((0, 1_000, 4_000)),
            **self.scenario.focus.topic_configs,
        }
        await client.create_topic(TOPIC, partition_count, configs)
        await self.compact_often(GROUP)
        await self.compact_often(TRANSACTION)
        self._key_count = rng.choice((5, 20, 60))
        self._logs = [LogModel(simulation, (TOPIC, index), configs) for index in range(partition_count)]
        self._groups = [GroupModel(self.scenario, client, f"model-{number}", TOPIC, self._logs) for number in range(2)]
        self._sessions = [
            SessionReader(Client(simulation, f"model {level}"), self._logs, is_committed=level == "read_committed")
            for level in ("read_uncommitted", "read_committed")
        ]
        self._producers = [Producer(client) for _ in range(3)]
        self._transactional_producers = [
            TransactionalProducer(client, TransactionalId(f"model-{number}"), version=version, timeout_ms=900_000)
            for number, version in enumerate((1, 2, rng.choice((1, 2))))
        ]
        self._transactions: dict[TransactionalProducer, Transaction] = {}
        for producer in self._transactional_producers:
            await producer.init()

    async def run(self) -> None:
        """A round is about as long as the intervals of log maintenance, so the reads meet each of its results."""
        weights = {name: weight * self.rng.choice((0.3, 1, 1)) for name, weight in OPERATION_WEIGHTS.items()}
        weights[self.scenario.focus.operation] += FOCUS_WEIGHT
        while not self.scenario.is_ending:
            for name in self.rng.choices(list(weights), list(weights.values()), k=self.rng.randint(2, 20)):
                started_ms = [node.started_ms for node in self.simulation.nodes]
                await getattr(self, f"_{name}")()
                for log in self._logs:
                    while log.end_offset - log.find_visible_end(is_committed=True) > MAX_UNSTABLE_OFFSETS:
                        await self._end_transaction()
                if started_ms != [node.started_ms for node in self.simulation.nodes]:
                    await self._compare()
            await asyncio.sleep(self.rng.uniform(0.2, 1))
            await self._compare()
        await self._publish()  # the restore of a cluster would fence the open transactions

    async def verify(self) -> None:
        """Also compare after a last restart, because a broker's memory can hide what it has stored wrongly."""
        await self._compare()
        for node in self.simulation.nodes:
            node.terminate()
        for node in self.simulation.nodes:
            await node.wait_for_exit()
        await self.simulation.start_nodes()
        await self._compare()
        await self._publish()

    async def _compare(self) -> None:
        for log in self._logs:
            await LogReader(self._client, log).compare()
        for group in self._groups:
            await self._client.retry(group.compare)
        await self.rng.choice(self._sessions).seek()
        self.count("model: comparison")

    def _choose_log(self) -> LogModel:
        return self.rng.choices(self._logs, PARTITION_WEIGHTS)[0]

    async def _append(self, producer: Producer, log: LogModel, transaction: Transaction = NO_TRANSACTION) -> None:
        rng = self.rng
        records = [
            Record(
                value=None if rng.random() < 0.2 else rng.randbytes(rng.randrange(20)),
                key=b"%d" % rng.randrange(self._key_count),
                headers=rng.choice(((), ((b"header", b"value"),))),
                timestamp=round(self.simulation.now_ms() + rng.randint(-1_500, 300), -2),  # with ties
            )
            for _ in range(rng.randint(1, 4))
        ]
        batch = await producer.enqueue(log.partition, records, codec=rng.choice((batches.NONE, batches.LZ4)))
        await producer.flush()
        self.record(f"producer {producer.producer_id} wrote {len(records)} to {log.partition} at {batch.offset}")
        log.append(batch, transaction)

    async def _produce(self) -> None:
        [producer] = self.rng.choices(self._producers, (10, 3, 1))  # the state of a quiet one must survive for long
        if producer.epoch >= 0 and self.rng.random() < 0.05:
            producer.start_epoch(producer.producer_id, producer.epoch + 1)
        await self._append(producer, self._choose_log())

    async def _resend(self) -> None:
        """Repeat an earlier batch, which must be either recognized or rejected."""
        log, producer_id = self._choose_log(), self.rng.choice(self._producers).producer_id
        sent_ms = {each.batch: each.sent_ms for each in log.entries.values() if each.batch.producer_id == producer_id}
        recent = list(sent_ms)[::-1][: MAX_IN_FLIGHT + 1]
        if not recent or log.may_be_deleted(recent[0].base_offset):
            return
        batch = self.rng.choice(recent)
        rejections = (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.INVALID_PRODUCER_EPOCH)

        async def attempt() -> int:
            row = await produce(self._client, log.partition, batch.raw)
            return -1 if check_error(row.error_code, LEADER_ERRORS, "Produce", expected=rejections) else row.base_offset

        offset = await self._client.retry(attempt)
        # A restarted single node loads only the last batch, which is all that Kafka's
        # ProducerStateManager.writeSnapshot stores.
        has_window = self.simulation.is_cluster or sent_ms[batch] > self.simulation.nodes[0].started_ms
        is_known = (
            batch.producer_epoch == recent[0].producer_epoch and batch in recent[: MAX_IN_FLIGHT if has_window else 1]
        )
        log.require(
            offset == batch.base_offset or (offset < 0 and not is_known), "a retry is recognized", offset, batch
        )

    def _join_transaction(self) -> tuple[TransactionalProducer, Transaction]:
        producer = self.rng.choice(self._transactional_producers)
        return producer, self._transactions.setdefault(producer, Transaction())

    async def _transact(self) -> None:
        producer, transaction = self._join_transaction()
        await self._append(producer, self._choose_log(), transaction)

    async def _end_transaction(self) -> None:
        if not self._transactions:
            return
        producer, outcome = (
            self.rng.choice(list(self._transactions)),
            self.rng.choice(("commit", "abort") * 3 + ("fence",)),
        )
        self.record(f"producer {producer.producer_id}: {outcome}")
        if outcome != "fence":
            await producer.end(is_commit=outcome == "commit")
        # The transaction log does not store the previous epoch, so a reloaded coordinator fences a retried bump.
        if outcome == "fence" or producer.has_lost_epoch_bump:
            producer.start_epoch(-1, -1)
            await producer.init()

        async def wait_for_markers() -> None:
            connection = await self._client.coordinator(TRANSACTION, name := producer.transactional_id)
            [row] = (await connection.request("describe_transactions", 0, transactional_ids=[name])).transaction_states
            check_error(row.error_code, COORDINATOR_ERRORS, "DescribeTransactions")
            if row.transaction_state.startswith("Prepare"):
                raise Retriable(row.transaction_state)

        await asyncio.sleep(0.01)
        await self._client.retry(wait_for_markers)
        transaction = self._transactions.pop(producer)
        transaction.is_open, transaction.is_aborted = False, outcome != "commit"

    async def _commit_offset(self) -> None:
        group = self.rng.choice(self._groups)
        if self.rng.random() < 0.4:
            await group.commit_in(*self._join_transaction())
        else:
            await (group.delete() if self.rng.random() < 0.25 else group.commit())
        await self._client.retry(group.compare)

    async def _delete_records(self) -> None:
        if (log := self._choose_log()).is_compacted:
            return
        # As in Kafka, a restart can forget an open transaction whose records have been deleted.
        offset = min(log.find_visible_end(is_committed=True), log.deleted_offset + self.rng.choice((1, 2, 5, 30)))
        self.record(f"deleting {log.partition} before {offset}")
        start_offset = await Ledger(self.simulation, log.partition).delete_records(self._client, offset)
        log.require(start_offset >= offset, f"DeleteRecords reaches {offset}", start_offset)
        log.deleted_offset = offset

    async def _poll(self) -> None:
        session = self.rng.choice(self._sessions)
        await (session.seek() if self.rng.random() < 0.6 else session.wait_during(self._publish))

    async def _publish(self) -> None:
        """Make new records visible in each partition, at both isolation levels."""
        for log in self._logs:
            await self._append(self._producers[0], log)
        while self._transactions:
            await self._end_transaction()
