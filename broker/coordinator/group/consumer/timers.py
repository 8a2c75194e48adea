"""Consumer group member timeouts. They are not persisted and restart after a load.

A member is fenced when one of these expires:

- session: it sent no heartbeat within the session timeout.
- rebalance: it did not revoke its partitions within its rebalance timeout.
- join, sync: a classic member did not rejoin or sync within its rebalance timeout.

A timer never modifies the group directly. It submits a command that rechecks the member.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult, SubmitCommand
from odradek.broker.coordinator.runtime.timers import Timer, TimerQueue

FenceCallback = Callable[[str, str, str, int | None], CoordinatorResult[None]]
"""Takes the group id, member id, reason and expected member epoch (None for any)."""

_SESSION_TIMEOUT_REASON = "session timeout expired"
_REBALANCE_TIMEOUT_REASON = "failed to revoke partitions within the rebalance timeout"
_JOIN_TIMEOUT_REASON = "failed to join within the rebalance timeout"
_SYNC_TIMEOUT_REASON = "failed to sync within the rebalance timeout"


class _Deadlines:
    """The timers of one member, each created on first use."""

    __slots__ = ("join", "rebalance", "rebalance_epoch", "session", "sync")

    def __init__(self, session: Timer) -> None:
        self.session = session
        self.rebalance: Timer | None = None
        self.rebalance_epoch = 0
        self.join: Timer | None = None
        self.sync: Timer | None = None


class MemberTimers:
    """Manages the timeouts of all consumer group members in one shard."""

    def __init__(self, timers: TimerQueue, submit: SubmitCommand, fence: FenceCallback) -> None:
        self._timers = timers
        self._submit = submit
        self._fence = fence
        self._deadlines: dict[tuple[str, str], _Deadlines] = {}

    def schedule_session_timeout(self, group_id: str, member_id: str, timeout_ms: int) -> None:
        """Start or restart a member's session timeout."""
        self._get_or_create(group_id, member_id).session.start(timeout_ms)

    def schedule_rebalance_timeout(self, group_id: str, member: ConsumerGroupMember) -> None:
        """Start the timeout for a member to revoke its partitions."""
        deadlines = self._get_or_create(group_id, member.member_id)
        if deadlines.rebalance is None:
            deadlines.rebalance = self._timers.create_timer(partial(self._expire_rebalance, group_id, member.member_id))
        deadlines.rebalance_epoch = member.epoch
        deadlines.rebalance.start(member.rebalance_timeout_ms)

    def cancel_rebalance_timeout(self, group_id: str, member_id: str) -> None:
        """Cancel the rebalance timeout after a member has revoked its partitions."""
        deadlines = self._deadlines.get((group_id, member_id))
        if deadlines is not None and deadlines.rebalance is not None:
            deadlines.rebalance.cancel()

    def schedule_join_timeout_if_absent(self, group_id: str, member: ConsumerGroupMember) -> None:
        """Start a classic member's join timeout unless it is already running."""
        deadlines = self._get_or_create(group_id, member.member_id)
        if deadlines.join is None:
            deadlines.join = self._create_fence_timer(group_id, member.member_id, _JOIN_TIMEOUT_REASON)
        if deadlines.join.deadline_ms is None:
            deadlines.join.start(member.rebalance_timeout_ms)

    def schedule_sync_timeout(self, group_id: str, member_id: str, timeout_ms: int) -> None:
        """Cancel a classic member's join timeout and start its sync timeout."""
        deadlines = self._get_or_create(group_id, member_id)
        if deadlines.join is not None:
            deadlines.join.cancel()
        if deadlines.sync is None:
            deadlines.sync = self._create_fence_timer(group_id, member_id, _SYNC_TIMEOUT_REASON)
        deadlines.sync.start(timeout_ms)

    def cancel_sync_timeout(self, group_id: str, member_id: str) -> None:
        """Cancel a classic member's sync timeout."""
        deadlines = self._deadlines.get((group_id, member_id))
        if deadlines is not None and deadlines.sync is not None:
            deadlines.sync.cancel()

    def cancel_member(self, group_id: str, member_id: str) -> None:
        """Cancel and remove all timers of a member."""
        deadlines = self._deadlines.pop((group_id, member_id), None)
        if deadlines is not None:
            for timer in (deadlines.session, deadlines.rebalance, deadlines.join, deadlines.sync):
                if timer is not None:
                    timer.cancel()

    def cancel_all(self) -> None:
        """Cancel and remove the timers of all members."""
        for group_id, member_id in list(self._deadlines):
            self.cancel_member(group_id, member_id)

    def _get_or_create(self, group_id: str, member_id: str) -> _Deadlines:
        deadlines = self._deadlines.get((group_id, member_id))
        if deadlines is None:
            session = self._create_fence_timer(group_id, member_id, _SESSION_TIMEOUT_REASON)
            deadlines = self._deadlines[group_id, member_id] = _Deadlines(session)
        return deadlines

    def _create_fence_timer(self, group_id: str, member_id: str, reason: str) -> Timer:
        return self._timers.create_timer(partial(self._submit, partial(self._fence, group_id, member_id, reason, None)))

    def _expire_rebalance(self, group_id: str, member_id: str) -> None:
        deadlines = self._deadlines.get((group_id, member_id))
        if deadlines is not None:
            epoch = deadlines.rebalance_epoch
            self._submit(partial(self._fence, group_id, member_id, _REBALANCE_TIMEOUT_REASON, epoch))
