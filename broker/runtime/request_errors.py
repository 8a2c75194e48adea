"""The errors that clients have recently received, aggregated for the console."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from odradek.broker.runtime.names import is_long_name, shorten_name
from odradek.protocol.errors import ErrorCode

MAX_ENTRIES = 500
MAX_ENTRIES_PER_HOST = 200
"""One host cannot displace the errors of all others."""
RETENTION_MS = 15 * 60_000

ROUTINE_ERRORS = frozenset(
    (
        ErrorCode.CONCURRENT_TRANSACTIONS,
        ErrorCode.ELECTION_NOT_NEEDED,
        ErrorCode.FETCH_SESSION_ID_NOT_FOUND,
        ErrorCode.MEMBER_ID_REQUIRED,
        ErrorCode.REBALANCE_IN_PROGRESS,
        ErrorCode.UNSTABLE_OFFSET_COMMIT,
    )
)
"""Normal steps of the protocol, which are not recorded."""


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
        self._entries: dict[RequestError, Occurrences] = {}
        self._by_host: dict[str, dict[RequestError, None]] = {}  # in the same order

    def add(self, error: RequestError) -> None:
        """Count one occurrence of `error`, in constant time."""
        if error.error in ROUTINE_ERRORS:
            return
        if any(type(field) is str and is_long_name(field) for field in error):
            error = RequestError._make(shorten_name(field) if isinstance(field, str) else field for field in error)
        now_ms = self._now_ms()
        previous = self._remove(error) if error in self._entries else Occurrences(0, now_ms)
        total = previous.total if now_ms - previous.last_ms < RETENTION_MS else 0
        self._entries[error] = Occurrences(total + 1, now_ms)
        of_host = self._by_host.setdefault(error.host, {})
        of_host[error] = None
        if len(of_host) > MAX_ENTRIES_PER_HOST:
            self._remove(next(iter(of_host)))
        elif len(self._entries) > MAX_ENTRIES:
            self._remove(next(iter(self._entries)))

    def newest_first(self) -> list[tuple[RequestError, Occurrences]]:
        """Return the errors that have occurred within RETENTION_MS."""
        start_ms = self._now_ms() - RETENTION_MS
        return [entry for entry in reversed(self._entries.items()) if entry[1].last_ms > start_ms]

    def _remove(self, error: RequestError) -> Occurrences:
        of_host = self._by_host[error.host]
        del of_host[error]
        if not of_host:
            del self._by_host[error.host]
        return self._entries.pop(error)
