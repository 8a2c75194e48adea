"""A write error on ext4 or XFS loses nothing that was acknowledged, although the broker restarts without a remount.

Linux marks the pages that it could not write as clean. They stay readable, a later fsync succeeds, and their data
disappears at the next eviction or remount. Each test therefore checks the data again after a remount.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Producer

from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.crash.disk_faults.harness import CLEAN_SHUTDOWN_FILE, RECOVERY_POINTS
from tests.crash.disk_faults.write_errors import JOURNALED, LARGE, OFFLINE_MESSAGE, Interrupted, WriteErrorWorkload
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess, BrokerStartupError
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.faults import mounts
from tests.support.faults.disk import fetch_record_values
from tests.support.faults.mounts import FlakyDisk
from tests.support.runner.prerequisites import skip_or_fail

TIMEOUT_S = 60
PROPERTIES = {
    "authorizer.class.name": STANDARD_AUTHORIZER,
    "super.users": "User:ANONYMOUS",
    # These only shorten the test.
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "metadata.log.max.record.bytes.between.snapshots": "50000",
}
FREQUENT_FLUSHES = {"log.flush.offset.checkpoint.interval.ms": "500", "log.initial.task.delay.ms": "500"}

FILES = {
    "journaled-segment": "journaled-0/*.log",
    "large-batches": "large-0/*.log",
    "unjournaled-segment": "unjournaled-0/*.log",
    "rolled-segment": "rolling-0/*.log",
    "first-segment": "new-*/*.log",
    "journal": "*.journal",
    "metadata-log": "__cluster_metadata-0/*.log",
    "metadata-snapshot": "__cluster_metadata-0/*.checkpoint*",
    "offset-index": "*/*.index",
    "time-index": "*/*.timeindex",
    "transaction-index": "*/*.txnindex",
    "producer-snapshot": "*/*.snapshot*",
    "partition-metadata": "new-*/partition.metadata*",
    "recovery-points": f"{RECOVERY_POINTS}*",
    "first-flushes": "first-flushes*",
    "leader-epochs": "*/leader-epoch-checkpoint*",
    "consumer-offsets": "__consumer_offsets-*/*.log",
    "transaction-state": "__transaction_state-*/*.log",
    "all-segments": "*/*.log",
    "all-files": "**/*",
}
UNSYNCED_FILES = {"flushed-offset": "*/flushed-offset"}
"""The broker does not sync these files, so it cannot see their errors."""
CASES = {f"{kind}-exits": (pattern, False) for kind, pattern in FILES.items()} | {
    f"{kind}-killed": (pattern, True) for kind, pattern in (FILES | UNSYNCED_FILES).items()
}
SAMPLE = {"large-batches-exits", "metadata-log-exits", "all-files-killed"}


@pytest.fixture(params=["ext4", "xfs"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FlakyDisk]:
    if reason := mounts.unavailable_reason(request.param) or ("" if os.path.exists("/dev/fuse") else "no /dev/fuse"):
        skip_or_fail(reason)
    with closing(FlakyDisk(tmp_path / "disk", request.param)) as disk:
        yield disk


@pytest.fixture
def broker(tmp_path: Path, disk: FlakyDisk) -> Iterator[BrokerProcess]:
    with closing(BrokerProcess(tmp_path, log_dirs.log_dirs(disk.path / "data"))) as broker:
        yield broker


def start_workload(broker: BrokerProcess, *, is_killed: bool) -> WriteErrorWorkload:
    """Leave the logs with a durable beginning, and with newer records that no flush is known to have covered."""
    broker.properties |= PROPERTIES if is_killed else PROPERTIES | FREQUENT_FLUSHES
    broker.start()
    workload = WriteErrorWorkload(broker)
    workload.run_round()
    broker.restart()
    workload.resume()
    for _ in range(2):
        workload.run_round()
    return workload


def fail_writes(broker: BrokerProcess, disk: FlakyDisk, pattern: str, *, is_killed: bool) -> None:
    """Start the fault. If `is_killed`, the broker dies before the first failed write returns."""

    def kill(pid: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)

    disk.fail_writes(pattern, partial(kill, broker.pid) if is_killed else lambda: None)


def run_until_failure(broker: BrokerProcess, disk: FlakyDisk, workload: WriteErrorWorkload, *, is_killed: bool) -> None:
    """Continue the workload until the broker is down, and assert that the page cache has data that the disk lacks."""
    deadline = time.monotonic() + TIMEOUT_S
    with pytest.raises((Interrupted, AssertionError)):
        while time.monotonic() < deadline:
            workload.run_round()
            disk.write_back_failing_files()
    if is_killed:
        assert broker.wait() == -signal.SIGKILL
        disk.repeat_failed_writes()  # an fsync of the dying process may have consumed the error
    elif len(broker.log_directories) == 1:
        assert broker.wait() == 1 and "Input/output error" in broker.log_text()
    else:
        eventually(lambda: OFFLINE_MESSAGE in broker.log_text())
        assert broker.stop() == 0
    disk.write_back_failing_files()
    assert disk.find_lost_writes()


def restart(broker: BrokerProcess, disk: FlakyDisk, workload: WriteErrorWorkload) -> None:
    """Start the broker once on the working disk, and continue the workload."""
    disk.heal()
    broker.properties |= FREQUENT_FLUSHES
    broker.start()
    workload.resume()
    for _ in range(2):
        workload.run_round()


def stop_and_remount(broker: BrokerProcess, disk: FlakyDisk) -> None:
    """Shut down cleanly, discard the page cache, verify the files, and start again."""
    assert broker.stop() == 0, broker.log_tail()
    assert " ERROR " not in broker.log_text()
    assert all((directory / CLEAN_SHUTDOWN_FILE).exists() for directory in broker.log_directories)
    cached = log_dirs.snapshot_tree(disk.path)
    disk.repair()
    stored = log_dirs.snapshot_tree(disk.path)
    changed = {name for name in cached if stored.get(name) != cached[name]}
    assert not changed, changed
    cli.run("verify", *map(str, broker.log_directories))
    broker.start()


def check_after_remount(broker: BrokerProcess, disk: FlakyDisk, workload: WriteErrorWorkload) -> None:
    """Wait until the running broker has flushed all logs, and check the data before and after a remount."""

    def is_flushed(topic: str, partition: int) -> bool:
        checkpoints = [log_dirs.checkpointed_offsets(path, topic, partition) for path in broker.log_directories]
        return max(each.get(RECOVERY_POINTS, 0) for each in checkpoints) == workload.client.end_offset(topic, partition)

    workload.check()
    for topic in workload.client.metadata(None).topics:
        for row in topic.partitions:
            eventually(partial(is_flushed, topic.name, row.partition_index))
    stop_and_remount(broker, disk)
    workload.resume()
    workload.client.close()
    assert " ERROR " not in broker.log_text()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("pattern", "is_killed"),
    [pytest.param(*case, id=name, marks=() if name in SAMPLE else pytest.mark.full) for name, case in CASES.items()],
)
def test_write_error_loses_nothing(broker: BrokerProcess, disk: FlakyDisk, pattern: str, is_killed: bool) -> None:
    workload = start_workload(broker, is_killed=is_killed)
    fail_writes(broker, disk, f"data/{pattern}", is_killed=is_killed)
    run_until_failure(broker, disk, workload, is_killed=is_killed)
    restart(broker, disk, workload)
    check_after_remount(broker, disk, workload)


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize("is_killed", [False, True], ids=["offline", "killed"])
def test_write_error_in_the_copy_of_a_move_loses_nothing(
    broker: BrokerProcess, disk: FlakyDisk, is_killed: bool
) -> None:
    destination = disk.path / "other"
    broker.properties |= log_dirs.log_dirs(disk.path / "data", destination)
    workload = start_workload(broker, is_killed=is_killed)
    client = workload.client
    log_dirs.set_move_throttle(client, 100_000)
    # The fault starts afterwards, because matching its pattern waits for a directory that is being changed.
    assert log_dirs.move(client, destination, LARGE) == 0
    fail_writes(broker, disk, "other/*-future/*.log", is_killed=is_killed)
    with suppress(Interrupted):
        eventually(lambda: (copy := log_dirs.future_log_in(client, destination, LARGE)) and copy.size)
        disk.write_back_failing_files()
        log_dirs.set_move_throttle(client, None)
    run_until_failure(broker, disk, workload, is_killed=is_killed)
    restart(broker, disk, workload)
    log_dirs.set_move_throttle(workload.client, None)
    log_dirs.wait_until_only_in(workload.client, destination, LARGE)
    check_after_remount(broker, disk, workload)


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    ("kind", "is_killed"), [("journaled-segment", False), ("journaled-segment", True), ("all-files", True)]
)
def test_broker_keeps_its_journal_and_does_not_start_while_writes_fail(
    broker: BrokerProcess, disk: FlakyDisk, kind: str, is_killed: bool
) -> None:
    def read_journal() -> dict[str, bytes]:
        return log_dirs.snapshot_tree(disk.path / "data", ".journal")

    workload = start_workload(broker, is_killed=is_killed)
    fail_writes(broker, disk, f"data/{FILES[kind]}", is_killed=is_killed)
    run_until_failure(broker, disk, workload, is_killed=is_killed)
    disk.fail_writes(f"data/{FILES[kind]}")
    journal = read_journal()
    assert journal
    for _ in range(2):  # the first attempt may fail only because of an unreported error
        with pytest.raises(BrokerStartupError, match="exited with status 1"):
            broker.start()
        assert "Input/output error" in broker.log_text() and "Traceback" not in broker.log_text()
        assert read_journal() == journal
    restart(broker, disk, workload)
    check_after_remount(broker, disk, workload)


@pytest.mark.sampled(one_in=2)
def test_journaled_records_survive_a_brief_write_error(broker: BrokerProcess, disk: FlakyDisk) -> None:
    """The disk works again before the broker learns of the error. Only the time of the first flush is configured."""
    values = [b"%04d" % number * 50 for number in range(2000)]
    broker.properties["log.initial.task.delay.ms"] = "10000"
    broker.start()
    with broker.connect() as client:
        client.create_topic(JOURNALED)
    errors = []
    producer = Producer({"bootstrap.servers": broker.bootstrap, "acks": "all", "batch.num.messages": 100})
    for value in values:
        producer.produce(JOURNALED, value, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(TIMEOUT_S) == 0 and errors == [None] * len(values)
    disk.fail_writes(f"data/{FILES['journaled-segment']}")
    disk.write_back_failing_files()
    disk.heal()
    assert broker.wait(timeout_s=2 * TIMEOUT_S) == 1
    assert disk.find_lost_writes()
    broker.start()
    stop_and_remount(broker, disk)
    with broker.connect() as client:
        assert fetch_record_values(client, JOURNALED) == values


@pytest.mark.sampled(one_in=2)
def test_flaky_disk_loses_the_data_of_a_failed_write_at_a_remount(disk: FlakyDisk) -> None:
    """The other tests would prove nothing if the kernel retried the write, or if the fault consumed the error."""
    old, new = b"old." * 2000, b"new." * 2000
    failing, healthy = disk.path / "failing", disk.path / "healthy"
    failing.write_bytes(old)
    disk.write_back(failing)
    disk.fail_writes(failing.name)
    with failing.open("r+b") as file:
        file.write(new)
    healthy.write_bytes(new)
    disk.write_back(healthy)
    disk.write_back_failing_files()
    disk.heal()
    assert disk.find_lost_writes() == {failing}
    with pytest.raises(OSError, match="Input/output error"):
        disk.write_back(failing)
    disk.write_back(failing)
    assert failing.read_bytes() == new
    disk.repair()
    assert (failing.read_bytes(), healthy.read_bytes()) == (old, new)
