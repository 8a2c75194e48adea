"""The log lines about early deletions."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from odradek.broker.background.disk_budget import EarlyDeletion
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.monitoring import early_deletions
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize("stops", [False, True])
async def test_first_deletion_is_logged_alone_and_later_ones_as_a_sum(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    async def wait_for_lines(count: int) -> list[str]:
        async with asyncio.timeout(30):
            while len(lines := [each for each in caplog.messages if "unread_by" in each]) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        return [line.partition("topic=t ")[2] for line in lines]

    monkeypatch.setattr(early_deletions, "LOG_INTERVAL_S", 3_600 if stops else 0.2)
    harness = StatusHarness(tmp_path / "a")
    tp = harness.host.create("t").tp
    reporter = early_deletions.EarlyDeletionReporter(harness.host.clock, lambda: harness.coordinators)
    harness.groups.partitions["loading"] = 1
    reporter.record(EarlyDeletion(tp, 0, 10, 100, NOW_MS - 900))
    await asyncio.sleep(0)
    for group_id, offsets in {"slow": {0: 4}, "fast": {0: 30}, "other": {1: 0}}.items():
        harness.groups.add(ConsumerGroup(group_id), {"t": offsets})
    harness.groups.partitions["loading"] = 0
    assert await wait_for_lines(1) == ["bytes=100 records=10 effective_retention_ms=900 unread_by=['slow']"]

    reporter.record(EarlyDeletion(tp, 10, 20, 100, NOW_MS - 800))
    reporter.record(EarlyDeletion(tp, 20, 30, 100, NOW_MS - 700))
    while reporter.total_bytes < 300:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    harness.groups.add(ConsumerGroup("slow"), {"t": {0: 30}})  # it skips the deleted records
    if stops:
        assert len(await wait_for_lines(1)) == 1
        await reporter.close()
    assert (await wait_for_lines(2))[1:] == ["bytes=200 records=20 effective_retention_ms=700 unread_by=['slow']"]
    assert dict(reporter.list_losses())["t"].unread_counts == {"slow": 26}
    harness.host.delete("t")
    assert reporter.list_losses() == []
    await reporter.close()


async def test_first_loss_of_a_group_is_logged_immediately(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    harness = StatusHarness(tmp_path / "a")
    tp = harness.host.create("t").tp
    harness.groups.add(ConsumerGroup("stuck"), {"t": {0: 1}})
    reporter = early_deletions.EarlyDeletionReporter(harness.host.clock, lambda: harness.coordinators)
    for offset in range(3):
        reporter.record(EarlyDeletion(tp, offset, offset + 1, 1, NOW_MS))
        while reporter.total_bytes <= offset:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert caplog.text.count("unread_by=['stuck']") == 1
    await reporter.close()
