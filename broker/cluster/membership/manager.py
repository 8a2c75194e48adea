"""Cluster membership: registration, heartbeats, the read lease and failure detection.

Every broker watches the heartbeat counters of all others, and fences one whose counter is unchanged for that
broker's session timeout. The fence is conditional on the counter. A lease ends two thirds of the session timeout after
the heartbeat that granted it was sent, so it has ended before another broker can take over. No wall clock is involved.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from odradek.broker.cluster.clock import ClusterClock
from odradek.broker.cluster.database import ClusterDatabase, Member, Membership
from odradek.broker.cluster.errors import ClusterError, DatabaseRegressed, DatabaseUnavailable, WriterFenced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout, timeout_at

logger: Final = logging.getLogger(__name__)

HEARTBEATS_PER_SESSION: Final = 12
LEASE_FRACTION: Final = 2 / 3
HEARTBEAT_TIMEOUT_FRACTION: Final = 1 / 3
"""The part of the session timeout after which a heartbeat is abandoned, which leaves time to reconnect."""
MIN_HEARTBEAT_GAP_S: Final = 0.025
"""Limits the additional heartbeats that notifications cause."""
DUPLICATE_HEARTBEAT_COUNT: Final = 2
"""The heartbeats that prove a node id to be in use. A single one may have been sent just before a crash."""


class FailureDetector:
    """Measures for how long each writer's heartbeat counter has been unchanged.

    Time counts only while the observer itself reaches the database, because an outage silences every writer.

    Args:
        max_gap_s: The longest interval between two observations that counts.
    """

    def __init__(self, max_gap_s: float) -> None:
        self._max_gap_s = max_gap_s
        self._silences_s: dict[Member, float] = {}  # a member includes its counter
        self._generation = 0
        self._observed_s = 0.0

    def observe(self, members: Iterable[Member], generation: int, now_s: float) -> list[Member]:
        """Record the live writers, and return those whose session has expired.

        Args:
            members: The result of a query.
            generation: Identifies the connection that returned it. A new connection restarts all measurements.
            now_s: The monotonic time at which the result arrived.
        """
        previous = self._silences_s if generation == self._generation else {}
        gap_s = now_s - self._observed_s
        counted_s = gap_s if gap_s <= self._max_gap_s else 0.0
        self._silences_s = {member: previous[member] + counted_s if member in previous else 0.0 for member in members}
        self._generation, self._observed_s = generation, now_s
        return [
            member for member, silence_s in self._silences_s.items() if silence_s * 1000 >= member.session_timeout_ms
        ]


class MembershipManager:
    """Keeps this broker's writer alive, and fences the writers of failed brokers.

    Args:
        database: PostgreSQL, with the writer to register.
        session_timeout_ms: The value of odradek.cluster.session.timeout.ms.
        tasks: Owns the heartbeat task, which ends when the writer fails.
        known_metadata_end: Returns the end offset of the metadata that this broker has read.
        clock: Is compared with the database's at each heartbeat.

    Attributes:
        current: The result of the latest heartbeat.
        listeners: Called after each heartbeat.
        fenced_count: The number of writers that this broker has fenced.
        lease_expiry_count: The number of times that the lease has expired and returned.
    """

    def __init__(
        self,
        database: ClusterDatabase,
        session_timeout_ms: int,
        tasks: TaskOwner,
        known_metadata_end: Callable[[], int],
        clock: ClusterClock,
    ) -> None:
        self._clock = clock
        self._database = database
        self._writer = database.writer
        self._session_timeout_ms = session_timeout_ms
        self._tasks = tasks
        self.heartbeat_interval_s = session_timeout_ms / 1000 / HEARTBEATS_PER_SESSION
        self._timeout_s = session_timeout_ms / 1000 * HEARTBEAT_TIMEOUT_FRACTION
        self._detector = FailureDetector(self._timeout_s)
        self._wakeup = asyncio.Event()
        self._fence_task: asyncio.Task[None] | None = None
        self._may_be_live = False
        self.current = Membership((), 0)
        self.listeners: list[Callable[[Membership], None]] = []
        self._known_metadata_end = known_metadata_end
        self.fenced_count = 0
        self.lease_expiry_count = 0

    async def join(self) -> None:
        """Register the writer, obtain the lease and keep sending heartbeats. Waits while the database is unavailable.

        Raises:
            ClusterError: Another running broker has the node id, or the cluster is not active.
        """
        self._may_be_live = True
        while (holder_id := await self._database.register(self._session_timeout_ms)) != self._writer.id:
            await self._wait_for_expiry(holder_id)
        while not await self._send_heartbeat():  # noqa: ASYNC110
            await asyncio.sleep(self.heartbeat_interval_s)
        self._database.notification_listeners.append(self._wakeup.set)
        self._tasks.spawn("heartbeats", self._run())

    async def leave(self) -> None:
        """End the writer, so that other brokers need not wait for its session to expire. Idempotent and bounded."""
        must_fence, self._may_be_live = self._may_be_live and self._writer.failure is None, False
        self._writer.fail(WriterFenced("the broker is shutting down"))  # ends the lease before others take over
        if must_fence:
            try:
                async with timeout(min(self._timeout_s, 2.0)):
                    await self._database.fence(self._writer.id, None)
            except (ClusterError, TimeoutError):
                logger.warning("cannot leave the cluster; other brokers take over after the session timeout")

    async def _wait_for_expiry(self, holder_id: int) -> None:
        """Wait until the previous writer with this node id is fenced, or raise ClusterError if it is still running."""
        node_id, counters = self._writer.node_id, set()
        logger.info("waiting for the previous session of this broker to expire node.id=%d", node_id)
        while holders := [member for member in await self._database.list_members() if member.writer_id == holder_id]:
            counters.add(holders[0].heartbeat_counter)
            if len(counters) > DUPLICATE_HEARTBEAT_COUNT:
                raise ClusterError(f"node.id {node_id} is in use by a running broker; give each broker its own node.id")
            if expired := self._find_expired(holders):
                await self._fence(expired)
            await asyncio.sleep(MIN_HEARTBEAT_GAP_S if expired else self.heartbeat_interval_s)

    async def _run(self) -> None:
        while self._writer.failure is None:
            due_s = asyncio.get_running_loop().time() + self.heartbeat_interval_s
            self._wakeup.clear()
            await self._send_heartbeat()
            await asyncio.sleep(MIN_HEARTBEAT_GAP_S)
            with suppress(TimeoutError):
                async with timeout_at(due_s):
                    await self._wakeup.wait()

    async def _send_heartbeat(self) -> bool:
        """Make one attempt, and return whether it has succeeded."""
        writer = self._writer
        known_end = max(self._known_metadata_end(), self.current.metadata_end_offset)
        sent_s = writer.lease_clock_s()
        try:
            membership = await self._database.heartbeat(self._timeout_s)
        except DatabaseUnavailable:
            return False
        if membership.metadata_end_offset < known_end:
            failure = DatabaseRegressed(f"the metadata from offset {membership.metadata_end_offset} has vanished")
            writer.fail(failure)
            raise failure
        had_expired = bool(writer.lease_end_s) and not writer.has_lease()
        writer.lease_end_s = sent_s + self._session_timeout_ms / 1000 * LEASE_FRACTION
        self.current = membership
        self._clock.compare(membership.database_time_ms, sent_s)
        expired = self._find_expired(membership.members)
        if expired and (self._fence_task is None or self._fence_task.done()):
            self._fence_task = self._tasks.spawn("fence", self._fence(expired))
        for listener in self.listeners:
            listener(membership)
        if had_expired and writer.has_lease():
            self.lease_expiry_count += 1
            logger.info("read lease restored")
        return True

    def _find_expired(self, members: Iterable[Member]) -> list[Member]:
        generation = self._database.heartbeat_connection.generation
        return self._detector.observe(members, generation, self._writer.lease_clock_s())

    async def _fence(self, members: Iterable[Member]) -> None:
        with suppress(DatabaseUnavailable):  # a later observation finds them again
            for member in members:
                if await self._database.fence(member.writer_id, member.heartbeat_counter):
                    self.fenced_count += 1
                    logger.warning(
                        "fenced a broker whose session has expired node.id=%d timeout_ms=%d",
                        member.node_id,
                        member.session_timeout_ms,
                    )
        self._wakeup.set()
