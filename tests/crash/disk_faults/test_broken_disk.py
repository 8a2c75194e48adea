"""Tests with file systems that become read-only, fail reads or writes, or are unmounted."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import NOT_LEADER_OR_FOLLOWER, DiskFaultHarness
from tests.support.brokers.log_dirs import remove_while_in_use
from tests.support.clients.raw_client import ConnectionClosed
from tests.support.faults.disk import newest_file
from tests.support.faults.mounts import MIB

READ_ONLY = "Read-only file system"
IO_ERROR = "Input/output error"
FLUSHED = {"log.flush.interval.messages": "1"}  # acknowledged records survive a power failure


def test_read_only_file_system_goes_offline_on_write(harness: DiskFaultHarness) -> None:
    # A background flush that is in progress during the fault would fail first, and with another error.
    offline_producers = harness.start_filled(FLUSHED, count=10)
    harness.disk.make_read_only()
    harness.assert_write_takes_dir_offline(offline_producers, READ_ONLY)
    harness.stop()


def test_idle_read_only_file_system_still_serves_reads(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled(count=2)
    harness.disk.make_read_only()
    for producer in offline_producers:
        producer.check(harness.client)
    harness.stop()


@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_failed_fsync_is_reported_to_producer_and_not_retried(harness: DiskFaultHarness, preallocate: str) -> None:
    offline_producers = harness.start_filled(FLUSHED, preallocate=preallocate)
    harness.disk.break_writes()
    harness.assert_write_takes_dir_offline(offline_producers, IO_ERROR)
    harness.repair_and_restart(harness.disk.repair)


@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_flushed_records_survive_power_failure(harness: DiskFaultHarness, preallocate: str) -> None:
    offline_producers = harness.start_filled(FLUSHED, count=30, preallocate=preallocate, segment_bytes=str(MIB))
    harness.disk.power_off()
    harness.assert_write_takes_dir_offline(offline_producers, IO_ERROR)
    harness.repair_and_restart(harness.disk.repair)


def test_failed_uncached_read_takes_directory_offline(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled(FLUSHED)
    cold = offline_producers[0]
    harness.disk.drop_cached(newest_file(harness.bad / f"t-{cold.partition}", ".log"))
    harness.disk.break_device()
    with pytest.raises(ConnectionClosed):  # the response was already partially sent
        harness.client.fetch("t", 0, cold.partition)
    harness.connect()
    harness.assert_bad_dir_offline(offline_producers, IO_ERROR)
    harness.repair_and_restart(harness.disk.repair)


def test_read_error_during_recovery_takes_directory_offline(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled(FLUSHED)
    harness.broker.kill()
    harness.disk.drop_cached(newest_file(harness.bad / f"t-{offline_producers[1].partition}", ".log"))
    harness.disk.break_device()
    harness.broker.start()
    harness.connect()
    harness.assert_bad_dir_offline(offline_producers, IO_ERROR, NOT_LEADER_OR_FOLLOWER)
    harness.repair_and_restart(harness.disk.repair)


def test_read_only_directory_is_offline_at_startup(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled()
    assert (harness.client.close(), harness.broker.stop()) == (None, 0)
    harness.disk.make_read_only()
    harness.broker.start()
    harness.connect()
    harness.assert_bad_dir_offline(offline_producers, READ_ONLY, NOT_LEADER_OR_FOLLOWER)
    harness.client.close()
    assert harness.broker.stop() == 0
    harness.disk.repair()
    harness.restart()


@pytest.mark.parametrize("is_idle", [False, True])
def test_unmounted_file_system_goes_offline(harness: DiskFaultHarness, is_idle: bool) -> None:
    """Nothing may be created in the empty mount point, which is on a different disk."""
    harness.use_mount_point()
    offline_producers = harness.start_filled()
    harness.disk.detach()
    if not is_idle:
        harness.client.create_topic("new", 8)
        assert len(list(harness.good.glob("new-?"))) == 8
    harness.assert_bad_dir_offline(offline_producers, "was removed or replaced")
    harness.stop()
    assert list(harness.disk.path.iterdir()) == []
    harness.disk.repair()
    harness.restart()


def test_removed_directory_goes_offline(harness: DiskFaultHarness) -> None:
    offline_producers = harness.start_filled({"log.segment.bytes": str(MIB)})
    remove_while_in_use(harness.bad)
    harness.assert_write_takes_dir_offline(offline_producers, "")
    harness.stop()
    assert not harness.bad.exists()
