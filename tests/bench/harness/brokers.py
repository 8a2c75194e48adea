"""Configures and starts Odradek, another checkout of it, or Apache Kafka."""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.bench.harness import machine
from tests.bench.harness.report import log
from tests.bench.harness.requests import now_ms
from tests.support.brokers.process import ROOT, BrokerProcess, KafkaProcess
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.formats import batches
from tests.support.runner.ports import free_port
from tests.support.services import java

ODRADEK = "odradek"
KAFKA = "kafka"
SIDES = (ODRADEK, KAFKA)
BASELINE = "baseline"

START_TIMEOUT_S = 240.0
REQUEST_TIMEOUT_S = 300.0
CHECKOUTS = ROOT / "build" / "bench" / "checkouts"

DEFAULT_TASK_DELAY = {"log.initial.task.delay.ms": "30000"}
"""Test brokers postpone log maintenance, which includes the periodic flush."""

NO_JOURNAL = {"odradek.log.journal.enable": "false"}
"""For comparisons with a server that does not sync its writes. Kafka and older checkouts ignore the key."""

SINGLE_NODE = {
    "group.initial.rebalance.delay.ms": "0",
    "offsets.topic.replication.factor": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    **DEFAULT_TASK_DELAY,
    **NO_JOURNAL,
}
"""The config of both sides in a comparison with Kafka: Kafka's `config/server.properties`, and equal durability."""

IMMEDIATE_DELETION = {"log.segment.delete.delay.ms": "100", "log.initial.task.delay.ms": "100"}
"""Remove deleted topics immediately instead of during a later measurement."""

JVM_OPTIONS = (
    "-Xmx1G",
    "-Xms1G",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-Djava.awt.headless=true",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=info",
)
"""The options of kafka-server-start.sh and kafka-run-class.sh."""


class OdradekBroker(BrokerProcess):
    """Odradek with cached bytecode, as in an installation. It has its own core while the load is pinned.

    Args:
        checkout: Another working tree, whose virtual environment runs the broker.
    """

    def __init__(
        self,
        directory: Path,
        properties: Mapping[str, str] = {},
        *,
        environment: Mapping[str, str] = {},
        checkout: Path | None = None,
    ) -> None:
        paths = {"PYTHONPATH": str(checkout)} if checkout else {}
        super().__init__(directory, properties, environment={"PYTHONDONTWRITEBYTECODE": "", **paths, **environment})
        self.checkout = checkout

    def command(self) -> list[str]:
        command = super().command()
        if self.checkout:
            package = "odradek" if (self.checkout / "src").exists() else "broker"  # its name in early commits
            command[:3] = [str(self.checkout / ".venv/bin/python"), "-m", package]
        core = machine.broker_core()
        return command if core is None else ["taskset", "-c", str(core), *command]

    def connect(self) -> RawClient:
        return connect(self)


class KafkaBroker(KafkaProcess):
    """One Apache Kafka node in combined mode, with the JVM options of its own scripts."""

    start_timeout_s = stop_timeout_s = START_TIMEOUT_S

    def __init__(self, directory: Path, properties: Mapping[str, str] = {}, *, jvm_options: Sequence[str] = ()) -> None:
        super().__init__(directory, properties)
        self._jvm_options = jvm_options

    def command(self) -> list[str]:
        gc_log = f"-Xlog:gc*:file={self.directory / 'kafkaServer-gc.log'}:time,tags:filecount=10,filesize=100M"
        options = (*JVM_OPTIONS, *self._jvm_options, gc_log)
        return java.command_line("kafka.Kafka", str(self.properties_path), jvm_options=options)

    def connect(self) -> RawClient:
        return connect(self)


Broker = OdradekBroker | KafkaBroker


def create_broker(side: str, directory: Path, properties: Mapping[str, str], **options: Any) -> Broker:
    return (KafkaBroker if side == KAFKA else OdradekBroker)(directory, properties, **options)


def add_tls_listener(broker: Broker, key_type: str = "rsa:2048") -> dict[str, object]:
    """Configure a TLS listener before startup, and return the load generator flags that select it."""
    certificate, key = broker.directory / "certificate.pem", broker.directory / "keystore.pem"
    command = f"openssl req -x509 -nodes -newkey {key_type} -subj /CN=broker -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    key.write_text(key.read_text() + certificate.read_text())
    address = f"{broker.host}:{free_port()}"
    for name in broker.properties.keys() & {"listeners", "advertised.listeners"}:
        broker.properties[name] += f",SSL://{address}"
    broker.properties |= {
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(key),
    }
    return {"broker": address, "ca": certificate}


def connect(broker: BrokerProcess) -> RawClient:
    """Connect with a timeout that suits a saturated broker."""
    return RawClient((broker.host, broker.port), timeout_s=REQUEST_TIMEOUT_S)


def prepare_checkout(name: str) -> Path:
    """Return a working tree with a virtual environment. A git revision is exported and set up on first use."""
    if Path(name).is_dir():
        if not Path(name, ".venv").exists():
            raise ValueError(f"{name} has no .venv; run `make setup` there")
        return Path(name).resolve()
    commit = subprocess.check_output(["git", "rev-parse", "--verify", f"{name}^{{commit}}"], cwd=ROOT, text=True)
    checkout = CHECKOUTS / commit.strip()
    if not (checkout / ".venv").exists():
        shutil.rmtree(checkout, ignore_errors=True)
        checkout.mkdir(parents=True)
        archive = subprocess.check_output(["git", "archive", commit.strip()], cwd=ROOT)
        subprocess.run(["tar", "-x"], cwd=checkout, input=archive, check=True)
    log(f"setting up {name} in {checkout}")
    pure = ["PURE=1"] if os.environ.get("ODRADEK_PURE") == "1" else []
    subprocess.run(["make", "--silent", "setup", *pure], cwd=checkout, check=True)
    return checkout


def time_startup(broker: BrokerProcess, is_ready: Callable[[RawClient], bool], interval_s: float = 0.002) -> float:
    """Launch a broker, connect as soon as its port is open, and return the seconds from exec until it is ready."""
    broker.prepare()  # formats Kafka's directory, which is not timed
    start = time.perf_counter()
    broker.launch()

    def pause() -> None:
        if broker.process.poll() is not None or time.perf_counter() - start > START_TIMEOUT_S:
            raise RuntimeError(f"the broker did not become ready:\n{broker.log_tail()}")
        time.sleep(interval_s)

    while True:
        with contextlib.suppress(OSError, ConnectionClosed), connect(broker) as client:
            while not is_ready(client):
                pause()
            return time.perf_counter() - start
        pause()


def time_first_record(broker: BrokerProcess, topic: str = "first", interval_s: float = 0.002) -> float:
    """Launch a broker, and return the seconds from exec until a topic, which may be auto-created, accepts a record."""
    batch, connections = batches.from_values("first", timestamp=now_ms()), set()

    def is_accepted(client: RawClient) -> bool:
        if client not in connections:
            connections.add(client)
            client.metadata([topic], create=True)
        return client.produce(topic, batch).error_code == 0

    return time_startup(broker, is_accepted, interval_s)


def read_logged_startup_s(broker: BrokerProcess) -> float:
    """Return the startup time that Odradek logs."""
    broker.wait_ready()
    return float(re.findall(r"Kafka Server started .* took_s=([\d.]+)", broker.log_text())[0])


def read_metric(broker: BrokerProcess, name: str) -> float:
    """Return the sum of all series of a metric."""
    return sum(scrape(broker)[name].values())
