"""Scheduled delivery across restarts, clock changes and log directory moves."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches
from tests.support.harnesses.clocks import ShiftedClock, now_ms

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

HOUR_MS = 3_600_000
UNCERTAINTY_MS = 100
PROPERTIES = {"odradek.log.delivery.clock.uncertainty.ms": str(UNCERTAINTY_MS)}
TOPIC = "later"


def produce_delayed(client: RawClient, delay_ms: int, partition: int = 0, size: int = 10) -> int:
    """Produce a record that is due after `delay_ms` and return its offset."""
    due_ms = now_ms() + delay_ms
    record = batches.Record(b"%d " % due_ms + bytes(size), timestamp=due_ms)
    return client.append(TOPIC, batches.build([record]), partition)


def visible_offsets(client: RawClient, partition: int = 0) -> list[int]:
    """Return all fetchable offsets, checking that they reach the latest offset."""
    end = client.end_offset(TOPIC, partition)
    offset, found = client.start_offset(TOPIC, partition), []
    while True:
        result = client.fetch(TOPIC, offset, partition)
        assert result.error_code == 0, result
        fetched = batches.parse(result.records)
        if not fetched:
            assert offset >= end, (offset, end)
            return found
        found += [record.offset for batch in fetched for record in batch.records()]
        offset = fetched[-1].next_offset


@pytest.fixture
def clock(tmp_path: Path) -> ShiftedClock:
    return ShiftedClock(tmp_path / "clock")


@pytest.fixture
def broker(clock: ShiftedClock, broker_factory: Callable[..., BrokerProcess]) -> BrokerProcess:
    return broker_factory(PROPERTIES, environment=clock.environment)


def populate_topic(broker: BrokerProcess) -> None:
    """Produce three due records, one due in 30 minutes, and one due record after that."""
    with RawClient(address(broker)) as client:
        client.create_topic(TOPIC, delivery_mode="scheduled")
        assert [produce_delayed(client, delay_ms) for delay_ms in (-2000, -1000, -1000, HOUR_MS // 2, -1000)] == [
            *range(5)
        ]
        assert visible_offsets(client) == [0, 1, 2]


def test_restart_with_slow_clock_delays_delivery_without_loss(broker: BrokerProcess, clock: ShiftedClock) -> None:
    populate_topic(broker)
    with RawClient(address(broker)) as client:
        result = delete_records(client, TOPIC, 5)
        assert (result.error_code, result.low_watermark) == (0, 3), "pending records were deleted"
        produce_delayed(client, -1000)
    broker.kill()
    clock.set(-HOUR_MS / 1000)
    broker.start()
    with RawClient(address(broker)) as client:
        client.wait_for_topic(TOPIC, 1)
        assert client.start_offset(TOPIC) == client.end_offset(TOPIC) == 3, (
            "the latest offset must not be below the log start offset"
        )
        assert visible_offsets(client) == []
        assert client.fetch(TOPIC, 3).high_watermark == 6
        clock.set(HOUR_MS / 1000)
        eventually(lambda: client.end_offset(TOPIC) == 6)
        assert visible_offsets(client) == [3, 4, 5]
        clock.set(0)
        assert visible_offsets(client) == [3, 4, 5], "visible records must stay visible when the clock moves back"


def test_restart_with_fast_clock_delivers_early(broker: BrokerProcess, clock: ShiftedClock) -> None:
    populate_topic(broker)
    broker.stop()
    clock.set(HOUR_MS / 1000)
    broker.start()
    with RawClient(address(broker)) as client:
        client.wait_for_topic(TOPIC, 1)
        assert visible_offsets(client) == [*range(5)]
        assert produce_delayed(client, 2 * HOUR_MS) == 5
        clock.set(0)
        assert visible_offsets(client) == [*range(5)]
        produce_delayed(client, HOUR_MS)
        assert visible_offsets(client) == [*range(5)]
    broker.restart()
    with RawClient(address(broker)) as client:
        client.wait_for_topic(TOPIC, 1)
        assert visible_offsets(client) == [0, 1, 2], "visibility must be recomputed from the clock after a restart"


def test_clock_jump_completes_delayed_fetch(broker: BrokerProcess, clock: ShiftedClock) -> None:
    populate_topic(broker)
    with RawClient(address(broker)) as client:
        topics = [{"topic": TOPIC, "partitions": [fetch_row(0, 3)]}]
        client.send("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=20_000))
        client.expect_silence(duration_s=0.1)
        clock.set(HOUR_MS / 1000)
        start_time = time.monotonic()
        _, response = client.receive("fetch", 11)
        assert time.monotonic() - start_time < 15  # before max_wait_ms
        [[result]] = [entry.partitions for entry in response.responses]
        assert [batch.base_offset for batch in batches.parse(result.records)] == [3, 4]


def test_scheduled_delivery_during_log_dir_move(tmp_path: Path, broker_factory: Callable[..., BrokerProcess]) -> None:
    directories = log_dirs.new_directories(tmp_path, 2)
    broker = broker_factory({**PROPERTIES, "log.dirs": ",".join(map(str, directories))})
    with RawClient(address(broker)) as client:
        log_dirs.create_in(client, TOPIC, directories[0], delivery_mode="scheduled")
        for _ in range(20):
            produce_delayed(client, -1000, size=50_000)
        offsets = [produce_delayed(client, 100 * number) for number in range(1, 16)]
        log_dirs.set_move_throttle(client, 100_000)  # bytes per second, for a log of about 1 MB
        assert log_dirs.move(client, directories[1], TOPIC) == 0
        seen: dict[int, int] = {}
        position = 20

        def consume() -> bool:
            nonlocal position
            result = client.fetch(TOPIC, position, max_wait_ms=50)
            for record in batches.parse_records(result.records):
                assert record.offset == position
                seen[record.offset] = now_ms() - (record.timestamp + UNCERTAINTY_MS)
                position += 1
            return position > offsets[-1]

        eventually(lambda: consume() or len(seen) > 7)
        assert log_dirs.future_log_in(client, directories[1], TOPIC), (
            "the move completed before delivery could be checked"
        )
        log_dirs.set_move_throttle(client, None)
        eventually(consume)
        log_dirs.wait_until_only_in(client, directories[1], TOPIC)
        assert all(late_ms >= 0 for late_ms in seen.values()), seen
        assert visible_offsets(client) == [*range(35)]
    assert broker.stop() == 0
    assert not broker.logged_errors()
