"""Tests that a full disk rejects appends until space returns, without losing acknowledged records."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import HIGH_WATERMARKS, RECOVERY_POINTS, TOPIC, DiskFaultHarness
from tests.support.brokers import log_dirs
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import eventually
from tests.support.faults.mounts import MIB
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

NO_RESERVE = {"odradek.log.dir.min.free.bytes": "0"}


@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_produce_to_full_disk_fails_without_data_loss(harness: DiskFaultHarness, preallocate: str) -> None:
    producers = harness.start_filled(count=20, preallocate=preallocate, segment_bytes=str(MIB))
    harness.disk.fill(leave_bytes=MIB // 2)
    for producer in harness.producers_in(harness.good):
        producer.send_many(harness.client, 5)
    harness.assert_bad_dir_full(producers)
    harness.disk.free()
    harness.assert_recovers()


def test_roll_on_full_disk_loses_no_data(harness: DiskFaultHarness) -> None:
    producers = harness.start_filled(count=10, segment_bytes=str(MIB))
    harness.disk.exhaust_inodes()
    harness.assert_bad_dir_full(producers)
    harness.disk.free()
    harness.assert_recovers()


def test_checkpoint_on_full_disk_uses_emergency_space(harness: DiskFaultHarness) -> None:
    harness.start({"replica.high.watermark.checkpoint.interval.ms": "100", **NO_RESERVE})
    producers = harness.producers_in(harness.bad)
    producers[0].send_many(harness.client, 1, size=10)
    eventually(lambda: f"{TOPIC} {producers[0].partition} 1" in (harness.bad / HIGH_WATERMARKS).read_text())
    harness.disk.fill()
    # This record fits into an already allocated block, but the checkpoint that follows needs a new one.
    producers[0].send_many(harness.client, 1, size=10)
    eventually(lambda: f"{TOPIC} {producers[0].partition} 2" in (harness.bad / HIGH_WATERMARKS).read_text())
    harness.assert_bad_dir_full(producers)
    harness.disk.free()
    harness.assert_recovers()


def test_topic_is_created_in_other_directory_when_inodes_run_out(harness: DiskFaultHarness) -> None:
    harness.start()
    producers = harness.producers_in(harness.bad)
    harness.disk.exhaust_inodes()
    harness.client.create_topic("new", 4)
    assert len(list(harness.good.glob("new-?"))) == 4
    harness.assert_bad_dir_full(producers)
    for index in range(4):
        assert harness.client.append("new", batches.from_values("v"), index) == 0
    harness.disk.free()
    harness.assert_recovers()
    harness.restart()
    assert [harness.client.end_offset("new", index) for index in range(4)] == [1] * 4


def test_compaction_on_full_disk_is_retried_and_keeps_directory_online(harness: DiskFaultHarness) -> None:
    harness.start(
        {"log.cleaner.backoff.ms": "100", **NO_RESERVE},
        cleanup_policy="compact",
        segment_bytes=str(MIB),
        min_cleanable_dirty_ratio="1",
    )
    compacted = harness.producers_in(harness.bad)[0]
    harness.disk.fill(leave_bytes=3 * MIB)
    compacted.send_many(harness.client, 40)
    # Wait for the background work after the rolls, which would also fail on a full disk.
    segments = (harness.bad / f"{TOPIC}-{compacted.partition}").glob("*.log")
    sealed = max(int(path.stem) for path in segments)
    eventually(lambda: f"{TOPIC} {compacted.partition} {sealed}\n" in (harness.bad / RECOVERY_POINTS).read_text())
    harness.disk.fill()
    set_configs(harness.client, TOPIC, min_cleanable_dirty_ratio="0.01")
    eventually(lambda: "cleaning failed" in harness.broker.log_text())
    compacted.send_many(harness.client, 1, size=10)
    compacted.check(harness.client)
    assert harness.metric("kafka_server_replicamanager_offlinereplicacount") == 0
    harness.disk.free()
    eventually(lambda: harness.metric("odradek_log_cleaner_passes_total") > 0)
    compacted.send_many(harness.client, 10)
    compacted.check(harness.client)
    assert (harness.client.close(), harness.broker.stop()) == (None, 0)


@pytest.mark.parametrize("deletion", sized(["records"], full=["records", "topic", "retention"]))
def test_deletion_frees_a_full_disk_without_the_usual_delays(harness: DiskFaultHarness, deletion: str) -> None:
    producers = harness.start_filled({"log.initial.task.delay.ms": "0"}, retention_ms="-1")
    log_dirs.create_in(harness.client, "large", harness.bad)
    for _ in range(8):
        harness.client.append("large", batches.from_values(bytes(1_000_000)))
    harness.disk.fill()
    harness.assert_bad_dir_full(producers)
    if deletion == "topic":
        harness.client.delete_topic("large")
    elif deletion == "records":
        assert delete_records(harness.client, "large", -1).error_code == 0
    else:
        set_configs(harness.client, "large", retention_ms="1")
    harness.assert_recovers()


@pytest.mark.parametrize("is_clean", [False, True])
def test_broker_starts_on_full_disk_and_deleting_topic_frees_it(harness: DiskFaultHarness, is_clean: bool) -> None:
    producers = harness.start_filled({"metadata.log.dir": str(harness.bad)})
    log_dirs.create_in(harness.client, "large", harness.bad)
    for _ in range(8):
        harness.client.append("large", batches.from_values(bytes(1_000_000)))
    harness.disk.fill()
    harness.assert_bad_dir_full(producers)
    harness.broker.stop() if is_clean else harness.broker.kill()
    harness.disk.fill()
    harness.broker.start()
    harness.connect()
    harness.assert_bad_dir_full(producers)
    harness.disk.fill()
    harness.client.delete_topic("large")
    harness.assert_recovers()
