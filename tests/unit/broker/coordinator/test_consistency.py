"""A compacted transaction log and a mirrored log are no evidence for a repair."""

from __future__ import annotations

from unittest import mock

import pytest

from odradek.broker.coordinator.consistency import OpenTransaction, TransactionHistory, describe_log
from odradek.broker.coordinator.transaction.records import transaction_record
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.config.views import LogConfig
from odradek.storage.types import TopicPartition

OPEN = OpenTransaction(TopicPartition("t", 0), producer_id=7, epoch=3, first_offset=0)
MARKER_MS = 100


@pytest.mark.parametrize(
    ("version", "epoch", "started_ms", "expected"),
    [(2, 3, 90, "abort"), (2, 4, 110, "commit"), (2, 5, 110, "keep"), (0, 3, 90, "abort"), (0, 3, 110, "keep")],
)
def test_compaction_never_turns_a_commit_into_an_abort(
    version: int, epoch: int, started_ms: int, expected: str
) -> None:
    state, history = TransactionState.COMPLETE_COMMIT, TransactionHistory([OPEN])
    stored = TransactionMetadata(7, 1_000, 120, epoch, state, started_ms=started_ms, client_transaction_version=version)
    history.replay(transaction_record("id", stored, transaction_version=2), offset=0, producer_id=-1)
    undecided = "keep" if history.may_lack_decision(OPEN, MARKER_MS) else "abort"
    assert ("commit" if history.find_decision(OPEN, MARKER_MS) else undecided) == expected


@pytest.mark.parametrize("mirror_name", ["", "source"])
def test_mirrored_logs_are_excluded(mirror_name: str) -> None:
    log = mock.MagicMock(config=LogConfig(mirror_name=mirror_name), damaged_ranges=list)
    assert (describe_log(log) is None) == bool(mirror_name)
