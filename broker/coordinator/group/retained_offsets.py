"""Keeps the committed offsets of deleted topics until they are undeleted or erased.

Committed offsets are keyed by topic name, which a new topic may take at any time. Those of a retained topic therefore
move to records that are keyed by topic id, and move back when it is undeleted. Each move writes the copy first, and
all moves are derived from the current state, so a repetition completes whatever a failure has interrupted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from odradek.broker.coordinator.group.offsets import OFFSET_BYTES, TOPIC_BYTES, OffsetMetadataManager
from odradek.broker.coordinator.group.records import (
    CommittedOffset,
    OffsetKey,
    offset_record,
    offset_tombstone,
    parse_offset_value,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.runtime.internal_topics import VERSION_SIZE, prefix_version
from odradek.broker.metadata.image import MetadataImage
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.stored.retained_offset import RetainedOffsetKey
from odradek.protocol.uuids import ZERO_UUID

RETAINED_OFFSET_TYPE: Final = RetainedOffsetKey.RECORD_TYPE


class RetainedOffsets:
    """The retained offsets of one shard. Only `replay` changes them.

    Args:
        offsets: The shard's other offsets.
    """

    def __init__(self, offsets: OffsetMetadataManager) -> None:
        self._offsets = offsets
        self.by_group: dict[str, dict[bytes, dict[int, CommittedOffset]]] = {}  # by topic id and partition

    def replay(self, record: CoordinatorRecord, offset: int) -> None:
        """Apply a retained offset record or its tombstone."""
        key = decode(RetainedOffsetKey, 0, record.key, VERSION_SIZE)
        topics = self.by_group.setdefault(key.group, {})
        partitions = topics.setdefault(key.topic_id, {})
        if record.value is None:
            partitions.pop(key.partition, None)
        else:
            partitions[key.partition] = parse_offset_value(record.value, record_offset=offset)
        if not partitions:
            del topics[key.topic_id]
        if not topics:
            del self.by_group[key.group]

    def measure(self) -> Iterator[tuple[str, int]]:
        """Yield group ids with the estimated memory of their retained offsets."""
        for group_id, topics in self.by_group.copy().items():
            yield group_id, sum(TOPIC_BYTES + OFFSET_BYTES * len(partitions) for partitions in topics.values())

    def awaits_restore(self, group_id: str, image: MetadataImage) -> bool:
        """Return whether a group's offsets in an undeleted topic have not moved back yet."""
        return any(topic_id in image.topics_by_id for topic_id in self.by_group.get(group_id, ()))

    def awaits_transaction(self, producer_id: int, image: MetadataImage) -> bool:
        """Return whether offsets could not be moved because they are pending in a producer's transaction."""
        return any(
            _is_displaced(key.topic, pending.topic_id, image) or pending.topic_id in self.by_group.get(key.group_id, ())
            for key, pending in self._offsets.get_pending(producer_id).items()
        )

    def tombstones_for_group(self, group_id: str) -> Iterator[CoordinatorRecord]:
        """Yield tombstones for a group's retained offsets."""
        for topic_id, partition, _ in self._list(group_id):
            yield _retained_record(group_id, topic_id, partition, None)

    def _list(self, group_id: str) -> list[tuple[bytes, int, CommittedOffset]]:
        topics = self.by_group.get(group_id, {})
        return [(topic_id, *entry) for topic_id, partitions in topics.items() for entry in partitions.items()]

    def retain(self, image: MetadataImage, deleted_ids: Mapping[str, bytes]) -> Iterator[CoordinatorRecord]:
        """Yield the records that move offsets away from the names that retained topics have left.

        Args:
            deleted_ids: By name, the topics that have just been deleted. An offset without a topic id belongs to them.
        """
        names = {deletion.name for topic in image.retained_topics.values() for deletion in topic.deletions}
        for group_id in self._offsets.group_ids():
            topics = self._offsets.get_group_offsets(group_id)
            for name in sorted(names & topics.keys()):
                for partition, committed in list(topics.get(name, {}).items()):
                    has_id = committed.topic_id != ZERO_UUID
                    topic_id = committed.topic_id if has_id else deleted_ids.get(name, ZERO_UUID)
                    if _is_displaced(name, topic_id, image):
                        key = OffsetKey(group_id, name, partition)
                        yield _retained_record(group_id, topic_id, partition, offset_record(key, committed).value)
                        if not self._offsets.is_pending(key):  # a tombstone would also delete the pending offset
                            yield offset_tombstone(key)

    def restore(self, image: MetadataImage) -> Iterator[CoordinatorRecord]:
        """Yield the records that move the offsets of undeleted topics back, and delete those of erased topics."""
        for group_id in list(self.by_group):
            for topic_id, partition, retained in self._list(group_id):
                if (topic := image.topics_by_id.get(topic_id)) is not None:
                    key = OffsetKey(group_id, topic.name, partition)
                    current = self._offsets.get(*key, topic_id)
                    if current is None or current.commit_timestamp_ms < retained.commit_timestamp_ms:
                        if self._offsets.is_pending(key):  # this record would take precedence over the pending one
                            continue
                        yield offset_record(key, retained)
                elif topic_id in image.retained_topics:
                    continue
                yield _retained_record(group_id, topic_id, partition, None)


def _is_displaced(name: str, topic_id: bytes, image: MetadataImage) -> bool:
    """Return whether a topic is retained, or has been undeleted under another name than `name`."""
    topic = image.topics_by_id.get(topic_id)
    return topic_id in image.retained_topics and (topic is None or topic.name != name)


def _retained_record(group_id: str, topic_id: bytes, partition: int, value: bytes | None) -> CoordinatorRecord:
    key = RetainedOffsetKey(group=group_id, topic_id=topic_id, partition=partition)
    return CoordinatorRecord(prefix_version(RETAINED_OFFSET_TYPE, encode_bytes(key, 0)), value)
