"""The template environment and sparklines."""

from __future__ import annotations

import re
from xml.etree import ElementTree

import pytest
from jinja2 import UndefinedError

from odradek.broker.web.console.model import TimeSeries
from odradek.broker.web.console.rendering import (
    ENVIRONMENT,
    MIN_SAMPLE_SLOTS,
    SPARKLINE_HEIGHT,
    SPARKLINE_MARGIN,
    SPARKLINE_WIDTH,
)


def render_snippet(source: str, **variables: object) -> str:
    return ENVIRONMENT.from_string('{% import "macros.html" as ui %}' + source).render(variables)


def test_text_and_attributes_are_escaped_exactly_once() -> None:
    hostile = "</td><script>alert('x')</script>\"&"
    table = ElementTree.fromstring(
        render_snippet('{% call ui.table("t", text) %}{{ ui.badge(text) }}{% endcall %}', text=hostile)
    )
    assert (
        table.attrib["aria-label"]
        == table.findtext(".//caption")
        == "".join(table.find(".//span").itertext())
        == hostile
    )


def test_undefined_variable_is_an_error() -> None:
    with pytest.raises(UndefinedError):
        render_snippet("{{ misspelled }}")


def sparkline(series: TimeSeries) -> str:
    return render_snippet("{{ ui.sparkline(series) }}", series=series)


def points(series: TimeSeries) -> list[tuple[float, float]]:
    line = ElementTree.fromstring(sparkline(series)).find("polyline")
    assert line is not None
    return [(float(x), float(y)) for x, y in (pair.split(",") for pair in line.attrib["points"].split())]


def test_newest_value_is_rightmost_and_largest_is_highest() -> None:
    values = tuple(float(number) for number in range(MIN_SAMPLE_SLOTS))
    drawn = points(TimeSeries("Bytes in", "B", values, 5))
    assert drawn[0] == (0, SPARKLINE_HEIGHT - SPARKLINE_MARGIN)
    assert drawn[-1] == (SPARKLINE_WIDTH, SPARKLINE_MARGIN)


def test_short_series_uses_partial_width() -> None:
    drawn = points(TimeSeries("Bytes in", "B", (1.0, 2.0), 5))
    assert drawn[0][0] > 0.9 * SPARKLINE_WIDTH
    assert drawn[-1][0] == SPARKLINE_WIDTH


def test_all_zero_series_is_flat() -> None:
    assert {y for _, y in points(TimeSeries("Bytes in", "B", (0.0, 0.0, 0.0), 5))} == {
        SPARKLINE_HEIGHT - SPARKLINE_MARGIN
    }


def test_sparkline_is_hidden_below_two_samples() -> None:
    for values in ((), (1.0,)):
        svg = ElementTree.fromstring(sparkline(TimeSeries("Bytes in", "B", values, 5)))
        assert svg.attrib["aria-hidden"] == "true"
        assert not list(svg)


def test_text_alternative_describes_series() -> None:
    series = TimeSeries("Bytes in", "B", (0.0, 2048.0, 1024.0), 5)
    text = "Bytes in over the last 15 s: now 1.00 KiB/s, between 0 B/s and 2.00 KiB/s"
    assert ElementTree.fromstring(sparkline(series)).findtext("title", "").replace("\u00a0", " ") == text
    assert re.search(r'role="img" aria-label="Bytes in over the last', sparkline(series))
