"""Dates and durations in options."""

from __future__ import annotations

import pytest

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.reset_offsets import parse_datetime_ms, parse_duration_ms


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1970-01-01T00:00:00.000", 0),
        ("1970-01-01T00:16:42.123Z", 1_002_123),
        ("1970-01-01T01:16:42.123+01:00", 1_002_123),
        ("1970-01-01T00:16:42", 1_002_000),
        ("1969-12-31T23:59:59.999", -1),
        ("2030-03-17T17:46:40.000", 1_900_000_000_000),
    ],
)
def test_datetime_defaults_to_utc(text: str, expected: int):
    assert parse_datetime_ms(text) == expected


@pytest.mark.parametrize("text", ["", "yesterday", "2020-01-01", "2020-13-01T00:00:00", "2020-01-01T25:00:00.000"])
def test_invalid_datetime_is_rejected(text: str):
    with pytest.raises(CommandError, match="YYYY-MM-DDTHH"):
        parse_datetime_ms(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("P7D", 604_800_000),
        ("PT1H", 3_600_000),
        ("PT1H30M", 5_400_000),
        ("P1DT1M1.5S", 86_461_500),
        ("pt0.001s", 1),
        ("-PT1M", -60_000),
        ("PT-1M", -60_000),
        ("PT0S", 0),
    ],
)
def test_iso_8601_duration_is_parsed(text: str, expected: int):
    assert parse_duration_ms(text) == expected


@pytest.mark.parametrize("text", ["", "P", "PT", "P1DT", "7D", "P1Y", "P1W", "PT1.5M", "PT1H junk", "1000"])
def test_invalid_duration_is_rejected(text: str):
    with pytest.raises(CommandError, match="PnDTnHnMnS"):
        parse_duration_ms(text)
