"""Tests for the published comparisons with Kafka, and that the pages show the stored results."""

import pytest

from tests.bench.harness.brokers import KAFKA, ODRADEK
from tests.bench.kafka import pages, published
from tests.bench.kafka.published import COMMITS, PREFIX, SUSTAINED
from tests.bench.kafka.results import Results, load
from tests.bench.kafka.session import FLUSHING, FLUSHING_KAFKA, JOURNALING
from tests.support.brokers.process import ROOT

RATES = {KAFKA: 400, FLUSHING_KAFKA: 100, ODRADEK: 600, JOURNALING: 300, FLUSHING: 200}


@pytest.fixture
def results() -> Results:
    results = Results()
    for key in published.KEYS:
        for side in published.sides_of(key.removeprefix(PREFIX)):
            results.add_sample(key, side, RATES[side])
    return results


def summarize(results: Results) -> list[list[str]]:
    """Return Odradek's value, Kafka's value and the ratio in each row of the summary."""
    return [line.split(" | ")[1:4] for line in pages.format_summary(results).splitlines()[2:]]


def test_summary_has_the_median_and_the_worst_row_of_each_comparison(results: Results) -> None:
    results.keys[PREFIX + "tls-replay"].samples |= {JOURNALING: [100], ODRADEK: [200]}
    ratios = [ratio for _, _, ratio in summarize(results)]
    assert ratios == ["0.75", "0.25", "3.00", "1.00", "1.50", "0.50", "0.25", "0.75", "0.75", "-"]


def test_safe_comparison_uses_synced_offset_commits(results: Results) -> None:
    assert published.BOTH_SAFE.ratio(results, COMMITS) == RATES[FLUSHING] / RATES[FLUSHING_KAFKA]


def test_failed_workload_is_not_dropped_from_the_ranking(results: Results) -> None:
    assert published.find_missing(results) == []
    results.fail(PREFIX + COMMITS, "timeout")
    assert published.find_missing(results) == [PREFIX + COMMITS]
    assert summarize(results)[:6] == [["-"] * 3] * 6


def test_broker_that_exceeds_the_memory_limit_has_no_ratio(results: Results) -> None:
    results.keys[PREFIX + SUSTAINED].samples[KAFKA] = [0]
    assert ["300/s", "out of memory", "-"] in summarize(results)


def test_pages_and_chart_show_the_stored_results() -> None:
    results = load(ROOT / pages.RESULTS_FILE)
    for path, text in pages.render(results).items():
        assert (ROOT / path).read_text(encoding="utf-8") == text
    chart, rows = (ROOT / pages.CHART_FILE).read_text(encoding="utf-8"), summarize(results)
    labels = [ratio for _, _, ratio in rows[:6]] + [value for row in rows[6:] for value in row[:2]]
    assert [label for label in labels if f" {label} -->" not in chart] == []  # each text has a comment


def test_stored_results_are_a_complete_run_of_one_compiled_commit() -> None:
    results = load(ROOT / pages.RESULTS_FILE)
    assert published.find_missing(results) == []
    assert results.environment["build"] == "compiled"
    assert len({item.commit.removesuffix("-dirty") for item in results.keys.values()}) == 1
    assert not any("--scale" in item.command or "--no-warm-up" in item.command for item in results.keys.values())
