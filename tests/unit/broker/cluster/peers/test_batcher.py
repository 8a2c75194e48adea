"""The calls of one transaction or group do not delay those of the others."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.cluster.peers import batcher
from odradek.broker.runtime.tasks import TaskOwner


@pytest.mark.parametrize(
    ("keys", "size", "max_length"),
    [(range(2000), 1, batcher.MAX_BATCH_CALLS), ([0] * 20, 1, 2), (range(20), batcher.MAX_BATCH_SIZE // 2, 3)],
    ids=["many", "same key", "large"],
)
async def test_sources_take_turns(keys: list[int], size: int, max_length: int) -> None:
    sent: list[list[int]] = []

    async def send(node_id: int, items: dict[int, int]) -> dict[int, int]:
        sent.append(list(items.values()))
        return items

    call = batcher.PeerBatcher(TaskOwner("test"), send).call
    heavy = (call(2, key, index, source="heavy", size=size) for index, key in enumerate(keys))
    *results, light = await asyncio.gather(*heavy, call(2, -1, -1, source="light"))
    assert light in sent[0]
    assert max(map(len, sent)) == max_length
    assert [item for items in sent for item in items if item != light] == results == list(range(len(keys)))
