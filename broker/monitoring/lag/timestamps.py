"""Record timestamp cache and append time estimates, used to report consumer lag in seconds.

The lag metrics are refreshed on every scrape. Between `begin_refresh` and `end_refresh`, the caller requests the
timestamp of every offset it needs. Each timestamp is read from the log once and stays cached until a refresh no longer
requests it.

Lookups run in chunks in the log directory's executor, with a pause between chunks. They need not be fast, because
`EndOffsetHistory` already provides an estimate for most offsets. Offsets in the remote tier are looked up one at a time
by a separate task, so that a slow object store does not delay the others.
"""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.errors import (
    CorruptRecord,
    CorruptRemoteObject,
    LogClosed,
    RemoteObjectMissing,
    RemoteStorageError,
    StorageFailure,
)
from odradek.storage.log.timestamp_search import UNKNOWN_TIMESTAMP, RecordTimestampLookup

if TYPE_CHECKING:
    from odradek.broker.remote.timestamps import RemoteTimestampSearch

MAX_END_OFFSET_SAMPLES = 64
"""Maximum end offset samples per partition. When it is exceeded, every second sample in the older half is dropped."""

OFFSETS_PER_CHUNK = 128
"""Target number of offsets to look up per executor call. The call takes a few milliseconds without disk reads."""
PAUSE_FACTOR = 4
"""The pause between two chunks, as a multiple of the previous chunk's duration."""


REMOTE_LOOKUP_TIMEOUT_S = 30

TIMESTAMP_UNAVAILABLE = UNKNOWN_TIMESTAMP


class EndOffsetHistory:
    """Samples of a partition's end offset over time, which bound the time at which a record was appended.

    Record timestamps are set by producers and can be misleading, for example with clock skew or backfilled data,
    whereas these samples use the broker's clock. Offset N was appended between the last sample with end_offset <= N and
    the first sample with end_offset > N.

    Each distinct end offset is stored once, in ascending order, with the first and last time it was sampled.
    """

    __slots__ = ("_end_offsets", "_first_seen_ms", "_last_seen_ms")

    def __init__(self) -> None:
        self._end_offsets = array("q")
        self._first_seen_ms = array("q")
        self._last_seen_ms = array("q")

    def add_sample(self, end_offset: int, now_ms: int) -> None:
        """Add a sample. The history is cleared first if the log was truncated or the clock moved backwards."""
        end_offsets = self._end_offsets
        if end_offsets and (end_offset < end_offsets[-1] or now_ms < self._last_seen_ms[-1]):
            del end_offsets[:], self._first_seen_ms[:], self._last_seen_ms[:]
        if end_offsets and end_offset == end_offsets[-1]:
            self._last_seen_ms[-1] = now_ms
            return
        for column, value in ((end_offsets, end_offset), (self._first_seen_ms, now_ms), (self._last_seen_ms, now_ms)):
            column.append(value)
        if len(end_offsets) > MAX_END_OFFSET_SAMPLES:
            for column in (end_offsets, self._first_seen_ms, self._last_seen_ms):
                del column[1 : MAX_END_OFFSET_SAMPLES // 2 : 2]

    def append_time_bounds(self, offset: int) -> tuple[int | None, int | None]:
        """Return the earliest and latest possible append time of an offset; None for an unknown bound."""
        index = bisect_right(self._end_offsets, offset)
        earliest_ms = self._last_seen_ms[index - 1] if index else None
        latest_ms = self._first_seen_ms[index] if index < len(self._end_offsets) else None
        return earliest_ms, latest_ms

    def __len__(self) -> int:
        return len(self._end_offsets)


class PartitionTimestamps:
    """The cached record timestamps and end offset history of one partition.

    Attributes:
        cached: Timestamps in epoch milliseconds, by offset. The value is None if there is no record at the offset, and
            TIMESTAMP_UNAVAILABLE if the record has no timestamp or is corrupt.
        previously_cached: The value of `cached` before the latest refresh. When a group commits a new offset, the
            timestamp of its old offset serves as an estimate until the new one has been looked up.
        entries_to_keep: The entries of `cached` that the current refresh has requested. The other entries are evicted
            when the refresh ends.
        pending_offsets: The requested offsets that are not cached, or None if there are none.
    """

    __slots__ = ("cached", "entries_to_keep", "history", "partition", "pending_offsets", "previously_cached")

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.history: EndOffsetHistory | None = None  # created by the first add_end_offset_sample()
        self.cached: dict[int, int | None] = {}
        self.previously_cached: dict[int, int | None] = {}
        self.entries_to_keep: dict[int, int | None] = {}
        self.pending_offsets: set[int] | None = None

    def add_end_offset_sample(self, end_offset: int, now_ms: int) -> None:
        """Add the current end offset to the history."""
        if self.history is None:
            self.history = EndOffsetHistory()
        self.history.add_sample(end_offset, now_ms)

    def request(self, offset: int) -> None:
        """Mark an offset as needed by this refresh: keep its timestamp if it is cached, or else queue a lookup."""
        if offset in self.entries_to_keep:
            return
        if offset in self.cached:
            self.entries_to_keep[offset] = self.cached[offset]
        elif self.pending_offsets is None:
            self.pending_offsets = {offset}
        else:
            self.pending_offsets.add(offset)

    def end_refresh(self) -> list[int]:
        """Evict the entries that were not requested and return the offsets to look up."""
        pending_offsets, self.pending_offsets = self.pending_offsets, None
        self.previously_cached = self.cached
        if pending_offsets is None and len(self.entries_to_keep) == len(self.cached):
            self.entries_to_keep = self.cached  # the contents are equal, so keep only one dict in memory
        else:
            self.cached = self.entries_to_keep
        return sorted(pending_offsets) if pending_offsets else []

    def get_timestamp(self, offset: int) -> int | None:
        """Return the timestamp of the record at an offset, or None if it is unavailable or not yet looked up."""
        timestamp_ms = self.cached.get(offset)
        return None if timestamp_ms == TIMESTAMP_UNAVAILABLE else timestamp_ms

    def estimate_append_time_ms(self, offset: int) -> int | None:
        """Estimate when a record was appended: its timestamp, clamped to the bounds from the end offset history.

        If the timestamp is not known, the first fallback that applies is used:

        1. Both bounds are known: their midpoint.
        2. The lookup found no timestamp: the latest possible append time.
        3. The lookup is pending: the previously cached timestamp of the nearest earlier offset.

        Returns:
            Epoch milliseconds, or None if nothing is known about the offset yet.
        """
        timestamp_ms = self.get_timestamp(offset)
        earliest_ms, latest_ms = (None, None) if self.history is None else self.history.append_time_bounds(offset)
        if timestamp_ms is None:
            if earliest_ms is not None and latest_ms is not None:
                return (earliest_ms + latest_ms) // 2
            timestamp_ms = latest_ms if offset in self.cached else self._preceding_timestamp(offset)
            if timestamp_ms is None:
                return None
        if latest_ms is not None and timestamp_ms > latest_ms:
            return latest_ms
        return max(timestamp_ms, earliest_ms) if earliest_ms is not None else timestamp_ms

    def _preceding_timestamp(self, offset: int) -> int | None:
        """Return the nearest previously cached timestamp at or before an offset, as a lower bound."""
        timestamps = {
            cached_offset: timestamp_ms
            for cached_offset, timestamp_ms in self.previously_cached.items()
            if cached_offset <= offset and timestamp_ms not in (None, TIMESTAMP_UNAVAILABLE)
        }
        return timestamps[max(timestamps)] if timestamps else None


class RecordTimestampCache:
    """Caches record timestamps for all requested partitions and looks up missing ones in the background."""

    def __init__(
        self,
        run_io: Callable[..., Awaitable[Any]],  # takes a call, and `disk` as a keyword
        monotonic_ns: Callable[[], int],
        on_failure: Callable[[StorageFailure], None],
        remote: RemoteTimestampSearch | None = None,
    ) -> None:
        self._remote = remote
        self._run_io = run_io
        self._monotonic_ns = monotonic_ns
        self._on_failure = on_failure
        self._tasks = TaskOwner("record-timestamps")
        self._previous_refresh_partitions: dict[Partition, PartitionTimestamps] = {}
        self._requested_partitions: dict[Partition, PartitionTimestamps] = {}
        self._queue: list[tuple[PartitionTimestamps, list[int]]] = []  # pending lookups
        self._remote_queue: list[tuple[PartitionTimestamps, int]] = []
        self._running: dict[str, asyncio.Task[None]] = {}  # the local and the remote lookup task

    def begin_refresh(self) -> None:
        """Start a lag metrics refresh. Only entries requested before `end_refresh` stay cached."""
        self._previous_refresh_partitions, self._requested_partitions = self._requested_partitions, {}

    def request_partition(self, partition: Partition) -> PartitionTimestamps:
        """Return a partition's cache entry, creating it if necessary, and keep the entry until the next refresh.

        Call between `begin_refresh` and `end_refresh`.
        """
        timestamps = self._requested_partitions.get(partition)
        if timestamps is None:
            timestamps = self._previous_refresh_partitions.get(partition) or PartitionTimestamps(partition)
            timestamps.entries_to_keep = {}
            self._requested_partitions[partition] = timestamps
        return timestamps

    async def end_refresh(self) -> None:
        """Evict the entries that were not requested and start looking up the missing ones."""
        self._previous_refresh_partitions = {}
        queue = []
        remote_queue: list[tuple[PartitionTimestamps, int]] = []
        async for timestamps in sliced(self._requested_partitions.values()):
            pending_offsets = timestamps.end_refresh()
            if pending_offsets:
                count = bisect_left(pending_offsets, timestamps.partition.log.local_log_start_offset)
                remote_queue += ((timestamps, offset) for offset in pending_offsets[:count])
                del pending_offsets[:count]
            if pending_offsets:
                queue.append((timestamps, pending_offsets))
        self._queue, self._remote_queue = queue, remote_queue
        self._running = {name: task for name, task in self._running.items() if not task.done()}
        if queue and "look-up" not in self._running:
            self._running["look-up"] = self._tasks.spawn("look-up", self._run_lookups())
        if remote_queue and self._remote is not None and "remote" not in self._running:
            self._running["remote"] = self._tasks.spawn("remote", self._run_remote_lookups(self._remote))

    async def wait_for_lookups(self, timeout_seconds: float) -> None:
        """Wait until all pending lookups finish or the timeout expires."""
        if running := [task for task in self._running.values() if not task.done()]:
            await asyncio.wait(running, timeout=timeout_seconds)

    async def close(self) -> None:
        """Cancel pending lookups."""
        await self._tasks.close()

    async def _run_lookups(self) -> None:
        while self._queue:
            started_ns = self._monotonic_ns()
            await self._look_up_chunk(self._take_next_chunk())
            if self._queue:
                await asyncio.sleep(PAUSE_FACTOR * (self._monotonic_ns() - started_ns) / 1e9)

    async def _run_remote_lookups(self, remote: RemoteTimestampSearch) -> None:
        time_slice = TimeSlice()
        while self._remote_queue:
            timestamps, offset = self._remote_queue.pop()
            try:
                if offset not in timestamps.cached:
                    async with timeout(REMOTE_LOOKUP_TIMEOUT_S):
                        timestamp_ms = await remote.estimate_timestamp(timestamps.partition, offset)
                    timestamps.cached[offset] = timestamp_ms
            except (RemoteObjectMissing, CorruptRemoteObject):
                timestamps.cached[offset] = TIMESTAMP_UNAVAILABLE
            except (RemoteStorageError, LogClosed, TimeoutError):
                pass  # the next refresh requests this offset again
            await time_slice.maybe_yield()

    def _take_next_chunk(self) -> list[tuple[PartitionTimestamps, RecordTimestampLookup, list[int]]]:
        """Dequeue the next chunk of lookups, all in one log directory."""
        directory, offset_count = "", 0
        chunk: list[tuple[PartitionTimestamps, RecordTimestampLookup, list[int]]] = []
        while self._queue and offset_count < OFFSETS_PER_CHUNK:
            timestamps, pending_offsets = self._queue[-1]
            log = timestamps.partition.log
            if chunk and log.disk.path != directory:
                break
            directory = log.disk.path
            offsets = pending_offsets[-OFFSETS_PER_CHUNK:]
            del pending_offsets[-OFFSETS_PER_CHUNK:]
            if not pending_offsets:
                self._queue.pop()
            del offsets[: bisect_left(offsets, log.local_log_start_offset)]  # deleted locally since the refresh
            try:
                chunk.append((timestamps, log.plan_record_timestamp_lookup(offsets), offsets))
            except LogClosed:
                continue
            except CorruptRecord:
                timestamps.cached.update(dict.fromkeys(offsets, TIMESTAMP_UNAVAILABLE))
            except StorageFailure as failure:
                self._on_failure(failure)
            offset_count += len(offsets)
        return chunk

    async def _look_up_chunk(self, chunk: list[tuple[PartitionTimestamps, RecordTimestampLookup, list[int]]]) -> None:
        if not chunk:
            return
        execute = partial(_execute_lookups, [lookup for _, lookup, _ in chunk])
        disk = chunk[0][0].partition.log.disk
        try:
            outcomes = await unless_stalled(partial(self._run_io, execute, disk=disk), disk)
        except StorageFailure:
            return  # the next refresh requests these offsets again
        for (timestamps, lookup, offsets), outcome in zip(chunk, outcomes, strict=True):
            if not timestamps.partition.log.is_search_valid(lookup):
                continue  # the log changed during the lookup; the next refresh requests these offsets again
            if isinstance(outcome, StorageFailure):
                self._on_failure(outcome)
            elif isinstance(outcome, dict):
                timestamps.cached.update(outcome)
            elif isinstance(outcome, CorruptRecord):
                timestamps.cached.update(dict.fromkeys(offsets, TIMESTAMP_UNAVAILABLE))


def _execute_lookups(lookups: list[RecordTimestampLookup]) -> list[dict[int, int | None] | Exception]:
    """Run the lookups and return a result or exception for each. Blocks on disk I/O; safe on any thread."""
    outcomes: list[dict[int, int | None] | Exception] = []
    for lookup in lookups:
        try:
            outcomes.append(lookup.run())
        except (LogClosed, StorageFailure, CorruptRecord) as failure:
            outcomes.append(failure)
    return outcomes
