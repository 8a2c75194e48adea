"""Reads the recent request errors for the console."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.names import is_long_name
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.model import RequestErrorRow
from odradek.broker.web.console.pagination import ROWS_PER_PAGE
from odradek.broker.web.server import HttpUser
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode

MAX_SHOWN_ERRORS = ROWS_PER_PAGE
TRANSIENT_ERRORS = frozenset(
    (
        *(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.NOT_COORDINATOR),
        *(ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.NOT_CONTROLLER),
        *(ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.UNKNOWN_LEADER_EPOCH, ErrorCode.INVALID_FETCH_SESSION_EPOCH),
    )
)
"""Clients get these after a startup or a change of leader, and recover by themselves."""
MAX_EXPECTED_COUNT = 100
"""A client that has received the same error more often is not recovering by itself."""

_TOPIC_LOOKUP_APIS = ("Metadata", "DescribeTopicPartitions", "DescribeConfigs")
_API_NAMES = {int(key): key.name.title().replace("_", "") for key in ApiKey}


def read_all_request_errors(components: MonitoredComponents) -> Iterator[RequestErrorRow]:
    """Yield the recent request errors of the broker in `components`, newest first and regardless of ACLs."""
    coordinators = components.get_coordinators()
    topics = {} if coordinators is None else coordinators.image.topics_by_id
    for error, (total, last_ms) in components.request_errors.newest_first():
        topic = error.topic
        if isinstance(topic, bytes):
            topic = topics[topic].name if topic in topics else ""
        code = ErrorCode.for_code(error.error) if isinstance(error.error, int) else None
        yield RequestErrorRow(
            api=_API_NAMES.get(error.api_key, "Unknown" if error.api_key == -1 else f"API key {error.api_key}"),
            error="Connection closed" if code is None else code.name,
            explanation=str(error.error) if code is None else code.text,
            is_transient=code in TRANSIENT_ERRORS,
            topic=topic,
            group_id=error.group_id,
            client_id=error.client_id,
            host=error.host,
            principal=error.principal,
            total=total,
            last_ms=last_ms,
            node_id=components.config.node_id,
        )


async def read_request_errors(components: MonitoredComponents, user: HttpUser) -> tuple[RequestErrorRow, ...]:
    """List the request errors that `user` may see, up to MAX_SHOWN_ERRORS, from the broker in `components`.

    A user who may not describe everything sees the errors whose topic and group the user may describe, and those of
    the user's own principal that name neither. Other principals' clients are not identified, because a client id often
    contains a group id or transactional id.
    """
    rows: dict[RequestErrorRow, RequestErrorRow] = {}
    coordinators = components.get_coordinators()
    topics = {} if coordinators is None else coordinators.image.topics_by_name
    for row in read_all_request_errors(components):
        row = row._replace(is_transient=is_expected(row, topic_exists=row.topic in topics))
        if not user.may_describe_everything:
            if not _is_visible(row, user):
                continue
            if row.principal != user.principal:
                row = row._replace(client_id="", host="", principal="")
        key = row._replace(total=0, last_ms=0)
        rows[key] = rows[key]._replace(total=rows[key].total + row.total) if key in rows else row
    return select_shown_errors(rows.values())


def is_expected(row: RequestErrorRow, *, topic_exists: bool) -> bool:
    """Return whether healthy clients receive the error in `row` while they start, or after a change of leader.

    An application looks up its topics before it creates them. That error is expected only if `topic_exists` by now.
    """
    if row.total > MAX_EXPECTED_COUNT:
        return False
    if row.error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION.name:
        return topic_exists and row.api in _TOPIC_LOOKUP_APIS
    # Before a user is created, the lookup of its credentials gets RESOURCE_NOT_FOUND.
    return row.is_transient or row.error in (ErrorCode.TOPIC_ALREADY_EXISTS.name, ErrorCode.RESOURCE_NOT_FOUND.name)


def select_shown_errors(rows: Iterable[RequestErrorRow]) -> tuple[RequestErrorRow, ...]:
    """Return up to MAX_SHOWN_ERRORS of `rows`, newest first, with the transient errors last."""
    return tuple(sorted(rows, key=lambda row: (row.is_transient, -row.last_ms))[:MAX_SHOWN_ERRORS])


def _is_visible(row: RequestErrorRow, user: HttpUser) -> bool:
    if not row.topic and not row.group_id:
        return row.principal == user.principal
    return all(  # the ACLs of a name that was cut are unknown
        not name or (not is_long_name(name) and user.is_authorized(permission, name))
        for permission, name in ((TOPIC_DESCRIBE, row.topic), (GROUP_DESCRIBE, row.group_id))
    )
