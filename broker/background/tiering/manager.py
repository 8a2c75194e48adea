"""Connects partitions to their remote segments, and decides which remote segments are deleted.

A remote segment may be the only copy of its records, so it is deleted only on positive evidence: it is below a durable
log start offset, or the metadata log records that its topic was deleted or its tiered storage disabled. The segments of
a topic that is merely missing from the metadata are stray. Like stray local logs, they are reported and kept.

Source: Kafka's RemoteLogManager.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from typing import Any, Final

from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.background.tiering.copier import SegmentCopier
from odradek.broker.background.tiering.deletion import GarbageCollector, OrphanSweep
from odradek.broker.background.tiering.descriptors import TopicDescriptorUploader
from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataDelta, MetadataImage, TopicImage
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.batching import CoalescingJob
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.disk import Disk
from odradek.storage.errors import RemoteStorageError, StorageFailure
from odradek.storage.remote.layout import topic_prefix
from odradek.storage.remote.metadata import RemoteLog, TopicIdPartition

logger = logging.getLogger(__name__)

SEGMENTS_PER_REMOVAL: Final = 1_000
CONCURRENT_REMOVALS: Final = 100
"""The number of partitions whose removals share a flush of the catalog."""
REMOVAL_TIMEOUT_S: Final = 5.0
"""How long a config change or shutdown waits for the catalog to record that a topic's segments are deleted."""


class RemoteLogManager:
    """Copies, expires and deletes the remote segments of all hosted partitions.

    Args:
        delete_old_segments: Applies local retention to a partition.
        checkpoint_log_start_offsets: Makes all log start offsets durable, and returns the disks on which it failed.
    """

    def __init__(
        self,
        *,
        context: TieringContext,
        executors: Executors,
        delete_old_segments: Callable[[Partition], Coroutine[Any, Any, object]],
        checkpoint_log_start_offsets: Callable[[], Awaitable[Mapping[Disk, StorageFailure]]],
    ) -> None:
        self._context = context
        self._checkpoint_log_start_offsets = checkpoint_log_start_offsets
        self._descriptors = TopicDescriptorUploader(context)
        self._copier = SegmentCopier(
            context=context, descriptors=self._descriptors, executors=executors, delete_old_segments=delete_old_segments
        )
        self._collector = GarbageCollector(context, self._descriptors)
        self._tasks = TaskOwner("remote log manager")
        self._scheduler = Scheduler()
        self._remove_discarded = CoalescingJob(self._try_remove_discarded)
        self._tiered_ids: set[bytes] = set()
        # The names of topics that were deleted or untiered, by id, while the catalog may list segments of them.
        self._discarded: dict[bytes, str] = {}
        self._once_tiered_ids: set[bytes] = set()  # topics that the catalog may list, also while it is not loaded
        self._untiering: list[TopicImage] = []  # discarded by a change that is not published yet
        self._removed_tiered_ids: Collection[bytes] = ()
        self._is_loaded = self._is_running = False

    # --- startup and shutdown ---

    async def load(self, removed_tiered_ids: Collection[bytes]) -> None:
        """Load the catalog and attach it to the partitions. If it is unavailable, the periodic task tries again.

        Args:
            removed_tiered_ids: The topics whose deletion is in the replayed part of the metadata log. The broker may
                have stopped before the catalog recorded it.
        """
        self._removed_tiered_ids = removed_tiered_ids
        image = self._context.image()
        self._tiered_ids = {topic.topic_id for topic in image.topics_by_id.values() if self._is_tiered(topic, image)}
        self._once_tiered_ids = self._tiered_ids | {
            topic.topic_id
            for topic in image.topics_by_id.values()
            if self._context.log_config(topic.name, image).remote_log_delete_on_disable
        }
        await self._try_load()

    async def _try_load(self) -> None:
        context = self._context
        try:
            await context.catalog.load()
        except RemoteStorageError:
            return  # reported by the catalog
        self._is_loaded, image = True, context.image()
        names = {partition.topic_id: partition.topic for partition in context.catalog.remote_logs()}
        self._once_tiered_ids.update(names)
        for topic_id in names.keys() - self._tiered_ids - self._discarded.keys():
            name, exists = names[topic_id], topic_id in image.topics_by_id
            if topic_id in self._removed_tiered_ids or (
                exists and context.log_config(name, image).remote_log_delete_on_disable
            ):
                self._discarded[topic_id] = name
            else:
                logger.warning("keeping stray remote segments topic=%s prefix=%s", name, topic_prefix(name, topic_id))
        self._removed_tiered_ids = ()
        await self._update_topics(self._tiered_topics())

    def start(self) -> None:
        """Start the periodic tasks, and copying after flushes."""
        self._is_running = True
        config = self._context.config()
        self._scheduler.schedule_periodic("remote logs", config.task_interval_ms, self.run_once, initial_delay_ms=0)
        self._scheduler.schedule_periodic(
            "orphan sweep",
            config.orphan_sweep_interval_ms,
            self.sweep,
            initial_delay_ms=min(config.task_interval_ms, config.orphan_sweep_interval_ms),
        )

    async def close(self) -> None:
        """Stop all work, except that the catalog first records which topics were deleted."""
        self._is_running = False
        await self._scheduler.close()
        await self._copier.close()
        if self._discarded:
            await self._wait_for_removal()
        await self._tasks.close()
        await self._collector.close()

    # --- partitions and metadata ---

    def on_flushed(self, partition: Partition) -> None:
        """Copy the segments that a flush has covered, which usually follows a roll."""
        if self._is_running:
            self._copier.maybe_start(partition)

    async def before_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Remove the segments of topics whose tiered storage is being disabled, before the change is acknowledged.

        If tiered storage were enabled again and the broker crashed, nothing else would show that they are deleted.
        """
        self._untiering = topics = [
            topic
            for topic in _reconfigured_topics(delta, image)
            if topic.topic_id in self._tiered_ids and not self._is_tiered(topic, image)
        ]
        for topic in topics:
            self._discard(topic)
            async for partition in sliced(self._partitions(topic)):
                partition.log.attach_remote_log(None)
                if partition.log.increment_log_start_offset(partition.log.local_log_start_offset):
                    partition.wake_waiters()
        if topics:
            await self._wait_for_removal()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Apply a metadata update, after the partitions have applied it."""
        for topic in delta.deleted_topics:
            self._discard(topic)
        for topic in self._untiering:
            self._collector.request(topic.name, topic.topic_id)
        if delta.deleted_topics or self._untiering:
            self._tasks.spawn("deletion", self._delete_discarded())
        self._untiering = []
        changed = {entry.topic.name: entry.topic for entry in (*delta.created_partitions, *delta.changed_partitions)}
        topics = [
            topic for topic in (*changed.values(), *_reconfigured_topics(delta, image)) if self._is_tiered(topic, image)
        ]
        for topic in topics:
            self._tiered_ids.add(topic.topic_id)
            self._once_tiered_ids.add(topic.topic_id)
            if self._context.log_config(topic.name, image).remote_log_copy_disable:
                self._copier.cancel(topic.topic_id)
        if topics:
            self._tasks.spawn("attach", self._update_topics(topics))

    def _is_tiered(self, topic: TopicImage, image: MetadataImage) -> bool:
        return self._context.log_config(topic.name, image).remote_storage_enable

    def _tiered_topics(self) -> Iterator[TopicImage]:
        for topic_id in tuple(self._tiered_ids):
            topic = self._context.image().topics_by_id.get(topic_id)
            if topic is not None and topic_id in self._tiered_ids:
                yield topic

    def _partitions(self, topic: TopicImage) -> Iterator[Partition]:
        for index in range(len(topic.partitions)):
            partition = self._context.partitions.find((topic.name, index))
            if partition is not None and partition.topic_id == topic.topic_id:
                yield partition

    async def _update_topics(self, topics: Iterable[TopicImage]) -> None:
        async for partition in sliced(partition for topic in topics for partition in self._partitions(topic)):
            self._update_partition(partition)

    def _update_partition(self, partition: Partition) -> None:
        """Attach the partition's remote log if that is due, and start copying."""
        topic_id = partition.topic_id
        if not self._is_loaded or topic_id in self._discarded or topic_id not in self._tiered_ids:
            return
        if partition.log.remote is None:
            self._attach(partition)
        self.on_flushed(partition)

    def _attach(self, partition: Partition) -> None:
        """Attach the remote log, unless new records would reuse its offsets and be mistaken for copied ones."""
        log = partition.log
        remote = self._context.catalog.remote_log(TopicIdPartition(partition.topic_id, *partition.tp))
        if remote.end_offset > log.log_end_offset:
            if log.size_bytes:
                reason = (
                    f"its log ends at offset {log.log_end_offset}, but its remote segments at {remote.end_offset}; to "
                    f"continue after those, stop the broker, move the segment files out of {log.path} "
                    "and run `odradek repair`"
                )
                self._context.partitions.take_offline(partition, reason)
                return
            logger.warning(
                "continuing empty log after its remote tier partition=%s offset=%d", log.tp, remote.end_offset
            )
            try:
                log.truncate_fully_and_start_at(remote.end_offset, log.log_start_offset)
            except StorageFailure as failure:
                self._context.partitions.take_offline(partition, str(failure))
                return
            log.assign_epoch(partition.leader_epoch)
            partition.maybe_increment_high_watermark()
        log.attach_remote_log(remote)
        partition.wake_waiters()

    # --- deleted and untiered topics ---

    @property
    def has_pending_removals(self) -> bool:
        """Whether the catalog may still list segments of a topic that was deleted or untiered."""
        return not self._once_tiered_ids.isdisjoint(self._discarded)

    def _discard(self, topic: TopicImage) -> None:
        self._copier.cancel(topic.topic_id)
        self._discarded[topic.topic_id] = topic.name
        if topic.topic_id in self._tiered_ids:
            self._tiered_ids.remove(topic.topic_id)
            self._descriptors.invalidate(topic.topic_id)
            self._collector.request(topic.name, topic.topic_id)

    async def _delete_discarded(self) -> None:
        await self._remove_discarded()
        if self._is_loaded and self._is_running:
            await self._collector.collect()

    async def _wait_for_removal(self) -> None:
        await asyncio.wait([self._tasks.spawn("removal", self._remove_discarded())], timeout=REMOVAL_TIMEOUT_S)

    async def _try_remove_discarded(self) -> None:
        """Turn all segments of the discarded topics into garbage. The periodic task retries after a failure."""
        catalog, topic_ids = self._context.catalog, set(self._discarded)
        if not topic_ids or not self._is_loaded:
            return
        if tasks := [task for topic_id in topic_ids for task in self._copier.cancel(topic_id)]:
            await asyncio.wait(tasks)
        with suppress(RemoteStorageError):  # reported by the catalog
            await catalog.wait_for_changes()  # a cancelled copy may still add its segment
            logs = catalog.remote_logs()
            await self._remove([(log, log.end_offset) for key, log in logs.items() if key.topic_id in topic_ids])
            for topic_id in topic_ids:
                del self._discarded[topic_id]
            self._once_tiered_ids -= topic_ids - self._tiered_ids
            topics = self._context.image().topics_by_id
            await self._update_topics(topics[topic_id] for topic_id in topic_ids if topic_id in topics)  # re-enabled

    async def _remove(self, logs: list[tuple[RemoteLog, int]]) -> None:
        """Remove the segments of each log that end at or below an offset, or raise RemoteStorageError."""

        async def remove(log: RemoteLog, offset: int) -> None:
            while removed := list(takewhile(lambda s: s.end_offset <= offset, islice(log, SEGMENTS_PER_REMOVAL))):
                await self._context.catalog.replace(removed=removed)

        for start in range(0, len(logs), CONCURRENT_REMOVALS):
            removals = (remove(*entry) for entry in logs[start : start + CONCURRENT_REMOVALS])
            for outcome in await asyncio.gather(*removals, return_exceptions=True):
                if outcome is not None:
                    raise outcome

    # --- periodic tasks ---

    async def run_once(self) -> None:
        """Apply total retention, start deleting garbage, and start the copies that no flush has triggered."""
        if not self._is_loaded:
            await self._try_load()
        if not self._is_loaded:
            return
        await self._remove_discarded()
        expiring: list[Partition] = []
        time_slice = TimeSlice()
        async for topic in sliced(self._tiered_topics(), time_slice):
            async for partition in sliced(self._partitions(topic), time_slice):
                self._update_partition(partition)
                if self._advance_log_start(partition):
                    expiring.append(partition)
            if self._descriptors.is_outdated(topic):
                self._collector.request(topic.name, topic.topic_id)
        with suppress(RemoteStorageError):  # reported by the catalog
            await self._remove_expired(expiring)
        await self._collector.collect()

    def _advance_log_start(self, partition: Partition) -> bool:
        """Apply total retention to the log start offset, and return whether remote segments are below it."""
        log = partition.log
        if not log.remote or log.is_closed:
            return False
        offset = log.remote_retention_start_offset(self._context.clock.now_ms())
        if offset > log.log_start_offset and log.increment_log_start_offset(offset):
            logger.info("remote segments expired partition=%s log_start_offset=%d", partition.tp, offset)
            partition.wake_waiters()
        return next(iter(log.remote)).end_offset <= log.log_start_offset

    async def _remove_expired(self, partitions: Iterable[Partition]) -> None:
        """Make the log start offsets durable first, or a crash could leave them pointing at deleted segments."""
        offsets = {partition.log: partition.log.log_start_offset for partition in partitions}
        if offsets:
            failed_disks = await self._checkpoint_log_start_offsets()
            logs = [log for log in offsets if not log.is_closed and log.disk not in failed_disks]
            await self._remove([(log.remote, offsets[log]) for log in logs if log.remote])

    async def sweep(self) -> None:
        """Delete orphaned objects, and retry with exponential backoff until that succeeds.

        After a crash, only the sweep deletes the `topic.json` of a deleted topic that has no segments.
        """
        config = self._context.config()
        interval_s = config.orphan_sweep_interval_ms / 1000
        backoff = Backoff(min(config.task_interval_ms / 1000, interval_s), interval_s)
        while True:
            if self._is_loaded and self._context.catalog.failure is None:
                try:
                    await OrphanSweep(self._context, self._descriptors).run()
                    return
                except RemoteStorageError as failure:
                    logger.warning("cannot sweep the remote tier reason=%s", failure)
            await backoff.sleep()


def _reconfigured_topics(delta: MetadataDelta, image: MetadataImage) -> list[TopicImage]:
    names = (name for resource_type, name in delta.changed_configs if resource_type == TOPIC_RESOURCE)
    return [image.topics_by_name[name] for name in names if name in image.topics_by_name]
