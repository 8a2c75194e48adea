"""The checker accepts a duplicate of an idempotent producer only across an epoch bump that the client has caused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.checkers.history.checker import AnomalyKind, find_anomalies
from tests.support.checkers.history.epoch_bumps import EpochBumpDetector
from tests.support.checkers.history.journal import Journal, load_history
from tests.support.checkers.history.model import FinalLog

PARTITION, NEW_EPOCH = ("t", 0), (7, 1)
BUMPED = "DRAIN [p] [thrd:main]: All partitions drained, bumped epoch to PID{Id:7,Epoch:1}"


def sent(broker: int, sequence: int) -> str:
    details = f"90 bytes, ApiVersion 10, MsgVersion 2, MsgId 1, BaseSeq {sequence}, PID{{Id:7,Epoch:0}}, lz4"
    return f"PRODUCE [p] host:9092/{broker}: t [1]: Produce MessageSet with 2 message(s) ({details})"


def completed(broker: int, sequence: int, outcome: str) -> str:
    return f"MSGSET [p] host:9092/{broker}: t [1]: MessageSet with 2 message(s) (MsgId 1, BaseSeq {sequence}) {outcome}"


def rejected(broker: int, sequence: int, reason: str = "skipped sequence numbers") -> list[str]:
    error = "encountered error: Broker: Broker received an out of order sequence number (actions Permanent)"
    drain = "Beginning partition drain in state Assigned for PID{Id:7,Epoch:0} epoch bump for 1 partition(s)"
    return [completed(broker, sequence, error), f"DRAIN [p] {drain} with in-flight requests: {reason}"]


SKIPPED = [sent(1, 0), sent(2, 2), *rejected(2, 2)]


def has_duplicate(
    path: Path, log: list[str], *, copies: int = 2, epoch_start: int = 1, ack: int = 1, is_acked_early: bool = False
) -> bool:
    """Check a history in which one value is at the offsets from 0 on, and its producer has bumped its epoch."""
    journal = Journal(path, "client")
    detector = EpochBumpDetector(journal)
    journal.record_producer("producer")
    journal.record_send("producer", PARTITION, "value")
    if is_acked_early:
        journal.record_ack("value", ack)
    for line in (*log, BUMPED):
        detector.on_log(line)
    if not is_acked_early:
        journal.record_ack("value", ack)
    history = load_history([path])
    history.logs = [FinalLog(PARTITION, False, tuple(enumerate(["value"] * copies)))]
    history.epoch_starts = {(PARTITION, NEW_EPOCH): epoch_start}
    return AnomalyKind.DUPLICATE in {anomaly.kind for anomaly in find_anomalies(history)}


@pytest.mark.parametrize("log", [SKIPPED, [sent(1, 0), sent(2, 2), sent(2, 4), *rejected(2, 2), *rejected(2, 4)]])
def test_copies_in_different_epochs_are_accepted_after_the_client_skipped_a_batch(
    tmp_path: Path, log: list[str]
) -> None:
    assert not has_duplicate(tmp_path / "journal", log)


@pytest.mark.parametrize(
    "log",
    [
        pytest.param([], id="no reason"),
        pytest.param([sent(2, 0), sent(2, 2), *rejected(2, 2)], id="the broker had received the predecessor"),
        pytest.param([sent(1, 0), sent(2, 2), sent(2, 0), sent(2, 2), *rejected(2, 2)], id="retried in order"),
        pytest.param([sent(1, 0), completed(1, 0, "delivered"), sent(2, 2), *rejected(2, 2)], id="lost predecessor"),
        pytest.param([sent(1, 0), sent(2, 2), *rejected(2, 2, "unknown producer id")], id="another reason"),
    ],
)
def test_duplicate_after_a_bump_that_a_broker_has_caused_is_an_anomaly(tmp_path: Path, log: list[str]) -> None:
    assert has_duplicate(tmp_path / "journal", log)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"epoch_start": 0}, id="both copies in the new epoch"),
        pytest.param({"epoch_start": 2}, id="both copies in the old epoch"),
        pytest.param({"copies": 3, "ack": 2}, id="three copies in two epochs"),
        pytest.param({"ack": 0}, id="the first copy is acknowledged"),
        pytest.param({"is_acked_early": True}, id="acknowledged before the bump"),
    ],
)
def test_duplicate_that_the_bump_does_not_explain_is_an_anomaly(tmp_path: Path, options: dict[str, Any]) -> None:
    assert has_duplicate(tmp_path / "journal", SKIPPED, **options)
