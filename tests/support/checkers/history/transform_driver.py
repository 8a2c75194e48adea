"""Drives consume-transform-produce workers, kills them at chosen phases and verifies the output."""

from __future__ import annotations

import json
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from confluent_kafka import KafkaError, Message, Producer

from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.checker import find_anomalies
from tests.support.checkers.history.clients.base import TransformOptions
from tests.support.checkers.history.journal import Journal, load_history
from tests.support.checkers.history.logs import read_final_logs, wait_for_transactions
from tests.support.checkers.history.model import FinalLog, Partition, TransactionOutcome
from tests.support.checkers.history.processes import ClientProcess
from tests.support.clients.raw_client import RawClient, eventually

PROGRAM = Path(__file__).with_name("transform.py")
PARTITIONS = 4
BREAKPOINT_PHASES = ("begun", "produced", "offsets", "committed")
# Number of input records produced at a time, enough for several transactions per worker.
ROUND_INPUTS = 24
PROGRESS_TIMEOUT_S = 60.0
# A random delay of up to this length makes the kill land before, during or shortly after a commit request.
MAX_COMMIT_KILL_DELAY_S = 0.03
MAX_RANDOM_KILL_DELAY_S = 0.5


@dataclass(frozen=True)
class TransformScenario:
    """The client library and group type under test."""

    client: str
    protocol: str = "classic"
    is_static: bool = False
    workers: int = 2

    def __str__(self) -> str:
        return f"{self.client}-{self.protocol}{'-static' if self.is_static else ''}"


@dataclass
class TransformStats:
    """Event counts for the report."""

    rounds: int = 0
    broker_kills: int = 0
    client_kills: int = 0
    pauses: int = 0
    launches: int = 0
    fatal_errors: int = 0  # Processes that exited after a fatal client error.
    transactions: Counter[str] = field(default_factory=Counter)
    inputs: int = 0


class Feeder:
    """An idempotent producer that writes sequential numbers to the source across broker restarts."""

    def __init__(self, broker: BrokerProcess, topic: str, journal: Path) -> None:
        self._producer = Producer(
            {
                "bootstrap.servers": broker.bootstrap,
                "enable.idempotence": True,
                "reconnect.backoff.ms": 20,
                "reconnect.backoff.max.ms": 100,
                "log_level": 0,
            }
        )
        self._journal = Journal(journal, "feeder")
        self._journal.record_producer("feeder")
        self._topic = topic
        self.count = 0

    def feed(self, count: int) -> None:
        """Send the next numbers."""

        def delivered(error: KafkaError | None, message: Message) -> None:
            offset, value = message.offset(), message.value()
            assert error is None and offset is not None and value is not None, error
            self._journal.record_ack(value.decode(), offset)

        for _ in range(count):
            number = str(self.count)
            partition = (self._topic, self.count % PARTITIONS)
            self._journal.record_send("feeder", partition, number)
            self._producer.produce(self._topic, number.encode(), partition=partition[1], on_delivery=delivered)
            self.count += 1
        self._producer.poll(0)

    def finish(self) -> None:
        """Wait until everything is acknowledged."""
        assert self._producer.flush(PROGRESS_TIMEOUT_S) == 0


class TransformDriver:
    """Runs the workers. Call `start`, `run_round` any number of times, `finish` and `check`."""

    def __init__(self, broker: BrokerProcess, directory: Path, scenario: TransformScenario, rng: random.Random) -> None:
        self.stats = TransformStats()
        self._broker = broker
        self._directory = directory
        self._scenario = scenario
        self._rng = rng
        self._workers: dict[str, ClientProcess] = {}
        self._launch_count = 0
        # Transactions committed by workers that have exited.
        self._committed_before = 0
        self._partitions: list[Partition] = [(topic, n) for topic in ("source", "target") for n in range(PARTITIONS)]

    def start(self) -> None:
        """Create the topics and start the workers."""
        directory = self._directory / "journals"
        directory.mkdir()
        with RawClient((self._broker.host, self._broker.port)) as client:
            for topic in ("source", "target"):
                client.create_topic(topic, PARTITIONS)
        self._feeder = Feeder(self._broker, "source", directory / "feeder")
        for number in range(self._scenario.workers):
            self._launch(f"worker-{number}")

    def _launch(self, worker: str) -> None:
        self._launch_count += 1
        incarnation = f"{worker}.{self._launch_count}"
        options = TransformOptions(
            bootstrap=self._broker.bootstrap,
            source="source",
            target="target",
            partitions=PARTITIONS,
            group="loop",
            worker=worker,
            incarnation=incarnation,
            journal=str(self._directory / "journals" / incarnation),
            protocol=self._scenario.protocol,
            is_static=self._scenario.is_static,
        )
        command = [sys.executable, str(PROGRAM), self._scenario.client, json.dumps(asdict(options))]
        self._workers[worker] = ClientProcess(command, self._directory / "errors")
        self.stats.launches += 1

    def _record_exit(self, worker: str) -> None:
        self._committed_before += self._workers[worker].committed

    # --- rounds

    def run_round(self, victim: str, phase: str) -> None:
        """Kill the broker, a client or both at a phase, then wait until processing resumes."""
        self.stats.rounds += 1
        worker = self._rng.choice(list(self._workers))
        self._wait_for_phase(worker, phase)
        if victim in ("broker", "both"):
            self._broker.kill()
            self.stats.broker_kills += 1
        if victim in ("client", "both"):
            self._workers[worker].kill()
            self._record_exit(worker)
            self.stats.client_kills += 1
        if victim == "pause":
            self._pause(worker)
        resumes_early = self._rng.random() < 0.5  # The client resumes while the broker is still down.
        if resumes_early and victim == "broker":
            self._workers[worker].release()
        if victim in ("broker", "both"):
            self._broker.start()
        if victim in ("client", "both"):
            self._launch(worker)
        self._workers[worker].release()
        self._wait_for_progress()

    def _wait_for_phase(self, worker: str, phase: str) -> None:
        """Wait until the worker reaches a phase. Phases between breakpoints use a random delay."""
        if phase == "anytime":
            self._feeder.feed(ROUND_INPUTS)
            threading.Event().wait(self._rng.uniform(0, MAX_RANDOM_KILL_DELAY_S))
            return
        self._workers[worker].arm("committing+" if phase == "committing" else phase)

        def has_reached_phase() -> bool:
            # A restarted process has no breakpoint set.
            if self._supervise():
                self._workers[worker].arm("committing+" if phase == "committing" else phase)
            self._feeder.feed(ROUND_INPUTS)
            return self._workers[worker].wait_for_phase(1.0)

        self._eventually(has_reached_phase, f"{worker} reaches {phase}")
        if phase == "committing":
            threading.Event().wait(self._rng.uniform(0, MAX_COMMIT_KILL_DELAY_S))

    def _pause(self, worker: str) -> None:
        """Suspend a client for longer than its session timeout."""
        self._workers[worker].pause()
        threading.Event().wait(3.0)
        self._workers[worker].resume()
        self.stats.pauses += 1

    def _wait_for_progress(self) -> None:
        """Wait for two more commits, because the first may already have been in flight."""
        before = self._committed()

        def has_progressed() -> bool:
            self._supervise()
            self._feeder.feed(2)
            return self._committed() >= before + 2

        self._eventually(has_progressed, "processing resumes")

    def _committed(self) -> int:
        return self._committed_before + sum(worker.committed for worker in self._workers.values())

    def _supervise(self) -> bool:
        """Restart workers that exited after a fatal error and return whether there were any."""
        exited = [name for name, worker in self._workers.items() if not worker.is_alive]
        for name in exited:
            code = self._workers[name].stop(5)
            if code != 3:
                raise RuntimeError(f"{name} exited with {code}: {self._diagnostics()}")
            self.stats.fatal_errors += 1
            self._record_exit(name)
            self._launch(name)
        return bool(exited)

    def _eventually(self, check: Callable[[], bool], description: str) -> None:
        try:
            eventually(check, timeout_s=PROGRESS_TIMEOUT_S, interval_s=0.1, what=description)
        except AssertionError as failure:
            raise AssertionError(f"{failure}: {self._diagnostics()}") from failure

    def _diagnostics(self) -> str:
        for worker in self._workers.values():
            worker.print_stacks()
        threading.Event().wait(1.0)
        worker_errors = {name: worker.errors for name, worker in self._workers.items()}
        errors = (self._directory / "errors").read_text(encoding="utf-8", errors="replace")
        return f"{worker_errors} {errors[-3000:]}"

    # --- shutdown

    def finish(self) -> None:
        """Wait until all input is processed, then stop the workers."""
        self._feeder.finish()
        with RawClient((self._broker.host, self._broker.port)) as client:

            def is_input_processed() -> bool:
                self._supervise()
                response = client.request(
                    "offset_fetch",
                    7,
                    group_id="loop",
                    topics=[{"name": "source", "partition_indexes": list(range(PARTITIONS))}],
                    require_stable=True,
                )
                ends = [client.end_offset("source", number) for number in range(PARTITIONS)]
                rows = {row.partition_index: row for row in response.topics[0].partitions}
                return [rows[number].committed_offset for number in range(PARTITIONS)] == ends

            self._eventually(is_input_processed, "every input is processed")
            for name, worker in self._workers.items():
                assert worker.stop(PROGRESS_TIMEOUT_S) in (0, 3), f"{name}: {self._diagnostics()}"
            wait_for_transactions(client, self._partitions)

    def close(self) -> None:
        """Kill all remaining workers."""
        for worker in self._workers.values():
            if worker.is_alive:
                worker.kill()

    def check(self) -> None:
        """Assert that the history has no anomalies and that each input was processed exactly once."""
        history = load_history(sorted((self._directory / "journals").iterdir()))
        history.logs = read_final_logs(self._broker.bootstrap, self._partitions)
        self.stats.transactions = Counter(item.outcome.value for item in history.transactions.values())
        self.stats.inputs = self._feeder.count
        if found := find_anomalies(history):
            raise AssertionError(f"{len(found)} anomalies: " + "; ".join(map(str, found[:20])))
        if violations := exactly_once_violations(history.logs, map(str, range(self._feeder.count)), "target"):
            raise AssertionError(f"not processed exactly once: {violations}")
        assert self.stats.transactions[TransactionOutcome.COMMITTED.value] > 0


def exactly_once_violations(logs: Iterable[FinalLog], inputs: Iterable[str], target: str) -> dict[str, int]:
    """Return the committed output count of each input that does not have exactly one output."""
    output_counts = Counter(
        value.split(">")[0]
        for log in logs
        if log.is_committed and log.partition[0] == target
        for _, value in log.records
    )
    expected = dict.fromkeys(inputs, 1)
    return {
        item: output_counts[item]
        for item in expected.keys() | output_counts.keys()
        if output_counts[item] != expected.get(item, 0)
    }
