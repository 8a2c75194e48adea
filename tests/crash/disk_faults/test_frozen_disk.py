"""Tests that a frozen file system stalls only its own partitions."""

from __future__ import annotations

import pytest

from tests.crash.disk_faults.harness import KAFKA_STORAGE_ERROR, NOT_LEADER_OR_FOLLOWER, DiskFaultHarness
from tests.support.faults.mounts import MIB


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_frozen_disk_does_not_affect_other_directory(harness: DiskFaultHarness, preallocate: str) -> None:
    properties = {"odradek.log.dir.stall.timeout.ms": "1000"}
    producers = harness.start_filled(properties, count=17, segment_bytes=str(MIB), preallocate=preallocate)
    harness.disk.freeze()
    try:
        assert [producer.send(harness.client) for producer in producers] == [
            KAFKA_STORAGE_ERROR
        ] * 2  # the first one rolls
        assert str(harness.bad) in harness.broker.http_get("/healthz")
        for producer in harness.producers_in(harness.good):
            producer.check_with_retry(harness.client)
    finally:
        harness.disk.thaw()
    harness.assert_recovers()


def test_broker_starts_without_a_frozen_disk(harness: DiskFaultHarness) -> None:
    producers = harness.start_filled()
    harness.client.close()
    assert harness.broker.stop() == 0
    harness.broker.properties["odradek.log.dir.startup.timeout.ms"] = "500"
    harness.disk.freeze()
    try:
        harness.broker.start()
        harness.connect()
        harness.assert_bad_dir_offline(producers, "not responding", NOT_LEADER_OR_FOLLOWER)
    finally:
        harness.disk.thaw()
    harness.client.close()
    assert harness.broker.stop() == 0
    del harness.broker.properties["odradek.log.dir.startup.timeout.ms"]
    harness.restart()
