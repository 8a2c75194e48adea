"""Reduces the issues of all brokers to one problem per cause."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from odradek.broker.web.console.diagnosis.problems import Problem
from odradek.broker.web.console.model import HealthIssue
from odradek.broker.web.console.verdict import HealthLevel

MAX_LISTED_EFFECTS = 10

_REJECTIONS = "server_errors many_errors slow_produce dead_letters_blocked"
_NO_WRITES = f"not_serving writes_failing markers_waiting coordinator_loading schema_registry_fails {_REJECTIONS}"
_NO_STORE = (
    f"{_NO_WRITES} offloads_stalled wal_full copy_failing upload_backlog partitions_unavailable partitions_not_opening "
    "store_maintenance_failing snapshot_overdue"
)
_NO_DISK = f"{_NO_WRITES} slow_disk move_stalled cleaner_behind offloads_stalled"
EFFECTS = {
    "database_unavailable": f"{_NO_STORE} store_unavailable catalog_failed slow_commits broker_fenced peers_failing",
    "log_dir_offline": f"{_NO_DISK} partitions_offline partitions_unavailable coordinator_failed delivery_stuck",
    "disk_stalled": _NO_DISK,
    "disk_full": f"{_NO_DISK} disk_fills_soon",
    "store_unavailable": _NO_STORE,
    "database_full": _REJECTIONS,
    "offloads_stalled": f"{_NO_WRITES} wal_full",
    "wal_full": _NO_WRITES,
    "writes_failing": _NO_WRITES.replace("writes_failing", ""),
    "cluster_shrank": "peers_failing coordinator_loading",
    "broker_silent": "peers_failing markers_waiting",
}
"""The kinds of problems that follow from each kind. A cause precedes the causes that follow from it."""
MEMBER_PROBLEMS = ("cluster_shrank", "broker_silent")
"""These have effects on all brokers. The effects of other causes are on the brokers that report the cause."""
SHARED_PROBLEMS = ("database_unavailable", "database_full", "store_unavailable")
"""These have one cause, although each broker may quote another error."""

_CAUSES = {kind: [cause for cause, kinds in EFFECTS.items() if kind.name.lower() in kinds.split()] for kind in Problem}
_PROBLEMS = {problem.name.lower(): problem for problem in Problem}
_RANKS = {kind: rank for rank, kind in enumerate(_PROBLEMS)}


def group_by_cause(issues: Iterable[HealthIssue], node_id: int) -> tuple[list[HealthIssue], list[HealthIssue]]:
    """Merge the issues that several brokers report, and attach effects to their causes.

    Args:
        issues: Those that the user may see, so that a hidden cause hides no effect.
        node_id: The broker that has reported the issues without a node id.

    Returns:
        The problems, most severe first and then those with effects, and the issues that are their effects.
    """
    ordered = sorted(issues, key=lambda each: (_RANKS.get(each.kind, len(_RANKS)), not each.cause))
    candidates = [each for each in ordered if each.kind in EFFECTS]
    problems: dict[object, HealthIssue] = {}
    reporters, messages = defaultdict[object, set[int]](set), defaultdict[object, dict[str, None]](dict)
    effects = []
    for issue in ordered:
        root = issue
        while cause := _find_cause(root, candidates):
            root = cause
        key = root.kind if root.kind in SHARED_PROBLEMS else root._replace(node_id=None, age_seconds=0)
        if root is issue:
            problems.setdefault(key, issue)
            reporters[key].add(node_id if issue.node_id is None else issue.node_id)
        else:
            effects.append(issue)
            messages[key][issue.message] = None
    merged = [
        issue._replace(node_ids=tuple(sorted(reporters[key])), effects=_abbreviate([*messages.get(key, ())]))
        for key, issue in problems.items()
    ]
    return sorted(merged, key=lambda each: (each.level is not HealthLevel.ERROR, not each.effects)), effects


def _find_cause(issue: HealthIssue, candidates: list[HealthIssue]) -> HealthIssue | None:
    problem = _PROBLEMS.get(issue.kind)
    if problem is None or issue.cause != problem.value.cause:  # the check has found another cause
        return None
    causes = (
        each
        for kind in _CAUSES[problem]
        for each in candidates
        if each.kind == kind
        and (each.node_id == issue.node_id or kind in MEMBER_PROBLEMS)
        and issue.log_dir in ("", each.log_dir)
    )
    return next(causes, None)


def _abbreviate(messages: list[str]) -> tuple[str, ...]:
    count = len(messages) - MAX_LISTED_EFFECTS
    return (*messages[:MAX_LISTED_EFFECTS], f"And {count:,} more.") if count > 0 else tuple(messages)
