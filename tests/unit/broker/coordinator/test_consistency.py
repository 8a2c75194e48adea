"""Which offsets and transactions need a repair, and which logs are no evidence for one."""

from __future__ import annotations

import struct
from itertools import product
from unittest import mock

import pytest

from odradek.broker.coordinator.consistency import OpenTransaction, StoredOffsets, TransactionHistory, describe_log
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey, offset_record
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.transaction.records import transaction_record
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.config.views import LogConfig
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.types import TopicPartition

OPEN = OpenTransaction(TopicPartition("t", 0), producer_id=7, epoch=3, first_offset=0)
MARKER_MS = 100
TOPIC_ID, DELETED_TOPIC_ID = b"t" * 16, b"d" * 16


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


@pytest.mark.parametrize(
    ("topic_id", "offset", "needs_repair"),
    [(TOPIC_ID, 6, True), (ZERO_UUID, 6, True), (DELETED_TOPIC_ID, 6, False), (TOPIC_ID, 5, False)],
)
def test_offset_beyond_the_log_end_needs_repair_unless_it_belongs_to_a_deleted_topic(
    topic_id: bytes, offset: int, needs_repair: bool
) -> None:
    log = describe_log(mock.MagicMock(config=LogConfig(), damaged_ranges=list, topic_id=TOPIC_ID, log_end_offset=5))
    record, stored = (
        offset_record(OffsetKey("g", "t", 0), CommittedOffset(offset, -1, "", topic_id=topic_id)),
        StoredOffsets(),
    )
    stored.replay(record, offset=0, producer_id=-1)
    [(_, committed, _)] = stored.decode().list_effective()
    assert log.ends_before(committed) == needs_repair


def test_deferred_decoding_of_offsets_does_not_change_the_result() -> None:
    for steps in product(["plain", "old key", "tombstone", "pending", "commit", "abort"], repeat=4):
        eager, deferred = StoredOffsets(), StoredOffsets()
        for (offset, step), stored in product(enumerate(steps), (eager, deferred)):
            key = struct.pack(">hhchci", step != "old key", 1, b"g", 1, b"t", 0)
            record = CoordinatorRecord(
                key, None if step == "tombstone" else struct.pack(">hqihq", 3, offset, 0, 0, 0), None, b""
            )
            if step in ("commit", "abort"):
                stored.replay_end_transaction(7, is_commit=step == "commit")
            else:
                stored.replay(record, offset=offset, producer_id=7 if step == "pending" else -1)
            eager.decode()
        results = [[(each.offset, id_) for _, each, id_ in s.decode().list_effective()] for s in (eager, deferred)]
        assert results[0] == results[1], steps
