"""Replays the write-ahead logs (WALs) of a partition's former owners into its local log.

Batches are appended unchanged, so they rebuild the leader epochs, the producer state and the transaction indexes. The
delivery watermark is derived from the log afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.wal.reader import CorruptWal, PartitionKey, WalEntry, read_wal
from odradek.broker.runtime.slicing import TimeSlice
from odradek.storage.errors import CorruptRecord, StorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import AppendOrigin


@dataclass(slots=True, eq=False)
class Replay:
    """The replay of one partition.

    Attributes:
        key: The partition.
        log: Its log, restored at the offloaded offset. The owner may close it at any time, which ends the replay.
        sources: The writers whose WALs are still to be read, oldest first.
        on_done: Called with None after the last source, or with the reason why the log is incomplete.
    """

    key: PartitionKey
    log: PartitionLog
    sources: list[int]
    on_done: Callable[[Exception | None], None]


async def replay_wals(context: ClusterContext, replays: Iterable[Replay]) -> None:
    """Scan each source WAL once for all partitions. Waits while PostgreSQL or the object store is unavailable.

    If the store is slow, the partitions whose records are all inline finish first, and the others get a second scan.

    Raises:
        WriterFenced: This writer is fenced.
    """
    deferred: dict[Replay, None] = {}
    await _replay_sources(context, replays, deferred)
    await _replay_sources(context, deferred, None)


async def _replay_sources(
    context: ClusterContext, replays: Iterable[Replay], deferred: dict[Replay, None] | None
) -> None:
    remaining = list(replays)
    while remaining := [r for r in remaining if r.sources and not r.log.is_closed and r not in (deferred or ())]:
        # A source was fenced before the next one took over, so all partitions agree on the order.
        later = {source for replay in remaining for source in replay.sources[1:]}
        source = min((replay.sources[0] for replay in remaining), key=later.__contains__)
        await _replay_source(context, source, {r.key: r for r in remaining if r.sources[0] == source}, deferred)


async def _replay_source(
    context: ClusterContext, source: int, replays: dict[PartitionKey, Replay], deferred: dict[Replay, None] | None
) -> None:
    wanted = {key: replay.log.log_end_offset for key, replay in replays.items()}
    time_slice = TimeSlice()

    def abandon(key: PartitionKey, failure: Exception) -> None:
        if wanted.pop(key, None) is not None:
            replays[key].sources.clear()
            replays[key].on_done(failure)

    def defer(key: PartitionKey) -> None:
        if deferred is not None and wanted.pop(key, None) is not None:
            deferred[replays[key]] = None

    try:
        async with aclosing(read_wal(context, source, wanted, None if deferred is None else defer)) as entries:
            async for entry in entries:
                key = entry.topic_id, entry.partition
                if key in wanted:
                    try:
                        await _append(replays[key].log, entry)
                    except StorageError as failure:
                        abandon(key, failure)
                await time_slice.maybe_yield()
    except CorruptWal as corruption:
        for key in corruption.partitions:
            abandon(key, corruption)
    for key in wanted:
        replay = replays[key]
        del replay.sources[0]
        if not replay.sources:
            await _wait_for_queued_writes(replay.log)
            replay.on_done(None)
        await time_slice.maybe_yield()


async def _append(log: PartitionLog, entry: WalEntry) -> None:
    if entry.base_offset != log.log_end_offset:
        raise CorruptRecord(f"the write-ahead log continues at offset {entry.base_offset}, not {log.log_end_offset}")
    log.append(entry.data, leader_epoch=-1, origin=AppendOrigin.REPLICATION)
    if entry.end_offset != log.log_end_offset:
        raise CorruptRecord(f"a write-ahead log entry ends at offset {log.log_end_offset}, not {entry.end_offset}")
    if log.disk.queue is not None and log.disk.queue.is_backlogged:
        await _wait_for_queued_writes(log)


async def _wait_for_queued_writes(log: PartitionLog) -> None:
    if log.disk.queue is not None:
        is_written = asyncio.Event()
        log.disk.queue.notify(lambda _: is_written.set())
        await is_written.wait()
