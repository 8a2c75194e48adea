"""Tests that a directory failure delays its scheduled records without losing them or affecting others."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import TOPIC, DiskFaultHarness
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

FLUSHED = {"log.flush.interval.messages": "1", "odradek.log.delivery.clock.uncertainty.ms": "50"}
DELAY_MS = 1500


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("fault", "repair"), [("break_writes", "repair"), ("power_off", "repair")])
def test_pending_records_in_failed_directory_are_delivered_after_repair(
    harness: DiskFaultHarness, fault: str, repair: str
) -> None:
    offline_producers = harness.start_filled(FLUSHED, count=3, delivery_mode="scheduled")
    due_ms = now_ms() + DELAY_MS
    pending = batches.build([batches.Record(b"pending", timestamp=due_ms)])
    offsets = {index: harness.client.append(TOPIC, pending, index) for index in harness.producers}
    getattr(harness.disk, fault)()
    offline_producers[0].send_until_error(harness.client)
    eventually(lambda: harness.leaderless() == {producer.partition for producer in offline_producers})
    for producer in harness.producers_in(harness.good):
        end_offset = harness.client.end_offset(TOPIC, producer.partition)
        assert end_offset == offsets[producer.partition] or now_ms() >= due_ms
        eventually(lambda index=producer.partition: harness.client.end_offset(TOPIC, index) == offsets[index] + 1)
        assert now_ms() >= due_ms
    harness.stop()
    getattr(harness.disk, repair)()
    harness.broker.start()
    harness.connect()
    for index, offset in offsets.items():
        eventually(lambda index=index: harness.client.list_offset(TOPIC, -1, index).error_code == 0)
        found = batches.parse_records(harness.client.fetch_all(TOPIC, index))
        assert [record.value for record in found if record.offset == offset] == [b"pending"]
