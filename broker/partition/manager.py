"""The registry of hosted partitions, and the interface of the component that adds and removes them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, Protocol

from odradek.broker.metadata.default_retention import DEFAULT_RETENTION
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    NO_LEADER,
    TOPIC_RESOURCE,
    MetadataDelta,
    MetadataImage,
    TopicImage,
)
from odradek.broker.partition.errors import LeaseExpired, NotLeader, PartitionError, PartitionOffline, UnknownPartition
from odradek.broker.partition.fetch_positions import FetchPositions
from odradek.broker.partition.log_budget import LogBudget
from odradek.broker.partition.partition import BackgroundIo, DeliveryService, Partition
from odradek.broker.partition.topic_stats import BrokerTopicStats
from odradek.broker.runtime.state_budget import StateBudget
from odradek.config.views import LogConfig
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageFailure
from odradek.storage.log.bad_sectors import contain_bad_sector
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

logger: Final = logging.getLogger(__name__)


LogConfigProvider = Callable[[str, MetadataImage], LogConfig]
DirFailureCallback = Callable[[LogDir, StorageFailure], None]
"""Called once per failed directory, after its partitions have gone offline."""

DEFAULT_TIMEOUT_MS: Final = 30_000


def to_timeout_s(timeout_ms: int) -> float:
    """Convert a request's timeout for `PartitionHosting`. Zero or a negative value selects the default."""
    return (timeout_ms if timeout_ms > 0 else DEFAULT_TIMEOUT_MS) / 1000


class PartitionHosting(Protocol):
    """Decides which partitions this broker hosts, and adds them to and removes them from PartitionManager.

    Implemented by `SingleNodeHosting` and `ClusterHosting`.
    """

    def has_lease(self) -> bool:
        """Return whether no other broker can have taken over, so that end offsets and coordinator state are current."""

    def explain_absence(self, topic: str, index: int) -> PartitionError:
        """Return UnknownPartition, NotLeader or PartitionOpening for a partition that is neither hosted nor offline."""

    def will_reopen(self, tp: TopicPartition) -> bool:
        """Return whether an offline partition may come online without a restart or a new leader epoch."""

    async def wait_until_open(self, partitions: Iterable[tuple[str, int]], timeout_ms: int) -> None:
        """Wait, for a limited time, for those of the partitions that are being opened.

        Args:
            partitions: Topic names and partition indexes. If one is not led here, the metadata is refreshed first.
            timeout_ms: The request's timeout. If it is not positive, a default applies.
        """

    async def advance_log_starts(self, offsets: Mapping[Partition, int], timeout_s: float) -> Collection[Partition]:
        """Apply results of `Partition.plan_record_deletion`. Return the partitions for which that completed in time."""


class PartitionManager:
    """The partitions that this broker hosts, and those that it should host but that are offline.

    Args:
        now_ms: Returns the time in epoch milliseconds.
        on_dir_failure: Called once per failed log directory.
        background_io: Writes and syncs log data in executors.
        delivery_scheduler: Makes records of `delivery.mode=scheduled` topics visible when they are due.
        create_hosting: Called once, with this manager, which it must not use yet.

    Attributes:
        budget: Admits new producer ids and segments.
        hosting: Adds and removes the partitions as the metadata changes.
        failed_dirs: The directory of each log that went offline while the broker was running.
        on_changed: Called after a partition was added, reconfigured or removed.
    """

    def __init__(
        self,
        *,
        logs: LogManager,
        node_id: int,
        get_log_config: LogConfigProvider,
        now_ms: Callable[[], int],
        on_dir_failure: DirFailureCallback,
        background_io: BackgroundIo,
        delivery_scheduler: DeliveryService,
        create_hosting: Callable[[PartitionManager], PartitionHosting],
        state_budget: StateBudget | None = None,
    ) -> None:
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
        self.budget = LogBudget(state_budget or StateBudget(), self._hosted.values(), now_ms)
        self._offline: set[tuple[str, int]] = set()
        # Leader epoch of each partition that has neither a leader nor a log, because its directory was already offline
        # at startup.
        self._leaderless_epochs: dict[tuple[str, int], int] = {}
        self.failed_dirs: dict[TopicPartition, LogDir] = {}
        self.topic_stats = BrokerTopicStats()
        self.fetch_positions = FetchPositions(now_ms)
        self.find = self._hosted.get  # hot-path lookup: (topic, partition) -> Partition or None
        self.on_changed: Callable[[Partition], None] = lambda partition: None
        self.hosting = create_hosting(self)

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
                "partitions are offline because no available log directory contains them; check log.dirs and the "
                "mounts partitions=%d first_partition=%s-%d",
                len(self._leaderless_epochs),
                *min(self._leaderless_epochs),
            )

    def get(self, topic: str, partition: int) -> Partition:
        """Look up a hosted partition.

        Returns:
            The partition, which this broker does not necessarily lead.

        Raises:
            UnknownPartition: This broker has no such replica.
            PartitionOffline: Its log directory has failed.
            NotLeader: It has no leader because its log was missing at startup, or another broker leads it.
            PartitionOpening: This member of a cluster leads it, but has not opened it yet.
        """
        hosted = self._hosted.get((topic, partition))
        if hosted is None:
            raise self.explain_absence(topic, partition)
        return hosted

    def explain_absence(self, topic: str, partition: int) -> PartitionError:
        """Return the error that `get` raises for a partition that is not hosted."""
        if (topic, partition) in self._offline:
            return PartitionOffline(f"The log of partition {topic}-{partition} is offline.")
        if (topic, partition) in self._leaderless_epochs:
            return NotLeader(NO_LEADER, self._leaderless_epochs[topic, partition])
        return self.hosting.explain_absence(topic, partition)

    def is_offline(self, tp: TopicPartition) -> bool:
        """Return whether `get` raises PartitionOffline."""
        return tp in self._offline

    def ensure_lease(self) -> None:
        """Raise LeaseExpired unless `hosting` has its lease."""
        if not self.hosting.has_lease():
            raise LeaseExpired

    def create_partition(self, log: PartitionLog) -> Partition:
        """Return a new partition that has no leader and is not hosted yet."""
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

    def add(self, partition: Partition) -> None:
        """Host a result of `create_partition`."""
        self._offline.discard(partition.tp)
        self._hosted[partition.tp] = partition
        self.on_changed(partition)

    def mark_offline(self, tp: TopicPartition) -> None:
        """Report a partition that cannot be opened as offline, until `add` or `remove`."""
        self._offline.add(tp)

    def mark_leaderless(self, tp: TopicPartition, leader_epoch: int) -> None:
        """Report a partition that has neither a leader nor a log as offline, until `remove`."""
        self._leaderless_epochs[tp] = leader_epoch

    def remove(self, tp: TopicPartition) -> Partition | None:
        """Forget a partition, and return it if it was hosted. The partition and its log stay open."""
        self._offline.discard(tp)
        self._leaderless_epochs.pop(tp, None)
        self.failed_dirs.pop(tp, None)
        partition = self._hosted.pop(tp, None)
        if partition is not None:
            self.on_changed(partition)
        return partition

    def delete(self, tp: TopicPartition) -> None:
        """Forget a partition of a deleted topic, and fail its waiting requests. Its log stays open."""
        partition = self.remove(tp)
        if partition is not None:
            partition.is_deleted = True
            partition.close(UnknownPartition(f"Topic {tp.topic} was deleted."))

    def reconfigure_in_steps(self, delta: MetadataDelta, image: MetadataImage) -> Iterator[None]:
        """Apply changed configs, and handle the directories that failed while `hosting` applied the same delta.

        Yields:
            After each partition, when the caller may yield to the event loop.
        """
        for topic in self.topics_to_reconfigure(delta, image):
            config = self.get_log_config(topic.name, image)
            for index in range(len(topic.partitions)):
                partition = self._hosted.get((topic.name, index))
                if partition is not None:
                    partition.reconfigure(config)
                    self.on_changed(partition)
                yield
        self._process_failed_dirs()

    def topics_to_reconfigure(self, delta: MetadataDelta, image: MetadataImage) -> Iterable[TopicImage]:
        """Return the topics whose config may have changed, which is all of them after a broker config change."""
        if delta.changed_configs & {(BROKER_RESOURCE, ""), (BROKER_RESOURCE, str(self._node_id)), DEFAULT_RETENTION}:
            return image.topics_by_name.values()
        return [
            image.topics_by_name[name]
            for resource_type, name in delta.changed_configs
            if resource_type == TOPIC_RESOURCE and name in image.topics_by_name
        ]

    def handle_storage_failure(self, failure: StorageFailure) -> None:
        """Take the log directory in which an I/O error occurred offline, along with its partitions.

        Args:
            failure: The error. Ignored if it is transient or its path is outside `log.dirs`. A bad sector in a
                partition causes only a check of its segment.
        """
        log_dir = self._logs.dir_for_path(failure.path)
        if log_dir is not None and not failure.is_transient and not contain_bad_sector(failure, self._logs.logs):
            self.handle_log_dir_failure(log_dir, failure)

    def handle_log_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> None:
        """Take a log directory and its partitions offline.

        Args:
            log_dir: One of `log.dirs`, or the separate metadata log directory. It may already be offline.
        """
        if log_dir in self._logs.dirs:
            if log_dir.is_online:
                self._logs.handle_log_dir_failure(log_dir, failure)
            self._process_failed_dirs()
        elif log_dir.is_online:
            log_dir.fail(failure)
            self._on_dir_failure(log_dir, failure)

    def take_offline(self, partition: Partition, reason: str) -> None:
        """Stop serving one partition, whose log stays open.

        Args:
            partition: A hosted partition.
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
                if log_dir is not None and not partition.admission.is_replacing_log:
                    self.failed_dirs[tp] = log_dir
                self._offline.add(tp)
                del self._hosted[tp]
                partition.close(PartitionOffline(f"The log directory of partition {tp} has failed."))
