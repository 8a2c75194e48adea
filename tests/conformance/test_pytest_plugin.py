"""The pytest plugin, tested in separate pytest processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.runner.pytest_subprocess import run_pytest

CONFTEST = """
import pytest

@pytest.fixture(scope="session")
def kafka_broker_config():
    return {"num.partitions": 3}

@pytest.fixture(scope="session")
def kafka_broker_topics():
    return ["declared"]
"""

FIXTURES = """
import pytest
from kafka import KafkaProducer
from odradek.testing import BrokerFailed

def partitions(broker, topic):
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap_servers)
    found = producer.partitions_for(topic)
    producer.close()
    return len(found)

def test_shared_broker(kafka_broker, kafka_topic):
    assert partitions(kafka_broker, kafka_topic) == 3
    test_shared_broker.seen = kafka_broker.bootstrap_servers, kafka_topic
    test_shared_broker.fault = kafka_broker.faults.disconnect("Metadata")

def test_shared_broker_is_reused(kafka_broker, kafka_topic):
    assert kafka_broker.read("declared") == []
    assert partitions(kafka_broker, kafka_topic) == 3 and test_shared_broker.fault.count == 0
    assert kafka_broker.bootstrap_servers == test_shared_broker.seen[0]
    assert kafka_topic != test_shared_broker.seen[1]

def test_fresh_broker(kafka_broker, fresh_kafka_broker, kafka_topic):
    assert fresh_kafka_broker.bootstrap_servers != kafka_broker.bootstrap_servers
    with pytest.raises(BrokerFailed, match="fresh_kafka_broker"):
        kafka_broker.advance_clock(1)
    fresh_kafka_broker.advance_clock(1)
    fresh_kafka_broker.kill()
    fresh_kafka_broker.start()
    assert partitions(fresh_kafka_broker, kafka_topic) == 3

def test_that_fails(kafka_broker):
    assert kafka_broker is None
"""

TWO_WORKERS = """
import os, pathlib, pytest

@pytest.mark.parametrize("number", range(4))
def test_record_broker_address(kafka_broker, number):
    path = pathlib.Path("addresses") / os.environ["PYTEST_XDIST_WORKER"]
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.write(kafka_broker.bootstrap_servers + "\\n")
"""

NOTHING_LOADED = """
import sys

def test_without_a_broker():
    assert "odradek.testing.pytest_plugin" in sys.modules
    assert "odradek.testing.embedded" not in sys.modules
    from odradek.testing import BrokerFailed, EmbeddedBroker
    assert not {"odradek.broker", "odradek.config", "odradek.protocol", "odradek.storage", "uvloop"} & set(sys.modules)
"""


def test_fixtures_provide_brokers_and_failures_include_broker_log(tmp_path: Path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_fixtures.py").write_text(FIXTURES)
    result = run_pytest(tmp_path)
    assert "1 failed, 3 passed" in result.stdout, result.stdout + result.stderr
    report = result.stdout[result.stdout.index("Log of kafka_broker") :]
    assert "Kafka Server started" in report


def test_each_xdist_worker_has_its_own_broker(tmp_path: Path):
    pytest.importorskip("xdist")
    (tmp_path / "test_workers.py").write_text(TWO_WORKERS)
    result = run_pytest(tmp_path, "-n", "2")
    assert "4 passed" in result.stdout, result.stdout + result.stderr
    worker_addresses = [set(file.read_text().split()) for file in (tmp_path / "addresses").iterdir()]
    assert all(len(addresses) == 1 for addresses in worker_addresses)
    assert len(set.union(*worker_addresses)) == len(worker_addresses)


def test_unused_plugin_does_not_import_broker(tmp_path: Path):
    (tmp_path / "test_nothing.py").write_text(NOTHING_LOADED)
    result = run_pytest(tmp_path)
    assert "1 passed" in result.stdout, result.stdout + result.stderr
