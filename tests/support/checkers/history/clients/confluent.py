"""The librdkafka transform client and its parts, for either group protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from tests.support.checkers.history.clients.base import (
    AbortableError,
    FatalClientError,
    TransformClient,
    TransformOptions,
)
from tests.support.clients.stock.base import AssignmentListener, ConsumerRecord
from tests.support.clients.stock.librdkafka import LibrdkafkaConsumer, create_producer

CALL_TIMEOUT_S = 20.0

RECONNECT_CONFIG: dict[str, Any] = {
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 100,
    # By default librdkafka 2.16 rebootstraps when the only broker is down. It then keeps a dead coordinator handle and
    # sends transactional offsets to it for minutes.
    "metadata.recovery.strategy": "none",
    "log_level": 4,  # warnings go to stderr, which the drivers keep in a file
}

# Errors that are safe to retry although they are not flagged as retriable.
_TRANSIENT = (KafkaError._TIMED_OUT, KafkaError._TRANSPORT, KafkaError._ALL_BROKERS_DOWN, KafkaError.NOT_COORDINATOR)


def start_transactional_producer(bootstrap: str, transactional_id: str, **config: Any) -> Producer:
    """Return an initialized producer, which has fenced its predecessor."""
    producer = create_producer(bootstrap, transactional_id=transactional_id, **RECONNECT_CONFIG, **config)
    call_with_retries(producer.init_transactions, CALL_TIMEOUT_S)
    return producer


class ReconnectingConsumer(LibrdkafkaConsumer):
    """A group member that ignores all but fatal errors. `revoked` collects the partitions that it has lost."""

    def __init__(self, bootstrap: str, topics: Iterable[str], on_assign: AssignmentListener, **config: Any) -> None:
        super().__init__(bootstrap, on_error=_raise_if_fatal, **RECONNECT_CONFIG, **config)
        self.revoked: set[int] = set()
        self._assignment_listener = on_assign
        self._assign = self.native.assign if config["group_protocol"] == "classic" else self.native.incremental_assign
        self.native.subscribe(sorted(topics), on_assign=self._on_assign, on_revoke=self._on_revoke)

    def _on_assign(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        """Assign explicit offsets.

        Otherwise librdkafka looks up the earliest offset. If that response arrives after a revocation during a broker
        outage, it fetches a partition that it does not own, and delivers duplicate or wrong records when it owns it
        again.
        """
        self._assignment_listener([(tp.topic, tp.partition) for tp in partitions])
        self._assign(self.find_start_offsets(partitions))

    def _on_revoke(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        self.revoked |= {tp.partition for tp in partitions}

    def find_start_offsets(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        """Return the committed offsets, or 0, where all logs in these tests start."""
        committed = call_with_retries(self.native.committed, partitions, CALL_TIMEOUT_S)
        return [TopicPartition(tp.topic, tp.partition, max(tp.offset, 0)) for tp in committed]


class ConfluentClient(TransformClient):
    """confluent-kafka client. Initializes the producer before fetching committed offsets."""

    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        self._producer = start_transactional_producer(
            options.bootstrap,
            options.worker,
            client_id=options.incarnation,
            transaction_timeout_ms=options.transaction_timeout_ms,
            linger_ms=2,
            connections_max_idle_ms=options.max_idle_ms,
        )
        config = {"client_id": options.incarnation, **options.group_config}
        self._consumer = ReconnectingConsumer(
            options.bootstrap, [options.source], lambda partitions: self.on_position_reset(partitions), **config
        )
        self._group_metadata: Any = None

    def poll(self, limit: int) -> list[ConsumerRecord]:
        self._consumer.revoked.clear()
        records = self._consumer.poll(limit)
        if records and self._consumer.revoked:
            # A partition may have a new owner, or have been reassigned at its committed offset, so discard this poll.
            self.rewind()
            return []
        if records:
            self._group_metadata = self._consumer.native.consumer_group_metadata()
        return records

    def begin(self) -> None:
        call_with_retries(self._producer.begin_transaction)

    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        def delivered(error: KafkaError | None, message: Message) -> None:
            offset = message.offset()
            if error is None and offset is not None:
                on_ack(offset)

        self._producer.produce(self.options.target, value.encode(), partition=partition, on_delivery=delivered)

    def flush(self) -> None:
        self._producer.flush(CALL_TIMEOUT_S)

    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        positions = [TopicPartition(self.options.source, partition, offset) for partition, offset in offsets.items()]
        call_with_retries(self._producer.send_offsets_to_transaction, positions, self._group_metadata, CALL_TIMEOUT_S)

    def commit(self) -> None:
        call_with_retries(self._producer.commit_transaction, CALL_TIMEOUT_S)

    def abort(self) -> None:
        # librdkafka purges the batches that wait for a retry, and reuses their sequences although they may be stored.
        call_with_retries(self._producer.flush, CALL_TIMEOUT_S)
        call_with_retries(self._producer.abort_transaction, CALL_TIMEOUT_S)

    def rewind(self) -> None:
        owned = self._consumer.native.assignment()
        if not owned:
            return
        for tp in self._consumer.find_start_offsets(owned):
            try:
                self._consumer.native.seek(tp)
            except KafkaException as failure:
                raise FatalClientError(f"seek: {failure}") from failure
        self.on_position_reset([(tp.topic, tp.partition) for tp in owned])

    def close(self) -> None:
        self._consumer.close()


def _raise_if_fatal(error: KafkaError) -> None:
    if error.fatal() or error.code() == KafkaError._FATAL:  # the _FATAL event itself is not flagged as fatal
        raise FatalClientError(f"consumer: {error}")


def call_with_retries(function: Callable[..., Any], *arguments: Any) -> Any:
    """Retry a call until it succeeds, or raise AbortableError or FatalClientError."""
    while True:
        try:
            return function(*arguments)
        except KafkaException as failure:
            error = failure.args[0]
            if error.fatal():
                raise FatalClientError(f"{function.__name__}: {error}") from failure
            if error.txn_requires_abort():
                raise AbortableError(str(error)) from failure
            if not error.retriable() and error.code() not in _TRANSIENT:
                raise FatalClientError(f"{function.__name__}: {error}") from failure
