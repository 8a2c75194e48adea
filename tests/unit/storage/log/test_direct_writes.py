"""Preallocated logs: space reservation, synchronous and deferred direct I/O, config changes, crashes."""

import errno
import logging
import os

import pytest

from odradek.config.views import LogConfig
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.region import FileRegion, MemoryRegion
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    batch,
    delivery_state,
    offset_for_timestamp,
    offset_of_max_timestamp,
    read_all,
    read_base_offsets,
)

BATCH_SIZE = len(batch())
BLOCK = 512
CONFIG = {"preallocate": True, "segment_bytes": 10 * BATCH_SIZE, "index_interval_bytes": 2 * BATCH_SIZE}


@pytest.fixture
def open_direct(clock, rng, tmp_path):
    """Return a function that opens the log with direct I/O available. Each call simulates a restart."""
    (tmp_path / "t-0").mkdir()

    def opener(*, clean: bool = False, recovery_point: int = 0, **options) -> PartitionLog:
        fs = CrashFS(str(tmp_path), direct_block_bytes=BLOCK)
        config = LogConfig(**{**CONFIG, **options})
        path = str(tmp_path / "t-0")
        return PartitionLog.open(fs, clock, rng, path, TP, config, clean=clean, recovery_point=recovery_point)

    return opener


def log_path(log: PartitionLog, base_offset: int) -> str:
    return os.path.join(log.path, f"{base_offset:020d}.log")


def file_size(log: PartitionLog, base_offset: int) -> int:
    return os.path.getsize(log_path(log, base_offset))


def read_at(log: PartitionLog, offset: int, max_bytes: int):
    return log.read(offset, max_bytes=max_bytes, max_offset=log.high_watermark, min_one_batch=True).region


def run_pending_writes(log: PartitionLog) -> None:
    while (plan := log.direct_writes.plan()) is not None:
        plan.run()
        log.direct_writes.on_write_completed(plan)
    log.advance_high_watermark(log.log_end_offset)


# --- the real file system ---


def test_space_is_reserved_on_first_append_and_freed_on_roll(open_log):
    options = {"preallocate": True, "segment_bytes": 1 << 20}
    log = open_log(**options)
    append(log)
    status = os.stat(log_path(log, 0))
    if status.st_blocks * 512 < 1 << 20:
        pytest.skip("the file system of the test directory does not support preallocation")
    assert status.st_size < 8192
    append(log, 3)
    written = log.size_bytes
    log.roll()
    status = os.stat(log_path(log, 0))
    assert status.st_size == written
    assert status.st_blocks * 512 <= 8192
    append(log)
    log.close()
    status = os.stat(log_path(log, 4))
    assert (status.st_size, status.st_blocks * 512 <= 8192) == (BATCH_SIZE, True)
    assert open_log(clean=True, **options).log_end_offset == 5


@pytest.mark.skipif(not os.path.isdir("/dev/shm"), reason="tmpfs is not available")
def test_tmpfs_uses_buffered_io(fs, clock, rng):
    path = f"/dev/shm/odradek-test-{os.getpid()}-0"
    log = PartitionLog.open(fs, clock, rng, path, TP, LogConfig(**CONFIG))
    try:
        for _ in range(25):
            append(log)
        active = log._state.segments.active.log
        assert active.direct_appender is None and active.target is active.file
        assert read_base_offsets(log) == list(range(25))
        assert file_size(log, 0) == 10 * BATCH_SIZE
    finally:
        log.delete()


# --- reservation, writes and truncation ---


def test_segment_reserves_once_and_pads_less_than_one_block(open_direct):
    log = open_direct()
    for _ in range(25):
        append(log)
    assert log._state.fs.reservations == [(log_path(log, base), 10 * BATCH_SIZE) for base in (0, 10, 20)]
    assert [file_size(log, base) for base in (0, 10)] == [10 * BATCH_SIZE] * 2
    assert file_size(log, 20) == BLOCK
    assert log._state.segments.active.log.size == 5 * BATCH_SIZE
    log.close()
    assert file_size(log, 20) == 5 * BATCH_SIZE
    log = open_direct(clean=True)
    log.advance_high_watermark(25)
    assert read_base_offsets(log) == list(range(25))


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSPC])
def test_failed_reservation_is_tolerated_and_not_retried(open_direct, monkeypatch, caplog, code):
    caplog.set_level(logging.DEBUG)
    reservations = []

    def raise_os_error(file, size):
        reservations.append(size)
        raise OSError(code, "refused")

    monkeypatch.setattr("tests.support.sim.crash_fs.CrashFile.reserve", raise_os_error)
    log = open_direct()
    for _ in range(5):
        append(log)
    log.truncate_to(2)
    append(log)
    assert len(reservations) == 1
    level = logging.DEBUG if code == errno.EOPNOTSUPP else logging.WARNING
    assert [record.levelno for record in caplog.records if "preallocation failed" in record.message] == [level]
    assert read_base_offsets(log) == [0, 1, 2]


def test_direct_open_failure_falls_back_to_buffered_io(open_direct, monkeypatch):
    log = open_direct()

    def raise_os_error(path):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(log._state.fs, "open_direct", raise_os_error)
    append(log)
    assert log._state.segments.active.log.direct_appender is None
    assert file_size(log, 0) == BATCH_SIZE


def test_failed_write_leaves_log_unchanged(open_direct, monkeypatch):
    log = open_direct()
    append(log, 3)
    appender = log._state.segments.active.log.direct_appender
    before = (log.log_end_offset, appender.written_bytes, appender.partial_block, read_all(log))

    def torn_write(buffers, position):
        content = b"".join(map(bytes, buffers))
        type(appender.direct_file).write_at(appender.direct_file, content[:BLOCK].replace(b"v", b"x"), position)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(appender.direct_file, "writev_at", torn_write, raising=False)
    with pytest.raises(StorageFailure):
        log.append(batch(20), leader_epoch=0)
    monkeypatch.undo()
    assert (log.log_end_offset, appender.written_bytes, appender.partial_block, read_all(log)) == before
    append(log)
    assert file_size(log, 0) == BLOCK
    log.close_without_flush()
    reopened_log = open_direct()
    reopened_log.advance_high_watermark(4)
    assert read_base_offsets(reopened_log) == [0, 3]


def test_truncation_shrinks_file_and_reserves_again(open_direct):
    log = open_direct()
    for n in range(9):
        append(log, timestamp=NOW + n)
    log.truncate_to(4)
    assert file_size(log, 0) == 4 * BATCH_SIZE
    append(log, timestamp=NOW + 100)
    assert log._state.fs.reservations == [(log_path(log, 0), 10 * BATCH_SIZE)] * 2
    assert read_base_offsets(log) == [0, 1, 2, 3, 4]
    with open(log_path(log, 0), "rb") as file:
        assert file.read()[: 5 * BATCH_SIZE] == read_all(log)


def test_reactivated_segment_uses_direct_io(open_direct):
    log = open_direct()
    for _ in range(15):
        append(log)
    log.truncate_to(7)
    append(log)
    assert log._state.segments.active.log.direct_appender is not None
    assert read_base_offsets(log) == list(range(8))
    assert file_size(log, 0) == -(-8 * BATCH_SIZE // BLOCK) * BLOCK


def test_append_resumes_after_files_are_released(open_direct):
    log = open_direct()
    append(log, 3)
    log._state.segments.active.release_files()
    append(log)
    assert read_base_offsets(log) == [0, 3]
    log._state.segments.active.release_files()
    size = log.size_bytes
    log.close()
    assert file_size(log, 0) == size


# --- config changes ---


def test_preallocate_can_be_toggled_on_open_log(open_direct):
    log = open_direct()
    append(log)
    assert file_size(log, 0) == BLOCK
    log.config = LogConfig(**{**CONFIG, "preallocate": False})
    append(log)
    assert file_size(log, 0) == 2 * BATCH_SIZE
    log.config = LogConfig(**CONFIG)
    append(log)
    assert file_size(log, 0) == BLOCK
    assert read_base_offsets(log) == [0, 1, 2]
    with open(log_path(log, 0), "rb") as file:
        assert file.read()[: 3 * BATCH_SIZE] == read_all(log)


def test_reduced_tail_cache_evicts_on_next_append(open_direct):
    log = open_direct(segment_bytes=1 << 20, tail_cache_bytes=10 * BATCH_SIZE)
    for _ in range(6):
        append(log)
    cache = log._state.segments.active.log.direct_appender.cache
    assert cache.start == 0
    log.config = LogConfig(**{**CONFIG, "segment_bytes": 1 << 20, "tail_cache_bytes": 2 * BATCH_SIZE})
    append(log)
    assert (cache.start, cache.end) == (5 * BATCH_SIZE, 7 * BATCH_SIZE)


# --- reads ---


def test_only_fully_cached_reads_are_served_from_memory(open_direct):
    log = open_direct(tail_cache_bytes=3 * BATCH_SIZE)
    for _ in range(8):
        append(log)
    everything = read_all(log)
    inside = read_at(log, 5, 1 << 20)
    assert isinstance(inside, MemoryRegion)
    assert (len(inside), inside.read()) == (3 * BATCH_SIZE, everything[5 * BATCH_SIZE :])
    for start in (0, 4):
        across = read_at(log, start, 1 << 20)
        assert isinstance(across, FileRegion)
        assert across.read() == everything[start * BATCH_SIZE :]
        across.release()
    below = read_at(log, 0, 4 * BATCH_SIZE)
    assert isinstance(below, FileRegion)
    below.release()


def test_sealed_segment_is_read_from_file(open_direct):
    log = open_direct()
    for _ in range(11):
        append(log)
    region = read_at(log, 9, 1 << 20)
    assert isinstance(region, FileRegion)
    region.release()
    assert isinstance(read_at(log, 10, 1 << 20), MemoryRegion)


# --- deferred writes ---


@pytest.fixture
def deferred_log(open_direct):
    log = open_direct()
    log.direct_writes.enable_deferred_writes()
    return log


def append_batches(log: PartitionLog, count: int = 1) -> None:
    for _ in range(count):
        append(log, timestamp=NOW + log.log_end_offset)


def test_high_watermark_does_not_pass_unwritten_records(deferred_log):
    append_batches(deferred_log, 3)
    assert (
        deferred_log.log_end_offset,
        deferred_log.high_watermark,
        deferred_log.direct_writes.written_end_offset,
    ) == (3, 0, 0)
    assert file_size(deferred_log, 0) == 0
    plan = deferred_log.direct_writes.plan()
    assert deferred_log.direct_writes.plan() is None
    append_batches(deferred_log)
    plan.run()
    assert deferred_log.high_watermark == 0
    deferred_log.direct_writes.on_write_completed(plan)
    deferred_log.advance_high_watermark(4)
    assert (deferred_log.high_watermark, deferred_log.direct_writes.has_unwritten) == (3, True)
    assert read_base_offsets(deferred_log) == [0, 1, 2]
    run_pending_writes(deferred_log)
    assert (deferred_log.high_watermark, deferred_log.direct_writes.has_unwritten) == (4, False)
    assert read_base_offsets(deferred_log) == [0, 1, 2, 3]
    assert len(deferred_log._state.fs.reservations) == 1


def test_roll_does_not_wait_and_segments_are_written_in_order(deferred_log):
    append_batches(deferred_log, 4)
    plan = deferred_log.direct_writes.plan()
    append_batches(deferred_log, 21)
    assert deferred_log.segment_count == 3
    plan.run()
    deferred_log.direct_writes.on_write_completed(plan)
    targets = []
    while (plan := deferred_log.direct_writes.plan()) is not None:
        plan.run()
        deferred_log.direct_writes.on_write_completed(plan)
        targets.append(deferred_log.direct_writes.written_end_offset)
    assert targets == [10, 20, 25]
    assert [file_size(deferred_log, base) for base in (0, 10, 20)] == [10 * BATCH_SIZE, 10 * BATCH_SIZE, BLOCK]
    deferred_log.advance_high_watermark(25)
    assert read_base_offsets(deferred_log) == list(range(25))
    deferred_log.close()
    assert file_size(deferred_log, 20) == 5 * BATCH_SIZE


def test_unwritten_records_are_deduplicated_but_not_searchable(deferred_log):
    for sequence in range(8):
        deferred_log.append(
            batch(producer_id=5, producer_epoch=0, base_sequence=sequence, timestamp=NOW + sequence), leader_epoch=0
        )
    repeated = deferred_log.append(
        batch(producer_id=5, producer_epoch=0, base_sequence=6, timestamp=NOW + 6), leader_epoch=0
    )
    assert (repeated.is_duplicate, repeated.base_offset) == (True, 6)
    assert offset_for_timestamp(deferred_log, NOW + 5, max_offset=8) is None
    assert offset_of_max_timestamp(deferred_log, 8) is None
    run_pending_writes(deferred_log)
    assert offset_for_timestamp(deferred_log, NOW + 5, max_offset=8).offset == 5
    assert offset_of_max_timestamp(deferred_log, 8).offset == 7


def test_flush_covers_only_written_data(deferred_log):
    append_batches(deferred_log, 2)
    run_pending_writes(deferred_log)
    append_batches(deferred_log, 3)
    plan = deferred_log.durability.plan_flush()
    plan.run()
    deferred_log.durability.on_flush_completed(plan)
    assert deferred_log.recovery_point == 2
    deferred_log.flush()
    assert (deferred_log.recovery_point, deferred_log.direct_writes.has_unwritten) == (5, False)


def test_close_drains_writes_and_fails_during_in_flight_write(open_direct):
    log = open_direct()
    log.direct_writes.enable_deferred_writes()
    append_batches(log, 13)
    log.close()
    reopened_log = open_direct(clean=True)
    assert reopened_log.log_end_offset == 13
    reopened_log.direct_writes.enable_deferred_writes()
    append_batches(reopened_log)
    plan = reopened_log.direct_writes.plan()
    with pytest.raises(StorageFailure, match="still running"):
        reopened_log.close()
    plan.run()
    reopened_log.direct_writes.on_write_completed(plan)
    assert not reopened_log.direct_writes.has_unwritten
    assert open_direct().log_end_offset == 14


def test_in_flight_write_completes_after_log_deletion(deferred_log):
    append_batches(deferred_log, 3)
    plan = deferred_log.direct_writes.plan()
    deferred_log.delete()
    plan.run()
    deferred_log.direct_writes.on_write_completed(plan)
    assert deferred_log.direct_writes.plan() is None
    assert not os.path.exists(deferred_log.path)


def test_truncation_drains_writes_and_lowers_written_end_offset(deferred_log):
    append_batches(deferred_log, 15)
    deferred_log.truncate_to(12)
    assert (deferred_log.log_end_offset, deferred_log.direct_writes.written_end_offset) == (12, 12)
    append_batches(deferred_log)
    assert deferred_log.direct_writes.written_end_offset == 12
    deferred_log.truncate_to(3)
    append_batches(deferred_log)
    assert deferred_log.direct_writes.written_end_offset == 3
    run_pending_writes(deferred_log)
    assert read_base_offsets(deferred_log, start=0) == [0, 1, 2, 3]


def test_disabling_preallocate_stops_direct_io_after_pending_writes(deferred_log):
    append_batches(deferred_log, 2)
    plan = deferred_log.direct_writes.plan()
    deferred_log.config = LogConfig(**{**CONFIG, "preallocate": False})
    append_batches(deferred_log)
    plan.run()
    deferred_log.direct_writes.on_write_completed(plan)
    run_pending_writes(deferred_log)
    assert file_size(deferred_log, 0) == 3 * BATCH_SIZE
    append_batches(deferred_log)
    assert not deferred_log.direct_writes.has_unwritten
    assert file_size(deferred_log, 0) == 4 * BATCH_SIZE
    assert read_base_offsets(deferred_log) == [0, 1, 2, 3]


@pytest.mark.pure
def test_index_write_failure_undoes_buffered_append(deferred_log, monkeypatch):
    append_batches(deferred_log, 4)
    plan = deferred_log.direct_writes.plan()
    segment = deferred_log._state.segments.active

    def raise_os_error(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(type(segment.offset_index), "append", raise_os_error)
    with pytest.raises(StorageFailure):
        for _ in range(4):
            append_batches(deferred_log)
    end = deferred_log.log_end_offset
    monkeypatch.undo()
    plan.run()
    deferred_log.direct_writes.on_write_completed(plan)
    run_pending_writes(deferred_log)
    assert read_base_offsets(deferred_log) == list(range(end))


# --- crashes ---


@pytest.mark.parametrize("clean", [False, True], ids=["crash", "trim lost after clean shutdown"])
def test_recovery_truncates_zero_padding(open_direct, clean):
    log = open_direct()
    for _ in range(7):
        append(log)
    assert file_size(log, 0) == 2 * BLOCK
    if clean:
        log.close()
        os.truncate(os.path.join(log.path, f"{0:020d}.log"), 2 * BLOCK)
    else:
        log.close_without_flush()
    reopened_log = open_direct(clean=clean)
    assert file_size(reopened_log, 0) == 7 * BATCH_SIZE
    assert reopened_log.log_end_offset == 7
    append(reopened_log)
    assert read_base_offsets(reopened_log) == list(range(8))


def test_crash_between_roll_and_write_leaves_no_gap(open_direct):
    log = open_direct()
    log.direct_writes.enable_deferred_writes()
    append_batches(log, 4)
    run_pending_writes(log)
    append_batches(log, 8)
    assert log.segment_count == 2
    log.close_without_flush()
    reopened_log = open_direct()
    assert reopened_log.log_end_offset == 4
    assert reopened_log.segment_count == 1
    append(reopened_log)
    assert read_base_offsets(reopened_log) == list(range(5))


@pytest.mark.parametrize("preallocate", [False, True])
def test_recovers_file_preallocated_by_kafka(open_direct, preallocate):
    """Apache Kafka sets the length of a preallocated file to segment.bytes; a kill leaves all of its zeros."""
    log = open_direct(preallocate=False)
    for _ in range(6):
        append(log)
    log.close_without_flush()
    os.truncate(log_path(log, 0), 1 << 20)
    reopened_log = open_direct(preallocate=preallocate, recovery_point=3)
    assert reopened_log.log_end_offset == 6
    assert file_size(reopened_log, 0) == 6 * BATCH_SIZE
    append(reopened_log)
    assert read_base_offsets(reopened_log) == list(range(7))


# --- scheduled delivery ---


def test_pending_batch_search_does_not_skip_buffered_data(open_direct):
    log = open_direct(delivery_mode="scheduled", segment_bytes=3 * BATCH_SIZE)
    past = NOW - 5000
    append(log, timestamp=past)
    log.direct_writes.enable_deferred_writes()
    for timestamp in (past, NOW + 5000, past, past, past, past):
        append(log, timestamp=timestamp)
    log.delivery.reset_to(0)
    search = log.delivery.plan_search(NOW)
    assert search.run().offset <= 2
    log.delivery.apply_search_result(search, search.run())
    log.delivery.advance(NOW)
    assert delivery_state(log) == (2, NOW + 5000)
