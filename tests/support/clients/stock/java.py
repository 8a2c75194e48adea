"""Kafka's Java client, in the JVM of a `ClientHost`."""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from tests.support.brokers.secure_broker import Login
from tests.support.clients.client_host import ClientHost, JavaClientError
from tests.support.clients.stock.base import (
    EARLIEST,
    LATEST,
    POLL_S,
    Consumer,
    ConsumerRecord,
    Producer,
    ProduceRejectedError,
    ProducerRecord,
    StockClient,
)


def _create(host: ClientHost, kind: str, bootstrap: str, config: dict[str, Any], on_record: Any = None) -> str:
    name, translated = uuid.uuid4().hex, {key.replace("_", "."): value for key, value in config.items()}
    host.create_client(kind, name, {"bootstrap.servers": bootstrap, **translated}, on_record)
    return name


class JavaProducer(Producer):
    def __init__(self, host: ClientHost, bootstrap: str, transactional_id: str = "", **config: Any) -> None:
        if transactional_id:
            config["transactional_id"] = transactional_id
        self._host, self._name = host, _create(host, "producer", bootstrap, config)
        if transactional_id:
            self._call("init")

    def _call(self, command: str, *arguments: object) -> str:
        try:
            return self._host.call(command, self._name, *arguments)
        except JavaClientError as error:
            raise ProduceRejectedError(str(error)) from error

    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        """Send the records one at a time, by default to partition 0."""
        return [
            int(self._call("send", topic, partition or 0, timestamp_ms or int(time.time() * 1000), value.decode()))
            for topic, value, partition, timestamp_ms in records
        ]

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        self._call("sendAll", topic, partition, ",".join(map(str, timestamps_ms)))

    def begin(self) -> None:
        self._call("begin")

    def commit(self) -> None:
        self._call("commit")

    def abort(self) -> None:
        self._call("abort")

    def retries(self) -> int:
        """Return the number of retried records."""
        return int(self._call("retries"))

    def close(self) -> None:
        self._call("close")


class JavaConsumer(Consumer):
    """It polls continuously in the JVM, so its group commits records that `poll` has not returned yet."""

    def __init__(self, host: ClientHost, bootstrap: str, **config: Any) -> None:
        self._records: SimpleQueue[ConsumerRecord] = SimpleQueue()
        self._started: Future[str] = Future()
        self._host, self._name = host, _create(host, "consumer", bootstrap, config, self._on_record)

    def _on_record(self, partition: int, offset: int, received_ms: float, value: str) -> None:
        self._records.put(ConsumerRecord(partition, offset, value.encode(), received_ms))

    def subscribe(self, topic: str) -> None:
        self._started = self._host.send("start", self._name, topic, "GROUP")

    def assign(self, topic: str, partition_count: int = 1, start: str | int = EARLIEST) -> None:
        position = {EARLIEST: "BEGINNING", LATEST: "END"}.get(str(start), start)
        self._started = self._host.send("start", self._name, topic, position)

    def is_assigned(self) -> bool:
        return self._started.done() and bool(self._started.result())

    def poll(self, max_records: int = 500) -> list[ConsumerRecord]:
        try:
            return [self._records.get(timeout=POLL_S)]
        except Empty:
            return []

    def close(self) -> None:
        self._host.call("close", self._name)


def create_client(host: ClientHost) -> StockClient:
    def login_config(login: Login) -> dict[str, Any]:
        host.call("property", "org.apache.kafka.sasl.oauthbearer.allowed.urls", login.token_file.as_uri())
        return login.java_properties()

    return StockClient(partial(JavaProducer, host), partial(JavaConsumer, host), login_config)
