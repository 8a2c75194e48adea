"""The group coordinator's state machine for one partition of `__consumer_offsets`.

Group metadata, offset commits and consumer group records are persistent. Pending requests and session timers exist only
in memory, so every member gets a full session timeout when the partition is loaded.

A group exists while it has a metadata record, a committed offset or a member. Its id is a key of only one of
`classic_groups`, `consumer_groups`, `share_groups` and `streams_groups`.

Mirrors Kafka's GroupCoordinatorShard.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from itertools import starmap
from typing import TYPE_CHECKING, Final

from odradek.broker.coordinator.errors import (
    ApiError,
    CoordinatorError,
    CoordinatorLoadInProgress,
    GroupIdNotFound,
    NonEmptyGroup,
)
from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.classic.manager import ClassicGroupManager, Rebalancer
from odradek.broker.coordinator.group.classic.requests import (
    JoinCallback,
    JoinRequest,
    JoinResult,
    LeaveResult,
    LeavingMember,
    SyncCallback,
    SyncRequest,
    SyncResult,
)
from odradek.broker.coordinator.group.commits import NO_RETENTION_TIME, CommitRequest
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.manager import ConsumerGroupManager, SpawnTask
from odradek.broker.coordinator.group.consumer.records import (
    CONSUMER_GROUP_RECORD_TYPES,
    ConsumerGroupReplayer,
    consumer_group_tombstones,
)
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest, ConsumerHeartbeatResult
from odradek.broker.coordinator.group.consumer.timers import SESSION_TIMEOUT_REASON
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE
from odradek.broker.coordinator.group.limits import AnyGroup, admit_join, admit_sync, measure_members
from odradek.broker.coordinator.group.offsets import OffsetMetadataManager, expired_offsets, pending_offset_bytes
from odradek.broker.coordinator.group.records import (
    GROUP_TYPE,
    LEGACY_OFFSET_TYPE,
    NO_TIMESTAMP,
    OFFSET_TYPE,
    CommittedOffset,
    OffsetKey,
    classic_group_tombstone,
    offset_record,
    offset_tombstone,
    parse_group_key,
    parse_group_value,
    parse_offset_key,
    parse_offset_value,
    parse_type_or_version,
)
from odradek.broker.coordinator.group.retained_offsets import RETAINED_OFFSET_TYPE, RetainedOffsets
from odradek.broker.coordinator.runtime.budget import admit_state, group_bytes
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorRecord,
    CoordinatorResult,
    SubmitOperation,
    bulk_result,
)
from odradek.broker.coordinator.runtime.internal_topics import VERSION_SIZE, java_string_length
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.broker.metadata.backup_state import get_restored_ms
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.state_budget import StateKind
from odradek.config.constants import LONG_MAX
from odradek.config.views import GroupCoordinatorConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored.group import GroupMetadataValue, MemberMetadata

if TYPE_CHECKING:
    from odradek.broker.coordinator.group.share.group import ShareGroup
    from odradek.broker.coordinator.group.share.manager import ShareGroupManager
    from odradek.broker.coordinator.group.streams.group import StreamsGroup
    from odradek.broker.coordinator.group.streams.manager import StreamsGroupManager
    from odradek.config.share_groups import ShareGroupConfig
    from odradek.config.streams_groups import StreamsGroupConfig

logger = logging.getLogger(__name__)

MAX_COMMIT_KEY_BYTES: Final = 16 * 1024 * 1024
"""Every offset record repeats the group id, so a small request could otherwise write gigabytes."""
MAX_ATOMIC_OFFSETS: Final = 2_000
"""A commit of more offsets is written in several batches, and a failure keeps the earlier ones."""
SHARE_GROUP_RECORD_TYPES = frozenset(range(10, 16))
STREAMS_GROUP_RECORD_TYPES = frozenset({17, *range(19, 24)})


class GroupCoordinatorShard:
    """The groups and offsets stored in one partition of `__consumer_offsets`.

    Args:
        now_ms: Returns the time in epoch milliseconds.
        new_uuid: Generates the unique part of member ids.
        submit: Schedules a state change on this shard, ordered after any write in progress. Used by timers and
            background tasks.
    """

    def __init__(
        self,
        *,
        config: GroupCoordinatorConfig,
        timers: TimerQueue,
        now_ms: Callable[[], int],
        new_uuid: Callable[[], str],
        submit: SubmitOperation,
        context: ConsumerGroupContext,
        spawn: SpawnTask,
        share_config: Callable[[], ShareGroupConfig],
        streams_config: Callable[[], StreamsGroupConfig],
    ) -> None:
        def create_share_manager() -> ShareGroupManager:
            from odradek.broker.coordinator.group.share.manager import ShareGroupManager

            return ShareGroupManager(
                groups=self.share_groups,
                find_group=self.find_group,
                context=context,
                config=share_config,
                timers=timers,
                submit=submit,
                spawn=spawn,
            )

        def create_streams_manager() -> StreamsGroupManager:
            from odradek.broker.coordinator.group.streams.manager import StreamsGroupManager

            return StreamsGroupManager(
                groups=self.streams_groups,
                find_group=self.find_group,
                context=context,
                config=streams_config,
                timers=timers,
                submit=submit,
                spawn=spawn,
                on_created=self._remove_classic_group,
                on_deleted=self._maybe_create_simple_group,
            )

        self._create_streams_manager: Callable[[], StreamsGroupManager] = create_streams_manager
        self._streams_manager: StreamsGroupManager | None = None
        self.streams_groups: dict[str, StreamsGroup] = {}
        self._create_share_manager: Callable[[], ShareGroupManager] = create_share_manager
        self._share_manager: ShareGroupManager | None = None
        self.share_groups: dict[str, ShareGroup] = {}
        self._config = config
        self._now_ms = now_ms
        self.classic_groups: dict[str, ClassicGroup] = {}
        self.consumer_groups: dict[str, ConsumerGroup] = {}
        # A downgrade writes the consumer group's tombstone directly before the classic group's record.
        self._last_consumer_tombstone = (-1, b"")  # the offset, and the key without its type
        self._downgraded_group_ids: set[str] = set()  # groups whose latest replayed record is a downgrade
        self.offsets = OffsetMetadataManager()
        self.retained_offsets = RetainedOffsets(self.offsets)
        self._budget = context.limits.state
        self._image = context.image
        self._stats = context.stats
        self._rebalancer = Rebalancer(
            self.classic_groups,
            config,
            timers,
            now_ms,
            submit,
            self._has_offsets,
            context.stats.rebalance_log,
        )
        self.classic_manager = ClassicGroupManager(
            groups=self.classic_groups,
            config=config,
            rebalancer=self._rebalancer,
            now_ms=now_ms,
            new_uuid=new_uuid,
            stats=context.stats,
        )
        self.consumer_manager = ConsumerGroupManager(
            groups=self.consumer_groups,
            classic_groups=self.classic_groups,
            context=context,
            timers=timers,
            submit=submit,
            spawn=spawn,
            rebalancer=self._rebalancer,
        )
        self._consumer_replayer = ConsumerGroupReplayer(
            self.consumer_groups,
            on_created=self._remove_classic_group,
            on_member_removed=self.consumer_manager.timers.cancel_member,
            on_deleted=self._maybe_create_simple_group,
        )

    def _has_offsets(self, group_id: str) -> bool:
        return self.offsets.has_offsets(group_id)

    @property
    def share_manager(self) -> ShareGroupManager:
        """The operations on share groups, imported on first use."""
        if self._share_manager is None:
            self._share_manager = self._create_share_manager()
        return self._share_manager

    @property
    def streams_manager(self) -> StreamsGroupManager:
        """The operations on streams groups, imported on first use."""
        if self._streams_manager is None:
            self._streams_manager = self._create_streams_manager()
        return self._streams_manager

    def find_modern_group(self, group_id: str) -> ConsumerGroup | None:
        """Return the consumer group or streams group with this id, or None. Their members commit with an epoch."""
        return self.consumer_groups.get(group_id) or self.streams_groups.get(group_id)

    def find_group(self, group_id: str) -> AnyGroup | None:
        """Return the group with this id, or None."""
        return self.classic_groups.get(group_id) or self.find_modern_group(group_id) or self.share_groups.get(group_id)

    def all_groups(self) -> Iterator[AnyGroup]:
        """Iterate over all groups.

        Returns:
            An iterator over the groups themselves, classic groups first. The caller must consume it before yielding to
            the event loop.
        """
        yield from self.classic_groups.values()
        yield from self.consumer_groups.values()
        yield from self.share_groups.values()
        yield from self.streams_groups.values()

    def on_topics_changed(self, topic_names: frozenset[str]) -> None:
        """Mark the groups that subscribe to these topics for a metadata refresh on their next heartbeat."""
        for group in self.all_groups():
            if isinstance(group, ConsumerGroup):
                group.on_topics_changed(topic_names)

    def remove_deleted_share_topics(self, is_deleted: Callable[[bytes], bool]) -> CoordinatorResult[None]:
        """Remove the topics whose id satisfies `is_deleted` from the share groups."""
        return self.share_manager.remove_deleted_topics(is_deleted) if self.share_groups else CoordinatorResult(None)

    def measure_groups(self) -> Iterator[tuple[str, int]]:
        """Yield group ids with the estimated memory of the groups. The shard may change between two items."""
        for group in list(self.all_groups()):
            yield group.group_id, group_bytes(group.group_id)
        for streams_group in list(self.streams_groups.values()):
            if streams_group.topology is not None:
                yield streams_group.group_id, streams_group.topology.size_bytes

    def measure_members(self) -> Iterator[tuple[str, int]]:
        """Like `measure_groups`, for the members and their assignments."""
        for group in list(self.all_groups()):
            for size in measure_members(group):
                yield group.group_id, size
        for streams_group in list(self.streams_groups.values()):
            yield streams_group.group_id, sum(each.size_bytes for each in streams_group.task_offsets.values())

    def measure_offsets(self) -> Iterator[tuple[str, int]]:
        """Like `measure_groups`, for the offsets and the lists of share-partitions."""
        yield from self.offsets.measure_committed()
        yield from self.retained_offsets.measure()
        for group in list(self.share_groups.values()):
            yield group.group_id, group.state_partitions.size_bytes

    def consumer_group_heartbeat(self, request: ConsumerHeartbeatRequest) -> CoordinatorResult[ConsumerHeartbeatResult]:
        """Handle ConsumerGroupHeartbeat (KIP-848).

        Raises:
            GroupIdNotFound: The id belongs to another type of group.
            CoordinatorError: The request is invalid, the member is fenced, or a resource limit is reached.
        """
        if request.group_id in self.streams_groups or request.group_id in self.share_groups:
            raise GroupIdNotFound(request.group_id, f"Group {request.group_id} is not a consumer group.")
        return self.consumer_manager.membership.heartbeat(request)

    # -- replay -----------------------------------------------------------------------------------------------------

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """Apply a record, ignoring unknown record types."""
        parsed = record.parsed
        key: OffsetKey
        committed: CommittedOffset | None = None
        if type(parsed) is tuple:  # see `offset_record`
            key, committed = parsed
        elif parse_type_or_version(record.key) in (LEGACY_OFFSET_TYPE, OFFSET_TYPE):
            key = parse_offset_key(record.key)
            if record.value is not None:
                committed = parse_offset_value(record.value, record_offset=offset, headers=record.headers)
        else:
            self._replay_group(record, offset)
            return
        if committed is not None:
            committed.record_offset = offset
            if key.group_id not in self.classic_groups and self.find_modern_group(key.group_id) is None:
                self.classic_groups[key.group_id] = self._rebalancer.new_group(key.group_id)
        self.offsets.replay(key, committed, producer_id)

    def _replay_group(self, record: CoordinatorRecord, offset: int) -> None:
        record_type, parsed = parse_type_or_version(record.key), record.parsed
        if parsed is not None and record_type in STREAMS_GROUP_RECORD_TYPES:
            self.streams_manager.replayer.apply_parsed(parsed)
        elif parsed is not None:
            self._consumer_replayer.apply_parsed(parsed)
        elif record_type == GROUP_TYPE:
            group_id = parse_group_key(record.key)
            self._remove_classic_group(group_id)
            self._downgraded_group_ids.discard(group_id)
            if record.value is not None:
                if self._last_consumer_tombstone == (offset - 1, record.key[VERSION_SIZE:]):
                    self._downgraded_group_ids.add(group_id)
                self.consumer_groups.pop(group_id, None)
                self.streams_groups.pop(group_id, None)
                self.classic_groups[group_id] = self._restore_classic_group(group_id, parse_group_value(record.value))
        elif record_type in CONSUMER_GROUP_RECORD_TYPES:
            self._consumer_replayer.apply(record)
            if record.value is None:
                self._last_consumer_tombstone = (offset, record.key[VERSION_SIZE:])
        elif record_type in STREAMS_GROUP_RECORD_TYPES:
            self.streams_manager.replayer.apply(record)
        elif record_type in SHARE_GROUP_RECORD_TYPES:
            self.share_manager.replay(record)
        elif record_type == RETAINED_OFFSET_TYPE:
            self.retained_offsets.replay(record, offset)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Apply a transaction's marker."""
        self.offsets.replay_end_transaction(producer_id, is_commit=is_commit)

    def on_loaded(self) -> None:
        """Start session timers for all loaded members, so that members that never reconnect are removed."""
        for group in list(self.classic_groups.values()):
            for member in group.members.values():
                member.refresh_session()
            if len(group.members) > self._config.max_size:
                self._rebalancer.prepare_rebalance(group, "loaded group exceeds group.max.size")
            elif group.members and group.group_id in self._downgraded_group_ids:
                # The stored assignment lacks the partitions of the member whose removal caused the downgrade.
                self._rebalancer.prepare_rebalance(group, "loaded group has not rebalanced since its downgrade")
        self.consumer_manager.membership.on_loaded()
        if self._share_manager is not None:
            self._share_manager.on_loaded()
        if self._streams_manager is not None:
            self._streams_manager.on_loaded()

    def on_unloaded(self) -> None:
        """Fail pending requests with NOT_COORDINATOR and cancel all timers."""
        for group_id in list(self.classic_groups):
            self._remove_classic_group(group_id)
        self.consumer_manager.timers.cancel_all()
        if self._share_manager is not None:
            self._share_manager.timers.cancel_all()
        if self._streams_manager is not None:
            self._streams_manager.on_unloaded()
        # The shard is part of reference cycles. Responses that are still being encoded keep the old offsets.
        self.consumer_groups.clear()
        self.share_groups.clear()
        self.streams_groups.clear()
        self.offsets = OffsetMetadataManager()
        self.retained_offsets = RetainedOffsets(self.offsets)

    def _maybe_create_simple_group(self, group_id: str) -> None:
        """Keep the offsets of a deleted consumer or streams group, if any, in a classic group without members."""
        if self.offsets.has_offsets(group_id):
            self.classic_groups[group_id] = self._rebalancer.new_group(group_id)

    def _remove_classic_group(self, group_id: str) -> None:
        group = self.classic_groups.pop(group_id, None)
        if group is None:
            return
        group.transition_to(ClassicGroupState.DEAD, now_ms=self._now_ms())
        group.join_timer.cancel()
        group.sync_timer.cancel()
        for member in group.members.values():
            member.session_timer.cancel()
            group.complete_join(member, JoinResult(ErrorCode.NOT_COORDINATOR, member.member_id))
            group.complete_sync(member, SyncResult(ErrorCode.NOT_COORDINATOR))
        for member_id in list(group.pending_members):
            group.remove_pending_member(member_id)

    def _restore_classic_group(self, group_id: str, value: GroupMetadataValue) -> ClassicGroup:
        group = self._rebalancer.new_group(group_id)
        group.generation_id = value.generation
        group.protocol_type = value.protocol_type or None
        group.protocol_name = value.protocol
        group.leader_id = value.leader
        timestamp_ms = value.current_state_timestamp
        group.state_timestamp_ms = None if timestamp_ms == NO_TIMESTAMP else timestamp_ms
        for stored_member in value.members:
            request = _to_join_request(group_id, value, stored_member)
            session_timer = self._rebalancer.create_session_timer(group_id, stored_member.member_id)
            member = ClassicGroupMember(stored_member.member_id, request, session_timer)
            member.assignment = stored_member.assignment
            group.add(member, None)
        if value.members:
            group.state = ClassicGroupState.STABLE
        group.subscribed_topics = group.compute_subscribed_topics()
        return group

    # -- classic protocol requests, for both group types --

    def join(self, request: JoinRequest, respond: JoinCallback) -> CoordinatorResult[None]:
        """Dispatch JoinGroup by group type."""
        if request.group_id in self.streams_groups or request.group_id in self.share_groups:
            respond(JoinResult(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, ""))
            return CoordinatorResult(None)
        group = self.consumer_groups.get(request.group_id)
        if group is None:
            admit_join(self._budget, self.classic_groups.get(request.group_id), request)
            return self.classic_manager.join(request, respond)
        return self.consumer_manager.classic_member_handler.join(group, request, respond)

    def sync(self, request: SyncRequest, respond: SyncCallback) -> CoordinatorResult[None]:
        """Dispatch SyncGroup by group type."""
        group = self.consumer_groups.get(request.group_id)
        if group is None:
            classic_group = self.classic_groups.get(request.group_id)
            if classic_group is not None:
                admit_sync(self._budget, classic_group, request)
            return self.classic_manager.sync(request, respond)
        return self.consumer_manager.classic_member_handler.sync(group, request, respond)

    def heartbeat(
        self, group_id: str, member_id: str, group_instance_id: str | None, generation_id: int
    ) -> CoordinatorResult[ErrorCode]:
        """Dispatch Heartbeat by group type. See `ClassicGroupManager.heartbeat` for the errors."""
        group = self.consumer_groups.get(group_id)
        if group is None:
            return self.classic_manager.heartbeat(group_id, member_id, group_instance_id, generation_id)
        return self.consumer_manager.classic_member_handler.heartbeat(
            group, member_id, group_instance_id, generation_id
        )

    def expire_member(self, group_id: str, member_id: str) -> CoordinatorResult[None]:
        """Remove a member of a group of any type, if it exists, as a session timeout does."""
        reason = SESSION_TIMEOUT_REASON
        if group_id in self.share_groups:
            return self.share_manager.fence_expired_member(group_id, member_id, reason, None)
        if group_id in self.streams_groups:
            return self.streams_manager.fence_expired_member(group_id, member_id, reason, None)
        group = self.classic_groups.get(group_id)
        if group is not None and member_id in group.members:
            return self._rebalancer.remove_member(group, group.members[member_id], reason)
        return self.consumer_manager.membership.fence_expired_member(group_id, member_id, reason, None)

    def leave(self, group_id: str, leaving: Sequence[LeavingMember]) -> CoordinatorResult[list[LeaveResult]]:
        """Dispatch LeaveGroup by group type."""
        group = self.consumer_groups.get(group_id)
        if group is None:
            return self.classic_manager.leave(group_id, leaving)
        return self.consumer_manager.classic_member_handler.leave(group, leaving)

    # -- offsets ----------------------------------------------------------------------------------------------------

    def commit_offsets(
        self, request: CommitRequest, is_transactional: bool = False
    ) -> CoordinatorResult[list[ErrorCode]]:
        """Validate the sender and create one record per offset. The response has one error code per offset.

        Raises:
            GroupIdNotFound: The request has a generation but the group does not exist.
            CoordinatorError: The member fails the group's validation, or the offsets exceed a limit.
        """
        group = self.find_group(request.group_id)
        if group is not None:
            group.validate_offset_commit(request, is_transactional)
        elif request.generation_id >= 0:
            raise GroupIdNotFound(request.group_id)
        if request.is_beyond_log_end is not None and self._is_recently_restored(self._now_ms()):
            for key, committed in request.offsets:
                if request.is_beyond_log_end(key, committed.offset):
                    raise ApiError(ErrorCode.OFFSET_OUT_OF_RANGE, "the backup did not contain the committed records")
        codes = self._check_limits(request, is_transactional)

        now_ms = self._now_ms()
        accepted: list[tuple[OffsetKey, CommittedOffset]] = []
        for index, (key, committed) in enumerate(request.offsets):
            if codes[index] is ErrorCode.NONE:
                committed.commit_timestamp_ms = now_ms
                if request.retention_time_ms != NO_RETENTION_TIME:
                    committed.expire_timestamp_ms = min(now_ms + request.retention_time_ms, LONG_MAX)
                accepted.append((key, committed))
        self._stats.offset_commits += len(accepted)
        if len(accepted) > MAX_ATOMIC_OFFSETS:
            return bulk_result(codes, starmap(offset_record, accepted))
        records = [offset_record(key, committed) for key, committed in accepted]
        return CoordinatorResult(codes, records, timestamp_ms=now_ms, needs_sync=is_transactional)

    def _is_recently_restored(self, now_ms: int) -> bool:
        """Return whether a backup was restored within `offsets.retention.minutes`. Old consumers may still return."""
        restored_ms = get_restored_ms(self._image())
        return restored_ms > 0 and now_ms - restored_ms < self._config.offsets_retention_minutes * 60_000

    def _check_limits(self, request: CommitRequest, is_transactional: bool) -> list[ErrorCode]:
        """Return an error code per offset, and charge the state budget for the accepted ones."""
        if len(request.group_id) * len(request.offsets) > MAX_COMMIT_KEY_BYTES:
            raise ApiError(ErrorCode.INVALID_COMMIT_OFFSET_SIZE, "the group id is too long for this many offsets")
        codes = [ErrorCode.NONE] * len(request.offsets)
        growth: dict[int, int] = {}  # bytes by index
        previous_topic = ""
        for index, (key, committed) in enumerate(request.offsets):
            if committed.metadata and java_string_length(committed.metadata) > self._config.offset_metadata_max_bytes:
                codes[index] = ErrorCode.OFFSET_METADATA_TOO_LARGE
            elif size := self.offsets.estimate_growth(key, committed.metadata, key.topic != previous_topic):
                growth[index], previous_topic = size, key.topic
        if growth or (is_transactional and ErrorCode.NONE in codes):
            try:
                self._admit_commit(request, sum(growth.values()), is_transactional=is_transactional)
            except ApiError as error:
                is_mirrored = any(each.is_mirrored for _, each in request.offsets)
                if is_transactional or is_mirrored or error.error_code is not ErrorCode.POLICY_VIOLATION:
                    raise
                for index in growth:  # one new partition must not stop the commits for a consumer's other partitions
                    codes[index] = ErrorCode.POLICY_VIOLATION
        return codes

    def _admit_commit(self, request: CommitRequest, offset_bytes: int, *, is_transactional: bool) -> None:
        group_id, growth = request.group_id, {StateKind.OFFSETS: offset_bytes}
        if self.find_group(group_id) is None:
            growth[StateKind.GROUPS] = group_bytes(group_id)
        if is_transactional:
            growth[StateKind.OPEN_TRANSACTIONS] = sum(
                pending_offset_bytes(group_id, committed.metadata) for _, committed in request.offsets
            )
        admit_state(self._budget, group_id, growth, request.principal)

    def get_offsets(self, group_id: str, member_id: str | None, member_epoch: int) -> OffsetMetadataManager:
        """Validate the sender of an OffsetFetch request, and return the offsets of this shard."""
        if (group := self.find_modern_group(group_id)) is not None:
            group.validate_offset_fetch(member_id=member_id, epoch=member_epoch)
        if self.retained_offsets.by_group and self.retained_offsets.awaits_restore(group_id, self._image()):
            raise CoordinatorLoadInProgress
        return self.offsets

    def delete_offsets(
        self, group_id: str, partitions: Sequence[tuple[str, int]]
    ) -> CoordinatorResult[list[ErrorCode]]:
        """Delete offsets, responding with one error code per partition. A missing offset is not an error.

        Raises:
            GroupIdNotFound: The group does not exist.
            NonEmptyGroup: The group has members that are not consumers, so their subscriptions are unknown.
        """
        group = self.find_group(group_id)
        if group is None or group.state is ClassicGroupState.DEAD or group_id in self.share_groups:
            raise GroupIdNotFound(group_id)
        if isinstance(group, ClassicGroup) and not group.is_empty and group.protocol_type != CONSUMER_PROTOCOL_TYPE:
            raise NonEmptyGroup
        codes: list[ErrorCode] = []
        deleted: dict[OffsetKey, None] = {}
        for topic, partition in partitions:
            if group.is_subscribed_to(topic) and not group.is_empty:
                codes.append(ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
                continue
            codes.append(ErrorCode.NONE)
            key = OffsetKey(group_id, topic, partition)
            if self.offsets.get(group_id, topic, partition) is not None or self.offsets.is_pending(key):
                deleted[key] = None
        return bulk_result(codes, self._count_deletions(map(offset_tombstone, deleted)))

    def delete_topic_offsets(self, topic_ids: dict[str, bytes]) -> CoordinatorResult[None]:
        """Delete the offsets of deleted topics in all groups, given their ids by name."""
        return bulk_result(None, self._count_deletions(self.offsets.tombstones_for_topics(topic_ids)))

    def delete_orphaned_offsets(self, image: MetadataImage) -> CoordinatorResult[None]:
        """Delete the offsets of topics that were deleted before this shard was loaded."""
        return bulk_result(None, self._count_deletions(self.offsets.tombstones_for_missing_topics(image)))

    def retain_offsets(self, deleted_ids: dict[str, bytes]) -> CoordinatorResult[None]:
        """Move the offsets of retained topics aside. See `RetainedOffsets.retain`."""
        return bulk_result(None, self.retained_offsets.retain(self._image(), deleted_ids))

    def restore_offsets(self) -> CoordinatorResult[None]:
        """Move the offsets of undeleted topics back, and delete those of erased topics."""
        return bulk_result(None, self.retained_offsets.restore(self._image()))

    def _count_deletions(self, tombstones: Iterator[CoordinatorRecord]) -> Iterator[CoordinatorRecord]:
        for tombstone in tombstones:
            self._stats.offset_deletions += 1
            yield tombstone

    def expire_offsets(self, now_ms: int) -> CoordinatorResult[None]:
        """Delete expired offsets, and empty groups that have no offsets left. A restore restarts their retention."""
        if self._is_recently_restored(now_ms):
            return CoordinatorResult(None)
        return bulk_result(None, self._expired_tombstones(now_ms))

    def _expired_tombstones(self, now_ms: int) -> Iterator[CoordinatorRecord]:
        retention_ms = self._config.offsets_retention_minutes * 60_000
        offset_count = group_count = 0
        for group in list(self.all_groups()):
            group_id = group.group_id
            if group_id in self.share_groups:
                continue  # as in Kafka, share groups never expire
            expired = list(
                expired_offsets(group, self.offsets, self._image(), now_ms=now_ms, retention_ms=retention_ms)
            )
            remaining_count = sum(map(len, self.offsets.get_group_offsets(group_id).values())) - len(expired)
            yield from map(offset_tombstone, expired)
            offset_count += len(expired)
            self._stats.offset_expirations += len(expired)
            if not group.is_empty or self.offsets.has_open_transactions(group_id):
                continue
            if isinstance(group, ClassicGroup) and group.pending_members:
                continue
            if group_id in self.retained_offsets.by_group:
                continue
            if not remaining_count and group_id not in self._stats.rebalance_log.awaited_group_ids:
                group_count += 1
                yield from self._group_metadata_tombstones(group)
        if offset_count or group_count:
            logger.info("deleting expired offsets and groups offsets=%d groups=%d", offset_count, group_count)

    # -- groups -----------------------------------------------------------------------------------------------------

    def delete_groups(self, group_ids: Sequence[str]) -> CoordinatorResult[dict[str, ErrorCode]]:
        """Delete empty groups and their offsets, responding with one error code per group. Skip share groups."""
        codes: dict[str, ErrorCode] = {}
        groups: dict[str, AnyGroup] = {}
        for group_id in group_ids:
            if group_id in self.share_groups:
                continue
            group = self.find_group(group_id)
            try:
                if group is None:
                    raise GroupIdNotFound(group_id)
                group.validate_delete_group()
            except CoordinatorError as error:
                codes[group_id] = error.error_code
                continue
            codes[group_id] = ErrorCode.NONE
            groups[group_id] = group
        return bulk_result(codes, self._group_tombstones(groups))

    def _group_tombstones(self, groups: dict[str, AnyGroup]) -> Iterator[CoordinatorRecord]:
        for group_id, group in groups.items():
            self._stats.rebalance_log.remove(group_id)
            yield from self._count_deletions(self.offsets.tombstones_for_group(group_id))
            yield from self.retained_offsets.tombstones_for_group(group_id)
            yield from self._group_metadata_tombstones(group)

    def has_replaceable_group(self, group_id: str) -> bool:
        """Return whether the id belongs to an empty consumer group or streams group."""
        group = self.find_modern_group(group_id)
        return group is not None and group.is_empty

    def delete_replaceable_group(self, group_id: str) -> CoordinatorResult[None]:
        """Delete an empty consumer group or streams group, keeping its offsets, before a classic member joins."""
        group = self.find_modern_group(group_id)
        return CoordinatorResult(None, self._group_metadata_tombstones(group) if group and group.is_empty else [])

    def _group_metadata_tombstones(self, group: AnyGroup) -> list[CoordinatorRecord]:
        if group.group_id in self.streams_groups:
            return self.streams_manager.group_tombstones(group.group_id)
        if isinstance(group, ConsumerGroup):
            return list(consumer_group_tombstones(group))
        return [classic_group_tombstone(group.group_id)]


def _to_join_request(group_id: str, value: GroupMetadataValue, stored_member: MemberMetadata) -> JoinRequest:
    """Reconstruct a join request from persisted member metadata."""
    rebalance_timeout_ms = stored_member.rebalance_timeout
    return JoinRequest(
        group_id=group_id,
        member_id=stored_member.member_id,
        group_instance_id=stored_member.group_instance_id,
        client_id=stored_member.client_id,
        client_host=stored_member.client_host,
        session_timeout_ms=stored_member.session_timeout,
        rebalance_timeout_ms=stored_member.session_timeout if rebalance_timeout_ms == -1 else rebalance_timeout_ms,
        protocol_type=value.protocol_type,
        protocols=((value.protocol or "", stored_member.subscription),),
    )
