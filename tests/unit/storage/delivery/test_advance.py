"""Advancing the delivery watermark: I/O cost, work limits and the background search.

With scheduled delivery, a batch is pending (hidden from consumers) until its timestamp is due. The watermark is the
offset of the first pending batch, and the batches below it are released. It is lagging if an advance reached its work
limit before finding that batch.
"""

from itertools import pairwise

import pytest

from odradek.config.constants import LONG_MAX
from odradek.storage.delivery import search
from odradek.storage.delivery.timestamp_scan import STEPS_PER_READ
from odradek.storage.delivery.watermark import INLINE_LATENESS_STEPS, MAX_STEPS, MIN_STEPS, ScanBudget
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.segment import LogSegment
from odradek.storage.types import AppendOrigin
from tests.support.formats.batches import legacy_message
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import NOW, append, batch, delivery_state, fill, search_until_caught_up

UNCERTAINTY_MS = 250
BATCH_SIZE = len(batch())


@pytest.fixture
def fs() -> FaultyFS:
    return FaultyFS()


def pop_reads(fs: FaultyFS, suffix: str = ".log") -> list[str]:
    """Return the names of the files with this suffix that were read since the last call."""
    result = [path.rsplit("/", 1)[1] for path in fs.reads if path.endswith(suffix)]
    fs.reads.clear()
    return result


def advance_fully(log: PartitionLog, now_ms: int) -> int:
    """Advance until the watermark stops lagging and return the number of calls."""
    for count in range(1, 10_000):
        log.delivery.advance(now_ms)
        if not log.delivery.is_lagging:
            return count
    raise AssertionError(log)


# --- I/O cost ---


def test_append_and_known_pending_batch_need_no_reads(open_scheduled_log, fs):
    log = open_scheduled_log()
    fill(log, [NOW - UNCERTAINTY_MS, NOW + 1000, NOW - UNCERTAINTY_MS])
    pop_reads(fs)
    for now in (NOW, NOW + 1249):
        log.delivery.advance(now)
        fill(log, [NOW + 500])
    assert not fs.reads


def test_releasing_next_batch_needs_one_read(open_scheduled_log, fs):
    log = open_scheduled_log(segment_bytes=10 * BATCH_SIZE)
    fill(log, [NOW + 1000 + i for i in range(100)])
    pop_reads(fs)
    for i in range(5):
        log.delivery.advance(NOW + 1250 + i)
        assert delivery_state(log) == (i + 1, NOW + 1001 + i)
    assert [path.rsplit("/", 1)[1] for path in fs.reads] == [f"{0:020}.log"] * 5


def test_fetch_up_to_watermark_needs_no_index_lookup(open_scheduled_log, fs):
    log = open_scheduled_log()
    fill(log, [NOW + 1000 + i for i in range(100)])
    pop_reads(fs)
    for i in range(50):
        log.delivery.advance(NOW + 1250 + i)
        result = log.read(i, max_bytes=1 << 20, max_offset=log.delivery.watermark, min_one_batch=True)
        result.region.release()
        assert result.size == BATCH_SIZE
        assert len(fs.reads) <= 2 and set(pop_reads(fs)) == {f"{0:020}.log"}


def test_fully_due_segments_are_not_read(open_scheduled_log, fs):
    log = open_scheduled_log(segment_bytes=BATCH_SIZE)
    fill(log, [NOW + 1000] * 100 + [NOW + 5000])
    log.delivery.advance(NOW + 1249)
    log.delivery.truncate_to(0)
    pop_reads(fs)
    log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (100, NOW + 5000)
    assert set(pop_reads(fs)) == {f"{100:020}.log"}


def test_due_segments_are_skipped_by_time_index_after_restart(open_scheduled_log, reopen_scheduled_log, fs):
    log = reopen_scheduled_log(open_scheduled_log(segment_bytes=BATCH_SIZE), segment_bytes=BATCH_SIZE)
    fill(log, [NOW + 1000] * 20 + [NOW + 5000])
    log = reopen_scheduled_log(log, segment_bytes=BATCH_SIZE)
    pop_reads(fs)
    assert 1 < advance_fully(log, NOW + 1250) < 10
    assert delivery_state(log) == (20, NOW + 5000)
    assert len(pop_reads(fs)) <= 3 * 21  # one spot check per index
    log.delivery.reset_to(0)
    advance_fully(log, NOW + 1250)
    assert delivery_state(log) == (20, NOW + 5000)
    assert set(pop_reads(fs)) == {f"{20:020}.log"}


def test_advance_skips_within_segment_using_time_index(open_scheduled_log, fs):
    log = open_scheduled_log(index_interval_bytes=4 * BATCH_SIZE)
    fill(log, [NOW + 1000 + i for i in range(5000)])
    for i in range(4321, 4331):
        log.delivery.reset_to(0)
        pop_reads(fs)
        assert log.delivery.advance(NOW + UNCERTAINTY_MS + 1000 + i)
        assert delivery_state(log) == (i + 1, NOW + 1000 + i + 1)
        assert len(fs.reads) < 20


def test_search_skips_using_time_index(open_scheduled_log, fs):
    log = open_scheduled_log(index_interval_bytes=4 * BATCH_SIZE)
    fill(log, [NOW + 1000 + i for i in range(5000)])
    for i in range(4321, 4331):
        log.delivery.reset_to(0)
        log.delivery._cursor = (log._state.segments.active, 0)
        search = log.delivery.plan_search(NOW + UNCERTAINTY_MS + 1000 + i)
        pop_reads(fs)
        assert search.run()[:2] == (i + 1, NOW + 1000 + i + 1)
        assert len(fs.reads) < 20


def test_index_entry_within_batch_resolves_to_whole_batch(open_scheduled_log):
    log = open_scheduled_log(index_interval_bytes=0)
    for i in range(300):
        append(log, 3, timestamp=NOW + 1000 * i)
    segment = log._state.segments.active
    entries = [segment.time_index.entry(slot) for slot in range(segment.time_index.file.count)]
    assert len(entries) > 200
    index = segment.time_index
    index.replace(b"".join(time.to_bytes(8, "big") + (offset - 1).to_bytes(4, "big") for time, offset in entries))
    log.delivery.reset_to(0)
    log.delivery.advance(NOW + 1000 * 200 + UNCERTAINTY_MS + 2)
    assert delivery_state(log) == (603, NOW + 201_002)


def test_inline_lateness_measurement_is_bounded(open_scheduled_log, fs):
    log = open_scheduled_log(segment_bytes=100 * BATCH_SIZE)
    lateness_samples: list[int] = []
    log._state.stats.observe_delivery_lateness = lateness_samples.append
    fill(log, [NOW + 1000] * 1000)
    pop_reads(fs)
    assert log.delivery.advance(NOW + 1260)
    assert delivery_state(log) == (1000, None)
    assert lateness_samples == [10] * len(lateness_samples) and 50 < len(lateness_samples) <= INLINE_LATENESS_STEPS
    assert len(pop_reads(fs)) < 10


def test_immediate_topic_serves_future_timestamps_without_reads(open_log, fs):
    log = open_log(message_timestamp_after_max_ms=LONG_MAX, delivery_max_delay_ms=0, segment_ms=LONG_MAX)
    pop_reads(fs)
    fill(log, [NOW, LONG_MAX, NOW + 86_400_000, NOW])
    result = log.read(0, max_bytes=1 << 20, max_offset=log.high_watermark, min_one_batch=True)
    result.region.release()
    assert result.size == 4 * BATCH_SIZE
    assert not fs.reads


# --- work limits and searches ---


def unindexable_timestamps(count: int) -> list[int]:
    """Return timestamps that drop after the first, so that the time index cannot skip them."""
    return [NOW + 1000, *[NOW + 500] * (count - 2), NOW + 9000]


def test_advance_is_bounded_and_resumes(open_scheduled_log, reopen_scheduled_log, fs):
    log = open_scheduled_log(index_interval_bytes=BATCH_SIZE)
    fill(log, unindexable_timestamps(3000))
    log = reopen_scheduled_log(log)
    pop_reads(fs)
    watermarks = [0]
    while log.delivery.is_lagging:
        assert log.delivery.advance(NOW + 1250)
        watermarks.append(log.delivery.watermark)
        assert watermarks[-1] - watermarks[-2] <= MAX_STEPS
        assert len(pop_reads(fs)) <= MAX_STEPS // STEPS_PER_READ
    assert delivery_state(log) == (2999, NOW + 9000)
    assert len(watermarks) > 5


def test_shared_budget_bounds_total_work_and_guarantees_progress(open_scheduled_log, reopen_scheduled_log, fs):
    log = open_scheduled_log(index_interval_bytes=BATCH_SIZE)
    fill(log, unindexable_timestamps(3000))
    log = reopen_scheduled_log(log)
    pop_reads(fs)
    budget, watermarks = ScanBudget(), [0]
    for _ in range(20):
        assert log.delivery.advance(NOW + 1250, budget)
        watermarks.append(log.delivery.watermark)
    assert MAX_STEPS // 2 < watermarks[1] <= MAX_STEPS
    assert all(0 < now - before <= MIN_STEPS for before, now in pairwise(watermarks[1:]))
    assert len(pop_reads(fs)) <= MAX_STEPS // STEPS_PER_READ + 19


def test_one_search_replaces_many_advances(open_scheduled_log, reopen_scheduled_log):
    log = open_scheduled_log(index_interval_bytes=BATCH_SIZE)
    fill(log, unindexable_timestamps(3000))
    log = reopen_scheduled_log(log)
    assert log.delivery.plan_search(NOW).run() == (0, NOW + 1000, (log._state.segments.active, 0), None)
    assert search_until_caught_up(log, NOW + 1250) == 1
    assert delivery_state(log) == (2999, NOW + 9000)
    assert log.delivery.plan_search(NOW + 1250) is None
    assert log.delivery.advance(NOW + 9250)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["timeindex", "index"])
def test_search_works_with_zeroed_indexes(open_scheduled_log, reopen_scheduled_log, suffix, tmp_path):
    log = open_scheduled_log(segment_bytes=100 * BATCH_SIZE, index_interval_bytes=BATCH_SIZE)
    fill(log, [*unindexable_timestamps(1500), *unindexable_timestamps(500)])
    log = reopen_scheduled_log(log, segment_bytes=100 * BATCH_SIZE)
    search = log.delivery.plan_search(NOW + 1250)
    for path in (tmp_path / "t-0").glob(f"*.{suffix}"):
        path.write_bytes(bytes(len(path.read_bytes())))
    result = search.run()
    assert result[:2] == (1499, NOW + 9000)
    assert log.delivery.apply_search_result(search, result)
    assert delivery_state(log) == (1499, NOW + 9000)


@pytest.mark.parametrize("is_searched", [False, True])
def test_zeroed_time_index_releases_nothing_early(open_scheduled_log, reopen_scheduled_log, tmp_path, is_searched):
    """A zeroed entry claims that the largest timestamp is 0."""
    log = open_scheduled_log(segment_bytes=3 * BATCH_SIZE)
    fill(log, [NOW, NOW + 5000, NOW + 5000, NOW])
    log = reopen_scheduled_log(log, segment_bytes=3 * BATCH_SIZE)
    [path, _] = sorted((tmp_path / "t-0").glob("*.timeindex"))
    path.write_bytes(bytes(12))
    if is_searched:
        search = log.delivery.plan_search(NOW + UNCERTAINTY_MS)
        assert search.run()[:2] == (1, NOW + 5000)
    else:
        log.delivery.advance(NOW + UNCERTAINTY_MS)
        assert delivery_state(log) == (1, NOW + 5000)


def test_genuine_zero_timestamp_index_is_trusted(open_scheduled_log, reopen_scheduled_log, clock, caplog):
    log = open_scheduled_log(segment_bytes=3 * BATCH_SIZE)
    clock.wall_ms = 0  # later, this delivery time would be rejected
    fill(log, [0] * 7)
    clock.wall_ms = NOW
    log = reopen_scheduled_log(log, segment_bytes=3 * BATCH_SIZE)
    caplog.clear()
    log.delivery.advance(NOW)
    assert delivery_state(log) == (7, None)
    assert not caplog.messages


def test_search_is_limited_to_max_segments_and_resumes(open_scheduled_log, reopen_scheduled_log, fs, monkeypatch):
    monkeypatch.setattr(search, "MAX_SEGMENTS", 20)
    log = open_scheduled_log(segment_bytes=BATCH_SIZE)
    count = 50
    fill(log, [NOW + 1000] * count + [NOW + 5000])
    log = reopen_scheduled_log(log, segment_bytes=BATCH_SIZE)
    pop_reads(fs)
    assert search_until_caught_up(log, NOW + 1250) == 2
    assert delivery_state(log) == (count, NOW + 5000)
    assert len(pop_reads(fs)) <= 3 * (count + 1)  # index spot checks


def test_search_without_pending_batch_reaches_planned_end(open_scheduled_log, reopen_scheduled_log):
    log = open_scheduled_log(segment_bytes=100 * BATCH_SIZE)
    fill(log, unindexable_timestamps(1000))
    log = reopen_scheduled_log(log, segment_bytes=100 * BATCH_SIZE)
    search = log.delivery.plan_search(NOW + 10_000)
    fill(log, [NOW - UNCERTAINTY_MS, NOW + 20_000])
    assert search.run().offset == 1000
    log.delivery.apply_search_result(search, search.run())
    log.delivery.advance(NOW + 10_000)
    assert delivery_state(log) == (1001, NOW + 20_000)


def test_stale_search_result_does_not_lower_watermark(open_scheduled_log, reopen_scheduled_log):
    log = reopen_scheduled_log(open_scheduled_log())
    fill(log, [NOW + 1000, NOW + 2000])
    log.delivery.reset_to(0)
    search = log.delivery.plan_search(NOW)
    log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (1, NOW + 2000)
    assert not log.delivery.apply_search_result(search, search.run())
    assert delivery_state(log) == (1, NOW + 2000)


def test_truncation_invalidates_search(open_scheduled_log):
    log = open_scheduled_log()
    fill(log, [NOW + 1000, NOW + 1000, NOW + 9000])
    log.delivery.reset_to(0)
    search = log.delivery.plan_search(NOW + 1250)
    result = search.run()
    assert result.offset == 2
    log.truncate_to(1)
    fill(log, [NOW + 50_000])
    assert not log.delivery.apply_search_result(search, result)
    assert log.delivery.watermark == 0
    log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (1, NOW + 50_000)


def test_closed_log_is_not_searched_or_advanced(open_scheduled_log):
    log = open_scheduled_log()
    fill(log, [NOW + 1000, NOW + 5000])
    log.delivery.reset_to(0)
    search = log.delivery.plan_search(NOW + 1250)
    result = search.run()
    log.delete()
    assert not log.delivery.apply_search_result(search, result)
    assert not log.delivery.advance(NOW + 1250)
    assert log.delivery.plan_search(NOW + 1250) is None
    with pytest.raises(LogClosed):
        search.run()


def replace_segment(log: PartitionLog, old: LogSegment) -> None:
    """Replace a segment with one whose batches have different positions, as compaction does."""
    state = log._state
    rest = old.log.read(BATCH_SIZE, old.log.size)
    old.log.open().truncate(0)
    old.log.open().write_at(rest, 0)
    new = state.new_segment(old.base_offset, len(rest))
    state.segments.remove(old)
    state.segments.add(new)
    new.rebuild_indexes()


@pytest.mark.parametrize("is_searched", [False, True])
def test_replaced_segment_is_rescanned(open_scheduled_log, is_searched):
    log = open_scheduled_log(segment_bytes=4 * BATCH_SIZE)
    fill(log, [NOW - UNCERTAINTY_MS, *[NOW + 1000 * i for i in range(1, 7)]])
    replace_segment(log, log._state.segments.first())
    log._state.position_cache.clear()
    if is_searched:
        log.delivery.pending_timestamp = None
        search = log.delivery.plan_search(NOW + 1250)
        assert log.delivery.apply_search_result(search, search.run())
    else:
        assert log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (2, NOW + 2000)


# --- special log contents ---


def test_legacy_messages_use_their_own_timestamp(open_scheduled_log):
    log = open_scheduled_log()
    times = (NOW - UNCERTAINTY_MS, -1, NOW + 1000, NOW - UNCERTAINTY_MS)
    for timestamp in times:
        message = legacy_message(b"v", magic=0 if timestamp < 0 else 1, offset=log.log_end_offset, timestamp=timestamp)
        log.append(message, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(log.log_end_offset)
    append(log, timestamp=NOW + 2000)
    log.delivery.advance(NOW)
    assert delivery_state(log) == (2, NOW + 1000)
    log.delivery.reset_to(0)
    search = log.delivery.plan_search(NOW + 1250)
    log.delivery.apply_search_result(search, search.run())
    assert delivery_state(log) == (4, NOW + 2000)


def test_offset_gap_before_pending_batch_returns_no_data(open_scheduled_log):
    log = open_scheduled_log()
    for base, timestamp in (
        (0, NOW - UNCERTAINTY_MS),
        (10, NOW - UNCERTAINTY_MS),
        (20, NOW + 1000),
        (30, NOW - UNCERTAINTY_MS),
    ):
        records = batch(timestamp=timestamp)
        records[:8] = base.to_bytes(8, "big")
        log.append(records, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(31)
    log.delivery.advance(NOW)
    assert delivery_state(log) == (11, NOW + 1000)
    assert log.read(11, max_bytes=1000, max_offset=11, min_one_batch=True).region is None
    assert log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (31, None)


def test_watermark_covers_buffered_direct_writes(open_scheduled_log):
    log = open_scheduled_log(preallocate=True, segment_bytes=1 << 20, tail_cache_bytes=4096)
    log.direct_writes.enable_deferred_writes()
    fill(log, unindexable_timestamps(2000))
    log.delivery.reset_to(0)
    assert search_until_caught_up(log, NOW + 1250) >= 1
    assert delivery_state(log) == (1999, NOW + 9000)
    while (plan := log.direct_writes.plan()) is not None:
        plan.run()
        log.direct_writes.on_write_completed(plan)
    log.delivery.reset_to(0)
    assert search_until_caught_up(log, NOW + 1250) == 1
    assert delivery_state(log) == (1999, NOW + 9000)


def test_large_batch_is_skipped_by_header(open_scheduled_log, fs):
    log = open_scheduled_log()
    for _ in range(5):
        append(log, timestamp=NOW + 1000, value=b"v" * 100_000)
    append(log, timestamp=NOW + 5000)
    log.delivery.reset_to(0)
    pop_reads(fs)
    log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (5, NOW + 5000)
    assert len(pop_reads(fs)) == 6


def test_failed_truncation_still_lowers_watermark(open_scheduled_log, fs, tmp_path):
    log = open_scheduled_log(segment_bytes=BATCH_SIZE)
    fill(log, [NOW - UNCERTAINTY_MS] * 3)
    fs.inject_fault("unlink", tmp_path, ".log")
    with pytest.raises(StorageFailure):
        log.truncate_to(1)
    assert log.delivery.watermark == 1
