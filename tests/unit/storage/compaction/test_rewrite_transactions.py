"""Tests for removing aborted data and obsolete transaction markers during compaction."""

from dataclasses import replace

import pytest

from odradek.protocol.records.batch import DELETE_HORIZON_BIT
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import ControlRecordType, build_marker, encode_control_key
from odradek.storage.types import AppendOrigin
from tests.support.sim.compaction import clean
from tests.unit.storage.compaction.conftest import COMPACT
from tests.unit.storage.compaction.test_rewrite import headers, offsets_keys_values


@pytest.fixture
def end_transaction(clock):
    """Append the marker of a transaction."""

    def end_(log, producer_id, *, is_abort, epoch=0, roll=False):
        marker = build_marker(
            is_abort=is_abort,
            producer_id=producer_id,
            producer_epoch=epoch,
            coordinator_epoch=0,
            timestamp=clock.now_ms(),
        )
        offset = log.append(marker, leader_epoch=0, origin=AppendOrigin.COORDINATOR).base_offset
        log.advance_high_watermark(log.log_end_offset)
        if roll:
            log.roll()
        return offset

    return end_


@pytest.fixture
def append_transactional(put):
    """Append transactional records, tracking the sequence number of each producer."""
    sequences: dict[int, int] = {}

    def transact_(log, producer_id, *records, epoch=0, roll=False):
        first = sequences.get(producer_id, 0)
        sequences[producer_id] = first + len(records)
        return put(
            log,
            *records,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=first,
            is_transactional=True,
            roll=roll,
        )

    return transact_


def test_aborted_data_is_removed_and_marker_two_passes_later(
    open_log, put, append_transactional, end_transaction, fs, clock
):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    append_transactional(log, 7, (b"a", b"1"), roll=True)
    append_transactional(log, 7, (b"b", b"1"))
    end_transaction(log, 7, is_abort=True)
    put(log, (b"a", b"0"), roll=True)
    append_transactional(log, 7, (b"y", b"1"))
    end_transaction(log, 7, is_abort=False, roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert [key for _, key, _ in offsets_keys_values(log)] == [b"a", b"y", b"z"]
    assert log.transactions.collect_aborted(0, 10) == [(7, 0)]
    assert [header.base_offset for header in headers(log)] == [2, 3, 4, 5, 6]
    clean(log, fs, clock)
    assert log.transactions.collect_aborted(0, 10) == []
    assert headers(log)[0].attributes & DELETE_HORIZON_BIT
    clean(log, fs, clock)
    assert [header.base_offset for header in headers(log)] == [3, 4, 5, 6]
    assert log.last_stable_offset == log.log_end_offset


def test_aborted_values_supersede_nothing(open_log, put, append_transactional, end_transaction, fs, clock):
    log = open_log()
    put(log, (b"a", b"kept"), roll=True)
    append_transactional(log, 7, (b"a", b"aborted"), roll=True)
    end_transaction(log, 7, is_abort=True, roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert offsets_keys_values(log) == [(0, b"a", b"kept"), (3, b"z", b"z")]


def test_abort_marker_in_active_segment_identifies_aborted_data(
    open_log, put, append_transactional, end_transaction, fs, clock
):
    log = open_log()
    put(log, (b"a", b"kept"))
    append_transactional(log, 7, (b"a", b"aborted"), roll=True)
    end_transaction(log, 7, is_abort=True)
    clean(log, fs, clock)
    assert offsets_keys_values(log) == [(0, b"a", b"kept")]
    assert log.transactions.collect_aborted(0, 3) == [(7, 1)]


def test_checkpoint_inside_aborted_transaction_still_removes_its_data(
    open_log, put, append_transactional, end_transaction, fs, clock
):
    log = open_log()
    put(log, (b"a", b"kept"))
    append_transactional(log, 7, (b"x", b"aborted"), roll=True)
    append_transactional(log, 7, (b"a", b"aborted"))
    end_transaction(log, 7, is_abort=True, roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock, checkpoint=2)
    assert offsets_keys_values(log) == [(0, b"a", b"kept"), (4, b"z", b"z")]


def test_interleaved_transactions_are_tracked_separately(
    open_log, put, append_transactional, end_transaction, fs, clock
):
    log = open_log()
    append_transactional(log, 1, (b"a", b"aborted"))
    append_transactional(log, 2, (b"a", b"committed"), roll=True)
    append_transactional(log, 1, (b"b", b"aborted"))
    end_transaction(log, 2, is_abort=False)
    append_transactional(log, 2, (b"b", b"aborted too"), roll=True)
    end_transaction(log, 1, is_abort=True)
    append_transactional(log, 1, (b"c", b"committed"))
    end_transaction(log, 2, is_abort=True)
    end_transaction(log, 1, is_abort=False, roll=True)
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert [(key, value) for _, key, value in offsets_keys_values(log)] == [
        (b"a", b"committed"),
        (b"c", b"committed"),
        (b"z", b"z"),
    ]
    assert log.transactions.collect_aborted(0, 10) == [(1, 0), (2, 4)]


def test_marker_with_latest_producer_epoch_is_retained(open_log, put, append_transactional, end_transaction, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    append_transactional(log, 7, (b"a", b"1"))
    end_transaction(log, 7, is_abort=False, epoch=1, roll=True)
    put(log, (b"a", b"2"), roll=True)
    put(log, (b"z", b"z"))
    for _ in range(4):
        clean(log, fs, clock)
    assert [(header.base_offset, header.is_control, header.record_count) for header in headers(log)] == [
        (1, True, 0),
        (2, False, 1),
        (3, False, 1),
    ]
    assert headers(log)[0].producer_epoch == 1


def test_unknown_control_records_are_retained(open_log, put, fs, clock):
    log = open_log(replace(COMPACT, delete_retention_ms=0))
    key = encode_control_key(ControlRecordType.LEADER_CHANGE)
    batch = build_batch([(key, b"some value")], timestamp=clock.now_ms(), is_control=True)
    log.append(batch, leader_epoch=0, origin=AppendOrigin.RAFT)
    put(log, (b"a", b"1"), roll=True)
    put(log, (b"z", b"z"))
    for _ in range(3):
        clean(log, fs, clock)
    assert [header.base_offset for header in headers(log)] == [0, 1, 2]
