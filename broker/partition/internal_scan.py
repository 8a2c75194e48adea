"""Reads logs for startup, and for `InternalTopicLog`, whose compiled module cannot contain an async generator."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.segment_check import run_check
from odradek.broker.runtime.descriptors import retry_transient
from odradek.broker.runtime.executors import Executors, Pool
from odradek.config.constants import LONG_MAX
from odradek.protocol.records.batch import iter_batches, parse_prefix
from odradek.protocol.records.control import build_marker
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.log_file import find_last_batch
from odradek.storage.segment.region import Region
from odradek.storage.segment.txn_index import AbortedTxn

LOAD_BUFFER_BYTES = 1024 * 1024
"""Size of each read while a coordinator loads its state."""
MAX_MARKER_SEARCH_READS = 64


def _abort_marker(txn: AbortedTxn) -> bytes:
    marker = build_marker(
        is_abort=True,
        producer_id=txn.producer_id,
        producer_epoch=0,
        coordinator_epoch=0,
        timestamp=0,
        base_offset=txn.last_offset,
    )
    return bytes(marker)


async def scan_partition(
    partitions: PartitionManager, partition: Partition, offsets: range, executors: Executors
) -> AsyncIterator[bytes]:
    """See `InternalTopicLog.scan`."""
    offset = max(offsets.start, partition.log.log_start_offset)
    try:
        await _check_segments(executors, partition)
        while offset < min(offsets.stop, partition.log.high_watermark):
            if partition.failure is not None:
                raise partition.failure
            try:
                data = await _read(executors, partition, offset)
            except StorageFailure as read_failure:
                partitions.handle_storage_failure(read_failure)  # requests a check after a bad sector
                if partition.log.is_closed or not await _check_segments(executors, partition):
                    raise
                continue
            if not data and await _check_segments(executors, partition):  # the read has found new damage
                continue
            if skipped := range(offset, parse_prefix(data).base_offset if data else LONG_MAX):
                # Replace damaged abort markers, or the producer's next commit would apply the aborted records.
                for txn in await retry_transient(lambda: list(partition.log.transactions.aborts_without_marker())):
                    if txn.last_offset in skipped:
                        yield _abort_marker(txn)
            if not data:
                return
            last = find_last_batch(data)
            if last is None or last.last_offset < offset:
                raise CorruptBatch(f"no complete batch at offset {offset} of {partition.log.path}")
            yield data[: last.start + last.size]
            offset = last.last_offset + 1
    except StorageFailure as failure:
        partitions.handle_storage_failure(failure)
        raise


async def find_previous_marker_ms(
    executors: Executors, partition: Partition, producer_id: int, end_offset: int
) -> int | None:
    """Search backwards for the last transaction marker of `producer_id` below `end_offset`.

    Returns:
        The marker's timestamp, or None if it is far away or may have been deleted.
    """
    read_count, window = 0, 16
    while (start_offset := max(end_offset - window, partition.log.local_log_start_offset)) < end_offset:
        offset, found_ms, has_gap = start_offset, None, False
        while offset < end_offset:
            if (read_count := read_count + 1) > MAX_MARKER_SEARCH_READS:
                return None
            for _, header in iter_batches(await _read(executors, partition, offset)):
                if header.base_offset > offset:
                    found_ms, has_gap = None, True
                if header.is_control and header.producer_id == producer_id:
                    found_ms = header.max_timestamp
                if (offset := header.next_offset) >= end_offset:
                    break
        if found_ms is not None or has_gap:
            return found_ms
        end_offset, window = start_offset, 2 * window
    return None


async def _check_segments(executors: Executors, partition: Partition) -> bool:
    """Check the untrusted segments, and return whether there were any."""
    log, has_checked = partition.log, False
    for check in log.plan_checks(lambda segment: not segment.is_trusted):
        await run_check(check, partial(executors.run, Pool.READ, disk=log.disk))
        has_checked = True
    return has_checked


async def _read(executors: Executors, partition: Partition, offset: int) -> bytes:
    log = partition.log

    def locate() -> Region | None:
        nonlocal log
        log = partition.log  # a log directory move may replace it between two attempts
        result = log.read(offset, max_bytes=LOAD_BUFFER_BYTES, max_offset=log.high_watermark, min_one_batch=True)
        return result.region

    try:
        region = await retry_transient(locate)
        if region is None:
            return b""
        try:
            read = partial(region.read, log.config.read_buffer_cap_bytes)
            return await executors.run(Pool.READ, read, disk=log.disk)
        finally:
            region.release()
    except OSError as error:
        raise StorageFailure(f"cannot read {log.path}: {error}", log.path) from error
