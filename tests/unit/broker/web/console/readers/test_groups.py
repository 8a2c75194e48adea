"""Reading group members, offsets and lag for the console."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.coordinator.group.classic.group import ClassicGroup, ClassicGroupMember, ClassicGroupState
from odradek.broker.coordinator.group.classic.requests import JoinRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer_protocol import serialize_assignment
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.broker.monitoring.lag.history import EndOffsets, LagSample
from odradek.broker.monitoring.lag.peers import PeerOffsets
from odradek.broker.partition.fetch_positions import hash_client
from odradek.broker.web.console.model import GroupRow, MemberRow, OffsetRow
from odradek.broker.web.console.pagination import ROWS_PER_PAGE
from odradek.broker.web.console.readers.groups import (
    MAX_ASSIGNMENT_BYTES,
    MAX_SHOWN_PARTITIONS,
    MAX_SHOWN_TOPICS,
    read_group,
    read_groups,
    read_record_timestamps,
)
from odradek.broker.web.server import HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from tests.support.clients.groups import subscription
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.partition_host import OTHER_ID, topic_id_for
from tests.support.sim.groups import SimTime


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    harness = StatusHarness(tmp_path / "data")
    partition = harness.host.create("t", partitions=2)
    partition.append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))
    return harness


def classic_group(name: str, *, protocol_type: str = "consumer", assignment: bytes = b"") -> ClassicGroup:
    timer = TimerQueue(SimTime()).create_timer(print)
    group = ClassicGroup(name, now_ms=NOW_MS, join_timer=timer, sync_timer=timer)
    protocols = (("range", subscription("t")),)
    request = JoinRequest(name, "", "i-1", "app", "/10.0.0.1", 1000, 1000, protocol_type, protocols)
    member = ClassicGroupMember("app-1", request, timer)
    member.assignment = assignment
    group.members["app-1"] = member
    group.protocol_type, group.protocol_name, group.state = protocol_type, "range", ClassicGroupState.STABLE
    return group


async def test_group_lag_is_summed_over_partitions(harness: StatusHarness) -> None:
    harness.groups.add(classic_group("g"), {"t": {0: 4, 1: 0}, "gone": {0: 9}})
    harness.groups.add(ConsumerGroup("h"))
    assert await read_groups(harness.context, HttpUser()) == (
        [GroupRow("g", "classic", "Stable", 1, 3, 6), GroupRow("h", "consumer", "Empty", 0, 0, 0)],
        "",
    )


@pytest.mark.parametrize("offset", [-1, 100])
async def test_offset_outside_the_log_does_not_change_the_total_lag(harness: StatusHarness, offset: int) -> None:
    harness.groups.add(classic_group("g"), {"t": {0: 4, 1: offset}})
    [row], _ = await read_groups(harness.context, HttpUser())
    assert row.lag == 6


async def test_loading_coordinator_returns_reason(harness: StatusHarness) -> None:
    harness.groups.add(classic_group("g"))
    harness.groups.partitions["loading"] = 1
    assert await read_groups(harness.context, HttpUser()) == ([], "the group coordinator is loading")


def compute_lag(harness: StatusHarness, topic: str, offset: int) -> int | None:
    [(_, _, lag)] = EndOffsets(
        harness.host.manager, PeerOffsets(1, harness.host.clock), harness.host.image()
    ).compute_lags(topic, {0: CommittedOffset(offset, -1, "", 0)})
    return lag


def test_lag_counts_to_the_high_watermark_and_is_negative_beyond_it(harness: StatusHarness) -> None:
    assert compute_lag(harness, "t", 3) == 7
    assert compute_lag(harness, "t", 11) == -1
    assert compute_lag(harness, "unknown", 3) is None


def test_lag_is_unknown_on_a_follower(harness: StatusHarness) -> None:
    harness.host.set_leader("t", OTHER_ID, 1)
    assert compute_lag(harness, "t", 3) is None


async def test_consumers_of_a_topic_subscribe_to_it_or_have_offsets(harness: StatusHarness) -> None:
    harness.host.create("other").append(build_batch([(None, b"x")], timestamp=NOW_MS))
    subscriber = classic_group("subscriber")
    subscriber.subscribed_topics = frozenset({"t"})
    harness.groups.add(subscriber)
    harness.groups.add(ConsumerGroup("both"), {"t": {0: 4}, "other": {0: 0}})
    harness.groups.add(classic_group("unrelated"), {"other": {0: 0}})
    rows, _ = await read_groups(harness.context, HttpUser(), "t")
    assert [(row.group_id, row.lag) for row in rows] == [("subscriber", 10), ("both", 6)]


def test_lag_excludes_scheduled_records_that_are_not_yet_due(harness: StatusHarness) -> None:
    partition = harness.host.create("later", config=LogConfig(delivery_mode="scheduled"))
    for timestamp_ms in (NOW_MS - 1_000, NOW_MS + 5_000):
        partition.append(build_batch([(None, b"x")] * 4, timestamp=timestamp_ms))
    assert partition.log.high_watermark == 8
    assert compute_lag(harness, "later", 1) == 3


async def test_record_timestamps(harness: StatusHarness) -> None:
    harness.host.manager.get("t", 0).log.increment_log_start_offset(2)
    records = (["t", "t", "t", "unknown"], [0, 0, 0, 0], [0, 4, 10, 0])
    assert await read_record_timestamps(harness.context, HttpUser(), *records) == [NOW_MS, NOW_MS, None, None]


async def read_members(harness: StatusHarness, group_id: str) -> tuple[MemberRow, ...]:
    detail = await read_group(harness.context, HttpUser(), group_id)
    assert detail is not None
    return detail.members


async def test_classic_group_detail(harness: StatusHarness) -> None:
    assigned = serialize_assignment({"t": [1, 0]}, subscription=subscription("t"))
    harness.groups.add(classic_group("g", assignment=assigned), {"t": {1: 0, 0: 4}})
    detail = await read_group(harness.context, HttpUser(), "g")
    assert detail is not None
    client_hash = hash_client("app", "10.0.0.1")
    assert detail[:4] == (
        GroupRow("g", "classic", "Stable", 1, 2, 6),
        "range",
        (MemberRow("app-1", "i-1", "app", "/10.0.0.1", ("t: 0, 1",)),),
        (
            OffsetRow("t", 0, 4, 10, 6, None, 0, "app", client_hash),
            OffsetRow("t", 1, 0, 0, 0, 0.0, 0, "app", client_hash),
        ),
    )
    assert detail.lag_history == (LagSample(NOW_MS, 6),)


@pytest.mark.parametrize(
    ("protocol_type", "assignment"),
    [("consumer", b""), ("consumer", b"\x00"), ("consumer", b"\xff" * 40), ("connect", b"\x00\x00\x01")],
)
async def test_unparsable_assignment_is_omitted(harness: StatusHarness, protocol_type: str, assignment: bytes) -> None:
    harness.groups.add(classic_group("g", protocol_type=protocol_type, assignment=assignment))
    assert (await read_members(harness, "g"))[0].assignment == ()


async def test_oversized_assignment_is_not_parsed(harness: StatusHarness) -> None:
    assigned = serialize_assignment({"t": range(MAX_ASSIGNMENT_BYTES)}, subscription=subscription("t"))
    harness.groups.add(classic_group("g", assignment=assigned))
    assert (await read_members(harness, "g"))[0].assignment == ("too large to display",)


async def test_consumer_assignment_uses_topic_names_and_is_truncated(harness: StatusHarness) -> None:
    group = ConsumerGroup("h")
    many = dict.fromkeys(reversed(range(MAX_SHOWN_PARTITIONS + 5)), 1)
    assigned = {topic_id_for("t"): many, topic_id_for("gone"): {0: 1}}
    group.members["m"] = ConsumerGroupMember("m", client_id="app", client_host="/10.0.0.2", assigned=assigned)
    harness.groups.add(group)
    [member] = await read_members(harness, "h")
    assert member.assignment == (f"t: {', '.join(map(str, range(MAX_SHOWN_PARTITIONS)))} and 5 more",)


async def test_members_and_topics_are_limited(harness: StatusHarness) -> None:
    for number in range(MAX_SHOWN_TOPICS + 2):
        harness.host.create(f"t{number}")
    assigned = {topic_id_for(f"t{number}"): {0: 1} for number in range(MAX_SHOWN_TOPICS + 2)}
    group = ConsumerGroup("h")
    for number in range(ROWS_PER_PAGE + 3):
        group.members[f"m{number}"] = ConsumerGroupMember(f"m{number}", assigned=assigned)
    harness.groups.add(group)
    detail = await read_group(harness.context, HttpUser(), "h")
    assert detail is not None
    assert (len(detail.members), detail.group.member_count) == (ROWS_PER_PAGE, ROWS_PER_PAGE + 3)
    assert detail.members[0].assignment[-2:] == (f"t{MAX_SHOWN_TOPICS - 1}: 0", "and 2 more topics")


async def test_unknown_group_returns_none(harness: StatusHarness) -> None:
    assert await read_group(harness.context, HttpUser(), "unknown") is None
    harness.coordinators = None
    assert await read_group(harness.context, HttpUser(), "unknown") is None
