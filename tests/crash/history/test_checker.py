"""The history checker detects every anomaly kind and accepts unknown outcomes."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.checkers.history.checker import RULES, AnomalyKind, find_anomalies
from tests.support.checkers.history.generator import INJECTORS, generate_valid_history
from tests.support.checkers.history.model import (
    FinalLog,
    History,
    Partition,
    Producer,
    Read,
    Session,
    Transaction,
    TransactionOutcome,
    Write,
    WriteOutcome,
)

PARTITION: Partition = ("t", 0)
OTHER: Partition = ("t", 1)


def make_history(
    *writes: Write,
    outcome: TransactionOutcome = TransactionOutcome.COMMITTED,
    commit_requested_at: float | None = None,
    stored: list[tuple[int, str]] | None = None,
    visible: list[tuple[int, str]] | None = None,
    reads: list[tuple[int, str]] | None = None,
    is_committed: bool = True,
    read_at: float | None = None,
) -> History:
    """Build a history with one partition, one session and one transaction named "x"."""
    history = History(writes=list(writes), transactions={"x": Transaction("x", outcome, commit_requested_at)})
    for write in writes:
        history.producers[write.producer] = Producer(write.producer, may_repeat=write.producer.startswith("plain"))
    for records, isolation in ((stored, False), (visible, True)):
        if records is not None:
            history.logs.append(FinalLog(PARTITION, isolation, tuple(records)))
    history.sessions["s"] = Session("s", PARTITION, is_committed)
    history.reads = [Read("s", offset, value, read_at) for offset, value in reads or []]
    return history


def acknowledged(value: str, offset: int, *, transaction: str | None = None, producer: str = "p") -> Write:
    return Write(producer, PARTITION, value, WriteOutcome.ACKNOWLEDGED, offset, transaction)


def unknown(value: str, *, transaction: str | None = None, producer: str = "p") -> Write:
    return Write(producer, PARTITION, value, WriteOutcome.UNKNOWN, None, transaction)


def kinds(history: History) -> set[AnomalyKind]:
    return {anomaly.kind for anomaly in find_anomalies(history)}


A, B = acknowledged("a", 0), acknowledged("b", 1)
TXN_A, TXN_B = acknowledged("a", 0, transaction="x"), acknowledged("b", 1, transaction="x")
BOTH = [(0, "a"), (1, "b")]
REJECTED = Write("p", PARTITION, "r", WriteOutcome.REJECTED)


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        pytest.param(
            make_history(A, B, stored=[(0, "a")]), {AnomalyKind.LOST_WRITE}, id="an acknowledged record is lost"
        ),
        pytest.param(
            make_history(A, B, stored=BOTH, visible=[(0, "a")]),
            {AnomalyKind.LOST_WRITE},
            id="a non-transactional record is invisible",
        ),
        pytest.param(
            make_history(A, unknown("b"), visible=[(0, "a")], reads=BOTH),
            {AnomalyKind.LOST_WRITE},
            id="a record is lost after being read",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, stored=BOTH, visible=[]),
            {AnomalyKind.LOST_WRITE},
            id="a whole transaction is lost",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.ABORTED, reads=BOTH),
            {AnomalyKind.ABORTED_READ},
            id="an aborted transaction is read",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, commit_requested_at=5.0, reads=BOTH, read_at=4.0),
            {AnomalyKind.ABORTED_READ},
            id="an open transaction is read",
        ),
        pytest.param(
            make_history(A, unknown("b"), reads=[(0, "b")]),
            {AnomalyKind.INCONSISTENT_OFFSET},
            id="an acknowledged offset has another value",
        ),
        pytest.param(
            make_history(unknown("a"), unknown("b"), stored=[(0, "b")], reads=[(0, "a")], is_committed=False),
            {AnomalyKind.INCONSISTENT_OFFSET, AnomalyKind.LOST_WRITE},
            id="an offset changes its value after a read",
        ),
        pytest.param(
            make_history(A, stored=[(0, "a"), (1, "a")]), {AnomalyKind.DUPLICATE}, id="a retry is stored again"
        ),
        pytest.param(
            make_history(A, stored=[(1, "a")]), {AnomalyKind.DUPLICATE}, id="the offset is not the acknowledged one"
        ),
        pytest.param(
            make_history(unknown("a"), unknown("b"), stored=[(0, "b"), (1, "a")]),
            {AnomalyKind.ORDER_INVERSION},
            id="two records are reordered",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.COMMITTED, visible=[(1, "b")]),
            {AnomalyKind.TORN_TRANSACTION},
            id="a committed transaction is partially visible",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.UNKNOWN, visible=[(1, "b")]),
            {AnomalyKind.TORN_TRANSACTION},
            id="a transaction with unknown outcome is partially visible",
        ),
        pytest.param(
            make_history(A, stored=[(0, "a"), (1, "z")]),
            {AnomalyKind.NEVER_WRITTEN},
            id="a stored record was never produced",
        ),
        pytest.param(
            make_history(REJECTED, stored=[(0, "r")]), {AnomalyKind.NEVER_WRITTEN}, id="a rejected record is stored"
        ),
        pytest.param(
            make_history(Write("p", OTHER, "a", WriteOutcome.UNKNOWN), stored=[(0, "a")]),
            {AnomalyKind.NEVER_WRITTEN},
            id="a record is stored in the wrong partition",
        ),
        pytest.param(
            make_history(A, B, stored=BOTH, visible=BOTH, reads=BOTH[::-1]),
            {AnomalyKind.NONMONOTONIC_READ},
            id="consumed offsets decrease",
        ),
        pytest.param(
            make_history(A, B, acknowledged("c", 2), visible=[*BOTH, (2, "c")], reads=[(0, "a"), (2, "c")]),
            {AnomalyKind.SKIPPED},
            id="a record is skipped",
        ),
    ],
)
def test_each_anomaly_is_found(history: History, expected: set[AnomalyKind]) -> None:
    assert kinds(history) == expected


@pytest.mark.parametrize(
    "history",
    [
        pytest.param(make_history(), id="empty history"),
        pytest.param(make_history(A, B, stored=BOTH, visible=BOTH, reads=BOTH), id="all records are stored and read"),
        pytest.param(make_history(A, unknown("b"), stored=[(0, "a")]), id="an unacknowledged write is not stored"),
        pytest.param(make_history(A, unknown("b"), stored=BOTH), id="an unacknowledged write is stored"),
        pytest.param(make_history(REJECTED, stored=[]), id="a rejected write is not stored"),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.UNKNOWN, stored=BOTH, visible=[]),
            id="a transaction with unknown outcome is invisible",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.UNKNOWN, stored=BOTH, visible=BOTH),
            id="a transaction with unknown outcome is visible",
        ),
        pytest.param(
            make_history(TXN_A, unknown("b", transaction="x"), visible=[(0, "a")]),
            id="a committed transaction lacks an unacknowledged write",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.ABORTED, stored=BOTH, visible=[]),
            id="aborted records are stored but invisible",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, outcome=TransactionOutcome.ABORTED, reads=BOTH, is_committed=False),
            id="read_uncommitted reads aborted records",
        ),
        pytest.param(
            make_history(TXN_A, TXN_B, commit_requested_at=5.0, reads=BOTH, read_at=6.0),
            id="records are read before the commit response",
        ),
        pytest.param(
            make_history(unknown("a", producer="plain"), stored=[(0, "a"), (1, "a")]),
            id="a non-idempotent producer writes a duplicate",
        ),
        pytest.param(
            make_history(A, acknowledged("b", 2), visible=[(0, "a"), (2, "b")], reads=[(0, "a"), (2, "b")]),
            id="a marker takes an offset",
        ),
    ],
)
def test_valid_history_has_no_anomalies(history: History) -> None:
    assert find_anomalies(history) == []


def test_anomaly_message_includes_evidence() -> None:
    [anomaly] = find_anomalies(make_history(A, B, stored=[(0, "a")]))
    assert str(anomaly).startswith("LOST_WRITE in t-0: acknowledged 'b' at 1")


def test_every_anomaly_kind_has_injector_and_rule() -> None:
    assert set(INJECTORS) == set(AnomalyKind)
    assert len(RULES) == len(AnomalyKind)


@given(seed=st.integers(0, 2**32))
@settings(max_examples=100, deadline=None)
def test_generated_valid_histories_have_no_anomalies(seed: int) -> None:
    assert find_anomalies(generate_valid_history(random.Random(seed))) == []


@pytest.mark.parametrize("kind", list(AnomalyKind))
@given(seed=st.integers(0, 2**32))
@settings(max_examples=50, deadline=None)
def test_injected_anomaly_is_detected(kind: AnomalyKind, seed: int) -> None:
    rng = random.Random(seed)
    history = generate_valid_history(rng)
    if INJECTORS[kind](history, rng):
        assert kind in kinds(history)
