"""Base class for coordinators, which serve the internal topic partitions that this broker leads.

The in-memory state of each partition is called a shard. Group ids and transactional ids map to partitions by hash, so
the mapping depends on the partition count. The topic is created on first use. There is no coordinator state before
that, and deleting the topic discards all state.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection
from typing import ClassVar, Generic, TypeVar

from odradek.broker.coordinator.errors import CoordinatorNotAvailable
from odradek.broker.coordinator.runtime.interfaces import CoordinatorLog, CoordinatorResult, CoordinatorShard
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator, leaders_if_changed, partition_for
from odradek.broker.coordinator.runtime.runtime import CoordinatorRuntime, TaskSpawner
from odradek.broker.coordinator.runtime.timers import TimerQueue, TimeSource
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.protocol.errors import ErrorCode

S = TypeVar("S", bound=CoordinatorShard)


class Coordinator(ABC, Generic[S]):
    """Base class that loads and unloads shards as partition leadership changes."""

    NAME: ClassVar[str]
    TOPIC: ClassVar[str]

    def __init__(
        self,
        node_id: int,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        time_source: TimeSource,
        internal_topics: InternalTopicCreator,
        *,
        now_ms: Callable[[], int],
        to_error_code: Callable[[BaseException], ErrorCode],
        max_batch_bytes: int,
    ) -> None:
        self._node_id = node_id
        self._to_error_code = to_error_code
        self._tasks = tasks
        self._now_ms = now_ms
        self._internal_topics = internal_topics
        self._timers = TimerQueue(time_source)
        self._runtime: CoordinatorRuntime[S] = CoordinatorRuntime(
            name=self.NAME,
            log=log,
            tasks=tasks,
            wall_clock_ms=now_ms,
            monotonic_ms=time_source.now_ms,
            to_error_code=to_error_code,
            shard_factory=self._new_shard,
            max_batch_bytes=max_batch_bytes,
        )
        self.stats = self._runtime.stats
        # Partition count of the internal topic, or 0 if it does not exist. Set by update_leadership.
        self._partition_count = 0
        self._is_closed = False

    @abstractmethod
    def _new_shard(self, partition: int) -> S:
        """Create an empty shard for a partition."""

    @abstractmethod
    def _start_periodic_tasks(self) -> None:
        """Start the periodic tasks. Called when the internal topic appears."""

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Load and unload shards after a metadata change.

        Args:
            delta: Changes since the previous image.
            image: The new cluster metadata.
        """
        if any(topic.name == self.TOPIC for topic in delta.deleted_topics):
            self.update_leadership(0, ())
        leaders = leaders_if_changed(delta, image, self.TOPIC)
        if leaders is not None:
            self.update_leadership(
                len(leaders), [partition for partition, leader in enumerate(leaders) if leader == self._node_id]
            )

    def update_leadership(self, partition_count: int, led_partitions: Collection[int]) -> None:
        """Load the partitions that this broker leads and unload all others.

        Pending requests on an unloaded partition fail with NOT_COORDINATOR.

        Args:
            partition_count: Partition count of the internal topic, or 0 if it does not exist.
            led_partitions: Partitions that this broker leads.
        """
        if self._is_closed:
            return
        if partition_count and not self._partition_count:
            self._start_periodic_tasks()
        self._partition_count = partition_count
        self._runtime.set_partitions(led_partitions)

    def is_coordinator_for(self, key: str) -> bool:
        """Check whether this broker is the coordinator for a key.

        Args:
            key: Group id or transactional id.

        Returns:
            True if this broker leads the key's partition; False if not, or if the internal topic does not exist.
        """
        if self._is_closed or not self._partition_count:
            return False
        return partition_for(key, self._partition_count) in self._runtime

    async def ensure_topic(self) -> bool:
        """Create the internal topic if necessary.

        Returns:
            True if the topic exists and the coordinator has seen its metadata.
        """
        exists = await self._internal_topics.ensure_exists(self.TOPIC)
        return exists and self._partition_count > 0

    def close(self) -> None:
        """Fail all pending requests and stop all timers."""
        self._is_closed = True
        self._runtime.unload_all()
        self._timers.close()

    def shards(self) -> list[S]:
        """Return the shards that have been loaded."""
        return [self._runtime.get_shard(partition) for partition in self._runtime.active_partitions()]

    @property
    def is_loading(self) -> bool:
        """Whether any shard is still loading."""
        return self._runtime.is_loading

    def failed_partitions(self) -> list[int]:
        """Return the partitions of the internal topic that could not be loaded."""
        return self._runtime.failed_partitions()

    def reject_blocked_requests(self, is_blocked: Callable[[str, int], bool]) -> None:
        """Fail the requests that would otherwise accumulate while a disk accepts no writes.

        Args:
            is_blocked: Returns whether a topic partition is on such a disk.
        """
        self._runtime.reject_queued(lambda partition: is_blocked(self.TOPIC, partition))

    def count_partitions(self) -> Counter[str]:
        """Return the number of partitions in each `CoordinatorState`, keyed by the state's string value."""
        return self._runtime.count_by_state()

    @property
    def is_internal_topic_missing(self) -> bool:
        """Whether the coordinator is running but its internal topic does not exist."""
        return not self._partition_count and not self._is_closed

    async def _submit_to_all_shards(self, operation: Callable[[S], CoordinatorResult[None]]) -> None:
        """Submit an operation (a function that returns records to write) to every active shard.

        Yields to the event loop after each shard, because the operation may scan all of the shard's state.
        """
        for partition in self._runtime.active_partitions():
            self._runtime.submit(partition, operation)
            await asyncio.sleep(0)

    def _resolve_partition(self, key: str, missing_topic_error: Callable[[], Exception]) -> int:
        """Return the partition for a key.

        Raises:
            CoordinatorNotAvailable: The coordinator is closed.
            Exception: The result of missing_topic_error(), if the internal topic does not exist.
        """
        if self._is_closed:
            raise CoordinatorNotAvailable
        if not self._partition_count:
            raise missing_topic_error()
        return partition_for(key, self._partition_count)
