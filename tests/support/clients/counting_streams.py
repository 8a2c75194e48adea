"""Runs the Kafka Streams application in jvm/CountingStreams.java and checks its results."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Self

from confluent_kafka import Producer

from tests.support.brokers.cluster import Cluster
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.feeder import Feeder
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import committed_records
from tests.support.services import java

SOURCE = Path(__file__).parents[1] / "jvm" / "CountingStreams.java"
PARTITIONS = 2
TIMEOUT_S = 90
JOIN_TOPIC_SUFFIXES = ("in", "in-copies", "in-digits", "out")
"""The topics that must exist with `joins=true`, after the application's name and a hyphen."""

Results = list[tuple[str, str]]
"""Each update's last digit, and its count and sum."""


class Query(NamedTuple):
    """An interactive query result: the ports of a key's active and standby hosts, and its local value or "null"."""

    active: str
    standbys: str
    value: str


class Application:
    """One process of the application, with its state and log in `directory`. It is killed on exit."""

    def __init__(self, directory: Path, brokers: BrokerProcess | Cluster, name: str, *settings: str) -> None:
        directory.mkdir(exist_ok=True)
        self._output = directory / "streams.log"
        arguments = (brokers.bootstrap, name, f"{name}-in", f"{name}-out", str(directory / "state"), *settings)
        # A killed JVM leaves its copy of the RocksDB library in the temporary directory.
        options = (*java.TOOL_OPTIONS, f"-Djava.io.tmpdir={directory}")
        command = java.program_command(SOURCE, *arguments, jvm_options=options)
        with self._output.open("ab") as sink:
            self._output_start = sink.tell()
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sink, stderr=subprocess.STDOUT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def text(self) -> str:
        return self._output.read_bytes()[self._output_start :].decode(errors="replace")

    def read_queries(self) -> list[Query]:
        """Return the latest results of the interactive queries, by digit."""
        lines = [line for line in self.text().split("\n")[:-1] if line.startswith("queries;")]
        return [Query(*part.split(",")) for line in lines[-1:] for part in line.split(";")[1:]]


@contextmanager
def feed_joins(bootstrap: str, name: str) -> Iterator[Feeder]:
    """Fill the table of an application with `joins=true`, and write numbers to both its streams during the block."""
    settings = {"enable.idempotence": True, "partitioner": "murmur2", "log_level": 0}
    producer = Producer({"bootstrap.servers": bootstrap, **settings})
    for digit in range(10):
        producer.produce(f"{name}-in-digits", "row", str(digit), timestamp=1)  # older than all numbers
    assert producer.flush(TIMEOUT_S) == 0

    def feed(number: int) -> None:
        producer.produce(f"{name}-in", str(number), partition=number // 10 % PARTITIONS)
        producer.produce(f"{name}-in-copies", "copy", str(number))

    with Feeder(feed) as feeder:
        yield feeder
    assert producer.flush(TIMEOUT_S) == 0


def read_results(client: RawClient, name: str) -> Results:
    """Return the application's committed output, and close the client."""
    with client:
        return [
            (str(record.key, "ascii"), str(record.value, "ascii"))
            for partition in range(PARTITIONS)
            for record in committed_records(client, f"{name}-out", partition)
        ]


def count_processed(results: Results) -> int:
    return sum(int(value.split()[0]) for value in dict(results).values())


def assert_exact(changes: Results, count: int) -> None:
    expected = {str(digit): range(digit, count, 10) for digit in range(10)}
    assert dict(changes) == {digit: f"{len(numbers)} {sum(numbers)}" for digit, numbers in expected.items()}
    # Each record updated its sum exactly once, so every count appears exactly once.
    assert Counter((digit, int(value.split()[0])) for digit, value in changes) == Counter(
        (digit, number) for digit, numbers in expected.items() for number in range(1, len(numbers) + 1)
    )


def wait_until_processed(connect: Callable[[], RawClient], name: str, count: int) -> Results:
    """Wait until the committed output covers at least `count` numbers, and return it."""

    def read() -> Results:
        results = read_results(connect(), name)
        assert count_processed(results) >= count, f"{count_processed(results)} of {count}"
        return results

    return eventually(read, timeout_s=TIMEOUT_S, interval_s=0.5, what="the sums")
