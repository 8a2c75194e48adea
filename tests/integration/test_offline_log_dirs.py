"""Log directories that fail at startup or at runtime, and duplicate partition directories."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.conftest import REFERENCE_PROPERTIES, address, check_health
from tests.support.brokers.log_dirs import (
    KAFKA_STORAGE_ERROR,
    REPLICA_NOT_AVAILABLE,
    ReplicaInfo,
    create_in,
    describe,
    log_dirs,
    logs_in,
    move,
    new_directories,
    partition_dir_names,
    replica_locations,
    snapshot_tree,
    wait_for_leaders,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.prerequisites import skip_or_fail

PROPERTIES = {
    "log.flush.offset.checkpoint.interval.ms": "500",
    "log.flush.start.offset.checkpoint.interval.ms": "500",
    "replica.high.watermark.checkpoint.interval.ms": "500",
    "offsets.topic.num.partitions": "1",
}
# Retriable errors: KAFKA_STORAGE_ERROR, LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER.
OFFLINE_ERRORS = {56, 5, 6}
CLEAN_EXITS = {0, 143}
CLEAN_MARKER = ".kafka_cleanshutdown"
MIB = 1 << 20
FULL_AFTER_MIB = 24
EXIT_TIMEOUT_S = 15


def start_broker(broker_factory: BrokerFactory, *directories: Path) -> BrokerProcess:
    reference = REFERENCE_PROPERTIES if is_reference_run() else {}
    return broker_factory({**PROPERTIES, **reference, **log_dirs(*directories)})


def values(client: RawClient, topic: str, partition: int = 0) -> list[bytes | None]:
    return [record.value for record in batches.parse_records(client.fetch_all(topic, partition))]


def check_partition_offline(client: RawClient, topic: str, partition: int) -> None:
    """Assert that every request for the partition fails instead of showing an empty log."""
    assert client.produce(topic, batches.from_values("refused"), partition).error_code in OFFLINE_ERRORS
    fetched = client.fetch(topic, 0, partition)
    assert (fetched.error_code in OFFLINE_ERRORS, fetched.records or b"") == (True, b"")
    for timestamp in (-1, -2, 0):
        assert client.list_offset(topic, timestamp, partition).error_code in OFFLINE_ERRORS


def check_directory_offline(client: RawClient, directory: Path, *healthy: Path) -> None:
    described = describe(client)
    assert described.keys() == {str(path) for path in (directory, *healthy)}
    assert {path for path, result in described.items() if result.error_code} == {str(directory)}
    offline = described[str(directory)]
    assert (offline.error_code, offline.topics) == (KAFKA_STORAGE_ERROR, [])
    assert (offline.total_bytes, offline.usable_bytes) == (-1, -1)


def discard_expected_errors(broker: BrokerProcess) -> None:
    """Stop the broker and clear its log, so that teardown ignores the expected errors."""
    broker.close()
    broker.log_path.write_text("")


def populate_directories(broker: BrokerProcess, a: Path, b: Path) -> None:
    """Create a topic with one non-empty partition in each directory."""
    with RawClient(address(broker)) as client:
        create_in(client, "t", a, b)
        for partition in range(2):
            client.append("t", batches.from_values(f"before-{partition}"), partition)


def test_directory_replaced_by_file_is_offline(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    backup = tmp_path / "away"
    broker = start_broker(broker_factory, a, b)
    populate_directories(broker, a, b)
    broker.stop()
    b.rename(backup)
    b.write_bytes(b"not mounted")
    broker.start()
    with RawClient(address(broker)) as client:
        eventually(lambda: client.list_offset("t", -1).error_code == 0)
        assert client.append("t", batches.from_values("meanwhile")) == 1
        check_partition_offline(client, "t", 1)
        check_directory_offline(client, b, a)
        assert move(client, b, "t") == KAFKA_STORAGE_ERROR
        assert move(client, a, "t", 1) == REPLICA_NOT_AVAILABLE
        client.create_topic("new", 3)
        assert all(list(replica_locations(client, "new", partition)) == [str(a)] for partition in range(3))
        client.append("new", batches.from_values("new"), 1)
        check_partition_offline(client, "t", 1)
    check_health(broker)
    assert broker.stop() in CLEAN_EXITS
    assert (a / CLEAN_MARKER).exists()
    assert b.read_bytes() == b"not mounted"

    b.unlink()
    backup.rename(b)
    broker.start()
    wait_for_leaders(broker, "t", 2)
    with RawClient(address(broker)) as client:
        assert values(client, "t", 0) == [b"before-0", b"meanwhile"]
        assert values(client, "t", 1) == [b"before-1"]
        client.append("t", batches.from_values("after"), 1)
        described = describe(client)
        assert all(result.error_code == 0 for result in described.values())
        assert ("t", 1) in logs_in(described[str(b)])
        assert not logs_in(described[str(a)]).keys() & logs_in(described[str(b)]).keys()
    assert not list(b.glob("new-*"))
    discard_expected_errors(broker)


def test_startup_fails_if_all_directories_are_offline(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    populate_directories(broker, a, b)
    broker.stop()
    for path in (a, b):
        path.rename(path.with_suffix(".away"))
        path.write_bytes(b"not mounted")
    broker.launch()
    assert broker.wait(timeout_s=EXIT_TIMEOUT_S) != 0
    assert {a.read_bytes(), b.read_bytes()} == {b"not mounted"}
    broker.log_path.write_text("")


def test_directory_removed_at_runtime_goes_offline(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    populate_directories(broker, a, b)
    with RawClient(address(broker)) as client:

        def is_offline() -> bool:
            shutil.rmtree(b, ignore_errors=True)
            client.produce("t", batches.from_values("?"), 1)
            return describe(client)[str(b)].error_code == KAFKA_STORAGE_ERROR

        eventually(is_offline, what="the directory to go offline")
        eventually(lambda: client.produce("t", batches.from_values("?"), 1).error_code in OFFLINE_ERRORS)
        check_partition_offline(client, "t", 1)
        check_directory_offline(client, b, a)
        assert move(client, b, "t") == KAFKA_STORAGE_ERROR
        assert move(client, a, "t", 1) == KAFKA_STORAGE_ERROR
        assert client.append("t", batches.from_values("after"), 0) == 1
        assert values(client, "t", 0) == [b"before-0", b"after"]
        client.create_topic("new", 3)
        assert all(list(replica_locations(client, "new", partition)) == [str(a)] for partition in range(3))
    check_health(broker)
    assert broker.stop() in CLEAN_EXITS
    assert (a / CLEAN_MARKER).exists()
    assert not (b / CLEAN_MARKER).exists()
    discard_expected_errors(broker)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a small tmpfs, or skip the test if mounting is not permitted."""
    disk = tmp_path / "small"
    disk.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={FULL_AFTER_MIB}m", "tmpfs", str(disk)], check=False, capture_output=True
    )
    if result.returncode != 0:
        skip_or_fail(f"cannot mount a tmpfs: {result.stderr.decode().strip()}")
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


def test_full_disk_loses_no_acknowledged_records(
    small_disk: Path, broker_factory: BrokerFactory, tmp_path: Path
) -> None:
    a, b = tmp_path / "disk-0", small_disk / "disk-1"
    broker = start_broker(broker_factory, a, b)
    (small_disk / "ballast").write_bytes(bytes(4 * MIB))
    populate_directories(broker, a, b)
    acknowledged = [b"before-1"]
    with RawClient(address(broker)) as client:
        for number in range(FULL_AFTER_MIB):
            value = b"%06d" % number + bytes(MIB - 200)
            result = client.produce("t", batches.build([Record(value)]), 1)
            if result.error_code:
                break
            assert result.base_offset == len(acknowledged)
            acknowledged.append(value)
        assert result.error_code in OFFLINE_ERRORS
        assert len(acknowledged) > FULL_AFTER_MIB - 12
        client.append("t", batches.from_values("after"), 0)
        client.create_topic("new", 2)
        client.append("new", batches.from_values("new"), 1)
    check_health(broker)
    assert broker.stop() in CLEAN_EXITS
    (small_disk / "ballast").unlink()
    broker.start()
    wait_for_leaders(broker, "t", 2)
    with RawClient(address(broker)) as client:
        assert values(client, "t", 1) == acknowledged
        assert values(client, "t", 0) == [b"before-0", b"after"]
        assert client.append("t", batches.from_values("there is room"), 1) == len(acknowledged)
    discard_expected_errors(broker)


@pytest.mark.parametrize("kept", ["A", "B"])
def test_duplicate_partition_directory_fails_startup(broker_factory: BrokerFactory, tmp_path: Path, kept: str) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        client.append("t", batches.from_values("in both"))
    broker.stop()
    shutil.copytree(a / "t-0", b / "t-0")
    with (b / "t-0" / f"{0:020}.log").open("ab") as log:
        log.write(batches.build([Record(b"in B only")], base_offset=1))
    # Kafka preallocates the index files before it detects the duplicate.
    suffix = ".log" if is_reference_run() else ""
    before = snapshot_tree(a / "t-0", suffix), snapshot_tree(b / "t-0", suffix)
    broker.launch()
    assert broker.wait(timeout_s=EXIT_TIMEOUT_S) != 0
    assert all(any(str(path / "t-0") in line for line in broker.log_text().splitlines()) for path in (a, b))
    assert (snapshot_tree(a / "t-0", suffix), snapshot_tree(b / "t-0", suffix)) == before
    broker.log_path.write_text("")  # discard the expected errors

    kept_dir, removed = (a, b) if kept == "A" else (b, a)
    shutil.rmtree(removed / "t-0")
    broker.start()
    wait_for_leaders(broker, "t")
    with RawClient(address(broker)) as client:
        expected = [b"in both"] if kept == "A" else [b"in both", b"in B only"]
        assert values(client, "t") == expected
        assert replica_locations(client, "t") == {
            str(kept_dir): ReplicaInfo(replica_locations(client, "t")[str(kept_dir)].size, 0, False)
        }
        assert client.append("t", batches.from_values("next")) == len(expected)
    assert (partition_dir_names(kept_dir, "t"), partition_dir_names(removed, "t")) == (["t-0"], [])
    check_health(broker)
