"""The state of a share group in the group coordinator.

The delivery state of the records is not part of it. The share coordinator stores that for each share-partition, and the
group only tracks which share-partitions have state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import ClassVar, NamedTuple, NoReturn

from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup, ConsumerGroupState
from odradek.broker.coordinator.group.consumer.member import merge_assignments
from odradek.broker.coordinator.group.consumer.metadata_hash import find_existing_topics
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.share.state import SharePartitionKey
from odradek.broker.metadata.image import MetadataImage

Partitions = Mapping[bytes, frozenset[int]]
"""Partition indexes by topic id."""


class StatePartitions(NamedTuple):
    """The share-partitions that have, or may have, state. Mirrors Kafka's ShareGroupStatePartitionMetadataInfo.

    Attributes:
        initializing: Initialization has been requested, and its outcome is unknown.
        initialized: These have state. Only they are assigned to members.
        deleting: Ids of the topics for which deletion has been requested, and its outcome is unknown.
    """

    initializing: Partitions = {}
    initialized: Partitions = {}
    deleting: frozenset[bytes] = frozenset()

    @property
    def topic_ids(self) -> frozenset[bytes]:
        """The topics in any of the three collections."""
        return self.deleting.union(self.initializing, self.initialized)

    @property
    def size_bytes(self) -> int:
        """The estimated memory. A partition counts once while it is initialized again, so a reset needs no memory."""
        partitions = merge_assignments((self.initializing, self.initialized))
        return ENTRY_BYTES * (3 * len(partitions) + sum(map(len, partitions.values())))


class ShareGroup(ConsumerGroup):
    """A share group: a KIP-848 group whose members may share partitions, never revoke them and commit no offsets."""

    protocol_type: ClassVar[str] = "share"
    group_type: ClassVar[str] = "share"

    def __init__(self, group_id: str) -> None:
        super().__init__(group_id)
        self.state_partitions = StatePartitions()
        # Not persisted. These spare most heartbeats a scan of all partitions.
        self.may_need_initialization = True
        self.may_have_unassigned_partitions = True

    @property
    def state(self) -> ConsumerGroupState:
        """Stable if the group has members, otherwise Empty."""
        return ConsumerGroupState.STABLE if self.members else ConsumerGroupState.EMPTY

    def validate_offset_commit(self, request: CommitRequest, is_transactional: bool) -> NoReturn:
        """Raise GroupIdNotFound."""
        raise GroupIdNotFound(self.group_id, f"Group {self.group_id} is not a consumer group.")

    def find_uninitialized_partitions(self, image: MetadataImage) -> Partitions:
        """Return the partitions of the subscribed topics that are not known to have state."""
        topics = image.topics_by_name
        subscribed = {
            topics[name].topic_id: frozenset(range(len(topics[name].partitions)))
            for name in find_existing_topics(self.subscribed_topic_names, topics)
        }
        return subtract(subscribed, self.state_partitions.initialized)

    def has_unassigned_partitions(self, image: MetadataImage) -> bool:
        """Return whether the target assignment lacks an initialized partition of a subscribed topic."""
        if self.may_have_unassigned_partitions:
            unassigned = subtract(
                self.state_partitions.initialized, merge_assignments(self.target_assignments.values())
            )
            topics = image.topics_by_id
            self.may_have_unassigned_partitions = any(
                topic_id in topics and self.is_subscribed_to(topics[topic_id].name) for topic_id in unassigned
            )
        return self.may_have_unassigned_partitions

    def initialized_keys(self) -> list[SharePartitionKey]:
        """Return the share-partitions that have state."""
        return to_keys(self.group_id, self.state_partitions.initialized)


def subtract(partitions: Partitions, removed: Partitions) -> Partitions:
    """Return the difference, without empty topics."""
    return {topic_id: rest for topic_id, each in partitions.items() if (rest := each - removed.get(topic_id, set()))}


def to_keys(group_id: str, partitions: Partitions) -> list[SharePartitionKey]:
    """List a group's share-partitions by topic and index."""
    return [
        SharePartitionKey(group_id, topic_id, index) for topic_id, each in partitions.items() for index in sorted(each)
    ]


def from_keys(keys: Iterable[SharePartitionKey]) -> Partitions:
    """Collect the share-partitions of one group by topic."""
    indexes: dict[bytes, list[int]] = {}
    for key in keys:
        indexes.setdefault(key.topic_id, []).append(key.partition)
    return {topic_id: frozenset(each) for topic_id, each in indexes.items()}
