"""One cause is one problem, and independent problems stay apart."""

from __future__ import annotations

import pytest

from odradek.broker.web.console.diagnosis.causes import EFFECTS, group_by_cause
from odradek.broker.web.console.diagnosis.problems import Problem
from odradek.broker.web.console.model import HealthIssue
from odradek.broker.web.console.verdict import HealthLevel


def create_issue(kind: str, node_id: int | None = None, **fields: str) -> HealthIssue:
    problem = Problem[kind.upper()].value
    return HealthIssue(problem.level, kind, kind, problem.cause, node_id=node_id)._replace(**fields)


@pytest.mark.parametrize("cause", EFFECTS)
def test_a_cause_precedes_other_problems_and_includes_its_effects(cause: str) -> None:
    effects = [create_issue(kind) for kind in EFFECTS[cause].split()]
    other = create_issue("records_lost" if create_issue(cause).level is HealthLevel.ERROR else "group_ahead")
    problems, included = group_by_cause([other, *effects, create_issue(cause)], 1)
    assert [each.kind for each in problems] == [cause, other.kind] and set(included) == set(effects)
    assert problems[0].level is HealthLevel.ERROR or all(each.level is HealthLevel.WARNING for each in effects)


@pytest.mark.parametrize(
    "other",
    [
        create_issue("partitions_offline", node_id=2),
        create_issue("partitions_offline", cause="The log is corrupt."),
        create_issue("slow_disk", log_dir="/b"),
    ],
    ids=["broker", "cause", "directory"],
)
def test_an_independent_problem_is_no_effect(other: HealthIssue) -> None:
    problems, _ = group_by_cause([create_issue("log_dir_offline", log_dir="/a"), other], 1)
    assert [each.effects for each in problems] == [(), ()]


def test_the_brokers_share_an_outage_of_the_database() -> None:
    kinds = ("not_serving", "writes_failing", "database_unavailable", "store_unavailable")
    issues = [create_issue(kind, node_id, message=f"{kind} {node_id}") for node_id in (None, 2, 3) for kind in kinds]
    [problem], _ = group_by_cause(issues, 1)
    assert (problem.kind, problem.node_ids, len(problem.effects)) == ("database_unavailable", (1, 2, 3), 9)
