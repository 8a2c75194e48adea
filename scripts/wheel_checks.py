"""Tests of a wheel that is installed without extras. `make dist` and cibuildwheel run them outside the repository.

They need only pytest and kafka-python. EXPECTED_FORM is "compiled" or "pure".
"""

import os
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
from kafka import KafkaConsumer, KafkaProducer

import odradek
from odradek.testing import BrokerFailed, EmbeddedBroker

FORM = os.environ["EXPECTED_FORM"]
CODECS = ("gzip", "snappy", "lz4", "zstd")


@pytest.fixture(scope="session", autouse=True)
def project_with_same_module_names(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Work in a project whose own modules are named like Odradek's source folders."""
    os.chdir(tmp_path_factory.mktemp("project"))
    sys.path.insert(0, os.getcwd())
    for name in ("broker", "config", "protocol", "storage"):
        Path(f"{name}.py").write_text("IS_USER_CODE = True")
    for name in ("broker", "config", "protocol", "storage"):
        assert __import__(name).IS_USER_CODE


def check_broker(broker: EmbeddedBroker) -> None:
    """Produce and consume with every codec, and read the metrics and the console."""
    for codec in CODECS:
        producer = KafkaProducer(bootstrap_servers=broker.bootstrap_servers, compression_type=codec)
        producer.send("events", codec.encode() * 1000, partition=0).get(60)
        producer.close()
    # kafka-python misses a subscription that overlaps with a Metadata request, until its next periodic refresh.
    consumer = KafkaConsumer(
        "events",
        bootstrap_servers=broker.bootstrap_servers,
        auto_offset_reset="earliest",
        consumer_timeout_ms=60_000,
        metadata_max_age_ms=1000,
    )
    assert [next(consumer).value for _ in CODECS] == [codec.encode() * 1000 for codec in CODECS]
    consumer.close()
    assert f'form="{FORM}"' in urlopen(f"{broker.http_url}/metrics").read().decode()
    assert b"<html" in urlopen(broker.http_url).read()


def test_command() -> None:
    """The command is installed, and no checkout hides the installed package."""
    assert odradek.__file__.startswith(sys.prefix)
    for command in ([Path(sys.executable).with_name("odradek")], [sys.executable, "-m", "odradek"]):
        assert f"{odradek.__version__} ({FORM}" in subprocess.check_output([*command, "--version"], text=True)


def test_fixture(kafka_broker: EmbeddedBroker) -> None:
    """The plugin is registered, and starts a broker in a child process."""
    check_broker(kafka_broker)
    assert f"form={FORM}" in kafka_broker.log_text


def test_in_process() -> None:
    """A broker runs in a thread."""
    with EmbeddedBroker(in_process=True) as broker:
        check_broker(broker)


def test_missing_extra() -> None:
    """The wheel does not depend on the libraries of an extra."""
    with pytest.raises(BrokerFailed, match=r"extra: schemas.*pip install .*fastavro"):
        EmbeddedBroker(config={"odradek.schema.registry.listener": "127.0.0.1:0"}).start()
