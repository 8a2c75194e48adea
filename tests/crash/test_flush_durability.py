"""Flushed data must survive a power failure, including after a roll, kill, recovery or truncation.

Each test runs a short scenario on a simulated disk and then simulates a power failure with many seeds. The seed
determines which unsynced writes survive.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.checkpoints.rewrite import rewrite_unflushed
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import SEED, sized
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    batch_headers,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
)
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

SIZE = len(batch())
CONFIG = LogConfig(segment_bytes=4 * SIZE, index_interval_bytes=10 * SIZE, segment_index_bytes=1200)
SEEDS = range(SEED, SEED + sized(20, full=60))


class SimulatedDisk:
    """A disk on which a log can be reopened after simulated power failures."""

    def __init__(self, tmp_path: Path) -> None:
        self._tmp_path = tmp_path
        (tmp_path / "disk").mkdir(parents=True)
        self.fs = CrashFS(str(tmp_path / "disk"))
        self.recovery_point = 0  # the checkpointed value

    def open(self, config: LogConfig = CONFIG, *, clean: bool = False) -> PartitionLog:
        return self._open(self.fs, str(self._tmp_path / "disk"), config, clean=clean)

    def _open(self, fs, root: str, config: LogConfig, *, clean: bool = False) -> PartitionLog:
        return PartitionLog.open(
            fs,
            ManualClock(),
            SeededRng(1),
            os.path.join(root, "t-0"),
            TP,
            config,
            recovery_point=self.recovery_point,
            clean=clean,
        )

    def flush(self, log: PartitionLog) -> None:
        log.flush()
        self.recovery_point = log.recovery_point

    def after_power_failures(self, check: Callable[[PartitionLog], None], config: LogConfig = CONFIG) -> None:
        for seed in SEEDS:
            after = str(self._tmp_path / "after")
            self.fs.write_crash_image(after, seed)
            log = self._open(PosixFileSystem(), after, config)
            log.advance_high_watermark(log.log_end_offset)
            try:
                check(log)
            except AssertionError as error:
                raise AssertionError(f"SEED={seed}: {error}") from error
            finally:
                log.close_without_flush()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SimulatedDisk]:
    yield SimulatedDisk(tmp_path)


def append_batches(log: PartitionLog, count: int, *, epoch: int = 0) -> None:
    for _ in range(count):
        append(log, timestamp=NOW + log.log_end_offset, epoch=epoch)


def assert_timestamp_lookups(log: PartitionLog) -> None:
    for offset in range(log.log_end_offset):
        found = offset_for_timestamp(log, NOW + offset, max_offset=log.log_end_offset)
        assert found is not None and found.offset == offset, (offset, found)


def test_flush_makes_partition_directory_durable(disk):
    log = disk.open()
    append_batches(log, 3)
    disk.flush(log)
    disk.after_power_failures(lambda recovered: _assert_complete(recovered, 3))


def test_flush_after_kill_makes_unsynced_directory_durable(disk):
    log = disk.open()
    append_batches(log, 1)
    log.close_without_flush()
    log = disk.open()
    append_batches(log, 2)
    disk.flush(log)
    disk.after_power_failures(lambda recovered: _assert_complete(recovered, 3))


@pytest.mark.parametrize("is_flushed_again", [False, True])
def test_segment_flushed_before_roll_keeps_max_timestamp(disk, is_flushed_again):
    log = disk.open()
    append_batches(log, 3)
    disk.flush(log)
    log.roll()
    if is_flushed_again:
        append_batches(log, 1)
        disk.flush(log)
        log.roll()
        append_batches(log, 1)
        disk.flush(log)
    disk.after_power_failures(assert_timestamp_lookups)


@pytest.mark.parametrize("next_step", ["nothing", "roll", "roll and flush", "full flush"])
def test_flush_without_indexes_keeps_records_and_aborted_transactions(disk, next_step):
    def flush_for_producers() -> bool:
        plan = log.durability.plan_flush(may_skip_indexes=True)
        plan.run()
        log.durability.on_flush_completed(plan)
        return plan.skips_indexes

    def check(recovered: PartitionLog) -> None:
        assert recovered.log_end_offset == 3
        result = recovered.read(0, max_bytes=1 << 20, max_offset=3, min_one_batch=True)
        result.region.release()
        assert recovered.transactions.collect_aborted_for_fetch(0, result) == [(7, 1)]

    log = disk.open()
    append_batches(log, 1)
    assert not flush_for_producers(), "the new directory needs a full flush"
    append(log, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
    append_marker(log, 7, is_abort=True)
    assert flush_for_producers() and log.recovery_point == 3
    if "roll" in next_step:
        log.roll()
    if next_step == "roll and flush":
        assert not flush_for_producers()
    elif next_step == "full flush":
        log.flush()
    disk.recovery_point = log.recovery_point_to_checkpoint
    disk.after_power_failures(check)
    assert disk.recovery_point == (3 if "flush" in next_step else 1)
    assert log.durability.has_unflushed_data == ("flush" not in next_step)


def test_roll_during_flush_is_made_durable_by_next_flush(disk):
    log = disk.open()
    append_batches(log, 3)
    plan = log.durability.plan_flush()
    assert plan is not None
    plan.run()
    log.roll()
    log.durability.on_flush_completed(plan)
    append_batches(log, 1)
    disk.flush(log)
    log.roll()
    append_batches(log, 1)
    disk.flush(log)
    disk.after_power_failures(assert_timestamp_lookups)


def test_flush_after_kill_makes_earlier_segment_files_durable(disk):
    log = disk.open()
    append_batches(log, 3)
    disk.flush(log)
    append_batches(log, 3)  # rolls
    log.close_without_flush()
    log = disk.open()
    disk.flush(log)
    assert disk.recovery_point == 6
    disk.after_power_failures(lambda recovered: _assert_complete(recovered, 6))


def _assert_complete(log: PartitionLog, count: int) -> None:
    assert read_base_offsets(log) == list(range(count))
    assert_timestamp_lookups(log)


@pytest.mark.parametrize("is_recovered", [False, True])
def test_flush_syncs_closed_indexes(disk, is_recovered):
    """Indexes are closed after recovery, and when the open file limit evicts an idle segment."""
    config = replace(CONFIG, index_interval_bytes=SIZE)
    log = disk.open(config)
    for timestamp in (0, 9, 3, 4):  # yields one time index entry, for the second record
        append(log, timestamp=NOW + timestamp)
    if is_recovered:
        log.close_without_flush()
        log = disk.open(config)
    else:
        log._state.segments.active.release_files()
    disk.flush(log)
    log.roll()

    def check(recovered: PartitionLog) -> None:
        found = offset_for_timestamp(recovered, NOW + 5, max_offset=4)
        assert found is not None and found.offset == 1

    disk.after_power_failures(check, config)


def test_flush_syncs_closed_transaction_index(disk):
    log = disk.open()
    append(log, producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True)
    append_marker(log, 1, is_abort=True)
    log._state.segments.active.release_files()
    disk.flush(log)
    log.roll()

    def check(recovered: PartitionLog) -> None:
        assert recovered.transactions.collect_aborted(0, 2) == [(1, 0)]

    disk.after_power_failures(check)


def test_flush_after_kill_makes_earlier_roll_durable(disk):
    log = disk.open()
    append_batches(log, 3)
    disk.flush(log)
    log.roll()
    log.close_without_flush()
    log = disk.open()
    for _ in range(2):
        append_batches(log, 1)
        disk.flush(log)
        log.roll()
    disk.after_power_failures(assert_timestamp_lookups)


def test_full_truncation_is_durable_before_log_start_checkpoint_is_dropped(disk):
    log = disk.open()
    append_batches(log, 3)
    log.roll()
    disk.flush(log)
    log.increment_log_start_offset(2)
    assert log.log_start_to_checkpoint == 2
    log.truncate_fully_and_start_at(10)
    assert log.log_start_to_checkpoint is None

    def check(recovered: PartitionLog) -> None:
        assert (recovered.log_start_offset, recovered.log_end_offset) == (10, 10)

    disk.after_power_failures(check)


def test_recovered_epochs_are_checkpointed_before_recovery_point_advances(disk):
    log = disk.open()
    append_batches(log, 2)
    log.close_without_flush()
    assert not os.path.exists(os.path.join(log.path, "leader-epoch-checkpoint")), (
        "only a flush should write the checkpoint"
    )
    log = disk.open()
    assert log.epoch_entries() == [(0, 0)]
    disk.flush(log)
    disk.after_power_failures(lambda recovered: _assert_epochs(recovered, [(0, 0)]))


def _assert_epochs(log: PartitionLog, entries: list[tuple[int, int]]) -> None:
    assert log.epoch_entries() == entries


def test_recovered_epochs_survive_leader_change_and_clean_shutdown(disk):
    log = disk.open()
    append_batches(log, 2)
    log.close_without_flush()
    assert not os.path.exists(os.path.join(log.path, "leader-epoch-checkpoint")), (
        "only a flush should write the checkpoint"
    )
    log = disk.open()
    log.assign_epoch(1)  # at the log end, without a batch
    log.close()
    assert disk.open(clean=True).epoch_entries() == [(0, 0)]


@pytest.mark.parametrize("count", [1, 6])
def test_records_that_a_restart_exposes_survive_if_every_append_is_flushed(disk, count):
    def check(recovered: PartitionLog) -> None:
        assert recovered.log_end_offset == count

    config = replace(CONFIG, flush_on_append=True)
    log = disk.open(config)
    append_batches(log, count)
    log.close_without_flush()
    rewrite_unflushed(disk.fs, log.path)  # startup runs these two steps before it loads a log
    disk.fs.sync_dir(disk.fs.root)
    check(disk.open(config))
    disk.after_power_failures(check, config)


def test_power_failure_after_truncation_keeps_remaining_epochs(disk):
    log = disk.open()
    for epoch in range(3):
        log.assign_epoch(epoch)
        log.roll()
        append_batches(log, 1, epoch=epoch)
    disk.flush(log)
    log.truncate_to(2)
    disk.recovery_point = 2
    disk.after_power_failures(lambda recovered: _assert_starts_with(recovered.epoch_entries(), [(0, 0), (1, 1)]))


def _assert_starts_with(entries: list[tuple[int, int]], expected: list[tuple[int, int]]) -> None:
    assert entries[: len(expected)] == expected


def test_crash_during_truncation_leaves_no_gap_or_missing_epoch(tmp_path):
    def run_scenario(disk: SimulatedDisk, crash_within: int | None = None) -> int:
        log = disk.open()
        for epoch in range(3):
            log.assign_epoch(epoch)
            append_batches(log, 1, epoch=epoch)
            log.roll()
        disk.flush(log)
        calls = disk.fs.calls
        disk.fs.crash_at = None if crash_within is None else calls + crash_within
        log.truncate_to(1)
        return disk.fs.calls - calls

    def check(log: PartitionLog) -> None:
        assert read_base_offsets(log) == list(range(log.log_end_offset))
        _assert_epochs_match_batches(log)

    for crash_within in range(run_scenario(SimulatedDisk(tmp_path / "baseline"))):
        disk = SimulatedDisk(tmp_path / str(crash_within))
        with pytest.raises(SimulatedCrash):
            run_scenario(disk, crash_within)
        disk.after_power_failures(check)


def _assert_epochs_match_batches(log: PartitionLog) -> None:
    for header in batch_headers(read_all(log)):
        assert log.epoch_for_offset(header.base_offset) == header.partition_leader_epoch, header


def test_truncated_batches_do_not_reappear_in_new_epoch(disk):
    log = disk.open()
    for epoch in (0, 1):
        log.roll()
        log.assign_epoch(epoch)
        append_batches(log, 1, epoch=epoch)
    disk.flush(log)
    log.truncate_to(1)
    disk.flush(log)
    log.assign_epoch(2)
    append_batches(log, 1, epoch=2)
    disk.after_power_failures(_assert_epochs_match_batches)


def test_truncated_batches_do_not_reappear_before_new_appends(disk):
    log = disk.open(replace(CONFIG, segment_bytes=100 * SIZE))
    append_batches(log, 4)
    log.roll()
    append_batches(log, 4)
    disk.flush(log)
    log.truncate_to(2)
    disk.recovery_point = 2
    log.roll()
    append_batches(log, 1)
    disk.flush(log)

    def check(recovered: PartitionLog) -> None:
        assert read_base_offsets(recovered) == [0, 1, 2]
        assert recovered.segment_count == 2

    disk.after_power_failures(check)


def test_tail_truncated_by_recovery_does_not_reappear(disk):
    log = disk.open()
    append_batches(log, 2)
    disk.flush(log)
    log._state.segments.active.log.open().write_at(bytes(batch())[:40], 2 * SIZE)
    log._state.segments.active.log.open().sync()
    log.close_without_flush()
    log = disk.open()
    log.roll()
    append_batches(log, 1)
    disk.flush(log)
    disk.after_power_failures(lambda recovered: _assert_complete(recovered, 3))


def test_reappearing_torn_tail_is_truncated_again(disk):
    log = disk.open()
    append_batches(log, 2)
    disk.flush(log)
    segment = log._state.segments.active
    log.roll()
    append_batches(log, 1)
    disk.fs.open(segment.log.path).write_at(bytes(batch())[:40], 2 * SIZE)
    disk.flush(log)
    disk.fs.open(segment.log.path).sync()
    disk.recovery_point = 2
    disk.after_power_failures(lambda recovered: _assert_complete(recovered, 3))


def test_batches_overlapping_next_segment_are_truncated(disk):
    """A lost truncation restores batches whose offsets have since been reassigned."""
    log = disk.open()
    append_batches(log, 2)
    disk.flush(log)
    segment = log._state.segments.active
    log.roll()
    append_batches(log, 2)
    stale_batch = bytearray(batch())
    stale_batch[:8] = (3).to_bytes(8, "big")
    disk.fs.open(segment.log.path).write_at(bytes(stale_batch), 2 * SIZE)
    disk.fs.open(segment.log.path).sync()
    disk.flush(log)
    disk.recovery_point = 2

    def check(recovered: PartitionLog) -> None:
        headers = batch_headers(read_all(recovered))
        assert [header.base_offset for header in headers] == [0, 1, 2, 3]

    disk.after_power_failures(check)
