"""Incremental fetch sessions (KIP-227), which let requests and responses omit unchanged partitions.

Sessions are held in memory and are independent of connections. After a restart, clients get FETCH_SESSION_ID_NOT_FOUND
and send a full fetch.

The cache is limited by max.incremental.fetch.session.cache.slots. When it is full, a new session evicts one that has
been idle for two minutes or has fewer partitions. If no session can be evicted, the fetch is sessionless.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from odradek.protocol.errors import ErrorCode
from odradek.protocol.fast.fetch import FIRST_VERSION_WITH_TOPIC_IDS, FastFetchPartition, TopicKey
from odradek.protocol.messages.fetch import FetchRequest, PartitionData
from odradek.storage.env.clock import Rng

NO_SESSION_ID: Final = 0
INITIAL_EPOCH: Final = 0
FINAL_EPOCH: Final = -1
MAX_EPOCH: Final = 2**31 - 1
EVICTABLE_AFTER_IDLE_MS: Final = 120_000

FetchPartitionKey = tuple[TopicKey, int]
"""(topic, partition index). The topic is a name, or an id from v13 on."""
RequestedTopics = list[tuple[TopicKey, list[FastFetchPartition]]]
"""A request's per-partition fetch parameters, grouped by topic.

The parameters are (partition index, current leader epoch, fetch offset, last fetched epoch, max bytes).
"""


class CachedPartition:
    """A partition's fetch parameters and the state last returned to the client."""

    __slots__ = (
        "fetch_offset",
        "had_error",
        "high_watermark",
        "key",
        "last_fetched_epoch",
        "leader_epoch",
        "log_start_offset",
        "max_bytes",
        "partition_index",
    )

    def __init__(self, key: FetchPartitionKey, params: FastFetchPartition) -> None:
        self.key = key
        self.partition_index, self.leader_epoch, self.fetch_offset, self.last_fetched_epoch, self.max_bytes = params
        self.high_watermark = -1
        self.log_start_offset = -1
        self.had_error = False

    def update_request_params(self, params: FastFetchPartition) -> None:
        """Update the fetch parameters from an incremental request."""
        _, self.leader_epoch, self.fetch_offset, self.last_fetched_epoch, self.max_bytes = params

    def must_include_in_response(self, data: PartitionData, update_cache: bool) -> bool:
        """Return True if an incremental response must include this partition.

        A partition is included if it has records, an error or changed offsets. It is also included in the first
        response after an error clears.

        Args:
            data: The partition's read result.
            update_cache: Whether to store the offsets and error state of `data`, for comparison with the next result.
        """
        has_error = bool(data.error_code)
        must_include = (
            has_error
            or self.had_error
            or bool(data.records)
            or data.high_watermark != self.high_watermark
            or data.log_start_offset != self.log_start_offset
            or data.preferred_read_replica >= 0
            or data.diverging_epoch.epoch >= 0
        )
        if update_cache:
            self.had_error = has_error
            self.high_watermark = data.high_watermark
            self.log_start_offset = data.log_start_offset
        return must_include


class FetchSession:
    """The partitions that one client fetches, in read order."""

    __slots__ = ("epoch", "id", "last_used_ms", "partitions", "uses_topic_ids")

    def __init__(
        self, session_id: int, uses_topic_ids: bool, partitions: dict[FetchPartitionKey, CachedPartition], now_ms: float
    ) -> None:
        self.id = session_id
        self.uses_topic_ids = uses_topic_ids
        self.partitions = partitions
        self.epoch = 1
        self.last_used_ms = now_ms

    def update(self, topics: RequestedTopics, forgotten: Iterable[FetchPartitionKey]) -> None:
        """Apply an incremental request's added, updated and forgotten partitions.

        Idempotent unless a partition is both forgotten and requested.
        """
        partitions = self.partitions
        for key in forgotten:
            partitions.pop(key, None)
        for topic, partition_params in topics:
            for params in partition_params:
                key = (topic, params[0])
                cached = partitions.get(key)
                if cached is None:
                    partitions[key] = CachedPartition(key, params)
                else:
                    cached.update_request_params(params)

    def increment_epoch(self) -> None:
        """Increment the expected epoch, wrapping around to 1."""
        self.epoch = self.epoch + 1 if self.epoch < MAX_EPOCH else 1

    def move_to_end(self, keys: Iterable[FetchPartitionKey]) -> None:
        """Move partitions that returned data to the end, so that a busy partition cannot starve the others."""
        partitions = self.partitions
        for key in keys:
            if key in partitions:
                partitions[key] = partitions.pop(key)


class FetchContext(NamedTuple):
    """The partitions to read for one request, and their session if there is one."""

    error: ErrorCode
    partitions: dict[FetchPartitionKey, CachedPartition]
    session: FetchSession | None
    should_create_session: bool
    epoch: int = INITIAL_EPOCH
    """The epoch that the session expects in the client's next request."""

    def is_stale(self) -> bool:
        """Return True if the session received a newer request while this request was delayed."""
        return self.session is not None and self.session.epoch != self.epoch


def random_session_id(rng: Rng) -> int:
    """Return an unpredictable non-negative 31-bit session id.

    Args:
        rng: Source of random bytes.
    """
    return int.from_bytes(rng.random_bytes(4), "big") & 0x7FFFFFFF


class FetchSessionCache:
    """The broker's fetch sessions.

    Args:
        max_sessions: Maximum number of sessions.
        new_session_id: Returns a random session id. It is called again if the id is 0 or already in use.
        now_ms: Clock in milliseconds, used for idle eviction.
    """

    def __init__(self, max_sessions: int, new_session_id: Callable[[], int], now_ms: Callable[[], float]) -> None:
        self._max_sessions = max_sessions
        self._new_session_id = new_session_id
        self._now_ms = now_ms
        self._sessions: dict[int, FetchSession] = {}  # least recently used first
        self.evicted_count = 0

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def partition_count(self) -> int:
        """Total number of cached partitions across all sessions."""
        return sum(len(session.partitions) for session in self._sessions.values())

    def new_context(self, request: FetchRequest, version: int) -> FetchContext:
        """Create a request's fetch context, updating or closing its session.

        If the context's `error` is set, the caller must return it as the response's top-level error. The client then
        retries with a full fetch.
        """
        uses_topic_ids = version >= FIRST_VERSION_WITH_TOPIC_IDS
        epoch = request.session_epoch
        topics = extract_requested_topics(request, uses_topic_ids)
        if epoch in (INITIAL_EPOCH, FINAL_EPOCH):
            self._sessions.pop(request.session_id, None)
            return FetchContext(ErrorCode.NONE, build_cached_partitions(topics), None, epoch == INITIAL_EPOCH)
        session = self._sessions.get(request.session_id)
        if session is None:
            return _build_error_context(ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        if session.epoch != epoch:
            return _build_error_context(ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        if session.uses_topic_ids != uses_topic_ids:
            return _build_error_context(ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR)
        session.update(topics, extract_forgotten_partitions(request, uses_topic_ids))
        self.advance_epoch(session)
        if not session.partitions:
            del self._sessions[session.id]
            return FetchContext(ErrorCode.NONE, {}, None, False)
        return FetchContext(ErrorCode.NONE, session.partitions, session, False, session.epoch)

    def find(self, session_id: int, epoch: int, version: int) -> FetchSession | None:
        """Return a request's session, or None if the id, the epoch or the use of topic ids does not match."""
        session = self._sessions.get(session_id)
        if (
            session is None
            or session.epoch != epoch
            or session.uses_topic_ids != (version >= FIRST_VERSION_WITH_TOPIC_IDS)
        ):
            return None
        return session

    def advance_epoch(self, session: FetchSession) -> None:
        """Increment the session's epoch and mark it as most recently used."""
        session.increment_epoch()
        session.last_used_ms = self._now_ms()
        self._sessions[session.id] = self._sessions.pop(session.id)

    def create(self, partitions: dict[FetchPartitionKey, CachedPartition], version: int) -> FetchSession | None:
        """Create a session for a full fetch. Return None if the cache is full and nothing can be evicted."""
        if len(self._sessions) >= self._max_sessions and not self._try_evict(len(partitions)):
            return None
        session_id = self._new_session_id()
        while session_id == NO_SESSION_ID or session_id in self._sessions:
            session_id = self._new_session_id()
        session = FetchSession(session_id, version >= FIRST_VERSION_WITH_TOPIC_IDS, partitions, self._now_ms())
        self._sessions[session_id] = session
        return session

    def _try_evict(self, new_partition_count: int) -> bool:
        if not self._sessions:
            return False
        candidate = next(iter(self._sessions.values()))
        if self._now_ms() - candidate.last_used_ms <= EVICTABLE_AFTER_IDLE_MS:
            candidate = min(self._sessions.values(), key=lambda session: len(session.partitions))
            if len(candidate.partitions) >= new_partition_count:
                return False
        del self._sessions[candidate.id]
        self.evicted_count += 1
        return True


def build_cached_partitions(topics: RequestedTopics) -> dict[FetchPartitionKey, CachedPartition]:
    """Index the requested partitions in request order. For duplicates, the last entry wins."""
    return {
        (topic, params[0]): CachedPartition((topic, params[0]), params)
        for topic, partition_params in topics
        for params in partition_params
    }


def extract_requested_topics(request: FetchRequest, uses_topic_ids: bool) -> RequestedTopics:
    """Return the per-partition fetch parameters of a decoded request."""
    return [
        (
            topic.topic_id if uses_topic_ids else topic.topic,
            [
                (
                    partition.partition,
                    partition.current_leader_epoch,
                    partition.fetch_offset,
                    partition.last_fetched_epoch,
                    partition.partition_max_bytes,
                )
                for partition in topic.partitions
            ],
        )
        for topic in request.topics
    ]


def extract_forgotten_partitions(request: FetchRequest, uses_topic_ids: bool) -> list[FetchPartitionKey]:
    """Return the partitions that a decoded request removes from its session."""
    return [
        (topic.topic_id if uses_topic_ids else topic.topic, partition)
        for topic in request.forgotten_topics_data
        for partition in topic.partitions
    ]


def _build_error_context(error: ErrorCode) -> FetchContext:
    return FetchContext(error, {}, None, False)
