"""A cleaning pass that divides one segment into smaller ones and keeps every batch. The disk budget requests it."""

from __future__ import annotations

import os.path
from collections import deque
from collections.abc import Callable
from contextlib import closing

from odradek.storage.compaction.output import CleanedSegmentBuilder
from odradek.storage.compaction.source import SourceSegmentReader
from odradek.storage.compaction.task import CleanedGroup, CleaningProgress, CleaningResult, CleaningStats, CleaningTask
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.names import LOG_SUFFIX, TXN_INDEX_SUFFIX, segment_file_name
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns


def split_segment(task: CleaningTask, fs: FileSystem, report: Callable[[CleaningProgress], None]) -> CleaningResult:
    """Copy the task's only source to `.cleaned` segments of about `task.segment_bytes`. See `clean_segments`."""
    [source] = task.sources
    size, end_offset, copied_bytes = source.log_bytes, task.first_uncleanable_offset, 0

    def get_path(extension: str) -> str:
        return os.path.join(task.directory, segment_file_name(source.base_offset, extension))

    def on_read(size_bytes: int) -> None:
        nonlocal copied_bytes
        copied_bytes += size_bytes
        report(CleaningProgress(copied_bytes, size, copied_bytes))

    mtime_ms = fs.mtime_ms(get_path(LOG_SUFFIX))
    aborted_txns: deque[AbortedTxn] = deque()
    if task.txn_indexes:  # `read_file` would hide a bad sector
        with closing(fs.open(get_path(TXN_INDEX_SUFFIX), writable=False)) as index:
            aborted_txns += decode_aborted_txns(index.read_at(index.size(), 0))
    segments, builder = [], CleanedSegmentBuilder(fs, task, source.base_offset)
    try:
        reader = SourceSegmentReader(
            fs, task.directory, source, end_offset=end_offset, buffer_bytes=task.io_buffer_bytes, on_read=on_read
        )
        with closing(reader):
            for batch in reader.batches():
                if builder.size >= task.segment_bytes:
                    segments.append(builder.finish(mtime_ms))
                    builder = CleanedSegmentBuilder(fs, task, builder.next_offset)
                builder.append_unchanged(batch)
                while aborted_txns and aborted_txns[0].last_offset <= batch.last_offset:
                    builder.append_aborted_txn(aborted_txns.popleft())
        for txn in aborted_txns:  # a repair can abort a transaction without a marker
            builder.append_aborted_txn(txn)
        segments.append(builder.finish(mtime_ms))
    except BaseException:
        builder.discard()  # the caller removes the finished segments
        raise
    fs.sync_dir(task.directory)
    group = CleanedGroup(task.sources, tuple(segments))
    report(CleaningProgress(size, size, size, group))
    stats = CleaningStats(copy_bytes_read=size, bytes_written=size)
    return CleaningResult(task.tp, task.truncation_count, (group,), end_offset, stats)
