"""Tests for extracting baseline comparisons from benchmark results."""

from tests.bench.kafka import baseline
from tests.bench.kafka.brokers import BASELINE, ODRADEK
from tests.bench.kafka.rows import BASELINE_GOALS
from tests.bench.load import Result


def test_each_ratio_pairs_broker_and_baseline_samples() -> None:
    results = [
        Result("small requests", "req/s", [1.0]),
        Result("one", "MB/s", [2.0, 3.0]),
        Result("  bare", "MB/s", [4.0, 6.0]),
        Result("  ratio", "%", [50.0, 50.0]),
        Result("two", "MB/s", [5.0]),
        Result("  bare", "MB/s", [10.0]),
        Result("  ratio", "%", [50.0]),
    ]
    keys = baseline.extract_pairs("produce", results).keys
    assert {key: measured.samples for key, measured in keys.items()} == {
        "bare-produce-1": {ODRADEK: [2.0, 3.0], BASELINE: [4.0, 6.0]},
        "bare-produce-2": {ODRADEK: [5.0], BASELINE: [10.0]},
    }


def test_rows_are_compared_with_baseline() -> None:
    assert {row.compared_with for row in BASELINE_GOALS.rows} == {BASELINE}
