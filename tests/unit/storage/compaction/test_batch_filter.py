"""Tests for batch retention rules and transaction tracking."""

import pytest

from odradek.protocol.records.batch import CONTROL_BIT, DELETE_HORIZON_BIT, HEADER, TRANSACTIONAL_BIT
from odradek.protocol.records.control import ControlRecordType
from odradek.storage.compaction.batch_filter import BatchFilter, BatchRetention, CleanedTransactionMetadata
from odradek.storage.compaction.task import LastRecord
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.txn_index import AbortedTxn

NOW = 1000
END = 100


def batch(base: int, producer: int = -1, *, attributes: int = 0, last_delta: int = 0, **fields) -> BatchView:
    values = {"magic": 2, "base_timestamp": 0, "epoch": 0} | fields
    header = HEADER.pack(
        base,
        100,
        0,
        values["magic"],
        0,
        attributes,
        last_delta,
        values["base_timestamp"],
        0,
        producer,
        values["epoch"],
        0,
        1,
    )
    return BatchView(header)


def data(base: int, producer: int, **fields) -> BatchView:
    return batch(base, producer, attributes=TRANSACTIONAL_BIT, **fields)


def marker(base: int, producer: int, *, horizon: int | None = None, **fields) -> BatchView:
    attributes = TRANSACTIONAL_BIT | CONTROL_BIT | (0 if horizon is None else DELETE_HORIZON_BIT)
    return batch(base, producer, attributes=attributes, base_timestamp=horizon or 0, **fields)


def make_filter(transactions: CleanedTransactionMetadata | None = None, *producers: LastRecord) -> BatchFilter:
    return BatchFilter(transactions or CleanedTransactionMetadata([]), producers, now_ms=NOW, upper_bound_offset=END)


def check_retention(
    batch_filter: BatchFilter, header: BatchView, control_type: int | None = None, legacy: bool = False
):
    return batch_filter.check_batch_retention(header, control_type, retain_legacy_tombstones=legacy)


# --- transactions ---


def test_aborted_batches_are_identified():
    transactions = CleanedTransactionMetadata([AbortedTxn(7, 10, 20, 21)])
    assert not transactions.on_batch_read(data(5, 7))
    assert transactions.on_batch_read(data(10, 7))
    assert not transactions.on_batch_read(data(11, 8))
    assert not transactions.on_batch_read(batch(12, 7))
    assert transactions.on_batch_read(data(13, 7))
    assert not transactions.on_control_batch_read(marker(20, 7), ControlRecordType.ABORT)
    assert not transactions.on_batch_read(data(21, 7))


def test_batch_is_matched_to_aborted_transaction_by_last_offset():
    transactions = CleanedTransactionMetadata([AbortedTxn(7, 12, 20, 21)])
    assert transactions.on_batch_read(data(10, 7, last_delta=5))


def test_abort_marker_with_data_retains_index_entry():
    txn = AbortedTxn(7, 10, 20, 21)
    transactions = CleanedTransactionMetadata([txn])
    transactions.on_batch_read(data(10, 7))
    assert not transactions.on_control_batch_read(marker(20, 7), ControlRecordType.ABORT)
    assert transactions.retained_aborted_txns == [txn]


def test_abort_marker_without_data_is_discardable_and_unindexed():
    transactions = CleanedTransactionMetadata([AbortedTxn(7, 10, 20, 21)])
    assert transactions.on_control_batch_read(marker(20, 7), ControlRecordType.ABORT)
    assert transactions.retained_aborted_txns == []
    assert CleanedTransactionMetadata([]).on_control_batch_read(marker(20, 7), ControlRecordType.ABORT)


def test_commit_marker_without_data_is_discardable():
    transactions = CleanedTransactionMetadata([])
    transactions.on_batch_read(data(1, 7))
    assert not transactions.on_control_batch_read(marker(2, 7), ControlRecordType.COMMIT)
    assert transactions.on_control_batch_read(marker(3, 7), ControlRecordType.COMMIT)


def test_other_control_batches_are_discardable_only_if_empty():
    transactions = CleanedTransactionMetadata([])
    assert not transactions.on_control_batch_read(marker(1, -1), ControlRecordType.LEADER_CHANGE)
    assert not transactions.on_control_batch_read(marker(1, -1), 99)
    assert transactions.on_control_batch_read(marker(1, 7), None)


def test_duplicate_aborted_transactions_are_deduplicated():
    txn = AbortedTxn(7, 10, 20, 21)
    transactions = CleanedTransactionMetadata([txn, txn])
    transactions.on_batch_read(data(10, 7))
    transactions.on_control_batch_read(marker(20, 7), ControlRecordType.ABORT)
    assert not transactions.on_batch_read(data(21, 7))


# --- batches ---


def test_data_is_filtered_and_aborted_data_dropped():
    batch_filter = make_filter(CleanedTransactionMetadata([AbortedTxn(7, 10, 20, 21)]))
    assert check_retention(batch_filter, batch(1)).retention is BatchRetention.FILTER
    assert check_retention(batch_filter, data(10, 7)).retention is BatchRetention.DROP_ALL


@pytest.mark.parametrize(("horizon", "is_retained"), [(None, True), (NOW + 1, True), (NOW, False), (NOW - 1, False)])
def test_tombstones_are_retained_until_delete_horizon(horizon, is_retained):
    attributes = 0 if horizon is None else DELETE_HORIZON_BIT
    header = batch(1, attributes=attributes, base_timestamp=horizon or 0)
    assert check_retention(make_filter(), header).retain_tombstones is is_retained


def test_discardable_marker_gets_delete_horizon_then_expires():
    first = check_retention(make_filter(), marker(1, 7), ControlRecordType.COMMIT)
    assert (first.retention, first.needs_delete_horizon) == (BatchRetention.KEEP_ALL, True)
    waiting = check_retention(make_filter(), marker(1, 7, horizon=NOW + 1), ControlRecordType.COMMIT)
    assert (waiting.retention, waiting.needs_delete_horizon) == (BatchRetention.KEEP_ALL, False)
    assert (
        check_retention(make_filter(), marker(1, 7, horizon=NOW), ControlRecordType.COMMIT).retention
        is BatchRetention.DROP_ALL
    )


def test_marker_with_data_is_retained_past_delete_horizon():
    batch_filter = make_filter()
    check_retention(batch_filter, data(1, 7))
    decision = check_retention(batch_filter, marker(2, 7, horizon=NOW - 1), ControlRecordType.COMMIT)
    assert (decision.retention, decision.needs_delete_horizon) == (BatchRetention.KEEP_ALL, False)


def test_last_batch_of_active_producer_is_retained_empty():
    batch_filter = make_filter(None, LastRecord(7, 3, 15))
    assert check_retention(batch_filter, batch(10, 7, last_delta=5, epoch=3)).retain_empty
    assert not check_retention(batch_filter, batch(10, 7, last_delta=4, epoch=3)).retain_empty
    assert not check_retention(batch_filter, batch(10, 8, last_delta=5)).retain_empty
    assert not check_retention(batch_filter, marker(16, 7, epoch=3), ControlRecordType.COMMIT).retain_empty


def test_marker_with_latest_producer_epoch_is_retained_empty():
    batch_filter = make_filter(None, LastRecord(7, 3, -1))
    assert check_retention(batch_filter, marker(10, 7, epoch=3, horizon=NOW), ControlRecordType.COMMIT).retain_empty
    assert not check_retention(batch_filter, marker(10, 7, epoch=2, horizon=NOW), ControlRecordType.COMMIT).retain_empty
    assert not check_retention(batch_filter, data(10, 7, epoch=3)).retain_empty


def test_last_batch_of_cleanable_range_is_retained_empty():
    assert check_retention(make_filter(), batch(90, last_delta=9)).retain_empty
    assert not check_retention(make_filter(), batch(90, last_delta=8)).retain_empty


def test_legacy_messages_use_legacy_tombstone_flag():
    header = batch(99, magic=1, attributes=TRANSACTIONAL_BIT | DELETE_HORIZON_BIT)
    for flag in (True, False):
        result = check_retention(make_filter(), header, legacy=flag)
        assert (result.retention, result.retain_tombstones) == (BatchRetention.FILTER, flag)
        assert not result.retain_empty and not result.needs_delete_horizon
