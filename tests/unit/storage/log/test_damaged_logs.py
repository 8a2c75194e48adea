"""Loading, reading and maintaining damaged logs."""

import errno
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from odradek.config.views import CleanerConfig, LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.compaction.rewrite import clean_segments
from odradek.storage.errors import CheckPending, CorruptRecord, StorageFailure
from odradek.storage.log.copier import LogCopier
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.snapshot import encode_snapshot
from odradek.storage.stats import StorageStats
from odradek.storage.types import AppendOrigin
from tests.support.faults.corruption import batch_positions, flip_bits, patch_batch
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    batch_headers,
    fill,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
    run_retention,
)

SIZE = len(batch())
CONFIG = {"segment_bytes": 10 * SIZE, "index_interval_bytes": 2 * SIZE}
FLUSHED = {"recovery_point": 25, "high_watermark": 25}
COMPACT = {"cleanup_policy": frozenset({"compact"})}
BASE_OFFSET, LENGTH, EPOCH, MAGIC, DELTA, COUNT, VALUE = 7, 10, 13, 16, 25, 59, 80
any_shutdown = pytest.mark.parametrize("clean", [True, False])


@pytest.fixture
def fs():
    return FaultyFS()


@pytest.fixture
def file(tmp_path):
    return lambda base_offset, suffix="log": tmp_path / "t-0" / f"{base_offset:020}.{suffix}"


@pytest.fixture
def original(open_log):
    """Write 25 batches to the segments 0, 10 and 20, and return them."""
    log = open_log(**CONFIG)
    fill(log, range(NOW, NOW + 25))
    content = read_all(log)
    log.close()
    return content


def overwrite(path, position, data):
    with path.open("r+b") as stream:
        stream.seek(position)
        stream.write(data)


def saved(log):
    return b"".join(path.read_bytes() for path in sorted(Path(log.path).glob("quarantine/*.saved")))


def assert_only_lost(log, *lost):
    log.advance_high_watermark(log.log_end_offset)
    intact = [offset for offset in range(25) if offset not in lost]
    assert read_base_offsets(log, max_bytes=1) == read_base_offsets(log) == intact
    assert [offset_for_timestamp(log, NOW + offset, max_offset=25).offset for offset in intact] == intact
    assert [(damage.first_offset, damage.end_offset) for _, damage in log.damaged_ranges()] == [(lost[0], lost[-1] + 1)]
    assert log.log_end_offset == 25


@pytest.mark.slow
@any_shutdown
@pytest.mark.parametrize("offset", [14, 19, 20, 22, 24])
def test_flushed_damage_is_kept_and_skipped_across_restarts(open_log, original, file, clean, offset):
    path = file(offset // 10 * 10)
    content = flip_bits(path, offset % 10 * SIZE + VALUE).read_bytes()
    file(10, "index").unlink()
    log = open_log(clean=clean, **FLUSHED, **CONFIG)
    assert_only_lost(log, offset)
    log.close_without_flush()
    assert_only_lost(open_log(**CONFIG), offset)  # without any checkpoint
    assert path.read_bytes() == content


@pytest.mark.slow
@any_shutdown
@pytest.mark.parametrize("tail", [b"", b"\0\0\0\0\0\0\0\x17", bytes(2 * SIZE), b"\xff" * 2 * SIZE], ids=len)
def test_offsets_of_a_destroyed_tail_are_not_reused(open_log, original, file, clean, tail):
    file(20).write_bytes(original[20 * SIZE : 23 * SIZE] + tail)
    for _ in range(2):
        log = open_log(clean=clean, validate_on_open=False, **FLUSHED, **CONFIG)
        assert_only_lost(log, 23, 24)
        log.close()


@any_shutdown
def test_batch_whose_base_offset_is_zeroed_with_the_batch_before_it_is_skipped(open_log, original, file, clean):
    overwrite(file(0), 0, bytes(SIZE + 8))
    log = open_log(clean=clean, **FLUSHED, **CONFIG)
    for check in log.plan_checks(lambda segment: True):
        check.run()
    assert_only_lost(log, 0, 1)


@pytest.mark.parametrize("field", [DELTA, COUNT, VALUE])
@pytest.mark.parametrize("recovery_point", [0, 23])
def test_offsets_of_damaged_last_batches_above_the_checkpoint_are_not_reused(
    open_log, original, file, field, recovery_point
):
    for index in (2, 3, 4):
        flip_bits(file(20), index * SIZE + field)
    assert_only_lost(open_log(recovery_point=recovery_point, flush_messages=1, **CONFIG), 22, 23, 24)


@pytest.mark.slow
@pytest.mark.parametrize("field", [BASE_OFFSET, 2, LENGTH, EPOCH, MAGIC])
@pytest.mark.parametrize("index", [0, 2, 4])
def test_fields_outside_the_crc_are_restored(open_log, original, file, field, index):
    content = flip_bits(file(20), index * SIZE + field).read_bytes()
    log = open_log(clean=True, **FLUSHED, **CONFIG)
    assert (read_all(log), log.damaged_ranges(), log.epoch_entries()) == (original, [], [(0, 0)])
    assert saved(log) == content[index * SIZE :][:SIZE]


@pytest.mark.parametrize("field", [DELTA, COUNT, VALUE])
def test_last_batch_flushed_for_a_producer_is_kept_before_any_checkpoint(open_log, original, file, field):
    flip_bits(file(20), 4 * SIZE + field)
    assert_only_lost(open_log(flush_messages=1, **CONFIG), 24)


@pytest.mark.parametrize("evidence", [{"recovery_point": None}, {"flush_messages": 1}])
def test_high_watermark_stands_in_for_the_recovery_point(open_log, original, file, evidence):
    overwrite(file(10), 4 * SIZE, bytes(SIZE))
    assert_only_lost(open_log(high_watermark=25, **evidence, **CONFIG), 14)


@pytest.mark.slow
@pytest.mark.parametrize("offset", [14, 23])
@pytest.mark.parametrize("tail", [b"", b"\0\0\0\0\0\0\0\x17", bytes(2 * SIZE)], ids=len)
@pytest.mark.parametrize("config", [CONFIG, CONFIG | COMPACT], ids=["delete", "compact"])
def test_data_flushed_after_the_last_checkpoint_keeps_its_offsets(open_log, file, offset, tail, config):
    log = open_log(**config)
    for timestamp in range(NOW, NOW + 25):
        append(log, timestamp=timestamp)
        plan = log.durability.plan_flush(may_skip_indexes=True)
        plan.run()
        log.durability.on_flush_completed(plan)
    log.close_without_flush()
    path = file(offset // 10 * 10)
    path.write_bytes(path.read_bytes()[: offset % 10 * SIZE] + tail)
    assert_only_lost(open_log(**config), *range(offset, 20 if offset < 20 else 25))


@pytest.mark.parametrize("position", [6, 7, 8, 12])
def test_damaged_flushed_offset_is_ignored(open_log, position):
    log = open_log()
    append(log)
    log.flush()
    log.close_without_flush()
    flip_bits(Path(log.path, "flushed-offset"), position, 2)
    log = open_log()
    assert (log.log_end_offset, log.damaged_ranges()) == (1, [])


@any_shutdown
@pytest.mark.parametrize("checkpoints", [FLUSHED, {"high_watermark": 25}])
def test_log_without_any_segment_stays_offline(open_log, file, clean, checkpoints):
    log = open_log(topic_id=bytes(range(16)), **CONFIG)
    fill(log, range(NOW, NOW + 25))
    log.close()
    for base_offset in (0, 10, 20):
        file(base_offset).unlink()
    files = sorted(file(0).parent.iterdir())
    with pytest.raises(CorruptRecord):
        open_log(clean=clean, **checkpoints, **CONFIG)
    assert sorted(file(0).parent.iterdir()) == files


@pytest.mark.parametrize("checkpoint", [2, 4])
@pytest.mark.parametrize("appends", [False, True])
def test_gap_left_by_a_truncation_is_no_damage(open_log, checkpoint, appends):
    log = open_log()
    append(log)
    append(log, 3)
    log.flush()
    log.truncate_to(2)
    if appends:
        append(log)
    content = read_all(log)
    log.close_without_flush()
    log = open_log(recovery_point=checkpoint, high_watermark=checkpoint)
    log.advance_high_watermark(log.log_end_offset)
    assert (read_all(log), saved(log), log.damaged_ranges(), log.log_end_offset) == (content, b"", [], 2 + appends)


def test_stale_checkpoint_does_not_move_a_replicated_batch(open_log):
    log = open_log()
    fill(log, [NOW, NOW])
    log.truncate_to(1)
    log.append(batch(base_offset=4), leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.close_without_flush()
    log = open_log(high_watermark=2)
    log.advance_high_watermark(log.log_end_offset)
    assert read_base_offsets(log) == [0, 4]


def test_unflushed_data_after_a_lost_write_is_saved_before_it_is_truncated(open_log, original, file, fs, tmp_path):
    overwrite(file(10), 4 * SIZE, bytes(SIZE))
    fs.inject_fault("write", tmp_path, ".saved", code=errno.ENOSPC)
    with pytest.raises(CorruptRecord, match="no space"):
        open_log(**CONFIG)
    fs.faults.clear()
    log = open_log(quarantine_bytes=0, **CONFIG)
    assert (log.log_end_offset, log.segment_count, log.damaged_ranges()) == (14, 2, [])
    assert saved(log) == bytes(SIZE) + original[15 * SIZE :]
    log.delete()
    assert not Path(log.path).exists()


@any_shutdown
def test_impossible_log_start_offset_destroys_nothing(open_log, original, clean):
    log = open_log(clean=clean, log_start_offset=95, **FLUSHED, **CONFIG)
    assert (read_all(log) if clean else saved(log)) == original


@pytest.mark.parametrize(("checkpoint", "start"), [(95, 0), (26, 0), (25, 25), (23, 23)])
def test_log_that_flushes_every_append_ignores_only_a_start_above_its_end(open_log, checkpoint, start):
    log = open_log(**CONFIG)
    fill(log, range(NOW, NOW + 20))
    log.flush()  # a power failure leaves `flushed-offset` stale
    fill(log, range(NOW + 20, NOW + 25))
    log.close_without_flush()
    log = open_log(log_start_offset=checkpoint, flush_messages=1, **CONFIG)
    assert (log.log_start_offset, log.log_end_offset, saved(log)) == (start, 25, b"")


@pytest.mark.parametrize(
    ("suffix", "position"),
    [*(("log", 4 * SIZE + field) for field in (BASE_OFFSET, LENGTH, MAGIC)), *(("index", at) for at in (3, 4, 7))],
)
def test_reads_detect_wrong_headers_and_index_entries_in_sealed_segments(open_log, original, file, suffix, position):
    flip_bits(file(10, suffix), position)
    log = open_log(clean=True, **FLUSHED, **CONFIG)
    for offset in (15, 12, 13, 14):
        assert read_all(log, offset, max_bytes=1) == original[offset * SIZE :]


def test_shortened_sealed_segment_is_reported(open_log, original, file):
    file(10).write_bytes(original[10 * SIZE : 18 * SIZE])
    log = open_log(clean=True, **FLUSHED, **CONFIG)
    for check in log.plan_checks(lambda segment: True):
        check.run()
    assert_only_lost(log, 18, 19)


def test_checks_of_an_intact_log_change_nothing(open_log, original, caplog):
    log = open_log(clean=True, **FLUSHED, index_interval_bytes=1)
    for check in log.plan_checks(lambda segment: True):
        check.run()
    assert not caplog.records


def test_damaged_timestamp_does_not_expire_a_segment(open_log, original, file):
    file(0, "timeindex").write_bytes((NOW - 5000).to_bytes(8, "big") + bytes(4))
    log = open_log(clean=True, retention_ms=1000, **FLUSHED, **CONFIG)
    assert (run_retention(log, NOW), run_retention(log, NOW + 1010)) == (0, 1)


@pytest.mark.parametrize("position", [4 * SIZE + VALUE, 4 * SIZE + 6, 9 * SIZE + 6])
def test_damaged_swap_file_replaces_nothing(open_log, original, file, position):
    flip_bits(Path(shutil.copy(file(0), file(0, "log.swap"))), position)
    assert read_all(open_log(clean=True, **FLUSHED, **CONFIG)) == original


@pytest.mark.parametrize("field", [6, LENGTH, VALUE])
def test_move_copies_every_batch_or_fails(open_log, original, file, fs, clock, rng, tmp_path, field):
    flip_bits(file(10), 9 * SIZE + field)
    future = PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, LogConfig())
    copier = LogCopier(open_log(clean=True, **FLUSHED, **CONFIG), future)

    def copy():
        for _ in range(10):
            step = copier.plan(1 << 20)
            while step.run_chunk():
                pass
            copier.on_step_completed(step)

    if field == VALUE:
        with pytest.raises(CorruptRecord, match="offsets=19-19"):
            copy()
    else:
        copy()
        assert read_all(future) == original


def test_segment_deleted_during_a_move_is_no_disk_failure(open_log, original, file, fs, clock, rng, tmp_path):
    future = PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, LogConfig())
    step = LogCopier(open_log(clean=True, **FLUSHED, **CONFIG), future).plan(1 << 20)
    file(0).unlink()
    with pytest.raises(CorruptRecord):
        step.run_chunk()


@pytest.mark.parametrize(("operation", "suffix"), [("open", ".log"), ("write", ".saved")])
def test_only_the_retriable_steps_of_a_check_fsync(open_log, original, file, fs, tmp_path, operation, suffix):
    flip_bits(flip_bits(file(10), LENGTH), 4 * SIZE + VALUE)
    stats = StorageStats()
    stats.request_check = lambda tp: None
    log = open_log(clean=True, stats=stats, **FLUSHED, **CONFIG)
    assert not log.read(10, max_bytes=1, max_offset=25, min_one_batch=True).size
    check = next(log.plan_checks(lambda segment: segment.is_check_requested))
    fs.inject_fault(operation, tmp_path, suffix, code=errno.EMFILE)
    with pytest.raises(StorageFailure):
        check.run()
    fs.faults.clear()
    while check.run_step():
        pass
    fs.inject_fault("sync", tmp_path, "")
    check.apply()
    fs.faults.clear()
    assert_only_lost(log, 14)


def test_check_does_not_correct_a_file_that_was_replaced(open_log, original, file):
    flip_bits(file(0), LENGTH)
    check = next(open_log(clean=True, **FLUSHED, **CONFIG).plan_checks(lambda segment: True))
    assert check.run_step()
    file(0).write_bytes(original[SIZE : 10 * SIZE])
    check.run_step()
    assert file(0).read_bytes() == original[SIZE : 10 * SIZE]


def test_scheduled_delivery_continues_after_damage(open_scheduled_log, original, file):
    flip_bits(file(20), SIZE + 36)  # the max timestamp
    log = open_scheduled_log(clean=True, delivery_clock_uncertainty_ms=0, **FLUSHED, **CONFIG)
    log.delivery.advance(NOW + 23)
    assert log.delivery.watermark == 24


# --- transactions ---


def write_transactions(open_log, *, is_sealed, value=b"v"):
    """Write a committed (offsets 0-1), an aborted (2-3), a committed (4-5) and an open transaction (6)."""
    log = open_log()
    for sequence, is_abort in enumerate((False, True, False, None)):
        append(log, value=value, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
        if is_abort is not None:
            append_marker(log, 8, is_abort=is_abort)
    if is_sealed:
        log.roll()
    log.close()


def aborted_at(log, offset):
    result = log.read(offset, max_bytes=1, max_offset=7, min_one_batch=True)
    try:
        return log.transactions.collect_aborted_for_fetch(offset, result)
    finally:
        result.region.release()


@pytest.mark.slow
@any_shutdown
@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("lost_files", ["none", "*index", "*.snapshot"])
@pytest.mark.parametrize("damage", [(69, b"\1"), (0, b"\xff" * 78)], ids=["type", "all"])
def test_damaged_abort_marker_exposes_nothing(open_log, file, clean, is_sealed, lost_files, damage):
    write_transactions(open_log, is_sealed=is_sealed)
    overwrite(file(0), batch_positions(file(0).read_bytes())[3] + damage[0], damage[1])
    for path in list(file(0).parent.glob(lost_files)):
        path.unlink()
    for _ in range(2):
        log = open_log(clean=clean, recovery_point=7, high_watermark=7)
        assert [aborted_at(log, offset) for offset in (0, 2, 4)] == [[], [(8, 2)], []]
        assert aborted_at(log, 3) == ([] if damage[0] == 0 else [(8, 2)])
        assert log.last_stable_offset == 6
        log.close()


@pytest.mark.slow
@any_shutdown
@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize(
    "damage", [(60, b"\0"), (61, b"\x7e"), (65, b"\1"), (69, b"\x09")], ids=["count", "length", "key", "type"]
)
def test_malformed_abort_marker_with_a_valid_crc_is_damage(open_log, file, clean, is_sealed, damage):
    write_transactions(open_log, is_sealed=is_sealed)
    content = patch_batch(file(0), 3, *damage).read_bytes()
    for _ in range(2):
        log = open_log(clean=clean, high_watermark=7)
        assert [aborted_at(log, offset) for offset in (0, 2, 4)] == [[], [(8, 2)], []]
        assert [(damage.first_offset, damage.end_offset) for _, damage in log.damaged_ranges()] == [(3, 4)]
        log.close()
    assert file(0).read_bytes() == content


@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize(("position", "mask"), [(9, 1), (17, 2), (25, 4)])
def test_damaged_transaction_index_is_corrected(open_log, file, is_sealed, position, mask):
    write_transactions(open_log, is_sealed=is_sealed)
    flip_bits(file(0, "txnindex"), position, mask)
    log = open_log(clean=True, high_watermark=7)
    assert [aborted_at(log, offset) for offset in (0, 2, 4)] == [[], [(8, 2)], []]


def test_fetch_and_compaction_wait_for_the_check_of_a_large_segment(open_log):
    write_transactions(open_log, is_sealed=True, value=b"v" * 20_000)
    stats, requests = StorageStats(), []
    stats.request_check = requests.append
    log = open_log(clean=True, high_watermark=7, stats=stats)
    for operation in (lambda: aborted_at(log, 2), lambda: log.compaction.compute_dirty_range(None, NOW)):
        with pytest.raises(CheckPending):
            operation()
    next(log.plan_checks(lambda segment: segment.is_check_requested)).run()
    assert (aborted_at(log, 2), requests) == ([(8, 2)], [TP, TP])


@pytest.mark.parametrize("has_snapshots", [True, False])
@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["deleted", "emptied"])
@pytest.mark.parametrize("reader", ["fetch", "cleaner"])
def test_lost_transaction_index_is_rebuilt_before_use(open_log, file, has_snapshots, lose, reader):
    log = open_log()
    append(log, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    for offset in (1, 2, 3, 4):
        log.roll()
        append_marker(log, 8, is_abort=True) if offset == 2 else append(log)
    log.close()
    content = file(2, "txnindex").read_bytes()
    lose(file(2, "txnindex"))
    for offset in () if has_snapshots else (1, 2):
        file(offset, "snapshot").unlink()
    log = open_log(clean=True, high_watermark=5)
    if reader == "fetch":
        assert aborted_at(log, 0) == [(8, 0)]
    else:
        log.compaction.compute_dirty_range(None, NOW)
    assert file(2, "txnindex").read_bytes() == content


@pytest.mark.parametrize("had_transactions", [True, False])
def test_read_committed_checks_only_the_segments_that_it_needs(open_log, original, had_transactions):
    stats = StorageStats()
    stats.had_transactions = had_transactions
    log = open_log(clean=True, stats=stats, **FLUSHED, **CONFIG)
    assert aborted_at(log, 0) == []
    assert len(list(log.plan_checks(lambda segment: segment.is_checked))) == had_transactions


def remove_roll_markers(log):
    """Leave the directory as Kafka would."""
    for path in list(Path(log.path).glob("*.unflushed")):
        path.unlink()


def test_abort_marker_lost_in_a_crash_between_segments_exposes_nothing(open_log, file):
    log = open_log()
    for sequence, is_abort in enumerate((True, False)):
        append(log, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
        append_marker(log, 8, is_abort=is_abort)
        log.roll()
    log.close_without_flush()
    remove_roll_markers(log)
    file(0).write_bytes(file(0).read_bytes()[:-78])
    log = open_log()
    assert [aborted_at(log, offset) for offset in (0, 2)] == [[(8, 0)], []]


def test_transaction_that_compaction_removed_needs_no_index_entry(open_log, file):
    log = open_log()
    append(log)
    append(log, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    log.roll()
    append_marker(log, 8, is_abort=True)
    log.roll()
    log.close()
    file(0).write_bytes(file(0).read_bytes()[:SIZE])
    file(2, "txnindex").unlink()
    for check in open_log(clean=True).plan_checks(lambda segment: True):
        check.run()
    assert not file(2, "txnindex").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("lost_snapshots", [(1, 2), (1, 2, 3), (1, 2, 3, 5)])
@pytest.mark.parametrize("first_read", [2, 3])
def test_read_from_the_middle_of_a_transaction_without_index_and_snapshots(
    open_log, file, is_sealed, lost_snapshots, first_read
):
    log = open_log()
    append(log)
    for sequence in range(3):
        log.roll()
        append(log, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
    append_marker(log, 8, is_abort=True)
    if is_sealed:
        log.roll()
    log.close()
    content = file(3, "txnindex").read_bytes()
    for path in (file(3, "txnindex"), *(file(offset, "snapshot") for offset in lost_snapshots)):
        path.unlink()
    log = open_log(clean=True, recovery_point=5, high_watermark=5)
    assert [aborted_at(log, offset) for offset in (first_read, 1, 0)] == [[(8, 1)], [(8, 1)], []]
    assert file(3, "txnindex").read_bytes() == content


def compact(log, fs, clock):
    dirty_range = log.compaction.compute_dirty_range(None, NOW)
    task = log.compaction.create_task(dirty_range, now_ms=NOW, cleaner_config=CleanerConfig(dedupe_buffer_size=1 << 16))
    assert log.compaction.install(clean_segments(task, fs, clock, report=lambda *progress: None))


@pytest.mark.parametrize("emptied", [(), ("txnindex",), ("txnindex", "timeindex")])
def test_abort_marker_lost_between_segments_of_a_compacted_topic(open_log, file, fs, clock, emptied):
    log = open_log(**COMPACT)
    for sequence, is_abort in enumerate((True, False, True)):
        append(log, timestamp=NOW - 1, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
        append_marker(log, 8, is_abort=is_abort)
        log.roll()
    log.close_without_flush()
    remove_roll_markers(log)
    file(0).write_bytes(file(0).read_bytes()[:-78])
    for suffix in emptied:
        file(0, suffix).write_bytes(b"")
    for clean in (False, False, True):
        log = open_log(clean=clean, high_watermark=6, **COMPACT)
        assert [aborted_at(log, offset) for offset in (0, 1, 2)] == [[(8, 0)], [], []]
        log.close()
    log = open_log(clean=True, high_watermark=6, **COMPACT)
    compact(log, fs, clock)
    assert [header.base_offset for header in batch_headers(read_all(log)) if header.record_count] == [2, 3, 5]


def write_across_segments(log):
    """Write an aborted transaction (offsets 0-2) whose marker is in the second segment, and a committed one (3-4)."""
    for sequence in range(3):
        append(log, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
        if sequence:
            append_marker(log, 8, is_abort=sequence == 1)
        log.roll()


@pytest.mark.parametrize("config", [{}, COMPACT], ids=["delete", "compact"])
@pytest.mark.parametrize("emptied", ["log", "*"])
def test_power_failure_between_segments_exposes_nothing_and_needs_no_repair(
    open_log, file, fs, clock, rng, tmp_path, config, emptied
):
    log = open_log(**config)
    write_across_segments(log)
    log.close_without_flush()
    later = file(3).read_bytes()
    for path in file(1).parent.glob(file(1, emptied).name):
        path.write_bytes(b"")
    for _ in range(2):
        log = open_log(high_watermark=5, **config)
        assert (log.log_end_offset, log.last_stable_offset, log.damaged_ranges(), saved(log)) == (1, 0, [], later)
        log.close_without_flush()
    log = open_log(**config)
    append_marker(log, 8, is_abort=True)
    log.roll()
    copier = LogCopier(log, PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, LogConfig()))
    while not copier.is_caught_up:
        step = copier.plan(1 << 20)
        while step.run_chunk():
            pass
        copier.on_step_completed(step)
    assert copier.future_log.transactions.collect_aborted(0, 2) == [(8, 0)]
    compact(log, fs, clock)
    assert not list(Path(log.path).glob("*.unflushed"))


def test_flushed_segment_without_its_marker_is_damage(open_log, file):
    log = open_log()
    write_across_segments(log)
    log.flush()
    log.close_without_flush()
    assert not list(Path(log.path).glob("*.unflushed"))
    file(1).write_bytes(file(1).read_bytes()[:-78])
    log = open_log(high_watermark=5)
    assert ([aborted_at(log, offset) for offset in (0, 3)], len(log.damaged_ranges())) == ([[(8, 0)], []], 1)


@pytest.mark.parametrize("obstacle", ["truncation", "error"])
def test_roll_marker_that_a_flush_left_is_removed_by_the_next_one(open_log, fs, tmp_path, obstacle):
    log = open_log()
    write_across_segments(log)
    fill(log, [NOW, NOW])
    plan = log.durability.plan_flush()
    if obstacle == "truncation":
        log.truncate_to(6)
    else:
        fs.inject_fault("unlink", tmp_path, ".unflushed", code=errno.EIO)
    plan.run()
    log.durability.on_flush_completed(plan)
    assert list(Path(log.path).glob("*.unflushed"))
    fs.faults.clear()
    append(log)
    log.flush()
    assert not list(Path(log.path).glob("*.unflushed"))


def test_check_finds_a_lost_abort_marker_that_only_the_transaction_index_shows(open_log, file):
    log = open_log()
    write_across_segments(log)  # all timestamps are equal, so the time index still matches
    log.close()
    file(1).write_bytes(file(1).read_bytes()[:-78])
    log = open_log(clean=True, recovery_point=5, high_watermark=5)
    assert [aborted_at(log, offset) for offset in (0, 1, 3)] == [[(8, 0)], [(8, 0)], []]
    assert [(damage.first_offset, damage.end_offset) for _, damage in log.damaged_ranges()] == [(2, 3)]


@any_shutdown
@pytest.mark.parametrize("config", [{}, COMPACT], ids=["delete", "compact"])
@pytest.mark.parametrize("first_read", [0, 2])
def test_segment_that_is_lost_with_an_abort_marker_exposes_nothing(open_log, file, clean, config, first_read):
    log = open_log(**config)
    fields = {"producer_epoch": 0, "is_transactional": True}
    append(log, producer_id=8, base_sequence=0, **fields)
    append(log, producer_id=9, base_sequence=0, **fields)  # stays open across the gap, and commits
    log.roll()
    append(log)
    log.roll()
    append_marker(log, 8, is_abort=True)
    log.roll()
    append(log, producer_id=8, base_sequence=1, **fields)
    append_marker(log, 8, is_abort=False)
    append_marker(log, 9, is_abort=False)
    log.roll()
    log.close()
    for path in list(file(3).parent.glob(file(3, "*").name)):
        path.unlink()
    for _ in range(2):
        log = open_log(clean=clean, recovery_point=7, high_watermark=7, **config)
        assert [aborted_at(log, offset) for offset in (first_read, 0, 3, 4)] == [[(8, 0)], [(8, 0)], [], []]
        assert [(damage.first_offset, damage.end_offset) for _, damage in log.damaged_ranges()] == [(3, 4)]
        log.close()


@pytest.mark.slow
@pytest.mark.parametrize(("clean", "recovery_point"), [(True, 6), (False, 6), (False, 2), (False, 0)])
@pytest.mark.parametrize("snapshots", ["intact", "missing", "without producers"])
@pytest.mark.parametrize("lost_index", [None, 0, 1])
def test_lost_segment_exposes_nothing_without_a_snapshot(open_log, file, clean, recovery_point, snapshots, lost_index):
    log = open_log()
    fields = {"producer_id": 8, "producer_epoch": 0, "is_transactional": True}
    append(log, base_sequence=0, **fields)
    log.roll()
    append(log)
    log.roll()
    append_marker(log, 8, is_abort=True)
    log.roll()
    append(log)
    append(log, base_sequence=1, **fields)
    append_marker(log, 8, is_abort=False)
    log.roll()
    log.close()
    for path in list(file(2).parent.glob(file(2, "*").name)):
        path.unlink()
    if snapshots == "missing":
        for offset in (1, 3):
            file(offset, "snapshot").unlink()
    elif snapshots == "without producers":
        file(3, "snapshot").write_bytes(encode_snapshot([]))
    if lost_index is not None:
        file(lost_index, "index").unlink()
    for _ in range(2):
        log = open_log(clean=clean, recovery_point=recovery_point, high_watermark=6)
        assert [aborted_at(log, offset) for offset in (1, 0, 4)] == [[(8, 0)], [(8, 0)], []]
        assert [(damage.first_offset, damage.end_offset) for _, damage in log.damaged_ranges()] == [(2, 3)]
        log.close()


@pytest.mark.parametrize("is_abort", [True, False])
def test_transaction_that_compaction_removed_with_its_marker_is_no_damage(open_log, file, is_abort):
    log = open_log(**COMPACT)
    append(log)
    log.roll()
    append(log, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    log.roll()
    append(log)
    log.roll()
    append_marker(log, 8, is_abort=is_abort)
    log.roll()
    log.close()
    for path in [path for offset in (1, 3) for path in file(0).parent.glob(file(offset, "*").name)]:
        path.unlink()  # the snapshot at offset 2 still lists the transaction
    log = open_log(clean=True, recovery_point=4, high_watermark=4)  # another policy, and no cleaner checkpoint
    assert ([aborted_at(log, offset) for offset in (2, 0)], log.damaged_ranges()) == ([[], []], [])


@pytest.mark.parametrize("recovery_point", [0, 4])
def test_roll_marker_of_a_segment_that_kafka_compacted_is_ignored(open_log, file, fs, clock, recovery_point):
    config = COMPACT | {"segment_bytes": 2 * SIZE}
    log = open_log(**config)
    fields = {"producer_id": 8, "producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    log.append(bytearray(build_batch([(b"t", b"v", (), NOW)], **fields)), leader_epoch=0)
    append(log)
    append_marker(log, 8, is_abort=False)
    append(log)
    log.roll()
    compact(log, fs, clock)
    content = read_all(log)
    assert (read_base_offsets(log), file(2).exists()) == ([0, 2, 3], True)
    log.close_without_flush()
    file(2, "unflushed").touch()  # Kafka's cleaner does not remove it
    file(0, "index").unlink()
    log = open_log(recovery_point=recovery_point, high_watermark=4, cleaner_offset=4, **config)
    assert (read_all(log), saved(log), log.damaged_ranges()) == (content, b"", [])


def test_replicated_gap_in_a_transaction_is_no_damage(open_log):
    log = open_log(segment_bytes=SIZE)
    append(log, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    log.append(batch(base_offset=4), leader_epoch=0, origin=AppendOrigin.REPLICATION)
    for _ in range(2):
        log.close_without_flush()
        log = open_log(high_watermark=5)
        assert (read_base_offsets(log), log.last_stable_offset, log.damaged_ranges()) == ([0, 4], 0, [])
        log.flush()


@pytest.mark.parametrize("lost_files", ["none", "*.snapshot", "*index"])
def test_gap_that_compaction_left_in_a_transaction_is_no_damage(open_log, file, fs, clock, lost_files):
    log = open_log(segment_bytes=2 * SIZE, **COMPACT)
    append(log, producer_id=8, producer_epoch=0, base_sequence=0, is_transactional=True)
    fill(log, [NOW + 1, NOW + 2])
    append_marker(log, 8, is_abort=False)
    log.roll()
    compact(log, fs, clock)
    assert read_base_offsets(log) == [0, 2, 3] and file(2).exists()
    log.close_without_flush()
    for path in list(file(0).parent.glob(lost_files)):
        path.unlink()
    for _ in range(2):
        log = open_log(**COMPACT)
        assert aborted_at(log, 0) == [] and not Path(log.path, "quarantine").exists()
        log.close_without_flush()
    file(0, "timeindex").write_bytes(b"")
    log = open_log(cleaner_offset=4, **COMPACT)
    assert aborted_at(log, 0) == []
    log.close_without_flush()
    for path in list(file(0).parent.glob("*.snapshot")):
        path.unlink()
    assert aborted_at(open_log(cleaner_offset=4), 0) == []  # the cleanup policy has changed


@pytest.mark.parametrize("remove", [PartitionLog.close_without_flush, lambda log: log.truncate_to(5)])
def test_no_checks_are_planned_for_segments_that_were_removed_meanwhile(open_log, remove):
    log = open_log(**CONFIG)
    fill(log, range(NOW, NOW + 45))
    checks = log.plan_checks(lambda segment: True)
    next(checks)
    remove(log)
    assert not list(checks)


@pytest.mark.parametrize("reader", ["fetch", "cleaner"])
def test_many_small_segments_are_checked_in_the_background(open_log, reader):
    log = open_log()
    for producer_id in range(10):
        append(log, producer_id=producer_id, producer_epoch=0, base_sequence=0, is_transactional=True)
    for producer_id in reversed(range(10)):
        append_marker(log, producer_id, is_abort=True)
        log.roll()
    log.close()
    stats = StorageStats()
    stats.request_check = lambda tp: None
    log = open_log(clean=True, high_watermark=20, stats=stats)
    with pytest.raises(CheckPending):
        aborted_at(log, 0) if reader == "fetch" else log.compaction.compute_dirty_range(None, NOW)
    for _ in range(10):
        for check in log.plan_checks(lambda segment: segment.is_check_requested):
            check.run()
        with suppress(CheckPending):
            aborted_at(log, 0)
    assert aborted_at(log, 0) == [(0, 0)]
