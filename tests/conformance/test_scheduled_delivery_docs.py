"""Runs the scheduled delivery examples of the docs and examples/scheduled, with shorter delays as arguments."""

from __future__ import annotations

import random
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from queue import Empty, Queue
from typing import Any, NamedTuple

import pytest
from kafka import KafkaProducer
from kafka.admin import KafkaAdminClient, MemberToRemove

from odradek.protocol.records.batch import iter_batches, parse_header
from odradek.protocol.records.record import Record, iter_records
from tests.support.brokers.process import ROOT, BrokerFactory, BrokerProcess, is_reference_run
from tests.support.checkers.guides import code_blocks
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.services import java

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

TUTORIAL = (ROOT / "docs" / "tutorial" / "scheduled-delivery.md").read_text()
EXAMPLES = {path.name: path.read_text() for path in (ROOT / "examples" / "scheduled").iterdir() if path.is_file()}
TUTORIAL_COMMANDS = re.findall(
    r"^    (.+)$", TUTORIAL.partition("## Send a delayed record\n")[2].partition("\n## ")[0], re.MULTILINE
)
TIMEOUT_S = 60
CLOCK_UNCERTAINTY_S = 0.25
"""Clock uncertainty added to a record's timestamp before it becomes visible."""
PYTHON = pytest.param("py", id="kafka-python")
JAVA = pytest.param("java", id="java", marks=pytest.mark.jvm)


class ExampleProcess:
    """A running example program whose output lines are recorded with their arrival times."""

    def __init__(self, command: list[str], directory: Path) -> None:
        self._errors = (directory / "stderr").open("w+b")
        self._process = subprocess.Popen(
            command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self._errors, text=True
        )
        self._lines: Queue[tuple[str, float]] = Queue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._lines.put((line.rstrip("\n"), time.time()))

    def lines(self, count: int) -> dict[str, float]:
        """Wait for `count` lines and return the arrival time of each."""
        return dict(self._next() for _ in range(count))

    def wait_for_line(self, expected: str) -> None:
        """Wait for a line; others may come before it."""
        while self._next()[0] != expected:
            pass

    def _next(self) -> tuple[str, float]:
        try:
            return self._lines.get(timeout=TIMEOUT_S)
        except Empty:
            pytest.fail(f"timed out waiting for output:\n{self._read_stderr()}")

    def wait_for_failure(self) -> str:
        """Wait for exit status 1 and return stderr."""
        assert self._process.wait(TIMEOUT_S) == 1
        return self._read_stderr()

    def interrupt(self) -> str:
        """Send SIGINT, wait for the exit and return stderr."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait(TIMEOUT_S)
        return self._read_stderr()

    def _read_stderr(self) -> str:
        self._errors.seek(0)
        return self._errors.read().decode()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._errors.close()


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Callable[..., ExampleProcess]]:
    """Return a function that starts an example program."""
    running: list[ExampleProcess] = []

    def start(name: str, *arguments: str) -> ExampleProcess:
        (tmp_path / name).write_text(EXAMPLES[name])
        is_java = name.endswith(".java")
        options = (*java.TOOL_OPTIONS, *java.QUIET)
        command = java.command_line(name, *arguments, jvm_options=options) if is_java else [sys.executable, name]
        restore_sigint = ("env", "--default-signal=INT")  # background jobs inherit an ignored SIGINT
        running.append(ExampleProcess([*restore_sigint, *command, *([] if is_java else arguments)], tmp_path))
        return running[-1]

    yield start
    for process in running:
        process.close()


def example_file_name(example: str, language: str) -> str:
    return f"{example}.py" if language == "py" else f"{example.capitalize()}.java"


class StoredRecord(NamedTuple):
    """A record on disk, with the due time of its batch."""

    partition: int
    due_ms: int
    record: Record


def read_stored_records(broker: BrokerProcess, topic: str) -> list[StoredRecord]:
    """Read all records of a three-partition topic from disk, including those that are not yet due."""
    found = []
    for node, partition in product(broker.nodes, range(3)):
        for path in sorted((node.log_directories[0] / f"{topic}-{partition}").glob("*.log")):
            data = path.read_bytes()
            for position, _ in iter_batches(data):
                header = parse_header(data, position)
                if not header.is_control:
                    found += [
                        StoredRecord(partition, header.max_timestamp, record) for record in iter_records(data, position)
                    ]
    return found


def send(broker: BrokerProcess, *orders: str) -> float:
    """Send orders once the worker has created their topic; return the time just before sending."""
    eventually((broker.data_directory / "orders-0").is_dir, timeout_s=TIMEOUT_S, what="the worker's topics")
    sent_s = time.time()
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap)
    for order in orders:
        producer.send("orders", order.encode(), key=order.encode())
    producer.close()
    return sent_s


def members(admin: KafkaAdminClient, group: str) -> list[MemberToRemove]:
    return [MemberToRemove(member["member_id"]) for member in admin.describe_groups([group])[group]["members"]]


def remove_members(broker: BrokerProcess, group: str) -> None:
    """Remove a killed member from its group instead of waiting for the session timeout."""
    admin = KafkaAdminClient(bootstrap_servers=broker.bootstrap)
    admin.remove_group_members(group, members(admin, group))
    admin.close()


def test_quickstart_record_is_delivered_when_due(broker_factory: BrokerFactory) -> None:
    """Run the introductory shell commands from the docs."""
    broker = broker_factory()
    assert len(TUTORIAL_COMMANDS) == 3
    start_s = time.time()
    for line in TUTORIAL_COMMANDS:
        odradek = f"{shlex.quote(sys.executable)} -m odradek"
        command, count = re.subn(
            r"odradek (\w[\w-]*)", rf"{odradek} \1 --bootstrap-server {broker.bootstrap}", line.replace("5000", "900")
        )
        assert count == 1
        result = subprocess.run(command, shell=True, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, (command, result.stderr)
    received_s = time.time()
    found = re.fullmatch(r"CreateTime:(\d+)\tstand up\n", result.stdout)
    assert found is not None, result.stdout
    assert start_s + 0.9 <= int(found[1]) / 1000 <= received_s - CLOCK_UNCERTAINTY_S


@pytest.mark.parametrize("language", [PYTHON, JAVA])
def test_retry_example_retries_after_each_delay_then_dead_letters(
    broker_factory: BrokerFactory, run: Callable[..., ExampleProcess], language: str
) -> None:
    broker = broker_factory()
    worker = run(example_file_name("retry", language), broker.bootstrap, "0.3,0.6")
    sent_s = send(broker, *(f"fails={count}" for count in range(4)))
    arrivals = worker.lines(3)
    assert set(arrivals) == {f"fails={count} is done with attempt {count + 1}" for count in range(3)}
    eventually(lambda: read_stored_records(broker, "orders.dead"), what="the dead letter")
    # Each retry must be in the right topic, with its attempt number, reason and key, and must not arrive early.
    earliest_s = sent_s
    for attempt, (topic, delay_s, fails) in enumerate(
        [("orders.retry.1", 0.3, "123"), ("orders.retry.2", 0.6, "23"), ("orders.dead", 0, "3")], start=2
    ):
        retries = read_stored_records(broker, topic)
        assert sorted(row.record.value for row in retries) == [b"fails=" + count.encode() for count in fails]
        for row in retries:
            headers = (("attempt", b"%d" % attempt), ("reason", b"the warehouse is closed"))
            assert row.record.headers == headers and row.record.key == row.record.value
            assert row.due_ms >= int((earliest_s + delay_s) * 1000)
            done_s = arrivals.get(f"{row.record.value.decode()} is done with attempt {attempt}")
            assert done_s is None or row.due_ms / 1000 + CLOCK_UNCERTAINTY_S <= done_s
        earliest_s += delay_s + CLOCK_UNCERTAINTY_S


@pytest.mark.parametrize(
    ("name", "topics"), [("retry.py", ["orders", "orders.retry.1"]), ("deadline.py", "orders.due")]
)
def test_examples_tolerate_concurrent_topic_creation(
    bootstrap: str, unique: str, name: str, topics: list[str] | str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When two instances start together, one of them receives TOPIC_ALREADY_EXISTS."""
    monkeypatch.setattr(KafkaAdminClient, "list_topics", lambda self: [])
    example: dict[str, Any] = {"__name__": "example"}
    exec(EXAMPLES[name], example)
    topic_names = f"{unique}.{topics}" if isinstance(topics, str) else [f"{unique}.{topic}" for topic in topics]
    for _ in range(2):
        example["create_missing"](bootstrap, topic_names, {"delivery.mode": "scheduled"})


@pytest.mark.full
@pytest.mark.parametrize("language", [PYTHON, JAVA])
def test_killed_worker_resumes_from_committed_offset(
    broker_factory: BrokerFactory, run: Callable[..., ExampleProcess], language: str
) -> None:
    broker = broker_factory()
    first = run(example_file_name("retry", language), broker.bootstrap, "3,60")
    send(broker, "fails=1")
    eventually(lambda: len(read_stored_records(broker, "orders.retry.1")) == 1, what="the retry record")
    send(broker, "fails=0")
    first.wait_for_line("fails=0 is done with attempt 1")
    first.close()
    remove_members(broker, "orders-worker")
    run(example_file_name("retry", language), broker.bootstrap, "3,60").wait_for_line("fails=1 is done with attempt 2")


@pytest.mark.full
@pytest.mark.parametrize("language", [PYTHON, JAVA])
def test_worker_exits_on_rejected_retry_and_reprocesses_after_restart(
    broker_factory: BrokerFactory, run: Callable[..., ExampleProcess], language: str
) -> None:
    broker = broker_factory()
    topic = ("--topic", "orders.retry.1")
    rejecting_config = ("--config", "delivery.mode=scheduled", "--config", "delivery.max.delay.ms=0")
    cli.run("topics", "--create", *topic, "--partitions", "3", *rejecting_config, bootstrap=broker.bootstrap)
    worker = run(example_file_name("retry", language), broker.bootstrap, "600")  # not yet due, however slow the send is
    send(broker, "fails=1")
    assert "delivery.max.delay.ms allows 0 ms" in worker.wait_for_failure()
    assert not read_stored_records(broker, "orders.retry.1") and not read_stored_records(broker, "orders.dead")
    cli.run("configs", "--alter", *topic, "--delete-config", "delivery.max.delay.ms", bootstrap=broker.bootstrap)
    run(example_file_name("retry", language), broker.bootstrap, "0.3").wait_for_line("fails=1 is done with attempt 2")


@pytest.mark.parametrize("language", [PYTHON, JAVA])
def test_deadline_example_cancels_unpaid_order(
    broker_factory: BrokerFactory, run: Callable[..., ExampleProcess], language: str
) -> None:
    broker = broker_factory()
    arrivals = run(example_file_name("deadline", language), broker.bootstrap, "0.7").lines(2)
    assert set(arrivals) == {"order-1 is cancelled", "order-2 was paid in time"}
    for row in read_stored_records(broker, "orders.due"):
        [decided_s] = [time_s for line, time_s in arrivals.items() if line.startswith(row.record.key.decode())]
        assert row.due_ms / 1000 + CLOCK_UNCERTAINTY_S <= decided_s


@pytest.mark.full
@pytest.mark.parametrize("language", [PYTHON, JAVA])
@pytest.mark.parametrize(
    ("example", "group", "lines"), [("retry", "orders-worker", 1), ("deadline", "orders-deadlines", 2)]
)
def test_interrupted_example_leaves_group_and_exits_silently(
    broker_factory: BrokerFactory,
    run: Callable[..., ExampleProcess],
    language: str,
    example: str,
    group: str,
    lines: int,
) -> None:
    """Otherwise its partitions would stall until the session times out."""
    broker = broker_factory()
    running = run(example_file_name(example, language), broker.bootstrap, "0.3")
    if example == "retry":
        send(broker, "fails=0")
    running.lines(lines)
    admin = KafkaAdminClient(bootstrap_servers=broker.bootstrap)
    assert len(members(admin, group)) == 1
    stderr_text = running.interrupt()
    assert (stderr_text, members(admin, group)) == ("", [])
    admin.close()


def test_slots_example_assigns_one_time_slot_per_partition(broker_factory: BrokerFactory, rng: random.Random) -> None:
    broker = broker_factory()
    create = ("--create", "--topic", "slots", "--partitions", "3", "--config", "delivery.mode=scheduled")
    cli.run("topics", *create, bootstrap=broker.bootstrap)
    example: dict[str, Any] = {}
    exec(code_blocks("how-to/schedule-records", "python")[0], example)
    slot_s = example["SLOT_S"]
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap, batch_size=0)
    for number in range(200):
        example["send_in"](producer, "slots", rng.uniform(0, 2 * slot_s), b"%d" % number)
    producer.close()
    found = read_stored_records(broker, "slots")
    assert len(found) == 200
    slots = {(row.partition, row.due_ms // (slot_s * 1000)) for row in found}
    assert len({partition for partition, _ in slots}) == len(slots), "each partition must hold only one time slot"
