"""Hosting on a single node, which creates and deletes logs as the metadata changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Final

from odradek.broker.metadata.controller.base import MAX_INLINE_OPERATION_SIZE
from odradek.broker.metadata.image import (
    LOST_DIR,
    NO_LEADER,
    MetadataDelta,
    MetadataImage,
    PartitionDelta,
    PartitionImage,
    TopicImage,
    iter_partition_deltas,
)
from odradek.broker.metadata.topic_names import TRANSACTION_STATE
from odradek.broker.partition.errors import PartitionError, UnknownPartition
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.undeletion import complete_undeletion
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.slicing import sliced
from odradek.config.views import LogConfig
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.checkpoints.metadata_files import is_same_topic_id
from odradek.storage.dirs.creation import NewLog
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import InconsistentTopicId, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

LOGS_PER_CREATION = 200
"""Bounds the time for which planning and registering logs blocks the event loop."""

logger: Final = logging.getLogger(__name__)


class SingleNodeHosting:
    """Hosts every partition that has a replica on this broker, from its local log. Implements `PartitionHosting`.

    Args:
        partitions: The registry to keep in sync with the metadata image.
    """

    def __init__(self, partitions: PartitionManager, *, logs: LogManager, node_id: int) -> None:
        self._partitions = partitions
        self._logs = logs
        self._node_id = node_id
        self._applied_delta: MetadataDelta | None = None  # applied by `prepare_update`, but not yet published
        # Partitions whose log could not be created or recovered yet, because the disks were full or stalled.
        self._postponed: dict[TopicPartition, PartitionDelta] = {}
        # The open logs of postponed partitions, which lack only a valid topic id and must not be created again.
        self._logs_without_topic_id: dict[TopicPartition, PartitionLog] = {}
        self._creation_lock = asyncio.Lock()  # keeps an image from being published while postponed logs are created
        self._has_image = False
        self._is_reconciled = False  # set by reconcile_logs

    def has_lease(self) -> bool:
        """Return True, because there is no other broker."""
        return True

    def explain_absence(self, topic: str, index: int) -> PartitionError:
        """See `PartitionHosting`."""
        return UnknownPartition(f"This broker has no partition {topic[:255]}-{index}.")

    def will_reopen(self, tp: TopicPartition) -> bool:
        """Return whether a partition waits for its log to be created or recovered."""
        return tp in self._postponed

    async def wait_until_open(self, partitions: Iterable[tuple[str, int]], timeout_ms: int) -> None:
        """Return immediately, because partitions are opened before their metadata is published."""

    async def advance_log_starts(self, offsets: Mapping[Partition, int], timeout_s: float) -> Collection[Partition]:
        """Apply the offsets immediately. They are durable once the log start offset checkpoint has been written."""
        for partition, offset in offsets.items():
            partition.increment_log_start_offset(offset)
        return offsets

    def directory_assignments(self, image: MetadataImage) -> dict[TopicPartition, bytes]:
        """Report the actual location of each partition's current log.

        Args:
            image: Used to skip logs of deleted or recreated topics.

        Returns:
            Directory id by partition, including directories that have failed since startup.
        """
        assignments = {}
        for tp, log in self._logs.logs.items():
            topic, log_dir = image.topics_by_name.get(tp.topic), self._logs.dir_for_partition(tp)
            if topic is not None and log_dir is not None and log.topic_id in (None, topic.topic_id):
                assignments[tp] = log_dir.directory_id
        assignments.update((tp, log_dir.directory_id) for tp, log_dir in self._partitions.failed_dirs.items())
        return assignments

    def unload_unused_duplicates(self, image: MetadataImage) -> None:
        """Keep an empty log from replacing one with records. Blocks; call it before `startup_assignments`.

        Args:
            image: Supplies the directory of each partition.
        """
        self._logs.unload_unused_duplicates(partial(self._find_assigned_directory_id, image))

    def startup_assignments(self, image: MetadataImage) -> dict[TopicPartition, bytes]:
        """Like `directory_assignments`, but including the logs that are not loaded.

        A log that is too damaged to load, or is an unused duplicate, gets LOST_DIR, and therefore no leader. A log that
        waits for disk space gets its own directory, because an assignment to the destination of a move would mark an
        outdated copy as complete.

        Args:
            image: Used to skip logs of deleted or recreated topics.

        Returns:
            Directory id by partition.
        """
        unloaded = {
            tp: LOST_DIR if log.needed_bytes is None else log_dir.directory_id
            for log_dir in self._logs.dirs
            for tp, log in log_dir.offline_logs.items()
            if self._may_be_in_metadata(image, tp, log.topic_id)
        }
        return unloaded | self.directory_assignments(image)

    async def prepare_update(self, delta: MetadataDelta, image: MetadataImage, run_io: RunInExecutor) -> None:
        """Create the logs of new partitions in an executor, and apply a large change in steps.

        Publishing the image then neither waits for a disk nor blocks the event loop for long.

        Args:
            delta: Changes that are committed and are published next.
        """
        async with self._creation_lock:
            missing = [
                entry
                for entry in delta.created_partitions
                if self._node_id in entry.image.replicas and entry.topic_partition not in self._logs.logs
            ]
            await self._create_logs(missing, image, run_io)
            if _is_large_update(delta, len(self._partitions)):
                async for _ in sliced(self._update_in_steps(delta, image)):
                    pass

    async def create_postponed_logs(
        self, get_image: Callable[[], MetadataImage], run_io: RunInExecutor
    ) -> dict[TopicPartition, bytes]:
        """Create or recover the logs that found no available disk, and bring their partitions online.

        Returns:
            The directory id of each of those logs that is now open, which the caller must report.
        """
        assignments = {}
        async with self._creation_lock:
            entries = [entry for tp, entry in self._postponed.items() if self._partitions.is_offline(tp)]
            await self._create_logs(entries, get_image(), run_io)
            for tp in [tp for tp in self._postponed if tp in self._logs.logs and tp not in self._logs_without_topic_id]:
                self._create_or_update_partition(self._postponed.pop(tp), get_image(), {}, is_new=True)
                if (log_dir := self._logs.dir_for_partition(tp)) is not None:
                    assignments[tp] = log_dir.directory_id
        return assignments

    async def _create_logs(self, missing: list[PartitionDelta], image: MetadataImage, run_io: RunInExecutor) -> None:
        configs = {
            name: self._partitions.get_log_config(name, image) for name in {entry.topic.name for entry in missing}
        }
        entries = {entry.topic_partition: entry for entry in missing}
        new_logs: list[NewLog] = []
        for tp, entry in entries.items():
            if tp in self._logs_without_topic_id:
                await self._retry_topic_id(self._logs_without_topic_id[tp], entry.topic.topic_id, run_io)
            elif self._logs.has_offline_log(tp):
                await self._retry_recovery(tp, run_io)
            else:
                directory_id = self._assigned_directory_id(entry.image)
                new_logs.append(NewLog(tp, entry.topic.topic_id, configs[tp.topic], directory_id))
        for start in range(0, len(new_logs), LOGS_PER_CREATION):
            result = await run_io(self._logs.plan_creation(new_logs[start : start + LOGS_PER_CREATION]).run)
            for tp, error in self._logs.finish_creation(result).items():
                if isinstance(error, StorageFailure) and error.is_transient:
                    self._postponed[tp] = entries[tp]
            for failure in result.dir_failures.values():
                self._partitions.handle_storage_failure(failure)
        await self._record_new_logs([log for log in new_logs if log.config.journal_enable], run_io)

    async def _record_new_logs(self, new_logs: list[NewLog], run_io: RunInExecutor) -> None:
        """If the disk is full or stalled, the first append to each log is flushed instead."""
        for log_dir in self._logs.dirs:
            logs = [log for log in new_logs if self._logs.dir_for_partition(log.tp) is log_dir]
            try:
                if topic_ids := {log.tp: log.topic_id for log in logs if log.topic_id is not None}:
                    await run_io(partial(log_dir.record_new_logs, topic_ids))
            except StorageFailure as failure:
                self._partitions.handle_storage_failure(failure)

    async def _retry_topic_id(self, log: PartitionLog, topic_id: bytes, run_io: RunInExecutor) -> None:
        if log.is_closed:
            return
        try:
            await run_io(partial(log.disk.run_unless_stalled, partial(log.assign_topic_id, topic_id), lambda _: None))
            self._logs_without_topic_id.pop(log.tp, None)
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)

    async def _retry_recovery(self, tp: TopicPartition, run_io: RunInExecutor) -> None:
        for recovery in self._logs.plan_recovery(tp):
            loaded = await run_io(recovery.run)
            self._logs.finish_recovery(recovery, loaded)
            if isinstance(loaded.failure, StorageFailure):
                self._partitions.handle_storage_failure(loaded.failure)
            elif loaded.failure is not None:
                logger.error("cannot recover a log partition=%s reason=%s", tp, loaded.failure)

    def _assigned_directory_id(self, partition_image: PartitionImage) -> bytes:
        """Return the directory id that the metadata assigns to this broker's replica."""
        return partition_image.directories[partition_image.replicas.index(self._node_id)]

    def new_directory_assignments(self, delta: MetadataDelta) -> dict[TopicPartition, bytes]:
        """Report the directories chosen for new logs on a broker with several log directories.

        Args:
            delta: A delta that has already been published.

        Returns:
            The directory id of each created partition that is still unassigned in the metadata.
        """
        assignments = {}
        for entry in delta.created_partitions:
            log_dir = self._logs.dir_for_partition(entry.topic_partition)
            if log_dir is not None and ZERO_UUID in entry.image.directories:
                assignments[entry.topic_partition] = log_dir.directory_id
        return assignments

    def reconcile_logs(self, image: MetadataImage) -> None:
        """Rename stray logs and create missing ones, once. Blocks; may run in any thread while no partition is hosted.

        Args:
            image: The first image. Publishing it calls this method if that is still necessary.
        """
        if self._is_reconciled:
            return
        self._is_reconciled = True
        self._logs.stats.had_transactions = TRANSACTION_STATE in image.topics_by_name
        self._mark_stray_logs(image)
        for topic in image.topics_by_name.values():
            for entry in iter_partition_deltas(topic):
                tp = entry.topic_partition
                log = self._logs.logs.get(tp)
                if self._node_id not in entry.image.replicas or (log is not None and log.topic_id == topic.topic_id):
                    continue
                if not self._logs.is_recovery_postponed(tp) and not self._keep_offline_if_unavailable(entry):
                    self._open_log(entry, self._partitions.get_log_config(topic.name, image), is_new=False)
        self._logs.reconcile_deleted_logs({topic.topic_id: name for name, topic in image.topics_by_name.items()})

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Create, update and delete partitions to match an image. Disk errors are handled, not raised."""
        if delta is not self._applied_delta:
            list(self._update_in_steps(delta, image))
        self._applied_delta = None

    def _update_in_steps(self, delta: MetadataDelta, image: MetadataImage) -> Iterator[None]:
        """Do the work of `on_metadata_update`, and yield after each partition."""
        self._applied_delta = delta
        is_first_image = not self._has_image
        if is_first_image:
            self._has_image = True
            self.reconcile_logs(image)
        for topic in delta.deleted_topics:
            yield from self._delete_topic(topic, image)
        config_cache: dict[str, LogConfig] = {}
        for entry in delta.created_partitions:
            is_reported = is_first_image and self._partitions.is_offline(entry.topic_partition)  # by reconcile_logs
            if not is_reported:
                self._create_or_update_partition(entry, image, config_cache, is_new=not is_first_image)
            yield
        for entry in delta.changed_partitions:
            self._create_or_update_partition(entry, image, config_cache, is_new=False)
            yield
        yield from self._partitions.reconfigure_in_steps(delta, image)

    def _create_or_update_partition(
        self, entry: PartitionDelta, image: MetadataImage, config_cache: dict[str, LogConfig], *, is_new: bool
    ) -> None:
        if self._node_id not in entry.image.replicas:
            return
        tp = entry.topic_partition
        if tp in self._postponed or (tp not in self._logs.logs and self._logs.is_recovery_postponed(tp)):
            logger.warning("partition waits for an available log directory partition=%s", tp)
            self._postponed[tp] = entry
            self._partitions.mark_offline(tp)
            return
        partition = self._partitions.find(tp)
        if partition is None and not is_new and self._keep_offline_if_unavailable(entry):
            return
        if partition is None:
            config = config_cache.get(tp.topic)
            if config is None:
                config = config_cache[tp.topic] = self._partitions.get_log_config(tp.topic, image)
            log = self._open_log(entry, config, is_new=is_new)
            if log is None:
                return
            log.config = config
            partition = self._partitions.create_partition(log)
            self._partitions.add(partition)
        partition_image = entry.image
        partition.update_leader_and_isr(
            partition_image.leader, partition_image.leader_epoch, partition_image.isr, len(partition_image.replicas)
        )
        if image.retained_topics:
            complete_undeletion(partition, image)

    def _keep_offline_if_unavailable(self, entry: PartitionDelta) -> bool:
        """Return whether an existing partition must stay offline until the next restart.

        This is the case if its directory has failed, or if it has neither a leader nor a log. In the second case it is
        also marked as leaderless.
        """
        tp, partition_image = entry.topic_partition, entry.image
        if tp in self._partitions.failed_dirs:
            return True
        if partition_image.leader != NO_LEADER or tp in self._logs.logs:
            return False
        if self._logs.has_offline_log(tp):
            return False  # opening it reports the damage
        self._partitions.mark_leaderless(tp, partition_image.leader_epoch)
        return True

    def _open_log(self, entry: PartitionDelta, config: LogConfig, *, is_new: bool) -> PartitionLog | None:
        tp, topic_id = entry.topic_partition, entry.topic.topic_id
        try:
            log = self._logs.logs.get(tp)
            if log is None:
                directory_id = self._assigned_directory_id(entry.image)
                if not is_new:
                    self._logs.ensure_safe_to_recreate(tp, directory_id, topic_id)
                log = self._logs.create(tp, topic_id, config, directory_id=directory_id)
            elif log.topic_id is not None and not is_same_topic_id(log.topic_id, topic_id):
                raise InconsistentTopicId(log.path, topic_id, log.topic_id)
            elif log.topic_id != topic_id:  # it is missing, or it is damaged and a full disk has prevented its repair
                log.assign_topic_id(topic_id)
        except (StorageError, OSError) as failure:
            logger.error("partition offline partition=%s reason=%s", tp, failure)
            self._partitions.mark_offline(tp)
            if isinstance(failure, StorageFailure) and failure.is_transient:
                self._postponed[tp] = entry
                if tp in self._logs.logs:
                    self._logs_without_topic_id[tp] = self._logs.logs[tp]
            return None
        return log

    def _mark_stray_logs(self, image: MetadataImage) -> None:
        """Add the `-stray` suffix to logs of deleted or recreated topics, keeping their files for the operator.

        Such a log would prevent the creation of a topic with the same name (KAFKA-16234). If a crash has interrupted
        the deletion of its topic, the log is deleted instead.
        """

        def is_in_metadata(tp: TopicPartition, topic_id: bytes | None) -> bool:
            is_assigned = self._may_be_in_metadata(image, tp, None)
            return is_assigned and topic_id in (None, image.topics_by_name[tp.topic].topic_id)

        self._logs.reconcile_offline_logs(partial(self._may_be_in_metadata, image))
        self._logs.resolve_topic_id_conflicts(is_in_metadata)
        for tp, log in tuple(self._logs.logs.items()):
            if not is_in_metadata(tp, log.topic_id) and not (
                is_in_metadata(tp, None) and self._restore_topic_id(log, image.topics_by_name[tp.topic].topic_id)
            ):
                self._logs.mark_stray(tp)
        self._logs.reconcile_future_logs(is_in_metadata, partial(self._find_assigned_directory_id, image))

    def _find_assigned_directory_id(self, image: MetadataImage, tp: TopicPartition) -> bytes | None:
        """Return the directory id of this broker's replica, or None if the metadata has no such replica."""
        partition_image = image.partition(tp)
        if partition_image is None or self._node_id not in partition_image.replicas:
            return None
        return self._assigned_directory_id(partition_image)

    def _may_be_in_metadata(self, image: MetadataImage, tp: TopicPartition, topic_id: bytes | None) -> bool:
        """Return whether a log, whose topic id may be missing or damaged, can be a replica of this broker."""
        if self._find_assigned_directory_id(image, tp) is None:
            return False
        return topic_id is None or is_same_topic_id(topic_id, image.topics_by_name[tp.topic].topic_id)

    def _restore_topic_id(self, log: PartitionLog, topic_id: bytes) -> bool:
        """Correct a damaged `partition.metadata`, or return False if the log belongs to another topic."""
        if not is_same_topic_id(log.topic_id or b"", topic_id):
            return False
        logger.error("restoring damaged topic id partition=%s dir=%s", log.tp, log.path)
        try:
            log.assign_topic_id(topic_id)
        except StorageFailure as failure:
            log_dir = self._logs.dir_for_path(failure.path)
            if log_dir is not None and not failure.is_transient:
                self._logs.handle_log_dir_failure(log_dir, failure)  # reported when the image is published
        return True

    def _delete_topic(self, topic: TopicImage, image: MetadataImage) -> Iterator[None]:
        # This is the broker's default delay, because the image no longer contains the topic's overrides.
        delay_ms = self._partitions.get_log_config(topic.name, image).file_delete_delay_ms
        for index in range(len(topic.partitions)):
            tp = TopicPartition(topic.name, index)
            self._postponed.pop(tp, None)
            self._logs_without_topic_id.pop(tp, None)
            self._partitions.delete(tp)
            try:
                if tp in self._logs.logs or self._logs.has_offline_log(tp):
                    self._logs.delete(tp, delay_ms=delay_ms)
                else:
                    self._logs.drop_future_log(tp, delay_ms=delay_ms)  # the current log is in an offline directory
            except StorageFailure as failure:
                logger.error("cannot delete a log partition=%s reason=%s", tp, failure)
                self._partitions.handle_storage_failure(failure)
            yield
        self._partitions.topic_stats.remove_topic(topic.name)


def _is_large_update(delta: MetadataDelta, hosted_count: int) -> bool:
    count = len(delta.created_partitions) + len(delta.changed_partitions) + len(delta.deleted_partitions)
    return count + (hosted_count if delta.changed_configs else 0) > MAX_INLINE_OPERATION_SIZE
