"""Records what producers and consumers do with one topic, and checks it with the history checker."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence

from tests.simulation.client import Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.durability import find_durable_end_offset
from tests.simulation.workloads.fetcher import Fetcher
from tests.simulation.workloads.producer import Producer, ProducerBatch
from tests.simulation.workloads.records import read_log
from tests.support.checkers.history import model
from tests.support.checkers.history.checker import find_anomalies
from tests.support.checkers.history.model import FinalLog, History, Partition, Read, Session, Write, WriteOutcome
from tests.support.formats import batches
from tests.support.formats.batches import Record

LARGE_VALUE_SIZES = (5_000, 70_000, 300_000)
DURABILITY_CHECK_PROBABILITY = 0.3


def identify(record: Record) -> str:
    """Return a record's value in the history: its unique key, and a checksum of its value."""
    return f"{record.key.decode()} {zlib.crc32(record.value):08x}"


class Recorder:
    """The history of a topic that keeps all its records.

    Attributes:
        end_offsets: The highest end offset of each partition that any client has observed.
    """

    def __init__(self, workload: Workload, topic: str, partition_count: int) -> None:
        self._workload, self._rng, self._simulation = workload, workload.rng, workload.simulation
        self.topic = topic
        self.partitions = [(topic, index) for index in range(partition_count)]
        self.history = History()
        self.end_offsets = dict.fromkeys(self.partitions, 0)
        self._writes: dict[str, Write] = {}

    async def create_topic(self, overrides: Mapping[str, object] | None = None) -> None:
        configs = {
            "cleanup.policy": "delete",
            "retention.ms": -1,
            "retention.bytes": -1,
            "segment.ms": self._rng.choice((2_000, 20_000, 10**9)),
            "compression.type": self._rng.choice(("producer", "producer", "producer", *batches.CODECS)),
            **(overrides or {}),
        }
        client = Client(self._simulation, f"{self.topic} admin")
        await client.create_topic(self.topic, len(self.partitions), configs)
        await client.retry(lambda: client.leader(self.partitions[0]))
        self._topic_id = client.topic_ids[self.topic]

    def add_producer(self, producer: Producer, *, is_idempotent: bool = True) -> None:
        name = producer.client.name
        self.history.producers[name] = model.Producer(name, may_repeat=not is_idempotent, is_ordered=is_idempotent)
        producer.on_acknowledged = self._record_acknowledgement

    async def enqueue(
        self,
        producer: Producer,
        partition: Partition | None = None,
        *,
        values: Sequence[bytes] = (),
        transaction: str | None = None,
        large_probability: float = 0,
    ) -> ProducerBatch:
        """Enqueue a batch with a random codec. The partition and the values are also random unless they are given."""
        rng, name, records = self._rng, producer.client.name, []
        partition = partition or rng.choice(self.partitions)
        size = rng.choice(LARGE_VALUE_SIZES) if rng.random() < large_probability else 10
        for value in values or [rng.randbytes(rng.randrange(size)) for _ in range(rng.randint(1, 3))]:
            record = Record(value, f"{name}/{len(self._writes)}".encode(), timestamp=self._simulation.now_ms())
            write = Write(name, partition, identify(record), WriteOutcome.UNKNOWN, transaction=transaction)
            self._writes[write.value] = write
            records.append(record)
        return await producer.enqueue(partition, records, codec=rng.choice((batches.NONE, rng.randrange(5))))

    def _record_acknowledgement(self, batch: ProducerBatch) -> None:
        for offset, value in enumerate(map(identify, batch.records), batch.offset):
            self._writes[value] = self._writes[value]._replace(outcome=WriteOutcome.ACKNOWLEDGED, offset=offset)
        self.observe_end_offset(batch.partition, batch.offset + len(batch.records))

    def observe_end_offset(self, partition: Partition, offset: int) -> None:
        if offset <= self.end_offsets[partition]:
            return
        self.end_offsets[partition] = offset
        if (database := self._simulation.database) is not None and self._rng.random() < DURABILITY_CHECK_PROBABILITY:
            durable_offset = find_durable_end_offset(database, self._topic_id, partition[1])
            if durable_offset < offset:
                raise Violation(f"{partition} has reached offset {offset}, but is only stored up to {durable_offset}")

    async def consume(self, name: str, *, is_committed: bool) -> None:
        """Follow all partitions, until the scenario is ending and the records written until then have been read."""
        fetcher = Fetcher(Client(self._simulation, name), self.partitions, is_committed=is_committed)
        sessions = {partition: f"{name} of {partition[1]}" for partition in self.partitions}
        self.history.sessions |= {each: Session(each, partition, is_committed) for partition, each in sessions.items()}

        async def poll(partitions: Sequence[Partition]) -> None:
            known, positions = dict(self.end_offsets), dict(fetcher.positions)
            for partition, fetched in await fetcher.client.retry(lambda: fetcher.poll(partitions)):
                # As in Kafka, only a claim that there are no further records must be up to date.
                if (end_offset := fetched.row.high_watermark) <= positions[partition] and end_offset < known[partition]:
                    raise Violation(f"{name} got high watermark {end_offset} of {partition} after {known[partition]}")
                self.observe_end_offset(partition, end_offset)
                now_s = self._simulation.now_s
                self.history.reads += [Read(sessions[partition], r.offset, identify(r), now_s) for r in fetched.records]

        while not self._workload.scenario.is_ending:
            await poll([each for each in self.partitions if self._rng.random() < 0.9])
            await self._workload.think(20 if self._rng.random() < 0.02 else 0.7)
        end_offsets = dict(self.end_offsets)
        while any(fetcher.positions[each] < end_offsets[each] for each in self.partitions):
            await poll(self.partitions)

    async def verify(self, *, is_committed: bool = False) -> dict[Partition, list[Record]]:
        """Read the final logs, check the history, and return the logs as read with the isolation level."""
        client = Client(self._simulation, f"{self.topic} final reader")
        for isolation in (False, True) if is_committed else (False,):
            logs = {each: await read_log(client, each, is_committed=isolation) for each in self.partitions}
            for partition, records in logs.items():
                self.history.logs.append(
                    FinalLog(partition, isolation, tuple((r.offset, identify(r)) for r in records))
                )
        self.history.writes = list(self._writes.values())
        if anomalies := find_anomalies(self.history):
            raise Violation("\n".join(map(str, anomalies[:10])))
        return logs
