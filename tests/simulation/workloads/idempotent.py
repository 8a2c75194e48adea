"""Pipelining producers, consumers with fetch sessions, and the real-time order of end offsets."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from contextlib import suppress
from functools import partial

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Connection, Retriable, check_error
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.producer import MAX_IN_FLIGHT, Producer, ProducerBatch
from tests.simulation.workloads.recorder import Recorder
from tests.support.checkers.history.model import Partition
from tests.support.clients.raw_client import fetch_row, fetch_values

LATEST_TIMESTAMP = -1
PROBE_TIMEOUT_S = 3.0
MAX_REQUEST_GAP_S = 0.01
MAX_RETRY_AGE_MS = 600_000
"""Far less than producer.id.expiration.ms."""


class IdempotentWorkload(Workload):
    name = "idempotent"
    probability = 0.6

    async def set_up(self) -> None:
        self._recorder = Recorder(self, self.name, self.rng.randint(1, 4))
        self._large_probability = self.rng.choice((0, 0.01, 0.04))
        await self._recorder.create_topic()

    async def run(self) -> None:
        # While a deposed leader keeps the clients that do not refresh their metadata, the others use the new one.
        await asyncio.gather(
            self._produce("refreshing producer", 1.5, refresh_probability=0.3),
            self._produce("producer", self.rng.choice((1.5, 10))),
            self._produce("non-idempotent producer", 5, is_idempotent=False),
            self._recorder.consume("reader", is_committed=self.rng.random() < 0.3),
            *(self._probe_end_offsets(node.id) for node in self.simulation.nodes),
            *(self._produce_to_broker(node.id) for node in self.simulation.nodes if self.simulation.is_cluster),
        )

    async def _produce(
        self, name: str, interval_s: float, *, refresh_probability: float = 0, is_idempotent: bool = True
    ) -> None:
        producer = Producer(Client(self.simulation, name), is_idempotent=is_idempotent)
        self._recorder.add_producer(producer, is_idempotent=is_idempotent)
        latest: dict[Partition, deque[ProducerBatch]] = defaultdict(partial(deque, maxlen=MAX_IN_FLIGHT))
        while True:
            is_last = self.scenario.is_ending
            if self.rng.random() < refresh_probability:
                producer.client.forget_metadata()
            if is_idempotent and latest and (is_last or self.rng.random() < 0.3):
                batches = self.rng.choice(list(latest.values()))
                batch = self.rng.choice(batches)
                await self._retry_late(producer, batch, is_latest=batch is batches[-1])
            for _ in range(self.rng.choice((1, 1, 1, 3, 9))):
                batch = await self._recorder.enqueue(producer, large_probability=self._large_probability)
                latest[batch.partition].append(batch)
            await producer.flush()
            if is_last:
                return
            await self.think(interval_s)

    async def _retry_late(self, producer: Producer, batch: ProducerBatch, *, is_latest: bool) -> None:
        """Send an acknowledged batch again, as if its response had been lost."""
        if self.simulation.now_ms() - batch.records[0].timestamp > MAX_RETRY_AGE_MS:
            return
        what = f"the retry of {producer.client.name}'s batch at {batch.offset} of {batch.partition}"

        async def attempt() -> None:
            row = (await producer.request(await producer.client.leader(batch.partition), [batch]))[batch.partition]
            # A single node restarts from Kafka's producer snapshot, which has only the last batch of each producer.
            has_restarted = (
                not self.simulation.is_cluster and self.simulation.nodes[0].started_ms >= batch.records[0].timestamp
            )
            expected = [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER] if has_restarted and not is_latest else []
            if check_error(row.error_code, LEADER_ERRORS, what, expected=expected):
                return self.count("idempotent: batch forgotten in a restart")
            if row.base_offset != batch.offset:
                raise Violation(f"{what} was acknowledged at {row.base_offset}")

        await producer.client.retry(attempt)
        self.count("idempotent: late retry")

    async def _produce_to_broker(self, node_id: int) -> None:
        """Send pairs of overlapping requests to one broker, like a client with arbitrarily old metadata."""
        client = Client(self.simulation, f"producer of broker {node_id}")

        async def send(connection: Connection, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            self._recorder.add_producer(producer := Producer(client, is_idempotent=False), is_idempotent=False)
            batches = [await self._recorder.enqueue(producer, each) for each in self._recorder.partitions]
            rows = await producer.request(connection, batches)
            for batch in batches:
                row = rows[batch.partition]
                if not check_error(row.error_code, (), f"Produce of {client.name}", expected=LEADER_ERRORS):
                    batch.offset = row.base_offset
                    producer.on_acknowledged(batch)

        while not self.scenario.is_ending:
            with suppress(Retriable):
                connection = await client.connect(node_id)
                await asyncio.gather(send(connection, 0), send(connection, self.rng.uniform(0, MAX_REQUEST_GAP_S)))
            await self.think(2)

    async def _probe_end_offsets(self, node_id: int) -> None:
        """Ask one broker about all partitions, like a client with arbitrarily old metadata."""
        client = Client(self.simulation, f"end offset probe {node_id}")
        while not self.scenario.is_ending:
            with suppress(Retriable):
                await self.rng.choice((self._list_offsets, self._fetch_at_end))(client, node_id)
            await self.think(1.5)

    async def _list_offsets(self, client: Client, node_id: int) -> None:
        connection, known = await client.connect(node_id), dict(self._recorder.end_offsets)
        rows = [{"partition_index": index, "timestamp": LATEST_TIMESTAMP} for _, index in known]
        response = await connection.request(
            "list_offsets",
            8,
            PROBE_TIMEOUT_S,
            replica_id=-1,
            isolation_level=self.rng.randint(0, 1),
            topics=[{"name": self.name, "partitions": rows}],
        )
        for row in response.topics[0].partitions:
            self._check_end_offset(
                f"ListOffsets of broker {node_id}", row.partition_index, row.error_code, row.offset, known
            )

    async def _fetch_at_end(self, client: Client, node_id: int) -> None:
        connection, known = await client.connect(node_id), dict(self._recorder.end_offsets)
        rows = [fetch_row(index, offset, partition_max_bytes=1) for (_, index), offset in known.items()]
        values = fetch_values([{"topic": self.name, "partitions": rows}], version=12)
        for row in (await connection.request("fetch", 12, PROBE_TIMEOUT_S, **values)).responses[0].partitions:
            self._check_end_offset(
                f"Fetch of broker {node_id}", row.partition_index, row.error_code, row.high_watermark, known
            )

    def _check_end_offset(self, what: str, index: int, code: int, offset: int, known: dict[Partition, int]) -> None:
        """Compare a response with the end offsets that were known when its request was sent."""
        partition = (self.name, index)
        what = f"{what} for {partition}, which had reached offset {known[partition]},"
        if check_error(code, (), what, expected=LEADER_ERRORS):
            return
        if offset < known[partition]:
            raise Violation(f"{what} returned the end offset {offset}")
        self._recorder.observe_end_offset(partition, offset)

    async def verify(self) -> None:
        for partition, records in (await self._recorder.verify(is_committed=True)).items():
            if (end_offset := records[-1].offset + 1 if records else 0) < self._recorder.end_offsets[partition]:
                raise Violation(
                    f"{partition} ends at {end_offset}, but had reached {self._recorder.end_offsets[partition]}"
                )
