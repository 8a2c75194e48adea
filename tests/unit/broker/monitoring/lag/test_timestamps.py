"""Record timestamp lookups: caching, eviction, errors and append time estimates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from odradek.broker.monitoring.lag import monitor as monitor_module
from odradek.broker.monitoring.lag import timestamps as timestamps_module
from odradek.broker.monitoring.lag.timestamps import TIMESTAMP_UNAVAILABLE, PartitionTimestamps, RecordTimestampCache
from odradek.broker.runtime.executors import Executors, Pool
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.clocks import NOW_MS
from tests.unit.broker.monitoring.lag.conftest import LagHarness


class RecordingExecutors:
    """Forwards executor calls and records the offsets they look up."""

    def __init__(self, executors: Executors) -> None:
        self._executors = executors
        self.looked_up_offsets: list[int] = []
        self.resume_event: asyncio.Event | None = None

    async def read(self, call: Callable[[], Any], disk: Disk) -> Any:
        if self.resume_event is not None:
            await self.resume_event.wait()
        assert isinstance(call, partial)
        for plan in call.args[0]:
            self.looked_up_offsets += [lookup.offset for lookup in plan._targets]
        return await self._executors.run(Pool.READ, call, disk=disk)


class TimestampRequester:
    """Requests record timestamps from one partition."""

    def __init__(self, harness: LagHarness) -> None:
        self.failures: list[StorageFailure] = []
        self.executors = RecordingExecutors(harness.host.executors)
        self.cache = RecordTimestampCache(self.executors.read, harness.host.clock.monotonic_ns, self.failures.append)
        self.partition = harness.host.create("t")
        for _ in range(20):
            harness.produce("t")
            harness.advance_seconds(1)

    async def request(self, *offsets: int, timeout_seconds: float = 5.0) -> list[int | None]:
        self.cache.begin_refresh()
        timestamps = self.cache.request_partition(self.partition)
        for offset in offsets:
            timestamps.request(offset)
        await self.cache.end_refresh()
        await self.cache.wait_for_lookups(timeout_seconds)
        return [timestamps.get_timestamp(offset) for offset in offsets]


@pytest.fixture
def requester(harness: LagHarness) -> TimestampRequester:
    return TimestampRequester(harness)


async def test_offset_stays_cached_while_requested(requester: TimestampRequester) -> None:
    assert await requester.request(3, 5, 3) == [NOW_MS + 3000, NOW_MS + 5000, NOW_MS + 3000]
    await requester.request(3, 5)
    await requester.request(5, 7)
    assert requester.executors.looked_up_offsets == [3, 5, 7]
    await requester.request(3)
    assert requester.executors.looked_up_offsets == [3, 5, 7, 3], "evicted by the previous refresh"


async def test_lookups_run_in_chunks(requester: TimestampRequester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timestamps_module, "OFFSETS_PER_CHUNK", 3)
    monkeypatch.setattr(timestamps_module, "PAUSE_FACTOR", 0)
    assert await requester.request(*range(20)) == [NOW_MS + 1000 * offset for offset in range(20)]


async def test_slow_lookup_completes_in_later_refresh(requester: TimestampRequester) -> None:
    requester.executors.resume_event = asyncio.Event()
    assert await requester.request(3, timeout_seconds=0) == [None]
    assert await requester.request(3, 4, timeout_seconds=0) == [None, None]
    requester.executors.resume_event.set()
    assert await requester.request(3, 4) == [NOW_MS + 3000, NOW_MS + 4000]


async def test_result_is_discarded_after_concurrent_truncation(
    requester: TimestampRequester, harness: LagHarness
) -> None:
    requester.executors.resume_event = asyncio.Event()
    await requester.request(3, timeout_seconds=0)
    requester.partition.log.truncate_to(2)
    requester.executors.resume_event.set()
    await requester.cache.wait_for_lookups(5)
    harness.produce("t", 4)
    assert await requester.request(3) == [NOW_MS + 20_000]


async def test_io_error_is_reported_and_corruption_is_not_retried(
    requester: TimestampRequester, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = requester.partition.log
    log._state.segments.active.log.open().write_at(bytes(16), 0)
    assert await requester.request(3) == [None]
    assert await requester.request(3) == [None]
    assert requester.executors.looked_up_offsets == [3]
    assert requester.failures == []

    def raise_io_error(*_args: Any, **_options: Any) -> Any:
        raise OSError(5, "bad disk")

    log._state.segments.active.release_files()
    monkeypatch.setattr(type(log._state.fs), "open", raise_io_error)
    assert await requester.request(4) == [None]
    assert [failure.path for failure in requester.failures] == [log.path]


async def test_deleted_log_is_not_a_failure(requester: TimestampRequester, harness: LagHarness) -> None:
    harness.host.delete("t")
    assert await requester.request(3) == [None]
    assert requester.failures == []


async def test_history_gives_estimate_while_lookup_is_pending(
    harness: LagHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.host.create("t")
    harness.commit("g", "t", 0)
    await harness.refresh()
    harness.advance_seconds(10)
    harness.produce("t")
    monkeypatch.setattr(monitor_module, "LOOKUP_TIMEOUT_SECONDS", 0)
    assert harness.monitor._timestamp_cache is not None
    resume, run = asyncio.Event(), harness.monitor._timestamp_cache._run_io

    async def run_when_resumed(*arguments: Any, **disks: Disk) -> Any:
        await resume.wait()
        return await run(*arguments, **disks)

    monkeypatch.setattr(harness.monitor._timestamp_cache, "_run_io", run_when_resumed)
    assert await harness.time_lags() == {("g", "t", "0"): 5.0}
    resume.set()
    await harness.monitor._timestamp_cache.wait_for_lookups(5)
    assert await harness.time_lags() == {("g", "t", "0"): 0.0}


async def test_previous_timestamp_is_used_while_lookup_is_pending(
    requester: TimestampRequester, harness: LagHarness
) -> None:
    await requester.request(3, 9)
    requester.executors.resume_event = asyncio.Event()
    await requester.request(12, timeout_seconds=0)
    timestamps = requester.cache.request_partition(requester.partition)
    assert timestamps.get_timestamp(12) is None
    assert timestamps.estimate_append_time_ms(12) == NOW_MS + 9000
    assert timestamps.estimate_append_time_ms(8) == NOW_MS + 3000
    assert timestamps.estimate_append_time_ms(2) is None
    requester.executors.resume_event.set()
    await requester.cache.wait_for_lookups(5)
    assert timestamps.estimate_append_time_ms(12) == NOW_MS + 12_000


def test_record_without_timestamp_uses_first_observation(harness: LagHarness) -> None:
    timestamps = PartitionTimestamps(harness.host.create("t"))
    timestamps.cached = {3: TIMESTAMP_UNAVAILABLE}
    assert timestamps.estimate_append_time_ms(3) is None
    timestamps.add_end_offset_sample(10, NOW_MS)
    timestamps.add_end_offset_sample(20, NOW_MS + 5000)
    assert timestamps.estimate_append_time_ms(3) == NOW_MS
    assert timestamps.estimate_append_time_ms(4) is None, "not looked up yet"
    assert timestamps.estimate_append_time_ms(12) == NOW_MS + 2500
