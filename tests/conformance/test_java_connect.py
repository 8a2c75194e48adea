"""Kafka Connect file connectors: standalone across restarts, distributed exactly-once across kills.

The workers use the previous Kafka release, because the connectors in pom.xml do not run on the current one.
"""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, ClusterFactory
from tests.support.brokers.process import BrokerFactory
from tests.support.clients.feeder import Feeder
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools, ToolHost
from tests.support.clients.transactional_producer import committed_records
from tests.support.runner.ports import free_port
from tests.support.services import java
from tests.support.services.seaweedfs import S3Location

pytestmark = pytest.mark.jvm

TIMEOUT_S = 90
CLASSES = {"standalone": "ConnectStandalone", "distributed": "ConnectDistributed"}
CONNECTORS = "org.apache.kafka.connect.file.FileStream"
LINE_COUNT = 300
LINES_PER_APPEND = 10
TASK_FAILURE = "Task threw an uncaught and unrecoverable exception"
PREMATURE_COMMIT = (
    "Aborting producer batches due to fatal error\norg.apache.kafka.common.errors.InvalidTxnStateException"
)
"""Logged if the Java producer sent EndTxn before the transaction's batches, which Apache Kafka also rejects.

The producer's sender thread checks for incomplete batches and then takes the next request. A whole transaction can be
queued between those steps. A broker cannot cause this message: Produce errors of this type are not fatal, and a
correctly ordered EndTxn leaves no batches to abort.
"""


class Worker:
    """A Kafka Connect worker process."""

    def __init__(self, directory: Path, mode: str, config: Mapping[str, str], *connectors: Mapping[str, str]) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        defaults = {
            "listeners": self.url,
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "offset.flush.interval.ms": "200",
            "plugin.discovery": "service_load",
        }
        directory.mkdir()
        files = [directory / f"{number}.properties" for number in range(1 + len(connectors))]
        for path, values in zip(files, ({**defaults, **config}, *connectors), strict=True):
            path.write_text("".join(f"{key}={value}\n" for key, value in values.items()))
        main_class = f"org.apache.kafka.connect.cli.{CLASSES[mode]}"
        options = (*java.TOOL_OPTIONS, *java.QUIET)
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                java.command_line(
                    main_class, *map(str, files), jvm_options=options, classpath_file=java.PREVIOUS_CLASSPATH_FILE
                ),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def stop(self) -> None:
        """Shut down gracefully so that the worker commits its offsets."""
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(TIMEOUT_S)

    def rest_request(self, method: str, path: str, body: object = None) -> Any:
        """Call the worker's REST API. Return None if it is unavailable or the response is empty."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}{path}", data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return json.loads(response.read() or "null")
        except (urllib.error.URLError, ConnectionError):
            assert self.process.poll() is None, self._log.read_text(encoding="utf-8")
            return None

    def restart_after_premature_commit(self, connector: str) -> None:
        """Restart a connector's failed task, unless any task has failed for a reason other than PREMATURE_COMMIT."""
        log, task = self._log.read_text(encoding="utf-8"), f"/connectors/{connector}/tasks/0"
        if 0 < log.count(TASK_FAILURE) == log.count(PREMATURE_COMMIT):
            status = self.rest_request("GET", f"{task}/status")
            if status is not None and status["state"] == "FAILED":
                self.rest_request("POST", f"{task}/restart")


StartWorker = Callable[..., Worker]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[StartWorker]:
    running: list[Worker] = []

    def start(mode: str, config: Mapping[str, str], *connectors: Mapping[str, str]) -> Worker:
        running.append(Worker(tmp_path / f"worker-{len(running)}", mode, config, *connectors))
        return running[-1]

    yield start
    for worker in running:
        worker.process.kill()
        worker.process.wait()


def source_config(name: str, path: Path, topic: str) -> dict[str, str]:
    connector = {"name": f"{name}-source", "connector.class": f"{CONNECTORS}SourceConnector", "tasks.max": "1"}
    return connector | {"file": str(path), "topic": topic}


def sink_config(name: str, path: Path, topic: str) -> dict[str, str]:
    connector = {"name": f"{name}-sink", "connector.class": f"{CONNECTORS}SinkConnector", "tasks.max": "1"}
    return connector | {"file": str(path), "topics": topic}


def lines(numbers: range) -> list[str]:
    return [f"line {number:04}" for number in numbers]


def append(path: Path, numbers: range) -> None:
    with path.open("a") as file:
        file.write("".join(f"{line}\n" for line in lines(numbers)))


@pytest.mark.full
def test_standalone_worker_copies_file_across_restarts(
    broker_factory: BrokerFactory, start: StartWorker, tmp_path: Path, unique: str
) -> None:
    broker = broker_factory()
    source, sink = tmp_path / "in.txt", tmp_path / "out.txt"
    sink.touch()
    config = {
        "bootstrap.servers": broker.bootstrap,
        "offset.storage.file.filename": str(tmp_path / "offsets"),
        "consumer.auto.offset.reset": "earliest",
    }
    connectors = (source_config(unique, source, unique), sink_config(unique, sink, unique))

    def written() -> list[str]:
        return sink.read_text().splitlines()

    append(source, range(LINE_COUNT))
    first = start("standalone", config, *connectors)
    eventually(lambda: len(written()) == LINE_COUNT, timeout_s=TIMEOUT_S, what="the first lines")
    first.stop()
    broker.kill()
    broker.start()
    append(source, range(LINE_COUNT, 2 * LINE_COUNT))
    start("standalone", config, *connectors)
    eventually(lambda: len(written()) >= 2 * LINE_COUNT, timeout_s=TIMEOUT_S, what="the lines of the second worker")
    assert written() == lines(range(2 * LINE_COUNT)), "a graceful restart causes no loss or duplicates"
    broker.kill()
    append(source, range(2 * LINE_COUNT, 3 * LINE_COUNT))
    broker.start()
    expected = lines(range(3 * LINE_COUNT))
    eventually(lambda: set(written()) == set(expected), timeout_s=TIMEOUT_S, what="the lines after the broker restart")
    # Standalone workers are at-least-once, so in-flight lines may be duplicated.
    assert list(dict.fromkeys(written())) == expected


@pytest.mark.full
def test_distributed_worker_delivers_exactly_once_across_kills(
    broker_factory: BrokerFactory, start: StartWorker, tool_host: ToolHost, tmp_path: Path, unique: str
) -> None:
    broker = broker_factory()
    source = tmp_path / "in.txt"
    config = {
        "bootstrap.servers": broker.bootstrap,
        "group.id": unique,
        "exactly.once.source.support": "enabled",
        "scheduled.rebalance.max.delay.ms": "0",
        "session.timeout.ms": "6000",
        "heartbeat.interval.ms": "500",
        "offset.storage.partitions": "3",
        **{f"{store}.storage.topic": f"{unique}-{store}" for store in ("config", "offset", "status")},
        **{f"{store}.storage.replication.factor": "1" for store in ("config", "offset", "status")},
    }
    connector = source_config(unique, source, unique)
    name = connector.pop("name")

    def committed_lines() -> list[str]:
        with broker.connect() as client:
            return [str(record.value, "ascii") for record in committed_records(client, unique)]

    ranges = (range(first, first + LINES_PER_APPEND) for first in itertools.count(0, LINES_PER_APPEND))

    def append_and_check_progress(count: int) -> bool:
        """Append more lines, usually starting a new transaction, and check the worker's progress."""
        append(source, next(ranges))
        return len(committed_lines()) >= count

    first = start("distributed", config)
    eventually(
        lambda: first.rest_request("PUT", f"/connectors/{name}/config", connector), timeout_s=TIMEOUT_S, interval_s=0.2
    )
    eventually(
        lambda: append_and_check_progress(LINE_COUNT),
        timeout_s=TIMEOUT_S,
        interval_s=0.05,
        what="lines committed by the first worker",
    )
    first.process.kill()
    second = start("distributed", config)
    delivered = len(committed_lines())
    eventually(
        lambda: append_and_check_progress(delivered + LINE_COUNT),
        timeout_s=TIMEOUT_S,
        interval_s=0.05,
        what="lines committed by the second worker",
    )
    broker.kill()
    append(source, next(ranges))
    broker.start()
    last = next(ranges)
    append(source, last)

    def is_complete() -> bool:
        status = second.rest_request("GET", f"/connectors/{name}/status")
        if status and status["tasks"] and status["tasks"][0]["state"] == "FAILED":
            second.rest_request("POST", f"/connectors/{name}/restart?includeTasks=true&onlyFailed=true")
        return len(committed_lines()) >= last.stop

    eventually(is_complete, timeout_s=TIMEOUT_S, interval_s=0.5, what="all lines")
    assert committed_lines() == lines(range(last.stop))

    tools = KafkaTools(tool_host, broker.bootstrap)
    for store, partitions in (("config", 1), ("offset", 3), ("status", 5)):
        described = tools.run("kafka-topics", "--describe", "--topic", f"{unique}-{store}")
        assert f"PartitionCount: {partitions}\t" in described and "cleanup.policy=compact" in described


def test_distributed_source_and_sink_while_cluster_brokers_are_killed(
    cluster_factory: ClusterFactory, s3_location: S3Location, start: StartWorker, tmp_path: Path
) -> None:
    """The worker's topics keep their default replication factor of 3."""
    cluster = cluster_factory(PRODUCTION_PROPERTIES, s3=s3_location)
    cluster.create_topic("lines", replication_factor=3)
    source, sink = tmp_path / "in.txt", tmp_path / "out.txt"
    source.touch()
    sink.touch()
    config = {
        "bootstrap.servers": cluster.bootstrap,
        "group.id": "connect",
        "exactly.once.source.support": "enabled",
        "consumer.isolation.level": "read_committed",
        "scheduled.rebalance.max.delay.ms": "0",
        **{f"{store}.storage.topic": f"connect-{store}" for store in ("config", "offset", "status")},
    }
    worker = start("distributed", config)
    connectors = (source_config("file", source, "lines"), sink_config("file", sink, "lines"))
    for connector in connectors:
        create = partial(worker.rest_request, "PUT", f"/connectors/{connector['name']}/config", connector)
        eventually(create, timeout_s=TIMEOUT_S, interval_s=0.2)

    def is_copied(line: str) -> bool:
        worker.restart_after_premature_commit("file-source")
        return f"{line}\n" in sink.read_text()

    def wait_until_copied(count: int) -> None:
        [last] = lines(range(count - 1, count))
        eventually(partial(is_copied, last), timeout_s=TIMEOUT_S, interval_s=0.2, what=last)

    with Feeder(lambda number: append(source, range(number, number + 1))) as feeder:
        wait_until_copied(100)
        cluster.kill_each(lambda: wait_until_copied(feeder.count + 100))
    wait_until_copied(feeder.count)

    expected = lines(range(feeder.count))
    with cluster.connect_routing() as client:
        assert [str(record.value, "ascii") for record in committed_records(client, "lines")] == expected
    # The file sink is at-least-once: a rebalance may repeat the lines after its last commit.
    assert list(dict.fromkeys(sink.read_text().splitlines())) == expected
    for store in ("config", "offset", "status"):
        assert all(len(partition.replica_nodes) == 3 for partition in cluster.partitions(f"connect-{store}"))
