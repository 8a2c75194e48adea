"""Loading and recovering a log.

These passes restore the log's invariants after a crash at any point:

1. Remove temporary files: pending deletions and incomplete cleaner output.
2. Finish interrupted compactions, replacing the source segments with the `.swap` files.
3. Find the segments and remove orphaned indexes. A segment with a missing offset index or a corrupt transaction
   index is recovered.
4. After an unclean shutdown, recover all segments from the recovery point. If one has to be truncated, delete all later
   ones.
5. After a clean shutdown, trust the files, or validate only the active segment if so configured.
6. If there is no segment, or the log ends below its start offset, create an empty segment at the start offset.
7. Determine the log start offset and truncate the leader epoch cache.
8. Rebuild the producer state at the log end offset, without expired producers.
9. Determine the recovery point and high watermark.
10. If any pass finds a segment with an offset overflow, split it and start again.

Data below the recovery point is checked only if its indexes must be rebuilt, since it was flushed and consumers verify
what they read. The passes never overwrite their inputs in place, so the next startup can repeat them after an
interruption. Unrecognized files and directories are left alone.

Source: Kafka's LogLoader.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.checkpoints.checkpoint_file import FLUSH_TMP_SUFFIX, TMP_SUFFIX
from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.env.fs import DirEntry, File
from odradek.storage.errors import CorruptCheckpoint, CorruptIndex, CorruptRecord, InconsistentTopicId
from odradek.storage.log.producer_replay import (
    rebuild_producer_state,
    replay_batch,
    to_aborted_txn,
    write_empty_snapshots,
)
from odradek.storage.log.state import LogState
from odradek.storage.log.swap import complete_swaps, remove_temp_files
from odradek.storage.log.truncation import truncate_fully
from odradek.storage.producers.snapshot import filter_snapshot_offsets, remove_stray_snapshots, take_snapshot
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.local_log import LogOffsets
from odradek.storage.segment.names import (
    CLEANED_SUFFIX,
    INDEX_SUFFIX,
    INDEX_SUFFIXES,
    LEADER_EPOCH_CHECKPOINT,
    LOG_SUFFIX,
    PARTITION_METADATA,
    SWAP_SUFFIX,
    TEMPORARY_SUFFIXES,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    SegmentFileName,
    parse_segment_file,
    segment_file_name,
)
from odradek.storage.segment.recovery import recover_segment, repair_rolled_segment
from odradek.storage.segment.scan import OffsetOverflow
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.txn_index import AbortedTxn, encode_aborted_txns
from odradek.storage.stats import LoadProgress

COPY_BUFFER_BYTES = 1 << 20

logger = logging.getLogger(__name__)

MAX_EPOCH = (1 << 31) - 1
"""The largest possible leader epoch."""


def _split_overflowed_segment(state: LogState, overflow: OffsetOverflow) -> None:
    """Split a segment before the first batch whose relative offset does not fit the indexes.

    Old Kafka brokers could write such segments. The split uses the log cleaner's swap protocol, so a crash leaves
    either the old segment or the new ones:

    1. Write and fsync both parts as `.cleaned` files.
    2. Rename them to `.swap`, the part with the higher base offset first. Loading discards a `.swap` file if a
       `.cleaned` file has the same or a lower base offset, so a crash between the renames undoes the split.
    3. The caller restarts loading, which completes the swap.

    Blocks while copying and may raise OSError. Source: Kafka's UnifiedLog.splitOverflowedSegment; KAFKA-6264.
    """
    segment = state.segments.floor(overflow.base_offset)
    assert segment is not None and segment.base_offset == overflow.base_offset, (segment, overflow)
    position, split_offset = _find_overflow(segment)
    if split_offset is None:
        logger.warning("truncating corrupt segment path=%s valid_bytes=%d", segment.log.path, position)
        segment.log.truncate(position)
        return
    logger.warning("splitting segment path=%s reason=%s split_offset=%d", segment.log.path, overflow, split_offset)
    lower_txn_index, upper_txn_index = _split_txn_index(segment, split_offset)
    source = segment.log.open()
    _write_split_segment(state, source, segment.base_offset, 0, position, lower_txn_index)
    _write_split_segment(state, source, split_offset, position, source.size(), upper_txn_index)
    state.fs.sync_dir(state.path)
    for base_offset in (split_offset, segment.base_offset):
        for extension in (TXN_INDEX_SUFFIX, LOG_SUFFIX):
            path = os.path.join(state.path, segment_file_name(base_offset, extension))
            if state.fs.exists(path + CLEANED_SUFFIX):
                state.fs.rename(path + CLEANED_SUFFIX, path + SWAP_SUFFIX)
    state.fs.sync_dir(state.path)


def _find_overflow(segment: LogSegment) -> tuple[int, int | None]:
    """Return (position, base offset) of the first overflowing batch.

    If the valid data ends before such a batch, return (size of the valid data in bytes, None).
    """
    valid_bytes = 0
    try:
        for position, header in segment.log.headers():
            if header.last_offset - segment.base_offset > MAX_RELATIVE_OFFSET:
                return position, header.base_offset
            valid_bytes = position + header.size_bytes
    except CorruptBatch as error:
        logger.warning("found corrupt batch path=%s reason=%s", segment.log.path, error)
    return valid_bytes, None


def _split_txn_index(segment: LogSegment, split_offset: int) -> tuple[bytes, bytes]:
    """Split the transaction index at `split_offset` and return the contents for the two new segments.

    A corrupt index is copied to both segments, so that loading detects the corruption and rebuilds both indexes.
    Without an index, a segment would appear to have no aborted transactions.
    """
    try:
        segment.txn_index.sanity_check()
    except CorruptIndex:
        content = segment.txn_index.read_bytes()
        return content, content
    transactions = segment.txn_index.entries()
    return (
        encode_aborted_txns(txn for txn in transactions if txn.last_offset < split_offset),
        encode_aborted_txns(txn for txn in transactions if txn.last_offset >= split_offset),
    )


def _write_split_segment(
    state: LogState, source: File, base_offset: int, start: int, end: int, txn_index: bytes
) -> None:
    """Copy bytes [start, end) to a new segment. Fsyncs the files but not the directory."""
    path = os.path.join(state.path, segment_file_name(base_offset, LOG_SUFFIX, CLEANED_SUFFIX))
    state.fs.unlink(path)
    target = state.fs.open(path, create=True)
    try:
        buffer = memoryview(bytearray(min(COPY_BUFFER_BYTES, end - start)))
        position = start
        while position < end and (bytes_read := source.read_into(buffer[: end - position], position)):
            target.write_at(buffer[:bytes_read], position - start)
            position += bytes_read
        target.sync()
    finally:
        target.close()
    state.fs.set_mtime_ms(path, state.fs.mtime_ms(source.path))
    if txn_index:
        state.fs.write_file(
            os.path.join(state.path, segment_file_name(base_offset, TXN_INDEX_SUFFIX, CLEANED_SUFFIX)), txn_index
        )


def initialize_topic_id(state: LogState, topic_id: bytes | None) -> bytes | None:
    """Return the topic ID from partition.metadata, writing `topic_id` if none is stored.

    Raises:
        InconsistentTopicId: The stored ID differs from `topic_id`.
        OSError: A file operation failed.
    """
    try:
        stored_id = read_partition_metadata(state.fs, state.path)
    except CorruptCheckpoint as error:
        logger.warning("ignoring corrupt partition metadata path=%s reason=%s", error.path, error.reason)
        stored_id = None
    if stored_id is None and topic_id is not None:
        write_topic_id(state, topic_id)
    elif stored_id is not None and topic_id is not None and stored_id != topic_id:
        raise InconsistentTopicId(state.path, topic_id, stored_id)
    return stored_id or topic_id


def write_topic_id(state: LogState, topic_id: bytes) -> None:
    """Write partition.metadata, leaving the fsync to the next flush. May raise OSError."""
    write_partition_metadata(state.fs, state.path, topic_id)
    state.unsynced_files.append(os.path.join(state.path, PARTITION_METADATA))
    state.is_dir_dirty = True


class LoadParameters(NamedTuple):
    """A log's checkpointed offsets, and whether the last shutdown was clean."""

    recovery_point: int = 0
    log_start_offset: int = 0
    high_watermark: int = 0
    had_clean_shutdown: bool = False


def load_log(state: LogState, parameters: LoadParameters, progress: LoadProgress) -> None:
    """Load a log from disk into `state`. Blocks; may raise OSError or CorruptRecord."""
    while True:
        try:
            return _load(state, parameters, progress)
        except OffsetOverflow as overflow:  # pass 10; each iteration removes one overflow
            _split_overflowed_segment(state, overflow)
            state.reset()


def _load(state: LogState, parameters: LoadParameters, progress: LoadProgress) -> None:
    entries = _list_or_create_dir(state)
    if any(entry.name.endswith(TEMPORARY_SUFFIXES) for entry in entries):
        remove_temp_files(state.fs, state.path)  # pass 1
        complete_swaps(state)  # pass 2
        entries = state.fs.list_dir(state.path)
    state.epochs.load()
    files = {entry.name: entry for entry in entries if entry.is_file}
    if len(files) < len(entries):
        _warn_non_regular_files(state, entries)
    parsed_names = {name: file for name in files if (file := parse_segment_file(name)) is not None}
    segments_to_recover = _load_segments(state, files, parsed_names)  # pass 3
    is_producer_state_rebuilt = _recover(state, parameters, segments_to_recover, progress)  # passes 4 and 5
    log_end_offset = _ensure_active_segment(state, parameters)  # pass 6
    log_start_offset = max(parameters.log_start_offset, state.segments.first().base_offset)  # pass 7
    state.epochs.truncate_from_end(log_end_offset)
    state.epochs.truncate_from_start(log_start_offset)
    snapshot_offsets = (
        None if is_producer_state_rebuilt or segments_to_recover else filter_snapshot_offsets(parsed_names.values())
    )
    _load_producer_state(
        state,
        parameters,
        snapshot_offsets,
        log_start_offset,
        log_end_offset,
        is_producer_state_rebuilt=is_producer_state_rebuilt,
    )  # pass 8
    recovery_point = (
        log_end_offset if parameters.had_clean_shutdown else min(parameters.recovery_point, log_end_offset)
    )  # pass 9
    state.offsets = LogOffsets(log_start_offset, log_end_offset, recovery_point, parameters.high_watermark)
    if not parameters.had_clean_shutdown and recovery_point <= max(
        state.segments.active.base_offset, log_end_offset - 1
    ):
        # The crashed process may not have fsynced its directory entries, so the next flush must.
        state.is_dir_dirty = state.is_parent_dir_dirty = True
    state.producers.on_high_watermark_updated(state.offsets.high_watermark)
    state.offsets.update_last_stable_offset(state.producers.first_unstable_offset)
    for segment in state.segments:
        segment.release_files()


def _list_or_create_dir(state: LogState) -> list[DirEntry]:
    try:
        return state.fs.list_dir(state.path)
    except FileNotFoundError:
        state.fs.make_dirs(state.path)
        state.is_parent_dir_dirty = True
        return []


def _warn_non_regular_files(state: LogState, entries: Sequence[DirEntry]) -> None:
    """Warn about pipes, directories and dangling links that are named like segment files."""
    for entry in entries:
        if not entry.is_file and parse_segment_file(entry.name) is not None:
            logger.warning("skipping non-regular file path=%s", os.path.join(state.path, entry.name))


# --- pass 3 ---


def _load_segments(
    state: LogState, entries: Mapping[str, DirEntry], parsed_names: Mapping[str, SegmentFileName]
) -> list[LogSegment]:
    """Add the listed segments to the log, remove orphaned indexes and return the segments that need recovery.

    A segment needs recovery if its transaction index is corrupt or its offset index is missing. A missing offset index
    suggests that index files were deleted, possibly including the transaction index.
    """
    for name, file in parsed_names.items():
        if file.suffix:
            continue
        if file.extension == LOG_SUFFIX:
            state.segments.add(_load_segment(state, file.base_offset, entries))
        elif file.extension in INDEX_SUFFIXES and segment_file_name(file.base_offset, LOG_SUFFIX) not in entries:
            logger.warning("removing orphaned index path=%s", os.path.join(state.path, name))
            state.fs.unlink(os.path.join(state.path, name))
    for suffix in (TMP_SUFFIX, FLUSH_TMP_SUFFIX):
        if LEADER_EPOCH_CHECKPOINT + suffix in entries:
            state.fs.unlink(os.path.join(state.path, LEADER_EPOCH_CHECKPOINT + suffix))
    return [
        segment
        for segment in state.segments
        if (segment.log.size and segment_file_name(segment.base_offset, INDEX_SUFFIX) not in entries)
        or not _has_usable_txn_index(segment)
    ]


def _load_segment(state: LogState, base_offset: int, entries: Mapping[str, DirEntry]) -> LogSegment:
    def file_size(extension: str) -> int:
        entry = entries.get(segment_file_name(base_offset, extension))
        return entry.size_bytes if entry is not None else 0

    segment = state.new_segment(base_offset, file_size(LOG_SUFFIX))
    segment.set_index_sizes(file_size(INDEX_SUFFIX), file_size(TIME_INDEX_SUFFIX), file_size(TXN_INDEX_SUFFIX))
    return segment


def _has_usable_txn_index(segment: LogSegment) -> bool:
    try:
        segment.txn_index.sanity_check()
    except CorruptIndex as error:
        logger.warning("recovering segment path=%s reason=%s", error.path, error.reason)
        return False
    return True


# --- passes 4 and 5 ---


def _recover(
    state: LogState, parameters: LoadParameters, segments_to_recover: list[LogSegment], progress: LoadProgress
) -> bool:
    """Recover the unflushed segments and `segments_to_recover`.

    Returns:
        Whether the producer state was rebuilt up to the log end offset.
    """
    segments = list(state.segments)
    unflushed_segments = _tail_segments_to_check(state, parameters)
    progress.remaining_segments = len(unflushed_segments)
    for segment in segments[: len(segments) - len(unflushed_segments)]:
        if segment in segments_to_recover:
            _rebuild_producer_state_at(state, parameters, segment.base_offset)
            _recover_and_replay(state, segment, progress)
            # A flush would otherwise skip these files, because they are below the recovery point.
            state.unsynced_files += segment.file_paths()
        if not parameters.had_clean_shutdown or segment.has_invalid_index_sizes():
            segment.ensure_indexes_loaded()
        next_segment = state.segments.next_segment(segment)
        if not parameters.had_clean_shutdown and next_segment is not None and next_segment in unflushed_segments[:1]:
            repair_rolled_segment(segment, next_segment.base_offset)
            # The next flush would otherwise skip this segment, because it is below the recovery point.
            state.unsynced_files += segment.file_paths()
        _check_offset_overflow(state, segment)
        segment.release_files()
    if not segments or (parameters.had_clean_shutdown and segments[-1] not in segments_to_recover):
        if segments and state.config.validate_on_open:
            _validate_active(segments[-1], progress)
        return False
    _rebuild_producer_state_at(state, parameters, unflushed_segments[0].base_offset)
    for segment in unflushed_segments:
        # Delete the later segments before truncating this one. In the other order, a crash in between would leave valid
        # segments with a gap between them, which the next recovery could not detect.
        truncated_bytes = _recover_and_replay(
            state, segment, progress, before_truncate=partial(_delete_segments_after, state, segment)
        )
        progress.remaining_segments -= 1
        if truncated_bytes:
            progress.remaining_segments = 0
            break
    _remove_empty_segment_after_gap(state)
    return True


def _tail_segments_to_check(state: LogState, parameters: LoadParameters) -> list[LogSegment]:
    """Return the active segment after a clean shutdown, otherwise all segments from the recovery point."""
    segments = list(state.segments)
    return segments[-1:] if parameters.had_clean_shutdown else state.segments.from_offset(parameters.recovery_point)


def _check_offset_overflow(state: LogState, segment: LogSegment) -> None:
    """Raise OffsetOverflow if a segment has offsets too far above its base offset to be indexed.

    The segment is read only if the next segment's base offset is far enough away to make an overflow possible.
    """
    next_segment = state.segments.next_segment(segment)
    if next_segment is None or next_segment.base_offset - segment.base_offset <= MAX_RELATIVE_OFFSET + 1:
        return
    try:
        end_offset = segment.next_offset()
    except CorruptBatch as error:
        logger.warning("found corrupt batch path=%s reason=%s", segment.log.path, error)
        return
    segment.ensure_offset_in_range(end_offset - 1)


def _validate_active(segment: LogSegment, progress: LoadProgress) -> None:
    """Validate the active segment after a clean shutdown, without replaying its batches into the producer state."""
    result = recover_segment(segment, lambda header, batch: None, progress, latest_epoch=MAX_EPOCH)
    if result.truncated_bytes:
        segment.txn_index.truncate_to(result.next_offset)


def _rebuild_producer_state_at(state: LogState, parameters: LoadParameters, offset: int) -> None:
    log_start_offset = max(parameters.log_start_offset, state.segments.first().base_offset)
    rebuild_producer_state(state, log_start_offset=min(log_start_offset, offset), end_offset=offset)


def _recover_and_replay(
    state: LogState, segment: LogSegment, progress: LoadProgress, *, before_truncate: Callable[[], None] | None = None
) -> int:
    """Recover a segment, replay its batches into the producer state and return the number of bytes truncated.

    The caller must have rebuilt the producer state up to the segment's base offset.
    """
    producers, epochs = state.producers, state.epochs
    producers.map_end_offset = segment.base_offset
    take_snapshot(state.fs, state.path, producers, sync=False)
    aborted_txns: list[AbortedTxn] = []

    def on_batch(header: BatchHeader, batch: memoryview) -> None:
        if header.partition_leader_epoch > epochs.latest_epoch:
            epochs.assign_recovered(header.partition_leader_epoch, header.base_offset)
        completed_txn = replay_batch(producers, header, batch)
        if completed_txn is not None and completed_txn.is_aborted:
            aborted_txns.append(to_aborted_txn(completed_txn))

    result = recover_segment(
        segment, on_batch, progress, latest_epoch=epochs.latest_epoch, before_truncate=before_truncate
    )
    producers.map_end_offset = result.next_offset
    if segment.txn_index.replace(aborted_txns):
        state.is_dir_dirty = True
    return result.truncated_bytes


def _remove_empty_segment_after_gap(state: LogState) -> None:
    """Remove an empty active segment that starts above the end of the previous segment.

    A crash can lose the last batches of a rolled segment but keep the new, empty segment. If the rolled segment now
    ends on a batch boundary, recovery sees no corruption. Keeping the empty segment would leave an offset gap.
    """
    *_, previous, last = [None, None, *state.segments]
    if previous is not None and last is not None and not last.log.size and last.base_offset != previous.next_offset():
        _delete_segments_after(state, previous)


def _delete_segments_after(state: LogState, segment: LogSegment) -> None:
    """Durably delete all segments after `segment`."""
    later_segments = [
        later_segment for later_segment in state.segments if later_segment.base_offset > segment.base_offset
    ]
    for later_segment in later_segments:
        logger.warning("removing segment after corrupt segment path=%s", later_segment.log.path)
        state.segments.remove(later_segment)
        later_segment.unlink()
    if later_segments:
        state.fs.sync_dir(state.path)


# --- passes 6 to 8 ---


def _ensure_active_segment(state: LogState, parameters: LoadParameters) -> int:
    """Make sure there is an active segment; return the log end offset."""
    log_start_offset = parameters.log_start_offset
    if len(state.segments):
        try:
            log_end_offset = state.segments.active.next_offset()
        except CorruptBatch as error:
            raise CorruptRecord(f"cannot find the end of {state.segments.active.log.path}: {error}") from error
        state.segments.active.ensure_offset_in_range(log_end_offset - 1)
        if log_end_offset >= log_start_offset:
            state.segments.active.activate()
            return log_end_offset
        logger.warning(
            "log end offset is below log start offset path=%s log_end_offset=%d log_start_offset=%d",
            state.path,
            log_end_offset,
            log_start_offset,
        )
    truncate_fully(state, log_start_offset)
    return log_start_offset


def _load_producer_state(
    state: LogState,
    parameters: LoadParameters,
    snapshot_offsets: Sequence[int] | None,
    log_start_offset: int,
    log_end_offset: int,
    *,
    is_producer_state_rebuilt: bool,
) -> None:
    snapshot_offsets = remove_stray_snapshots(state.fs, state.path, state.segments.base_offsets(), snapshot_offsets)
    if is_producer_state_rebuilt and state.producers.map_end_offset <= log_end_offset:
        state.producers.map_end_offset = log_end_offset
        state.producers.remove_expired(state.clock.now_ms())  # Loading a snapshot also drops expired producers.
    elif parameters.had_clean_shutdown and not snapshot_offsets:
        state.producers.reset(log_start_offset)
        write_empty_snapshots(state, log_end_offset)
    else:
        rebuild_producer_state(
            state, log_start_offset=log_start_offset, end_offset=log_end_offset, snapshot_offsets=snapshot_offsets
        )
