"""The broker keeps working during a backup, and a fault ends the backup instead of the service."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from odradek.broker.web.backup import CHUNK_TIMEOUT_S
from tests.support.brokers import log_dirs, lost_broker, tiered
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import cli
from tests.support.clients.admin import delete_records
from tests.support.clients.backups import (
    BALLAST,
    back_up,
    fill_ballast,
    list_retained_files,
    pause_backup,
    restore,
    try_backup,
)
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults import mounts
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.prerequisites import skip_or_fail

EAGER_MAINTENANCE = {
    "odradek.deleted.topic.retention.ms": "0",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "100",
    "log.cleaner.backoff.ms": "100",
    "log.segment.delete.delay.ms": "0",
    "log.retention.ms": "-1",  # the records have timestamps in the past
}
STALL_MARKS = (pytest.mark.full, pytest.mark.timeout(CHUNK_TIMEOUT_S + 300))


def start_with_ballast(broker: BrokerProcess) -> RawClient:
    broker.start()
    client = broker.connect()
    log_dirs.create_in(client, BALLAST, broker.log_directories[0])
    fill_ballast(client)
    return client


def retain_deleted_topic(broker: BrokerProcess, client: RawClient) -> None:
    client.delete_topic(BALLAST)
    eventually(lambda: list_retained_files(broker))


def overwrite_key(client: RawClient, topic: str) -> None:
    """Roll two segments with the same key, and wait until the cleaner has removed all earlier records."""
    start = client.end_offset(topic)
    for offset in (start, start + 1):
        client.append(topic, batches.build([Record(b"%d" % offset, b"key", timestamp=1_700_000_000_000 + offset * 9)]))
    eventually(lambda: batches.parse_records(client.fetch_all(topic))[0].offset == start)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("disk", [0, 1], ids=["metadata disk", "isolated disk"])
def test_files_of_the_cut_outlast_all_maintenance(broker_factory: BrokerFactory, tmp_path: Path, disk: int) -> None:
    directories = log_dirs.new_directories(tmp_path, 2)
    broker, home = broker_factory(EAGER_MAINTENANCE | log_dirs.log_dirs(*directories), start=False), directories[disk]
    with start_with_ballast(broker) as client:
        for topic in ("trimmed", "moved", "recreated"):
            log_dirs.create_in(client, topic, home, segment_ms="1")
            tiered.append_numbered(client, topic, 4)
        compaction = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": "0", "file_delete_delay_ms": "60000"}
        log_dirs.create_in(client, "compacted", home, segment_ms="1", **compaction)
        overwrite_key(client, "compacted")
        expected = {topic: client.fetch_all(topic) for topic in ("trimmed", "moved", "recreated", "compacted")}

        with pause_backup(broker) as backup:
            assert "another backup" in try_backup(broker, tmp_path / "second.tar").stderr
            for _ in range(3):  # each pass overwrites the `.deleted` files of the previous one
                overwrite_key(client, "compacted")
            assert delete_records(client, "trimmed", 3).error_code == 0
            for directory in (directories[1 - disk], home):
                assert log_dirs.move(client, directory, "moved") == 0
                log_dirs.wait_until_only_in(client, directory, "moved")
                tiered.append_numbered(client, "moved", 1)
            client.delete_topic("recreated")
            log_dirs.create_in(client, "recreated", home)
            client.append("recreated", batches.from_values("other"))
            eventually(lambda: not [*home.glob("[mr]*-delete"), *home.glob("trimmed-0/*.deleted")])
            eventually(lambda: tiered.local_base_offsets(broker, "trimmed") == [3])
            assert list_retained_files(broker)
            backup.finish(tmp_path / "backup.tar")
    assert not list(home.glob("__backup*"))
    restore(
        tmp_path / "backup.tar",
        copy := broker_factory({"log.cleaner.enable": "false", "log.retention.ms": "-1"}, start=False),
    )
    copy.start()
    with copy.connect() as client:
        assert {topic: client.fetch_all(topic) for topic in expected} == expected


@pytest.mark.parametrize("ending", ["disconnect", "shutdown", "crash", pytest.param("stall", marks=STALL_MARKS)])
def test_unfinished_backup_leaves_no_files(broker_factory: BrokerFactory, tmp_path: Path, ending: str) -> None:
    broker, path = broker_factory(EAGER_MAINTENANCE, start=False), tmp_path / "backup.tar"
    with start_with_ballast(broker) as client, pause_backup(broker) as backup:
        retain_deleted_topic(broker, client)
        if ending == "disconnect":
            backup.process.kill()
        elif ending != "stall":
            assert broker.stop() == 0 if ending == "shutdown" else broker.kill() is None
            broker.start()
        eventually(lambda: not list(broker.data_directory.glob("__backup*")), timeout_s=CHUNK_TIMEOUT_S + 30)
        if ending != "disconnect":
            assert "incomplete" in backup.finish(path, status=1)
            assert "incomplete" in cli.run_expecting_error("backup", "verify", str(path))
    eventually(lambda: try_backup(broker, path).returncode == 0)


def test_offline_directory_fails_the_backup(tmp_path: Path) -> None:
    directories, path = log_dirs.new_directories(tmp_path, 2), tmp_path / "backup.tar"
    broker = BrokerProcess(tmp_path / "broker", log_dirs.log_dirs(*directories))
    try:
        with start_with_ballast(broker), pause_backup(broker) as backup:
            log_dirs.remove_while_in_use(directories[1])
            eventually(lambda: "log directory offline" in broker.log_text())
            assert f"{directories[1]} is offline" in backup.finish(path, status=1)
        assert f"{directories[1]} is offline" in try_backup(broker, path).stderr
    finally:
        broker.close()


@pytest.mark.external
def test_disk_space_has_priority_over_a_backup(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    if reason := mounts.unavailable_reason():
        skip_or_fail(reason)
    with mounts.mounted(tmp_path / "disk", size_bytes=128 * mounts.MIB) as disk:
        broker = broker_factory(EAGER_MAINTENANCE | log_dirs.log_dirs(disk.path / "data"), start=False)
        try:
            with start_with_ballast(broker) as client:
                client.create_topic("t")
                disk.fill()
                eventually(lambda: "log directory full" in broker.log_text())
                back_up(broker, tmp_path / "full.tar")  # a full disk alone does not prevent a backup
                disk.free()
                eventually(lambda: "has free space again" in broker.log_text())
                with pause_backup(broker) as backup:
                    retain_deleted_topic(broker, client)
                    disk.fill()
                    eventually(lambda: not list_retained_files(broker))
                    eventually(lambda: client.produce("t", batches.from_values("accepted")).error_code == 0)
                    assert "needs the disk space" in backup.finish(tmp_path / "backup.tar", status=1)
        finally:
            broker.close()


@pytest.mark.external
def test_archive_does_not_fill_its_volume(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    if reason := mounts.unavailable_reason():
        skip_or_fail(reason)
    broker = broker_factory(EAGER_MAINTENANCE, start=False)
    with mounts.mounted(tmp_path / "disk", size_bytes=16 * mounts.MIB) as disk, start_with_ballast(broker):
        assert "the backup needs" in try_backup(broker, disk.path / "backup.tar").stderr
        assert not list(disk.path.glob("backup*"))


def test_restored_copy_only_reads_the_object_store(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    store, path = tmp_path / "store", tmp_path / "backup.tar"
    original = broker_factory(tiered.tiered_properties(store))
    with original.connect() as client:
        tiered.create_tiered_topic(client, "t", segment_ms="1")
        tiered.wait_until_remote_only(original, "t", tiered.append_numbered(client, "t", 4))
    assert f"the older records of t are only in {store.as_uri()}" in back_up(original, path)
    with original.connect() as client:
        tiered.wait_until_remote_only(original, "t", tiered.append_numbered(client, "t", 4))
    original.stop()
    shutil.rmtree(store / "claims")  # the copy must not depend on another broker's claim
    copy = BrokerProcess(tmp_path / "copy", tiered.tiered_properties(store))
    assert "--take-over" in restore(path, copy)
    before = lost_broker.read_tree(store), {each: each.stat().st_mtime_ns for each in store.rglob("*")}
    try:
        copy.start()
        with copy.connect() as client:
            tiered.append_numbered(client, "t", 2)
            assert tiered.read_numbered(client, "t") == range(6)
            assert delete_records(client, "t", 2).error_code == 0
        failures = ("cannot copy segment", "cannot update or delete remote objects")
        eventually(lambda: all(text in copy.log_text() for text in failures))
        copy.stop()
        assert (lost_broker.read_tree(store), {each: each.stat().st_mtime_ns for each in store.rglob("*")}) == before

        assert lost_broker.restore(copy, "--take-over").code == 0
        copy.start()
        eventually(lambda: tiered.remote_base_offsets(copy, "t") == [2, 3, 4, 4, 5, 6])  # three are the original's
    finally:
        copy.close()
