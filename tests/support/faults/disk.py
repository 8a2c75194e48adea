"""Helpers for storage tests that stop a broker, modify its files and restart it."""

import shlex
import time
from collections.abc import Mapping
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.verdict import read_status
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

# Two hours ago. With older batches the producer state would expire.
START = int(time.time() * 1000) - 7_200_000


def partition_dir(broker: BrokerProcess, topic: str, partition: int = 0) -> Path:
    return broker.data_directory / f"{topic}-{partition}"


def newest_file(directory: Path, suffix: str) -> Path:
    return max(directory.glob(f"*{suffix}"))


def start(broker: BrokerProcess, *topics: str) -> RawClient:
    """Start the broker and wait for the topics' leaders."""
    broker.start()
    client = RawClient((broker.host, broker.port))
    for topic in topics:
        eventually(lambda topic=topic: client.list_offset(topic, -1).error_code == 0, what=f"leader of {topic}")
    return client


def checkpointed_offset(broker: BrokerProcess, name: str, topic: str, partition: int = 0) -> int | None:
    """Return a partition's offset in a checkpoint file, or None if it has no entry."""
    path = broker.data_directory / name
    rows = path.read_text().splitlines()[2:] if path.exists() else []
    return next((int(row.split()[2]) for row in rows if row.split()[:2] == [topic, str(partition)]), None)


def wait_until_cleaned(broker: BrokerProcess, topic: str, offset: int, partition: int = 0) -> None:
    """Wait until the cleaner has compacted a partition up to an offset."""

    def is_cleaned() -> bool:
        return (checkpointed_offset(broker, "cleaner-offset-checkpoint", topic, partition) or 0) >= offset

    eventually(is_cleaned, what=f"{topic}-{partition} cleaned up to {offset}")


def active_base_offset(broker: BrokerProcess, topic: str, partition: int = 0) -> int:
    """Return the base offset of the newest segment."""
    return int(newest_file(partition_dir(broker, topic, partition), ".log").stem)


def delete_journal(broker: BrokerProcess) -> None:
    """Delete a killed broker's journal, whose replay would undo the damage that a test does to a segment."""
    for path in broker.data_directory.glob("*.journal"):
        path.unlink()


def replace_log(broker: BrokerProcess, topic: str, segments: Mapping[int, bytes]) -> None:
    """Replace a stopped broker's segments with {base offset: batches}, forcing an index rebuild."""
    directory = partition_dir(broker, topic)
    for path in directory.iterdir():
        if path.suffix in (".log", ".index", ".timeindex", ".txnindex", ".snapshot"):
            path.unlink()
    for base_offset, data in segments.items():
        (directory / f"{base_offset:020}.log").write_bytes(data)


def fetch_record_values(client: RawClient, topic: str) -> list[bytes | None]:
    return [record.value for record in batches.parse_records(client.fetch_all(topic))]


def accept_loss(broker: BrokerProcess, topic: str) -> str:
    """Run the command that `odradek status` prints for a topic's lost offsets, and return the problem's text."""

    def find_problem() -> dict[str, str] | None:
        url = f"http://{broker.host}:{broker.http_port}"
        checks = read_status("--url", url, bootstrap=broker.bootstrap)["checks"]
        return next((check for check in checks if f" --topic={topic} " in check["nextStep"]), None)

    problem = eventually(find_problem, what=f"the lost offsets of {topic}")
    cli.run(*shlex.split(problem["nextStep"].partition(": odradek ")[2]), bootstrap=broker.bootstrap)
    eventually(lambda: not find_problem(), what="the acceptance")
    return problem["detail"]


class IdempotentProducer:
    """An idempotent producer with test-controlled sequence numbers."""

    def __init__(self, client: RawClient, topic: str):
        self.topic = topic
        self.producer_id = client.producer_id()

    def batch(self, sequence: int, count: int = 1) -> bytes:
        records = [Record(b"%d" % (sequence + delta), timestamp=START + sequence) for delta in range(count)]
        return batches.build(records, producer_id=self.producer_id, producer_epoch=0, base_sequence=sequence)

    def send(self, client: RawClient, sequence: int, count: int = 1) -> tuple[int, int]:
        result = client.produce(self.topic, self.batch(sequence, count))
        return result.error_code, result.base_offset
