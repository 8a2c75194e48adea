"""Producer ids and segments at the state budget."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from odradek.broker.partition.log_budget import PRODUCER_BYTES, SEGMENT_BYTES
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY, StateKind, StateSource
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode as E
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.partition_host import PartitionHost
from tests.unit.broker.api.produce.test_handler import NOW_MS, Producer, batch

ROLLING = LogConfig(segment_ms=1)


@pytest.fixture
async def producer(hosted: PartitionHost) -> AsyncIterator[Producer]:
    producer = Producer(hosted)
    yield producer
    producer.executors.close()


async def send(producer: Producer, producer_id: int, sequence: int = 0, transactional_id: str | None = None) -> int:
    fields = {"producer_epoch": 0, "base_sequence": sequence, "is_transactional": transactional_id is not None}
    records = batch(b"v", producer_id=producer_id, **fields)
    return (await producer.send(records, transactional_id=transactional_id)).error_code


async def roll(producer: Producer, topic: str, count: int) -> list[int]:
    """Send batches that each need a new segment, and return the error codes."""
    hosted, codes = producer.hosted, []
    for _ in range(count):
        timestamp = NOW_MS + 10 * hosted.manager.get(topic, 0).log.log_end_offset
        codes.append((await producer.send(build_batch([(None, b"v")], timestamp=timestamp), topic)).error_code)
        await hosted.budget.check(hosted.clock.now_ms())
    return codes


@pytest.mark.parametrize("transactional_id", [None, "id"])
@pytest.mark.parametrize("is_idle", [False, True])
async def test_new_producer_waits_for_early_expiry(hosted, producer, is_idle, transactional_id) -> None:
    log, budget = hosted.create("t").log, hosted.budget
    budget.limit.resize(20 * PRODUCER_BYTES)
    assert [await send(producer, producer_id) for producer_id in range(20)] == [E.NONE] * 20
    hosted.clock.wall_ms += budget.min_idle_ms + is_idle
    assert await send(producer, 0, 1) == E.NONE
    assert await send(producer, 20, 0, transactional_id) == E.NOT_ENOUGH_REPLICAS
    await budget.check(hosted.clock.now_ms())
    codes = [await send(producer, 20, sequence, transactional_id) for sequence in (1, 0, 1)]
    assert codes == ([E.OUT_OF_ORDER_SEQUENCE_NUMBER, E.NONE, E.NONE] if is_idle else [E.POLICY_VIOLATION] * 3)
    assert (0 in log.producers, 1 in log.producers) == (True, not is_idle)
    assert list(budget.usage[StateKind.PRODUCER_IDS].samples) == ["test"]


async def test_only_the_topic_that_leaks_segments_is_rejected(hosted, producer) -> None:
    leaking, ordinary = (hosted.create(topic, config=ROLLING).log for topic in "tu")
    hosted.budget.limit.resize(40 * SEGMENT_BYTES)
    assert await roll(producer, "t", 43) == [E.NONE] * 41 + [E.NOT_ENOUGH_REPLICAS, E.POLICY_VIOLATION]
    assert await send(producer, -1) == E.NONE  # needs no roll
    error = await producer.send(build_batch([(None, b"v")], timestamp=NOW_MS + 1000))
    assert STATE_BUDGET_KEY in error.error_message
    assert await roll(producer, "u", 12) == [E.NONE] * 11 + [E.POLICY_VIOLATION]
    assert (leaking.segment_count, ordinary.segment_count) == (41, 11)


async def test_segments_roll_while_other_state_fills_the_budget(hosted, producer) -> None:
    hosted.create("t", config=ROLLING)
    hosted.budget.limit.resize(40 * SEGMENT_BYTES)
    hosted.budget.sources.append(StateSource(StateKind.OFFSETS, lambda: [("g", 80 * SEGMENT_BYTES)]))
    assert await roll(producer, "t", 12) == [E.NONE] * 11 + [E.POLICY_VIOLATION]


async def test_a_duplicate_is_acknowledged_without_a_roll(hosted, producer) -> None:
    log = hosted.create("t", config=LogConfig(segment_bytes=len(batch(b"v")))).log
    for sequence in range(5):
        await send(producer, 1, sequence)
    hosted.budget.limit.resize(0)
    assert (await send(producer, 1, 4), await send(producer, 1, 5)) == (E.NONE, E.POLICY_VIOLATION)
    assert log.segment_count == 5
