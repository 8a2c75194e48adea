"""librdkafka clients for the randomized workload: two producers, a group consumer and a transformer."""

from __future__ import annotations

import logging

from confluent_kafka import KafkaError, KafkaException, Message, Producer, TopicPartition

from tests.support.checkers.history.actors.base import Actor, ActorOptions, ConsumerActor
from tests.support.checkers.history.clients.base import (
    TRANSACTION_TIMEOUT_MS,
    AbortableError,
    FatalClientError,
    TransformOptions,
)
from tests.support.checkers.history.clients.confluent import (
    CALL_TIMEOUT_S,
    RECONNECT_CONFIG,
    ConfluentClient,
    ReconnectingConsumer,
    call_with_retries,
    start_transactional_producer,
)
from tests.support.checkers.history.epoch_bumps import DEBUG_CONTEXTS, EpochBumpDetector
from tests.support.checkers.history.gate import Breakpoints
from tests.support.checkers.history.journal import offset_counter
from tests.support.checkers.history.model import Partition
from tests.support.checkers.history.transform import Transformer
from tests.support.clients.stock.librdkafka import create_producer

MAX_IN_FLIGHT = 100
FLUSH_TIMEOUT_S = 50.0


class _Sender(Actor):
    """Base class for producers that journal their acknowledgements."""

    producer: Producer

    def send(self, transaction: str | None = None) -> None:
        """Send the next value to a random partition."""
        partition, value = self.random_partition(), self.next_value()
        self.journal.record_send(self.options.incarnation, partition, value, transaction)
        self.producer.produce(
            partition[0], value.encode(), self.padding(), partition=partition[1], on_delivery=self._delivered
        )

    def _delivered(self, error: KafkaError | None, message: Message) -> None:
        offset, value = message.offset(), message.value()
        if error is None:
            # There is no offset if librdkafka has concluded the success from the acknowledgement of a later batch.
            assert value is not None
            self.journal.record_ack(value.decode(), offset)
        elif error.fatal():
            self.failed = str(error)

    failed = ""


class IdempotentProducer(_Sender):
    """An idempotent producer that keeps several batches in flight.

    With the setting `debug_log`, it writes librdkafka's debug log to that file and journals its epoch bumps.
    """

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        settings = {"enable.idempotence": True, "linger.ms": 1, "compression.type": self.settings.get("codec", "none")}
        if path := self.settings.get("debug_log"):
            detector = EpochBumpDetector(self.journal)
            logger = logging.getLogger("librdkafka")  # called by `poll`, before the reports of the resent batches
            logger.setLevel(logging.DEBUG)
            logger.addFilter(lambda record: detector.on_log(record.getMessage()) or True)
            logger.addHandler(handler := logging.FileHandler(path))
            handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
            settings |= {"debug": DEBUG_CONTEXTS, "log_level": 7, "logger": logger}
        self.producer = create_producer(options.bootstrap, **RECONNECT_CONFIG | settings)
        self.journal.record_producer(options.incarnation)

    def step(self) -> None:
        if self.failed:
            raise FatalClientError(self.failed)
        if len(self.producer) >= MAX_IN_FLIGHT:
            self.producer.poll(0.02)
            return
        for _ in range(self.rng.randint(1, 5)):
            self.send()
        self.producer.poll(0)
        self.sleep_random()

    def finish(self) -> None:
        assert self.producer.flush(FLUSH_TIMEOUT_S) == 0, "some records were not acknowledged"
        if self.failed:
            raise FatalClientError(self.failed)


class TransactionalProducer(_Sender):
    """A transactional producer that randomly aborts about 30% of its transactions."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        timeout_ms = self.settings.get("transaction_timeout_ms", TRANSACTION_TIMEOUT_MS)
        config = {"client_id": options.incarnation, "transaction_timeout_ms": timeout_ms, "linger_ms": 1}
        self.producer = start_transactional_producer(options.bootstrap, options.name, **config)
        self.journal.record_producer(options.incarnation)
        self._transactions = 0

    def step(self) -> None:
        self._transactions += 1
        name = f"{self.options.incarnation}/{self._transactions}"
        self.journal.record_begin(name)
        try:
            call_with_retries(self.producer.begin_transaction)
            for _ in range(self.rng.randint(1, 10)):
                self.send(name)
                self.sleep_random()
            if self.rng.random() < 0.3:
                # Without a flush, librdkafka may abort a transaction that the coordinator does not know yet and treat
                # the error as fatal.
                self.producer.flush(FLUSH_TIMEOUT_S)
                raise AbortableError("random abort")
            self.journal.record_commit_request(name)
            call_with_retries(self.producer.commit_transaction, CALL_TIMEOUT_S)
            self.journal.record_commit(name)
        except AbortableError:
            call_with_retries(self.producer.abort_transaction, CALL_TIMEOUT_S)
            self.journal.record_abort(name)

    def finish(self) -> None:
        self.producer.flush(FLUSH_TIMEOUT_S)


class GroupConsumer(ConsumerActor):
    """A librdkafka consumer with either group protocol."""

    max_poll_records = 1  # a longer poll could return records from before and after a rebalance

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._committed: dict[Partition, int] = {}
        self.consumer = ReconnectingConsumer(
            options.bootstrap, options.topics, self.end_sessions, client_id=options.incarnation, **self.group_config
        )

    def commit(self) -> None:
        group, native = self.settings["group"], self.consumer.native
        try:
            if self.settings.get("is_only_member"):
                self._check_committed_offsets()
                for tp in native.position(native.assignment()):
                    self.journal.record_advance_request(offset_counter(group, tp.topic, tp.partition), tp.offset)
            for tp in self.consumer.commit():
                if tp.error is None and tp.offset >= 0:
                    self._committed[tp.topic, tp.partition] = tp.offset
                    self.journal.record_advance(offset_counter(group, tp.topic, tp.partition), tp.offset)
        except KafkaException as failure:
            if failure.args[0].fatal():
                raise FatalClientError(str(failure)) from failure

    def _check_committed_offsets(self) -> None:
        """Assert that no acknowledged offset commit is lost. Another member could have committed a lower offset."""
        if self._committed:
            for tp in self.consumer.native.committed([TopicPartition(*key) for key in self._committed], CALL_TIMEOUT_S):
                acknowledged = self._committed[tp.topic, tp.partition]
                assert tp.error is not None or tp.offset >= acknowledged, f"lost the commit of {acknowledged}: {tp}"


class TransformActor(Actor):
    """A consume-transform-produce loop from its only topic to the topic in the setting `target`."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        [(source, partition_count)] = options.topics.items()
        transform_options = TransformOptions(
            bootstrap=options.bootstrap,
            source=source,
            target=self.settings["target"],
            partitions=partition_count,
            group=self.settings["group"],
            worker=options.name,
            incarnation=options.incarnation,
            journal=options.journal,
            transaction_timeout_ms=self.settings.get("transaction_timeout_ms", TRANSACTION_TIMEOUT_MS),
            # If the group's coordinator leaves the cluster, librdkafka looks for the next one only when another
            # connection changes its state. Until then, send_offsets_to_transaction hangs (librdkafka issue 5511).
            max_idle_ms=2_000,
        )
        self._client = ConfluentClient(transform_options)
        self._transformer = Transformer(self._client, transform_options, breakpoints)

    def step(self) -> None:
        self._transformer.step(self.settings["max_transaction_records"])
        self.sleep_random()

    def finish(self) -> None:
        self._client.close()
