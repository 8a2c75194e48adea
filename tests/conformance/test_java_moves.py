"""Apache Kafka's LogDirsCommand and ReassignPartitionsCommand move partitions between directories under load."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.log_dirs import (
    THROTTLE,
    create_in,
    future_log_in,
    log_dirs,
    new_directories,
    partition_dir_names,
    replica_locations,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import tool_host
from tests.support.clients.admin import BROKER, DEFAULT_SOURCE, describe_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.services import java

pytestmark = [pytest.mark.jvm, pytest.mark.single_node("moves partitions between the log directories of one node")]

MIB = 1 << 20
MOVED_MIB = int(os.environ.get("ODRADEK_TEST_MOVED_MIB", "128"))
# Kafka's throttle allows an initial burst of ten seconds' worth of data.
THROTTLE_BYTES_PER_S = MOVED_MIB * MIB // 13
UNLIMITED = (str(2**63 - 1), DEFAULT_SOURCE)
RECORD_COUNT = 20_000
RECORDS_PER_SECOND = 1_000
TIMEOUT_S = 120.0


@pytest.fixture
def two_disks(broker_factory: BrokerFactory, tmp_path: Path) -> BrokerProcess:
    properties = {"log.segment.delete.delay.ms": "500", "log.retention.ms": "-1", "log.initial.task.delay.ms": "0"}
    return broker_factory({**log_dirs(*new_directories(tmp_path, 2)), **properties})


def fill(client: RawClient, topic: str, mebibytes: int) -> int:
    """Append 1 MiB batches and return the number of records."""
    batch = batches.build([Record(b"before" + bytes(1000)) for _ in range(1024)])
    for _ in range(mebibytes):
        client.append(topic, batch)
    return mebibytes * 1024


class Reassignment:
    """Runs kafka-reassign-partitions with a plan file."""

    def __init__(self, broker: BrokerProcess, work_dir: Path, log_dir: Path, *topics: str) -> None:
        self._bootstrap = broker.bootstrap
        self._count = len(topics)
        self._path = work_dir / f"{log_dir.name}.json"
        rows = [{"topic": topic, "partition": 0, "replicas": [1], "log_dirs": [str(log_dir)]} for topic in topics]
        self._path.write_text(json.dumps({"version": 1, "partitions": rows}))

    def run(self, action: str, *arguments: str) -> str:
        return tool_host.run(
            "kafka-reassign-partitions",
            *("--bootstrap-server", self._bootstrap, action, "--reassignment-json-file", str(self._path), *arguments),
        )

    def execute(self, rate: int) -> str:
        output = self.run("--execute", "--replica-alter-log-dirs-throttle", str(rate))
        assert output.count("Successfully started moving log directory to ") == self._count, output
        return output


def run_log_dirs_tool(broker: BrokerProcess, *arguments: str) -> dict[str, dict[str, Any]]:
    """Return LogDirsCommand's output by log directory."""
    output = tool_host.run("kafka-log-dirs", "--bootstrap-server", broker.bootstrap, "--describe", *arguments)
    [line] = [line for line in output.splitlines() if line.startswith("{")]
    [node] = json.loads(line)["brokers"]
    assert node["broker"] == 1
    return {entry["logDir"]: entry for entry in node["logDirs"]}


def test_log_dirs_command_reports_size_and_lag(two_disks: BrokerProcess) -> None:
    dir_a, dir_b = two_disks.log_directories
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", dir_a)
        fill(client, "t", 2)
        descriptions = run_log_dirs_tool(two_disks, "--topic-list", "t,unknown", "--broker-list", "1")
        [row] = descriptions[str(dir_a)]["partitions"]
        assert (row["partition"], row["size"], row["offsetLag"], row["isFuture"]) == (
            "t-0",
            replica_locations(client, "t")[str(dir_a)].size,
            0,
            False,
        )
    assert descriptions[str(dir_b)]["partitions"] == []
    assert {entry["error"] for entry in descriptions.values()} == {None}
    assert {entry.get("isCordoned", False) for entry in descriptions.values()} == {False}
    assert "t-0" in [row["partition"] for row in run_log_dirs_tool(two_disks)[str(dir_a)]["partitions"]]


class PerfProducer:
    """Runs ProducerPerformance with monotonically increasing payloads."""

    def __init__(self, broker: BrokerProcess, topic: str, output: Path) -> None:
        self._output = output
        with output.open("wb") as sink:
            self.process = subprocess.Popen(
                java.command_line(
                    java.MAIN_CLASSES["kafka-producer-perf-test"],
                    *("--bootstrap-server", broker.bootstrap, "--topic", topic, "--payload-monotonic"),
                    *("--num-records", str(RECORD_COUNT), "--throughput", str(RECORDS_PER_SECOND)),
                    *("--command-property", "acks=all"),
                    jvm_options=(*java.TOOL_OPTIONS, *java.QUIET),
                ),
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=subprocess.STDOUT,
            )

    def finish(self) -> str:
        code = self.process.wait(TIMEOUT_S)
        output = self._output.read_text()
        assert code == 0, output
        assert f"{RECORD_COUNT} records sent" in output, output
        assert "Exception" not in output, output
        return output


@pytest.mark.full
def test_partition_moves_under_produce_and_fetch_load(two_disks: BrokerProcess, tmp_path: Path) -> None:
    dir_a, dir_b = two_disks.log_directories
    plan = Reassignment(two_disks, tmp_path, dir_b, "t")
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", dir_a)
        before = fill(client, "t", MOVED_MIB)
        producer = PerfProducer(two_disks, "t", tmp_path / "producer.log")
        try:
            # Start the move while the producer's JVM is starting, so that the producer is still running when the move
            # ends.
            plan.execute(THROTTLE_BYTES_PER_S)
            eventually(lambda: client.end_offset("t") > before, what="the producer sends", timeout_s=TIMEOUT_S)
            assert describe_configs(client, "1", THROTTLE, resource_type=BROKER)[THROTTLE][0] == str(
                THROTTLE_BYTES_PER_S
            )
            assert eventually(lambda: future_log_in(client, dir_b, "t")).is_future
            values: list[bytes | None] = []
            offset = before

            def fetch_next() -> None:
                """Fetch new records and assert that there are no gaps or duplicates."""
                nonlocal offset
                fetched = client.fetch("t", offset, max_wait_ms=100)
                assert fetched.error_code == 0
                for batch in batches.parse(fetched.records):
                    assert batch.has_valid_crc
                    assert batch.base_offset == offset
                    values.extend(record.value for record in batch.records())
                    offset = batch.next_offset

            def is_move_complete() -> bool:
                fetch_next()
                return list(replica_locations(client, "t")) == [str(dir_b)]

            eventually(is_move_complete, timeout_s=TIMEOUT_S, what="the move ends")
            assert producer.process.poll() is None, "the producer must run throughout the move"
            verified = plan.run("--verify")
            assert "Reassignment of replica t-0-1 completed successfully." in verified, verified
            assert describe_configs(client, "1", resource_type=BROKER).get(THROTTLE, UNLIMITED)[0] == UNLIMITED[0]
            producer.finish()
            while len(values) < RECORD_COUNT:
                fetch_next()
        finally:
            producer.process.kill()
            producer.process.wait()
        assert values == [b"%d" % number for number in range(RECORD_COUNT)]
        eventually(lambda: not partition_dir_names(dir_a, "t"))
    [row] = run_log_dirs_tool(two_disks, "--topic-list", "t")[str(dir_b)]["partitions"]
    assert (row["partition"], row["isFuture"], row["offsetLag"]) == ("t-0", False, 0)
    assert run_log_dirs_tool(two_disks, "--topic-list", "t")[str(dir_a)]["partitions"] == []


def test_verify_and_cancel_moves_in_progress(two_disks: BrokerProcess, tmp_path: Path) -> None:
    dir_a, dir_b = two_disks.log_directories
    plan = Reassignment(two_disks, tmp_path, dir_b, "t", "u")
    with RawClient((two_disks.host, two_disks.port)) as client:
        for topic in ("t", "u"):
            create_in(client, topic, dir_a)
            fill(client, topic, 4)
        plan.execute(MIB // 8)
        assert eventually(lambda: future_log_in(client, dir_b, "t") or future_log_in(client, dir_b, "u"))
        descriptions = run_log_dirs_tool(two_disks, "--topic-list", "t,u")
        assert all(row["isFuture"] for row in descriptions[str(dir_b)]["partitions"])
        assert any(row["offsetLag"] > 0 for row in descriptions[str(dir_b)]["partitions"])
        verified = plan.run("--verify")
        assert "is still in progress" in verified, verified
        cancelled = plan.run("--cancel")
        assert cancelled.count(f"Successfully started moving log directory to {dir_a} for replica ") == 2, cancelled
        for topic in ("t", "u"):
            wait_until_only_in(client, dir_a, topic)
        eventually(lambda: not partition_dir_names(dir_b, "t") and not partition_dir_names(dir_b, "u"))


def test_generate_plan(two_disks: BrokerProcess, tmp_path: Path) -> None:
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", *two_disks.log_directories)
    topics_file = tmp_path / "topics.json"
    topics_file.write_text(json.dumps({"version": 1, "topics": [{"topic": "t"}]}))
    output = tool_host.run(
        "kafka-reassign-partitions",
        *("--bootstrap-server", two_disks.bootstrap, "--generate", "--broker-list", "1"),
        *("--topics-to-move-json-file", str(topics_file)),
    )
    current, proposed = (json.loads(line) for line in output.splitlines() if line.startswith("{"))
    rows = sorted((row["topic"], row["partition"], row["replicas"], row["log_dirs"]) for row in proposed["partitions"])
    assert rows == [("t", number, [1], ["any"]) for number in range(2)]
    assert len(current["partitions"]) == 2


def test_plan_with_unknown_log_dir_is_rejected(two_disks: BrokerProcess, tmp_path: Path) -> None:
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", two_disks.log_directories[0])
        plan = Reassignment(two_disks, tmp_path, tmp_path / "nowhere", "t")
        with pytest.raises(AssertionError, match=r"LogDirNotFoundException"):
            plan.run("--execute")
        assert list(replica_locations(client, "t")) == [str(two_disks.log_directories[0])]
