"""Each request in each transaction state, with (v2) and without (v1) per-transaction epoch bumps.

Numeric outcomes are Kafka error codes: 48 is INVALID_TXN_STATE, 49 is INVALID_PRODUCER_ID_MAPPING, 51 is
CONCURRENT_TRANSACTIONS and 90 is PRODUCER_FENCED.
"""

from __future__ import annotations

import pytest

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.transaction import rules
from odradek.broker.coordinator.transaction.errors import (
    ConcurrentTransactions,
    InvalidProducerIdMapping,
    ProducerFenced,
    ProducerIdNeeded,
)
from odradek.broker.coordinator.transaction.rules import TransitionContext
from odradek.broker.coordinator.transaction.state import (
    IDLE_STATES,
    PREPARED_STATES,
    ProducerIdAndEpoch,
    TransactionMetadata,
    TransactionState,
    prepare_complete,
    producer_after_completion,
)
from odradek.protocol.errors import ErrorCode
from odradek.storage.types import TopicPartition

S = TransactionState
E = ErrorCode
PID, EPOCH, NOW = 500, 7, 10_000
T0, T1 = TopicPartition("t", 0), TopicPartition("t", 1)
STATES = (S.EMPTY, S.ONGOING, S.PREPARE_COMMIT, S.PREPARE_ABORT, S.COMPLETE_COMMIT, S.COMPLETE_ABORT)


def transaction(state: TransactionState, *, epoch: int = EPOCH, version: int = 0) -> TransactionMetadata:
    has_partitions = state is S.ONGOING or state in PREPARED_STATES
    return TransactionMetadata(
        PID,
        60_000,
        5_000,
        producer_epoch=epoch,
        state=state,
        partitions=frozenset({T0}) if has_partitions else frozenset(),
        started_ms=-1 if state is S.EMPTY else 4_000,
        previous_producer_id=PID,
        client_transaction_version=version,
    )


def make_context(
    before: TransactionMetadata | None, *, new_id: int | None = None, version: int = 2, writing: bool = False
) -> TransitionContext:
    """Build the context as the shard does: a prepared transaction counts as pending."""
    return TransitionContext(NOW, version, writing or (before is not None and before.state in PREPARED_STATES), new_id)


def end_txn_outcome(
    before: TransactionMetadata, epoch: int, *, is_commit: bool, version: int, pid: int = PID
) -> object:
    """Return 'ok' for a transition, 'done' for a retry, or the error code."""
    try:
        after = rules.end_transaction(
            before,
            ProducerIdAndEpoch(pid, epoch),
            is_commit=is_commit,
            client_transaction_version=version,
            context=make_context(before),
        )
    except CoordinatorError as error:
        return int(ErrorCode.for_exception(error))
    if after is None:
        return "done"
    assert after.state is (S.PREPARE_COMMIT if is_commit else S.PREPARE_ABORT)
    return "ok"


@pytest.mark.parametrize(
    ("state", "commit", "abort"),
    [
        (S.EMPTY, 48, 48),
        (S.ONGOING, "ok", "ok"),
        (S.PREPARE_COMMIT, 51, 51),
        (S.PREPARE_ABORT, 51, 51),
        (S.COMPLETE_COMMIT, "done", 48),
        (S.COMPLETE_ABORT, 48, "done"),
    ],
)
def test_end_txn_v1_in_every_state(state: TransactionState, commit: object, abort: object) -> None:
    before = transaction(state)
    assert end_txn_outcome(before, EPOCH, is_commit=True, version=0) == commit
    assert end_txn_outcome(before, EPOCH, is_commit=False, version=0) == abort


@pytest.mark.parametrize(
    ("state", "commit", "commit_again", "abort", "abort_again"),
    [
        (S.EMPTY, 48, 90, "ok", 90),
        (S.ONGOING, "ok", 90, "ok", 90),
        (S.PREPARE_COMMIT, 51, 51, 51, 51),
        (S.PREPARE_ABORT, 51, 51, 51, 51),
        (S.COMPLETE_COMMIT, 48, "done", "ok", 48),
        (S.COMPLETE_ABORT, 48, 90, "ok", "done"),
    ],
)
def test_end_txn_v2_in_every_state_with_current_and_previous_epoch(
    state: TransactionState, commit: object, commit_again: object, abort: object, abort_again: object
) -> None:
    before = transaction(state, version=2)
    assert end_txn_outcome(before, EPOCH, is_commit=True, version=2) == commit
    assert end_txn_outcome(before, EPOCH - 1, is_commit=True, version=2) == commit_again
    assert end_txn_outcome(before, EPOCH, is_commit=False, version=2) == abort
    assert end_txn_outcome(before, EPOCH - 1, is_commit=False, version=2) == abort_again


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("is_commit", [True, False])
def test_end_txn_rejects_wrong_epoch_or_producer_id(state: TransactionState, *, is_commit: bool) -> None:
    before = transaction(state)
    pending = state in PREPARED_STATES
    for epoch in (EPOCH - 2, EPOCH + 1):
        assert end_txn_outcome(before, epoch, is_commit=is_commit, version=0) == 90
        assert end_txn_outcome(before, epoch, is_commit=is_commit, version=2) == (51 if pending else 90)
    assert end_txn_outcome(before, EPOCH - 1, is_commit=is_commit, version=0) == 90
    assert end_txn_outcome(before, EPOCH, is_commit=is_commit, version=0, pid=PID + 1) == 49
    assert end_txn_outcome(before, EPOCH, is_commit=is_commit, version=2, pid=PID + 1) == (51 if pending else 49)


@pytest.mark.parametrize("version", [0, 2])
def test_end_txn_rejects_unknown_transactional_id(version: int) -> None:
    with pytest.raises(InvalidProducerIdMapping):
        rules.end_transaction(
            None,
            ProducerIdAndEpoch(PID, 0),
            is_commit=True,
            client_transaction_version=version,
            context=make_context(None),
        )


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize("state", STATES)
def test_end_txn_during_pending_write_raises_concurrent_transactions(state: TransactionState, version: int) -> None:
    before = transaction(state)
    with pytest.raises(ConcurrentTransactions):
        rules.end_transaction(
            before,
            ProducerIdAndEpoch(PID, EPOCH),
            is_commit=True,
            client_transaction_version=version,
            context=make_context(before, writing=True),
        )


@pytest.mark.parametrize(("version", "epoch_after"), [(0, EPOCH), (2, EPOCH + 1)])
@pytest.mark.parametrize("is_commit", [True, False])
def test_end_txn_bumps_epoch_only_in_v2(version: int, epoch_after: int, *, is_commit: bool) -> None:
    before = transaction(S.ONGOING)
    after = rules.end_transaction(
        before,
        ProducerIdAndEpoch(PID, EPOCH),
        is_commit=is_commit,
        client_transaction_version=version,
        context=make_context(before),
    )
    assert after is not None
    assert after.producer_epoch == epoch_after
    assert after.partitions == {T0}
    assert (after.started_ms, after.updated_ms, after.timeout_ms) == (4_000, NOW, 60_000)
    assert after.client_transaction_version == version
    ended = prepare_complete(after, now_ms=NOW + 1)
    assert ended.state is (S.COMPLETE_COMMIT if is_commit else S.COMPLETE_ABORT)
    assert ended.producer == producer_after_completion(after) == ProducerIdAndEpoch(PID, epoch_after)
    assert (ended.partitions, ended.started_ms, ended.updated_ms) == (frozenset(), 4_000, NOW + 1)


@pytest.mark.parametrize("state", [S.EMPTY, S.COMPLETE_COMMIT, S.COMPLETE_ABORT])
def test_aborting_empty_transaction_sets_start_time(state: TransactionState) -> None:
    before = transaction(state)
    after = rules.end_transaction(
        before,
        ProducerIdAndEpoch(PID, EPOCH),
        is_commit=False,
        client_transaction_version=2,
        context=make_context(before),
    )
    assert after is not None
    assert (after.state, after.producer_epoch, after.started_ms) == (S.PREPARE_ABORT, EPOCH + 1, NOW)
    assert after.partitions == frozenset()


@pytest.mark.parametrize("is_commit", [True, False])
def test_epoch_overflow_rotates_producer_id_and_allows_retry(*, is_commit: bool) -> None:
    before = transaction(S.ONGOING, epoch=32_766)
    producer = ProducerIdAndEpoch(PID, 32_766)
    with pytest.raises(ProducerIdNeeded):
        rules.end_transaction(
            before, producer, is_commit=is_commit, client_transaction_version=2, context=make_context(before)
        )
    after = rules.end_transaction(
        before, producer, is_commit=is_commit, client_transaction_version=2, context=make_context(before, new_id=900)
    )
    assert after is not None
    # The markers carry the old producer id with epoch 32767, which is reserved for fencing.
    assert after.producer == ProducerIdAndEpoch(PID, 32_767)
    assert producer_after_completion(after) == ProducerIdAndEpoch(900, 0)
    ended = prepare_complete(after, now_ms=NOW)
    assert (ended.producer, ended.previous_producer_id, ended.next_producer_id) == (ProducerIdAndEpoch(900, 0), PID, -1)
    assert end_txn_outcome(ended, 32_766, is_commit=is_commit, version=2) == "done"
    assert end_txn_outcome(ended, 32_766, is_commit=not is_commit, version=2) == (48 if is_commit else 90)
    assert end_txn_outcome(ended, 32_765, is_commit=is_commit, version=2) == 49
    assert end_txn_outcome(ended, 0, is_commit=False, version=2, pid=900) == "ok"


def test_end_txn_v1_does_not_rotate_producer_id() -> None:
    before = transaction(S.ONGOING, epoch=32_766)
    after = rules.end_transaction(
        before,
        ProducerIdAndEpoch(PID, 32_766),
        is_commit=True,
        client_transaction_version=0,
        context=make_context(before),
    )
    assert after is not None
    assert producer_after_completion(after) == ProducerIdAndEpoch(PID, 32_766)


# -- partitions -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", STATES)
def test_add_partitions_succeeds_unless_prepared(state: TransactionState) -> None:
    before = transaction(state)
    if state in PREPARED_STATES:
        with pytest.raises(ConcurrentTransactions):
            rules.add_partitions(before, ProducerIdAndEpoch(PID, EPOCH), [T1], 0, make_context(before))
        return
    after = rules.add_partitions(before, ProducerIdAndEpoch(PID, EPOCH), [T1], 2, make_context(before))
    assert after is not None
    assert after.state is S.ONGOING
    assert after.partitions == before.partitions | {T1}
    assert after.started_ms == (NOW if state in IDLE_STATES else 4_000)
    assert (after.updated_ms, after.client_transaction_version, after.producer) == (NOW, 2, before.producer)


def test_add_partitions_skips_write_only_if_already_in_ongoing_transaction() -> None:
    before = transaction(S.ONGOING)
    assert rules.add_partitions(before, ProducerIdAndEpoch(PID, EPOCH), [T0], 0, make_context(before)) is None
    idle = transaction(S.EMPTY)
    started = rules.add_partitions(idle, ProducerIdAndEpoch(PID, EPOCH), [], 0, make_context(idle))
    assert started is not None
    assert started.state is S.ONGOING


@pytest.mark.parametrize("state", [S.EMPTY, S.ONGOING, S.COMPLETE_COMMIT, S.COMPLETE_ABORT])
def test_add_partitions_rejects_wrong_producer(state: TransactionState) -> None:
    before = transaction(state)
    for epoch in (EPOCH - 1, EPOCH + 1):
        with pytest.raises(ProducerFenced):
            rules.add_partitions(before, ProducerIdAndEpoch(PID, epoch), [T0], 0, make_context(before))
    for metadata in (before, None):
        with pytest.raises(InvalidProducerIdMapping):
            rules.add_partitions(metadata, ProducerIdAndEpoch(PID + 1, EPOCH), [T0], 0, make_context(metadata))


def test_pending_transition_takes_precedence_over_wrong_producer_id() -> None:
    before = transaction(S.ONGOING)
    with pytest.raises(ConcurrentTransactions):
        rules.add_partitions(before, ProducerIdAndEpoch(PID + 1, 0), [T0], 2, make_context(before, writing=True))


@pytest.mark.parametrize("state", STATES)
def test_verification_returns_code_per_partition(state: TransactionState) -> None:
    before = transaction(state)
    if state in PREPARED_STATES:
        with pytest.raises(ConcurrentTransactions):
            rules.verify_partitions(before, ProducerIdAndEpoch(PID, EPOCH), [T0])
    else:
        codes = rules.verify_partitions(before, ProducerIdAndEpoch(PID, EPOCH), [T0, T1])
        expected_code = E.NONE if state is S.ONGOING else E.TRANSACTION_ABORTABLE
        assert codes == {T0: expected_code, T1: E.TRANSACTION_ABORTABLE}
    with pytest.raises(ProducerFenced):
        rules.verify_partitions(before, ProducerIdAndEpoch(PID, EPOCH - 1), [T0])
    with pytest.raises(InvalidProducerIdMapping):
        rules.verify_partitions(before, ProducerIdAndEpoch(PID + 1, EPOCH), [T0])
    with pytest.raises(InvalidProducerIdMapping):
        rules.verify_partitions(None, ProducerIdAndEpoch(PID, EPOCH), [T0])


# -- producers --------------------------------------------------------------------------------------------------------


def initialize(
    before: TransactionMetadata | None,
    expected: ProducerIdAndEpoch | None = None,
    *,
    new_id: int | None = None,
    version: int = 2,
) -> TransactionMetadata:
    return rules.init_producer_id(before, expected, 30_000, make_context(before, new_id=new_id, version=version))


def test_new_transactional_id_starts_at_epoch_0() -> None:
    with pytest.raises(ProducerIdNeeded):
        initialize(None)
    after = initialize(None, new_id=900)
    assert (after.producer, after.state, after.timeout_ms) == (ProducerIdAndEpoch(900, 0), S.EMPTY, 30_000)
    assert (after.started_ms, after.updated_ms, after.previous_producer_id) == (-1, NOW, 900)
    # The same applies to a producer whose transactional id has expired.
    assert initialize(None, ProducerIdAndEpoch(3, 4), new_id=900).producer == ProducerIdAndEpoch(900, 0)


@pytest.mark.parametrize("state", [S.EMPTY, S.COMPLETE_COMMIT, S.COMPLETE_ABORT])
def test_init_bumps_epoch_of_idle_id(state: TransactionState) -> None:
    after = initialize(transaction(state))
    assert (after.producer, after.state, after.timeout_ms) == (ProducerIdAndEpoch(PID, EPOCH + 1), S.EMPTY, 30_000)
    assert (after.started_ms, after.last_producer_epoch) == (-1, -1)


@pytest.mark.parametrize("state", [S.PREPARE_COMMIT, S.PREPARE_ABORT])
def test_init_is_rejected_while_transition_is_pending(state: TransactionState) -> None:
    with pytest.raises(ConcurrentTransactions):
        initialize(transaction(state))
    with pytest.raises(ConcurrentTransactions):
        rules.init_producer_id(transaction(S.EMPTY), None, 1, make_context(transaction(S.EMPTY), writing=True))


@pytest.mark.parametrize("version", [0, 1, 2])
def test_init_aborts_ongoing_transaction_with_bumped_epoch(version: int) -> None:
    after = initialize(transaction(S.ONGOING), version=version)
    assert (after.state, after.producer) == (S.PREPARE_ABORT, ProducerIdAndEpoch(PID, EPOCH + 1))
    assert (after.partitions, after.timeout_ms, after.started_ms) == ({T0}, 60_000, 4_000)
    assert after.client_transaction_version == (2 if version == 2 else 0)
    ended = prepare_complete(after, now_ms=NOW)
    assert initialize(ended, version=version).producer == ProducerIdAndEpoch(PID, EPOCH + 2)


@pytest.mark.parametrize("state", [S.EMPTY, S.COMPLETE_COMMIT, S.COMPLETE_ABORT])
def test_reinit_accepts_current_or_previous_epoch(state: TransactionState) -> None:
    bumped = initialize(transaction(state), ProducerIdAndEpoch(PID, EPOCH))
    assert (bumped.producer, bumped.last_producer_epoch) == (ProducerIdAndEpoch(PID, EPOCH + 1), EPOCH)
    assert initialize(bumped, ProducerIdAndEpoch(PID, EPOCH)).producer == bumped.producer
    assert initialize(bumped, ProducerIdAndEpoch(PID, EPOCH + 1)).producer == ProducerIdAndEpoch(PID, EPOCH + 2)
    for stale in (
        ProducerIdAndEpoch(PID, EPOCH - 1),
        ProducerIdAndEpoch(PID, EPOCH + 2),
        ProducerIdAndEpoch(PID + 1, EPOCH + 1),
    ):
        with pytest.raises(ProducerFenced):
            initialize(bumped, stale)


def test_new_producer_fences_retries_of_previous_producer() -> None:
    bumped = initialize(transaction(S.EMPTY), ProducerIdAndEpoch(PID, EPOCH))
    reinitialized = initialize(bumped)
    with pytest.raises(ProducerFenced):
        initialize(reinitialized, ProducerIdAndEpoch(PID, EPOCH))
    with pytest.raises(ProducerFenced):
        initialize(reinitialized, ProducerIdAndEpoch(PID, EPOCH + 1))


@pytest.mark.parametrize("state", [S.EMPTY, S.COMPLETE_COMMIT, S.COMPLETE_ABORT])
@pytest.mark.parametrize("epoch", [32_766, 32_767])
def test_init_with_exhausted_epoch_rotates_producer_id(state: TransactionState, epoch: int) -> None:
    before = transaction(state, epoch=epoch)
    with pytest.raises(ProducerIdNeeded):
        initialize(before)
    after = initialize(before, new_id=900)
    assert (after.producer, after.previous_producer_id, after.last_producer_epoch) == (
        ProducerIdAndEpoch(900, 0),
        PID,
        -1,
    )


def test_init_can_be_retried_after_rotation() -> None:
    rotated = initialize(transaction(S.EMPTY, epoch=32_766), ProducerIdAndEpoch(PID, 32_766), new_id=900)
    assert rotated.producer == ProducerIdAndEpoch(900, 0)
    assert initialize(rotated, ProducerIdAndEpoch(PID, 32_766)).producer == ProducerIdAndEpoch(900, 0)
    with pytest.raises(ProducerFenced):
        initialize(rotated, ProducerIdAndEpoch(PID, 32_765))


@pytest.mark.parametrize(("version", "epoch_after"), [(0, (PID, 32_767)), (2, (900, 0))])
def test_fencing_exhausted_producer_uses_reserved_epoch(version: int, epoch_after: tuple[int, int]) -> None:
    before = transaction(S.ONGOING, epoch=32_766)
    after = initialize(before, new_id=900, version=version)
    assert after.producer == ProducerIdAndEpoch(PID, 32_767)
    assert producer_after_completion(after) == ProducerIdAndEpoch(*epoch_after)


def test_transactions_time_out_when_open_and_ids_expire_when_idle() -> None:
    for state in STATES:
        before = transaction(state)
        assert before.is_timed_out(64_001) is (state is S.ONGOING)
        assert not before.is_timed_out(64_000)
        assert rules.can_expire(before, used_before_ms=5_000) is (state in IDLE_STATES)
        assert not rules.can_expire(before, used_before_ms=4_999)
