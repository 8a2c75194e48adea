"""Tests that a full disk rejects appends without losing acknowledged records."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import HIGH_WATERMARKS, RECOVERY_POINTS, TOPIC, DiskFaultHarness
from tests.support import batches
from tests.support.admin import set_configs
from tests.support.mounts import MIB
from tests.support.raw_client import eventually

NO_SPACE = "No space left on device"


@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_produce_to_full_disk_fails_without_data_loss(harness: DiskFaultHarness, preallocate: str) -> None:
    offline_writers = harness.start_filled(count=20, preallocate=preallocate, segment_bytes=str(MIB))
    harness.disk.fill(leave_bytes=MIB // 2)
    for writer in harness.writers_in(harness.good):
        writer.send_many(harness.client, 5)
    harness.assert_write_takes_dir_offline(offline_writers, NO_SPACE)
    harness.repair_and_restart(harness.disk.free)


def test_roll_on_full_disk_loses_no_data(harness: DiskFaultHarness) -> None:
    offline_writers = harness.start_filled(count=10, segment_bytes=str(MIB))
    harness.disk.exhaust_inodes()
    harness.assert_write_takes_dir_offline(offline_writers, NO_SPACE)
    harness.repair_and_restart(harness.disk.free)


def test_checkpoint_on_full_disk_takes_only_its_directory_offline(harness: DiskFaultHarness) -> None:
    harness.start({"replica.high.watermark.checkpoint.interval.ms": "100"})
    offline_writers = harness.writers_in(harness.bad)
    offline_writers[0].send_many(harness.client, 1, size=10)
    eventually(lambda: f"{TOPIC} {offline_writers[0].partition} 1" in (harness.bad / HIGH_WATERMARKS).read_text())
    harness.disk.fill()
    # This record fits into an already allocated block, but the checkpoint that follows needs a new one.
    offline_writers[0].send_many(harness.client, 1, size=10)
    harness.assert_bad_dir_offline(offline_writers, NO_SPACE)
    harness.repair_and_restart(harness.disk.free)


def test_topic_is_created_in_other_directory_when_inodes_run_out(harness: DiskFaultHarness) -> None:
    harness.start()
    offline_writers = harness.writers_in(harness.bad)
    harness.disk.exhaust_inodes()
    harness.client.create_topic("new", 4)
    assert len(list(harness.good.glob("new-?"))) == 4
    harness.assert_bad_dir_offline(offline_writers, NO_SPACE)
    for index in range(4):
        assert harness.client.append("new", batches.from_values("v"), index) == 0
    harness.repair_and_restart(harness.disk.free)
    assert [harness.client.end_offset("new", index) for index in range(4)] == [1] * 4


def test_compaction_on_full_disk_is_retried_and_keeps_directory_online(harness: DiskFaultHarness) -> None:
    harness.start(
        {"log.cleaner.backoff.ms": "100"},
        cleanup_policy="compact",
        segment_bytes=str(MIB),
        min_cleanable_dirty_ratio="1",
    )
    compacted = harness.writers_in(harness.bad)[0]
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
