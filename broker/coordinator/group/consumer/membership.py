"""The membership rules common to consumer, share and streams groups: epochs, static members, leaves and timeouts."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Generic, Protocol, TypeVar

from odradek._compiled import mypyc_attr
from odradek.broker.coordinator.errors import FencedInstanceId, FencedMemberEpoch, UnknownMemberId, UnreleasedInstanceId
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import (
    LEAVE_GROUP_STATIC_MEMBER_EPOCH,
    ConsumerGroupMember,
    MemberAssignment,
)
from odradek.broker.coordinator.group.consumer.requests import JOIN_GROUP_MEMBER_EPOCH, ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.consumer.timers import MemberTimers
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult

logger = logging.getLogger(__name__)

G = TypeVar("G", bound=ConsumerGroup)
R = TypeVar("R")


class MemberRecords(Protocol):
    """Builds the records of a member. The `records` module of each group type implements it."""

    def member_metadata_record(self, group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
        """Build the record for a member's client details."""

    def target_assignment_record(self, group_id: str, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
        """Build a member's target assignment record."""

    def current_assignment_record(self, group_id: str, member: ConsumerGroupMember) -> CoordinatorRecord:
        """Build the record for a member's epoch and current assignment."""

    def member_tombstones(self, group_id: str, member_id: str) -> Iterable[CoordinatorRecord]:
        """Return the tombstones for a member."""


@mypyc_attr(allow_interpreted_subclasses=True)
class MembershipHandler(ABC, Generic[G]):
    """Validates, replaces and removes the members of one shard's groups of one type.

    Args:
        records: Builds the records of this group type.
    """

    def __init__(self, groups: dict[str, G], timers: MemberTimers, records: MemberRecords) -> None:
        self.groups = groups
        self.timers = timers
        self._records = records

    @abstractmethod
    def fence_members(
        self, group: G, members: Sequence[ConsumerGroupMember], reason: str, response: R
    ) -> CoordinatorResult[R]:
        """Remove members, and return a result with `response`."""

    @abstractmethod
    def _get_session_timeout_ms(self, group_id: str) -> int: ...

    def on_loaded(self) -> None:
        """Start session timers for all members, and rebalance timers for those revoking partitions."""
        for group_id, group in self.groups.items():
            session_timeout_ms = self._get_session_timeout_ms(group_id)
            for member in group.members.values():
                self.timers.schedule_session_timeout(group_id, member.member_id, session_timeout_ms)
                self.timers.update_rebalance_timeout(group_id, member)

    def get_or_create_member(
        self, group: ConsumerGroup, member_id: str, request: ConsumerHeartbeatRequest, records: list[CoordinatorRecord]
    ) -> ConsumerGroupMember:
        """Return the stored state of a heartbeat's sender, or a new member if the sender is joining.

        Raises:
            UnknownMemberId: The member id or instance id is unknown.
            FencedMemberEpoch: The member epoch is invalid.
            UnreleasedInstanceId: A joining member's instance id is still in use.
            FencedInstanceId: Another member owns the instance id.
        """
        is_joining = request.epoch == JOIN_GROUP_MEMBER_EPOCH
        if request.instance_id is not None:
            if is_joining:
                return self.join_static_member(group, member_id, request.instance_id, records, is_classic=False)
            member = self.validate_static_member(group, member_id, request.instance_id)
        elif is_joining:
            return group.members.get(member_id) or create_joining_member(group, member_id)
        else:
            member = group.get_member(member_id)
        _validate_member_epoch(group, member, request.epoch, request.owned_partitions)
        return member

    # -- static members ---------------------------------------------------------------------------------------------

    def join_static_member(
        self,
        group: ConsumerGroup,
        member_id: str,
        instance_id: str,
        records: list[CoordinatorRecord],
        *,
        is_classic: bool,
    ) -> ConsumerGroupMember:
        """Return the joining static member, replacing any previous member with its instance id.

        Raises:
            UnreleasedInstanceId: The previous member has not left, and neither it nor the joining member uses the
                classic protocol.
        """
        previous_member = group.static_member(instance_id)
        if previous_member is None:
            return group.members.get(member_id) or create_joining_member(group, member_id)
        if (
            not is_classic
            and previous_member.classic_info is None
            and previous_member.epoch != LEAVE_GROUP_STATIC_MEMBER_EPOCH
        ):
            raise UnreleasedInstanceId(
                f"Static member {member_id} with instance id {instance_id} cannot join the group because the instance "
                f"id is owned by {previous_member.member_id} member."
            )
        joining_member = previous_member._replace(member_id=member_id, epoch=0, previous_epoch=0)
        group_id = group.group_id
        if previous_member.member_id != member_id:  # replaying a tombstone would cancel the joining member's timers
            records.extend(self._records.member_tombstones(group_id, previous_member.member_id))
        records.append(self._records.member_metadata_record(group_id, joining_member))
        records.append(
            self._records.target_assignment_record(group_id, member_id, group.target_assignment(previous_member))
        )
        records.append(self._records.current_assignment_record(group_id, joining_member))
        logger.info(
            "static member replaced group=%s instance_id=%s old_member=%s new_member=%s",
            group_id, instance_id, previous_member.member_id, member_id,
        )  # fmt: skip
        return joining_member

    def validate_static_member(self, group: ConsumerGroup, member_id: str, instance_id: str) -> ConsumerGroupMember:
        """Return the static member with these ids, or raise UnknownMemberId or FencedInstanceId."""
        static_member = group.static_member(instance_id)
        if static_member is None:
            raise UnknownMemberId(f"Instance id {instance_id} is unknown.")
        if static_member.member_id != member_id:
            raise FencedInstanceId(
                f"Static member {member_id} with instance id {instance_id} was fenced by member "
                f"{static_member.member_id}."
            )
        return static_member

    # -- member removal ---------------------------------------------------------------------------------------------

    def leave(self, group: G, request: ConsumerHeartbeatRequest, response: R) -> CoordinatorResult[R]:
        """Remove the sender of a heartbeat, or mark a static member as having left temporarily.

        Raises:
            UnknownMemberId: The member id or instance id is unknown.
            FencedInstanceId: Another member owns the instance id.
        """
        if request.instance_id is None:
            return self.fence_members(group, [group.get_member(request.member_id)], "left the group", response)
        member = self.validate_static_member(group, request.member_id, request.instance_id)
        if request.epoch != LEAVE_GROUP_STATIC_MEMBER_EPOCH:
            return self.fence_members(group, [member], "left the group", response)
        logger.info("static member left temporarily group=%s member=%s", group.group_id, member.member_id)
        record = self._records.current_assignment_record(group.group_id, member.with_static_leave())
        return CoordinatorResult(response, [record])

    def fence_expired_member(
        self, group_id: str, member_id: str, reason: str, epoch: int | None
    ) -> CoordinatorResult[None]:
        """Remove a timed-out member if it still exists and, when `epoch` is given, still has that epoch."""
        group = self.groups.get(group_id)
        member = None if group is None else group.members.get(member_id)
        if group is None or member is None:
            self.timers.cancel_member(group_id, member_id)
            return CoordinatorResult(None)
        if epoch is not None and member.epoch != epoch:
            return CoordinatorResult(None)
        return self.fence_members(group, [member], reason, None)


def create_joining_member(group: ConsumerGroup, member_id: str) -> ConsumerGroupMember:
    """Log a join and return a member with no subscription or assignment."""
    logger.info("member joining group=%s member=%s", group.group_id, member_id)
    return ConsumerGroupMember(member_id)


def _validate_member_epoch(
    group: ConsumerGroup, member: ConsumerGroupMember, epoch: int, owned_partitions: MemberAssignment | None
) -> None:
    """Raise FencedMemberEpoch unless the epoch in a heartbeat is acceptable.

    The response that carried the current epoch may have been lost. The previous epoch is therefore also accepted,
    provided that the member reports only partitions that are still assigned to it.
    """
    if epoch == member.epoch:
        return
    if epoch < member.epoch and epoch == member.previous_epoch and member.assignment_contains(owned_partitions):
        return
    comparison = "greater" if epoch > member.epoch else "smaller"
    raise FencedMemberEpoch(
        f"The {group.group_type} group member has a {comparison} member epoch ({epoch}) than the one known by the "
        f"group coordinator ({member.epoch}). The member must abandon all its partitions and rejoin."
    )


def apply_heartbeat(member: ConsumerGroupMember, request: ConsumerHeartbeatRequest) -> ConsumerGroupMember:
    """Return the member updated with the fields that are present in the heartbeat."""
    is_unchanged = (
        request.instance_id in (None, member.instance_id)
        and request.rack_id in (None, member.rack_id)
        and request.rebalance_timeout_ms is None
        and request.server_assignor is None
        and request.topic_names is None
        and request.topic_regex is None
        and request.client_id == member.client_id
        and request.client_host == member.client_host
        and member.classic_info is None
    )
    if is_unchanged:
        return member
    return member._replace(
        instance_id=_or_default(request.instance_id, member.instance_id),
        rack_id=_or_default(request.rack_id, member.rack_id),
        rebalance_timeout_ms=_or_default(request.rebalance_timeout_ms, member.rebalance_timeout_ms),
        server_assignor=_or_default(request.server_assignor, member.server_assignor),
        topic_names=_or_default(request.topic_names, member.topic_names),
        topic_regex=_or_default(request.topic_regex, member.topic_regex),
        client_id=request.client_id,
        client_host=request.client_host,
        classic_info=None,
    )


def _or_default(value: R | None, default: R) -> R:
    return default if value is None else value
