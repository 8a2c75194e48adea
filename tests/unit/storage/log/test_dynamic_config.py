"""Changing the config of an open log."""

import os
from dataclasses import fields, replace

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import TimestampType, has_valid_crc
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.record import iter_records
from odradek.storage.errors import InvalidRecord, RecordListTooLarge
from odradek.storage.log.state import segment_jitter_ms
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import (
    NOW,
    append,
    batch,
    batch_headers,
    offset_for_timestamp,
    read_all,
    segment_base_offsets,
)

APPEND_TIME = {"message_timestamp_type": "LogAppendTime"}


@pytest.mark.parametrize("field", [field.name for field in fields(LogConfig) if field.init])
def test_config_equality_covers_every_field(field):
    other = {bool: True, int: 7, float: 0.25, str: "other", frozenset: frozenset({"compact"}), type(None): 5}
    default = getattr(LogConfig(), field)
    value = other[type(default)] if default is not True else False
    changed = replace(LogConfig(), **{field: value})
    assert changed != LogConfig() and changed == replace(LogConfig(), **{field: value})
    assert replace(changed, **{field: default}) == LogConfig()


def test_assigning_equal_config_is_noop(open_log):
    log = open_log()
    before = log.config
    log.config = replace(before)
    assert log.config is before
    log.config = replace(before, segment_bytes=1 << 20)
    assert log.config is not before


def test_timestamp_type_change_affects_only_new_batches(open_log, clock):
    log = open_log()
    append(log, 2, timestamp=NOW - 50)
    log.config = LogConfig(**APPEND_TIME)
    clock.wall_ms += 1000
    result = append(log, 2, timestamp=NOW - 50)
    assert result.log_append_time_ms == clock.now_ms()
    log.config = LogConfig()
    clock.wall_ms += 1000
    assert append(log, timestamp=NOW - 50).log_append_time_ms == -1
    data = read_all(log)
    kinds = [header.timestamp_type for header in batch_headers(data)]
    assert kinds == [TimestampType.CREATE_TIME, TimestampType.LOG_APPEND_TIME, TimestampType.CREATE_TIME]
    position, times = 0, []
    for header in batch_headers(data):
        assert has_valid_crc(data, position, header)
        times += [record.timestamp for record in iter_records(data, position, header)]
        position += header.size_bytes
    assert times == [NOW - 50, NOW - 49, NOW + 1000, NOW + 1000, NOW - 50]


def test_roll_search_and_retention_use_log_append_time(open_log, clock):
    log = open_log(segment_ms=1000, retention_ms=500, **APPEND_TIME)
    append(log, timestamp=NOW - 10**9)
    clock.wall_ms += 1000
    append(log, timestamp=NOW - 10**9)
    assert segment_base_offsets(log) == [0]
    clock.wall_ms += 1
    append(log, timestamp=NOW - 10**9)
    assert segment_base_offsets(log) == [0, 2]
    assert offset_for_timestamp(log, NOW + 1, max_offset=3).offset == 1
    assert log.delete_old_segments(clock.now_ms() + 499) is None
    assert log.delete_old_segments(clock.now_ms() + 500).segment_count == 1


@pytest.mark.parametrize("settings", [{}, APPEND_TIME])
def test_follower_preserves_leader_timestamps(open_log, clock, settings):
    """The follower's config and the age of the records have no effect."""
    log = open_log(message_timestamp_before_max_ms=1, **settings)
    stamped = build_batch(
        [(b"k", b"v")], timestamp=5, timestamp_type=TimestampType.LOG_APPEND_TIME, base_offset=0, leader_epoch=0
    )
    plain = batch(timestamp=6, base_offset=1, leader_epoch=0)
    log.append(bytes(stamped + plain), leader_epoch=0, origin=AppendOrigin.REPLICATION)
    log.advance_high_watermark(2)
    assert read_all(log) == bytes(stamped + plain)


def test_enabling_compaction_rejects_null_keys(open_log):
    log = open_log()
    keyless = bytes(build_batch([(None, b"v")], timestamp=NOW))
    log.append(keyless, leader_epoch=0)
    log.config = LogConfig(cleanup_policy=frozenset({"compact"}))
    with pytest.raises(InvalidRecord):
        log.append(keyless, leader_epoch=0)
    log.config = LogConfig()
    assert log.append(keyless, leader_epoch=0).base_offset == 1


def test_duplicate_exceeding_new_segment_bytes_is_rejected(open_log):
    log = open_log()
    fields = {"producer_id": 1, "producer_epoch": 0, "base_sequence": 0}
    append(log, 5, **fields)
    log.config = LogConfig(segment_bytes=len(batch(5)) - 1)
    with pytest.raises(RecordListTooLarge):
        append(log, 5, **fields)
    log.config = LogConfig()
    assert append(log, 5, **fields).is_duplicate


def test_int32_min_sample_gives_zero_jitter():
    class MinValueRng:
        def int32(self) -> int:
            return -(1 << 31)

        def random_bytes(self, count: int) -> bytes:
            return bytes(count)

    assert segment_jitter_ms(LogConfig(segment_ms=1000, segment_jitter_ms=700), MinValueRng()) == 0


@pytest.mark.parametrize("is_clean", [False, True])
def test_index_padding_is_not_loaded_as_entries(open_log, is_clean):
    settings = {"index_interval_bytes": 0, "segment_index_bytes": 800, "validate_on_open": False}
    log = open_log(**settings)
    for n in range(5):
        append(log, timestamp=NOW + n)
    sizes = [os.path.getsize(os.path.join(log.path, f"{0:020d}{kind}")) for kind in (".index", ".timeindex")]
    assert sizes == [800, 792]
    if is_clean:
        log.close()
    else:
        log.close_without_flush()
    log = open_log(clean=is_clean, **settings)
    segment = log._state.segments.active
    segment.ensure_indexes_loaded()
    assert (segment.offset_index.file.count, segment.time_index.file.count) == (4, 4)
    for n in range(2):  # The count of bytes since the last index entry restarts at 0 when the log is reopened.
        append(log, timestamp=NOW + 5 + n)
    assert (segment.offset_index.file.count, segment.offset_index.last_offset) == (5, 6)
