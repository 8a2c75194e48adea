"""The interface of the stock client adapters.

Configs are keyword arguments with kafka-python's names, such as `group_id`. The adapters translate them where the
library differs, and otherwise keep the library's defaults. The Python adapters expose the library's object as `native`.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self

if TYPE_CHECKING:
    from tests.support.brokers.secure_broker import Login

TIMEOUT_S = 60
POLL_S = 0.1
EARLIEST, LATEST = "earliest", "latest"

# Called during `poll` with the topic and number of each newly assigned partition.
AssignmentListener = Callable[[list[tuple[str, int]]], None]


class ProduceRejectedError(Exception):
    """The broker rejected a record. The message starts with the client's name for the error."""


class ProducerRecord(NamedTuple):
    """A record to send. By default, the client chooses the partition and the timestamp."""

    topic: str
    value: bytes
    partition: int | None = None
    timestamp_ms: int | None = None


class ConsumerRecord(NamedTuple):
    """A consumed record. Clients in other processes report only the first four fields."""

    partition: int
    offset: int
    value: bytes | None
    received_ms: float
    key: bytes | None = None
    timestamp_ms: int = -1
    timestamp_type: int = -1  # 0 is CreateTime, and 1 is LogAppendTime
    topic: str = ""


class _Closing(ABC):
    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @abstractmethod
    def close(self) -> None: ...


class Producer(_Closing):
    """Created with the bootstrap servers, optionally a transactional id, and configs.

    With a transactional id, it also has the methods `begin`, `commit` and `abort`.
    """

    @abstractmethod
    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        """Send all records, then wait for their offsets or raise ProduceRejectedError."""

    def send(self, topic: str, partition: int, timestamp_ms: int, value: str) -> int:
        """Send one record in its own batch and return its offset."""
        return self.send_records([ProducerRecord(topic, value.encode(), partition, timestamp_ms)])[0]

    def send_all(self, topic: str, partition: int, timestamps_ms: Sequence[int]) -> None:
        """Send one record per timestamp, which is also its value."""
        self.send_records([ProducerRecord(topic, b"%d" % each, partition, each) for each in timestamps_ms])

    def send_values(self, topic: str, values: Iterable[bytes]) -> None:
        """Send one record per value."""
        self.send_records([ProducerRecord(topic, value) for value in values])


class Consumer(_Closing):
    """Created with the bootstrap servers and configs.

    The Python clients also have `seek(topic, partition, offset)`, which assigns only that partition, and
    `offset_for_time(topic, partition, timestamp_ms)`, which returns None if there is no such record. They also have
    `commit()` and `assignment()`, and their `subscribe` accepts several topics.
    """

    @abstractmethod
    def subscribe(self, topic: str) -> None:
        """Join the group that the config names."""

    @abstractmethod
    def assign(self, topic: str, partition_count: int = 1, start: str | int = EARLIEST) -> None:
        """Read all partitions of a topic from EARLIEST, LATEST or a timestamp."""

    @abstractmethod
    def is_assigned(self) -> bool:
        """Return whether the consumer has partitions."""

    @abstractmethod
    def poll(self, max_records: int = 500) -> list[ConsumerRecord]:
        """Return the next records as soon as there are any, or none after POLL_S."""

    def read(self, count: int) -> list[ConsumerRecord]:
        """Return the next `count` records."""
        records: list[ConsumerRecord] = []
        deadline = time.monotonic() + TIMEOUT_S
        while len(records) < count:
            assert time.monotonic() < deadline, f"{type(self).__name__} received {len(records)} of {count} records"
            records += self.poll(count - len(records))
        return records


class StockClient(NamedTuple):
    """A client library. `login_config` returns its configs for TLS and SASL."""

    producer: Callable[..., Producer]
    consumer: Callable[..., Consumer]
    login_config: Callable[[Login], dict[str, Any]]

    def read(self, bootstrap: str, topic: str, count: int, **config: Any) -> list[ConsumerRecord]:
        """Return the first records of a topic with one partition. With a `group_id`, read as a group member."""
        with self.consumer(bootstrap, auto_offset_reset=EARLIEST, **config) as consumer:
            (consumer.subscribe if "group_id" in config else consumer.assign)(topic)
            return consumer.read(count)
