"""Loading and recovering a log.

These passes restore the log's invariants after a crash at any point:

1. Remove temporary files: pending deletions and incomplete cleaner output.
2. Finish interrupted compactions, replacing the source segments with the `.swap` files.
3. Find the segments and remove orphaned indexes. A segment with a missing offset index or a corrupt transaction
   index is recovered. If the log had records and no segment is left, loading fails.
4. After an unclean shutdown, recover all segments from the recovery point. `odradek.storage.log.recovery` decides
   whether damage is kept in place or the log is truncated.
5. After a clean shutdown, trust the files, or validate only the active segment if so configured.
6. If there is no segment, or the log ends below its start offset, create an empty segment at the start offset. If the
   active segment is damaged, roll, so that a file name records the log end offset.
7. Determine the log start offset, which may precede a tiered log's segments, and truncate the leader epoch cache.
8. Rebuild the producer state at the log end offset, without expired producers.
9. Determine the recovery point and high watermark.
10. If any pass finds a segment with an offset overflow, split it and start again.

Earlier segments are checked only if their indexes must be rebuilt or they are known to be damaged. The next startup can
repeat the passes after an interruption. Unrecognized files and directories are left alone.

Source: Kafka's LogLoader.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.checkpoints.checkpoint_file import FLUSH_TMP_SUFFIX, TMP_SUFFIX, move_aside, read_bounded
from odradek.storage.checkpoints.flush_state import FlushedOffset, parse_roll_markers, read_flushed_offset
from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.env.fs import DirEntry, File
from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import CorruptCheckpoint, CorruptIndex, CorruptRecord, InconsistentTopicId
from odradek.storage.log.integrity import SegmentCheck, correct_txn_index
from odradek.storage.log.producer_replay import (
    abort_lost_transactions,
    rebuild_producer_state,
    replay_batch,
    to_aborted_txn,
)
from odradek.storage.log.recovery import FlushEvidence, SegmentRecovery, quarantine_segments_after
from odradek.storage.log.state import LogState
from odradek.storage.log.swap import complete_swaps, remove_temp_files
from odradek.storage.log.truncation import truncate_fully
from odradek.storage.log.txn_rescan import TxnRescan, create_txn_checker
from odradek.storage.producers.snapshot import (
    filter_snapshot_offsets,
    read_open_txns,
    remove_stray_snapshots,
)
from odradek.storage.producers.times import NO_TIMES, decode_times
from odradek.storage.segment.damage import MAX_EPOCH
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.local_log import LogOffsets
from odradek.storage.segment.names import (
    CLEANED_SUFFIX,
    CLUSTER_METADATA_TOPIC,
    FLUSHED_OFFSET_FILE,
    INDEX_SUFFIX,
    INDEX_SUFFIXES,
    LEADER_EPOCH_CHECKPOINT,
    LOG_SUFFIX,
    PARTITION_METADATA,
    PRODUCER_TIMES_FILE,
    SWAP_SUFFIX,
    TEMPORARY_SUFFIXES,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    SegmentFileName,
    parse_segment_file,
    segment_file_name,
)
from odradek.storage.segment.quarantine import QUARANTINE_DIR, list_damaged, unmark_damaged
from odradek.storage.segment.recovery import repair_rolled_segment
from odradek.storage.segment.scan import OffsetOverflow
from odradek.storage.segment.segment import LogSegment, describe_index_error
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns, encode_aborted_txns
from odradek.storage.stats import LoadProgress

COPY_BUFFER_BYTES = 1 << 20

_REPLACEABLE_FILES = (
    FLUSHED_OFFSET_FILE,
    PRODUCER_TIMES_FILE,
    PARTITION_METADATA + TMP_SUFFIX,
    *(LEADER_EPOCH_CHECKPOINT + suffix for suffix in ("", TMP_SUFFIX, FLUSH_TMP_SUFFIX)),
)
"""The files that a log must be able to write, but can be loaded without."""

logger = logging.getLogger(__name__)


def _split_overflowed_segment(state: LogState, overflow: OffsetOverflow) -> None:
    """Split a segment before the first batch whose relative offset does not fit the indexes.

    Old Kafka brokers could write such segments. The split uses the log cleaner's swap protocol, so a crash leaves
    either the old segment or the new ones:

    1. Write and fsync both parts as `.cleaned` files.
    2. Rename them to `.swap`, the part with the higher base offset first. Loading discards a `.swap` file if a
       `.cleaned` file has the same or a lower base offset, so a crash between the renames undoes the split.
    3. The caller completes the swap and restarts loading.

    Blocks while copying and may raise OSError. Source: Kafka's UnifiedLog.splitOverflowedSegment; KAFKA-6264.
    """
    segment = state.segments.floor(overflow.base_offset)
    assert segment is not None and segment.base_offset == overflow.base_offset, (segment, overflow)
    position, split_offset = _find_overflow(segment)
    if split_offset is None:
        raise CorruptRecord(f"cannot split a damaged segment: path={segment.log.path} position={position}")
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
    state.is_topic_id_unsynced = state.is_dir_dirty = True


class LoadParameters(NamedTuple):
    """A log's checkpointed offsets, and whether the last shutdown was clean."""

    recovery_point: int = 0
    log_start_offset: int = 0
    high_watermark: int = 0
    had_clean_shutdown: bool = False
    is_recovery_point_lost: bool = False
    cleaner_offset: int | None = None  # None if the log has no cleaner checkpoint
    is_rewritten: bool = False  # `rewrite_unflushed` has run, and the parent directory has been synced


def load_log(state: LogState, parameters: LoadParameters, progress: LoadProgress) -> None:
    """Load a log from disk into `state`. Blocks; may raise OSError or CorruptRecord."""
    while True:
        try:
            return _load(state, parameters, progress)
        except OffsetOverflow as overflow:  # pass 10; each iteration removes one overflow
            _split_overflowed_segment(state, overflow)
            state.reset()
            complete_swaps(state, may_undo=False)


def _load(state: LogState, parameters: LoadParameters, progress: LoadProgress) -> None:
    entries = _list_or_create_dir(state)
    if any(entry.name.endswith(TEMPORARY_SUFFIXES) for entry in entries):
        remove_temp_files(state.fs, state.path)  # pass 1
        complete_swaps(state)  # pass 2
        entries = state.fs.list_dir(state.path)
    files = {entry.name: entry for entry in entries if entry.is_file}
    if len(files) < len(entries):
        _check_non_regular_files(state, entries)
    state.epochs.load()
    if PRODUCER_TIMES_FILE in files:
        _load_producer_times(state)
    state.producers.begin_loading(state.clock.now_ms())
    parsed_names = {name: file for name in files if (file := parse_segment_file(name)) is not None}
    state.roll_markers = tuple(parse_roll_markers(files))
    flushed = read_flushed_offset(state.fs, state.path) if FLUSHED_OFFSET_FILE in files else None
    if flushed is None and FLUSHED_OFFSET_FILE in files:  # a write in place would fail if it has a bad sector
        state.fs.unlink(os.path.join(state.path, FLUSHED_OFFSET_FILE))
    if flushed is not None and flushed.is_truncated and not parameters.had_clean_shutdown:
        parameters = parameters._replace(
            recovery_point=min(parameters.recovery_point, flushed.offset),
            high_watermark=min(parameters.high_watermark, flushed.offset),
        )
    has_quarantine = any(entry.is_dir and entry.name == QUARANTINE_DIR for entry in entries)
    marked = list_damaged(state.fs, state.path) if has_quarantine else set()
    evidence = _collect_evidence(state, parameters, list(parsed_names.values()), flushed, marked)
    if not any(file.extension == LOG_SUFFIX and not file.suffix for file in parsed_names.values()):
        # A crash can undo the creation of the first segment, but then also that of partition.metadata.
        end_offset = evidence.likely_end_offset if PARTITION_METADATA in files else evidence.min_end_offset
        is_metadata_log = state.tp.topic == CLUSTER_METADATA_TOPIC  # a snapshot may have its records
        if end_offset > parameters.log_start_offset and not is_metadata_log:
            raise CorruptRecord(f"all segments are missing: path={state.path} log_end_offset={end_offset}")
    segments_to_recover = _load_segments(state, parameters, files, parsed_names)  # pass 3
    state.may_have_been_compacted = _may_have_been_compacted(state, parameters)
    # The log start checkpoint has no checksum. DeleteRecords does not flush, so a start above the log end is valid if a
    # power failure can have removed the records below it, and impossible if all of them had been flushed.
    was_all_flushed = (
        evidence.flushed_offset == parameters.recovery_point > 0
        if parameters.had_clean_shutdown
        else state.config.flushes_every_append and flushed is not None and not flushed.is_truncated
    )
    start_offset = parameters.log_start_offset
    if was_all_flushed and start_offset > evidence.flushed_offset:
        parameters = parameters._replace(log_start_offset=0)  # until recovery has found the log end
    is_producer_state_rebuilt = _recover(state, parameters, evidence, segments_to_recover, progress)  # passes 4 and 5
    if parameters.log_start_offset != start_offset:
        if parameters.had_clean_shutdown or (len(state.segments) and start_offset > _find_log_end(state)):
            logger.error("ignoring impossible log start offset path=%s offset=%d", state.path, start_offset)
        else:
            parameters = parameters._replace(log_start_offset=start_offset)
    unmark_damaged(state.fs, state.path, marked - {segment.base_offset for segment in state.segments if segment.damage})
    state.remove_roll_markers_after(max(state.segments.base_offsets(), default=-1))
    log_end_offset = _ensure_active_segment(state, parameters)  # pass 6
    if parameters.had_clean_shutdown and flushed not in (None, FlushedOffset(log_end_offset)):
        state.fs.unlink(os.path.join(state.path, FLUSHED_OFFSET_FILE))  # stale; too high if Kafka truncated the log
    elif flushed is not None:
        state.recorded_flush_offset = flushed.offset
    log_start_offset = _find_log_start(state, parameters)  # pass 7
    state.epochs.truncate_from_end(log_end_offset)
    state.epochs.truncate_from_start(log_start_offset)
    snapshot_offsets = (
        None
        if is_producer_state_rebuilt or segments_to_recover or (state.truncation_count and parsed_names)
        else filter_snapshot_offsets(parsed_names.values())
    )
    _load_producer_state(
        state,
        snapshot_offsets,
        log_start_offset,
        log_end_offset,
        is_producer_state_rebuilt=is_producer_state_rebuilt,
    )  # pass 8
    state.producers.finish_loading()
    _truncate_producer_times(state, log_end_offset)
    recovery_point = (
        log_end_offset if parameters.had_clean_shutdown else min(parameters.recovery_point, log_end_offset)
    )  # pass 9
    high_watermark = max(parameters.high_watermark, state.segments.first().base_offset)
    state.offsets = LogOffsets(log_start_offset, log_end_offset, recovery_point, high_watermark)
    state.checkpointed_log_start_offset = parameters.log_start_offset
    if not parameters.had_clean_shutdown and recovery_point <= max(
        state.segments.active.base_offset, log_end_offset - 1
    ):
        # The crashed process may not have fsynced its directory entries, so the next flush must.
        state.is_dir_dirty = state.is_parent_dir_dirty = True
        state.is_topic_id_unsynced = True
    needs_durable_records = state.config.flushes_every_append or state.config.journal_enable
    if parameters.is_rewritten and needs_durable_records and recovery_point < log_end_offset:
        has_removed_stale_files = (
            state.epochs.version > 0
            or len(state.roll_markers) < len(parse_roll_markers(files))
            or any(file.base_offset > log_end_offset for file in parsed_names.values())
        )  # they describe lost records, so they must not return after new records have taken those offsets
        if has_removed_stale_files:
            state.fs.sync_dir(state.path)
        # The records are durable, so they can become visible, and the next append can use the journal.
        state.is_parent_dir_dirty = state.is_topic_id_unsynced = False
        state.synced_at_load_offset = log_end_offset
    state.producers.on_high_watermark_updated(state.offsets.high_watermark)
    state.offsets.update_last_stable_offset(state.producers.first_unstable_offset)
    for segment in state.segments:
        segment.release_files()


def _find_log_start(state: LogState, parameters: LoadParameters) -> int:
    """Return the log start offset. If that of a tiered log is too low, attaching its remote log raises it."""
    if state.config.has_remote_tier:
        return parameters.log_start_offset
    return max(parameters.log_start_offset, state.segments.first().base_offset)


def _may_have_been_compacted(state: LogState, parameters: LoadParameters) -> bool:
    """Return False if nothing suggests compaction. A segment that was split after an offset overflow does."""
    base_offsets = state.segments.base_offsets()
    was_split = any(end - start > MAX_RELATIVE_OFFSET for start, end in pairwise(base_offsets))
    return parameters.cleaner_offset is not None or was_split or not base_offsets


def _collect_evidence(
    state: LogState,
    parameters: LoadParameters,
    files: Sequence[SegmentFileName],
    flushed: FlushedOffset | None,
    damaged_segments: set[int],
) -> FlushEvidence:
    """Combine the recorded offsets. Checkpoints have no checksum, so no single one can raise the log end offset."""
    recovery_point, high_watermark, config = parameters.recovery_point, parameters.high_watermark, state.config
    if parameters.had_clean_shutdown:  # all three were written at the log end, and the snapshot's is a file name
        end_offset = max(filter_snapshot_offsets(files), default=0)
        base_offsets = [file.base_offset for file in files if file.extension == LOG_SUFFIX and not file.suffix]
        if end_offset <= max(base_offsets, default=0):  # a roll may have written this snapshot
            end_offset = max(end_offset, min(recovery_point, high_watermark))
        likely_offset = end_offset or max(recovery_point, high_watermark)
        return FlushEvidence(
            True,
            likely_offset,
            end_offset,
            likely_offset,
            likely_offset,
            damaged_segments,
            parameters.cleaner_offset or 0,
        )
    recorded_offset = 0 if flushed is None else flushed.offset  # has a checksum
    likely_offset = max(recovery_point, high_watermark, recorded_offset)
    # The high watermark is checkpointed more often, and does not pass records that must be flushed.
    is_watermark_flushed = config.flushes_every_append or parameters.is_recovery_point_lost
    flushed_offset = likely_offset if is_watermark_flushed else max(recovery_point, recorded_offset)
    return FlushEvidence(
        False,
        flushed_offset,
        max(min(recovery_point, high_watermark), recorded_offset),
        likely_offset,
        recovery_point if flushed is None else recorded_offset,  # a truncation would have created the file
        damaged_segments,
        parameters.cleaner_offset or 0,
    )


def _list_or_create_dir(state: LogState) -> list[DirEntry]:
    try:
        return state.fs.list_dir(state.path)
    except FileNotFoundError:
        state.fs.make_dirs(state.path)
        state.is_parent_dir_dirty = True
        return []


def _check_non_regular_files(state: LogState, entries: Sequence[DirEntry]) -> None:
    """Warn about pipes, directories and dangling links that are named like segment files, and rename other obstacles.

    Raises:
        OSError: No `.log` is a regular file. Starting an empty log would discard their records once they are restored.
    """
    logs = [entry for entry in entries if entry.name.endswith(LOG_SUFFIX) and parse_segment_file(entry.name)]
    if logs and not any(entry.is_file for entry in logs):
        raise OSError(f"{os.path.join(state.path, logs[0].name)} is not a regular file")
    for entry in entries:
        if not entry.is_file and parse_segment_file(entry.name) is not None:
            logger.warning("skipping non-regular file path=%s", os.path.join(state.path, entry.name))
        elif not entry.is_file and entry.name in _REPLACEABLE_FILES:
            move_aside(state.fs, state.path, entry.name)


# --- pass 3 ---


def _load_segments(
    state: LogState,
    parameters: LoadParameters,
    entries: Mapping[str, DirEntry],
    parsed_names: Mapping[str, SegmentFileName],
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
        or not _has_usable_txn_index(state, parameters, segment)
    ]


def _load_segment(state: LogState, base_offset: int, entries: Mapping[str, DirEntry]) -> LogSegment:
    def file_size(extension: str) -> int:
        entry = entries.get(segment_file_name(base_offset, extension))
        return entry.size_bytes if entry is not None else 0

    segment = state.new_segment(base_offset, file_size(LOG_SUFFIX))
    segment.is_trusted = False
    segment.set_index_sizes(file_size(INDEX_SUFFIX), file_size(TIME_INDEX_SUFFIX), file_size(TXN_INDEX_SUFFIX))
    return segment


def _has_usable_txn_index(state: LogState, parameters: LoadParameters, segment: LogSegment) -> bool:
    try:
        segment.txn_index.sanity_check()
    except (CorruptIndex, BadSector) as error:
        path, reason = describe_index_error(error)
        if parameters.had_clean_shutdown or segment not in _tail_segments_to_check(state, parameters):
            logger.warning("recovering segment path=%s reason=%s", path, reason)
        else:  # routine after a power failure
            logger.info("recovering segment path=%s reason=the transaction index was not flushed", path)
        return False
    return True


# --- passes 4 and 5 ---


def _recover(
    state: LogState,
    parameters: LoadParameters,
    evidence: FlushEvidence,
    segments_to_recover: list[LogSegment],
    progress: LoadProgress,
) -> bool:
    """Recover the unflushed segments and `segments_to_recover`.

    Returns:
        Whether the producer state was rebuilt up to the log end offset.
    """
    segments = list(state.segments)
    unflushed_segments = _tail_segments_to_check(state, parameters)
    progress.remaining_segments = len(unflushed_segments)
    if not state.may_have_gaps:
        end_offsets = [
            following.base_offset
            for segment in (*segments_to_recover, *unflushed_segments)
            if (following := state.segments.next_segment(segment)) is not None
        ]
        evidence = evidence._replace(open_txns={end: read_open_txns(state.fs, state.path, end) for end in end_offsets})
    for segment in segments[: len(segments) - len(unflushed_segments)]:
        if segment in segments_to_recover:
            _rebuild_producer_state_at(state, parameters, segment.base_offset)
            _recover_and_replay(state, segment, evidence, progress, indexed_offset=0)
            # A flush would otherwise skip these files, because they are below the recovery point.
            state.unsynced_files += segment.file_paths()
        elif segment.base_offset in evidence.damaged_segments:
            SegmentCheck(state, segment, expects_no_gap=True).run()
        if not parameters.had_clean_shutdown or segment.has_invalid_index_sizes():
            segment.ensure_indexes_loaded()
        next_segment = state.segments.next_segment(segment)
        if not parameters.had_clean_shutdown and next_segment is not None and next_segment in unflushed_segments[:1]:
            if not segment.is_trusted and not repair_rolled_segment(segment, next_segment.base_offset):
                SegmentCheck(state, segment).run()
            # The next flush would otherwise skip this segment, because it is below the recovery point.
            state.unsynced_files += segment.file_paths()
        _check_offset_overflow(state, segment)
        segment.release_files()
    if not segments or (parameters.had_clean_shutdown and segments[-1] not in segments_to_recover):
        if segments and (state.config.validate_on_open or not _ends_as_recorded(segments[-1], evidence)):
            _validate_active(state, segments[-1], evidence, progress)
        return False
    _rebuild_producer_state_at(state, parameters, unflushed_segments[0].base_offset)
    for segment in unflushed_segments:
        indexed_offset = 0 if segment in segments_to_recover else parameters.recovery_point
        _recover_and_replay(state, segment, evidence, progress, indexed_offset=indexed_offset)
        progress.remaining_segments -= 1
        if segment is state.segments.active:
            progress.remaining_segments = 0
            break
    # The cleaner flushes what it writes, so a gap up to its checkpoint is not a lost write.
    durable_offset = max(evidence.flushed_offset, evidence.cleaner_offset)
    for segment in reversed(list(state.segments)):  # on a full disk, several rolls can overtake the postponed writes
        if segment is not state.segments.active or segment.base_offset <= durable_offset:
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
    except (CorruptBatch, BadSector) as error:
        logger.warning("found corrupt batch path=%s reason=%s", segment.log.path, error)
        return
    segment.ensure_offset_in_range(end_offset - 1)


def _ends_as_recorded(segment: LogSegment, evidence: FlushEvidence) -> bool:
    try:
        return (
            segment.next_offset() == evidence.likely_end_offset and segment.base_offset not in evidence.damaged_segments
        )
    except (CorruptBatch, BadSector):
        return False


def _validate_active(state: LogState, segment: LogSegment, evidence: FlushEvidence, progress: LoadProgress) -> None:
    """Validate the active segment after a clean shutdown, without replaying its batches into the producer state."""
    txns = create_txn_checker(state.fs, state.path, segment.base_offset, segment.txn_index.entries())
    SegmentRecovery(state, segment, evidence, txns.on_damage).run(txns.on_batch, progress, latest_epoch=MAX_EPOCH)
    if txns.needs_earlier_segments:
        *_, txns = TxnRescan(state, segment).run(segment.txn_index.entries())
    correct_txn_index(state, segment, txns.entries())


def _rebuild_producer_state_at(state: LogState, parameters: LoadParameters, offset: int) -> None:
    rebuild_producer_state(state, log_start_offset=_find_log_start(state, parameters), end_offset=offset)


def _recover_and_replay(
    state: LogState, segment: LogSegment, evidence: FlushEvidence, progress: LoadProgress, *, indexed_offset: int
) -> None:
    """Recover a segment and replay its batches into the producer state.

    The caller must have rebuilt the producer state up to the segment's base offset. The stored transaction index is
    known to be complete below `indexed_offset`.
    """
    producers, epochs = state.producers, state.epochs
    state.take_boundary_snapshot(segment.base_offset)
    aborted_txns: list[AbortedTxn] = []

    def on_batch(header: BatchHeader, batch: memoryview) -> None:
        if header.partition_leader_epoch > epochs.latest_epoch:
            epochs.assign_recovered(header.partition_leader_epoch, header.base_offset)
        completed_txn = replay_batch(producers, header, batch)
        if completed_txn is not None and completed_txn.is_aborted:
            aborted_txns.append(to_aborted_txn(completed_txn))

    def on_lost(first_offset: int, end_offset: int) -> None:
        stored = decode_aborted_txns(segment.txn_index.read_bytes())
        is_complete = end_offset <= indexed_offset
        aborted_txns.extend(
            abort_lost_transactions(state, stored, first_offset, end_offset, is_index_complete=is_complete)
        )

    result = SegmentRecovery(state, segment, evidence, on_lost).run(
        on_batch, progress, latest_epoch=epochs.latest_epoch
    )
    if segment.damage:  # after a lost commit marker, replay takes two transactions for one
        flushed = decode_aborted_txns(segment.txn_index.read_bytes())
        by_marker = {(txn.producer_id, txn.last_offset): txn for txn in flushed if txn.last_offset < indexed_offset}
        aborted_txns[:] = [by_marker.get((txn.producer_id, txn.last_offset), txn) for txn in aborted_txns]
    producers.map_end_offset = result.next_offset
    if segment.txn_index.replace(aborted_txns):
        state.is_dir_dirty = True


def _remove_empty_segment_after_gap(state: LogState) -> None:
    """Remove an empty active segment that starts above the end of the previous segment.

    A crash can lose the last batches of a rolled segment but keep the new, empty segment. If the rolled segment now
    ends on a batch boundary, recovery sees no corruption. Keeping the empty segment would leave an offset gap.
    """
    *_, previous, last = [None, None, *state.segments]
    if previous is None or last is None or last.size or previous.damage or not previous.is_trusted:
        return
    if last.base_offset != previous.next_offset():
        quarantine_segments_after(state, previous.base_offset)


# --- passes 6 to 8 ---


def _find_log_end(state: LogState) -> int:
    """Return the offset after the active segment's batches and damage."""
    segment = state.segments.active
    try:
        end_offset = segment.next_offset()
    except CorruptBatch as error:
        raise CorruptRecord(f"cannot find the end of {segment.log.path}: {error}") from error
    segment.ensure_offset_in_range(end_offset - 1)
    return max(end_offset, segment.damage[-1].end_offset or 0) if segment.damage else end_offset


def _ensure_active_segment(state: LogState, parameters: LoadParameters) -> int:
    """Make sure there is an active segment; return the log end offset."""
    log_start_offset = parameters.log_start_offset
    if len(state.segments):
        log_end_offset = _find_log_end(state)
        if log_end_offset >= log_start_offset:
            if state.segments.active.damage:
                state.unsynced_files += state.segments.active.file_paths()
                state.segments.add(state.new_segment(log_end_offset))
                state.segments.active.create_files()
                state.fs.sync_dir(state.path)
            state.segments.active.activate()
            return log_end_offset
        logger.warning(
            "log end offset is below log start offset path=%s log_end_offset=%d log_start_offset=%d",
            state.path,
            log_end_offset,
            log_start_offset,
        )
        quarantine_segments_after(state, -1)  # the checkpoint may be what is wrong
    truncate_fully(state, log_start_offset)
    return log_start_offset


def _load_producer_times(state: LogState) -> None:
    with suppress(CorruptCheckpoint):
        data = read_bounded(state.fs, os.path.join(state.path, PRODUCER_TIMES_FILE))
        state.producers.times = state.saved_producer_times = decode_times(data)


def _truncate_producer_times(state: LogState, log_end_offset: int) -> None:
    """Durably remove the times of lost offsets, which would make the next producers at these offsets seem idle."""
    if (times := state.producers.times.truncated_to(log_end_offset)) != state.producers.times:
        state.producers.times, state.saved_producer_times = times, NO_TIMES
        state.fs.unlink(os.path.join(state.path, PRODUCER_TIMES_FILE))
        state.fs.sync_dir(state.path)


def _load_producer_state(
    state: LogState,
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
    else:
        rebuild_producer_state(
            state, log_start_offset=log_start_offset, end_offset=log_end_offset, snapshot_offsets=snapshot_offsets
        )
