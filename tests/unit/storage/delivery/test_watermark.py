"""The delivery watermark under appends, truncation, retention, restarts and log directory moves.

With scheduled delivery, a batch is pending (hidden from consumers) until its timestamp plus the clock uncertainty has
passed. The watermark is the offset of the first pending batch, and the batches below it are released. Lateness is the
release time minus the due time.
"""

from dataclasses import replace

import pytest

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import InvalidTimestamp
from odradek.storage.log.copier import LogCopier
from odradek.storage.log.partition_log import PartitionLog
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    batch_headers,
    delivery_state,
    offset_for_timestamp,
    offset_of_max_timestamp,
    read_all,
    run_retention,
)

UNCERTAINTY_MS = 250
# --- release times ---


def test_batch_is_released_after_timestamp_plus_uncertainty(open_scheduled_log):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 1000)
    assert delivery_state(log) == (0, NOW + 1000)
    assert not log.delivery.advance(NOW + 1249)
    assert delivery_state(log) == (0, NOW + 1000)
    assert log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (1, None)
    assert not log.delivery.advance(NOW + 1250)
    assert log.high_watermark == log.last_stable_offset == log.log_end_offset == 1


def test_due_batch_is_released_on_append(open_scheduled_log):
    log = open_scheduled_log()
    for timestamp in (NOW - UNCERTAINTY_MS, NOW // 2, -1):
        append(log, timestamp=timestamp)
    assert delivery_state(log) == (3, None)
    append(log, timestamp=NOW - UNCERTAINTY_MS + 1)
    assert delivery_state(log) == (3, NOW - UNCERTAINTY_MS + 1)


def test_pending_batch_blocks_later_due_batches(open_scheduled_log):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 10_000)
    append(log, timestamp=NOW // 2)
    assert not log.delivery.advance(NOW + 10_249)
    assert log.delivery.advance(NOW + 10_250)
    assert delivery_state(log) == (2, None)


def test_batch_is_released_by_its_max_timestamp(open_scheduled_log):
    log = open_scheduled_log()
    rows = [(b"k", b"v", (), NOW + delay) for delay in (5000, 10, 0)]
    log.append(build_batch(rows, codec=1), leader_epoch=0)
    assert not log.delivery.advance(NOW + 5249)
    assert log.delivery.advance(NOW + 5250)
    assert delivery_state(log) == (3, None)


def test_max_int64_timestamp_is_never_due(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=-1, segment_ms=1000, retention_ms=1, retention_bytes=0)
    append(log, timestamp=NOW)
    append(log, timestamp=LONG_MAX)
    append(log, timestamp=NOW)
    assert log.delivery.advance(1 << 61)
    assert delivery_state(log) == (1, LONG_MAX)
    log.delete_old_segments(1 << 61)
    assert [header.max_timestamp for header in batch_headers(read_all(log, 1))][:1] == [LONG_MAX]
    assert offset_for_timestamp(log, LONG_MAX, max_offset=3)[:2] == (LONG_MAX, 1)
    assert offset_of_max_timestamp(log, 3)[:2] == (LONG_MAX, 1)


def test_clock_moving_backwards_does_not_lower_watermark(open_scheduled_log, clock):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 1000)
    log.delivery.advance(NOW + 1250)
    clock.wall_ms -= 3_600_000
    assert not log.delivery.advance(clock.now_ms())
    assert delivery_state(log) == (1, None)
    append(log, timestamp=NOW)
    assert delivery_state(log) == (1, NOW)


def test_increased_uncertainty_applies_to_pending_batches(open_scheduled_log):
    log = open_scheduled_log()
    for delay in (1000, 2000):
        append(log, timestamp=NOW + delay)
    log.delivery.advance(NOW + 1250)
    log.config = replace(log.config, delivery_clock_uncertainty_ms=5000)
    assert delivery_state(log) == (1, NOW + 2000)
    assert not log.delivery.advance(NOW + 6999)
    assert log.delivery.advance(NOW + 7000)


def test_unbounded_uncertainty_releases_nothing(open_scheduled_log):
    log = open_scheduled_log(delivery_clock_uncertainty_ms=LONG_MAX)
    append(log, timestamp=-1)
    assert not log.delivery.advance(1 << 62)
    assert delivery_state(log) == (0, -1)


def test_marker_is_scheduled_by_its_write_time(open_scheduled_log):
    log = open_scheduled_log(delivery_max_delay_ms=0, delivery_schedule_monotonic=True)
    log.append(
        batch(1, timestamp=NOW - 1000, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True),
        leader_epoch=0,
    )
    append_marker(log, 7, is_abort=False)
    assert delivery_state(log) == (1, NOW)
    assert log.delivery.advance(NOW + UNCERTAINTY_MS)
    assert delivery_state(log) == (2, None)


# --- lateness ---


def test_lateness_is_reported_for_batches_observed_as_pending(open_scheduled_log):
    log = open_scheduled_log()
    lateness_samples: list[int] = []
    log._state.stats.observe_delivery_lateness = lateness_samples.append
    append(log, timestamp=NOW - 5000)
    for delay in (1000, 400, 0, -UNCERTAINTY_MS, 1000, 9000):
        append(log, timestamp=NOW + delay)
    assert log.delivery.advance(NOW + 1300)
    assert lateness_samples == [50, 650, 1050, 50], "batches that were already due are not reported"
    append(log, timestamp=NOW + 1000)
    del lateness_samples[:]
    log.delivery.advance(NOW + 9250)
    assert lateness_samples == [0]


def test_lateness_is_not_reported_for_batches_due_at_startup(open_scheduled_log):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 1000)
    log.close()
    log = open_scheduled_log(clean=True, high_watermark=1)
    lateness_samples: list[int] = []
    log._state.stats.observe_delivery_lateness = lateness_samples.append
    log.delivery.advance(NOW + 5000)
    assert (log.delivery.watermark, lateness_samples) == (1, [])


def test_lateness_is_not_reported_for_markers(open_scheduled_log):
    log = open_scheduled_log()
    lateness_samples: list[int] = []
    log._state.stats.observe_delivery_lateness = lateness_samples.append
    append(log, timestamp=NOW + 500)
    log.append(
        batch(1, timestamp=NOW + 5000, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True),
        leader_epoch=0,
    )
    append_marker(log, 7, is_abort=False)
    assert log.delivery.advance(NOW + 5000 + UNCERTAINTY_MS)
    assert delivery_state(log) == (3, None)
    assert lateness_samples == [4500, 0]


# --- truncation and log start offset ---


def test_truncation_lowers_watermark_and_clears_pending_batch(open_scheduled_log):
    log = open_scheduled_log()
    for delay in (-UNCERTAINTY_MS, -UNCERTAINTY_MS, 1000):
        append(log, timestamp=NOW + delay)
    log.truncate_to(2)
    assert delivery_state(log) == (2, None) and not log.delivery.is_lagging
    append(log, timestamp=NOW - UNCERTAINTY_MS)
    assert delivery_state(log) == (3, None)
    log.truncate_to(1)
    assert delivery_state(log) == (1, None)
    append(log, timestamp=NOW + 1000)
    assert delivery_state(log) == (1, NOW + 1000)


def test_remaining_pending_batch_is_found_after_truncation(open_scheduled_log):
    log = open_scheduled_log()
    for delay in (1000, 2000):
        append(log, timestamp=NOW + delay)
    log.truncate_to(1)
    assert log.delivery.is_lagging
    assert not log.delivery.advance(NOW)
    assert delivery_state(log) == (0, NOW + 1000)


def test_full_truncation_resets_watermark(open_scheduled_log):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 1000)
    log.truncate_fully_and_start_at(10)
    assert delivery_state(log) == (10, None) and not log.delivery.is_lagging
    append(log, timestamp=NOW - UNCERTAINTY_MS)
    log.truncate_fully_and_start_at(4)
    assert delivery_state(log) == (4, None)


def test_truncation_within_batch_sets_watermark_to_log_end(open_scheduled_log):
    log = open_scheduled_log()
    append(log, 3, timestamp=NOW - 10_000)
    append(log, 3, timestamp=NOW - 10_000)
    log.truncate_to(5)
    assert delivery_state(log) == (5, None) and log.log_end_offset == 5
    append(log, timestamp=NOW + 1000)
    assert delivery_state(log) == (5, NOW + 1000)
    log.truncate_to(5)
    log.close()
    assert not log.delivery.advance(NOW), "a closed log is not read"


def test_log_start_offset_raises_watermark(open_scheduled_log):
    log = open_scheduled_log()
    for delay in (1000, 2000, 3000):
        append(log, timestamp=NOW + delay)
    log.increment_log_start_offset(1)
    assert delivery_state(log) == (1, None) and log.delivery.is_lagging
    log.delivery.advance(NOW)
    assert delivery_state(log) == (1, NOW + 2000)


def test_initial_watermark_is_log_start_offset_within_batch(open_scheduled_log):
    log = open_scheduled_log()
    append(log, 5, timestamp=NOW - 10_000)
    append(log, timestamp=NOW + 1000)
    log.increment_log_start_offset(3)
    log.close()
    log = open_scheduled_log(clean=True, log_start_offset=3, high_watermark=6)
    assert delivery_state(log) == (3, None)
    assert log.delivery.advance(NOW)
    assert delivery_state(log) == (5, NOW + 1000)


# --- retention ---


def test_retention_keeps_pending_segments(open_scheduled_log, caplog):
    log = open_scheduled_log(segment_bytes=200, retention_bytes=0)
    for delay in (-UNCERTAINTY_MS, -UNCERTAINTY_MS, 86_400_000, -UNCERTAINTY_MS, 172_800_000):
        append(log, timestamp=NOW + delay, value=b"v" * 100)
    assert log.segment_count == 5
    assert run_retention(log, NOW) == 2
    assert (log.log_start_offset, log.segment_count) == (2, 3)
    assert not caplog.records, "future timestamps are expected on a scheduled topic"
    log.delivery.advance(NOW + 86_400_000 + UNCERTAINTY_MS)
    assert run_retention(log, NOW + 86_400_000 + UNCERTAINTY_MS) == 2
    log.delivery.advance(NOW + 172_800_000 + UNCERTAINTY_MS)
    assert run_retention(log, NOW + 172_800_000 + UNCERTAINTY_MS) == 1
    assert log.log_start_offset == log.log_end_offset == 5


def test_retention_does_not_roll_active_segment_with_pending_batch(open_scheduled_log):
    log = open_scheduled_log(retention_ms=1000)
    append(log, timestamp=NOW - 20_000)
    append(log, timestamp=NOW - 1000)
    log.config = replace(log.config, delivery_clock_uncertainty_ms=15_000)
    append(log, timestamp=NOW - 14_000)
    assert delivery_state(log) == (2, NOW - 14_000)
    assert run_retention(log, NOW + 999) == 0
    log.delivery.advance(NOW + 1000)
    assert run_retention(log, NOW + 1000) == 1


def test_consumable_end_offset_is_minimum_of_both_watermarks(open_scheduled_log):
    log = open_scheduled_log()
    log.append(batch(timestamp=NOW - UNCERTAINTY_MS), leader_epoch=0)
    log.append(batch(timestamp=NOW + 1000), leader_epoch=0)
    assert log.consumable_end_offset == 0
    log.advance_high_watermark(2)
    assert log.consumable_end_offset == 1


def test_scheduled_log_ignores_compact_policy():
    config = LogConfig(cleanup_policy=frozenset({"compact"}), max_compaction_lag_ms=5, delivery_mode="scheduled")
    assert not config.is_compact and config.max_segment_ms == config.segment_ms
    assert replace(config, delivery_mode="immediate").is_compact


def test_scheduled_log_accepts_null_keys_despite_compact_policy(open_scheduled_log):
    log = open_scheduled_log(cleanup_policy=frozenset({"compact"}))
    log.append(build_batch([(None, b"v", (), NOW)]), leader_epoch=0)
    assert log.log_end_offset == 1


# --- restarts, delivery mode changes and log directory moves ---


def test_restart_recomputes_watermark(open_scheduled_log):
    log = open_scheduled_log(segment_bytes=200)
    for delay in (-UNCERTAINTY_MS, 1000, -UNCERTAINTY_MS, 5000):
        append(log, timestamp=NOW + delay, value=b"v" * 100)
    log.delivery.advance(NOW + 1250)
    assert delivery_state(log) == (3, NOW + 5000)
    log.close()
    for clean in (True, False):
        log = open_scheduled_log(segment_bytes=200, clean=clean, high_watermark=4)
        assert delivery_state(log) == (0, None) and log.delivery.is_lagging
        assert log.delivery.advance(NOW + 1250)
        assert delivery_state(log) == (3, NOW + 5000)
        log.close()
    log = open_scheduled_log(segment_bytes=200, clean=True, high_watermark=4)
    log.delivery.advance(NOW + 1249)
    assert delivery_state(log) == (1, NOW + 1000)


def test_enabling_scheduled_mode_hides_pending_batches(open_log):
    log = open_log(message_timestamp_after_max_ms=LONG_MAX)
    for delay in (-UNCERTAINTY_MS, 5000, -UNCERTAINTY_MS):
        append(log, timestamp=NOW + delay)
    log.config = replace(log.config, delivery_mode="scheduled")
    log.delivery.advance(NOW)
    assert delivery_state(log) == (1, NOW + 5000)


def test_released_batches_stay_released_across_mode_changes(open_scheduled_log):
    log = open_scheduled_log()
    for delay in (1000, 5000):
        append(log, timestamp=NOW + delay)
    log.delivery.advance(NOW + 1250)
    log.config = replace(log.config, delivery_mode="immediate")
    assert log.delivery is None
    append(log, timestamp=NOW + 1000)
    log.config = replace(log.config, delivery_mode="scheduled")
    log.delivery.advance(NOW)
    assert delivery_state(log) == (1, NOW + 5000)


@pytest.mark.parametrize("cut", [PartitionLog.truncate_to, PartitionLog.truncate_fully_and_start_at])
def test_truncation_in_immediate_mode_lowers_released_offset(open_scheduled_log, cut):
    log = open_scheduled_log()
    append(log, timestamp=NOW - UNCERTAINTY_MS)
    log.config = replace(log.config, delivery_mode="immediate")
    cut(log, 0)
    append(log, timestamp=NOW + 1000)
    log.config = replace(log.config, delivery_mode="scheduled")
    log.delivery.advance(NOW)
    assert delivery_state(log) == (0, NOW + 1000)


def test_unrelated_config_change_keeps_tracker(open_scheduled_log):
    log = open_scheduled_log()
    append(log, timestamp=NOW + 1000)
    before = log.delivery
    log.config = replace(log.config, retention_ms=5)
    assert log.delivery is before and delivery_state(log) == (0, NOW + 1000)


@pytest.fixture
def move_log(fs, clock, rng, tmp_path):
    """Return a function that copies a log to another directory and promotes the copy."""

    def move(log: PartitionLog) -> PartitionLog:
        target = PartitionLog.open(fs, clock, rng, str(tmp_path / "other"), TP, LogConfig())
        copy = LogCopier(log, target)
        while not copy.is_complete:
            step = copy.plan(1 << 20, should_flush=True)
            while step.run_chunk():
                pass
            copy.on_step_completed(step)
        copy.close()
        target.config = log.config
        target.inherit_from(log)
        return target

    return move


def test_log_dir_move_preserves_watermark(open_scheduled_log, move_log):
    log = open_scheduled_log(delivery_schedule_monotonic=True)
    for delay in (1000, 5000):
        append(log, timestamp=NOW + delay)
    log.delivery.advance(NOW + 1250)
    target = move_log(log)
    assert delivery_state(target) == (1, NOW + 5000)
    assert target.delivery.advance(NOW + 5250)
    assert delivery_state(target) == (2, None)
    with pytest.raises(InvalidTimestamp):
        append(target, timestamp=NOW)


def test_log_dir_move_in_immediate_mode_preserves_released_offset(open_scheduled_log, move_log):
    log = open_scheduled_log()
    for delay in (1000, 5000):
        append(log, timestamp=NOW + delay)
    log.delivery.advance(NOW + 1250)
    log.config = replace(log.config, delivery_mode="immediate")
    target = move_log(log)
    target.config = replace(log.config, delivery_mode="scheduled")
    target.delivery.advance(NOW)
    assert delivery_state(target) == (1, NOW + 5000)
