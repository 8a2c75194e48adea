"""Copying segments to the remote tier, and each reason for deleting them there."""

from __future__ import annotations

import itertools
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from odradek.storage.remote.layout import (
    TopicDescriptor,
    decode_manifest,
    decode_topic_descriptor,
    encode_topic_descriptor,
    topic_prefix,
)
from tests.support.brokers import log_dirs
from tests.support.brokers.lost_broker import restore
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    BATCH_BYTES,
    append_numbered,
    create_tiered_topic,
    fill_segments,
    local_base_offsets,
    read_numbered,
    remote_base_offsets,
    remote_objects,
    store_directory,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients import cli
from tests.support.clients.admin import BROKER, DELETE, SET, delete_records, incremental_alter_configs, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

PROPERTIES = {"odradek.remote.orphan.sweep.interval.ms": "100"}
EXPECTED_ERRORS = ("cannot copy segment partition=damaged", "log is damaged partition=damaged")
KAFKA_STORAGE_ERROR = 56
COPY_QUOTA = "remote.log.manager.copy.max.bytes.per.second"
LONG_QUOTA_WINDOWS = {"remote.log.manager.copy.quota.window.size.seconds": "3600"}
"""With a quota of 1, a copy then stops after its first read."""


@pytest.fixture
def topic(broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]) -> str:
    """A topic with one record per segment. Offsets 0 to 3 are only in the remote tier, and offset 4 is local."""
    name = make_name()
    create_numbered(broker, client, name)
    return name


def create_numbered(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    create_tiered_topic(client, topic, segment_ms="1")
    wait_until_remote_only(broker, topic, append_numbered(client, topic, 5))


def connect_to(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def wait_for_remote_segments(broker: BrokerProcess, topic: str, base_offsets: list[int]) -> None:
    """Wait until the store has the three objects of these segments, and no others."""
    expected = sorted(base_offsets * 3)
    eventually(lambda: sorted(int(path.name[:20]) for path in remote_objects(broker, topic, "0/*")) == expected)


def wait_for_other_copy(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Copy and delete the segments of another topic, as a barrier for earlier background work."""
    create_numbered(broker, client, f"{topic}.other")
    client.delete_topic(f"{topic}.other")
    eventually(lambda: not remote_objects(broker, f"{topic}.other"))


@contextmanager
def store_outage(broker: BrokerProcess) -> Iterator[None]:
    store = store_directory(broker)
    store.rename(store.with_name("unmounted"))
    try:
        yield
    finally:
        store.with_name("unmounted").rename(store)


def set_copy_quota(client: RawClient, bytes_per_second: int | None) -> None:
    change = (COPY_QUOTA, DELETE, None) if bytes_per_second is None else (COPY_QUOTA, SET, str(bytes_per_second))
    assert incremental_alter_configs(client, "1", [change], resource_type=BROKER).error_code == 0


def read_descriptor(broker: BrokerProcess, topic: str) -> TopicDescriptor:
    [path] = remote_objects(broker, topic, "topic.json")
    return decode_topic_descriptor(path.read_bytes())


def test_sealed_segments_are_copied_and_deleted_locally(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]
):
    topic = make_name()
    topic_id = create_tiered_topic(client, topic, 2)
    for partition in range(2):
        wait_until_remote_only(broker, topic, fill_segments(client, topic, 3, partition), partition)
        assert remote_base_offsets(broker, topic, partition) == [0, 2, 4]
        assert local_base_offsets(broker, topic, partition) == [6]
        assert client.start_offset(topic, partition) == 0
        data = b"".join(path.read_bytes() for path in remote_objects(broker, topic, f"{partition}/*.log"))
        assert [batch.next_offset for batch in batches.parse(data)] == [1, 2, 3, 4, 5, 6]
    segment = decode_manifest(remote_objects(broker, topic, "1/*.rsm-manifest")[1].read_bytes()).segment
    assert (segment.partition, segment.end_offset, segment.size) == ((topic_id, topic, 1), 4, 2 * BATCH_BYTES)
    assert read_descriptor(broker, topic).log_start_offsets == (0, 0)


def test_a_roll_triggers_the_copy_and_the_copy_local_retention(broker_factory: BrokerFactory, tmp_path: Path):
    intervals = dict.fromkeys(("remote.log.manager.task.interval.ms", "log.retention.check.interval.ms"), "3600000")
    broker = broker_factory(tiered_properties(tmp_path / "store") | intervals)
    with connect_to(broker) as client:
        create_numbered(broker, client, "t")
        client.delete_topic("t")
        eventually(lambda: not remote_objects(broker, "t"))


def test_existing_segments_are_copied_when_tiering_is_enabled(broker, client: RawClient, make_name):
    client.create_topic(topic := make_name(), segment_ms="1")
    append_numbered(client, topic, 4)
    assert delete_records(client, topic, 1).error_code == 0
    set_configs(client, topic, remote_storage_enable="true", local_retention_bytes="1")
    wait_until_remote_only(broker, topic, 3)
    assert remote_base_offsets(broker, topic) == [1, 2]
    assert read_numbered(client, topic) == range(1, 4)


@pytest.mark.parametrize("limit", ["retention_bytes", "retention_ms"])
def test_total_retention_deletes_remote_segments(broker, client: RawClient, topic: str, limit: str):
    if limit == "retention_bytes":
        set_configs(client, topic, retention_bytes=str(3 * len(client.fetch(topic, 4).records)))
        remaining = [2, 3]
    else:
        set_configs(client, topic, retention_ms="1000")  # the active segment rolls, is copied and expires too
        remaining = []
    start = min(remaining, default=5)
    eventually(lambda: client.start_offset(topic) == start)
    wait_for_remote_segments(broker, topic, remaining)
    assert read_numbered(client, topic) == range(start, 5)
    assert read_descriptor(broker, topic).log_start_offsets == (start,)


def test_delete_records_deletes_whole_remote_segments(broker, client: RawClient, make_name):
    create_tiered_topic(client, topic := make_name())
    wait_until_remote_only(broker, topic, fill_segments(client, topic, 3))
    assert delete_records(client, topic, 3).low_watermark == 3
    wait_for_remote_segments(broker, topic, [2, 4])
    assert read_descriptor(broker, topic).log_start_offsets == (3,)


def test_the_descriptor_follows_configs_and_partitions(broker, client: RawClient, topic: str):
    set_configs(client, topic, retention_ms=str(10**14))
    request = [{"name": topic, "count": 2, "assignments": None}]
    assert client.request("create_partitions", 3, topics=request, timeout_ms=15000).results[0].error_code == 0
    eventually(lambda: read_descriptor(broker, topic).log_start_offsets == (0, 0))
    descriptor = read_descriptor(broker, topic)
    assert descriptor.configs["retention.ms"] == descriptor.retention_configs["retention.ms"] == str(10**14)
    wait_until_remote_only(broker, topic, append_numbered(client, topic, 2, partition=1), partition=1)


def test_a_recreated_topic_sees_none_of_the_deleted_segments(broker, client: RawClient, topic: str):
    client.delete_topic(topic)
    topic_id = create_tiered_topic(client, topic, segment_ms="1")
    wait_until_remote_only(broker, topic, append_numbered(client, topic, 2))
    wait_for_remote_segments(broker, topic, [0])
    assert read_descriptor(broker, topic).topic_id == topic_id
    assert read_numbered(client, topic) == range(2)


def test_copy_disable_keeps_both_tiers(broker, client: RawClient, topic: str):
    set_configs(client, topic, remote_log_copy_disable="true", local_retention_bytes="-2")
    append_numbered(client, topic, 2)
    wait_for_other_copy(broker, client, topic)
    assert (remote_base_offsets(broker, topic), local_base_offsets(broker, topic)) == ([0, 1, 2, 3], [4, 5, 6])
    assert read_numbered(client, topic) == range(7)
    set_configs(client, topic, remote_log_copy_disable="false")
    wait_for_remote_segments(broker, topic, [0, 1, 2, 3, 4, 5])


@pytest.mark.parametrize("is_enabled_again", [False, True])
def test_delete_on_disable_deletes_the_remote_tier(broker, client: RawClient, topic: str, is_enabled_again: bool):
    set_configs(client, topic, remote_storage_enable="false", remote_log_delete_on_disable="true")
    if is_enabled_again:
        set_configs(client, topic, remote_storage_enable="true")
    append_numbered(client, topic, 2)
    if is_enabled_again:
        wait_for_remote_segments(broker, topic, [4, 5])
        assert read_descriptor(broker, topic).log_start_offsets == (4,)
    else:
        eventually(lambda: not remote_objects(broker, topic))
    assert read_numbered(client, topic) == range(4, 7)


def test_nothing_is_deleted_locally_during_an_outage(broker, client: RawClient, topic: str):
    with store_outage(broker):
        append_numbered(client, topic, 3)
        eventually(lambda: f"cannot copy segment partition={topic}-0" in broker.log_text())
        assert local_base_offsets(broker, topic) == [4, 5, 6, 7]
    wait_until_remote_only(broker, topic, 7)
    wait_for_remote_segments(broker, topic, list(range(7)))
    assert read_numbered(client, topic) == range(8)


def test_deletions_during_an_outage_complete_after_a_crash(broker: BrokerProcess):
    with connect_to(broker) as client:
        for topic in ("deleted", "disabled"):
            create_numbered(broker, client, topic)
        with store_outage(broker):
            set_configs(client, "disabled", remote_storage_enable="false", remote_log_delete_on_disable="true")
            set_configs(client, "disabled", remote_storage_enable="true", remote_log_delete_on_disable="false")
            client.delete_topic("deleted")
            broker.kill()
    broker.start()
    eventually(lambda: not remote_objects(broker, "deleted"))
    wait_for_remote_segments(broker, "disabled", [])
    with connect_to(broker) as client:
        assert read_numbered(client, "disabled") == range(4, 5)


def test_a_broker_whose_segments_were_all_deleted_starts_no_new_store(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(store := tmp_path / "store"))
    with connect_to(broker) as client:
        wait_for_other_copy(broker, client, "t")
    broker.stop()
    store.rename(tmp_path / "unmounted")
    store.mkdir()
    broker.start()
    [content] = eventually(lambda: re.findall(r"with the content (\{.*\})", broker.log_text())[:1])
    assert not list(store.iterdir())
    (tmp_path / "staged").write_text(content)
    (tmp_path / "staged").rename(store / "cluster.json")
    with connect_to(broker) as client:
        create_numbered(broker, client, "t")


def test_a_deletion_that_the_catalog_missed_is_found_in_the_metadata_log(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(tmp_path / "store"))
    with connect_to(broker) as client:
        create_numbered(broker, client, "t")
    broker.stop()
    backup = shutil.copytree(broker.data_directory, tmp_path / "backup")
    with store_outage(broker):
        broker.start()
        with connect_to(broker) as client:
            client.delete_topic("t")
        broker.stop()
    metadata = "__cluster_metadata-0"
    shutil.rmtree(backup / metadata)
    shutil.copytree(broker.data_directory / metadata, backup / metadata)
    shutil.rmtree(broker.data_directory)
    shutil.copytree(backup, broker.data_directory)
    broker.start()
    eventually(lambda: not remote_objects(broker, "t"))


def test_a_topic_missing_from_rolled_back_metadata_keeps_its_segments(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(tmp_path / "store") | PROPERTIES)
    metadata = broker.data_directory / "__cluster_metadata-0"
    with connect_to(broker) as client:
        create_numbered(broker, client, "earlier")  # creates the catalog's topic
        backup = shutil.copytree(metadata, tmp_path / "backup")
        create_numbered(broker, client, "t")
    broker.stop()
    objects = remote_objects(broker, "t")
    shutil.rmtree(metadata)
    shutil.copytree(backup, metadata)
    broker.start()
    with connect_to(broker) as client:
        assert "t" not in client.topic_names()
        wait_for_other_copy(broker, client, "t")
    wait_for_sweep(broker, "earlier")
    assert remote_objects(broker, "t") == objects

    broker.stop()
    live_prefix, stray_prefix = (remote_objects(broker, name, "topic.json")[0].parent.name for name in ("earlier", "t"))
    assert restore(broker, "--delete-stray", live_prefix).code == 2
    assert restore(broker, "--delete-stray", stray_prefix).code == 0
    broker.start()
    eventually(lambda: not remote_objects(broker, "t"))
    with connect_to(broker) as client:
        assert read_numbered(client, "earlier") == range(5)


def wait_for_metadata_snapshot(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Create a topic, and change the metadata until a snapshot contains it."""
    client.create_topic(topic)

    numbers = itertools.count()

    def has_snapshot() -> bool:
        client.create_topic(f"{topic}-{next(numbers)}")
        snapshots = broker.data_directory.glob("__cluster_metadata-0/*.checkpoint")
        return any(topic.encode() in path.read_bytes() for path in snapshots)

    eventually(has_snapshot)


def test_no_metadata_snapshot_hides_a_deletion_from_the_catalog(broker_factory: BrokerFactory, tmp_path: Path):
    snapshots = {"metadata.log.max.snapshot.interval.ms": "20"}
    broker = broker_factory(tiered_properties(tmp_path / "store") | snapshots)
    with connect_to(broker) as client:
        create_numbered(broker, client, "t")
    broker.stop()
    [catalog] = broker.data_directory.glob("__remote_log_metadata-0/*.log")
    content = catalog.read_bytes()
    catalog.write_bytes(content[:100] + bytes([content[100] ^ 1]) + content[101:])
    broker.start()
    with connect_to(broker) as client:
        client.create_topic("local")
        client.delete_topic("local")
        wait_for_metadata_snapshot(broker, client, "marker")
        client.delete_topic("t")
    changes = iter(range(500))
    for _ in range(2):  # the deletion is pending in memory, and then only in the metadata log
        with connect_to(broker) as client:
            while "postponed" not in broker.log_text():
                client.create_topic(f"change-{next(changes)}")
        assert broker.log_text().count("metadata snapshot postponed") == 1
        broker.restart()
    broker.stop()
    assert remote_objects(broker, "t")
    catalog.write_bytes(content)
    cli.run("repair", str(broker.data_directory), "--execute")
    broker.log_path.unlink()
    broker.start()
    eventually(lambda: not remote_objects(broker, "t"))


def test_an_outdated_descriptor_that_arrives_late_is_replaced(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(tmp_path / "store"))  # without frequent sweeps
    with connect_to(broker) as client:
        create_numbered(broker, client, "t")
        [path] = remote_objects(broker, "t", "topic.json")
        (tmp_path / "late").write_bytes(path.read_bytes())
        assert delete_records(client, "t", 2).error_code == 0
    wait_for_remote_segments(broker, "t", [2, 3])
    (tmp_path / "late").rename(path)
    eventually(lambda: read_descriptor(broker, "t").log_start_offsets == (2,))


def test_a_log_that_ends_before_its_remote_tier_never_reuses_offsets(tmp_path: Path, request: pytest.FixtureRequest):
    broker = BrokerProcess(tmp_path, tiered_properties(tmp_path / "store"))
    request.addfinalizer(broker.close)
    broker.start()
    with connect_to(broker) as client:
        for topic in ("emptied", "deleted"):
            create_numbered(broker, client, topic)
    broker.stop()
    for path in broker.data_directory.glob("*-checkpoint"):
        path.unlink()
    for topic in ("emptied", "deleted"):  # as if restored from an old backup
        for path in broker.data_directory.glob(f"{topic}-0/*"):
            if path.name != "partition.metadata":
                path.unlink()
        (broker.data_directory / f"{topic}-0" / f"{0:020}.log").write_bytes(batches.from_values("0"))
    broker.start()
    with connect_to(broker) as client:
        assert client.produce("emptied", batches.from_values("1")).error_code == KAFKA_STORAGE_ERROR
        client.delete_topic("deleted")
        eventually(lambda: not remote_objects(broker, "deleted"))
        create_numbered(broker, client, "deleted")
    broker.stop()
    for path in broker.data_directory.glob("emptied-0/0*"):
        path.unlink()
    cli.run("repair", str(broker.data_directory), "--execute")
    broker.start()
    with connect_to(broker) as client:
        wait_until_remote_only(broker, "emptied", append_numbered(client, "emptied", 2))
        assert read_numbered(client, "emptied") == range(6)


def test_a_damaged_segment_blocks_only_its_partition(broker: BrokerProcess, client: RawClient):
    client.create_topic("damaged", segment_ms="1")
    append_numbered(client, "damaged", 4)
    path = broker.data_directory / "damaged-0" / f"{1:020}.log"
    path.write_bytes(path.read_bytes()[:-2] + b"x\0")
    set_configs(client, "damaged", remote_storage_enable="true", local_retention_bytes="1")
    eventually(lambda: all(text in broker.log_text() for text in EXPECTED_ERRORS))
    wait_for_other_copy(broker, client, "damaged")
    wait_for_remote_segments(broker, "damaged", [0])
    assert local_base_offsets(broker, "damaged") == [1, 2, 3]


def test_a_throttled_copy_survives_a_log_directory_move(broker_factory: BrokerFactory, tmp_path: Path):
    source, destination = log_dirs.new_directories(tmp_path, 2)
    broker = broker_factory(
        tiered_properties(tmp_path / "store") | log_dirs.log_dirs(source, destination) | LONG_QUOTA_WINDOWS
    )
    with connect_to(broker) as client:
        configs = {"remote_storage_enable": "true", "local_retention_bytes": "1", "segment_bytes": str(4 << 20)}
        log_dirs.create_in(client, "t", source, **configs)
        set_copy_quota(client, 1)
        end_offset = fill_segments(client, "t", 5)
        expected = client.fetch_all("t")
        eventually(lambda: remote_objects(broker, "t") and list(store_directory(broker).glob(".staging-*")))
        assert log_dirs.move(client, destination, "t") == 0
        log_dirs.wait_until_only_in(client, destination, "t")
        eventually(lambda: not list(source.glob("t-0*")))
        assert not remote_base_offsets(broker, "t")
        set_copy_quota(client, None)
        wait_until_remote_only(broker, "t", end_offset)
        [copied] = remote_objects(broker, "t", "0/*.log")
        assert copied.read_bytes() + client.fetch_all("t", offset=end_offset) == expected


def test_shutdown_does_not_wait_for_a_copy(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(tmp_path / "store") | LONG_QUOTA_WINDOWS | {COPY_QUOTA: "1"})
    with connect_to(broker) as client:
        create_tiered_topic(client, "t", segment_bytes=str(8 << 20))
        end_offset = fill_segments(client, "t", 10)
    eventually(lambda: remote_objects(broker, "t") and list(store_directory(broker).glob(".staging-*")))
    assert broker.stop() == 0
    assert not remote_base_offsets(broker, "t")
    del broker.properties[COPY_QUOTA]
    broker.start()
    wait_until_remote_only(broker, "t", end_offset)
    wait_for_remote_segments(broker, "t", [0])


def wait_for_sweep(broker: BrokerProcess, topic: str) -> None:
    """Wait for a whole sweep, by having an orphaned descriptor deleted repeatedly."""
    orphan = read_descriptor(broker, topic)._replace(topic_id=bytes(16))
    for _ in range(3):
        (staged := broker.directory / "staged").mkdir()
        (staged / "topic.json").write_bytes(encode_topic_descriptor(orphan))
        path = staged.rename(store_directory(broker) / topic_prefix(topic, orphan.topic_id))
        eventually(lambda path=path: not path.exists())


def test_the_sweep_deletes_only_objects_of_this_cluster(broker: BrokerProcess, client: RawClient, topic: str):
    store, descriptor = store_directory(broker), read_descriptor(broker, topic)
    expired = {path: path.read_bytes() for path in remote_objects(broker, topic, f"0/{0:020}-*")}
    assert delete_records(client, topic, 1).error_code == 0
    wait_for_remote_segments(broker, topic, [1, 2, 3])
    live = remote_objects(broker, topic)

    def describe(name: str, cluster_id: str = descriptor.cluster_id) -> dict[Path, bytes]:
        content = encode_topic_descriptor(descriptor._replace(topic=name, topic_id=bytes(16), cluster_id=cluster_id))
        return {store / topic_prefix(name, bytes(16)) / "topic.json": content}

    foreign_name = f"0/{0:020}-{'A' * 22}.log"
    orphans = expired | describe("gone")
    unknown = {
        store / "notes.txt": b"",
        store / topic_prefix(topic, descriptor.topic_id) / foreign_name: b"another writer",
        store / topic_prefix("newer", bytes(16)) / foreign_name: b"written after the backup that the broker runs on",
        store / topic_prefix("corrupt", bytes(16)) / "topic.json": b"{",
        **describe("newer"),
        **describe("foreign", "another cluster"),
    }
    for path, content in (unknown | orphans).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    eventually(lambda: not any(path.exists() for path in orphans))
    wait_for_sweep(broker, topic)
    assert all(path.exists() for path in (*unknown, *live))
