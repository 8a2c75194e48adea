"""aiokafka adapter, running an event loop in a background thread.

aiokafka is not safe for exactly-once processing in a group: it cannot fetch stable offsets, commits without member
metadata and may rejoin during a transaction. The adapter therefore assigns all partitions manually, and its producer
waits at startup until the previous instance's transaction has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaError

from tests.support.history.clients.base import (
    POLL_TIMEOUT_S,
    TRANSACTION_TIMEOUT_MS,
    AbortableError,
    FatalClientError,
    InputRecord,
    TransformClient,
    TransformOptions,
)
from tests.support.loop_thread import LoopThread

CALL_TIMEOUT_S = 30.0
_T = TypeVar("_T")


class AioClient(TransformClient):
    """aiokafka client. Initializes the producer before fetching committed offsets."""

    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        self._thread = LoopThread(CALL_TIMEOUT_S)
        self._sent: list[tuple[asyncio.Future[Any], Callable[[int], None]]] = []
        self._call(self._start())

    async def _start(self) -> None:
        options = self.options
        self._producer = AIOKafkaProducer(
            bootstrap_servers=options.bootstrap,
            transactional_id=options.worker,
            transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
            retry_backoff_ms=50,
        )
        await self._producer.start()
        self._consumer = AIOKafkaConsumer(
            bootstrap_servers=options.bootstrap,
            group_id=options.group,
            isolation_level="read_committed",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            retry_backoff_ms=50,
        )
        await self._consumer.start()
        self._consumer.assign([TopicPartition(options.source, number) for number in range(options.partitions)])

    def poll(self, limit: int) -> list[InputRecord]:
        found = self._call(self._consumer.getmany(timeout_ms=int(POLL_TIMEOUT_S * 1000), max_records=limit))
        return [
            InputRecord(item.partition, item.offset, item.value.decode())
            for records in found.values()
            for item in records
        ]

    def begin(self) -> None:
        self._sent.clear()
        self._call(self._producer.begin_transaction())

    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        future = self._call(self._producer.send(self.options.target, value.encode(), partition=partition))
        self._sent.append((future, on_ack))

    def flush(self) -> None:
        """Wait for all acknowledgements, which aiokafka does not do before a commit."""
        sent, self._sent = self._sent, []

        async def gather_acks() -> list[Any]:
            return await asyncio.gather(*(future for future, _ in sent))

        for (_, on_ack), metadata in zip(sent, self._call(gather_acks()), strict=True):
            on_ack(metadata.offset)

    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        positions = {TopicPartition(self.options.source, partition): offset for partition, offset in offsets.items()}
        self._call(self._producer.send_offsets_to_transaction(positions, self.options.group))

    def commit(self) -> None:
        self._call(self._producer.commit_transaction())
        self.flush()

    def abort(self) -> None:
        self._call(self._producer.abort_transaction())

    def rewind(self) -> None:
        self._call(self._consumer.seek_to_committed())
        self.on_position_reset([(item.topic, item.partition) for item in self._consumer.assignment()])

    def close(self) -> None:
        self._call(self._consumer.stop())

    def _call(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine, converting failures to AbortableError or FatalClientError."""
        try:
            return self._thread.call(lambda: coroutine)
        except KafkaError as failure:
            manager = self._producer._txn_manager
            if manager is not None and manager.state.name == "ABORTABLE_ERROR":
                raise AbortableError(repr(failure)) from failure
            raise FatalClientError(repr(failure)) from failure
        except (TimeoutError, AssertionError) as failure:
            raise FatalClientError(repr(failure)) from failure
