"""Consistency of the metrics catalog."""

from __future__ import annotations

from odradek.broker.monitoring.metrics.catalog.definition import MetricFamily
from odradek.config.keys.extensions import METRIC_FAMILIES


def test_families_match_config_values():
    assert tuple(family.value for family in MetricFamily) == METRIC_FAMILIES
