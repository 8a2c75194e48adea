"""Serialization and replay of share group records in `__consumer_offsets`.

They correspond to the consumer group records, and Kafka requires their tombstones in the same order. One more record
lists the group's share-partitions.

Mirrors Kafka's GroupCoordinatorRecordHelpers and GroupMetadataManager.replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember, with_epoch, without_epochs
from odradek.broker.coordinator.group.consumer.records import build_record, build_tombstone, to_entries
from odradek.broker.coordinator.group.share.group import Partitions, ShareGroup, StatePartitions
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.metadata.image import MetadataImage
from odradek.protocol.stored import share_group as stored
from odradek.protocol.stored.coordinator import collect_record_types
from odradek.protocol.stored.framing import decode_key, decode_versioned

_VALUE_TYPES: dict[Any, Any] = dict(collect_record_types(stored).values())


def member_metadata_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's client details and subscription."""
    value = stored.ShareGroupMemberMetadataValue(
        rack_id=member.rack_id,
        client_id=member.client_id,
        client_host=member.client_host,
        subscribed_topic_names=sorted(member.topic_names),
    )
    return build_record(stored.ShareGroupMemberMetadataKey(group_id=group_id, member_id=member.member_id), value)


def group_epoch_record(group_id: str, epoch: int, metadata_hash: int) -> CoordinatorRecord:
    """Build the record for the group epoch and metadata hash."""
    value = stored.ShareGroupMetadataValue(epoch=epoch, metadata_hash=metadata_hash)
    return build_record(stored.ShareGroupMetadataKey(group_id=group_id), value)


def assignment_epoch_record(group_id: str, epoch: int, timestamp_ms: int) -> CoordinatorRecord:
    """Build the record for the target assignment epoch."""
    value = stored.ShareGroupTargetAssignmentMetadataValue(assignment_epoch=epoch, assignment_timestamp=timestamp_ms)
    return build_record(stored.ShareGroupTargetAssignmentMetadataKey(group_id=group_id), value)


def target_assignment_record(group_id: str, member_id: str, target: Partitions) -> CoordinatorRecord:
    """Build a member's target assignment record."""
    value = stored.ShareGroupTargetAssignmentMemberValue(topic_partitions=to_entries(stored.TopicPartition, target))
    return build_record(stored.ShareGroupTargetAssignmentMemberKey(group_id=group_id, member_id=member_id), value)


def current_assignment_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's epoch and current assignment."""
    value = stored.ShareGroupCurrentMemberAssignmentValue(
        member_epoch=member.epoch,
        previous_member_epoch=member.previous_epoch,
        state=member.state,
        assigned_partitions=to_entries(stored.TopicPartitions, without_epochs(member.assigned)),
    )
    return build_record(
        stored.ShareGroupCurrentMemberAssignmentKey(group_id=group_id, member_id=member.member_id), value
    )


def state_partitions_record(group_id: str, state: StatePartitions, image: MetadataImage) -> CoordinatorRecord:
    """Build the record that lists a group's share-partitions, omitting the topics that can no longer be undeleted."""
    topics = {
        topic_id: topic
        for topic_id in state.topic_ids
        if (topic := image.topics_by_id.get(topic_id) or image.retained_topics.get(topic_id))
    }

    def to_infos(partitions: Partitions) -> list[stored.TopicPartitionsInfo]:
        return [
            stored.TopicPartitionsInfo(topic_id=topic_id, topic_name=topics[topic_id].name, partitions=sorted(indexes))
            for topic_id, indexes in sorted(partitions.items())
            if topic_id in topics
        ]

    value = stored.ShareGroupStatePartitionMetadataValue(
        initializing_topics=to_infos(state.initializing),
        initialized_topics=to_infos(state.initialized),
        deleting_topics=[
            stored.TopicInfo(topic_id=topic_id, topic_name=topics[topic_id].name)
            for topic_id in sorted(state.deleting)
            if topic_id in topics
        ],
    )
    return build_record(stored.ShareGroupStatePartitionMetadataKey(group_id=group_id), value)


def member_tombstones(group_id: str, member_id: str) -> list[CoordinatorRecord]:
    """Return the tombstones for a member."""
    key_types = (
        stored.ShareGroupCurrentMemberAssignmentKey,
        stored.ShareGroupTargetAssignmentMemberKey,
        stored.ShareGroupMemberMetadataKey,
    )
    return [build_tombstone(key_type(group_id=group_id, member_id=member_id)) for key_type in key_types]


def group_tombstones(group_id: str) -> list[CoordinatorRecord]:
    """Return the tombstones for an empty group."""
    key_types = (
        stored.ShareGroupTargetAssignmentMetadataKey,
        stored.ShareGroupStatePartitionMetadataKey,
        stored.ShareGroupMetadataKey,
    )
    return [build_tombstone(key_type(group_id=group_id)) for key_type in key_types]


def replay(
    groups: dict[str, ShareGroup], record: CoordinatorRecord, on_member_removed: Callable[[str, str], None]
) -> None:
    """Apply a record. Compaction can leave records in any order, so each creates its group and member if necessary.

    Raises:
        ProtocolError: The record is malformed.
    """
    key = decode_key(record.key, _VALUE_TYPES)
    group = groups.get(key.group_id)
    if record.value is not None:
        value = decode_versioned(_VALUE_TYPES[type(key)], record.value)[0]
        group = group or groups.setdefault(key.group_id, ShareGroup(key.group_id))
        _apply_value(group, key, value)
    elif group is not None:
        match key:
            case stored.ShareGroupMetadataKey():
                del groups[key.group_id]
            case stored.ShareGroupMemberMetadataKey():
                group.remove_member(key.member_id)
                on_member_removed(key.group_id, key.member_id)
            case stored.ShareGroupTargetAssignmentMemberKey():
                group.target_assignments.pop(key.member_id, None)
            case stored.ShareGroupStatePartitionMetadataKey():
                group.state_partitions = StatePartitions()


def _apply_value(group: ShareGroup, key: Any, value: object) -> None:
    match value:
        case stored.ShareGroupMetadataValue():
            group.epoch, group.metadata_hash = value.epoch, value.metadata_hash
            group.may_need_initialization = True
        case stored.ShareGroupTargetAssignmentMetadataValue():
            group.assignment_epoch, group.assignment_timestamp_ms = value.assignment_epoch, value.assignment_timestamp
        case stored.ShareGroupTargetAssignmentMemberValue():
            group.target_assignments[key.member_id] = _from_entries(value.topic_partitions)
        case stored.ShareGroupMemberMetadataValue():
            member = group.members.get(key.member_id) or ConsumerGroupMember(key.member_id)
            names = frozenset(value.subscribed_topic_names)
            group.update_member(
                member._replace(
                    rack_id=value.rack_id, client_id=value.client_id, client_host=value.client_host, topic_names=names
                )
            )
        case stored.ShareGroupCurrentMemberAssignmentValue():
            member = group.members.get(key.member_id) or ConsumerGroupMember(key.member_id)
            assigned = with_epoch(_from_entries(value.assigned_partitions), 0)
            group.update_member(
                member._replace(epoch=value.member_epoch, previous_epoch=value.previous_member_epoch, assigned=assigned)
            )
        case stored.ShareGroupStatePartitionMetadataValue():
            group.state_partitions = StatePartitions(
                _from_entries(value.initializing_topics),
                _from_entries(value.initialized_topics),
                frozenset(topic.topic_id for topic in value.deleting_topics),
            )
            group.may_need_initialization = group.may_have_unassigned_partitions = True


def _from_entries(entries: Iterable[Any]) -> Partitions:
    return {entry.topic_id: frozenset(entry.partitions) for entry in entries if entry.partitions}
