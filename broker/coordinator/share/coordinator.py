"""The share coordinator: runs the state operations on their shards, writes snapshots and prunes its topic.

Mirrors Kafka's ShareCoordinatorService.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from operator import methodcaller
from typing import TYPE_CHECKING

from odradek.broker.coordinator.errors import CoordinatorError, NotCoordinator
from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.coordinator.runtime.interfaces import CoordinatorLog, TaskSpawner
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator
from odradek.broker.coordinator.runtime.timers import TimeSource
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.state import UNINITIALIZED, SharePartitionKey, ShareState
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.metadata.topic_names import SHARE_GROUP_STATE
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.state_budget import StateKind, StateSource
from odradek.config.views import ShareCoordinatorConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import StorageError
from odradek.storage.log.partition_log import PartitionLog

if TYPE_CHECKING:
    from odradek.broker.coordinator.share.shard import ShareCoordinatorShard

logger = logging.getLogger(__name__)

MAX_BATCH_BYTES = 1_000_000
MAX_UNPRUNED_RECORDS = 50_000
"""A busy shard is pruned early, at this many records plus a few per share-partition, so that it loads quickly."""

OPERATIONS = {
    ApiKey.INITIALIZE_SHARE_GROUP_STATE: "initialize",
    ApiKey.READ_SHARE_GROUP_STATE: "read",
    ApiKey.WRITE_SHARE_GROUP_STATE: "write",
    ApiKey.DELETE_SHARE_GROUP_STATE: "delete",
    ApiKey.READ_SHARE_GROUP_STATE_SUMMARY: "read_summary",
}
"""The method of ShareCoordinatorShard for each state API."""


class ShareCoordinator(Coordinator["ShareCoordinatorShard"]):
    """Coordinates the share-partitions whose `__share_group_state` partitions this broker leads.

    Args:
        log: Access to `__share_group_state`.
        now_ms: Returns epoch milliseconds.
        find_partition: Returns a hosted partition whose log may have lost consumed records in a power failure. Returns
            None for any other partition.
        shards_move: Whether shards move between brokers, and so may miss the deletion of a topic.
    """

    NAME = "share-coordinator"
    TOPIC = SHARE_GROUP_STATE

    def __init__(
        self,
        *,
        node_id: int,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        time_source: TimeSource,
        config: ShareCoordinatorConfig,
        internal_topics: InternalTopicCreator,
        now_ms: Callable[[], int],
        image: Callable[[], MetadataImage],
        limits: ResourceLimits,
        find_partition: Callable[[tuple[str, int]], Partition | None],
        shards_move: bool,
    ) -> None:
        super().__init__(
            node_id,
            log,
            tasks,
            time_source,
            internal_topics,
            now_ms=now_ms,
            max_batch_bytes=MAX_BATCH_BYTES,
            limits=limits,
        )
        self._config = config
        self._shards_move = shards_move
        self._image = image
        self._find_partition = find_partition
        self._pruning: set[int] = set()
        self._snapshot_timer = self._timers.create_timer(self._snapshot_cold_partitions)
        self._prune_timer = self._timers.create_timer(self._prune_all)

    async def execute(self, api_key: ApiKey, key: SharePartitionKey, request: ShareState) -> ShareState:
        """Run the operation of a state API on one share-partition, and wait until its records are committed.

        Args:
            api_key: A key of OPERATIONS.
            request: The fields of the request. Those that the API lacks are ignored.

        Returns:
            The state, for the two read APIs.

        Raises:
            ShareStateError: The operation failed, or this broker is not the share-partition's active coordinator.
        """
        is_write = api_key is ApiKey.WRITE_SHARE_GROUP_STATE
        try:
            partition = self._resolve_partition(key.group_id, NotCoordinator, key.suffix)
            shard = self._runtime.get_shard(partition)
            # The group coordinator does not initialize twice, and applying `latest` twice would skip records.
            needs_flush = (
                not shard.has_start_offset(key) and request.start_offset != UNINITIALIZED
                if is_write
                else api_key is ApiKey.INITIALIZE_SHARE_GROUP_STATE
            )
            time_slice = TimeSlice()
            for index, part in enumerate(shard.split_write(key, request) if is_write else [request]):
                if index:  # the first part must keep its place among concurrent operations
                    await time_slice.maybe_yield()
                state: ShareState = await self._runtime.execute(
                    partition,
                    methodcaller(OPERATIONS[api_key], key, part),
                    is_batchable=is_write,
                    tenant=request.client_principal or api_key.name,  # writes must not wait for a large deletion
                    request=part,
                )
            if needs_flush:
                await self._log.flush(partition)
        except (PartitionError, StorageError):
            raise ShareStateError(ErrorCode.COORDINATOR_NOT_AVAILABLE) from None
        except ShareStateError:
            raise
        except CoordinatorError as error:
            raise ShareStateError(error.error_code) from None
        if api_key is ApiKey.DELETE_SHARE_GROUP_STATE:
            self._limits.state.invalidate()
        if is_write and shard.needs_snapshot(key, self._config.updates_per_snapshot):
            self._runtime.submit(partition, methodcaller("snapshot", key, self._config.updates_per_snapshot))
            if shard.end_offset - shard.pruned_offset > MAX_UNPRUNED_RECORDS + 4 * len(shard):
                self._start_pruning(partition, snapshot_first=True)
        return state

    def list_state_sources(self) -> list[StateSource]:
        """Return the sources for the state budget. Records in flight are short-lived, so they count like members."""
        return [
            self._build_state_source(StateKind.OFFSETS, lambda shard: shard.measure_partitions()),
            self._build_state_source(StateKind.MEMBERS, lambda shard: shard.measure_batches()),
        ]

    @property
    def is_closed(self) -> bool:
        """Whether the broker is shutting down."""
        return self._is_closed

    def partition_exists(self, key: SharePartitionKey) -> bool:
        """Return whether this broker's metadata has the topic partition of a share-partition."""
        topic = self._image().topics_by_id.get(key.topic_id)
        return topic is not None and 0 <= key.partition < len(topic.partitions)

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Load and unload shards, and delete the state of the topics that can no longer be undeleted."""
        super().on_metadata_update(delta, image)
        if self._partition_count and (erased_ids := image.find_erased_ids(delta)):
            self._tasks.spawn("share-cleanup", self._delete_topics(erased_ids))

    async def _delete_topics(self, topic_ids: set[bytes]) -> None:
        async for partition in sliced(sorted(self._runtime.partitions())):
            self._submit_with_retries(partition, methodcaller("delete_topics", topic_ids.__contains__))

    def _new_shard(self, partition: int) -> ShareCoordinatorShard:
        from odradek.broker.coordinator.share.shard import ShareCoordinatorShard

        return ShareCoordinatorShard(
            partition_exists=self.partition_exists, find_log=self._find_log, now_ms=self._now_ms, limits=self._limits
        )

    def _on_shard_loaded(self, partition: int, shard: ShareCoordinatorShard) -> None:
        self._runtime.submit(partition, methodcaller("truncate_to_logs"))
        # In a cluster, the metadata that made this broker the leader is later than any that an earlier coordinator
        # acted on. A single node keeps the state of missing topics, because its metadata log may have been rolled back.
        if self._shards_move:
            self._submit_with_retries(
                partition, methodcaller("delete_topics", lambda topic_id: not self._image().has_data(topic_id))
            )

    def _find_log(self, key: SharePartitionKey) -> PartitionLog | None:
        topic = self._image().topics_by_id.get(key.topic_id)
        hosted = self._find_partition((topic.name, key.partition)) if topic else None
        return hosted.log if hosted is not None and hosted.is_leader else None

    def _start_periodic_tasks(self) -> None:
        self._snapshot_timer.start(self._config.cold_snapshot_interval_ms)
        self._prune_timer.start(self._config.prune_interval_ms)

    def _snapshot_cold_partitions(self) -> None:
        interval_ms = self._config.cold_snapshot_interval_ms
        self._snapshot_timer.start(interval_ms)
        operation = methodcaller("snapshot_cold_partitions", interval_ms)
        self._tasks.spawn("share-snapshots", self._submit_to_all_shards(operation))

    def _prune_all(self) -> None:
        self._prune_timer.start(self._config.prune_interval_ms)
        for partition in self._runtime.active_partitions():
            self._start_pruning(partition, snapshot_first=False)

    def _start_pruning(self, partition: int, *, snapshot_first: bool) -> None:
        if partition not in self._pruning:
            self._pruning.add(partition)
            self._tasks.spawn("share-prune", self._prune(partition, snapshot_first=snapshot_first))

    async def _prune(self, partition: int, *, snapshot_first: bool) -> None:
        try:
            if snapshot_first:
                await self._runtime.execute(partition, methodcaller("snapshot_all"))
            shard = self._runtime.get_shard(partition)
            offset = shard.first_needed_offset()
            if offset > shard.pruned_offset:
                shard.pruned_offset = offset  # also after a failure, which would otherwise be repeated at once
                await self._log.delete_records(partition, offset)
        except (CoordinatorError, PartitionError, StorageError) as error:
            logger.info("share state pruning skipped partition=%d reason=%r", partition, error)
        finally:
            self._pruning.discard(partition)
