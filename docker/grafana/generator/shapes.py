"""Dashboard building blocks and their conversion to Grafana's JSON model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

SCHEMA_VERSION = 39  # Grafana 10 and later
COLUMNS = 24
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
INSTANCE_MATCHERS = ('job="odradek"', 'instance=~"$instance"')
GREEN, YELLOW, RED = "green", "yellow", "red"

Json = dict[str, Any]


@dataclass(frozen=True)
class Query:
    """A PromQL expression and its legend format."""

    expr: str
    legend: str = ""
    # Tables and stats use instant queries; time series use range queries.
    instant: bool = False
    format: str = "time_series"


@dataclass(frozen=True)
class Panel:
    """A dashboard panel. `kind` is the Grafana panel type."""

    title: str
    help: str
    queries: tuple[Query, ...]
    unit: str = "short"
    kind: str = "timeseries"
    width: int = 8
    height: int = 7
    # (lower bound, color) pairs. Values below the first bound are green.
    thresholds: tuple[tuple[float, str], ...] = ()
    value_mappings: Mapping[float, str] = field(default_factory=dict)
    stacked: bool = False
    max: float | None = None
    # Tables only: (field, title, unit) for each column, in display order.
    columns: tuple[tuple[str, str, str], ...] = ()
    # Stat panels only: display the series name instead of its value.
    show_series_name: bool = False


@dataclass(frozen=True)
class Row:
    """A titled row of panels, laid out from left to right."""

    title: str
    panels: tuple[Panel, ...]


@dataclass(frozen=True)
class Variable:
    """A template variable that selects among the values of a label."""

    name: str
    metric: str
    label: str
    title: str


@dataclass(frozen=True)
class Dashboard:
    """A Grafana dashboard."""

    uid: str
    title: str
    help: str
    rows: tuple[Row, ...]
    variables: tuple[Variable, ...] = ()


INSTANCE = Variable("instance", 'kafka_server_kafkaserver_brokerstate{job="odradek"}', "instance", "Broker")


def time_series(title: str, help: str, *queries: tuple[str, str], **options: Any) -> Panel:
    """Create a time series panel from (expression, legend) pairs."""
    return Panel(title, help, tuple(Query(expr, legend) for expr, legend in queries), **options)


def stat(title: str, help: str, expr: str, **options: Any) -> Panel:
    """Create a stat panel, which shows a single value."""
    options = {"width": 4, "height": 4, **options}
    return Panel(title, help, (Query(expr, options.pop("legend", ""), instant=True),), kind="stat", **options)


def table(title: str, help: str, columns: Sequence[tuple[str, str, str]], *exprs: str, **options: Any) -> Panel:
    """Create a table panel with one row per label set and one column per expression."""
    queries = tuple(Query(expr, instant=True, format="table") for expr in exprs)
    return Panel(title, help, queries, kind="table", columns=tuple(columns), **{"width": 24, "height": 8, **options})


def quantiles(histogram: str, *labels: str, by: str = "", legend: str = "") -> tuple[tuple[str, str], ...]:
    """Return (expression, legend) pairs for a histogram's p50 and p99."""
    grouping = f"le, {by}" if by else "le"
    buckets = f"sum by ({grouping}) ({per_second(f'{histogram}_bucket', *labels)})"
    return tuple(
        (f"histogram_quantile({quantile}, {buckets})", f"{legend}{name}")
        for quantile, name in ((0.5, "p50"), (0.99, "p99"))
    )


def series(metric: str, *labels: str) -> str:
    """Return a selector for a metric on the selected brokers, with optional extra label matchers."""
    return f"{metric}{{{', '.join((*INSTANCE_MATCHERS, *labels))}}}"


def per_second(metric: str, *labels: str) -> str:
    """Return the per-second rate expression for a counter on the selected brokers."""
    return f"rate({series(metric, *labels)}[$__rate_interval])"


def render(dashboard: Dashboard) -> Json:
    """Return the dashboard's JSON model."""
    variables = (INSTANCE, *dashboard.variables)
    return {
        "uid": dashboard.uid,
        "title": dashboard.title,
        "description": dashboard.help,
        "tags": ["kafka", "odradek"],
        "schemaVersion": SCHEMA_VERSION,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "timezone": "",
        "annotations": {"list": []},
        "links": [
            {
                "type": "dashboards",
                "title": "Odradek",
                "tags": ["odradek"],
                "asDropdown": True,
                "includeVars": True,
                "keepTime": True,
            }
        ],
        "templating": {"list": [_datasource_variable(), *map(_render_variable, variables)]},
        "panels": list(_layout_panels(dashboard.rows)),
    }


def _datasource_variable() -> Json:
    return {
        "name": "datasource",
        "label": "Prometheus",
        "type": "datasource",
        "query": "prometheus",
        "current": {},
        "hide": 0,
        "refresh": 1,
    }


def _render_variable(variable: Variable) -> Json:
    query = f"label_values({variable.metric}, {variable.label})"
    return {
        "name": variable.name,
        "label": variable.title,
        "type": "query",
        "datasource": DATASOURCE,
        "definition": query,
        "query": {"query": query, "refId": "Variable"},
        "multi": True,
        "includeAll": True,
        # `.*` would also match the all-topics totals, which lack the label.
        "allValue": ".+",
        "current": {"selected": True, "text": ["All"], "value": ["$__all"]},
        "refresh": 2,
        "sort": 1,
        "hide": 0,
    }


def _layout_panels(rows: Iterable[Row]) -> Iterable[Json]:
    """Assign ids and grid positions to the panels, wrapping at the grid width."""
    panel_id, y = 0, 0
    for row in rows:
        panel_id += 1
        yield {
            "id": panel_id,
            "type": "row",
            "title": row.title,
            "collapsed": False,
            "panels": [],
            "gridPos": {"h": 1, "w": COLUMNS, "x": 0, "y": y},
        }
        y, x, line_height = y + 1, 0, 0
        for panel in row.panels:
            if x + panel.width > COLUMNS:
                y, x, line_height = y + line_height, 0, 0
            panel_id += 1
            yield _render_panel(panel, panel_id, {"h": panel.height, "w": panel.width, "x": x, "y": y})
            x, line_height = x + panel.width, max(line_height, panel.height)
        y += line_height


def _render_panel(panel: Panel, panel_id: int, grid_pos: Json) -> Json:
    model: Json = {
        "id": panel_id,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.help,
        "datasource": DATASOURCE,
        "gridPos": grid_pos,
        "targets": [_render_target(query, chr(ord("A") + index)) for index, query in enumerate(panel.queries)],
        "fieldConfig": {"defaults": _defaults(panel), "overrides": _overrides(panel)},
        "options": _options(panel),
    }
    if panel.kind == "table":
        model["transformations"] = _table_transformations(panel)
    return model


def _render_target(query: Query, ref: str) -> Json:
    return {
        "refId": ref,
        "datasource": DATASOURCE,
        "expr": query.expr,
        "legendFormat": query.legend or "__auto",
        "format": query.format,
        "instant": query.instant,
        "range": not query.instant,
    }


def _defaults(panel: Panel) -> Json:
    steps: list[Json] = [{"color": GREEN, "value": None}]
    steps += [{"color": color, "value": value} for value, color in panel.thresholds]
    defaults: Json = {
        "unit": panel.unit,
        "min": 0,
        "color": {"mode": "thresholds" if panel.kind == "stat" else "palette-classic"},
        "thresholds": {"mode": "absolute", "steps": steps},
        "mappings": _mappings(panel.value_mappings),
    }
    if panel.max is not None:
        defaults["max"] = panel.max
    if panel.kind == "timeseries":
        defaults["custom"] = {
            "drawStyle": "line",
            "lineWidth": 1,
            "fillOpacity": 25 if panel.stacked else 8,
            "showPoints": "never",
            "stacking": {"mode": "normal" if panel.stacked else "none", "group": "A"},
            "thresholdsStyle": {"mode": "dashed" if panel.thresholds else "off"},
        }
    return defaults


def _mappings(texts: Mapping[float, str]) -> list[Json]:
    if not texts:
        return []
    return [{"type": "value", "options": {f"{value:g}": {"text": text} for value, text in texts.items()}}]


def _options(panel: Panel) -> Json:
    if panel.kind == "stat":
        return {
            "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
            "colorMode": "value",
            "graphMode": "none",
            "textMode": "name" if panel.show_series_name else "auto",
            "orientation": "auto",
            "justifyMode": "auto",
        }
    if panel.kind == "table":
        return {"showHeader": True, "cellHeight": "sm"}
    if panel.kind == "heatmap":
        return {
            "calculate": False,
            "cellGap": 1,
            "color": {"mode": "scheme", "scheme": "Oranges", "steps": 64},
            "yAxis": {"unit": panel.unit},
            "tooltip": {"show": True, "yHistogram": False},
        }
    return {
        "legend": {"displayMode": "table", "placement": "bottom", "calcs": ["lastNotNull", "max"], "showLegend": True},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }


def _overrides(panel: Panel) -> list[Json]:
    return [
        {"matcher": {"id": "byName", "options": title}, "properties": [{"id": "unit", "value": unit}]}
        for _, title, unit in panel.columns
        if unit
    ]


def _table_transformations(panel: Panel) -> list[Json]:
    """Merge the query results by label, then select, order and rename the columns."""
    return [
        {"id": "merge", "options": {}},
        {"id": "filterFieldsByName", "options": {"include": {"names": [name for name, _, _ in panel.columns]}}},
        {
            "id": "organize",
            "options": {
                "indexByName": {name: index for index, (name, _, _) in enumerate(panel.columns)},
                "renameByName": {name: title for name, title, _ in panel.columns},
            },
        },
    ]
