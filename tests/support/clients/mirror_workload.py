"""Operates a mirror through the command line, and writes transactions whose outcomes are known."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from tests.support.clients import cli
from tests.support.clients.stock.base import ProduceRejectedError, ProducerRecord
from tests.support.clients.stock.librdkafka import LibrdkafkaProducer, read_partitions

MIRROR = "source"
PARTITIONS = 3
TIMEOUT_S = 120
FAST_RECONNECT = {"reconnect_backoff_max_ms": 200, "topic_metadata_refresh_interval_ms": 500}


def create_mirror(directory: Path, source: str, destination: str, topics: str, *options: str) -> None:
    """Create a mirror with the default settings between two bootstrap addresses."""
    path = directory / "source.properties"
    path.write_text(f"bootstrap.servers={source}\n")
    options = (f"--source-config={path}", "--topics", topics, *options)
    cli.run("mirrors", "--create", "--mirror", MIRROR, *options, bootstrap=destination)


def promote(destination: str, *options: str) -> None:
    """Promote the mirror, and wait until its topics are writable."""
    cli.run(
        "mirrors", "--promote", "--mirror", MIRROR, f"--timeout={TIMEOUT_S * 1000}", *options, bootstrap=destination
    )


def read_values(bootstrap: str, topic: str, isolation: str = "read_committed") -> dict[tuple[int, int], bytes | None]:
    """Return the values that librdkafka receives, by partition and offset."""
    records, _ = read_partitions(bootstrap, [(topic, index) for index in range(PARTITIONS)], isolation_level=isolation)
    values = {(record.partition, record.offset): record.value for record in records}
    assert len(values) == len(records), "an offset was delivered twice"
    return values


class TransactionWriter:
    """Writes unique values, which start with `label`, to all partitions of a topic.

    Attributes:
        committed: The values of the committed transactions.
    """

    def __init__(self, bootstrap: str, topic: str, transactional_id: str, label: str) -> None:
        self.committed: list[bytes] = []
        self._topic = topic
        self._prefix = f"{label}-{transactional_id}"
        self._producer = LibrdkafkaProducer(
            bootstrap, transactional_id, transaction_timeout_ms=600_000, compression_type="lz4", **FAST_RECONNECT
        )

    def begin(self, number: int) -> list[bytes]:
        """Write a transaction without ending it, and return its values."""
        values = [f"{self._prefix}-{number}-{index}".encode() for index in range(3 * PARTITIONS)]
        self._producer.begin()
        self._producer.send_records(
            [ProducerRecord(self._topic, value, index % PARTITIONS) for index, value in enumerate(values)]
        )
        return values

    def write(self, number: int) -> None:
        """Write a transaction. Every third one is aborted, and so is one that a failover has interrupted."""
        with suppress(ProduceRejectedError):
            values = self.begin(number)
            if number % 3 != 1:
                self._producer.commit()
                self.committed += values
                return
        self._producer.abort()  # raises if the outcome of a commit is unknown
