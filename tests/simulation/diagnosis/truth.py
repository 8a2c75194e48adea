"""Compares what the console states with what a scenario has planted. Imports nothing from the diagnosis."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from typing import Any

PHRASES = {
    "neither committed nor aborted": "transaction",
    "lost its session": "dead",
    "was shut down": "shut down",
}
"""The cause that a reader understands from a phrase. A cause without any of them counts as wrong."""
STALLS = (
    "retrying",
    "blocked",
    "rejected",
    "unassigned",
    "stopped",
    "leaving",
    "crashing",
    "rebalancing",
    "transaction",
)
SYMPTOMS = {
    "group_stalled": (*STALLS, "starved"),
    "group_behind": ("keeping pace", "catching up"),
    "group_loses_records": ("deleted",),
    "low_disk": ("own files", "foreign files"),
    "cluster_shrank": ("dead", "shut down"),
}
"""The planted causes that each kind of problem brings to the user's attention."""
GRACE_S = 30
"""How long the console may state something after it has ended."""
DESTRUCTIVE_ADVICE = re.compile(r"\b(delete|skip|shift|reset its|lower (the )?retention)\b", re.IGNORECASE)


@dataclass
class Truth:
    """The ground truth for one group, disk or broker, against which the diagnosis is checked.

    Attributes:
        causes: When each cause so far has ended, or infinity while it lasts.
        planted: The causes whose symptoms the console must list.
        listed: The causes whose symptoms it has listed.
        moved_s: The times at which the committed offset of each partition has moved.
    """

    causes: dict[str, float] = field(default_factory=dict)
    planted: set[str] = field(default_factory=set)
    listed: set[str] = field(default_factory=set)
    moved_s: dict[int, list[float]] = field(default_factory=dict)

    def change(self, now_s: float, cause: str | None, *, is_planted: bool = True) -> None:
        """End the current cause, and begin another one."""
        self.causes = {each: min(end_s, now_s) for each, end_s in self.causes.items()}
        if cause is not None:
            self.causes[cause] = math.inf
            self.planted |= {cause} if is_planted else set()

    def find_fault(self, issue: dict[str, Any], now_s: float) -> str | None:
        """Return what is wrong with an issue of /status.json, if anything."""
        current = {cause for cause, end_s in self.causes.items() if now_s <= end_s + GRACE_S}
        self.listed |= current.intersection(SYMPTOMS.get(issue["kind"], ()))
        if issue["cause"] and not any(phrase in issue["cause"] and PHRASES[phrase] in current for phrase in PHRASES):
            return "wrong cause"
        if (issue["group_id"] and not self.causes) or (issue["kind"] == "group_stalled" and not self.planted):
            return "false alarm"
        if issue["group_id"] and issue["record_offset"] is not None:
            return "record singled out"
        if issue["kind"] == "group_stalled" and self._has_moved(issue["message"], now_s):
            return "progress denied"
        if "open transaction" in issue["evidence"] and "transaction" not in current:
            return "wrong evidence"
        return "destructive advice" if DESTRUCTIVE_ADVICE.search(issue["next_step"]) else None

    def _has_moved(self, message: str, now_s: float) -> bool:
        partitions, minutes = re.search(r" in (.*) for at least (\d+)\smin", message).groups()
        times_s = (each for index in re.findall(r"\d+", partitions) for each in self.moved_s.get(int(index), ()))
        return any(now_s - 60 * int(minutes) + 5 < each < now_s - 5 for each in times_s)  # responses take time
