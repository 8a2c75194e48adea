"""The size of exhaustive and randomised tests: a fixed sample by default, and the full size with FULL=1."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    import pytest

T = TypeVar("T")

IS_FULL_SIZE = bool(os.environ.get("FULL"))
SEED = int(os.environ.get("SEED") or 1)


def sized(sample: T, *, full: T) -> T:
    """Return a number of rounds or examples, or any other parameter that determines the size of a test."""
    return full if IS_FULL_SIZE else sample


def sampled(cases: Iterable[T], *, one_in: int) -> list[T]:
    """Return evenly spaced cases, starting at one that depends on SEED, or all cases at full size."""
    cases = list(cases)
    return sized(cases[SEED % min(one_in, len(cases)) :: one_in], full=cases)


def deselect_expensive_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply the `full` and `sampled` markers. A test that the command line names, as in `file.py::test`, is kept."""
    if IS_FULL_SIZE:
        return
    named = {argument.partition("[")[0].rpartition("::")[2] for argument in config.args if "::" in argument}
    cases_by_test = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)
    omitted: set[pytest.Item] = set()
    for test, cases in cases_by_test.items():
        if test.rpartition("::")[2] in named:
            continue
        selected = [case for case in cases if not case.get_closest_marker("full")]
        if selected and (marker := selected[0].get_closest_marker("sampled")):
            selected = sampled(selected, **marker.kwargs)
        omitted.update(set(cases).difference(selected))
    config.hook.pytest_deselected(items=[item for item in items if item in omitted])
    items[:] = [item for item in items if item not in omitted]
