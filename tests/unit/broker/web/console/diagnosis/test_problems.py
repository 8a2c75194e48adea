"""The console's problems cover the Prometheus alerts, and respect ACLs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from odradek.broker.runtime.request_errors import RequestError
from odradek.broker.security.acl import CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME, GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web import console
from odradek.broker.web.console.diagnosis.problems import (
    UNDECIDABLE_ALERTS,
    Explanation,
    Finding,
    Problem,
    get_visibility,
)
from odradek.broker.web.console.model import Visibility
from odradek.broker.web.console.readers.request_errors import read_request_errors
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.monitored_security import FakeSecurity, create_acl
from tests.support.services.alert_rules import RULES_TEXT

OWN = (create_acl(TOPIC_DESCRIBE, "own"), create_acl(GROUP_DESCRIBE, "own"))


def test_every_alert_has_a_problem_or_is_undecidable() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES_TEXT)
    checked = [f"Odradek{alert}" for problem in Problem for alert in problem.value.alerts.split()]
    assert sorted({*checked, *UNDECIDABLE_ALERTS}) == sorted(alerts)


def test_every_problem_is_reported_by_a_check() -> None:
    paths = (path for path in Path(console.__file__).parents[2].rglob("*.py") if path.name != "problems.py")
    used = set(re.findall(r'(?:Problem\.|_P\.|, ")([A-Z_]+)\b', "".join(path.read_text() for path in paths)))
    assert set(Problem.__members__) <= used
    assert len(Problem) == len(Problem.__members__)  # equal values would be aliases


def test_default_texts_state_no_guess_as_a_cause_and_discard_no_data() -> None:
    for problem in Problem:
        _, _, next_step, cause = problem.value
        assert not re.search(r"\b(may|usually|probably)\b|, or ", cause), problem
        is_destructive = re.search(r"(^|[.,] |or )(delete|skip|reset|force|abort|lower.*retention)", next_step.lower())
        assert not is_destructive or "only if" in next_step, problem


def test_evidence_about_the_broker_needs_access_to_everything() -> None:
    finding = Finding(Problem.LOW_DISK, "text", Visibility.CLUSTER, explanation=Explanation(evidence="secret"))
    user = FakeSecurity(lambda: 0).create_user(create_acl(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME))
    assert "secret" not in finding.to_issue(user, get_visibility(user)).evidence


@pytest.mark.parametrize(
    ("fields", "is_shown", "is_shown_with_cluster"),
    [
        ({"topic": "own", "group_id": "own"}, True, True),
        ({"topic": "other", "group_id": "own"}, False, False),
        ({"topic": "own", "group_id": "other"}, False, False),
        ({"visibility": Visibility.CLUSTER}, False, True),
        ({"visibility": Visibility.EVERYTHING}, False, False),
    ],
)
def test_restricted_user_sees_only_describable_problems(
    fields: dict, is_shown: bool, is_shown_with_cluster: bool
) -> None:
    finding = Finding(
        Problem.GROUP_STALLED, "text", detail="secret", transactional_id="secret", command="secret", **fields
    )
    cluster = create_acl(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME)
    for acls, expected in ((OWN, is_shown), ((*OWN, cluster), is_shown_with_cluster)):
        user = FakeSecurity(lambda: 0).create_user(*acls)
        issue = finding.to_issue(user, get_visibility(user))
        assert (issue is not None, "secret" in repr(issue)) == (expected, False)


async def test_restricted_user_sees_request_errors_of_own_resources_without_other_clients(tmp_path: Path) -> None:
    harness = StatusHarness(tmp_path)
    for topic, group_id, principal, client_id in (
        ("own", "", "User:bob", "first"),
        ("own", "", "User:bob", "second"),
        ("own", "other", "User:ann", "app"),
        ("other", "own", "User:ann", "app"),
        ("", "", "User:bob", "app"),
        ("", "", "User:ann", "app"),
    ):
        harness.context.request_errors.add(RequestError(0, 3, topic, group_id, client_id, "10.0.0.1", principal))
    rows = await read_request_errors(harness.context, FakeSecurity(lambda: 0).create_user(*OWN))
    assert [(row.topic, row.client_id, row.principal, row.total) for row in rows] == [
        ("", "app", "User:ann", 1),
        ("own", "", "", 2),
    ]
