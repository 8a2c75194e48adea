"""A log with a remote tier: its two start offsets, local and total retention, and what survives a restart or a move."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import InvalidTimestamp, OffsetInRemoteTier, OffsetOutOfRange, OutOfOrderSequence
from odradek.storage.log.copier import LogCopier
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.tiering import MAX_REMOTE_SEGMENTS_PER_DECISION
from odradek.storage.log.upload import OffsetRange, SegmentUpload
from odradek.storage.producers.snapshot import read_snapshot, snapshot_path
from odradek.storage.remote.metadata import RemoteLog, TopicIdPartition
from tests.support.runner.sweeps import sampled
from tests.support.sim.compaction import plan_cleaning, run_cleaning
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
    remote_segment,
    run_retention,
    search_until_caught_up,
    upload,
)

pytestmark = pytest.mark.usefixtures("no_fsync")

SIZE = len(batch())
LATER = NOW + 10_000
TIERED = {"remote_storage_enable": True, "local_retention_ms": 1000}
PRODUCER = {"producer_id": 7, "producer_epoch": 0}


@pytest.fixture
def tiered_log(open_log):
    """Return a function that opens a tiered log with one sealed segment per timestamp and an empty remote log."""

    def opener(timestamps=(NOW,) * 4, **options) -> PartitionLog:
        log = open_log(**TIERED | options)
        log.attach_remote_log(RemoteLog())
        for timestamp in timestamps:
            append(log, timestamp=timestamp)
            log.roll()
        return log

    return opener


def starts(log: PartitionLog) -> tuple[int, int]:
    return log.log_start_offset, log.local_log_start_offset


def tier(log: PartitionLog, end_offset: int | None = None) -> PartitionLog:
    upload(log, end_offset)
    run_retention(log, LATER)
    return log


def checkpoint(log: PartitionLog) -> None:
    log.on_log_start_checkpointed(log.log_start_to_checkpoint or 0)


def write_history(log: PartitionLog) -> None:
    """Leave two epochs, a producer and the start of an aborted transaction in the remote tier, which ends at 3."""
    append(log, epoch=0, base_sequence=0, **PRODUCER)
    log.roll()
    append(log, epoch=2)
    append(log, epoch=2, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    log.roll()
    append(log, epoch=2, producer_id=8, producer_epoch=0, base_sequence=1, is_transactional=True, timestamp=LATER)
    append_marker(log, 8, is_abort=True, epoch=2)


def check_history(log: PartitionLog, local_start: int = 3) -> None:
    assert starts(log) == (0, local_start)
    assert log.epoch_entries() == [(0, 0), (2, 1)]
    assert log.transactions.collect_aborted(3, 5) == [(8, 2)]
    assert not log.damaged_ranges()
    retry = append(log, epoch=2, base_sequence=0, **PRODUCER)
    assert (retry.is_duplicate, retry.base_offset) == (True, 0)
    with pytest.raises(OutOfOrderSequence):
        append(log, epoch=2, base_sequence=5, **PRODUCER)


# --- local retention ---


@pytest.mark.parametrize(
    ("options", "local_start"),
    [
        ({}, 3),
        ({"local_retention_ms": 10_000}, 0),
        ({"local_retention_ms": -2}, 0),
        ({"local_retention_ms": -2, "retention_ms": 1000}, 3),
        ({"local_retention_ms": -1, "retention_ms": -1}, 0),
        ({"local_retention_ms": -2, "local_retention_bytes": 2 * SIZE}, 2),
        ({"local_retention_ms": -2, "local_retention_bytes": 2 * SIZE + 1}, 1),
        ({"local_retention_ms": -2, "retention_bytes": 2 * SIZE}, 2),
        ({"cleanup_policy": frozenset()}, 3),
        ({"cleanup_policy": frozenset({"compact"})}, 3),
    ],
)
def test_local_retention_deletes_uploaded_segments_and_keeps_the_log_start(tiered_log, options, local_start):
    log = tier(tiered_log(**options), 3)
    assert starts(log) == (0, local_start)
    assert not log.config.is_compact


@pytest.mark.parametrize("is_cache", [False, True])
def test_future_timestamp_does_not_block_local_retention(tiered_log, is_cache):
    log = tiered_log((NOW + 3_000_000, NOW, NOW + 3_000_000), is_cache=is_cache)
    log.on_offloaded(2, (0, 0)) if is_cache else upload(log, 2)
    assert run_retention(log, NOW + 1000) == 0
    run_retention(log, LATER)
    assert starts(log) == (0, 2)


def test_local_retention_is_ignored_without_tiering(open_log):
    log = open_log(local_retention_ms=1, local_retention_bytes=0)
    append(log)
    assert run_retention(log, LATER) == 0


def test_reads_below_the_local_log_start_are_referred_to_the_remote_tier(tiered_log):
    log = tiered_log()
    assert read_base_offsets(log) == [0, 1, 2, 3]  # fills the position cache
    tier(log, 2).increment_log_start_offset(1)
    with pytest.raises(OffsetOutOfRange):
        read_all(log, 0)
    with pytest.raises(OffsetInRemoteTier):
        read_all(log, 1)
    with pytest.raises(OffsetInRemoteTier):
        log.transactions.collect_aborted(1, 4)
    assert read_base_offsets(log, start=2) == [2, 3]
    assert offset_for_timestamp(log, NOW, max_offset=4).offset == 2


def test_segment_that_is_missing_from_the_remote_tier_stops_local_retention(tiered_log):
    log = tiered_log()
    log.remote.replace([], [remote_segment(0, 1), remote_segment(2, 4)])
    assert run_retention(log, LATER) == 1


def test_records_that_reuse_the_offsets_of_remote_ones_are_not_deleted(tiered_log):
    log = tiered_log([NOW])
    for _ in range(3):
        append(log, epoch=1)
    log.roll()
    segments = [remote_segment(0, 3)._replace(leader_epochs=((0, 0),)), remote_segment(3, 4)]
    log.remote.replace([], segments)
    assert (run_retention(log, LATER), starts(log)) == (1, (0, 1))


@pytest.mark.parametrize("is_copy_disabled", [False, True])
def test_nothing_is_deleted_or_rolled_while_no_remote_log_is_attached(tiered_log, is_copy_disabled):
    log = tier(tiered_log(), 1)
    append(log)
    log.config = replace(log.config, retention_ms=1, retention_bytes=0, remote_log_copy_disable=is_copy_disabled)
    log.attach_remote_log(None)
    checkpoint(log)
    assert run_retention(log, LATER) == 0
    assert (starts(log), log.segment_count, log.remote_retention_start_offset(LATER)) == ((0, 1), 4, 0)


def test_active_segment_is_rolled_for_upload_once_it_alone_breaches_local_retention(tiered_log):
    log = tiered_log([NOW])
    append(log)
    assert (run_retention(log, LATER), log.durability.sealed_end_offset) == (0, 1)
    upload(log)
    assert (run_retention(log, NOW + 1000), log.durability.sealed_end_offset) == (0, 1)
    assert (run_retention(log, NOW + 1001), log.durability.sealed_end_offset) == (1, 2)
    assert (starts(tier(log)), log.segment_count) == ((0, 2), 1)


def test_segments_that_were_not_uploaded_are_deleted_only_below_a_checkpointed_log_start(tiered_log):
    log = tier(tiered_log(), 1)
    log.increment_log_start_offset(3)
    assert run_retention(log, NOW) == 0
    checkpoint(log)
    assert run_retention(log, NOW) == 2
    assert log.log_start_to_checkpoint == log.first_segment_base_offset == 3


def test_total_retention_applies_to_local_segments_after_copying_is_disabled(tiered_log):
    log = tier(tiered_log([NOW + 5000, NOW, NOW]), 1)
    append(log, timestamp=NOW + 6000)
    log.config = replace(log.config, remote_log_copy_disable=True, local_retention_ms=-2, retention_ms=5000)
    assert (run_retention(log, LATER), starts(log)) == (0, (0, 1))  # the remote segment has not expired
    log.increment_log_start_offset(log.remote_retention_start_offset(LATER + 1))
    assert (run_retention(log, LATER + 1), starts(log)) == (0, (3, 3))
    checkpoint(log)
    assert run_retention(log, LATER + 1) == 2
    assert (run_retention(log, LATER + 1001), starts(log)) == (0, (4, 4))
    checkpoint(log)
    assert (run_retention(log, LATER + 1001), log.size_bytes) == (1, 0)


# --- total retention ---


@pytest.mark.parametrize(
    ("options", "log_start", "expected"),
    [
        ({"retention_ms": 10_000}, 0, 0),
        ({"retention_ms": 9_999}, 0, 1),  # the second segment is newer, and keeps the third
        ({"retention_ms": 9_999}, 2, 3),
        ({"retention_ms": 1}, 0, 3),  # the fourth is not uploaded
        ({"retention_ms": 1}, 4, 4),
        ({"retention_ms": -1}, 0, 0),
        ({"retention_ms": 1, "cleanup_policy": frozenset()}, 0, 0),
        ({"retention_bytes": 3 * SIZE + 1}, 0, 0),  # segments in both tiers count once
        ({"retention_bytes": 3 * SIZE}, 0, 1),
        ({"retention_bytes": 3 * SIZE}, 1, 1),  # segments below the log start do not count
        ({"retention_bytes": 0}, 0, 3),
        ({"retention_bytes": 2 * SIZE, "retention_ms": 9_999}, 0, 3),
    ],
)
def test_total_retention_spans_both_tiers(tiered_log, options, log_start, expected):
    log = tier(tiered_log([NOW, NOW + 5000, NOW, NOW]), 1)
    upload(log, 3)
    log.increment_log_start_offset(log_start)
    log.config = replace(log.config, **options)
    assert log.remote_retention_start_offset(LATER) == expected
    assert log.log_start_offset == log_start


def test_total_retention_examines_a_bounded_number_of_segments(tiered_log):
    log, count = tiered_log([], retention_ms=1), MAX_REMOTE_SEGMENTS_PER_DECISION
    log.truncate_fully_and_start_at(count + 5, 0)
    segments = [remote_segment(offset, offset + 1) for offset in range(count + 5)]
    log.attach_remote_log(RemoteLog(segments))
    assert log.remote_retention_start_offset(LATER) == count
    log.remote.replace(segments[:count], [])
    assert log.remote_retention_start_offset(LATER) == count + 5


# --- the log start offset ---


@pytest.mark.parametrize(
    ("checkpointed", "remote_ranges", "expected"),
    [(0, [(0, 2)], 0), (0, [(1, 2)], 1), (1, [(0, 2)], 1), (0, [], 2), (0, [(3, 4)], 2), (3, [(0, 2)], 3)],
)
def test_attaching_raises_the_log_start_to_the_first_offset_of_either_tier(
    tiered_log, open_log, checkpointed, remote_ranges, expected
):
    tier(tiered_log(), 2).close()
    log = open_log(clean=True, log_start_offset=checkpointed, **TIERED)
    assert log.log_start_offset == checkpointed
    log.attach_remote_log(RemoteLog(remote_segment(*offsets) for offsets in remote_ranges))
    assert log.log_start_offset == log.log_start_to_checkpoint == expected


@pytest.mark.parametrize("restarts", [False, True])
def test_disabling_tiering_raises_the_log_start_to_the_local_log_start(tiered_log, open_log, restarts):
    log = tier(tiered_log(), 2)
    if restarts:
        log.close()
        log = open_log(clean=True)
    log.config = replace(log.config, remote_storage_enable=False)
    log.attach_remote_log(None)
    assert (starts(log), log.epoch_entries(), log.log_start_to_checkpoint) == ((2, 2), [(0, 2)], None)


def test_truncation_below_the_local_segments_keeps_the_log_start(tiered_log):
    log = tier(tiered_log(), 3)
    log.truncate_to(2)
    assert (starts(log), log.high_watermark, log.log_end_offset) == ((0, 2), 2, 2)


# --- restarts and moves ---


@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("snapshots", ["intact", "missing", "torn"])
def test_producers_epochs_and_transactions_of_remote_segments_survive_restarts(
    tiered_log, open_log, is_clean, snapshots
):
    log = tiered_log([])
    write_history(log)
    for path in [snapshot_path(log.path, offset) for offset in (1, 3)]:
        if snapshots != "intact":
            os.unlink(path) if snapshots == "missing" else os.truncate(path, 12)
    tier(log)
    for _ in range(2):
        log.close() if is_clean else log.close_without_flush()
        log = open_log(clean=is_clean, **TIERED)
        check_history(log)


def copy_all(source: PartitionLog, future: PartitionLog, *, should_flush: bool = True) -> None:
    copier = LogCopier(source, future)
    for _ in range(20):
        step = copier.plan(SIZE, should_flush=should_flush)
        while step.run_chunk():
            pass
        copier.on_step_completed(step)
    assert copier.is_complete if should_flush else copier.is_caught_up
    copier.close()


@pytest.mark.parametrize("copied_before_deletion", [0, 1, 5])
@pytest.mark.parametrize("restarts", [False, True])
def test_future_log_inherits_the_state_of_remote_segments(
    tiered_log, fs, clock, rng, tmp_path, copied_before_deletion, restarts
):
    source = tiered_log([])

    def open_future() -> PartitionLog:
        return PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, source.config)

    future = open_future()
    write_history(source)
    copy_all(source, future)
    future.truncate_to(copied_before_deletion)
    copy_all(tier(source), future)
    if restarts:
        future.close_without_flush()
        future = open_future()
    future.inherit_from(source)
    assert future.remote is source.remote
    check_history(future, 0 if copied_before_deletion == 5 else 3)  # a complete copy is one segment
    assert read_all(future, 3) == read_all(source, 3)


def test_future_log_restarts_if_it_must_copy_offsets_below_its_first_segment(tiered_log, fs, clock, rng, tmp_path):
    source = tiered_log([])
    write_history(source)
    future = PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, source.config)
    future.truncate_fully_and_start_at(3, 0)  # a power failure has since undone the source's local retention
    future.mark_for_recopy_from(1)
    copy_all(source, future)
    check_history(future, 0)


def test_future_log_is_flushed_before_it_follows_local_retention(tiered_log, clock, rng, tmp_path):
    source = tiered_log([], segment_bytes=2 * SIZE)
    crash_fs = create_crash_fs(tmp_path)
    future = PartitionLog.open(crash_fs, clock, rng, str(tmp_path / "disk" / "t-0"), TP, source.config)
    for epoch in range(3):
        append(source, epoch=epoch)
    copy_all(source, future, should_flush=False)
    copy_all(tier(source), future, should_flush=False)
    assert starts(future) == (0, 2)
    for image in crash_images(crash_fs, tmp_path):
        log = PartitionLog.open(PosixFileSystem(), clock, rng, image, TP, source.config)
        assert log.epoch_entries()[:2] == [(0, 0), (1, 1)]
        log.close_without_flush()


def test_flush_makes_the_snapshot_of_a_sealed_segment_durable(fs, clock, rng, tmp_path):
    crash_fs = create_crash_fs(tmp_path)
    log = PartitionLog.open(crash_fs, clock, rng, str(tmp_path / "disk" / "t-0"), TP, LogConfig(**TIERED))
    write_history(log)
    log.flush()
    for image in crash_images(crash_fs, tmp_path):
        assert read_snapshot(fs, image, 1) and read_snapshot(fs, image, 3)


@pytest.mark.slow
def test_interrupted_deletion_of_several_segments_keeps_the_producers(tiered_log, clock, rng, tmp_path):
    log = tiered_log([])
    append(log, base_sequence=0, **PRODUCER)
    for _ in range(2):
        log.roll()
        append(log)
    upload(log)
    log.close_without_flush()
    for crash_at in sampled(range(20), one_in=3):
        root = shutil.copytree(log.path, tmp_path / str(crash_at) / "disk" / "t-0").parent
        crash_fs = CrashFS(str(root))
        recovered = PartitionLog.open(crash_fs, clock, rng, str(root / "t-0"), TP, log.config, high_watermark=3)
        recovered.attach_remote_log(log.remote)  # recovery has rewritten the snapshots without an fsync
        crash_fs.crash_at = crash_fs.calls + crash_at
        with suppress(SimulatedCrash):
            run_retention(recovered, LATER)
        for image in crash_images(crash_fs, root.parent):
            restarted = PartitionLog.open(PosixFileSystem(), clock, rng, image, TP, log.config)
            assert [entry.producer_id for entry in restarted.active_producers()] == [7]
            restarted.close_without_flush()


def create_crash_fs(tmp_path: Path) -> CrashFS:
    (tmp_path / "disk" / "t-0").mkdir(parents=True)
    return CrashFS(str(tmp_path / "disk"))


def crash_images(crash_fs: CrashFS, tmp_path: Path) -> Iterator[str]:
    """Yield the partition directory after each of several power failures."""
    for seed in range(10):
        crash_fs.write_crash_image(str(tmp_path / "image"), seed)
        yield str(tmp_path / "image" / "t-0")


@pytest.mark.parametrize("lost_offsets", [[], [3], [1, 3]])
def test_upload_rebuilds_a_lost_producer_snapshot(tiered_log, fs, lost_offsets):
    log = tiered_log([])
    write_history(log)
    expected = fs.read_file(snapshot_path(log.path, 3))
    for offset in lost_offsets:
        os.unlink(snapshot_path(log.path, offset))
    with closing(SegmentUpload(log, OffsetRange(1, 3))) as segment:
        segment.open()
        while segment.read():
            pass
        indexes = segment.finish(TopicIdPartition(bytes(16), *TP), bytes(16))
    section = indexes.sections["producer_snapshot"]
    assert indexes.data[section.position : section.position + section.size] == expected


def test_compaction_in_progress_is_discarded_when_the_log_becomes_tiered(open_log, fs, clock):
    log = open_log(cleanup_policy=frozenset({"compact"}))
    for _ in range(3):
        append(log)
        log.roll()
    (group,) = run_cleaning(plan_cleaning(log, LATER), fs, clock).groups
    assert log.compaction.plan_swap(group, log._state.truncation_count) is not None
    log.config = LogConfig(**TIERED)
    assert log.compaction.plan_swap(group, log._state.truncation_count) is None


# --- scheduled delivery ---


def test_pending_records_stay_local_and_hidden_across_a_restart(tiered_log, open_log):
    options = {"delivery_mode": "scheduled", "local_retention_bytes": 0, "retention_bytes": 0}
    log = tier(tiered_log([NOW - 5000, NOW + 60_000, NOW - 5000], **options))
    assert (starts(log), log.remote_retention_start_offset(LATER)) == ((0, 1), 1)
    log.close()
    remote, log = log.remote, open_log(clean=True, high_watermark=3, **TIERED | options)
    log.attach_remote_log(remote)
    assert log.consumable_end_offset == 1  # remote records are readable before the first scan
    search_until_caught_up(log, LATER)
    assert (log.consumable_end_offset, run_retention(log, LATER)) == (1, 0)
    search_until_caught_up(log, NOW + 61_000)
    assert (run_retention(log, LATER), log.remote_retention_start_offset(LATER)) == (2, 3)


def test_switch_to_scheduled_delivery_hides_only_local_records(tiered_log):
    log = tier(tiered_log([NOW + 60_000] * 2, local_retention_ms=-2, local_retention_bytes=SIZE))
    log.config = replace(log.config, delivery_mode="scheduled", local_retention_bytes=0)
    search_until_caught_up(log, LATER)
    assert (log.consumable_end_offset, run_retention(log, LATER), starts(log)) == (1, 0, (0, 1))


@pytest.mark.parametrize("restarts", [False, True])
def test_monotonic_schedule_includes_remote_records_until_they_expire(tiered_log, open_log, restarts):
    options = {"delivery_mode": "scheduled", "delivery_schedule_monotonic": True}
    log = tier(tiered_log([NOW - 5000], **options))
    assert log.size_bytes == 0
    if restarts:
        log.close()
        remote, log = log.remote, open_log(clean=True, **TIERED | options)
        log.attach_remote_log(remote)
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=NOW - 5001)
    log.increment_log_start_offset(1)
    append(log, timestamp=NOW - 5001)
