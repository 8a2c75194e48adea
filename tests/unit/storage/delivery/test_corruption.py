"""The delivery watermark releases due batches before unreadable data and holds back the rest.

The watermark is the offset below which consumers may read a topic with scheduled delivery. A batch is pending until its
timestamp is due, and is released when the watermark passes it.
"""

import errno
import logging
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.delivery.watermark import MAX_STEPS
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import NOW, append, batch, batch_headers, delivery_state, fill, search_until_caught_up

UNCERTAINTY_MS = 250
BATCH_SIZE = len(batch())
DUE, LATER, LATEST = NOW + 1000, NOW + 5000, NOW + 9000
SMALL_INDEX_INTERVAL = 2 * BATCH_SIZE
HEADER_CORRUPTIONS = {
    "no length": (8, bytes(4)),
    "a length beyond the end": (8, (1 << 30).to_bytes(4, "big")),
    "a negative length": (8, (-5).to_bytes(4, "big", signed=True)),
    "an unknown magic": (16, b"\x07"),
    "a lower offset": (0, bytes(8)),
    "an offset beyond the segment": (0, (1 << 40).to_bytes(8, "big")),
    "a negative delta": (23, b"\xff\xff\xff\x00"),
    "a delta beyond the segment": (23, b"\x0f\xff\xff\xff"),
    "nothing but zeros": (0, bytes(BATCH_SIZE)),
}
corrupt_headers = pytest.mark.parametrize(("at", "data"), HEADER_CORRUPTIONS.values(), ids=HEADER_CORRUPTIONS.keys())


@pytest.fixture
def fs() -> FaultyFS:
    return FaultyFS()


def segment_path(log: PartitionLog, suffix: str, base: int = 0) -> Path:
    return Path(log.path) / f"{base:020}.{suffix}"


def overwrite(path: Path, position: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)


def visible_offsets(log: PartitionLog) -> list[int]:
    """Return the base offsets of the batches that a consumer can read."""
    offsets: list[int] = []
    offset = log.log_start_offset
    while offset < log.delivery.watermark:
        result = log.read(offset, max_bytes=1 << 20, max_offset=log.delivery.watermark, min_one_batch=True)
        if result.region is None:
            break
        headers = batch_headers(result.region.read())
        result.region.release()
        offsets += [header.base_offset for header in headers]
        assert headers[-1].next_offset > offset, offsets
        offset = headers[-1].next_offset
    return offsets


def build_partly_pending_log(opener, **options) -> PartitionLog:
    """Build a log whose offset 8 (in the sealed segment 0-9) and offsets 10-12 are due at LATER."""
    log = opener(segment_bytes=10 * BATCH_SIZE, **options)
    fill(log, [DUE] * 8 + [LATER, DUE] + [LATER] * 3)
    assert log.segment_count == 2
    return log


# --- corrupt batches ---


def test_read_error_stops_watermark_and_is_logged_once(open_scheduled_log, fs, tmp_path, caplog):
    log = open_scheduled_log()
    fill(log, [NOW - UNCERTAINTY_MS, NOW + 1000, NOW + 1000, NOW + 2000, NOW + 3000])
    fault = fs.inject_fault("read", tmp_path, ".log", code=errno.EIO)
    for count in range(1, 4):
        assert not log.delivery.advance(NOW + 1250)
        assert fault.hit_count >= count
    assert log.delivery.watermark == 1 and log.delivery.is_lagging
    (log_entry,) = caplog.records
    assert (
        log_entry.levelno == logging.ERROR
        and "cannot read log" in log_entry.message
        and "watermark=1" in log_entry.message
    )
    assert search_until_caught_up(log, NOW + 1250) == 1
    assert len(caplog.records) == 1
    fs.faults.clear()
    assert log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (3, NOW + 2000)
    fs.inject_fault("read", tmp_path, ".log", code=errno.EIO)
    assert not log.delivery.advance(NOW + 2250)
    assert len(caplog.records) == 2


def test_batches_before_read_error_are_released(open_scheduled_log, reopen_scheduled_log, fs, tmp_path):
    log = open_scheduled_log(index_interval_bytes=1 << 20)
    fill(log, [DUE] * MAX_STEPS + [LATER])
    log = reopen_scheduled_log(log, index_interval_bytes=1 << 20)
    fs.inject_fault("read", tmp_path, ".log", code=errno.EIO, skip_count=1)
    assert log.delivery.advance(DUE + UNCERTAINTY_MS)
    assert 0 < log.delivery.watermark < MAX_STEPS and log.delivery.has_read_error
    assert visible_end(log) == log.delivery.watermark
    fs.faults.clear()
    fs.inject_fault("read", tmp_path, ".log", code=errno.EIO, skip_count=2)
    before = log.delivery.watermark
    result = log.delivery.plan_search(DUE + UNCERTAINTY_MS).run()
    assert before < result.offset < MAX_STEPS and result.error is not None


def visible_end(log: PartitionLog) -> int:
    log._state.fs.faults.clear()
    return visible_offsets(log)[-1] + 1


@corrupt_headers
@pytest.mark.parametrize("is_searched", [False, True], ids=["advance", "search"])
def test_due_batches_before_corruption_are_released_after_restart(
    open_scheduled_log, reopen_scheduled_log, caplog, at, data, is_searched
):
    log = build_partly_pending_log(open_scheduled_log)
    overwrite(segment_path(log, "log"), 4 * BATCH_SIZE + at, data)
    log = reopen_scheduled_log(log, segment_bytes=10 * BATCH_SIZE)
    if is_searched:
        search = log.delivery.plan_search(DUE + UNCERTAINTY_MS)
        assert log.delivery.apply_search_result(search, search.run())
    else:
        assert log.delivery.advance(DUE + UNCERTAINTY_MS)
    for _ in range(3):
        assert search_until_caught_up(log, DUE + UNCERTAINTY_MS) == 1
    assert log.delivery.watermark == 4 and log.delivery.is_lagging
    assert len(caplog.records) == 1
    log.delivery.advance(LATER + UNCERTAINTY_MS - 1)
    assert log.delivery.watermark == 4
    assert visible_offsets(log) == [0, 1, 2, 3]  # this read also triggers a check of the segment
    log.delivery.advance(LATER + UNCERTAINTY_MS)
    assert delivery_state(log) == (13, None)
    assert not log.delivery.has_read_error


@corrupt_headers
def test_corrupt_header_stops_watermark_on_open_log(open_scheduled_log, caplog, at, data):
    log = open_scheduled_log()
    fill(log, [DUE, DUE, LATER, DUE])
    overwrite(segment_path(log, "log"), BATCH_SIZE + at, data)
    assert log.delivery.advance(DUE + UNCERTAINTY_MS)
    assert log.delivery.watermark == 1 and log.delivery.is_lagging
    assert search_until_caught_up(log, DUE + UNCERTAINTY_MS) == 1
    assert log.delivery.watermark == 1 and visible_offsets(log) == [0]
    assert len(caplog.records) == 1


def test_corruption_after_pending_batch_is_not_reached_early(open_scheduled_log, reopen_scheduled_log, caplog):
    log = build_partly_pending_log(open_scheduled_log)
    fill(log, [LATER] * 6 + [LATEST] * 2)
    overwrite(segment_path(log, "log", 10), 4 * BATCH_SIZE + 8, bytes(4))
    log = reopen_scheduled_log(log, segment_bytes=10 * BATCH_SIZE)
    search_until_caught_up(log, DUE + UNCERTAINTY_MS)
    assert delivery_state(log) == (8, LATER) and not caplog.records
    search_until_caught_up(log, LATER + UNCERTAINTY_MS)
    assert log.delivery.watermark == 14 and log.delivery.is_lagging
    assert len(caplog.records) == 1


def test_corruption_before_log_start_blocks_until_segment_is_due(open_scheduled_log, reopen_scheduled_log):
    log = build_partly_pending_log(open_scheduled_log, index_interval_bytes=1 << 20)
    log.delivery.advance(DUE + UNCERTAINTY_MS)
    log.increment_log_start_offset(5)
    overwrite(segment_path(log, "log"), 2 * BATCH_SIZE + 8, bytes(4))
    log = reopen_scheduled_log(log, log_start_offset=5, segment_bytes=10 * BATCH_SIZE)
    assert search_until_caught_up(log, DUE + UNCERTAINTY_MS) == 1
    assert log.delivery.watermark == 5
    log.delivery.advance(LATER + UNCERTAINTY_MS)
    assert delivery_state(log) == (13, None)


def test_truncated_file_stops_watermark(open_scheduled_log, caplog):
    log = open_scheduled_log()
    fill(log, [NOW + 1000] * 3)
    log._state.segments.active.log.open().truncate(2 * BATCH_SIZE - 10)
    log.delivery.advance(NOW + 1100)
    log.delivery.reset_to(0)
    log._state.segments.active.largest_timestamp = NOW + 9000
    log.delivery.advance(NOW + 1250)
    assert log.delivery.watermark < 3 and log.delivery.is_lagging
    assert caplog.records


@pytest.mark.parametrize("suffix", [".timeindex", ".index"])
def test_transient_index_error_releases_nothing_early(open_scheduled_log, fs, suffix):
    """A segment with an unknown largest timestamp must not be treated as due."""
    log = build_partly_pending_log(open_scheduled_log, index_interval_bytes=SMALL_INDEX_INTERVAL)
    log.close()
    log = open_scheduled_log(clean=True, high_watermark=13, segment_bytes=10 * BATCH_SIZE)
    fs.inject_fault("open", Path(log.path), f"{0:020}{suffix}", code=errno.EMFILE)
    assert not log.delivery.advance(DUE + UNCERTAINTY_MS) and log.delivery.has_read_error
    fs.faults.clear()
    search_until_caught_up(log, DUE + UNCERTAINTY_MS)
    assert delivery_state(log) == (8, LATER) and log._state.segments.first().largest_timestamp == LATER


# --- corruption and the time index ---


@pytest.mark.parametrize("is_searched", [False, True], ids=["advance", "search"])
def test_time_index_skips_past_corruption(open_scheduled_log, reopen_scheduled_log, is_searched):
    log = open_scheduled_log(segment_bytes=10 * BATCH_SIZE, index_interval_bytes=SMALL_INDEX_INTERVAL)
    fill(log, [DUE + i for i in range(8)] + [LATEST, DUE] + [LATEST])
    overwrite(segment_path(log, "log"), 2 * BATCH_SIZE + 8, bytes(4))
    log = reopen_scheduled_log(log, segment_bytes=10 * BATCH_SIZE)
    if is_searched:
        search = log.delivery.plan_search(LATER)
        assert log.delivery.apply_search_result(search, search.run())
    else:
        assert log.delivery.advance(LATER)
    assert delivery_state(log) == (8, LATEST) and not log.delivery.has_read_error


def test_corrupt_index_entry_and_length_are_corrected_before_delivery(open_scheduled_log):
    log = open_scheduled_log(segment_bytes=200 * BATCH_SIZE, index_interval_bytes=20 * BATCH_SIZE)
    fill(log, [DUE + i for i in range(150)] + [LATEST])
    segment = log._state.segments.active
    log.close()
    overwrite(segment_path(log, "timeindex"), (segment.time_index.file.count - 2) * 12, TIME_ENTRY.pack(DUE + 149, 149))
    overwrite(segment_path(log, "log"), 129 * BATCH_SIZE + 8, bytes(4))
    log = open_scheduled_log(clean=True, high_watermark=151, segment_bytes=200 * BATCH_SIZE)
    search_until_caught_up(log, LATER)
    assert visible_offsets(log) == list(range(150))


@pytest.mark.parametrize("is_searched", [False, True], ids=["advance", "search"])
def test_mismatched_time_index_entry_is_ignored(open_scheduled_log, reopen_scheduled_log, is_searched):
    log = open_scheduled_log(index_interval_bytes=4 * BATCH_SIZE)
    fill(log, [DUE - 1000 + i for i in range(100)] + [LATER] + [DUE + i for i in range(100)])
    append(log, timestamp=LATEST)
    log.close()
    segment_path(log, "timeindex").write_bytes(TIME_ENTRY.pack(DUE + 40, 150) + TIME_ENTRY.pack(LATEST, 201))
    log = open_scheduled_log(clean=True, high_watermark=202)
    if is_searched:
        search = log.delivery.plan_search(DUE + UNCERTAINTY_MS + 50)
        log.delivery.apply_search_result(search, search.run())
    search_until_caught_up(log, DUE + UNCERTAINTY_MS + 50)
    assert delivery_state(log) == (100, LATER)


# --- corrupt offset index ---


def reopen_with_index(opener, log: PartitionLog, start: int, index: bytes, config: LogConfig) -> PartitionLog:
    """Reopen a log with a replaced first offset index and a later log start offset."""
    log.close()
    segment_path(log, "index").write_bytes(index)
    options = {"segment_bytes": config.segment_bytes, "index_interval_bytes": config.index_interval_bytes}
    return opener(clean=True, high_watermark=log.high_watermark, log_start_offset=start, **options)


WRONG_INDEXES = {
    "into a batch": OFFSET_ENTRY.pack(1, 5) + OFFSET_ENTRY.pack(9, 9 * BATCH_SIZE),
    "past the target batch": OFFSET_ENTRY.pack(1, 6 * BATCH_SIZE) + OFFSET_ENTRY.pack(9, 9 * BATCH_SIZE),
    "to the last batch": OFFSET_ENTRY.pack(1, 9 * BATCH_SIZE) + OFFSET_ENTRY.pack(2, 9 * BATCH_SIZE),
    "into the last batch": OFFSET_ENTRY.pack(1, 9 * BATCH_SIZE + 30) + OFFSET_ENTRY.pack(2, 9 * BATCH_SIZE + 30),
}


@pytest.mark.parametrize("index", WRONG_INDEXES.values(), ids=WRONG_INDEXES.keys())
def test_wrong_offset_index_does_not_skip_pending_batches(open_scheduled_log, index):
    log = open_scheduled_log(segment_bytes=10 * BATCH_SIZE, index_interval_bytes=SMALL_INDEX_INTERVAL)
    fill(log, [DUE - 1000] * 3 + [DUE, LATER] + [DUE] * 4 + [LATEST] * 2)
    log.delivery.advance(NOW + UNCERTAINTY_MS)
    log.increment_log_start_offset(3)
    log = reopen_with_index(open_scheduled_log, log, 3, index, log.config)
    log.delivery.advance(DUE + UNCERTAINTY_MS - 1)
    assert log.delivery.watermark == 3
    search_until_caught_up(log, DUE + UNCERTAINTY_MS)
    assert delivery_state(log) == (4, LATER)
    search_until_caught_up(log, LATER + UNCERTAINTY_MS)
    assert delivery_state(log) == (9, LATEST)


def test_log_start_missing_from_index_is_found_by_scan(open_scheduled_log):
    log = open_scheduled_log(segment_bytes=10 * BATCH_SIZE, index_interval_bytes=SMALL_INDEX_INTERVAL)
    fill(log, [DUE] * 9 + [LATER])
    fill(log, [LATER] * 3)
    log.delivery.advance(DUE + UNCERTAINTY_MS)
    log.increment_log_start_offset(7)
    index = segment_path(log, "index").read_bytes()
    log = reopen_with_index(open_scheduled_log, log, 7, index[:8], log.config)
    search_until_caught_up(log, DUE + UNCERTAINTY_MS)
    assert delivery_state(log) == (9, LATER)
