"""Timestamp searches: read sizes (scan windows), I/O cost and concurrent log changes."""

import os
import random
from itertools import pairwise
from unittest import mock

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env import posix
from odradek.storage.errors import CorruptRecord, InvalidRecord, LogClosed, StorageFailure
from odradek.storage.segment.snapshots import LogSnapshot
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import (
    NOW,
    append,
    batch,
    batch_headers,
    fill,
    offset_for_timestamp,
    offset_of_max_timestamp,
)

WINDOWS = (1, 61, 128, 4096, 64 * 1024, 100 << 20)
BATCH_SIZE = len(batch())


class CountingFile:
    """A file wrapper that records read sizes."""

    def __init__(self, file, counts) -> None:
        self._file, self._counts = file, counts

    def read_at(self, size, position):
        self._counts.append(size)
        return self._file.read_at(size, position)

    def __getattr__(self, name):
        return getattr(self._file, name)


def record_read_sizes(log, monkeypatch, suffix=".log") -> list[int]:
    """Record the read sizes of all files opened from now on."""
    counts: list[int] = []
    real_open = type(log._state.fs).open

    def counting_open(fs, path, **options):
        file = real_open(fs, path, **options)
        return CountingFile(file, counts) if path.endswith(suffix) else file

    monkeypatch.setattr(type(log._state.fs), "open", counting_open)
    return counts


def build_log(open_log, seed: int, **options) -> tuple:
    """Return a multi-segment log with unordered timestamps, and its (offset, timestamp) pairs."""
    rand = random.Random(seed)
    log = open_log(segment_bytes=6000, index_interval_bytes=500, **options)
    records = []
    for number in range(60):
        count = rand.randint(1, 9)
        times = [NOW - 100_000 + number * 50 + rand.randint(-400, 400) for _ in range(count)]
        rows = [(b"k", rand.randbytes(rand.randint(0, 300)), (), time) for time in times]
        base = log.log_end_offset
        log.append(bytearray(build_batch(rows, codec=rand.choice((0, 0, 1, 2, 3, 4)))), leader_epoch=0)
        records += [(base + index, time) for index, time in enumerate(times)]
    log.advance_high_watermark(log.log_end_offset)
    assert log.segment_count > 3
    return log, records


def expected(records, timestamp: int, start: int = 0):
    return next(((time, offset) for offset, time in records if time >= timestamp and offset >= start), None)


@pytest.mark.slow
@pytest.mark.parametrize("window", WINDOWS)
def test_result_is_independent_of_window_size(open_log, window):
    log, records = build_log(open_log, 3, timestamp_scan_window_bytes=window)
    end = log.log_end_offset
    for start in (0, 77):
        log.increment_log_start_offset(start)
        for timestamp in sorted({time + delta for _, time in records for delta in (-1, 0, 1)}):
            result = offset_for_timestamp(log, timestamp, max_offset=end)
            assert (result and result[:2]) == expected(records, timestamp, start), timestamp
    newest = max(time for _, time in records)
    assert offset_of_max_timestamp(log, end)[:2] == expected(records, newest)


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
def test_results_are_unchanged_after_restart(open_log, clean):
    log, records = build_log(open_log, 5)
    end = log.log_end_offset
    if clean:
        log.close()
    reopened_log = open_log(segment_bytes=6000, clean=clean, high_watermark=end, recovery_point=end if clean else 0)
    for _, time in records:
        assert offset_for_timestamp(reopened_log, time, max_offset=end)[:2] == expected(records, time)
    assert offset_of_max_timestamp(reopened_log, end)[:2] == expected(records, max(time for _, time in records))
    assert offset_for_timestamp(reopened_log, NOW, max_offset=end) is None


@pytest.mark.parametrize("suffix", [".timeindex", ".index"])
def test_corrupt_index_does_not_affect_result(open_log, suffix):
    log, records = build_log(open_log, 6)
    end = log.log_end_offset
    log.close()
    reopened_log = open_log(segment_bytes=6000, clean=True, high_watermark=end, validate_on_open=False)
    for name in os.listdir(reopened_log.path):
        if name.endswith(suffix):
            path = os.path.join(reopened_log.path, name)
            size = os.path.getsize(path)
            with open(path, "r+b") as file:
                file.write(b"\xff" * size)
    for _, time in records[:100:7]:
        assert offset_for_timestamp(reopened_log, time, max_offset=end)[:2] == expected(records, time)


def test_batch_larger_than_window_and_buffer_is_read_completely(open_log, monkeypatch):
    log = open_log(timestamp_scan_window_bytes=128, read_buffer_cap_bytes=1000)
    append(log)
    append(log, 3, value=random.Random(1).randbytes(50_000), timestamp=NOW + 50, codec=4)
    assert offset_for_timestamp(log, NOW + 52, max_offset=4)[:2] == (NOW + 52, 3)
    sizes = record_read_sizes(log, monkeypatch)
    assert offset_for_timestamp(log, NOW + 52, max_offset=4)[:2] == (NOW + 52, 3)
    assert sum(sizes) == log.size_bytes + 128 - BATCH_SIZE  # the first window ends within a header
    assert sizes[:2] == [128, 128]
    assert sizes[2] == 1000
    assert all(size <= sum(sizes[2:at]) for at, size in enumerate(sizes) if at > 2)


def test_non_matching_batches_are_not_read(open_log, monkeypatch):
    log = open_log(index_interval_bytes=1 << 30, timestamp_scan_window_bytes=100)
    for number in range(5):
        append(log, value=bytes(20_000), timestamp=NOW + number)
    sizes = record_read_sizes(log, monkeypatch)
    assert offset_for_timestamp(log, NOW + 4, max_offset=5)[:2] == (NOW + 4, 4)
    assert sum(sizes[:5]) == 500
    assert len(sizes) == 6


@pytest.mark.parametrize("codec", range(5))
def test_finds_record_within_batch(open_log, codec):
    log = open_log()
    append(log, 10, timestamp=NOW, codec=codec)
    assert offset_for_timestamp(log, NOW + 6, max_offset=10)[:2] == (NOW + 6, 6)


def test_only_records_that_are_decoded_count_against_the_limit(open_log):
    log = open_log()
    small, large = (b"k", b"v" * 50, ()), (b"k", b"v" * 5000, ())
    rows = [(*small, NOW), (*large, NOW + 1), (*small, NOW + 2)]
    log.append(bytearray(build_batch(rows, codec=1)), leader_epoch=0)
    append(log, value=b"v" * 5000, timestamp=NOW + 9)
    log.advance_high_watermark(4)
    log.config = LogConfig(max_decompressed_message_bytes=1000)
    assert offset_for_timestamp(log, NOW, max_offset=4).offset == 0
    for timestamp in (NOW + 1, NOW + 2):
        with pytest.raises(InvalidRecord, match="5008 bytes exceeds the configured limit of 1000"):
            offset_for_timestamp(log, timestamp, max_offset=4)
    assert offset_for_timestamp(log, NOW + 3, max_offset=4).offset == 3
    assert offset_of_max_timestamp(log, 4).offset == 3
    log.config = LogConfig(max_decompressed_message_bytes=5008)
    assert offset_for_timestamp(log, NOW + 2, max_offset=4).offset == 2


def test_max_timestamp_search_enforces_decompression_limit(open_log):
    log = open_log()
    append(log, 2, value=b"v" * 5000, codec=1)
    log.config = LogConfig(max_decompressed_message_bytes=1000)
    with pytest.raises(InvalidRecord):
        offset_of_max_timestamp(log, 2)


def test_stored_batches_stay_searchable_after_the_batch_limit_is_lowered(open_log):
    log = open_log()
    append(log, 2, value=b"v" * 5000, codec=1)
    log.config = LogConfig(max_message_bytes=1000, max_decompressed_batch_bytes=1000)
    assert offset_for_timestamp(log, NOW + 1, max_offset=2).offset == 1


def test_corrupt_batch_raises(open_log):
    log = open_log()
    append(log, 5, codec=1)
    with open(os.path.join(log.path, "00000000000000000000.log"), "r+b") as file:
        file.seek(70)
        file.write(bytes(20))
    with pytest.raises(CorruptRecord):
        offset_for_timestamp(log, NOW + 3, max_offset=5)


# --- concurrent log changes ---


def test_no_search_is_planned_if_nothing_can_match(open_log):
    log = open_log()
    assert log.plan_timestamp_search(0, max_offset=0) is log.plan_max_timestamp_search(0) is None
    append(log, 3)
    assert log.plan_timestamp_search(NOW + 3, max_offset=3) is None
    assert log.plan_timestamp_search(NOW, max_offset=0) is None


def test_appends_and_rolls_keep_search_valid(open_log):
    log = open_log(index_interval_bytes=100)
    for number in range(20):
        append(log, timestamp=NOW + number)
    search = log.plan_timestamp_search(NOW + 7, max_offset=20)
    largest = log.plan_max_timestamp_search(20)
    log.roll()
    append(log, timestamp=NOW + 50)
    assert search.run()[:2] == (NOW + 7, 7)
    assert largest.run()[:2] == (NOW + 19, 19)
    assert log.is_search_valid(search) and log.is_search_valid(largest)


def test_segment_deletion_invalidates_search(open_log, clock):
    log = open_log(segment_bytes=5 * BATCH_SIZE, retention_ms=1000)
    for number in range(20):
        append(log, timestamp=NOW + number)
    before, after = log.plan_timestamp_search(NOW + 1, max_offset=20), log.plan_timestamp_search(NOW + 1, max_offset=20)
    clock.wall_ms += 1010
    deletion = log.delete_old_segments(clock.now_ms())
    assert before.run().offset == 1
    assert not log.is_search_valid(before)
    deletion.rename()
    log.complete_deletion(deletion)
    with pytest.raises(LogClosed):
        after.run()
    assert not log.is_search_valid(after)
    assert log.plan_timestamp_search(NOW + 1, max_offset=20).run().offset == log.log_start_offset > 1


def test_truncation_log_start_change_and_close_invalidate_search(open_log):
    log = open_log()
    for number in range(9):
        append(log, timestamp=NOW + number)
    searches = [log.plan_timestamp_search(NOW + 2, max_offset=9), log.plan_max_timestamp_search(9)]
    log.increment_log_start_offset(4)
    assert [log.is_search_valid(search) for search in searches] == [False, True]
    searches = [log.plan_timestamp_search(NOW + 2, max_offset=9), log.plan_max_timestamp_search(9)]
    log.truncate_to(6)
    assert not any(log.is_search_valid(search) for search in searches)
    search = log.plan_timestamp_search(NOW + 2, max_offset=6)
    assert search.run().offset == 4 and log.is_search_valid(search)
    log.close()
    assert search.run().offset == 4 and not log.is_search_valid(search)
    with pytest.raises(LogClosed):
        log.plan_timestamp_search(NOW, max_offset=6)


def test_directory_rename_invalidates_search(open_log):
    log = open_log()
    append(log)
    search = log.plan_timestamp_search(NOW, max_offset=1)
    moved = log.path + "-moved"
    os.rename(log.path, moved)
    with pytest.raises(LogClosed):
        search.run()
    log.on_directory_renamed(moved)
    assert not log.is_search_valid(search)
    assert log.plan_timestamp_search(NOW, max_offset=1).run().offset == 0


def test_io_error_raises_storage_failure(open_log, monkeypatch):
    log = open_log()
    append(log)
    search = log.plan_timestamp_search(NOW, max_offset=1)

    def raise_io_error(*_, **__):
        raise OSError(5, "I/O error")

    monkeypatch.setattr(type(log._state.fs), "open", raise_io_error)
    with pytest.raises(StorageFailure):
        search.run()


# --- initial read buffer ---


@pytest.mark.parametrize("cap", [1, 1000, 1 << 20, 1 << 30])
def test_buffer_cap_does_not_affect_result(open_log, cap):
    log = open_log()
    append(log, 40, value=bytes(500))
    result = log.read(0, max_bytes=1 << 30, max_offset=40, min_one_batch=True)
    data = result.region.read(cap)
    result.region.release()
    assert [header.base_offset for header in batch_headers(data)] == [0]
    assert len(data) == log.size_bytes


def test_large_max_bytes_does_not_read_the_records(open_log, monkeypatch):
    log = open_log(read_buffer_cap_bytes=1 << 20)
    for _ in range(40):
        append(log, value=bytes(1 << 18))
    assert log.size_bytes > 10 << 20
    monkeypatch.setattr(posix, "pread", pread := mock.Mock(wraps=posix.pread))
    monkeypatch.setattr(posix, "preadv", preadv := mock.Mock(wraps=posix.preadv))
    result = log.read(0, max_bytes=1 << 30, max_offset=40, min_one_batch=True)
    assert offset_for_timestamp(log, NOW, max_offset=40).offset == 0
    sizes = [call.args[1] for call in pread.call_args_list]
    sizes += [len(buffer) for call in preadv.call_args_list for buffer in call.args[1]]
    assert 0 < sum(sizes) < 1 << 20
    assert result.size == log.size_bytes
    result.region.release()


def test_overstated_region_size_is_not_allocated(open_log, monkeypatch):
    log = open_log()
    append(log)
    result = log.read(0, max_bytes=1 << 30, max_offset=1, min_one_batch=True)
    result.region.size = 1 << 30
    sizes = record_read_sizes(log, monkeypatch)
    result.region._file = CountingFile(result.region._file, sizes)
    assert len(result.region.read(4096)) == log.size_bytes
    assert sizes == [4096]
    result.region.release()


def test_buffers_grow_as_bytes_arrive(open_log):
    log = open_log()
    append(log, 30, value=bytes(1000))
    result = log.read(0, max_bytes=1 << 30, max_offset=30, min_one_batch=True)
    sizes: list[int] = []
    result.region._file = CountingFile(result.region._file, sizes)
    assert len(result.region.read(1000)) == log.size_bytes
    assert all(b <= 2 * a or a == 1000 for a, b in pairwise(sizes)) and len(sizes) < 8
    result.region.release()


def test_search_handles_offset_gaps(open_log):
    log = open_log(index_interval_bytes=50)
    for base, time in ((0, 1), (9, 5), (20, 5), (31, 9)):
        data = bytes(batch(base_offset=base, leader_epoch=0, timestamp=NOW + time))
        log.append(data, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(log.log_end_offset)
    assert [offset_for_timestamp(log, NOW + t, max_offset=32).offset for t in (0, 2, 5, 6, 9)] == [0, 9, 9, 31, 31]


def test_search_does_not_capture_all_later_segments(open_log, monkeypatch):
    log, counts = open_log(segment_ms=1), []
    fill(log, range(NOW, NOW + 1500, 10))
    monkeypatch.setattr(
        "odradek.storage.log.timestamp_search.LogSnapshot",
        lambda state, segments: counts.append(len(segments)) or LogSnapshot(state, segments),
    )
    for offset in (0, 20, 149):
        assert offset_for_timestamp(log, NOW + 10 * offset, max_offset=150).offset == offset
    assert max(counts) < log.segment_count - 40
