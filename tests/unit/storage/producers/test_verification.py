"""Transaction verification guards and marker epoch checks."""

from __future__ import annotations

import pytest

from odradek.protocol.records.batch import MAX_SEQUENCE, parse_header
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker, parse_marker
from odradek.storage.errors import InvalidProducerEpoch, InvalidTxnState, OutOfOrderSequence
from odradek.storage.producers.state import MAX_PRODUCER_EPOCH, ProducerStateManager
from odradek.storage.producers.verification import VERIFICATION_DISABLED, VerificationGuard, VerificationRequest
from odradek.storage.types import AppendOrigin, TopicPartition

PID = 7


class FakeLog:
    """Drives a `ProducerStateManager` that requires verification, as the log does."""

    def __init__(self) -> None:
        self.state = ProducerStateManager(TopicPartition("orders", 0), expiration_ms=1000)
        self.state.verifications.is_required = True
        self.end = 0

    def start_verification(
        self, sequence: int = 0, *, epoch: int = 0, bumps_epoch: bool = False, now_ms: int = 0
    ) -> VerificationGuard:
        return self.state.verifications.get_or_create_guard(
            VerificationRequest(PID, epoch, sequence, bumps_epoch), now_ms
        )

    def append(
        self,
        sequence: int,
        guard: VerificationGuard | None = None,
        *,
        epoch: int = 0,
        count: int = 1,
        is_transactional: bool = True,
        origin: AppendOrigin = AppendOrigin.CLIENT,
    ) -> int:
        """Append a batch and return its offset, or the original offset of a duplicate."""
        batch = build_batch(
            [(b"k", b"v")] * count,
            base_offset=self.end,
            timestamp=0,
            producer_id=PID,
            producer_epoch=epoch,
            base_sequence=sequence,
            is_transactional=is_transactional,
        )
        header = parse_header(batch)
        self.state.verifications.current_guard = guard
        try:
            duplicate = self.state.check(header, origin)
        finally:
            self.state.verifications.current_guard = None
        if duplicate is not None:
            return duplicate.first_offset
        self.state.append(header)
        self.end = header.next_offset
        return header.base_offset

    def append_marker(self, *, epoch: int = 0, version: int = 0) -> None:
        self.state.check_marker_epoch(PID, epoch, version)
        batch = build_marker(
            is_abort=True,
            producer_id=PID,
            producer_epoch=epoch,
            coordinator_epoch=0,
            timestamp=0,
            base_offset=self.end,
        )
        header, marker = parse_header(batch), parse_marker(batch)
        assert self.state.check(header, AppendOrigin.COORDINATOR, marker) is None
        self.state.append(header, marker)
        self.end = header.next_offset


@pytest.fixture
def log() -> FakeLog:
    return FakeLog()


def test_transaction_cannot_start_without_guard(log: FakeLog) -> None:
    for origin in (AppendOrigin.CLIENT, AppendOrigin.COORDINATOR):
        with pytest.raises(InvalidTxnState):
            log.append(0, origin=origin)
    assert log.end == 0


def test_only_first_batch_needs_guard(log: FakeLog) -> None:
    assert log.append(0, log.start_verification()) == 0
    assert log.append(1) == 1
    assert log.state.has_ongoing_transaction(PID, 0)


def test_marker_invalidates_guard_permanently(log: FakeLog) -> None:
    guard = log.start_verification()
    log.append_marker()
    with pytest.raises(InvalidTxnState):
        log.append(0, guard)
    log.start_verification()  # verifying the next transaction must not revive the old guard
    with pytest.raises(InvalidTxnState):
        log.append(0, guard)


def test_first_batch_consumes_guard(log: FakeLog) -> None:
    guard = log.start_verification()
    log.append(0, guard)
    log.append_marker()
    with pytest.raises(InvalidTxnState):
        log.append(1, guard)


def test_concurrent_batches_share_guard(log: FakeLog) -> None:
    first, second = log.start_verification(0), log.start_verification(1)
    assert first is second
    assert [log.append(0, first), log.append(1, second)] == [0, 1]


def test_different_epoch_needs_new_verification(log: FakeLog) -> None:
    log.append(0, log.start_verification())
    with pytest.raises(InvalidTxnState):
        log.append(0, epoch=1)
    with pytest.raises(InvalidProducerEpoch):
        log.append(1, epoch=-1)


def test_duplicate_from_completed_transaction_needs_no_guard(log: FakeLog) -> None:
    log.append(0, log.start_verification(), count=3)
    log.append_marker()
    assert log.append(0, count=3) == 0
    assert log.end == 4


def test_stale_epoch_is_rejected_despite_guard(log: FakeLog) -> None:
    log.append(0, log.start_verification(epoch=4), epoch=4)
    log.append_marker(epoch=5)
    with pytest.raises(InvalidProducerEpoch):
        log.append(1, log.start_verification(1, epoch=4), epoch=4)


def test_batch_cannot_overtake_lower_pending_sequence(log: FakeLog) -> None:
    log.start_verification(2)
    guard = log.start_verification(5)
    with pytest.raises(OutOfOrderSequence):
        log.append(5, guard)
    assert log.append(2, guard) == 0
    assert log.append(3) == 1


def test_guard_tracks_lowest_sequence_per_epoch(log: FakeLog) -> None:
    guard = log.start_verification(5)
    log.start_verification(3)
    with pytest.raises(OutOfOrderSequence):
        log.append(5, guard)
    log.start_verification(9, epoch=1)
    assert log.append(9, guard, epoch=1) == 0


def test_epoch_bump_requires_sequence_zero(log: FakeLog) -> None:
    guard = log.start_verification(3, bumps_epoch=True)
    with pytest.raises(OutOfOrderSequence):
        log.append(3, guard)
    log.start_verification(0, bumps_epoch=True)
    assert log.append(0, guard) == 0


def test_unknown_producer_without_epoch_bump_may_start_at_any_sequence(log: FakeLog) -> None:
    assert log.append(MAX_SEQUENCE, log.start_verification(MAX_SEQUENCE)) == 0
    assert log.append(0) == 1


def test_coordinator_appends_skip_sequence_checks(log: FakeLog) -> None:
    guard = log.start_verification(-1)
    assert log.append(0, guard, origin=AppendOrigin.COORDINATOR) == 0
    assert log.append(0, origin=AppendOrigin.COORDINATOR) == 1


def test_disabled_verification_allows_append(log: FakeLog) -> None:
    assert log.append(0, VERIFICATION_DISABLED) == 0


def test_non_transactional_and_replicated_batches_need_no_guard(log: FakeLog) -> None:
    assert log.append(0, is_transactional=False) == 0
    assert log.append(1, origin=AppendOrigin.REPLICATION) == 1
    assert log.state.has_ongoing_transaction(PID, 0)


def test_non_transactional_batch_during_transaction_is_rejected(log: FakeLog) -> None:
    log.append(0, log.start_verification())
    with pytest.raises(InvalidTxnState):
        log.append(1, is_transactional=False)


def test_abandoned_guard_expires(log: FakeLog) -> None:
    old = log.start_verification(now_ms=0)
    log.state.remove_expired(999)
    assert log.start_verification(now_ms=999) is old
    log.state.remove_expired(1999)
    assert log.start_verification(now_ms=1999) is not old


def test_replacement_log_inherits_guards(log: FakeLog) -> None:
    guard, new_log = log.start_verification(), FakeLog()
    new_log.state.verifications.is_required = False
    new_log.state.verifications.inherit_from(log.state.verifications)
    assert new_log.append(0, guard) == 0
    with pytest.raises(InvalidTxnState):
        new_log.append(0, epoch=1)


def test_transaction_v2_rejects_marker_with_current_epoch(log: FakeLog) -> None:
    log.append(0, log.start_verification(epoch=3), epoch=3)
    with pytest.raises(InvalidProducerEpoch):
        log.append_marker(epoch=3, version=2)
    log.append_marker(epoch=4, version=2)
    assert not log.state.has_ongoing_transaction(PID, 3)
    log.append_marker(epoch=4, version=2)  # a retry is accepted
    with pytest.raises(InvalidProducerEpoch):
        log.append_marker(epoch=3, version=2)


def test_transaction_v1_accepts_marker_with_current_epoch(log: FakeLog) -> None:
    log.append(0, log.start_verification(epoch=3), epoch=3)
    log.append_marker(epoch=3, version=1)
    assert not log.state.has_ongoing_transaction(PID, 3)


def test_marker_at_max_epoch_is_accepted(log: FakeLog) -> None:
    last = MAX_PRODUCER_EPOCH
    log.append(0, log.start_verification(epoch=last), epoch=last)
    log.append_marker(epoch=last, version=2)
    assert not log.state.has_ongoing_transaction(PID, last)
