"""The checks of lag and rebalances, including what they must not report."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.coordinator.runtime.rebalance_log import Rebalance
from odradek.broker.web.console.diagnosis.groups import (
    Consumer,
    Consumption,
    PartitionLag,
    RecentError,
    check_consumption,
    check_rebalances,
    select_error,
)
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.model import Visibility
from odradek.broker.web.server import HttpUser

MINUTE = 60_000
STUCK = {"stalled_ms": 3 * MINUTE, "commit_age_ms": 3 * MINUTE, "owner": Consumer("app-1", "/10.0.0.1")}
EMPTY = {"member_count": 0, "idle_ms": 20 * MINUTE}
ERROR = RecentError("Fetch", "TOPIC_AUTHORIZATION_FAILED", Consumer("app-1", "10.0.0.1"), 9)
DEPARTURE = Rebalance(0, "left the group", "app-1", "/10.0.0.1")
OLD = {"lag_seconds": 400, "backlog": 100}


def trend(*lags: int, consumed: int = 10) -> dict[str, Any]:
    """Return an observation with one of `lags` for each minute, and `consumed` records per sample."""
    samples = [2 * lags[0] - lags[1], *(lag for lag in lags for _ in range(6))]
    return {"recent_lags": lags, "observed_lags": samples, "observed_offsets": [consumed * n for n in range(19)]}


CASES: dict[str, tuple[dict[str, Any], dict[str, Any], str | None]] = {
    "auto-commit": ({"stalled_ms": 5_000, "lag_seconds": 5}, {"recent_lags": [10, 50, 70]}, None),
    "old records just produced": ({"lag_seconds": 1e6}, {"recent_lags": [0, 0, 100]}, None),
    "just started on a backlog": ({"lag_seconds": 1e6}, {}, None),
    "restarting": ({"stalled_ms": MINUTE}, EMPTY, None),
    "just stopped": (STUCK, {**EMPTY, "observed_ms": 20_000}, "GROUP_ABANDONED known"),
    "offset just reset": (STUCK, {**EMPTY, "idle_ms": 0}, "GROUP_ABANDONED known"),
    "record skipped": (OLD, {"member_count": 0, "max_member_count": 1, "recent_lags": [90]}, "GROUP_ABANDONED known"),
    "never had members": (STUCK, {**EMPTY, "is_simple": True}, "GROUP_ABANDONED known"),
    "after a failover": (STUCK, {"observed_ms": MINUTE}, "GROUP_STUCK known"),
    "errors of a failover": (STUCK, {"error": ERROR._replace(is_transient=True)}, "GROUP_STUCK known"),
    "crash loop": (STUCK, {"observed_ms": 0, "rebalances": [DEPARTURE] * 3}, "GROUP_STUCK repeatedly"),
    "deployment": (STUCK, {"observed_ms": 0, "rebalances": [DEPARTURE] * 5, "max_member_count": 5}, "known"),
    "retired": ({"stalled_ms": 2e8, "log_start_offset": 50}, {"member_count": 0, "idle_ms": 2e8}, None),
    "recent marker": ({**STUCK, "lag": 1, "may_be_marker": True, "lag_seconds": 400}, {"recent_lags": [1]}, None),
    "old marker": ({"stalled_ms": 15 * MINUTE, "may_be_marker": True}, EMPTY, "GROUP_STUCK marker known"),
    "no members": ({"stalled_ms": 6 * MINUTE}, EMPTY, "GROUP_ABANDONED stopped scheduled max.poll.interval.ms"),
    "cannot join": ({"stalled_ms": 6 * MINUTE}, {**EMPTY, "error": ERROR}, "GROUP_ABANDONED AUTHORIZATION known"),
    "no commits": (STUCK, {}, "GROUP_STUCK app-1 10.0.0.1 holds"),
    "log not checked": (STUCK, {"has_waiting_record": False}, "GROUP_STUCK markers known"),
    "same commit": ({**STUCK, "commit_age_ms": 0}, {}, "GROUP_STUCK app-1 keeps"),
    "standalone": (
        {**STUCK, "commit_age_ms": 0, "owner": None},
        {"member_count": 0, "is_simple": True},
        "GROUP_STUCK same offset",
    ),
    "transaction": ({**STUCK, "blocker": OpenTransaction(77)}, {"error": ERROR}, "GROUP_STUCK 77 read_committed"),
    "errors that another client may have": (STUCK, {"error": ERROR}, "GROUP_STUCK Fetch AUTHORIZATION known"),
    "commits of a tool": (STUCK, {"error": ERROR._replace(api="OffsetCommit", error="UNKNOWN_MEMBER_ID")}, "known"),
    "large commit": (
        STUCK,
        {"error": ERROR._replace(api="OffsetCommit", error="OFFSET_METADATA_TOO_LARGE")},
        "rejects",
    ),
    "same commit and errors": ({**STUCK, "commit_age_ms": 0}, {"error": ERROR}, "keeps AUTHORIZATION"),
    "rebalancing and errors": (STUCK, {"is_rebalancing": True, "error": ERROR}, "rebalancing AUTHORIZATION"),
    "commits begin to fail": (
        {**STUCK, "commit_age_ms": MINUTE},
        {"error": ERROR._replace(api="OffsetCommit")},
        "known",
    ),
    "off by one": ({**STUCK, "lag": 1}, {}, "GROUP_STUCK adding"),
    "rebalancing": (STUCK, {"is_rebalancing": True}, "GROUP_STUCK rebalancing"),
    "unassigned": (STUCK, {"is_unassigned": True}, "GROUP_STUCK assigned"),
    "share": ({**STUCK, "commit_age_ms": None}, {"idle_ms": None}, "GROUP_STUCK completed known"),
    "share growing": ({"lag": 5_000}, {"idle_ms": None, "recent_lags": [1_000, 3_000]}, "GROUP_BEHIND falling known"),
    "deleted": ({"log_start_offset": 15}, EMPTY, "GROUP_LOSES_RECORDS may 5 deleted"),
    "deleted before the next commit": ({"log_start_offset": 15}, {}, "GROUP_LOSES_RECORDS may 5 known"),
    "deleted marker": ({"log_start_offset": 11}, EMPTY, "GROUP_LOSES_RECORDS may known"),
    "growing": ({"lag_seconds": 90}, {"recent_lags": [20, 50, 80]}, "GROUP_BEHIND falling known"),
    "not yet stuck": (
        {"lag_seconds": 170, "stalled_ms": 80_000},
        {"recent_lags": [20, 50, 80]},
        "GROUP_BEHIND moved known",
    ),
    "catching up": (OLD, trend(500, 300, 100), "GROUP_BEHIND shrinking"),
    "slow": (OLD, trend(20, 50, 80), "GROUP_BEHIND reads slowly"),
    "skew": (OLD, {**trend(20, 50, 80), "partition_count": 3}, "GROUP_BEHIND slowly largest"),
    "burst": (OLD, trend(10, 20, 100), "GROUP_BEHIND known"),
    "two bursts": (OLD, {**trend(20, 50, 80), "observed_lags": [20] * 7 + [50] + [200] * 5 + [80] * 6}, "known"),
    "keeping pace": (OLD, trend(100, 100, 100), "GROUP_BEHIND pace"),
    "constant lag without progress": (OLD, trend(100, 100, 100, consumed=0), "GROUP_BEHIND known"),
}


@pytest.mark.parametrize(("partition", "group", "expected"), CASES.values(), ids=CASES)
def test_cause_of_lag(partition: dict[str, Any], group: dict[str, Any], expected: str | None) -> None:
    lag = PartitionLag(partition=0, offset=10, lag=100, commit_age_ms=0)._replace(**partition)
    finding = check_consumption(Consumption("g", "t", [lag], member_count=1, observed_ms=3 * MINUTE)._replace(**group))
    if expected is None:
        assert finding is None
    else:
        assert finding is not None
        issue = finding.to_issue(HttpUser(), Visibility.EVERYTHING)
        text = f"{finding.problem.name} {issue.message} {issue.cause} {issue.evidence}"
        assert all(word in text for word in expected.split())
        assert issue.cause.startswith("Not known") == ("known" in expected) and issue.evidence


def test_blocked_consumer_is_reported_at_its_oldest_waiting_record() -> None:
    lags = [PartitionLag(0, 10, 90, lag_seconds=181, **STUCK), PartitionLag(1, 20, 80, lag_seconds=182, **STUCK)]
    assert check_consumption(Consumption("g", "t", lags, member_count=1)).record == (1, 20)


def test_rebalance_loop_names_its_member_and_ends() -> None:
    def loop(count: int) -> list[Rebalance]:
        causes = [("session timeout expired", "flaky", "/10.0.0.2"), ("joined the group", "other", "/10.0.0.3")]
        return [Rebalance(index * 40_000, *causes[index % 2]) for index in range(count)]

    [finding] = check_rebalances("g", loop(10), 6 * MINUTE)
    assert "“session timeout expired”, all caused by the member flaky on 10.0.0.2" in finding.explanation.evidence
    assert not list(check_rebalances("g", loop(9), 6 * MINUTE))
    assert not list(check_rebalances("g", loop(10), 8 * MINUTE))
    assert list(check_rebalances("g", loop(22), 16 * MINUTE))  # the alert may still be firing


@pytest.mark.parametrize("owner", [Consumer("app-1", "/10.0.0.1"), Consumer("app-2", "/10.0.0.2"), None])
def test_failing_client_is_named_only_if_it_is_a_member(owner: Consumer | None) -> None:
    lag = PartitionLag(partition=0, offset=10, lag=100, stalled_ms=6 * MINUTE, owner=owner)
    finding = check_consumption(
        Consumption("g", "t", [lag], int(bool(owner)), 20 * MINUTE, observed_ms=3 * MINUTE, error=ERROR)
    )
    assert finding is not None and ERROR.error in finding.explanation.evidence
    assert ("app-1" in finding.explanation.evidence) == (owner == STUCK["owner"])


@pytest.mark.parametrize(("restart_count", "member_count", "expected"), [(6, 6, []), (6, 2, [True]), (12, 50, [False])])
def test_rolling_restart_is_not_blamed(restart_count: int, member_count: int, expected: list[bool]) -> None:
    rebalances = [DEPARTURE, DEPARTURE._replace(reason="joined the group")] * restart_count
    findings = check_rebalances("g", rebalances, 0, member_count)
    assert [not each.explanation.cause.startswith("Not known") for each in findings] == expected


def test_error_of_a_member_outranks_a_more_frequent_one() -> None:
    conclusive = ERROR._replace(api="OffsetCommit", error="OFFSET_METADATA_TOO_LARGE", total=3)
    assert select_error([ERROR, conclusive]) == conclusive
    assert select_error([conclusive._replace(total=1), ERROR]) == ERROR


def test_repeated_transient_error_outranks_a_single_error() -> None:
    transient = ERROR._replace(is_transient=True)
    assert select_error([ERROR._replace(total=1), transient]) == transient
