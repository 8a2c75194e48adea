"""Base class for coordinators, which serve the internal topic partitions that this broker leads.

The in-memory state of each partition is called a shard. Group ids and transactional ids map to partitions by hash, so
the mapping depends on the partition count. The topic is created on first use. There is no coordinator state before
that, and deleting the topic discards all state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import chain
from typing import ClassVar, Generic, TypeVar

from odradek._compiled import mypyc_attr
from odradek.broker.coordinator.errors import CoordinatorLoadInProgress, CoordinatorNotAvailable
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorLog,
    CoordinatorResult,
    CoordinatorShard,
    TaskSpawner,
)
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator, leaders_if_changed, partition_for
from odradek.broker.coordinator.runtime.retries import submit_with_retries
from odradek.broker.coordinator.runtime.runtime import CoordinatorRuntime
from odradek.broker.coordinator.runtime.timers import TimerQueue, TimeSource
from odradek.broker.metadata.image import NO_LEADER, MetadataDelta, MetadataImage
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.state_budget import StateKind, StateSource

S = TypeVar("S", bound=CoordinatorShard)


@mypyc_attr(allow_interpreted_subclasses=True)
class Coordinator(ABC, Generic[S]):
    """Base class that loads and unloads shards as partition leadership changes.

    Args:
        log: Access to the internal topic.
        now_ms: Returns epoch milliseconds, for record timestamps.
        max_batch_bytes: Size limit when combining commands or splitting non-atomic writes.
    """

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
        max_batch_bytes: int,
        limits: ResourceLimits,
    ) -> None:
        self._limits = limits
        self._node_id = node_id
        self._log = log
        self._tasks = tasks
        self._now_ms = now_ms
        self._internal_topics = internal_topics
        self._timers = TimerQueue(time_source)
        self._runtime: CoordinatorRuntime[S] = CoordinatorRuntime(
            name=self.NAME,
            log=log,
            tasks=tasks,
            wall_clock_ms=now_ms,
            shard_factory=self._new_shard,
            on_loaded=self._on_shard_loaded,
            max_batch_bytes=max_batch_bytes,
            limits=limits,
        )
        self.stats = self._runtime.stats
        # Partition count of the internal topic, or 0 if it does not exist or the coordinator is closed.
        self._partition_count = 0
        self._leaders: list[int] = []  # by partition; set by on_metadata_update
        self._is_closed = False

    @abstractmethod
    def _new_shard(self, partition: int) -> S:
        """Create an empty shard for a partition."""

    @abstractmethod
    def _on_shard_loaded(self, partition: int, shard: S) -> None:
        """Called when a shard has become active, before it serves a request."""

    @abstractmethod
    def _start_periodic_tasks(self) -> None:
        """Start the periodic tasks. Called when the internal topic appears."""

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Load and unload shards after a metadata change."""
        if any(topic.name == self.TOPIC for topic in delta.deleted_topics):
            self._leaders = []
            self.update_leadership(0, ())
        leaders = leaders_if_changed(delta, image, self.TOPIC)
        if leaders is not None:
            self._leaders = leaders
            self.update_leadership(
                len(leaders), [partition for partition, leader in enumerate(leaders) if leader == self._node_id]
            )

    def update_leadership(self, partition_count: int, led_partitions: Collection[int]) -> None:
        """Load the partitions that this broker leads and unload all others.

        Pending requests on an unloaded partition fail with NOT_COORDINATOR.

        Args:
            partition_count: Partition count of the internal topic, or 0 if it does not exist.
        """
        if self._is_closed:
            return
        if partition_count and not self._partition_count:
            self._start_periodic_tasks()
        self._partition_count = partition_count
        self._runtime.set_partitions(led_partitions)

    def reload_stale_shards(self) -> None:
        """Fail the requests of the shards whose log is no longer current, and load these shards again."""
        self._runtime.reload_stale()

    def find_coordinator(self, key: str, suffix: str = "") -> int:
        """Return the broker that leads a key's partition.

        Args:
            key: Group id or transactional id.
            suffix: See `partition_for`.

        Returns:
            A node id, or NO_LEADER if the partition has no leader, the internal topic does not exist, or this broker's
            metadata may be outdated.
        """
        if not self._partition_count or not self._log.has_lease():
            return NO_LEADER
        partition = partition_for(key, self._partition_count, suffix)
        if partition in self._runtime:
            return self._node_id
        return self._leaders[partition] if self._leaders else NO_LEADER

    async def ensure_topic(self) -> bool:
        """Create the internal topic if necessary.

        Returns:
            True if the topic exists and the coordinator has seen its metadata.
        """
        exists = self._log.has_lease() and await self._internal_topics.ensure_exists(self.TOPIC)
        return exists and self._partition_count > 0

    def close(self) -> None:
        """Fail all pending requests and stop all timers."""
        self._is_closed, self._partition_count = True, 0
        self._runtime.unload_all()
        self._timers.close()

    def shards(self) -> list[S]:
        """Return the shards that have been loaded."""
        return self._runtime.active_shards()

    def _build_state_source(self, kind: StateKind, measure: Callable[[S], Iterator[tuple[str, int]]]) -> StateSource:
        """Return a source for the state budget that applies `measure` to each loaded shard."""
        return StateSource(kind, lambda: chain.from_iterable(map(measure, self.shards())))

    def _ensure_all_loaded(self) -> None:
        """Raise a retriable error unless a listing of all shards would be complete and current."""
        self._runtime.reload_stale()
        if self._is_closed or not self._log.has_lease():
            raise CoordinatorNotAvailable
        if self._runtime.is_loading:
            raise CoordinatorLoadInProgress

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
        return not self._partition_count and not self._is_closed and self._log.has_lease()

    def _submit_with_retries(self, partition: int, operation: Callable[[S], CoordinatorResult[None]]) -> None:
        """Submit an operation to a shard, which may still be loading, until it is written or the shard is unloaded."""
        submit_with_retries(partial(self._runtime.submit_when_loaded, partition), self._timers, operation)

    async def wait_for_writes(self) -> None:
        """Wait until the background operations that have been submitted so far are committed."""
        for partition in self._runtime.active_partitions():
            await self._runtime.execute(partition, lambda shard: CoordinatorResult(None))

    async def _submit_to_all_shards(self, operation: Callable[[S], CoordinatorResult[None]]) -> None:
        """Submit an operation (a function that returns records to write) to every active shard.

        Runs in time slices, because the operation may scan all of the shard's state.
        """
        async for partition in sliced(self._runtime.active_partitions()):
            self._runtime.submit(partition, operation)

    def _resolve_partition(self, key: str, missing_topic_error: Callable[[], Exception], suffix: str = "") -> int:
        """Return the partition for a key.

        Raises:
            CoordinatorNotAvailable: The coordinator is closed.
            Exception: The result of missing_topic_error(), if the internal topic does not exist.
        """
        if not self._partition_count:
            raise missing_topic_error() if self.is_internal_topic_missing else CoordinatorNotAvailable()
        return partition_for(key, self._partition_count, suffix)
