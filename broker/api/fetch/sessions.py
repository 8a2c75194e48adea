"""Incremental fetch sessions (KIP-227), which let requests and responses omit unchanged partitions.

Sessions are held in memory and are independent of connections. After a restart, clients get FETCH_SESSION_ID_NOT_FOUND
and send a full fetch. A session belongs to the client that created it; for other clients it does not exist.

The cache is limited by max.incremental.fetch.session.cache.slots. When it is full, a new session evicts one that has
been idle for two minutes or has fewer partitions. If no session can be evicted, the fetch is sessionless. The same
happens if the sessions have too many partitions in total, or if a session names many partitions that do not exist.

A request reads only the *active* partitions of its session. A partition becomes *idle* once the client has all of its
records and offsets, and active again when the partition changes or a request names it. The cost of a request therefore
does not depend on the number of idle partitions.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from typing import Final

from odradek.broker.api.fetch.results import NO_DIVERGING_EPOCH, TopicKey
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime.instruments import TopicStats
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, PartitionData
from odradek.storage.env.clock import Rng
from odradek.storage.segment.names import MAX_TOPIC_LENGTH

FIRST_VERSION_WITH_TOPIC_IDS: Final = 13
NO_SESSION_ID: Final = 0
INITIAL_EPOCH: Final = 0
FINAL_EPOCH: Final = -1
MAX_EPOCH: Final = 2**31 - 1
EVICTABLE_AFTER_IDLE_MS: Final = 120_000
MAX_UNKNOWN_PARTITIONS: Final = 1_000
"""A session may have this many more partitions than the broker."""


class CachedPartition:
    """A partition's fetch parameters and the state last returned to the client."""

    __slots__ = (
        "_session",
        "high_watermark",
        "is_active",
        "is_authorized",
        "log_start_offset",
        "order",
        "params",
        "stats",
        "topic",
        "watched",
    )

    def __init__(self, session: FetchSession, topic: TopicKey, params: FetchPartition) -> None:
        self._session = session
        self.topic = topic
        self.params = params
        self.order = session.next_order()  # partitions are read in ascending order
        self.high_watermark = -1  # also -1 after an error, so that the first result without one is reported
        self.log_start_offset = -1
        self.is_active = True
        self.is_authorized = False  # whether the ACLs of the session's `acl_epoch` are known to allow reading
        self.watched: Partition | None = None  # set from a read until the next change; always set while idle
        self.stats: TopicStats | None = None  # of the partition that was last read

    def watch(self, partition: Partition) -> None:
        """Have `wake` called on the partition's next change."""
        self.watched = partition
        self.stats = partition.stats
        partition.waiters[self] = None

    def unwatch(self) -> None:
        """Stop watching the partition."""
        if self.watched is not None:
            self.watched.waiters.pop(self, None)
            self.watched = None

    def wake(self, key: Hashable) -> None:
        """Handle a change of the partition. Later changes cost nothing, even if the session has been abandoned."""
        session = self._session
        session.activate(self)
        self.unwatch()
        if session.fetch is not None and self.is_active:  # a forgotten partition stays inactive
            session.fetch.wake(self)

    def must_respond(self, result: PartitionData) -> bool:
        """Return whether an incremental response must include a result."""
        return (
            bool(result.records)
            or result.error_code != 0
            or result.high_watermark != self.high_watermark
            or result.log_start_offset != self.log_start_offset
            or result.diverging_epoch is not NO_DIVERGING_EPOCH
        )


class FetchSession:
    """The partitions that one client fetches. A sessionless fetch uses a session that is never cached."""

    def __init__(self, uses_topic_ids: bool, owner: object) -> None:
        self.id = NO_SESSION_ID
        self.owner = owner
        self.has_grown = False  # whether the latest request added partitions
        self.acl_epoch = -1  # the authorizer's epoch at the last read, or -1 before the first
        self.epoch = 1  # expected in the next request
        self.uses_topic_ids = uses_topic_ids
        self.is_cached = False
        self.has_invalid_topic = False
        self.last_used_ms = 0.0
        self.topics: dict[TopicKey, dict[int, CachedPartition]] = {}
        self.topic_names: dict[TopicKey, str] = {}  # of the topic ids that have been resolved
        self.size = 0  # the number of partitions
        self.active: list[CachedPartition] = []
        self.fetch: DelayedOperation | None = None  # the latest request, until it ends
        self._idle_counts: dict[TopicStats, int] = {}  # idle partitions by topic, which count as fetched in the metrics
        self._last_order = 0

    def next_order(self) -> int:
        """Return a position at the end of the read order."""
        self._last_order += 1
        return self._last_order

    def update(self, request: FetchRequest) -> None:
        """Apply a request's forgotten, added and updated partitions. For duplicates, the last entry wins."""
        if request.forgotten_topics_data:
            for forgotten in request.forgotten_topics_data:
                for index in forgotten.partitions:
                    self._forget(forgotten.topic_id if self.uses_topic_ids else forgotten.topic, index)
            self.active = [remaining for remaining in self.active if remaining.is_active]
        self.has_grown = False
        for entry in request.topics:
            if entry.partitions:
                self._update_topic(entry.topic_id if self.uses_topic_ids else entry.topic, entry.partitions)

    def _update_topic(self, topic: TopicKey, requested: list[FetchPartition]) -> None:
        self.has_invalid_topic |= len(topic) > MAX_TOPIC_LENGTH
        partitions = self.topics.setdefault(topic, {})
        for params in requested:
            cached = partitions.get(params.partition)
            if cached is None:
                cached = partitions[params.partition] = CachedPartition(self, topic, params)
                self.size += 1
                self.has_grown = True
                self.active.append(cached)
            else:
                cached.params = params
                self.activate(cached)

    def _forget(self, topic: TopicKey, index: int) -> None:
        cached = self.topics.get(topic, {}).pop(index, None)
        if cached is not None:
            self.activate(cached)  # removes it from the idle counts
            cached.unwatch()
            cached.is_active = False
            self.size -= 1
            if not self.topics[topic]:
                del self.topics[topic]
                self.topic_names.pop(topic, None)

    def activate(self, cached: CachedPartition) -> None:
        """Make the next request read a partition."""
        if not cached.is_active and cached.watched is not None:
            cached.is_active = True
            self.active.append(cached)
            stats = cached.watched.stats
            self._idle_counts[stats] -= 1
            if not self._idle_counts[stats]:
                del self._idle_counts[stats]

    def reset_authorization(self, acl_epoch: int) -> None:
        """Make the next pass authorize and read every partition, because the ACLs have changed."""
        if self.acl_epoch >= 0:
            for partitions in self.topics.values():
                for cached in partitions.values():
                    cached.is_authorized = False
                    self.activate(cached)
                    cached.unwatch()
        self.acl_epoch = acl_epoch

    def record_response(self, results: dict[CachedPartition, PartitionData]) -> None:
        """Remember what the client is being sent, and make the partitions idle on which it has caught up."""
        idle_counts = self._idle_counts
        for stats, count in idle_counts.items():
            stats.fetch_requests += count
        for cached, result in results.items():
            cached.high_watermark = result.high_watermark
            cached.log_start_offset = result.log_start_offset
            partition = cached.watched
            if result.records:
                cached.order = self.next_order()  # so that a busy partition cannot starve the others
            elif (
                partition is not None
                and cached.params.fetch_offset >= result.high_watermark
                and not cached.must_respond(result)
                and partition.log.delivery is None  # appending a scheduled record wakes no watchers
            ):
                cached.is_active = False
                idle_counts[partition.stats] = idle_counts.get(partition.stats, 0) + 1
        self.active = [cached for cached in self.active if cached.is_active]

    def close_if_unused(self) -> None:
        """Drop all partitions, unless the session is cached or serving a request."""
        if not self.is_cached and self.fetch is None:
            for partitions in self.topics.values():
                for cached in partitions.values():
                    cached.unwatch()
            self.topics.clear()
            self.active.clear()


def random_session_id(rng: Rng) -> int:
    """Return an unpredictable non-negative 31-bit session id."""
    return int.from_bytes(rng.random_bytes(4), "big") & 0x7FFFFFFF


class FetchSessionCache:
    """The broker's fetch sessions.

    Args:
        new_session_id: Returns a random session id. It is called again if the id is 0 or already in use.
        now_ms: Clock in milliseconds, used for idle eviction.
        limits: Counts the sessions and limits their partitions. None allows any number of partitions.
        count_partitions: Returns the number of partitions on this broker.
    """

    def __init__(
        self,
        max_sessions: int,
        new_session_id: Callable[[], int],
        now_ms: Callable[[], float],
        limits: ResourceLimits | None = None,
        count_partitions: Callable[[], int] = lambda: sys.maxsize,
    ) -> None:
        limits = limits or ResourceLimits()
        self._limit = limits.fetch_sessions
        self._slots = limits.fetch_session_slots
        self._slots.resize(max_sessions)
        self._count_partitions = count_partitions
        self._new_session_id = new_session_id
        self._now_ms = now_ms
        self._sessions: dict[int, FetchSession] = {}  # least recently used first
        self.evicted_count = 0

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def partition_count(self) -> int:
        """Total number of cached partitions across all sessions."""
        return self._limit.used

    def resolve(self, request: FetchRequest, version: int, owner: object) -> FetchSession | ErrorCode:
        """Apply a request to its session.

        Args:
            request: An incremental request, or a full one, which closes the session that it names.
            owner: Identifies the client. It can neither use nor close a session that has another owner.

        Returns:
            The updated session, a new uncached one for a full request, or the response's top-level error.
        """
        uses_topic_ids = version >= FIRST_VERSION_WITH_TOPIC_IDS
        session = self._sessions.get(request.session_id)
        if session is not None and session.owner != owner:
            session = None
        if request.session_epoch in (INITIAL_EPOCH, FINAL_EPOCH):
            if session is not None:
                self._remove(session)
            session = FetchSession(uses_topic_ids, owner)
            session.update(request)
            return session
        if session is None:
            return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        if session.epoch != request.session_epoch:
            return ErrorCode.INVALID_FETCH_SESSION_EPOCH
        if session.uses_topic_ids != uses_topic_ids:
            return ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
        previous_size = session.size
        session.update(request)
        if session.size != previous_size:
            self._limit.add(session.size - previous_size)
        if (session.size > previous_size or session.has_invalid_topic) and not self._make_space(session, 0):
            self._try_evict(session)
            return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        session.epoch = session.epoch + 1 if session.epoch < MAX_EPOCH else 1
        session.last_used_ms = self._now_ms()
        self._sessions[session.id] = self._sessions.pop(session.id)
        if not session.size:
            self.close(session)
        return session

    def close(self, session: FetchSession) -> None:
        """Remove a session if it is cached. The current response reports that the client has no session."""
        if session.is_cached:
            self._remove(session)
        session.id = NO_SESSION_ID

    def try_add(self, session: FetchSession) -> None:
        """Cache a new session and assign its id, unless the cache is full and nothing can be evicted."""
        if not self._make_space(session, session.size):
            return
        if self._slots.used < self._slots.maximum or self._try_evict(self._find_idle() or self._find_smaller(session)):
            self._limit.add(session.size)
            self._slots.add(1)
            while session.id == NO_SESSION_ID or session.id in self._sessions:
                session.id = self._new_session_id()
            session.is_cached = True
            session.last_used_ms = self._now_ms()
            self._sessions[session.id] = session

    def _make_space(self, session: FetchSession, added_count: int) -> bool:
        """Return whether a session is within the partition limits, after evicting others if necessary."""
        if session.has_invalid_topic or session.size > self._count_partitions() + MAX_UNKNOWN_PARTITIONS:
            return False
        while self._limit.available() < added_count:
            victim = self._find_idle()
            if victim is session or not self._try_evict(victim):
                self._limit.record_hit()
                return False
        return True

    def _remove(self, session: FetchSession) -> None:
        self._limit.add(-session.size)
        self._slots.add(-1)
        del self._sessions[session.id]
        session.is_cached = False
        if session.fetch is not None:
            session.fetch.wake(None)  # its partitions now count towards the limit on waiting fetches
        session.close_if_unused()

    def _try_evict(self, victim: FetchSession | None) -> bool:
        if victim is not None:
            self._remove(victim)
            self.evicted_count += 1
        return victim is not None

    def _find_idle(self) -> FetchSession | None:
        for oldest in self._sessions.values():
            return oldest if self._now_ms() - oldest.last_used_ms > EVICTABLE_AFTER_IDLE_MS else None
        return None

    def _find_smaller(self, session: FetchSession) -> FetchSession | None:
        """Return the smallest session, if `session` is larger."""
        smallest = session
        for other in self._sessions.values():
            if other.size < smallest.size:
                smallest = other
        return None if smallest is session else smallest
