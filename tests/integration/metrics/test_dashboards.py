"""The checked-in dashboards match the generator's output and are valid for Grafana."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.monitoring.collectors.registry import list_metrics
from tests.support.services import grafana

DASHBOARDS = grafana.dashboards()
COLUMNS = 24
# Metrics added by Prometheus and prometheus_client.
EXTERNAL_METRICS = re.compile(r"^(up|ALERTS|scrape_\w+|process_\w+)$")
NAME = re.compile(r"\b([A-Za-z_]\w+)\{")


@pytest.fixture(params=sorted(DASHBOARDS))
def dashboard(request: pytest.FixtureRequest) -> dict[str, Any]:
    return DASHBOARDS[request.param]


def catalog_series_names() -> set[str]:
    """Return all series names that the catalog's metrics produce."""
    names: set[str] = set()
    for metric in list_metrics():
        suffixes = {
            "counter": ("_total",),
            "gauge": ("",),
            "histogram": ("_bucket", "_count", "_sum"),
            "summary": ("", "_count", "_sum"),
        }
        names |= {metric.name + suffix for suffix in suffixes[metric.kind.value]}
    return names


def test_files_match_generator_output(tmp_path: Path) -> None:
    subprocess.run([sys.executable, str(grafana.DIRECTORY / "generator"), str(tmp_path)], check=True, timeout=60)
    generated = {path.name: path.read_text() for path in tmp_path.iterdir()}
    stored = {path.name: path.read_text() for path in (grafana.DIRECTORY / "dashboards").iterdir()}
    assert stored == generated, "run: make docs"


def test_files_are_named_by_uid_and_titles_are_unique() -> None:
    assert {stem: model["uid"] for stem, model in DASHBOARDS.items()} == {stem: stem for stem in DASHBOARDS}
    assert len({model["title"] for model in DASHBOARDS.values()}) == len(DASHBOARDS) > 0


def test_dashboard_has_required_fields(dashboard: dict[str, Any]) -> None:
    assert dashboard["schemaVersion"] >= 36
    assert "id" not in dashboard  # assigned by Grafana
    names = [variable["name"] for variable in dashboard["templating"]["list"]]
    assert names[:2] == ["datasource", "instance"]
    assert all(entry["datasource"]["uid"] == "${datasource}" for entry in dashboard["templating"]["list"][1:])
    ids = [panel["id"] for panel in dashboard["panels"]]
    assert len(set(ids)) == len(ids)


def test_panels_have_description_and_unit(dashboard: dict[str, Any]) -> None:
    for panel in grafana.panels(dashboard):
        assert panel["title"] and panel["description"].endswith("."), panel["title"]
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert panel["datasource"]["uid"] == "${datasource}"
        assert panel["targets"], panel["title"]
        refs = [target["refId"] for target in panel["targets"]]
        assert len(set(refs)) == len(refs)


def test_panels_fit_grid_without_overlap(dashboard: dict[str, Any]) -> None:
    occupied: dict[tuple[int, int], str] = {}
    for panel in dashboard["panels"]:
        grid_pos = panel["gridPos"]
        assert grid_pos["x"] + grid_pos["w"] <= COLUMNS, panel["title"]
        for x in range(grid_pos["x"], grid_pos["x"] + grid_pos["w"]):
            for y in range(grid_pos["y"], grid_pos["y"] + grid_pos["h"]):
                assert occupied.setdefault((x, y), panel["title"]) == panel["title"]


def test_table_columns_match_queries(dashboard: dict[str, Any]) -> None:
    for panel in grafana.panels(dashboard):
        if panel["type"] != "table":
            continue
        (columns,) = (
            entry["options"]["include"]["names"] for entry in panel["transformations"] if "include" in str(entry)
        )
        values = [name for name in columns if name.startswith("Value")]
        has_multiple_queries = len(panel["targets"]) > 1
        expected = [f"Value #{target['refId']}" for target in panel["targets"]] if has_multiple_queries else []
        assert values == expected, panel["title"]
        for target in panel["targets"]:
            grouped = re.search(r"\bby \(([^)]*)\)", target["expr"])
            assert grouped and set(grouped[1].split(", ")) == set(columns) - set(values), panel["title"]


def test_queried_metrics_are_in_catalog() -> None:
    known = catalog_series_names()
    for panel_query in grafana.panel_queries():
        for name in NAME.findall(panel_query.expression):
            assert name in known or EXTERNAL_METRICS.match(name), panel_query


def test_provisioning_points_to_dashboard_directory() -> None:
    provider = (grafana.DIRECTORY / "provisioning" / "dashboards" / "odradek.yaml").read_text()
    source = (grafana.DIRECTORY / "provisioning" / "datasources" / "prometheus.yaml").read_text()
    assert "path: /var/lib/grafana/dashboards" in provider
    assert "type: prometheus" in source
    assert all(file.startswith("apiVersion: 1\n") for file in (provider, source))
