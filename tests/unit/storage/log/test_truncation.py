"""Truncation removes all state at and above the target offset and preserves the rest."""

import pytest

from odradek.protocol.records.control import build_marker
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import (
    NOW,
    append,
    append_marker,
    batch,
    batch_headers,
    offset_of_max_timestamp,
    read_base_offsets,
)
from tests.unit.storage.log.test_loader import SMALL_SEGMENTS, assert_log_intact, crash


def test_truncation_removes_batches_epochs_and_producer_state(open_log):
    log = open_log(**SMALL_SEGMENTS)
    log.assign_epoch(0)
    for n in range(18):
        append(log, timestamp=NOW + n)
    log.assign_epoch(1)
    for sequence in range(17):
        append(log, producer_id=3, producer_epoch=0, base_sequence=sequence, timestamp=NOW + 18 + sequence, epoch=1)
    read_base_offsets(log)
    assert log.truncate_to(20)
    assert_log_intact(log, 20)
    assert log.epoch_entries() == [(0, 0), (1, 18)]
    assert not append(log, producer_id=3, producer_epoch=0, base_sequence=2, timestamp=NOW + 20, epoch=1).is_duplicate
    assert_log_intact(log, 21)
    assert not log.truncate_to(21)
    log.truncate_to(5)
    assert log.epoch_entries() == [(0, 0)]
    assert_log_intact(log, 5)
    log.truncate_fully_and_start_at(50)
    assert (log.log_start_offset, log.log_end_offset, log.high_watermark, log.recovery_point) == (50, 50, 50, 50)
    assert append(log).base_offset == 50
    crash(log)
    assert open_log(log_start_offset=50, **SMALL_SEGMENTS).log_end_offset == 51


def test_truncation_recomputes_last_stable_offset(open_log):
    log = open_log()
    fields = {"producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    append(log, producer_id=1, **fields)
    append_marker(log, 1, is_abort=False)
    append(log, 2)
    log.truncate_to(3)
    assert (log.high_watermark, log.last_stable_offset) == (3, 3)


@pytest.mark.parametrize(("offset", "stable"), [(4, 1), (3, 1), (2, 1)])
def test_unreplicated_transaction_stays_unstable_after_truncation(open_log, offset, stable):
    log = open_log()
    append(log)
    log.append(batch(producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True), leader_epoch=0)
    marker = build_marker(is_abort=False, producer_id=1, producer_epoch=0, coordinator_epoch=0, timestamp=NOW)
    log.append(bytes(marker), leader_epoch=0, origin=AppendOrigin.COORDINATOR)
    log.roll()  # the snapshot taken here does not record the marker's offset
    log.append(batch(2), leader_epoch=0)
    log.advance_high_watermark(2)
    assert log.last_stable_offset == 1
    log.truncate_to(offset)
    assert log.last_stable_offset == stable


def test_truncation_removes_later_aborted_transactions(open_log):
    log = open_log()
    fields = {"producer_id": 1, "producer_epoch": 0, "is_transactional": True}
    for n in range(2):
        append(log, base_sequence=n, **fields)
        append_marker(log, 1, is_abort=True)
    assert log.transactions.collect_aborted(0, 4) == [(1, 0), (1, 2)]
    log.truncate_to(3)
    assert log.transactions.collect_aborted(0, 3) == [(1, 0)]
    append_marker(log, 1, is_abort=False)
    assert log.transactions.collect_aborted(0, 4) == [(1, 0)]


@pytest.mark.parametrize("truncate", [PartitionLog.truncate_to, PartitionLog.truncate_fully_and_start_at])
def test_truncation_clears_position_cache(open_log, truncate):
    log = open_log()
    append(log, 4)
    append(log)
    for offset in range(5):
        log.read(offset, max_bytes=1, max_offset=5, min_one_batch=True).region.release()
    truncate(log, 4)
    append(log, 2, value=b"other" * 50)
    for offset in (4, 5):
        result = log.read(offset, max_bytes=1, max_offset=6, min_one_batch=True)
        assert [header.base_offset for header in batch_headers(result.region.read())] == [4]
        result.region.release()


def test_truncation_truncates_unloaded_indexes(open_log):
    log = open_log()
    append(log, timestamp=NOW + 1000)
    log.roll()
    log.close()
    log = open_log(clean=True, high_watermark=1)
    log.truncate_to(0)
    append(log, timestamp=NOW)
    assert offset_of_max_timestamp(log, 1)[:2] == (NOW, 0)
