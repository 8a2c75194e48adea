"""Scheduled delivery metrics on a real broker, across restarts and topic deletion."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from odradek.protocol.records.builder import build_batch
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.harnesses.clocks import ShiftedClock

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no scheduled topics")

TOPIC = "reminders"
HOUR_MS = 3_600_000
WATERMARK, PENDING = "odradek_delivery_watermark", "odradek_delivery_pending_records"
NEXT_DELIVERY_TIME = "odradek_delivery_next_timestamp_seconds"
DELIVERY_DELAY_COUNT = "odradek_delivery_activation_lateness_seconds_count"
CLOCK_UNCERTAINTY_MS = 50


@pytest.fixture
def clock(tmp_path: Path) -> ShiftedClock:
    return ShiftedClock(tmp_path / "clock")


@pytest.fixture
def broker(tmp_path: Path, clock: ShiftedClock) -> Iterator[BrokerProcess]:
    properties = {"odradek.log.delivery.clock.uncertainty.ms": str(CLOCK_UNCERTAINTY_MS)}
    broker = BrokerProcess(tmp_path / "broker", properties, environment=clock.environment)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


def append(broker: BrokerProcess, *times_ms: int) -> None:
    with RawClient((broker.host, broker.port)) as client:
        for time_ms in times_ms:
            client.append(TOPIC, bytes(build_batch([(None, b"x")], timestamp=time_ms)))


def delivery_values(broker: BrokerProcess) -> tuple[float | None, float | None, float | None]:
    scraped = scrape(broker)
    labels = frozenset({("topic", TOPIC), ("partition", "0")})
    watermark, pending, due = (scraped.get(name, {}).get(labels) for name in (WATERMARK, PENDING, NEXT_DELIVERY_TIME))
    return watermark, pending, due


def count_delivery_delay_samples(broker: BrokerProcess) -> float:
    return scrape(broker)[DELIVERY_DELAY_COUNT][frozenset()]


def test_delivery_series_lifecycle(broker: BrokerProcess, clock: ShiftedClock) -> None:
    now_ms = int(time.time() * 1000)
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic(TOPIC, **{"delivery.mode": "scheduled"})
    append(broker, now_ms - HOUR_MS, now_ms + HOUR_MS, now_ms + 3 * HOUR_MS)
    eventually(
        lambda: delivery_values(broker) == (1, 2, (now_ms + HOUR_MS + CLOCK_UNCERTAINTY_MS) / 1000),
        what="the first record",
    )
    assert count_delivery_delay_samples(broker) == 0
    clock.set(2 * HOUR_MS / 1000)
    due_s = (now_ms + 3 * HOUR_MS + CLOCK_UNCERTAINTY_MS) / 1000
    eventually(lambda: delivery_values(broker) == (2, 1, due_s), what="the second record")
    assert count_delivery_delay_samples(broker) == 1
    # The watermark is restored soon after a clean or unclean restart, even without client activity.
    broker.restart()
    eventually(lambda: delivery_values(broker) == (2, 1, due_s), what="the delivery watermark after a clean restart")
    broker.kill()
    broker.start()
    eventually(lambda: delivery_values(broker) == (2, 1, due_s), what="the watermark after a crash")
    assert count_delivery_delay_samples(broker) == 0  # batches already due at startup do not count as late
    with RawClient((broker.host, broker.port)) as client:
        client.delete_topic(TOPIC)
    assert delivery_values(broker) == (None, None, None)
