"""Stock clients report lost records, keep reading their other partitions, and continue once the loss is accepted."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from pathlib import Path

import confluent_kafka
import kafka
import pytest

from tests.support.brokers.process import ROOT, BrokerProcess, is_reference_run
from tests.support.clients.stock.franz_go import build_program
from tests.support.faults.corruption import batch_positions, flip_bits
from tests.support.faults.disk import accept_loss, newest_file, partition_dir, start
from tests.support.formats import batches
from tests.support.services import java

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka does not record damage")

ERRORS = {
    "java": "corrupt message when fetching offset 1",
    "librdkafka": "INVALID_MSG",
    "kafka-python": "CorruptRecordError",
    "franz-go": "INVALID_RECORD",
}
Events = Generator[str, None, None]
"""A value, "error" and a message, or an empty string after a poll."""


@pytest.fixture(scope="module")
def damaged_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with closing(BrokerProcess(tmp_path_factory.mktemp("broker"), {"log.retention.ms": "-1"})) as broker:
        with start(broker) as client:
            for topic in ERRORS:
                client.create_topic(topic, 2)
                for value in ("before", "lost", "after"):
                    client.append(topic, batches.from_values(value))
        broker.stop()
        for topic in ERRORS:
            path = newest_file(partition_dir(broker, topic), ".log")
            flip_bits(path, batch_positions(path.read_bytes())[1] + batches.HEADER_SIZE)
        start(broker, *ERRORS).close()
        yield broker


def run_program(command: list[str]) -> Events:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield from (line.strip() for line in process.stdout or ())
        finally:
            process.kill()


def run_librdkafka(bootstrap: str, topic: str) -> Events:
    with closing(confluent_kafka.Consumer({"bootstrap.servers": bootstrap, "group.id": topic})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, index, 0) for index in range(2)])
        while True:
            message = consumer.poll(1)
            yield "" if message is None else f"error {message.error()}" if message.error() else message.value().decode()


def run_kafka_python(bootstrap: str, topic: str) -> Events:
    with closing(kafka.KafkaConsumer(bootstrap_servers=bootstrap, auto_offset_reset="earliest")) as consumer:
        consumer.assign([kafka.TopicPartition(topic, index) for index in range(2)])
        while True:
            try:
                yield from [record.value.decode() for each in consumer.poll(1000).values() for record in each] or [""]
            except kafka.errors.KafkaError as error:
                yield f"error {error!r}"


def run_client(name: str, bootstrap: str, directory: Path) -> Events:
    if name == "java":
        return run_program(java.program_command(ROOT / "tests/support/jvm/ReportingConsumer.java", bootstrap, name))
    if name == "franz-go":
        return run_program([build_program(directory, "report"), bootstrap, name])
    return (run_librdkafka if name == "librdkafka" else run_kafka_python)(bootstrap, name)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("java", marks=pytest.mark.jvm),
        pytest.param("franz-go", marks=pytest.mark.external),
        "librdkafka",
        "kafka-python",
    ],
)
def test_client_reports_lost_records_until_the_loss_is_accepted(
    damaged_broker: BrokerProcess, tmp_path: Path, name: str
) -> None:
    values: list[str] = []
    errors: list[str] = []

    def read_until(is_done: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + 60
        while not is_done():
            assert time.monotonic() < deadline_s, (values, errors)
            if event := next(events):
                (errors if event.startswith("error") else values).append(event)

    with closing(run_client(name, damaged_broker.bootstrap, tmp_path)) as events, damaged_broker.connect() as client:
        read_until(lambda: errors or "after" in values)
        assert values == ["before"] and ERRORS[name] in errors[0]
        client.append(name, batches.from_values("other"), partition=1)
        end_s = time.monotonic() + 1
        read_until(lambda: "other" in values and time.monotonic() > end_s)
        assert len(errors) < 10 + 5 * (time.monotonic() - end_s), "the client retries without a delay"
        assert values == ["before", "other"]
        accept_loss(damaged_broker, name)
        read_until(lambda: "after" in values)
    assert values == ["before", "other", "after"]
    assert len(damaged_broker.logged_errors()) == len(ERRORS)
