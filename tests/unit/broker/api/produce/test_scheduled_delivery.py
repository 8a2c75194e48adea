"""Tests for producing to scheduled topics: maximum delay, monotonic order and retries.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due. The delivery watermark is the offset of the first pending batch, and
consumers cannot read past it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.partition.partition import READ_COMMITTED
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.crc import crc32c
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, FOREVER, ScheduledTopicHarness

INVALID_TIMESTAMP = ErrorCode.INVALID_TIMESTAMP
MAX_DELAY_MS = 1000


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[ScheduledTopicHarness]:
    broker = ScheduledTopicHarness(tmp_path)
    broker.create()
    yield broker
    await broker.close()


async def test_timestamp_beyond_max_delay_is_rejected(broker: ScheduledTopicHarness) -> None:
    broker.configure(delivery_max_delay_ms=MAX_DELAY_MS)
    assert await broker.produce(MAX_DELAY_MS) == (0, 0)
    assert await broker.produce(MAX_DELAY_MS + 1) == (INVALID_TIMESTAMP, -1)
    assert broker.message and "delivery.max.delay.ms" in broker.message
    assert await broker.produce(at=FOREVER) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(0, MAX_DELAY_MS + 1) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(at=10**12) == (0, 1)
    broker.configure(delivery_max_delay_ms=0)
    assert await broker.produce(1) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(0) == (0, 2)


async def test_unlimited_delay_accepts_max_timestamp(
    broker: ScheduledTopicHarness,
) -> None:
    broker.configure(delivery_max_delay_ms=-1)
    assert await broker.produce(at=FOREVER) == (0, 0)
    broker.shift_wall_clock(FOREVER - broker.now_ms - 10_000)
    broker.advance_ms(2000)
    assert await broker.list_offset() == 0


@pytest.mark.parametrize("is_late", [False, True], ids=["limit lowered", "time passed"])
async def test_retry_of_accepted_batch_returns_original_offset(broker: ScheduledTopicHarness, is_late: bool) -> None:
    batch = build_batch(
        [(b"k", b"v")], timestamp=broker.now_ms + 60_000, producer_id=7, producer_epoch=0, base_sequence=0
    )
    assert await broker.produce(batch=batch) == (0, 0)
    await broker.produce(120_000)
    if is_late:
        broker.advance_ms(90_000)
    broker.configure(delivery_max_delay_ms=0, delivery_schedule_monotonic=True)
    assert await broker.produce(batch=batch) == (0, 0)
    assert broker.partition.log.log_end_offset == 2


async def test_monotonic_schedule_rejects_earlier_timestamp(broker: ScheduledTopicHarness) -> None:
    broker.configure(delivery_schedule_monotonic=True, delivery_max_delay_ms=-1)
    assert await broker.produce(100) == (0, 0)
    assert await broker.produce(100) == (0, 1)
    assert await broker.produce(99) == (INVALID_TIMESTAMP, -1)
    assert broker.message and "delivery.schedule.monotonic" in broker.message
    assert await broker.produce(200, 99) == (0, 2)
    assert await broker.produce(199) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(at=FOREVER) == (0, 4)
    assert await broker.produce(300) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(at=FOREVER) == (0, 5)


async def test_scheduled_topic_ignores_message_timestamp_limits(broker: ScheduledTopicHarness) -> None:
    broker.configure(message_timestamp_before_max_ms=1000, message_timestamp_after_max_ms=1000)
    assert await broker.produce(-10_000) == (0, 0)
    assert await broker.produce(10_000) == (0, 1)
    broker.configure(delivery_mode="immediate")
    assert await broker.produce(-10_000) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(10_000) == (INVALID_TIMESTAMP, -1)


async def test_understated_max_timestamp_is_corrected_before_validation(broker: ScheduledTopicHarness) -> None:
    broker.configure(delivery_max_delay_ms=MAX_DELAY_MS)
    batch = _batch_with_understated_max_timestamp(broker.now_ms, MAX_DELAY_MS + 1)
    assert await broker.produce(batch=batch) == (INVALID_TIMESTAMP, -1)
    assert await broker.produce(batch=_batch_with_understated_max_timestamp(broker.now_ms, MAX_DELAY_MS)) == (0, 0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    assert await broker.list_offset(isolation_level=READ_COMMITTED) == 0
    broker.advance_ms(MAX_DELAY_MS)
    assert await broker.list_offset(isolation_level=READ_COMMITTED) == 2


def _batch_with_understated_max_timestamp(now_ms: int, ahead_ms: int) -> bytearray:
    """Build a batch with a valid CRC whose header understates the maximum timestamp."""
    batch = build_batch([(b"k", b"v", (), now_ms), (b"k", b"v", (), now_ms + ahead_ms)])
    batch[35:43] = now_ms.to_bytes(8, "big")
    batch[17:21] = crc32c(memoryview(batch)[21:]).to_bytes(4, "big")
    return batch
