"""A workload whose clients stay alive while the broker's file systems lose power.

The producers write to one source topic. Each client library reads it with a consumer group, and copies it exactly once
to its own target topic.
"""

from __future__ import annotations

import fcntl
import os
import random
import re
import shutil
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.checker import HistoryIndex, check_lost_writes
from tests.support.checkers.history.journal import load_history
from tests.support.checkers.history.logs import read_to_the_end, wait_for_transactions
from tests.support.checkers.history.transform_driver import exactly_once_violations
from tests.support.checkers.history.workload import ActorSpec, BrokerWorkload
from tests.support.clients.admin import BROKER, SET, incremental_alter_configs
from tests.support.clients.consumers import now_ms
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import newest_file
from tests.support.faults.mounts import MIB, LoopDisk
from tests.support.formats import batches
from tests.support.formats.batches import Record

SOURCE, COMPACTED, BULK = "source", "compacted", "bulk"
PARTITIONS = 6
TIMEOUT_S = 120
WRITEBACKS = ("nothing", "random pages", "user topics", "internal topics", "random files", "directories")
"""The data that is written back before successive cuts. The kernel may keep dirty pages for minutes."""
PROGRESS_EVENTS = {"once": "written", "transactions": "committed", "transform": "committed", "consumer": "read"}


def create_spec(library: str, kind: str, program: Sequence[str] = ActorSpec.program) -> ActorSpec:
    """Return a slow client whose transactions outlast any outage, so that no timeout ends a hanging one."""
    name = f"{library}-{kind}"
    settings = {"topics": {SOURCE: PARTITIONS}, "max_sleep_s": 0.2, "transaction_timeout_ms": 600_000}
    if kind in ("consumer", "transform"):
        settings |= {"group": name, "is_committed": True}
    if kind == "transform":
        settings |= {"target": f"{library}-target", "max_transaction_records": 200}
    return ActorSpec(name, kind, settings, program)


class PowerCutWorkload(BrokerWorkload):
    """Each `cut` method cuts the power, restarts the broker, checks the logs, and waits until all clients continue."""

    def __init__(
        self, broker: BrokerProcess, disks: list[LoopDisk], specs: list[ActorSpec], rng: random.Random
    ) -> None:
        self._targets = [spec.settings["target"] for spec in specs if spec.kind == "transform"]
        super().__init__(broker, broker.directory, specs, dict.fromkeys([SOURCE, *self._targets], PARTITIONS), rng)
        self._disks = disks
        # The acknowledged keys and values in offset order. The history checker does not allow deleted records.
        self._appended: dict[str, list[tuple[bytes, bytes]]] = defaultdict(list)

    def start(self) -> None:
        self._broker.start(timeout_s=TIMEOUT_S)
        super().start()
        self._wait_for_progress()

    def _create_topics(self) -> None:
        with self._broker.connect() as client:
            for topic in self._topics:  # the disk budget spares topics with unlimited retention
                directories = self._broker.log_directories * (PARTITIONS // len(self._disks))
                log_dirs.create_in(client, topic, *directories, retention_ms="-1", segment_ms="5000")
            client.create_topic(
                COMPACTED, cleanup_policy="compact", min_cleanable_dirty_ratio="0", internal_segment_bytes="8192"
            )
            client.create_topic(BULK)

    # --- cuts

    def cut(self) -> None:
        """Cut the power within a few requests from now."""
        self._sleep_random(0, 0.03)
        self._suspend()
        self._power_cycle()
        self._recover()

    def cut_after_process_crash(self) -> None:
        """Cut the power after clients could read the records that a killed broker left in the page cache."""
        self._broker.kill()
        self._recover()
        self.cut()

    def cut_during_recovery(self) -> None:
        """Cut twice. A lease on a segment blocks the startup in between when it opens that file for writing."""
        self._suspend()
        self._power_cycle()
        logs = [log for directory in self._broker.log_directories for log in directory.glob(f"{SOURCE}-?")]
        with newest_file(self._rng.choice(sorted(logs)), ".log").open("rb") as segment:
            fcntl.fcntl(segment, fcntl.F_SETSIG, signal.SIGURG)  # the default, SIGIO, would end this process
            fcntl.fcntl(segment, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            self._broker.launch()
            self._wait(lambda: fcntl.fcntl(segment, fcntl.F_GETLEASE) == fcntl.F_UNLCK, "recovery opens the segment")
            self._suspend()
        log = self._broker.log_text()
        assert self._broker.ready_line not in log
        self.stats["cuts during replay"] += log.count("replaying journal") > log.count("journal replayed")
        self._power_cycle()
        self._recover()

    def cut_during_move(self) -> None:
        """Move a partition away and back, so that both journals have held its entries, and start a third move."""
        partition = self._rng.randrange(PARTITIONS)
        with self._broker.connect() as client:
            replicas = log_dirs.replica_locations(client, SOURCE, partition)
            away, home = sorted(self._broker.log_directories, key=lambda path: str(path) in replicas)
            for path in (away, home):
                assert log_dirs.move(client, path, SOURCE, partition) == 0
                log_dirs.wait_until_only_in(client, path, SOURCE, partition)
                self._wait_for_progress()
            assert log_dirs.move(client, away, SOURCE, partition) == 0
        self.cut()

    def cut_during_compaction(self) -> None:
        """Overwrite keys until the cleaner has removed a record that the journal still holds."""
        first_offset = len(self._appended[COMPACTED])
        with self._broker.connect() as client:

            def is_compacted() -> bool:
                for key in (0, *self._rng.sample(range(1, 100), 10)):
                    self._append(client, COMPACTED, b"%d" % key, 1000)
                return first_offset not in _read(client, COMPACTED)

            self._wait(is_compacted, "compaction")
        self.cut()

    def cut_at_disk_budget(self) -> None:
        """Write until a budget deletes records. The journal is then small, and the larger batches bypass it."""
        with self._broker.connect() as client:
            _set_budget(client, 40 * MIB)
            start_offset = client.start_offset(BULK)

            def has_deleted() -> bool:
                for size in (900_000, 900_000, 50_000, 1000):
                    self._append(client, BULK, b"", size)
                return client.start_offset(BULK) > start_offset

            self._wait(has_deleted, "early deletion")
        self.cut()
        with self._broker.connect() as client:
            _set_budget(client, -1)

    def _append(self, client: RawClient, topic: str, key: bytes, size: int) -> None:
        value = self._rng.randbytes(size)
        result = client.produce(topic, batches.build([Record(value, key, timestamp=int(now_ms()))]))
        if topic != BULK or result.error_code != log_dirs.KAFKA_STORAGE_ERROR:  # deletion may lag behind
            assert (result.error_code, result.base_offset) == (0, len(self._appended[topic]))
            self._appended[topic].append((key, value))

    def _suspend(self) -> None:
        """Stop the broker, so that it cannot react to the failure of one disk. Its syncs in progress continue."""
        os.killpg(self._broker.pid, signal.SIGSTOP)
        status = Path(f"/proc/{self._broker.pid}/status")
        eventually(lambda: "State:\tT" in status.read_text(), timeout_s=TIMEOUT_S, interval_s=0.001)

    def _power_cycle(self) -> None:
        for disk in self._disks:
            self._write_back(disk, WRITEBACKS[self.stats["cuts"] % len(WRITEBACKS)])
            disk.power_off()
        os.killpg(self._broker.pid, signal.SIGKILL)
        self._broker.wait()
        for disk in self._disks:
            disk.detach()  # a worker process of the broker may still be exiting
            disk.repair()
        self.stats["cuts"] += 1

    def _write_back(self, disk: LoopDisk, writeback: str) -> None:
        for directory, _, names in os.walk(disk.path):
            parent = Path(directory)
            topics = "internal topics" if parent.name.startswith("__") else "user topics"
            with suppress(FileNotFoundError):  # a thread was renaming or deleting it
                if writeback == "directories":
                    disk.write_back(parent)
                for path in (parent / name for name in names):
                    if writeback == "random pages" and (size := path.stat().st_size):
                        disk.write_back(path, self._rng.choice((size - 1, self._rng.randrange(size))))
                    elif (writeback == "random files" and self._rng.random() < 0.5) or (
                        writeback == topics and "partition.metadata" in names
                    ):
                        disk.write_back(path)

    # --- checks

    def _recover(self) -> None:
        """Restart the broker, and assert that it has every record that was acknowledged or read."""
        # On a busy machine, parsing the journals now would extend the outage beyond Java's max.block.ms.
        journals = shutil.copytree(self._directory / "journals", self._directory / "at-cut", dirs_exist_ok=True)
        self._broker.start(timeout_s=TIMEOUT_S)
        self.stats["restored bytes"] += sum(map(int, re.findall(r"restored_bytes=(\d+)", self._broker.log_text())))
        logs = read_to_the_end(self._bootstrap, self._partitions, is_committed=False)
        history = load_history(journals.iterdir())
        history.logs = logs
        lost = list(check_lost_writes(HistoryIndex(history)))
        assert not lost, f"{len(lost)} anomalies: " + "; ".join(map(str, lost[:20]))
        self._check_appended_records()
        repairs = re.findall(r"WARNING odradek.broker.server.consistency .*", self._broker.log_text())
        assert not repairs, f"the journal should leave nothing to repair: {repairs}"
        assert not self._broker.logged_errors(), self._broker.logged_errors()
        self._wait_for_progress()

    def _check_appended_records(self) -> None:
        with self._broker.connect() as client:
            for topic, appended in self._appended.items():
                # The budget may delete a segment during the read.
                stored = eventually(lambda topic=topic: _read(client, topic), timeout_s=TIMEOUT_S)
                latest = {key: offset for offset, (key, _) in enumerate(appended)}
                required = latest.values() if topic == COMPACTED else range(client.start_offset(topic), len(appended))
                wrong = [offset for offset in {*required, *stored} if stored.get(offset) != appended[offset]]
                assert not wrong, f"lost or changed in {topic}: {wrong}"

    def _wait_for_progress(self) -> None:
        """Wait for two more events of each client, because the first may already have been in flight."""

        def count_events(name: str) -> int:
            event = f'"{PROGRESS_EVENTS[self._specs[name].kind]}"'.encode()
            return sum(path.read_bytes().count(event) for path in self._directory.glob(f"journals/{name}.*"))

        for name, goal in {name: count_events(name) + 2 for name in self._specs}.items():
            self._wait(lambda name=name, goal=goal: count_events(name) >= goal, f"{name} continues")

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        """Unlike `eventually`, fail at the first failed assertion, or when a client dies."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            self._supervise()
            assert time.monotonic() < deadline, f"timed out: {what}: {self._diagnostics()}"
            time.sleep(0.05)

    def _check_exit_code(self, name: str, code: int) -> None:
        if code:
            raise RuntimeError(f"{name} died: {self._processes[name].errors} {self._diagnostics()}")

    def _end_transactions(self, transactional_ids: list[str]) -> None:
        """Wait for the copies. No producer is fenced, because that could hide a hanging transaction."""
        with self._broker.connect() as client:
            wait_for_transactions(client, [(SOURCE, partition) for partition in range(PARTITIONS)])
            eventually(self._check_copies, timeout_s=TIMEOUT_S, interval_s=0.5)
            wait_for_transactions(client, self._partitions)

    def _check_copies(self) -> bool:
        self._supervise()
        logs = read_to_the_end(self._bootstrap, self._partitions, is_committed=True)
        inputs = [value for log in logs if log.partition[0] == SOURCE for _, value in log.records]
        for target in self._targets:
            violations = exactly_once_violations(logs, inputs, target)
            assert not violations, f"not exactly once in {target}: {violations}"
        return True

    def check(self) -> None:
        super().check()
        self._check_copies()
        assert not self._broker.logged_errors(), self._broker.logged_errors()


def _read(client: RawClient, topic: str) -> dict[int, tuple[bytes | None, bytes | None]]:
    records = batches.parse_records(client.fetch_all(topic, offset=client.start_offset(topic)))
    return {record.offset: (record.key, record.value) for record in records}


def _set_budget(client: RawClient, max_bytes: int) -> None:
    changes = [("odradek.log.dir.max.bytes", SET, str(max_bytes))]
    assert incremental_alter_configs(client, "", changes, resource_type=BROKER).error_code == 0
