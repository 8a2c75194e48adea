"""Compares what the console states with what a scenario has planted. Imports nothing from the diagnosis."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from typing import Any

UNKNOWN = "Not known yet"
PHRASES = {
    "same offset": "retrying",
    "does not commit": "blocked",
    "is stopped": "stopped",
    "left the group": "leaving",
    "session timeout": "crashing",
    "rebalance does not complete": "rebalancing",
    "not assigned": "unassigned",
    "open transaction|neither committed nor aborted": "transaction",
    "rejects the consumer": "rejected",
    "records were deleted": "deleted",
    "more slowly": "slow",
    "keep pace": "keeping pace",
    "shrinking": "catching up",
    "lost its session": "dead",
    "was shut down": "shut down",
    "^This broker's logs": "own files",
    "^Files other": "foreign files",
}
"""The cause that a reader understands from a phrase. A statement without any of them counts as wrong."""
GRACE_S = 30
"""How long the console may state a cause after it has ended, in addition to the group's commit interval."""
TREND_GRACE_S = dict.fromkeys(("slow", "keeping pace", "catching up"), 90)
"""A consumer that has stopped looks like one that commits once a minute, until that minute has passed."""
REBALANCE_HISTORY_S = 600
DESTRUCTIVE_ADVICE = re.compile(r"\b(delete|skip|shift|reset its|lower (the )?retention)\b", re.IGNORECASE)


@dataclass
class Truth:
    """The ground truth for one group, disk or broker, against which the diagnosis is checked.

    Attributes:
        causes: When each cause so far has ended, or infinity while it lasts.
        planted: The causes that the console should name.
        named: The true causes that it has named.
    """

    causes: dict[str, float] = field(default_factory=dict)
    planted: set[str] = field(default_factory=set)
    named: set[str] = field(default_factory=set)
    commit_interval_s: float = 0

    def change(self, now_s: float, cause: str | None, *, is_planted: bool = True) -> None:
        """End the current cause, and begin another one."""
        self.causes = {each: min(end_s, now_s) for each, end_s in self.causes.items()}
        if cause is not None:
            self.causes[cause] = math.inf
            self.planted |= {cause} if is_planted else set()

    def find_fault(self, issue: dict[str, Any], now_s: float) -> str | None:
        """Return what is wrong with an issue of /status.json, if anything."""
        statement, evidence = issue["cause"], issue["evidence"]
        cause = next((cause for phrase, cause in PHRASES.items() if re.search(phrase, statement)), None)
        if statement.startswith(UNKNOWN):
            cause = UNKNOWN
        grace_s = REBALANCE_HISTORY_S if issue["kind"] == "rebalance_loop" else TREND_GRACE_S.get(cause, GRACE_S)
        if cause != UNKNOWN and now_s > self.causes.get(cause, -math.inf) + grace_s + self.commit_interval_s:
            return "wrong cause"
        if issue["kind"] in ("group_stuck", "group_abandoned") and not self.planted:
            return "false alarm"
        if issue["group_id"] and not self.causes:
            return "false alarm"
        if DESTRUCTIVE_ADVICE.search(issue["next_step"]) and cause != "own files":
            return "destructive advice"
        if issue["kind"] != "long_transaction":  # it does not explain the group's problem
            self.named.add(cause)
        return None if evidence or cause == UNKNOWN or issue["kind"] == "long_transaction" else "no evidence"
