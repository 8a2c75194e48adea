"""A rolling restart of a cluster is invisible to applications that use the Java client or librdkafka."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, TIMEOUT_S, ClusterFactory
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumers import ConsumerSpec, RecordingConsumer, consumer_factories, now_ms
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock import producer_factories
from tests.support.clients.stock.base import Producer
from tests.support.services.seaweedfs import S3Location

pytestmark = pytest.mark.jvm

CLIENTS = ("java", "librdkafka")
TOPIC, PARTITIONS = "events", 3
RECORDS_PER_SEND = 5
PAUSE_S = 0.05


class Sender:
    """Writes increasing numbers to every partition. A transactional one aborts every third transaction."""

    def __init__(self, producer: Producer, first_number: int, *, is_transactional: bool) -> None:
        self._producer = producer
        self._numbers = itertools.count(first_number)
        self._is_transactional = is_transactional
        self.committed: list[tuple[int, int]] = []  # partition and number

    def run(self, stop_requested: threading.Event) -> None:
        for round_number in itertools.count(1):
            if self._is_transactional:
                self._producer.begin()
            sent = []
            for partition in range(PARTITIONS):
                numbers = list(itertools.islice(self._numbers, RECORDS_PER_SEND))
                self._producer.send_all(TOPIC, partition, numbers)  # each is a record's timestamp and value
                sent += [(partition, number) for number in numbers]
            if self._is_transactional and round_number % 3 == 0:
                self._producer.abort()
            else:
                if self._is_transactional:
                    self._producer.commit()
                self.committed += sent
            if stop_requested.wait(PAUSE_S):
                return self._producer.close()


def received(consumer: RecordingConsumer) -> list[tuple[int, int]]:
    assert consumer.failure is None, consumer.failure
    return [(record.partition, int(record.value)) for record in consumer.received[:]]


def test_applications_see_no_error_loss_or_duplicate(
    cluster_factory: ClusterFactory, s3_location: S3Location, client_host: ClientHost
) -> None:
    # No broker fails, so a long session costs nothing, and load cannot cause a failover.
    cluster = cluster_factory({**PRODUCTION_PROPERTIES, "odradek.cluster.session.timeout.ms": "30000"}, s3=s3_location)
    cluster.create_topic(TOPIC, PARTITIONS, replication_factor=3)
    senders = []
    for index, (client, is_transactional) in enumerate(itertools.product(CLIENTS, (False, True))):
        producer = producer_factories(client_host)[client](
            cluster.bootstrap, client if is_transactional else "", **{"enable.idempotence": "true"}
        )
        senders.append(Sender(producer, int(now_ms()) - (index + 1) * 1_000_000, is_transactional=is_transactional))

    with ExitStack() as stack:
        consumers = []
        for client, protocol in itertools.product(CLIENTS, ("classic", "consumer")):
            spec = ConsumerSpec(TOPIC, PARTITIONS, group=f"{client}-{protocol}", protocol=protocol, read_committed=True)
            consumers.append(consumer_factories(client_host, None)[client](cluster.bootstrap, spec))
            stack.callback(consumers[-1].stop)
        stop_requested = threading.Event()
        executor = stack.enter_context(ThreadPoolExecutor(len(senders)))
        stack.callback(stop_requested.set)
        sending = [executor.submit(sender.run, stop_requested) for sender in senders]

        def wait_until(check: Callable[[], bool], what: str) -> None:
            def has_failed() -> bool:
                return any(future.done() and future.exception() for future in sending)

            eventually(lambda: has_failed() or check(), timeout_s=TIMEOUT_S, interval_s=0.1, what=what)
            for future in sending:
                if future.done():
                    future.result()

        def wait_for_progress() -> None:
            counts = {sender: len(sender.committed) for sender in senders}
            wait_until(lambda: all(len(sender.committed) > counts[sender] for sender in senders), "new commits")
            expected = {record for sender in senders for record in sender.committed[:]}
            wait_until(lambda: all(expected.issubset(received(consumer)) for consumer in consumers), "the consumers")

        wait_for_progress()
        for node_id, broker in cluster.brokers.items():
            assert broker.stop() == 0
            wait_for_progress()
            cluster.start(node_id)
            eventually(lambda: len(set(cluster.leaders(TOPIC))) == PARTITIONS, timeout_s=TIMEOUT_S)
        stop_requested.set()
        for future in sending:
            future.result()
        committed = sorted(record for sender in senders for record in sender.committed)
        wait_until(lambda: all(len(consumer.received) >= len(committed) for consumer in consumers), "all records")

    for consumer in consumers:
        records = received(consumer)
        assert sorted(records) == committed, consumer.spec.group
        for sender in senders:
            own = set(sender.committed)
            by_partition = sorted((record for record in records if record in own), key=lambda record: record[0])
            assert by_partition == sorted(own), f"{consumer.spec.group} received records out of order"
