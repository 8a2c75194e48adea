"""The times, offsets and durations that users type."""

from __future__ import annotations

import pytest

from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.parsing import parse_config_value, parse_duration_ms, parse_offset, parse_time_ms
from odradek.broker.web.console import formatting

NOW_MS = 1_799_193_600_000
"""2027-01-06 00:00 UTC"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1970-01-01T00:00:00.000", 0),
        ("1970-01-01T00:16:42.123Z", 1_002_123),
        ("1970-01-01T01:16:42.123+01:00", 1_002_123),
        ("1970-01-01T00:16:42", 1_002_000),
        ("0", 0),
        ("20270106", NOW_MS),
        ("2027-01-06", NOW_MS),
        ("1799193600", NOW_MS),
        ("1799193600.25", NOW_MS + 250),
        (" 1799193600000 ", NOW_MS),
        ("1,799,193,600,000", NOW_MS),
        ("2027-01-05 20:30:00-03:30", NOW_MS),
        ("2030-03-17T17:46:40.000", 1_900_000_000_000),
    ],
)
def test_time_is_understood(text: str, expected: int):
    assert parse_time_ms(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "yesterday",
        "1969-12-31",
        "2027",
        "1,500",
        "-1",
        "15m",
        "202701061430",
        "2027010614300000",
        "9" * 5000,
        "20271301",
        "2027-01-06-05:00",
        "2020-13-01T00:00:00",
        "2020-01-01T25:00:00.000",
    ],
)
def test_invalid_datetime_is_rejected(text: str):
    with pytest.raises(OperationError, match="Invalid time"):
        parse_time_ms(text)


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
    with pytest.raises(OperationError, match="PnDTnHnMnS"):
        parse_duration_ms(text)


@pytest.mark.parametrize("text", ["30 m s", "6M", "1 min s", "1minsec", "1 month"])
def test_unknown_or_ambiguous_unit_is_rejected(text: str):
    with pytest.raises(OperationError, match="Invalid time"):
        parse_time_ms(text, now_ms=NOW_MS)
    with pytest.raises(OperationError, match="Invalid value"):
        parse_config_value("retention.ms", text)


@pytest.mark.parametrize(
    "text", ["90m", "90mins", "90 minutes", "90 Minutes", "1H30M", "1 h 30 min ago", "PT1H30M", "pt90m"]
)
def test_age_is_understood(text: str):
    assert parse_time_ms(text, now_ms=NOW_MS) == NOW_MS - 5_400_000


@pytest.mark.parametrize("text", ["", "1,5", "1,50,000", "0,500", "1.500", "1 500", "-1", str(2**63), "9" * 5000])
def test_invalid_offset_is_rejected(text: str):
    with pytest.raises(OperationError, match="Invalid offset"):
        parse_offset(text)


@pytest.mark.parametrize(
    ("text", "age_s"), [("5 hours ago", 18_000), ("1 day 2 mins", 86_520), ("1 Week ago", 604_800)]
)
def test_age_can_be_written_in_words(text: str, age_s: int):
    assert parse_time_ms(text, now_ms=NOW_MS) == NOW_MS - age_s * 1000


def test_printed_values_can_be_pasted_back():
    for offset in (0, 999, 1500, 2**63 - 1):
        assert parse_offset(formatting.format_count(offset)) == offset
        assert parse_offset(formatting.format_count(-offset), is_signed=True) == -offset
    for text in (formatting.format_timestamp(NOW_MS), formatting.format_iso_timestamp(NOW_MS)):
        assert parse_time_ms(text) == NOW_MS
    assert parse_time_ms(f"{formatting.format_record_timestamp(NOW_MS + 7)} UTC") == NOW_MS + 7
    for duration_ms in (250, 61_000, 5_400_000, 604_800_000):
        text = formatting.format_milliseconds(duration_ms)
        assert parse_duration_ms(text) == int(parse_config_value("retention.ms", text)) == duration_ms
    assert parse_time_ms(formatting.format_relative_time(NOW_MS - 61_000, NOW_MS), now_ms=NOW_MS) == NOW_MS - 61_000
    assert parse_config_value("retention.bytes", formatting.format_bytes(100 << 20)) == str(100 << 20)
