"""kafka-python adapter. It fetches stable offsets and commits with group metadata."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Mapping
from typing import Any

from kafka import KafkaProducer, TopicPartition
from kafka.errors import KafkaError, KafkaTimeoutError
from kafka.structs import OffsetAndMetadata

from tests.support.checkers.history.clients.base import (
    TRANSACTION_TIMEOUT_MS,
    AbortableError,
    FatalClientError,
    TransformClient,
    TransformOptions,
)
from tests.support.clients.stock.base import ConsumerRecord
from tests.support.clients.stock.kafka_python import KafkaPythonConsumer

RECONNECT_CONFIG = {"reconnect_backoff_ms": 20, "reconnect_backoff_max_ms": 100, "retry_backoff_ms": 50}
CALL_TIMEOUT_S = 10.0


class KafkaPythonClient(TransformClient):
    """kafka-python client. Initializes the producer before fetching committed offsets."""

    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        config = {"transactional_id": options.worker, "transaction_timeout_ms": TRANSACTION_TIMEOUT_MS, "linger_ms": 2}
        self._producer = KafkaProducer(bootstrap_servers=options.bootstrap, **RECONNECT_CONFIG, **config)
        self._call(self._producer.init_transactions)
        self._consumer = KafkaPythonConsumer(options.bootstrap, **RECONNECT_CONFIG, **options.group_config)
        self._consumer.subscribe(options.source, on_assign=lambda partitions: self.on_position_reset(partitions))
        self._group_metadata: Any = None

    def poll(self, limit: int) -> list[ConsumerRecord]:
        records = self._consumer.poll(limit)
        self._group_metadata = self._consumer.native.group_metadata()
        return records

    def begin(self) -> None:
        self._call(self._producer.begin_transaction)

    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        def send() -> None:
            future = self._producer.send(self.options.target, value.encode(), partition=partition)
            future.add_callback(lambda metadata: on_ack(metadata.offset))

        self._call(send)

    def flush(self) -> None:
        self._call(self._producer.flush)

    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        if self._group_metadata.generation_id < 0:
            raise AbortableError("not a member of the group")
        positions = {
            TopicPartition(self.options.source, partition): OffsetAndMetadata(offset, "", -1)
            for partition, offset in offsets.items()
        }
        self._call(self._producer.send_offsets_to_transaction, positions, self._group_metadata)

    def commit(self) -> None:
        self._call(self._producer.commit_transaction)

    def abort(self) -> None:
        self._call(self._producer.abort_transaction)
        # kafka-python 3.0 keeps rejected offsets and would resend them in the next transaction.
        self._producer._transaction_manager._pending_txn_offset_commits.clear()

    def rewind(self) -> None:
        consumer = self._consumer.native
        for item in consumer.assignment():
            committed = self._call(consumer.committed, item)
            if committed is None:
                consumer.seek_to_beginning(item)
            else:
                consumer.seek(item, committed)
            self.on_position_reset([(item.topic, item.partition)])

    def close(self) -> None:
        self._consumer.close()

    def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Retry a call until it succeeds, or raise AbortableError or FatalClientError."""
        while True:
            try:
                return _call_with_timeout(function, *arguments)
            except KafkaTimeoutError:
                continue
            except KafkaError as failure:
                manager = self._producer._transaction_manager
                if manager.has_abortable_error() and not manager.has_fatal_error():
                    raise AbortableError(repr(failure)) from failure
                raise FatalClientError(f"{function.__name__}: {failure!r}") from failure


def _call_with_timeout(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call with a timeout, because kafka-python 3.0 drops requests to an unreachable coordinator."""
    outcome: queue.SimpleQueue[tuple[Any, Exception | None]] = queue.SimpleQueue()

    def run() -> None:
        try:
            outcome.put((function(*arguments), None))
        except Exception as failure:
            outcome.put((None, failure))

    threading.Thread(target=run, daemon=True).start()
    try:
        result, failure = outcome.get(timeout=CALL_TIMEOUT_S)
    except queue.Empty:
        raise FatalClientError(f"{function.__name__}: timed out") from None
    if failure is not None:
        raise failure
    return result
