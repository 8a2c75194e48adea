"""The errors that clients have recently received, aggregated for the console."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from odradek.broker.runtime.lru import LruCache
from odradek.broker.runtime.names import is_long_name, shorten_name
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode

MAX_ENTRIES = 500
RETENTION_MS = 15 * 60_000

ROUTINE_ERRORS = frozenset(
    (
        ErrorCode.CONCURRENT_TRANSACTIONS,
        ErrorCode.ELECTION_NOT_NEEDED,
        ErrorCode.FETCH_SESSION_ID_NOT_FOUND,
        ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR,
        ErrorCode.MEMBER_ID_REQUIRED,
        ErrorCode.REBALANCE_IN_PROGRESS,
        ErrorCode.UNSTABLE_OFFSET_COMMIT,
    )
)
"""Normal steps of the protocol, which are not recorded."""
_DESCRIBE_FALLBACK = (ApiKey.CONSUMER_GROUP_DESCRIBE, ErrorCode.GROUP_ID_NOT_FOUND)
"""Admin clients get this error for every classic group, and then send DescribeGroups (KIP-848)."""


class RequestError(NamedTuple):
    """A client and an error that it has received. A name that does not apply or is unknown is empty."""

    api_key: int
    """-1 if the request header could not be read."""
    error: int | str
    """An error code, or the reason for which the connection was closed."""
    topic: str | bytes
    """A name or a topic id."""
    group_id: str
    client_id: str
    host: str
    principal: str


class Occurrences(NamedTuple):
    """The number of responses with an error, and the time of the last one."""

    total: int
    last_ms: int


class RequestErrorLog:
    """Counts each distinct error, and drops the least recent ones.

    Args:
        now_ms: Wall clock.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._entries = LruCache[RequestError, Occurrences](MAX_ENTRIES)

    def add(self, error: RequestError) -> None:
        """Count one occurrence of `error`."""
        if error.error in ROUTINE_ERRORS or (error.api_key, error.error) == _DESCRIBE_FALLBACK:
            return
        if any(type(field) is str and is_long_name(field) for field in error):
            error = RequestError._make(shorten_name(field) if isinstance(field, str) else field for field in error)
        now_ms = self._now_ms()
        previous = self._entries.get(error) or Occurrences(0, now_ms)
        total = previous.total if now_ms - previous.last_ms < RETENTION_MS else 0
        self._entries.put(error, Occurrences(total + 1, now_ms))

    def newest_first(self) -> list[tuple[RequestError, Occurrences]]:
        """Return the errors that have occurred within RETENTION_MS."""
        start_ms = self._now_ms() - RETENTION_MS
        return [entry for entry in reversed(list(self._entries.items())) if entry[1].last_ms > start_ms]
