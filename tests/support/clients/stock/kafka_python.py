"""kafka-python, and what aiokafka has inherited from it. Both have only the classic group protocol here."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import kafka
import kafka.errors
import kafka.net.sasl.oauth

from tests.support.brokers.secure_broker import MUTUAL_TLS, Login
from tests.support.clients.stock.base import (
    EARLIEST,
    LATEST,
    POLL_S,
    TIMEOUT_S,
    AssignmentListener,
    Consumer,
    ConsumerRecord,
    Producer,
    ProduceRejectedError,
    ProducerRecord,
    StockClient,
)


@contextmanager
def convert_rejection(error_type: type[Exception]) -> Iterator[None]:
    """Convert a library's errors to ProduceRejectedError."""
    try:
        yield
    except error_type as failure:
        raise ProduceRejectedError(f"{type(failure).__name__}: {failure}, retriable {failure.retriable}") from failure


class KafkaPythonProducer(Producer):
    def __init__(self, bootstrap: str, transactional_id: str = "", **config: Any) -> None:
        if transactional_id:
            config["transactional_id"] = transactional_id
        self.native = kafka.KafkaProducer(bootstrap_servers=bootstrap, **config)
        if transactional_id:
            self.native.init_transactions()

    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        sent = [
            self.native.send(topic, value, partition=partition, timestamp_ms=timestamp_ms)
            for topic, value, partition, timestamp_ms in records
        ]
        with convert_rejection(kafka.errors.KafkaError):
            return [future.get(TIMEOUT_S).offset for future in sent]

    def begin(self) -> None:
        self.native.begin_transaction()

    def commit(self) -> None:
        with convert_rejection(kafka.errors.KafkaError):
            self.native.commit_transaction()

    def abort(self) -> None:
        self.native.abort_transaction()

    def close(self) -> None:
        self.native.close()


class KafkaPythonConsumer(Consumer):
    _partition = kafka.TopicPartition

    def __init__(self, bootstrap: str, *, group_protocol: str = "classic", **config: Any) -> None:
        assert group_protocol == "classic"
        self.native = self._open(bootstrap_servers=bootstrap, **config)

    def _open(self, **config: Any) -> Any:
        return kafka.KafkaConsumer(**config)

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options)

    def _poll(self, **options: Any) -> Any:
        return self.native.poll(**options)

    def subscribe(self, *topics: str, on_assign: AssignmentListener | None = None) -> None:
        self.native.subscribe(
            topics, listener=on_assign and create_listener(kafka.ConsumerRebalanceListener, on_assign)
        )
        # Work around a client race: a leader that joins before it has metadata never assigns partitions.
        for topic in topics:
            self.native.partitions_for_topic(topic)

    def assign(self, topic: str, partition_count: int = 1, start: str | int = EARLIEST) -> None:
        consumer, partitions = self.native, [self._partition(topic, index) for index in range(partition_count)]
        self.call(consumer.assign, partitions)
        if start != EARLIEST:  # aiokafka would apply the result of its initial offset reset after the seek
            for partition in partitions:
                self.call(consumer.position, partition)
        if isinstance(start, int):
            for partition, found in self.call(consumer.offsets_for_times, dict.fromkeys(partitions, start)).items():
                if found is None:
                    self.call(consumer.seek_to_end, partition)
                else:
                    self.call(consumer.seek, partition, found.offset)
        else:
            self.call(consumer.seek_to_end if start == LATEST else consumer.seek_to_beginning, *partitions)
        for partition in partitions:
            self.call(consumer.position, partition)  # seeking is lazy

    def seek(self, topic: str, partition: int, offset: int) -> None:
        self.call(self.native.assign, [self._partition(topic, partition)])
        self.call(self.native.seek, self._partition(topic, partition), offset)

    def find_time(self, topic: str, partition: int, timestamp_ms: int) -> Any:
        """Return an object with `offset` and `timestamp`, or None."""
        tp = self._partition(topic, partition)
        return self.call(self.native.offsets_for_times, {tp: timestamp_ms})[tp]

    def offset_for_time(self, topic: str, partition: int, timestamp_ms: int) -> int | None:
        found = self.find_time(topic, partition, timestamp_ms)
        return found and found.offset

    def commit(self, **options: Any) -> None:
        self.call(self.native.commit, **options)

    def assignment(self) -> list[tuple[str, int]]:
        return sorted(self.call(self.native.assignment))

    def is_assigned(self) -> bool:
        return bool(self.assignment())

    def poll(self, max_records: int = 500) -> list[ConsumerRecord]:
        found, now_ms = self._poll(timeout_ms=int(POLL_S * 1000), max_records=max_records), time.time() * 1000
        return [
            ConsumerRecord(
                each.partition,
                each.offset,
                each.value,
                now_ms,
                each.key,
                each.timestamp,
                each.timestamp_type,
                each.topic,
            )
            for records in found.values()
            for each in records
        ]

    def close(self) -> None:
        self.native.close()


def create_listener(base: type, on_assign: AssignmentListener) -> Any:
    """Return an instance of a library's ConsumerRebalanceListener."""

    class Listener(base):
        def on_partitions_revoked(self, revoked: Any) -> None:
            """Do nothing, since no records are buffered between polls."""

        def on_partitions_assigned(self, assigned: Any) -> None:
            on_assign([(item.topic, item.partition) for item in assigned])

    return Listener()


def login_config(login: Login, token_provider: object) -> dict[str, Any]:
    """Return the configs that kafka-python and aiokafka share."""
    context = ssl.create_default_context(cafile=login.ca_file)
    if login.mechanism == MUTUAL_TLS:
        context.load_cert_chain(login.secret)
        return {"ssl_context": context, "security_protocol": "SSL"}
    config = {"ssl_context": context, "security_protocol": "SASL_SSL", "sasl_mechanism": login.mechanism}
    if login.mechanism == "OAUTHBEARER":
        return {**config, "sasl_oauth_token_provider": token_provider}
    return {**config, "sasl_plain_username": login.user, "sasl_plain_password": login.secret}


def _login_config(login: Login) -> dict[str, Any]:
    class TokenProvider(kafka.net.sasl.oauth.AbstractTokenProvider):
        def token(self) -> str:
            return login.secret

    return {**login_config(login, TokenProvider()), "bootstrap_timeout_ms": TIMEOUT_S * 1000}


CLIENT = StockClient(KafkaPythonProducer, KafkaPythonConsumer, _login_config)
