"""Serialization and replay of consumer group records in `__consumer_offsets`.

A member has three records: metadata, target assignment and current assignment. A group has one record for the group
epoch and metadata hash, one for the assignment epoch, and one for each resolved regex.

When Kafka loads the log, it requires tombstones in this order: current assignment, target assignment, member metadata,
group epoch. This module writes them in that order, so that Kafka can load the same log.

Mirrors Kafka's GroupCoordinatorRecordHelpers and GroupMetadataManager.replay.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup, ResolvedRegex
from odradek.broker.coordinator.group.consumer.member import (
    LEAVE_GROUP_MEMBER_EPOCH,
    NO_PARTITIONS,
    AssignmentWithEpochs,
    ClassicMemberInfo,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.protocol.stored import consumer_group
from odradek.protocol.stored.consumer_group import (
    ClassicMemberMetadata,
    ClassicProtocol,
    ConsumerGroupCurrentMemberAssignmentKey,
    ConsumerGroupCurrentMemberAssignmentValue,
    ConsumerGroupMemberMetadataKey,
    ConsumerGroupMemberMetadataValue,
    ConsumerGroupMetadataKey,
    ConsumerGroupMetadataValue,
    ConsumerGroupPartitionMetadataKey,
    ConsumerGroupRegularExpressionKey,
    ConsumerGroupRegularExpressionValue,
    ConsumerGroupTargetAssignmentMemberKey,
    ConsumerGroupTargetAssignmentMemberValue,
    ConsumerGroupTargetAssignmentMetadataKey,
    ConsumerGroupTargetAssignmentMetadataValue,
    TopicPartition,
    TopicPartitions,
)
from odradek.protocol.stored.coordinator import collect_record_types
from odradek.protocol.stored.framing import decode_key, decode_versioned, encode_key, encode_versioned

VALUE_VERSION = 0

CONSUMER_GROUP_RECORD_TYPES = collect_record_types(consumer_group)
"""The key and value classes of the record types that belong to consumer groups."""

G = TypeVar("G", bound=ConsumerGroup)

ReplayMethods = Mapping[Any, Callable[[Any, Any, Any], None]]
"""For each key class, the method that applies its records. It takes the group, the key, and the value or None."""


class ParsedMemberMetadata(NamedTuple):
    """A deserialized member metadata record, with the key and value classes of its group type."""

    key: Any
    value: Any

    @property
    def group_id(self) -> str:
        """The member's group."""
        return str(self.key.group_id)


class ParsedTargetAssignment(NamedTuple):
    """A deserialized target assignment record."""

    group_id: str
    member_id: str
    target: MemberAssignment


class ParsedCurrentAssignment(NamedTuple):
    """A deserialized current assignment record. Replay uses only the epochs, state and partitions of `member`."""

    group_id: str
    member: ConsumerGroupMember


class ParsedRegex(NamedTuple):
    """A deserialized resolved regex record."""

    group_id: str
    expression: str
    resolved: ResolvedRegex


ParsedConsumerRecord = ParsedMemberMetadata | ParsedTargetAssignment | ParsedCurrentAssignment | ParsedRegex
"""Deserialized forms of the potentially large records, which let replay skip decoding."""

# -- writing ---------------------------------------------------------------------------------------------------------


def member_metadata_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's client details and subscription."""
    classic_info = member.classic_info
    value = ConsumerGroupMemberMetadataValue(
        instance_id=member.instance_id,
        rack_id=member.rack_id,
        client_id=member.client_id,
        client_host=member.client_host,
        subscribed_topic_names=sorted(member.topic_names),
        subscribed_topic_regex=member.topic_regex,
        rebalance_timeout_ms=member.rebalance_timeout_ms,
        server_assignor=member.server_assignor,
        classic_member_metadata=None
        if classic_info is None
        else ClassicMemberMetadata(
            session_timeout_ms=classic_info.session_timeout_ms,
            supported_protocols=[
                ClassicProtocol(name=name, metadata=metadata) for name, metadata in classic_info.protocols
            ],
        ),
    )
    key = ConsumerGroupMemberMetadataKey(group_id=group_id, member_id=member.member_id)
    return build_record(key, value, ParsedMemberMetadata(key, value))


def group_epoch_record(group_id: str, epoch: int, metadata_hash: int) -> CoordinatorRecord:
    """Build the record for the group epoch and metadata hash."""
    value = ConsumerGroupMetadataValue(epoch=epoch, metadata_hash=metadata_hash)
    return build_record(ConsumerGroupMetadataKey(group_id=group_id), value)


def target_assignment_record(group_id: str, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
    """Build a member's target assignment record."""
    value = ConsumerGroupTargetAssignmentMemberValue(topic_partitions=to_entries(TopicPartition, target))
    key = ConsumerGroupTargetAssignmentMemberKey(group_id=group_id, member_id=member_id)
    return build_record(key, value, ParsedTargetAssignment(group_id, member_id, target))


def assignment_epoch_record(group_id: str, epoch: int, timestamp_ms: int) -> CoordinatorRecord:
    """Build the record for the target assignment epoch."""
    value = ConsumerGroupTargetAssignmentMetadataValue(assignment_epoch=epoch, assignment_timestamp=timestamp_ms)
    return build_record(ConsumerGroupTargetAssignmentMetadataKey(group_id=group_id), value)


def current_assignment_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's epoch and current assignment."""
    value = ConsumerGroupCurrentMemberAssignmentValue(
        member_epoch=member.epoch,
        previous_member_epoch=member.previous_epoch,
        state=member.state,
        assigned_partitions=_to_topic_partitions(member.assigned),
        partitions_pending_revocation=_to_topic_partitions(member.pending_revocation),
    )
    key = ConsumerGroupCurrentMemberAssignmentKey(group_id=group_id, member_id=member.member_id)
    return build_record(key, value, ParsedCurrentAssignment(group_id, member))


def regex_record(group_id: str, expression: str, resolved: ResolvedRegex) -> CoordinatorRecord:
    """Build the record for a resolved regex."""
    value = ConsumerGroupRegularExpressionValue(
        topics=sorted(resolved.topics), version=resolved.version, timestamp=resolved.timestamp_ms
    )
    key = ConsumerGroupRegularExpressionKey(group_id=group_id, regular_expression=expression)
    return build_record(key, value, ParsedRegex(group_id, expression, resolved))


def regex_tombstone(group_id: str, expression: str) -> CoordinatorRecord:
    """Build the tombstone for a resolved regex."""
    return build_tombstone(ConsumerGroupRegularExpressionKey(group_id=group_id, regular_expression=expression))


def partition_metadata_tombstone(group_id: str) -> CoordinatorRecord:
    """Build the tombstone for a legacy partition metadata record.

    Kafka 4.1 replaced this record with the metadata hash in the group epoch record.
    """
    return build_tombstone(ConsumerGroupPartitionMetadataKey(group_id=group_id))


def member_tombstones(group_id: str, member_id: str) -> Iterator[CoordinatorRecord]:
    """Yield the tombstones for a member."""
    yield build_tombstone(ConsumerGroupCurrentMemberAssignmentKey(group_id=group_id, member_id=member_id))
    yield build_tombstone(ConsumerGroupTargetAssignmentMemberKey(group_id=group_id, member_id=member_id))
    yield build_tombstone(ConsumerGroupMemberMetadataKey(group_id=group_id, member_id=member_id))


def consumer_group_tombstones(
    group: ConsumerGroup, id_replacement: tuple[str, str] | None = None
) -> Iterator[CoordinatorRecord]:
    """Yield the tombstones for a group and its members.

    If earlier records in the same write replace a static member, `group` still has the old member id. Pass (old id, new
    id) as `id_replacement`, so that the tombstones delete the new id.
    """
    group_id = group.group_id
    member_ids = [
        id_replacement[1] if id_replacement and member_id == id_replacement[0] else member_id
        for member_id in group.members
    ]
    for member_id in member_ids:
        yield build_tombstone(ConsumerGroupCurrentMemberAssignmentKey(group_id=group_id, member_id=member_id))
    for member_id in member_ids:
        yield build_tombstone(ConsumerGroupTargetAssignmentMemberKey(group_id=group_id, member_id=member_id))
    yield build_tombstone(ConsumerGroupTargetAssignmentMetadataKey(group_id=group_id))
    for member_id in member_ids:
        yield build_tombstone(ConsumerGroupMemberMetadataKey(group_id=group_id, member_id=member_id))
    for expression in group.resolved_regexes:
        yield regex_tombstone(group_id, expression)
    yield partition_metadata_tombstone(group_id)
    yield build_tombstone(ConsumerGroupMetadataKey(group_id=group_id))


def new_group_records(group: ConsumerGroup) -> Iterator[CoordinatorRecord]:
    """Yield the records that create a group with all its members."""
    group_id, members = group.group_id, group.members.values()
    for member in members:
        yield member_metadata_record(group_id, member)
    yield group_epoch_record(group_id, group.epoch, group.metadata_hash)
    for member in members:
        yield target_assignment_record(group_id, member.member_id, group.target_assignment(member))
    yield assignment_epoch_record(group_id, group.assignment_epoch, group.assignment_timestamp_ms)
    for member in members:
        yield current_assignment_record(group_id, member)


def build_record(key: object, value: object, parsed: ParsedConsumerRecord | None = None) -> CoordinatorRecord:
    """Encode a record of a group or member."""
    return CoordinatorRecord(encode_key(key), encode_versioned(value, VALUE_VERSION), parsed)


def build_tombstone(key: object) -> CoordinatorRecord:
    """Encode the tombstone for a key."""
    return CoordinatorRecord(encode_key(key), None)


def to_entries(entry_type: Any, partitions: MemberAssignment) -> list[Any]:
    """Convert partitions by topic id to sorted entries of a record value."""
    return [entry_type(topic_id=topic_id, partitions=sorted(each)) for topic_id, each in sorted(partitions.items())]


def _to_topic_partitions(assigned: AssignmentWithEpochs) -> list[TopicPartitions]:
    return [
        TopicPartitions(topic_id=topic_id, partitions=list(epochs), assignment_epochs=list(epochs.values()))
        for topic_id, epochs in sorted(assigned.items())
    ]


# -- reading ---------------------------------------------------------------------------------------------------------


def with_metadata(member: ConsumerGroupMember, value: ConsumerGroupMemberMetadataValue) -> ConsumerGroupMember:
    """Return the member updated from a member metadata record."""
    classic_metadata = value.classic_member_metadata
    return member._replace(
        instance_id=value.instance_id,
        rack_id=value.rack_id,
        client_id=value.client_id,
        client_host=value.client_host,
        topic_names=frozenset(value.subscribed_topic_names),
        topic_regex=value.subscribed_topic_regex,
        rebalance_timeout_ms=value.rebalance_timeout_ms,
        server_assignor=value.server_assignor,
        classic_info=None
        if classic_metadata is None
        else ClassicMemberInfo(
            classic_metadata.session_timeout_ms,
            tuple((protocol.name, protocol.metadata) for protocol in classic_metadata.supported_protocols),
        ),
    )


def with_assignment(
    member: ConsumerGroupMember, value: ConsumerGroupCurrentMemberAssignmentValue
) -> ConsumerGroupMember:
    """Return the member updated from a current assignment record."""
    return member._replace(
        epoch=value.member_epoch,
        previous_epoch=value.previous_member_epoch,
        state=MemberState(value.state),
        assigned=_from_topic_partitions(value.assigned_partitions, value.member_epoch),
        pending_revocation=_from_topic_partitions(value.partitions_pending_revocation, value.member_epoch),
    )


def parse_target_assignment(value: ConsumerGroupTargetAssignmentMemberValue) -> MemberAssignment:
    """Convert a record value to a target assignment."""
    return {entry.topic_id: frozenset(entry.partitions) for entry in value.topic_partitions}


def parse_resolved_regex(value: ConsumerGroupRegularExpressionValue) -> ResolvedRegex:
    """Convert a record value to a resolved regex."""
    return ResolvedRegex(frozenset(value.topics), value.version, value.timestamp)


def with_assignment_epochs(partitions: list[int], epochs: list[int] | None, member_epoch: int) -> dict[int, int]:
    """Pair stored partitions with their assignment epochs.

    Records written before Kafka 4.3 have no assignment epochs, so the member epoch is used instead.
    """
    if epochs is None or len(epochs) != len(partitions):
        return dict.fromkeys(partitions, max(member_epoch, 0))
    return dict(zip(partitions, epochs, strict=True))


def _from_topic_partitions(entries: Iterable[TopicPartitions], member_epoch: int) -> AssignmentWithEpochs:
    return {
        entry.topic_id: with_assignment_epochs(entry.partitions, entry.assignment_epochs, member_epoch)
        for entry in entries
    }


class GroupReplayer(ABC, Generic[G]):
    """Applies the records that consumer groups and streams groups both have.

    It serves the groups of one type that are stored in one partition of `__consumer_offsets`.

    Compaction can leave a group's records in any order, so each record creates its group and member if they are
    missing.

    Args:
        groups: The groups by id, updated in place.
        on_created: Called with the id of each new group.
        on_member_removed: Called with the group id and member id of each removed member.
        on_deleted: Called with the id of each deleted group.
    """

    group_class: type[G]
    record_types: Mapping[int, tuple[Any, Any]]

    def __init__(
        self,
        groups: dict[str, G],
        on_created: Callable[[str], None],
        on_member_removed: Callable[[str, str], None],
        on_deleted: Callable[[str], None],
    ) -> None:
        self._groups = groups
        self._on_created = on_created
        self._on_member_removed = on_member_removed
        self._on_deleted = on_deleted
        self._replay_methods = self._list_replay_methods()

    @abstractmethod
    def _list_replay_methods(self) -> ReplayMethods: ...

    @abstractmethod
    def _with_metadata(self, member: ConsumerGroupMember, value: Any) -> ConsumerGroupMember: ...

    @abstractmethod
    def _with_assignment(self, member: ConsumerGroupMember, value: Any) -> ConsumerGroupMember: ...

    @abstractmethod
    def _parse_target(self, value: Any) -> MemberAssignment: ...

    def apply(self, record: CoordinatorRecord) -> None:
        """Decode and apply a record of this group type. A null value is a tombstone.

        Raises:
            ProtocolError: The record is malformed.
        """
        key = decode_key(record.key, self._replay_methods)
        value_type = self.record_types[key.RECORD_TYPE][1]
        value = None if record.value is None else decode_versioned(value_type, record.value)[0]
        if value is not None or key.group_id in self._groups:
            group = self._get_or_create_group(key.group_id)
            self._replay_methods[type(key)](group, key, value)

    def apply_parsed(self, parsed: ParsedConsumerRecord) -> None:
        """Apply a record that this broker just wrote, without decoding it."""
        group = self._get_or_create_group(parsed.group_id)
        if type(parsed) is ParsedMemberMetadata:
            self._replay_member_metadata(group, parsed.key, parsed.value)
        elif type(parsed) is ParsedTargetAssignment:
            group.target_assignments[parsed.member_id] = parsed.target
        elif type(parsed) is ParsedCurrentAssignment:
            member = parsed.member
            group.update_member(
                _get_or_create_member(group, member.member_id)._replace(
                    epoch=member.epoch,
                    previous_epoch=member.previous_epoch,
                    state=member.state,
                    assigned=member.assigned,
                    pending_revocation=member.pending_revocation,
                )
            )
        else:
            assert type(parsed) is ParsedRegex
            group.resolved_regexes[parsed.expression] = parsed.resolved

    def _get_or_create_group(self, group_id: str) -> G:
        group = self._groups.get(group_id)
        if group is None:
            group = self.group_class(group_id)
            self._on_created(group_id)
            self._groups[group_id] = group
        return group

    def _replay_group_metadata(self, group: G, key: Any, value: Any) -> None:
        if value is None:
            del self._groups[group.group_id]
            for member_id in group.members:
                self._on_member_removed(group.group_id, member_id)
            self._on_deleted(group.group_id)
            return
        group.epoch = value.epoch
        group.metadata_hash = value.metadata_hash

    def _replay_member_metadata(self, group: G, key: Any, value: Any) -> None:
        if value is None:
            group.remove_member(key.member_id)
            self._on_member_removed(group.group_id, key.member_id)
        else:
            group.update_member(self._with_metadata(_get_or_create_member(group, key.member_id), value))

    def _replay_assignment_epoch(self, group: G, key: Any, value: Any) -> None:
        group.assignment_epoch = -1 if value is None else value.assignment_epoch
        group.assignment_timestamp_ms = 0 if value is None else value.assignment_timestamp

    def _replay_target_assignment(self, group: G, key: Any, value: Any) -> None:
        if value is None:
            group.target_assignments.pop(key.member_id, None)
        else:
            group.target_assignments[key.member_id] = self._parse_target(value)

    def _replay_current_assignment(self, group: G, key: Any, value: Any) -> None:
        if value is not None:
            group.update_member(self._with_assignment(_get_or_create_member(group, key.member_id), value))
        elif (member := group.members.get(key.member_id)) is not None:
            group.update_member(
                member._replace(
                    epoch=LEAVE_GROUP_MEMBER_EPOCH,
                    previous_epoch=LEAVE_GROUP_MEMBER_EPOCH,
                    assigned=NO_PARTITIONS,
                    pending_revocation=NO_PARTITIONS,
                )
            )


class ConsumerGroupReplayer(GroupReplayer[ConsumerGroup]):
    """Applies records to the consumer groups stored in one partition of `__consumer_offsets`."""

    group_class = ConsumerGroup
    record_types = CONSUMER_GROUP_RECORD_TYPES
    _with_metadata = staticmethod(with_metadata)
    _with_assignment = staticmethod(with_assignment)
    _parse_target = staticmethod(parse_target_assignment)

    def _list_replay_methods(self) -> ReplayMethods:
        return {
            ConsumerGroupMetadataKey: self._replay_group_metadata,
            ConsumerGroupPartitionMetadataKey: self._replay_partition_metadata,
            ConsumerGroupMemberMetadataKey: self._replay_member_metadata,
            ConsumerGroupTargetAssignmentMetadataKey: self._replay_assignment_epoch,
            ConsumerGroupTargetAssignmentMemberKey: self._replay_target_assignment,
            ConsumerGroupCurrentMemberAssignmentKey: self._replay_current_assignment,
            ConsumerGroupRegularExpressionKey: self._replay_regex,
        }

    def _replay_partition_metadata(self, group: ConsumerGroup, key: Any, value: object) -> None:
        group.has_legacy_partition_metadata = value is not None

    def _replay_regex(
        self,
        group: ConsumerGroup,
        key: ConsumerGroupRegularExpressionKey,
        value: ConsumerGroupRegularExpressionValue | None,
    ) -> None:
        if value is None:
            group.resolved_regexes.pop(key.regular_expression, None)
        else:
            group.resolved_regexes[key.regular_expression] = parse_resolved_regex(value)


def _get_or_create_member(group: ConsumerGroup, member_id: str) -> ConsumerGroupMember:
    return group.members.get(member_id) or ConsumerGroupMember(member_id)
