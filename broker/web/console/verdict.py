"""The health verdict that the broker computes, and that the overview and `odradek status` show.

The command line imports this module, so it must not load the server.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, NamedTuple

from odradek.broker.web.console.formatting import pluralize

PROBLEM = "problem"
"""The name of the lines that state the console's problems. They follow all others."""


class HealthLevel(Enum):
    """The severity of a problem, or the result of a check."""

    OK = "ok"
    WARNING = "warning"
    ERROR = "error"
    UNKNOWN = "unknown"
    """The broker cannot know the result, so it does not affect the verdict."""


class Check(NamedTuple):
    """One line of the verdict."""

    name: str
    level: HealthLevel
    detail: str
    next_step: str = ""


class Verdict(NamedTuple):
    """The checks of one broker and its cluster, followed by the problems of all brokers."""

    cluster_id: str
    checks: tuple[Check, ...]

    @classmethod
    def from_json(cls, value: Any) -> Verdict:
        """Decode the field `verdict` of /status.json, or raise LookupError, TypeError or ValueError."""
        checks = (
            Check(each["name"], HealthLevel(each["level"]), each["detail"], each["next_step"])
            for each in value["checks"]
        )
        return cls(value["cluster_id"], tuple(checks))

    @property
    def level(self) -> HealthLevel:
        """The worst result."""
        return next(iter(self._count_faults()), HealthLevel.OK)

    @property
    def summary(self) -> str:
        """The number of errors and warnings in words, or "healthy"."""
        return " and ".join(pluralize(count, level.value) for level, count in self._count_faults().items()) or "healthy"

    def _count_faults(self) -> dict[HealthLevel, int]:
        levels = [check.level for check in self.checks]
        return {level: levels.count(level) for level in (HealthLevel.ERROR, HealthLevel.WARNING) if level in levels}
