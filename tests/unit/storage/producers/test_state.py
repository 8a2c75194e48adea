"""Idempotence and transaction state of one partition, matching Kafka's behaviour."""

import pytest

from odradek.protocol.records.batch import MAX_SEQUENCE, parse_header
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker, parse_marker
from odradek.storage.errors import (
    InvalidProducerEpoch,
    InvalidTxnState,
    OutOfOrderSequence,
    TransactionCoordinatorFenced,
)
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager
from odradek.storage.types import AppendOrigin, TopicPartition

PID = 7


class FakeLog:
    """Drives a `ProducerStateManager` as the log does: check, then append."""

    def __init__(self) -> None:
        self.state = ProducerStateManager(TopicPartition("orders", 0))
        self.end = 0

    def append(self, sequence, count=1, *, epoch=0, pid=PID, txn=False, origin=AppendOrigin.CLIENT, timestamp=1000):
        batch = build_batch(
            [(b"k", b"v")] * count,
            base_offset=self.end,
            timestamp=timestamp,
            producer_id=pid,
            producer_epoch=epoch,
            base_sequence=sequence,
            is_transactional=txn,
        )
        header = parse_header(batch)
        duplicate = self.state.check(header, origin)
        if duplicate is not None:
            return duplicate
        self.state.append(header)
        self.end = header.next_offset
        return header.base_offset

    def end_transaction(self, *, abort=False, epoch=0, pid=PID, coordinator_epoch=0, origin=AppendOrigin.COORDINATOR):
        batch = build_marker(
            is_abort=abort,
            producer_id=pid,
            producer_epoch=epoch,
            coordinator_epoch=coordinator_epoch,
            timestamp=2000,
            base_offset=self.end,
        )
        header = parse_header(batch)
        marker = parse_marker(batch)
        assert self.state.check(header, origin, marker) is None
        completed = self.state.append(header, marker)
        self.end = header.next_offset
        return completed


@pytest.fixture
def log():
    return FakeLog()


def test_retried_batch_is_duplicate(log):
    assert log.append(0, 10) == 0
    assert log.append(10, 5) == 10
    duplicate = log.append(0, 10, timestamp=5)
    assert (duplicate.first_offset, duplicate.last_offset, duplicate.timestamp) == (0, 9, 1000)
    assert log.end == 15


def test_only_last_five_batches_are_deduplicated(log):
    for sequence in range(6):
        log.append(sequence)
    for sequence in range(1, 6):
        assert log.append(sequence).first_offset == sequence
    with pytest.raises(OutOfOrderSequence):
        log.append(0)


@pytest.mark.parametrize(("sequence", "count"), [(3, 5), (0, 6), (1, 4), (4, 1), (9, 1), (6, 1)])
def test_overlaps_and_gaps_are_out_of_order(log, sequence, count):
    log.append(0, 5)
    with pytest.raises(OutOfOrderSequence):
        log.append(sequence, count)
    assert log.append(5, 1) == 5


def test_sequence_wraps_at_int32_max(log):
    log.append(MAX_SEQUENCE - 1, 2)
    assert log.append(0, 1) == 2
    log.append(1, 1)
    assert log.append(MAX_SEQUENCE - 1, 2).first_offset == 0


def test_sequence_wraps_within_batch(log):
    log.append(MAX_SEQUENCE, 3)
    assert log.state.producers[PID].last_sequence == 1
    assert log.append(2) == 3
    assert log.append(MAX_SEQUENCE, 3).first_offset == 0


def test_unknown_producer_may_start_at_any_sequence(log):
    assert log.append(41, 2) == 0
    assert log.append(43) == 2


def test_older_epoch_is_fenced_and_newer_epoch_starts_at_zero(log):
    log.append(0, epoch=3)
    with pytest.raises(InvalidProducerEpoch):
        log.append(1, epoch=2)
    with pytest.raises(OutOfOrderSequence):
        log.append(1, epoch=4)
    assert log.append(0, epoch=4) == 1
    with pytest.raises(InvalidProducerEpoch):
        log.append(0, epoch=3)


def test_producer_without_epoch_may_start_at_any_sequence(log):
    log.state.producers[PID] = ProducerStateEntry(PID)
    assert log.append(9, epoch=0) == 0


def test_coordinator_appends_skip_sequence_checks(log):
    log.append(-1, origin=AppendOrigin.COORDINATOR, epoch=2)
    log.append(-1, origin=AppendOrigin.COORDINATOR, epoch=2)
    with pytest.raises(InvalidProducerEpoch):
        log.append(-1, origin=AppendOrigin.COORDINATOR, epoch=1)


def test_replication_only_warns_on_stale_epoch(log, caplog):
    log.append(0, epoch=2)
    log.append(77, epoch=1, origin=AppendOrigin.REPLICATION)
    assert "old producer epoch" in caplog.text


def test_batches_without_producer_id_only_advance_map_end_offset(log):
    log.append(-1, 3, pid=-1, epoch=-1)
    log.append(-1, 3, pid=-5, epoch=-1)
    assert log.state.is_empty and log.state.map_end_offset == 6


def test_ongoing_transaction_is_unstable_and_rejects_non_transactional_batch(log):
    log.append(0, pid=1)
    log.append(0, 2, txn=True)
    log.append(2, txn=True)
    assert log.state.first_unstable_offset == 1
    with pytest.raises(InvalidTxnState):
        log.append(3)
    assert log.state.first_undecided_offset == 1


def test_commit_becomes_stable_when_high_watermark_passes_marker(log):
    log.append(0, 2, txn=True)
    completed = log.end_transaction()
    assert completed == (PID, 0, 2, False, 3)
    log.state.on_high_watermark_updated(2)
    assert log.state.first_unstable_offset == 0 and log.state.first_undecided_offset is None
    log.state.on_high_watermark_updated(3)
    assert log.state.first_unstable_offset is None


def test_abort_reports_oldest_ongoing_transaction(log):
    log.append(0, txn=True, pid=1)
    log.append(0, txn=True, pid=2)
    log.append(0, txn=True, pid=3)
    completed = log.end_transaction(abort=True, pid=1)
    assert completed.is_aborted and completed.last_stable_offset == 1
    assert log.end_transaction(abort=True, pid=3).last_stable_offset == 1
    log.state.on_high_watermark_updated(log.end)
    assert log.state.first_unstable_offset == 1


def test_sequences_continue_after_marker_with_same_epoch(log):
    log.append(0, 3, txn=True)
    log.end_transaction()
    with pytest.raises(OutOfOrderSequence):
        log.append(0, 1, txn=True)
    assert log.append(3, txn=True) == 4


def test_marker_with_epoch_bump_resets_sequence(log):
    log.append(0, 3, txn=True)
    log.end_transaction(epoch=1)
    with pytest.raises(OutOfOrderSequence):
        log.append(3, epoch=1, txn=True)
    assert log.append(0, epoch=1, txn=True) == 4
    with pytest.raises(InvalidProducerEpoch):
        log.append(0, epoch=0, txn=True)


def test_marker_without_records_completes_no_transaction(log):
    assert log.end_transaction(epoch=5) is None
    assert log.state.producers[PID].producer_epoch == 5
    assert log.state.first_unstable_offset is None


def test_marker_with_stale_coordinator_or_producer_epoch_is_rejected(log):
    log.append(0, txn=True, epoch=2)
    log.end_transaction(epoch=2, coordinator_epoch=4)
    with pytest.raises(TransactionCoordinatorFenced):
        log.end_transaction(epoch=2, coordinator_epoch=3)
    with pytest.raises(InvalidProducerEpoch):
        log.end_transaction(epoch=1, coordinator_epoch=5)


def test_expiry_spares_recent_producers_and_open_transactions(log):
    log.append(0, timestamp=1000, pid=1)
    log.append(0, timestamp=5000, pid=2)
    log.append(0, timestamp=1000, pid=3, txn=True)
    assert log.state.remove_expired(1000 + log.state.expiration_ms - 1) == 0
    assert log.state.remove_expired(1000 + log.state.expiration_ms) == 1
    assert sorted(log.state.producers) == [2, 3]


def test_future_timestamp_is_clamped_at_first_expiry_check(log):
    log.append(0, timestamp=(1 << 63) - 1)
    first_check_ms = 5000
    assert log.state.remove_expired(first_check_ms) == 0
    assert log.state.remove_expired(first_check_ms + log.state.expiration_ms - 1) == 0
    assert log.state.remove_expired(first_check_ms + log.state.expiration_ms) == 1


def test_replay_rebuilds_the_same_state():
    log = FakeLog()
    batches = [
        build_batch([(b"k", b"v")] * 2, producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True),
        build_batch(
            [(b"k", b"v")], base_offset=2, producer_id=2, producer_epoch=0, base_sequence=0, is_transactional=True
        ),
        build_marker(is_abort=True, producer_id=1, producer_epoch=0, coordinator_epoch=3, timestamp=9, base_offset=3),
        build_batch([(None, b"plain")], base_offset=4),
    ]
    completed = list(log.state.replay(b"".join(batches)))
    assert completed == [(1, 0, 3, True, 2)]
    assert log.state.map_end_offset == 5
    assert log.state.first_undecided_offset == 2
    assert log.state.producers[1].coordinator_epoch == 3 and log.state.producers[1].last_sequence == 1


def test_log_start_increment_removes_transactions_but_keeps_producers(log):
    log.append(0, txn=True)
    log.end_transaction()
    log.state.on_log_start_incremented(2)
    assert log.state.first_unstable_offset is None and PID in log.state.producers


def test_failed_check_leaves_state_unchanged(log):
    log.append(0, epoch=1)
    before = repr(log.state.producers[PID])
    for attempt in ({"sequence": 5, "epoch": 1}, {"sequence": 0, "epoch": 0}, {"sequence": 4, "epoch": 2}):
        with pytest.raises((OutOfOrderSequence, InvalidProducerEpoch)):
            log.append(**attempt)
    assert repr(log.state.producers[PID]) == before
