"""librdkafka, through confluent-kafka."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import confluent_kafka
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, KafkaError, KafkaException, Message, TopicPartition

from tests.support.brokers.secure_broker import MUTUAL_TLS, Login
from tests.support.clients.stock.base import (
    EARLIEST,
    LATEST,
    POLL_S,
    TIMEOUT_S,
    Consumer,
    ConsumerRecord,
    Producer,
    ProduceRejectedError,
    ProducerRecord,
    StockClient,
)


def _translate(bootstrap: str, config: dict[str, Any]) -> dict[str, Any]:
    translated = {
        name if name.endswith(("_cb", "log_level")) else name.replace("_", "."): value for name, value in config.items()
    }
    if "fetch.max.wait.ms" in translated:
        translated["fetch.wait.max.ms"] = translated.pop("fetch.max.wait.ms")
    return {"bootstrap.servers": bootstrap, "log_level": 0, **translated}


def create_producer(bootstrap: str, **config: Any) -> confluent_kafka.Producer:
    """Return the library's producer, for callers that need delivery callbacks. Transactions are not initialized."""
    return confluent_kafka.Producer(_translate(bootstrap, config))


def _fail(error: KafkaError) -> None:
    raise AssertionError(error)


def _to_record(message: Message) -> ConsumerRecord:
    kind, timestamp_ms = message.timestamp()  # the types are numbered from 1
    return ConsumerRecord(
        message.partition(),
        message.offset(),
        message.value(),
        time.time() * 1000,
        message.key(),
        timestamp_ms,
        kind - 1,
        message.topic(),
    )


class LibrdkafkaProducer(Producer):
    def __init__(self, bootstrap: str, transactional_id: str = "", **config: Any) -> None:
        if transactional_id:
            config["transactional_id"] = transactional_id
        self.native = create_producer(bootstrap, **config)
        if transactional_id:
            self.native.init_transactions(TIMEOUT_S)

    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        reports: list[Any] = [None] * len(records)
        for index, (topic, value, partition, timestamp_ms) in enumerate(records):
            self.native.produce(
                topic,
                value,
                partition=-1 if partition is None else partition,
                timestamp=timestamp_ms or 0,
                on_delivery=lambda *report, index=index: reports.__setitem__(index, report),
            )
        deadline = time.monotonic() + TIMEOUT_S
        while self.native.flush(POLL_S):  # an error that a callback raises does not interrupt a flush
            assert time.monotonic() < deadline, "the records were not acknowledged"
        for error, _ in reports:
            if error is not None:
                raise ProduceRejectedError(
                    f"{error.name()}: {error.str()}, retriable {error.retriable()}, fatal {error.fatal()}"
                )
        return [message.offset() for _, message in reports]

    def begin(self) -> None:
        self.native.begin_transaction()

    def commit(self) -> None:
        try:
            self.native.commit_transaction(TIMEOUT_S)
        except KafkaException as failure:
            raise ProduceRejectedError(str(failure)) from failure

    def abort(self) -> None:
        self.native.abort_transaction(TIMEOUT_S)

    def close(self) -> None:
        self.native = None  # a traceback would otherwise keep it alive and retrying


class LibrdkafkaConsumer(Consumer):
    """`on_error` receives the errors that arrive in place of records. By default, they fail the test."""

    def __init__(self, bootstrap: str, *, on_error: Callable[[KafkaError], None] = _fail, **config: Any) -> None:
        self.on_error = on_error
        if "group_id" not in config:
            config = {"group_id": "unused", "enable_auto_commit": False, **config}
        self.native = confluent_kafka.Consumer(_translate(bootstrap, config))

    def subscribe(self, *topics: str) -> None:
        self.native.subscribe(list(topics))

    def assign(self, topic: str, partition_count: int = 1, start: str | int = EARLIEST) -> None:
        offset = {EARLIEST: OFFSET_BEGINNING, LATEST: OFFSET_END}.get(str(start), start)
        positions = [TopicPartition(topic, index, offset) for index in range(partition_count)]
        if isinstance(start, int):
            positions = self.native.offsets_for_times(positions, timeout=TIMEOUT_S)
        self.native.assign(positions)

    def seek(self, topic: str, partition: int, offset: int) -> None:
        self.native.assign([TopicPartition(topic, partition, offset)])

    def offset_for_time(self, topic: str, partition: int, timestamp_ms: int) -> int | None:
        [found] = self.native.offsets_for_times([TopicPartition(topic, partition, timestamp_ms)], timeout=TIMEOUT_S)
        return None if found.offset == OFFSET_END else found.offset

    def commit(self) -> list[TopicPartition]:
        return self.native.commit(asynchronous=False)

    def assignment(self) -> list[tuple[str, int]]:
        return sorted((tp.topic, tp.partition) for tp in self.native.assignment())

    def is_assigned(self) -> bool:
        return bool(self.assignment())

    def poll(self, max_records: int = 500) -> list[ConsumerRecord]:
        records, timeout_s = [], POLL_S
        while len(records) < max_records and (message := self.native.poll(timeout_s)) is not None:
            timeout_s = 0
            if message.error() is None:
                records.append(_to_record(message))
            else:
                self.on_error(message.error())
        return records

    def close(self) -> None:
        self.native.close()


def read_partitions(
    bootstrap: str, partitions: Sequence[tuple[str, int]], offset: int = OFFSET_BEGINNING, **config: Any
) -> tuple[list[ConsumerRecord], dict[tuple[str, int], int]]:
    """Return the records of partitions from an offset, and the offsets at which librdkafka reports their ends.

    librdkafka's default isolation level is read_committed.
    """
    records, end_offsets = [], {}
    with LibrdkafkaConsumer(bootstrap, enable_partition_eof=True, fetch_max_wait_ms=20, **config) as consumer:
        consumer.native.assign([TopicPartition(*partition, offset) for partition in partitions])
        while unfinished := set(partitions) - end_offsets.keys():
            message = consumer.native.poll(TIMEOUT_S)
            assert message is not None, f"timed out reading {unfinished}"
            if message.error() is None:
                records.append(_to_record(message))
            elif message.error().code() == KafkaError._PARTITION_EOF:
                end_offsets[message.topic(), message.partition()] = message.offset()
            else:
                consumer.on_error(message.error())
    return records, end_offsets


def read_to_end(
    bootstrap: str, topic: str, partition: int = 0, offset: int = OFFSET_BEGINNING, **config: Any
) -> tuple[list[ConsumerRecord], int]:
    """Like `read_partitions`, for one partition."""
    records, end_offsets = read_partitions(bootstrap, [(topic, partition)], offset, **config)
    return records, end_offsets[topic, partition]


class GroupMember:
    """A group member in its own thread, which starts at the earliest offsets and ignores errors.

    Attributes:
        owned: The assigned topics and partitions, sorted.
        consumed: The topic, partition and offset of each record, in the order received.
    """

    def __init__(self, bootstrap: str, group: str, topics: Iterable[str], protocol: str, **config: Any) -> None:
        self.owned: list[tuple[str, int]] = []
        self.consumed: list[tuple[str, int, int]] = []
        config |= {"group_id": group, "group_protocol": protocol, "auto_offset_reset": EARLIEST}
        self._consumer = confluent_kafka.Consumer(_translate(bootstrap, config))
        self._subscribe(list(topics))
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _subscribe(self, topics: list[str]) -> None:
        self._consumer.subscribe(topics)

    def _on_message(self, message: Message) -> None:
        self.consumed.append((message.topic(), message.partition(), message.offset()))

    def _run(self) -> None:
        while not self._stop_requested.is_set():
            message = self._consumer.poll(POLL_S)
            self.owned = sorted((tp.topic, tp.partition) for tp in self._consumer.assignment())
            if message is not None and message.error() is None:
                self._on_message(message)
        self._consumer.close()

    def stop(self) -> None:
        """Leave the group and stop the thread."""
        self._stop_requested.set()
        self._thread.join()


def _login_config(login: Login) -> dict[str, Any]:
    def raise_if_rejected(error: KafkaError) -> None:
        if error.code() == KafkaError._AUTHENTICATION or "SSL alert" in error.str():
            raise KafkaException(error)

    config = {"ssl.ca.location": str(login.ca_file), "error_cb": raise_if_rejected}
    if login.mechanism == MUTUAL_TLS:
        keystore = {"ssl.certificate.location": login.secret, "ssl.key.location": login.secret}
        return {**config, "security.protocol": "SSL", **keystore}
    config |= {"security.protocol": "SASL_SSL", "sasl.mechanism": login.mechanism}
    if login.mechanism == "OAUTHBEARER":
        return {**config, "oauth_cb": lambda _: (login.secret, time.time() + 3600)}
    return {**config, "sasl.username": login.user, "sasl.password": login.secret}


CLIENT = StockClient(LibrdkafkaProducer, LibrdkafkaConsumer, _login_config)
