"""Copies sealed segments to the remote tier. Source: Kafka's RemoteLogManager.RLMCopyTask.

A segment is copied in these steps:

1. Flush the log. Otherwise a power failure could reuse uploaded offsets or reverse the decision of a transaction.
2. Write `topic.json`, without which the segment could not be restored.
3. Record the copy in the catalog, so that its objects are deleted after a crash.
4. Write the batches, the indexes and finally the manifest, which marks the objects as complete.
5. Make the segment readable in the catalog, which allows local retention to delete it.

A partition's segments complete in order. The batches of the next one are uploaded meanwhile, which hides the latency of
the small requests and of the catalog. Parts are sent in parallel only while there is a backlog, because the bursts of
hashing and encryption otherwise delay produce requests for no benefit.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.background.tiering.descriptors import TopicDescriptorUploader
from odradek.broker.background.tiering.limits import CopyQuota, ResizableSemaphore
from odradek.broker.partition.partition import Partition
from odradek.broker.remote.store import MAX_LARGE_UPLOADS
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.errors import CheckPending, CorruptRecord, RemoteStorageError, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.upload import OffsetRange, SegmentUpload, UploadedIndexes, find_next_upload
from odradek.storage.remote.layout import (
    INDEXES_SUFFIX,
    LOG_SUFFIX,
    MANIFEST_SUFFIX,
    SegmentManifest,
    encode_manifest,
    segment_key,
)
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition

logger = logging.getLogger(__name__)

T = TypeVar("T")


class SegmentCopier:
    """Runs one task for each partition that has segments to copy. The store bounds the memory of their uploads.

    Args:
        delete_old_segments: Applies local retention to a partition.
    """

    def __init__(
        self,
        *,
        context: TieringContext,
        descriptors: TopicDescriptorUploader,
        executors: Executors,
        delete_old_segments: Callable[[Partition], Coroutine[Any, Any, object]],
    ) -> None:
        self._context = context
        self._descriptors = descriptors
        self._executors = executors
        self._delete_old_segments = delete_old_segments
        self._tasks = TaskOwner("remote copies")
        self._tasks_by_topic: dict[bytes, dict[Partition, asyncio.Task[None]]] = {}
        self._slots = ResizableSemaphore(lambda: context.config().copier_thread_pool_size)
        self._quota = CopyQuota(context.config, context.clock, context.stats)

    def maybe_start(self, partition: Partition) -> None:
        """Start copying a partition's segments, unless it has none to copy or a task is running."""
        if _next_upload(partition.log) is not None:
            tasks = self._tasks_by_topic.setdefault(partition.topic_id, {})
            if partition not in tasks or tasks[partition].done():
                tasks[partition] = task = self._tasks.spawn(str(partition.tp), self._run(partition))
                task.add_done_callback(partial(self._on_done, partition))

    def _on_done(self, partition: Partition, task: asyncio.Task[None]) -> None:
        tasks = self._tasks_by_topic.get(partition.topic_id, {})
        if tasks.get(partition) is task:
            self._context.stats.copy_errors.pop(_identify(partition), None)
            del tasks[partition]
            if not tasks:
                del self._tasks_by_topic[partition.topic_id]

    def cancel(self, topic_id: bytes) -> list[asyncio.Task[None]]:
        """Cancel the copies of a topic, and return their tasks. A catalog change in progress still completes."""
        tasks = list(self._tasks_by_topic.get(topic_id, {}).values())
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        return tasks

    async def close(self) -> None:
        """Cancel all copies. Their objects are deleted after the next startup."""
        await self._tasks.close()

    async def _run(self, partition: Partition) -> None:
        context, failure_count = self._context, 0
        while (offsets := _next_upload(partition.log)) is not None:
            try:
                await self._copy_stable_segments(partition)
                failure_count = 0
                continue
            except CheckPending:
                pass
            except Exception as failure:
                if _next_upload(partition.log) is None:  # the partition was deleted or went offline
                    return
                self._report(partition, failure)
            failure_count = failure_count + 1 if offsets == _next_upload(partition.log) else 1
            await asyncio.sleep(context.config().retry_backoff_s(failure_count, context.rng.int32() / 2**31))

    def _report(self, partition: Partition, failure: Exception) -> None:
        stats, key = self._context.stats, _identify(partition)
        stats.topic(key.topic).copy_errors += 1
        is_transient = isinstance(failure, StorageFailure) and failure.is_transient
        if isinstance(failure, RemoteStorageError):
            is_transient = True
            self._descriptors.invalidate(key.topic_id)  # the next attempt tests the store before it creates garbage
        if key not in stats.copy_errors or (not is_transient and stats.copy_errors[key] != str(failure)):
            logger.log(
                logging.WARNING if is_transient else logging.ERROR,
                "cannot copy segment partition=%s reason=%s",
                key,
                failure,
                exc_info=None if isinstance(failure, StorageError) else exc_info_if_unexpected(failure),
            )
        stats.copy_errors[key] = str(failure)

    async def _copy_stable_segments(self, partition: Partition) -> None:
        """Copy the segments that are below the last stable offset now."""
        log, started = partition.log, list[RemoteSegment]()
        stable_offset = min(log.last_stable_offset, log.durability.sealed_end_offset)
        await partition.acknowledgement.flush()
        is_behind = self._has_backlog(log)

        def upload_after(offset: int) -> asyncio.Task[UploadedIndexes | Exception | None]:
            attempt = self._try_upload(partition, offset, stable_offset, started, is_parallel=is_behind)
            return self._tasks.spawn(str(partition.tp), attempt)

        upload = upload_after(-1)
        try:
            while (uploaded := await upload) is not None:
                if isinstance(uploaded, Exception):
                    raise uploaded
                upload = upload_after(uploaded.segment.end_offset)
                await self._complete(uploaded)
                del started[0]
                self._tasks.spawn("retention", self._delete_old_segments(partition))
        finally:
            upload.cancel()
            upload.add_done_callback(lambda _: list(map(self._context.catalog.abandon_copy, started)))

    def _has_backlog(self, log: PartitionLog) -> bool:
        """Return whether a log has several segments to copy, or partitions are queueing for the store."""
        if sum(map(len, self._tasks_by_topic.values())) > MAX_LARGE_UPLOADS:
            return True
        first = _next_upload(log)
        return first is not None and _next_upload(log, first.end_offset) is not None

    async def _try_upload(
        self,
        partition: Partition,
        copied_end_offset: int,
        stable_offset: int,
        started: list[RemoteSegment],
        *,
        is_parallel: bool,
    ) -> UploadedIndexes | Exception | None:
        """Upload the batches of the next segment below `stable_offset`, if any, and add its entry to `started`."""
        try:
            if (failure := self._context.catalog.failure) is not None:
                raise RemoteStorageError(failure)
            while (offsets := _next_upload(partition.log, copied_end_offset)) and offsets.end_offset <= stable_offset:
                await self._quota.acquire(0)
                async with self._slots:
                    await self._descriptors.ensure_exists(partition.topic_id, partition.tp.partition)
                    if offsets == _next_upload(partition.log, copied_end_offset) and (
                        uploaded := await self._upload(partition, offsets, started, is_parallel=is_parallel)
                    ):
                        return uploaded
        except Exception as failure:  # raised again and reported once the previous segment is complete
            return failure
        return None

    async def _upload(
        self, partition: Partition, offsets: OffsetRange, started: list[RemoteSegment], *, is_parallel: bool
    ) -> UploadedIndexes | None:
        """Return None if the log has changed, so that the upload must be planned again."""
        context, key = self._context, _identify(partition)
        upload = SegmentUpload(partition.log, offsets)
        runner = _UploadRunner(upload, partition.log, self._executors)
        try:
            failure = await runner.run(partial(_try_open, upload))
            if not upload.is_valid():
                return None
            if failure is not None:
                raise failure
            segment = upload.describe(key, context.catalog.next_segment_id())
            context.stats.topic(key.topic).copy_requests += 1
            await context.catalog.start_copy(segment)
            started.append(segment)
            await context.store.put(segment_key(segment, LOG_SUFFIX), self._read(runner), is_parallel=is_parallel)
            return await runner.run(partial(upload.finish, key, segment.segment_id))
        except CorruptRecord:
            upload.request_check()
            raise
        finally:
            runner.close()

    async def _read(self, runner: _UploadRunner) -> AsyncIterator[bytes]:
        while data := await runner.run(runner.upload.read):
            await self._quota.acquire(len(data))
            yield data

    async def _complete(self, uploaded: UploadedIndexes) -> None:
        context, segment = self._context, uploaded.segment
        manifest = SegmentManifest(context.image().cluster_id, segment, uploaded.sections)
        await context.store.put(segment_key(segment, INDEXES_SUFFIX), uploaded.data)
        await context.check_ownership()
        await context.store.put(segment_key(segment, MANIFEST_SUFFIX), encode_manifest(manifest))
        await context.catalog.replace(added=[segment])
        context.stats.topic(segment.partition.topic).copy_bytes += segment.size
        context.stats.copy_errors.pop(segment.partition, None)
        logger.info(
            "segment copied partition=%s base_offset=%d end_offset=%d bytes=%d",
            segment.partition,
            segment.base_offset,
            segment.end_offset,
            segment.size,
        )


class _UploadRunner:
    """Runs the steps of an upload in its log directory's executor, and closes it only between steps."""

    def __init__(self, upload: SegmentUpload, log: PartitionLog, executors: Executors) -> None:
        self.upload = upload
        self._disk = log.disk
        self._executors = executors
        self._is_running = self._is_closed = False

    async def run(self, step: Callable[[], T]) -> T:
        return await unless_stalled(partial(self._run, step), self._disk)

    async def _run(self, step: Callable[[], T]) -> T:
        if self._is_closed:  # the store may still ask for data after its request was cancelled
            raise asyncio.CancelledError
        self._is_running = True
        try:
            return await self._executors.run(Pool.BACKGROUND, step, disk=self._disk)
        finally:
            self._is_running = False
            if self._is_closed:
                self.upload.close()

    def close(self) -> None:
        self._is_closed = True
        if not self._is_running:
            self.upload.close()


def _try_open(upload: SegmentUpload) -> StorageError | None:
    """Return the error, if any. Deleting a topic removes its files and cancels its copy, which is no I/O failure."""
    try:
        upload.open()
    except StorageError as failure:
        return failure
    return None


def _identify(partition: Partition) -> TopicIdPartition:
    return TopicIdPartition(partition.topic_id, *partition.tp)


def _next_upload(log: PartitionLog, copied_end_offset: int = -1) -> OffsetRange | None:
    remote, config = log.remote, log.config
    if remote is None or log.is_closed or not config.remote_storage_enable or config.remote_log_copy_disable:
        return None
    return find_next_upload(log, max(copied_end_offset, remote.end_offset))
