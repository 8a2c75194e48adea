"""Record timestamp cache and append time estimates for time-based consumer lag.

The caller requests every offset it needs between `begin_collection` and `end_collection`; all other entries are
evicted. Each offset is looked up once and stays cached while it is still requested. Lookups run in chunks in the log
directory's executor, with a pause between chunks. They need not be fast, because the end offset history already
provides an estimate for most offsets.
"""

from __future__ import annotations

import asyncio
import os.path
from array import array
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from functools import partial

from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.errors import CorruptRecord, LogClosed, StorageFailure
from odradek.storage.log.timestamp_search import UNKNOWN_APPEND_TIME, AppendTimeLookup

MAX_HISTORY_ENTRIES = 64
"""Limit per partition. On overflow every other entry in the older half is dropped, so old history is sparser."""

OFFSETS_PER_CHUNK = 128
"""Lookups per executor call, which takes a few milliseconds if no disk read is needed."""
PAUSE_FACTOR = 4
"""The pause between two chunks, as a multiple of the previous chunk's duration."""

PARTITIONS_PER_YIELD = 256
"""Partitions processed between time slice checks (about 0.3 ms of work)."""

TIMESTAMP_UNAVAILABLE = UNKNOWN_APPEND_TIME


class EndOffsetHistory:
    """A partition's observed end offsets, which bound the time at which a record became readable.

    Record timestamps are set by producers and can mislead, for example with clock skew or backfilled data. The broker's
    own observations do not. Each entry holds an end offset and the first and last time it was observed, in ascending
    order. A record arrived after the end offset was last seen at or below its offset, and before it was first seen
    above.
    """

    __slots__ = ("_end_offsets", "_first_seen_ms", "_last_seen_ms")

    def __init__(self) -> None:
        self._end_offsets = array("q")
        self._first_seen_ms = array("q")
        self._last_seen_ms = array("q")

    def record(self, end_offset: int, now_ms: int) -> None:
        """Record the current end offset. The history is reset after log truncation or a backward clock step."""
        end_offsets = self._end_offsets
        if end_offsets and (end_offset < end_offsets[-1] or now_ms < self._last_seen_ms[-1]):
            del end_offsets[:], self._first_seen_ms[:], self._last_seen_ms[:]
        if end_offsets and end_offset == end_offsets[-1]:
            self._last_seen_ms[-1] = now_ms
            return
        for column, value in ((end_offsets, end_offset), (self._first_seen_ms, now_ms), (self._last_seen_ms, now_ms)):
            column.append(value)
        if len(end_offsets) > MAX_HISTORY_ENTRIES:
            for column in (end_offsets, self._first_seen_ms, self._last_seen_ms):
                del column[1 : MAX_HISTORY_ENTRIES // 2 : 2]

    def append_time_bounds(self, offset: int) -> tuple[int | None, int | None]:
        """Return the earliest and latest possible append time of an offset; None for an unknown bound."""
        index = bisect_right(self._end_offsets, offset)
        after_ms = self._last_seen_ms[index - 1] if index else None
        before_ms = self._first_seen_ms[index] if index < len(self._end_offsets) else None
        return after_ms, before_ms

    def __len__(self) -> int:
        return len(self._end_offsets)


class PartitionTimestamps:
    """The cached record timestamps and end offset history of one partition."""

    __slots__ = ("cached", "history", "partition", "pending", "previous", "retained")

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.history: EndOffsetHistory | None = None  # created by the first record_end_offset()
        self.cached: dict[int, int | None] = {}  # by offset; None (no record) or TIMESTAMP_UNAVAILABLE
        self.previous: dict[int, int | None] = {}  # previous cache; fallback for groups that have advanced
        self.retained: dict[int, int | None] = {}  # entries requested in the current collection
        self.pending: set[int] | None = None  # offsets to look up, if any

    def record_end_offset(self, end_offset: int, now_ms: int) -> None:
        """Add the current end offset to the history."""
        if self.history is None:
            self.history = EndOffsetHistory()
        self.history.record(end_offset, now_ms)

    def request(self, offset: int) -> None:
        """Queue a timestamp lookup for an offset, unless it is cached."""
        if offset in self.retained:
            return
        if offset in self.cached:
            self.retained[offset] = self.cached[offset]
        elif self.pending is None:
            self.pending = {offset}
        else:
            self.pending.add(offset)

    def take_pending(self) -> list[int]:
        """Evict the entries that were not requested and return the offsets to look up."""
        pending, self.pending = self.pending, None
        self.previous = self.cached
        if pending is None and len(self.retained) == len(self.cached):
            self.retained = self.cached  # share one dict while nothing changes
        else:
            self.cached = self.retained
        return sorted(pending) if pending else []

    def get_timestamp(self, offset: int) -> int | None:
        """Return the timestamp of the record at an offset, or None if it is unavailable or not yet looked up."""
        cached = self.cached.get(offset)
        return None if cached == TIMESTAMP_UNAVAILABLE else cached

    def estimate_append_time_ms(self, offset: int) -> int | None:
        """Estimate when a record became readable, from its timestamp and the end offset history.

        A record that has no timestamp and predates the history is dated to the first observation.
        """
        timestamp_ms = self.get_timestamp(offset)
        after_ms, before_ms = (None, None) if self.history is None else self.history.append_time_bounds(offset)
        if timestamp_ms is None:
            if after_ms is not None and before_ms is not None:
                return (after_ms + before_ms) // 2
            timestamp_ms = before_ms if offset in self.cached else self._preceding_timestamp(offset)
            if timestamp_ms is None:
                return None
        if before_ms is not None and timestamp_ms > before_ms:
            return before_ms
        return max(timestamp_ms, after_ms) if after_ms is not None else timestamp_ms

    def _preceding_timestamp(self, offset: int) -> int | None:
        """Return the nearest previously cached timestamp at or before an offset, as a lower bound."""
        timestamps = {
            cached_offset: timestamp_ms
            for cached_offset, timestamp_ms in self.previous.items()
            if cached_offset <= offset and timestamp_ms not in (None, TIMESTAMP_UNAVAILABLE)
        }
        return timestamps[max(timestamps)] if timestamps else None


class RecordTimestampCache:
    """Caches record timestamps for all requested partitions and looks up missing ones in the background."""

    def __init__(
        self, pools: Executors, monotonic_ns: Callable[[], int], on_failure: Callable[[StorageFailure], None]
    ) -> None:
        self._pools = pools
        self._monotonic_ns = monotonic_ns
        self._on_failure = on_failure
        self._tasks = TaskOwner("record-times")
        self._previous: dict[Partition, PartitionTimestamps] = {}
        self._current: dict[Partition, PartitionTimestamps] = {}
        self._queue: list[tuple[PartitionTimestamps, list[int]]] = []  # pending lookups
        self._is_idle = asyncio.Event()
        self._is_idle.set()

    def begin_collection(self) -> None:
        """Start a collection. Only entries requested before `end_collection` stay cached."""
        self._previous, self._current = self._current, {}

    def for_partition(self, partition: Partition) -> PartitionTimestamps:
        """Return a partition's timestamps. Call between `begin_collection` and `end_collection`."""
        cached = self._current.get(partition)
        if cached is None:
            cached = self._previous.get(partition) or PartitionTimestamps(partition)
            cached.retained = {}
            self._current[partition] = cached
        return cached

    async def end_collection(self, maybe_yield: Callable[[], Awaitable[None]]) -> None:
        """Evict the entries that were not requested and start looking up the missing ones."""
        self._previous = {}
        queue = []
        for index, timestamps in enumerate(self._current.values()):
            if index % PARTITIONS_PER_YIELD == 0:
                await maybe_yield()
            pending = timestamps.take_pending()
            if pending:
                queue.append((timestamps, pending))
        self._queue = queue
        if self._queue and self._is_idle.is_set():
            self._is_idle.clear()
            self._tasks.spawn("look-up", self._run_lookups())

    async def wait_for_lookups(self, timeout_seconds: float) -> None:
        """Wait until all pending lookups finish or the timeout expires."""
        try:
            await asyncio.wait_for(self._is_idle.wait(), timeout_seconds)
        except TimeoutError:
            return

    async def close(self) -> None:
        """Cancel pending lookups."""
        await self._tasks.close()

    async def _run_lookups(self) -> None:
        try:
            while self._queue:
                started_ns = self._monotonic_ns()
                await self._look_up_chunk(*self._next_chunk())
                if self._queue:
                    await asyncio.sleep(PAUSE_FACTOR * (self._monotonic_ns() - started_ns) / 1e9)
        finally:
            self._is_idle.set()

    def _next_chunk(self) -> tuple[str, list[tuple[PartitionTimestamps, AppendTimeLookup, list[int]]]]:
        """Plan the next chunk of lookups, all in the same log directory."""
        directory, count = "", 0
        chunk: list[tuple[PartitionTimestamps, AppendTimeLookup, list[int]]] = []
        while self._queue and count < OFFSETS_PER_CHUNK:
            timestamps, pending = self._queue[-1]
            log = timestamps.partition.log
            if chunk and os.path.dirname(log.path) != directory:
                break
            directory = os.path.dirname(log.path)
            offsets = pending[-OFFSETS_PER_CHUNK:]
            del pending[-OFFSETS_PER_CHUNK:]
            if not pending:
                self._queue.pop()
            try:
                chunk.append((timestamps, log.plan_append_time_lookup(offsets), offsets))
            except LogClosed:
                continue
            except CorruptRecord:
                timestamps.cached.update(dict.fromkeys(offsets, TIMESTAMP_UNAVAILABLE))
            except StorageFailure as failure:
                self._on_failure(failure)
            count += len(offsets)
        return directory, chunk

    async def _look_up_chunk(
        self, directory: str, chunk: list[tuple[PartitionTimestamps, AppendTimeLookup, list[int]]]
    ) -> None:
        if not chunk:
            return
        outcomes = await self._pools.run_io(directory, partial(_execute_lookups, [plan for _, plan, _ in chunk]))
        for (timestamps, plan, offsets), outcome in zip(chunk, outcomes, strict=True):
            if not timestamps.partition.log.is_search_valid(plan):
                continue  # stale result; the next collection requests it again
            if isinstance(outcome, StorageFailure):
                self._on_failure(outcome)
            elif isinstance(outcome, dict):
                timestamps.cached.update(outcome)
            elif isinstance(outcome, CorruptRecord):
                timestamps.cached.update(dict.fromkeys(offsets, TIMESTAMP_UNAVAILABLE))


def _execute_lookups(plans: list[AppendTimeLookup]) -> list[dict[int, int | None] | Exception]:
    """Run the lookups and return a result or exception for each. Blocks on disk I/O; safe on any thread."""
    outcomes: list[dict[int, int | None] | Exception] = []
    for plan in plans:
        try:
            outcomes.append(plan.run())
        except (LogClosed, StorageFailure, CorruptRecord) as failure:
            outcomes.append(failure)
    return outcomes
