"""The share consumers of confluent-kafka, Java and franz-go accept, release and reject records."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from confluent_kafka import AcknowledgeType, ShareConsumer

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.share_queue import ShareSessionClient, set_group_configs
from tests.support.clients.stock.franz_go import build_program
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.services import java

SUPPORT = Path(__file__).resolve().parents[1] / "support"

Worker = Callable[[str, str, int], list[str]]
"""Takes the bootstrap address, the topic and group name, and a count. Returns that many "value delivery-count"."""


def run_confluent_kafka(bootstrap: str, name: str, count: int) -> list[str]:
    deliveries: list[str] = []
    deadline = time.monotonic() + 60
    config = {"bootstrap.servers": bootstrap, "group.id": name, "share.acknowledgement.mode": "explicit"}
    with ShareConsumer(config | {"fetch.wait.max.ms": 100}) as consumer:
        consumer.subscribe([name])
        while len(deliveries) < count and time.monotonic() < deadline:
            for message in consumer.poll(0.1):
                assert message.error() is None
                value = message.value().decode()
                deliveries.append(f"{value} {message.delivery_count()}")
                if value.startswith("release") and message.delivery_count() == 1:
                    consumer.acknowledge(message, AcknowledgeType.RELEASE)
                else:
                    is_rejected = value.startswith("reject")
                    consumer.acknowledge(message, AcknowledgeType.REJECT if is_rejected else AcknowledgeType.ACCEPT)
            assert not any(consumer.commit_sync().values())
    return deliveries


def run_program(command: list[str], *arguments: object) -> list[str]:
    result = subprocess.run([*command, *map(str, arguments)], capture_output=True, text=True, timeout=java.TIMEOUT_S)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.fixture(
    params=[
        "confluent-kafka",
        pytest.param("java", marks=pytest.mark.jvm),
        pytest.param("franz-go", marks=pytest.mark.external),
    ]
)
def worker(request: pytest.FixtureRequest, tmp_path: Path) -> Worker:
    if request.param == "confluent-kafka":
        return run_confluent_kafka
    if request.param == "java":
        command = java.program_command(SUPPORT / "jvm" / "ShareWorker.java")
    else:
        command = [build_program(tmp_path, "share")]
    return lambda *arguments: run_program(command, *arguments)


def test_only_released_records_are_delivered_again(shared_broker: BrokerProcess, unique: str, worker: Worker) -> None:
    set_group_configs(shared_broker, unique, auto_offset_reset="earliest", isolation_level="read_committed")
    values: list[str] = []
    with shared_broker.connect() as client:
        client.create_topic(unique, 3)
        producer = RawProducer(client, unique).init()
        for commit in (False, True):
            producer.add_partitions(unique, 0)
            producer.send(unique, "committed" if commit else "aborted")
            producer.finish(commit=commit)
        for number, codec in enumerate((batches.NONE, batches.GZIP, batches.LZ4, batches.ZSTD)):
            batch = [f"{action}-{number}-{index}" for index in range(4) for action in ("accept", "release", "reject")]
            client.append(unique, batches.from_values(*batch, codec=codec), number % 3)
            values += batch
    expected = [f"{value} 1" for value in (*values, "committed")]
    expected += [f"{value} 2" for value in values if value.startswith("release")]
    assert sorted(worker(shared_broker.bootstrap, unique, len(expected))) == sorted(expected)
    with ShareSessionClient(shared_broker, unique, unique) as consumer:
        assert consumer.poll(max_wait_ms=200) == ((), 0, 0)
