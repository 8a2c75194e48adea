"""librdkafka and kafka-python applications with generated settings: ``failover_application.py LIBRARY KIND JSON``.

The JSON and the journal are those of `checkers/history/actor.py`. The working directory has the files of the user
`app`, and the environment has the variables of `app.env`. The kind `dump` prints the contents of all topics.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from itertools import count
from typing import Any

import confluent_kafka
import kafka
from kafka.structs import OffsetAndMetadata

from tests.support.checkers.history.actors.base import Actor, ActorOptions
from tests.support.checkers.history.gate import Breakpoints, emit
from tests.support.clients.stock.librdkafka import read_partitions

POLL_S = 0.2
CALL_TIMEOUT_S = 60
ERRORS = (confluent_kafka.KafkaException, kafka.errors.KafkaError, TimeoutError)

Record = tuple[int, int, bytes]
"""A partition, an offset and a value."""


def read_file(kind: str) -> dict[str, Any]:
    with open(f"app.{kind}.conf") as file:
        return dict(line.strip().split("=", 1) for line in file if not line.startswith("#"))


class Librdkafka:
    """Uses the file that is meant for each kind of client."""

    def start_producer(self, transactional_id: str | None) -> None:
        config = read_file("transactional" if transactional_id else "producer")
        self.producer = confluent_kafka.Producer(config | {"transactional.id": transactional_id})
        if transactional_id:
            self.producer.init_transactions(CALL_TIMEOUT_S)

    def subscribe(self, topic: str, group: str, *, should_commit: bool) -> None:
        config = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": should_commit}
        self.consumer = confluent_kafka.Consumer(read_file("librdkafka") | config)
        self._records: list[Record] = []
        # The next transaction must not contain records from before a rebalance, which are read again.
        self.consumer.subscribe([topic], on_revoke=lambda *_: should_commit or self._records.clear())

    def poll(self) -> list[Record]:
        self._records = []
        while (message := self.consumer.poll(0 if self._records else POLL_S)) is not None:
            if message.error():
                emit(message.error())
            else:
                self._records.append((message.partition(), message.offset(), message.value()))
        return self._records

    def send(self, topic: str, partition: int, value: bytes, on_ack: Callable[[int | None], None]) -> None:
        def on_delivery(error: object, message: confluent_kafka.Message) -> None:
            emit(error) if error else on_ack(message.offset())

        self.producer.produce(topic, value, partition=partition, on_delivery=on_delivery)
        self.producer.poll(0)

    def send_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        positions = [confluent_kafka.TopicPartition(topic, *each) for each in offsets.items()]
        self.producer.send_offsets_to_transaction(positions, self.consumer.consumer_group_metadata(), CALL_TIMEOUT_S)

    def commit(self) -> None:
        self.producer.commit_transaction(CALL_TIMEOUT_S)

    def abort(self) -> bool:
        with contextlib.suppress(*ERRORS):
            self.producer.abort_transaction(CALL_TIMEOUT_S)
            return True
        self.producer.purge()
        return False

    def rewind(self) -> None:
        for position in self.consumer.committed(self.consumer.assignment(), CALL_TIMEOUT_S):
            position.offset = max(position.offset, 0)
            self.consumer.seek(position)


class KafkaPython:
    """Maps the variables to its options."""

    def __init__(self) -> None:
        options = {
            "bootstrap_servers": "BOOTSTRAP_SERVERS",
            "security_protocol": "SECURITY_PROTOCOL",
            "sasl_mechanism": "SASL_MECHANISM",
            "sasl_plain_username": "SASL_USERNAME",
            "sasl_plain_password": "SASL_PASSWORD",
            "ssl_cafile": "SSL_CA_LOCATION",
        }
        self._config: dict[str, Any] = {option: os.environ[f"KAFKA_{name}"] for option, name in options.items()}
        timeouts = {
            "request_timeout_ms": "REQUEST_TIMEOUT_MS",
            "bootstrap_timeout_ms": "CONNECTION_TIMEOUT_MS",  # it spends all this time on a silent bootstrap server
            "metadata_max_age_ms": "METADATA_MAX_AGE_MS",
        }
        for option, name in timeouts.items():
            if value := os.environ.get(f"KAFKA_{name}"):
                self._config[option] = int(value)

    def start_producer(self, transactional_id: str | None) -> None:
        self.producer = kafka.KafkaProducer(**self._config, enable_idempotence=True, transactional_id=transactional_id)
        if transactional_id:
            self._call(self.producer.init_transactions)

    def subscribe(self, topic: str, group: str, *, should_commit: bool) -> None:
        config = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        self.consumer = kafka.KafkaConsumer(**self._config, **config, group_id=group, enable_auto_commit=should_commit)
        self.consumer.subscribe([topic])
        self.consumer.partitions_for_topic(topic)  # a leader that joins without metadata never assigns partitions

    def poll(self) -> list[Record]:
        try:
            batches = self.consumer.poll(timeout_ms=POLL_S * 1000).values()
        except kafka.errors.RetriableError as error:  # version 3.0 does not retry a failed metadata refresh here
            emit(repr(error))
            return []
        self._group_metadata = self.consumer.group_metadata()
        return [(each.partition, each.offset, each.value) for batch in batches for each in batch]

    def send(self, topic: str, partition: int, value: bytes, on_ack: Callable[[int | None], None]) -> None:
        future = self.producer.send(topic, value, partition=partition)
        future.add_callback(lambda metadata: on_ack(metadata.offset))
        future.add_errback(lambda error: emit(repr(error)))

    def send_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        positions = {kafka.TopicPartition(topic, key): OffsetAndMetadata(each, "", -1) for key, each in offsets.items()}
        self._call(partial(self.producer.send_offsets_to_transaction, positions, self._group_metadata))

    def commit(self) -> None:
        self._call(self.producer.commit_transaction)

    def abort(self) -> bool:
        """Close the producer instead, because version 3.0 would resend rejected offsets in the next transaction."""
        self.producer.flush = lambda _: None  # otherwise `close` fails if a record is pending
        self.producer.close(timeout=0)
        return False

    def rewind(self) -> None:
        for partition in self.consumer.assignment():
            self.consumer.seek(partition, self.consumer.committed(partition) or 0)

    def _call(self, function: Callable[[], None]) -> None:
        """Wait for a limited time, because version 3.0 drops requests to an unreachable coordinator."""
        result: Future[None] = Future()

        def run() -> None:
            try:
                result.set_result(function())
            except Exception as error:
                result.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        result.result(self._config.get("request_timeout_ms", 10_000) / 1000)


class Application(Actor):
    """A producer (`once`), a group member (`consumer`) or a bank (`transform`). It prints the errors it handles."""

    def __init__(self, client: Librdkafka | KafkaPython, kind: str, options: ActorOptions) -> None:
        super().__init__(options, Breakpoints())
        self._client, self._kind, [self._topic] = client, kind, options.topics
        self._names = (f"{options.incarnation}/{number}" for number in count())
        self.journal.record_producer(options.incarnation)
        if kind != "consumer":
            self._retry(partial(client.start_producer, options.name if kind == "transform" else None))
        if kind != "once":
            self._retry(
                partial(client.subscribe, self._topic, self.settings["group"], should_commit=kind == "consumer")
            )

    def step(self) -> None:
        name = next(self._names)
        if self._kind == "once":
            self._send(self._topic, name)
        elif (records := self._read()) and self._kind == "transform":
            self._book(name, records)
        self.sleep_random()

    def finish(self) -> None:
        self._client.producer.flush() if self._kind == "once" else self._client.consumer.close()

    def _send(self, topic: str, value: str, transaction: str | None = None) -> None:
        _, partition = self.random_partition()
        self.journal.record_send(self.options.incarnation, (topic, partition), value, transaction)
        self._client.send(topic, partition, value.encode(), partial(self.journal.record_ack, value))

    def _read(self) -> list[Record]:
        """Journal each poll as its own sessions."""
        records, sessions = self._client.poll(), {}
        for partition, offset, value in records:
            if partition not in sessions:
                sessions[partition] = self.journal.start_session((self._topic, partition), is_committed=True)
            self.journal.record_read(sessions[partition], offset, value.decode())
        return records

    def _book(self, name: str, records: list[Record]) -> None:
        self.journal.record_begin(name)
        try:
            self._client.producer.begin_transaction()
            for *_, value in records:
                self._send(self.settings["target"], f"{value.decode()}>{name}", name)
            self._client.send_offsets(self._topic, {partition: offset + 1 for partition, offset, _ in records})
            self.journal.record_commit_request(name)
            self._client.commit()
            self.journal.record_commit(name)
        except ERRORS as error:
            emit(repr(error))
            if self._client.abort():
                self.journal.record_abort(name)
            else:
                self._retry(partial(self._client.start_producer, self.options.name))
            self._retry(self._client.rewind)

    def _retry(self, action: Callable[[], None]) -> None:
        while True:
            try:
                return action()
            except ERRORS as error:
                emit(repr(error))
                self.sleep_random()


def dump(topics: dict[str, int]) -> None:
    """Print a JSON list for each record at each isolation level."""
    config = read_file("librdkafka")
    partitions = [(topic, index) for topic, partition_count in topics.items() for index in range(partition_count)]
    for level in ("read_committed", "read_uncommitted"):
        records, _ = read_partitions("", partitions, isolation_level=level, on_error=lambda _: None, **config)
        for each in records:
            print(json.dumps([each.topic, each.partition, level == "read_committed", each.offset, each.value.decode()]))


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    library, kind, arguments = sys.argv[1:]
    if kind == "dump":
        dump(json.loads(arguments))
    else:
        client = Librdkafka() if library == "librdkafka" else KafkaPython()
        Application(client, kind, ActorOptions(**json.loads(arguments))).run()
