"""The broker, tools and fixtures without Linux-only Python APIs. This does not replace a run on macOS."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
from kafka import KafkaConsumer, KafkaProducer

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.faults.disk import active_base_offset, wait_until_cleaned
from tests.support.faults.simulated_macos import SimulatedMacOS
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.linux

FIXTURE_TESTS = """
import sys
import pytest
from kafka import KafkaConsumer, KafkaProducer
from odradek.testing import BrokerFailed, EmbeddedBroker

assert sys.platform == "darwin"

def check(broker, in_process):
    address = broker.bootstrap_servers
    producer = KafkaProducer(bootstrap_servers=address)
    producer.send("events", b"hello").get(30)
    producer.close()
    broker.restart()
    with pytest.raises(BrokerFailed, match="lock"), EmbeddedBroker(data_dir=broker.data_dir, in_process=in_process):
        pass
    consumer = KafkaConsumer("events", bootstrap_servers=address, group_id="group", auto_offset_reset="earliest")
    consumer.partitions_for_topic("events")  # a group leader that joins before it has metadata assigns nothing
    assert next(consumer).value == b"hello"
    consumer.close()

def test_child_process(kafka_broker):
    check(kafka_broker, False)

def test_in_process():
    with EmbeddedBroker(in_process=True) as broker:
        check(broker, True)
"""

# On macOS the fixture cannot keep its ports reserved, so the other tests of this run must not compete for them.
PRIVATE_PORTS = """
import socket

ports, bind = iter({ports}), socket.socket.bind
socket.socket.bind = lambda self, address: bind(self, (address[0], address[1] or next(ports)))
"""


@pytest.fixture
def macos(tmp_path: Path) -> SimulatedMacOS:
    return SimulatedMacOS(tmp_path / "macos")


def run_module(macos: SimulatedMacOS, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, env=environment | macos.environment, capture_output=True, text=True, timeout=180)


def produce(broker: BrokerProcess, **topic_config: str) -> list[bytes]:
    """Create a topic, fill several segments with small and large records of one key, and return their values."""
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("events", segment_bytes="1048576", **topic_config)
    values = [random.Random(seed).randbytes(300_000 if seed % 2 else 10) for seed in range(20)]
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap)
    for value in values:
        producer.send("events", value, key=b"key").get(30)
    producer.close()
    return values


def consume(broker: BrokerProcess, count: int) -> list[bytes]:
    # kafka-python misses a subscription that overlaps with a Metadata request, until its next periodic refresh.
    consumer = KafkaConsumer(
        "events", bootstrap_servers=broker.bootstrap, auto_offset_reset="earliest", metadata_max_age_ms=1000
    )
    values = [next(consumer).value for _ in range(count)]
    consumer.close()
    return values


def test_the_journal_is_synced_with_f_fullfsync(broker_factory, macos: SimulatedMacOS):
    produce(broker_factory(environment=macos.environment))
    assert any(path.suffix == ".journal" for path in macos.synced_paths())


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_records_are_flushed_and_survive_restarts(broker_factory, macos: SimulatedMacOS, preallocate: str):
    properties = {"odradek.log.page.cache.budget.bytes": "1048576", "odradek.log.writeback.window.bytes": "1048576"}
    broker = broker_factory(properties, environment=macos.environment)
    values = produce(broker, flush_messages="1", preallocate=preallocate)
    directory = broker.data_directory / "events-0"
    assert {directory, *directory.glob("*.log")} <= set(macos.synced_paths())
    assert consume(broker, len(values)) == values
    for stop in (broker.kill, broker.stop):
        stop()
        broker.start()
        assert consume(broker, len(values)) == values
    assert broker.logged_errors() == []


def test_cleaner_process_compacts_and_flushes(broker_factory, macos: SimulatedMacOS):
    broker = broker_factory({"log.cleaner.backoff.ms": "50"}, environment=macos.environment)
    values = produce(broker, cleanup_policy="compact", min_cleanable_dirty_ratio="0")
    offset = active_base_offset(broker, "events")
    wait_until_cleaned(broker, "events", offset)
    assert consume(broker, len(values) - offset + 1) == values[offset - 1 :]
    assert any(path.name.endswith(".log.cleaned") for path in macos.synced_paths())
    assert broker.logged_errors() == []


def test_metrics_console_and_verify(broker_factory, macos: SimulatedMacOS):
    broker = broker_factory({}, environment=macos.environment)
    produce(broker)
    metrics = broker.http_get("/metrics")
    assert "\nodradek_memory_limit_bytes " in metrics
    assert "\nprocess_" not in metrics and "\nkafka_server_kafkaserver_linux_" not in metrics
    for path in ("/", "/topics/events", "/status.json"):
        assert "events" in broker.http_get(path)
    assert 'id="log-dirs"' in broker.http_get("/broker")
    assert run_module(macos, "odradek", "verify", broker.data_directory).returncode == 2, "the directory is locked"
    assert broker.stop() == 0
    result = run_module(macos, "odradek", "verify", broker.data_directory)
    assert result.returncode == 0 and " 0 errors" in result.stdout, result.stdout + result.stderr
    assert broker.logged_errors() == []


@pytest.mark.full
def test_embedded_broker_in_both_modes(macos: SimulatedMacOS, tmp_path: Path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "conftest.py").write_text(PRIVATE_PORTS.format(ports=[free_port() for _ in range(16)]))
    (tmp_path / "test_application.py").write_text(FIXTURE_TESTS)
    result = run_module(macos, "pytest", tmp_path / "test_application.py")
    assert "2 passed" in result.stdout, result.stdout + result.stderr
