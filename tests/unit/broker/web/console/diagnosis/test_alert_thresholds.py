"""The console's checks use the thresholds of the Prometheus alerts, and report no later than they fire."""

from __future__ import annotations

import re
from math import prod

import pytest

from odradek.broker.monitoring import health_sampling as sampling
from odradek.broker.web.console.diagnosis import groups, trends
from odradek.broker.web.console.diagnosis.problems import UNDECIDABLE_ALERTS
from odradek.broker.web.console.readers import diagnosis, health
from tests.support.services.alert_rules import RULES_TEXT

ALERTS = dict(re.findall(r"- alert: Odradek(\w+)(.*?)labels:", RULES_TEXT, re.DOTALL))
"""The expression and the `for` clause by name."""
RULES = {rule.series: rule for rule in trends.RULES}
SERIES = {
    "SlowSync": "slow_syncs",
    "ProducersWaitForDisk": "writeback_wait_seconds",
    "SlowProduce": "slow_produce",
    "ProduceTimeouts": "produce_timeouts",
    "LimitNear": "limit_usage",
    **{rule.problem.value.alerts: rule.series for rule in trends.RULES if " " not in rule.problem.value.alerts},
}
"""The series of each alert that has a rule."""
CONSTANTS = {
    "CertificateExpiring": [health.CERTIFICATE_WARNING_MS / 1000, health.DAY_MS / 1000],
    "CertificateExpiryImminent": [health.DAY_MS / 1000],
    "CleanerBehind": [sampling.MAX_CLEANER_WAIT_S, sampling.MAX_COMPACTION_DELAY_MS / 1000],
    "DeliveryBlocked": [diagnosis.BLOCKED_DELIVERY_MS / 1000, 1],
    "DeliveryStuck": [sampling.MAX_DELIVERY_DELAY_MS / 1000],
    "DiskAlmostFull": [health.LOW_DISK_SPACE_RATIO / 2],  # the console warns earlier
    "DiskFillsSoon": [trends.MIN_SAFE_FREE_RATIO],
    "FileDescriptors": [diagnosis.MAX_DESCRIPTOR_USAGE],
    "GroupLags": [groups.BEHIND_SECONDS],
    "GroupLosesRecords": [groups.RETIRED_MS / 1000],
    "GroupLost": [groups.BEHIND_SECONDS, groups.RETIRED_MS / 1000],
    "GroupRebalances": [groups.LOOP_REBALANCE_COUNT],
    "LimitNear": [sampling.MAX_LIMIT_USAGE],
    "LoginsFailing": [0.1],  # the console reports lower rates too (test_access.py)
    "OperationsDenied": [0.1],
    "MemoryNearLimit": [diagnosis.MAX_MEMORY_USAGE],
    "RemoteCopyLagging": [diagnosis.UPLOAD_BACKLOG_MS / 1000],
    "StateNearBudget": [sampling.MAX_LIMIT_USAGE],
}


def get_console_thresholds(alert: str) -> list[float]:
    if alert in CONSTANTS or alert not in SERIES:
        return CONSTANTS.get(alert, [])
    threshold = sampling.SLOW_SECONDS.get(SERIES[alert], getattr(RULES[SERIES[alert]].condition, "threshold", 0))
    return [threshold] if threshold else []


@pytest.mark.parametrize("alert", [name for name in ALERTS if f"Odradek{name}" not in UNDECIDABLE_ALERTS])
def test_console_has_the_thresholds_of_the_alert(alert: str) -> None:
    thresholds = (prod(map(float, text.split("*"))) for text in re.findall(r"[<>]=? (\d[\d. *]*)", ALERTS[alert]))
    assert get_console_thresholds(alert) == list(filter(None, thresholds))
    if alert in SERIES:
        minutes = int(match[1]) if (match := re.search(r"for: (\d+)m", ALERTS[alert])) else 0
        assert RULES[SERIES[alert]].minutes <= max(minutes - 1, 0)


def test_every_rule_is_compared() -> None:
    assert {SERIES[alert] for alert in ALERTS.keys() & SERIES.keys()} == RULES.keys()
