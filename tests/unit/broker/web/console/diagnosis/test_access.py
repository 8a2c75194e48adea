"""DAY-10: denials and failed logins are problems from their first occurrence until shortly after their last."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from odradek.broker.security.acl import (
    CLUSTER_DESCRIBE,
    CLUSTER_DESCRIBE_CONFIGS,
    CLUSTER_RESOURCE_NAME,
    TOPIC_DESCRIBE_CONFIGS,
    TOPIC_WRITE,
    Permission,
)
from odradek.broker.web.console.diagnosis.problems import Finding, Problem
from odradek.broker.web.console.readers.diagnosis import read_issues
from odradek.broker.web.server import HttpRequest, HttpUser
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.monitored_security import FakeSecurity, create_acl


class SecuredBroker:
    def __init__(self, directory: Path) -> None:
        self.harness = StatusHarness(directory)
        self.harness.context.security = self.security = FakeSecurity(self.harness.host.clock.monotonic_ns)

    def deny(self, permission: Permission, name: str, principal: str = "User:ann", host: str = "10.0.0.1") -> None:
        assert not self.security.authorizer.authorize(principal, host, permission, name, 0)

    def reject(self, user: str, reason: str = "") -> None:
        self.security.audit.record_failed_login(
            listener="L", mechanism="PLAIN", host="10.0.0.7", reason=reason, user=user
        )

    async def list_problems(self, after_s: int = 0, user: HttpUser | None = None) -> list[str]:
        self.harness.host.timers.advance_ms(1_000 * after_s)
        issues = await read_issues(self.harness.context, user or HttpUser())
        return [each.message for each in issues if each.kind in ("logins_failing", "operations_denied")]


@pytest.fixture
def broker(tmp_path: Path) -> SecuredBroker:
    return SecuredBroker(tmp_path)


async def test_problems_are_listed_once_and_clear(broker: SecuredBroker) -> None:
    for host in ("10.0.0.1", "10.0.0.2") * 20:
        broker.deny(TOPIC_WRITE, "orders", host=host)
    broker.reject("bob")
    login, denial = await broker.list_problems()
    assert all(word in denial for word in ("ann", "WRITE", "topic", "orders"))
    assert "bob" in login and "10.0.0.7" in login
    broker.security.create_user(create_acl(TOPIC_WRITE, "orders"))
    assert await broker.list_problems(after_s=119) == [login]
    assert await broker.list_problems(after_s=1) == []


@pytest.mark.parametrize("permission", [CLUSTER_DESCRIBE, CLUSTER_DESCRIBE_CONFIGS, TOPIC_DESCRIBE_CONFIGS, None])
@pytest.mark.parametrize(("interval_s", "count"), [(30, 0), (10, 1)])
async def test_routine_events_count_only_if_frequent(
    broker: SecuredBroker, permission: Permission | None, interval_s: int, count: int
) -> None:
    for _ in range(10):
        broker.harness.host.timers.advance_ms(1_000 * interval_s)
        broker.reject("") if permission is None else broker.deny(permission, CLUSTER_RESOURCE_NAME)
    assert len(await broker.list_problems()) == count


async def test_many_denials_of_one_user_do_not_hide_those_of_another(broker: SecuredBroker) -> None:
    for user in ("ann", "bob"):
        for topic in "abc":
            broker.deny(TOPIC_WRITE, topic, principal=f"User:{user}")
    assert {problem.split()[0] for problem in (await broker.list_problems())[:2]} == {"User:ann", "User:bob"}


async def test_failures_without_a_user_count_by_host_and_each_has_its_reason(broker: SecuredBroker) -> None:
    reasons = ("alert unknown ca", "the client does not use TLS", "the mechanism is not enabled")
    for reason in reasons * 2:
        broker.reject("", reason)
    broker.reject("bob", "wrong password")
    [problem] = await broker.list_problems()
    assert all(reason in problem for reason in (*reasons, "wrong password"))


async def test_hostile_client_is_bounded_and_hides_no_other(broker: SecuredBroker) -> None:
    broker.deny(TOPIC_WRITE, "orders")
    for index in range(1_000):
        name = f"{index}\n\x1b[2J" + "\U000e0001" * 1_000
        broker.deny(TOPIC_WRITE, name, "User:eve")
        broker.reject(name)
    problems = await broker.list_problems()
    assert len(problems) <= 11 and any("orders" in each for each in problems)
    assert all(each.isprintable() and len(each) < 400 for each in problems)


async def test_outdated_events_do_not_displace_current_ones(broker: SecuredBroker) -> None:
    for index in range(10):
        broker.deny(TOPIC_WRITE, "old", f"User:{index}")
    assert await broker.list_problems(after_s=120) == []
    for topic in "abc":
        broker.deny(TOPIC_WRITE, topic)
    assert len(await broker.list_problems()) == 3


async def test_names_need_access_to_everything(broker: SecuredBroker) -> None:
    broker.deny(TOPIC_WRITE, "orders", "User:bob")
    broker.reject("bob")
    user = broker.security.create_user(create_acl(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME))
    assert await broker.list_problems(user=user) == []


async def test_status_of_a_large_broker_is_current_and_lists_every_kind_first(
    broker: SecuredBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    findings: list[Finding] = []

    async def find_problems(components: object) -> list[Finding]:
        return list(findings)

    async def list_kinds() -> list[str]:
        broker.harness.host.timers.advance_ms(1_000)
        response = await broker.harness.pages.handle(HttpRequest("/status.json", "", ""))
        return [issue["kind"] for issue in json.loads(response.body)["broker"]["health"]["issues"]]

    monkeypatch.setattr("odradek.broker.monitoring.components.LARGE_BROKER_SIZE", -1)
    monkeypatch.setattr("odradek.broker.web.console.readers.diagnosis._find_problems", find_problems)
    assert await list_kinds() == []
    findings += [Finding(Problem.PARTITIONS_UNAVAILABLE, str(index)) for index in range(100)]
    broker.deny(TOPIC_WRITE, "orders")
    assert (await list_kinds())[:2] == ["partitions_unavailable", "operations_denied"]
