"""Applying stored batches to the producer state, and rebuilding it from a snapshot and the log."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from odradek.protocol.records.batch import CONTROL_BIT, BatchHeader, parse_header
from odradek.protocol.records.control import EndTxnMarker, build_marker, parse_marker
from odradek.protocol.records.errors import RecordsError
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import CorruptRecord
from odradek.storage.log.integrity import SegmentCheck
from odradek.storage.log.state import LogState
from odradek.storage.producers.snapshot import take_snapshot, truncate_and_reload
from odradek.storage.producers.state import CompletedTxn, ProducerStateManager
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns

logger: Final = logging.getLogger(__name__)


def read_txn_marker(header: BatchHeader, batch: Buffer) -> EndTxnMarker | None:
    """Return the transaction marker in a batch, None for anything else."""
    return parse_marker(batch, 0, header) if header.is_control and header.has_producer_id else None


def to_aborted_txn(completed_txn: CompletedTxn) -> AbortedTxn:
    """Return the index entry of an aborted transaction."""
    return AbortedTxn(
        completed_txn.producer_id,
        completed_txn.first_offset,
        completed_txn.last_offset,
        completed_txn.last_stable_offset,
    )


def apply_appended_batch(
    producers: ProducerStateManager, segment: LogSegment, header: BatchHeader, marker: EndTxnMarker | None
) -> None:
    """Update the producer state and transaction index for a written batch with its final offsets."""
    completed_txn = producers.append(header, marker)
    if completed_txn is not None and completed_txn.is_aborted:
        segment.txn_index.append(to_aborted_txn(completed_txn))


def replay_batch(producers: ProducerStateManager, header: BatchHeader, batch: Buffer) -> CompletedTxn | None:
    """Apply a stored batch to the producer state.

    Args:
        producers: The state after the previous batch.
        batch: The whole batch, which is read only if it is a control batch.

    Returns:
        The transaction that the batch completes, or None if it completes none.

    Raises:
        RecordsError: The batch is a malformed marker, which `iter_segment` would have reported as damage.
    """
    if header.producer_id < 0:
        producers.map_end_offset = header.next_offset
        return None
    if not header.attributes & CONTROL_BIT:
        return producers.append(header)
    return producers.append(header, read_txn_marker(header, batch))


def rebuild_producer_state(
    state: LogState, *, log_start_offset: int, end_offset: int, snapshot_offsets: Sequence[int] | None = None
) -> None:
    """Load the latest snapshot at or below `end_offset` and replay the log from the snapshot to `end_offset`.

    Also takes snapshots at the base offsets of the last two segments to speed up the next truncation or startup. A
    caller that knows which snapshot files exist can pass `snapshot_offsets` to save a directory listing. Blocks on disk
    I/O and CPU.

    Raises:
        CorruptRecord: The log cannot be replayed.
    """
    producers = state.producers
    replay_start_offset = truncate_and_reload(
        state.fs,
        state.path,
        producers,
        # Unlike Kafka, include deleted records. A producer that is known only from a later transaction marker would
        # have to restart at sequence 0.
        log_start_offset=min(log_start_offset, state.segments.first().base_offset),
        log_end_offset=end_offset,
        now_ms=state.clock.now_ms(),
        snapshot_offsets=snapshot_offsets,
    )
    offsets_to_snapshot = set(state.segments.base_offsets()[-2:])
    for segment in state.segments.overlapping(replay_start_offset, end_offset):
        from_offset = max(replay_start_offset, segment.base_offset, producers.map_end_offset)
        producers.map_end_offset = from_offset
        if segment.base_offset in offsets_to_snapshot and segment.base_offset == from_offset:
            take_snapshot(state.fs, state.path, producers, sync=False)
        if from_offset < end_offset:  # after a clean shutdown the snapshot is already at the log end
            _replay_segment(state, segment, from_offset, end_offset)
    producers.map_end_offset = end_offset


def abort_lost_transactions(
    state: LogState, stored: Sequence[AbortedTxn], first_offset: int, end_offset: int, *, is_index_complete: bool
) -> list[AbortedTxn]:
    """End the transactions that may have been aborted at unreadable offsets, and return their index entries.

    The `stored` transaction index names them. If it may be incomplete, every ongoing transaction is aborted, because
    the producer's next commit marker would otherwise expose its records.
    """
    aborted = [txn for txn in stored if first_offset <= txn.last_offset < end_offset]
    known_ids = {txn.producer_id for txn in aborted}
    for entry in list(state.producers.producers.values()):
        is_known = entry.producer_id in known_ids
        if not entry.has_ongoing_transaction or first_offset >= end_offset or (is_index_complete and not is_known):
            continue
        marker = build_marker(
            is_abort=True,
            producer_id=entry.producer_id,
            producer_epoch=entry.producer_epoch,
            coordinator_epoch=entry.coordinator_epoch,
            timestamp=entry.last_timestamp,
            base_offset=end_offset - 1,
            leader_epoch=state.epochs.epoch_for_offset(end_offset - 1),
        )
        completed = replay_batch(state.producers, parse_header(marker), marker)
        if completed is not None and not is_known:
            aborted.append(to_aborted_txn(completed))
            logger.error(
                "aborting transaction whose marker may be lost partition=%s producer_id=%d offsets=%d-%d",
                *(state.tp, entry.producer_id, completed.first_offset, completed.last_offset),
            )
    return aborted


def _replay_segment(state: LogState, segment: LogSegment, from_offset: int, end_offset: int) -> None:
    if not segment.is_trusted:
        SegmentCheck(state, segment).run()
    for damage in segment.damage:
        if from_offset <= damage.first_offset < end_offset:
            _replay_range(state, segment, from_offset, damage.first_offset)
            from_offset, stored = damage.end_offset or 0, decode_aborted_txns(segment.txn_index.read_bytes())
            abort_lost_transactions(state, stored, damage.first_offset, from_offset, is_index_complete=True)
    _replay_range(state, segment, from_offset, end_offset)


def _replay_range(state: LogState, segment: LogSegment, from_offset: int, end_offset: int) -> None:
    try:
        position = segment.locate(from_offset)
        if position is None:
            return
        for batch in segment.log.batches(position):
            if batch.base_offset >= end_offset:
                return
            replay_batch(state.producers, batch.header(), batch.data())
    except RecordsError as error:
        raise CorruptRecord(f"cannot replay {segment.log.path}: {error}") from error
