"""Tests for the benchmark's console report: verdicts, number formatting and the selection of rows."""

import pytest

from tests.bench.harness.bench import select_names
from tests.bench.harness.brokers import BASELINE, KAFKA, ODRADEK
from tests.bench.harness.report import format_number
from tests.bench.kafka import render, workloads
from tests.bench.kafka.results import Results
from tests.bench.kafka.rows import BASELINE_GOALS, SECTIONS, Row

HIGHER_IS_BETTER = Row("more", "more", "records/s", False, 1.0, 1.3)
LOWER_IS_BETTER = Row("less", "less", "MB", True, 1 / 6, 1 / 10)


@pytest.mark.parametrize(
    ("row", "ratio", "expected"),
    [
        (HIGHER_IS_BETTER, 1.3, "stretch met"),
        (HIGHER_IS_BETTER, 1.29, "met"),
        (HIGHER_IS_BETTER, 0.99, "**missed**"),
        (LOWER_IS_BETTER, 0.1, "stretch met"),
        (LOWER_IS_BETTER, 0.12, "met"),
        (LOWER_IS_BETTER, 0.2, "**missed**"),
        (Row("plain", "", ""), 1.04, "even"),
        (Row("plain", "", ""), 1.2, "ahead"),
        (Row("plain", "", ""), 0.8, "behind"),
        (Row("plain", "", "", True), 0.8, "ahead"),
    ],
)
def test_verdict_reflects_goal(row: Row, ratio: float, expected: str) -> None:
    assert render.verdict(row, ratio) == expected


def test_verdict_without_samples_reports_failure() -> None:
    assert render.verdict(HIGHER_IS_BETTER, None) == "-"
    assert render.verdict(HIGHER_IS_BETTER, None, ["odradek: broken"]) == "**failed**"


@pytest.mark.parametrize(
    ("value", "text"), [(1234567.8, "1,234,568"), (99.94, "99.9"), (1.234, "1.23"), (0.0123, "0.012"), (None, "-")]
)
def test_numbers_have_three_significant_digits(value: float | None, text: str) -> None:
    assert format_number(value) == text


@pytest.mark.parametrize(("value", "text"), [(1.456, "1.46"), (0.21, "0.21"), (0.1, "0.100"), (None, "-")])
def test_small_ratios_have_three_decimals(value: float | None, text: str) -> None:
    assert render.ratio_text(value) == text


def test_zero_medians_have_no_ratio() -> None:
    results = Results()
    for side in (ODRADEK, KAFKA):
        results.add_sample(LOWER_IS_BETTER.key, side, 0.0)
    assert render.cells(LOWER_IS_BETTER, results)[4:6] == ["-", "below resolution"]


def test_every_row_comes_from_a_workload() -> None:
    names = [*workloads.NAMES, "start"]
    orphans = [
        row.key for section in SECTIONS for row in section.rows if not any(row.key.startswith(name) for name in names)
    ]
    assert orphans == []


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (["one-in-flight"], ["one-in-flight-1", "one-in-flight-64"]),
        (["tuned-consume"], ["tuned-consume-1k"]),
        (["produce-1k"], ["produce-1k"]),  # an exact name is not treated as a prefix
        (["bare", "maintenance"], ["varied-compaction", "many-keys-compaction", "offsets-load", "bare"]),
        ([], workloads.NAMES),
    ],
)
def test_workloads_are_selected_by_name_prefix_or_group(patterns: list[str], expected: list[str]) -> None:
    assert select_names(workloads.NAMES, patterns, workloads.GROUPS) == expected


def test_bare_rows_are_compared_with_baseline() -> None:
    assert {row.compared_with for row in BASELINE_GOALS.rows} == {BASELINE}


def test_table_shows_only_measured_rows() -> None:
    results = Results()
    for side, value in ((ODRADEK, 2.0), (KAFKA, 1.0)):
        results.add_sample("compaction", side, value)
    [line] = render.table(results).splitlines()
    assert "compaction" in line
    assert "2.00" in line
