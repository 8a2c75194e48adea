"""Consistency of the table of metric names that public dashboards query."""

from __future__ import annotations

import re
from pathlib import Path

from odradek.broker.monitoring.metrics.table import MetricFamily
from tests.integration.metrics.public_dashboards import FAMILIES, NAMES, SERVED, SOURCES

KAFKA_NAMES = Path(__file__).resolve().parents[3] / "docker" / "prometheus" / "kafka_names.yml"


def test_names_are_sorted_and_unique() -> None:
    names = [name.metric for name in NAMES]
    assert names == sorted(set(names))


def test_only_unsupported_names_have_a_reason() -> None:
    assert {name.served for name in NAMES} == set(SERVED)
    assert not [name for name in NAMES if (name.served == "no") != (name.reason != "-")]


def test_names_belong_to_known_families() -> None:
    assert {name.family for name in NAMES} <= set(FAMILIES)
    ours = {MetricFamily.JMX.value, MetricFamily.KAFKA_EXPORTER.value, "process"}
    assert {name.family for name in NAMES if name.served != "no"} <= ours


def test_every_name_lists_its_source_dashboards() -> None:
    assert all(name.dashboards for name in NAMES)
    assert {source for name in NAMES for source in name.dashboards} == SOURCES


def test_recording_rules_match_table() -> None:
    recorded = re.findall(r"record: (\w+)", KAFKA_NAMES.read_text(encoding="utf-8"))
    assert len(recorded) == len(set(recorded))
    assert set(recorded) == {name.metric for name in NAMES if name.served == "rule"}
