"""The registry of hosted partitions, which creates and deletes logs as the metadata changes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    LOST_DIR,
    NO_LEADER,
    TOPIC_RESOURCE,
    MetadataDelta,
    MetadataImage,
    PartitionDelta,
    PartitionImage,
    TopicImage,
    iter_partition_deltas,
)
from odradek.broker.metadata.topic_names import TRANSACTION_STATE
from odradek.broker.partition.durability import PartitionIo
from odradek.broker.partition.errors import LeaseExpired, NotLeader, PartitionError, PartitionOffline, UnknownPartition
from odradek.broker.partition.partition import DeliveryService, Partition
from odradek.broker.partition.topic_stats import BrokerTopicStats
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.slicing import collect
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.dirs.creation import NewLog
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import InconsistentTopicId, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

logger: Final = logging.getLogger(__name__)


LogConfigProvider = Callable[[str, MetadataImage], LogConfig]
DirFailureCallback = Callable[[LogDir, StorageFailure], None]
"""Called once per failed directory, after its partitions have gone offline."""
PartitionRef = tuple[str | bytes, int]
"""A topic name or id, as in a request, and a partition index."""

DEFAULT_TIMEOUT_MS: Final = 30_000


def to_timeout_s(timeout_ms: int) -> float:
    """Convert a request's timeout for `PartitionOwnership`. One that is not positive selects the default."""
    return (timeout_ms if timeout_ms > 0 else DEFAULT_TIMEOUT_MS) / 1000


class PartitionOwnership(Protocol):
    """Decides which partitions a member of a cluster hosts, and adds them to and removes them from PartitionManager."""

    def has_lease(self) -> bool:
        """Return whether no other broker can have taken over the hosted partitions."""

    def explain_absence(self, topic: str, index: int) -> PartitionError:
        """Return UnknownPartition, NotLeader or PartitionOpening for a partition that is not hosted."""

    async def wait_until_open(self, refs: Sequence[PartitionRef], timeout_s: float) -> None:
        """Catch up with the metadata unless all these partitions are being opened, and wait for those that are."""

    def on_produce_rejected(self, ref: PartitionRef, header: BatchHeader) -> None:
        """Keep a new producer's later batches from overtaking this one, in case the partition is opened in between."""

    def follows_rejected_batch(self, ref: PartitionRef, header: BatchHeader) -> bool:
        """Return whether this batch directly follows its producer's last one that `on_produce_rejected` received."""

    async def advance_log_starts(self, offsets: Mapping[Partition, int], timeout_s: float) -> Collection[Partition]:
        """Commit and then apply log start offsets. Return the partitions for which that has completed in time."""

    async def delete_damaged_records(self, tp: TopicPartition, offset: int, timeout_s: float) -> bool:
        """Reopen a partition from `offset` if a damaged segment that ends there keeps it offline.

        Args:
            tp: The offline partition.
            offset: The new log start offset.
            timeout_s: Maximum time to wait for the commit. The partition is opened afterwards.

        Returns:
            Whether `offset` has become the log start offset in time.
        """


class PartitionManager:
    """Hosts this broker's partitions and keeps them in sync with the metadata image.

    Args:
        logs: The local logs and log directories.
        node_id: This broker's id.
        get_log_config: Returns a topic's log config in a given image.
        now_ms: Returns the time in epoch milliseconds.
        on_dir_failure: Called once per failed log directory.
        background_io: Writes and syncs log data in executors.
        delivery_scheduler: Makes records of `delivery.mode=scheduled` topics visible when they are due.

    Attributes:
        ownership: Set in cluster mode, before the first image. Images then only change the configs of the logs.
    """

    def __init__(
        self,
        *,
        logs: LogManager,
        node_id: int,
        get_log_config: LogConfigProvider,
        now_ms: Callable[[], int],
        on_dir_failure: DirFailureCallback,
        background_io: PartitionIo[Partition],
        delivery_scheduler: DeliveryService,
    ) -> None:
        self.ownership: PartitionOwnership | None = None
        self._logs = logs
        self._background_io = background_io
        self._delivery_scheduler = delivery_scheduler
        self._now_ms = now_ms
        self._node_id = node_id
        self.get_log_config = get_log_config
        self._on_dir_failure = on_dir_failure
        self._on_storage_failure = self.handle_storage_failure  # one bound method for all partitions
        self._reported_failed_dirs: set[str] = set()  # paths already passed to on_dir_failure
        self._hosted: dict[tuple[str, int], Partition] = {}
        self._offline: set[tuple[str, int]] = set()
        # Leader epoch of each partition that has neither a leader nor a log, because its directory was already offline
        # at startup.
        self._leaderless_epochs: dict[tuple[str, int], int] = {}
        # Directory of each log that went offline while the broker was running.
        self._failed_dir_by_partition: dict[TopicPartition, LogDir] = {}
        self._applied_delta: MetadataDelta | None = None  # applied by `update_in_steps`, but not yet published
        # Partitions whose log could not be created or recovered yet, because the disks were full or stalled.
        self._postponed: dict[TopicPartition, PartitionDelta] = {}
        self.topic_stats = BrokerTopicStats()
        self._has_image = False
        self._is_reconciled = False  # set by reconcile_logs
        self.find = self._hosted.get  # hot-path lookup: (topic, partition) -> Partition or None

    def __iter__(self) -> Iterator[Partition]:
        return iter(self._hosted.values())

    def __len__(self) -> int:
        return len(self._hosted)

    @property
    def offline_count(self) -> int:
        """The number of partitions whose log directory is offline."""
        return len(self._offline) + len(self._leaderless_epochs)

    def list_offline(self) -> list[TopicPartition]:
        """Return the partitions that `offline_count` counts."""
        return [TopicPartition(*key) for key in (*self._offline, *self._leaderless_epochs)]

    def log_offline_partitions(self) -> None:
        """Log the number of partitions that are leaderless after startup because their logs are missing."""
        if self._leaderless_epochs:
            logger.error(
                "partition logs are missing partitions=%d first_partition=%s-%d",
                len(self._leaderless_epochs),
                *min(self._leaderless_epochs),
            )

    def get(self, topic: str, partition: int) -> Partition:
        """Look up a hosted partition.

        Args:
            topic: Topic name.
            partition: Partition index.

        Returns:
            The partition, which this broker does not necessarily lead.

        Raises:
            UnknownPartition: This broker has no such replica.
            PartitionOffline: Its log directory has failed.
            NotLeader: It has no leader because its log was missing at startup, or another broker leads it.
            PartitionOpening: This member of a cluster leads it, but has not opened it yet.
        """
        hosted = self._hosted.get((topic, partition))
        if hosted is not None:
            return hosted
        if (topic, partition) in self._offline:
            raise PartitionOffline(f"The log of partition {topic}-{partition} is offline.")
        if (topic, partition) in self._leaderless_epochs:
            raise NotLeader(NO_LEADER, self._leaderless_epochs[topic, partition])
        if self.ownership is not None:
            raise self.ownership.explain_absence(topic, partition)
        raise UnknownPartition(f"This broker has no partition {topic[:255]}-{partition}.")

    def has_lease(self) -> bool:
        """Return whether end offsets and coordinator state are known to be current. Always True on a single node."""
        return self.ownership is None or self.ownership.has_lease()

    def ensure_lease(self) -> None:
        """Raise LeaseExpired unless `has_lease`."""
        if not self.has_lease():
            raise LeaseExpired("This broker has lost contact with the cluster's database.")

    async def wait_until_open(self, topic: str, index: int) -> None:
        """Like `wait_until_all_open`, for one partition.

        Args:
            topic: Topic name.
            index: Partition index.
        """
        await self.wait_until_all_open([(topic, index)], 0)

    async def wait_until_all_open(self, partitions: Iterable[tuple[str, int]], timeout_ms: int) -> None:
        """Wait, for a limited time, for the partitions that are being opened. Returns immediately on a single node.

        Args:
            partitions: Topic names and partition indexes. If one is not led here, the metadata is refreshed first.
            timeout_ms: The request's timeout. If it is not positive, a default applies.
        """
        if self.ownership is not None:
            missing: list[PartitionRef] = [tp for tp in await collect(partitions) if tp not in self._hosted]
            if missing:
                await self.ownership.wait_until_open(missing, to_timeout_s(timeout_ms))

    def create_partition(self, log: PartitionLog) -> Partition:
        """Return a new partition that has no leader and is not hosted yet.

        Args:
            log: The partition's open log.
        """
        return Partition(
            tp=log.tp,  # not a copy of it
            log=log,
            node_id=self._node_id,
            now_ms=self._now_ms,
            on_failure=self._on_storage_failure,
            background_io=self._background_io,
            delivery_scheduler=self._delivery_scheduler,
            stats=self.topic_stats.get_or_create(log.tp.topic),
        )

    def add(self, partition: Partition, image: MetadataImage) -> None:
        """Host a partition that `ownership` has opened.

        Args:
            partition: A result of `create_partition`.
            image: The current image, whose topic config is applied.
        """
        partition.reconfigure(self.get_log_config(partition.tp.topic, image))
        self._hosted[partition.tp] = partition

    def mark_offline(self, tp: TopicPartition) -> None:
        """Report a partition that `ownership` cannot open as offline, until `remove`.

        Args:
            tp: The partition.
        """
        self._offline.add(tp)

    def remove(self, tp: TopicPartition) -> None:
        """Undo `add` or `mark_offline`, if necessary. The partition and its log stay open.

        Args:
            tp: The partition.
        """
        self._hosted.pop(tp, None)
        self._offline.discard(tp)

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
        assignments.update((tp, log_dir.directory_id) for tp, log_dir in self._failed_dir_by_partition.items())
        return assignments

    def startup_assignments(self, image: MetadataImage) -> dict[TopicPartition, bytes]:
        """Like `directory_assignments`, with LOST_DIR for each log that is too damaged to load, which gets no leader.

        Args:
            image: Used to skip logs of deleted or recreated topics.

        Returns:
            Directory id by partition.
        """
        damaged = {
            tp: LOST_DIR
            for log_dir in self._logs.dirs
            for tp, log in log_dir.offline_logs.items()
            if log.needed_bytes is None
        }
        return damaged | self.directory_assignments(image)

    def handle_storage_failure(self, failure: StorageFailure) -> None:
        """Take the log directory in which an I/O error occurred offline, along with its partitions.

        Args:
            failure: The error. Ignored if it is transient or its path is outside `log.dirs`.
        """
        log_dir = self._logs.dir_for_path(failure.path)
        if log_dir is not None and not failure.is_transient:
            self.handle_log_dir_failure(log_dir, failure)

    def handle_log_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> None:
        """Take a log directory and its partitions offline.

        Args:
            log_dir: One of `log.dirs`. It may already be offline.
            failure: The cause.
        """
        if log_dir.is_online:
            self._logs.handle_log_dir_failure(log_dir, failure)
        self._process_failed_dirs()

    def take_offline(self, partition: Partition, reason: str) -> None:
        """Stop serving one partition, whose log stays open.

        Args:
            partition: A hosted partition.
            reason: Text for the log.
        """
        logger.error("partition offline partition=%s reason=%s", partition.tp, reason)
        self._offline.add(partition.tp)
        del self._hosted[partition.tp]
        partition.close(PartitionOffline(f"The log of partition {partition.tp} is offline."))

    def _process_failed_dirs(self) -> None:
        """Handle newly failed directories, including those that the storage layer detected itself."""
        failed = [log_dir for log_dir in self._logs.dirs if not log_dir.is_online]
        if failed:
            self._remove_offline_partitions()
        for log_dir in failed:
            if log_dir.failure is not None and log_dir.path not in self._reported_failed_dirs:
                self._reported_failed_dirs.add(log_dir.path)
                self._on_dir_failure(log_dir, log_dir.failure)

    def _remove_offline_partitions(self) -> None:
        """Stop hosting partitions whose log directory has failed."""
        for partition in tuple(self._hosted.values()):
            tp = partition.tp
            if tp not in self._logs.logs:
                log_dir = self._logs.dir_for_path(partition.log.path)
                # At the end of a log directory move, both directories hold a complete copy of the log. The directory
                # assignment in the metadata is valid whichever one it names, so do not override it.
                if log_dir is not None and not partition.durability.is_replacing_log:
                    self._failed_dir_by_partition[tp] = log_dir
                self._offline.add(tp)
                del self._hosted[tp]
                partition.close(PartitionOffline(f"The log directory of partition {tp} has failed."))

    async def create_new_logs(self, delta: MetadataDelta, image: MetadataImage, run_io: RunInExecutor) -> None:
        """Create the logs of new partitions in an executor, so that publishing the image does not wait for a disk.

        Args:
            delta: Changes that are committed and are published next.
            image: The resulting image.
            run_io: Runs the disk I/O.
        """
        missing = [
            entry
            for entry in delta.created_partitions
            if self._node_id in entry.image.replicas and entry.topic_partition not in self._logs.logs
        ]
        await self._create_logs(missing, image, run_io)

    async def create_postponed_logs(self, image: MetadataImage, run_io: RunInExecutor) -> None:
        """Create or recover the logs that found no available disk, and bring their partitions online.

        Args:
            image: The current image. No other image may be published in the meantime.
            run_io: Runs the disk I/O.
        """
        await self._create_logs([entry for tp, entry in self._postponed.items() if tp in self._offline], image, run_io)
        for tp in [tp for tp in self._postponed if tp in self._logs.logs]:
            self._create_or_update_partition(self._postponed.pop(tp), image, {}, is_new=True)

    def is_postponed(self, tp: TopicPartition) -> bool:
        """Return whether a partition waits for its log to be created or recovered.

        Args:
            tp: The partition.
        """
        return tp in self._postponed

    async def _create_logs(self, missing: list[PartitionDelta], image: MetadataImage, run_io: RunInExecutor) -> None:
        configs = {name: self.get_log_config(name, image) for name in {entry.topic.name for entry in missing}}
        entries = {entry.topic_partition: entry for entry in missing}
        new_logs: list[NewLog] = []
        for tp, entry in entries.items():
            if self._logs.has_offline_log(tp):
                await self._retry_recovery(tp, run_io)
            else:
                directory_id = self._assigned_directory_id(entry.image)
                new_logs.append(NewLog(tp, entry.topic.topic_id, configs[tp.topic], directory_id))
        if not new_logs:
            return
        result = await run_io(self._logs.plan_creation(new_logs).run)
        for tp, error in self._logs.finish_creation(result).items():
            if isinstance(error, StorageFailure) and error.is_transient:
                self._postponed[tp] = entries[tp]
        for failure in result.dir_failures.values():
            self.handle_storage_failure(failure)

    async def _retry_recovery(self, tp: TopicPartition, run_io: RunInExecutor) -> None:
        for recovery in self._logs.plan_recovery(tp):
            loaded = await run_io(recovery.run)
            self._logs.finish_recovery(recovery, loaded)
            if isinstance(loaded.failure, StorageFailure):
                self.handle_storage_failure(loaded.failure)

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
        if self._is_reconciled or self.ownership is not None:
            return
        self._is_reconciled = True
        self._logs.stats.had_transactions = TRANSACTION_STATE in image.topics_by_name
        self._mark_stray_logs(image)
        for topic in image.topics_by_name.values():
            for entry in iter_partition_deltas(topic):
                tp = entry.topic_partition
                log = self._logs.logs.get(tp)
                if self._node_id not in entry.image.replicas or (log is not None and log.topic_id is not None):
                    continue
                if not self._logs.is_recovery_postponed(tp) and not self._keep_offline_if_unavailable(entry):
                    self._open_log(entry, self.get_log_config(topic.name, image), is_new=False)
        self._logs.reconcile_deleted_logs({topic.topic_id: name for name, topic in image.topics_by_name.items()})

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Create, update and delete partitions to match an image. Disk errors are handled, not raised.

        Args:
            delta: Changes since the previous image.
            image: The new committed image.
        """
        if delta is not self._applied_delta:
            list(self.update_in_steps(delta, image))
        self._applied_delta = None

    def update_in_steps(self, delta: MetadataDelta, image: MetadataImage) -> Iterator[None]:
        """Do the work of `on_metadata_update` in advance, for a change that is committed and is published next.

        Args:
            delta: Changes since the current image.
            image: The next image.

        Yields:
            After each partition, when the caller may yield to the event loop.
        """
        self._applied_delta = delta
        if self.ownership is None:
            yield from self._update_partitions(delta, image)
        else:
            for topic in delta.deleted_topics:
                self.topic_stats.remove_topic(topic.name)
        for topic in self._topics_to_reconfigure(delta, image):
            yield from self._reconfigure(topic, image)
        self._process_failed_dirs()

    def _update_partitions(self, delta: MetadataDelta, image: MetadataImage) -> Iterator[None]:
        is_first_image = not self._has_image
        if is_first_image:
            self._has_image = True
            self.reconcile_logs(image)
        for topic in delta.deleted_topics:
            yield from self._delete_topic(topic, image)
        config_cache: dict[str, LogConfig] = {}
        for entry in delta.created_partitions:
            if not is_first_image or entry.topic_partition not in self._offline:  # otherwise it is already reported
                self._create_or_update_partition(entry, image, config_cache, is_new=not is_first_image)
            yield
        for entry in delta.changed_partitions:
            self._create_or_update_partition(entry, image, config_cache, is_new=False)
            yield

    def _topics_to_reconfigure(self, delta: MetadataDelta, image: MetadataImage) -> Iterable[TopicImage]:
        """Return the topics whose config may have changed, which is all of them after a broker config change."""
        if not {(BROKER_RESOURCE, ""), (BROKER_RESOURCE, str(self._node_id))}.isdisjoint(delta.changed_configs):
            return image.topics_by_name.values()
        return [
            image.topics_by_name[name]
            for resource_type, name in delta.changed_configs
            if resource_type == TOPIC_RESOURCE and name in image.topics_by_name
        ]

    def _create_or_update_partition(
        self, entry: PartitionDelta, image: MetadataImage, config_cache: dict[str, LogConfig], *, is_new: bool
    ) -> None:
        if self._node_id not in entry.image.replicas:
            return
        tp = entry.topic_partition
        if tp in self._postponed or (tp not in self._logs.logs and self._logs.is_recovery_postponed(tp)):
            logger.warning("partition waits for an available log directory partition=%s", tp)
            self._postponed[tp] = entry
            self._offline.add(tp)
            return
        partition = self._hosted.get(tp)
        if partition is None and not is_new and self._keep_offline_if_unavailable(entry):
            return
        if partition is None:
            config = config_cache.get(tp.topic)
            if config is None:
                config = config_cache[tp.topic] = self.get_log_config(tp.topic, image)
            partition = self._open_partition(entry, config, is_new=is_new)
            if partition is None:
                return
            self._hosted[partition.tp] = partition
        partition_image = entry.image
        partition.update_leader_and_isr(
            partition_image.leader, partition_image.leader_epoch, partition_image.isr, len(partition_image.replicas)
        )

    def _keep_offline_if_unavailable(self, entry: PartitionDelta) -> bool:
        """Return whether an existing partition must stay offline until the next restart.

        This is the case if its directory has failed, or if it has neither a leader nor a log. In the second case it is
        also added to `_leaderless_epochs`.
        """
        tp, partition_image = entry.topic_partition, entry.image
        if tp in self._failed_dir_by_partition:
            return True
        if partition_image.leader != NO_LEADER or tp in self._logs.logs:
            return False
        if self._logs.has_offline_log(tp):
            return False  # opening it reports the damage
        self._leaderless_epochs[tp] = partition_image.leader_epoch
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
            elif log.topic_id is None:
                log.assign_topic_id(topic_id)
            elif log.topic_id != topic_id:
                raise InconsistentTopicId(log.path, topic_id, log.topic_id)
        except (StorageError, OSError) as failure:
            logger.error("partition offline partition=%s reason=%s", tp, failure)
            self._offline.add(tp)
            return None
        return log

    def _open_partition(self, entry: PartitionDelta, config: LogConfig, *, is_new: bool) -> Partition | None:
        tp, log = entry.topic_partition, self._open_log(entry, config, is_new=is_new)
        if log is None:
            return None
        self._offline.discard(tp)
        log.config = config
        return self.create_partition(log)

    def _mark_stray_logs(self, image: MetadataImage) -> None:
        """Add the `-stray` suffix to logs of deleted or recreated topics, keeping their files for the operator.

        Such a log remains if the broker crashes after committing a topic deletion but before renaming the partition
        directory. It would prevent the creation of a topic with the same name. Source: KAFKA-16234.
        """

        def is_in_metadata(tp: TopicPartition, topic_id: bytes | None) -> bool:
            partition_image = image.partition(tp)
            is_assigned = partition_image is not None and self._node_id in partition_image.replicas
            return is_assigned and topic_id in (None, image.topics_by_name[tp.topic].topic_id)

        def assigned_directory(tp: TopicPartition) -> bytes | None:
            partition_image = image.partition(tp)
            return self._assigned_directory_id(partition_image) if partition_image is not None else None

        self._logs.resolve_topic_id_conflicts(is_in_metadata)
        for tp, log in tuple(self._logs.logs.items()):
            if not is_in_metadata(tp, log.topic_id) and not (
                is_in_metadata(tp, None) and self._restore_topic_id(log, image.topics_by_name[tp.topic].topic_id)
            ):
                self._logs.mark_stray(tp)
        self._logs.reconcile_future_logs(is_in_metadata, assigned_directory)

    def _restore_topic_id(self, log: PartitionLog, topic_id: bytes) -> bool:
        """Correct a damaged `partition.metadata`. IDs are random, so an almost equal one is not another topic's."""
        if sum(stored != expected for stored, expected in zip(log.topic_id or b"", topic_id, strict=True)) > 4:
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
        delay_ms = self.get_log_config(topic.name, image).file_delete_delay_ms
        for index in range(len(topic.partitions)):
            tp = TopicPartition(topic.name, index)
            self._offline.discard(tp)
            self._postponed.pop(tp, None)
            self._leaderless_epochs.pop(tp, None)
            self._failed_dir_by_partition.pop(tp, None)
            partition = self._hosted.pop(tp, None)
            if partition is not None:
                partition.is_deleted = True
                partition.close(UnknownPartition(f"Topic {tp.topic} was deleted."))
            try:
                has_log = partition is not None or tp in self._logs.logs
                if has_log or self._logs.has_offline_log(tp):
                    self._logs.delete(tp, delay_ms=delay_ms)
                else:
                    self._logs.drop_future_log(tp, delay_ms=delay_ms)  # the current log is in an offline directory
            except StorageFailure as failure:
                logger.error("cannot delete a log partition=%s reason=%s", tp, failure)
                self.handle_storage_failure(failure)
            yield
        self.topic_stats.remove_topic(topic.name)

    def _reconfigure(self, topic: TopicImage, image: MetadataImage) -> Iterator[None]:
        config = self.get_log_config(topic.name, image)
        for index in range(len(topic.partitions)):
            partition = self._hosted.get((topic.name, index))
            if partition is not None:
                partition.reconfigure(config)
            yield
