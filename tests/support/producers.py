"""A common synchronous interface to the producers of all client libraries.

A rejected record raises `ProduceRejectedError` with the client's error message.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError as AioError
from confluent_kafka import KafkaException, Message, Producer
from kafka import KafkaProducer
from kafka.errors import KafkaError

from tests.support.client_host import ClientHost, JavaClientError

TIMEOUT_S = 30


class ProduceRejectedError(Exception):
    """The broker rejected a record. The message starts with the client's name for the error."""


class SyncProducer(Protocol):
    """A synchronous producer. The transaction methods require a transactional id."""

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        """Send one record in its own batch and return its offset once it is acknowledged."""

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        """Send one record per timestamp, then wait for all acknowledgements."""

    def begin(self) -> None:
        """Begin a transaction."""

    def commit(self) -> None:
        """Commit the transaction."""

    def abort(self) -> None:
        """Abort the transaction."""

    def close(self) -> None:
        """Close the producer."""


class LibrdkafkaProducer:
    """A confluent-kafka producer."""

    def __init__(self, bootstrap: str, transactional_id: str = "", **options: Any) -> None:
        config = {"bootstrap.servers": bootstrap, "linger.ms": 0, "log_level": 0, **options}
        if transactional_id:
            config["transactional.id"] = transactional_id
        self._producer = Producer(config)
        if transactional_id:
            self._producer.init_transactions(TIMEOUT_S)

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        reports: list[tuple[Any, Message]] = []
        self._producer.produce(
            topic,
            value,
            partition=partition,
            timestamp=timestamp_ms,
            on_delivery=lambda *report: reports.append(report),
        )
        assert self._producer.flush(TIMEOUT_S) == 0
        [(error, message)] = reports
        if error is not None:
            raise ProduceRejectedError(
                f"{error.name()}: {error.str()}, retriable {error.retriable()}, fatal {error.fatal()}"
            )
        offset = message.offset()
        assert offset is not None
        return offset

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        for time_ms in timestamps_ms:
            self._producer.produce(topic, str(time_ms), partition=partition, timestamp=time_ms)
        assert self._producer.flush(TIMEOUT_S) == 0

    def begin(self) -> None:
        self._producer.begin_transaction()

    def commit(self) -> None:
        try:
            self._producer.commit_transaction(TIMEOUT_S)
        except KafkaException as failure:
            raise ProduceRejectedError(str(failure)) from failure

    def abort(self) -> None:
        self._producer.abort_transaction(TIMEOUT_S)

    def close(self) -> None:
        self._producer.flush(TIMEOUT_S)


class KafkaPythonProducer:
    """A kafka-python producer."""

    def __init__(self, bootstrap: str, transactional_id: str = "", **options: Any) -> None:
        if transactional_id:
            options["transactional_id"] = transactional_id
        self._producer = KafkaProducer(bootstrap_servers=bootstrap, linger_ms=0, **options)
        if transactional_id:
            self._producer.init_transactions()

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        sent = self._producer.send(topic, value.encode(), partition=partition, timestamp_ms=timestamp_ms)
        try:
            offset: int = sent.get(timeout=TIMEOUT_S).offset
        except KafkaError as failure:
            raise ProduceRejectedError(
                f"{type(failure).__name__}: {failure}, retriable {failure.retriable}"
            ) from failure
        return offset

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        sent = [
            self._producer.send(topic, str(time_ms).encode(), partition=partition, timestamp_ms=time_ms)
            for time_ms in timestamps_ms
        ]
        for future in sent:
            future.get(timeout=TIMEOUT_S)

    def begin(self) -> None:
        self._producer.begin_transaction()

    def commit(self) -> None:
        try:
            self._producer.commit_transaction()
        except KafkaError as failure:
            raise ProduceRejectedError(f"{type(failure).__name__}: {failure}") from failure

    def abort(self) -> None:
        self._producer.abort_transaction()

    def close(self) -> None:
        self._producer.close()


class AiokafkaProducer:
    """An aiokafka producer with its own event loop thread."""

    def __init__(self, bootstrap: str, transactional_id: str = "", **options: Any) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        if transactional_id:
            options["transactional_id"] = transactional_id

        async def start() -> AIOKafkaProducer:
            producer = AIOKafkaProducer(bootstrap_servers=bootstrap, **options)
            await producer.start()
            return producer

        self._producer = self._wait(start())

    def _wait(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_S)

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        coroutine = self._producer.send_and_wait(topic, value.encode(), partition=partition, timestamp_ms=timestamp_ms)
        try:
            offset: int = self._wait(coroutine).offset
        except AioError as failure:
            raise ProduceRejectedError(
                f"{type(failure).__name__}: {failure}, retriable {failure.retriable}"
            ) from failure
        return offset

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        async def send() -> None:
            sent = [
                await self._producer.send(topic, str(time_ms).encode(), partition=partition, timestamp_ms=time_ms)
                for time_ms in timestamps_ms
            ]
            await asyncio.gather(*sent)

        self._wait(send())

    def begin(self) -> None:
        self._wait(self._producer.begin_transaction())

    def commit(self) -> None:
        try:
            self._wait(self._producer.commit_transaction())
        except AioError as failure:
            raise ProduceRejectedError(f"{type(failure).__name__}: {failure}") from failure

    def abort(self) -> None:
        self._wait(self._producer.abort_transaction())

    def close(self) -> None:
        self._wait(self._producer.stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()


class JavaProducer:
    """A Java KafkaProducer in the shared JVM."""

    _ids = itertools.count()

    def __init__(self, bootstrap: str, transactional_id: str = "", *, host: ClientHost, **options: object) -> None:
        self._host = host
        self._name = f"sender-{next(self._ids)}"
        config = {"bootstrap.servers": bootstrap, "linger.ms": 0, **options}
        if transactional_id:
            config["transactional.id"] = transactional_id
        host.create_client("producer", self._name, config)
        if transactional_id:
            self._call("init")

    def _call(self, command: str, *arguments: object) -> str:
        try:
            return self._host.call(command, self._name, *arguments)
        except JavaClientError as error:
            raise ProduceRejectedError(str(error)) from error

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        return int(self._call("send", topic, partition, timestamp_ms, value))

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


# Called as factory(bootstrap, transactional_id).
ProducerFactory = Callable[..., SyncProducer]

PYTHON_PRODUCERS: dict[str, ProducerFactory] = {
    "librdkafka": LibrdkafkaProducer,
    "kafka-python": KafkaPythonProducer,
    "aiokafka": AiokafkaProducer,
}


def producer_factories(host: ClientHost | None) -> dict[str, ProducerFactory]:
    """Return a factory for each client available on this machine."""
    factories = dict(PYTHON_PRODUCERS)
    if host is not None:
        factories["java"] = lambda *arguments, **options: JavaProducer(*arguments, host=host, **options)
    return factories
