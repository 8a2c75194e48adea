"""Aborted transaction lookup, verification and transaction state across restarts."""

from __future__ import annotations

import pytest

from odradek.storage.errors import InvalidTxnState
from odradek.storage.producers.state import DEFAULT_PRODUCER_ID_EXPIRATION_MS
from odradek.storage.producers.verification import VerificationRequest
from odradek.storage.types import AppendOrigin
from tests.support.sim.logs import append, append_marker, batch

BATCH_SIZE = len(batch())


def write(log, producer_id, count=1, *, sequence=0):
    """Append one-record batches to the open transaction of a producer."""
    for number in range(sequence, sequence + count):
        append(log, producer_id=producer_id, producer_epoch=0, base_sequence=number, is_transactional=True)


def read_aborted(log, offset, *, max_bytes=1 << 20):
    """Read from an offset and return the batch count and the aborted transactions."""
    result = log.read(offset, max_bytes=max_bytes, max_offset=log.last_stable_offset, min_one_batch=True)
    aborted_txns = log.transactions.collect_aborted_for_fetch(offset, result)
    if result.region is not None:
        result.region.release()
    return result.size // BATCH_SIZE, aborted_txns


def append_two_aborted_transactions(log):
    """Append two aborted transactions, each followed by a non-transactional batch.

    Producer 1 writes offsets 0-1 and aborts at 2. Producer 2 writes offsets 4-5 and aborts at 6.
    """
    write(log, 1, 2)
    append_marker(log, 1, is_abort=True)
    append(log)
    write(log, 2, 2)
    append_marker(log, 2, is_abort=True)
    append(log)


@pytest.mark.parametrize(
    "options", [{}, {"segment_bytes": 3 * BATCH_SIZE}, {"segment_bytes": 2 * BATCH_SIZE}, {"preallocate": True}]
)
def test_read_returns_only_overlapping_aborted_transactions(open_log, options):
    log = open_log(**options)
    append_two_aborted_transactions(log)
    size = BATCH_SIZE + 20  # fits exactly one batch
    first, second = (1, 0), (2, 4)
    aborted_txns = [read_aborted(log, offset, max_bytes=size)[1] for offset in range(8)]
    assert aborted_txns == [[first], [first], [first], [], [second], [second], [second], []]


def test_aborted_transactions_are_ordered_by_first_offset(open_log):
    log = open_log()
    write(log, 1)
    write(log, 2)
    append_marker(log, 2, is_abort=True)
    append_marker(log, 1, is_abort=True)
    assert read_aborted(log, 0)[1] == [(1, 0), (2, 1)]
    assert read_aborted(log, 3)[1] == [(1, 0)]


def test_empty_read_has_no_aborted_transactions(open_log):
    log = open_log()
    append_two_aborted_transactions(log)
    write(log, 3)
    assert read_aborted(log, log.last_stable_offset) == (0, [])


def test_committed_and_ongoing_transactions_are_not_listed(open_log):
    log = open_log()
    write(log, 1)
    append_marker(log, 1, is_abort=False)
    write(log, 2)
    assert read_aborted(log, 0)[1] == []
    assert log.last_stable_offset == 2


@pytest.mark.parametrize("clean", [True, False])
def test_ongoing_transaction_survives_restart(open_log, clean):
    log = open_log()
    append(log)
    write(log, 5)
    append(log)
    log.close() if clean else log.flush()
    reopened_log = open_log(clean=clean, high_watermark=3)
    assert (reopened_log.last_stable_offset, reopened_log.high_watermark) == (1, 3)
    reopened_log.transactions.require_verification()
    assert reopened_log.transactions.has_ongoing_transaction(5, 0)
    assert reopened_log.transactions.maybe_start_verification(VerificationRequest(5, 0, 1, False)) is None
    write(reopened_log, 5, sequence=1)
    append_marker(reopened_log, 5, is_abort=False)
    reopened_log.advance_high_watermark(reopened_log.log_end_offset)
    assert reopened_log.last_stable_offset == reopened_log.log_end_offset


def producer_ids(log):
    return {entry.producer_id for entry in log.active_producers()}


@pytest.mark.parametrize("clean", [True, False])
def test_restart_expires_idle_producers_without_ongoing_transaction(open_log, clock, clean):
    def write_at(timestamp, producer_id, **fields):
        append(log, timestamp=timestamp, producer_id=producer_id, producer_epoch=0, base_sequence=0, **fields)

    log = open_log()
    expired_ms = clock.now_ms() - DEFAULT_PRODUCER_ID_EXPIRATION_MS
    write_at(expired_ms, 5)
    write_at(expired_ms + 1, 6)
    write_at(expired_ms, 7, is_transactional=True)
    assert producer_ids(log) == {5, 6, 7}
    log.close() if clean else log.flush()
    assert producer_ids(open_log(clean=clean)) == {6, 7}


def test_guard_applies_only_within_its_context(open_log):
    log = open_log()
    log.transactions.require_verification()
    guard = log.transactions.maybe_start_verification(VerificationRequest(5, 0, 0, False))
    with pytest.raises(InvalidTxnState):
        write(log, 5)
    with log.transactions.use_guard(guard):
        write(log, 5)
    append_marker(log, 5, is_abort=True)
    with pytest.raises(InvalidTxnState), log.transactions.use_guard(guard):
        write(log, 5, sequence=1)
    with pytest.raises(InvalidTxnState):
        write(log, 5, sequence=1)
    assert log.log_end_offset == 2


def test_rejected_append_keeps_guard_valid(open_log):
    log = open_log()
    log.transactions.require_verification()
    guard = log.transactions.maybe_start_verification(VerificationRequest(5, 0, 0, False))
    corrupt = batch(producer_id=5, producer_epoch=0, base_sequence=0, is_transactional=True)
    corrupt[-1] ^= 1
    with pytest.raises(Exception, match="CRC"), log.transactions.use_guard(guard):
        log.append(corrupt, leader_epoch=0, origin=AppendOrigin.CLIENT)
    with log.transactions.use_guard(guard):
        write(log, 5)
    assert log.transactions.has_ongoing_transaction(5, 0)
