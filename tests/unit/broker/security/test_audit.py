"""A flood of audit events is bounded and does not hide the events of others."""

from __future__ import annotations

import logging

import pytest

from odradek.broker.security.acl import TOPIC_READ
from odradek.broker.security.audit import MAX_EVENTS_PER_SECOND, MAX_SOURCES_PER_SECOND, AuditLog
from odradek.config.constants import ANONYMOUS_PRINCIPAL


@pytest.mark.parametrize(("address_count", "principal"), [(50, ANONYMOUS_PRINCIPAL), (2_000, "User:bob")])
def test_flood_from_many_addresses(caplog: pytest.LogCaptureFixture, address_count: int, principal: str) -> None:
    caplog.set_level(logging.INFO)
    audit = AuditLog(lambda: 0)
    for index in range(2_000):
        audit.record_decision(False, ANONYMOUS_PRINCIPAL, f"::{index % address_count}", TOPIC_READ, "flood", -1)
    assert len(caplog.messages) <= MAX_EVENTS_PER_SECOND + MAX_SOURCES_PER_SECOND
    audit.record_decision(False, principal, "10.0.0.1", TOPIC_READ, "payroll", -1)
    assert "payroll" in caplog.messages[-1]


@pytest.mark.parametrize("level", [logging.INFO, logging.ERROR])
def test_denials_above_the_rate_limit_are_only_counted(caplog: pytest.LogCaptureFixture, level: int) -> None:
    caplog.set_level(level, "odradek.audit")
    audit = AuditLog(lambda: 0)
    for name in ["early"] * MAX_EVENTS_PER_SECOND + ["late"]:
        audit.record_decision(False, "User:bob", "10.0.0.1", TOPIC_READ, name, -1)
    assert audit.denials[TOPIC_READ] == MAX_EVENTS_PER_SECOND + 1
    assert {denial.resource_name for denial, _ in audit.recent_denials} == {"early"}


def test_equal_logins_are_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    now_s = 0
    audit = AuditLog(lambda: now_s * 1_000_000_000)
    for now_s in range(120):  # noqa: B007
        for host in ("10.0.0.1", "10.0.0.2"):
            audit.record_login(listener="MAIN", mechanism="PLAIN", host=host, principal="User:bob")
    assert ["10.0.0.1" in message for message in caplog.messages] == [True, False, True, False]
    assert audit.successful_logins.total() == 240
