"""Storage and expiration of the committed offsets in one shard (partition of `__consumer_offsets`).

Offsets are indexed by group, topic and partition. An offset committed in a transaction is "pending" until the
transaction marker arrives, and is stored separately by producer id. When the transaction commits, a pending offset
replaces the existing one only if the pending offset's record is later in the log.

Only the `replay` methods change state. They are called for each record that is loaded from the log or written to it.

Mirrors Kafka's OffsetMetadataManager.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from sys import getsizeof
from typing import Final

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupState
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.records import NO_TIMESTAMP, CommittedOffset, OffsetKey, offset_tombstone
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.metadata.image import MetadataImage
from odradek.protocol.uuids import ZERO_UUID

logger = logging.getLogger(__name__)

OFFSET_BYTES: Final = 250
TOPIC_BYTES: Final = 450
"""The estimated memory for each topic of a group, excluding its name and offsets."""
SHORT_METADATA_BYTES: Final = 113
"""Metadata of up to 64 ASCII characters counts as this size, so that ordinary commits continue at the limit."""
NO_OFFSET: Final = -1

PartitionOffsets = dict[int, CommittedOffset]
TopicOffsets = dict[str, PartitionOffsets]

_EMPTY_TOPICS: Final[TopicOffsets] = {}


class OffsetMetadataManager:
    """Stores the committed and pending offsets of one shard."""

    def __init__(self) -> None:
        # Modified only during replay.
        self._offsets_by_group: dict[str, TopicOffsets] = {}
        self._pending_by_producer: dict[int, dict[OffsetKey, CommittedOffset]] = {}
        self._pending_counts: dict[OffsetKey, int] = {}  # how many producers have a pending offset for each key
        self._open_transactions_by_group: dict[str, set[int]] = {}

    # -- reading ----------------------------------------------------------------------------------------------------

    def has_offsets(self, group_id: str) -> bool:
        """Return whether the group has committed or pending offsets."""
        return group_id in self._offsets_by_group or group_id in self._open_transactions_by_group

    def has_open_transactions(self, group_id: str) -> bool:
        """Return whether the group has offset commits in an open transaction."""
        return group_id in self._open_transactions_by_group

    def group_ids(self) -> list[str]:
        """Return the ids of all groups with committed offsets."""
        return list(self._offsets_by_group)

    def get_group_offsets(self, group_id: str) -> Mapping[str, Mapping[int, CommittedOffset]]:
        """Return a group's committed offsets by topic and partition; empty for an unknown group.

        Args:
            group_id: The group to read. Its pending transactional commits are not included.
        """
        return self._offsets_by_group.get(group_id, _EMPTY_TOPICS)

    def is_pending(self, key: OffsetKey) -> bool:
        """Return whether the partition has a pending transactional commit."""
        return key in self._pending_counts

    def get_pending(self, producer_id: int) -> Mapping[OffsetKey, CommittedOffset]:
        """Return the offsets in a producer's open transaction."""
        return self._pending_by_producer.get(producer_id) or {}

    def get(self, group_id: str, topic: str, partition: int, topic_id: bytes = ZERO_UUID) -> CommittedOffset | None:
        """Return a committed offset, or None if there is none or it belongs to another topic with the same name."""
        partitions = self._offsets_by_group.get(group_id, _EMPTY_TOPICS).get(topic)
        return None if partitions is None else _filter_by_topic_id(partitions.get(partition), topic_id)

    def list_effective(self) -> Iterator[tuple[OffsetKey, CommittedOffset, int]]:
        """Yield the committed offsets with -1, then the pending ones that may replace them with their producer ids.

        The offsets of each key are in log order. The shard must not change between two items.
        """
        for group_id, topics in self._offsets_by_group.items():
            for topic, partitions in topics.items():
                for partition, committed in partitions.items():
                    yield OffsetKey(group_id, topic, partition), committed, -1
        pending: dict[int, tuple[OffsetKey, CommittedOffset, int]] = {}
        for producer_id, offsets in self._pending_by_producer.items():
            for key, offset in offsets.items():
                existing = self.get(key.group_id, key.topic, key.partition)
                if existing is None or offset.record_offset > existing.record_offset:
                    pending[offset.record_offset] = key, offset, producer_id
        for record_offset in sorted(pending):
            yield pending[record_offset]

    # -- memory estimates --

    def estimate_growth(self, key: OffsetKey, metadata: str, is_first_of_topic: bool) -> int:
        """Return the bytes that a commit would add, or 0."""
        group_id, topic, partition = key
        partitions = self._offsets_by_group.get(group_id, _EMPTY_TOPICS).get(topic)
        if partitions is None:
            return _offset_bytes(metadata) + (TOPIC_BYTES + len(topic) if is_first_of_topic else 0)
        if partition not in partitions:
            return _offset_bytes(metadata)
        return max(0, _offset_bytes(metadata) - _offset_bytes(partitions[partition].metadata)) if metadata else 0

    def measure_committed(self) -> Iterator[tuple[str, int]]:
        """Yield group ids with the memory of their offsets, including the growth when their transactions commit."""
        for group_id, topics in self._offsets_by_group.copy().items():
            for topic, partitions in topics.copy().items():
                size = sum(_offset_bytes(committed.metadata) for committed in partitions.values())
                yield group_id, TOPIC_BYTES + len(topic) + size
        for pending in list(self._pending_by_producer.values()):
            previous_topic = ""
            for key, offset in pending.copy().items():
                yield key.group_id, self.estimate_growth(key, offset.metadata, key.topic != previous_topic)
                previous_topic = key.topic

    def measure_pending(self) -> Iterator[tuple[str, int]]:
        """Yield group ids with the memory of their pending offsets."""
        for pending in list(self._pending_by_producer.values()):
            for key, offset in pending.copy().items():
                yield key.group_id, pending_offset_bytes(key.group_id, offset.metadata)

    # -- deleting ---------------------------------------------------------------------------------------------------

    def tombstones_for_group(self, group_id: str) -> Iterator[CoordinatorRecord]:
        """Yield tombstones for all of a group's offsets, including pending ones."""
        for key in self._offset_keys(group_id):
            yield offset_tombstone(key)

    def tombstones_for_topics(self, topic_ids: dict[str, bytes]) -> Iterator[CoordinatorRecord]:
        """Yield tombstones for the offsets of these topics in all groups, but not for those of a recreated topic."""
        for group_id, group_offsets in self._offsets_by_group.copy().items():
            if group_id not in self._open_transactions_by_group:
                for topic in sorted(topic_ids.keys() & group_offsets.keys()):
                    for partition, committed in group_offsets[topic].copy().items():
                        if _filter_by_topic_id(committed, topic_ids[topic]) is not None:
                            yield offset_tombstone(OffsetKey(group_id, topic, partition))
        for group_id in self._open_transactions_by_group:
            for key in self._offset_keys(group_id):
                if key.topic in topic_ids and not self._has_offset_of_other_topic(key, topic_ids[key.topic]):
                    yield offset_tombstone(key)

    def _has_offset_of_other_topic(self, key: OffsetKey, topic_id: bytes) -> bool:
        """Return whether a committed or pending offset of a key belongs to another topic with the same name."""
        producer_ids = self._open_transactions_by_group[key.group_id]
        offsets = [self._pending_by_producer[producer_id].get(key) for producer_id in producer_ids]
        offsets.append(self.get(key.group_id, key.topic, key.partition))
        return any(each is not None and _filter_by_topic_id(each, topic_id) is None for each in offsets)

    def tombstones_for_missing_topics(self, image: MetadataImage) -> Iterator[CoordinatorRecord]:
        """Yield tombstones for the committed offsets of topics that are not in the image, or have been recreated."""
        logged_topics: set[str] = set()
        for group_id, group_offsets in self._offsets_by_group.copy().items():
            for name, partitions in group_offsets.copy().items():
                topic = image.topics_by_name.get(name)
                for partition, committed in partitions.copy().items():
                    if topic is not None and _filter_by_topic_id(committed, topic.topic_id) is not None:
                        continue
                    if committed.topic_id in image.retained_topics:
                        continue  # `RetainedOffsets` moves it
                    key = OffsetKey(group_id, name, partition)
                    if topic is not None and self.is_pending(key):
                        continue  # a tombstone would also delete that commit, which may belong to the recreated topic
                    if name not in logged_topics:
                        logged_topics.add(name)
                        logger.info("deleting committed offsets of a missing or recreated topic topic=%s", name)
                    yield offset_tombstone(key)

    def _offset_keys(self, group_id: str) -> list[OffsetKey]:
        keys = {
            OffsetKey(group_id, topic, partition): None
            for topic, partitions in self._offsets_by_group.get(group_id, _EMPTY_TOPICS).items()
            for partition in partitions
        }
        for producer_id in self._open_transactions_by_group.get(group_id, ()):
            keys.update((key, None) for key in self._pending_by_producer[producer_id] if key.group_id == group_id)
        return list(keys)

    # -- replay -----------------------------------------------------------------------------------------------------

    def replay(self, key: OffsetKey, committed: CommittedOffset | None, producer_id: int) -> None:
        """Apply an offset commit record or its tombstone.

        Args:
            committed: The offset, or None for a tombstone, which also removes the key's pending transactional offsets.
            producer_id: The producer whose transaction must commit before the offset takes effect, or -1.
        """
        if committed is None:
            self._remove(key)
            if self._pending_counts.pop(key, 0):
                for open_producer_id in self._open_transactions_by_group[key.group_id]:
                    self._pending_by_producer[open_producer_id].pop(key, None)
        elif producer_id >= 0:
            pending = self._pending_by_producer.setdefault(producer_id, {})
            if key not in pending:
                self._pending_counts[key] = self._pending_counts.get(key, 0) + 1
            pending[key] = committed
            self._open_transactions_by_group.setdefault(key.group_id, set()).add(producer_id)
        else:
            group_id, topic, partition = key
            try:
                self._offsets_by_group[group_id][topic][partition] = committed
            except KeyError:
                self._put(key, committed)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Apply a transaction's marker to its pending commits."""
        pending = self._pending_by_producer.pop(producer_id, None)
        if pending is None:
            return
        for group_id in [
            g for g, producer_ids in self._open_transactions_by_group.items() if producer_id in producer_ids
        ]:
            self._open_transactions_by_group[group_id].discard(producer_id)
            if not self._open_transactions_by_group[group_id]:
                del self._open_transactions_by_group[group_id]
        for key, committed in pending.items():
            if other_count := self._pending_counts.pop(key) - 1:
                self._pending_counts[key] = other_count
            existing = self.get(key.group_id, key.topic, key.partition)
            if is_commit and (existing is None or committed.record_offset > existing.record_offset):
                self._put(key, committed)

    def _put(self, key: OffsetKey, committed: CommittedOffset) -> None:
        self._offsets_by_group.setdefault(key.group_id, {}).setdefault(key.topic, {})[key.partition] = committed

    def _remove(self, key: OffsetKey) -> None:
        topics = self._offsets_by_group.get(key.group_id)
        if topics is None or key.topic not in topics:
            return
        partitions = topics[key.topic]
        partitions.pop(key.partition, None)
        if not partitions:
            del topics[key.topic]
            if not topics:
                del self._offsets_by_group[key.group_id]


def _offset_bytes(metadata: str) -> int:
    return OFFSET_BYTES + (max(getsizeof(metadata), SHORT_METADATA_BYTES) if metadata else 0)


def pending_offset_bytes(group_id: str, metadata: str) -> int:
    """Estimate the memory of an offset in an open transaction, including its key."""
    return TOPIC_BYTES + getsizeof(group_id) + _offset_bytes(metadata)


def _filter_by_topic_id(committed: CommittedOffset | None, topic_id: bytes) -> CommittedOffset | None:
    """Return the committed offset, or None if it belongs to another topic that had the same name."""
    if committed is None or ZERO_UUID in (committed.topic_id, topic_id) or committed.topic_id == topic_id:
        return committed
    return None


def may_expire_offsets(group: ClassicGroup | ConsumerGroup) -> bool:
    """Return whether offsets can expire in the group's current state."""
    if isinstance(group, ConsumerGroup):
        return True
    if group.protocol_type is None or group.is_empty:
        return True
    return (
        group.has_consumer_protocol_type
        and group.subscribed_topics is not None
        and group.state is ClassicGroupState.STABLE
    )


def is_offset_expired(
    group: ClassicGroup | ConsumerGroup, committed: CommittedOffset, *, now_ms: int, retention_ms: int
) -> bool:
    """Return whether a committed offset has exceeded its retention (KIP-211).

    An explicit expiration time (OffsetCommit v2 to v4) takes precedence. Otherwise, the retention period of an empty
    classic group starts when the group became empty. It starts at the commit timestamp for:

    - simple groups, which only store offsets and never had members;
    - topics that a stable group does not subscribe to;
    - KIP-848 groups, which do not record when they became empty;
    - offsets that a mirror has copied after the group became empty.

    All times are wall-clock times, so that they remain valid after a restart.

    Mirrors Kafka's ClassicGroup.offsetExpirationCondition and OffsetExpirationConditionImpl.
    """
    if committed.expire_timestamp_ms != NO_TIMESTAMP:
        return now_ms >= committed.expire_timestamp_ms
    retention_start_ms = committed.commit_timestamp_ms
    if isinstance(group, ClassicGroup) and group.protocol_type is not None and group.is_empty:
        retention_start_ms = (
            committed.commit_timestamp_ms if group.state_timestamp_ms is None else group.state_timestamp_ms
        )
        if committed.is_mirrored:
            retention_start_ms = max(retention_start_ms, committed.commit_timestamp_ms)
    return now_ms - retention_start_ms >= retention_ms


def expired_offsets(
    group: ClassicGroup | ConsumerGroup,
    offsets: OffsetMetadataManager,
    image: MetadataImage,
    *,
    now_ms: int,
    retention_ms: int,
) -> Iterator[OffsetKey]:
    """Yield a group's expired offsets, excluding subscribed topics, pending commits and those that a mirror follows."""
    if not may_expire_offsets(group):
        return
    for topic, partitions in offsets.get_group_offsets(group.group_id).items():
        if group.is_subscribed_to(topic) and not group.is_empty:
            continue
        for partition, committed in partitions.items():
            if is_offset_expired(group, committed, now_ms=now_ms, retention_ms=retention_ms):
                key = OffsetKey(group.group_id, topic, partition)
                is_mirrored = committed.is_mirrored and image.is_mirror_topic(topic)
                if not is_mirrored and not offsets.is_pending(key):
                    yield key
