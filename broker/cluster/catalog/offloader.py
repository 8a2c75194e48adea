"""Offloads, which move committed records from the write-ahead log (WAL) to the remote tier.

One round has these steps:

1. Note the committed sequence. Every WAL entry up to it is then below the log end offset of its partition.
2. Capture the end offset and the state of each changed partition together, so that they describe the same records.
3. Wait until those end offsets are committed, or the catalog could get records that a successor must not serve.
4. Upload the new records as remote segments. Very busy partitions get linked segments, which stay in WAL objects.
5. In one transaction, register the segments, store the states and trim the WAL through the noted sequence.

Rounds for a planned move run concurrently with the periodic one, and never trim. If two rounds have captured the same
partition, the first to commit wins. The other one omits the partition, and is repeated if it had captured more. A
move therefore waits for a periodic round that consists mostly of its own records, instead of uploading them again.

Producers wait for WAL objects, which share the network and the store with an offload. A periodic round that follows an
idle period therefore sends one request at a time. It uploads its remaining packs in parallel once the WAL is half
full, a move waits for it, or the disk needs space. Retries and all other rounds upload in parallel from the start.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

from odradek.broker.cluster.catalog.packs import (
    PlannedSegment,
    UploadedPacks,
    link_segment,
    plan_segments,
    upload_segments,
)
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.database import OffloadedState
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.partition.errors import PartitionError, PartitionOffline
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.errors import BrokerStopping
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.timeouts import loop_time_s, timeout_at
from odradek.config.constants import LONG_MAX
from odradek.storage.errors import CheckPending, RemoteStorageError, StorageFailure
from odradek.storage.log.cluster_state import capture_state, encode_stored_state, has_progressed
from odradek.storage.log.upload import StoredChunk
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition

logger: Final = logging.getLogger(__name__)

MIN_BACKOFF_S: Final = 0.1
MAX_BACKOFF_S: Final = 5.0
COMPACTION_CHECK_INTERVAL_S: Final = 1.0
MAX_INLINE_PRODUCERS: Final = 1_000
MIN_IDLE_S: Final = 1.0
"""A periodic round that begins sooner after the previous one uploads in parallel."""


class OffloadableWal(Protocol):
    """The part of WriteAheadLog that offloads use."""

    @property
    def committed_sequence(self) -> int:
        """The sequence of the last committed row."""

    @property
    def is_half_full(self) -> bool:
        """Whether the WAL has half of the size at which producers wait."""

    async def wait_committed(self, partition: Partition, end_offset: int) -> None:
        """Wait until a partition's records below an offset are committed, or raise PartitionError."""

    def end_entry(self, partition: Partition) -> None:
        """Put a partition's next batch into a new entry."""

    def get_stored_chunks(self, partition: Partition, offloaded_offset: int) -> Sequence[StoredChunk]:
        """Return the committed entries above the offloaded offset that a remote segment may link to."""

    def on_trimmed(self, sequence: int) -> None:
        """Record that the rows through a sequence have been deleted."""


class _Capture(NamedTuple):
    owned: OwnedPartition
    start_offset: int
    progress: tuple[int, int]
    expired_producer_count: int
    state: OffloadedState
    planned: list[PlannedSegment]

    @property
    def record_count(self) -> int:
        return self.state.offset - self.start_offset


class Offloader:
    """Offloads the owned partitions periodically, when the WAL has grown, and on demand.

    Failures of the object store are retried without limit. A damaged or unreadable local segment fails a task of
    `context.tasks`, which ends the writer; its successors replay the records from the WAL.

    Args:
        context: The shared state. A partition may enter `owned` only after its replay has completed.
        wal: This writer's WAL. Its `on_offload_due` must call `request`.
        delete_old_segments: Applies local retention to a partition after its offload.

    Attributes:
        duration_seconds: The duration of each committed round.
        failure_count: Rounds that failed and were retried.
        uploaded_bytes: The size of the registered packs.
        last_error: Why the latest round failed, or None if it succeeded.
    """

    def __init__(
        self,
        context: ClusterContext,
        wal: OffloadableWal,
        delete_old_segments: Callable[[Partition], Awaitable[object]],
    ) -> None:
        self._context = context
        self._wal = wal
        self._is_due = asyncio.Event()
        self._commit_lock = asyncio.Lock()
        self._tasks = context.tasks.create_child()
        self._periodic_captures: list[_Capture] = []  # of the round in progress
        self._periodic_round_ended = asyncio.Event()
        self._is_urgent = False  # whether the current or next periodic round uploads in parallel
        self._trimmed_sequence = 0
        self._completed_s = loop_time_s()
        self._evictable: OrderedDict[Partition, None] = OrderedDict()
        self._has_evictable = asyncio.Event()
        self._delete_old_segments = delete_old_segments
        self.duration_seconds = Histogram()
        self.failure_count = 0
        self.uploaded_bytes = 0
        self.last_error: str | None = None

    @property
    def age_s(self) -> float:
        """The time since an offload of all partitions last succeeded or found nothing to do."""
        return loop_time_s() - self._completed_s

    def start(self) -> None:
        """Start the periodic offloads."""
        self._tasks.spawn("offloads", self._run_periodically())
        self._tasks.spawn("eviction", self._evict())

    async def close(self) -> None:
        """Cancel all rounds. The outcome of a commit in progress stays unknown, so the writer must end."""
        await self._tasks.close()

    def request(self) -> None:
        """Start an offload of all partitions soon. Call after opening partitions that have other source writers."""
        self._is_due.set()

    def free_space(self) -> None:
        """Start an offload, and apply local retention to all partitions, including the idle ones."""
        self._is_urgent = True
        self.request()
        self._evictable.update((owned.partition, None) for owned in self._context.owned.values())
        self._has_evictable.set()

    async def offload(self, partitions: Collection[OwnedPartition]) -> None:
        """Return when the records appended so far are offloaded. If the caller is cancelled, the work continues.

        Args:
            partitions: Owned partitions. Those that are deleted or released meanwhile are skipped.

        Raises:
            WriterFenced: The writer is fenced.
            StorageError: A local log is damaged or has failed.
            BrokerStopping: A log directory is offline.
        """
        await asyncio.shield(self._tasks.spawn("offload", self._run_on_demand(list(partitions))))

    async def _run_on_demand(self, subset: list[OwnedPartition]) -> None:
        members = set(subset)
        for _ in range(2):  # the next periodic round may begin immediately, with all the remaining records
            own_count = sum(capture.record_count for capture in self._periodic_captures if capture.owned in members)
            if 2 * own_count > sum(capture.record_count for capture in self._periodic_captures):
                self._is_urgent = True
                self._periodic_round_ended.clear()
                await self._periodic_round_ended.wait()
        await self._run_until_complete(subset)

    async def _run_periodically(self) -> None:
        while True:
            await self._offload_for_cleaner_until_due()
            self._is_urgent |= self.age_s < MIN_IDLE_S
            await self._run_until_complete(None)
            self._completed_s, self._is_urgent = loop_time_s(), False

    async def _offload_for_cleaner_until_due(self) -> None:
        """Wait for the next periodic round. Rounds for the cleaner do not overlap it, or it might never trim."""
        due_s = loop_time_s() + self._context.config.offload_interval_ms / 1000
        while True:
            check_s = loop_time_s() + COMPACTION_CHECK_INTERVAL_S
            with suppress(TimeoutError):
                async with timeout_at(min(check_s, due_s)):
                    await self._is_due.wait()
            if self._is_due.is_set() or due_s <= check_s:
                return
            if subset := [each async for each in sliced(list(self._context.watched.values())) if _delays_cleaner(each)]:
                await self._run_until_complete(subset)

    async def _evict(self) -> None:
        """Apply local retention, which would otherwise let a busy cache grow until the next periodic check."""
        time_slice = TimeSlice()
        while True:
            await self._has_evictable.wait()
            self._has_evictable.clear()
            while self._evictable:
                await self._delete_old_segments(self._evictable.popitem(last=False)[0])
                await time_slice.maybe_yield()
            self._evictable.clear()

    async def _run_until_complete(self, subset: list[OwnedPartition] | None) -> None:
        backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            delay_s = backoff.next_delay_s()
            try:
                if await self._run_round(subset):
                    self.last_error = None
                    return
            except (RemoteStorageError, PreconditionFailed, CheckPending, StorageFailure) as error:
                if isinstance(error, StorageFailure) and not error.is_transient:
                    raise
                self.failure_count += 1
                self.last_error = str(error)
                logger.warning("offload failed retry_ms=%d reason=%s", delay_s * 1000, error)
            finally:
                if subset is None:
                    self._periodic_captures = []
                    self._periodic_round_ended.set()
            self._is_urgent |= subset is None
            await asyncio.sleep(delay_s)

    async def _run_round(self, subset: list[OwnedPartition] | None) -> bool:
        """Offload some partitions, or all of them and trim the WAL. Return False if the round must be repeated."""
        sequence, started_s, is_periodic = 0, loop_time_s(), subset is None
        captures: list[_Capture] = []
        if subset is None:
            self._is_due.clear()
            self._periodic_captures = captures
            sequence, subset = self._wal.committed_sequence, list(self._context.owned.values())
        async for owned in sliced(subset):
            if _has_changed(owned) and self._is_owned(owned):
                self._wal.end_entry(owned.partition)
                captures.append(await _capture(owned, self._context.executors))
        if not captures and sequence <= self._trimmed_sequence:
            return True
        for capture in captures:
            try:
                await self._wal.wait_committed(capture.owned.partition, capture.state.offset)
            except PartitionError:
                if self._is_owned(capture.owned):
                    return False  # it is being deleted, or the writer is about to end
        planned: list[PlannedSegment] = []
        for capture in captures:
            if self._is_owned(owned := capture.owned):
                chunks = self._wal.get_stored_chunks(owned.partition, owned.offloaded_offset)
                link = partial(link_segment, chunks=chunks, log=owned.partition.log, config=self._context.config)
                planned += map(link, capture.planned) if chunks else capture.planned

        def is_urgent() -> bool:
            return not is_periodic or self._is_urgent or self._wal.is_half_full

        async with upload_segments(self._context, planned, is_urgent=is_urgent) as packs, self._commit_lock:
            return await self._commit(captures, packs, sequence, started_s)

    async def _commit(self, captures: list[_Capture], packs: UploadedPacks, sequence: int, started_s: float) -> bool:
        segments: dict[TopicIdPartition, list[RemoteSegment]] = defaultdict(list)
        for segment in packs.segments:
            segments[segment.partition].append(segment)
        accepted, is_complete = [], True
        for capture in captures:
            owned = capture.owned
            if not self._is_owned(owned):
                continue
            if owned.offloaded_offset != capture.start_offset:
                is_complete &= owned.offloaded_offset >= capture.state.offset  # another round was first
            elif len(segments[owned.id]) < len(capture.planned):
                is_complete = False  # the log was closed, or its segments have changed
            else:
                accepted.append(capture)
        trim_sequence = sequence if is_complete and sequence > self._trimmed_sequence else 0
        if not accepted and not trim_sequence:
            return is_complete
        await self._context.database.commit_offload(
            objects=packs.objects,
            segments=[segment for capture in accepted for segment in segments[capture.owned.id]],
            states=[capture.state for capture in accepted],
            trim_sequence=trim_sequence,
            linked_keys=packs.linked_keys.items(),
        )
        for capture in accepted:  # without yielding, so that the next catalog operation finds all of them applied
            _apply(capture, segments[capture.owned.id])
            self._evictable[capture.owned.partition] = None
        self._has_evictable.set()
        self.duration_seconds.observe(loop_time_s() - started_s)
        self.uploaded_bytes += sum(pack.size for pack in packs.objects)
        if trim_sequence:
            self._trimmed_sequence = trim_sequence
            self._wal.on_trimmed(trim_sequence)
        return is_complete

    def _is_owned(self, owned: OwnedPartition) -> bool:
        """Return False if a partition was released or erased. Either way, it no longer needs its WAL entries."""
        return self._context.owned.get(owned.id) is owned and self._context.image().has_data(owned.id.topic_id)


def _has_changed(owned: OwnedPartition) -> bool:
    log = owned.partition.log
    has_new_records = log.log_end_offset > owned.offloaded_offset
    has_fewer_producers = log.producer_state.expired_count > owned.expired_producer_count
    return has_new_records or has_fewer_producers or owned.has_other_sources or has_progressed(log)


def _delays_cleaner(owned: OwnedPartition) -> bool:
    """Return whether max.compaction.lag.ms applies to a sealed segment that must be offloaded before it is cleaned."""
    log = owned.partition.log
    has_deadline = log.config.is_compact and log.config.max_compaction_lag_ms < LONG_MAX
    return has_deadline and not log.is_closed and owned.offloaded_offset < log.active_segment.base_offset


async def _capture(owned: OwnedPartition, executors: Executors) -> _Capture:
    """Capture a partition without yielding, and then encode its state."""
    if isinstance(owned.partition.failure, PartitionOffline):  # the failure of a log directory stops the broker
        raise BrokerStopping
    log = owned.partition.log
    state, epoch, start_offset = capture_state(log), log.latest_epoch, owned.offloaded_offset
    planned = plan_segments(owned.id, log, start_offset, state.end_offset)
    expired_producer_count = log.producer_state.expired_count
    encode = partial(encode_stored_state, state)
    data = encode() if len(state.producers) <= MAX_INLINE_PRODUCERS else await executors.run(Pool.CPU, encode)
    return _Capture(
        owned=owned,
        start_offset=start_offset,
        progress=(state.cleaner_offset, state.delivery_watermark),
        expired_producer_count=expired_producer_count,
        state=OffloadedState(owned.id, epoch, state.end_offset, data),
        planned=planned,
    )


def _apply(capture: _Capture, segments: list[RemoteSegment]) -> None:
    owned, log = capture.owned, capture.owned.partition.log
    owned.remote.replace((), [segment for segment in segments if segment.end_offset > log.log_start_offset])
    owned.offloaded_offset, owned.has_other_sources = capture.state.offset, False
    owned.expired_producer_count = capture.expired_producer_count
    log.on_offloaded(owned.offloaded_offset, capture.progress)
