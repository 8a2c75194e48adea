"""The bounds of the rebalance log."""

from __future__ import annotations

from types import SimpleNamespace

from odradek.broker.coordinator.runtime import rebalance_log
from odradek.broker.coordinator.runtime.rebalance_log import MIN_INTERVAL_MS, Rebalance, RebalanceLog


def test_burst_of_changes_counts_as_its_first_rebalance() -> None:
    log = RebalanceLog()
    log.add("g", 0, "left", SimpleNamespace(client_id="a", client_host="/h"), "too slow")
    log.add("g", MIN_INTERVAL_MS - 1, "joined")
    assert log.get("g") == (Rebalance(0, "left", "a", "/h", "too slow"),)


def test_groups_rebalances_and_text_are_bounded() -> None:
    log, member = RebalanceLog(), SimpleNamespace(client_id="x" * 30_000, client_host="/h")
    for index in range(rebalance_log.MAX_GROUPS + 1):
        log.add("busy", index * MIN_INTERVAL_MS, "joined", member)
        log.add(str(index), 0, "joined")
    assert len(log.get("busy")) == rebalance_log.MAX_REBALANCES_PER_GROUP
    assert len(log.get("busy")[0].client_id) == rebalance_log.MAX_TEXT_LENGTH
    assert not log.get("0")
