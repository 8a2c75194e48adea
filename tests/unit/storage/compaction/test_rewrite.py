"""Tests for the records, batches and files that a cleaning pass produces from a real log."""

import os
from dataclasses import replace

import pytest

from odradek.config.views import CleanerConfig
from odradek.protocol.records.batch import DELETE_HORIZON_BIT, iter_batches, parse_header
from odradek.protocol.records.builder import assemble_batch, build_batch, encode_record
from odradek.storage.compaction.offset_map import SLOT_BYTES
from odradek.storage.compaction.rewrite import remove_cleaned
from odradek.storage.errors import UncleanableLog
from odradek.storage.types import AppendOrigin
from tests.support.sim.compaction import (
    SMALL_CLEANER_CONFIG,
    clean,
    plan_cleaning,
    run_cleaning,
    stored_batches,
    stored_records,
)
from tests.support.sim.logs import file_names, offset_for_timestamp, offset_of_max_timestamp, read_all
from tests.unit.storage.compaction.conftest import COMPACT

CODECS = range(5)


def offsets_keys_values(log):
    return [(record.offset, record.key, record.value) for record in stored_records(read_all(log))]


def headers(log):
    return [header for header, _ in stored_batches(read_all(log))]


# --- keys and values ---


def test_latest_value_per_key_keeps_its_offset(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), (b"b", b"1"), (b"a", b"2"), roll=True)
    put(log, (b"b", b"2"), (b"c", b"1"), roll=True)
    put(log, (b"a", b"3"))
    result = clean(log, fs, clock)
    assert result.end_offset == 5
    assert offsets_keys_values(log) == [(2, b"a", b"2"), (3, b"b", b"2"), (4, b"c", b"1"), (5, b"a", b"3")]
    assert log.log_end_offset == 6


def test_full_offset_map_rejects_even_known_keys(open_log, put, fs, clock):
    log = open_log()
    put(log, *[(bytes([key]), b"v") for key in b"abacad"], roll=True)
    task = plan_cleaning(log, clock.now_ms())._replace(dedupe_buffer_bytes=6 * SLOT_BYTES, load_factor=0.5)
    result = run_cleaning(task, fs, clock)
    assert (result.stats.map_entries, result.end_offset, result.stats.records_written) == (3, 4, 5)


@pytest.mark.parametrize(
    "batches",
    [
        pytest.param([(0, 0, {b"a": 0, b"b": 0})], id="repeated delta"),
        pytest.param([(0, 0, {b"a": 1}), (1, 0, {b"b": 0})], id="delta beyond the batch"),
        pytest.param([(0, 0, {b"b": 0}), (1, 0, {b"a": -1})], id="negative delta"),
        pytest.param([(0, 0, {b"a": 0}), (0, 1, {b"b": 0})], id="overlapping batches"),
    ],
)
def test_record_that_shares_its_offset_with_an_obsolete_one_is_retained(open_log, put, fs, clock, batches):
    log, data = open_log(), b""
    for base_offset, last_offset_delta, deltas in [*batches, (2, 0, {b"a": 0})]:
        records = [(key, b"v") for key in deltas]
        put(log, *records)
        header = parse_header(build_batch(records, base_offset=base_offset))
        payload = b"".join(encode_record(delta, 0, key, b"v", ()) for key, delta in deltas.items())
        data += assemble_batch(header._replace(last_offset_delta=last_offset_delta), payload)
    put(log, (b"c", b"v"), roll=True)
    with open(os.path.join(log.path, f"{0:020d}.log"), "r+b") as file:
        file.write(data)
    clean(log, fs, clock)
    assert [key for _, key, _ in offsets_keys_values(log)] == [b"b", b"a", b"c"]


def test_small_segments_are_merged(open_log, put, fs, clock):
    log = open_log()
    for n in range(5):
        put(log, (b"%d" % n, b"v"), roll=True)
    clean(log, fs, clock)
    assert [name for name in file_names(log) if name.endswith(".log")] == [f"{0:020d}.log", f"{5:020d}.log"]
    assert log.segment_count == 2


def test_fully_retained_batches_are_byte_identical(open_log, put, fs, clock):
    log = open_log()
    for n in range(40):
        put(log, (b"a%d" % n, b"v"), (b"b%d" % n, b"v" * n), codec=n % 5)
    log.roll()
    put(log, (b"z", b"z"))
    before = read_all(log)
    clean(log, fs, clock)
    assert read_all(log) == before


def test_records_without_a_key_are_kept(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, cleanup_policy=frozenset({"delete"})))
    put(log, (b"a", b"1"), (None, b"x"), (b"", b"2"), roll=True)
    put(log, (None, b"y"), (b"c", b"1"))
    before = offsets_keys_values(log)
    for _ in range(2):
        clean(log, fs, clock)
        assert offsets_keys_values(log)[:5] == before
        put(log, (b"d", b"1"), roll=True)


@pytest.mark.parametrize("codec", CODECS)
def test_codec_headers_and_timestamps_are_preserved(open_log, put, fs, clock, codec):
    log = open_log()
    records = [(b"k%d" % (n % 3), b"v%d" % n * 50, [("h", b"%d" % n)], clock.now_ms() + n) for n in range(9)]
    put(log, *records, codec=codec, roll=True)
    put(log, (b"z", b"z"))
    before = [record for record in stored_records(read_all(log)) if record.offset >= 6]
    clean(log, fs, clock)
    assert stored_records(read_all(log)) == before
    assert headers(log)[0].codec == codec


def test_dirty_records_supersede_clean_records(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), (b"b", b"1"), roll=True)
    put(log, (b"a", b"2"), roll=True)
    put(log, (b"z", b"z"))
    result = clean(log, fs, clock, checkpoint=2)
    assert result.end_offset == 3
    assert offsets_keys_values(log)[:-1] == [(1, b"b", b"1"), (2, b"a", b"2")]


def test_active_segment_records_do_not_supersede(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), roll=True)
    put(log, (b"a", b"2"))
    clean(log, fs, clock)
    assert offsets_keys_values(log) == [(0, b"a", b"1"), (1, b"a", b"2")]


# --- full offset map ---


@pytest.mark.slow
@pytest.mark.parametrize("keys", [2, 3, 5, 8])
def test_full_offset_map_cleans_log_in_multiple_passes(open_log, put, fs, clock, keys):
    """The map fills up mid-batch, so a pass may end at any offset; successive passes cover the whole log."""
    log = open_log()
    for n in range(12):
        put(log, *((b"%d" % (k % 7), b"%d" % n) for k in range(n, n + 5)), roll=n % 2 == 1)
    log.roll()
    put(log, (b"z", b"z"))
    cleaner = SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=keys * SLOT_BYTES, io_buffer_load_factor=0.9)
    expected = {record.key: record.offset for record in stored_records(read_all(log))}
    checkpoint, passes = 0, 0
    while checkpoint < 60:
        result = clean(log, fs, clock, checkpoint, cleaner)
        assert result.end_offset > checkpoint
        checkpoint, passes = result.end_offset, passes + 1
    assert passes > 1
    retained = stored_records(read_all(log))
    assert {record.key: record.offset for record in retained} == expected
    if keys >= 8:
        return
    # Any remaining superseded records are removed by a full pass with a large enough map.
    clean(log, fs, clock)
    assert sorted(record.offset for record in stored_records(read_all(log))) == sorted(expected.values())


def test_records_beyond_offset_map_are_retained(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), (b"b", b"1"), (b"c", b"1"), (b"a", b"2"), (b"d", None), roll=True)
    put(log, (b"z", b"z"))
    cleaner = SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=3 * SLOT_BYTES, io_buffer_load_factor=0.9)
    result = clean(log, fs, clock, cleaner=cleaner)
    assert result.end_offset == 2
    assert [offset for offset, *_ in offsets_keys_values(log)] == [0, 1, 2, 3, 4, 5]


def test_offset_map_too_small_for_one_key_raises_uncleanable(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), roll=True)
    task = plan_cleaning(log, clock.now_ms(), cleaner=SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=SLOT_BYTES))
    with pytest.raises(UncleanableLog):
        run_cleaning(task, fs, clock)


# --- tombstones ---


def test_tombstone_is_retained_until_delete_horizon(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"k", b"v"), roll=True)
    put(log, (b"k", None), (b"x", b"1"), timestamp=clock.now_ms() - 77, roll=True)
    put(log, (b"y", b"1"))
    clean(log, fs, clock)
    first = stored_batches(read_all(log))[0]
    assert first[0].attributes & DELETE_HORIZON_BIT
    assert first[0].base_timestamp == clock.now_ms() + 5000
    assert [(record.key, record.value, record.timestamp) for record in first[1]] == [
        (b"k", None, clock.now_ms() - 77),
        (b"x", b"1", clock.now_ms() - 77),
    ]
    log.roll()
    put(log, (b"z", b"1"))
    clock.wall_ms += 4999
    clean(log, fs, clock)
    assert (1, b"k", None) in offsets_keys_values(log)
    assert headers(log)[0].base_timestamp == first[0].base_timestamp
    clock.wall_ms += 1
    clean(log, fs, clock)
    assert [key for _, key, _ in offsets_keys_values(log)] == [b"x", b"y", b"z"]


def test_superseded_tombstone_is_removed_immediately(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"k", None), (b"k", b"v"), roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert offsets_keys_values(log)[:-1] == [(1, b"k", b"v")]
    assert not headers(log)[0].attributes & DELETE_HORIZON_BIT


def test_zero_delete_retention_removes_tombstones_on_second_pass(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    put(log, (b"k", None), (b"l", b"1"), roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert (0, b"k", None) in offsets_keys_values(log)
    clean(log, fs, clock)
    assert (0, b"k", None) not in offsets_keys_values(log)


def test_tombstones_beyond_offset_map_get_delete_horizon(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), roll=False)
    put(log, (b"d", None), roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock, cleaner=SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=2 * SLOT_BYTES))
    assert [header.attributes & DELETE_HORIZON_BIT for header in headers(log)] == [0, DELETE_HORIZON_BIT, 0]


# --- batches without records ---


@pytest.mark.parametrize("ends_log", [True, False])
def test_emptied_batch_is_retained_only_at_the_end_of_the_log(open_log, put, fs, clock, ends_log):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    put(log, (b"a", b"1"), (b"b", b"1"))
    put(log, (b"b", None), roll=True)
    if not ends_log:
        put(log, (b"z", b"z"))
    clean(log, fs, clock)
    clean(log, fs, clock)
    first, last = headers(log)
    assert (first.base_offset, last.base_offset, last.record_count) == ((0, 2, 0) if ends_log else (0, 3, 1))
    assert (last.base_timestamp == -1) is ends_log


def test_consumer_can_reach_the_start_of_an_open_transaction(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    put(log, (b"a", b"1"))
    put(log, (b"b", None), roll=True)
    put(log, (b"z", b"z"), producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
    clean(log, fs, clock)
    clean(log, fs, clock)
    assert log.last_stable_offset == 2
    assert [(header.next_offset, header.record_count) for header in headers(log)] == [(1, 1), (2, 0), (3, 1)]


def test_cleaned_offsets_are_not_reused_if_a_crash_loses_the_later_records(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    put(log, (b"a", b"1"), (b"b", b"1"))
    put(log, (b"b", None), roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    clean(log, fs, clock)
    os.truncate(log.active_segment.log.path, 0)
    assert open_log(clean=False, cleaner_offset=3).log_end_offset == 3


def test_last_sequence_of_active_producer_survives_restart(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    put(log, (b"a", b"1"), producer_id=7, producer_epoch=1, base_sequence=0)
    put(log, (b"a", b"2"), (b"a", b"3"), producer_id=7, producer_epoch=1, base_sequence=1, roll=True)
    put(log, (b"a", b"4"), roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert [(header.base_offset, header.record_count) for header in headers(log)] == [(1, 0), (3, 1), (4, 1)]
    log.close_without_flush()
    for name in file_names(log):
        if name.endswith(".snapshot"):
            os.unlink(os.path.join(log.path, name))
    reopened = open_log(high_watermark=5)
    batch = build_batch([(b"a", b"5")], producer_id=7, producer_epoch=1, base_sequence=3, timestamp=clock.now_ms())
    assert reopened.append(batch, leader_epoch=0).base_offset == 5
    retried = build_batch([(b"a", b"2"), (b"a", b"3")], producer_id=7, producer_epoch=1, base_sequence=1)
    assert reopened.append(retried, leader_epoch=0).is_duplicate


# --- sizes and limits ---


def test_batch_larger_than_io_buffer_is_cleaned(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, max_message_bytes=1 << 20))
    put(log, (b"big", b"x" * 300_000), (b"a", b"1"))
    put(log, (b"big2", os.urandom(200_000)), (b"a", b"2"), codec=1, roll=True)
    put(log, (b"z", b"z"))
    log.config = replace(log.config, max_message_bytes=1000)
    clean(log, fs, clock, cleaner=CleanerConfig(io_buffer_size=100))
    assert [(key, len(value)) for _, key, value in offsets_keys_values(log)] == [
        (b"big", 300_000),
        (b"big2", 200_000),
        (b"a", 1),
        (b"z", 1),
    ]


def test_segment_larger_than_segment_bytes_is_not_split(open_log, put, fs, clock):
    log = open_log()
    for n in range(20):
        put(log, (b"%d" % n, b"v" * 1000), roll=n == 9)
    log.roll()
    put(log, (b"z", b"z"))
    log.config = replace(log.config, segment_bytes=5000)
    clean(log, fs, clock)
    assert [segment for segment in file_names(log) if segment.endswith(".log")] == [
        f"{base:020d}.log" for base in (0, 10, 20)
    ]
    assert len(offsets_keys_values(log)) == 21


@pytest.mark.parametrize("where", ["map", "rewrite"])
def test_record_over_decompression_limit_makes_log_uncleanable(open_log, put, fs, clock, where):
    log = open_log()
    put(log, (b"a", b"v" * 2000), codec=1, roll=True)
    put(log, (b"b", b"1"), roll=True)
    put(log, (b"z", b"z"))
    log.config = replace(log.config, max_decompressed_message_bytes=1999)
    before = read_all(log)
    task = plan_cleaning(log, clock.now_ms(), checkpoint=None if where == "map" else 1)
    with pytest.raises(UncleanableLog):
        run_cleaning(task, fs, clock)
    assert not [name for name in file_names(log) if "cleaned" in name]
    assert read_all(log) == before
    log.config = replace(log.config, max_decompressed_message_bytes=2010)
    clean(log, fs, clock)


def test_decompression_limit_ignores_uncompressed_records(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, max_decompressed_message_bytes=10))
    put(log, (b"a", b"v" * 2000), roll=True)
    assert clean(log, fs, clock) is not None


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("position", [0, 7, 9, 11, 16, 23, 40, 65])
def test_corruption_makes_log_uncleanable(open_log, put, fs, clock, number, position):
    """The checksum does not cover the offset, the length and the magic."""
    log = open_log()
    put(log, (b"a", b"1"), (b"b", b"1"))
    second = log.size_bytes
    put(log, (b"a", b"2"), roll=True)
    put(log, (b"z", b"z"))
    path = os.path.join(log.path, f"{0:020d}.log")
    with open(path, "r+b") as file:
        file.seek(second * number + position)
        file.write(b"\x55")
    task = plan_cleaning(log, clock.now_ms())
    with pytest.raises(UncleanableLog):
        run_cleaning(task, fs, clock)
    assert not [name for name in file_names(log) if "cleaned" in name]


def test_trailing_offset_gap_counts_as_cleaned(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"))
    late = build_batch([(b"b", b"1")], base_offset=100, timestamp=clock.now_ms())
    log.config = replace(log.config, segment_bytes=len(late))
    log.append(late, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(log.log_end_offset)
    assert log.first_segment_base_offset == 0 and log.segment_count == 2
    assert clean(log, fs, clock).end_offset == 100


@pytest.mark.pure  # the patched constant is inlined in compiled builds
def test_output_is_split_on_relative_offset_overflow(open_log, put, fs, clock, monkeypatch):
    monkeypatch.setattr("odradek.storage.compaction.output.MAX_RELATIVE_OFFSET", 3)
    log = open_log()
    for n in range(8):
        put(log, (b"%d" % n, b"v"), (b"x", b"v"))
    log.roll()
    put(log, (b"z", b"z"))
    before = [record for record in stored_records(read_all(log)) if record.key != b"x" or record.offset == 15]
    clean(log, fs, clock)
    assert stored_records(read_all(log)) == before
    assert [name for name in file_names(log) if name.endswith(".log")] == [
        f"{base:020d}.log" for base in (0, 4, 8, 12, 16)
    ]


@pytest.mark.parametrize("content", [None, b"", b"\0" * 5, b"\0\0\0\1\0\1\0\0"])
def test_missing_or_corrupt_offset_index_is_tolerated(open_log, put, fs, clock, content):
    log = open_log(replace(COMPACT, index_interval_bytes=0))
    for n in range(4):
        put(log, (b"a", b"%d" % n))
    log.roll()
    put(log, (b"z", b"z"))
    task = plan_cleaning(log, clock.now_ms(), checkpoint=2)
    path = os.path.join(log.path, f"{0:020d}.index")
    if content is None:
        os.unlink(path)
    else:
        fs.write_file(path, content)
    assert log.compaction.install(run_cleaning(task, fs, clock))
    assert offsets_keys_values(log) == [(3, b"a", b"3"), (4, b"z", b"z")]


# --- output files ---


def test_output_has_modification_time_of_last_source(open_log, put, fs, clock):
    log = open_log()
    for n in range(3):
        put(log, (b"%d" % n, b"v"), roll=True)
        fs.set_mtime_ms(os.path.join(log.path, f"{n:020d}.log"), 1000 * (n + 1))
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    for extension in ("log", "index", "timeindex"):
        assert fs.mtime_ms(os.path.join(log.path, f"{0:020d}.{extension}")) == 3000


def test_index_lookups_work_after_cleaning_and_restart(open_log, put, fs, clock):
    log = open_log()
    for n in range(60):
        put(log, (b"%d" % (n % 40), b"v" * 50), (b"u%d" % n, b"w"), timestamp=clock.now_ms() + n, roll=n % 10 == 9)
    put(log, (b"z", b"z"), timestamp=clock.now_ms() + 100)
    clean(log, fs, clock)

    def check(log):
        retained = stored_records(read_all(log))
        assert len({record.key for record in retained}) == len(retained) == 101
        for offset in range(log.log_end_offset):
            found = log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True)
            header = next(header for _, header in iter_batches(found.region.read()))
            found.region.release()
            assert header.last_offset >= offset
            assert header.base_offset <= next(record.offset for record in retained if record.offset >= offset)
        for timestamp in range(clock.now_ms(), clock.now_ms() + 101):
            expected = next(record for record in retained if record.timestamp >= timestamp)
            found = offset_for_timestamp(log, timestamp, max_offset=log.log_end_offset)
            assert (found.timestamp, found.offset) == (expected.timestamp, expected.offset)
        assert offset_of_max_timestamp(log, log.log_end_offset).offset == 120

    check(log)
    log.close()
    check(open_log(clean=True, high_watermark=121))


def test_output_indexes_match_indexes_built_by_appends(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, index_interval_bytes=100))
    for n in range(10):
        put(log, (b"%d" % n, b"v" * 20), timestamp=clock.now_ms() + n)
    log.roll()
    put(log, (b"z", b"z"))
    paths = [os.path.join(log.path, f"{0:020d}.{extension}") for extension in ("log", "index", "timeindex")]
    before = [fs.read_file(path) for path in paths]
    clean(log, fs, clock)
    assert [fs.read_file(path) for path in paths] == before


def test_output_indexes_respect_segment_index_bytes(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, index_interval_bytes=0, segment_index_bytes=1000))
    for n in range(20):
        put(log, (b"%d" % n, b"v" * 20), timestamp=clock.now_ms() + n)
    log.roll()
    put(log, (b"z", b"z"))
    log.config = replace(log.config, segment_index_bytes=36)
    clean(log, fs, clock)
    assert os.path.getsize(os.path.join(log.path, f"{0:020d}.index")) == 32
    assert os.path.getsize(os.path.join(log.path, f"{0:020d}.timeindex")) == 36
    assert len(offsets_keys_values(log)) == 21


def test_stale_cleaned_files_are_removed_before_pass(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), roll=True)
    put(log, (b"z", b"z"))
    for extension in ("log", "index", "timeindex", "txnindex"):
        fs.write_file(os.path.join(log.path, f"{0:020d}.{extension}.cleaned"), b"old")
        fs.write_file(os.path.join(log.path, f"{5:020d}.{extension}.cleaned"), b"old")
    clean(log, fs, clock)
    assert not [name for name in file_names(log) if "cleaned" in name]
    assert log.transactions.collect_aborted(0, 10) == []


def test_remove_cleaned_touches_nothing_else(open_log, put, fs):
    log = open_log()
    put(log, (b"a", b"1"), roll=True)
    before = file_names(log)
    fs.write_file(os.path.join(log.path, f"{0:020d}.log.cleaned"), b"x")
    fs.write_file(os.path.join(log.path, "notes.cleaned"), b"x")
    remove_cleaned(fs, log.path)
    assert file_names(log) == sorted([*before, "notes.cleaned"])


def test_progress_reports_include_finished_groups(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, segment_bytes=2000))
    for n in range(30):
        put(log, (b"%d" % n, b"v" * 100))
    reports = []
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock, reports.append)
    assert tuple(progress.completed_group for progress in reports if progress.completed_group) == result.groups
    assert len(result.groups) > 1
    assert [progress.bytes_read for progress in reports] == sorted(progress.bytes_read for progress in reports)
    assert {progress.bytes_to_read for progress in reports} == {2 * result.stats.copy_bytes_read}
    assert reports[-1].bytes_read == reports[-1].bytes_to_read
    assert reports[-1].bytes_written == result.stats.bytes_written
    assert result.stats.records_read == result.stats.records_written == result.end_offset


def test_bytes_to_read_includes_clean_segments(open_log, put, fs, clock):
    log = open_log()
    for n in range(3):
        put(log, (b"%d" % n, b"v" * 100), roll=True)
    reports = []
    result = run_cleaning(plan_cleaning(log, clock.now_ms(), 2), fs, clock, reports.append)
    assert 0 < result.stats.map_bytes_read < result.stats.copy_bytes_read
    assert {progress.bytes_to_read for progress in reports} == {
        result.stats.map_bytes_read + result.stats.copy_bytes_read
    }


def test_bytes_to_read_excludes_bytes_skipped_by_index(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, index_interval_bytes=100))
    for n in range(30):
        put(log, (b"%d" % n, b"v" * 100), roll=n == 29)
    reports = []
    result = run_cleaning(plan_cleaning(log, clock.now_ms(), 20), fs, clock, reports.append)
    assert 0 < result.stats.map_bytes_read < result.stats.copy_bytes_read
    assert {progress.bytes_to_read for progress in reports} == {
        result.stats.map_bytes_read + result.stats.copy_bytes_read
    }
