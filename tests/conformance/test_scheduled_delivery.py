"""Scheduled delivery between every client's producer and every client's consumer.

All tests share one scenario. Consumers start, producers send records due in three seconds, and more consumers join
while the records are pending. Each consumer must receive every record once, in order and never early.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.brokers.process import BrokerProcess, broker_class, is_reference_run
from tests.support.checkers.delivery_checks import (
    UNCERTAINTY_MS,
    ExpectedDeliveries,
    check_never_early,
    check_once_in_order,
    format_lateness,
    lateness_ms,
    merge_received,
)
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumers import ConsumerSpec, RecordingConsumer, consumer_factories, now_ms
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock import producer_factories
from tests.support.clients.stock.base import LATEST, Producer
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

# Short heartbeat intervals speed up rebalances under the consumer group protocol.
PROPERTIES = {
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
}
CLIENTS = ("java", "librdkafka", "kafka-python", "aiokafka")
CONSUMERS = (*CLIENTS, "kcat")
NON_TRANSACTIONAL_TOPIC, TRANSACTIONAL_TOPIC = "ordinary", "transactions"
DELIVERY_DELAY_MS = 3_000
STEP_MS = 50
PENDING_RECORDS_PER_PRODUCER = 20
DUE_RECORDS_PER_PRODUCER = 2
SHARED_PARTITION = len(CLIENTS)
"""The partition shared by all producers. Each also writes to the partition given by its index in CLIENTS."""
ASSIGNMENT_TIMEOUT_S = 60
DELIVERY_TIMEOUT_S = 30
STEADY_TOPIC = "steady"
"""Has a record due every STEADY_STEP_MS, so that one is pending whenever a consumer looks up the latest offset."""
STEADY_STEP_MS, STEADY_RECORDS = 250, 720
# Extra wait after the last record, to detect duplicates.
GRACE_S = 0.3

COMMITTED_OFFSET = DUE_RECORDS_PER_PRODUCER + PENDING_RECORDS_PER_PRODUCER // 2
"""The pending offset that the "committed ahead" groups commit in each partition."""

# (client, mode) pairs for the non-transactional topic. Late consumers join before the scheduled records are due.
GROUPS = [*((client, "classic") for client in CONSUMERS), ("java", "consumer"), ("librdkafka", "consumer")]
FROM_START = [(client, mode) for client in CONSUMERS for mode in ("assigned", "read_committed")]
BY_TIME = [(client, "by time") for client in CONSUMERS]
FROM_LATEST = [(client, mode) for client in CONSUMERS for mode in ("seek to end", "reset to latest")]
COMMITTED_AHEAD_CONSUMERS = [(client, "committed ahead") for client in CONSUMERS]
"""Consumers whose group has committed a pending offset and must skip the records before it."""
TRANSACTIONAL = [(client, mode) for client in CONSUMERS for mode in ("committed", "uncommitted")]


class Scenario:
    """Runs the producers and consumers and records the results."""

    def __init__(self, broker: BrokerProcess, host: ClientHost | None, kcat: str) -> None:
        self._broker = broker
        self._consumer_factories = consumer_factories(host, kcat)
        self._producer_factories = producer_factories(host)
        self.partitions = SHARED_PARTITION + 1
        self.consumers: dict[tuple[str, str], list[RecordingConsumer]] = {}
        self.first_due_ms = 0
        self.steady_due_ms: dict[tuple[int, int], int] = {}
        self.steady_start_offset = 0  # the latest offset before the FROM_LATEST consumers started
        self.logs: dict[str, ExpectedDeliveries] = {}

    def run(self) -> None:
        """Run the scenario and stop all consumers."""
        with self._broker.connect() as client:
            for topic in (NON_TRANSACTIONAL_TOPIC, TRANSACTIONAL_TOPIC):
                client.create_topic(topic, self.partitions, delivery_mode="scheduled")
            try:
                self._run_steps(client)
            finally:
                all_consumers = [consumer for items in self.consumers.values() for consumer in items]
                for consumer in all_consumers:
                    consumer.request_stop()
                for consumer in all_consumers:
                    consumer.stop()

    def _run_steps(self, client: RawClient) -> None:
        producers = {name: factory(self._broker.bootstrap) for name, factory in self._producer_factories.items()}
        transactional_producers = {
            name: factory(self._broker.bootstrap, f"id-{name}") for name, factory in self._producer_factories.items()
        }
        self._start_consumers()
        self._start_consumers_from_latest(client)
        past_ms = int(now_ms()) - 1_000
        for _ in range(DUE_RECORDS_PER_PRODUCER):
            self._send_round(producers, past_ms)
        self.first_due_ms = int(now_ms()) + DELIVERY_DELAY_MS
        for number in range(PENDING_RECORDS_PER_PRODUCER):
            self._send_round(producers, self.first_due_ms + number * STEP_MS)
        client.append(NON_TRANSACTIONAL_TOPIC, self._mixed_batch(), SHARED_PARTITION)
        for producer in producers.values():
            # Asynchronous sends share batches. However they are batched, no record may arrive before its batch is due.
            producer.send_all(
                NON_TRANSACTIONAL_TOPIC,
                SHARED_PARTITION,
                [self.first_due_ms + number * STEP_MS for number in range(PENDING_RECORDS_PER_PRODUCER)],
            )
        self._commit_ahead(client)
        self._start_late_consumers()
        eventually(self._are_ready, timeout_s=ASSIGNMENT_TIMEOUT_S, what="all late consumers have their partitions")
        self._send_transactions(transactional_producers)
        self._wait_for_delivery(client)
        for producer in (*producers.values(), *transactional_producers.values()):
            producer.close()

    def _start_consumers(self) -> None:
        for client, protocol in GROUPS:
            self._start_consumer(
                client,
                protocol,
                ConsumerSpec(NON_TRANSACTIONAL_TOPIC, self.partitions, group=f"{client}-{protocol}", protocol=protocol),
            )
        for client, mode in FROM_START:
            self._start_consumer(
                client,
                mode,
                ConsumerSpec(NON_TRANSACTIONAL_TOPIC, self.partitions, read_committed=mode == "read_committed"),
            )
        for client, mode in TRANSACTIONAL:
            is_committed = mode == "committed"
            self._start_consumer(
                client, mode, ConsumerSpec(TRANSACTIONAL_TOPIC, self.partitions, read_committed=is_committed)
            )
        eventually(self._are_ready, timeout_s=ASSIGNMENT_TIMEOUT_S, what="all consumers have their partitions")

    def _start_consumers_from_latest(self, client: RawClient) -> None:
        client.create_topic(STEADY_TOPIC, 1, delivery_mode="scheduled")
        first_ms = int(now_ms()) - 1_000
        for offset in range(STEADY_RECORDS):
            timestamp_ms = first_ms + offset * STEADY_STEP_MS
            client.append(STEADY_TOPIC, batches.from_values(str(offset), timestamp=timestamp_ms))
            self.steady_due_ms[0, offset] = timestamp_ms + UNCERTAINTY_MS
        self.steady_start_offset = client.end_offset(STEADY_TOPIC)
        for name, mode in FROM_LATEST:
            group = f"{name}-latest" if mode == "reset to latest" else ""
            self._start_consumer(name, mode, ConsumerSpec(STEADY_TOPIC, 1, start=LATEST, group=group))

    def _are_ready(self) -> bool:
        all_consumers = {key: consumer for key, items in self.consumers.items() for consumer in items}
        for key, consumer in all_consumers.items():
            if consumer.failure is not None:
                raise RuntimeError(f"{' '.join(key)} has failed") from consumer.failure
        waiting = [key for key, consumer in all_consumers.items() if not consumer.is_ready]
        assert not waiting, waiting
        return True

    def _start_consumer(self, client: str, mode: str, consumer_options: ConsumerSpec) -> None:
        if client in self._consumer_factories:
            self.consumers.setdefault((client, mode), []).append(
                self._consumer_factories[client](self._broker.bootstrap, consumer_options)
            )

    def _send_round(self, producers: dict[str, Producer], timestamp_ms: int) -> None:
        for name, producer in producers.items():
            for partition in (CLIENTS.index(name), SHARED_PARTITION):
                producer.send(NON_TRANSACTIONAL_TOPIC, partition, timestamp_ms, f"{name} for {timestamp_ms}")

    def _mixed_batch(self) -> bytes:
        """Build a batch with different timestamps, all of whose records are due at the latest one."""
        times = [self.first_due_ms + number * STEP_MS for number in (9, 1, 7, 0, 3)]
        return batches.build([batches.Record(f"mixed {time}".encode(), timestamp=time) for time in times])

    def _start_late_consumers(self) -> None:
        middle_ms = self.first_due_ms + PENDING_RECORDS_PER_PRODUCER // 2 * STEP_MS
        for client, mode in BY_TIME:
            self._start_consumer(client, mode, ConsumerSpec(NON_TRANSACTIONAL_TOPIC, self.partitions, start=middle_ms))
        for client, mode in COMMITTED_AHEAD_CONSUMERS:
            self._start_consumer(
                client, mode, ConsumerSpec(NON_TRANSACTIONAL_TOPIC, self.partitions, group=f"{client}-ahead")
            )
        for client, protocol in GROUPS:
            self._start_consumer(
                client,
                protocol,
                ConsumerSpec(NON_TRANSACTIONAL_TOPIC, self.partitions, group=f"{client}-{protocol}", protocol=protocol),
            )

    def _commit_ahead(self, client: RawClient) -> None:
        for name, _ in COMMITTED_AHEAD_CONSUMERS:
            for partition in range(self.partitions):
                commit(client, f"{name}-ahead", NON_TRANSACTIONAL_TOPIC, COMMITTED_OFFSET, partition=partition)

    def _send_transactions(self, producers: dict[str, Producer]) -> None:
        """Commit one transaction and abort another before they are due; commit a third after it is due."""
        for name, producer in producers.items():
            for end_transaction, count in ((producer.commit, 5), (producer.abort, 3), (None, 3)):
                producer.begin()
                for number in range(count):
                    due_ms = self.first_due_ms + number * STEP_MS
                    producer.send(TRANSACTIONAL_TOPIC, CLIENTS.index(name), due_ms, f"{name} for {due_ms}")
                if end_transaction is not None:
                    end_transaction()
        time.sleep(max(0.0, (self.first_due_ms + 1_000 - now_ms()) / 1000))
        for producer in producers.values():
            producer.commit()

    def _wait_for_delivery(self, client: RawClient) -> None:
        def all_records_are_due() -> bool:
            return all(
                client.end_offset(topic, partition) == client.fetch(topic, 0, partition).high_watermark
                for topic in (NON_TRANSACTIONAL_TOPIC, TRANSACTIONAL_TOPIC)
                for partition in range(self.partitions)
            )

        eventually(all_records_are_due, what="everything is visible")
        for topic in (NON_TRANSACTIONAL_TOPIC, TRANSACTIONAL_TOPIC):
            self.logs[topic] = ExpectedDeliveries(client, topic, self.partitions)

        def all_records_are_received() -> bool:
            counts = {key: 2 if key in FROM_LATEST else len(self.expected(key)) for key in self.consumers}
            incomplete = {
                key: (seen, count)
                for key, count in counts.items()
                if (seen := len(merge_received(self.consumers[key]))) < count
            }
            assert not incomplete, incomplete
            return True

        # On timeout, the tests of the affected consumers report the missing records.
        with suppress(AssertionError):
            eventually(
                all_records_are_received, timeout_s=DELIVERY_TIMEOUT_S, what="all consumers received all records"
            )
        time.sleep(GRACE_S)

    def log(self, key: tuple[str, str]) -> ExpectedDeliveries:
        """Return the contents of the consumer's topic."""
        return self.logs[TRANSACTIONAL_TOPIC if key in TRANSACTIONAL else NON_TRANSACTIONAL_TOPIC]

    def expected(self, key: tuple[str, str]) -> dict[tuple[int, int], str]:
        """Return the records that a consumer must receive."""
        _, mode = key
        log = self.log(key)
        if mode == "committed":
            return log.committed()
        if mode == "by time":
            middle_ms = self.first_due_ms + PENDING_RECORDS_PER_PRODUCER // 2 * STEP_MS
            timestamps = {position: int(value.split()[-1]) for position, value in log.values.items()}
            first = {
                p: min(o for (q, o), timestamp in timestamps.items() if q == p and timestamp >= middle_ms)
                for p, _ in timestamps
            }
            return {(p, o): value for (p, o), value in log.values.items() if o >= first[p]}
        if mode == "committed ahead":
            return {(p, o): value for (p, o), value in log.values.items() if o >= COMMITTED_OFFSET}
        return log.values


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


@pytest.mark.sampled(one_in=3)
@for_each_consumer(GROUPS, FROM_START, BY_TIME, COMMITTED_AHEAD_CONSUMERS, TRANSACTIONAL)
def test_records_are_delivered_once_in_order_and_never_early(scenario: Scenario, key: tuple[str, str]) -> None:
    seen = merge_received(scenario.consumers[key])
    log = scenario.log(key)
    due_ms = log.committed_due_ms() if key[1] == "committed" else log.due_ms
    print(f"{' '.join(key)}: late by {format_lateness(lateness_ms(seen, due_ms, from_ms=scenario.first_due_ms))}")
    check_never_early(seen, due_ms)
    check_once_in_order(seen, scenario.expected(key))


@for_each_consumer(FROM_LATEST)
def test_consumer_from_latest_skips_due_records_and_receives_pending_ones(
    scenario: Scenario, key: tuple[str, str]
) -> None:
    seen = merge_received(scenario.consumers[key])
    assert len(seen) >= 2
    assert seen[0].offset >= scenario.steady_start_offset > 0
    check_never_early(seen, scenario.steady_due_ms)
    check_once_in_order(seen, {(0, offset): str(offset) for offset in range(seen[0].offset, seen[-1].offset + 1)})
