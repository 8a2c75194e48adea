"""Groups whose members have never committed an offset."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.web.console.diagnosis.groups import STUCK_MS
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.server import HttpUser
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize(("group_id", "expected"), [("g", [("g", "t")]), ("console-consumer-7", [])])
async def test_group_is_reported_from_two_minutes_after_the_first_record_until_it_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, group_id: str, expected: list[tuple[str, str]]
) -> None:
    harness, group = StatusHarness(tmp_path), ConsumerGroup(group_id)
    partition = harness.host.create("t")
    group.members["m"] = ConsumerGroupMember("m")
    monkeypatch.setattr(group, "_topic_name_counts", {"t": 1, "deleted": 1})
    harness.groups.add(group)

    async def diagnose_after(elapsed_ms: int) -> list[tuple[str | None, str | None]]:
        harness.host.timers.advance_ms(elapsed_ms)
        issues = await diagnose(harness.context, HttpUser())
        await harness.context.sample_lag()
        return [(issue.group_id, issue.topic) for issue in issues if issue.kind == "group_never_committed"]

    assert await diagnose_after(0) == await diagnose_after(STUCK_MS) == []
    partition.append(build_batch([(None, b"x")], timestamp=NOW_MS))
    assert await diagnose_after(0) == await diagnose_after(STUCK_MS // 2) == []
    assert await diagnose_after(STUCK_MS // 2) == expected
    harness.groups.add(group, {"t": {0: 1}})
    assert await diagnose_after(5_000) == []
