"""Driver for the randomized workload: starts clients, injects faults and checks the history."""

from __future__ import annotations

import json
import random
import sys
import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Any

from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.actors import ActorOptions
from tests.support.checkers.history.checker import find_anomalies
from tests.support.checkers.history.journal import load_history
from tests.support.checkers.history.logs import read_final_logs, wait_for_transactions
from tests.support.checkers.history.model import History, Partition
from tests.support.checkers.history.processes import ClientProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import find_transaction_coordinator, init_producer_id
from tests.support.faults.injected_disk import InjectedDisk

PROGRAM = Path(__file__).with_name("actor.py")
STOP_TIMEOUT_S = 60.0
CATCH_UP_TIMEOUT_S = 60.0
MAX_FAULT_INTERVAL_S = 1.5
# Longer than the session timeout but shorter than the transaction timeout.
MAX_PAUSE_S = 3.0
MAX_RECOVERY_S = 0.4
STARTUP_KILL_PROBABILITY = 0.2
SHORT_GROUP_TIMEOUTS = {
    "group.min.session.timeout.ms": "500",
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
    "group.consumer.min.session.timeout.ms": "2000",
    "group.consumer.session.timeout.ms": "2000",
}


@dataclass(frozen=True)
class ActorSpec:
    """Name, implementation and config of one workload client."""

    name: str
    kind: str
    settings: dict[str, Any] = field(default_factory=dict)
    program: Sequence[str] = (sys.executable, str(PROGRAM))

    @property
    def group(self) -> str | None:
        """The group id of a consumer, or None for a producer."""
        group: str | None = self.settings.get("group")
        return group


class Workload(ABC):
    """Runs the clients. Call `start`, inject any number of faults, then call `finish` and `check`.

    `topics` has the partition count of each topic that is checked. A client uses all of them, unless it has the
    setting `topics`.
    """

    def __init__(
        self,
        bootstrap: str,
        directory: Path,
        specs: Iterable[ActorSpec],
        topics: dict[str, int],
    ) -> None:
        # Event counts for the report.
        self.stats: Counter[str] = Counter()
        self._bootstrap = bootstrap
        self._directory = directory
        self._specs = {spec.name: spec for spec in specs}
        self._topics = topics
        self._processes: dict[str, ClientProcess] = {}
        # An incarnation is one process run of a client.
        self._group_by_incarnation: dict[str, str] = {}
        self._partitions: list[Partition] = [
            (topic, partition) for topic, count in topics.items() for partition in range(count)
        ]

    def start(self) -> None:
        """Create the topics and start all clients."""
        (self._directory / "journals").mkdir()
        self._create_topics()
        for name in self._specs:
            self._launch(name)

    @abstractmethod
    def _create_topics(self) -> None: ...

    @abstractmethod
    def _end_transactions(self, transactional_ids: list[str]) -> None:
        """Fence the stopped producers, and wait until no transaction is open."""

    def _launch(self, name: str) -> None:
        self.stats["launches"] += 1
        spec, incarnation = self._specs[name], f"{name}.{self.stats['launches']}"
        if spec.group is not None:
            self._group_by_incarnation[incarnation] = spec.group
        options = ActorOptions(
            bootstrap=self._bootstrap,
            name=name,
            incarnation=incarnation,
            journal=str(self._directory / "journals" / incarnation),
            topics=spec.settings.get("topics", self._topics),
            settings=spec.settings,
        )
        command = [*spec.program, spec.kind, json.dumps(asdict(options))]
        self._processes[name] = ClientProcess(command, self._directory / "errors")

    def _supervise(self) -> None:
        """Restart clients that exited after a fatal error."""
        for name, process in list(self._processes.items()):
            if not process.is_alive:
                self._check_exit_code(name, process.stop(5))
                self._launch(name)

    def _check_exit_code(self, name: str, code: int) -> None:
        if code not in (0, 3):
            raise RuntimeError(f"{name} exited with {code}: {self._diagnostics()}")
        if code == 3:
            self.stats[f"fatal errors: {self._specs[name].kind}"] += 1
            print(name, self._processes[name].errors)

    def _diagnostics(self) -> str:
        for name, process in self._processes.items():
            if process.is_alive and self._specs[name].program == ActorSpec.program:
                process.print_stacks()
        threading.Event().wait(1.0)
        return (self._directory / "errors").read_text(encoding="utf-8", errors="replace")[-6000:]

    # --- shutdown

    def finish(self) -> None:
        """Stop the producers, abort open transactions and wait until every group has caught up."""
        self._supervise()
        consumers = {name for name, spec in self._specs.items() if spec.group is not None}
        for name in self._specs.keys() - consumers:
            self._stop_client(name)
        self._end_transactions([name for name, spec in self._specs.items() if spec.settings.get("is_transactional")])
        self._logs = read_final_logs(self._bootstrap, self._partitions)

        def everything_is_read() -> bool:
            self._supervise()
            return not self._unread_offsets(self._history())

        try:
            eventually(everything_is_read, timeout_s=CATCH_UP_TIMEOUT_S, interval_s=0.5)
        except AssertionError as failure:
            missed = {group: sorted(unread)[:20] for group, unread in self._unread_offsets(self._history()).items()}
            raise AssertionError(f"groups have not read {missed}: {self._diagnostics()}") from failure
        for name in consumers:
            self._stop_client(name)

    def _stop_client(self, name: str) -> None:
        try:
            self._check_exit_code(name, self._processes[name].stop(STOP_TIMEOUT_S))
            del self._processes[name]
        except TimeoutExpired as failure:
            raise AssertionError(f"{name} did not exit: {self._diagnostics()}") from failure

    def _history(self) -> History:
        history = load_history(sorted((self._directory / "journals").iterdir()))
        history.logs = self._logs
        return history

    def _unread_offsets(self, history: History) -> dict[str, set[tuple[Partition, int]]]:
        """Return, per group, the offsets that none of its members has read."""
        read: dict[str, set[tuple[Partition, int]]] = {group: set() for group in self._group_by_incarnation.values()}
        for entry in history.reads:
            session = history.sessions[entry.session]
            read[self._group_by_incarnation[session.name.split("/")[0]]].add((session.partition, entry.offset))
        settings = {spec.group: spec.settings for spec in self._specs.values() if spec.group}
        missed = {}
        for group, consumed in read.items():
            expected = {
                (log.partition, offset)
                for log in self._logs
                if log.is_committed == settings[group]["is_committed"]
                and log.partition[0] in settings[group].get("topics", self._topics)
                for offset, _ in log.records
            }
            if expected - consumed:
                missed[group] = expected - consumed
        return missed

    def close(self) -> None:
        """Kill all remaining client processes."""
        for process in self._processes.values():
            if process.is_alive:
                process.kill()

    def check(self) -> None:
        """Assert that the recorded history has no anomalies."""
        self._check_history(self._history())

    def _check_history(self, history: History) -> None:
        self.stats["writes"] = len(history.writes)
        self.stats["reads"] = len(history.reads)
        self.stats.update(f"transactions {entry.outcome.value}" for entry in history.transactions.values())
        if found := find_anomalies(history):
            raise AssertionError(f"{len(found)} anomalies: " + "; ".join(map(str, found[:20])))


class BrokerWorkload(Workload):
    """The workload and the faults of a single broker."""

    def __init__(
        self,
        broker: BrokerProcess,
        directory: Path,
        specs: Iterable[ActorSpec],
        topics: dict[str, int],
        rng: random.Random,
    ) -> None:
        super().__init__(broker.bootstrap, directory, specs, topics)
        self._broker = broker
        self._rng = rng

    def _create_topics(self) -> None:
        with RawClient((self._broker.host, self._broker.port)) as client:
            for topic, count in self._topics.items():
                client.create_topic(topic, count)

    def _end_transactions(self, transactional_ids: list[str]) -> None:
        with RawClient((self._broker.host, self._broker.port)) as client:
            for name in transactional_ids:
                find_transaction_coordinator(client, name)
                assert init_producer_id(client, name).error_code == 0
            wait_for_transactions(client, self._partitions)

    def inject_fault(self) -> None:
        """Wait a random time, then kill or pause the broker, a client or both."""
        self._sleep_random(0, MAX_FAULT_INTERVAL_S)
        self._supervise()
        name = self._rng.choice(list(self._specs))
        match self._rng.choice(("kill broker", "kill broker", "pause broker", "kill client", "pause client", "both")):
            case "kill broker":
                self._kill_broker()
            case "pause broker":
                self._broker.pause()
                self._sleep_random(0.05, MAX_PAUSE_S)
                self._broker.resume()
                self.stats["broker pauses"] += 1
            case "kill client":
                self._kill_client(name)
            case "pause client":
                self._processes[name].pause()
                self._sleep_random(0.05, MAX_PAUSE_S)
                self._processes[name].resume()
                self.stats["client pauses"] += 1
            case "both":
                self._processes[name].pause()
                self._kill_broker()
                self._processes[name].resume()
                self._kill_client(self._rng.choice(list(self._specs)))

    def inject_disk_outage(self, disk: InjectedDisk) -> None:
        """Hang or fill the disk, or fill it while it hangs. Half of the time, kill the broker before it recovers."""
        self._sleep_random(MAX_FAULT_INTERVAL_S, 2 * MAX_FAULT_INTERVAL_S)
        self._supervise()
        for step in self._rng.choice(([disk.freeze], [disk.fill], [disk.freeze, disk.fill, disk.thaw])):
            step()
            self._sleep_random(0.05, MAX_FAULT_INTERVAL_S)
        should_kill = self._rng.random() < 0.5
        if should_kill:
            self._broker.kill()
            self.stats["broker kills"] += 1
        disk.thaw()
        disk.free()
        if should_kill:
            self._broker.start()

    def _kill_broker(self) -> None:
        self._broker.kill()
        self.stats["broker kills"] += 1
        if self._rng.random() < STARTUP_KILL_PROBABILITY:
            self._broker.launch()
            self._sleep_random(0, MAX_RECOVERY_S)
            self._broker.kill()
            self.stats["broker kills"] += 1
        self._broker.start()

    def _kill_client(self, name: str) -> None:
        self._processes[name].kill()
        self.stats["client kills"] += 1
        self._launch(name)

    def _sleep_random(self, min_s: float, max_s: float) -> None:
        threading.Event().wait(self._rng.uniform(min_s, max_s))
