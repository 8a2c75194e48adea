"""Tests that a hung or full disk affects only its own partitions and recovers without a restart.

The faults are injected into system calls. `disk_faults/` has the same faults on a real file system.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from odradek.storage.env.io_queue import MAX_WAIT_S
from tests.crash.disk_faults.harness import (
    CLEAN_SHUTDOWN_FILE,
    HIGH_WATERMARKS,
    KAFKA_STORAGE_ERROR,
    NOT_LEADER_OR_FOLLOWER,
    TOPIC,
    DiskFaultHarness,
)
from tests.support.brokers import log_dirs
from tests.support.brokers.process import is_reference_run
from tests.support.clients import offsets
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, connections, eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.faults.mounts import MIB
from tests.support.formats import batches
from tests.support.runner.sweeps import sampled

pytestmark = [
    pytest.mark.sampled(one_in=2),
    pytest.mark.linux,
    pytest.mark.skipif(is_reference_run(), reason="patches Odradek"),
]

COORDINATOR_NOT_AVAILABLE = 15
NOT_ENOUGH_REPLICAS = 19
STALL_TIMEOUT = "odradek.log.dir.stall.timeout.ms"
STARTUP_TIMEOUT = "odradek.log.dir.startup.timeout.ms"
BUSY_BACKGROUND = {
    "log.initial.task.delay.ms": "0",
    "log.retention.ms": "-1",
    "log.retention.check.interval.ms": "100",
    "log.segment.delete.delay.ms": "0",
    "log.flush.offset.checkpoint.interval.ms": "100",
    "replica.high.watermark.checkpoint.interval.ms": "100",
}


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[DiskFaultHarness]:
    disk = InjectedDisk(tmp_path / "disk")
    harness = DiskFaultHarness(tmp_path, disk)
    disk.attach(harness.broker)
    try:
        yield harness
        harness.check_log()
    finally:
        disk.thaw()
        harness.close()


def delete_records(client: RawClient, partition: int, offset: int) -> int:
    topics = [{"name": TOPIC, "partitions": [{"partition_index": partition, "offset": offset}]}]
    return client.request("delete_records", 2, topics=topics, timeout_ms=10_000).topics[0].partitions[0].error_code


def test_hung_disk_stalls_only_its_own_partitions(harness: DiskFaultHarness) -> None:
    stalled = harness.start_filled({**BUSY_BACKGROUND, STALL_TIMEOUT: "1000"}, count=17, segment_bytes=str(MIB))
    client, healthy = harness.client, harness.producers_in(harness.good)[0]
    log_dirs.create_in(client, "doomed", harness.bad, harness.good)
    log_dirs.create_in(client, "expiring", harness.bad, harness.good)
    for partition in range(2):
        client.append("expiring", batches.from_values("v"), partition)
    harness.disk.freeze()

    # These reach the disk before the stall is detected: a read, a rename, a roll and a log creation.
    client.delete_topic("doomed")
    with ThreadPoolExecutor() as pool, connections((harness.broker.host, harness.broker.port), 2) as others:
        fetched = pool.submit(others[1].fetch, TOPIC, 3, stalled[0].partition)
        result = pool.submit(stalled[0].send, others[0])
        set_configs(client, "expiring", retention_ms="1")
        client.create_topic("new", 2)
        assert result.result() == KAFKA_STORAGE_ERROR
        assert (fetched.result().error_code, fetched.result().records) == (0, b"")
    assert len(list(harness.good.glob("new-?"))) == 2

    assert stalled[1].send(client) == KAFKA_STORAGE_ERROR
    assert client.end_offset(TOPIC, stalled[0].partition) == 17
    assert client.list_offset(TOPIC, 1, stalled[0].partition).error_code == KAFKA_STORAGE_ERROR
    assert [entry.error_code for entry in harness.describe_log_dirs()] == [0, KAFKA_STORAGE_ERROR]
    assert [delete_records(client, producer.partition, 0) for producer in (healthy, stalled[0])] == [
        0,
        KAFKA_STORAGE_ERROR,
    ]
    assert log_dirs.move(client, harness.bad, TOPIC, healthy.partition) == KAFKA_STORAGE_ERROR
    assert harness.metric("odradek_log_dir_stalled") == 1
    for page in ("/healthz", "/"):
        assert f"{harness.bad} is not responding" in harness.broker.http_get(page)
    healthy.check_with_retry(client)
    eventually(lambda: f"{TOPIC} {healthy.partition} 18" in (harness.good / HIGH_WATERMARKS).read_text())
    eventually(lambda: client.start_offset("expiring", 1) == 1 and not list(harness.good.glob("doomed*")))

    harness.disk.thaw()
    eventually(lambda: not [*harness.bad.glob("doomed*"), *harness.bad.glob("new-*")])
    harness.assert_recovers()


def test_producers_to_hung_disk_leave_request_memory_for_others(harness: DiskFaultHarness) -> None:
    harness.start({STALL_TIMEOUT: "600000", "queued.max.request.bytes": str(8 * MIB)})
    partition = harness.producers_in(harness.bad)[0].partition
    batch = batches.from_values(bytes(1_000_000))
    harness.disk.freeze()
    with connections((harness.broker.host, harness.broker.port), 30) as clients, ThreadPoolExecutor(30) as pool:
        results = [pool.submit(client.produce, TOPIC, batch, partition) for client in clients]
        eventually(lambda: sum(result.done() for result in results) >= 19)  # 9 are queued for the disk, and 2 wait
        assert {result.result().error_code for result in results if result.done()} == {KAFKA_STORAGE_ERROR}
        harness.producers_in(harness.good)[0].send_many(harness.client, 3, size=1_000_000)
        assert harness.client.end_offset(TOPIC, partition) == 0
        harness.disk.thaw()
        acknowledged = sum(result.result().error_code == 0 for result in results)
    assert harness.client.end_offset(TOPIC, partition) == acknowledged > 0


@pytest.mark.parametrize("background", [{}, BUSY_BACKGROUND], ids=["idle", "busy"])
def test_shutdown_with_hung_disk_closes_other_directories(
    harness: DiskFaultHarness, background: dict[str, str]
) -> None:
    producers = harness.start_filled({**background, STALL_TIMEOUT: "1000"}, count=1)
    harness.disk.freeze()
    if background:
        assert producers[0].send(harness.client) == KAFKA_STORAGE_ERROR
    harness.repair_and_restart(harness.disk.thaw)


@pytest.mark.parametrize("has_metadata", [False, True])
def test_write_error_on_full_disk_is_recoverable(harness: DiskFaultHarness, has_metadata: bool) -> None:
    properties = {**BUSY_BACKGROUND, "metadata.log.dir": str(harness.bad if has_metadata else harness.good)}
    producers = harness.start_filled(properties, count=17, segment_bytes=str(MIB))
    harness.disk.fill()
    harness.assert_bad_dir_full(producers)
    harness.disk.free()
    harness.assert_recovers()


@pytest.mark.parametrize(("fault", "repair"), [("freeze", "thaw"), ("fill", "free")])
def test_transaction_marker_waits_only_on_faulty_disk(harness: DiskFaultHarness, fault: str, repair: str) -> None:
    harness.start({STALL_TIMEOUT: "1000", "transaction.state.log.num.partitions": "1"})
    client = harness.client
    log_dirs.move(client, harness.good, "__transaction_state")
    log_dirs.create_in(client, "txn", harness.bad, harness.good)
    producer = RawProducer(client, "id").init()
    producer.add_partitions("txn", 0, 1)
    for partition in range(2):
        producer.send("txn", "v", partition=partition)
    getattr(harness.disk, fault)()
    producer.end(commit=False)
    eventually(lambda: client.end_offset("txn", 1) == 2)
    assert client.end_offset("txn", 0) == 1
    getattr(harness.disk, repair)()
    assert len(eventually(lambda: client.fetch("txn", 0, isolation_level=1).aborted_transactions)) == 1
    harness.assert_recovers()


def test_offset_commits_do_not_queue_behind_hung_disk(harness: DiskFaultHarness) -> None:
    harness.start({STALL_TIMEOUT: "1000", "offsets.topic.num.partitions": "1"})
    log_dirs.move(harness.client, harness.bad, "__consumer_offsets")
    offsets.commit(harness.client, "group", TOPIC, 1)
    topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 2, "committed_metadata": ""}]}]

    def commit(client: RawClient) -> int:
        member = {"generation_id_or_member_epoch": -1, "member_id": ""}
        return (
            client.request("offset_commit", 5, group_id="group", topics=topics, **member)
            .topics[0]
            .partitions[0]
            .error_code
        )

    harness.disk.freeze()
    with connections((harness.broker.host, harness.broker.port), 2) as clients, ThreadPoolExecutor() as pool:
        results = [pool.submit(commit, client) for client in clients]
        eventually(lambda: any(result.done() for result in results))
        harness.disk.thaw()
        assert sorted(result.result() for result in results) == [0, COORDINATOR_NOT_AVAILABLE]
    assert offsets.fetch_committed(harness.client, "group", TOPIC)[0] == 2


def test_offset_fetches_that_wait_for_hung_disk_do_not_delay_others(harness: DiskFaultHarness) -> None:
    harness.start({STALL_TIMEOUT: "600000", "offsets.topic.num.partitions": "1"})
    log_dirs.move(harness.client, harness.bad, "__consumer_offsets")
    offsets.commit(harness.client, "group", TOPIC, 1)
    commit = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 2}]}]
    fetch = {"group_id": "group", "topics": [{"name": TOPIC, "partition_indexes": [0]}]}
    harness.disk.freeze()
    with connections((harness.broker.host, harness.broker.port), 30) as (committer, *consumers):
        committer.send("offset_commit", 8, group_id="group", topics=commit)
        harness.client.request("api_versions", 0)  # the broker reads the earlier request first
        for consumer in consumers:
            consumer.send("offset_fetch", 7, require_stable=True, **fetch)
        harness.client.request("api_versions", 0)
        [topic] = harness.client.request("offset_fetch", 7, require_stable=False, **fetch).topics
        assert topic.partitions[0].committed_offset == 1
        harness.disk.thaw()


def test_retention_and_log_creation_on_full_disk(harness: DiskFaultHarness) -> None:
    producer = harness.start_filled(BUSY_BACKGROUND, count=20, segment_bytes=str(MIB))[0]
    harness.disk.fill()
    assert producer.send(harness.client) == KAFKA_STORAGE_ERROR
    set_configs(harness.client, TOPIC, retention_bytes="1")
    eventually(lambda: not list(harness.bad.glob(f"{TOPIC}-?/{0:020}.log*")))
    log_dirs.move(harness.client, harness.bad, "new")
    topic = {"name": "new", "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
    assert harness.client.request("create_topics", 7, topics=[topic], timeout_ms=10_000).topics[0].error_code == 0
    assert harness.client.produce("new", batches.from_values("v")).error_code == KAFKA_STORAGE_ERROR
    harness.disk.free()
    eventually(lambda: harness.client.produce("new", batches.from_values("v")).error_code == 0)


def test_produce_is_rejected_below_free_space_reserve(harness: DiskFaultHarness) -> None:
    harness.start({"offsets.topic.num.partitions": "2"})  # placement would avoid whichever disk is found full first
    harness.broker.stop()
    harness.broker.properties["odradek.log.dir.min.free.bytes"] = str(1 << 60)
    harness.broker.start()
    harness.connect()
    eventually(lambda: harness.metric("odradek_log_dir_full") == 2)
    assert {producer.send(harness.client) for producer in harness.producers.values()} == {KAFKA_STORAGE_ERROR}
    offsets.commit(harness.client, "group", TOPIC, 0)
    harness.client.delete_topic(TOPIC)


def test_fsync_without_space_takes_directory_offline(harness: DiskFaultHarness) -> None:
    producers = harness.start_filled(count=1, flush_messages="1")
    harness.disk.fail_syncs()
    harness.assert_write_takes_dir_offline(producers, "No space left on device")


def test_log_creation_does_not_wait_for_stall_detection(harness: DiskFaultHarness) -> None:
    harness.start({STALL_TIMEOUT: "600000"})
    harness.disk.freeze()
    harness.client.create_topic("new", 4)
    assert len(list(harness.good.glob("new-?"))) == 4


def test_transaction_verification_on_hung_disk_leaves_request_memory_for_others(harness: DiskFaultHarness) -> None:
    limits = {"queued.max.request.bytes": str(9 * MIB), "transaction.state.log.num.partitions": "1"}
    harness.start({STALL_TIMEOUT: "600000", **limits})
    log_dirs.move(harness.client, harness.bad, "__transaction_state")
    healthy = harness.producers_in(harness.good)[0]
    log_dirs.create_in(harness.client, "txn", harness.good)
    with connections((harness.broker.host, harness.broker.port), 12) as clients, ThreadPoolExecutor(12) as pool:
        producers = [RawProducer(client, f"id-{index}").init() for index, client in enumerate(clients)]
        harness.disk.freeze()
        results = [pool.submit(each.produce, "txn", each.batch("v" * 1_000_000), version=12) for each in producers]
        eventually(lambda: sum(result.done() for result in results) == 10)
        healthy.send_many(harness.client, 3, size=1_000_000)
        harness.disk.thaw()
        assert sorted(result.result().error_code for result in results) == [0] * 2 + [NOT_ENOUGH_REPLICAS] * 10
        for producer in producers:
            producer.send("txn", "v", version=12)


@pytest.mark.parametrize("has_metadata", [False, True])
def test_deletion_frees_space_when_renames_find_none(harness: DiskFaultHarness, has_metadata: bool) -> None:
    harness.start({**BUSY_BACKGROUND, "metadata.log.dir": str(harness.bad if has_metadata else harness.good)})
    client = harness.client
    log_dirs.create_in(client, "doomed", harness.bad, harness.good)
    client.append("doomed", batches.from_values("v"))
    harness.disk.fail_renames("doomed*[!p]")  # all but `.tmp` files
    if has_metadata:
        assert log_dirs.move(client, harness.bad, "doomed", 1) == 0
        eventually(lambda: "move delayed by error" in harness.broker.log_text())
        client.append("doomed", batches.from_values("v"), 1)
    set_configs(client, "doomed", retention_ms="1")
    eventually(lambda: not list(harness.bad.glob(f"doomed-0/{0:020}.log*")))
    client.delete_topic("doomed")
    eventually(lambda: not (harness.bad / "doomed-0").exists())
    harness.disk.free()
    eventually(lambda: not list(harness.bad.glob("doomed*")))
    harness.assert_recovers()


def test_move_that_finds_no_space_leaves_no_future_log(harness: DiskFaultHarness) -> None:
    harness.start()
    harness.disk.fail_renames("partition.metadata.tmp")
    assert log_dirs.move(harness.client, harness.bad, TOPIC, 0) == KAFKA_STORAGE_ERROR
    assert not list(harness.bad.glob("*-future"))


def test_compaction_commit_waits_for_space(harness: DiskFaultHarness) -> None:
    harness.disk.fail_renames(".index.swap")
    harness.start(
        {**BUSY_BACKGROUND, "log.cleaner.backoff.ms": "50", "metadata.log.dir": str(harness.bad)},
        segment_bytes=str(MIB),
    )
    producer = harness.producers_in(harness.bad)[0]
    producer.send_many(harness.client, 18)
    set_configs(harness.client, TOPIC, cleanup_policy="compact")
    eventually(lambda: harness.metric("odradek_log_dir_full") == 1)
    producer.check(harness.client)
    assert harness.client.list_offset(TOPIC, 1, producer.partition).offset == 0
    harness.disk.free()
    eventually(lambda: not list(harness.bad.glob("*/*.swap")))
    harness.assert_recovers()


def test_queued_roll_without_space_blocks_neither_reads_nor_deletion(harness: DiskFaultHarness) -> None:
    producer = harness.start_filled({**BUSY_BACKGROUND, STALL_TIMEOUT: "1000"}, count=17, segment_bytes=str(MIB))[0]
    client = harness.client
    log_dirs.create_in(client, "doomed", harness.bad, segment_bytes=str(MIB))
    batch = batches.from_values(bytes(600_000))
    for _ in range(2):
        client.append("doomed", batch)
    harness.disk.freeze()
    with ThreadPoolExecutor() as pool, connections((harness.broker.host, harness.broker.port), 1) as others:
        pool.submit(others[0].produce, "doomed", batch)
        assert producer.send(client) == KAFKA_STORAGE_ERROR
    harness.disk.exhaust_inodes()
    harness.disk.thaw()
    eventually(lambda: harness.metric("odradek_log_dir_stalled") == 0)
    eventually(lambda: client.fetch(TOPIC, 0, producer.partition).records)  # the queue may still be catching up
    producer.check(client)

    set_configs(client, "doomed", retention_ms="1")
    eventually(lambda: client.start_offset("doomed") == 2 and not list(harness.bad.glob(f"doomed-0/{0:020}.log*")))
    assert (harness.bad / f"doomed-0/{1:020}.log").exists()  # the only file from which recovery learns the log end
    client.delete_topic("doomed")
    eventually(lambda: not list(harness.bad.glob("doomed*")))
    harness.disk.free()
    harness.assert_recovers()


def test_coordinator_loads_after_its_log_creation_found_no_space(harness: DiskFaultHarness) -> None:
    harness.start({"offsets.topic.num.partitions": "1"})
    log_dirs.move(harness.client, harness.bad, "__consumer_offsets")
    harness.disk.fill()
    eventually(lambda: harness.client.request("find_coordinator", 1, key="group", key_type=0).error_code == 0)
    harness.disk.free()
    offsets.commit(harness.client, "group", TOPIC, 1)


def test_rolls_that_overtook_unwritten_batches_leave_no_offset_gap(harness: DiskFaultHarness) -> None:
    producer = harness.start_filled(count=1)[0]
    harness.broker.kill()
    for base_offset in (2, 3):
        (harness.bad / f"{TOPIC}-{producer.partition}/{base_offset:020}.log").touch()
    harness.restart()


@pytest.mark.parametrize("is_source", [True, False], ids=["source", "destination"])
def test_queued_rename_of_a_move_without_space_blocks_neither_reads_nor_deletion(
    harness: DiskFaultHarness, is_source: bool
) -> None:
    other, moved = harness.start_filled({**BUSY_BACKGROUND, STALL_TIMEOUT: "600000"}, count=1)
    client, destination = harness.client, harness.good if is_source else harness.bad
    moved = moved if is_source else harness.producers_in(harness.good)[0]
    log_dirs.create_in(client, "doomed", harness.bad)
    harness.disk.fail_renames(f"/{TOPIC}-{moved.partition}" if is_source else "-future", delay_s=2 * MAX_WAIT_S)
    assert log_dirs.move(client, destination, TOPIC, moved.partition) == 0
    eventually(lambda: harness.metric("odradek_log_dir_full") == 1)
    client.delete_topic("doomed")
    eventually(lambda: not list(harness.bad.glob("doomed*")))
    other.check(client)
    eventually(lambda: client.fetch(TOPIC, 0, moved.partition).records)  # a read may meet a slow retry of the rename
    moved.check(client)
    harness.disk.free()
    log_dirs.wait_until_only_in(client, destination, TOPIC, moved.partition)
    eventually(lambda: not list(destination.glob("*-future")))
    harness.assert_recovers()


@pytest.mark.parametrize(
    "path",
    sampled(["", ".lock", "recovery-point-offset-checkpoint", CLEAN_SHUTDOWN_FILE, f"{TOPIC}-?/*.log"], one_in=3),
)
def test_disk_that_hangs_during_startup_goes_offline_and_keeps_its_partitions(
    harness: DiskFaultHarness, path: str
) -> None:
    producers = harness.start_filled(count=2)
    harness.client.close()
    harness.broker.stop() if path == CLEAN_SHUTDOWN_FILE else harness.broker.kill()
    harness.disk.freeze_at(path)
    harness.broker.properties[STARTUP_TIMEOUT] = "500"
    harness.broker.start()
    harness.connect()
    harness.assert_bad_dir_offline(producers, "not responding", NOT_LEADER_OR_FOLLOWER)
    assert f"{harness.bad} is offline" in harness.broker.http_get("/healthz")
    assert len(harness.producers_in(harness.good)) == 2
    harness.client.close()
    assert harness.broker.stop() == 0
    assert (harness.good / CLEAN_SHUTDOWN_FILE).exists()
    harness.disk.thaw()
    del harness.broker.properties[STARTUP_TIMEOUT]
    harness.restart()


def test_health_probe_responds_while_a_disk_hangs_after_recovery(harness: DiskFaultHarness) -> None:
    harness.start_filled(count=2)
    harness.client.close()
    harness.broker.stop()
    next(harness.bad.glob("*/partition.metadata")).unlink()
    harness.disk.freeze_at("partition.metadata.tmp")  # written when the logs are reconciled with the metadata
    harness.broker.properties |= {STALL_TIMEOUT: "1000", STARTUP_TIMEOUT: "600000"}
    harness.broker.launch()
    eventually(lambda: "log directory stalled" in harness.broker.log_text())
    assert f"{harness.bad} is not responding" in harness.broker.http_get("/healthz")
    assert harness.broker.stop() == 0


def test_shutdown_does_not_wait_for_the_startup_timeout(harness: DiskFaultHarness) -> None:
    harness.broker.properties |= {STALL_TIMEOUT: "1000", STARTUP_TIMEOUT: "600000"}
    harness.disk.freeze()
    harness.broker.launch()
    eventually(lambda: "log directory stalled" in harness.broker.log_text())
    assert f"{harness.bad} is not responding" in harness.broker.http_get("/healthz")
    assert harness.broker.stop() == 0
