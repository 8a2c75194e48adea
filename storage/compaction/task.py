"""Inputs and results of a cleaning pass, as picklable values exchanged with the cleaner process.

A pass compacts one log, one group of adjacent sealed (non-active) segments at a time. The broker installs each group by
replacing its source segments with the cleaned ones.
"""

from collections.abc import Sequence
from typing import NamedTuple

from odradek.storage.types import TopicPartition


class SourceSegment(NamedTuple):
    """A sealed segment to be cleaned."""

    base_offset: int
    log_bytes: int


class TxnIndexSource(NamedTuple):
    """A non-empty transaction index. It may belong to any segment, including the active one."""

    base_offset: int
    index_bytes: int


class LastRecord(NamedTuple):
    """Identifies the batch to retain for an active producer.

    That is the producer's last data batch or, if it has none, a transaction marker with its current epoch.
    """

    producer_id: int
    producer_epoch: int
    last_data_offset: int  # -1 when no data of the current epoch is known


class CleaningTask(NamedTuple):
    """A consistent snapshot of the log state and config that one cleaning pass needs."""

    directory: str
    tp: TopicPartition
    # Number of times the log has been truncated. If it changes during the pass, offsets may have been reused, so the
    # output is discarded.
    truncation_count: int
    sources: tuple[SourceSegment, ...]  # every sealed segment below first_uncleanable_offset, ascending
    txn_indexes: tuple[TxnIndexSource, ...]
    active_producers: Sequence[int]  # the fields of each LastRecord; pickling a million tuples would take seconds
    first_dirty_offset: int
    first_uncleanable_offset: int
    retained_end_offset: int  # a batch that ends here is kept even if it becomes empty
    now_ms: int
    segment_bytes: int
    segment_index_bytes: int
    index_interval_bytes: int
    delete_retention_ms: int
    max_decompressed_message_bytes: int
    compression_levels: tuple[tuple[int, int], ...]  # (codec id, level) of the codecs that have levels
    dedupe_buffer_bytes: int
    load_factor: float
    io_buffer_bytes: int
    period_ms: int | None = None  # see LogConfig.strict_segment_ms
    is_split: bool = False  # see odradek.storage.compaction.split


class CleanedSegment(NamedTuple):
    """The base offset and file sizes of a completed `.cleaned` segment."""

    base_offset: int
    log_bytes: int
    index_bytes: int
    time_index_bytes: int
    txn_index_bytes: int


class CleanedGroup(NamedTuple):
    """Adjacent source segments and the durable `.cleaned` segments that replace them."""

    sources: tuple[SourceSegment, ...]
    segments: tuple[CleanedSegment, ...]


class CleaningProgress(NamedTuple):
    """Progress of a pass. `completed_group`, if set, has just been written and may be installed immediately."""

    bytes_read: int  # read to build the offset map and to copy the segments
    bytes_to_read: int  # decreases if the offset map fills up early
    bytes_written: int
    completed_group: CleanedGroup | None = None


class CleaningStats(NamedTuple):
    """Statistics of one pass, which first builds the offset map (`map_*`) and then copies the retained records."""

    map_bytes_read: int = 0
    map_entries: int = 0
    map_slots: int = 0  # slots that would fit in the dedupe buffer; a small pass allocates fewer
    copy_bytes_read: int = 0
    bytes_written: int = 0
    records_read: int = 0
    records_written: int = 0
    map_build_ns: int = 0


class CleaningResult(NamedTuple):
    """The result of a pass. Once every group is installed, the log is clean below `end_offset`."""

    tp: TopicPartition
    truncation_count: int
    groups: tuple[CleanedGroup, ...]
    end_offset: int
    stats: CleaningStats
