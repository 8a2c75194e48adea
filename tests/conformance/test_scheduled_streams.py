"""A Kafka Streams task that reads a scheduled topic and a regular topic, as joins and merges do."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.consumers import now_ms
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches
from tests.support.services import java

pytestmark = [
    pytest.mark.jvm,
    pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics"),
]

SOURCE = Path(__file__).resolve().parents[1] / "support" / "jvm" / "MergingStreams.java"
HOUR_MS = 3_600_000
TIMEOUT_S = 60


@pytest.fixture
def app_output(shared_broker: BrokerProcess, unique: str, tmp_path: Path) -> Iterator[Path]:
    """Start the Streams application with task idling disabled and return its output file."""
    output = tmp_path / "streams.log"
    topics = f"{unique}-ordinary,{unique}-scheduled"
    arguments = (shared_broker.bootstrap, unique, str(tmp_path / "state"), "-1", topics)
    with shared_broker.connect() as client, output.open("wb") as sink:
        client.create_topic(f"{unique}-ordinary")
        client.create_topic(f"{unique}-scheduled", delivery_mode="scheduled")
        command = java.program_command(SOURCE, *arguments)
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sink, stderr=subprocess.STDOUT)
    yield output
    process.kill()
    process.wait()


def test_task_processes_other_topics_while_records_are_pending(
    app_output: Path, shared_broker: BrokerProcess, unique: str
) -> None:
    """Requires max.task.idle.ms=-1; by default the task waits for all records below the high watermark."""

    def values() -> set[str]:
        return {line.split()[1] for line in app_output.read_text().splitlines() if line.startswith("value ")}

    with shared_broker.connect() as client:
        client.append(f"{unique}-scheduled", batches.from_values("due", timestamp=int(now_ms()) - 1_000))
        client.append(f"{unique}-scheduled", batches.from_values("pending", timestamp=int(now_ms()) + HOUR_MS))
        eventually(lambda: values() == {"due"}, timeout_s=TIMEOUT_S, what="the due record is processed")
        client.append(f"{unique}-ordinary", batches.from_values("other"))
        eventually(lambda: values() == {"due", "other"}, timeout_s=TIMEOUT_S, what="the other topic is processed")
