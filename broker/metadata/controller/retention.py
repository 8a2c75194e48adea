"""Generates the metadata records that retain a deleted topic, add transaction outcomes to it, and erase it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from odradek.broker.metadata.image import RETAINED_TOPIC_RESOURCE, MetadataImage, TopicImage
from odradek.broker.metadata.retained_topics import RetainedMarker, RetainedTopic, format_marker, format_retained_topic
from odradek.broker.metadata.snapshot import config_records
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS, REMOTE_LOG_METADATA
from odradek.config.constants import DELETED_TOPIC_RETENTION_KEY, LONG_MAX
from odradek.config.resolver import ConfigResolver
from odradek.config.views import apply_topic_overrides, build_log_config
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.types import TopicPartition

MAX_RETAINED_TOPICS = 1_000
MAX_EARLIER_DELETIONS: Final = 20
STRICT_RETENTION_DIVISOR: Final = 10
"""Strict retention lets records outlive retention.ms by a tenth."""
TRANSACTION_MARGIN_MS: Final = 60_000
"""A transaction that began this long after a deletion cannot have reached its logs, even with clock skew."""

FindLogStart = Callable[[TopicPartition, bytes], int | None]
"""Given a partition and its topic id, returns `PartitionLog.log_start_to_checkpoint` of its local log. Thread-safe."""


class RetentionPlanner:
    """Decides which deleted topics of an image are retained. It may be used in an executor."""

    def __init__(self, image: MetadataImage, resolver: ConfigResolver) -> None:
        self._image = image
        self._resolver = resolver
        self._inherited = build_log_config(resolver, {})
        self._period_ms: int = resolver.get(DELETED_TOPIC_RETENTION_KEY)
        self._retained_count = 0

    def get_period_ms(self, name: str) -> int:
        """Return how long a topic would be retained, or 0 if its deletion would be permanent."""
        return min(self._period_ms, self._get_max_age_ms(name))

    def _get_max_age_ms(self, name: str) -> int:
        config = apply_topic_overrides(self._inherited, self._resolver, self._image.topic_config(name), None)
        is_tiered = config.remote_storage_enable and not config.is_cache
        if is_tiered or config.mirror_name or name in INTERNAL_TOPICS or name == REMOTE_LOG_METADATA:
            return 0
        retention_ms = get_retention_limits(config).retention_ms
        if retention_ms is None or config.is_scheduled:  # a scheduled record ages from its delivery time
            return LONG_MAX
        return retention_ms // STRICT_RETENTION_DIVISOR if config.retention_strict else retention_ms

    def retain(
        self, topic: TopicImage, *, principal: str, host: str, now_ms: int, find_log_start: FindLogStart
    ) -> Iterable[object]:
        """Return the records that follow a topic's RemoveTopicRecord."""
        if not self.get_period_ms(topic.name) or self._retained_count == MAX_RETAINED_TOPICS:
            return ()
        self._retained_count += 1
        starts = (find_log_start(TopicPartition(topic.name, i), topic.topic_id) for i in range(len(topic.partitions)))
        retained = RetainedTopic(
            topic_id=topic.topic_id,
            name=topic.name,
            partition_count=len(topic.partitions),
            replication_factor=len(topic.partitions[0].replicas),
            leader_epoch=max(partition.leader_epoch for partition in topic.partitions),
            principal=principal,
            host=host,
            deleted_ms=now_ms,
            max_age_ms=self._get_max_age_ms(topic.name),
            configs=self._image.topic_config(topic.name),
            earlier_deletions=(),
            log_start_offsets={index: offset for index, offset in enumerate(starts) if offset},
            markers={},
        )
        if (previous := self._image.retained_topics.get(topic.topic_id)) is not None:
            deletions = previous.deletions[-MAX_EARLIER_DELETIONS:]
            retained = retained._replace(
                earlier_deletions=deletions,
                log_start_offsets={**previous.log_start_offsets, **retained.log_start_offsets},
                markers={key: each for key, each in previous.markers.items() if key[0] >= deletions[0].leader_epoch},
            )
        return config_records((RETAINED_TOPIC_RESOURCE, topic.topic_id.hex()), format_retained_topic(retained))


def plan_outcome(
    image: MetadataImage,
    producer_id: int,
    marker: RetainedMarker,
    partitions: Collection[TopicPartition],
    started_ms: int,
) -> list[object]:
    """Return the records that store a transaction's marker for the retained topics to which it may have written.

    A transaction names its topics, and a name may belong to a new topic by now. A producer has one transaction at a
    time, so only the first one that ends after the deletion can be open in the retained logs.
    """
    return [
        record
        for topic in image.retained_topics.values()
        if started_ms <= topic.deleted_ms + TRANSACTION_MARGIN_MS
        for name, leader_epoch, deleted_ms in topic.deletions
        if started_ms <= deleted_ms + TRANSACTION_MARGIN_MS
        and (leader_epoch, producer_id) not in topic.markers
        and any(tp.topic == name for tp in partitions)
        for record in config_records(
            (RETAINED_TOPIC_RESOURCE, topic.topic_id.hex()), [format_marker(leader_epoch, producer_id, marker)]
        )
    ]


def select_unchanged(image: MetadataImage, seen: MetadataImage, topic_ids: Iterable[bytes]) -> list[bytes]:
    """Return those retained topics of `seen` that were not erased, undeleted or deleted again before `image`."""
    return [
        topic_id
        for topic_id in topic_ids
        if (current := image.retained_topics.get(topic_id)) is not None
        and current.leader_epoch == seen.retained_topics[topic_id].leader_epoch
        and (topic_id in image.topics_by_id) == (topic_id in seen.topics_by_id)
    ]


def erase_records(image: MetadataImage, topic_ids: Iterable[bytes]) -> list[object]:
    """Return the records that remove retained topics."""
    resources = [(RETAINED_TOPIC_RESOURCE, topic_id.hex()) for topic_id in topic_ids]
    return [record for each in resources for record in config_records(each, dict.fromkeys(image.configs[each]).items())]
