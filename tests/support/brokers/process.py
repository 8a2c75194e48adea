"""Runs a real broker process on loopback.

With `ODRADEK_TEST_BROKER=kafka` the tests run against Apache Kafka instead, which verifies that their expectations
match the reference implementation. With `ODRADEK_TEST_BROKER=cluster` or `cluster-s3` they run against three brokers.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support.brokers import fork_server
from tests.support.clients import tool_host
from tests.support.clients.http_client import decode_page
from tests.support.clients.raw_client import RawClient
from tests.support.clients.routing_client import GROUP_KEY, RoutingClient
from tests.support.formats import batches, segment_files
from tests.support.runner.ports import free_port
from tests.support.services import java

ROOT = Path(__file__).resolve().parents[3]
READY_LINE = "Kafka Server started"
POLL_INTERVAL_S = 0.02
BROKER_KIND = os.environ.get("ODRADEK_TEST_BROKER", "odradek")

# Matches error-level log lines and tracebacks.
_ERROR_PATTERN = re.compile(r"\b(ERROR|CRITICAL|FATAL)\b|^Traceback \(most recent call last\)", re.MULTILINE)


class BrokerStartupError(Exception):
    """The broker exited or timed out before becoming ready. The message includes the log tail."""


def is_reference_run() -> bool:
    """Return whether the tests run against Apache Kafka instead of Odradek."""
    return BROKER_KIND == "kafka"


def is_cluster_run() -> bool:
    """Return whether the tests run against three brokers instead of one."""
    return BROKER_KIND in ("cluster", "cluster-s3")


class BrokerProcess:
    """An Odradek process with its own directory. Subclasses configure and launch other brokers."""

    start_timeout_s = 30.0
    stop_timeout_s = 30.0
    log_name = "broker.log"
    ready_line = READY_LINE
    # Whether to start from the fork server where possible. Only pytest sets this: benchmarks measure a real startup.
    should_fork = False

    def __init__(
        self,
        directory: Path,
        properties: Mapping[str, str] | None = None,
        *,
        environment: Mapping[str, str] | None = None,
        arguments: tuple[str, ...] = (),
    ) -> None:
        self.directory = directory
        self.host = "127.0.0.1"
        self.port = free_port()
        self.http_port = free_port()
        self.data_directory = directory / "data"
        self.properties_path = directory / "server.properties"
        self.log_path = directory / self.log_name
        self.arguments = arguments
        self.environment = dict(environment or {})
        # Tests may change these while the broker is stopped.
        self.properties = {**self.default_properties(), **(properties or {})}
        # The running process; None before the first start and after each stop.
        self.process: subprocess.Popen[bytes] | fork_server.ForkedProcess | None = None
        # Position in the log file where the current process's output begins.
        self._log_start = 0
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def bootstrap(self) -> str:
        """Return host:port of the client listener."""
        return f"{self.host}:{self.port}"

    @property
    def log_directories(self) -> list[Path]:
        """Return the entries of log.dirs."""
        return [Path(path) for path in self.properties["log.dirs"].split(",")]

    @property
    def pid(self) -> int:
        """Return the process id of the running broker."""
        assert self.process is not None, "the broker is not running"
        return self.process.pid

    @property
    def node_id(self) -> int:
        """Return node.id."""
        return int(self.properties["node.id"])

    @property
    def nodes(self) -> Sequence[BrokerProcess]:
        """Return the brokers that serve the clients of this one."""
        return [self]

    def leader_of(self, topic: str, partition: int = 0) -> BrokerProcess:
        """Return the node that leads a partition."""
        with RoutingClient((self.host, self.port)) as client:
            node_id = client.find_leader(topic, partition).node_id
        return self if node_id == self.node_id else self.nodes[node_id - 1]

    def coordinator_of(self, key: str, key_type: int = GROUP_KEY) -> BrokerProcess:
        """Return the node that coordinates a group or transactional id."""
        with RoutingClient((self.host, self.port)) as client:
            return self.nodes[client.find_coordinator(key, key_type).node_id - 1]

    def connect(self) -> RawClient:
        """Return a client that reaches every partition and coordinator."""
        return RawClient((self.host, self.port))

    def enable_schema_registry(self) -> str:
        """Serve the schema registry on a new port from the next startup, and return its URL."""
        listener = self.properties["odradek.schema.registry.listener"] = f"{self.host}:{free_port()}"
        return f"http://{listener}"

    def stored_batches(self, topic: str) -> list[batches.Batch]:
        """Return the batches in the segment files of a topic's first partition."""
        return segment_files.stored_batches(self.data_directory, topic)

    def default_properties(self) -> dict[str, str]:
        """Return the test defaults: dedicated ports and directory, and no rebalance delay.

        Retention is postponed because most tests use record timestamps in the past.
        """
        return {
            "node.id": "1",
            "listeners": f"PLAINTEXT://{self.host}:{self.port}",
            "log.dirs": str(self.data_directory),
            "odradek.http.listener": f"{self.host}:{self.http_port}",
            "group.initial.rebalance.delay.ms": "0",
            "log.initial.task.delay.ms": "3600000",
        }

    def command(self) -> list[str]:
        """Return the command line of the daemon."""
        return [sys.executable, "-m", "odradek", "serve", str(self.properties_path), *self.arguments]

    def prepare(self) -> None:
        """Write the properties file."""
        lines = (f"{key}={value}\n" for key, value in self.properties.items())
        self.properties_path.write_text("".join(lines), encoding="utf-8")

    def start(self, *, timeout_s: float | None = None) -> None:
        """Launch the process and wait until it is ready, raising BrokerStartupError otherwise."""
        self.launch()
        self.wait_ready(timeout_s=timeout_s)

    def launch(self) -> None:
        """Launch the process without waiting for it."""
        assert self.process is None, "already running"
        self.prepare()
        paths = filter(None, (os.environ.get("PYTHONPATH"), self.environment.get("PYTHONPATH"), str(ROOT)))
        environment = {**os.environ, **self.environment, "PYTHONPATH": os.pathsep.join(paths)}
        command = self.command()
        with self.log_path.open("ab") as log:
            self._log_start = log.tell()
            if self.should_fork and fork_server.can_fork(command, self.environment):
                self.process = fork_server.ForkedProcess(command, self.directory, environment, self.log_path)
                return
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def wait_ready(self, *, timeout_s: float | None = None) -> None:
        """Wait until the most recently launched process logs that it has started."""
        assert self.process is not None
        deadline = time.monotonic() + (timeout_s or self.start_timeout_s)
        while self.ready_line not in self.log_text():
            if self.process.poll() is not None:
                code, self.process = self.process.returncode, None
                raise BrokerStartupError(
                    f"the broker exited with status {code} before it was ready:\n{self.log_tail()}"
                )
            if time.monotonic() > deadline:
                self.kill()
                raise BrokerStartupError(f"timed out waiting for the broker to start:\n{self.log_tail()}")
            time.sleep(POLL_INTERVAL_S)
        with socket.create_connection((self.host, self.port), timeout=5):
            pass

    def signal(self, signum: signal.Signals) -> None:
        """Send a signal to the running process."""
        assert self.process is not None, "the broker is not running"
        self.process.send_signal(signum)

    def wait(self, *, timeout_s: float | None = None) -> int:
        """Wait for the process to exit and return its exit code."""
        assert self.process is not None, "the broker is not running"
        code = self.process.wait(timeout_s or self.stop_timeout_s)
        self.process = None
        return code

    def stop(self, *, timeout_s: float | None = None) -> int:
        """Shut the broker down with SIGTERM and return the exit code."""
        self.signal(signal.SIGTERM)
        return self.wait(timeout_s=timeout_s)

    def kill(self) -> None:
        """Simulate a process crash with SIGKILL."""
        self.signal(signal.SIGKILL)
        self.wait()

    def pause(self) -> None:
        """Suspend the broker with SIGSTOP. Connections stay open but get no responses."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume a paused broker."""
        self.signal(signal.SIGCONT)

    def restart(self) -> None:
        """Stop cleanly and start on the same directory and ports."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Stop the broker if it is running, killing it on timeout."""
        if self.process is None:
            return
        try:
            self.stop()
        except subprocess.TimeoutExpired:
            self.kill()

    def log_text(self, *, all_runs: bool = False) -> str:
        """Return the log output of the latest run, or of all runs."""
        if not self.log_path.exists():
            return ""
        with self.log_path.open("rb") as log:
            log.seek(0 if all_runs else self._log_start)
            return log.read().decode("utf-8", "replace")

    def log_tail(self, line_count: int = 40) -> str:
        """Return the last lines of the log, for a failure message."""
        return "\n".join(self.log_text().splitlines()[-line_count:])

    def logged_errors(self) -> list[str]:
        """Return the error and traceback lines logged by all runs."""
        return [line for line in self.log_text(all_runs=True).splitlines() if _ERROR_PATTERN.search(line)]

    def http_get(self, path: str) -> str:
        """GET a path from the monitoring listener and return the body."""
        with urllib.request.urlopen(f"http://{self.host}:{self.http_port}{path}", timeout=10) as response:
            return decode_page(response.read())

    def resident_bytes(self) -> int:
        """Return the resident set size of the running process."""
        status = Path(f"/proc/{self.pid}/status").read_text(encoding="ascii")
        match = re.search(r"^VmRSS:\s+(\d+) kB$", status, re.MULTILINE)
        assert match is not None, status
        return int(match[1]) * 1024

    def __repr__(self) -> str:
        state = f"pid {self.process.pid}" if self.process is not None else "not running"
        return f"<{type(self).__name__} {self.bootstrap} {state}>"


class KafkaProcess(BrokerProcess):
    """One Apache Kafka node in combined KRaft mode, from the jars Maven resolved."""

    start_timeout_s = 180.0
    stop_timeout_s = 60.0
    log_name = "kafka.log"  # an Odradek broker in the same directory must not report Kafka's errors as its own
    options = ("-Xms256m", "-Xmx512m", *java.QUICK_OPTIONS)
    # The metadata.version for new directories; this is Kafka's default.
    release_version = "4.4-IV2"
    classpath_file = java.CLASSPATH_FILE

    def default_properties(self) -> dict[str, str]:
        """Return the test defaults plus the properties that a single Kafka node needs."""
        self.controller_port = free_port()
        properties = super().default_properties()
        del properties["odradek.http.listener"]
        return {
            **properties,
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.host}:{self.port},CONTROLLER://{self.host}:{self.controller_port}",
            "advertised.listeners": f"PLAINTEXT://{self.host}:{self.port}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{self.host}:{self.controller_port}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "offsets.topic.replication.factor": "1",
            "transaction.state.log.replication.factor": "1",
            "transaction.state.log.min.isr": "1",
            "share.coordinator.state.topic.replication.factor": "1",
            "share.coordinator.state.topic.min.isr": "1",
        }

    def prepare(self) -> None:
        """Write the properties file and format the directories if they are fresh."""
        super().prepare()
        if not any((path / "meta.properties").exists() or path.is_file() for path in self.log_directories):
            self.run_storage_tool(
                *("format", "--config", str(self.properties_path)),
                *("--cluster-id", "MkU3OEVBNTcwNTJENDM2Qk", "--release-version", self.release_version),
            )

    def run_storage_tool(self, *arguments: str) -> None:
        """Run the kafka-storage tool of this node's release."""
        tool_host.run("kafka-storage", *arguments)

    def command(self) -> list[str]:
        """Return the command line of the JVM."""
        options = (*self.options, "-Dorg.slf4j.simpleLogger.defaultLogLevel=info")
        return java.command_line(
            "kafka.Kafka", str(self.properties_path), jvm_options=options, classpath_file=self.classpath_file
        )

    def logged_errors(self) -> list[str]:
        """Return no errors; Apache Kafka's log is not checked."""
        return []


class PreviousKafkaProcess(KafkaProcess):
    """A node of the previous Apache Kafka release, from its own jars."""

    release_version = "4.3-IV0"
    classpath_file = java.PREVIOUS_CLASSPATH_FILE

    def run_storage_tool(self, *arguments: str) -> None:
        """Run the tool in its own JVM, because the shared one has the current release."""
        command = java.command_line(java.MAIN_CLASSES["kafka-storage"], *arguments, classpath_file=self.classpath_file)
        subprocess.run(command, check=True, timeout=java.TIMEOUT_S)


def start_kafka_cluster(nodes: Sequence[KafkaProcess]) -> None:
    """Start new nodes with different node ids as one cluster, in which each is also a controller."""
    voters = ",".join(f"{node.node_id}@{node.host}:{node.controller_port}" for node in nodes)
    for node in nodes:
        node.properties["controller.quorum.voters"] = voters
        node.prepare()
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_ready()


# Type of the `broker_factory` fixture: make(properties, environment=..., arguments=..., start=True).
BrokerFactory = Callable[..., BrokerProcess]

# Starts a broker of the given class on log directories that successive brokers share.
BrokerSwitcher = Callable[[type[BrokerProcess]], BrokerProcess]


# By ODRADEK_TEST_BROKER. The conformance tests add a cluster once its services are running.
BROKER_CLASSES = {"odradek": BrokerProcess, "kafka": KafkaProcess}


def broker_class() -> type[BrokerProcess]:
    """Return the broker class under test."""
    return BROKER_CLASSES[BROKER_KIND]
