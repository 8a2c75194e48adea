"""Tests the alert rules with promtool: each fires in isolation, and none fires for a healthy broker."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.cluster.host import MAX_OPENING_S
from odradek.broker.cluster.membership.health import MAX_COMMIT_S, REPORT_INTERVAL_S
from tests.integration.metrics.rule_cases import CASES, DURATION_MINUTES, HEALTHY, Case
from tests.support.services.alert_rules import DEFAULT_RULES, RULE_FILES, RULES_TEXT
from tests.support.services.prometheus_server import promtool

ROOT = Path(__file__).resolve().parents[3]
DIRECTORY = ROOT / "docker" / "prometheus"
RUNBOOK = (ROOT / "docs" / "how-to" / "alerts.md").read_text(encoding="utf-8")
# One block for each alert, up to the next.
BLOCKS = {found[1]: found[0] for found in re.finditer(r"- alert: (\w+)\n(?:(?! *- alert: ).*\n)*", RULES_TEXT)}
FIRING = 'sum by (alertname) (ALERTS{alertstate="firing"})'


@pytest.mark.external
def test_promtool_accepts_rules_and_configuration() -> None:
    counts = re.findall(r"(\d+) rules found", promtool("check", "rules", *map(str, RULE_FILES)))
    assert sum(map(int, counts)) == len(BLOCKS)
    promtool("check", "config", str(DIRECTORY / "prometheus.yml"))


def test_every_rule_has_a_case() -> None:
    assert {case.alert for case in CASES} == BLOCKS.keys()


def test_baseline_has_every_queried_metric() -> None:
    known = {series.partition("{")[0] for series in HEALTHY}
    for alert, block in BLOCKS.items():
        queried = set(re.findall(r"(\w+)\{\s*job=\"odradek\"", block))
        assert queried and queried <= known, alert


@pytest.mark.parametrize("alert", sorted(BLOCKS))
def test_rule_has_severity_and_runbook(alert: str) -> None:
    block = BLOCKS[alert]
    assert re.search(r"labels: \{severity: (critical|warning)\}", block)
    assert "summary: " in block and "description: " in block
    assert re.search(rf"\b(Odradek)?{alert.removeprefix('Odradek')}\b", RUNBOOK)
    anchor = alert.lower() if f"\n### {alert}\n" in RUNBOOK else "optional-alerts"
    assert f"runbook: docs/how-to/alerts.md#{anchor}\n" in block


@pytest.mark.parametrize("alert", ["OdradekWritesFailing", "OdradekPartitionsUnavailable"])
def test_unavailability_fires_within_30_seconds(alert: str) -> None:
    group = RULES_TEXT.partition(f"alert: {alert}")[0].rpartition("- name: ")[2]
    scrape_config = (ROOT / "docker/helm/odradek/values.yaml").read_text(encoding="utf-8")
    evaluation_s, scrape_s = map(int, re.findall(r"interval: (\d+)s", group + scrape_config))
    assert " for: " not in BLOCKS[alert]
    assert max(MAX_OPENING_S + REPORT_INTERVAL_S, MAX_COMMIT_S) + scrape_s + evaluation_s < 30


def test_runbook_has_every_default_alert_and_no_stale_entries() -> None:
    assert set(re.findall(r"\n### (\w+)", RUNBOOK)) == set(re.findall(r"- alert: (\w+)", DEFAULT_RULES.read_text()))


@pytest.mark.external
def test_rules_fire_only_when_expected(tmp_path: Path) -> None:
    tests = [_healthy_case(), *(_case(case) for case in CASES)]
    path = tmp_path / "tests.json"  # JSON is YAML
    path.write_text(json.dumps({"rule_files": [*map(str, RULE_FILES)], "evaluation_interval": "1m", "tests": tests}))
    promtool("test", "rules", str(path))


def _healthy_case() -> dict[str, Any]:
    return _test("a healthy broker", HEALTHY, [(minute, ()) for minute in range(0, DURATION_MINUTES, 10)])


def _case(case: Case) -> dict[str, Any]:
    values = {**HEALTHY, **case.series}
    return _test(case.alert, values, [(case.minute - 1, ()), (case.minute, (case.alert,))])


def _test(name: str, values: Mapping[str, str], firing: Iterable[tuple[int, Iterable[str]]]) -> dict[str, Any]:
    """Build a promtool test that asserts exactly which alerts fire at each given minute."""
    return {
        "name": name,
        "interval": "1m",
        "input_series": [{"series": series, "values": value} for series, value in values.items()],
        "promql_expr_test": [
            {
                "expr": FIRING,
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in sorted(alerts)],
            }
            for minute, alerts in firing
        ],
    }
