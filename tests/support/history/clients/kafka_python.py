"""kafka-python adapter. It fetches stable offsets and commits with group metadata."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Mapping
from typing import Any

from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from kafka.errors import KafkaError, KafkaTimeoutError
from kafka.structs import OffsetAndMetadata

from tests.support.clients.kafka_python import subscribe
from tests.support.history.clients.base import (
    HEARTBEAT_INTERVAL_MS,
    POLL_TIMEOUT_S,
    SESSION_TIMEOUT_MS,
    TRANSACTION_TIMEOUT_MS,
    AbortableError,
    FatalClientError,
    InputRecord,
    TransformClient,
    TransformOptions,
)

CALL_TIMEOUT_S = 10.0


class KafkaPythonClient(TransformClient):
    """kafka-python client. Initializes the producer before fetching committed offsets."""

    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        shared = {
            "bootstrap_servers": options.bootstrap,
            "reconnect_backoff_ms": 20,
            "reconnect_backoff_max_ms": 100,
            "retry_backoff_ms": 50,
        }
        self._producer = KafkaProducer(
            **shared, transactional_id=options.worker, transaction_timeout_ms=TRANSACTION_TIMEOUT_MS, linger_ms=2
        )
        self._call(self._producer.init_transactions)
        self._consumer = KafkaConsumer(
            **shared,
            group_id=options.group,
            group_instance_id=options.worker if options.is_static else None,
            isolation_level="read_committed",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            heartbeat_interval_ms=HEARTBEAT_INTERVAL_MS,
        )
        subscribe(self._consumer, [options.source], lambda partitions: self.on_position_reset(partitions))
        self._group_metadata: Any = None

    def poll(self, limit: int) -> list[InputRecord]:
        found = self._consumer.poll(timeout_ms=int(POLL_TIMEOUT_S * 1000), max_records=limit)
        self._group_metadata = self._consumer.group_metadata()
        return [
            InputRecord(item.partition, item.offset, item.value.decode())
            for records in found.values()
            for item in records
        ]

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
        for item in self._consumer.assignment():
            committed = self._call(self._consumer.committed, item)
            if committed is None:
                self._consumer.seek_to_beginning(item)
            else:
                self._consumer.seek(item, committed)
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
