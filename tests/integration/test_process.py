"""The broker process: startup output, signal handling, exit codes and the clean shutdown marker."""

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from odradek.broker.server.main import DUPLICATE_SIGNAL_WINDOW_S
from tests.support.brokers.process import ROOT, BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="tests Odradek-specific process behaviour")

SHUTDOWN_TIMEOUT_MS = 4_000


def odradek(*arguments: str, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "odradek", *arguments],
        cwd=ROOT,
        env={"PATH": "/usr/bin:/bin", **(environment or {})},
        capture_output=True,
        text=True,
        timeout=30,
    )


def start_delayed_fetch(client: RawClient, topic: str, offset: int) -> None:
    """Send a long-polling fetch, after a round trip that confirms the connection was accepted."""
    client.metadata([topic])
    row = fetch_row(0, offset)
    client.send("fetch", 11, **fetch_values([{"topic": topic, "partitions": [row]}], version=11, max_wait_ms=60_000))


def clean_shutdown_marker(broker: BrokerProcess) -> Path:
    return broker.data_directory / ".kafka_cleanshutdown"


def test_ready_line_and_health_endpoints(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    (ready,) = [line for line in broker.log_text().splitlines() if "Kafka Server started" in line]
    assert f"listeners=PLAINTEXT://127.0.0.1:{broker.port}" in ready
    assert f"http=127.0.0.1:{broker.http_port}" in ready
    assert str(broker.data_directory) in ready
    assert broker.http_get("/healthz") == "ok\n"
    assert broker.http_get("/readyz") == "ready\n"
    assert "kafka_server_kafkaserver_brokerstate 3\n" in broker.http_get("/metrics")


def test_sigterm_completes_delayed_fetch_and_shuts_down_cleanly(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        client.produce("t", batches.from_values("v"))
        start_delayed_fetch(client, "t", 1)
        assert not clean_shutdown_marker(broker).exists()
        broker.signal(signal.SIGTERM)
        _, response = client.receive("fetch", 11)
        assert response.responses[0].partitions[0].error_code == 0
        assert broker.wait(timeout_s=10) == 0
    assert clean_shutdown_marker(broker).exists()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert client.end_offset("t") == 1
    assert not clean_shutdown_marker(broker).exists()


def test_stalled_client_does_not_block_shutdown(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"odradek.shutdown.timeout.ms": str(SHUTDOWN_TIMEOUT_MS)})
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        for _ in range(20):
            client.produce("t", batches.of_size(900_000))
        row = fetch_row(0, 0, partition_max_bytes=1 << 30)
        client.send("fetch", 11, **fetch_values([{"topic": "t", "partitions": [row]}], version=11, max_bytes=1 << 30))
        eventually(lambda: 'request="fetch"' in broker.http_get("/metrics"), what="the broker to process the fetch")
        assert broker.stop(timeout_s=10) == 0, "the shutdown timeout expired"
    assert clean_shutdown_marker(broker).exists()


def test_signals_that_arrive_together_cause_one_clean_shutdown(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    # The kernel would merge two pending SIGTERMs.
    for signum in (signal.SIGSTOP, signal.SIGTERM, signal.SIGINT, signal.SIGCONT):
        broker.signal(signum)
    assert broker.wait(timeout_s=10) == 0
    assert clean_shutdown_marker(broker).exists()


def test_second_sigterm_exits_immediately(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        for _ in range(20):
            client.produce("t", batches.of_size(900_000))
        row = fetch_row(0, 0, partition_max_bytes=1 << 30)
        client.send("fetch", 11, **fetch_values([{"topic": "t", "partitions": [row]}], version=11, max_bytes=1 << 30))
        eventually(lambda: 'request="fetch"' in broker.http_get("/metrics"), what="the broker to process the fetch")
        broker.signal(signal.SIGTERM)
        eventually(lambda: "stopping reason=SIGTERM" in broker.log_text(), what="shutdown to begin")
        time.sleep(DUPLICATE_SIGNAL_WINDOW_S)
        broker.signal(signal.SIGTERM)
        assert broker.wait(timeout_s=5) == 128 + signal.SIGTERM
    assert not clean_shutdown_marker(broker).exists()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert client.end_offset("t") == 20


def test_stopped_broker_refuses_connections(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    address = (broker.host, broker.port)
    assert broker.stop() == 0
    with pytest.raises((OSError, ConnectionClosed)), RawClient(address) as client:
        client.versions()


def test_invalid_config_exits_with_one_line_error(tmp_path: Path) -> None:
    result = odradek("serve", "--override", f"log.dirs={tmp_path}", "--override", "num.partitions=many")
    assert (result.returncode, result.stdout) == (1, "")
    (line,) = result.stderr.splitlines()
    assert "num.partitions" in line and "many" in line and "32-bit integer, at least 1" in line
    assert not list(tmp_path.iterdir())


def test_unknown_keys_are_logged_once(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"no.such.key": "1", "another.one": "x"})
    for key in ("no.such.key", "another.one"):
        assert broker.log_text().count(key) == 1


def test_unsecured_broker_imports_no_security_library(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(start=False)
    broker.environment["PYTHONPROFILEIMPORTTIME"] = "1"
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("a"))
        assert client.fetch_all("t")
    assert broker.http_get("/metrics") and broker.http_get("/")
    packages = set(re.findall(r"^import time:.*\| +(\w+)", broker.log_text(), re.MULTILINE))
    assert "jinja2" in packages and not packages & {"cryptography", "OpenSSL", "jwt", "jks", "pyasn1"}


def test_config_command_shows_precedence_and_origins(tmp_path: Path) -> None:
    properties = tmp_path / "server.properties"
    properties.write_text("num.partitions=2\nlog.retention.hours=5\nbackground.threads=3\n", encoding="utf-8")
    result = odradek(
        "config",
        str(properties),
        "--override",
        "num.partitions=4",
        environment={"KAFKA_NUM_PARTITIONS": "3", "KAFKA_LOG_RETENTION_HOURS": "6"},
    )
    assert result.returncode == 0, result.stderr
    lines = {line.partition("=")[0]: line for line in result.stdout.splitlines()}
    assert lines["num.partitions"].startswith("num.partitions=4 ") and "override" in lines["num.partitions"]
    assert lines["log.retention.hours"].startswith("log.retention.hours=6 ")
    assert "KAFKA_LOG_RETENTION_HOURS" in lines["log.retention.hours"]
    assert lines["background.threads"].startswith("background.threads=3 ")
    assert "server.properties" in lines["background.threads"]


def test_port_in_use_exits_with_one_line_error(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory()
    listener = f"listeners=PLAINTEXT://127.0.0.1:{broker.port}"
    data = tmp_path / "other"
    result = odradek(
        "serve", "--override", listener, "--override", f"log.dirs={data}", "--override", "odradek.http.listener="
    )
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line == f"odradek: listeners: PLAINTEXT cannot bind 127.0.0.1:{broker.port}: Address already in use"
    http = f"odradek.http.listener=127.0.0.1:{broker.http_port}"
    result = odradek("serve", "--override", http, "--override", f"log.dirs={data}")
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line == f"odradek: odradek.http.listener cannot bind 127.0.0.1:{broker.http_port}: Address already in use"


def test_corrupt_metadata_log_fails_startup_without_touching_data(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        client.produce("t", batches.from_values("v"))
        client.create_topic("u")
    assert broker.stop() == 0
    segment = broker.data_directory / "__cluster_metadata-0" / "00000000000000000000.log"
    intact = segment.read_bytes()
    corrupt = bytearray(intact)
    corrupt[300] ^= 1
    segment.write_bytes(corrupt)
    result = odradek("serve", str(broker.properties_path))
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert str(segment) in line and "corrupt" in line
    assert {"t-0", "u-0"} <= {entry.name for entry in broker.data_directory.iterdir()}
    assert clean_shutdown_marker(broker).exists(), "logs that were never opened must remain marked clean"
    segment.write_bytes(intact)
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert client.end_offset("t") == 1
