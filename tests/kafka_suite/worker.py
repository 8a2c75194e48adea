"""Runs test classes in a JVM, and starts the brokers that they ask for."""

from __future__ import annotations

import json
import re
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.runner.ports import free_port, release_ports
from tests.support.services import java
from tests.support.services.postgres import Postgres

SOURCES = Path(__file__).with_name("java")
# The optimizing compiler is worth its time only for the hottest code, which generates keys for the TLS tests.
_COMPILER_OPTIONS = [f"-XX:Tier4{counter}Threshold=1000000" for counter in ("Invocation", "Compile", "BackEdge")]
JVM_OPTIONS = ("-Xmx2g", "-XX:+UseSerialGC", *_COMPILER_OPTIONS, "--add-opens=java.base/java.lang=ALL-UNNAMED")
SILENCE_TIMEOUT_S = 660.0
"""Longer than the timeout of any test. JUnit only interrupts a test, which the test can ignore."""
_INCOMPLETE = "The JVM has exited or hung"
_LIBRARY_FRAME = re.compile(r"^\s+at (org\.junit|java\.base|scala\.).*\n", re.MULTILINE)

TestClass = tuple[str, list[str]]
"""A qualified class name and the methods to run."""


@dataclass
class Result:
    """The result of a test method, which runs once for each of its parameters."""

    failures: list[str] = field(default_factory=list)
    mode: str = ""
    """The value is `cluster` or `node`, or empty if no broker has started."""
    duration_s: float = 0.0


def build_command(argument: str, *jvm_options: str) -> list[str]:
    """Return the command that runs SuiteRunner, compiling it if necessary."""
    return java.program_command(
        SOURCES / "SuiteRunner.java",
        argument,
        jvm_options=(*JVM_OPTIONS, *jvm_options),
        classpath_file=java.KAFKA_SUITE_CLASSPATH_FILE,
        other_sources=sorted(SOURCES.glob("*.java")),
    )


class _Broker(BrokerProcess):
    should_fork = True

    def default_properties(self) -> dict[str, str]:
        return {
            "odradek.http.listener": f"{self.host}:{self.http_port}",
            "odradek.http.metrics.access": "open",
            "odradek.deleted.topic.retention.ms": "0",
        }


@dataclass
class _Deployment:
    """The brokers with one cluster id. A cluster has a database."""

    directory: Path
    database: str = ""
    has_started: bool = False
    brokers: dict[int, _Broker] = field(default_factory=dict)
    ports: dict[str, int] = field(default_factory=dict)


class Worker:
    """Runs classes one after another. SuiteRunner.java calls every public method but `run`.

    Args:
        classes: Shared with the other workers.
        directory: Receives a directory of logs for each class.
        on_class_finished: Called with the results of a class, by qualified method name.
    """

    def __init__(
        self,
        classes: Iterator[TestClass],
        directory: Path,
        postgres: Postgres,
        on_class_finished: Callable[[dict[str, Result]], None],
    ) -> None:
        self._classes = classes
        self._directory = self._class_directory = directory
        self._postgres = postgres
        self._on_class_finished = on_class_finished
        self._deployments: dict[str, _Deployment] = {}
        self._closed_deployments: list[_Deployment] = []  # since the last report
        self._pending: list[str] = []
        self._results: dict[str, Result] = {}
        self._reported_at = 0.0
        self._is_done = False
        self._is_odradek = True
        self._jvm_log = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115

    def run(self, broker: str) -> None:
        """Test `odradek` or `kafka` until no class is left."""
        self._is_odradek = broker == "odradek"
        with self._jvm_log:
            while not self._is_done:
                with tempfile.TemporaryDirectory(prefix="odradek-kafka-suite-") as temporary:
                    try:
                        self._serve_jvm(build_command(broker, f"-Djava.io.tmpdir={temporary}"), temporary)
                    finally:
                        self._abort_class()

    def _serve_jvm(self, command: list[str], directory: str) -> None:
        pipe, has_started = subprocess.PIPE, False
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=self._jvm_log, text=True, cwd=directory) as jvm:
            try:
                while select.select([jvm.stdout], [], [], SILENCE_TIMEOUT_S)[0] and (line := jvm.stdout.readline()):
                    has_started = True
                    method, arguments = json.loads(line)
                    print(json.dumps(getattr(self, method)(*arguments)), file=jvm.stdin, flush=True)
            finally:
                jvm.kill()
        assert has_started, f"the JVM did not start:\n{self._take_jvm_log().decode()}"

    def _take_jvm_log(self) -> bytes:
        self._jvm_log.seek(0)
        log = self._jvm_log.read()
        self._jvm_log.seek(0)
        self._jvm_log.truncate()
        return log

    def _abort_class(self) -> None:
        if self._results:  # the latest method may have parameters that have not run
            next(reversed(self._results.values())).failures.append(_INCOMPLETE)
        self.finish_class()

    def finish_class(self) -> None:
        """Stop the brokers of the current class, and publish its results."""
        for cluster_id in list(self._deployments):
            self.close_deployment(cluster_id)
        for result in self._results.values():
            if self._is_odradek and not result.mode and not result.failures:
                result.failures.append("The test has passed without a running broker")
        if self._pending:
            (self._class_directory / "jvm.log").write_bytes(self._take_jvm_log())
            missing = Result([_INCOMPLETE])
            self._on_class_finished({name: self._results.get(name, missing) for name in self._pending})
        self._pending, self._results, self._closed_deployments = [], {}, []

    def next_class(self) -> TestClass | None:
        """Return the next class, or None if no class is left."""
        if (test_class := next(self._classes, None)) is None:
            self._is_done = True
            return None
        name, methods = test_class
        self._pending = [f"{name}.{method}" for method in methods]
        self._class_directory = self._directory / name
        shutil.rmtree(self._class_directory, ignore_errors=True)
        self._class_directory.mkdir(parents=True)
        self._reported_at = time.monotonic()
        return test_class

    def report(self, name: str, failure: str) -> None:
        """Record one invocation of a method. A traceback in a broker's log is also a failure."""
        result = self._results.setdefault(name, Result())
        deployments = [*self._closed_deployments, *self._deployments.values()]
        logs = " ".join(str(deployment.directory) for deployment in deployments)
        if failure:
            result.failures.append(f"{_LIBRARY_FRAME.sub('', failure)}Logs: {logs}")
        for deployment in deployments:
            if deployment.has_started and result.mode != "cluster":
                result.mode = "cluster" if deployment.database else "node"
            for broker in deployment.brokers.values():
                if "Traceback (most recent call last)" in broker.log_text(all_runs=True):
                    result.failures.append(f"A broker has logged a traceback: {broker.log_path}")
        result.duration_s += time.monotonic() - self._reported_at
        self._closed_deployments, self._reported_at = [], time.monotonic()

    def reserve_port(self, cluster_id: str, name: str) -> int:
        """Return the port of a listener, which stays the same when its broker restarts."""
        ports = self._deployments.setdefault(cluster_id, _Deployment(self._class_directory / cluster_id)).ports
        if name not in ports:
            ports[name] = free_port()
        return ports[name]

    def start_broker(self, cluster_id: str, node_id: int, properties: dict[str, str], is_cluster: bool) -> None:
        """Launch a broker without waiting for it."""
        deployment = self._deployments[cluster_id]
        if is_cluster:
            deployment.database = deployment.database or self._postgres.create_database()
            (store := deployment.directory / "store").mkdir(parents=True, exist_ok=True)
            properties["odradek.cluster.postgres.url"] = self._postgres.url(deployment.database)
            properties["odradek.object.store.url"] = store.as_uri()
        escaped = {key: value.replace("\\", "\\\\").replace("\n", "\\n") for key, value in properties.items()}
        if node_id in deployment.brokers:
            deployment.brokers[node_id].kill()
        deployment.brokers[node_id] = _Broker(deployment.directory / str(node_id), escaped)
        deployment.brokers[node_id].launch()

    def get_broker_state(self, cluster_id: str, node_id: int) -> str:
        """Return `starting`, `running` or `stopped`."""
        deployment = self._deployments.get(cluster_id)
        if deployment is None or (broker := deployment.brokers[node_id]).process.poll() is not None:
            return "stopped"
        if broker.ready_line not in broker.log_text():
            return "starting"
        deployment.has_started = True
        return "running"

    def read_log(self, cluster_id: str, node_id: int) -> str:
        """Return the last line that a broker has logged."""
        return self._deployments[cluster_id].brokers[node_id].log_tail(1)

    def get_metrics_url(self, cluster_id: str, node_id: int) -> str:
        """Return the URL of a broker's Prometheus metrics."""
        broker = self._deployments[cluster_id].brokers[node_id]
        return f"http://{broker.host}:{broker.http_port}/metrics"

    def stop_broker(self, cluster_id: str, node_id: int, is_crash: bool) -> None:
        """Signal a broker without waiting for it."""
        if deployment := self._deployments.get(cluster_id):
            deployment.brokers[node_id].signal(signal.SIGKILL if is_crash else signal.SIGTERM)

    def close_deployment(self, cluster_id: str) -> None:
        """Kill the remaining brokers, and delete everything but their logs and properties."""
        if (deployment := self._deployments.pop(cluster_id, None)) is None:
            return
        for broker in deployment.brokers.values():
            broker.kill()
            release_ports(broker.port, broker.http_port)
        release_ports(*deployment.ports.values())
        if deployment.database:
            self._postgres.query(f"DROP DATABASE {deployment.database} WITH (FORCE)")
            shutil.rmtree(deployment.directory / "store")
        self._closed_deployments.append(deployment)
