import os
from dataclasses import replace

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import has_valid_crc, parse_header
from odradek.storage.errors import (
    IndexTooSmall,
    InvalidRecord,
    LogClosed,
    OutOfOrderSequence,
    RecordListTooLarge,
    RecordTooLarge,
    StorageFailure,
)
from odradek.storage.log.state import segment_jitter_ms
from odradek.storage.stats import StorageStats
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import (
    NOW,
    append,
    append_marker,
    batch,
    batch_headers,
    file_names,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
    segment_base_offsets,
)
from tests.support.sim.rng import SeededRng

BATCH_SIZE = len(batch())


def test_append_assigns_offset_and_epoch_and_preserves_crc(open_log):
    log = open_log()
    log.assign_epoch(7)
    append(log, 3, epoch=7)
    result = append(log, 2, epoch=7)
    assert (result.base_offset, result.last_offset, result.log_append_time_ms, result.is_duplicate) == (3, 4, -1, False)
    data = read_all(log)
    first, second = batch_headers(data)
    assert (first.base_offset, second.base_offset, second.partition_leader_epoch) == (0, 3, 7)
    assert has_valid_crc(data, first.size_bytes, second)
    assert log.epoch_entries() == [(7, 0)]


def test_read_only_and_writable_buffers_are_stored_identically(open_log, tmp_path):
    log = open_log()
    source = bytes(batch())
    for buffer in (source, bytearray(source), memoryview(source), memoryview(bytearray(source))):
        log.append(buffer, leader_epoch=0)
    stored = (tmp_path / "t-0" / "00000000000000000000.log").read_bytes()
    assert [h.base_offset for h in batch_headers(stored)] == [0, 1, 2, 3]
    assert source == bytes(batch())


def test_rolls_only_when_segment_bytes_is_exceeded(open_log):
    log = open_log(segment_bytes=2 * BATCH_SIZE)
    append(log)
    append(log)
    assert segment_base_offsets(log) == [0]
    append(log)
    assert segment_base_offsets(log) == [0, 2]
    assert read_base_offsets(log) == [0, 1, 2]


@pytest.mark.parametrize("origin", [AppendOrigin.CLIENT, AppendOrigin.REPLICATION])
def test_batches_without_timestamp_fill_segment_exactly(open_log, origin):
    size, stats = len(batch(timestamp=-1)), StorageStats()
    log = open_log(segment_bytes=2 * size, stats=stats)
    for offset in range(3):
        records = batch(timestamp=-1, base_offset=0 if origin is AppendOrigin.CLIENT else offset, leader_epoch=0)
        log.append(records, leader_epoch=0, origin=origin)
    assert (segment_base_offsets(log), stats.rolled_segments) == ([0, 2], 1)


@pytest.mark.parametrize("timestamp", [-1, NOW + 5000])
def test_empty_segment_does_not_roll_by_size_or_time(open_log, clock, timestamp):
    stats = StorageStats()
    log = open_log(segment_bytes=len(batch(timestamp=timestamp)), segment_ms=1000, stats=stats)
    clock.wall_ms += 5000
    append(log, timestamp=timestamp)
    assert (segment_base_offsets(log), stats.rolled_segments) == ([0], 0)


def test_batch_larger_than_segment_is_rejected(open_log):
    log = open_log(segment_bytes=BATCH_SIZE)
    append(log)
    with pytest.raises(RecordListTooLarge):
        append(log, 2)
    assert log.log_end_offset == 1
    assert segment_base_offsets(log) == [0]


def test_rejected_batch_leaves_log_unchanged(open_log):
    log = open_log(max_message_bytes=BATCH_SIZE)
    with pytest.raises(RecordTooLarge):
        append(log, 2)
    assert (log.log_end_offset, log.size_bytes) == (0, 0)


def test_time_based_roll_uses_record_timestamps(open_log):
    log = open_log(segment_ms=1000, message_timestamp_after_max_ms=10**12)
    append(log, timestamp=NOW)
    append(log, timestamp=NOW + 1000)
    assert segment_base_offsets(log) == [0]
    append(log, timestamp=NOW + 1001)
    assert segment_base_offsets(log) == [0, 2]
    append(log, timestamp=NOW - 5000)
    assert segment_base_offsets(log) == [0, 2]


def test_rolling_timestamp_survives_restart(open_log):
    log = open_log(segment_ms=1000, message_timestamp_after_max_ms=10**12)
    append(log, timestamp=NOW)
    log.close()
    log = open_log(segment_ms=1000, message_timestamp_after_max_ms=10**12, clean=True)
    append(log, timestamp=NOW + 1001)
    assert segment_base_offsets(log) == [0, 1]


def test_batches_without_timestamp_roll_by_wall_clock_on_append(open_log, clock):
    log = open_log(segment_ms=1000)
    append(log, timestamp=-2, value=b"x")  # negative timestamps are ignored
    clock.wall_ms += 1000
    append(log, timestamp=-1)
    assert segment_base_offsets(log) == [0]
    clock.wall_ms += 1
    assert segment_base_offsets(log) == [0]
    append(log, timestamp=-1)
    assert segment_base_offsets(log) == [0, 2]


def test_full_index_triggers_roll(open_log):
    log = open_log(segment_index_bytes=24, index_interval_bytes=0)
    for n in range(4):
        append(log, timestamp=NOW + n)
    assert segment_base_offsets(log) == [0, 2]
    path = os.path.join(log.path, "00000000000000000000.index")
    assert os.path.getsize(path) == 8
    assert os.path.getsize(os.path.join(log.path, "00000000000000000000.timeindex")) == 12


def test_lowered_segment_limits_apply_to_next_append(open_log):
    log = open_log(segment_ms=10_000)
    append(log, 2)
    log.config = replace(log.config, segment_bytes=BATCH_SIZE + 10)
    assert segment_base_offsets(log) == [0]
    append(log)
    assert segment_base_offsets(log) == [0, 2]
    log.config = replace(log.config, segment_bytes=1 << 30, segment_ms=1)
    append(log, timestamp=NOW + 2)
    assert segment_base_offsets(log) == [0, 2, 3]


def test_max_compaction_lag_rolls_only_compacted_logs(open_log):
    log = open_log(max_compaction_lag_ms=1000, cleanup_policy=frozenset({"delete"}))
    append(log)
    append(log, timestamp=NOW + 1001)
    assert segment_base_offsets(log) == [0]
    log.config = replace(log.config, cleanup_policy=frozenset({"compact", "delete"}))
    append(log, timestamp=NOW + 1000)
    assert segment_base_offsets(log) == [0]
    append(log, timestamp=NOW + 1001)
    assert segment_base_offsets(log) == [0, 3]


def test_future_timestamp_triggers_roll_and_past_timestamp_does_not(open_log):
    log = open_log(message_timestamp_after_max_ms=(1 << 63) - 1)
    append(log)
    append(log, timestamp=1 << 62)
    assert segment_base_offsets(log) == [0, 1]
    append(log, timestamp=0)
    append(log, timestamp=NOW)
    assert segment_base_offsets(log) == [0, 1]


def test_jitter_is_sampled_once_at_segment_creation(open_log):
    log = open_log(segment_ms=1000, segment_jitter_ms=500)
    active = log._state.segments.active
    jitter = active.jitter_ms
    assert 0 < jitter < 500
    append(log)
    append(log, timestamp=NOW + 1000 - jitter)
    log.config = replace(log.config, segment_jitter_ms=0)
    append(log, timestamp=NOW + 1000 - jitter)
    assert (segment_base_offsets(log), active.jitter_ms) == ([0], jitter)
    append(log, timestamp=NOW + 1001 - jitter)
    assert segment_base_offsets(log) == [0, 3]
    assert log._state.segments.active.jitter_ms == 0


def test_roll_replaces_stray_segment_files(open_log):
    log = open_log()
    append(log)
    for extension in ("log", "index", "timeindex", "txnindex"):
        with open(os.path.join(log.path, f"{1:020d}.{extension}"), "wb") as file:
            file.write(b"stray" * 20)
    log.roll()
    append(log)
    assert read_base_offsets(log) == [0, 1]
    assert f"{1:020d}.txnindex" not in file_names(log)


def test_empty_segment_with_full_index_is_recreated(open_log):
    log = open_log(segment_index_bytes=12, index_interval_bytes=0)
    for n in range(3):
        append(log, timestamp=NOW + n)
    assert segment_base_offsets(log) == [0, 1, 2]
    assert read_base_offsets(log) == [0, 1, 2]


def test_relative_offset_overflow_rolls_at_replicated_batch_offset(open_log):
    log = open_log()
    overflow_offset = 1 << 31
    for base_offset in (5, overflow_offset + 4, overflow_offset + 6):
        log.append(
            bytes(batch(base_offset=base_offset, leader_epoch=0)), leader_epoch=0, origin=AppendOrigin.REPLICATION
        )
    assert segment_base_offsets(log) == [0, overflow_offset + 4]


def test_index_too_small_rejects_roll_and_leaves_log_unchanged(open_log):
    with pytest.raises(IndexTooSmall):
        open_log(segment_index_bytes=4)
    log = open_log()
    append(log)
    log.config = replace(log.config, segment_bytes=BATCH_SIZE, segment_index_bytes=11)
    for _ in range(2):
        with pytest.raises(IndexTooSmall):
            append(log)
    assert (segment_base_offsets(log), log.log_end_offset) == ([0], 1)
    log.config = replace(log.config, segment_index_bytes=12)
    append(log)
    assert segment_base_offsets(log) == [0, 1]
    log.close()
    log = open_log(clean=True, segment_index_bytes=4, high_watermark=2)
    assert read_base_offsets(log) == [0, 1]


def test_only_the_active_segment_has_index_files_of_full_size(open_log):
    def sizes(base: int) -> list[int]:
        return [
            os.path.getsize(os.path.join(log.path, f"{base:020d}.{extension}")) for extension in ("index", "timeindex")
        ]

    config = {"segment_bytes": 3 * BATCH_SIZE, "index_interval_bytes": 0, "segment_index_bytes": 300}
    log = open_log(**config)
    for n in range(4):
        append(log, timestamp=NOW + n)
    assert (sizes(0), sizes(3)) == ([16, 24], [296, 300])
    log.close_without_flush()
    log = open_log(**config)  # trailing zeros must not be read as entries after a crash
    assert log.log_end_offset == 4
    assert (sizes(0), sizes(3)) == ([16, 24], [296, 300])
    assert log._state.segments.active.offset_index.file.count == 0
    log.close()
    assert sizes(3) == [0, 12]
    log = open_log(clean=True, **config)
    assert sizes(3) == [296, 300]


def test_roll_leaves_a_snapshot_and_trimmed_indexes(open_log):
    log = open_log()
    append(log, 5, producer_id=1, producer_epoch=0, base_sequence=0)
    log.roll()
    log.roll()
    assert file_names(log) == [
        "00000000000000000000.index",
        "00000000000000000000.log",
        "00000000000000000000.timeindex",
        "00000000000000000005.index",
        "00000000000000000005.log",
        "00000000000000000005.snapshot",
        "00000000000000000005.timeindex",
    ]
    assert os.path.getsize(os.path.join(log.path, "00000000000000000000.index")) == 0
    assert os.path.getsize(os.path.join(log.path, "00000000000000000000.timeindex")) == 12
    assert os.path.getsize(os.path.join(log.path, "00000000000000000005.index")) == 10485760


def test_jitter_is_within_range():
    rng = SeededRng(3)
    samples = [segment_jitter_ms(LogConfig(segment_ms=1000, segment_jitter_ms=5000), rng) for _ in range(10_000)]
    assert min(samples) >= 0
    assert max(samples) < 1000
    assert len(set(samples)) > 500
    assert segment_jitter_ms(LogConfig(), rng) == 0


def test_duplicate_returns_original_offsets_across_restart(open_log):
    log = open_log()
    append(log)
    for sequence in range(0, 15, 5):
        append(log, 5, producer_id=9, producer_epoch=0, base_sequence=sequence)
    for _ in range(2):
        duplicate = append(log, 5, producer_id=9, producer_epoch=0, base_sequence=10)
        assert (duplicate.base_offset, duplicate.last_offset, duplicate.is_duplicate) == (11, 15, True)
        assert log.log_end_offset == 16
        with pytest.raises(OutOfOrderSequence):
            append(log, 5, producer_id=9, producer_epoch=0, base_sequence=30)
        log.close()
        log = open_log(clean=True)
        log.advance_high_watermark(log.log_end_offset)
    assert append(log, 5, producer_id=9, producer_epoch=0, base_sequence=15).base_offset == 16


def test_partial_write_is_undone(open_log, monkeypatch):
    log = open_log()
    append(log, 2)
    file = log._state.segments.active.log.file

    class PartialTarget:
        def __getattr__(self, name):
            return getattr(file, name)

        def write_at(self, data, position):
            file.write_at(data[: len(data) // 2], position)
            raise OSError(28, "No space left on device")

    log._state.segments.active.log.target = PartialTarget()
    with pytest.raises(StorageFailure):
        append(log)
    assert file.size() == len(batch(2))
    log._state.segments.active.log.target = file
    assert append(log).base_offset == 2
    assert read_base_offsets(log) == [0, 2]


def test_transactions_update_last_stable_offset_and_aborted_index(open_log):
    log = open_log()
    append(log)
    fields = {"producer_id": 5, "producer_epoch": 0, "is_transactional": True}
    append(log, 2, base_sequence=0, **fields)
    assert (log.last_stable_offset, log.high_watermark) == (1, 3)
    append(log)
    append_marker(log, 5, is_abort=True)
    assert log.last_stable_offset == log.high_watermark == 5
    append(log, 1, base_sequence=2, **fields)
    append_marker(log, 5, is_abort=False)
    assert log.transactions.collect_aborted(0, 10) == [(5, 1)]
    assert log.transactions.collect_aborted(5, 10) == []
    assert log.transactions.collect_aborted(0, 1) == []
    log.close()
    reopened_log = open_log(clean=True)
    assert reopened_log.transactions.collect_aborted(0, 10) == [(5, 1)]


def test_replicated_batches_keep_offsets_and_epochs(open_log):
    leader = batch(2, base_offset=10, leader_epoch=3) + batch(3, base_offset=20, leader_epoch=4)
    log = open_log()
    result = log.append(bytes(leader + leader[:30]), leader_epoch=9, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(23)
    assert (result.base_offset, result.last_offset, log.log_end_offset) == (10, 22, 23)
    assert log.epoch_entries() == [(3, 10), (4, 20)]
    assert read_base_offsets(log, start=0) == [10, 20]
    with pytest.raises(InvalidRecord):
        log.append(bytes(leader), leader_epoch=9, origin=AppendOrigin.REPLICATION)


def test_metadata_log_appends_multiple_batches(open_log):
    log = open_log()
    result = log.append(bytes(batch(2) + batch(3)), leader_epoch=2, origin=AppendOrigin.RAFT)
    assert (result.base_offset, result.last_offset) == (0, 4)
    log.advance_high_watermark(5)
    assert [parse_header(read_all(log)).partition_leader_epoch, read_base_offsets(log)] == [2, [0, 2]]


def test_multi_batch_append_tolerates_full_index(open_log):
    # The indexes have room for 4 offset entries and 3 time entries, one of which is reserved for the roll.
    log = open_log(index_interval_bytes=0, segment_index_bytes=36)
    for base_offset in (0, 8):
        batches = [
            batch(base_offset=base_offset + n, leader_epoch=0, timestamp=NOW + base_offset + n) for n in range(8)
        ]
        log.append(b"".join(batches), leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(16)
    assert segment_base_offsets(log) == [0, 8]
    assert [read_base_offsets(log, start=offset)[0] for offset in range(16)] == list(range(16))
    assert [offset_for_timestamp(log, NOW + n, max_offset=16).offset for n in range(16)] == list(range(16))


def test_closed_log_rejects_append_and_read(open_log):
    log = open_log()
    log.close()
    with pytest.raises(LogClosed):
        append(log)
    with pytest.raises(LogClosed):
        log.read(0, max_bytes=1, max_offset=0, min_one_batch=True)
