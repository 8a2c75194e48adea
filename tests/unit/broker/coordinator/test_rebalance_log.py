"""The bounds of the rebalance log."""

from __future__ import annotations

from types import SimpleNamespace

from odradek.broker.coordinator.runtime import rebalance_log
from odradek.broker.coordinator.runtime.rebalance_log import MIN_INTERVAL_MS, RebalanceLog


def test_burst_of_changes_counts_as_one_rebalance_and_keeps_a_departure() -> None:
    log = RebalanceLog()
    log.add("g", 0, "joined")
    log.add("g", 1, "left", SimpleNamespace(client_id="a", client_host="/h"), "too slow", former_topics=["t"])
    for _ in range(100):
        log.add("g", MIN_INTERVAL_MS - 1, "joined")
    events = [(each.starts_rebalance, each.client_reason) for each in log.get("g")]
    assert events == [(True, ""), (False, "too slow"), *[(False, "")] * rebalance_log.MAX_OTHER_EVENTS_PER_GROUP]


def test_groups_rebalances_and_text_are_bounded() -> None:
    log, member = RebalanceLog(), SimpleNamespace(client_id="x" * 30_000, client_host="/h")
    for index in range(rebalance_log.MAX_GROUPS + 1):
        log.add("busy", index * MIN_INTERVAL_MS, "joined", member)
        log.add(str(index), 0, "joined")
    assert len(log.get("busy")) == rebalance_log.MAX_REBALANCES_PER_GROUP
    assert len(log.get("busy")[0].client_id) == rebalance_log.MAX_TEXT_LENGTH
    assert not log.get("0")
