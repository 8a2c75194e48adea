"""Tests for stored benchmark ratios and regression detection."""

from __future__ import annotations

import pytest

from tests.bench.ratios import FILE, Spread, StoredRatios, compare, compute_spread, decode, encode


def test_encode_decode_round_trip() -> None:
    stored = StoredRatios(
        {"command": "make bench", "machine": 'a "fast" one'}, {"a": Spread(1.0, 2.5, 3.0), "b": Spread(4, 5, 6)}
    )
    assert decode(encode(stored)) == stored


def test_ratio_is_encoded_on_one_line_with_one_decimal() -> None:
    text = encode(StoredRatios({}, {"one": Spread(1.234, 5.678, 9.0), "two": Spread(1, 2, 3)}))
    assert '    "one": {"low": 1.2, "median": 5.7, "high": 9.0},\n' in text


def test_spread_reports_min_median_and_max() -> None:
    assert compute_spread([3.0, 9.0, 1.0]) == Spread(1.0, 3.0, 9.0)


@pytest.mark.parametrize(
    ("current", "stored", "is_regression"),
    [
        (Spread(69, 70, 71), Spread(79, 80, 81), True),
        (Spread(77, 78, 79), Spread(79, 80, 81), False),  # within the spread
        (Spread(60, 70, 85), Spread(79, 80, 81), False),  # within the current run's spread
        (Spread(69, 70, 71), Spread(70, 80, 95), False),  # within the stored run's spread
        (Spread(99, 100, 101), Spread(79, 80, 81), False),
    ],
)
def test_regression_requires_drop_larger_than_spread(current: Spread, stored: Spread, is_regression: bool) -> None:
    assert compare(current, stored) == ("REGRESSED" if is_regression else "")


def test_unstored_ratio_is_reported_as_new() -> None:
    assert compare(Spread(1, 2, 3), None) == "new"


def test_committed_file_records_provenance() -> None:
    stored = decode(FILE.read_text(encoding="utf-8"))
    assert stored.environment["command"].startswith("make bench")
    assert {"command", "commit", "date", "machine", "code"} <= set(stored.environment)
    assert all(spread.low <= spread.median <= spread.high for spread in stored.ratios.values())
