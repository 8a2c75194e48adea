"""Consumer group member timeouts. They restart when the coordinator loads the group.

A member is fenced (removed from the group) when one of these expires:

- session: the member sent no heartbeat within the session timeout.
- rebalance: the member did not revoke its partitions within its rebalance timeout.
- join, sync: a classic member did not rejoin or sync within its rebalance timeout.

A timer never modifies the group directly. It submits a write operation that removes the member to the group's shard
(the in-memory state for one partition of `__consumer_offsets`). The removal is skipped if the member has left by then.
It is retried if its write fails, because the member would otherwise keep its partitions forever.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember, MemberState
from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult, SubmitOperation
from odradek.broker.coordinator.runtime.retries import submit_with_retries
from odradek.broker.coordinator.runtime.timers import Timer, TimerQueue

FenceCallback = Callable[[str, str, str, int | None], CoordinatorResult[None]]
"""Removes a member. Takes the group id, member id, reason and expected member epoch (None for any)."""

SESSION_TIMEOUT_REASON = "session timeout expired"
_REBALANCE_TIMEOUT_REASON = "failed to revoke partitions within the rebalance timeout"
_JOIN_TIMEOUT_REASON = "failed to join within the rebalance timeout"
_SYNC_TIMEOUT_REASON = "failed to sync within the rebalance timeout"


class _MemberTimerSet:
    """The timers of one member. All but the session timer are created on first use."""

    __slots__ = ("join", "member_epoch_at_rebalance", "rebalance", "session", "sync")

    def __init__(self, session: Timer) -> None:
        self.session = session
        self.rebalance: Timer | None = None
        self.member_epoch_at_rebalance = 0
        self.join: Timer | None = None
        self.sync: Timer | None = None


class MemberTimers:
    """Manages the timeouts of all consumer group members in one shard."""

    def __init__(self, timers: TimerQueue, submit: SubmitOperation, fence: FenceCallback) -> None:
        self._timer_queue = timers
        self._submit: SubmitOperation = partial(submit_with_retries, submit, timers)
        self._fence = fence
        self._timers_by_member: dict[tuple[str, str], _MemberTimerSet] = {}

    def schedule_session_timeout(self, group_id: str, member_id: str, timeout_ms: int) -> None:
        """Start or restart a member's session timeout."""
        self._get_or_create(group_id, member_id).session.start(timeout_ms)

    def update_rebalance_timeout(self, group_id: str, member: ConsumerGroupMember) -> None:
        """Start a member's rebalance timeout if it must revoke partitions, and cancel the timeout otherwise."""
        member_timers = self._get_or_create(group_id, member.member_id)
        if member.state is not MemberState.UNREVOKED_PARTITIONS:
            if member_timers.rebalance is not None:
                member_timers.rebalance.cancel()
            return
        if member_timers.rebalance is None:
            member_timers.rebalance = self._timer_queue.create_timer(
                self._submit, partial(self._fence_if_not_revoked, group_id, member.member_id)
            )
        member_timers.member_epoch_at_rebalance = member.epoch
        member_timers.rebalance.start(member.rebalance_timeout_ms)

    def schedule_join_timeout_if_absent(self, group_id: str, member: ConsumerGroupMember) -> None:
        """Start a classic member's join timeout unless it is already running."""
        member_timers = self._get_or_create(group_id, member.member_id)
        if member_timers.join is None:
            member_timers.join = self._create_fence_timer(group_id, member.member_id, _JOIN_TIMEOUT_REASON)
        if member_timers.join.deadline_ms is None:
            member_timers.join.start(member.rebalance_timeout_ms)

    def schedule_sync_timeout(self, group_id: str, member_id: str, timeout_ms: int) -> None:
        """Cancel a classic member's join timeout and start its sync timeout."""
        member_timers = self._get_or_create(group_id, member_id)
        if member_timers.join is not None:
            member_timers.join.cancel()
        if member_timers.sync is None:
            member_timers.sync = self._create_fence_timer(group_id, member_id, _SYNC_TIMEOUT_REASON)
        member_timers.sync.start(timeout_ms)

    def cancel_sync_timeout(self, group_id: str, member_id: str) -> None:
        """Cancel a classic member's sync timeout."""
        member_timers = self._timers_by_member.get((group_id, member_id))
        if member_timers is not None and member_timers.sync is not None:
            member_timers.sync.cancel()

    def cancel_member(self, group_id: str, member_id: str) -> None:
        """Cancel and remove all timers of a member."""
        member_timers = self._timers_by_member.pop((group_id, member_id), None)
        if member_timers is not None:
            for timer in (member_timers.session, member_timers.rebalance, member_timers.join, member_timers.sync):
                if timer is not None:
                    timer.cancel()

    def cancel_all(self) -> None:
        """Cancel and remove the timers of all members."""
        for group_id, member_id in list(self._timers_by_member):
            self.cancel_member(group_id, member_id)

    def _get_or_create(self, group_id: str, member_id: str) -> _MemberTimerSet:
        member_timers = self._timers_by_member.get((group_id, member_id))
        if member_timers is None:
            session = self._create_fence_timer(group_id, member_id, SESSION_TIMEOUT_REASON)
            member_timers = self._timers_by_member[group_id, member_id] = _MemberTimerSet(session)
        return member_timers

    def _create_fence_timer(self, group_id: str, member_id: str, reason: str) -> Timer:
        return self._timer_queue.create_timer(
            self._submit, partial(self._fence_if_expired, group_id, member_id, reason)
        )

    def _fence_if_expired(self, group_id: str, member_id: str, reason: str) -> CoordinatorResult[None]:
        member_timers = self._timers_by_member.get((group_id, member_id))
        timers = () if member_timers is None else (member_timers.session, member_timers.join, member_timers.sync)
        if any(timer is not None and timer.has_fired for timer in timers):
            return self._fence(group_id, member_id, reason, None)
        return CoordinatorResult(None)

    def _fence_if_not_revoked(self, group_id: str, member_id: str) -> CoordinatorResult[None]:
        member_timers = self._timers_by_member.get((group_id, member_id))
        if member_timers is not None and member_timers.rebalance is not None and member_timers.rebalance.has_fired:
            return self._fence(group_id, member_id, _REBALANCE_TIMEOUT_REASON, member_timers.member_epoch_at_rebalance)
        return CoordinatorResult(None)
