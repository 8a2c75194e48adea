"""Truncating a log and advancing its start offset.

Only future logs are truncated to an offset. Any log may be emptied and restarted at an offset. The log start offset
advances through retention or a client request.

Source: Kafka's UnifiedLog.truncateTo, truncateFullyAndStartAt, deleteOldSegments.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

from odradek.storage.checkpoints.flush_state import FlushedOffset, write_flushed_offset
from odradek.storage.log.append import roll
from odradek.storage.log.direct_writes import LogDirectWrites
from odradek.storage.log.producer_replay import rebuild_producer_state
from odradek.storage.log.state import LogState
from odradek.storage.producers.snapshot import decode_snapshot, delete_snapshots_before, snapshot_path, take_snapshot

logger = logging.getLogger(__name__)


def truncate_to(state: LogState, offset: int) -> bool:
    """Truncate the log to end at `offset` and return whether batches were removed.

    A batch that spans the offset is removed entirely, leaving an offset gap. The truncation is durable on return,
    because data that reappeared after a crash would overlap later appends. Blocks on disk I/O and may raise OSError.
    """
    offsets = state.offsets
    if offset >= offsets.log_end_offset:
        state.epochs.truncate_from_end(offsets.log_end_offset)
        return False
    if offset < state.segments.first().base_offset:
        start_offset = min(offsets.log_start_offset, offset) if state.config.has_remote_tier else offset
        truncate_fully(state, offset, start_offset)
        return True
    # With scheduled delivery, consumers may read up to the delivery watermark. Lower it first, so that it cannot stay
    # above the log end offset if a later step fails.
    state.truncate_delivery_state(offset)
    LogDirectWrites(state).drain()
    # Before any batch is removed, or recovery would report it as lost.
    _record_truncation(state, min(offsets.recovery_point, state.segments.from_offset(offset)[0].base_offset))
    later_segments = [segment for segment in state.segments if segment.base_offset > offset]
    for segment in reversed(later_segments):
        state.segments.remove(segment)
        segment.unlink()
    state.remove_roll_markers_after(state.segments.active.base_offset)
    if later_segments:
        state.fs.sync_dir(state.path)
    last_segment = state.segments.active
    last_segment.truncate_to(offset)
    for file in last_segment.files_to_flush():
        file.sync()
    if not last_segment.is_active:
        last_segment.activate()
        last_segment.apply_config(state.config)
    state.write_queue.written_end_offset = min(state.write_queue.written_end_offset, offset)
    state.epochs.truncate_from_end(offset)
    offsets.truncate(offset)
    producers = state.producers
    unreplicated_txns = producers.unreplicated_transactions()
    rebuild_producer_state(state, log_start_offset=offsets.log_start_offset, end_offset=offset)
    take_snapshot(state.fs, state.path, producers, sync=False)
    producers.restore_unreplicated_transactions(unreplicated_txns, end_offset=offset)
    producers.on_high_watermark_updated(offsets.high_watermark)
    offsets.update_last_stable_offset(state.producers.first_unstable_offset)
    if (end_offset := last_segment.next_offset()) < offset:
        # A file name must record the log end offset, or recovery would take the gap for lost batches.
        roll(state, offset, end_offset=end_offset)
        # Recovery treats an untrimmed index as evidence of lost batches, and `files_to_flush` omits an empty one.
        for path in filter(state.fs.exists, last_segment.file_paths()):
            with closing(state.fs.open(path)) as file:
                file.sync()
        state.fs.sync_dir(state.path)
    _record_truncation(state, offsets.recovery_point)
    state.is_dir_dirty = True
    state.truncation_count += 1
    state.on_truncated(offset)
    logger.info("truncated topic=%s partition=%d offset=%d dir=%s", *state.tp, offset, state.path)
    return True


def _record_truncation(state: LogState, flushed_offset: int) -> None:
    write_flushed_offset(state.fs, state.path, FlushedOffset(flushed_offset, is_truncated=True))
    state.recorded_flush_offset = flushed_offset
    state.synced_at_load_offset = 0


def advance_log_start(state: LogState, offset: int) -> bool:
    """Advance the log start offset in memory and return whether it moved.

    `offset` must not exceed the high watermark. After a restart, the log start offset is the first segment's base
    offset or the checkpointed log start offset, whichever is higher. A tiered log uses only the checkpoint.
    """
    if not state.offsets.advance_log_start(offset):
        return False
    state.producers.on_log_start_incremented(offset)
    state.epochs.truncate_from_start(offset)
    if state.delivery is not None:
        state.delivery.on_log_start_incremented(offset)
    return True


class LogHistory(NamedTuple):
    """The leader epochs and producer state at a tiered log's first local segment."""

    epochs: Sequence[tuple[int, int]]
    """(leader epoch, start offset), ascending."""
    snapshot: bytes | None
    """A valid producer snapshot at the segment's base offset, if there is one."""


def truncate_fully(
    state: LogState, offset: int, log_start_offset: int | None = None, history: LogHistory | None = None
) -> None:
    """Replace all data with one empty segment at `offset`. Blocks on disk I/O and may raise OSError."""
    assert not state.pending_deletion_offsets, "a pending deletion would rename the new segment's files"
    is_new_log = not len(state.segments) and state.is_parent_dir_dirty  # the first flush fsyncs a new directory
    if len(state.segments):
        _record_truncation(state, 0)
    for segment in state.segments:
        segment.unlink()
    state.remove_roll_markers_after(-1)  # after the segments, whose recovery would need them
    if history is not None:  # before the segment, which must not survive a crash without it
        delete_snapshots_before(state.fs, state.path, 1 << 63)
        if history.snapshot is not None:
            state.fs.write_file(snapshot_path(state.path, offset), history.snapshot)
        state.epochs.reset(history.epochs)
        state.fs.sync_dir(state.path)
    segment = state.new_segment(offset)
    segment.create_files()
    state.segments.replace_all(segment)
    if not is_new_log:
        # The checkpoint omits a log start offset that equals the first segment's base offset. The segment's file name
        # is then the only record of that offset, so the name must be durable.
        state.fs.sync_dir(state.path)
    state.write_queue.written_end_offset = min(state.write_queue.written_end_offset, offset)
    start = offset if log_start_offset is None else log_start_offset
    state.offsets.reset(start, offset)
    if state.config.has_remote_tier:
        state.offsets.advance_high_watermark_and_lso(offset)
        state.offsets.advance_recovery_point(offset)
    state.truncate_delivery_state(offset)
    if state.delivery is not None:
        state.delivery.reset_to(offset)
    state.producers.reset(offset)
    if history is None:
        state.epochs.clear()
        if not is_new_log:
            delete_snapshots_before(state.fs, state.path, 1 << 63)
    elif history.snapshot is not None:
        state.producers.load(decode_snapshot(history.snapshot), offset=offset, now_ms=state.clock.now_ms())
        state.offsets.update_last_stable_offset(state.producers.first_unstable_offset)
    state.is_dir_dirty = True
    state.truncation_count += 1
    state.on_truncated(offset)
