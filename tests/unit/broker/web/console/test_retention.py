"""The predicted deletion times, compared with what the retention code does under a fake clock."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.web.console.readers import retention as reader
from odradek.broker.web.console.readers.retention import SEGMENTS_PER_PAGE, RetentionDetail, read_retention
from odradek.broker.web.console.retention import Forecast
from odradek.broker.web.server import HttpError, HttpRequest, HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness

SECOND = 1_000
"""Also the interval of the harness's periodic tasks."""
CONFIG = LogConfig(retention_ms=10 * SECOND, segment_ms=30 * SECOND)


class Simulation:
    """A real partition on which retention, and uploads if it has a remote tier, run once per second."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.harness = StatusHarness(directory)
        self.clock = self.harness.host.clock
        self.partition = self.harness.host.create("t", config=replace(CONFIG, **settings))
        self.log = self.partition.log
        if self.log.config.has_remote_tier:
            self.log.attach_remote_log(RemoteLog())

    def write(self, skew_ms: int = 0) -> None:
        self.partition.append(build_batch([(b"k", b"x" * 30)], timestamp=self.clock.now_ms() + skew_ms))

    def tick(self) -> None:
        self.harness.host.timers.advance_ms(SECOND)
        log, remote = self.log, self.log.remote
        if remote is not None:
            for segment, following in pairwise(log.log_segments(remote.highest_offset + 1)):
                offsets = (segment.base_offset, following.base_offset)
                identity = (TopicIdPartition(bytes(16), "t", 0), bytes(16))
                remote.replace(
                    (), [RemoteSegment(*identity, *offsets, segment.largest_timestamp, (), segment.size, 0, 0)]
                )
            log.increment_log_start_offset(log.remote_retention_start_offset(self.clock.now_ms()))
            log.on_log_start_checkpointed(log.log_start_offset)
            remote.replace([each for each in remote if each.end_offset <= log.log_start_offset], ())
        while deletion := log.delete_old_segments(self.clock.now_ms()):
            log.complete_deletion(deletion)

    def run_until_deleted(self, offset: int, *, is_writing: bool) -> int:
        for _ in range(200):
            self.tick()
            if self.log.log_start_offset > offset:
                return self.clock.now_ms()
            if is_writing:
                self.write()
        raise AssertionError("the record was not deleted")

    async def read(self, offset: int | None, page: int = 1) -> RetentionDetail:
        detail = await read_retention(self.harness.context, HttpUser(), "t", 0, offset, page)
        assert detail is not None
        return detail

    async def predict(self, offset: int) -> Forecast:
        record = (await self.read(offset)).record
        assert record is not None
        assert record.segment.base_offset <= offset < record.segment.end_offset
        await self.render(f"offset={offset}")
        return record

    async def render(self, query: str) -> str:
        return (await self.harness.pages.handle(HttpRequest("/topics/t/retention", query, ""))).body.decode()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
async def test_deletion_is_between_the_earliest_and_the_worst_case(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    mode = [{}, {}, {"delivery_mode": "scheduled"}, {"remote_storage_enable": True, "local_retention_ms": 3 * SECOND}]
    simulation = Simulation(
        tmp_path,
        segment_ms=rng.choice([4, 30]) * SECOND,
        segment_bytes=rng.choice([500, 1 << 20]),
        retention_bytes=rng.choice([-1, -1, 0, 600]),
        **mode[seed % 4],
    )
    for _ in range(rng.randrange(1, 25)):
        simulation.tick()
        simulation.write(rng.choice([0, 0, 0, 0, -20 * SECOND, 15 * SECOND]))
    offset = rng.randrange(simulation.log.log_start_offset, simulation.log.log_end_offset)
    forecast = await simulation.predict(offset)
    deleted_ms = simulation.run_until_deleted(offset, is_writing=rng.random() < 0.5)
    assert forecast.earliest_ms <= deleted_ms <= forecast.latest_ms
    assert forecast.earliest_ms <= forecast.expected_ms <= forecast.latest_ms


@pytest.mark.parametrize(
    ("settings", "is_writing", "lifetime_s", "cause"),
    [
        pytest.param({}, False, 14, "time", id="an expired active segment is rolled"),
        pytest.param({}, True, 40, "time", id="segment.ms plus retention.ms"),
        pytest.param({"segment_bytes": 1_000}, True, 19, "time", id="segment.bytes rolls first"),
        pytest.param({"retention_ms": -1, "segment_bytes": 300, "retention_bytes": 1_000}, True, 13, "size", id="size"),
        pytest.param({"remote_storage_enable": True, "local_retention_ms": 6 * SECOND}, True, 40, "time", id="tiered"),
    ],
)
async def test_expected_time(tmp_path: Path, settings: Any, is_writing: bool, lifetime_s: int, cause: str) -> None:
    simulation = Simulation(tmp_path, **settings)
    simulation.write()
    for _ in range(4):
        simulation.tick()
        simulation.write()
    for _ in range(0 if is_writing else 5):
        simulation.tick()
    forecast = await simulation.predict(0)
    deleted_ms = simulation.run_until_deleted(0, is_writing=is_writing)
    assert forecast.cause == cause
    assert deleted_ms == NOW_MS + (lifetime_s + 1) * SECOND
    assert abs(deleted_ms - forecast.expected_ms) <= 3 * SECOND
    if not settings:
        assert (forecast.earliest_ms, forecast.latest_ms) == (NOW_MS + 14 * SECOND, NOW_MS + 41 * SECOND)


@pytest.mark.parametrize("is_cold", [False, True])
async def test_future_timestamp_keeps_later_segments(tmp_path: Path, is_cold: bool) -> None:
    simulation = Simulation(tmp_path)
    for skew_ms in (50 * SECOND, 0):
        simulation.write(skew_ms)
        simulation.log.roll()
    simulation.write()
    simulation.write(SECOND)
    if is_cold:  # as after a restart
        simulation.log.flush()
        for segment in simulation.log.log_segments()[:-1]:
            segment.set_index_sizes(segment.offset_index.file.written_bytes, segment.time_index.file.written_bytes, 0)
        simulation.log.active_segment.rolling_timestamp = -1
    forecast = await simulation.predict(1)
    assert (await simulation.predict(3)).segment.roll_timestamp_ms == NOW_MS + CONFIG.segment_ms
    assert simulation.log.first_segment.is_largest_timestamp_known != is_cold
    assert (forecast.blocker.base_offset, forecast.expected_ms) == (0, NOW_MS + 60 * SECOND)
    assert simulation.run_until_deleted(1, is_writing=False) == forecast.latest_ms


@pytest.mark.parametrize(
    ("settings", "times_s"),
    [
        ({"retention_ms": -1}, (None, None, None)),
        ({"cleanup_policy": frozenset()}, (None, None, None)),
        ({"retention_ms": -1, "retention_bytes": 1_000}, (0, None, None)),
        ({"cleanup_policy": frozenset({"compact"}), "min_compaction_lag_ms": 2 * SECOND}, (2, None, None)),
        ({"cleanup_policy": frozenset({"compact", "delete"})}, (0, 10, None)),
        ({"is_cache": True}, (10, 10, 1 + 10 / 8 + 10 + 2)),  # offload, merge, retention and checks
    ],
)
async def test_other_policies(tmp_path: Path, settings: Any, times_s: tuple[float | None, ...]) -> None:
    simulation = Simulation(tmp_path, **settings)
    simulation.write()
    forecast = await simulation.predict(0)
    times_ms = (forecast.earliest_ms, forecast.expected_ms, forecast.latest_ms)
    assert tuple(None if time_ms is None else (time_ms - NOW_MS) / SECOND for time_ms in times_ms) == times_s


async def test_local_copy_expires_before_the_record(tmp_path: Path) -> None:
    simulation = Simulation(tmp_path, remote_storage_enable=True, local_retention_ms=2 * SECOND)
    simulation.write()
    assert (await simulation.read(0)).local_copy.expected_ms == NOW_MS + 2 * SECOND
    for _ in range(4):
        simulation.tick()
    forecast = await simulation.predict(0)
    assert (forecast.segment.is_local, forecast.segment.is_remote) == (False, True)
    assert forecast.expected_ms == NOW_MS + 10 * SECOND


async def test_pages_and_index_reads_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    simulation, count = Simulation(tmp_path), SEGMENTS_PER_PAGE + 3
    for _ in range(count):
        simulation.write()
        simulation.log.roll()
    for segment in simulation.log.log_segments()[:-1]:
        segment.set_index_sizes(0, segment.time_index.file.written_bytes, 0)
    monkeypatch.setattr(reader, "MAX_INDEX_READS", 5)
    detail = await simulation.read(count - 1)
    assert (detail.page, detail.page_count, detail.segment_count, len(detail.segments)) == (2, 2, count, 3)
    assert detail.record.segment.largest_timestamp_ms == NOW_MS
    assert count - 5 <= detail.record.unread_count < count
    assert (await simulation.read(None, page=9)).page == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("max_reads", "retention_bytes", "expected"),
    [
        (0, -1, (False, False)),
        (SEGMENTS_PER_PAGE // 2, -1, (True, False)),
        (100, -1, (True, True)),
        (0, 1, (True, True)),
    ],
)
async def test_time_that_depends_on_an_unread_timestamp_is_not_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_reads: int, retention_bytes: int, expected: tuple[bool, bool]
) -> None:
    simulation = Simulation(tmp_path, retention_bytes=retention_bytes)
    for _ in range(SEGMENTS_PER_PAGE + 2):
        simulation.write()
        simulation.log.roll()
    for segment in simulation.log.log_segments()[:-1]:
        segment.set_index_sizes(0, segment.time_index.file.written_bytes, 0)
    monkeypatch.setattr(reader, "MAX_INDEX_READS", max_reads)
    forecast = await simulation.predict(SEGMENTS_PER_PAGE)
    assert (forecast.is_expected_known, forecast.is_latest_known) == expected
    cards = (await simulation.render(f"offset={SEGMENTS_PER_PAGE}")).partition('id="reasons"')[0]
    assert cards.count("not known") == expected.count(False)


async def test_page_handles_extreme_input(tmp_path: Path) -> None:
    simulation = Simulation(tmp_path, message_timestamp_after_max_ms=2**63 - 1, retention_ms=2**63 - 1)
    assert "no records" in await simulation.render("")
    simulation.write()
    simulation.write(2**62)
    simulation.log.increment_log_start_offset(1)
    assert "has been deleted" in await simulation.render("offset=0")
    assert "after the year 9999" in await simulation.render("offset=1")
    assert "not been written" in await simulation.render("offset=1%2C000")
    for query in ("offset=-1", "offset=" + "9" * 20, "partition=1"):
        with pytest.raises(HttpError):
            await simulation.render(query)


@pytest.mark.parametrize("policy", ["delete", "compact,delete"])
async def test_strict_retention_bounds_the_worst_case_and_shows_its_obstacle(tmp_path: Path, policy: str) -> None:
    settings = {"retention_ms": 100 * SECOND, "cleanup_policy": frozenset(policy.split(","))}
    simulation = Simulation(tmp_path, retention_strict=True, **settings)
    simulation.write()
    latest_ms = (await simulation.predict(0)).latest_ms
    assert simulation.run_until_deleted(0, is_writing=True) <= latest_ms <= NOW_MS + 112 * SECOND
    simulation.partition.strict_retention = SimpleNamespace(get_obstacle=lambda _: "the reason")
    assert "the reason" in await simulation.render(f"offset={simulation.log.log_end_offset - 1}")
