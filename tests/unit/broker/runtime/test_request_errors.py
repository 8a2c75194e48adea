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
        log.add(error, "a")
    assert log.newest_first() == [(ERROR, (2, 0))]
    now_ms = RETENTION_MS
    assert log.newest_first() == []
    log.add(ERROR, "a")
    assert log.newest_first() == [(ERROR, (1, now_ms))]


def test_entries_and_text_are_bounded_and_one_tenant_cannot_displace_others() -> None:
    log = RequestErrorLog(lambda: 0)
    log.add(ERROR, "a")
    for index in range(1_000):
        log.add(ERROR._replace(host=str(index), client_id=str(index) * 1_000), "b")
    errors = [error for error, _ in log.newest_first()]
    assert (errors[-1], len(errors)) == (ERROR, request_errors.MAX_ENTRIES)
    assert looks_shortened(errors[0].client_id)
    for index in range(1_000):
        log.add(ERROR._replace(host=str(index)), str(index))
    assert len(log.newest_first()) == request_errors.MAX_ENTRIES


def test_heaviest_of_many_tenants_loses_its_errors() -> None:
    log, light = RequestErrorLog(lambda: 0), [str(index) for index in range(200)]
    for index, tenant in enumerate((*light[:100], *["heavy"] * 1_000, *light[100:])):
        log.add(ERROR._replace(host=tenant, client_id=str(index)), tenant)
    assert {error.host for error, _ in log.newest_first()} == {*light, "heavy"}


def test_describing_a_classic_group_is_not_an_error() -> None:
    log = RequestErrorLog(lambda: 0)
    for api_key in (ApiKey.CONSUMER_GROUP_DESCRIBE, ApiKey.DESCRIBE_GROUPS):
        log.add(ERROR._replace(api_key=int(api_key), error=int(ErrorCode.GROUP_ID_NOT_FOUND)), "a")
    assert [error.api_key for error, _ in log.newest_first()] == [ApiKey.DESCRIBE_GROUPS]
