import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.storage.errors import InvalidRecord, OffsetOutOfRange
from odradek.storage.segment.local_log import MAX_POSITION_CACHE_SIZE, MIN_POSITION_CACHE_SIZE
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import (
    NOW,
    append,
    batch,
    batch_headers,
    offset_for_timestamp,
    offset_of_max_timestamp,
    read_all,
    read_base_offsets,
)

BATCH_SIZE = len(batch())


def read(log, offset, max_bytes=1 << 20, bound=None, min_one_batch=True) -> list[int]:
    bound = log.high_watermark if bound is None else bound
    result = log.read(offset, max_bytes=max_bytes, max_offset=bound, min_one_batch=min_one_batch)
    if result.region is None:
        assert result.size == 0
        return []
    data = result.region.read()
    assert len(data) == result.size == len(result.region)
    result.region.release()
    return [header.base_offset for header in batch_headers(data)]


def test_reads_end_on_batch_boundaries_within_the_limit(open_log):
    log = open_log(index_interval_bytes=300)
    for _ in range(100):
        append(log)
    for limit in (BATCH_SIZE, 5 * BATCH_SIZE + 3, 30 * BATCH_SIZE + BATCH_SIZE - 1):
        for offset in (0, 17, 99):
            offsets = read(log, offset, limit)
            assert offsets[0] == offset
            assert 1 <= len(offsets) <= limit // BATCH_SIZE
    assert read(log, 5, BATCH_SIZE - 1) == [5]
    assert read(log, 5, BATCH_SIZE - 1, min_one_batch=False) == []
    assert read(log, 0) == list(range(100))


def test_first_batch_may_start_before_fetch_offset(open_log):
    log = open_log()
    append(log, 10)
    append(log, 10)
    assert read(log, 15) == [10]
    assert read(log, 9) == [0, 10]


def test_read_stops_at_max_offset(open_log):
    log = open_log(segment_bytes=3 * BATCH_SIZE)
    for _ in range(7):
        append(log)
    assert read(log, 0, bound=2) == [0, 1]
    assert read(log, 0, bound=3) == [0, 1, 2]
    assert read(log, 2, bound=2) == []
    assert read(log, 3, bound=5) == [3, 4]
    assert read(log, 1, bound=5) == [1, 2]


def test_out_of_range_read_raises_and_read_at_log_end_is_empty(open_log):
    log = open_log()
    append(log, 3)
    with pytest.raises(OffsetOutOfRange):
        log.read(4, max_bytes=1, max_offset=3, min_one_batch=True)
    with pytest.raises(OffsetOutOfRange):
        log.read(-1, max_bytes=1, max_offset=3, min_one_batch=True)
    assert read(log, 3) == []
    log.increment_log_start_offset(2)
    with pytest.raises(OffsetOutOfRange):
        log.read(1, max_bytes=1, max_offset=3, min_one_batch=True)


def test_tailing_consumer_sees_new_batches_across_roll(open_log):
    log = open_log()
    append(log)
    assert read(log, 1) == []
    append(log)
    assert read(log, 1) == [1]
    assert read(log, 2) == []
    log.roll()
    append(log)
    assert read(log, 2) == [2]
    assert read(log, 3) == []


def test_compacted_offset_resolves_to_next_batch(open_log):
    log = open_log(segment_bytes=4 * BATCH_SIZE)
    for base, count in ((0, 1), (5, 1), (6, 3), (20, 1), (30, 1), (50, 1)):
        log.append(
            bytes(batch(count, base_offset=base, leader_epoch=0)), leader_epoch=0, origin=AppendOrigin.REPLICATION
        )
    log.advance_high_watermark(log.log_end_offset)
    assert log.segment_count > 1
    for offset in range(51):
        first = read(log, offset, 1)
        expected = next(base for base, last in ((0, 0), (5, 5), (6, 8), (20, 20), (30, 30), (50, 50)) if last >= offset)
        assert first == [expected], offset
    assert read_base_offsets(log, max_bytes=1) == [0, 5, 6, 20, 30, 50]


def test_lookup_by_time(open_log):
    log = open_log(segment_bytes=20 * BATCH_SIZE, index_interval_bytes=200)
    for n in range(50):
        append(log, 2, timestamp=NOW - 100_000 + 10 * n)
    end = log.high_watermark
    assert offset_for_timestamp(log, 0, max_offset=end)[:2] == (NOW - 100_000, 0)
    assert offset_for_timestamp(log, NOW - 100_000 + 1, max_offset=end)[:2] == (NOW - 99_999, 1)
    assert offset_for_timestamp(log, NOW - 100_000 + 10 * 33, max_offset=end)[:2] == (NOW - 99_670, 66)
    assert offset_for_timestamp(log, NOW, max_offset=end) is None
    assert offset_for_timestamp(log, NOW - 100_000 + 10 * 33, max_offset=66) is None
    assert offset_of_max_timestamp(log, end)[:2] == (NOW - 100_000 + 491, 99)
    log.increment_log_start_offset(41)
    assert offset_for_timestamp(log, 0, max_offset=end).offset == 41


def test_timestamp_search_on_empty_log_returns_none(open_log):
    log = open_log()
    assert offset_of_max_timestamp(log, 0) is None
    assert offset_for_timestamp(log, 0, max_offset=0) is None


def test_lagging_consumer_reads_everything_in_order(open_log):
    log = open_log(segment_bytes=10 * BATCH_SIZE, index_interval_bytes=100)
    for _ in range(105):
        append(log)
    for limit in (1, BATCH_SIZE * 3, 1 << 20):
        assert read_base_offsets(log, max_bytes=limit) == list(range(105))
    assert len(read_all(log)) == log.size_bytes


def test_legacy_messages_are_read(open_log):
    plain = bytes.fromhex("000000000000000700000018000000000100000000000000002affffffff000000026869")
    assert [tuple(r)[:4] for r in decode_legacy_records(plain)] == [(7, 42, None, b"hi")]


def test_search_rejects_record_over_decompression_limit(open_log):
    log = open_log()
    append(log, 2, value=bytes(5000), codec=1)
    log.config = LogConfig(max_decompressed_message_bytes=1000)
    with pytest.raises(InvalidRecord):
        offset_for_timestamp(log, 0, max_offset=2)
    log.config = LogConfig(max_decompressed_message_bytes=6000)
    assert offset_for_timestamp(log, 0, max_offset=2).offset == 0


def test_position_cache_grows_only_when_reads_miss_it(open_log):
    log = open_log()
    offsets = range(3 * MAX_POSITION_CACHE_SIZE)
    for offset in offsets:
        assert read(log, offset) == []
        append(log)
        assert read(log, offset) == [offset]
    assert len(log._state.position_cache) == MIN_POSITION_CACHE_SIZE
    for offset in offsets[::2]:
        assert read(log, offset, BATCH_SIZE) == [offset]
    assert len(log._state.position_cache) == MAX_POSITION_CACHE_SIZE
