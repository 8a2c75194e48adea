"""Loading histories from the journals of clients that were killed at different points."""

from __future__ import annotations

from pathlib import Path

from tests.support.checkers.history.journal import Journal, load_history
from tests.support.checkers.history.model import Producer, Session, TransactionOutcome, WriteOutcome

PARTITION = ("t", 0)


def test_write_outcome_matches_recorded_response(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "j", "c")
    journal.record_producer("c", may_repeat=True)
    for value in ("stored", "rejected", "open"):
        journal.record_send("c", PARTITION, value)
    journal.record_ack("stored", 7)
    journal.record_rejection("rejected")
    history = load_history([tmp_path / "j"])
    assert history.producers == {"c": Producer("c", may_repeat=True)}
    assert [(write.partition, write.value, write.outcome, write.offset) for write in history.writes] == [
        (PARTITION, "stored", WriteOutcome.ACKNOWLEDGED, 7),
        (PARTITION, "rejected", WriteOutcome.REJECTED, None),
        (PARTITION, "open", WriteOutcome.UNKNOWN, None),
    ]


def test_transaction_outcome_is_unknown_only_after_commit_request(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "j", "c")
    for name in ("open", "commit requested", "committed", "aborted"):
        journal.record_begin(name)
    for name in ("commit requested", "committed", "aborted"):
        journal.record_commit_request(name)
    journal.record_commit("committed")
    journal.record_abort("aborted")
    transactions = load_history([tmp_path / "j"]).transactions
    assert {name: transaction.outcome for name, transaction in transactions.items()} == {
        "open": TransactionOutcome.ABORTED,
        "commit requested": TransactionOutcome.UNKNOWN,
        "committed": TransactionOutcome.COMMITTED,
        "aborted": TransactionOutcome.ABORTED,
    }
    assert [transaction.commit_requested_at is None for transaction in transactions.values()] == [
        True,
        False,
        False,
        False,
    ]


def test_sessions_are_per_client_and_torn_line_is_ignored(tmp_path: Path) -> None:
    for client in ("a", "b"):
        journal = Journal(tmp_path / client, client)
        session = journal.start_session(PARTITION, is_committed=True)
        journal.record_read(session, 3, "v")
    with (tmp_path / "b").open("a") as torn:
        torn.write('{"event": "read", "sess')
    history = load_history([tmp_path / "a", tmp_path / "b"])
    assert history.sessions == {name: Session(name, PARTITION, True) for name in ("a/1", "b/1")}
    assert [(read.session, read.offset, read.value) for read in history.reads] == [("a/1", 3, "v"), ("b/1", 3, "v")]
