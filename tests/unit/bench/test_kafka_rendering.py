"""Tests for the benchmark report: verdicts, number formatting and missing measurements."""

import re

import pytest

from tests.bench.harness.bench import select_names
from tests.bench.harness.brokers import BASELINE, KAFKA, ODRADEK
from tests.bench.harness.report import format_number
from tests.bench.kafka import render, suite, workloads
from tests.bench.kafka.results import Results, load
from tests.bench.kafka.rows import BASELINE_GOALS, SECTIONS, Row

HIGHER_IS_BETTER = Row("more", "more", "records/s", False, 1.0, 1.3)
LOWER_IS_BETTER = Row("less", "less", "MB", True, 1 / 6, 1 / 10)


def _build_complete_results(commit: str = "abc") -> Results:
    results = Results(environment={"kernel": "Linux"})
    for section in SECTIONS:
        for row in section.rows:
            for side in (ODRADEK, row.compared_with):
                results.add_sample(row.key, side, 1.0)
    results.set_provenance(commit=commit, date="2026-01-01", command="make bench")
    return results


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


def test_row_measured_for_one_broker_is_missing() -> None:
    results = _build_complete_results()
    del results.keys["produce-1k"].samples[KAFKA]
    assert render.missing(results) == ["produce-1k"]
    results.fail("produce-1k", "kafka: why")
    assert render.missing(results) == []
    assert "- `produce-1k`: kafka: why" in render.document(results)


def test_workload_failure_applies_to_all_its_rows() -> None:
    results = _build_complete_results()
    for key in [key for key in results.keys if key.startswith("partitions")]:
        del results.keys[key]
    assert len(render.missing(results)) > 5
    results.fail("partitions", "kafka: slow")
    assert render.missing(results) == []
    assert "| **failed** |" in render.document(results)


def test_rows_from_other_commits_are_listed() -> None:
    results = _build_complete_results("abc")
    later = Results()
    for side in (ODRADEK, KAFKA):
        later.add_sample("compaction", side, 2.0)
    later.set_provenance(commit="def", date="2026-02-02", command="make bench ARGS=x")
    results.merge(later)
    text = render.document(results)
    assert "- measured 2026-01-01 at commit abc by `make bench`, 1 rounds: all other rows" in text
    assert "- measured 2026-02-02 at commit def by `make bench ARGS=x`, 1 rounds:\n    - compaction of" in text
    assert text.index("commit def") < text.index("all other rows")


def test_zero_medians_have_no_ratio() -> None:
    results = Results()
    for side in (ODRADEK, KAFKA):
        results.add_sample(LOWER_IS_BETTER.key, side, 0.0)
    assert render.cells(LOWER_IS_BETTER, results)[4:6] == ["-", "below resolution"]


def test_report_contains_all_rows_and_static_sections() -> None:
    text = render.document(_build_complete_results())
    assert all(f"| {row.title} |" in text for section in SECTIONS for row in section.rows)
    assert render.INTRODUCTION_FILE.read_text(encoding="utf-8").strip() in text
    assert render.CONCLUSION_FILE.read_text(encoding="utf-8").strip() in text


def test_report_does_not_mention_targets() -> None:
    assert re.findall(r"(?i)\btarget\b|stretch|missed", render.document(_build_complete_results())) == []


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


def test_published_page_is_rendered_from_the_recorded_results() -> None:
    results = load(suite.DOCUMENT.with_name(render.RESULTS_FILE))
    assert render.document(results) == suite.DOCUMENT.read_text(encoding="utf-8")


def test_table_shows_only_measured_rows() -> None:
    results = Results()
    for side, value in ((ODRADEK, 2.0), (KAFKA, 1.0)):
        results.add_sample("compaction", side, value)
    [line] = render.table(results).splitlines()
    assert "compaction" in line
    assert "2.00" in line
