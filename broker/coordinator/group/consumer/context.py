"""Broker dependencies of the consumer group components."""

from __future__ import annotations

from collections.abc import Callable

from odradek.broker.coordinator.group.consumer.metadata_hash import TopicHashCache
from odradek.broker.coordinator.runtime.metrics import GroupCoordinatorMetrics
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.limits import ResourceLimits
from odradek.config.views import ConsumerGroupConfig, GroupCoordinatorConfig, PerGroupConfig
from odradek.protocol.errors import ErrorCode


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
        to_error_code: Callable[[BaseException], ErrorCode],
        limits: ResourceLimits | None = None,
    ) -> None:
        self.limits = limits or ResourceLimits()
        self.to_error_code = to_error_code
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

    def metadata_offset(self) -> int:
        """Return the offset of the last record in the current metadata image."""
        return self.image().end_offset - 1
