"""Tests for the benchmark harness: the table of suites, alternation and ratios."""

import itertools

import pytest

from tests.bench.__main__ import SUITES, main
from tests.bench.harness.bench import take_turns
from tests.bench.harness.report import Row
from tests.support.brokers.process import ROOT


@pytest.mark.parametrize("name", SUITES)
def test_suite_lists_its_parts_and_needs_only_existing_targets(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([name, "--list"]) == 0
    assert capsys.readouterr().out.strip()
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    assert all(f"\n{target}:" in makefile for target in SUITES[name].prerequisites.split())


def test_sides_take_turns_in_alternating_order() -> None:
    clock = itertools.count()
    assert take_turns("ab", 3, lambda _: next(clock)) == [[0, 3, 4], [1, 2, 5]]


@pytest.mark.parametrize(
    ("is_paired", "reference", "expected"),
    [(True, [1, 8, 2], [2, 0.5, 4]), (False, [1, 8, 2], [2]), (True, [8], [0.5]), (True, [], [])],
)
def test_ratios_are_within_rounds_or_of_the_medians(is_paired: bool, reference: list, expected: list) -> None:
    assert Row("name", "s", is_paired=is_paired, samples=[2, 4, 8], reference=reference).compute_ratios() == expected
