"""Online migration between classic groups and consumer groups.

A classic group is upgraded when the first KIP-848 member joins. The generation becomes the group epoch. Existing
members keep their assignments and continue to use the classic protocol. Members that are waiting for a JoinGroup or
SyncGroup response must rejoin.

A consumer group is downgraded when its last KIP-848 member leaves or is replaced by a classic static member. The group
epoch becomes the generation. The members then run a classic rebalance, unless a static member was replaced and the
other members have reached a target assignment that is still up to date.

Mirrors Kafka's ConsumerGroup.fromClassicGroup, ClassicGroup.fromConsumerGroup and the conversion methods of
GroupMetadataManager.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.classic.group import (
    ClassicGroup,
    ClassicGroupMember,
    ClassicGroupState,
    group_metadata_record,
)
from odradek.broker.coordinator.group.classic.manager import Rebalancer
from odradek.broker.coordinator.group.classic.requests import JoinRequest, JoinResult, SyncResult
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import INITIAL_GROUP_EPOCH, ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import assignment_bytes
from odradek.broker.coordinator.group.consumer.member import (
    ClassicMemberInfo,
    ConsumerGroupMember,
    MemberAssignment,
    with_epoch,
)
from odradek.broker.coordinator.group.consumer.records import consumer_group_tombstones, new_group_records
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.group.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    parse_assignment,
    parse_subscription,
    serialize_assignment,
)
from odradek.broker.coordinator.group.records import classic_group_tombstone
from odradek.broker.coordinator.group.sizes import MIN_METADATA_BYTES, topic_names_bytes
from odradek.broker.coordinator.runtime.budget import admit_state, check_state
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, WriteCallback
from odradek.broker.runtime.state_budget import StateKind
from odradek.protocol.errors import ErrorCode, ProtocolError

logger = logging.getLogger(__name__)


class GroupMigrator:
    """Upgrades and downgrades the groups stored in one partition of `__consumer_offsets`."""

    def __init__(
        self,
        groups: dict[str, ConsumerGroup],
        classic_groups: dict[str, ClassicGroup],
        context: ConsumerGroupContext,
        timers: MemberTimers,
        rebalancer: Rebalancer,
    ) -> None:
        self._consumer_groups = groups
        self._classic_groups = classic_groups
        self._context = context
        self._timers = timers
        self._rebalancer = rebalancer

    # -- upgrade --

    def upgrade(self, classic_group: ClassicGroup, records: list[CoordinatorRecord], principal: str) -> ConsumerGroup:
        """Convert a classic group to a consumer group and append the conversion records.

        Raises:
            GroupIdNotFound: The group cannot be upgraded.
            CoordinatorError: The parsed subscriptions and assignments do not fit into the state budget.
        """
        group_id, config = classic_group.group_id, self._context.config

        def upgrade_error(reason: str) -> GroupIdNotFound:
            return GroupIdNotFound(
                group_id, f"Cannot upgrade classic group {group_id} to consumer group because {reason}."
            )

        if not config.allows_upgrade:
            raise upgrade_error("online upgrade is disabled")
        if not classic_group.has_consumer_protocol_type:
            raise upgrade_error("the group does not use the consumer embedded protocol")
        if len(classic_group.members) > config.max_size:
            raise upgrade_error("the group size exceeds the consumer group maximum size")
        group = ConsumerGroup(group_id)
        # A member that was given epoch 0 would appear to join again with each heartbeat.
        group.epoch = group.assignment_epoch = max(classic_group.generation_id, INITIAL_GROUP_EPOCH)
        budget, growth = self._context.limits.state, 0
        for member in classic_group.members.values():
            try:
                converted, target, has_user_data = self._to_consumer_member(classic_group, member)
            except ProtocolError:
                raise upgrade_error("the embedded consumer protocol is malformed") from None
            if has_user_data:
                raise GroupIdNotFound(
                    group_id,
                    f"Cannot upgrade classic group {group_id} to consumer group because an unsupported custom assignor "
                    "is in use. Please refer to the documentation or switch to a default assignor before "
                    "re-attempting the upgrade.",
                )
            size = topic_names_bytes(converted.topic_names) + assignment_bytes(target)
            growth += size - max(len(member.assignment), MIN_METADATA_BYTES)
            check_state(budget, StateKind.MEMBERS, growth, principal)  # before more members are parsed
            group.target_assignments[converted.member_id] = target
            group.update_member(converted)
        admit_state(budget, group_id, {StateKind.MEMBERS: growth}, principal)
        # The metadata hash stays unset, so that even the replacement of a static member bumps the group epoch. The
        # classic assignment is incomplete during a rebalance, and until its leader has noticed new partitions.
        records.append(classic_group_tombstone(group_id))
        records.extend(new_group_records(group))
        logger.info("upgrading classic group to consumer group group=%s members=%d", group_id, len(group.members))
        return group

    def fail_pending_requests(self, classic_group: ClassicGroup) -> None:
        """Fail pending JoinGroup and SyncGroup requests with REBALANCE_IN_PROGRESS."""
        for member in classic_group.members.values():
            classic_group.complete_join(member, JoinResult(ErrorCode.REBALANCE_IN_PROGRESS, member.member_id))
            classic_group.complete_sync(member, SyncResult(ErrorCode.REBALANCE_IN_PROGRESS))

    def _to_consumer_member(
        self, classic_group: ClassicGroup, member: ClassicGroupMember
    ) -> tuple[ConsumerGroupMember, MemberAssignment, bool]:
        """Return the converted member, its target, and whether assignor user data would be lost.

        Raises:
            ProtocolError: The member's subscription or assignment is malformed.
        """
        topics = self._context.image().topics_by_name
        target: dict[bytes, frozenset[int]] = {}
        has_user_data = False
        if member.assignment:
            assignment = parse_assignment(member.assignment)
            has_user_data = bool(assignment.user_data)
            for entry in assignment.assigned_partitions:
                if entry.topic in topics:
                    target[topics[entry.topic].topic_id] = frozenset(entry.partitions)
        subscription = parse_subscription(member.metadata(_subscription_protocol(classic_group, member)))
        generation = classic_group.generation_id
        converted = ConsumerGroupMember(
            member.member_id,
            instance_id=member.group_instance_id,
            rack_id=subscription.rack_id or None,
            client_id=member.client_id,
            client_host=member.client_host,
            rebalance_timeout_ms=member.rebalance_timeout_ms,
            topic_names=frozenset(subscription.topics),
            classic_info=ClassicMemberInfo(member.session_timeout_ms, member.protocols),
            epoch=generation,
            previous_epoch=generation,
            assigned=with_epoch(target, generation),
        )
        return converted, target, has_user_data

    # -- downgrade --

    def can_downgrade(
        self, group: ConsumerGroup, leaving: Sequence[ConsumerGroupMember], *, joining_count: int = 0
    ) -> bool:
        """Return whether the group can be downgraded after a membership change.

        The change removes the members in `leaving` and adds `joining_count` classic members.
        """
        remaining_count = len(group.members) - len(leaving) + joining_count
        if remaining_count <= 0 or not group.all_members_classic_except(leaving):
            return False
        if not self._context.config.allows_downgrade:
            logger.info("cannot downgrade consumer group: online downgrade is disabled group=%s", group.group_id)
            return False
        if remaining_count > self._context.classic_group_max_size:
            logger.info("cannot downgrade consumer group: size exceeds group.max.size group=%s", group.group_id)
            return False
        return True

    def downgrade(
        self,
        group: ConsumerGroup,
        leaving: Iterable[ConsumerGroupMember],
        joining_member: ConsumerGroupMember | None = None,
        *,
        should_rebalance: bool = True,
    ) -> tuple[list[CoordinatorRecord], WriteCallback]:
        """Return the downgrade records and a callback that applies the downgrade once they are written.

        `joining_member`, if given, replaces the static member with the same instance id.
        """
        removed_ids = {member.member_id for member in leaving}
        replaced_member = None if joining_member is None else group.static_member(joining_member.instance_id)
        id_replacement = (
            None
            if joining_member is None or replaced_member is None
            else (replaced_member.member_id, joining_member.member_id)
        )
        if replaced_member is not None:
            removed_ids.add(replaced_member.member_id)
        targets = {
            m.member_id: group.target_assignment(m) for m in group.members.values() if m.member_id not in removed_ids
        }
        remaining_members = [group.members[member_id] for member_id in targets]
        if joining_member is not None:
            remaining_members.append(joining_member)
            targets[joining_member.member_id] = group.target_assignment(joining_member)
        classic_group = self._to_classic_group(group, remaining_members, targets)
        records = [*consumer_group_tombstones(group, id_replacement), group_metadata_record(classic_group)]

        def on_written(code: ErrorCode) -> None:
            if code is not ErrorCode.NONE:
                return
            del self._consumer_groups[group.group_id]
            for member_id in group.members:
                self._timers.cancel_member(group.group_id, member_id)
            self._classic_groups[group.group_id] = classic_group
            for member in classic_group.members.values():
                member.refresh_session()
            logger.info(
                "downgraded consumer group to classic group group=%s members=%d", group.group_id, len(remaining_members)
            )
            if should_rebalance:
                self._rebalancer.prepare_rebalance(classic_group, "group downgraded to the classic protocol")

        return records, on_written

    def _to_classic_group(
        self, group: ConsumerGroup, members: Iterable[ConsumerGroupMember], targets: dict[str, MemberAssignment]
    ) -> ClassicGroup:
        classic_group = self._rebalancer.new_group(group.group_id)
        classic_group.generation_id = group.epoch
        classic_group.protocol_type = CONSUMER_PROTOCOL_TYPE
        for member in members:
            assert member.classic_info is not None
            request = JoinRequest(
                group_id=group.group_id,
                member_id=member.member_id,
                group_instance_id=member.instance_id,
                client_id=member.client_id,
                client_host=member.client_host,
                session_timeout_ms=member.classic_info.session_timeout_ms,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                protocol_type=CONSUMER_PROTOCOL_TYPE,
                protocols=member.classic_info.protocols,
            )
            session_timer = self._rebalancer.create_session_timer(group.group_id, member.member_id)
            classic_group.add(ClassicGroupMember(member.member_id, request, session_timer), None)
        classic_group.state = ClassicGroupState.STABLE
        classic_group.protocol_name = classic_group.select_protocol()
        classic_group.subscribed_topics = classic_group.compute_subscribed_topics()
        topics = self._context.image().topics_by_id
        for classic_member in classic_group.members.values():
            assigned = {
                topics[topic_id].name: sorted(partitions)
                for topic_id, partitions in targets[classic_member.member_id].items()
                if topic_id in topics
            }
            classic_member.assignment = serialize_assignment(
                assigned, subscription=classic_member.metadata(classic_group.protocol_name)
            )
        return classic_group


def _subscription_protocol(classic_group: ClassicGroup, member: ClassicGroupMember) -> str | None:
    """Return the group's protocol name, or the member's preferred one if the group has not selected any."""
    return classic_group.protocol_name or (member.protocols[0][0] if member.protocols else None)
