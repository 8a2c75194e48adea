"""A sparkline: the last minutes of one measure, as a small picture that says in words what it shows."""

from __future__ import annotations

from odradek.broker.monitoring.status.html.formatting import format_duration, format_rate
from odradek.broker.monitoring.status.html.markup import EMPTY_HTML, Html, element
from odradek.broker.monitoring.status.model import TimeSeries

WIDTH, HEIGHT = 240, 48
MARGIN = 2
"""Of the line, which has a width."""
MIN_SAMPLE_SLOTS = 24
"""Samples that the picture has room for at least: two minutes, so that a young broker does not look busy."""


def sparkline(series: TimeSeries) -> Html:
    """Draw a series; the newest value is at the right."""
    values = series.values
    if len(values) < 2:
        return element("svg", viewBox=f"0 0 {WIDTH} {HEIGHT}", class_="spark", aria_hidden="true")
    top = max(values)
    step = WIDTH / (max(len(values), MIN_SAMPLE_SLOTS) - 1)
    first = WIDTH - step * (len(values) - 1)
    points = [
        (first + step * number, HEIGHT - MARGIN - (HEIGHT - 2 * MARGIN) * (value / top if top else 0))
        for number, value in enumerate(values)
    ]
    line = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    area = f"{first:.1f},{HEIGHT} {line} {WIDTH},{HEIGHT}"
    return element(
        "svg",
        element("title", describe_series(series)),
        element("polygon", EMPTY_HTML, points=area, class_="spark-area"),
        element("polyline", EMPTY_HTML, points=line, class_="spark-line", vector_effect="non-scaling-stroke"),
        viewBox=f"0 0 {WIDTH} {HEIGHT}",
        preserveAspectRatio="none",
        class_="spark",
        role="img",
        aria_label=describe_series(series),
    )


def describe_series(series: TimeSeries) -> str:
    """Say what the picture shows."""
    values = series.values
    if not values:
        return f"{series.name}: not measured yet"
    minutes = format_duration(len(values) * series.interval_seconds)
    low, high, now = (format_rate(value, series.unit) for value in (min(values), max(values), values[-1]))
    return f"{series.name} over the last {minutes}: now {now}, between {low} and {high}"
