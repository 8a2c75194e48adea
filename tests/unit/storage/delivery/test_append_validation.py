"""Delivery time validation on append: delivery.max.delay.ms and delivery.schedule.monotonic."""

from dataclasses import replace

import pytest

from odradek.config.constants import LONG_MAX
from odradek.protocol.records.batch import LOG_APPEND_TIME_BIT, parse_header, patch_timestamps
from odradek.storage.errors import (
    InvalidRecord,
    InvalidTimestamp,
    OutOfOrderSequence,
    RecordListTooLarge,
    StorageFailure,
)
from odradek.storage.types import AppendOrigin
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import NOW, append, append_marker, batch, delivery_state, fill, run_retention


@pytest.fixture
def fs() -> FaultyFS:
    return FaultyFS()


def batch_with_low_max_timestamp(*, timestamp: int, attributes: int) -> bytearray:
    """Build a batch whose max timestamp is lower than its record's timestamp."""
    records = batch(timestamp=timestamp)
    header = parse_header(records, 0)
    patch_timestamps(records, 0, header, header.attributes | attributes, NOW)
    return records


def log_append_time_batch(*, timestamp: int) -> bytearray:
    """Build a batch with the LogAppendTime flag set."""
    records = batch(timestamp=timestamp)
    header = parse_header(records, 0)
    patch_timestamps(records, 0, header, header.attributes | LOG_APPEND_TIME_BIT, timestamp)
    return records


@pytest.mark.parametrize("attributes", [0, LOG_APPEND_TIME_BIT], ids=["CreateTime", "LogAppendTime"])
def test_max_timestamp_is_corrected_before_delay_check(open_scheduled_log, attributes):
    log = open_scheduled_log(delivery_max_delay_ms=5000)
    log.append(batch_with_low_max_timestamp(timestamp=NOW + 5000, attributes=attributes), leader_epoch=0)
    assert delivery_state(log) == (0, NOW + 5000)
    with pytest.raises(InvalidTimestamp, match="5001 ms from now"):
        log.append(batch_with_low_max_timestamp(timestamp=NOW + 5001, attributes=attributes), leader_epoch=0)


@pytest.mark.parametrize("base", [LONG_MAX, -LONG_MAX - 1], ids=["above", "below"])
def test_timestamp_overflowing_int64_is_rejected(open_scheduled_log, base):
    """On a client the timestamp would wrap around between the far past and the far future."""
    log = open_scheduled_log(delivery_max_delay_ms=-1)
    times = [base, base + (1 if base > 0 else -1)]
    records = batches.build([Record(b"v", timestamp=time) for time in times], max_timestamp=NOW)
    with pytest.raises(InvalidRecord, match="does not fit 64 bits"):
        log.append(records, leader_epoch=0)
    append(log, timestamp=base)
    assert log.log_end_offset == 1


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
def test_log_append_time_batch_needs_timestamp_but_skips_range_check(open_scheduled_log, timestamp_type):
    log = open_scheduled_log(message_timestamp_type=timestamp_type, message_timestamp_after_max_ms=0)
    log.append(log_append_time_batch(timestamp=NOW + 5000), leader_epoch=0)
    assert delivery_state(log) == (0, NOW + 5000)
    with pytest.raises(InvalidTimestamp, match="invalid timestamp"):
        log.append(log_append_time_batch(timestamp=-1), leader_epoch=0)


def test_max_delay_is_inclusive(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=1000)
    append(log, timestamp=NOW + 1000)
    with pytest.raises(InvalidTimestamp, match=r"1001 ms from now; delivery\.max\.delay\.ms allows 1000") as exc_info:
        append(log, timestamp=NOW + 1001)
    assert not exc_info.value.record_errors
    assert log.log_end_offset == 1
    log.config = replace(log.config, delivery_max_delay_ms=0)
    append(log, timestamp=NOW)
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=NOW + 1)


def test_scheduled_topic_ignores_message_timestamp_range(open_scheduled_log):
    log = open_scheduled_log(
        message_timestamp_before_max_ms=0, message_timestamp_after_max_ms=0, delivery_max_delay_ms=365 * 86_400_000
    )
    for timestamp in (NOW - 86_400_000, NOW + 300 * 86_400_000):
        append(log, timestamp=timestamp)
    log.config = replace(log.config, delivery_mode="immediate")
    with pytest.raises(InvalidTimestamp, match="invalid timestamp"):
        append(log, timestamp=0)


def test_scheduled_topic_ignores_log_append_time_config(open_scheduled_log):
    """Config requests reject this combination, but a change to the static config can produce it."""
    log = open_scheduled_log(message_timestamp_type="LogAppendTime")
    append(log, timestamp=NOW + 5000)
    assert delivery_state(log) == (0, NOW + 5000)
    assert not log.config.is_log_append_time
    log.config = replace(log.config, delivery_mode="immediate")
    assert log.config.is_log_append_time


def test_duplicate_is_acknowledged_regardless_of_delivery_time(open_scheduled_log):
    log = open_scheduled_log(delivery_schedule_monotonic=True)
    fields = {"producer_id": 5, "producer_epoch": 0, "base_sequence": 0}
    append(log, timestamp=NOW + 1000, **fields)
    append(log, timestamp=NOW + 2000)
    log.config = replace(log.config, delivery_max_delay_ms=0)
    duplicate = append(log, timestamp=NOW + 1000, **fields)
    assert duplicate.is_duplicate and duplicate.base_offset == 0
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=NOW + 1000, **(fields | {"base_sequence": 1}))
    assert log.log_end_offset == 2


def test_size_error_takes_precedence_over_delay_error(open_scheduled_log):
    log = open_scheduled_log(segment_bytes=1000, delivery_max_delay_ms=0)
    with pytest.raises(RecordListTooLarge):
        append(log, timestamp=NOW + 1, value=b"x" * 1000)


def test_rejected_batch_does_not_roll(open_scheduled_log):
    log = open_scheduled_log(segment_ms=1000, delivery_max_delay_ms=5000)
    for _ in range(3):
        append(log, timestamp=NOW)
        with pytest.raises(InvalidTimestamp):
            append(log, timestamp=NOW + 5001)
    assert log.segment_count == 1


def test_sequence_error_takes_precedence_over_delay_error(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=0)
    fields = {"producer_id": 5, "producer_epoch": 3}
    append(log, timestamp=NOW, base_sequence=0, **fields)
    with pytest.raises(OutOfOrderSequence):
        append(log, timestamp=NOW + 1, base_sequence=7, **fields)


def test_rejected_batch_leaves_producer_state_unchanged(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=0)
    fields = {"producer_id": 5, "producer_epoch": 0}
    append(log, timestamp=NOW, base_sequence=0, **fields)
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=NOW + 1, base_sequence=1, **fields)
    assert append(log, timestamp=NOW, base_sequence=1, **fields).base_offset == 1


def test_monotonic_schedule_rejects_earlier_timestamp(open_scheduled_log):
    log = open_scheduled_log(delivery_schedule_monotonic=True, delivery_max_delay_ms=-1)
    for timestamp in (NOW + 100, NOW + 100):
        append(log, timestamp=timestamp)
    with pytest.raises(InvalidTimestamp, match=r"delivery\.schedule\.monotonic=true") as exc_info:
        append(log, timestamp=NOW + 99)
    assert not exc_info.value.record_errors
    append(log, timestamp=LONG_MAX)
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=LONG_MAX - 1)
    append(log, timestamp=LONG_MAX)
    assert log.log_end_offset == 4


def test_monotonic_check_spans_segments_and_restarts(open_scheduled_log):
    log = open_scheduled_log(segment_bytes=200)
    for delay in (300, 100, 200):
        append(log, timestamp=NOW + delay, value=b"v" * 100)
    assert log.segment_count == 3
    log.close()
    log = open_scheduled_log(segment_bytes=200, delivery_schedule_monotonic=True, clean=True)
    with pytest.raises(InvalidTimestamp, match=str(NOW + 300)):
        append(log, timestamp=NOW + 299)
    append(log, timestamp=NOW + 300)


def test_monotonic_check_ignores_truncated_and_deleted_batches(open_scheduled_log, clock):
    log = open_scheduled_log(delivery_schedule_monotonic=True, segment_bytes=200, retention_bytes=0)
    for delay in (100, 200):
        append(log, timestamp=NOW + delay, value=b"v" * 100)
    log.truncate_to(1)
    append(log, timestamp=NOW + 150, value=b"v" * 100)
    clock.wall_ms += 10_000
    log.delivery.advance(clock.now_ms())
    assert run_retention(log, clock.now_ms()) == 2
    append(log, timestamp=NOW - 1)
    assert log.log_end_offset == 3


def test_monotonic_check_includes_unvalidated_batches(open_scheduled_log):
    log = open_scheduled_log(delivery_schedule_monotonic=True)
    append(log, timestamp=NOW + 300)
    append_marker(log, 7, is_abort=False)
    log.config = replace(log.config, delivery_schedule_monotonic=False)
    for delay in (500, 400):
        append(log, timestamp=NOW + delay)
    log.config = replace(log.config, delivery_schedule_monotonic=True)
    with pytest.raises(InvalidTimestamp, match=str(NOW + 500)):
        append(log, timestamp=NOW + 499)
    append(log, timestamp=NOW + 500)
    replicated = batch(timestamp=NOW + 600)
    replicated[:8] = log.log_end_offset.to_bytes(8, "big")
    log.append(replicated, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    with pytest.raises(InvalidTimestamp, match=str(NOW + 600)):
        append(log, timestamp=NOW + 599)


def test_index_error_in_monotonic_check_raises_storage_failure(open_scheduled_log, fs, tmp_path):
    log = open_scheduled_log(segment_bytes=100)
    fill(log, [NOW, NOW + 1])
    log.close()
    fs.inject_fault("open", tmp_path, f"{0:020}.timeindex")
    log = open_scheduled_log(clean=True, high_watermark=2, segment_bytes=100, delivery_schedule_monotonic=True)
    with pytest.raises(StorageFailure):
        append(log, timestamp=NOW + 2)
    fs.faults.clear()
    append(log, timestamp=NOW + 2)


def test_largest_timestamp_is_preloaded_only_for_monotonic_schedule(open_scheduled_log, reopen_scheduled_log, fs):
    log = open_scheduled_log(segment_bytes=100)
    fill(log, [NOW, NOW + 500, NOW + 1, NOW + 2])
    log = reopen_scheduled_log(log, segment_bytes=100, delivery_schedule_monotonic=True)
    fs.reads.clear()
    with pytest.raises(InvalidTimestamp, match=str(NOW + 500)):
        append(log, timestamp=NOW + 499)
    assert not fs.reads
    log = reopen_scheduled_log(log, segment_bytes=100)
    assert not [path for path in fs.reads if path.endswith(f"{0:020}.timeindex")]


@pytest.mark.parametrize("origin", [AppendOrigin.REPLICATION, AppendOrigin.COORDINATOR])
def test_only_client_batches_are_validated(open_scheduled_log, origin):
    log = open_scheduled_log(delivery_max_delay_ms=0, delivery_schedule_monotonic=True)
    for delay in (5000, 1000):
        records = batch(timestamp=NOW + delay)
        records[:8] = log.log_end_offset.to_bytes(8, "big")
        log.append(records, leader_epoch=0, origin=origin)
    assert log.log_end_offset == 2
    log.delivery.advance(NOW)
    assert delivery_state(log) == (0, NOW + 5000)
    with pytest.raises(InvalidTimestamp):
        append(log, timestamp=NOW)


def test_immediate_log_has_no_delivery_checks_or_watermark(open_log):
    log = open_log(delivery_max_delay_ms=0, delivery_schedule_monotonic=True, message_timestamp_after_max_ms=LONG_MAX)
    append(log, timestamp=LONG_MAX)
    append(log, timestamp=NOW)
    assert log.delivery is None and log.consumable_end_offset == 2


@pytest.mark.parametrize("retention_ms", [86_400_000, -1])
@pytest.mark.parametrize("timestamp", [0, 5000, NOW // 1000 + 60])
def test_time_in_seconds_or_relative_delay_is_rejected(open_scheduled_log, timestamp, retention_ms):
    log = open_scheduled_log(retention_ms=retention_ms)
    with pytest.raises(InvalidTimestamp, match="epoch milliseconds"):
        append(log, timestamp=timestamp)
    assert log.log_end_offset == 0


@pytest.mark.parametrize("timestamp", [-1, NOW - 365 * 86_400_000])
def test_past_or_missing_time_is_accepted(open_scheduled_log, timestamp):
    log = open_scheduled_log(retention_ms=1000)
    append(log, timestamp=timestamp)
    assert log.log_end_offset == 1


def test_error_message_includes_date_when_representable(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=1000, delivery_schedule_monotonic=True)
    with pytest.raises(InvalidTimestamp, match=r"time 1796760716185 \(2026-12-08 20:11:56 UTC\) is \d+ ms from"):
        append(log, timestamp=1796760716185)
    for far_future_ms in (253_402_300_800_000, LONG_MAX):
        with pytest.raises(InvalidTimestamp, match=rf"time {far_future_ms} is"):
            append(log, timestamp=far_future_ms)
    append(log, timestamp=NOW)
    with pytest.raises(InvalidTimestamp, match=rf"time -1 is earlier .* time {NOW} \(\d+-\d+-\d+ \d+:\d+:\d+ UTC\) "):
        append(log, timestamp=-1)
