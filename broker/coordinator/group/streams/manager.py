"""The operations on the streams groups of one shard. Each returns records, whose replay changes the group.

A heartbeat runs these steps:

1. Validate the member, and write its metadata if it changed.
2. Store the topology of a new group, and configure it again if its topics changed.
3. Bump the group epoch if the members, the topics or the assignment configs changed.
4. Compute a new target assignment if it is due. It is empty while the topics do not fit the topology.
5. Move the member's current assignment one step towards its target assignment.

Mirrors the streams group methods of Kafka's GroupMetadataManager.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorNotAvailable,
    GroupIdNotFound,
    GroupMaxSizeReached,
    InvalidRequest,
    UnknownMemberId,
)
from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.assignors import AssignmentMemberSpec
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.consumer.limits import admit_member, reserve_assignment
from odradek.broker.coordinator.group.consumer.manager import SpawnTask
from odradek.broker.coordinator.group.consumer.member import (
    EMPTY_ASSIGNMENT,
    NO_STREAMS_INFO,
    ConsumerGroupMember,
    MemberAssignment,
    StreamsMemberInfo,
)
from odradek.broker.coordinator.group.consumer.membership import MembershipHandler, apply_heartbeat
from odradek.broker.coordinator.group.consumer.requests import JOIN_GROUP_MEMBER_EPOCH, ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.consumer.target_assignment import AssignmentJob, TargetAssignmentManager
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.records import classic_group_tombstone
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.group.streams import records as streams_records
from odradek.broker.coordinator.group.streams.assignor import ASSIGNOR_NAME, TaskAssignorMember, assign_sticky
from odradek.broker.coordinator.group.streams.group import NO_TASK_OFFSETS, StreamsGroup, TaskOffsets
from odradek.broker.coordinator.group.streams.requests import StreamsHeartbeatRequest, StreamsHeartbeatResult
from odradek.broker.coordinator.group.streams.tasks import (
    TaskRole,
    drop_process_tasks,
    has_same_tasks,
    parse_task_key,
    reconcile_tasks,
    task_key,
    to_task_ids,
    validate_tasks,
)
from odradek.broker.coordinator.group.streams.topology import (
    ConfiguredTopology,
    StatusCode,
    StreamsTopology,
    configure_topology,
)
from odradek.broker.coordinator.runtime.budget import admit_state, group_bytes
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitOperation
from odradek.broker.coordinator.runtime.timers import Timer, TimerQueue
from odradek.broker.metadata.controller.topics import USE_DEFAULT, NewTopic
from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.broker.runtime.state_budget import StateKind
from odradek.config.streams_groups import PerStreamsGroupConfig, StreamsGroupConfig
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.streams_group_heartbeat import Status, StreamsGroupHeartbeatResponse
from odradek.protocol.streams import KeyValue

logger = logging.getLogger(__name__)

R = TypeVar("R")

COMPUTING_HEARTBEAT_INTERVAL_MS = 200
"""While an executor computes an assignment, members are asked to return this soon, so that they do not wait for it."""

_NOT_VALIDATED = -1
_TASK_COST = 7
"""The cost of assigning a task and storing it, in the units of MAX_INLINE_COST."""


@dataclass(frozen=True)
class _StreamsAssignmentJob(AssignmentJob):
    """A job whose `partition_counts` are the numbers of active tasks and of standby tasks, by task key."""

    assignor_members: Sequence[TaskAssignorMember]

    # The assignor ignores the stored targets. The epoch is written last, so a partial result is computed again.
    is_atomic = False

    @property
    def cost(self) -> int:
        return super().cost + _TASK_COST * (sum(self.partition_counts.values()) + self._count_known_tasks())

    @property
    def size_bytes(self) -> int:
        return super().size_bytes + ENTRY_BYTES * self._count_known_tasks()

    def _count_known_tasks(self) -> int:
        return sum(len(each.task_offsets) + sum(map(len, each.assigned.values())) for each in self.assignor_members)

    def assign(self) -> Mapping[str, MemberAssignment]:
        counts = {parse_task_key(key): count for key, count in self.partition_counts.items()}
        task_counts = {key: count for (role, key), count in counts.items() if role is TaskRole.ACTIVE}
        replicas = {key: counts.get((TaskRole.STANDBY, key), 0) // count for key, count in task_counts.items()}
        return assign_sticky(self.assignor_members, task_counts, replicas)

    def target_record(self, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
        return streams_records.target_assignment_record(self.group_id, member_id, target)

    def epoch_record(self, timestamp_ms: int) -> CoordinatorRecord:
        return streams_records.assignment_epoch_record(self.group_id, self.group_epoch, timestamp_ms)


class _ParsedConfig(NamedTuple):
    """A group's effective config, and the objects that it was derived from."""

    broker: StreamsGroupConfig
    overrides: Mapping[str, str]
    effective: PerStreamsGroupConfig


class StreamsGroupManager(MembershipHandler[StreamsGroup]):
    """Manages the members and topologies of one shard's streams groups.

    Args:
        groups: The shard's streams groups, updated in place.
        find_group: Returns the shard's group of any type with an id, or None.
        submit: Schedules an operation on the shard.
        on_created: Called with the id of each group that a replayed record creates.
        on_deleted: Called with the id of each group that a replayed record deletes.
    """

    def __init__(
        self,
        *,
        groups: dict[str, StreamsGroup],
        find_group: Callable[[str], AnyGroup | None],
        context: ConsumerGroupContext,
        config: Callable[[], StreamsGroupConfig],
        timers: TimerQueue,
        submit: SubmitOperation,
        spawn: SpawnTask,
        on_created: Callable[[str], None],
        on_deleted: Callable[[str], None],
    ) -> None:
        super().__init__(groups, MemberTimers(timers, submit, self.fence_expired_member), streams_records)
        self._find_group = find_group
        self._context = context
        self._budget = context.limits.state
        self._config = config
        self._timer_queue = timers
        self._submit = submit
        self._on_deleted = on_deleted
        self._assignments = TargetAssignmentManager(groups, context, spawn, submit)
        self._initial_delays: dict[str, Timer] = {}  # the running timers, by group id
        self._latest_config: _ParsedConfig | None = None
        self.replayer = streams_records.StreamsGroupReplayer(
            groups, on_created, self.timers.cancel_member, self._on_group_deleted
        )

    def on_loaded(self) -> None:
        """Start the members' timers, and choose a random endpoint information epoch for each group.

        That epoch is not stored. Kafka counts from 0 again, so a member can have the current epoch and old information.
        """
        super().on_loaded()
        for group in self.groups.values():
            group.endpoint_information_epoch = zlib.crc32(self._context.new_uuid().encode()) >> 2

    def on_unloaded(self) -> None:
        """Cancel all timers."""
        self.timers.cancel_all()
        while self._initial_delays:
            self._initial_delays.popitem()[1].cancel()

    def group_tombstones(self, group_id: str) -> list[CoordinatorRecord]:
        """Return the records that delete an empty group, but not its offsets."""
        return streams_records.group_tombstones(group_id)

    def _on_group_deleted(self, group_id: str) -> None:
        if timer := self._initial_delays.pop(group_id, None):
            timer.cancel()
        self._on_deleted(group_id)

    def _get_config(self, group_id: str) -> PerStreamsGroupConfig:
        config, overrides = self._config(), self._context.image().configs.get((GROUP_RESOURCE, group_id))
        if not overrides:
            return config.defaults
        # Both objects are immutable, so `is` detects a change. One entry suffices for the heartbeats of a rebalance.
        latest = self._latest_config
        if latest is None or latest.broker is not config or latest.overrides is not overrides:
            latest = self._latest_config = _ParsedConfig(config, overrides, config.for_group(overrides))
        return latest.effective

    def _get_session_timeout_ms(self, group_id: str) -> int:
        return self._get_config(group_id).session_timeout_ms

    # -- heartbeat --------------------------------------------------------------------------------------------------

    def heartbeat(self, request: StreamsHeartbeatRequest) -> CoordinatorResult[StreamsHeartbeatResult]:
        """Handle StreamsGroupHeartbeat.

        Raises:
            GroupIdNotFound: The group has another type, or does not exist and the member is not joining.
            InvalidRequest: The topology differs from the group's, or the member reports a task that does not exist.
            StreamsInvalidTopology: The partition counts cannot be derived from the topology.
            CoordinatorError: The member is unknown or fenced, or the group or a resource limit is full.
        """
        common = request.common
        if common.epoch < JOIN_GROUP_MEMBER_EPOCH:
            group = self._get_group(common.group_id, None)
            left = StreamsGroupHeartbeatResponse(member_id=common.member_id, member_epoch=common.epoch)
            result = self.leave(group, common, StreamsHeartbeatResult(left))
            result.on_written = partial(self._on_heartbeat_written, group, request)
            return result
        records: list[CoordinatorRecord] = []
        group = self._get_or_create_group(request, records)
        old = self.get_or_create_member(group, common.member_id, common, records)
        new = _apply_streams_heartbeat(old, request)
        admit_member(self._budget, self._context.image(), group, new, common.principal)
        if new != old:
            records.append(streams_records.member_metadata_record(group.group_id, new))
        topology, configured = self._update_topology(group, request, records)
        if common.owned_partitions and configured.status is None:
            validate_tasks(common.owned_partitions, configured.task_counts)
        config = self._get_config(group.group_id)
        group_epoch = self._maybe_bump_group_epoch(group, old, new, topology, config, records)
        self._maybe_start_initial_delay(group, config, common.principal)
        statuses = _find_stale_topology(new, topology) + self._find_delay(group, group_epoch, config)
        target_epoch, target = self._update_target(group, group_epoch, new, topology, config, records, common.principal)
        has_moved = common.epoch == JOIN_GROUP_MEMBER_EPOCH and _has_changed_process(old, new)
        current = drop_process_tasks(group, new) if has_moved else new
        reconciled = reconcile_tasks(group, current, target_epoch, target, common.owned_partitions)
        if reconciled != new:
            records.append(streams_records.current_assignment_record(group.group_id, reconciled))
            self.timers.update_rebalance_timeout(group.group_id, reconciled)
        self.timers.schedule_session_timeout(group.group_id, new.member_id, config.session_timeout_ms)

        _maybe_bump_endpoint_epoch(group, old, reconciled, is_group_unchanged=not records)
        response = self._build_response(group, old, reconciled, request, config)
        response.status = statuses + _find_group_statuses(group, new, request, config)
        on_written = partial(self._on_heartbeat_written, group, request)
        missing_topics = _to_new_topics(configured) if configured.missing_topics else ()
        return CoordinatorResult(StreamsHeartbeatResult(response, missing_topics), records, on_written)

    def _get_group(self, group_id: str, not_found_message: str | None) -> StreamsGroup:
        if (group := self.groups.get(group_id)) is not None:
            return group
        has_other_type = self._find_group(group_id) is not None
        raise GroupIdNotFound(
            group_id, f"Group {group_id} is not a streams group." if has_other_type else not_found_message
        )

    def _get_or_create_group(self, request: StreamsHeartbeatRequest, records: list[CoordinatorRecord]) -> StreamsGroup:
        """Return the group. A join creates it if necessary, or replaces an empty classic group, keeping its offsets."""
        common, existing = request.common, self._find_group(request.common.group_id)
        group_id, is_joining = common.group_id, common.epoch == JOIN_GROUP_MEMBER_EPOCH
        if is_joining and (existing is None or (isinstance(existing, ClassicGroup) and existing.is_empty)):
            size = 0 if request.topology is None else request.topology.size_bytes
            size += group_bytes(group_id) if existing is None else 0
            admit_state(self._budget, group_id, {StateKind.GROUPS: size}, common.principal)
            if existing is not None:
                records.append(classic_group_tombstone(group_id))
            return StreamsGroup(group_id)
        group, max_size = self._get_group(group_id, f"Streams group {group_id} not found."), self._config().max_size
        is_known = common.member_id in group.members or common.instance_id in group.static_members
        if is_joining and not is_known and len(group.members) >= max_size:
            raise GroupMaxSizeReached(f"The streams group has reached its maximum capacity of {max_size} members.")
        return group

    def _update_topology(
        self, group: StreamsGroup, request: StreamsHeartbeatRequest, records: list[CoordinatorRecord]
    ) -> tuple[StreamsTopology, ConfiguredTopology]:
        """Return the group's topology and its configuration. The first member's topology becomes the group's."""
        topology, requested = group.topology or request.topology, request.topology
        if topology is None:
            raise UnknownMemberId("The group has no topology. The member must rejoin.")
        if (
            requested is not None
            and requested.epoch >= topology.epoch  # a member with an older topology only gets the status STALE_TOPOLOGY
            and (requested.epoch, requested.subtopologies) != (topology.epoch, topology.subtopologies)
        ):
            raise InvalidRequest("Topology updates are not supported yet.")
        configured = group.configured_topology
        if configured is None or group.topology is None or group.needs_metadata_refresh:
            image = self._context.image()
            metadata_hash = self._context.topic_hashes.group_hash(topology.required_topics, image)
            configured = configure_topology(topology, image.topics_by_name, metadata_hash)
            group.configured_topology, group.metadata_refresh_epoch = configured, group.epoch
        if group.topology is None:
            records.append(streams_records.topology_record(group.group_id, topology))
            if group.group_id not in self.groups:  # a temporary object, from which the response is built
                group.topology = topology
        return topology, configured

    def _maybe_bump_group_epoch(
        self,
        group: StreamsGroup,
        old: ConsumerGroupMember,
        new: ConsumerGroupMember,
        topology: StreamsTopology,
        config: PerStreamsGroupConfig,
        records: list[CoordinatorRecord],
    ) -> int:
        """Bump the group epoch if an input of the assignment has changed, and return the group epoch."""
        configured, stored = group.configured_topology, group.metadata
        assert configured is not None
        validated_epoch = topology.epoch if configured.status is None else _NOT_VALIDATED
        assignment_configs = {"num.standby.replicas": str(config.num_standby_replicas)}
        if config.rack_aware_assignment_tags:
            assignment_configs["rack.aware.assignment.tags"] = ",".join(config.rack_aware_assignment_tags)
        if configured.metadata_hash != stored.metadata_hash and group.has_endpoints:
            group.has_unannounced_endpoints = True
        if _affects_assignment(old, new):
            reason = "joined the group" if new.epoch == 0 else "changed its metadata"
            self._context.record_rebalance("streams", group.group_id, reason, new)
        elif (configured.metadata_hash, validated_epoch) != (stored.metadata_hash, stored.validated_topology_epoch):
            self._context.record_rebalance("streams", group.group_id, "the subscribed topics changed")
        elif assignment_configs != {entry.key: entry.value for entry in stored.last_assignment_configs or ()}:
            self._context.record_rebalance("streams", group.group_id, "the group's config changed")
        else:
            return group.epoch
        logger.info("bumped group epoch group=%s epoch=%d", group.group_id, group.epoch + 1)
        value = replace(
            stored,
            epoch=group.epoch + 1,
            metadata_hash=configured.metadata_hash,
            validated_topology_epoch=validated_epoch,
            last_assignment_configs=[KeyValue(*entry) for entry in assignment_configs.items()],
        )
        records.append(streams_records.group_epoch_record(group.group_id, value))
        return value.epoch

    def _on_heartbeat_written(self, group: StreamsGroup, request: StreamsHeartbeatRequest, code: ErrorCode) -> None:
        """Apply the parts of a successful heartbeat that are not persisted."""
        self._assignments.on_written(group, code)
        member_id = request.common.member_id
        if code is not ErrorCode.NONE or group.is_empty:
            return
        if request.shutdown_application and group.shutdown_member_id is None:
            logger.warning("member requested application shutdown group=%s member=%s", group.group_id, member_id)
            group.shutdown_member_id = member_id
        if member_id in group.members and (request.task_offsets, request.task_end_offsets) != (None, None):
            previous = group.task_offsets.get(member_id, NO_TASK_OFFSETS)
            offsets = TaskOffsets(
                previous.offsets if request.task_offsets is None else request.task_offsets,
                previous.end_offsets if request.task_end_offsets is None else request.task_end_offsets,
            )
            growth = {StateKind.MEMBERS: offsets.size_bytes - previous.size_bytes}
            with suppress(CoordinatorNotAvailable):  # the offsets are only hints
                admit_state(self._budget, group.group_id, growth, request.common.principal)
                group.task_offsets[member_id] = offsets

    def _build_response(
        self,
        group: StreamsGroup,
        old: ConsumerGroupMember,
        member: ConsumerGroupMember,
        request: StreamsHeartbeatRequest,
        config: PerStreamsGroupConfig,
    ) -> StreamsGroupHeartbeatResponse:
        interval_ms = config.heartbeat_interval_ms
        if self._assignments.is_computing(group.group_id):
            interval_ms = min(interval_ms, COMPUTING_HEARTBEAT_INTERVAL_MS)
        response = StreamsGroupHeartbeatResponse(
            member_id=member.member_id,
            member_epoch=member.epoch,
            heartbeat_interval_ms=interval_ms,
            task_offset_interval_ms=config.task_offset_interval_ms,
            acceptable_recovery_lag=config.acceptable_recovery_lag,
        )
        if member.assigned != old.assigned or _may_have_missed_assignment(member, request.common):
            response.active_tasks, response.standby_tasks, response.warmup_tasks = to_task_ids(member.assigned)
        # The epoch of a joining member may be from a deleted group with the same id.
        is_epoch_unreliable = request.common.epoch == JOIN_GROUP_MEMBER_EPOCH and group.has_endpoints
        if is_epoch_unreliable or group.endpoint_information_epoch != request.endpoint_information_epoch:
            response.partitions_by_user_endpoint = group.describe_endpoints(member, self._context.image())
        if group.group_id in self.groups:  # the epoch of a new group restarts at 0 when its records are replayed
            response.endpoint_information_epoch = group.endpoint_information_epoch
        return response

    # -- target assignment ------------------------------------------------------------------------------------------

    def _maybe_start_initial_delay(self, group: StreamsGroup, config: PerStreamsGroupConfig, principal: str) -> None:
        group_id = group.group_id
        if group.is_empty and config.initial_rebalance_delay_ms and group_id not in self._initial_delays:
            timer = self._timer_queue.create_timer(self._end_initial_delay, group_id, principal)
            self._initial_delays[group_id] = timer
            timer.start(config.initial_rebalance_delay_ms)

    def _find_delay(self, group: StreamsGroup, group_epoch: int, config: PerStreamsGroupConfig) -> list[Status]:
        """Return ASSIGNMENT_DELAYED if a configured delay or the state budget postpones the next assignment."""
        if group.group_id in self._initial_delays:
            cause = "initial rebalance delay"
        elif group_epoch > group.assignment_epoch and group.assignment_rejected_ms:
            cause = f"memory budget {self._budget.limit.name}"
        elif group_epoch > group.assignment_epoch and not (
            self._assignments.is_computing(group.group_id)
            or self._assignments.is_due(group, config.assignment_interval_ms)
        ):
            cause = "assignment interval"
        else:
            return []
        return [Status(StatusCode.ASSIGNMENT_DELAYED, f"Assignment delayed due to the configured {cause}.")]

    def _update_target(
        self,
        group: StreamsGroup,
        group_epoch: int,
        member: ConsumerGroupMember,
        topology: StreamsTopology,
        config: PerStreamsGroupConfig,
        records: list[CoordinatorRecord],
        principal: str,
    ) -> tuple[int, MemberAssignment]:
        """Return the assignment epoch and the member's target, recomputing the group's assignment if it is due."""
        if group.group_id in self._initial_delays:
            return group.assignment_epoch, EMPTY_ASSIGNMENT
        if group_epoch > group.assignment_epoch and self._assignments.is_due(group, config.assignment_interval_ms):
            job = _build_job(group, group_epoch, member, topology, config)
            if result := self._assignments.assign_or_offload(group, job, records, principal):
                epoch, targets = result
                return epoch, targets[member.member_id]
        return group.assignment_epoch, group.target_assignment(member)

    def _end_initial_delay(self, group_id: str, principal: str) -> None:
        del self._initial_delays[group_id]
        self._submit(partial(self._assign_after_initial_delay, group_id, principal))

    def _assign_after_initial_delay(self, group_id: str, principal: str) -> CoordinatorResult[None]:
        """Compute the first assignment, so that it is ready for the next heartbeats. They retry if this fails."""
        group, config = self.groups.get(group_id), self._get_config(group_id)
        records: list[CoordinatorRecord] = []
        if group is not None and group.members and group.topology is not None:
            configured = group.configured_topology
            if configured is not None and configured.metadata_hash == group.metadata_hash:
                member = next(iter(group.members.values()))
                self._update_target(group, group.epoch, member, group.topology, config, records, principal)
        return CoordinatorResult(None, records)

    # -- member removal ---------------------------------------------------------------------------------------------

    def fence_members(
        self, group: StreamsGroup, members: Sequence[ConsumerGroupMember], reason: str, response: R
    ) -> CoordinatorResult[R]:
        """Remove at least one member, and bump the group epoch."""
        group_id, epoch = group.group_id, group.epoch + 1
        records = []
        for member in members:
            logger.info("member removed group=%s member=%s reason=%s", group_id, member.member_id, reason)
            records += streams_records.member_tombstones(group_id, member.member_id)
            group.has_unannounced_endpoints |= member.streams_info.user_endpoint is not None
        self._context.record_departure(group, reason, members[0])
        reserve_assignment(group)
        records.append(streams_records.group_epoch_record(group_id, replace(group.metadata, epoch=epoch)))
        if len(members) == len(group.members):  # the next member need not wait for the assignment interval
            records.append(streams_records.assignment_epoch_record(group_id, epoch, 0))
        return CoordinatorResult(response, records)


def _apply_streams_heartbeat(member: ConsumerGroupMember, request: StreamsHeartbeatRequest) -> ConsumerGroupMember:
    """Return the member updated with the fields in the heartbeat. A join without an endpoint removes the endpoint."""
    member = apply_heartbeat(member, request.common)
    if not request.has_member_info:
        return member
    old, topology = member.streams_info, request.topology
    info = StreamsMemberInfo(
        topology_epoch=old.topology_epoch if topology is None else topology.epoch,
        process_id=old.process_id if request.process_id is None else request.process_id,
        user_endpoint=request.user_endpoint or (old.user_endpoint if topology is None else None),
        client_tags=old.client_tags if request.client_tags is None else request.client_tags,
    )
    return member if info == old else member._replace(streams_info=info)


def _affects_assignment(old: ConsumerGroupMember, new: ConsumerGroupMember) -> bool:
    """Return whether a change of a member's metadata starts a rebalance. A static member's restart does not."""
    if new.instance_id is None:
        return new != old
    info = new.streams_info._replace(user_endpoint=old.streams_info.user_endpoint)
    return info != old.streams_info or new.rack_id != old.rack_id


def _has_changed_process(old: ConsumerGroupMember, new: ConsumerGroupMember) -> bool:
    return old.streams_info is not NO_STREAMS_INFO and old.streams_info.process_id != new.streams_info.process_id


def _may_have_missed_assignment(member: ConsumerGroupMember, request: ConsumerHeartbeatRequest) -> bool:
    """Return whether the member is joining, or reports other tasks than it was assigned.

    A client reports its tasks after a failed heartbeat. Kafka does not repeat an assignment whose response was lost, so
    those tasks have no owner until the next rebalance.
    """
    owned = request.owned_partitions
    return request.epoch == JOIN_GROUP_MEMBER_EPOCH or (
        owned is not None and not has_same_tasks(member.assigned, owned)
    )


def _maybe_bump_endpoint_epoch(
    group: StreamsGroup, old: ConsumerGroupMember, new: ConsumerGroupMember, *, is_group_unchanged: bool
) -> None:
    """Bump the endpoint information epoch if a member's endpoint, or the tasks at that endpoint, have changed.

    The removal of a member and a change of the topics also change the information, and their rebalance usually bumps
    the epoch. Otherwise it is bumped when the rebalance has ended, whereas Kafka's members keep the old information.
    """
    endpoint = new.streams_info.user_endpoint
    if (
        endpoint != old.streams_info.user_endpoint
        or (endpoint is not None and new.assigned != old.assigned)
        or (group.has_unannounced_endpoints and is_group_unchanged and group.state is ConsumerGroupState.STABLE)
    ):
        group.endpoint_information_epoch += 1
        group.has_unannounced_endpoints = False


def _build_job(
    group: StreamsGroup,
    group_epoch: int,
    updated: ConsumerGroupMember,
    topology: StreamsTopology,
    config: PerStreamsGroupConfig,
) -> AssignmentJob:
    """Build the job for the group's members, with `updated` in place of its previous state or predecessor."""
    assert group.configured_topology is not None
    counts = {}
    for subtopology_id, count in group.configured_topology.task_counts.items():
        counts[task_key(TaskRole.ACTIVE, subtopology_id)] = count
        if config.num_standby_replicas and topology.subtopologies[subtopology_id].state_changelog_topics:
            counts[task_key(TaskRole.STANDBY, subtopology_id)] = count * config.num_standby_replicas
    members, stored_target_ids = dict(group.members), set(group.target_assignments)
    if (replaced := group.static_member(updated.instance_id)) is not None and replaced.member_id != updated.member_id:
        del members[replaced.member_id]
        stored_target_ids.add(updated.member_id)  # the replacement has copied the target
    members[updated.member_id] = updated
    specs = [
        AssignmentMemberSpec(
            key, each.instance_id, frozenset(), group.target_assignment(each), key in stored_target_ids
        )
        for key, each in members.items()
    ]
    assignor_members = [
        TaskAssignorMember(
            key, each.streams_info.process_id, each.assigned, group.task_offsets.get(key, NO_TASK_OFFSETS).offsets
        )
        for key, each in members.items()
    ]
    return _StreamsAssignmentJob(group.group_id, group_epoch, ASSIGNOR_NAME, specs, counts, assignor_members)


def _find_stale_topology(member: ConsumerGroupMember, topology: StreamsTopology) -> list[Status]:
    if (epoch := member.streams_info.topology_epoch) >= topology.epoch:
        return []
    detail = f"The member's topology epoch {epoch} is behind the group's topology epoch {topology.epoch}."
    return [Status(StatusCode.STALE_TOPOLOGY, detail)]


def _find_group_statuses(
    group: StreamsGroup, member: ConsumerGroupMember, request: StreamsHeartbeatRequest, config: PerStreamsGroupConfig
) -> list[Status]:
    statuses = []
    if group.topology_status is not None:
        statuses.append(replace(group.topology_status))  # the caller may extend its copy
    if group.shutdown_member_id is not None or request.shutdown_application:
        detail = (
            f"Streams group member {(group.shutdown_member_id or member.member_id)[:1000]} encountered a fatal error "
            "and requested a shutdown for the entire application."
        )
        statuses.append(Status(StatusCode.SHUTDOWN_APPLICATION, detail))
    missing_tags = [tag for tag in config.rack_aware_assignment_tags if tag not in member.streams_info.client_tags]
    if missing_tags and request.understands_missing_tags:
        detail = (
            f"Missing required client tags for rack-aware standby assignment: [{', '.join(missing_tags)[:1000]}]. "
            "Configure them via 'client.tag.<tagKey>' in your Streams config."
        )
        statuses.append(Status(StatusCode.MISSING_CLIENT_TAGS, detail))
    return statuses


def _to_new_topics(configured: ConfiguredTopology) -> list[NewTopic]:
    return lazy_map(
        lambda topic: NewTopic(
            topic.name,
            configured.partition_counts[topic.name],
            topic.replication_factor or USE_DEFAULT,
            configs=tuple((config.key, config.value) for config in topic.topic_configs),
        ),
        configured.missing_topics,
    )
