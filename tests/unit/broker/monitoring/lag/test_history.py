"""The lag history of groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.monitoring.lag import history
from odradek.broker.monitoring.lag.history import MAX_SAMPLES, LagSample, Stall
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    harness = StatusHarness(tmp_path / "data")
    for topic in ("t", "secret"):
        harness.host.create(topic).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))
    return harness


async def commit_and_sample(harness: StatusHarness, **offsets: int) -> None:
    harness.groups.add(ConsumerGroup("g"), {topic: {0: offset} for topic, offset in offsets.items()})
    await harness.context.sample_lag()
    harness.host.timers.advance_ms(1_000)


async def test_samples_sum_the_visible_topics(harness: StatusHarness) -> None:
    await commit_and_sample(harness, t=2)
    await commit_and_sample(harness, t=4, secret=1)
    lag_history = harness.context.lag_history
    assert lag_history.samples("g") == [LagSample(NOW_MS, 8), LagSample(NOW_MS + 1_000, 15)]
    assert lag_history.samples("g", "secret".__eq__) == [LagSample(NOW_MS + 1_000, 9)]
    assert lag_history.samples("g", lambda topic: False) == lag_history.samples("unknown") == []


async def test_stall_lasts_until_the_offset_moves_or_the_lag_ends(harness: StatusHarness) -> None:
    stalls = []
    for offset in (2, 2, 3, 10):
        await commit_and_sample(harness, t=offset)
        stalls.append(harness.context.lag_history.topics("g")["t"].stalled.get(0))
    assert [each and (each.offset, each.since_ms - NOW_MS) for each in stalls] == [(2, 0), (2, 0), (3, 2_000), None]


def test_waiting_time_of_a_record_is_never_overstated_and_reaches_seven_minutes() -> None:
    stall = Stall(0)
    for offset in range(200):
        stall.add_sample(offset + 1, offset * 10_000)
    for offset in range(200):
        waited_ms = (199 - offset) * 10_000
        assert min(waited_ms - 60_000, 420_000) <= stall.measure_wait_ms(offset, 1_990_000) <= waited_ms


async def test_history_is_bounded_and_prefers_active_groups(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(MAX_SAMPLES + 2):
        await commit_and_sample(harness, t=2**63 - 1, secret=2**63 - 1)
    assert len(harness.context.lag_history.samples("g")) == MAX_SAMPLES
    monkeypatch.setattr(history, "MAX_SERIES", 1)
    active = ConsumerGroup("active")
    active.members["m"] = ConsumerGroupMember("m")
    harness.groups.add(active, {"t": {0: 1}})
    await harness.context.sample_lag()
    assert [bool(harness.context.lag_history.samples(name)) for name in ("active", "g")] == [True, False]


@pytest.mark.parametrize("limit", ["MAX_SERIES", "MAX_PARTITIONS"])
async def test_abandoned_groups_do_not_displace_active_ones(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(history, limit, 3)
    for name in "abcde":
        harness.groups.add(group := ConsumerGroup(name), {"t": {0: 1}})
    group.members["m"] = ConsumerGroupMember("m")
    commits = harness.groups.committed["d"]["t"]
    commits[0].commit_timestamp_ms += 1
    await harness.context.sample_lag()
    assert list(filter(harness.context.lag_history.samples, "abcde")) == ["a", "d", "e"]
