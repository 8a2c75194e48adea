"""Offset lag and time lag, including edge cases and series limits."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.monitoring.lag import collector as collector_module
from odradek.broker.partition.partition import TransactionMarker
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import OTHER_ID
from tests.unit.broker.monitoring.lag.conftest import LagHarness

LABELS = ("g", "t", "0")


async def test_lag_grows_while_a_consumer_is_dead_and_falls_when_it_catches_up(harness: LagHarness) -> None:
    harness.host.create("t")
    for _ in range(60):
        harness.produce("t", 10)
        harness.advance_seconds(10)
    harness.commit("g", "t", 300)  # appended 300 seconds ago
    assert await harness.time_lags() == {LABELS: 300.0}
    harness.advance_seconds(60)
    assert await harness.time_lags() == {LABELS: 360.0}
    harness.commit("g", "t", 590)
    assert await harness.time_lags() == {LABELS: 70.0}
    harness.commit("g", "t", 600)
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.advance_seconds(1000)
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.produce("t")
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.advance_seconds(5)
    assert await harness.time_lags() == {LABELS: 5.0}


async def test_offset_lag_is_high_watermark_minus_commit(harness: LagHarness) -> None:
    harness.host.create("t", partitions=3)
    harness.produce("t", 10)
    harness.produce("t", 4, partition=1)
    harness.commit("g", "t", 3)
    harness.commit("g", "t", 4, partition=1)
    snapshot = await harness.refresh()
    committed = dict(zip(snapshot.partition_labels, snapshot.committed_offsets, strict=True))
    lags = dict(zip(snapshot.partition_labels, snapshot.lags, strict=True))
    assert committed == {("g", "t", "0"): 3, ("g", "t", "1"): 4, ("g", "t", "2"): -1}
    assert lags == {("g", "t", "0"): 7, ("g", "t", "1"): 0, ("g", "t", "2"): -1}
    assert (snapshot.topic_labels, snapshot.topic_offset_sums, snapshot.topic_lag_sums) == ([("g", "t")], [7], [7])
    assert (snapshot.group_labels, snapshot.max_lags) == ([("g",)], [7])


async def test_lag_stops_at_delivery_watermark(harness: LagHarness) -> None:
    """Lag uses the same end offset that ListOffsets returns."""
    harness.host.create("t", config=LogConfig(delivery_mode="scheduled"))
    harness.produce("t", 5, timestamp=NOW_MS - 20_000)
    harness.produce("t", 3, timestamp=NOW_MS + 60_000)
    harness.produce("t", 2, timestamp=NOW_MS - 10_000)  # due, but queued after pending records
    harness.commit("g", "t", 5)
    assert await harness.lags() == {LABELS: 0}
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.host.timers.advance_ms(60_250)
    assert await harness.lags() == {LABELS: 5}
    harness.commit("g", "t", 8)
    harness.advance_seconds(9.75)
    assert await harness.lags() == {LABELS: 2}
    assert await harness.time_lags() == {LABELS: 70.0}  # measured from the last refresh that did not see it


async def test_commit_beyond_end_gives_negative_lag_and_zero_time_lag(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.produce("t", 3)
    harness.commit("g", "t", 10)
    harness.advance_seconds(60)
    assert await harness.lags() == {LABELS: -7}
    assert await harness.time_lags() == {LABELS: 0.0}


async def test_deleted_records_count_in_offset_lag_but_not_time_lag(harness: LagHarness) -> None:
    partition = harness.host.create("t")
    for _ in range(10):
        harness.produce("t")
        harness.advance_seconds(10)
    harness.commit("g", "t", 0)
    partition.delete_records(6)
    assert await harness.lags() == {LABELS: 10}
    assert await harness.time_lags() == {LABELS: 40.0}
    partition.delete_records(10)
    assert await harness.lags() == {LABELS: 10}
    assert await harness.time_lags() == {LABELS: 0.0}


async def test_deleted_topics_and_groups_have_no_series(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.host.create("kept")
    harness.produce("t")
    harness.produce("kept")
    harness.commit("g", "t", 0)
    harness.commit("g", "kept", 0)
    assert await harness.lags() == {LABELS: 1, ("g", "kept", "0"): 1}
    harness.host.delete("t")
    assert await harness.lags() == {("g", "kept", "0"): 1}
    del harness.groups["g"]
    harness.commit("h", "kept", None)
    snapshot = await harness.refresh()
    assert (snapshot.partition_labels, snapshot.topic_labels, snapshot.group_labels) == ([], [], [("h",)])


async def test_non_leader_partition_has_commit_but_no_lag(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.produce("t")
    harness.commit("g", "t", 0)
    harness.host.set_leader("t", OTHER_ID, 1)
    snapshot = await harness.refresh()
    assert (snapshot.partition_labels, snapshot.committed_offsets, snapshot.lags, snapshot.lag_seconds) == (
        [LABELS],
        [0],
        [None],
        [None],
    )
    assert (snapshot.max_lags, snapshot.max_lag_seconds) == ([None], [None])


async def test_group_members_state_and_last_commit(harness: LagHarness) -> None:
    harness.host.create("t", partitions=2)
    harness.commit("g", "t", 0)
    harness.advance_seconds(3)
    harness.commit("g", "t", 0, partition=1)
    harness.advance_seconds(3)
    snapshot = await harness.refresh()
    assert (snapshot.group_labels, snapshot.member_counts, snapshot.epochs) == ([("g",)], [0], [1])
    assert snapshot.state_labels == [("g", "consumer", "Empty")]
    assert snapshot.last_commit_seconds == [NOW_MS / 1000 + 3]
    assert snapshot.group_counts == Counter({("consumer", "Empty"): 1})


async def test_oldest_timestamp_follows_log_start(harness: LagHarness) -> None:
    partition = harness.host.create("t", partitions=2)
    harness.produce("t")
    harness.advance_seconds(5)
    harness.produce("t")
    snapshot = await harness.refresh()
    assert (snapshot.oldest_timestamp_labels, snapshot.oldest_timestamp_seconds) == ([("t", "0")], [NOW_MS / 1000])
    partition.delete_records(1)
    snapshot = await harness.refresh()
    assert snapshot.oldest_timestamp_seconds == [NOW_MS / 1000 + 5]
    partition.delete_records(2)
    assert (await harness.refresh()).oldest_timestamp_labels == []


async def test_future_timestamp_is_clamped_to_first_observation(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.commit("g", "t", 0)
    harness.produce("t", timestamp=NOW_MS + 1_000_000)
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.advance_seconds(30)
    assert await harness.time_lags() == {LABELS: 30.0}


async def test_backfilled_records_use_arrival_time(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.produce("t", timestamp=5)
    harness.commit("g", "t", 1)
    assert await harness.time_lags() == {LABELS: 0.0}
    harness.advance_seconds(15)
    harness.produce("t", timestamp=6)
    assert await harness.time_lags() == {LABELS: 15.0}, "appended after the previous refresh"
    harness.advance_seconds(15)
    assert await harness.time_lags() == {LABELS: 30.0}


async def test_log_append_time_gives_exact_time_lag(harness: LagHarness) -> None:
    harness.host.create("t", config=LogConfig(message_timestamp_type="LogAppendTime"))
    harness.produce("t", timestamp=7)
    harness.commit("g", "t", 0)
    harness.advance_seconds(12.5)
    assert await harness.time_lags() == {LABELS: 12.5}


async def test_time_lag_in_inactive_segments(harness: LagHarness) -> None:
    harness.host.create("t", config=LogConfig(segment_bytes=1000, index_interval_bytes=200))
    for _ in range(100):
        harness.produce("t", 3)
        harness.advance_seconds(1)
    assert harness.host.manager.get("t", 0).log.segment_count > 5
    for offset in range(0, 300, 7):
        harness.commit("g", "t", offset)
        assert await harness.time_lags() == {LABELS: 100.0 - offset // 3}


async def test_open_transaction_counts_towards_lag(harness: LagHarness) -> None:
    partition = harness.host.create("t")
    harness.commit("g", "t", 0)
    batch = build_batch(
        [(None, b"a")], timestamp=NOW_MS, producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True
    )
    with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
        partition.append(bytearray(batch))
    harness.advance_seconds(2)
    assert partition.log.last_stable_offset == 0
    assert await harness.lags() == {LABELS: 1}
    assert await harness.time_lags() == {LABELS: 2.0}
    partition.append_marker(TransactionMarker(1, 0, True, 0, 0))
    assert await harness.lags() == {LABELS: 2}, "the marker has an offset, too"


async def test_omitted_partitions_count_in_sums_and_maxima(
    harness: LagHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collector_module, "MAX_SERIES", 3)
    harness.host.create("t", partitions=5)
    for partition in range(5):
        harness.produce("t", partition + 1, partition=partition)
        harness.advance_seconds(1)
    for partition in range(4, -1, -1):
        harness.commit("g", "t", 0, partition=partition)
    snapshot = await harness.refresh()
    assert (len(snapshot.committed_offsets), len(snapshot.lags), len(snapshot.lag_seconds)) == (3, 3, 3)
    assert snapshot.omitted_counts == {"groups": 0, "topics": 0, "partitions": 2}
    assert (snapshot.topic_lag_sums, snapshot.max_lags, snapshot.max_lag_seconds) == ([15], [5], [5.0])


async def test_topic_series_are_limited(harness: LagHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector_module, "MAX_SERIES", 2)
    for topic in "tuvw":
        harness.host.create(topic)
        harness.produce(topic)
        harness.commit("g", topic, 0)
    snapshot = await harness.refresh()
    assert (len(snapshot.topic_labels), snapshot.omitted_counts["topics"], snapshot.max_lags) == (2, 2, [1])


async def test_group_limit_prefers_groups_with_members(harness: LagHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector_module, "MAX_GROUPS", 2)
    harness.host.create("t")
    for group in "abcd":
        harness.commit(group, "t", 0)
    harness.groups["c"].update_member(ConsumerGroupMember("m"))
    snapshot = await harness.refresh()
    assert snapshot.group_labels == [("c",), ("a",)]
    assert [labels[0] for labels in snapshot.partition_labels] == ["c", "a"]
    assert snapshot.omitted_counts == {"groups": 2, "topics": 0, "partitions": 0}
    assert sum(snapshot.group_counts.values()) == 4


async def test_concurrent_refreshes_compute_lag_once(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.produce("t")
    harness.commit("g", "t", 0)
    call_count = 0

    def shards():
        nonlocal call_count
        call_count += 1
        return [harness.shard]

    refreshes = (
        harness.monitor.refresh(harness.host.current_image, shards, include_oldest_timestamps=False) for _ in range(3)
    )
    await asyncio.gather(*refreshes)
    assert call_count == 1
    assert harness.monitor.latest.lags == [1]
    await harness.monitor.refresh(harness.host.current_image, shards, include_oldest_timestamps=False)
    assert call_count == 2


async def test_refresh_tolerates_concurrent_group_changes(harness: LagHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.host.create("t", partitions=4)
    harness.host.create("u")
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    for group in "abc":
        for partition in range(4):
            harness.commit(group, "t", 0, partition=partition)
        harness.commit(group, "u", 0)

    real_find = harness.host.manager.find

    def find(key: tuple[str, int]):
        harness.commit("a", "u", None)
        harness.groups.pop("b", None)
        return real_find(key)

    monkeypatch.setattr(harness.host.manager, "find", find)
    snapshot = await harness.refresh()
    assert ("c", "t", "0") in snapshot.partition_labels


async def test_refresh_does_nothing_after_close(harness: LagHarness) -> None:
    harness.host.create("t")
    harness.produce("t")
    harness.commit("g", "t", 0)
    before = await harness.refresh()
    await harness.monitor.close()
    harness.produce("t")
    assert await harness.refresh() is before


@pytest.mark.parametrize("limit", ["MAX_GROUPS", "MAX_SERIES"])
async def test_groups_with_recent_commits_take_priority(
    harness: LagHarness, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(collector_module, limit, 5)
    harness.host.create("t")
    for group in (*"abcde", "long" * 100):
        harness.host.timers.advance_ms(1)
        harness.commit(group, "t", 0)
    snapshot = await harness.refresh()
    for labels in (snapshot.topic_labels, snapshot.partition_labels):
        assert [each[0] for each in labels] == ["long" * 100, "e", "d"]  # the long id counts three times
