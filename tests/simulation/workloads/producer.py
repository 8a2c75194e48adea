"""A producer that batches, pipelines and retries as the Java client does."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from operator import attrgetter

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, LEADER_ERRORS, Client, Connection, Retriable, check_error
from tests.simulation.workloads.records import fetch
from tests.support.checkers.history.model import Partition
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Record

MAX_IN_FLIGHT = 5
"""The number of batches of each producer that a partition must recognize as duplicates."""


class Rejected(Exception):
    """A request has failed with an error that the workload expects. An earlier attempt may have taken effect."""

    def __init__(self, code: int) -> None:
        super().__init__(ErrorCode(code).name)
        self.code = code


@dataclass(eq=False)
class ProducerBatch:
    """An encoded batch. `offset` is its base offset once it has been acknowledged."""

    partition: Partition
    records: Sequence[Record]
    data: bytes
    offset: int | None = None
    first_sent_ms: float = math.inf


class Producer:
    """A producer with acks=all and unlimited retries, which one task uses.

    It treats OUT_OF_ORDER_SEQUENCE_NUMBER for its oldest batch as a violation, because the broker has lost either
    records or its state. Pass that error in `expected` if the workload can cause this, for example by deleting a topic.
    See `_find_forgotten` for the one exception.

    Args:
        expected: The errors of a partition that raise Rejected.
        is_idempotent: If False, retries may duplicate and reorder records.

    Attributes:
        on_acknowledged: Called for each batch as soon as its acknowledgement has been processed.
    """

    transactional_id: str | None = None
    produce_version = 11
    retriable_errors = LEADER_ERRORS

    def __init__(self, client: Client, *, expected: Collection[int] = (), is_idempotent: bool = True) -> None:
        self.client = client
        self.producer_id = self.epoch = -1
        self.on_acknowledged: Callable[[ProducerBatch], None] = lambda batch: None
        self._expected = expected
        self._is_idempotent = is_idempotent
        self._sequences: Counter[Partition] = Counter()
        self._queues: dict[Partition, list[ProducerBatch]] = defaultdict(list)  # from the oldest unacknowledged batch

    async def send(self, partition: Partition, records: Sequence[Record], *, codec: int = batches.NONE) -> int:
        """Append one batch and return its base offset. Retries."""
        batch = await self.enqueue(partition, records, codec=codec)
        await self.flush()
        return batch.offset

    async def enqueue(
        self, partition: Partition, records: Sequence[Record], *, codec: int = batches.NONE
    ) -> ProducerBatch:
        """Add a batch to those that `flush` sends. Obtains a producer id first if necessary."""
        if self._is_idempotent and self.producer_id < 0:
            await self.init()
        data = batches.build(
            records,
            codec=codec,
            attributes=0 if self.transactional_id is None else batches.TRANSACTIONAL,
            producer_id=self.producer_id,
            producer_epoch=self.epoch,
            base_sequence=self._sequences[partition] if self._is_idempotent else -1,
        )
        self._sequences[partition] += len(records)
        self._queues[partition].append(batch := ProducerBatch(partition, records, data))
        return batch

    async def init(self) -> None:
        """Obtain a new producer id. Retries."""

        async def attempt() -> int:
            connection = await self.client.any_broker()
            response = await connection.request("init_producer_id", 4, transactional_id=None)
            check_error(response.error_code, COORDINATOR_ERRORS, "InitProducerId")
            return response.producer_id

        self.start_epoch(await self.client.retry(attempt), 0)

    def start_epoch(self, producer_id: int, epoch: int) -> None:
        """Restart the sequences, and drop the unacknowledged batches."""
        self.producer_id, self.epoch = producer_id, epoch
        self._sequences.clear()
        self._queues.clear()

    async def flush(self) -> None:
        """Send the enqueued batches until all are acknowledged.

        Raises:
            Rejected: The unacknowledged batches have been dropped. Without a transactional id, so has the producer id.
        """
        try:
            while any(self._queues.values()):
                await self.client.retry(self._send_window)
        except Rejected:
            self._queues.clear()
            if self.transactional_id is None:
                self.start_epoch(-1, -1)
            raise

    async def _send_window(self) -> None:
        """Send the oldest batches of each partition, with the n-th of each in the n-th request to its leader."""
        requests: dict[tuple[int, Connection], list[ProducerBatch]] = defaultdict(list)
        failures: list[Retriable] = []
        for partition, queue in self._queues.items():
            if not queue:
                continue
            try:
                connection = await self.client.leader(partition)
            except Retriable as failure:
                failures.append(failure)
                continue
            for index, batch in enumerate(each for each in queue[:MAX_IN_FLIGHT] if each.offset is None):
                requests[index, connection].append(batch)
        sent = (self.request(connection, request) for (_, connection), request in requests.items())
        for request, rows in zip(requests.values(), await asyncio.gather(*sent, return_exceptions=True), strict=True):
            for batch in request:
                try:
                    if isinstance(rows, BaseException):
                        raise rows
                    await self._complete(batch, rows[batch.partition])
                except Retriable as failure:
                    failures.append(failure)
        if failures:
            raise failures[0]

    async def request(self, connection: Connection, request: Sequence[ProducerBatch]) -> dict[Partition, Struct]:
        """Send one Produce request, and return the unchecked rows of the response."""
        topics = defaultdict(list)
        for batch in request:
            batch.first_sent_ms = min(batch.first_sent_ms, self.client.simulation.now_ms())
            topics[batch.partition[0]].append({"index": batch.partition[1], "records": batch.data})
        response = await connection.request(
            "produce",
            self.produce_version,
            transactional_id=self.transactional_id,
            acks=-1,
            timeout_ms=5_000,
            topic_data=[{"name": name, "partition_data": rows} for name, rows in topics.items()],
        )
        return {(topic.name, row.index): row for topic in response.responses for row in topic.partition_responses}

    async def _complete(self, batch: ProducerBatch, row: Struct) -> None:
        queue = self._queues[batch.partition]
        what = f"Produce of {self.client.name} to {batch.partition} ({row.error_message})"
        if row.error_code == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER and batch is not queue[0]:
            raise Retriable(f"{what}: an earlier batch has failed")
        if row.error_code == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER:
            batch.offset = await self._find_forgotten(batch)
        if batch.offset is None:
            if check_error(row.error_code, self.retriable_errors, what, expected=self._expected):
                raise Rejected(row.error_code)
            batch.offset = row.base_offset
        self.on_acknowledged(batch)
        while queue and queue[0].offset is not None:
            del queue[0]

    async def _find_forgotten(self, batch: ProducerBatch) -> int | None:
        """Return the offset of a batch that the log contains, but that a restarted single node need not recognize.

        Kafka's producer snapshot has only the last batch of each producer, so this requires that the next batch was
        stored before the restart. A stock client would bump its epoch and write a duplicate, or abort its transaction.
        """
        simulation, later = self.client.simulation, self._queues[batch.partition][1:]
        if simulation.is_cluster or all(each.first_sent_ms > simulation.nodes[0].started_ms for each in later):
            return None
        identify, offset = attrgetter("producer_id", "producer_epoch", "base_sequence"), 0
        wanted, following = (identify(batches.parse(each.data)[0]) for each in (batch, later[0]))
        base_offset = None
        while True:
            fetched = await fetch(self.client, batch.partition, offset, is_committed=False, max_wait_ms=500)
            for stored in batches.parse(fetched.row.records or b""):
                if identify(stored) == wanted:
                    base_offset = stored.base_offset
                elif identify(stored) == following:
                    simulation.timeline.counts["producer: batch in flight forgotten in a restart"] += 1
                    return base_offset
            if (offset := fetched.next_offset) >= fetched.row.high_watermark:
                return None
