"""Tests for OffsetDelete."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.offset_delete import (
    OffsetDeleteRequest,
    OffsetDeleteRequestPartition,
    OffsetDeleteRequestTopic,
)
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig
from tests.support.sim.members import join_request, subscription, sync_request

E = ErrorCode


async def delete(harness: GroupRig, topics: dict[str, list[int]], group_id: str = "g") -> Any:
    """Return the top-level error and a (topic, partition, error) tuple for each partition."""
    request = OffsetDeleteRequest(
        group_id=group_id,
        topics=[
            OffsetDeleteRequestTopic(
                name=name, partitions=[OffsetDeleteRequestPartition(partition_index=item) for item in numbers]
            )
            for name, numbers in topics.items()
        ],
    )
    response = await harness.call(request, 0)
    rows = [(topic.name, p.partition_index, p.error_code) for topic in response.topics for p in topic.partitions]
    return response.error_code, rows


async def start_member(harness: GroupRig, *, protocol_type: str = "consumer", metadata: bytes = b"?") -> None:
    """Bring a group with one member to Stable."""
    request = harness.start(join_request(protocol_type=protocol_type, metadata=metadata), 3)
    await harness.time.advance(0)
    member_id = (await request).member_id
    synced = await harness.call(sync_request(1, member_id, {member_id: b"a"}, protocol_type=protocol_type), 5)
    assert synced.error_code == 0


async def test_empty_group_offsets_are_deleted_durably() -> None:
    harness = GroupRig()
    for partition in (0, 1, 2):
        await harness.commit("g", 5, partition=partition)
    result = await delete(harness, {"t": [2, 0, 9], "ghost": [0], "u": [0], "empty": []})
    assert result == (
        0,
        [("t", 2, 0), ("t", 0, 0), ("t", 9, E.UNKNOWN_TOPIC_OR_PARTITION), ("ghost", 0, 3), ("u", 0, 0)],
    )
    assert await harness.committed("g") == {("t", 1): 5}
    restarted = harness.restarted()
    await settle()
    assert await restarted.committed("g") == {("t", 1): 5}
    assert await delete(restarted, {"t": [1, 1]}) == (0, [("t", 1, 0), ("t", 1, 0)])
    assert await restarted.committed("g") == {}


async def test_subscribed_topic_offsets_are_not_deleted() -> None:
    harness = GroupRig()
    await harness.commit("g", 5)
    await harness.commit("g", 6, topic="u")
    await start_member(harness, metadata=subscription("t"))
    assert await delete(harness, {"t": [0], "u": [0]}) == (0, [("t", 0, E.GROUP_SUBSCRIBED_TO_TOPIC), ("u", 0, 0)])
    assert await harness.committed("g") == {("t", 0): 5}


async def test_unparseable_subscription_blocks_deletion() -> None:
    harness = GroupRig()
    await harness.commit("g", 5)
    await start_member(harness)
    assert await delete(harness, {"t": [0]}) == (0, [("t", 0, E.GROUP_SUBSCRIBED_TO_TOPIC)])


async def test_non_consumer_group_must_be_empty() -> None:
    harness = GroupRig()
    await harness.commit("g", 5)
    await start_member(harness, protocol_type="connect")
    assert await delete(harness, {"t": [0]}) == (E.NON_EMPTY_GROUP, [])


@pytest.mark.parametrize("is_started", [True, False])
async def test_unknown_or_invalid_group_is_rejected(is_started: bool) -> None:
    harness = GroupRig(is_started=is_started)
    assert await delete(harness, {"t": [0]}) == (E.GROUP_ID_NOT_FOUND, [])
    assert await delete(harness, {"t": [0]}, "") == (E.INVALID_GROUP_ID, [])
