"""An exactly-once bank with compaction, retention and topic churn, and a check of its restored backups."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Protocol

from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.formats import batches

ACCOUNTS = 12
PARTITIONS = 4
FREQUENT_MAINTENANCE = {
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "100",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.min.cleanable.ratio": "0",
    "log.segment.delete.delay.ms": "0",
    "log.roll.ms": "300",
    "offsets.topic.num.partitions": "3",
    "transaction.state.log.num.partitions": "3",
}


class Endpoint(Protocol):
    """A broker or a cluster. Its clients reach every partition and coordinator."""

    @property
    def bootstrap(self) -> str: ...

    def connect(self) -> RawClient: ...


def list_postings(transfer: int) -> list[tuple[int, int]]:
    """Return the account and amount of the debit and the credit for the transfer at an offset."""
    return [(transfer % ACCOUNTS, -transfer), ((transfer * 5 + 1) % ACCOUNTS, transfer)]


class Bank:
    """Books each transfer in `ledger` and in the compacted `balances`, and aborts some of its transactions.

    Attributes:
        acknowledged: The end of `transfers`, and the offsets that the groups `bank` and `audit` have committed.
    """

    def __init__(self, broker: Endpoint, rng: random.Random) -> None:
        self._broker, self._rng = broker, rng
        self._is_stopping = threading.Event()
        self._workers: list[Future[None]] = []
        self.acknowledged = Counter[str]()
        with broker.connect() as client:
            client.create_topic("transfers")
            client.create_topic("expiring", retention_ms="500")
            self.create_books(client)

    def create_books(self, client: RawClient) -> None:
        client.create_topic("ledger", PARTITIONS)
        client.create_topic("balances", 2, cleanup_policy="compact")

    @contextmanager
    def run(self, *other_steps: Callable[[RawClient, int], None]) -> Iterator[None]:
        """Run the bank. Each step is repeated in its own thread, and gets a client and the number of its call."""
        with ThreadPoolExecutor(3 + len(other_steps)) as pool:
            self._workers = [pool.submit(self._repeat, step) for step in (self._feed, self._churn, *other_steps)]
            self._workers.append(pool.submit(self._book))
            try:
                yield
            finally:
                self._is_stopping.set()
        for worker in self._workers:
            worker.result()

    def wait_for_progress(self) -> None:
        goal = self.acknowledged["bank"] + 40
        eventually(
            lambda: self.acknowledged["bank"] >= goal or any(each.done() for each in self._workers), timeout_s=60
        )

    def _repeat(self, step: Callable[[RawClient, int], None]) -> None:
        with self._broker.connect() as client:
            for number in count():
                step(client, number)
                if self._is_stopping.wait(0.01):
                    return

    def _feed(self, client: RawClient, number: int) -> None:
        for topic in ("transfers", "expiring"):
            client.append(topic, batches.from_values(str(number), timestamp=int(time.time() * 1000)))
        self.acknowledged["transfers"] = number + 1
        commit(client, "audit", "transfers", number + 1)
        self.acknowledged["audit"] = number + 1

    def _churn(self, client: RawClient, number: int) -> None:
        client.create_topic(f"scratch-{number % 2}", 3)
        client.append(f"scratch-{number % 2}", batches.from_values("scratch"))
        if number:
            client.delete_topic(f"scratch-{1 - number % 2}")

    def _book(self) -> None:
        config = {"bootstrap.servers": self._broker.bootstrap, "retry.backoff.ms": 5}
        balances = Counter[int]()
        with (
            closing(Consumer(config | {"group.id": "bank", "enable.auto.commit": False})) as consumer,
            closing(Producer(config | {"transactional.id": "bank", "transaction.timeout.ms": 900_000})) as producer,
        ):
            producer.init_transactions(60)
            consumer.assign([TopicPartition("transfers", 0, 0)])
            offsets: list[int] = []
            while not self._is_stopping.is_set():
                if not (offsets := offsets or [message.offset() for message in consumer.consume(5, 0.05)]):
                    continue
                producer.begin_transaction()
                updated = balances.copy()
                for transfer in offsets:
                    for account, amount in list_postings(transfer):
                        updated[account] += amount
                        producer.produce("ledger", f"{transfer} {account} {amount}", partition=account % PARTITIONS)
                        producer.produce("balances", str(updated[account]), str(account), partition=account % 2)
                position = [TopicPartition("transfers", 0, offsets[-1] + 1)]
                producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), 60)
                producer.flush(60)
                if self._rng.random() < 0.2:
                    producer.abort_transaction(60)
                else:
                    producer.commit_transaction(60)
                    self.acknowledged["bank"], balances, offsets = offsets[-1] + 1, updated, []


def check_books(broker: Endpoint, acknowledged: Counter[str]) -> None:
    """Assert that a restored copy has a balanced ledger, and everything that was acknowledged before its backup."""

    def read_all(topic: str, partition_count: int) -> Iterator[batches.Record]:
        for partition in range(partition_count):
            wait_for_markers(client, topic, partition)
            yield from read_committed(client, topic, partition=partition)

    with broker.connect() as client:
        for topic, partition_count in (("transfers", 1), ("expiring", 1), ("ledger", PARTITIONS), ("balances", 2)):
            client.wait_for_topic(topic, partition_count)
        ledger = sorted(tuple(map(int, record.value.split())) for record in read_all("ledger", PARTITIONS))
        balances = {int(record.key): int(record.value) for record in read_all("balances", 2)}
        booked = eventually(lambda: fetch_committed(client, "bank", "transfers"))[0]
        transfers = [int(record.value) for record in read_all("transfers", 1)]
        assert transfers == list(range(len(transfers))) and len(transfers) >= acknowledged["transfers"]
        assert acknowledged["bank"] <= booked <= len(transfers)
        assert acknowledged["audit"] <= fetch_committed(client, "audit", "transfers")[0] <= len(transfers)
        assert ledger == sorted((each, *posting) for each in range(booked) for posting in list_postings(each))
        assert balances == {account: sum(row[2] for row in ledger if row[1] == account) for account in range(ACCOUNTS)}
        start_offset = client.start_offset("expiring")
        kept = [int(record.value) for record in read_committed(client, "expiring", start_offset)]
        assert kept == list(range(start_offset, client.end_offset("expiring")))
        assert len(transfers) - 1 <= start_offset + len(kept) <= len(transfers)  # the two topics are of one instant
