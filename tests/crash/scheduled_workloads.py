"""Workloads for scheduled topics that survive broker kills and verify each delivered record.

A record's value contains its due time, so consumers can detect early delivery. The broker uses the same system clock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from tests.crash.workloads import RECONNECT_CONFIG, Workload, create_consumer
from tests.support.brokers.process import BrokerProcess
from tests.support.harnesses.clocks import now_ms

# Exceeds the in-flight request limit, but is small enough to be acknowledged before the records are due.
IN_FLIGHT_RECORDS = 10
SEND_EVERY_S = 0.004
DELAYS_MS = (-500, 50, 300, 700, 1500, 2500)
COMMIT_EVERY_RECORDS = 20


Partitions = Sequence[tuple[str, int]]
DeliveryCallback = Callable[[KafkaError | None, Message], None]


class RecordLocation(NamedTuple):
    """The topic, partition and offset of a record."""

    topic: str
    partition: int
    offset: int


class AcknowledgedRecords:
    """Acknowledged or committed records by location, written by the producers."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.records: dict[RecordLocation, bytes] = {}
        self.aborted_values: set[bytes] = set()

    def add(self, records: dict[RecordLocation, bytes]) -> None:
        with self._lock:
            assert not self.records.keys() & records.keys(), "an offset was assigned twice"
            self.records.update(records)

    def pending_count(self) -> int:
        """Return the number of records that are not due yet."""
        with self._lock:
            return sum(int(value.split()[0]) > now_ms() for value in self.records.values())


class ScheduledProducer(Workload):
    """An idempotent librdkafka producer that sends one record per batch with varying due times."""

    def __init__(self, broker: BrokerProcess, partitions: Partitions, acknowledged: AcknowledgedRecords) -> None:
        super().__init__()
        config = {"enable.idempotence": True, "linger.ms": 0, "batch.num.messages": 1, **RECONNECT_CONFIG}
        self._producer = Producer({"bootstrap.servers": broker.bootstrap, **config})
        self._partitions, self._acknowledged = partitions, acknowledged
        self.count = 0

    def step(self) -> None:
        self._producer.poll(0)
        self.stopping.wait(SEND_EVERY_S)
        if len(self._producer) < IN_FLIGHT_RECORDS:
            send(self._producer, self._partitions[self.count % len(self._partitions)], self.count, self._on_delivery)
            self.count += 1

    def finish(self) -> None:
        assert self._producer.flush(50) == 0

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        self._acknowledged.add(dict([location_and_value(message)]))


class ScheduledTransactions(Workload):
    """A transactional producer that aborts every third transaction."""

    def __init__(self, broker: BrokerProcess, partitions: Partitions, acknowledged: AcknowledgedRecords) -> None:
        super().__init__()
        self._config = {"bootstrap.servers": broker.bootstrap, "transactional.id": "scheduled", "linger.ms": 0}
        self._producer: Producer | None = None
        self._partitions, self._acknowledged = partitions, acknowledged
        self._number = 0
        self.committed = 0

    def step(self) -> None:
        try:
            if self._producer is None:
                self._producer = Producer({**self._config, **RECONNECT_CONFIG})
                self._producer.init_transactions(20)
            self._transact(self._producer)
        except KafkaException:
            self._producer = None  # the next producer instance resolves the open transaction
        self.stopping.wait(0.02)

    def _transact(self, producer: Producer) -> None:
        records: dict[RecordLocation, bytes] = {}

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is None:
                records.update([location_and_value(message)])

        producer.begin_transaction()
        for location in self._partitions[:: len(self._partitions) // 3]:
            send(producer, location, 1_000_000 + self._number, on_delivery)
            self._number += 1
        if self._number % 9:
            producer.commit_transaction(20)
            self._acknowledged.add(records)
            self.committed += 1
        else:
            producer.flush(20)
            producer.abort_transaction(20)
            self._acknowledged.aborted_values.update(records.values())


def send(producer: Producer, location: tuple[str, int], number: int, on_delivery: DeliveryCallback) -> None:
    due_ms = now_ms() + DELAYS_MS[number * number % 31 % len(DELAYS_MS)]
    value = b"%d %d" % (due_ms, number)
    topic, partition = location
    producer.produce(topic, value=value, partition=partition, timestamp=due_ms, on_delivery=on_delivery)


def location_and_value(message: Message) -> tuple[RecordLocation, bytes]:
    topic, partition = message.topic(), message.partition()
    offset, value = message.offset(), message.value()
    assert topic is not None and partition is not None and offset is not None and value is not None
    return RecordLocation(topic, partition, offset), value


class ScheduledConsumer(Workload):
    """A librdkafka consumer of all partitions that records deliveries and verifies that none is early."""

    def __init__(self, broker: BrokerProcess, partitions: Partitions, uncertainty_ms: int) -> None:
        super().__init__()
        self._uncertainty_ms = uncertainty_ms
        self._partitions = partitions
        self._consumer = self.connect(broker)
        self.seen: dict[RecordLocation, bytes] = {}
        self.positions = dict.fromkeys(partitions, 0)

    def connect(self, broker: BrokerProcess) -> Consumer:
        client = create_consumer(broker, "unused-group", **{"isolation.level": "read_committed"})
        client.assign([TopicPartition(*location, 0) for location in self._partitions])
        return client

    def step(self) -> None:
        for message in self._consumer.consume(100, timeout=0.05):
            if message.error() is None:
                self.on_record(*location_and_value(message))

    def on_record(self, location: RecordLocation, value: bytes) -> None:
        due_ms = int(value.split()[0]) + self._uncertainty_ms
        assert now_ms() >= due_ms, f"{location} is {due_ms - now_ms()} ms early"
        assert self.seen.setdefault(location, value) == value, f"{location} has changed"
        self.check_position(location)
        self.positions[location[:2]] = location.offset + 1

    def check_position(self, location: RecordLocation) -> None:
        """Verify that records arrive once and in order."""
        assert location.offset >= self.positions[location[:2]], f"{location} was redelivered"

    def finish(self) -> None:
        self._consumer.close()


class ScheduledMember(ScheduledConsumer):
    """A ScheduledConsumer in a consumer group, which may rewind to its last committed offset."""

    group = "scheduled"

    def connect(self, broker: BrokerProcess) -> Consumer:
        client = create_consumer(broker, self.group, **{"isolation.level": "read_committed"})
        client.subscribe([*{topic for topic, _ in self._partitions}])
        return client

    def __init__(self, broker: BrokerProcess, partitions: Partitions, uncertainty_ms: int) -> None:
        super().__init__(broker, partitions, uncertainty_ms)
        self.committed = dict.fromkeys(partitions, 0)
        self._uncommitted = 0

    def step(self) -> None:
        super().step()
        if self._uncommitted >= COMMIT_EVERY_RECORDS:
            positions = {location: offset for location, offset in self.positions.items() if offset > 0}
            offsets = [TopicPartition(*location, offset) for location, offset in positions.items()]
            try:
                self._consumer.commit(offsets=offsets, asynchronous=False)
            except KafkaException:
                return  # not acknowledged, so there is no guarantee to check
            self.committed.update(positions)
            self._uncommitted = 0

    def check_position(self, location: RecordLocation) -> None:
        self._uncommitted += 1
        committed = self.committed[location[:2]]
        assert location.offset >= committed, f"{location} was redelivered, {committed} was committed"
