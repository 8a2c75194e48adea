"""Startup completes a topic deletion that a power failure has interrupted, and `verify` predicts what happens."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerFactory, is_reference_run
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka keeps the log")


def predict(directory: Path) -> list[str]:
    """Return what `verify` says that startup does with the directories of the topic."""
    command = [sys.executable, "-m", "odradek", "verify", "--json", directory]
    rows = map(json.loads, subprocess.run(command, capture_output=True, check=False).stdout.splitlines())
    return [row["atStart"] for row in rows if row.get("kind") and Path(row["path"]).name.startswith("t-0")]


@pytest.mark.parametrize("is_crash", [True, False], ids=["power failure", "put back after a shutdown"])
def test_the_log_of_a_deleted_topic_is_removed_only_after_a_crash(
    broker_factory: BrokerFactory, tmp_path: Path, is_crash: bool
) -> None:
    broker = broker_factory({"log.segment.delete.delay.ms": "0", "odradek.deleted.topic.retention.ms": "0"})
    directory = broker.data_directory
    with RawClient(address(broker)) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("secret"))
        shutil.copytree(directory / "t-0", tmp_path / "copy")
        client.delete_topic("t")
    eventually(lambda: not list(directory.glob("t-0*")))
    if is_crash:
        broker.kill()
    else:
        broker.stop()
    (tmp_path / "copy").rename(directory / "t-0")  # as if the rename to `-delete` had not been durable
    assert ("removed" in predict(directory)) == is_crash
    broker.start()
    if is_crash:
        eventually(lambda: not list(directory.glob("t-0*")))
    else:
        broker.stop()
        assert list(directory.glob("t-0*-stray/*.log"))
        assert [effect.split()[0] for effect in predict(directory)] == ["kept"]
