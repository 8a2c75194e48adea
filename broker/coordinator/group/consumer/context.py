"""Broker dependencies of the consumer group components."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from odradek.broker.coordinator.errors import CoordinatorNotAvailable
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer.metadata_hash import TopicHashCache
from odradek.broker.coordinator.runtime.metrics import GroupCoordinatorMetrics
from odradek.broker.coordinator.runtime.rebalance_log import Member
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.config.views import ConsumerGroupConfig, GroupCoordinatorConfig, PerGroupConfig
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

TASK_BYTES = 4_000
WARNING_INTERVAL_S = 10.0


class ConsumerGroupContext:
    """Config, metadata access, caches and metrics shared by the groups of all `__consumer_offsets` partitions."""

    def __init__(
        self,
        *,
        config: GroupCoordinatorConfig,
        image: Callable[[], MetadataImage],
        get_group_config: Callable[[str], PerGroupConfig],
        run_in_executor: RunInExecutor,
        now_ms: Callable[[], int],
        new_uuid: Callable[[], str],
        limits: ResourceLimits | None = None,
    ) -> None:
        self.limits = limits or ResourceLimits()
        self.classic_group_max_size = config.max_size
        self.config: ConsumerGroupConfig = config.consumer
        self.image = image
        self.get_group_config = get_group_config
        self.run_in_executor = run_in_executor
        self.now_ms = now_ms
        self.new_uuid = new_uuid
        self.topic_hashes = TopicHashCache()
        self.stats = GroupCoordinatorMetrics()
        # Metadata log offset of the latest image in which a topic was created or an ACL changed. Regexes that were
        # resolved against an earlier image must be resolved again.
        self.regex_refresh_offset = -1
        self._postponement_log = LogRateLimiter(WARNING_INTERVAL_S)

    @asynccontextmanager
    async def take_turn(self, tenant: str, size_bytes: int) -> AsyncIterator[None]:
        """Wait for one of the executor's threads, or raise CoordinatorNotAvailable if too much work is waiting.

        Args:
            tenant: The tenant whose request has caused the work.
            size_bytes: The memory of the inputs, which can outlive their group.
        """
        limit = self.limits.coordinator_queues
        size_bytes = min(TASK_BYTES + size_bytes, limit.maximum // 2)  # any task fits if nothing else is waiting
        if not limit.try_acquire(size_bytes, tenant):
            raise CoordinatorNotAvailable
        try:
            async with self.limits.coordinator_threads.hold(tenant):
                yield
        finally:
            limit.add(-size_bytes, tenant)

    def log_postponed_assignment(self, group_id: str, error: CoordinatorNotAvailable) -> None:
        """Warn that the state budget has rejected additional partitions of a group."""
        if self._postponement_log.allow(loop_time_s()):
            logger.warning("postponed the assignment of new partitions group=%.200r reason=%s", group_id, error)

    def record_rebalance(self, group_type: str, group_id: str, reason: str, member: Member | None = None) -> None:
        """Count the bump of a group epoch, and remember its reason and the member that caused it."""
        self.stats.rebalances[group_type] += 1
        self.stats.rebalance_log.add(group_id, self.now_ms(), reason, member)

    def record_departure(self, group: ConsumerGroup, reason: str, member: Member) -> None:
        """Like `record_rebalance`, for a `member` that is about to be removed from `group`."""
        self.stats.rebalances[group.group_type] += 1
        topics = group.subscribed_topics() if group.regex_counts else group.subscribed_topic_names
        self.stats.rebalance_log.add(group.group_id, self.now_ms(), reason, member, former_topics=topics)

    def record_member_update(
        self, group_type: str, group_id: str, member: ConsumerGroupMember, *, has_subscription_changed: bool
    ) -> None:
        """Record the epoch bump in a heartbeat of `member`, whose own epoch is not updated yet."""
        if member.epoch == 0:
            self.record_rebalance(group_type, group_id, "joined the group", member)
        elif has_subscription_changed:
            self.record_rebalance(group_type, group_id, "changed its subscription", member)
        else:
            self.record_rebalance(group_type, group_id, "the subscribed topics changed")

    def metadata_offset(self) -> int:
        """Return the offset of the last record in the current metadata image."""
        return self.image().end_offset - 1
