"""VerifiableProducer and VerifiableConsumer: acknowledged records are consumed once, in order."""

from __future__ import annotations

import json
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.conformance.samples import PARTITIONS
from tests.support.clients.raw_client import eventually
from tests.support.services import java

pytestmark = pytest.mark.jvm

TIMEOUT_S = 60


class VerifiableClient:
    """A verifiable client process, which prints one JSON event per line."""

    def __init__(self, name: str, output: Path, *arguments: str) -> None:
        self._output = output
        with output.open("wb") as sink:
            self.process = subprocess.Popen(
                java.command_line(java.MAIN_CLASSES[name], *arguments, jvm_options=(*java.TOOL_OPTIONS, *java.QUIET)),
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=subprocess.STDOUT,
            )

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the complete events of one kind so far."""
        lines = self._output.read_text(encoding="utf-8").split("\n")[:-1]
        return [event for line in lines if line.startswith("{") and (event := json.loads(line))["name"] == name]

    def stop(self) -> None:
        """Shut down gracefully with SIGTERM."""
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(TIMEOUT_S)


StartClient = Callable[..., VerifiableClient]


@pytest.fixture
def start(tmp_path: Path, bootstrap: str) -> Iterator[StartClient]:
    running: list[VerifiableClient] = []

    def start(name: str, *arguments: str) -> VerifiableClient:
        output = tmp_path / f"{name}-{len(running)}.log"
        running.append(VerifiableClient(name, output, "--bootstrap-server", bootstrap, *arguments))
        return running[-1]

    yield start
    for tool in running:
        tool.process.kill()
        tool.process.wait()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("protocol", ["CLASSIC", "CONSUMER"])
def test_records_are_consumed_once_across_rebalances(
    start: StartClient, four_partition_topic: str, protocol: str
) -> None:
    group = f"group-{four_partition_topic}"

    def consumer() -> VerifiableClient:
        arguments = ("--topic", four_partition_topic, "--group-id", group, "--group-protocol", protocol)
        return start("kafka-verifiable-consumer", *arguments, "--verbose")

    remaining_consumer = consumer()
    eventually(lambda: remaining_consumer.events("partitions_assigned"), timeout_s=TIMEOUT_S)
    # Produce until stopped, because the second consumer's startup time is unpredictable.
    producer = start("kafka-verifiable-producer", *("--topic", four_partition_topic, "--throughput", "2500"))
    leaving_consumer = consumer()
    eventually(lambda: len(leaving_consumer.events("record_data")) > 100, timeout_s=TIMEOUT_S)
    leaving_consumer.stop()
    sent = len(producer.events("producer_send_success"))
    eventually(lambda: len(producer.events("producer_send_success")) > sent + 1000, timeout_s=TIMEOUT_S)
    # The producer switches partitions at random, so with large batches it may take a while to use all of them.
    eventually(lambda: {event["partition"] for event in producer.events("producer_send_success")} == PARTITIONS)
    producer.stop()
    acknowledged = producer.events("producer_send_success")
    count = len(acknowledged)

    def consumed() -> list[dict[str, Any]]:
        return remaining_consumer.events("record_data") + leaving_consumer.events("record_data")

    eventually(lambda: len(consumed()) >= count, timeout_s=TIMEOUT_S, interval_s=0.2)
    remaining_consumer.stop()

    assert sorted(int(event["value"]) for event in acknowledged) == list(range(count))
    assert Counter(int(event["value"]) for event in consumed()) == Counter(range(count))
    values_by_offset = {(event["partition"], event["offset"]): event["value"] for event in acknowledged}
    assert {(event["partition"], event["offset"]): event["value"] for event in consumed()} == values_by_offset
    assert {partition for partition, _ in values_by_offset} == PARTITIONS
    for consumer_events in (remaining_consumer.events("record_data"), leaving_consumer.events("record_data")):
        for partition in PARTITIONS:
            offsets = [event["offset"] for event in consumer_events if event["partition"] == partition]
            assert offsets == sorted(offsets)
