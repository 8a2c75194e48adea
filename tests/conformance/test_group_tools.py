"""`odradek groups` and `odradek consume` against a running or restarting broker."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

from tests.support.brokers.process import ROOT, BrokerFactory
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.librdkafka import LibrdkafkaProducer

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
EXIT_TIMEOUT_S = 30


def send(bootstrap: str, topic: str, *values: str, transactional_id: str = "", **config: str) -> None:
    with LibrdkafkaProducer(bootstrap, transactional_id, **config) as producer:
        if transactional_id:
            producer.begin()
        producer.send_values(topic, map(str.encode, values))
        if transactional_id:
            (producer.abort if transactional_id.startswith("abort") else producer.commit)()


def consume(bootstrap: str, *arguments: str) -> list[str]:
    return cli.run("consume", *arguments, bootstrap=bootstrap).splitlines()


class ConsumeProcess:
    """Runs `odradek consume` in a subprocess."""

    def __init__(self, bootstrap: str, *arguments: str) -> None:
        command = [sys.executable, "-m", "odradek", "consume", "--bootstrap-server", bootstrap, *arguments]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        self._process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
        )

    def read_lines(self, count: int) -> list[str]:
        """Read `count` lines from standard output."""
        out: IO[str] = self._process.stdout  # type: ignore[assignment]
        return [out.readline().rstrip("\n") for _ in range(count)]

    def read_error_line(self) -> str:
        """Wait for a line on standard error."""
        err: IO[str] = self._process.stderr  # type: ignore[assignment]
        return err.readline()

    def stop(self, signum: signal.Signals) -> tuple[int, str]:
        """Send a signal and return the exit status and standard error."""
        self._process.send_signal(signum)
        _, err = self._process.communicate(timeout=EXIT_TIMEOUT_S)
        return self._process.returncode, err

    def close(self) -> None:
        """Kill the process if it is still running."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()


@pytest.fixture
def consume_processes() -> Iterator[list[ConsumeProcess]]:
    started: list[ConsumeProcess] = []
    yield started
    for process in started:
        process.close()


def test_every_codec_is_read(bootstrap: str, unique: str):
    for codec in CODECS:
        send(bootstrap, unique, *(f"{codec} {number}" for number in range(3)), compression_type=codec)
    read = consume(bootstrap, "--topic", unique, "--from-beginning", "--max-messages", "15")
    assert read == [f"{codec} {number}" for codec in CODECS for number in range(3)]


def test_aborted_records_are_visible_only_with_read_uncommitted(bootstrap: str, unique: str):
    send(bootstrap, unique, "first", transactional_id=f"commit-{unique}")
    send(bootstrap, unique, "second", "third", transactional_id=f"abort-{unique}")
    send(bootstrap, unique, "fourth", transactional_id=f"commit-{unique}")
    options = ("--topic", unique, "--from-beginning", "--timeout-ms", "300", "--isolation-level")
    assert consume(bootstrap, *options, "read_committed") == ["first", "fourth"]
    assert consume(bootstrap, *options, "read_uncommitted") == ["first", "second", "third", "fourth"]


def test_group_resumes_at_committed_offset(bootstrap: str, unique: str):
    send(bootstrap, unique, *(str(number) for number in range(10)))
    group = ("--topic", unique, "--group", f"{unique}-g", "--from-beginning")
    assert consume(bootstrap, *group, "--max-messages", "3") == ["0", "1", "2"]
    (description,) = [json.loads(line) for line in _groups(bootstrap, "--describe", "--group", f"{unique}-g", "--json")]
    assert (description["state"], description["type"]) == ("Empty", "Consumer")
    assert [(row["currentOffset"], row["logEndOffset"], row["lag"]) for row in description["offsets"]] == [(3, 10, 7)]
    assert consume(bootstrap, *group, "--max-messages", "7") == [str(number) for number in range(3, 10)]


def test_initial_position_is_committed_without_records(bootstrap: str, unique: str):
    send(bootstrap, unique, "before")
    group = ("--topic", unique, "--group", f"{unique}-g", "--timeout-ms", "1000")
    assert consume(bootstrap, *group) == []
    send(bootstrap, unique, "meanwhile")
    assert consume(bootstrap, *group) == ["meanwhile"]


def test_transaction_markers_leave_no_lag(bootstrap: str, unique: str):
    group = ("--topic", unique, "--group", f"{unique}-g", "--from-beginning", "--timeout-ms", "1000")
    send(bootstrap, unique, "a", transactional_id=f"commit-{unique}")
    assert consume(bootstrap, *group) == ["a"]
    send(bootstrap, unique, "b", transactional_id=f"abort-{unique}")
    assert consume(bootstrap, *group, "--isolation-level", "read_committed") == []
    (description,) = [json.loads(line) for line in _groups(bootstrap, "--describe", "--group", f"{unique}-g", "--json")]
    assert [(row["currentOffset"], row["logEndOffset"], row["lag"]) for row in description["offsets"]] == [(4, 4, 0)]


@pytest.mark.parametrize(("signum", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signal_commits_offsets_of_printed_records_and_exits(
    bootstrap: str, unique: str, consume_processes: list[ConsumeProcess], signum: signal.Signals, status: int
):
    send(bootstrap, unique, "a", "b")
    group = f"{unique}-g"
    consume_processes.append(ConsumeProcess(bootstrap, "--topic", unique, "--group", group, "--from-beginning"))
    assert consume_processes[0].read_lines(2) == ["a", "b"]
    assert consume_processes[0].stop(signum) == (status, "Processed a total of 2 messages\n")
    (description,) = [json.loads(line) for line in _groups(bootstrap, "--describe", "--group", group, "--json")]
    assert (description["state"], [row["currentOffset"] for row in description["offsets"]]) == ("Empty", [2])


def test_remaining_member_takes_over_partitions(
    broker_factory: BrokerFactory, unique: str, consume_processes: list[ConsumeProcess]
):
    prefix, period = "group.consumer.", "heartbeat.interval.ms"
    bootstrap = broker_factory({f"{prefix}{period}": "200", f"{prefix}min.{period}": "200"}).bootstrap
    cli.run("topics", "--create", "--topic", unique, "--partitions", "2", bootstrap=bootstrap)
    group = f"{unique}-g"

    def assignment_sizes() -> list[int]:
        (description,) = _groups(bootstrap, "--describe", "--group", group, "--members", "--json")
        return sorted(len(member["partitions"]) for member in json.loads(description)["members"])

    for _ in range(2):
        consume_processes.append(ConsumeProcess(bootstrap, "--topic", unique, "--group", group, "--from-beginning"))
    eventually(lambda: cli.run_unchecked("groups", "--describe", "--group", group, bootstrap=bootstrap).code == 0)
    eventually(lambda: assignment_sizes() == [1, 1])
    consume_processes[0].stop(signal.SIGTERM)
    eventually(lambda: assignment_sizes() == [2])
    send(bootstrap, unique, *(str(number) for number in range(20)))
    assert len(consume_processes[1].read_lines(20)) == 20


def test_consume_waits_for_topic_and_survives_broker_restart(
    broker_factory: BrokerFactory, consume_processes: list[ConsumeProcess]
):
    broker = broker_factory()
    consume_processes.append(ConsumeProcess(broker.bootstrap, "--include", "late.*", "--from-beginning"))
    send(broker.bootstrap, "later", "before")
    assert consume_processes[0].read_lines(1) == ["before"]
    broker.stop()
    assert "retrying" in consume_processes[0].read_error_line()
    broker.start()
    send(broker.bootstrap, "later", "after")
    assert consume_processes[0].read_lines(1) == ["after"]


def test_deserialization_error_fails_unless_skipped(bootstrap: str, unique: str):
    send(bootstrap, unique, "12345678", "short", "87654321")
    options = ("--topic", unique, "--from-beginning", "--max-messages", "3", "--value-deserializer", "LongDeserializer")
    result = cli.run_unchecked("consume", *options, bootstrap=bootstrap)
    assert result.code == 1 and len(result.out.splitlines()) == 1
    assert f"cannot deserialize record in {unique}-0 at offset 1" in result.err
    assert len(consume(bootstrap, *options, "--skip-message-on-error")) == 2


def test_reset_offsets_from_exported_file(bootstrap: str, unique: str, tmp_path: Path):
    send(bootstrap, unique, *"abcde")
    group = ("--group", f"{unique}-g")
    topic = ("--topic", unique)
    _groups(bootstrap, "--reset-offsets", *group, *topic, "--to-offset", "2", "--execute")
    exported = tmp_path / "offsets.csv"
    exported.write_text(
        cli.run(
            "groups", "--reset-offsets", *group, *topic, "--to-current", "--export", "--dry-run", bootstrap=bootstrap
        )
    )
    _groups(bootstrap, "--reset-offsets", *group, *topic, "--to-latest", "--execute")
    _groups(bootstrap, "--reset-offsets", *group, "--from-file", str(exported), "--execute")
    rows = [
        json.loads(line)
        for line in _groups(bootstrap, "--reset-offsets", *group, "--all-topics", "--to-current", "--dry-run", "--json")
    ]
    assert rows == [{"group": f"{unique}-g", "topic": unique, "partition": 0, "newOffset": 2}]
    assert cli.run("groups", "--delete", *group, "--json", bootstrap=bootstrap) == (
        json.dumps({"group": f"{unique}-g", "error": None}, separators=(",", ":")) + "\n"
    )


def test_describe_continues_after_unknown_group(bootstrap: str, unique: str):
    send(bootstrap, unique, "a")
    _groups(bootstrap, "--reset-offsets", "--group", f"{unique}-g", "--topic", unique, "--to-latest", "--execute")
    groups = ("--group", f"{unique}-a", "--group", f"{unique}-g")
    result = cli.run_unchecked("groups", "--describe", *groups, bootstrap=bootstrap)
    assert result.code == 1 and f"odradek: Group {unique}-a not found.\n" in result.err
    assert f"{unique}-g" in result.out


def _groups(bootstrap: str, *arguments: str) -> list[str]:
    return cli.run("groups", *arguments, bootstrap=bootstrap).splitlines()
