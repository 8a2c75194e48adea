"""Client workloads that survive broker kills, and a ledger of acknowledged records."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.formats import batches

# Keeps a batch or two in flight, while keeping each round's data quick to verify.
IN_FLIGHT_RECORDS = 400
VALUE_BYTES = 400
COMMIT_EVERY_RECORDS = 50

# UNKNOWN_TOPIC_OR_PARTITION and NOT_LEADER_OR_FOLLOWER occur briefly after startup; nothing was appended.
NOT_YET_LEADING = (3, 6)

# Reconnect quickly and do not log connection errors.
RECONNECT_CONFIG = {"reconnect.backoff.ms": 20, "reconnect.backoff.max.ms": 100, "log_level": 0}


class Ledger:
    """Records a partition's acknowledged values and verifies them after each restart."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self._lock = threading.Lock()
        # Acknowledged since the last check; written by the workload thread and drained by `check`.
        self._acknowledged: dict[int, bytes] = {}
        # The partition's records by offset, as first read. Only `check` modifies this list.
        self._records: list[bytes] = []
        self._values: set[bytes] = set()
        self.acknowledged_count = 0

    def acknowledge(self, offset: int, values: list[bytes]) -> None:
        """Record that the broker acknowledged these values at consecutive offsets."""
        with self._lock:
            self.acknowledged_count += len(values)
            for index, value in enumerate(values):
                assert offset + index not in self._acknowledged, f"offset {offset + index} was assigned twice"
                self._acknowledged[offset + index] = value

    def check(self, client: RawClient) -> None:
        """Read new records and verify that there are no gaps, duplicates or lost acknowledged values."""
        with self._lock:
            acknowledged, self._acknowledged = self._acknowledged, {}
        # The broker may report ready shortly before it regains leadership.
        eventually(lambda: client.start_offset(self.topic) == 0)
        assert client.end_offset(self.topic) >= len(self._records), "previously readable records were lost"
        for value in read_values(client, self.topic, len(self._records)):
            assert value not in self._values, f"{value[:40]!r} is duplicated"
            self._values.add(value)
            self._records.append(value)
        for offset, value in acknowledged.items():
            assert offset < len(self._records), (
                f"acknowledged offset {offset} is lost; the log ends at {len(self._records)}"
            )
            assert self._records[offset] == value

    def check_from_the_start(self, client: RawClient) -> None:
        """Reread the whole partition and verify that no record has changed."""
        self.check(client)
        assert read_values(client, self.topic, 0)[: len(self._records)] == self._records


def read_values(client: RawClient, topic: str, start: int) -> list[bytes]:
    """Fetch a partition from an offset to its end; batches must follow each other without a gap and be intact."""
    values: list[bytes] = []
    for batch in batches.parse(client.fetch_all(topic, offset=start)):
        assert batch.has_valid_crc
        assert batch.count == batch.last_offset_delta + 1
        skipped = start + len(values) - batch.base_offset
        assert skipped == 0 or (not values and 0 < skipped < batch.count), "a gap between two batches"
        values += [record.value or b"" for record in batch.records()[skipped:]]
    return values


class Workload:
    """A thread that calls `step` repeatedly until stopped."""

    def __init__(self) -> None:
        self.stopping = threading.Event()
        # The exception that terminated the thread, if any.
        self.failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=type(self).__name__, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop after the current step and re-raise any exception from the thread."""
        self.stopping.set()
        self._thread.join(60)
        assert not self._thread.is_alive()
        if self.failure is not None:
            raise self.failure

    def _run(self) -> None:
        try:
            while not self.stopping.is_set():
                self.step()
            self.finish()
        except BaseException as failure:
            self.failure = failure

    def step(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        """Clean up after the last step."""


class NonIdempotentProducer(Workload):
    """A non-idempotent acks=all producer. A record whose response was lost may or may not be stored."""

    def __init__(self, broker: BrokerProcess, ledger: Ledger) -> None:
        super().__init__()
        self._address = (broker.host, broker.port)
        self._ledger = ledger
        self._number = 0
        self._client: RawClient | None = None

    def step(self) -> None:
        values = [f"plain-{self._number + index}-".encode().ljust(VALUE_BYTES, b".") for index in range(3)]
        self._number += len(values)
        try:
            if self._client is None:
                self._client = RawClient(self._address, timeout_s=10)
            result = self._client.produce(self._ledger.topic, batches.from_values(*values))
        except (ConnectionClosed, OSError):
            self._disconnect()
            self.stopping.wait(0.02)
            return
        if result.error_code in NOT_YET_LEADING:
            self.stopping.wait(0.02)
            return
        assert result.error_code == 0, result
        self._ledger.acknowledge(result.base_offset, values)

    def finish(self) -> None:
        self._disconnect()

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None


class IdempotentProducer(Workload):
    """An idempotent librdkafka producer that must deliver exactly once and in order across restarts."""

    def __init__(self, broker: BrokerProcess, ledger: Ledger) -> None:
        super().__init__()
        self._producer = Producer(
            {"bootstrap.servers": broker.bootstrap, "enable.idempotence": True, **RECONNECT_CONFIG}
        )
        self._ledger = ledger
        self.count = 0

    def step(self) -> None:
        if len(self._producer) >= IN_FLIGHT_RECORDS:
            self._producer.poll(0.02)
            return
        value = f"once-{self.count}-".encode().ljust(VALUE_BYTES, b".")
        self._producer.produce(self._ledger.topic, value=value, partition=0, on_delivery=self._on_delivery)
        self.count += 1
        self._producer.poll(0)

    def finish(self) -> None:
        assert self._producer.flush(50) == 0

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        offset, value = message.offset(), message.value()
        assert offset is not None and value is not None
        self._ledger.acknowledge(offset, [value])


class GroupMember(Workload):
    """One librdkafka consumer that reads a topic and commits what it has read."""

    def __init__(self, broker: BrokerProcess, topic: str, group: str) -> None:
        super().__init__()
        self._consumer = create_consumer(broker, group)
        self._consumer.subscribe([topic])
        self._topic = topic
        self._next_offset = 0
        self._uncommitted = 0
        self.seen: set[int] = set()
        # The highest offset whose commit the broker has acknowledged.
        self.committed = 0

    def step(self) -> None:
        for message in self._consumer.consume(COMMIT_EVERY_RECORDS, timeout=0.05):
            offset = message.offset()
            if message.error() is None and offset is not None:
                self.seen.add(offset)
                self._next_offset = offset + 1
                self._uncommitted += 1
        if self._uncommitted >= COMMIT_EVERY_RECORDS:
            self._commit()

    def _commit(self) -> None:
        try:
            self._consumer.commit(offsets=[TopicPartition(self._topic, 0, self._next_offset)], asynchronous=False)
        except KafkaException:
            return  # not acknowledged, so there is no guarantee to check
        self._uncommitted = 0
        self.committed = self._next_offset

    def finish(self) -> None:
        self._consumer.close()


def create_consumer(broker: BrokerProcess, group: str, **options: Any) -> Consumer:
    """Create a consumer with auto-commit disabled."""
    config = {
        "bootstrap.servers": broker.bootstrap,
        "group.id": group,
        "enable.auto.commit": False,
        **RECONNECT_CONFIG,
    }
    return Consumer({**config, "auto.offset.reset": "earliest", **options})


def committed_offset(broker: BrokerProcess, group: str, topic: str) -> int:
    """Return a group's committed offset for partition 0."""
    client = create_consumer(broker, group)
    try:
        [found] = client.committed([TopicPartition(topic, 0)], timeout=20)
    finally:
        client.close()
    return int(found.offset)


def apply_to_all(workloads: list[Workload], action: Callable[[Workload], None]) -> None:
    """Apply an action to every workload, then raise the first failure."""
    failures = []
    for workload in workloads:
        try:
            action(workload)
        except BaseException as failure:
            failures.append(failure)
    if failures:
        raise failures[0]
