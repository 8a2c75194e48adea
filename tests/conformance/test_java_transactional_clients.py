"""Java's transactional producer, driven by TransactionalMessageCopier and ProducerPerformance.

VerifiableProducer does not use transactions, so these tests use the copier, as Kafka's own do.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools
from tests.support.clients.transactional_producer import committed_records, wait_for_markers
from tests.support.clients.transactions import is_abort
from tests.support.formats import batches
from tests.support.services import java

pytestmark = pytest.mark.jvm

COUNT = 2_000
RECORDS_PER_BATCH = 500
TIMEOUT_S = 90


@pytest.fixture
def copier(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Return a function that starts a copier. All copiers are killed at teardown."""
    running: list[subprocess.Popen[bytes]] = []

    def start(broker: BrokerProcess, source: str, target: str) -> subprocess.Popen[bytes]:
        arguments = (
            *("--broker-list", broker.bootstrap, "--input-topic", source, "--output-topic", target),
            *(
                "--input-partition",
                "0",
                "--consumer-group",
                f"copies-of-{source}",
                "--transactional-id",
                f"id-{source}",
            ),
            *("--transaction-size", "50", "--transaction-timeout", "10000"),
            *("--enable-random-aborts", "--use-group-metadata", "--group-mode"),
        )
        command = java.command_line(
            java.MAIN_CLASSES["kafka-transactional-message-copier"],
            *arguments,
            jvm_options=(*java.TOOL_OPTIONS, *java.QUIET),
        )
        with (tmp_path / f"copier-{len(running)}.log").open("wb") as log:
            running.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.wait()


def test_copier_is_exactly_once_across_kills(
    broker_factory: BrokerFactory, copier: Callable[..., subprocess.Popen[bytes]], unique: str
) -> None:
    """Uses group mode and random aborts, and kills both the copier and the broker."""
    broker = broker_factory()
    source, target = f"{unique}-in", f"{unique}-out"
    expected = [f"{number:05}" for number in range(COUNT)]
    with broker.connect() as client:
        client.create_topic(source)
        client.create_topic(target)
        for first in range(0, COUNT, RECORDS_PER_BATCH):
            client.append(source, batches.from_values(*expected[first : first + RECORDS_PER_BATCH]))

    def has_copied(count: int) -> bool:
        with broker.connect() as client:
            return client.list_offset(target, -1, isolation=1).offset > count

    first_copier = copier(broker, source, target)
    eventually(lambda: has_copied(COUNT // 5), timeout_s=TIMEOUT_S, what="the first copier to make progress")
    first_copier.kill()
    second = copier(broker, source, target)
    eventually(lambda: has_copied(COUNT // 2), timeout_s=TIMEOUT_S, what="the second copier to make progress")
    broker.kill()
    broker.start()
    assert second.wait(TIMEOUT_S) == 0, "the client survives a restart of the broker"
    with broker.connect() as client:
        wait_for_markers(client, target)
        assert [str(record.value, "ascii") for record in committed_records(client, target)] == expected


def test_transactional_perf_producer_commits_all_records(
    tools: KafkaTools, shared_broker: BrokerProcess, unique: str
) -> None:
    sent = tools.run(
        *("kafka-producer-perf-test", "--topic", unique, "--num-records", "5000", "--record-size", "100"),
        *("--throughput", "10000", "--transactional-id", unique, "--transaction-duration-ms", "20"),
    )
    assert "5000 records sent" in sent
    with shared_broker.connect() as client:
        wait_for_markers(client, unique)
        all_batches = batches.parse(client.fetch_all(unique))
        markers = [batch for batch in all_batches if batch.attributes & batches.CONTROL]
        assert len(markers) >= 2 and not any(is_abort(marker) for marker in markers)
        assert sum(batch.count for batch in all_batches) - len(markers) == 5000
        # This Java client bumps the producer epoch for every transaction (KIP-890).
        assert len({marker.producer_epoch for marker in markers}) == len(markers)
