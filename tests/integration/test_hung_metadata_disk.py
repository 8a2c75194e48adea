"""A broker reports that its only disk hangs, and still observes the shutdown timeout."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory, is_reference_run
from tests.support.checkers.verdict import read_status
from tests.support.clients.raw_client import eventually
from tests.support.faults.hanging_file import RESPONDS_MARKER, environment_hanging_on
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="tests Odradek-specific process behaviour")


def test_hung_disk_is_reported_during_and_after_the_stall(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory({"odradek.log.dir.stall.timeout.ms": "500", "log.segment.bytes": str(1 << 20)})
    with broker.connect() as client:
        client.create_topic("t")
        for _ in range(3):
            client.append("t", batches.of_size(600_000))
    assert broker.stop() == 0
    shim = tmp_path / "shim"
    broker.environment = environment_hanging_on(min(broker.data_directory.glob("t-0/*.timeindex")), shim)
    (shim / RESPONDS_MARKER).touch()
    broker.start()
    metric = f'odradek_log_dir_stalled{{dir="{broker.data_directory}"}}'
    eventually(lambda: f"{metric} 0" in broker.http_get("/metrics"))

    (shim / RESPONDS_MARKER).unlink()
    with broker.connect() as client:
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "timestamp": 1}]}]
        client.send("list_offsets", 1, replica_id=-1, topics=topics)
        eventually(lambda: f"{metric} 1" in broker.http_get("/metrics"))
        eventually(lambda: "is slow or not responding" in broker.http_get("/"))
        assert "is not responding" in broker.http_get("/healthz")
        eventually(lambda: "log directory is slow or not responding" in broker.log_text())
        with broker.connect() as producer:
            producer.append("t", batches.from_values("not rejected"))
        (shim / RESPONDS_MARKER).touch()
        _, response = client.receive("list_offsets", 1)
    assert response.topics[0].partitions[0].offset == 0
    eventually(lambda: f"{metric} 0" in broker.http_get("/metrics"))
    url = f"http://{broker.host}:{broker.http_port}"
    checks = read_status("--url", url, bootstrap=broker.bootstrap)["checks"]
    warnings = {
        each["name"] for each in checks if each["level"] != "ok" and f"{broker.data_directory} " in each["detail"]
    }
    assert warnings == {"disk", "problem"}, checks


def test_shutdown_that_waits_for_the_disk_ends_and_loses_nothing(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    """Closing a single log cannot be cancelled, so only the watchdog can end this shutdown."""
    broker = broker_factory({"odradek.shutdown.timeout.ms": "3000"}, start=False)
    snapshot = broker.data_directory / "t-0" / f"{1:020}.snapshot"  # written when the log is closed
    broker.environment = environment_hanging_on(snapshot, tmp_path / "shim")
    broker.start()
    with broker.connect() as client:
        client.create_topic("t")
        client.append("t", batches.from_values("v"))
    assert broker.stop() == 1
    assert "in _wait_or_open" in broker.log_text()

    (tmp_path / "shim" / RESPONDS_MARKER).touch()
    broker.start()
    with broker.connect() as client:
        assert client.end_offset("t") == 1


def test_watchdog_spares_a_process_whose_broker_has_stopped_to_restart() -> None:
    script = """
import asyncio, time
from unittest.mock import AsyncMock, Mock
from odradek.broker.server import main

main.SHUTDOWN_WATCHDOG_DELAY_S = 1
broker = Mock(shutdown_timeout_ms=0, state_bytes=int, stop=AsyncMock(), wait_for_shutdown_request=AsyncMock())
asyncio.run(main._run_until_stopped(broker, None))
time.sleep(1.5)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
