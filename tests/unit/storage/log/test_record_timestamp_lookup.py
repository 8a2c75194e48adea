"""Looking up the timestamp at an offset from batch headers."""

import os
import random

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import DELETE_HORIZON_BIT, BatchHeader
from odradek.storage.errors import CorruptRecord, LogClosed, StorageFailure
from odradek.storage.log.timestamp_search import UNKNOWN_TIMESTAMP, batch_timestamp
from tests.support.sim.logs import NOW, append, append_marker, batch


def build_log(open_log, seed: int = 1, **options):
    """Return a multi-segment log and the expected timestamp of each offset."""
    rand = random.Random(seed)
    log = open_log(segment_bytes=4000, index_interval_bytes=300, **options)
    expected = {}
    for i in range(80):
        count, timestamp = rand.randint(1, 5), NOW - 100_000 + i * 1000 + rand.randint(-300, 300)
        result = append(log, count, timestamp=timestamp, value=rand.randbytes(rand.randint(0, 120)))
        expected.update(dict.fromkeys(range(result.base_offset, result.last_offset + 1), timestamp))
    assert log.segment_count > 3
    return log, expected


@pytest.mark.parametrize("is_restarted", (False, True))
def test_each_offset_maps_to_its_batch_timestamp(open_log, is_restarted):
    log, expected = build_log(open_log)
    if is_restarted:
        log.close()
        log = open_log(clean=True, segment_bytes=4000, index_interval_bytes=300)
    assert log.plan_record_timestamp_lookup(expected).run() == expected
    for offset, timestamp in expected.items():
        assert log.plan_record_timestamp_lookup([offset]).run() == {offset: timestamp}


def test_offset_at_or_beyond_log_end_returns_none(open_log):
    log, _ = build_log(open_log)
    assert log.plan_record_timestamp_lookup([log.log_end_offset, 1 << 40]).run() == {
        log.log_end_offset: None,
        1 << 40: None,
    }


def test_empty_log_returns_none(open_log):
    assert open_log().plan_record_timestamp_lookup([0]).run() == {0: None}


def test_offset_below_first_segment_resolves_to_first_batch(open_log):
    log = open_log()
    log.truncate_fully_and_start_at(50)
    append(log, timestamp=NOW)
    assert log.plan_record_timestamp_lookup([3]).run() == {3: NOW}


def test_compacted_offset_resolves_to_next_segment(open_log):
    log, expected = build_log(open_log)
    second = log._state.segments.ascending()[1].base_offset
    first = log._state.segments.first()
    first.log.truncate(0)  # as if compaction had removed all its records
    assert log.plan_record_timestamp_lookup([0]).run() == {0: expected[second]}


def test_log_append_time_topic_returns_append_time(open_log, clock):
    log = open_log(message_timestamp_type="LogAppendTime")
    append(log, timestamp=NOW - 1_000_000)
    assert log.plan_record_timestamp_lookup([0]).run() == {0: clock.now_ms()}


def test_transaction_marker_has_its_own_timestamp(open_log):
    log = open_log()
    append(log, timestamp=NOW - 50, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
    append_marker(log, 7, is_abort=False)
    assert log.plan_record_timestamp_lookup([0, 1]).run() == {0: NOW - 50, 1: NOW}


def test_v0_record_has_unknown_timestamp():
    header = BatchHeader(0, 50, 0, 0, 0, 0, 0, -1, -1, -1, -1, -1, 1)
    assert batch_timestamp(header) == UNKNOWN_TIMESTAMP


def test_zero_timestamp_is_unknown(open_log):
    log = open_log()
    append(log, timestamp=0)
    append(log, timestamp=1)
    assert log.plan_record_timestamp_lookup([0, 1]).run() == {0: UNKNOWN_TIMESTAMP, 1: 1}


def test_batch_with_delete_horizon_uses_max_timestamp():
    header = BatchHeader(0, 50, 0, 2, 0, DELETE_HORIZON_BIT, 0, NOW + 9_999_999, NOW, -1, -1, -1, 1)
    assert batch_timestamp(header) == NOW


def test_truncation_or_close_invalidates_lookup(open_log):
    log, _ = build_log(open_log)
    plan = log.plan_record_timestamp_lookup([0])
    assert log.is_search_valid(plan)
    log.truncate_to(log.log_end_offset - 1)
    assert not log.is_search_valid(plan)
    plan = log.plan_record_timestamp_lookup([0])
    log.close()
    assert not log.is_search_valid(plan)


def test_missing_file_io_error_and_corruption_raise_distinct_errors(open_log, monkeypatch):
    log, _ = build_log(open_log)
    first = log._state.segments.first()
    first.release_files()
    plan = log.plan_record_timestamp_lookup([5])
    with open(first.log.path, "r+b") as file:
        file.write(bytes(200))
    with pytest.raises(CorruptRecord):
        plan.run()
    os.rename(first.log.path, first.log.path + ".gone")
    with pytest.raises(LogClosed):
        plan.run()

    def raise_io_error(*_args, **_options):
        raise OSError(5, "bad disk")

    monkeypatch.setattr(type(log._state.fs), "open", raise_io_error)
    with pytest.raises(StorageFailure):
        plan.run()


def test_lookup_reads_few_bytes(open_log, monkeypatch):
    log = open_log(index_interval_bytes=LogConfig().index_interval_bytes)
    for _ in range(400):
        append(log, value=bytes(3000))
    read_sizes = []
    real_open = type(log._state.fs).open

    def counting_open(fs, path, **options):
        file = real_open(fs, path, **options)

        class CountingFile:
            def read_at(self, size, position):
                read_sizes.append(size)
                return file.read_at(size, position)

            def close(self):
                file.close()

        return CountingFile()

    monkeypatch.setattr(type(log._state.fs), "open", counting_open)
    assert log.plan_record_timestamp_lookup([300]).run() == {300: NOW}
    assert sum(read_sizes) < 20_000


def test_preallocated_log_returns_times_of_written_batches(open_log):
    log = open_log(preallocate=True, segment_bytes=1 << 20)
    for i in range(5):
        append(log, 2, timestamp=NOW + i)
    assert log.plan_record_timestamp_lookup([0, 5, 9]).run() == {0: NOW, 5: NOW + 2, 9: NOW + 4}
    log.direct_writes.enable_deferred_writes()
    log.append(batch(timestamp=NOW + 9), leader_epoch=0)
    assert log.plan_record_timestamp_lookup([9]).run() == {9: NOW + 4}
