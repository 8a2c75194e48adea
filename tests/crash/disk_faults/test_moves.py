"""Tests for log directory moves whose source or destination disk fails."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import KAFKA_STORAGE_ERROR, TOPIC, DiskFaultHarness, TrackingProducer
from tests.support.brokers import log_dirs
from tests.support.clients.raw_client import eventually
from tests.support.faults.mounts import MIB

FLUSHED = {"log.flush.interval.messages": "1"}  # acknowledged records survive a disk failure
THROTTLE_BYTES_PER_SECOND = 100_000  # each log has about 1 MB


def begin_move(harness: DiskFaultHarness, producer: TrackingProducer, path: object) -> None:
    """Start a throttled move and wait until some data has been copied."""
    log_dirs.set_move_throttle(harness.client, THROTTLE_BYTES_PER_SECOND)
    assert log_dirs.move(harness.client, str(path), TOPIC, producer.partition) == 0
    eventually(
        lambda: (found := log_dirs.future_log_in(harness.client, path, TOPIC, producer.partition)) and found.size > 0
    )


def restart_and_verify_move(harness: DiskFaultHarness, producer: TrackingProducer, path: object) -> None:
    """Restart with the repaired disk and verify that the move completes without data loss."""
    harness.restart()
    log_dirs.set_move_throttle(harness.client, None)
    log_dirs.wait_until_only_in(harness.client, path, TOPIC, producer.partition)
    producer.check_with_retry(harness.client)
    names = [
        path.name
        for directory in (harness.good, harness.bad)
        for path in directory.glob(f"{TOPIC}-{producer.partition}*")
    ]
    assert [name for name in names if not name.endswith("-delete")] == [f"{TOPIC}-{producer.partition}"]


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("break_writes", "Input/output error"),
        ("power_off", "Input/output error"),
    ],
)
def test_destination_failure_aborts_move_and_keeps_partition_online(
    harness: DiskFaultHarness, fault: str, reason: str
) -> None:
    offline_producers = harness.start_filled(FLUSHED, count=20, segment_bytes=str(MIB))
    producer = harness.producers_in(harness.good)[0]
    begin_move(harness, producer, harness.bad)
    getattr(harness.disk, fault)()
    log_dirs.set_move_throttle(harness.client, None)
    harness.assert_bad_dir_offline(offline_producers, reason)
    eventually(lambda: harness.metric("odradek_log_dir_moves_running") == 0)
    producer.send_many(harness.client, 3)
    assert log_dirs.move(harness.client, str(harness.bad), TOPIC, producer.partition) == KAFKA_STORAGE_ERROR
    harness.stop()
    harness.disk.repair()
    restart_and_verify_move(harness, producer, harness.bad)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("fault", "repair"), [("fill", "free"), ("freeze", "thaw")])
def test_move_continues_when_destination_recovers(harness: DiskFaultHarness, fault: str, repair: str) -> None:
    harness.start_filled({**FLUSHED, "odradek.log.dir.stall.timeout.ms": "1000"}, count=40, segment_bytes=str(MIB))
    producer = harness.producers_in(harness.good)[0]
    begin_move(harness, producer, harness.bad)
    getattr(harness.disk, fault)()
    try:
        log_dirs.set_move_throttle(harness.client, None)
        eventually(lambda: "move delayed by error" in harness.broker.log_text())
        producer.send_many(harness.client, 3)
    finally:
        getattr(harness.disk, repair)()
    log_dirs.wait_until_only_in(harness.client, harness.bad, TOPIC, producer.partition)
    harness.assert_recovers()


def test_source_failure_takes_partition_offline_until_repaired(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled(FLUSHED, count=20, segment_bytes=str(MIB))
    producer = offline_producers[0]
    begin_move(harness, producer, harness.good)
    harness.disk.power_off()
    harness.assert_write_takes_dir_offline(offline_producers, "Input/output error")
    harness.stop()
    harness.disk.repair()
    restart_and_verify_move(harness, producer, harness.good)


def test_move_frees_nearly_full_disk(harness: DiskFaultHarness) -> None:
    """Partitions can be evacuated from a disk that is about to fill up."""
    producers = harness.start_filled({"log.segment.delete.delay.ms": "100"}, count=20, segment_bytes=str(MIB))
    harness.disk.fill(leave_bytes=MIB // 2)
    for producer in producers:
        assert log_dirs.move(harness.client, str(harness.good), TOPIC, producer.partition) == 0
        log_dirs.wait_until_only_in(harness.client, harness.good, TOPIC, producer.partition)
        producer.send_many(harness.client, 20)
        producer.check(harness.client)
    eventually(lambda: harness.disk.free_bytes() > 2 * MIB)
    assert (harness.client.close(), harness.broker.stop()) == (None, 0)
    assert harness.producers_in(harness.bad) == []
