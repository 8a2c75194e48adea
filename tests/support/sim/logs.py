"""Helpers for log tests: building batches, appending, reading and listing files."""

from __future__ import annotations

import os
from collections.abc import Iterable

from odradek.config.constants import LONG_MAX
from odradek.protocol.records.batch import BatchHeader, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.storage.dirs.manager import LogManager
from odradek.storage.log.append import AppendResult
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.timestamp_search import TimestampAndOffset
from odradek.storage.log.upload import find_next_upload
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.types import AppendOrigin, TopicPartition

NOW = 1_700_000_000_000
TP = TopicPartition("t", 0)


def batch(count: int = 1, *, timestamp: int = NOW, value: bytes = b"v" * 20, **fields) -> bytearray:
    return bytearray(build_batch([(b"k", value, (), timestamp + n) for n in range(count)], **fields))


def append(log: PartitionLog, count: int = 1, *, epoch: int = 0, **options) -> AppendResult:
    result = log.append(batch(count, **options), leader_epoch=epoch)
    log.advance_high_watermark(log.log_end_offset)
    return result


def offset_for_timestamp(log: PartitionLog, timestamp: int, *, max_offset: int) -> TimestampAndOffset | None:
    """Plan and run the search for the first record at or after a timestamp."""
    search = log.plan_timestamp_search(timestamp, max_offset=max_offset)
    return search.run() if search is not None else None


def offset_of_max_timestamp(log: PartitionLog, max_offset: int) -> TimestampAndOffset | None:
    """Plan and run the search for the record with the largest timestamp."""
    search = log.plan_max_timestamp_search(max_offset)
    return search.run() if search is not None else None


def append_marker(
    log: PartitionLog, producer_id: int, *, is_abort: bool, producer_epoch: int = 0, epoch: int = 0
) -> AppendResult:
    marker = build_marker(
        is_abort=is_abort, producer_id=producer_id, producer_epoch=producer_epoch, coordinator_epoch=0, timestamp=NOW
    )
    result = log.append(bytes(marker), leader_epoch=epoch, origin=AppendOrigin.COORDINATOR)
    log.advance_high_watermark(log.log_end_offset)
    return result


def read_all(log: PartitionLog, start: int | None = None, max_bytes: int = 1 << 20) -> bytes:
    """Read up to the high watermark like a consumer and return all bytes."""
    offset = log.log_start_offset if start is None else start
    chunks = []
    while offset < log.high_watermark:
        result = log.read(offset, max_bytes=max_bytes, max_offset=log.high_watermark, min_one_batch=True)
        if result.region is None:
            break
        data = result.region.read()
        result.region.release()
        chunks.append(data)
        offset = batch_headers(data)[-1].next_offset
    return b"".join(chunks)


def batch_headers(data: bytes) -> list[BatchHeader]:
    return [header for _, header in iter_batches(data)]


def read_base_offsets(log: PartitionLog, **options) -> list[int]:
    return [header.base_offset for header in batch_headers(read_all(log, **options))]


def file_names(log: PartitionLog) -> list[str]:
    return sorted(os.listdir(log.path))


def segment_base_offsets(log: PartitionLog) -> list[int]:
    return [int(name[:-4]) for name in file_names(log) if name.endswith(".log")]


def fill(log: PartitionLog, timestamps: Iterable[int]) -> None:
    """Append one batch per timestamp."""
    for timestamp in timestamps:
        append(log, timestamp=timestamp)


def delivery_state(log: PartitionLog) -> tuple[int, int | None]:
    """Return a scheduled log's delivery watermark and the timestamp of its first batch that is not due.

    The delivery watermark is the offset below which consumers may read.
    """
    assert log.delivery is not None
    return log.delivery.watermark, log.delivery.pending_timestamp


def search_until_caught_up(log: PartitionLog, now_ms: int) -> int:
    """Search a scheduled log until all due batches are visible, and return the number of searches."""
    count = 0
    delivery = log.delivery
    assert delivery is not None
    delivery.advance(now_ms)
    while (search := delivery.plan_search(now_ms)) is not None and not (count and delivery.has_read_error):
        count += 1
        delivery.apply_search_result(search, search.run())
        delivery.advance(now_ms)
    return count


def run_retention(log: PartitionLog, now_ms: int) -> int:
    """Apply retention until nothing more is deleted, and return the number of deleted segments."""
    count = 0
    while (deletion := log.delete_old_segments(now_ms)) is not None:
        deletion.rename()
        log.complete_deletion(deletion)
        count += deletion.segment_count
    return count


def upload(log: PartitionLog, end_offset: int | None = None) -> None:
    """Flush the log and add its sealed segments up to `end_offset` or the last stable offset to its remote log."""
    log.flush()
    remote = log.remote
    assert remote is not None
    while (offsets := find_next_upload(log, remote.end_offset)) and offsets.end_offset <= (end_offset or LONG_MAX):
        segment = log.log_segments(offsets.start_offset)[0]
        entry = remote_segment(*offsets, segment.retention_timestamp(), segment.size)
        epochs = [(log.epoch_for_offset(entry.base_offset), entry.base_offset)]
        epochs += [epoch for epoch in log.epoch_entries() if entry.base_offset < epoch[1] < entry.end_offset]
        remote.replace([], [entry._replace(leader_epochs=tuple(epochs))])


def remote_segment(base_offset: int, end_offset: int, max_timestamp: int = NOW, size: int = 100) -> RemoteSegment:
    partition = TopicIdPartition(bytes(16), *TP)
    return RemoteSegment(partition, base_offset.to_bytes(16), base_offset, end_offset, max_timestamp, (), size, 0, 0)


def purge_deleted_logs(manager: LogManager, now_ms: int) -> int:
    """Purge all directories in the calling thread, and return the number of logs that were due."""
    count = 0
    for log_dir in manager.dirs:
        purge = manager.deleted_logs.plan_purge(now_ms, log_dir)
        manager.deleted_logs.finish_purge(purge, purge.run())
        count += len(purge.paths)
    return count


def share_caches(
    log: PartitionLog, *, page_cache: PageCacheBudget | None = None, open_files: OpenSegmentCache | None = None
) -> PartitionLog:
    """Attach a log to the given caches, as its registration does, and return it."""
    log.attach_shared_resources(
        stats=log.stats,
        deletions=log.deletions,
        page_cache=PageCacheBudget() if page_cache is None else page_cache,
        open_files=OpenSegmentCache() if open_files is None else open_files,
    )
    return log
