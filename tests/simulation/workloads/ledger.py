"""A partition with one producer, whose complete content is therefore known in advance."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from tests.simulation.client import LEADER_ERRORS, Client, check_error
from tests.simulation.runtime.kernel import Violation
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import list_offset
from tests.support.checkers.history.model import Partition
from tests.support.formats import batches
from tests.support.formats.batches import Record

LATEST, EARLIEST = -1, -2


class Ledger:
    """Writes to a new partition, and remembers what each offset must contain.

    Attributes:
        records: By offset, including those that have not been acknowledged yet.
        sizes: The size of each batch, at the offset of its last record, and 0 at the other offsets.
        acknowledged_count: The offset after the last acknowledged record.
    """

    def __init__(self, simulation: Simulation, partition: Partition) -> None:
        self._simulation = simulation
        self.partition = partition
        self.records: list[Record] = []
        self.sizes: list[int] = []
        self.acknowledged_count = 0
        self._producer = Producer(Client(simulation, f"{self} producer"))

    def __str__(self) -> str:
        return "{}-{}".format(*self.partition)

    async def append(self, records: Sequence[Record], codec: int = batches.NONE) -> None:
        """Append one batch. Retries."""
        batch = await self._producer.enqueue(self.partition, records, codec=codec)
        self._expect(records, len(batch.data))
        await self._producer.flush()
        if batch.offset == len(self.records) and self._was_emptied_before_restart():
            # Like Kafka's ProducerStateManager.truncateAndReload, startup forgets the producers of an emptied log.
            self._expect([replace(record) for record in records], len(batch.data))
            self._simulation.timeline.counts["retry of a deleted batch after a restart"] += 1
        elif batch.offset != self.acknowledged_count:
            raise Violation(f"{self} stored a batch at offset {batch.offset} instead of {self.acknowledged_count}")
        self.acknowledged_count = len(self.records)

    def _was_emptied_before_restart(self) -> bool:
        """Return whether a single node logged the deletion of all records before its process last started or ended."""
        simulation, fields = self._simulation, {f"partition={self}", f"log_start_offset={len(self.records)}"}
        events = (event for event in simulation.timeline.events if event.time_s < simulation.nodes[0].changed_s)
        return not simulation.is_cluster and any(fields <= set(event.text.split()) for event in events)

    def _expect(self, records: Sequence[Record], batch_bytes: int) -> None:
        for offset, record in enumerate(records, len(self.records)):
            record.offset = offset
        self.records += records
        self.sizes += [0] * (len(records) - 1) + [batch_bytes]

    def check(self, fetched: Sequence[Record], offset: int, *, allows_gaps: bool = False) -> None:
        """Raise Violation unless a fetch from an offset has returned the written records, in order."""
        for record in fetched:
            if record.offset < offset or (record.offset > offset and not allows_gaps):
                raise Violation(f"{self} returned offset {record.offset} instead of {offset}")
            if [record] != (written := self.records[record.offset : record.offset + 1]):
                raise Violation(f"{self} returned {record} instead of {written}")
            offset = record.offset + 1

    async def list_offset(self, client: Client, timestamp: int) -> int:
        """Look up an offset. Retries."""
        return await client.retry(lambda: list_offset(client, self.partition, timestamp))

    async def delete_records(self, client: Client, offset: int) -> int:
        """Delete the records before an offset, and return the reported log start offset. Retries."""
        topic, index = self.partition
        topics = [{"name": topic, "partitions": [{"partition_index": index, "offset": offset}]}]

        async def attempt() -> int:
            connection = await client.leader(self.partition)
            response = await connection.request("delete_records", 2, topics=topics, timeout_ms=5_000)
            [row] = response.topics[0].partitions
            check_error(row.error_code, LEADER_ERRORS, f"DeleteRecords of {self} before {offset}")
            return row.low_watermark

        return await client.retry(attempt)
