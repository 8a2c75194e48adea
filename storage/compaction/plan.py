"""Decides whether a log needs cleaning, computes its cleanable range and creates the cleaning task.

The range [first dirty offset, first uncleanable offset) starts at the cleaner checkpoint and ends at a segment
boundary. It excludes the active segment, offsets above the last stable offset, and segments with records newer than
min.compaction.lag.ms. Mirrors Kafka's LogCleanerManager, LogToClean and Cleaner.groupSegmentsBySize.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.protocol.records.compression import CompressionType
from odradek.storage.compaction.task import CleaningTask, SourceSegment, TxnIndexSource
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET

if TYPE_CHECKING:  # keeps the imports of the cleaner process small
    from odradek.config.views import CleanerConfig, LogConfig
    from odradek.storage.producers.state import ProducerStateManager
    from odradek.storage.segment.local_log import LocalLog
    from odradek.storage.segment.segment import LogSegment

logger = logging.getLogger(__name__)

_CODECS_WITH_LEVELS = (CompressionType.GZIP, CompressionType.LZ4, CompressionType.ZSTD)


class DirtyRange(NamedTuple):
    """The offsets and sizes that a cleaning pass would cover if it started now."""

    first_dirty_offset: int
    first_uncleanable_offset: int
    clean_bytes: int
    cleanable_bytes: int
    exceeds_max_compaction_lag: bool = False  # if so, the log is cleaned regardless of its dirty ratio
    compaction_delay_ms: int = 0  # time beyond max.compaction.lag.ms, or 0
    needs_checkpoint_reset: bool = False  # the checkpoint is out of range; replace it with first_dirty_offset
    is_space_needed: bool = False  # the disk budget cannot wait until the log reaches its dirty ratio

    @property
    def ratio(self) -> float:
        """The dirty ratio, or 0 for an empty log."""
        total = self.clean_bytes + self.cleanable_bytes
        return self.cleanable_bytes / total if total else 0.0


def compute_dirty_range(log: LocalLog, checkpoint: int | None, now_ms: int) -> DirtyRange:
    """Compute a log's cleanable range.

    If a compaction lag is configured, this reads index pages and one batch header per dirty segment.

    Args:
        checkpoint: First dirty offset from the cleaner checkpoint, or None if the log was never cleaned.
        now_ms: Wall clock time against which the compaction lags are measured.

    Returns:
        The range and its size. `cleanable_bytes` is 0 if nothing can be cleaned.
    """
    config = log.config
    first_dirty_offset, needs_checkpoint_reset = _first_dirty_offset(log, checkpoint)
    active = log.segments.active
    inactive_segments = [segment for segment in log.segments if segment is not active]
    dirty_segments = (
        _segments_from(inactive_segments, first_dirty_offset) if first_dirty_offset < active.base_offset else []
    )
    uncleanable_bound_offset = min(
        log.cleanable_end_offset(), active.base_offset, _first_offset_within_min_lag(log, dirty_segments, now_ms)
    )
    uncleanable_bound_offset = max(uncleanable_bound_offset, first_dirty_offset)
    first_uncleanable_offset = active.base_offset
    if uncleanable_bound_offset < active.base_offset:
        first_uncleanable_offset = next(
            (candidate.base_offset for candidate in _segments_from(inactive_segments, uncleanable_bound_offset)),
            active.base_offset,
        )
    start = min(first_dirty_offset, first_uncleanable_offset)
    cleanable_segments = _segments_from(inactive_segments, start) if start < first_uncleanable_offset else []
    compaction_delay_ms = _compaction_delay_ms(dirty_segments, config, now_ms)
    return DirtyRange(
        first_dirty_offset,
        first_uncleanable_offset,
        sum(candidate.log.size for candidate in inactive_segments if candidate.base_offset < first_dirty_offset),
        sum(candidate.log.size for candidate in cleanable_segments if candidate.base_offset < first_uncleanable_offset),
        compaction_delay_ms > 0,
        compaction_delay_ms,
        needs_checkpoint_reset,
    )


def _first_dirty_offset(log: LocalLog, checkpoint: int | None) -> tuple[int, bool]:
    """Return the first dirty offset and whether the checkpoint is out of range."""
    offsets = log.offsets
    if checkpoint is None:
        return offsets.log_start_offset, False
    if offsets.log_start_offset <= checkpoint <= offsets.log_end_offset:
        return checkpoint, False
    # Retention can advance the log start offset past the checkpoint, so that case needs no warning.
    if checkpoint > offsets.log_end_offset or not log.config.is_delete:
        logger.warning(
            "resetting invalid cleaner checkpoint topic=%s partition=%d checkpoint=%d log_start_offset=%d "
            "log_end_offset=%d",
            *log.tp,
            checkpoint,
            offsets.log_start_offset,
            offsets.log_end_offset,
        )
    return offsets.log_start_offset, True


def _segments_from(segments: Sequence[LogSegment], offset: int) -> list[LogSegment]:
    """Return the segment containing `offset` and all later ones; all of them if `offset` is below the first."""
    index = bisect_right(segments, offset, key=lambda segment: segment.base_offset) - 1
    return list(segments[max(index, 0) :])


def _first_offset_within_min_lag(log: LocalLog, dirty: Iterable[LogSegment], now_ms: int) -> int:
    """Return the base offset of the first dirty segment with a record newer than min.compaction.lag.ms."""
    config = log.config
    if config.min_compaction_lag_ms <= 0:
        return LONG_MAX
    for segment in dirty:
        segment.ensure_indexes_loaded()
        largest_timestamp_ms = segment.largest_timestamp
        if largest_timestamp_ms < 0:
            largest_timestamp_ms = log.fs.mtime_ms(segment.log.path)
        if largest_timestamp_ms > now_ms - config.min_compaction_lag_ms:
            return segment.base_offset
    return LONG_MAX


def _compaction_delay_ms(dirty: Iterable[LogSegment], config: LogConfig, now_ms: int) -> int:
    if config.max_compaction_lag_ms >= LONG_MAX:
        return 0
    timestamps = [timestamp for segment in dirty if (timestamp := segment.first_timestamp()) > 0]
    return max(now_ms - max(config.max_compaction_lag_ms, 0) - min(timestamps), 0) if timestamps else 0


def is_cleanable(dirty_range: DirtyRange, config: LogConfig) -> bool:
    """Return whether a log exceeds min.cleanable.dirty.ratio or max.compaction.lag.ms, or must free space."""
    return dirty_range.cleanable_bytes > 0 and (
        dirty_range.exceeds_max_compaction_lag
        or dirty_range.is_space_needed
        or dirty_range.ratio > config.min_cleanable_dirty_ratio
    )


def create_cleaning_task(
    log: LocalLog,
    dirty_range: DirtyRange,
    *,
    producers: ProducerStateManager,
    now_ms: int,
    cleaner_config: CleanerConfig,
) -> CleaningTask | None:
    """Capture the inputs of a cleaning pass. Performs no I/O.

    Args:
        dirty_range: The result of `compute_dirty_range` for the log.
        producers: The log's producer state. The last batch of each active producer is retained.
        now_ms: Wall clock time used to set and check delete horizons.
        cleaner_config: Provides the buffer sizes, which are divided among log.cleaner.threads.

    Returns:
        The task for the cleaner process, or None if there is nothing to clean.
    """
    sources = tuple(
        SourceSegment(segment.base_offset, segment.log.size)
        for segment in log.segments
        if segment.base_offset < dirty_range.first_uncleanable_offset and segment is not log.segments.active
    )
    if not sources or dirty_range.first_dirty_offset >= dirty_range.first_uncleanable_offset:
        return None
    config = log.config
    compression_levels = ((codec, config.compression_level(codec.name.lower())) for codec in _CODECS_WITH_LEVELS)
    return CleaningTask(
        directory=log.path,
        tp=log.tp,
        truncation_count=log.truncation_count,
        sources=sources,
        txn_indexes=tuple(
            TxnIndexSource(segment.base_offset, segment.txn_index.size)
            for segment in log.segments
            if segment.txn_index.size
        ),
        active_producers=producers.list_last_records(dirty_range.first_uncleanable_offset),
        first_dirty_offset=dirty_range.first_dirty_offset,
        first_uncleanable_offset=dirty_range.first_uncleanable_offset,
        # Consumers must be able to reach the last stable offset. Kafka uses the high watermark, which is not enough
        # during a transaction. A cache is rebuilt from its uploads, so its cleaned range always keeps its end.
        retained_end_offset=dirty_range.first_uncleanable_offset if config.is_cache else log.offsets.last_stable_offset,
        now_ms=now_ms,
        segment_bytes=config.max_segment_bytes,
        segment_index_bytes=config.segment_index_bytes,
        index_interval_bytes=config.index_interval_bytes,
        delete_retention_ms=config.delete_retention_ms,
        max_decompressed_message_bytes=config.max_decompressed_message_bytes,
        compression_levels=tuple((int(codec), level) for codec, level in compression_levels if level is not None),
        dedupe_buffer_bytes=cleaner_config.dedupe_buffer_size // max(cleaner_config.threads, 1),
        load_factor=cleaner_config.io_buffer_load_factor,
        io_buffer_bytes=cleaner_config.io_buffer_size // max(cleaner_config.threads, 1) // 2,
        period_ms=config.strict_segment_ms if config.strict_segment_ms < LONG_MAX else None,
    )


class SegmentSizes(NamedTuple):
    """The log and index sizes that determine how segments are grouped."""

    source: SourceSegment
    index_bytes: int
    time_index_bytes: int
    period: int = 0
    """Segments of different periods are not merged; see `LogConfig.strict_segment_ms`."""


def group_segments(
    segments: Sequence[SegmentSizes], *, segment_bytes: int, segment_index_bytes: int, end_offset: int
) -> list[list[SourceSegment]]:
    """Group adjacent segments that together fit into one segment.

    `end_offset` is the base offset of the segment that follows the last one in `segments`.
    """
    groups: list[list[SourceSegment]] = []
    group_log_bytes = group_index_bytes = group_time_index_bytes = 0
    for index, (source, index_size, time_index_size, period) in enumerate(segments):
        next_base_offset = segments[index + 1].source.base_offset if index + 1 < len(segments) else end_offset
        fits = (
            bool(groups)
            and period == segments[index - 1].period
            and group_log_bytes + source.log_bytes <= segment_bytes
            and group_index_bytes + index_size <= segment_index_bytes
            and group_time_index_bytes + time_index_size <= segment_index_bytes
            and (not source.log_bytes or next_base_offset - 1 - groups[-1][0].base_offset <= MAX_RELATIVE_OFFSET)
        )
        if not fits:
            groups.append([])
            group_log_bytes = group_index_bytes = group_time_index_bytes = 0
        groups[-1].append(source)
        group_log_bytes += source.log_bytes
        group_index_bytes += index_size
        group_time_index_bytes += time_index_size
    return groups
