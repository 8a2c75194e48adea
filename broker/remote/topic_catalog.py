"""The catalog of a single broker, stored in the topic `__remote_log_metadata`.

One task writes the log. It appends the pending changes, one batch each, flushes them together, and then applies them in
memory. When enough records are obsolete, it appends a snapshot and deletes the records before it.

Source: Kafka's TopicBasedRemoteLogMetadataManager, whose topic grows without bound.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise, repeat
from typing import Final

from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.transactions import get_writable_partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.records.errors import RecordsError
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.errors import CorruptCatalog, ForeignCatalog, RemoteStorageError, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.catalog_log import (
    CATALOG_PARTITION,
    COPY_FINISHED,
    COPY_STARTED,
    DELETE_FINISHED,
    DELETE_STARTED,
    CatalogEncoder,
    CatalogReplay,
    record_writer,
    was_issued,
)
from odradek.storage.remote.layout import make_segment_id
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition

logger = logging.getLogger(__name__)

WRITE_TIMEOUT_S = 30.0
PROBE_INTERVAL_S = 1.0
MIN_OBSOLETE_RECORDS = 4096
MAX_OBSOLETE_RATIO: Final = 0.25
"""A snapshot is due when obsolete records exceed both MIN_OBSOLETE_RECORDS and this fraction of the segments."""


@dataclass(slots=True, eq=False)
class _Change:
    """State transitions that are written as one batch."""

    started: Sequence[RemoteSegment] = ()
    removed: Sequence[RemoteSegment] = ()
    added: Sequence[RemoteSegment] = ()
    deleted: Sequence[RemoteSegment] = ()
    is_probe: bool = False
    """Write a record without effect, to find out whether a transient failure has passed."""
    outcome: asyncio.Future[str | None] = field(default_factory=asyncio.Future)
    """None once the change is applied, or the reason for its failure."""

    @property
    def partition(self) -> TopicIdPartition | None:
        """The partition whose readable segments change."""
        return next((segment.partition for segment in chain(self.removed, self.added)), None)


def _has_remote_records(log: PartitionLog) -> bool:
    """Check the leader epochs too, because the start offset is too low after a crash just after tiering was enabled."""
    local_start_offset = log.local_log_start_offset
    return log.log_start_offset < local_start_offset and log.epoch_for_offset(local_start_offset - 1) >= 0


class TopicBasedCatalog:
    """A RemoteLogCatalog. Until `load` has succeeded, `remote_log` and `remote_logs` raise RemoteStorageError.

    A change that times out is still applied if its flush completes later.

    Args:
        delete_old_segments: Deletes the local segments below a partition's log start offset.
    """

    def __init__(
        self,
        *,
        node_id: int,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        create_topic: Callable[[str], Awaitable[object]],
        delete_old_segments: Callable[[Partition], Awaitable[object]],
        executors: Executors,
        clock: Clock,
        rng: Rng,
    ) -> None:
        self._node_id = node_id
        self._partitions = partitions
        self._image = image
        self._topic_creator = InternalTopicCreator(lambda name: name in image().topics_by_name, create_topic)
        self._delete_old_segments = delete_old_segments
        self._log = InternalTopicLog(REMOTE_LOG_METADATA, partitions, executors)
        self._clock = clock
        self._tasks = TaskOwner("catalog", lambda error: self._fail_permanently(repr(error)))
        self._writer_id = int.from_bytes(rng.random_bytes(8), "big")
        self._last_number = 0
        self._remote_logs: dict[TopicIdPartition, RemoteLog] = {}
        self._readable_ids: set[bytes] = set()
        self._copying: dict[bytes, RemoteSegment] = {}
        self._finishing_ids: set[bytes] = set()  # copies for which `replace` was called
        self._garbage: dict[bytes, RemoteSegment] = {}
        self._writers: dict[int, int] = {}
        self._pending: list[_Change] = []  # including those that are being written
        self._is_writing = False
        self._transient_failure: str | None = None
        self._permanent_failure: str | None = None
        self.is_loaded = False

    @property
    def failure(self) -> str | None:
        """Why the catalog failed to load or cannot be changed, or None."""
        reason = self._find_failure()
        return None if reason is None else f"the catalog {REMOTE_LOG_METADATA} is unavailable: {reason}"

    @property
    def has_ever_copied(self) -> bool:
        """Whether this cluster has written segments to its store, even if they have all been deleted since."""
        return bool(self._writers or self._readable_ids or self._garbage)

    async def load(self) -> None:
        """Read the catalog, unless it is loaded already. The topic is not created until the first change.

        Raises:
            RemoteStorageError: The catalog is damaged, lost or offline. Calling again helps after a shortage.
        """
        if self.is_loaded:
            return
        self._transient_failure = self._find_partition_failure()
        if self.failure is None:
            try:
                replay = await self._replay()
            except (CorruptCatalog, ForeignCatalog, RecordsError) as error:
                self._fail_permanently(str(error))
            except (PartitionError, StorageError) as error:
                self._transient_failure = str(error)
            else:
                self._remote_logs, self._readable_ids = replay.remote_logs, replay.readable_ids
                self._garbage, self._writers = replay.garbage, replay.writers
                self._transient_failure, self.is_loaded = None, True
                logger.info("catalog loaded segments=%d garbage=%d", len(self._readable_ids), len(self._garbage))
        self._check_loaded()

    async def close(self) -> None:
        """Stop writing, and fail the pending changes."""
        self._permanent_failure = self._permanent_failure or "the broker is shutting down"
        await self._tasks.close()
        self._fail_permanently(self._permanent_failure)

    async def wait_for_changes(self) -> None:
        """See RemoteLogCatalog."""
        outcomes = [change.outcome for change in self._pending]
        if self._permanent_failure or (outcomes and (await asyncio.wait(outcomes, timeout=WRITE_TIMEOUT_S))[1]):
            raise RemoteStorageError(self.failure or f"a change of the catalog {REMOTE_LOG_METADATA} timed out")

    def remote_log(self, partition: TopicIdPartition) -> RemoteLog:
        """See RemoteLogCatalog."""
        self._check_loaded()
        remote_log = self._remote_logs.get(partition)
        if remote_log is None:
            remote_log = self._remote_logs[partition] = RemoteLog()
        return remote_log

    def remote_logs(self) -> Mapping[TopicIdPartition, RemoteLog]:
        """See RemoteLogCatalog. Also drops the empty logs of deleted topics."""
        self._check_loaded()
        topics = self._image().topics_by_id
        self._remote_logs = {key: log for key, log in self._remote_logs.items() if log or key.topic_id in topics}
        return {partition: remote_log for partition, remote_log in self._remote_logs.items() if remote_log}

    def garbage(self) -> Collection[RemoteSegment]:
        """See RemoteLogCatalog."""
        return list(self._garbage.values())

    def is_orphan(self, segment_id: bytes) -> bool:
        """See RemoteLogCatalog."""
        is_in_use = segment_id in self._readable_ids or segment_id in self._copying
        return not is_in_use and self.is_known(segment_id) and self.failure is None

    def is_known(self, segment_id: bytes) -> bool:
        """See RemoteLogCatalog. Restored segments count while they are in the catalog."""
        is_listed = segment_id in self._readable_ids or segment_id in self._garbage
        return is_listed or was_issued(self._writers, segment_id)

    def next_segment_id(self) -> bytes:
        """See RemoteLogCatalog."""
        self._last_number += 1
        return make_segment_id(self._writer_id, self._last_number)

    async def start_copy(self, segment: RemoteSegment) -> None:
        """See RemoteLogCatalog."""
        self._copying[segment.segment_id] = segment
        try:
            await self._commit(_Change(started=(segment,)))
        except BaseException:
            self._copying.pop(segment.segment_id, None)  # it has no objects
            raise

    def abandon_copy(self, segment: RemoteSegment) -> None:
        """See RemoteLogCatalog."""
        if segment.segment_id in self._copying and segment.segment_id not in self._finishing_ids:
            self._garbage[segment.segment_id] = self._copying.pop(segment.segment_id)

    async def replace(self, *, removed: Sequence[RemoteSegment] = (), added: Sequence[RemoteSegment] = ()) -> None:
        """See RemoteLogCatalog. If the change is known to have failed, the added segments become garbage."""
        self._finishing_ids.update(segment.segment_id for segment in added)
        await self._commit(_Change(removed=tuple(removed), added=tuple(added)))

    async def finish_deletion(self, segments: Sequence[RemoteSegment]) -> None:
        """See RemoteLogCatalog."""
        await self._commit(_Change(deleted=tuple(segments)))

    # --- loading and failures ---

    async def _replay(self) -> CatalogReplay:
        topic = self._image().topics_by_name.get(REMOTE_LOG_METADATA)
        log = None if topic is None else self._partitions.get(*CATALOG_PARTITION).log
        for index in range(1, len(topic.partitions) if topic else 0):
            if self._partitions.get(REMOTE_LOG_METADATA, index).log.size_bytes:
                raise ForeignCatalog(f"partition {index} has records that were not written by Odradek")
        if log is None or not log.log_end_offset:
            for partition in self._partitions:
                if _has_remote_records(partition.log):
                    raise CorruptCatalog(f"it is empty, but {partition.tp} has records in the remote tier")
            return CatalogReplay(0)
        replay, end_offset = CatalogReplay(log.log_start_offset), log.log_end_offset
        async for data in self._log.scan(CATALOG_PARTITION.partition):
            async for _ in sliced(replay.replay(data)):
                pass
        async for _ in sliced(replay.finish(end_offset)):
            pass
        # After a process crash, the last changes may be only in the page cache. They must not cause deletions yet.
        try:
            async with timeout(WRITE_TIMEOUT_S):
                await self._log.flush(CATALOG_PARTITION.partition)
        except TimeoutError:
            raise StorageFailure("its disk is full or not responding") from None
        return replay

    def _check_loaded(self) -> None:
        if not self.is_loaded:
            raise RemoteStorageError(self.failure or f"the catalog {REMOTE_LOG_METADATA} is not loaded")

    def _find_failure(self) -> str | None:
        reason = self._permanent_failure or self._transient_failure
        return reason or (self._find_partition_failure() if self.is_loaded else None)

    def _find_partition_failure(self) -> str | None:
        if REMOTE_LOG_METADATA not in self._image().topics_by_name:
            return None
        partition = self._partitions.find(CATALOG_PARTITION)
        if partition is None or not partition.is_leader:
            return "its partition is offline"
        if partition.log.disk.is_blocked:
            return "its disk is full or not responding"
        return None

    def _fail_permanently(self, reason: str) -> None:
        """Reject all changes until the next startup. The segments of pending changes stay protected."""
        if self._permanent_failure is None:
            self._permanent_failure = reason
            logger.error("catalog unavailable topic=%s reason=%s", REMOTE_LOG_METADATA, reason)
        while self._pending:
            self._pending.pop().outcome.set_result(reason)

    # --- writing ---

    async def _commit(self, change: _Change) -> None:
        self._pending.append(change)
        if reason := (self._find_failure() or (None if self.is_loaded else "it is not loaded")):
            self._reject(change, reason)
        elif not self._is_writing:
            self._is_writing = True
            self._tasks.spawn("append", self._write_pending())
        try:
            async with timeout(WRITE_TIMEOUT_S):
                reason = await asyncio.shield(change.outcome)
        except TimeoutError:
            reason = self._transient_failure = "a write timed out"
        if reason is not None:
            raise RemoteStorageError(f"cannot change the catalog {REMOTE_LOG_METADATA}: {reason}")

    def _reject(self, change: _Change, reason: str) -> None:
        """Fail a change that has not been appended."""
        self._pending.remove(change)
        for segment in change.added:
            self._finishing_ids.discard(segment.segment_id)
            self.abandon_copy(segment)
        change.outcome.set_result(reason)

    async def _write_pending(self) -> None:
        try:
            while self._pending:
                await self._write_changes()
                if self._is_snapshot_due():
                    await self._write_snapshot()
                if self._transient_failure is not None and not self._pending:
                    await asyncio.sleep(PROBE_INTERVAL_S)
                    self._pending.append(_Change(is_probe=True))
        except (PartitionError, StorageError) as error:
            self._fail_permanently(str(error))
        finally:
            self._is_writing = False

    async def _write_changes(self) -> None:
        """Append, flush and apply the pending changes. Raises only if the outcome of a change is unknown."""
        encoder = CatalogEncoder(self._node_id, self._clock.now_ms())
        has_topic = await self._topic_creator.ensure_exists(REMOTE_LOG_METADATA)
        appended: list[_Change] = []
        changed_partitions: set[TopicIdPartition] = set()
        for change in tuple(self._pending):
            if change.partition in changed_partitions:
                continue  # it must be checked against the result of the earlier change
            if reason := (self._find_partition_failure() if has_topic else "the topic could not be created"):
                self._transient_failure = reason
                self._reject(change, reason)
                continue
            try:
                if values := [value async for value in sliced(self._encode(change, encoder))]:
                    await resolve(self._log.append(CATALOG_PARTITION.partition, encoder.build_batch(values)))
            except RemoteStorageError as conflict:
                self._reject(change, str(conflict))
            except StorageFailure as error:
                if not error.is_transient:
                    raise
                self._transient_failure = str(error)
                self._reject(change, str(error))
            else:
                appended.append(change)
                if change.partition is not None:
                    changed_partitions.add(change.partition)
        if appended:
            await self._log.flush(CATALOG_PARTITION.partition)
            self._transient_failure = None
        for change in appended:
            self._apply(change)

    def _encode(self, change: _Change, encoder: CatalogEncoder) -> Iterator[bytes]:
        """Yield the records of a change, or raise RemoteStorageError if it conflicts with an earlier one."""
        if change.is_probe:
            yield encoder.encode_no_op()
        for segment in change.started:
            yield encoder.encode_segment(segment, COPY_STARTED)
        change.removed = [segment for segment in change.removed if segment.segment_id in self._readable_ids]
        for segment in change.removed:
            yield encoder.encode_update(segment, DELETE_STARTED)
        if change.added:
            self._check_addition(change)
        for segment in change.added:
            yield encoder.encode_finished_copy(self._copying[segment.segment_id], segment)
        change.deleted = [segment for segment in change.deleted if segment.segment_id in self._garbage]
        for segment in change.deleted:
            yield encoder.encode_update(segment, DELETE_FINISHED)

    def _check_addition(self, change: _Change) -> None:
        partition = change.added[0].partition
        if any(segment.segment_id not in self._copying for segment in change.added):
            raise RemoteStorageError(f"a segment of {partition} is not being copied")
        remote_log = self.remote_log(partition)
        segments = list(change.added)
        if min(segment.base_offset for segment in segments) < remote_log.end_offset:
            removed_ids = {segment.segment_id for segment in change.removed}
            segments += (segment for segment in remote_log if segment.segment_id not in removed_ids)
        if any(first.end_offset > second.base_offset for first, second in pairwise(RemoteLog(segments))):
            raise RemoteStorageError(f"the segments of {partition} would overlap")

    def _apply(self, change: _Change) -> None:
        for segment in change.started:
            record_writer(self._writers, segment.segment_id)
        if change.partition is not None:
            self.remote_log(change.partition).replace(reversed(change.removed), change.added)
        for segment in change.removed:
            self._readable_ids.remove(segment.segment_id)
            self._garbage[segment.segment_id] = segment
        for segment in change.added:
            self._finishing_ids.remove(segment.segment_id)
            del self._copying[segment.segment_id]
            self._readable_ids.add(segment.segment_id)
        for segment in change.deleted:
            self._garbage.pop(segment.segment_id, None)
        self._pending.remove(change)
        change.outcome.set_result(None)

    def _is_snapshot_due(self) -> bool:
        partition = self._partitions.find(CATALOG_PARTITION)
        if partition is None or partition.log.disk.is_full or self._transient_failure is not None:
            return False
        count = len(self._readable_ids) + len(self._copying) + len(self._garbage)
        obsolete_count = partition.log.log_end_offset - partition.log.log_start_offset - count
        return obsolete_count > max(MIN_OBSOLETE_RECORDS, count * MAX_OBSOLETE_RATIO)

    async def _write_snapshot(self) -> None:
        """Restate all segments in a new log segment, and delete the older ones. No change is written meanwhile."""
        segments = chain(
            zip(list(self._copying.values()), repeat(COPY_STARTED)),
            zip(list(self._garbage.values()), repeat(DELETE_STARTED)),
            zip(chain.from_iterable(list(self._remote_logs.values())), repeat(COPY_FINISHED)),
        )
        encoder = CatalogEncoder(self._node_id, self._clock.now_ms())
        try:
            partition = await get_writable_partition(self._partitions, CATALOG_PARTITION)
            partition.log.roll()
            start_offset = partition.log.log_end_offset
            async for batch in sliced(encoder.build_snapshot(segments, self._writers, start_offset)):
                await resolve(self._log.append(CATALOG_PARTITION.partition, batch))
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
            logger.warning("cannot write a catalog snapshot reason=%s", failure)
            return
        await self._log.flush(CATALOG_PARTITION.partition)  # before the only other copy is deleted
        partition = await get_writable_partition(self._partitions, CATALOG_PARTITION)
        partition.delete_records(start_offset)
        await self._delete_old_segments(partition)
