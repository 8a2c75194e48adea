"""Scheduled delivery between every client's producer and every client's consumer.

All tests share one scenario. Consumers start, producers send records due in three seconds, and more consumers join
while the records are pending. Each consumer must receive every record once, in order and never early.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support import batches
from tests.support.broker import BrokerProcess, broker_class, is_reference_run
from tests.support.client_host import ClientHost
from tests.support.consumers import LATEST, ConsumerSpec, RecordingConsumer, consumer_factories, now_ms
from tests.support.delivery_checks import (
    ExpectedDeliveries,
    check_never_early,
    check_once_in_order,
    format_lateness,
    lateness_ms,
    merge_received,
)
from tests.support.offsets import commit
from tests.support.producers import SyncProducer, producer_factories
from tests.support.raw_client import RawClient, eventually

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

# Short heartbeat intervals speed up rebalances under the consumer group protocol.
PROPERTIES = {
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
}
CLIENTS = ("java", "librdkafka", "kafka-python", "aiokafka")
CONSUMERS = (*CLIENTS, "kcat")
ORDINARY, IN_TRANSACTIONS = "ordinary", "transactions"
AHEAD_MS = 3_000
STEP_MS = 50
PER_SENDER = 20
OLD_PER_SENDER = 2
SHARED = len(CLIENTS)
"""The partition shared by all producers. Each also writes to the partition given by its index in CLIENTS."""
READY_WITHIN_S = 60
DELIVERED_WITHIN_S = 30
LIST_OFFSETS_MARGIN_MS = 500
# Extra wait after the last record, to detect duplicates.
GRACE_S = 0.3

COMMITTED = OLD_PER_SENDER + PER_SENDER // 2
"""The pending offset that the "committed ahead" groups commit in each partition."""

# Consumer modes for the non-transactional topic. Latecomers join while all records are pending.
GROUPS = [*((client, "classic") for client in CONSUMERS), ("java", "consumer"), ("librdkafka", "consumer")]
FROM_START = [(client, mode) for client in CONSUMERS for mode in ("assigned", "read_committed")]
LATECOMERS = [(client, mode) for client in CONSUMERS for mode in ("seek to end", "reset to latest", "by time")]
AHEAD = [(client, "committed ahead") for client in CONSUMERS]
"""Consumers whose group has committed a pending offset and must skip the records before it."""
TRANSACTIONAL = [(client, mode) for client in CONSUMERS for mode in ("committed", "uncommitted")]


class Scenario:
    """Runs the producers and consumers and records the results."""

    def __init__(self, broker: BrokerProcess, host: ClientHost | None, kcat: str) -> None:
        self._broker = broker
        self._reader_factories = consumer_factories(host, kcat)
        self._senders = producer_factories(host)
        self.partitions = SHARED + 1
        self.readers: dict[tuple[str, str], list[RecordingConsumer]] = {}
        self.first_due_ms = 0
        self.joined_before_due = False
        self.logs: dict[str, ExpectedDeliveries] = {}

    def run(self) -> None:
        """Run the scenario and stop all consumers."""
        with RawClient((self._broker.host, self._broker.port)) as client:
            for topic in (ORDINARY, IN_TRANSACTIONS):
                client.create_topic(topic, self.partitions, delivery_mode="scheduled")
            try:
                self._run_steps(client)
            finally:
                all_readers = [reader for items in self.readers.values() for reader in items]
                for reader in all_readers:
                    reader.request_stop()
                for reader in all_readers:
                    reader.stop()

    def _run_steps(self, client: RawClient) -> None:
        plain = {name: factory(self._broker.bootstrap) for name, factory in self._senders.items()}
        in_transactions = {
            name: factory(self._broker.bootstrap, f"id-{name}") for name, factory in self._senders.items()
        }
        self._start_consumers()
        past_ms = int(now_ms()) - 1_000
        for _ in range(OLD_PER_SENDER):
            self._send_round(plain, past_ms)
        self.first_due_ms = int(now_ms()) + AHEAD_MS
        for number in range(PER_SENDER):
            self._send_round(plain, self.first_due_ms + number * STEP_MS)
        client.append(ORDINARY, self._mixed_batch(), SHARED)
        for sender in plain.values():
            # Asynchronous sends share batches. However they are batched, no record may arrive before its batch is due.
            sender.send_all(ORDINARY, SHARED, [self.first_due_ms + number * STEP_MS for number in range(PER_SENDER)])
        self._commit_ahead(client)
        self._start_late_consumers()
        eventually(self._are_ready, timeout_s=READY_WITHIN_S, what="all late consumers have their partitions")
        # Some clients report their assignment before they have fetched the end offsets.
        self.joined_before_due = now_ms() + LIST_OFFSETS_MARGIN_MS < self.first_due_ms
        self._send_transactions(in_transactions)
        self._wait_for_delivery(client)
        for sender in (*plain.values(), *in_transactions.values()):
            sender.close()

    def _start_consumers(self) -> None:
        for client, protocol in GROUPS:
            self._start_consumer(
                client,
                protocol,
                ConsumerSpec(ORDINARY, self.partitions, group=f"{client}-{protocol}", protocol=protocol),
            )
        for client, mode in FROM_START:
            self._start_consumer(
                client, mode, ConsumerSpec(ORDINARY, self.partitions, read_committed=mode == "read_committed")
            )
        for client, mode in TRANSACTIONAL:
            is_committed = mode == "committed"
            self._start_consumer(
                client, mode, ConsumerSpec(IN_TRANSACTIONS, self.partitions, read_committed=is_committed)
            )
        eventually(self._are_ready, timeout_s=READY_WITHIN_S, what="all consumers have their partitions")

    def _are_ready(self) -> bool:
        all_readers = {key: reader for key, items in self.readers.items() for reader in items}
        for key, reader in all_readers.items():
            if reader.failure is not None:
                raise RuntimeError(f"{' '.join(key)} has failed") from reader.failure
        waiting = [key for key, reader in all_readers.items() if not reader.is_ready]
        assert not waiting, waiting
        return True

    def _start_consumer(self, client: str, mode: str, consumer_options: ConsumerSpec) -> None:
        if client in self._reader_factories:
            self.readers.setdefault((client, mode), []).append(
                self._reader_factories[client](self._broker.bootstrap, consumer_options)
            )

    def _send_round(self, plain: dict[str, SyncProducer], timestamp_ms: int) -> None:
        for name, sender in plain.items():
            for partition in (CLIENTS.index(name), SHARED):
                sender.send(ORDINARY, partition, timestamp_ms, f"{name} for {timestamp_ms}")

    def _mixed_batch(self) -> bytes:
        """Build a batch with different timestamps, all of whose records are due at the latest one."""
        times = [self.first_due_ms + number * STEP_MS for number in (9, 1, 7, 0, 3)]
        return batches.build([batches.Record(f"mixed {time}".encode(), timestamp=time) for time in times])

    def _start_late_consumers(self) -> None:
        middle_ms = self.first_due_ms + PER_SENDER // 2 * STEP_MS
        for client, mode in LATECOMERS:
            self._start_consumer(
                client,
                mode,
                ConsumerSpec(
                    ORDINARY,
                    self.partitions,
                    start=middle_ms if mode == "by time" else LATEST,
                    group=f"{client}-latest" if mode == "reset to latest" else "",
                ),
            )
        for client, mode in AHEAD:
            self._start_consumer(client, mode, ConsumerSpec(ORDINARY, self.partitions, group=f"{client}-ahead"))
        for client, protocol in GROUPS:
            self._start_consumer(
                client,
                protocol,
                ConsumerSpec(ORDINARY, self.partitions, group=f"{client}-{protocol}", protocol=protocol),
            )

    def _commit_ahead(self, client: RawClient) -> None:
        for name, _ in AHEAD:
            for partition in range(self.partitions):
                commit(client, f"{name}-ahead", ORDINARY, COMMITTED, partition=partition)

    def _send_transactions(self, producers: dict[str, SyncProducer]) -> None:
        """Commit one transaction and abort another before they are due; commit a third after it is due."""
        for name, sender in producers.items():
            for end_transaction, count in ((sender.commit, 5), (sender.abort, 3), (None, 3)):
                sender.begin()
                for number in range(count):
                    due_ms = self.first_due_ms + number * STEP_MS
                    sender.send(IN_TRANSACTIONS, CLIENTS.index(name), due_ms, f"{name} for {due_ms}")
                if end_transaction is not None:
                    end_transaction()
        time.sleep(max(0.0, (self.first_due_ms + 1_000 - now_ms()) / 1000))
        for sender in producers.values():
            sender.commit()

    def _wait_for_delivery(self, client: RawClient) -> None:
        def all_is_due() -> bool:
            return all(
                client.end_offset(topic, partition) == client.fetch(topic, 0, partition).high_watermark
                for topic in (ORDINARY, IN_TRANSACTIONS)
                for partition in range(self.partitions)
            )

        eventually(all_is_due, what="everything is visible")
        for topic in (ORDINARY, IN_TRANSACTIONS):
            self.logs[topic] = ExpectedDeliveries(client, topic, self.partitions)

        def all_is_seen() -> bool:
            incomplete = {
                key: (seen, len(self.expected(key)))
                for key in self.readers
                if (seen := len(merge_received(self.readers[key]))) < len(self.expected(key))
            }
            assert not incomplete, incomplete
            return True

        # On timeout, the tests of the affected consumers report the missing records.
        with suppress(AssertionError):
            eventually(all_is_seen, timeout_s=DELIVERED_WITHIN_S, what="all consumers received all records")
        time.sleep(GRACE_S)

    def log(self, key: tuple[str, str]) -> ExpectedDeliveries:
        """Return the contents of the consumer's topic."""
        return self.logs[IN_TRANSACTIONS if key in TRANSACTIONAL else ORDINARY]

    def expected(self, key: tuple[str, str]) -> dict[tuple[int, int], str]:
        """Return the records that a consumer must receive."""
        _, mode = key
        log = self.log(key)
        if mode == "committed":
            return log.committed()
        if mode == "by time":
            middle_ms = self.first_due_ms + PER_SENDER // 2 * STEP_MS
            stamps = {position: int(value.split()[-1]) for position, value in log.values.items()}
            first = {p: min(o for (q, o), stamp in stamps.items() if q == p and stamp >= middle_ms) for p, _ in stamps}
            return {(p, o): value for (p, o), value in log.values.items() if o >= first[p]}
        if mode == "committed ahead":
            return {(p, o): value for (p, o), value in log.values.items() if o >= COMMITTED}
        if mode in ("seek to end", "reset to latest"):
            return self._expected_from_latest(key)
        return log.values

    def _expected_from_latest(self, key: tuple[str, str]) -> dict[tuple[int, int], str]:
        """Return all pending records or, if the consumer joined too late, those from the first it received."""
        log = self.log(key)
        if self.joined_before_due:
            return {
                position: value for position, value in log.values.items() if log.due_ms[position] >= self.first_due_ms
            }
        first_offsets = {record.partition: record.offset for record in reversed(merge_received(self.readers[key]))}
        return {(p, o): value for (p, o), value in log.values.items() if o >= first_offsets.get(p, 0)}


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory, client_host: ClientHost | None, kcat: str) -> Iterator[Scenario]:
    broker = broker_class()(tmp_path_factory.mktemp("scheduled"), PROPERTIES)
    broker.start()
    scenario = Scenario(broker, client_host, kcat)
    try:
        scenario.run()
        yield scenario
    finally:
        broker.close()
    assert not broker.logged_errors(), broker.logged_errors()


def for_each_consumer(*lists: list[tuple[str, str]]) -> pytest.MarkDecorator:
    """Parametrize a test over consumers, marking the Java ones as requiring a JVM."""
    found = [key for items in lists for key in items]
    return pytest.mark.parametrize(
        "key",
        [pytest.param(key, marks=[pytest.mark.jvm] if key[0] == "java" else [], id=" ".join(key)) for key in found],
    )


@for_each_consumer(GROUPS, FROM_START, LATECOMERS, AHEAD, TRANSACTIONAL)
def test_records_are_delivered_once_in_order_and_never_early(scenario: Scenario, key: tuple[str, str]) -> None:
    seen = merge_received(scenario.readers[key])
    log = scenario.log(key)
    due_ms = log.committed_due_ms() if key[1] == "committed" else log.due_ms
    print(f"{' '.join(key)}: late by {format_lateness(lateness_ms(seen, due_ms, from_ms=scenario.first_due_ms))}")
    check_never_early(seen, due_ms)
    check_once_in_order(seen, scenario.expected(key))
