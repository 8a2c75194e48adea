"""Lag in seconds for committed offsets in the remote tier."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from odradek.broker.monitoring.lag import monitor
from odradek.broker.monitoring.lag.peers import PeerOffsets
from odradek.broker.remote import timestamps
from odradek.protocol.records.batch import HEADER_SIZE
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.remote_reader import TieredHost, open_tiered_host
from tests.support.runner.waiting import wait_until
from tests.unit.broker.monitoring.lag.conftest import LagHarness


@pytest.fixture
async def tiered(harness: LagHarness) -> AsyncIterator[TieredHost]:
    """Topic t has a remote record per second for the last 100 seconds, in two chunks, and a local record."""
    host = harness.host
    async with open_tiered_host(host) as tiered:
        harness.monitor = monitor.LagMonitor(
            host.manager, host.executors, host.clock, tiered.reader.timestamps, peers=PeerOffsets(1, host.clock)
        )
        appended = [build_batch([(None, b"v")], timestamp=NOW_MS - 1000 * age) for age in range(100, 0, -1)]
        tiered.upload(tiered.create("t"), map(bytes, appended), chunk_batches=50)
        harness.produce("t")
        yield tiered
        await harness.monitor.close()


@pytest.mark.parametrize("probe_bytes", [timestamps.TIMESTAMP_PROBE_BYTES, 3 * HEADER_SIZE])
async def test_a_timestamp_is_looked_up_or_interpolated_once(
    harness: LagHarness, tiered: TieredHost, probe_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timestamps, "TIMESTAMP_PROBE_BYTES", probe_bytes)
    harness.commit("g", "t", 70)
    for _ in range(3):
        assert await harness.time_lags() == {("g", "t", "0"): pytest.approx(30, abs=0.01)}
    assert list(harness.monitor.latest.oldest_timestamp_seconds) == [NOW_MS / 1000 - 100]
    oldest, committed = sorted(request.size for request in tiered.store.data_requests)
    assert oldest == HEADER_SIZE and committed <= probe_bytes


async def test_a_chunk_that_a_consumer_has_read_is_not_downloaded_again(
    harness: LagHarness, tiered: TieredHost
) -> None:
    await tiered.reader.timestamps.find_offset(harness.host.manager.get("t", 0), 0, "")
    tiered.store.requests.clear()
    for offset in (10, 20):
        harness.commit("g", "t", offset)
        assert await harness.time_lags() == {("g", "t", "0"): 100 - offset}
    assert not tiered.store.requests


async def test_a_slow_store_does_not_delay_local_lookups(
    harness: LagHarness, tiered: TieredHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "LOOKUP_TIMEOUT_SECONDS", 0.001)
    tiered.store.is_open.clear()
    harness.commit("remote", "t", 70)
    await harness.refresh()
    await wait_until(lambda: tiered.store.requests)
    harness.host.create("u")
    harness.produce("u", timestamp=NOW_MS - 5000)
    harness.commit("local", "u", 0)
    while (await harness.time_lags()) != {("local", "u", "0"): 5}:
        pass
