"""Topic configs cannot create unlimited segments, or leave long parts of a segment without index entries."""

import errno
from itertools import pairwise
from pathlib import Path

import pytest

from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.limits import ResourceLimit
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.state import SNAPSHOT_PRODUCERS_PER_MS
from odradek.storage.segment.indexes import MAX_INDEX_INTERVAL_BYTES, OFFSET_ENTRY
from odradek.storage.segment_limit import SMALL_SEGMENT_BYTES, SegmentLimit
from odradek.storage.stats import StorageStats
from tests.support.sim.compaction import clean
from tests.support.sim.logs import NOW, append, batch, fill, offset_for_timestamp, read_base_offsets

ROLLING_CONFIGS = [
    {"segment_ms": 1},
    {"segment_bytes": len(batch())},
    {"segment_bytes": len(batch()), "preallocate": True},
    {"segment_index_bytes": 12, "index_interval_bytes": 0},
]


def limit_to(limit: ResourceLimit, log_count: int = 1) -> StorageStats:
    stats = StorageStats()
    stats.small_segments = SegmentLimit(limit, find_tenant=lambda topic: "owner", count_logs=lambda: log_count)
    return stats


def append_spaced(log: PartitionLog, count: int) -> None:
    fill(log, [NOW + 10 * offset for offset in range(log.log_end_offset, log.log_end_offset + count)])


@pytest.mark.slow
@pytest.mark.parametrize("options", ROLLING_CONFIGS)
@pytest.mark.parametrize("is_clean", [True, False])
def test_a_log_at_the_limit_keeps_all_records_in_its_active_segment(open_log, options, is_clean):
    limit = ResourceLimit("segments", 150)
    log = open_log(stats=limit_to(limit), **options)
    append_spaced(log, 1200)
    assert (log.segment_count, limit.used_by_tenant, limit.last_hit_tenant) == (4, {"owner": 3}, "owner")
    if is_clean:
        log.close()
    else:
        log.close_without_flush()
    log = open_log(clean=is_clean, stats=limit_to(limit), **options)
    append_spaced(log, 1)
    is_rolled_on_close = is_clean and "segment_index_bytes" in options
    assert (log.count_small_segments(), read_base_offsets(log)) == (3 + is_rolled_on_close, list(range(1201)))
    assert offset_for_timestamp(log, NOW + 9995, max_offset=1201).offset == 1000
    limit.resize(-1)
    append_spaced(log, 600 if "segment_index_bytes" in options else 1)  # the extended index must fill first
    assert log.segment_count > 4 + is_rolled_on_close
    log.close()


@pytest.mark.parametrize(("held", "log_count", "expected"), [(0, 50, 20), (890, 50, 10), (900, 20, 5), (900, 500, 2)])
def test_a_log_gets_its_tenants_share_but_at_most_2_percent_and_at_least_an_equal_part(
    open_log, held, log_count, expected
):
    limit = ResourceLimit("segments", 1000)
    limit.add(held, "owner")
    log = open_log(stats=limit_to(limit, log_count), segment_ms=1)
    append_spaced(log, 30)
    assert log.count_small_segments() == expected
    log.close()


def test_a_very_low_limit_leaves_a_log_its_guaranteed_segments(open_log):
    log = open_log(stats=limit_to(ResourceLimit("segments", 40)), segment_ms=1)
    append_spaced(log, 8)
    assert log.count_small_segments() == 2
    log.close()


def test_compaction_continues_on_a_broker_with_many_logs_whose_tenant_is_at_the_limit(open_log, fs, clock):
    limit = ResourceLimit("segments", 100_000)
    limit.add(90_000, "owner")
    log = open_log(stats=limit_to(limit, 20_000), segment_ms=1, cleanup_policy=frozenset({"compact"}))
    for offset in range(10):
        log.append(build_batch([(b"key", b"value", (), NOW + 10 * offset)]), leader_epoch=0)
        log.advance_high_watermark(offset + 1)
        clean(log, fs, clock)
    assert read_base_offsets(log) == [8, 9]
    log.close()


def test_large_segments_roll_at_the_limit_and_do_not_count(open_log):
    log = open_log(stats=limit_to(ResourceLimit("segments", 0)), segment_bytes=1 << 20)
    for _ in range(33):
        append(log, value=bytes(SMALL_SEGMENT_BYTES // 32 - 1000))
    assert log.segment_count == 1
    append(log)
    assert (log.segment_count, log.count_small_segments()) == (2, 0)
    log.close()


@pytest.mark.pure
def test_appends_at_the_limit_do_not_scan_the_segments(open_log, monkeypatch):
    log = open_log(stats=limit_to(ResourceLimit("segments", 150)), segment_ms=1)
    append_spaced(log, 5)
    with monkeypatch.context() as patch:
        patch.setattr(type(log._state.segments), "size_bytes", lambda segments: pytest.fail("scanned"))
        append_spaced(log, 5)
    log.close()


def test_a_failed_roll_is_repeated_at_the_limit(open_log, monkeypatch):
    def fail(*args: object, **options: object) -> None:
        raise OSError(errno.EMFILE, "too many open files")

    limit = ResourceLimit("segments", 100)
    log = open_log(stats=limit_to(limit), segment_ms=1)
    append_spaced(log, 1)
    with monkeypatch.context() as patch, pytest.raises(StorageFailure):
        patch.setattr(type(log.fs), "write_file", fail)
        append_spaced(log, 1)
    limit.resize(0)
    append_spaced(log, 2)
    assert (log.segment_count, read_base_offsets(log)) == (2, [0, 1, 2])
    log.close()


def test_many_producers_slow_down_the_rolls_of_small_segments(open_log, clock):
    log = open_log(segment_ms=1)
    for producer_id in range(3 * SNAPSHOT_PRODUCERS_PER_MS):
        append(log, producer_id=producer_id, producer_epoch=0, base_sequence=0)
    counts = []
    for _ in range(6):
        clock.wall_ms += 1
        append_spaced(log, 1)
        counts.append(log.segment_count)
    assert counts == [1, 1, 2, 2, 2, 3]
    log.close()


@pytest.mark.parametrize("options", [{"index_interval_bytes": 2**31 - 1}, {"segment_index_bytes": 12}])
@pytest.mark.parametrize("writer", ["append", "recovery", "cleaner"])
def test_the_offset_index_has_a_minimum_density(open_log, fs, clock, options, writer):
    log = open_log(index_interval_bytes=2**31 - 1)
    for number in range(100):
        log.append(build_batch([(b"%d" % number, bytes(10_000), (), NOW)]), leader_epoch=0)
    log.roll()
    log.close()
    index = Path(log.path) / f"{0:020d}.index"
    if writer != "append":
        index.write_bytes(b"" if writer == "cleaner" else b"damaged")
        log = open_log(clean=True, high_watermark=100, cleanup_policy=frozenset({"compact"}), **options)
        if writer == "cleaner":
            assert clean(log, fs, clock)
        assert read_base_offsets(log) == list(range(100))
        log.close()
    positions = [0, *(position for _, position in OFFSET_ENTRY.iter_unpack(index.read_bytes())), 1_000_000]
    assert max(end - start for start, end in pairwise(positions)) < MAX_INDEX_INTERVAL_BYTES + 11_000
