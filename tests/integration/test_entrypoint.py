"""The container entrypoint: signals, environment variables and startup failures.

The script runs directly as a session leader. The image itself is tested in tests/integration/container.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.brokers.entry_point import HEALTHCHECK, SCRIPT, WITHOUT_PRIVILEGES, EntryPointBroker, env_var_name
from tests.support.brokers.process import BrokerStartupError, is_reference_run
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.skipif(is_reference_run(), reason="tests Odradek's container entrypoint")

GRACE_S = 10
START_LIMIT_S = 15

EntrypointFactory = Callable[..., EntryPointBroker]


@pytest.fixture
def make_entrypoint(tmp_path: Path) -> Iterator[EntrypointFactory]:
    """A factory for entrypoint processes that takes broker properties and environment variables."""
    containers: list[EntryPointBroker] = []

    def create(properties: dict[str, str] | None = None, **variables: str) -> EntryPointBroker:
        containers.append(EntryPointBroker(tmp_path / f"container-{len(containers)}", properties, variables=variables))
        return containers[-1]

    yield create
    for container in containers:
        container.close()


def expect_startup_failure(container: EntryPointBroker) -> str:
    """Start the process, assert that it fails, and return its one-line error."""
    with pytest.raises(BrokerStartupError, match=r"exited with status [1-9]"):
        container.start(timeout_s=START_LIMIT_S)
    (line,) = container.log_text().splitlines()
    return line


def clean_shutdown_marker(container: EntryPointBroker) -> Path:
    return container.data_directory / ".kafka_cleanshutdown"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_triggers_clean_shutdown(make_entrypoint: EntrypointFactory, number: signal.Signals) -> None:
    container = make_entrypoint()
    container.start()
    with RawClient((container.host, container.port)) as client:
        client.create_topic("t")
        client.produce("t", batches.from_values("v"))
    assert not clean_shutdown_marker(container).exists()
    container.signal(number)
    assert container.wait(timeout_s=GRACE_S) in (0, 143)
    assert clean_shutdown_marker(container).exists()

    container.start(timeout_s=START_LIMIT_S)
    assert "clean=True" in container.log_text() and "clean=False" not in container.log_text()
    assert not clean_shutdown_marker(container).exists(), "the marker must be removed at startup"
    with RawClient((container.host, container.port)) as client:
        assert client.end_offset("t") == 1


def test_signal_during_early_startup_terminates_process(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    container.launch()
    container.signal(signal.SIGTERM)
    assert container.wait(timeout_s=GRACE_S) in (0, 143, -signal.SIGTERM)
    container.start()
    assert container.stop(timeout_s=GRACE_S) == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="creating a PID namespace requires root")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signals_are_handled_as_pid_1(make_entrypoint: EntrypointFactory, number: signal.Signals) -> None:
    container = make_entrypoint()
    container.wrapper = ("unshare", "--pid", "--fork")
    container.start()
    init_pid = int(Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text())
    os.kill(init_pid, number)
    assert container.wait(timeout_s=GRACE_S) == 0
    assert clean_shutdown_marker(container).exists()


def test_listener_port_in_use_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    with socket.create_server((container.host, container.port)):
        line = expect_startup_failure(container)
    endpoint = f"{container.host}:{container.port}"
    assert line == f"odradek: listeners: PLAINTEXT cannot bind {endpoint}: Address already in use"
    container.start()


def test_http_port_in_use_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    with socket.create_server((container.host, container.http_port)):
        line = expect_startup_failure(container)
    assert "odradek.http.listener" in line and str(container.http_port) in line
    container.start()


def test_read_only_directory_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    container.wrapper = WITHOUT_PRIVILEGES
    container.data_directory.mkdir()
    container.data_directory.chmod(0o555)
    line = expect_startup_failure(container)
    assert line.startswith(f"odradek: log.dirs: cannot use log directory {container.data_directory}: Permission denied")
    assert f"runs as user {os.geteuid()}" in line
    assert list(container.data_directory.iterdir()) == []
    container.data_directory.chmod(0o755)
    container.start()


@pytest.mark.skipif(os.geteuid() != 0, reason="changing a directory's owner requires root")
def test_directory_owned_by_other_user_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    container.wrapper = WITHOUT_PRIVILEGES
    container.data_directory.mkdir(mode=0o755)
    os.chown(container.data_directory, 12_345, 12_345)
    assert "Permission denied" in expect_startup_failure(container)
    os.chown(container.data_directory, 0, 0)
    container.start()


def test_listener_missing_from_protocol_map_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    port = free_port()
    container = make_entrypoint(
        {"listeners": f"OUTSIDE://127.0.0.1:{port}", "listener.security.protocol.map": "INSIDE:PLAINTEXT"}
    )
    line = expect_startup_failure(container)
    assert "Invalid value OUTSIDE for configuration listeners" in line and "listener.security.protocol.map" in line
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port)).close()


def test_missing_keystore_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    line = expect_startup_failure(make_entrypoint(KAFKA_SSL_KEYSTORE_FILENAME="no-such.jks"))
    assert line == "odradek: KAFKA_SSL_KEYSTORE_FILENAME: cannot read /etc/kafka/secrets/no-such.jks"


@pytest.mark.parametrize("is_dangling_link", [False, True])
def test_unreachable_mounted_properties_file_fails_startup(tmp_path: Path, is_dangling_link: bool) -> None:
    mount, script, program = tmp_path / "config", tmp_path / "run", tmp_path / "odradek"
    mount.mkdir()
    if is_dangling_link:
        (mount / "server.properties").symlink_to(tmp_path / "missing")
    else:
        (mount / "server.properties").touch()
        mount.chmod(0)
    script.write_text(SCRIPT.read_text().replace("/mnt/shared/config", str(mount)))
    program.write_text('#!/bin/sh\necho "$@"\n')
    program.chmod(0o755)
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    arguments = subprocess.check_output([*WITHOUT_PRIVILEGES, "sh", script], env=environment, text=True, timeout=30)
    mount.chmod(0o700)
    assert arguments.split()[-1] == str(mount / "server.properties")  # which the broker fails to read


def test_malformed_properties_file_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    path = container.directory / "given.properties"
    path.write_text("num.partitions=2\nbroker.rack=\\u12\n", encoding="utf-8")
    container.arguments = (str(path),)
    assert (
        expect_startup_failure(container)
        == r"odradek: Malformed \uxxxx encoding in a properties file (given.properties:2)"
    )


def test_out_of_range_value_fails_startup(make_entrypoint: EntrypointFactory) -> None:
    line = expect_startup_failure(make_entrypoint({"num.partitions": "0"}))
    assert "num.partitions" in line and "at least 1" in line and "KAFKA_NUM_PARTITIONS" in line


def test_unknown_property_logs_warning(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint({"no.such.key": "1"})
    container.start()
    warnings = [line for line in container.log_text().splitlines() if "warning" in line]
    assert warnings == [
        "odradek: warning: Unknown configuration key no.such.key is ignored (environment KAFKA_NO_SUCH_KEY)"
    ]


def test_jvm_variables_are_silently_ignored(make_entrypoint: EntrypointFactory) -> None:
    names = ("HEAP_OPTS", "OPTS", "JMX_PORT", "JMX_OPTS", "JVM_PERFORMANCE_OPTS", "GC_LOG_OPTS", "TOOLS_LOG4J_LOGLEVEL")
    container = make_entrypoint(**{f"KAFKA_{name}": "-Xmx1g" for name in names})
    container.start()
    assert "warning" not in container.log_text()


def test_log_has_readiness_lines_for_test_frameworks(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    container.start()
    for pattern in (
        r".*Transitioning from RECOVERY to RUNNING.*",
        r".*\[KafkaServer id=\d+\] started.*",
        r".*Kafka Server started.*",
    ):
        assert len(re.findall(pattern, container.log_text())) == 1, pattern


def test_log4j_variables_set_logger_levels(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint(
        KAFKA_LOG4J_ROOT_LOGLEVEL="warn", KAFKA_LOG4J_LOGGERS="kafka.server=TRACE,odradek.broker.runtime.lifecycle=INFO"
    )
    container.start()
    assert {line.split()[3] for line in container.log_text().splitlines()} == {"odradek.broker.runtime.lifecycle"}


def test_cluster_id_applies_only_to_unformatted_directories(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint(CLUSTER_ID="5L6g3nShT-eMCtK--X86sw")
    container.start()
    assert "cluster.id=5L6g3nShT-eMCtK--X86sw" in container.log_text()
    container.stop()
    container.set_variables(CLUSTER_ID="another")
    container.start()
    assert "Kafka Server started" in container.log_text()
    assert "using stored cluster id instead of configured one cluster.id=5L6g3nShT-eMCtK--X86sw" in container.log_text()


def test_topics_are_created_before_the_broker_is_ready(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint(KAFKA_CREATE_TOPICS="orders:3:1,users:1:1:compact")
    container.start()
    with RawClient((container.host, container.port)) as client:
        assert {topic.name: len(topic.partitions) for topic in client.metadata(None).topics} == {
            "orders": 3,
            "users": 1,
        }
    assert "KAFKA_CREATE_TOPICS" not in container.log_text()


def test_arguments_override_environment(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint({"num.partitions": "2"})
    container.arguments = ("KAFKA_NUM_PARTITIONS=3", "--override", "broker.rack=here")
    container.start()
    with RawClient((container.host, container.port)) as client:
        topics = [{"name": "t", "num_partitions": -1, "replication_factor": 1}]
        client.request("create_topics", 7, topics=topics, timeout_ms=15_000)
        client.wait_for_topic("t", 3)
        assert client.metadata([]).brokers[0].rack == "here"


def test_listeners_are_derived_from_advertised_listeners(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    del container.properties["listeners"]
    container.properties["advertised.listeners"] = f"PLAINTEXT://broker.example:{container.port}"
    container.set_variables(KAFKA_LISTENERS="")
    container.start()
    assert f"listeners=PLAINTEXT://0.0.0.0:{container.port}" in container.log_text()
    with RawClient((container.host, container.port)) as client:
        assert client.metadata([]).brokers[0].host == "broker.example"


def test_combined_mode_binds_controller_listener(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    controller = free_port()
    container.properties |= {
        "process.roles": "broker,controller",
        "controller.quorum.voters": f"1@localhost:{controller}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://:{container.port},BROKER://:{free_port()},CONTROLLER://:{controller}",
        "advertised.listeners": f"PLAINTEXT://localhost:{container.port},BROKER://localhost:{free_port()}",
        "listener.security.protocol.map": "BROKER:PLAINTEXT,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "BROKER",
    }
    container.start()
    with RawClient((container.host, controller)) as client:
        assert client.request("describe_quorum", 0, topics=[]).error_code == 0


@pytest.mark.skipif(shutil.which("bash") is None, reason="the check is a bash script")
def test_health_check_reflects_readiness(make_entrypoint: EntrypointFactory) -> None:
    container = make_entrypoint()
    environment = {env_var_name("odradek.http.listener"): container.properties["odradek.http.listener"]}

    def check(timeout_s: float = 30) -> subprocess.CompletedProcess[str]:
        return subprocess.run([HEALTHCHECK], env=environment, capture_output=True, text=True, timeout=timeout_s)

    assert check().returncode != 0
    container.start()
    assert (check().returncode, check().stdout) == (0, "ready\n")
    container.pause()
    with pytest.raises(subprocess.TimeoutExpired):
        check(timeout_s=3)  # the timeout of the image's HEALTHCHECK
    container.resume()
