"""Aggregation and bounds of the recent request errors."""

from __future__ import annotations

from odradek.broker.runtime import request_errors
from odradek.broker.runtime.names import looks_shortened
from odradek.broker.runtime.request_errors import RETENTION_MS, RequestError, RequestErrorLog
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode

ERROR = RequestError(0, 3, "t", "", "app", "10.0.0.1", "User:a")


def test_errors_are_counted_until_they_expire() -> None:
    now_ms = 0
    log = RequestErrorLog(lambda: now_ms)
    for error in (ERROR, ERROR._replace(error=int(ErrorCode.MEMBER_ID_REQUIRED)), ERROR):
        log.add(error)
    assert log.newest_first() == [(ERROR, (2, 0))]
    now_ms = RETENTION_MS
    assert log.newest_first() == []
    log.add(ERROR)
    assert log.newest_first() == [(ERROR, (1, now_ms))]


def test_entries_and_text_are_bounded() -> None:
    log = RequestErrorLog(lambda: 0)
    log.add(ERROR)
    for index in range(1_000):
        log.add(ERROR._replace(host=str(index), client_id=str(index) * 1_000))
        log.add(ERROR)
    errors = [error for error, _ in log.newest_first()]
    assert (errors[0], len(errors)) == (ERROR, request_errors.MAX_ENTRIES)
    assert looks_shortened(errors[1].client_id)


def test_describing_a_classic_group_is_not_an_error() -> None:
    log = RequestErrorLog(lambda: 0)
    for api_key in (ApiKey.CONSUMER_GROUP_DESCRIBE, ApiKey.DESCRIBE_GROUPS):
        log.add(ERROR._replace(api_key=int(api_key), error=int(ErrorCode.GROUP_ID_NOT_FOUND)))
    assert [error.api_key for error, _ in log.newest_first()] == [ApiKey.DESCRIBE_GROUPS]
