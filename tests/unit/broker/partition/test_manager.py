"""Hosted partitions track the metadata across deletions, restarts and directory failures."""

from __future__ import annotations

import asyncio
import gc
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.metadata.image import (
    MetadataDelta,
    MetadataImage,
    PartitionImage,
    TopicImage,
    iter_partition_deltas,
)
from odradek.broker.partition.errors import NotLeader, PartitionOffline, UnknownPartition
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import DiskBusy, StorageFailure
from odradek.storage.segment.txn_index import AbortedTxn
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost, topic_id_for
from tests.support.harnesses.recording_watcher import RecordingWatcher
from tests.support.sim.logs import purge_deleted_logs
from tests.support.sim.moves import begin_move, catch_up


def batch(value: bytes = b"v") -> bytearray:
    return build_batch([(b"k", value)], timestamp=NOW_MS)


def destroy_first_header(segment: Path) -> None:
    with segment.open("r+b") as file:
        file.write(b"\xff" * 100)


def dirs_in(path: Path, suffix: str = "") -> list[str]:
    return sorted(entry.name for entry in path.iterdir() if entry.is_dir() and entry.name.endswith(suffix))


def test_created_topic_is_hosted_with_id_leader_and_config(hosted: PartitionHost) -> None:
    partition = hosted.create("t", partitions=3, epoch=2, config=LogConfig(max_message_bytes=99))
    assert len(hosted.manager) == 3
    assert [partition.tp for partition in hosted.manager] == [("t", 0), ("t", 1), ("t", 2)]
    assert (partition.topic_id, partition.leader_epoch, partition.is_leader) == (topic_id_for("t"), 2, True)
    assert partition.log.config.max_message_bytes == 99


def test_replicas_of_other_brokers_are_not_hosted(hosted: PartitionHost) -> None:
    hosted.create("t", leader=OTHER_ID, replicas=(OTHER_ID,))
    assert len(hosted.manager) == 0
    with pytest.raises(UnknownPartition):
        hosted.manager.get("t", 0)


def test_topic_config_change_reconfigures_log(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    hosted.configure("t", LogConfig(retention_ms=5))
    assert partition.log.config.retention_ms == 5


def test_broker_config_change_reconfigures_all_logs(hosted: PartitionHost) -> None:
    partitions = [hosted.create(name) for name in ("a", "b")]
    new = LogConfig(max_message_bytes=77)
    hosted.configure_broker("2", new)
    assert {partition.log.config for partition in partitions} == {LogConfig()}
    for name in (str(NODE_ID), ""):
        hosted.configure_broker(name, new)
        assert [partition.log.config for partition in partitions] == [new, new]
        hosted.configure_broker(name, LogConfig())


def test_deleted_topic_is_removed_immediately_and_purged_after_delay(hosted: PartitionHost, tmp_path: Path) -> None:
    partition = hosted.create("t", config=LogConfig(file_delete_delay_ms=1))
    partition.append(batch())
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    del hosted.configs["t"]  # the overrides are deleted with the topic; the broker default is one minute
    hosted.delete("t")
    assert partition.is_deleted
    assert waiter.changed == {partition}
    with pytest.raises(UnknownPartition):
        hosted.manager.get("t", 0)
    assert len(dirs_in(tmp_path, "-delete")) == 1
    assert purge_deleted_logs(hosted.logs, NOW_MS + 59_999) == 0
    assert purge_deleted_logs(hosted.logs, NOW_MS + 60_000) == 1
    assert dirs_in(tmp_path) == []


def test_deleted_partition_releases_its_objects_before_it_is_purged(hosted: PartitionHost) -> None:
    count = 50

    def create_and_delete(name: str) -> Counter[type]:
        hosted.create(name, count).append(batch())
        hosted.delete(name)
        gc.collect()
        Counter(map(type, ()))  # its first isinstance check adds a cache entry to every subclass of Mapping
        return Counter(map(type, gc.get_objects()))

    before, after = create_and_delete("first"), create_and_delete("second")
    assert len(hosted.logs.deleted_logs) == 2 * count
    assert (after - before).total() < 3 * count, "only the entries of the deletion queue may remain"


def test_topic_can_be_recreated_before_old_files_are_purged(hosted: PartitionHost) -> None:
    hosted.create("t").append(batch())
    hosted.delete("t")
    recreated = hosted.create("t", incarnation=2)
    assert (recreated.log.log_end_offset, recreated.topic_id) == (0, topic_id_for("t", 2))


def restart(hosted: PartitionHost, tmp_path: Path) -> PartitionHost:
    hosted.logs.close()
    return PartitionHost(tmp_path)


def test_restart_keeps_records_and_starts_new_epoch_at_log_end(hosted: PartitionHost, tmp_path: Path) -> None:
    hosted.create("t").append(batch())
    after = restart(hosted, tmp_path)
    after.publish_initial_image({"t": 1}, epoch=1)
    partition = after.manager.get("t", 0)
    partition.append(batch())
    assert (partition.log.high_watermark, partition.log.epoch_entries()) == (2, [(0, 0), (1, 1)])


def test_logs_of_topics_deleted_before_crash_become_strays(hosted: PartitionHost, tmp_path: Path) -> None:
    """The deletion was committed, but the crash came before the directories were renamed."""
    hosted.create("gone").append(batch())
    hosted.create("again").append(batch())
    hosted.create("kept").append(batch())
    after = restart(hosted, tmp_path)
    after.publish_initial_image({"again": 2, "kept": 1})
    assert after.manager.get("again", 0).log.log_end_offset == 0
    assert after.manager.get("kept", 0).log.log_end_offset == 1
    assert [name.split(".")[0] for name in dirs_in(tmp_path, "-stray")] == ["again-0", "gone-0"]
    assert after.manager.offline_count == 0


def test_partition_in_missing_directory_is_offline_and_not_recreated(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    for name in ("t", "u"):
        hosted.create(name).append(batch())
    missing_dir = hosted.log_path("u").parent
    hosted.logs.close()
    missing_dir.rename(tmp_path / "away")
    missing_dir.write_bytes(b"no directory")
    after = PartitionHost(tmp_path / "a", tmp_path / "b")
    after.publish_initial_image({"t": 1, "u": 1})
    assert after.manager.get("t", 0).log.log_end_offset == 1
    with pytest.raises(PartitionOffline):
        after.manager.get("u", 0)
    after.set_leader("u", NODE_ID, 1)  # a leader change must not recreate it either
    with pytest.raises(PartitionOffline):
        after.manager.get("u", 0)
    assert after.create("new").log.log_end_offset == 0
    after.logs.close()
    missing_dir.unlink()
    (tmp_path / "away").rename(missing_dir)
    recovered = PartitionHost(tmp_path / "a", tmp_path / "b")
    recovered.publish_initial_image({"t": 1, "u": 1, "new": 1})
    assert recovered.manager.get("u", 0).log.log_end_offset == 1


def test_topic_recreated_during_directory_outage_is_served_after_recovery(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t").append(batch())
    hosted.create("u").append(batch())
    lost = hosted.log_path("u")
    hosted.manager.handle_storage_failure(StorageFailure("I/O error", str(lost)))
    hosted.delete("u")
    assert hosted.create("u", incarnation=2).log.log_end_offset == 0
    hosted.logs.close()
    after = PartitionHost(tmp_path / "a", tmp_path / "b")
    after.publish_initial_image({"t": 1, "u": 2})
    assert after.manager.get("u", 0).log.log_end_offset == 0
    assert [name.split(".")[0] for name in dirs_in(lost.parent, "-stray")] == ["u-0"]


def host_with_future_log(tmp_path: Path) -> PartitionHost:
    """Host a one-record topic in directory a, with a caught-up future log in b."""
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t").append(batch())
    catch_up(hosted.logs, begin_move(hosted.logs, TopicPartition("t", 0), str(tmp_path / "b")))
    return hosted


def test_interrupted_log_dir_move_completes_when_metadata_has_future_directory(
    tmp_path: Path,
) -> None:
    hosted = host_with_future_log(tmp_path)
    hosted.logs.retire_current_log(TopicPartition("t", 0))
    hosted.logs.close(clean=False)
    after = PartitionHost(tmp_path / "a", tmp_path / "b")
    after.publish_initial_image({"t": 1}, directory_id=after.logs.dirs[1].directory_id)
    assert after.log_path("t") == tmp_path / "b" / "t-0"
    assert after.manager.get("t", 0).log.log_end_offset == 1


@pytest.mark.parametrize("assigned_index", [0, None])
def test_unassigned_future_log_without_current_log_stays_offline(tmp_path: Path, assigned_index: int | None) -> None:
    hosted = host_with_future_log(tmp_path)
    shutil.rmtree(hosted.log_path("t"))
    hosted.logs.close(clean=False)
    after = PartitionHost(tmp_path / "a", tmp_path / "b")
    after.publish_initial_image(
        {"t": 1}, directory_id=after.logs.dirs[assigned_index].directory_id if assigned_index is not None else bytes(16)
    )
    with pytest.raises(PartitionOffline):
        after.manager.get("t", 0)
    assert dirs_in(tmp_path / "a") == []
    assert [name.rpartition("-")[2] for name in dirs_in(tmp_path / "b")] == ["future"]


def test_deleting_offline_topic_deletes_its_future_log(tmp_path: Path) -> None:
    hosted = host_with_future_log(tmp_path)
    hosted.manager.handle_storage_failure(StorageFailure("I/O error", str(tmp_path / "a")))
    assert list(hosted.logs.future_logs) == [("t", 0)]
    hosted.delete("t")
    assert hosted.logs.future_logs == {}
    assert [name.rpartition("-")[2] for name in dirs_in(tmp_path / "b")] == ["delete"]


def test_new_log_is_created_in_assigned_directory(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.publish_initial_image({"t": 1}, directory_id=hosted.logs.dirs[1].directory_id)
    assert hosted.log_path("t").parent == tmp_path / "b"


def test_directory_failure_takes_only_its_partitions_offline(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t", partitions=4)
    lost_dir = str(tmp_path / "a")
    lost = [partition for partition in hosted.manager if partition.log.path.startswith(lost_dir)]
    waiter = RecordingWatcher()
    lost[0].waiters[waiter] = None
    hosted.manager.handle_storage_failure(StorageFailure("I/O error", lost[0].log.path))
    assert len(lost) == 2
    assert (len(hosted.manager), hosted.manager.offline_count) == (2, 2)
    assert waiter.changed == {lost[0]}
    hosted.manager.handle_storage_failure(StorageFailure("once more", lost[1].log.path))
    assert hosted.failed_dirs == [lost_dir], "the directory failure is reported only once"
    for partition in lost:
        with pytest.raises(PartitionOffline):
            hosted.manager.get(*partition.tp)


def test_directory_assignments_include_failed_directories(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t", partitions=2)
    ids = [log_dir.directory_id for log_dir in hosted.logs.dirs]
    expected = {TopicPartition("t", number): ids[number] for number in range(2)}
    assert hosted.hosting.directory_assignments(hosted.current_image) == expected
    hosted.manager.handle_storage_failure(StorageFailure("I/O error", hosted.logs.dirs[1].path))
    assert hosted.hosting.directory_assignments(hosted.current_image) == expected, "includes the failed directory"
    hosted.delete("t")
    assert hosted.hosting.directory_assignments(hosted.current_image) == {}


def test_leaderless_partition_raises_not_leader_and_is_not_recreated(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a")
    state = PartitionImage(-1, 4, 0, (NODE_ID,), (NODE_ID,), (bytes([9]) * 16,))
    topic = TopicImage("t", topic_id_for("t"), (state,))
    image = MetadataImage("cluster", {"t": topic}, {topic.topic_id: topic}, hosted.current_image.brokers)
    entries = tuple(iter_partition_deltas(topic))
    hosted.hosting.on_metadata_update(MetadataDelta(created_topics=(topic,), created_partitions=entries), image)
    for _ in range(2):
        with pytest.raises(NotLeader) as raised:
            hosted.manager.get("t", 0)
        assert (raised.value.leader_id, raised.value.leader_epoch) == (-1, 4)
        assert (len(hosted.manager), hosted.manager.offline_count) == (0, 1)
        hosted.hosting.on_metadata_update(MetadataDelta(changed_partitions=entries), image)
    assert dirs_in(tmp_path / "a") == []


def test_removed_directory_is_detected_on_log_creation(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t", partitions=4)
    shutil.rmtree(tmp_path / "a")
    assert hosted.create("u", partitions=2).log.path.startswith(str(tmp_path / "b"))
    assert not (tmp_path / "a").exists()
    assert hosted.failed_dirs == [str(tmp_path / "a")]
    assert (len(hosted.manager), hosted.manager.offline_count) == (4, 2)


def test_disk_error_during_deletion_does_not_fail_publish(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exception from a publisher would stop the controller."""
    hosted.create("t")
    hosted.create("u")

    def fail_rename(*_: object) -> None:
        raise OSError(5, "I/O error")

    monkeypatch.setattr(type(hosted.fs), "rename", fail_rename)
    hosted.delete("t")
    assert hosted.manager.find(("t", 0)) is None
    with pytest.raises(PartitionOffline):
        hosted.manager.get("u", 0)


def test_partition_is_offline_without_usable_directory(hosted: PartitionHost) -> None:
    hosted.manager.handle_storage_failure(StorageFailure("I/O error", hosted.logs.dirs[0].path))
    hosted.create("t")
    with pytest.raises(PartitionOffline):
        hosted.manager.get("t", 0)
    hosted.delete("t")
    with pytest.raises(UnknownPartition):
        hosted.manager.get("t", 0)


@pytest.mark.parametrize("buffer_bytes", [1, 100, 135, 200])
async def test_internal_topic_scan_yields_only_complete_batches(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch, buffer_bytes: int
) -> None:
    monkeypatch.setattr("odradek.broker.partition.internal_scan.LOAD_BUFFER_BYTES", buffer_bytes)
    hosted.create("__consumer_offsets")
    log = InternalTopicLog("__consumer_offsets", hosted.manager, hosted.executors)
    for _ in range(7):
        await resolve(log.append(0, bytearray(batch(b"v"))))
    data = b"".join([chunk async for chunk in log.scan(0)])
    assert [header.base_offset for _, header in iter_batches(data)] == list(range(7))


@pytest.mark.parametrize("is_disk_busy", [False, True])
async def test_internal_topic_scan_continues_after_damage_that_it_finds(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch, is_disk_busy: bool
) -> None:
    monkeypatch.setattr(
        "odradek.broker.partition.internal_scan.LOAD_BUFFER_BYTES", 1
    )  # the log then parses each header
    hosted.logs.stats.request_check = lambda tp: None  # as with a scrubber, reads defer the checks of large segments
    partition = hosted.create("__consumer_offsets", config=LogConfig(segment_bytes=1 << 20))
    log = InternalTopicLog("__consumer_offsets", hosted.manager, hosted.executors)
    for _ in range(5):  # two in each segment
        await resolve(log.append(0, bytearray(batch(b"v" * 400_000))))
    destroy_first_header(Path(partition.log.path, f"{2:020d}.log"))
    failures = [DiskBusy()] if is_disk_busy else []

    def find_aborts(_: object) -> list[AbortedTxn]:
        """Report the damaged batch as an abort marker, once the damage is known."""
        if failures:
            raise failures.pop()
        return [AbortedTxn(7, 1, 2, 3)] if partition.log.damaged_ranges() else []

    monkeypatch.setattr(type(partition.log.transactions), "_read_aborts_without_marker", find_aborts)
    headers = [header async for data in log.scan(0) for _, header in iter_batches(data)]
    assert [(header.base_offset, header.is_control) for header in headers] == [(n, n == 2) for n in range(5)]
    assert not failures


async def test_internal_topic_scan_starts_at_log_start_offset(hosted: PartitionHost) -> None:
    hosted.create("__consumer_offsets", epoch=3)
    log = InternalTopicLog("__consumer_offsets", hosted.manager, hosted.executors)
    assert [await resolve(log.append(0, bytearray(batch(b"%d" % n)))) for n in range(3)] == [1, 2, 3]
    assert [header.base_offset async for data in log.scan(0) for _, header in iter_batches(data)] == [0, 1, 2]
    hosted.manager.get("__consumer_offsets", 0).log.increment_log_start_offset(2)
    assert [header.base_offset async for data in log.scan(0) for _, header in iter_batches(data)] == [2]
    await log.open(0, lambda: False)
    assert (log.leader_epoch(0), log.leader_epoch(9)) == (3, -1)


def test_nothing_is_hosted_before_the_first_image(hosted: PartitionHost) -> None:
    assert (len(hosted.manager), hosted.manager.offline_count, list(hosted.manager)) == (0, 0, [])


def new_topic(name: str, partitions: int) -> tuple[MetadataDelta, MetadataImage]:
    state = PartitionImage(NODE_ID, 0, 0, (NODE_ID,), (NODE_ID,), (bytes(16),))
    topic = TopicImage(name, topic_id_for(name), (state,) * partitions)
    image = MetadataImage("cluster", topics_by_name={name: topic}, topics_by_id={topic.topic_id: topic})
    return MetadataDelta(created_topics=(topic,), created_partitions=tuple(iter_partition_deltas(topic))), image


@pytest.mark.parametrize("count", [1, 5])
async def test_logs_are_created_in_an_executor_and_registered_on_the_event_loop(
    hosted: PartitionHost, count: int
) -> None:
    async def run_io(call: Callable[[], Any]) -> Any:
        result = await asyncio.to_thread(call)
        if result is not None:  # a second call lists the registered logs in `first-flushes`
            assert len(result.logs) == count
            assert not hosted.logs.logs
        return result

    delta, image = new_topic("many", count)
    await hosted.hosting.prepare_update(delta, image, run_io)
    created = dict(hosted.logs.logs)
    assert len(created) == count
    assert hosted.manager.find(("many", 0)) is None
    hosted.hosting.on_metadata_update(delta, image)
    assert {partition.tp: partition.log for partition in hosted.manager} == created
    await hosted.hosting.prepare_update(delta, image, lambda call: pytest.fail("the logs exist"))


@pytest.mark.parametrize("fails_before_creation", [True, False])
async def test_logs_of_a_directory_that_fails_during_creation_are_offline(
    hosted: PartitionHost, fails_before_creation: bool
) -> None:
    async def run_io(call: Callable[[], Any]) -> Any:
        result = None if fails_before_creation else call()
        hosted.manager.handle_storage_failure(StorageFailure("I/O error", hosted.logs.dirs[0].path))
        return result or call()

    delta, image = new_topic("many", 5)
    await hosted.hosting.prepare_update(delta, image, run_io)
    hosted.hosting.on_metadata_update(delta, image)
    assert (len(hosted.manager), hosted.manager.offline_count, len(hosted.logs.logs)) == (0, 5, 0)


def test_unusable_log_config_takes_only_that_topic_offline(hosted: PartitionHost) -> None:
    assert hosted.create("small", config=LogConfig(segment_index_bytes=4)) is None
    with pytest.raises(PartitionOffline):
        hosted.manager.get("small", 0)
    assert hosted.failed_dirs == []
    assert hosted.create("t") is not None
