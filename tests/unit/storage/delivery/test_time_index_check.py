"""Spot checks detect time indexes that understate timestamps, and such indexes are then ignored.

With scheduled delivery, trusting such an index would release batches to consumers before their timestamps are due.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.indexes import TIME_ENTRY
from tests.support.sim.logs import NOW, batch, delivery_state, fill, search_until_caught_up

UNCERTAINTY_MS = 250
BATCH_SIZE = len(batch())
LATER = NOW + 3_600_000
BATCHES_PER_SEGMENT = 100


def time_index_path(log: PartitionLog, base: int = 0) -> Path:
    return Path(log.path) / f"{base:020}.timeindex"


def build_log(open_scheduled_log, timestamps, interval: int = BATCH_SIZE) -> PartitionLog:
    """Build a log with one sealed segment followed by one due batch."""
    log = open_scheduled_log(segment_bytes=BATCHES_PER_SEGMENT * BATCH_SIZE, index_interval_bytes=interval)
    fill(log, timestamps)
    assert len(timestamps) == BATCHES_PER_SEGMENT
    fill(log, [NOW])
    assert log.segment_count == 2
    return log


@pytest.fixture(params=[False, True], ids=["advance", "search"])
def watermark_after_restart(request, open_scheduled_log) -> Callable[[PartitionLog, int], tuple[int, int | None]]:
    """Return a function that reopens a log and returns its watermark and pending timestamp."""

    def reopen_and_advance(log: PartitionLog, now_ms: int) -> tuple[int, int | None]:
        reopened_log = open_scheduled_log(
            clean=True, high_watermark=log.high_watermark, segment_bytes=BATCHES_PER_SEGMENT * BATCH_SIZE
        )
        if request.param:
            search = reopened_log.delivery.plan_search(now_ms)
            reopened_log.delivery.apply_search_result(search, search.run())
        search_until_caught_up(reopened_log, now_ms)
        return delivery_state(reopened_log)

    return reopen_and_advance


RISING = [NOW + i * 1000 for i in range(BATCHES_PER_SEGMENT)]
MAX_IN_LAST_BATCH = [NOW] * 90 + [NOW + 5000] + [NOW] * 8 + [LATER]
MIXED = [NOW + i * 7919 % 1000 for i in range(BATCHES_PER_SEGMENT)]
MAX_IN_SECOND_BATCH = [NOW + 1, LATER] + [NOW] * 98


@pytest.mark.parametrize("kept", [1, 2, 20, 40])
def test_stale_index_releases_nothing_early(open_scheduled_log, watermark_after_restart, kept):
    log = build_log(open_scheduled_log, RISING)
    log.close()
    index = time_index_path(log)
    index.write_bytes(index.read_bytes()[: kept * TIME_ENTRY.size])
    claimed = TIME_ENTRY.unpack(index.read_bytes()[-TIME_ENTRY.size :])[0]
    due = (claimed - NOW) // 1000 + 1
    assert watermark_after_restart(log, claimed + UNCERTAINTY_MS) == (due, NOW + due * 1000)


@pytest.mark.parametrize("timestamps", [MAX_IN_LAST_BATCH, MAX_IN_SECOND_BATCH])
def test_missing_last_entry_is_detected(open_scheduled_log, watermark_after_restart, timestamps):
    log = build_log(open_scheduled_log, timestamps)
    log.close()
    index = time_index_path(log)
    index.write_bytes(index.read_bytes()[: -TIME_ENTRY.size])
    pending = timestamps.index(LATER)
    assert watermark_after_restart(log, NOW + 5000 + UNCERTAINTY_MS) == (pending, LATER)
    assert watermark_after_restart(log, LATER + UNCERTAINTY_MS) == (BATCHES_PER_SEGMENT + 1, None)


def test_index_from_another_log_releases_nothing_early(open_scheduled_log, watermark_after_restart):
    log = build_log(open_scheduled_log, [NOW + 1000 * (i % 7) for i in range(BATCHES_PER_SEGMENT)])
    log.close()
    time_index_path(log).write_bytes(
        TIME_ENTRY.pack(NOW - 5000, 40) + TIME_ENTRY.pack(NOW - 100, BATCHES_PER_SEGMENT - 1)
    )
    assert watermark_after_restart(log, NOW + UNCERTAINTY_MS) == (1, NOW + 1000)


def test_empty_index_is_not_trusted(open_scheduled_log, watermark_after_restart):
    """An empty index can mean either records without timestamps or lost content."""
    log = build_log(open_scheduled_log, [-1] * 50 + [LATER] + [-1] * 49)
    log.close()
    time_index_path(log).write_bytes(b"")
    assert watermark_after_restart(log, NOW + UNCERTAINTY_MS) == (50, LATER)


def test_index_rebuilt_from_corrupt_segment_is_not_trusted(open_scheduled_log, watermark_after_restart):
    log = build_log(open_scheduled_log, [NOW] * 50 + [LATER] * 50)
    log.close()
    time_index_path(log).unlink()
    path = Path(log.path) / f"{0:020}.log"
    data = bytearray(path.read_bytes())
    data[20 * BATCH_SIZE + 8 : 20 * BATCH_SIZE + 12] = bytes(4)
    path.write_bytes(data)
    assert watermark_after_restart(log, NOW + UNCERTAINTY_MS) == (20, None)


def test_inconsistent_index_is_logged_once(open_scheduled_log, caplog):
    log = build_log(open_scheduled_log, RISING)
    log.close()
    index = time_index_path(log)
    index.write_bytes(index.read_bytes()[: 5 * TIME_ENTRY.size])
    log = open_scheduled_log(
        clean=True, high_watermark=log.high_watermark, segment_bytes=BATCHES_PER_SEGMENT * BATCH_SIZE
    )
    for second in (20, 60):
        log.delivery.reset_to(0)
        search_until_caught_up(log, NOW + second * 1000 + UNCERTAINTY_MS)
        assert delivery_state(log) == (second + 1, NOW + (second + 1) * 1000)
    (log_entry,) = caplog.messages
    assert "is inconsistent" in log_entry and str(index) in log_entry


@pytest.mark.parametrize("timestamps", [RISING, RISING[::-1], MAX_IN_LAST_BATCH, MAX_IN_SECOND_BATCH, [0] * 100, MIXED])
def test_correct_index_is_trusted_for_any_timestamp_order(open_log, open_scheduled_log, timestamps, caplog):
    log = build_log(open_log, timestamps)
    log.close()
    log = open_scheduled_log(
        clean=True, high_watermark=log.high_watermark, segment_bytes=BATCHES_PER_SEGMENT * BATCH_SIZE
    )
    caplog.clear()
    assert log.delivery.advance(LATER + UNCERTAINTY_MS)
    assert delivery_state(log) == (BATCHES_PER_SEGMENT + 1, None)
    assert not caplog.messages
