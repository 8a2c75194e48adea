"""The effects of retention on files, offsets, epochs, snapshots, reads and restarts."""

import logging

import pytest

from odradek.config.views import LogConfig
from odradek.storage.errors import OffsetOutOfRange
from odradek.storage.log.deletion_queue import unlink_files
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import MAX_SEGMENTS_PER_DECISION
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    file_names,
    read_base_offsets,
    run_retention,
    segment_base_offsets,
)

BATCH_SIZE = len(batch())
LATER = NOW + 1_000_000


def snapshots(log) -> list[int]:
    return [int(name[:-9]) for name in file_names(log) if name.endswith(".snapshot")]


def deleted_files(log) -> list[str]:
    return [name for name in file_names(log) if name.endswith(".deleted")]


def expire(log, now_ms: int = LATER) -> int:
    return run_retention(log, now_ms)


def fill(log, count: int = 6, *, timestamp: int = NOW) -> None:
    for _ in range(count):
        append(log, timestamp=timestamp)


@pytest.fixture
def open_small(open_log):
    """Return a function that opens a log with two batches per segment."""
    return lambda **options: open_log(
        **{"segment_bytes": 2 * BATCH_SIZE, "index_interval_bytes": 0, "retention_ms": 1000, **options}
    )


def test_deleting_expired_segments_advances_log_start(open_small):
    log = open_small()
    fill(log, 4)
    fill(log, 2, timestamp=LATER)
    assert expire(log) == 2
    assert (log.log_start_offset, log.log_end_offset, segment_base_offsets(log)) == (4, 6, [4])
    assert read_base_offsets(log) == [4, 5]
    with pytest.raises(OffsetOutOfRange):
        log.read(3, max_bytes=1 << 20, max_offset=6, min_one_batch=True)


def test_expired_active_segment_is_rolled_and_deleted(open_small):
    log = open_small()
    fill(log, 5)
    assert expire(log) == 3
    assert (log.log_start_offset, log.high_watermark, log.log_end_offset, segment_base_offsets(log)) == (5, 5, 5, [5])
    assert expire(log) == 0
    append(log, timestamp=LATER)
    assert read_base_offsets(log) == [5]


def test_fully_expired_log_keeps_end_offset_across_restart(open_small):
    log = open_small()
    fill(log, 5)
    expire(log)
    for clean in (False, True):
        log = open_small(clean=clean)
        assert (log.log_start_offset, log.log_end_offset, deleted_files(log)) == (5, 5, [])
        log.close()


@pytest.mark.parametrize("written_ms", [LATER - 1000, LATER - 1001])
def test_modification_time_is_used_without_timestamps(open_small, fs, written_ms):
    log = open_small(message_timestamp_type="CreateTime")
    log.append(batch(timestamp=-1), leader_epoch=0)
    log.advance_high_watermark(1)
    fs.set_mtime_ms(log.path + f"/{0:020d}.log", written_ms)
    assert expire(log) == (written_ms < LATER - 1000)


def test_zero_timestamp_expires(open_small):
    log = open_small()
    fill(log, 1, timestamp=0)
    assert expire(log) == 1


def test_recent_record_retains_whole_segment(open_small):
    log = open_small(segment_bytes=4 * BATCH_SIZE)
    fill(log, 2)
    fill(log, 1, timestamp=LATER)
    assert expire(log) == 0
    assert read_base_offsets(log) == [0, 1, 2]


def test_segments_above_high_watermark_are_retained(open_small):
    log = open_small()
    for _ in range(4):
        log.append(batch(), leader_epoch=0)
    log.advance_high_watermark(3)
    assert expire(log) == 1
    assert (log.log_start_offset, segment_base_offsets(log)) == (2, [2])


def test_future_timestamp_retains_segment_and_warns_once(open_small, caplog):
    log = open_small(message_timestamp_after_max_ms=(1 << 63) - 1)
    fill(log, 2)
    fill(log, 2, timestamp=1 << 62)
    fill(log, 2)
    with caplog.at_level(logging.WARNING):
        assert expire(log) == 1
        assert expire(log) == 0
    assert [record.getMessage().split(" partition")[0] for record in caplog.records] == [
        "future timestamp blocks retention"
    ]
    assert log.log_start_offset == 2
    log.config = type(log.config)(retention_bytes=0)
    assert expire(log) == 2
    assert log.log_start_offset == 6


@pytest.mark.parametrize(
    ("value", "left"), [(-5, 4), (3 * BATCH_SIZE + 1, 4), (3 * BATCH_SIZE, 3), (BATCH_SIZE, 1), (0, 0)]
)
def test_size_retention_includes_active_segment(open_small, value, left):
    log = open_small(segment_bytes=BATCH_SIZE, retention_ms=-1, retention_bytes=value)
    fill(log, 4)
    expire(log)
    assert len(read_base_offsets(log)) == left


def test_segment_containing_log_start_is_retained(open_small):
    log = open_small(retention_ms=-1)
    fill(log)
    log.increment_log_start_offset(3)
    assert expire(log) == 1
    assert (log.log_start_offset, log.first_segment_base_offset, segment_base_offsets(log)) == (3, 2, [2, 4])


def test_log_start_at_log_end_retains_active_segment(open_small):
    log = open_small(retention_ms=-1)
    fill(log)
    log.increment_log_start_offset(6)
    assert expire(log) == 2
    assert (log.log_start_offset, segment_base_offsets(log)) == (6, [4])


def test_compacted_log_deletes_only_below_log_start(open_small):
    log = open_small(cleanup_policy=frozenset({"compact"}), retention_bytes=0)
    fill(log)
    assert expire(log) == 0
    log.increment_log_start_offset(2)
    assert expire(log) == 1
    assert segment_base_offsets(log) == [2, 4]


def test_snapshots_are_deleted_but_producer_state_is_kept(open_small):
    log = open_small()
    for sequence in range(5):
        append(log, producer_id=7, producer_epoch=0, base_sequence=sequence)
    assert snapshots(log) == [2, 4]
    expire(log)
    assert snapshots(log) == [5]
    assert [name for name in deleted_files(log) if ".snapshot" in name] == [
        f"{at:020d}.snapshot.deleted" for at in (2, 4)
    ]
    assert append(log, producer_id=7, producer_epoch=0, base_sequence=4).is_duplicate
    assert append(log, producer_id=7, producer_epoch=0, base_sequence=5, timestamp=LATER).base_offset == 5


@pytest.mark.parametrize("is_restarted", [False, True])
def test_sequence_in_a_deleted_segment_survives_a_power_failure(fs, clock, rng, tmp_path, caplog, is_restarted):
    """The remaining marker has the producer's epoch, but not its sequence."""
    (path := tmp_path / "disk" / "t-0").mkdir(parents=True)
    crash_fs, config = CrashFS(str(path.parent)), LogConfig()
    producer = {"producer_id": 7, "producer_epoch": 0, "is_transactional": True}
    log = PartitionLog.open(crash_fs, clock, rng, str(path), TP, config)
    append(log, base_sequence=0, **producer)
    log.roll()
    append_marker(log, 7, is_abort=False)
    log.increment_log_start_offset(1)
    assert expire(log, NOW) == 1
    if is_restarted:
        log.close()
        log = PartitionLog.open(crash_fs, clock, rng, str(path), TP, config, clean=True)
    append(log)
    log.roll()
    log.flush()
    for seed in range(10):
        crash_fs.write_crash_image(str(tmp_path / "image"), seed)
        recovered = PartitionLog.open(fs, clock, rng, str(tmp_path / "image/t-0"), TP, config, recovery_point=seed % 4)
        assert append(recovered, base_sequence=1, **producer).base_offset == 3
        recovered.close_without_flush()
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING and ".snapshot" in each.message]


def test_transaction_index_is_deleted_with_segment(open_small):
    log = open_small(segment_bytes=500)
    append(log, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
    append_marker(log, 7, is_abort=True)
    assert any(name.endswith(".txnindex") for name in file_names(log))
    assert log.transactions.collect_aborted(0, 2) == [(7, 0)]
    assert expire(log) == 1
    assert [name for name in file_names(log) if name.endswith(".txnindex")] == []
    assert log.transactions.collect_aborted(2, 2) == []


def test_epochs_below_log_start_are_removed_from_checkpoint(open_small):
    log = open_small()
    for epoch in (1, 2, 3):
        log.assign_epoch(epoch)
        append(log, 1, epoch=epoch)
        append(log, 1, epoch=epoch, timestamp=NOW if epoch < 3 else LATER)
    expire(log)
    assert log.epoch_entries() == [(3, 4)]
    log.close()
    assert open_small(clean=True).epoch_entries() == [(3, 4)]
    with open(log.path + "/leader-epoch-checkpoint") as file:
        assert file.read() == "0\n1\n3 4\n"


def test_deleted_files_remain_until_delay_elapses(open_small, clock, fs):
    log = open_small(file_delete_delay_ms=500)
    clock.wall_ms = LATER
    fill(log, 2)
    expire(log)
    deletions = log._state.deletions
    assert deleted_files(log) and deletions.pop_due(LATER + 499) == []
    unlink_files(fs, deletions.pop_due(LATER + 500))
    assert deleted_files(log) == []


def test_zero_delay_makes_files_due_immediately(open_small, clock, fs):
    log = open_small(file_delete_delay_ms=0)
    fill(log, 2)
    expire(log)
    unlink_files(fs, log._state.deletions.pop_due(clock.now_ms()))
    assert deleted_files(log) == []


def test_segments_per_deletion_are_bounded(open_small):
    log = open_small(segment_bytes=BATCH_SIZE)
    fill(log, MAX_SEGMENTS_PER_DECISION + 2)
    first = log.delete_old_segments(LATER)
    assert first.segment_count == MAX_SEGMENTS_PER_DECISION
    second = log.delete_old_segments(LATER)
    assert second.segment_count == 2
    assert log.delete_old_segments(LATER) is None
    assert log.first_segment_base_offset == 0
    for deletion in (second, first):
        deletion.rename()
        log.complete_deletion(deletion)
    assert log.first_segment_base_offset == log.log_start_offset == MAX_SEGMENTS_PER_DECISION + 2


def test_deleted_segments_and_bytes_are_counted_by_reason(open_small):
    log = open_small()
    fill(log, 4)
    log.increment_log_start_offset(2)
    expire(log)
    assert log._state.stats.deleted_segments == {"log_start": 1, "time": 1}
    assert log._state.stats.deleted_bytes == {"log_start": 2 * BATCH_SIZE, "time": 2 * BATCH_SIZE}


def test_closed_log_is_skipped(open_small):
    log = open_small()
    fill(log, 4)
    log.close()
    assert log.delete_old_segments(LATER) is None


def test_loaded_segments_expire_by_time_index(open_small):
    log = open_small()
    fill(log, 4)
    fill(log, 2, timestamp=LATER)
    log.close()
    log = open_small(clean=True, high_watermark=6)
    assert expire(log) == 2
