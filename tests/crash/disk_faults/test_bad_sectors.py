"""A block that the device cannot read is damage: the broker keeps serving, and loses only the batches in that block."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.crash.disk_faults.harness import KAFKA_STORAGE_ERROR
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess, BrokerStartupError
from tests.support.clients import backups, cli, offsets
from tests.support.clients.raw_client import ConnectionClosed, eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.faults import mounts
from tests.support.faults.mounts import BLOCK_BYTES, FlakyDisk
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.prerequisites import skip_or_fail

COUNT = 180
"""The records of the topic, one per batch. They fill one segment and part of the next."""
VALUE_BYTES = 10_000
NOW = int(time.time() * 1000) + 600_000  # after the timestamps of transaction markers
BAD_POSITION = 75 * BLOCK_BYTES  # between two probes of the page cache


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FlakyDisk]:
    if reason := mounts.unavailable_reason() or ("" if os.path.exists("/dev/fuse") else "no /dev/fuse"):
        skip_or_fail(reason)
    with closing(FlakyDisk(tmp_path / "disk", "ext4")) as disk:
        yield disk


@pytest.fixture
def broker(tmp_path: Path, disk: FlakyDisk) -> Iterator[BrokerProcess]:
    properties = log_dirs.log_dirs(disk.path / "data") | {
        "odradek.log.scrub.bytes.per.second": "0",
        "odradek.log.journal.enable": "true",
        "log.cleaner.backoff.ms": "100",
        "offsets.topic.num.partitions": "1",
        "transaction.state.log.num.partitions": "1",
    }
    with closing(BrokerProcess(tmp_path, properties)) as broker:
        yield broker


def create_value(offset: int) -> bytes:
    return (b"%d." % offset).ljust(VALUE_BYTES, b"v")


def append(broker: BrokerProcess, numbers: range) -> None:
    with broker.connect() as client:
        for number in numbers:
            client.append(
                "t", batches.build([Record(create_value(number), key=b"%d" % number, timestamp=NOW + number)])
            )


def start_filled(broker: BrokerProcess, count: int = COUNT) -> list[Path]:
    """Start the broker with a topic, and return its segments."""
    broker.start()
    with broker.connect() as client:
        client.create_topic("t", segment_bytes=str(1 << 20), retention_ms="-1")
    append(broker, range(count))
    return sorted(broker.log_directories[0].glob("t-0/*.log"))


def break_batches(disk: FlakyDisk, segment: Path, position: int = BAD_POSITION) -> set[int]:
    """Break the block at a position, and return the offsets of the batches that overlap it."""
    data, start, lost = segment.read_bytes(), 0, set()
    block = position - position % BLOCK_BYTES
    while start < len(data):
        end = start + 12 + int.from_bytes(data[start + 8 : start + 12])
        if start < block + BLOCK_BYTES and end > block:
            lost.add(int.from_bytes(data[start : start + 8]))
        start = end
    disk.break_sector(segment, position)
    return lost


def find_unreadable(broker: BrokerProcess, count: int = COUNT) -> set[int]:
    """Fetch the whole topic like a consumer that seeks past errors, and return the offsets that it did not receive."""
    missing, offset, deadline = set(range(count)), 0, time.monotonic() + 30
    with broker.connect() as client:
        while offset < count:
            fetched = client.fetch("t", offset, max_wait_ms=20)
            if not fetched.records and fetched.error_code in (0, KAFKA_STORAGE_ERROR):
                assert time.monotonic() < deadline, fetched
                continue  # the segment is being checked
            for record in batches.parse_records(fetched.records or b""):
                assert record.value == create_value(record.offset)
                missing.discard(record.offset)
                offset = max(offset, record.offset)
            offset += 1
    return missing


def wait_for_damage(broker: BrokerProcess, segment: Path, provoke: Callable[[], object] = lambda: None) -> None:
    def is_logged() -> bool:
        with suppress(ConnectionClosed, ConnectionError):  # the response was already partly sent
            provoke()
        lines = broker.log_text().splitlines()
        return any("log is damaged" in line and str(segment) in line and "bad sector" in line for line in lines)

    eventually(is_logged)
    url = f"http://{broker.host}:{broker.http_port}"
    status = cli.run_unchecked("status", "--url", url, bootstrap=broker.bootstrap)
    assert status.code != 0 and segment.parent.name in status.out, status.text
    assert "log directory offline" not in broker.log_text()


def run_tool(broker: BrokerProcess, name: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "odradek", name, str(broker.log_directories[0]), *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def repair(broker: BrokerProcess, finding: str) -> None:
    before = run_tool(broker, "verify")
    assert before.returncode == 1 and finding in before.stdout, before.stdout + before.stderr
    for result in (run_tool(broker, "repair", "--execute"), run_tool(broker, "verify")):
        assert "Input/output error" not in result.stdout + result.stderr, result.stdout + result.stderr
        assert result.returncode == 0 or ".journal.kept" in result.stdout, result.stdout + result.stderr


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("index", [0, 1], ids=["sealed", "active"])
def test_consumer_finds_damage_that_survives_a_restart_and_is_repaired(
    broker: BrokerProcess, disk: FlakyDisk, index: int
) -> None:
    segment = start_filled(broker)[index]
    original = segment.read_bytes()
    lost = break_batches(disk, segment)
    wait_for_damage(broker, segment, lambda: find_unreadable(broker))
    append(broker, range(COUNT, COUNT + 1))
    assert find_unreadable(broker, COUNT + 1) == lost
    broker.kill()
    disk.drop_cached(segment)
    broker.start()
    wait_for_damage(broker, segment)
    assert find_unreadable(broker, COUNT + 1) == lost
    assert broker.stop() == 0
    repair(broker, f"{segment}:")
    broker.start()
    assert find_unreadable(broker, COUNT + 1) == lost
    disk.heal()
    [saved] = segment.parent.glob(f"quarantine/*{segment.name}*.original")
    assert saved.read_bytes().startswith(original)


def test_cleaner_finds_damage(broker: BrokerProcess, disk: FlakyDisk) -> None:
    segment = start_filled(broker)[0]
    lost = break_batches(disk, segment)
    cli.run("configs", "--alter", "--topic", "t", "--add-config", "cleanup.policy=compact", bootstrap=broker.bootstrap)
    wait_for_damage(broker, segment)
    eventually(lambda: "uncleanable" in broker.log_text())
    assert find_unreadable(broker) == lost


def test_scrubber_finds_damage_that_retention_deletes(broker: BrokerProcess, disk: FlakyDisk) -> None:
    segment = start_filled(broker)[0]
    assert broker.stop() == 0
    lost = break_batches(disk, segment, 0)
    broker.properties |= {
        "odradek.log.scrub.bytes.per.second": str(1 << 30),
        "log.initial.task.delay.ms": "0",
        "log.retention.check.interval.ms": "100",
    }
    broker.start()
    wait_for_damage(broker, segment)
    assert find_unreadable(broker) == lost
    cli.run("configs", "--alter", "--topic", "t", "--add-config", "retention.bytes=1", bootstrap=broker.bootstrap)
    eventually(lambda: not segment.exists())


def test_move_finds_damage_and_keeps_its_source(broker: BrokerProcess, disk: FlakyDisk, tmp_path: Path) -> None:
    segment = start_filled(broker)[0]
    broker.properties |= log_dirs.log_dirs(disk.path / "data", tmp_path / "other")
    broker.restart()
    lost = break_batches(disk, segment)
    with broker.connect() as client:
        assert log_dirs.move(client, tmp_path / "other", "t") == 0
    wait_for_damage(broker, segment)
    assert find_unreadable(broker) == lost and segment.exists()


def test_scheduled_delivery_continues_after_damage(broker: BrokerProcess, disk: FlakyDisk) -> None:
    broker.start()
    with broker.connect() as client:
        client.create_topic("t", delivery_mode="scheduled")
        due_ms = int(time.time() * 1000) + 3000
        for number in range(10):
            client.append("t", batches.build([Record(create_value(number), timestamp=due_ms + number)]))
    [segment] = broker.log_directories[0].glob("t-0/*.log")
    lost = break_batches(disk, segment, segment.read_bytes().index(create_value(5)))
    wait_for_damage(broker, segment, lambda: find_unreadable(broker, 10))
    assert find_unreadable(broker, 10) == lost


def test_backup_finds_damage(broker: BrokerProcess, disk: FlakyDisk, tmp_path: Path) -> None:
    segment = start_filled(broker)[0]
    lost = break_batches(disk, segment)
    result = backups.try_backup(broker, tmp_path / "backup.tar")
    assert f"t-0 at offsets {min(lost)}-{max(lost)}" in result.stderr
    wait_for_damage(broker, segment)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("position", [BAD_POSITION, -1], ids=["middle", "end"])
def test_recovery_keeps_bytes_that_become_readable_again(broker: BrokerProcess, disk: FlakyDisk, position: int) -> None:
    broker.properties["odradek.log.journal.enable"] = "false"
    [segment] = start_filled(broker, 50)
    broker.kill()
    lost = break_batches(disk, segment, position % segment.stat().st_size)
    broker.start()
    wait_for_damage(broker, segment)
    assert find_unreadable(broker, 50) == lost
    with broker.connect() as client:
        assert client.end_offset("t") >= 50
    assert broker.stop() == 0
    disk.heal()
    broker.start()
    assert not find_unreadable(broker, 50)


def test_journal_overwrites_bad_sectors(broker: BrokerProcess, disk: FlakyDisk) -> None:
    [segment] = start_filled(broker, 50)
    broker.kill()
    original = segment.read_bytes()
    for position in (BAD_POSITION, len(original) - 1):
        disk.break_sector(segment, position)
    broker.start()
    disk.drop_cached(segment)
    assert segment.read_bytes() == original and not find_unreadable(broker, 50)


@pytest.mark.parametrize("is_repaired", [False, True], ids=["startup", "repair"])
@pytest.mark.parametrize("has_lost_power", [False, True], ids=["killed", "power failure"])
def test_journal_loses_only_the_batches_in_its_bad_sector(
    broker: BrokerProcess, disk: FlakyDisk, is_repaired: bool, has_lost_power: bool
) -> None:
    [segment] = start_filled(broker, 20)
    broker.kill()
    [journal] = broker.log_directories[0].glob("*.journal")
    disk.break_sector(journal, journal.read_bytes().index(create_value(10)) + VALUE_BYTES // 2)
    if has_lost_power:
        os.truncate(segment, 15_000)
    if is_repaired:
        repair(broker, "the journal is damaged")
    broker.start()
    assert find_unreadable(broker, 20) == ({10} if has_lost_power else set())
    assert journal.with_suffix(".journal.kept").exists()


@pytest.mark.parametrize("shutdown", ["none", "stop", "kill"])
def test_unreadable_indexes_and_snapshots_are_rebuilt(broker: BrokerProcess, disk: FlakyDisk, shutdown: str) -> None:
    start_filled(broker, 1)
    with broker.connect() as client:
        for numbers in (range(3, 110), range(112, 130)):
            producer = RawProducer(client, "aborter").init()
            assert producer.add_partitions("t", 0) == [0]
            producer.send("t", "aborted")
            assert producer.finish(commit=False) == 0
            wait_for_markers(client, "t")
            append(broker, numbers)
    broker.restart()  # the broker keeps no index page in memory
    if shutdown != "none":
        getattr(broker, shutdown)()
    directory = broker.log_directories[0] / "t-0"
    patterns = ["*index"] if shutdown == "none" else ["*index", "*.snapshot", "*-checkpoint", "flushed-offset"]
    paths = [path for pattern in patterns for path in directory.glob(pattern) if path.stat().st_size]
    for path in paths:
        disk.break_sector(path, 0)
    if shutdown != "none":
        broker.start()

    def is_readable() -> bool:
        with broker.connect() as client:
            results = [client.fetch("t", offset, isolation=1) for offset in (0, 50, 120)]
            by_time = [client.list_offset("t", NOW + offset).offset for offset in (50, 120)]
            return all(result.records for result in results) and by_time == [50, 120]

    eventually(is_readable)
    append(broker, range(130, 131))
    with broker.connect() as client:
        assert [record.offset for record in read_committed(client, "t")] == [0, *range(3, 110), *range(112, 131)]
    assert "log is damaged" not in broker.log_text() and broker.stop() == 0
    for path in directory.glob("*index"):
        disk.drop_cached(path)
        path.read_bytes()


def test_unreadable_files_of_the_log_directory_are_replaced(broker: BrokerProcess, disk: FlakyDisk) -> None:
    start_filled(broker, 1)
    broker.restart()  # writes the checkpoints
    with broker.connect() as client:
        client.create_topic("before")
    broker.kill()
    directory = broker.log_directories[0]
    for path in (directory / "first-flushes", *directory.glob("*-checkpoint"), directory / "t-0/partition.metadata"):
        disk.break_sector(path, 0)
    broker.start()
    with broker.connect() as client:
        client.create_topic("after")
        client.append("after", batches.from_values("v"))
    assert not find_unreadable(broker, 1) and broker.stop() == 0


def test_unreadable_metadata_is_named_and_repaired(broker: BrokerProcess, disk: FlakyDisk) -> None:
    start_filled(broker, 1)
    with broker.connect() as client:
        for number in range(100):
            client.create_topic(f"{number}".ljust(200, "x"))
    assert broker.stop() == 0
    [segment] = broker.log_directories[0].glob("__cluster_metadata-0/*.log")
    disk.break_sector(segment, 3 * BLOCK_BYTES)
    with pytest.raises(BrokerStartupError, match=f"{segment} is corrupt"):
        broker.start()
    result = run_tool(broker, "repair", "--execute", "--accept-metadata-loss")
    assert result.returncode == 0, result.stdout + result.stderr
    broker.start()
    assert not find_unreadable(broker, 1)


def test_coordinator_loads_damaged_offsets_before_and_after_a_repair(broker: BrokerProcess, disk: FlakyDisk) -> None:
    start_filled(broker, 1)
    with broker.connect() as client:
        for number in range(30):
            offsets.commit(client, f"g{number}", "t", 1, metadata="m" * 3000)
    assert broker.stop() == 0
    [segment] = broker.log_directories[0].glob("__consumer_offsets-0/*.log")
    lost = break_batches(disk, segment, 10 * BLOCK_BYTES)

    def find_lost_groups() -> set[int]:
        with broker.connect() as client:
            return {number for number in range(30) if offsets.fetch_committed(client, f"g{number}", "t")[0] != 1}

    broker.start()
    assert find_lost_groups() == lost
    wait_for_damage(broker, segment)
    assert broker.stop() == 0
    repair(broker, f"{segment}:")
    broker.start()
    assert find_lost_groups() == lost
