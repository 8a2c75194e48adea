"""Tests for dirty range computation, cleaning tasks and segment grouping."""

from dataclasses import replace

import pytest

from odradek.config.views import CleanerConfig
from odradek.protocol.records.control import build_marker
from odradek.storage.compaction.plan import DirtyRange, SegmentSizes, group_segments, is_cleanable
from odradek.storage.compaction.task import LastRecord, SourceSegment
from odradek.storage.types import AppendOrigin
from tests.unit.storage.compaction.conftest import COMPACT

DAY = 86_400_000


@pytest.fixture
def filled_log(open_log, put):
    """Five single-batch segments with base offsets 0, 2, 4, 6 and 8 (active)."""

    def filled_(config=COMPACT):
        log = open_log(config)
        for n in range(5):
            put(log, (b"a", b"1"), (b"b", b"1"), roll=n < 4)
        return log

    return filled_


def segment_size(log) -> int:
    return log.size_bytes // log.segment_count


def test_all_sealed_segments_are_initially_dirty(filled_log, clock):
    log = filled_log()
    size = segment_size(log)
    assert log.compaction.compute_dirty_range(None, clock.now_ms()) == DirtyRange(0, 8, 0, 4 * size, False, 0, False)


def test_checkpoint_separates_clean_and_dirty_bytes(filled_log, clock):
    log = filled_log()
    dirty_range = log.compaction.compute_dirty_range(4, clock.now_ms())
    assert (dirty_range.first_dirty_offset, dirty_range.clean_bytes, dirty_range.cleanable_bytes) == (
        4,
        2 * segment_size(log),
        2 * segment_size(log),
    )
    assert dirty_range.ratio == 0.5


def test_segment_containing_checkpoint_counts_as_clean_and_dirty_like_kafka(filled_log, clock):
    log = filled_log()
    dirty_range = log.compaction.compute_dirty_range(5, clock.now_ms())
    assert (dirty_range.clean_bytes, dirty_range.cleanable_bytes) == (3 * segment_size(log), 2 * segment_size(log))


def test_clean_log_yields_no_task(filled_log, clock):
    log = filled_log()
    dirty_range = log.compaction.compute_dirty_range(8, clock.now_ms())
    assert (dirty_range.cleanable_bytes, dirty_range.ratio) == (0, 0.0)
    assert log.compaction.create_task(dirty_range, now_ms=clock.now_ms(), cleaner_config=CleanerConfig()) is None


def test_checkpoint_in_active_segment_leaves_nothing_cleanable(filled_log, clock):
    dirty_range = filled_log().compaction.compute_dirty_range(9, clock.now_ms())
    assert (dirty_range.first_dirty_offset, dirty_range.first_uncleanable_offset, dirty_range.cleanable_bytes) == (
        9,
        8,
        0,
    )


@pytest.mark.parametrize("checkpoint", [11, 1 << 60])
def test_checkpoint_beyond_log_end_is_reset(filled_log, clock, checkpoint):
    dirty_range = filled_log().compaction.compute_dirty_range(checkpoint, clock.now_ms())
    assert (dirty_range.first_dirty_offset, dirty_range.needs_checkpoint_reset) == (0, True)


def test_checkpoint_below_log_start_is_reset(filled_log, clock):
    log = filled_log()
    log.increment_log_start_offset(3)
    dirty_range = log.compaction.compute_dirty_range(1, clock.now_ms())
    assert (dirty_range.first_dirty_offset, dirty_range.needs_checkpoint_reset) == (3, True)
    assert not log.compaction.compute_dirty_range(3, clock.now_ms()).needs_checkpoint_reset


def test_segment_containing_last_stable_offset_is_uncleanable(open_log, put, clock):
    log = open_log()
    put(log, (b"a", b"1"), (b"b", b"1"), roll=True)
    put(log, (b"c", b"1"))
    fields = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    put(log, (b"a", b"2"), **fields, roll=True)
    put(log, (b"a", b"3"))
    assert log.last_stable_offset == 3
    assert log.compaction.compute_dirty_range(None, clock.now_ms()).first_uncleanable_offset == 2
    marker = build_marker(
        is_abort=False, producer_id=7, producer_epoch=0, coordinator_epoch=0, timestamp=clock.now_ms()
    )
    log.append(marker, leader_epoch=0, origin=AppendOrigin.COORDINATOR)
    log.advance_high_watermark(log.log_end_offset)
    assert log.compaction.compute_dirty_range(None, clock.now_ms()).first_uncleanable_offset == 4


def test_min_compaction_lag_excludes_recent_and_later_segments(filled_log, open_log, put, clock):
    log = open_log(replace(COMPACT, min_compaction_lag_ms=1000))
    for age in (5000, 1000, 999, 5000):
        put(log, (b"a", b"1"), timestamp=clock.now_ms() - age, roll=True)
    assert log.compaction.compute_dirty_range(None, clock.now_ms()).first_uncleanable_offset == 2
    assert log.compaction.compute_dirty_range(None, clock.now_ms() + 1).first_uncleanable_offset == 4


def test_min_compaction_lag_falls_back_to_modification_time(open_log, put, clock, fs):
    log = open_log(replace(COMPACT, min_compaction_lag_ms=1000))
    put(log, (b"a", b"1"), timestamp=-1, roll=True)
    put(log, (b"a", b"1"))
    path = f"{log.path}/{0:020d}.log"
    fs.set_mtime_ms(path, clock.now_ms() - 999)
    assert log.compaction.compute_dirty_range(None, clock.now_ms()).first_uncleanable_offset == 0
    fs.set_mtime_ms(path, clock.now_ms() - 1000)
    assert log.compaction.compute_dirty_range(None, clock.now_ms()).first_uncleanable_offset == 1


def test_max_compaction_lag_uses_oldest_first_batch(open_log, put, clock):
    log = open_log(replace(COMPACT, max_compaction_lag_ms=DAY, min_cleanable_dirty_ratio=1.0))
    put(log, (b"a", b"1"), timestamp=clock.now_ms(), roll=True)
    put(log, (b"a", b"1"), timestamp=clock.now_ms() - DAY, roll=True)
    put(log, (b"a", b"1"))
    assert not log.compaction.compute_dirty_range(None, clock.now_ms()).exceeds_max_compaction_lag
    late = log.compaction.compute_dirty_range(None, clock.now_ms() + 1)
    assert (late.exceeds_max_compaction_lag, late.compaction_delay_ms) == (True, 1)
    assert is_cleanable(late, log.config)
    assert not log.compaction.compute_dirty_range(2, clock.now_ms() + 1).exceeds_max_compaction_lag


def test_dirty_ratio_must_exceed_minimum(filled_log, clock):
    log = filled_log()
    half = log.compaction.compute_dirty_range(4, clock.now_ms())
    assert not is_cleanable(half, replace(COMPACT, min_cleanable_dirty_ratio=0.5))
    assert is_cleanable(half, replace(COMPACT, min_cleanable_dirty_ratio=0.49))
    assert not is_cleanable(
        log.compaction.compute_dirty_range(None, clock.now_ms()), replace(COMPACT, min_cleanable_dirty_ratio=1.0)
    )
    assert not is_cleanable(
        log.compaction.compute_dirty_range(8, clock.now_ms()), replace(COMPACT, min_cleanable_dirty_ratio=0.0)
    )


def test_overdue_log_without_cleanable_bytes_is_not_cleaned(filled_log):
    assert not is_cleanable(DirtyRange(0, 0, 10, 0, True, 5, False), COMPACT)


def test_task_captures_sources_producers_and_config(filled_log, put, clock):
    log = filled_log(replace(COMPACT, compression_gzip_level=9))
    put(log, (b"a", b"1"), producer_id=9, producer_epoch=1, base_sequence=0)
    cleaner = CleanerConfig(threads=2, dedupe_buffer_size=8 << 20, io_buffer_size=1 << 20)
    task = log.compaction.create_task(
        log.compaction.compute_dirty_range(4, clock.now_ms()), now_ms=clock.now_ms(), cleaner_config=cleaner
    )
    size = task.sources[0].log_bytes
    assert task.sources == tuple(SourceSegment(base, size) for base in (0, 2, 4, 6))
    assert (task.first_dirty_offset, task.first_uncleanable_offset) == (4, 8)
    assert (task.dedupe_buffer_bytes, task.io_buffer_bytes) == (4 << 20, 1 << 18)
    assert task.compression_levels == ((1, 9), (3, 9), (4, 3))
    assert task.active_producers == []


def test_task_includes_only_producers_with_cleanable_last_batch(open_log, put, clock):
    log = open_log()
    put(log, (b"a", b"1"), producer_id=9, producer_epoch=1, base_sequence=0, roll=True)
    put(log, (b"a", b"1"), producer_id=8, producer_epoch=0, base_sequence=0)
    task = log.compaction.create_task(
        log.compaction.compute_dirty_range(None, clock.now_ms()), now_ms=clock.now_ms(), cleaner_config=CleanerConfig()
    )
    assert task.active_producers == [*LastRecord(9, 1, 0)]


def segment_sizes(*rows):
    return [SegmentSizes(SourceSegment(base, log), index, time) for base, log, index, time in rows]


def base_offsets(groups):
    return [[source.base_offset for source in group] for group in groups]


def group(segments, *, log=100, index=100, end=1000):
    return base_offsets(group_segments(segments, segment_bytes=log, segment_index_bytes=index, end_offset=end))


def test_adjacent_segments_are_grouped_up_to_segment_bytes():
    segments = segment_sizes(
        (0, 40, 0, 0), (10, 60, 0, 0), (20, 1, 0, 0), (30, 100, 0, 0), (40, 200, 0, 0), (50, 1, 0, 0)
    )
    assert group(segments) == [[0, 10], [20], [30], [40], [50]]


@pytest.mark.parametrize("column", [2, 3])
def test_both_indexes_must_fit(column):
    rows = [[0, 1, 0, 0], [10, 1, 0, 0], [20, 1, 0, 0]]
    for row in rows:
        row[column] = 50
    assert group(segment_sizes(*rows)) == [[0, 10], [20]]


def test_group_offset_range_must_fit_in_31_bits():
    max_relative_offset = (1 << 31) - 1
    segments = segment_sizes((0, 1, 0, 0), (10, 1, 0, 0))
    assert group(segments, end=max_relative_offset + 1) == [[0, 10]]
    assert group(segments, end=max_relative_offset + 2) == [[0], [10]]
    assert group(segment_sizes((0, 1, 0, 0), (10, 1, 0, 0), (max_relative_offset + 1, 1, 0, 0)), end=1 << 40) == [
        [0, 10],
        [max_relative_offset + 1],
    ]


def test_empty_segment_is_grouped_regardless_of_offset():
    assert group(segment_sizes((0, 1, 0, 0), (1 << 40, 0, 0, 0)), end=1 << 41) == [[0, 1 << 40]]


def test_no_segments_yields_no_groups():
    assert group([]) == []
