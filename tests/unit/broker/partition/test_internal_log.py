"""When the state that a coordinator has loaded from its partition stops being current."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from odradek.broker.partition.errors import NotLeader, PartitionOffline
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost
from tests.support.runner.waiting import settle


async def open_log(hosted: PartitionHost) -> InternalTopicLog:
    hosted.create("t", config=LogConfig(flush_messages=1))
    log = InternalTopicLog("t", hosted.manager, hosted.executors)
    await log.open(0, lambda: False)
    assert log.is_current(0)
    return log


async def test_new_leader_epoch_needs_another_open_that_waits_for_earlier_appends(hosted: PartitionHost) -> None:
    log = await open_log(hosted)
    append = asyncio.create_task(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS)))
    await settle()
    hosted.set_leader("t", NODE_ID, 2)
    assert not log.is_current(0) and log.leader_epoch(0) == 0

    opening = asyncio.create_task(log.open(0, lambda: False))
    await settle()
    assert not opening.done()
    hosted.manager.get("t", 0).acknowledgement.on_flushed(1)
    await asyncio.gather(append, opening)
    assert log.is_current(0) and log.leader_epoch(0) == 2


async def test_append_with_unknown_outcome_makes_the_state_stale(hosted: PartitionHost) -> None:
    log = await open_log(hosted)
    append = asyncio.create_task(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS)))
    await settle()
    hosted.manager.get("t", 0).acknowledgement.fail(NotLeader(-1, 0))
    with pytest.raises(NotLeader):
        await append
    assert not log.is_current(0)


async def test_open_waits_only_for_an_offline_partition_that_will_reopen(hosted: PartitionHost) -> None:
    manager, partition = hosted.manager, hosted.create("t")
    log = InternalTopicLog("t", manager, hosted.executors)
    manager.remove(partition.tp)
    manager.mark_offline(partition.tp)
    with pytest.raises(PartitionOffline):
        await log.open(0, lambda: False)

    manager.hosting = Mock(will_reopen=lambda tp: True, wait_until_open=AsyncMock())
    opening = asyncio.create_task(log.open(0, lambda: False))
    await settle()
    assert not opening.done()
    manager.remove(partition.tp)
    manager.add(partition)
    await opening
    assert log.is_current(0)
