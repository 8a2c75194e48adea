"""The aiokafka transform client.

aiokafka is not safe for exactly-once processing in a group: it cannot fetch stable offsets, commits without member
metadata and may rejoin during a transaction. The client therefore assigns all partitions manually, and its producer
waits at startup until the previous instance's transaction has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from aiokafka import TopicPartition
from aiokafka.errors import KafkaError

from tests.support.checkers.history.clients.base import (
    TRANSACTION_TIMEOUT_MS,
    AbortableError,
    FatalClientError,
    TransformClient,
    TransformOptions,
)
from tests.support.clients.stock.aio import AiokafkaConsumer, AiokafkaProducer
from tests.support.clients.stock.base import ConsumerRecord, ProduceRejectedError

CONFIG = {"retry_backoff_ms": 50, "call_timeout_s": 30}


@contextmanager
def classify_errors(producer: AiokafkaProducer | None = None) -> Iterator[None]:
    """Convert failures to FatalClientError, or to AbortableError if `producer` can continue."""
    try:
        yield
    except (KafkaError, ProduceRejectedError) as failure:
        if producer is not None and producer.native._txn_manager.state.name == "ABORTABLE_ERROR":
            raise AbortableError(repr(failure)) from failure
        raise FatalClientError(repr(failure)) from failure
    except (TimeoutError, AssertionError) as failure:
        raise FatalClientError(repr(failure)) from failure


class AioTransactionalProducer(AiokafkaProducer):
    """A transactional producer that reports each acknowledgement."""

    def __init__(self, bootstrap: str, transactional_id: str) -> None:
        super().__init__(bootstrap, transactional_id, transaction_timeout_ms=TRANSACTION_TIMEOUT_MS, **CONFIG)
        self._sent: list[tuple[asyncio.Future[Any], Callable[[int], None]]] = []

    def begin(self) -> None:
        self._sent.clear()
        super().begin()

    def enqueue(self, topic: str, value: str, on_ack: Callable[[int], None], **options: Any) -> None:
        """Send a value without waiting. `flush` passes its offset to `on_ack`."""
        self._sent.append((self.call(self.native.send, topic, value.encode(), **options), on_ack))

    def flush(self) -> None:
        """Wait for all acknowledgements, which aiokafka does not do before a commit."""
        sent, self._sent = self._sent, []
        for future, on_ack in sent:
            on_ack(self.call(asyncio.wait_for, future, None).offset)


class AioClient(TransformClient):
    """aiokafka client. Initializes the producer before fetching committed offsets."""

    @classify_errors()
    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        self._producer = AioTransactionalProducer(options.bootstrap, options.worker)
        self._consumer = AiokafkaConsumer(options.bootstrap, **CONFIG, **options.group_config)
        partitions = [TopicPartition(options.source, number) for number in range(options.partitions)]
        self._consumer.call(self._consumer.native.assign, partitions)

    def poll(self, limit: int) -> list[ConsumerRecord]:
        return self._call(self._consumer.poll, limit)

    def begin(self) -> None:
        self._call(self._producer.begin)

    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        self._call(self._producer.enqueue, self.options.target, value, on_ack, partition=partition)

    def flush(self) -> None:
        self._call(self._producer.flush)

    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        positions = {TopicPartition(self.options.source, partition): offset for partition, offset in offsets.items()}
        self._call(
            self._producer.call, self._producer.native.send_offsets_to_transaction, positions, self.options.group
        )

    def commit(self) -> None:
        self._call(self._producer.commit)
        self.flush()

    def abort(self) -> None:
        self._call(self._producer.abort)

    def rewind(self) -> None:
        call, consumer = self._consumer.call, self._consumer.native
        for partition, committed in self._call(call, consumer.seek_to_committed).items():
            if committed is None or committed <= 0:  # aiokafka keeps the position, which would skip the aborted input
                self._call(call, consumer.seek_to_beginning, partition)
        self.on_position_reset(self._consumer.assignment())

    def close(self) -> None:
        self._call(self._consumer.close)

    def _call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        with classify_errors(self._producer):
            return function(*arguments, **options)
