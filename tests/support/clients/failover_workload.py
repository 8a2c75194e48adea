"""Applications in several libraries that use only the generated client files, and the pauses that they experience."""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path

from tests.support.brokers.process import ROOT
from tests.support.checkers.history.model import FinalLog
from tests.support.checkers.history.transform_driver import exactly_once_violations
from tests.support.checkers.history.workload import ActorSpec, Workload
from tests.support.clients.stock.franz_go import build_program
from tests.support.services import java
from tests.support.services.systemd import Server

LIBRARIES = ("java", "librdkafka", "franz-go", "kafka-python")
PARTITION_COUNT = 3
TIMEOUT_S = 300
LOGIN = "--command-config /srv/odradek/admin.properties"
PYTHON_PROGRAM = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.support.clients.failover_application")


class FailoverWorkload(Workload):
    """For each library, a producer writes transfers, a group reads them, and a bank books each once in a ledger.

    The applications run on the client machine, whose directory must have the files of the user `app`. They handle
    the errors that their library reports, and must never exit.
    """

    def __init__(self, server: Server, directory: Path, libraries: Iterable[str]) -> None:
        self._server, self._libraries = server, list(libraries)
        specs, topics = [], {}
        for library in self._libraries:
            if library == "java":
                path = ROOT / "tests/support/jvm/FailoverApplication.java"
                program = java.program_command(path, other_sources=[path.with_name("Actor.java")])
            else:
                program = [build_program(directory, "actor")] if library == "franz-go" else [*PYTHON_PROGRAM, library]
            program = server.client_command("sh", "-ec", 'set -a; . ./app.env; exec "$@"', "sh", *program)
            source = {f"{library}-transfers": PARTITION_COUNT}
            topics |= {**source, f"{library}-ledger": PARTITION_COUNT}
            specs.append(ActorSpec(f"{library}-producer", "once", {"topics": source, "max_sleep_s": 0.15}, program))
            for name, kind in ((f"{library}-group", "consumer"), (f"{library}-bank", "transform")):
                settings = {"topics": source, "group": name, "is_committed": True, "target": f"{library}-ledger"}
                specs.append(ActorSpec(name, kind, settings | {"max_sleep_s": 0.5}, program))
        super().__init__("", directory, specs, topics)
        # The times at which each application has completed an operation, by partition.
        self._successes = {(name, index): [0.0] for name in self._specs for index in range(PARTITION_COUNT)}
        self._is_closed = threading.Event()

    def start(self) -> None:
        super().start()
        threading.Thread(target=self._follow_journals, daemon=True).start()
        self.wait_for_progress()

    def restart(self) -> None:
        """Restart every application, so that it reads its files again."""
        for name in self._specs:
            self._stop_client(name)
            self._launch(name)
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until every application has completed two more operations on every partition."""
        goals = {key: len(times) + 2 for key, times in self._successes.items()}
        self._wait(lambda: [key for key, goal in goals.items() if len(self._successes[key]) < goal], interval_s=0.1)

    def measure_pauses(self, start_s: float) -> dict[str, float]:
        """Return each application's longest time without a success on one partition, since a `time.time()`."""
        pauses = dict.fromkeys(self._specs, 0.0)
        for (name, _), times in self._successes.items():
            gaps = [later - max(earlier, start_s) for earlier, later in pairwise([*times, time.time()])]
            pauses[name] = max(pauses[name], *gaps)
        return pauses

    def finish(self) -> None:
        """Stop the applications. Assert that every group has read every transfer, and each is booked exactly once."""

        def find_unfinished() -> list[object]:
            self._logs = self._read_logs()
            unbooked = [value for value, count in self._find_booking_errors().items() if not count]
            return [*self._unread_offsets(self._history()), *unbooked[:20]]

        for library in self._libraries:
            self._stop_client(f"{library}-producer")
        self._wait(find_unfinished, interval_s=1)
        for name in list(self._processes):
            self._stop_client(name)
        self._logs = self._read_logs()
        self.check()
        assert not (errors := self._find_booking_errors()), f"not booked exactly once: {errors}"
        print(dict(self.stats))

    def close(self) -> None:
        self._is_closed.set()
        super().close()

    def _create_topics(self) -> None:
        create = f"odradek topics create $topic --partitions {PARTITION_COUNT} {LOGIN}"
        self._server.run(f"for topic in {' '.join(self._topics)}; do {create}; done")

    def _end_transactions(self, transactional_ids: list[str]) -> None:
        """Do nothing, because the banks end their own transactions."""

    def _stop_client(self, name: str) -> None:
        errors = self._processes[name].errors
        super()._stop_client(name)
        self.stats[f"errors handled by {name}"] += len(errors)
        for error, count in Counter(errors).most_common(5):
            print(f"{name} has handled {count} times: {error}")

    def _wait(self, find_pending: Callable[[], list[object]], *, interval_s: float) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while pending := find_pending():
            exited = [name for name, process in self._processes.items() if not process.is_alive]
            assert not exited, f"{exited} have exited: {self._diagnostics()}"
            assert time.monotonic() < deadline_s, f"still waiting for {pending}: {self._diagnostics()}"
            time.sleep(interval_s)

    def _follow_journals(self) -> None:
        positions, partitions = Counter[Path](), {}
        polled: dict[str, set[int]] = defaultdict(set)  # the partitions of a bank's current transaction
        while not self._is_closed.wait(0.1):
            successes = set()
            for path in (self._directory / "journals").iterdir():
                with path.open("rb") as journal:
                    journal.seek(positions[path])
                    lines = journal.read().split(b"\n")[:-1]
                positions[path] += sum(map(len, lines)) + len(lines)
                name = path.stem
                for entry in map(json.loads, lines):
                    match self._specs[name].kind, entry["event"]:
                        case "once", "writing":
                            partitions[entry["value"]] = entry["partition"][1]
                        case "once", "written":
                            successes.add((name, partitions.pop(entry["value"])))
                        case "consumer", "session":
                            successes.add((name, entry["partition"][1]))
                        case "transform", "session":
                            polled[name].add(entry["partition"][1])
                        case "transform", "committed":
                            successes.update((name, index) for index in polled.pop(name))
            for key in successes:
                self._successes[key].append(time.time())

    def _read_logs(self) -> list[FinalLog]:
        records = {(partition, level): [] for partition in self._partitions for level in (False, True)}
        output = self._server.run_client(*PYTHON_PROGRAM, "librdkafka", "dump", json.dumps(self._topics))
        for topic, index, is_committed, offset, value in map(json.loads, output.splitlines()):
            records[(topic, index), is_committed].append((offset, value))
        return [FinalLog(*key, tuple(values)) for key, values in records.items()]

    def _find_booking_errors(self) -> dict[str, int]:
        errors = {}
        for library in self._libraries:
            sources = (log for log in self._logs if log.is_committed and log.partition[0] == f"{library}-transfers")
            transfers = (value for log in sources for _, value in log.records)
            errors |= exactly_once_violations(self._logs, transfers, f"{library}-ledger")
        return errors
