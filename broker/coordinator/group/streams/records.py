"""Serialization and replay of streams group records in `__consumer_offsets`.

They correspond to the consumer group records, and Kafka requires their tombstones in the same order. One more record
holds the topology.

Mirrors Kafka's StreamsCoordinatorRecordHelpers and GroupMetadataManager.replay.
"""

from __future__ import annotations

from struct import pack
from typing import Any

from odradek.broker.coordinator.group.consumer.member import (
    AssignmentWithEpochs,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
    StreamsMemberInfo,
)
from odradek.broker.coordinator.group.consumer.records import (
    VALUE_VERSION,
    GroupReplayer,
    ParsedCurrentAssignment,
    ParsedMemberMetadata,
    ParsedTargetAssignment,
    ReplayMethods,
    build_record,
    build_tombstone,
    with_assignment_epochs,
)
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.group.streams.tasks import (
    NO_TAGS,
    TaskRole,
    encode_assigned_tasks,
    from_task_ids,
    task_key,
    to_task_ids,
)
from odradek.broker.coordinator.group.streams.topology import StreamsTopology
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.protocol.stored import streams_group as stored
from odradek.protocol.stored.coordinator import collect_record_types
from odradek.protocol.stored.framing import encode_key
from odradek.protocol.streams import Endpoint, KeyValue

_STORED_STATES = {
    MemberState.STABLE: 1,
    MemberState.UNREVOKED_PARTITIONS: 2,
    MemberState.UNRELEASED_PARTITIONS: 3,
    MemberState.UNKNOWN: 127,
}
_STATES_BY_STORED_VALUE = {value: state for state, value in _STORED_STATES.items()}


def member_metadata_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's client details."""
    info = member.streams_info
    value = stored.StreamsGroupMemberMetadataValue(
        instance_id=member.instance_id,
        rack_id=member.rack_id,
        client_id=member.client_id,
        client_host=member.client_host,
        rebalance_timeout_ms=member.rebalance_timeout_ms,
        topology_epoch=info.topology_epoch,
        process_id=info.process_id,
        user_endpoint=None if info.user_endpoint is None else Endpoint(*info.user_endpoint),
        client_tags=[KeyValue(*tag) for tag in info.client_tags.items()],
    )
    key = stored.StreamsGroupMemberMetadataKey(group_id=group_id, member_id=member.member_id)
    return build_record(key, value, ParsedMemberMetadata(key, value))


def topology_record(group_id: str, topology: StreamsTopology) -> CoordinatorRecord:
    """Build the record for a group's topology."""
    value = stored.StreamsGroupTopologyValue(epoch=topology.epoch, subtopologies=list(topology.subtopologies.values()))
    return build_record(stored.StreamsGroupTopologyKey(group_id=group_id), value)


def group_epoch_record(group_id: str, value: stored.StreamsGroupMetadataValue) -> CoordinatorRecord:
    """Build the record for the group epoch and the inputs of the assignment."""
    return build_record(stored.StreamsGroupMetadataKey(group_id=group_id), value)


def assignment_epoch_record(group_id: str, epoch: int, timestamp_ms: int) -> CoordinatorRecord:
    """Build the record for the target assignment epoch."""
    value = stored.StreamsGroupTargetAssignmentMetadataValue(assignment_epoch=epoch, assignment_timestamp=timestamp_ms)
    return build_record(stored.StreamsGroupTargetAssignmentMetadataKey(group_id=group_id), value)


def target_assignment_record(group_id: str, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
    """Build a member's target assignment record."""
    value = stored.StreamsGroupTargetAssignmentMemberValue(*to_task_ids(target))
    return build_record(
        stored.StreamsGroupTargetAssignmentMemberKey(group_id=group_id, member_id=member_id),
        value,
        ParsedTargetAssignment(group_id, member_id, target),
    )


def current_assignment_record(group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
    """Build the record for a member's epoch and current assignment.

    Every member writes one in every rebalance, so the StreamsGroupCurrentMemberAssignmentValue is encoded directly.
    """
    head = pack(">hiib", VALUE_VERSION, member.epoch, member.previous_epoch, _STORED_STATES[member.state])
    value = head + encode_assigned_tasks(member.assigned) + encode_assigned_tasks(member.pending_revocation) + NO_TAGS
    key = stored.StreamsGroupCurrentMemberAssignmentKey(group_id=group_id, member_id=member.member_id)
    return CoordinatorRecord(encode_key(key), value, ParsedCurrentAssignment(group_id, member))


def member_tombstones(group_id: str, member_id: str) -> list[CoordinatorRecord]:
    """Return the tombstones for a member."""
    key_types = (
        stored.StreamsGroupCurrentMemberAssignmentKey,
        stored.StreamsGroupTargetAssignmentMemberKey,
        stored.StreamsGroupMemberMetadataKey,
    )
    return [build_tombstone(key_type(group_id=group_id, member_id=member_id)) for key_type in key_types]


def group_tombstones(group_id: str) -> list[CoordinatorRecord]:
    """Return the tombstones for an empty group."""
    key_types = (
        stored.StreamsGroupTargetAssignmentMetadataKey,
        stored.StreamsGroupMetadataKey,
        stored.StreamsGroupTopologyKey,
    )
    return [build_tombstone(key_type(group_id=group_id)) for key_type in key_types]


def _from_stored_tasks(member_epoch: int, *by_role: list[stored.AssignedTaskIds]) -> AssignmentWithEpochs:
    """Only active tasks have assignment epochs. The others get 0."""
    return {
        task_key(role, entry.subtopology_id): with_assignment_epochs(
            entry.partitions, entry.assignment_epochs, member_epoch if role is TaskRole.ACTIVE else 0
        )
        for role, entries in zip(TaskRole, by_role, strict=True)
        for entry in entries
    }


class StreamsGroupReplayer(GroupReplayer[StreamsGroup]):
    """Applies records to the streams groups stored in one partition of `__consumer_offsets`."""

    group_class = StreamsGroup
    record_types = collect_record_types(stored)

    def _list_replay_methods(self) -> ReplayMethods:
        return {
            stored.StreamsGroupMetadataKey: self._replay_streams_metadata,
            stored.StreamsGroupMemberMetadataKey: self._replay_member_metadata,
            stored.StreamsGroupTargetAssignmentMetadataKey: self._replay_assignment_epoch,
            stored.StreamsGroupTargetAssignmentMemberKey: self._replay_target_assignment,
            stored.StreamsGroupCurrentMemberAssignmentKey: self._replay_current_assignment,
            stored.StreamsGroupTopologyKey: self._replay_topology,
        }

    def _replay_streams_metadata(
        self, group: StreamsGroup, key: Any, value: stored.StreamsGroupMetadataValue | None
    ) -> None:
        group.metadata = value or group.metadata
        self._replay_group_metadata(group, key, value)

    def _replay_topology(self, group: StreamsGroup, key: Any, value: stored.StreamsGroupTopologyValue | None) -> None:
        group.topology = None if value is None else StreamsTopology(value.epoch, value.subtopologies)
        group.configured_topology = None

    def _with_metadata(
        self, member: ConsumerGroupMember, value: stored.StreamsGroupMemberMetadataValue
    ) -> ConsumerGroupMember:
        endpoint = value.user_endpoint
        return member._replace(
            instance_id=value.instance_id,
            rack_id=value.rack_id,
            client_id=value.client_id,
            client_host=value.client_host,
            rebalance_timeout_ms=value.rebalance_timeout_ms,
            streams_info=StreamsMemberInfo(
                value.topology_epoch,
                value.process_id,
                None if endpoint is None else (endpoint.host, endpoint.port),
                {tag.key: tag.value for tag in value.client_tags},
            ),
        )

    def _with_assignment(
        self, member: ConsumerGroupMember, value: stored.StreamsGroupCurrentMemberAssignmentValue
    ) -> ConsumerGroupMember:
        return member._replace(
            epoch=value.member_epoch,
            previous_epoch=value.previous_member_epoch,
            state=_STATES_BY_STORED_VALUE.get(value.state, MemberState.UNKNOWN),
            assigned=_from_stored_tasks(
                value.member_epoch, value.active_tasks, value.standby_tasks, value.warmup_tasks
            ),
            pending_revocation=_from_stored_tasks(
                value.member_epoch,
                value.active_tasks_pending_revocation,
                value.standby_tasks_pending_revocation,
                value.warmup_tasks_pending_revocation,
            ),
        )

    def _parse_target(self, value: stored.StreamsGroupTargetAssignmentMemberValue) -> MemberAssignment:
        return from_task_ids(value.active_tasks, value.standby_tasks, value.warmup_tasks)
