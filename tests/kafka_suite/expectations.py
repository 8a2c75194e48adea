"""The tests that are excluded or expected to fail, each with its reason."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

KINDS = {
    "difference": "Odradek behaves differently",
    "feature": "Needs a feature that Odradek does not have",
    "harness": "Does not apply to another broker",
}


def matches(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a qualified method name matches a pattern such as `TopicCommandTest.testCreate*`."""
    return any(fnmatchcase(f".{name}", f"*.{pattern}") for pattern in patterns)


@dataclass(frozen=True)
class Expectation:
    """An entry of expectations.toml, which describes the fields."""

    kind: str
    reason: str
    tests: list[str]
    error: str = ""

    @property
    def is_exclusion(self) -> bool:
        """Whether the tests are not run at all."""
        return not self.error


def load() -> list[Expectation]:
    """Read expectations.toml."""
    return [Expectation(**entry) for entry in tomllib.loads(Path(__file__).with_suffix(".toml").read_text())["expect"]]


def find(name: str, expectations: Sequence[Expectation]) -> Expectation | None:
    """Return the first entry for a method, or None if it must pass."""
    return next((entry for entry in expectations if matches(name, entry.tests)), None)


def find_unused_patterns(names: Sequence[str], expectations: Sequence[Expectation]) -> Iterator[str]:
    """Yield the patterns that match no method."""
    for entry in expectations:
        yield from (pattern for pattern in entry.tests if not any(matches(name, [pattern]) for name in names))


def check(failures: Sequence[str], expectation: Expectation | None) -> str:
    """Return how the result of a method differs from the expected one, or an empty string."""
    if expectation is not None and not failures:
        return f"passed, but is expected to fail: {expectation.reason}"
    return next((text for text in failures if expectation is None or not re.search(expectation.error, text)), "")
