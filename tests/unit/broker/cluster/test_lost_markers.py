"""After a repair, the markers and the aborted transactions of random logs agree, and expose no aborted record."""

from __future__ import annotations

import random
from collections.abc import Collection

import pytest

from odradek.broker.tools.cluster.lost_markers import OffloadedTransactions, WalTransactions
from odradek.broker.tools.cluster.salvage import Batch, split_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker, parse_marker
from odradek.storage.log.cluster_state import StoredState
from odradek.storage.types import TopicPartition

LOG_SIZE, SEGMENT_SIZE = 40, 8


def build_log(rng: random.Random) -> dict[int, Batch]:
    log, epochs = {}, [0, 0, 0]
    for offset in range(LOG_SIZE):
        producer_id, is_marker = rng.randrange(3), rng.random() < 0.4
        epochs[producer_id] += is_marker and producer_id > 0  # producer 0 uses transaction version 1
        fields = {
            "producer_id": producer_id,
            "producer_epoch": epochs[producer_id],
            "timestamp": 1,
            "base_offset": offset,
        }
        if is_marker:
            data = build_marker(is_abort=rng.random() < 0.5, coordinator_epoch=0, **fields)
        else:
            data = build_batch([(None, b"")], is_transactional=True, **fields)
        [log[offset]] = split_batches(bytes(data))
    return log


def find_outcomes(log: dict[int, Batch]) -> dict[int, str]:
    latest, outcomes = {}, {}
    for offset, (header, data) in sorted(log.items(), reverse=True):
        if header.is_control:
            latest[header.producer_id] = "aborted" if parse_marker(data).is_abort else "committed"
        else:
            outcomes[offset] = latest.get(header.producer_id, "open")
    return outcomes


def replay(log: dict[int, Batch], committed: Collection[tuple[int, int]] = ()) -> WalTransactions:
    transactions = WalTransactions(TopicPartition("t", 0), StoredState(0, 0, 0, [], []))
    transactions.outcomes.is_committed = lambda *producer: producer in committed
    for offset in range(LOG_SIZE):
        if offset in log:
            transactions.add_batch(log[offset])
        else:
            transactions.add_gap(range(offset, offset + 1))
    transactions.finish(LOG_SIZE)
    return transactions


@pytest.mark.slow
@pytest.mark.parametrize("is_offloaded", [True, False])
def test_random_losses(is_offloaded: bool) -> None:
    for seed in range(400):
        rng = random.Random(seed)
        log = build_log(rng)
        expected = find_outcomes(log)
        kept = {offset: batch for offset, batch in log.items() if rng.random() > seed % 4 / 10}
        if is_offloaded:
            indexed = [rng.random() < 0.7 for _ in range(0, LOG_SIZE, SEGMENT_SIZE)]
            original, repair = replay(log), OffloadedTransactions()
            for txn in original.aborts:
                if indexed[segment := txn.last_offset // SEGMENT_SIZE] or txn.first_offset // SEGMENT_SIZE < segment:
                    repair.aborts[txn.last_offset] = txn
            for offset in log:
                if offset in kept:
                    repair.add_batch(log[offset], is_indexed=indexed[offset // SEGMENT_SIZE])
                else:
                    repair.add_gap(range(offset, offset + 1))
            repair.resolve(StoredState(LOG_SIZE, 0, 0, [], list(original.producers.producers.values())))
            for producer_id, offsets in repair.discarded:
                for offset in offsets:
                    if log[offset].header.producer_id == producer_id:
                        assert kept.pop(offset) and not indexed[offset // SEGMENT_SIZE]
            aborts = list(repair.aborts.values())
        else:
            proven = [log[offset].header for offset, outcome in expected.items() if outcome == "committed"]
            repair = replay(kept, {(each.producer_id, each.producer_epoch) for each in proven if each.producer_id})
            aborts = repair.aborts
        kept |= {offset: next(split_batches(bytes(data))) for offset, data in repair.markers.items()}
        for offset, outcome in find_outcomes(kept).items():
            assert outcome == expected[offset] or (outcome == "aborted" and not is_offloaded), seed
            own = [txn for txn in aborts if txn.producer_id == log[offset].header.producer_id]
            assert any(txn.first_offset <= offset < txn.last_offset for txn in own) == (outcome == "aborted"), seed
