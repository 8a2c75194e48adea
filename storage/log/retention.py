"""Log retention: selecting old segments and deleting them.

`find_deletable_segments` selects the segments without changing the log. Deletion then runs in this order:

1. Detach the segments (remove them from the in-memory log) on the event loop thread, so that no new read finds a file
   about to be renamed. File regions that readers already hold stay readable.
2. Fsync the directory if it has unsynced entries. When every segment expires, the log has just rolled a new one. If a
   power failure kept the deletions but lost that new segment, the log would restart at offset 0. Before that,
   make the producer snapshot after each segment durable, because recovery cannot replay deleted batches and an
   interruption can leave any of the following segments as the first.
3. Rename the files to `.deleted`, oldest segment first and `.log` before indexes. An interruption then leaves no
   gap, only orphaned indexes that loading removes.
4. Fsync the directory. Until then a power failure could bring the segments back, so the log start offset must stay in
   its checkpoint file and the file names must not be reused.
5. Schedule the unlink on the event loop thread.

Steps 2 to 4 may run in any thread.

Source: Kafka's LocalLog.removeAndDeleteSegments, UnifiedLog.deleteOldSegments.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from functools import lru_cache, partial
from typing import NamedTuple, Protocol

from odradek.config.views import LogConfig
from odradek.storage.env.clock import monotonic_ms
from odradek.storage.env.disk_fs import find_disk
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull, StorageFailure
from odradek.storage.log.append import roll
from odradek.storage.log.integrity import ensure_trusted
from odradek.storage.log.state import LogState
from odradek.storage.log.tiering import ensure_snapshot, is_locally_deletable
from odradek.storage.log.truncation import advance_log_start
from odradek.storage.producers.state import MANY_PRODUCERS
from odradek.storage.segment.names import DELETED_SUFFIX, SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, segment_file_name
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.segment.segment import LogSegment

MAX_SEGMENTS_PER_DECISION = 32
"""Maximum segments selected per retention check, since loading each segment's indexes takes about 50 µs."""

MAX_ACTIVE_BYTES_ON_LOW_DISK = 8 * 1024 * 1024
"""While its disk is low on space, a cache rolls a larger active segment so that it can be evicted."""

FUTURE_TIMESTAMP_TOLERANCE_MS = 3_600_000
"""Retention warns about timestamps further in the future than this. By default, appends reject them."""

MIN_LOGGED_SEGMENT_MS = 3_600_000
"""If strict retention deletes segments more often than this, it logs them only at the DEBUG level."""

logger = logging.getLogger(__name__)


class SegmentDeletionReason(Enum):
    """The reason for deleting a segment. The value is used as a metric label."""

    LOG_START = "log_start"
    SIZE = "size"
    TIME = "time"
    DISK_BUDGET = "disk_budget"


class RetentionCandidate(Protocol):
    """The segment properties that retention needs."""

    @property
    def base_offset(self) -> int:
        """The lowest offset the segment may contain."""

    @property
    def size(self) -> int:
        """The size of the batches in bytes."""

    @property
    def created_ms(self) -> int:
        """When the segment was created or loaded."""

    def retention_timestamp(self) -> int:
        """Return the largest timestamp, or the modification time if there is none. May block on disk I/O."""


class RetentionBounds(NamedTuple):
    """The offsets that limit which segments may be deleted."""

    log_start_offset: int
    consumable_end_offset: int
    """The first offset that consumers cannot see yet: the high watermark, or lower with scheduled delivery."""
    log_end_offset: int


class RetentionDecision(NamedTuple):
    """One reason per deletable segment, oldest first, and whether the log must roll first."""

    reasons: tuple[SegmentDeletionReason, ...]
    needs_roll: bool
    future_timestamp: int | None
    """The largest timestamp of the first unexpired segment, if it is unusually far in the future."""


def find_deletable_segments(
    segments: Sequence[RetentionCandidate],
    bounds: RetentionBounds,
    config: LogConfig,
    now_ms: int,
    *,
    is_local: bool = False,
) -> RetentionDecision:
    """Select up to MAX_SEGMENTS_PER_DECISION segments to delete, given all segments oldest first.

    A segment is selected by the first of three checks that it fails:

    1. Log start offset: the next segment starts at or below it. This is the only check if cleanup.policy does not
       include `delete`.
    2. Size: the remaining segments, including the active one, would still total at least retention.bytes.
    3. Time: the largest timestamp (or else the modification time) is strictly older than retention.ms. A single
       recent or future record therefore retains its segment and all later ones. If `is_local`, only a local copy is
       deleted, and a segment with a future record ages from when it was sealed (KAFKA-20609).

    Segments that extend past `consumable_end_offset` and an empty active segment are never selected. If all segments
    are selected, the caller must roll first. Errors from `retention_timestamp` propagate.

    Source: Kafka's UnifiedLog.deletableSegments.
    """
    limits = get_retention_limits(config)
    later_bytes = 0 if limits.retention_bytes is None else sum(segment.size for segment in segments)
    reasons: list[SegmentDeletionReason] = []
    future_timestamp = None
    for index, segment in enumerate(segments[:MAX_SEGMENTS_PER_DECISION]):
        is_last = index + 1 == len(segments)
        end_offset = bounds.log_end_offset if is_last else segments[index + 1].base_offset
        if end_offset > bounds.consumable_end_offset or (is_last and not segment.size):
            break
        later_bytes -= segment.size
        if not is_last and end_offset <= bounds.log_start_offset:
            reason = SegmentDeletionReason.LOG_START
            if config.retention_strict and limits.is_excess(later_bytes):  # it advances the log start offset first
                reason = SegmentDeletionReason.SIZE
            elif config.retention_strict and limits.is_expired(segment.retention_timestamp(), now_ms):
                reason = SegmentDeletionReason.TIME
            reasons.append(reason)
        elif limits.is_excess(later_bytes):
            reasons.append(SegmentDeletionReason.SIZE)
        elif limits.retention_ms is None:  # do not load the timestamp
            break
        elif limits.is_expired(timestamp := segment.retention_timestamp(), now_ms) or (
            # Kafka uses the modification time, but reading it would make the event loop wait for the disk.
            is_local
            and timestamp > now_ms
            and not is_last
            and limits.is_expired(segments[index + 1].created_ms, now_ms)
        ):
            reasons.append(SegmentDeletionReason.TIME)
        else:
            future_timestamp = timestamp if timestamp - now_ms > FUTURE_TIMESTAMP_TOLERANCE_MS else None
            break
    return RetentionDecision(tuple(reasons), len(reasons) == len(segments), future_timestamp)


class SegmentDeletion:
    """The files of detached segments, to be renamed to `.deleted`.

    Args:
        directory: Path of the partition directory.
        segments: The segments to delete, oldest first; at least one.
        retained_snapshots: Base offsets whose producer snapshots must be kept.
        sync_before_rename: Whether the directory has unsynced entries and must be fsynced first.
        save_snapshots: Functions that each make the content of a producer snapshot durable.
    """

    __slots__ = (
        "_directory",
        "_file_names",
        "_fs",
        "_save_snapshots",
        "_sync_before_rename",
        "first_base_offset",
        "renamed_paths",
        "segment_count",
        "size_bytes",
        "successor_path",
    )

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        segments: Sequence[LogSegment],
        *,
        retained_snapshots: Collection[int],
        sync_before_rename: bool,
        save_snapshots: Sequence[Callable[[], object]] = (),
    ) -> None:
        self._save_snapshots = list(save_snapshots)
        self._fs = fs
        self._directory = directory
        self._file_names = _segment_file_names(segments, retained_snapshots)
        self._sync_before_rename = sync_before_rename or bool(save_snapshots)
        self.first_base_offset = segments[0].base_offset
        self.segment_count = len(segments)
        self.size_bytes = sum(segment.log.size for segment in segments)
        self.renamed_paths: list[str] = []  # filled by rename()
        self.successor_path = ""  # the oldest remaining `.log`, if its creation may still be queued

    def rename(self) -> None:
        """Rename the files to `.deleted`. Blocks on disk I/O; may run in any thread.

        Missing files are skipped, since the directory may have been renamed.

        Raises:
            StorageFailure: A rename or fsync failed.
        """
        try:
            if self.successor_path:
                with suppress(FileNotFoundError):  # the cleaner may be replacing it
                    self._fs.file_size(self.successor_path)  # raises DiskFull while its creation waits for space
            for save_snapshot in self._save_snapshots:
                save_snapshot()
            self._save_snapshots.clear()  # a retry may find some of the segments renamed
            if self._sync_before_rename:
                self._fs.sync_dir(self._directory)
            for name in self._file_names:
                self._rename(os.path.join(self._directory, name))
            self._fs.sync_dir(self._directory)
        except FileNotFoundError:
            return  # the whole directory was deleted or moved concurrently
        except OSError as error:
            raise StorageFailure(f"cannot remove segments in {self._directory}: {error}", self._directory) from error

    def _rename(self, path: str) -> None:
        target = path + DELETED_SUFFIX
        try:
            self._fs.rename(path, target)
        except FileNotFoundError:
            return
        except DiskFull:
            self._fs.unlink(path)
            return
        self.renamed_paths.append(target)


def apply_retention(state: LogState, now_ms: int) -> SegmentDeletion | None:
    """Detach a bounded number of deletable segments. See `PartitionLog.delete_old_segments`.

    The log start offset advances first, so that no read targets a detached segment. May raise OSError or CorruptBatch.
    """
    if state.config.is_cache:
        decision = _decide_eviction(state, now_ms)
    elif state.config.has_remote_tier:
        decision = _decide_local_retention(state, now_ms)
    else:
        decision = decide_retention(state, state.segments.ascending(), now_ms)
    return apply_decision(state, decision)


def apply_decision(state: LogState, decision: RetentionDecision) -> SegmentDeletion | None:
    """Roll if necessary, and detach the selected segments. Returns and raises like `apply_retention`."""
    offsets, segments, is_tiered = state.offsets, state.segments, state.config.has_remote_tier
    disk = find_disk(state.fs, state.path)
    if disk.is_full and len(decision.reasons) > 1:
        # Deleting the last of these segments may require a new one, and so the space of the others.
        decision = RetentionDecision(decision.reasons[:-1], False, None)
    if decision.needs_roll:
        roll(state, offsets.log_end_offset)
    count = len(decision.reasons)
    if not count:
        return None
    deletable_segments = segments.ascending()[:count]
    if not is_tiered:
        advance_log_start(state, segments.ascending()[count].base_offset)
    for segment, reason in zip(deletable_segments, decision.reasons, strict=True):
        state.stats.record_segment_deletion(reason.value, segment.size)
    deletion = detach_segments(state, deletable_segments)
    is_frequent = state.config.retention_strict and (
        SegmentDeletionReason.SIZE in decision.reasons or state.config.strict_segment_ms < MIN_LOGGED_SEGMENT_MS
    )
    logger.log(
        # The broker reports the frequent deletions of the disk budget per topic.
        logging.DEBUG if is_frequent or SegmentDeletionReason.DISK_BUDGET in decision.reasons else logging.INFO,
        "segments expired partition=%s count=%d reasons=%s log_start_offset=%d%s",
        state.tp,
        count,
        ",".join(dict.fromkeys(reason.value for reason in decision.reasons)),
        offsets.log_start_offset,
        f" local_log_start={state.local_log_start_offset}" if is_tiered else "",
    )
    if disk.queue is not None:
        deletion.successor_path = segments.ascending()[0].log.path
    return deletion


def _retention_bounds(state: LogState) -> RetentionBounds:
    return RetentionBounds(state.offsets.log_start_offset, state.consumable_end_offset, state.offsets.log_end_offset)


def decide_retention(state: LogState, segments: Sequence[LogSegment], now_ms: int) -> RetentionDecision:
    """Apply retention.ms and retention.bytes to the log's last `segments`."""
    decision = find_deletable_segments(segments, _retention_bounds(state), state.config, now_ms)
    for index, reason in enumerate(decision.reasons):
        # A damaged time index must not expire a segment, so either the modification time or a check must confirm it.
        segment = segments[index]
        if reason is not SegmentDeletionReason.TIME or segment.is_trusted:
            continue
        if not get_retention_limits(state.config).is_expired(state.fs.mtime_ms(segment.log.path), now_ms):
            if ensure_trusted(state, segments[index : len(decision.reasons)]):
                return decide_retention(state, segments, now_ms)
            return RetentionDecision(decision.reasons[:index], False, None)
    _maybe_warn_future_timestamp(state, segments, decision, now_ms)
    return decision


def _decide_local_retention(state: LogState, now_ms: int) -> RetentionDecision:
    """Select the segments of a tiered log whose deletion loses no records.

    If only the lack of an upload keeps the active segment, it is rolled so that it can be uploaded.
    """
    config, segments = state.config, state.segments.ascending()
    if is_local := not config.remote_log_copy_disable:
        config = with_local_retention(config)
    elif state.remote is not None and state.offsets.log_start_offset >= segments[0].base_offset:
        _expire_local_segments(state, now_ms)
    decision = find_deletable_segments(segments, _retention_bounds(state), config, now_ms, is_local=is_local)
    _maybe_warn_future_timestamp(state, segments, decision, now_ms)
    for index, segment in enumerate(segments[: len(decision.reasons)]):
        if not is_locally_deletable(state, segment.base_offset, state.segment_end_offset(segment)):
            needs_roll = segment is segments[-1] and state.remote is not None and not config.remote_log_copy_disable
            return RetentionDecision(decision.reasons[:index], needs_roll, None)
    return decision


def _decide_eviction(state: LogState, now_ms: int) -> RetentionDecision:
    """Select offloaded segments to evict. If the log needs all its records, only deleted records are evicted."""
    config, end_offset = with_local_retention(state.config), min(state.consumable_end_offset, state.offloaded_offset)
    if state.needs_all_records:
        config = replace(config, retention_ms=-1, retention_bytes=-1)
        is_deleted = state.offsets.log_start_offset == state.offsets.log_end_offset
        if config.retention_strict and is_deleted and state.segments.active.size:
            roll(state, state.offsets.log_end_offset)
    elif find_disk(state.fs, state.path).is_low:
        if state.segments.active.size >= MAX_ACTIVE_BYTES_ON_LOW_DISK:
            roll(state, state.offsets.log_end_offset)
        config, end_offset = replace(config, retention_bytes=0), min(end_offset, state.segments.active.base_offset)
    bounds = _retention_bounds(state)._replace(consumable_end_offset=0 if state.outdated_offsets else end_offset)
    return find_deletable_segments(state.segments.ascending(), bounds, config, now_ms, is_local=True)


@lru_cache(maxsize=64)  # an offload applies local retention to each of its partitions
def with_local_retention(config: LogConfig) -> LogConfig:
    """Return a config whose retention is the local retention, which applies even without the `delete` policy."""
    return replace(
        config,
        cleanup_policy=frozenset({"delete"}),
        mirror_name="",
        retention_enable=True,
        retention_ms=config.retention_ms if config.local_retention_ms < -1 else config.local_retention_ms,
        retention_bytes=config.retention_bytes if config.local_retention_bytes < -1 else config.local_retention_bytes,
    )


def _expire_local_segments(state: LogState, now_ms: int) -> None:
    """Advance the log start offset past expired segments that will not be uploaded, once no remote-only ones precede.

    The segments are deleted after the new log start offset has been checkpointed.
    """
    segments = state.segments.from_offset(state.offsets.log_start_offset)
    if count := len(decide_retention(state, segments, now_ms).reasons):
        advance_log_start(state, state.segment_end_offset(segments[count - 1]))


def _maybe_warn_future_timestamp(
    state: LogState, segments: Sequence[LogSegment], decision: RetentionDecision, now_ms: int
) -> None:
    """Warn once per segment that a future timestamp keeps it and all later segments from expiring."""
    if decision.future_timestamp is None:
        return
    base_offset = segments[len(decision.reasons)].base_offset
    if state.warned_segment_base_offset != base_offset:
        state.warned_segment_base_offset = base_offset
        logger.warning(
            "future timestamp blocks retention partition=%s segment=%d timestamp=%d now=%d",
            state.tp,
            base_offset,
            decision.future_timestamp,
            now_ms,
        )


def detach_segments(
    state: LogState, segments: Sequence[LogSegment], *, retained_snapshots: Collection[int] = ()
) -> SegmentDeletion:
    """Remove segments from the log, close their files and clear cached positions. Not thread-safe.

    Args:
        state: The log. At least one segment must remain.
        segments: The segments to remove, oldest first.
        retained_snapshots: Base offsets whose producer snapshots must not be deleted with the segment.

    Returns:
        The pending deletion. The caller must run its `rename` and then call `complete_deletion`.
    """
    assert 0 < len(segments) < len(state.segments), (len(segments), len(state.segments))
    save_snapshots = []
    if not retained_snapshots:
        save_snapshots = [
            partial(ensure_snapshot, state.fs, state.path, state.tp, end_offset, state.config.first_local_epoch)
            for end_offset in map(state.segment_end_offset, segments)
            if _needs_snapshot(state, end_offset)
        ]
    deletion = SegmentDeletion(
        state.fs,
        state.path,
        segments,
        retained_snapshots=retained_snapshots,
        sync_before_rename=state.is_dir_dirty,
        save_snapshots=save_snapshots,
    )
    # Record the offset before removing the segments. Otherwise the checkpoint thread could find them neither in
    # `state.segments` nor in `pending_deletion_offsets`, and omit the log start offset from the checkpoint while their
    # files still exist.
    state.pending_deletion_offsets += (deletion.first_base_offset,)
    for segment in segments:
        state.segments.remove(segment)
        segment.release_files()
    state.position_cache.clear()
    if state.delivery is not None:
        state.delivery.invalidate_largest_timestamp()
    return deletion


def _needs_snapshot(state: LogState, offset: int) -> bool:
    """Return whether the producer snapshot at `offset` must be durable before the segments below it are deleted."""
    if state.config.remote_storage_enable and offset > state.offsets.log_start_offset:
        return True
    # A log with more producers skips snapshots, and rebuilding them would cost too much.
    return not state.config.is_cache and 0 < len(state.producers.producers) <= MANY_PRODUCERS


def detach_segments_below(state: LogState, offset: int) -> SegmentDeletion | None:
    """Detach the sealed segments entirely below `offset`. `LogCopier` uses this instead of retention."""
    segments = state.segments.ascending()
    count = 0
    while count + 1 < len(segments) and segments[count + 1].base_offset <= offset:
        count += 1
    return detach_segments(state, segments[:count]) if count else None


def complete_deletion(state: LogState, deletion: SegmentDeletion) -> None:
    """Schedule the renamed files for unlinking after file.delete.delay.ms. Not thread-safe."""
    offsets = list(state.pending_deletion_offsets)
    offsets.remove(deletion.first_base_offset)
    state.pending_deletion_offsets = tuple(offsets)
    state.deletions.schedule(monotonic_ms(state.clock) + state.config.file_delete_delay_ms, deletion.renamed_paths)


def _segment_file_names(segments: Sequence[LogSegment], retained_snapshots: Collection[int]) -> list[str]:
    names = []
    for segment in segments:
        names += [segment_file_name(segment.base_offset, extension) for extension in SEGMENT_SUFFIXES]
        if segment.base_offset not in retained_snapshots:
            names.append(segment_file_name(segment.base_offset, SNAPSHOT_SUFFIX))
    return names
