"""SIGKILL at each kind of file operation of a log directory move, which must complete after restart."""

from __future__ import annotations

import random
import signal
import sys
from pathlib import Path

import pytest

from tests.crash.kill_points import CALLS_FILE_ENV, KILL_FILE_ENV
from tests.crash.workloads import IdempotentProducer, Ledger, NonIdempotentProducer, Workload, apply_to_all
from tests.support import batches, log_dirs
from tests.support.broker import BrokerProcess, is_reference_run
from tests.support.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.sweeps import sized

pytestmark = pytest.mark.skipif(is_reference_run(), reason="requires kill points inside the Odradek process")

TOPICS = ("plain", "idempotent")
NEVER = "3600000"
PROPERTIES = {
    "log.segment.bytes": str(1024 * 1024),
    "log.segment.delete.delay.ms": "100",
    "replica.fetch.max.bytes": str(64 * 1024),
    # Disable periodic checkpoints, so that every checkpoint write is caused by the move.
    "log.flush.offset.checkpoint.interval.ms": NEVER,
    "log.flush.start.offset.checkpoint.interval.ms": NEVER,
    "replica.high.watermark.checkpoint.interval.ms": NEVER,
}
RECORDS_PER_S = 500
# Each of these kill points leaves a distinct on-disk state. The others are sampled randomly.
REQUIRED_KILL_POINTS = (
    "mkdir future",
    "write future .log",
    "sync future",
    "sync the metadata log",
    "rename to delete",
    "sync first",
    "rename future to current",
    "sync second",
    "write recovery-point-offset-checkpoint.tmp of first",
    "unlink delete .log",
)
SAMPLED_KILL_POINTS = sized(1, full=5)


class KillPointBroker(BrokerProcess):
    """A broker that kills itself at a selected file operation; see tests.crash.kill_points for their names."""

    def command(self) -> list[str]:
        return [sys.executable, "-m", "tests.crash.kill_points", "serve", str(self.properties_path)]


class MoveDriver:
    """Moves topics between two directories, optionally killing the broker during the move."""

    def __init__(self, root: Path) -> None:
        self.directories = [root / "first", root / "second"]
        self.calls, self.kill = root / "calls", root / "kill"
        self.broker = KillPointBroker(
            root,
            {"log.dirs": ",".join(map(str, self.directories)), **PROPERTIES},
            environment={CALLS_FILE_ENV: str(self.calls), KILL_FILE_ENV: str(self.kill)},
        )
        self.ledgers = {name: Ledger(name) for name in TOPICS}

    def connect(self) -> RawClient:
        return RawClient((self.broker.host, self.broker.port), timeout_s=20)

    def find_dir_index(self, topic: str) -> int | None:
        """Return the index of the directory with the topic's log, or None while a future log exists."""
        found = [
            (number, name)
            for number, directory in enumerate(self.directories)
            for name in log_dirs.partition_dir_names(directory, topic)
            if not name.endswith("-delete")
        ]
        assert sum(name == f"{topic}-0" for _, name in found) <= 1, found
        return found[0][0] if len(found) == 1 and found[0][1] == f"{topic}-0" else None

    def wait_and_verify(self, topic: str) -> int:
        """Wait until one log remains, then verify that no acknowledged record is lost or duplicated."""
        eventually(lambda: self.find_dir_index(topic) is not None, timeout_s=60)
        number = self.find_dir_index(topic)
        assert number is not None
        with self.connect() as client:
            for ledger in self.ledgers.values():
                ledger.check(client)
        return number

    def move(self, topic: str, *, kill_at: str = "") -> None:
        """Move a topic to the other directory, killing the broker at operation `kill_at` if given."""
        target = 1 - self.wait_and_verify(topic)
        if kill_at:
            self.kill.write_text(kill_at)
        try:
            with self.connect() as client:
                assert log_dirs.move(client, self.directories[target], topic) == 0
        except (OSError, ConnectionClosed):
            assert kill_at, "the broker exited unexpectedly"
        if not kill_at:
            eventually(lambda: self.find_dir_index(topic) == target, timeout_s=60)
            return
        assert self.broker.wait(timeout_s=30) == -signal.SIGKILL
        self.kill.unlink()
        self.broker.start()

    def discover_kill_points(self) -> list[str]:
        """Move a topic back and forth and return the names of all file operations, including deletions."""
        self.calls.unlink(missing_ok=True)
        for topic in (TOPICS[0], TOPICS[0]):
            self.move(topic)
            eventually(lambda: not self.dirs_awaiting_deletion())
        return self.calls.read_text().splitlines()

    def dirs_awaiting_deletion(self) -> list[str]:
        """List the partition directories that await deletion."""
        return [path.name for directory in self.directories for path in directory.glob("*-delete")]


class ThrottledProducer(IdempotentProducer):
    """A rate-limited idempotent producer."""

    def step(self) -> None:
        super().step()
        self.stopping.wait(1 / RECORDS_PER_S)


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_kill_at_any_move_operation_leaves_one_complete_log(tmp_path: Path, rng: random.Random) -> None:
    driver = MoveDriver(tmp_path)
    broker, ledgers = driver.broker, driver.ledgers
    broker.start()
    try:
        with driver.connect() as client:
            for name in TOPICS:
                log_dirs.create_in(client, name, driver.directories[0])
                for number in range(25):  # a few segments
                    client.append(name, batches.from_values(b"%d." % number + bytes(100_000)))
        workloads: list[Workload] = [
            NonIdempotentProducer(broker, ledgers["plain"]),
            ThrottledProducer(broker, ledgers["idempotent"]),
        ]
        apply_to_all(workloads, Workload.start)
        try:
            names = driver.discover_kill_points()
            assert set(names) >= set(REQUIRED_KILL_POINTS), names
            others = [name for name in names if name not in REQUIRED_KILL_POINTS]
            for number, name in enumerate(
                [*REQUIRED_KILL_POINTS, *rng.sample(others, min(SAMPLED_KILL_POINTS, len(others)))]
            ):
                topic = TOPICS[number % 2]
                driver.move(topic, kill_at=name)
                driver.wait_and_verify(topic)
                assert [workload.failure for workload in workloads] == [None] * len(workloads), name
        finally:
            apply_to_all(workloads, Workload.stop)
        with driver.connect() as client:
            for ledger in ledgers.values():
                ledger.check_from_the_start(client)
        eventually(lambda: not driver.dirs_awaiting_deletion())
        for topic in TOPICS:
            other = driver.directories[1 - driver.wait_and_verify(topic)]
            eventually(lambda other=other, topic=topic: not log_dirs.checkpointed_offsets(other, topic))
        assert broker.stop() == 0
        assert not broker.logged_errors()
    finally:
        broker.close()
