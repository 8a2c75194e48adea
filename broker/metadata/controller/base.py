"""The metadata operations, independent of where their records are stored.

An operation is one metadata change, such as a CreateTopics request. A `plan_*` function validates it against an image
and generates its records. A subclass commits them and publishes the result: QuorumController to a local KRaft log, and
SharedController to the database of a cluster.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from types import NoneType
from typing import NamedTuple, TypeVar

from odradek.broker.metadata.controller.brokers import plan_unregister_broker
from odradek.broker.metadata.controller.configs import AlterConfigResult, ResourceChange, plan_alter_configs
from odradek.broker.metadata.controller.directories import DirectoryAssignments
from odradek.broker.metadata.controller.partitions import CreatePartitionsResult, NewPartitions, plan_create_partitions
from odradek.broker.metadata.controller.producer_ids import ProducerIdBlock, plan_allocate_block
from odradek.broker.metadata.controller.reassignments import Reassignment, plan_reassignments
from odradek.broker.metadata.controller.result import (
    ChargeMutationQuota,
    ControllerResult,
    charge_mutations,
    unlimited_quota,
)
from odradek.broker.metadata.controller.retention import RetentionPlanner, select_unchanged
from odradek.broker.metadata.controller.topics import (
    CreateTopicResult,
    DeleteTopicResult,
    DeletionAccess,
    NewTopic,
    TopicControlContext,
    TopicToDelete,
    internal_topic,
    plan_create_topics,
    plan_delete_topics,
    plan_undelete_topic,
)
from odradek.broker.metadata.controller.usage import UNLIMITED_BUDGET, CreateBudget, MetadataUsage
from odradek.broker.metadata.errors import (
    ControllerUnavailable,
    MetadataError,
    ThrottlingQuotaExceeded,
    TopicAlreadyExists,
    TopicDeletionDisabled,
    TopicIdNotFound,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.log import Voter
from odradek.broker.metadata.publishers import MetadataPublisher, MetadataPublishers, PrePublishHook
from odradek.broker.metadata.topic_names import protected_topics
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.protocol.uuids import random_uuid
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

R = TypeVar("R")
Planner = Callable[[MetadataImage, TopicControlContext], ControllerResult[R]]
GrowthPlanner = Callable[[MetadataImage, TopicControlContext, CreateBudget], ControllerResult[R]]

MAX_INLINE_OPERATION_SIZE = 200
"""Operations with more entries or records use an executor."""
COPIED_RESOURCES_PER_ENTRY = 100
"""An operation copies the image's mappings of topics and configs. This many of their items count as one entry."""
_CONFIG_CHARACTERS_PER_ENTRY = 100

SLOTS = 16
LARGE_SLOTS = 2
"""How many small and large operations of clients may be pending. Further ones wait for their principal's turn."""
SLOT_TIMEOUT_S = 60.0
AUTO_CREATE_WARNING_INTERVAL_NS = 10_000_000_000
MIN_RECORDS_BETWEEN_SNAPSHOTS = 10_000
"""The record count triggers a snapshot only after at least this many new records. Fewer replay quickly anyway."""


class PartitionProblem(NamedTuple):
    """Why a partition that has a leader is offline, or else accepts no writes."""

    message: str
    is_offline: bool


class Controller(ABC):
    """Changes the cluster metadata and publishes the changes.

    Operations return after their changes are committed and published. They raise ControllerClosed if the controller has
    stopped or cannot reach its log, and PolicyViolation if their records do not fit in one batch.

    Args:
        run_in_executor: Runs blocking I/O and large operations.
        tasks: Owns the background tasks and receives their failures.
        limits: Provides the state budget.

    Attributes:
        image: The committed metadata, which is visible to the rest of the broker.
        get_image: Returns `image`. Unlike a method, it lets compiled handlers avoid the interpreter.
        damaged_partitions: The partitions that got no leader at startup, because their logs could not be loaded.
    """

    def __init__(
        self,
        *,
        topic_policy: TopicControlContext,
        clock: Clock,
        rng: Rng,
        run_in_executor: RunInExecutor,
        tasks: TaskOwner,
        limits: ResourceLimits | None,
    ) -> None:
        self._usage = MetadataUsage((limits or ResourceLimits()).state)
        self._slots = FairSemaphore(SLOTS)
        self._large_slots = FairSemaphore(LARGE_SLOTS)
        self._topic_policy = topic_policy
        self._protected_topics = protected_topics(topic_policy.broker_config)
        self._clock = clock
        self._rng = rng
        self._run_in_executor = run_in_executor
        self._tasks = tasks
        self._node_id = topic_policy.broker_config.node_id
        self._publishers = MetadataPublishers()
        self._publishers.subscribe(self._usage.on_metadata_update)
        self._failure: BaseException | None = None
        self._started = False
        self._auto_create_log = LogRateLimiter(AUTO_CREATE_WARNING_INTERVAL_NS)
        self.image = MetadataImage("")
        self.get_image: Callable[[], MetadataImage] = partial(getattr, self, "image")
        self.damaged_partitions: frozenset[TopicPartition] = frozenset()

    @property
    @abstractmethod
    def epoch(self) -> int:
        """The current quorum epoch."""

    @property
    @abstractmethod
    def voter(self) -> Voter:
        """This node, which reports itself as the quorum's only voter."""

    @property
    def is_available(self) -> bool:
        """False while operations are expected to time out."""
        return True

    @abstractmethod
    async def refresh(self) -> None:
        """Wait briefly for the changes that other brokers have committed. Never raises."""

    def find_partition_problem(self, tp: TopicPartition, leader_id: int) -> PartitionProblem | None:
        """Return the problem that a partition's leader has reported and that the metadata does not show, if any."""
        return None

    async def execute_move(self, planner: Callable[[MetadataImage], ControllerResult[R]], *, size: int) -> R:
        """Like `execute`, for an operation that may replace working leaders.

        Raises:
            EligibleLeadersNotAvailable: A moved partition would be unavailable, so nothing was changed.
        """
        return await self.execute(planner, size=size)

    @abstractmethod
    def run_maintenance(self) -> None:
        """Start a snapshot in the background if one is due."""

    @abstractmethod
    async def close(self) -> None:
        """Stop the controller. Later operations raise ControllerClosed."""

    @abstractmethod
    async def assign_directories(self, directories: DirectoryAssignments) -> None:
        """Report the log directories of this broker's replicas."""

    def subscribe(self, publisher: MetadataPublisher, pre_publish_hook: PrePublishHook | None = None) -> None:
        """Register a publisher. Must be called before `start`, which publishes the initial image.

        Args:
            publisher: Called with each committed delta and image.
            pre_publish_hook: Awaited before each delta is published, except the initial one.
        """
        assert not self._started, "subscribe before start"
        self._publishers.subscribe(publisher, pre_publish_hook)

    async def create_topics(
        self,
        topics: Sequence[NewTopic],
        *,
        validate_only: bool = False,
        charge_quota: ChargeMutationQuota = unlimited_quota,
        principal: str = "",
    ) -> list[CreateTopicResult]:
        """Create topics.

        Args:
            charge_quota: Charges the new partitions to the client's mutation quota.
            principal: The client's principal, unless the broker itself needs the change.

        Returns:
            One result per distinct name, in request order.
        """
        if not topics:
            return []
        default_count = self._topic_policy.broker_config.num_partitions
        with charge_mutations(charge_quota) as plan_within_quota:
            return await self.execute_growth(
                principal,
                lambda image, policy, create_budget: plan_within_quota(
                    lambda charge: plan_create_topics(
                        image, topics, policy, self._new_topic_id, charge, create_budget()
                    )
                ),
                validate_only=validate_only,
                size=sum(
                    max(t.num_partitions, default_count)
                    + len(t.assignments)
                    + _count_config_entries(value for _, value in t.configs)
                    for t in topics[: MAX_INLINE_OPERATION_SIZE + 1]
                ),
            )

    async def delete_topics(
        self,
        topics: Sequence[TopicToDelete],
        *,
        access: DeletionAccess | None = None,
        charge_quota: ChargeMutationQuota = unlimited_quota,
        principal: str = "",
        host: str = "",
    ) -> list[DeleteTopicResult]:
        """Delete topics, and retain those that can be undeleted.

        Args:
            topics: The topics, each identified by name or id.
            access: The client's access to those topics, or None if it may delete every topic.
            charge_quota: Charges the deleted partitions to the client's mutation quota.
            principal: The client's principal, unless the broker itself needs the change.
            host: The client's address.

        Returns:
            One result per distinct entry.

        Raises:
            TopicDeletionDisabled: `delete.topic.enable` is false.
        """
        if not self._topic_policy.broker_config.delete_topic_enable:
            raise TopicDeletionDisabled("Topic deletion is disabled.")
        size = len(topics)
        if access is not None and not access.deletable:  # only errors can result, so the log is not needed
            plan = await self._plan(lambda image, _: plan_delete_topics(image, topics, access=access), self.image, size)
            return plan.result
        for name, topic_id in topics[:MAX_INLINE_OPERATION_SIZE]:
            topic = self.image.topics_by_name.get(name or "") or self.image.topics_by_id.get(topic_id)
            if topic is not None and (access is None or topic.name in access.deletable):
                size += len(topic.partitions)

        def plan_deletion(
            image: MetadataImage, policy: TopicControlContext, charge: ChargeMutationQuota
        ) -> ControllerResult[list[DeleteTopicResult]]:
            retain = partial(
                RetentionPlanner(image, policy.resolver(image)).retain,
                principal=principal,
                host=host,
                now_ms=self._clock.now_ms(),
                find_log_start=policy.find_log_start,
            )
            return plan_delete_topics(image, topics, charge, access, self._protected_topics, retain)

        with charge_mutations(charge_quota) as plan_within_quota:
            return await self._execute_in_turn(
                principal,
                lambda image, policy: plan_within_quota(partial(plan_deletion, image, policy)),
                validate_only=False,
                size=size,
            )

    async def undelete_topic(self, topic_id: bytes, name: str, *, seen: MetadataImage, principal: str) -> None:
        """Create a retained topic again, under a `name` that is free.

        Args:
            seen: The image in which the caller has found the topic's data complete.

        Raises:
            MetadataError: The topic has changed since then, or the name or the budget does not allow it.
        """

        def plan(image: MetadataImage, policy: TopicControlContext, budget: CreateBudget) -> ControllerResult[None]:
            if not select_unchanged(image, seen, [topic_id]):
                raise TopicIdNotFound("The topic has been erased or undeleted in the meantime.")
            return plan_undelete_topic(image, image.retained_topics[topic_id], name, policy, budget())

        size = seen.retained_topics[topic_id].partition_count
        await self.execute_growth(principal, plan, validate_only=False, size=size)

    async def create_partitions(
        self,
        topics: Sequence[NewPartitions],
        *,
        validate_only: bool = False,
        charge_quota: ChargeMutationQuota = unlimited_quota,
        principal: str = "",
    ) -> list[CreatePartitionsResult]:
        """Add partitions to existing topics.

        Args:
            charge_quota: Charges the new partitions to the client's mutation quota.
            principal: The client's principal, unless the broker itself needs the change.

        Returns:
            One result per distinct name, in request order.
        """
        if not topics:
            return []
        with charge_mutations(charge_quota) as plan_within_quota:
            return await self.execute_growth(
                principal,
                lambda image, policy, create_budget: plan_within_quota(
                    lambda charge: plan_create_partitions(
                        image,
                        topics,
                        policy.cordoned_brokers(image),
                        charge,
                        self._protected_topics,
                        policy.replicas,
                        create_budget(),
                    )
                ),
                validate_only=validate_only,
                size=sum(max(1, count) for _, count, _ in topics),
            )

    async def alter_partition_reassignments(
        self, targets: Sequence[Reassignment], *, allow_replication_factor_change: bool
    ) -> list[MetadataError | None]:
        """Reassign partitions. The reassignments are complete on return.

        Args:
            allow_replication_factor_change: Whether the replica count may change (KIP-860).

        Returns:
            An error or None per target, in request order.
        """
        await self.refresh()  # another broker may just have been cordoned
        cordoned_brokers = self._topic_policy.cordoned_brokers(self.image)
        return await self.execute_move(
            lambda image: plan_reassignments(
                image,
                targets,
                allow_replication_factor_change=allow_replication_factor_change,
                policy=self._topic_policy.replicas,
                cordoned_brokers=cordoned_brokers,
            ),
            size=len(targets),
        )

    async def unregister_broker(self, broker_id: int) -> None:
        """Remove a stopped broker. Raises like `plan_unregister_broker`."""
        is_shared = self._topic_policy.replicas.is_storage_shared
        await self.execute(
            lambda image: plan_unregister_broker(image, broker_id, self.voter.node_id, is_storage_shared=is_shared)
        )

    async def alter_configs(
        self, entries: Sequence[ResourceChange], *, validate_only: bool = False, principal: str = ""
    ) -> list[AlterConfigResult]:
        """Alter dynamic configs.

        Args:
            principal: The client's principal, unless the broker itself needs the change.

        Returns:
            One result per entry, in request order.
        """
        if not entries:
            return []
        size = len(entries) + _count_config_entries(change.value for entry in entries for change in entry.changes)
        stored = (self.image.configs.get(entry.resource, {}) for entry in entries[:MAX_INLINE_OPERATION_SIZE])
        size += _count_config_entries(value for configs in stored for value in configs.values())  # validated again
        return await self.execute_growth(
            principal,
            lambda image, policy, create_budget: plan_alter_configs(
                image,
                entries,
                policy.resolver(image),
                self._node_id,
                self._protected_topics,
                create_budget(),
            ),
            validate_only=validate_only,
            size=size,
        )

    async def auto_create_topics(
        self, names: Iterable[str], charge_quota: ChargeMutationQuota = unlimited_quota, principal: str = ""
    ) -> list[CreateTopicResult]:
        """Create missing topics with the broker defaults, or with the fixed configs of an internal topic.

        If several callers request the same topic, the first creates it and all wait for the commit.

        Args:
            names: Topic names. Existing topics are skipped.
            charge_quota: Charges the new partitions to the client's mutation quota.
            principal: The client's principal, unless the broker itself needs the change.

        Returns:
            One result per missing topic.
        """
        missing = [
            internal_topic(name, self._topic_policy) or NewTopic(name)
            for name in dict.fromkeys(names)
            if name not in self.image.topics_by_name
        ]
        results = await self.create_topics(missing, charge_quota=charge_quota, principal=principal)
        failed = [
            result
            for result in results
            if not isinstance(result.error, (NoneType, ThrottlingQuotaExceeded, TopicAlreadyExists))
        ]
        if failed and self._auto_create_log.allow(self._clock.monotonic_ns()):
            # Clients only see an unknown topic, so the log is the only place that has the cause.
            config = self._topic_policy.broker_config
            logger.warning(
                "cannot auto-create topic topic=%s default.replication.factor=%d num.partitions=%d reason=%s",
                failed[0].name,
                config.default_replication_factor,
                config.num_partitions,
                failed[0].error,
            )
        return results

    async def allocate_producer_ids(self) -> ProducerIdBlock:
        """Allocate and return a block of producer ids that have never been used."""
        return await self.execute(lambda image: plan_allocate_block(image, self._node_id))

    async def execute(
        self, planner: Callable[[MetadataImage], ControllerResult[R]], *, validate_only: bool = False, size: int = 0
    ) -> R:
        """Run an arbitrary operation.

        Args:
            planner: Computes the records and result from the latest image, possibly more than once. Its exceptions
                propagate.
            validate_only: Discard the records.
            size: The number of entries to plan. If it is large, `planner` runs in an executor.

        Returns:
            The planner's result.
        """
        return await self._execute_in_turn("", lambda image, _: planner(image), validate_only=validate_only, size=size)

    async def execute_growth(self, principal: str, planner: GrowthPlanner[R], *, validate_only: bool, size: int) -> R:
        """Like `execute`, for an operation that adds topics, partitions or configs within the state budget.

        Args:
            principal: Empty if the broker itself needs the change, which is then never rejected.
        """

        async def execute(plan: Planner[R]) -> R:
            return await self._execute_in_turn(principal, plan, validate_only=validate_only, size=size)

        if not principal:
            return await execute(lambda image, policy: planner(image, policy, lambda: UNLIMITED_BUDGET))
        return await self._usage.execute(planner, execute, principal, validate_only=validate_only)

    async def _execute_in_turn(self, principal: str, planner: Planner[R], *, validate_only: bool, size: int) -> R:
        """Like `_execute`, whose queue is first in, first out. A principal may have only a few operations in it."""
        with ExitStack() as held:
            if principal:
                size += (len(self.image.topics_by_id) + len(self.image.configs)) // COPIED_RESOURCES_PER_ENTRY
                slots = self._slots if size <= MAX_INLINE_OPERATION_SIZE else self._large_slots
                must_wait = not slots.try_acquire(principal)
                if must_wait:
                    try:
                        async with timeout(SLOT_TIMEOUT_S):
                            await slots.acquire(principal)
                    except TimeoutError:
                        raise ControllerUnavailable("Too many metadata changes are pending.") from None
                held.callback(slots.release, principal)
                if must_wait and not self.is_available:  # otherwise the waiters would time out one after another
                    raise ControllerUnavailable("The metadata database is unavailable.")
            return await self._execute(planner, validate_only=validate_only, size=size, held=held)

    @abstractmethod
    async def _execute(self, planner: Planner[R], *, validate_only: bool, size: int, held: ExitStack) -> R:
        """Plan an operation from the latest metadata, and return once its records are committed and published.

        `held` releases the operation's slot. An operation that stays queued without its caller must take it over.
        """

    async def _plan(self, planner: Planner[R], image: MetadataImage, size: int) -> ControllerResult[R]:
        policy = self._topic_policy
        if size <= MAX_INLINE_OPERATION_SIZE:
            return planner(image, policy)
        resolver, accepts_replicas = policy.resolver(image), policy.accepts_replicas(image)  # not thread-safe
        policy = policy._replace(resolver=lambda _: resolver, accepts_replicas=lambda _: accepts_replicas)
        return await self._run_in_executor(partial(planner, image, policy))

    def _new_topic_id(self) -> bytes:
        return random_uuid(self._rng.random_bytes)


def _count_config_entries(values: Iterable[str | None]) -> int:
    """Estimate the operation size of config values. A long value, such as a list, counts as several entries."""
    return sum(
        1 + len(value or "") // _CONFIG_CHARACTERS_PER_ENTRY for value in islice(values, MAX_INLINE_OPERATION_SIZE + 1)
    )


def estimate_record_count(image: MetadataImage) -> int:
    """Estimate the number of records in a snapshot of the image."""
    return len(image.topics_by_id) + sum(len(topic.partitions) for topic in image.topics_by_id.values())
