"""The audit log of changes, logins and authorization decisions, and their counters.

Events go to the `odradek.audit` logger: allowed operations at DEBUG level, and the others at INFO level. Every change
is logged. Each other type of event has its own rate limit, so that a flood of failed logins cannot hide denials.
Anonymous clients have separate limits, and no source of events (a principal, or an anonymous address) can use all of
one. Counters are always exact.
"""

from __future__ import annotations

import json
import logging
import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from odradek.broker.security.acl import Permission
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.api_keys import ApiKey

logger = logging.getLogger("odradek.audit")

MAX_EVENTS_PER_SECOND = 200
MAX_SOURCE_PERCENT = 90
"""How much one source may log of what the others have left in the current second."""
MAX_SOURCES_PER_SECOND = 200
"""The first event of this many sources is logged even above MAX_EVENTS_PER_SECOND."""
MAX_VALUE_LENGTH = 256
MAX_RECENT_EVENTS = 10
MAX_OCCURRENCES = 6
"""The number of times that are kept for each recent event."""
CURRENT_EVENT_NS = 120 * 10**9
"""How long an event counts as a current problem."""

_UNQUOTED_VALUE = re.compile(r"[\w.:@/*+-]+", re.ASCII)


class Denial(NamedTuple):
    """An operation that the authorizer denied."""

    principal: str
    host: str
    permission: Permission
    resource_name: str


class FailedLogin(NamedTuple):
    """A failed authentication."""

    user: str
    host: str
    listener: str
    mechanism: str
    reason: str


class Change(NamedTuple):
    """An administrative change.

    Attributes:
        fields: What has changed, with its `old` and `new` value. None is omitted.
        is_confirmed: False if the request has timed out or was abandoned, so that the change may still take effect.
    """

    event: str
    fields: Mapping[str, object]
    is_confirmed: bool = True


Event = TypeVar("Event")


class RecentEvents(Generic[Event]):
    """Up to MAX_RECENT_EVENTS distinct events. A flood from one source replaces only its own and outdated events."""

    def __init__(self) -> None:
        self._times_ns: dict[tuple[Event, str], deque[int]] = {}  # by event and source, oldest first

    def __iter__(self) -> Iterator[tuple[Event, Sequence[int]]]:
        """Yield each event, newest first, with the monotonic times of its latest occurrences, oldest first."""
        return ((event, times_ns) for (event, _), times_ns in reversed(self._times_ns.items()))

    def add(self, event: Event, source: str, now_ns: int) -> None:
        """Record that an `event` of `source` has occurred at `now_ns`."""
        times_ns = self._times_ns.pop((event, source), deque(maxlen=MAX_OCCURRENCES))
        times_ns.append(now_ns)
        self._times_ns[event, source] = times_ns
        if len(self._times_ns) > MAX_RECENT_EVENTS:
            keys, sources = list(self._times_ns), [each for _, each in self._times_ns]
            is_oldest_outdated = now_ns - self._times_ns[keys[0]][-1] >= CURRENT_EVENT_NS
            del self._times_ns[keys[0 if is_oldest_outdated else sources.index(max(sources, key=sources.count))]]


class AuditLog:
    """Logs and counts security events. Must be used on the event loop thread.

    Attributes:
        successful_logins: Counts by (listener, mechanism, whether it was a re-authentication).
        failed_logins: Counts with the same keys.
        expired_session_count: Number of connections that were closed because their SASL session had expired.
        denials: Counts by permission.
        console_actions: Counts by (action, whether it succeeded).
        suppressed_count: Number of events that the rate limit kept out of the log.
        recent_denials: The latest denials within the rate limit.
        recent_failed_logins: The latest failed logins.
    """

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self.successful_logins: Counter[tuple[str, str, bool]] = Counter()
        self.failed_logins: Counter[tuple[str, str, bool]] = Counter()
        self.expired_session_count = 0
        self.denials: Counter[Permission] = Counter()
        self.console_actions: Counter[tuple[str, bool]] = Counter()
        self.suppressed_count = 0
        self.recent_denials = RecentEvents[Denial]()
        self.recent_failed_logins = RecentEvents[FailedLogin]()
        self._monotonic_ns = monotonic_ns
        self._current_minute = 0
        self._logged_logins: set[tuple[str, str, str, str]] = set()  # in that minute
        self._current_second = 0
        # The events logged in that second, by (type, whether the client is anonymous) and by source.
        self._logged: defaultdict[tuple[str, bool], Counter[str]] = defaultdict(Counter)
        self._suppressed: Counter[str] = Counter()  # since the last logged event of each type

    def record_login(
        self, *, listener: str, mechanism: str, host: str, principal: str, is_reauthentication: bool = False
    ) -> None:
        """Record a successful authentication. Repeated logins are counted, but logged only once a minute.

        Args:
            mechanism: An enabled SASL mechanism, or "SSL". It is a metric label, so it must not be client input.
            host: The client's IP address.
            is_reauthentication: Whether the connection was already authenticated (KIP-368).
        """
        self.successful_logins[listener, mechanism, is_reauthentication] += 1
        if (minute := self._monotonic_ns() // 60_000_000_000) != self._current_minute:
            self._current_minute = minute
            self._logged_logins.clear()
        event, login = "login succeeded", (principal, host, listener, mechanism)
        if login not in self._logged_logins and self._admit(event, principal, host):
            self._logged_logins.add(login)
            self._write(logging.INFO, event, principal=principal, host=host, listener=listener, mechanism=mechanism)

    def record_failed_login(
        self,
        *,
        listener: str,
        mechanism: str,
        host: str,
        reason: str,
        user: str = "",
        is_reauthentication: bool = False,
    ) -> None:
        """Record a failed authentication.

        Args:
            mechanism: An enabled SASL mechanism, "SSL" or "none". It is a metric label, so it must not be client input.
            host: The client's IP address.
            reason: The cause. It must not contain a password or token.
            user: The user name that the client claimed, if it is known.
            is_reauthentication: Whether the connection was already authenticated (KIP-368).
        """
        self.failed_logins[listener, mechanism, is_reauthentication] += 1
        self.recent_failed_logins.add(
            FailedLogin(_printable(user), host, listener, mechanism, _printable(reason)), host, self._monotonic_ns()
        )
        self._log(
            logging.INFO, "login failed", user=user, host=host, listener=listener, mechanism=mechanism, reason=reason
        )

    def record_expired_session(self, *, listener: str, host: str, principal: str) -> None:
        """Record that a connection is closed because its client has not re-authenticated in time (KIP-368)."""
        self.expired_session_count += 1
        self._log(logging.INFO, "session expired", principal=principal, host=host, listener=listener)

    def record_decision(
        self, is_allowed: bool, principal: str, host: str, permission: Permission, name: str, api_key: int
    ) -> None:
        """Record an authorization decision.

        Args:
            host: The client's IP address.
            api_key: The API of the request, or -1 for an HTTP request.
        """
        level, event = (logging.DEBUG, "operation allowed") if is_allowed else (logging.INFO, "operation denied")
        if not is_allowed:
            self.denials[permission] += 1
        if not self._admit(event, principal, host):
            return  # this path must be cheap, because one request can name 100,000 denied resources
        if not is_allowed:
            denial = Denial(_printable(principal), host, permission, _printable(name))
            self.recent_denials.add(denial, _get_source(principal, host), self._monotonic_ns())
        self._write(
            level,
            event,
            principal=principal,
            host=host,
            operation=permission.operation.name,
            resource_type=permission.resource_type.name,
            resource=name,
            api="HTTP" if api_key < 0 else ApiKey(api_key).name,
        )

    def record_change(self, change: Change, principal: str, host: str, client_id: str | None = None) -> None:
        """Record an administrative change. `host` is the client's IP address."""
        fields = {"principal": principal, "host": host, "client_id": client_id or None, **change.fields}
        fields["confirmed"] = None if change.is_confirmed else "false"
        self._write(logging.INFO, change.event, **{key: str(each) for key, each in fields.items() if each is not None})

    def record_console_action(
        self, action: str, *, principal: str, host: str, error: str, details: Mapping[str, str]
    ) -> None:
        """Record a Kafka or schema registry request that a console form has sent.

        Args:
            action: The name of the action. It is a metric label, so it must not be client input.
            host: The user's IP address.
            error: The name of the response's error code, which is NONE on success, or NO_RESPONSE.
            details: Fields that identify the resource and the change. They must not contain record contents.
        """
        has_succeeded = error == "NONE"
        self.console_actions[action, has_succeeded] += 1
        event = "console action succeeded" if has_succeeded else "console action failed"
        fields = {**details} if has_succeeded else {**details, "error": error}
        self._log(logging.INFO, event, action=action, principal=principal, host=host, **fields)

    def _log(self, level: int, event: str, **fields: str) -> None:
        if self._admit(event, fields.get("principal", ANONYMOUS_PRINCIPAL), fields["host"]):
            self._write(level, event, **fields)

    def _admit(self, event: str, principal: str, host: str) -> bool:
        """Return whether the rate limit permits another event."""
        now_s = self._monotonic_ns() // 1_000_000_000
        if now_s != self._current_second:
            self._current_second = now_s
            self._logged.clear()
        counts, source = self._logged[event, principal == ANONYMOUS_PRINCIPAL], _get_source(principal, host)
        if count := counts[source]:
            is_admitted = count < (MAX_EVENTS_PER_SECOND - counts.total() + count) * MAX_SOURCE_PERCENT // 100
        else:
            is_admitted = len(counts) < MAX_SOURCES_PER_SECOND
        if is_admitted:
            counts[source] += 1
        else:
            self._suppressed[event] += 1
            self.suppressed_count += 1
        return is_admitted

    def _write(self, level: int, event: str, **fields: str) -> None:
        if suppressed_count := self._suppressed.pop(event, 0):
            fields["suppressed"] = str(suppressed_count)
        logger.log(level, "%s %s", event, " ".join(f"{key}={_quote(value)}" for key, value in fields.items()))


def _get_source(principal: str, host: str) -> str:
    return host if principal == ANONYMOUS_PRINCIPAL else principal


def _printable(value: str) -> str:
    """Truncate client input, and escape it if it has control characters or cannot be encoded."""
    value = value[:MAX_VALUE_LENGTH]
    return value if value.isprintable() else ascii(value)[:MAX_VALUE_LENGTH]


def _quote(value: str) -> str:
    """Truncate a value, and quote it if necessary, so that client input cannot forge another field."""
    value = value[:MAX_VALUE_LENGTH]
    return value if _UNQUOTED_VALUE.fullmatch(value) else json.dumps(value, ensure_ascii=False)
