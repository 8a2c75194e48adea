"""The default and the optional Prometheus alert rules."""

from __future__ import annotations

from tests.support.brokers.process import ROOT

DEFAULT_RULES = ROOT / "docker/prometheus/alerts.yml"
RULE_FILES = [DEFAULT_RULES, DEFAULT_RULES.with_name("optional-alerts.yml")]
RULES_TEXT = "".join(path.read_text(encoding="utf-8") for path in RULE_FILES)
