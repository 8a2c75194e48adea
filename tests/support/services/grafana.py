"""Reads the generated Grafana dashboards and extracts their panels and queries."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

DIRECTORY = Path(__file__).resolve().parents[3] / "docker" / "grafana"


class PanelQuery(NamedTuple):
    """A panel's PromQL expression, before variable substitution."""

    dashboard: str
    panel: str
    expression: str
    instant: bool


def dashboards() -> dict[str, dict[str, Any]]:
    """Return the dashboard JSON models by uid."""
    return {path.stem: json.loads(path.read_text(encoding="utf-8")) for path in sorted(_files())}


def panels(model: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a dashboard's panels, including those inside collapsed rows."""
    for panel in model["panels"]:
        if panel["type"] == "row":
            yield from panel.get("panels", ())
        else:
            yield panel


def panel_queries() -> list[PanelQuery]:
    """Return every expression of every panel."""
    return [
        PanelQuery(uid, panel["title"], target["expr"], target.get("instant", False))
        for uid, model in dashboards().items()
        for panel in panels(model)
        for target in panel["targets"]
    ]


def variables() -> list[tuple[str, str, str]]:
    """Return (dashboard, name, query) for every query variable."""
    return [
        (uid, variable["name"], variable["definition"])
        for uid, model in dashboards().items()
        for variable in model["templating"]["list"]
        if variable["type"] == "query"
    ]


def substitute_variables(expression: str, values: Mapping[str, str]) -> str:
    """Substitute dashboard variables, asserting that each has a value."""

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        assert name in values, f"unknown variable ${name} in {expression}"
        return values[name]

    return re.sub(r"\$(?:\{(\w+)\}|(\w+))", value, expression)


def _files() -> Iterator[Path]:
    return (DIRECTORY / "dashboards").glob("*.json")
