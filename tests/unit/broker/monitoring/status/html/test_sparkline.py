"""Sparklines and their text alternatives."""

from __future__ import annotations

import re
from xml.etree import ElementTree

from odradek.broker.monitoring.status.html.sparkline import (
    HEIGHT,
    MARGIN,
    MIN_SAMPLE_SLOTS,
    WIDTH,
    describe_series,
    sparkline,
)
from odradek.broker.monitoring.status.model import TimeSeries


def points(series: TimeSeries) -> list[tuple[float, float]]:
    line = ElementTree.fromstring(sparkline(series)).find("polyline")
    assert line is not None
    return [(float(x), float(y)) for x, y in (pair.split(",") for pair in line.attrib["points"].split())]


def test_newest_value_is_rightmost_and_largest_is_highest() -> None:
    values = tuple(float(number) for number in range(MIN_SAMPLE_SLOTS))
    drawn = points(TimeSeries("Bytes in", "B", values, 5))
    assert drawn[0] == (0, HEIGHT - MARGIN)
    assert drawn[-1] == (WIDTH, MARGIN)


def test_short_series_uses_partial_width() -> None:
    drawn = points(TimeSeries("Bytes in", "B", (1.0, 2.0), 5))
    assert drawn[0][0] > 0.9 * WIDTH
    assert drawn[-1][0] == WIDTH


def test_all_zero_series_is_flat() -> None:
    assert {y for _, y in points(TimeSeries("Bytes in", "B", (0.0, 0.0, 0.0), 5))} == {HEIGHT - MARGIN}


def test_sparkline_is_hidden_below_two_samples() -> None:
    for values in ((), (1.0,)):
        picture = ElementTree.fromstring(sparkline(TimeSeries("Bytes in", "B", values, 5)))
        assert picture.attrib["aria-hidden"] == "true"
        assert not list(picture)


def test_text_alternative_describes_series() -> None:
    series = TimeSeries("Bytes in", "B", (0.0, 2048.0, 1024.0), 5)
    text = "Bytes in over the last 15 s: now 1.00 KiB/s, between 0 B/s and 2.00 KiB/s"
    assert describe_series(series).replace("\u00a0", " ") == text
    assert re.search(r'role="img" aria-label="Bytes in over the last', sparkline(series))
    assert describe_series(TimeSeries("Bytes in", "B", (), 5)) == "Bytes in: not measured yet"
