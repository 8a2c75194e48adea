"""Renders the status model as HTML with the Jinja2 templates in `templates/`."""

from __future__ import annotations

import re

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from odradek.broker.web.console import charts, formatting, layout, pagination
from odradek.broker.web.console.truncation import truncate_view

CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
SPARKLINE_WIDTH, SPARKLINE_HEIGHT = 240, 48
SPARKLINE_MARGIN = 2
"""Vertical padding that keeps the stroke from being clipped."""
MIN_SAMPLE_SLOTS = 24
"""The time axis spans at least two minutes, so that the first few samples are not stretched across it."""


def render(template: str, **variables: object) -> str:
    """Render a template. Call this in an executor: each template is read and compiled on first use."""
    return ENVIRONMENT.get_template(template).render(truncate_view(variables))


def add_path_prefix(html: str, prefix: str) -> str:
    """Move the absolute paths in a page below a prefix. Text from clients never matches, as its quotes are escaped."""
    for attribute in ("href", "src", "action") if prefix else ():
        html = html.replace(f' {attribute}="/', f' {attribute}="{prefix}/')
    return html


def add_form_field(html: str, field: str) -> str:
    """Add the HTML of a hidden field to each form of a page that is sent with POST."""
    return re.sub(r'<form [^>]*method="post"[^>]*>', lambda form: form[0] + field, html) if field else html


def _render_time(time_ms: int) -> Markup:
    return _to_time_element(formatting.format_timestamp(time_ms))


def _render_record_timestamp(time_ms: int) -> str:
    text = formatting.format_record_timestamp(time_ms)
    return _to_time_element(text) if formatting.is_plausible_date(time_ms) else text


def _to_time_element(utc_text: str) -> Markup:
    """Mark up a date and time, so that live.js can show it in the browser's time zone."""
    return Markup('<time datetime="{}Z">{} UTC</time>').format(utc_text.replace(" ", "T"), utc_text)


def _sparkline_points(values: tuple[float, ...]) -> list[tuple[float, float]]:
    """Scale values to SVG coordinates, with the newest at the right edge and the largest at the top."""
    x_step = SPARKLINE_WIDTH / (max(len(values), MIN_SAMPLE_SLOTS) - 1)
    first_x = SPARKLINE_WIDTH - x_step * (len(values) - 1)
    baseline = SPARKLINE_HEIGHT - SPARKLINE_MARGIN
    y_scale = (baseline - SPARKLINE_MARGIN) / (max(values) or 1)
    return [
        (round(first_x + x_step * index, 1), round(baseline - y_scale * value, 1)) for index, value in enumerate(values)
    ]


ENVIRONMENT = Environment(
    loader=PackageLoader("odradek.broker.web.console"),
    autoescape=True,  # group ids, client ids and log messages contain text chosen by clients
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
ENVIRONMENT.filters.update(
    breakable=layout.add_break_points,
    bytes=formatting.format_bytes,
    compact_number=formatting.format_compact_count,
    duration=formatting.format_duration,
    iso_timestamp=formatting.format_iso_timestamp,
    label_cells=layout.label_cells,
    milliseconds=formatting.format_milliseconds,
    number=formatting.format_count,
    path_segment=pagination.encode_path_segment,  # the built-in urlencode filter does not escape "/"
    percent=formatting.format_percent,
    pluralize=formatting.pluralize,
    rate=formatting.format_rate,
    relative_to=formatting.format_relative_time,
    record_timestamp=_render_record_timestamp,
    sparkline_points=_sparkline_points,
    time=_render_time,
    time_until=formatting.format_time_until,
    timestamp=formatting.format_timestamp,
)
ENVIRONMENT.globals.update(
    MAX_DATE_MS=formatting.MAX_DATE_MS,
    NO_VALUE=formatting.NO_VALUE,
    SPARKLINE_HEIGHT=SPARKLINE_HEIGHT,
    SPARKLINE_WIDTH=SPARKLINE_WIDTH,
    charts=charts,
    has_mirrors=False,
    has_schema_registry=False,
    has_security=False,
    has_session=False,
    notice="",
    pagination=pagination,
)
