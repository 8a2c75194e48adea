"""Checks a log against its model: reads, producer state, timestamp lookups, epochs and files.

The model is the list-based reference implementation in `log_model`. The randomized log simulation runs these checks
after each operation.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from odradek.storage.segment.names import CLEANED_SUFFIX, PARTITION_METADATA, SWAP_SUFFIX
from tests.support.sim.log_model import replay, stored_batches
from tests.support.sim.log_simulation import LogSimulation, read_bytes
from tests.support.sim.logs import offset_for_timestamp


def check_log(sim: LogSimulation, *, full: bool) -> None:
    model, log = sim.model, sim.log
    assert (log.log_start_offset, log.log_end_offset) == (model.start, model.end)
    assert log.local_log_start_offset <= max(model.start, sim.requested_local_start)
    replayed = replay(model.appended)
    _check_producers(sim, replayed)
    assert log.last_stable_offset in model.last_stable(replayed) or sim.may_lose_producer_state
    assert log.recovery_point <= max(model.durable, log.log_start_offset)
    for batch in model.visible():
        if batch.base >= max(model.start, sim.epochs_valid_from):
            assert log.epoch_for_offset(batch.base) == batch.header.partition_leader_epoch
    offsets = range(log.local_log_start_offset, model.high_watermark)
    _check_reads(sim, offsets if full else sim.rng.sample(offsets, min(6, len(offsets))))
    if full:
        _check_timestamp_lookups(sim)
        _check_aborted(sim, replayed)
        _check_files(sim)


def _check_producers(sim: LogSimulation, replayed) -> None:
    # An empty control batch left by compaction carries no producer state.
    seen = {
        batch.header.producer_id
        for batch in sim.model.stored
        if batch.last >= sim.model.start and (batch.records or not batch.header.is_control)
    }
    entries = {entry.producer_id: entry for entry in sim.log.active_producers()}
    stored = {batch.last for batch in sim.model.stored if batch.last >= sim.model.start}
    assert seen - {-1} <= set(entries)
    assert set(entries) <= set(replayed.producers) or sim.may_lose_producer_state
    for producer_id, entry in entries.items():
        if producer_id not in replayed.producers:
            continue
        expected = replayed.producers[producer_id]
        actual = (entry.producer_epoch, entry.last_sequence, entry.last_offset)
        # Rebuilt producer state reflects the producer's last batch that is still in the log. Compaction may have
        # removed all but its newest batch, so no batch may be left if that one is then truncated.
        if expected.last_offset in stored or (entry.last_offset >= 0 and not sim.may_lose_producer_state):
            assert actual == (expected.epoch, expected.last_sequence, expected.last_offset), (entry, expected)
        first = entry.current_txn_first_offset
        # After a rebuild, a transaction starts at its first surviving batch.
        is_later = 0 <= expected.txn_first_offset < min(sim.model.start, first)
        assert first == expected.txn_first_offset or is_later or sim.may_lose_producer_state, (entry, expected)
        expected.txn_first_offset = first
    for producer_id in replayed.producers.keys() - entries.keys():
        del replayed.producers[producer_id]


def _check_reads(sim: LogSimulation, offsets: Sequence[int]) -> None:
    bound = sim.model.high_watermark
    for offset in offsets:
        max_bytes = sim.rng.choice((1, 300, 2000, 1 << 20))
        result = sim.log.read(offset, max_bytes=max_bytes, max_offset=bound, min_one_batch=True)
        data = read_bytes(result)
        actual = [batch.data for batch in stored_batches(data)]
        expected = [batch.data for batch in sim.model.readable(offset, bound)]
        assert actual == expected[: len(actual)] and bool(actual) == bool(expected), offset
        assert len(data) <= max_bytes or len(actual) == 1


def _check_timestamp_lookups(sim: LogSimulation) -> None:
    times = [record.timestamp for batch in sim.model.stored for record in batch.records]
    for timestamp in sim.rng.sample(times, min(12, len(times))):
        for target in (timestamp, timestamp + 1):
            result = offset_for_timestamp(sim.log, target, max_offset=sim.model.high_watermark)
            expected = sim.model.find_by_timestamp(target)
            actual = None if result is None else (result.timestamp, result.offset)
            assert actual == (None if expected is None else (expected.timestamp, expected.offset)), (
                target,
                actual,
                expected,
            )


def _check_aborted(sim: LogSimulation, replayed) -> None:
    """Check that every aborted transaction with remaining data is reported, and no spurious one."""
    model = sim.model
    start, end = sim.log.local_log_start_offset, model.high_watermark
    reported = sim.log.transactions.collect_aborted(start, end)
    assert [first for _, first in reported] == sorted(first for _, first in reported)
    aborted = [txn for txn in replayed.completed if txn.is_abort]
    remaining = {
        (batch.header.producer_id, batch.base)
        for batch in model.readable(start, end)
        if batch.base in replayed.aborted_batches and batch.records
    }
    for txn in aborted:
        base_offsets = [base for pid, base in remaining if pid == txn.producer_id and txn.first <= base < txn.marker]
        if base_offsets:
            assert any(pid == txn.producer_id and first <= min(base_offsets) for pid, first in reported), txn
    possible = {(txn.producer_id, txn.first) for txn in aborted}
    for pid, first in reported:
        assert (
            (pid, first) in possible
            or sim.may_lose_producer_state
            or any(pid == txn.producer_id and txn.first < start and txn.first <= first for txn in aborted)
        ), (pid, first)


def _check_files(sim: LogSimulation) -> None:
    names = os.listdir(sim.log.path)
    # This file is written only once, so a temporary name left by a crash is never cleaned up.
    names = [name for name in names if name != f"{PARTITION_METADATA}.tmp"]
    assert not [name for name in names if name.endswith((CLEANED_SUFFIX, SWAP_SUFFIX, ".tmp"))]
    for segment in sim.log._state.segments:
        size = os.path.getsize(segment.log.path)
        assert size == segment.size or segment.is_active or segment.has_pending_writes or segment.log.is_direct, segment
