"""The bounds of strict retention and the reasons for missing them, with real logs and a manual clock."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.retention import RetentionManager
from odradek.broker.background.strict_retention import StrictRetention
from odradek.broker.partition import log_budget
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig, LogManagerConfig
from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import DiskSpace
from odradek.storage.log.strict_retention import Obstacle
from tests.support.harnesses.journal import create_silent_journal
from tests.support.harnesses.partition_host import PartitionHost

RETENTION_MS = 100_000
MIB = 1 << 20


class Harness:
    partition: Partition

    def __init__(self, directory: Path) -> None:
        self.executors = Executors()
        self.host = host = PartitionHost(directory, executors=self.executors)
        config = LogManagerConfig()
        checkpoints = CheckpointScheduler(
            host.logs, host.manager, host.disk.flusher, self.executors, host.clock, config
        )
        retention = RetentionManager(host.manager, self.executors, host.clock, config, checkpoints)
        self.strict = StrictRetention(host.manager, retention, checkpoints, host.clock)

    def create(self, **settings: Any) -> None:
        config = replace(LogConfig(retention_strict=True, retention_ms=RETENTION_MS), **settings)
        self.partition = self.host.create("t", config=config)
        self.log = self.partition.log

    def write(self, size: int = 1, skew_ms: int = 0) -> int:
        timestamp = self.host.clock.wall_ms + skew_ms
        batch = build_batch([(b"k", bytes(size))], timestamp=timestamp)
        [(_, header)] = iter_batches(batch)
        self.host.manager.budget.admit_batch(self.log, header, "User:a", "")
        self.partition.append(batch)
        return timestamp

    async def advance(self, milliseconds: int) -> None:
        self.host.clock.wall_ms += milliseconds
        self.partition.release_due_records()
        await self.strict.run_due()

    @property
    def obstacle(self) -> Obstacle | None:
        reason = self.strict.get_obstacle(self.partition)
        return None if reason is None else Obstacle(reason)


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    harness = Harness(tmp_path)
    yield harness
    await harness.strict.close()
    harness.executors.close()
    harness.host.logs.close(clean=False)


@pytest.mark.parametrize("max_batch_bytes", [20_000, 300_000])
async def test_size_is_within_bounds_after_every_append(harness: Harness, max_batch_bytes: int) -> None:
    harness.create(retention_bytes=MIB)
    log, rng = harness.log, random.Random(0)
    while log.size_bytes < 4 * MIB:
        harness.write(rng.randrange(max_batch_bytes - 100))
        readable_bytes = sum(segment.size for segment in log.log_segments(log.log_start_offset))
        assert min(MIB, log.size_bytes) <= readable_bytes <= 1.1 * MIB + max_batch_bytes


@pytest.mark.parametrize("is_low", [False, True])
async def test_producers_wait_for_deletions_which_free_a_low_volume(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, is_low: bool
) -> None:
    space = DiskSpace(total_bytes=200 * MIB, usable_bytes=(90 if is_low else 190) * MIB)
    monkeypatch.setattr(LogDir, "disk_space", lambda self: space)
    harness.create(retention_bytes=MIB)
    for _ in range(8):
        harness.write(1_000_000)
    await asyncio.wait_for(harness.partition.admission.wait_for_append_capacity(), 60)
    assert harness.log.segment_count == 2
    assert any(entry.name.endswith(".deleted") for entry in harness.log.fs.list_dir(harness.log.path)) != is_low


async def test_producers_wait_for_a_sync_that_delays_deletion(harness: Harness) -> None:
    harness.host.disk.get_journal = Mock(return_value=create_silent_journal())
    harness.create(retention_bytes=MIB, journal_enable=True)
    admission = harness.partition.admission
    for _ in range(2):
        await asyncio.wait_for(admission.wait_for_append_capacity(), 60)
        await asyncio.sleep(0)  # the empty queue is removed in the next iteration
        while admission.has_append_capacity:  # no sync completes meanwhile
            harness.write(20_000)
            assert sum(each.size for each in harness.log.log_segments(harness.log.log_start_offset)) < 1.3 * MIB
    assert harness.log.log_start_offset


async def test_out_of_order_record_expires_with_the_newest_one_before_it(harness: Harness) -> None:
    harness.create()
    rng, newest = random.Random(0), [0]
    for _ in range(150):
        newest.append(max(newest[-1], harness.write(skew_ms=-rng.choice([0, 3_000, 30_000, 300_000]))))
        await harness.advance(rng.randrange(500, 4_000))
        start, now_ms = harness.log.log_start_offset, harness.host.clock.wall_ms
        assert newest[start] < now_ms - RETENTION_MS
        assert all(timestamp >= now_ms - 1.1 * RETENTION_MS for timestamp in newest[start + 1 :])
        assert harness.obstacle is None


async def test_expired_batches_and_tiny_limits_do_not_roll_each_batch(harness: Harness) -> None:
    harness.create(retention_ms=0, retention_bytes=0)
    for hours in range(-50, 0):
        harness.write(skew_ms=hours * 3_600_000)
    for skew_ms in range(50):
        harness.write(skew_ms=skew_ms)
    assert harness.log.stats.rolled_segments == 1


async def test_full_state_budget_skips_rolls_instead_of_rejecting(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_budget.LogBudget, "_may_roll", lambda *_: False)
    harness.create()
    harness.write(skew_ms=-50_000)
    harness.write()
    await harness.advance(0)
    assert (harness.log.segment_count, harness.obstacle) == (1, Obstacle.LARGE_SEGMENT)


async def test_future_timestamp_is_logged_once_and_can_be_deleted(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.create(segment_bytes=100)
    for skew_ms in (30 * RETENTION_MS, 0, 0):
        harness.write(skew_ms=skew_ms)
        await harness.advance(2 * RETENTION_MS)
    assert (harness.log.log_start_offset, harness.obstacle) == (0, Obstacle.FUTURE_TIMESTAMP)
    assert caplog.text.count(Obstacle.FUTURE_TIMESTAMP.value) == 1
    harness.partition.delete_records(1)
    await harness.advance(1_000)
    assert (harness.log.log_start_offset, harness.obstacle) == (3, None)


async def test_large_segment_from_before_the_change_is_reported_until_it_is_deleted(harness: Harness) -> None:
    harness.create(retention_strict=False, retention_bytes=MIB)
    for _ in range(4):
        harness.write(600_000)
    harness.host.configure("t", replace(harness.log.config, retention_strict=True))
    for expected in [(0, Obstacle.LARGE_SEGMENT), (4, None)]:
        harness.write(600_000)
        await harness.advance(1_000)
        assert (harness.log.log_start_offset, harness.obstacle) == expected


async def test_scheduled_records_are_kept_until_they_are_due(harness: Harness) -> None:
    harness.create(delivery_mode="scheduled", retention_bytes=100_000, retention_ms=-1)
    for _ in range(4):
        harness.write(100_000, skew_ms=60_000)
    await harness.advance(59_000)
    assert (harness.log.log_start_offset, harness.obstacle) == (0, Obstacle.PENDING_RECORDS)
    await harness.advance(2_000)
    assert (harness.log.log_start_offset, harness.obstacle) == (3, None)


async def test_check_is_repeated_while_a_segment_awaits_its_integrity_check(harness: Harness) -> None:
    harness.create()
    harness.write(skew_ms=-2 * RETENTION_MS)
    harness.write()
    log, segment = harness.log, harness.log.first_segment
    log.fs.set_mtime_ms(segment.log.path, harness.host.clock.wall_ms)
    log.stats.request_check, segment.is_check_requested = lambda tp: None, True
    for is_trusted in (False, True):
        segment.is_trusted = is_trusted
        await harness.advance(1_000)
        assert log.log_start_offset == is_trusted


async def test_nothing_expires_by_an_untrusted_clock_or_after_disabling(harness: Harness) -> None:
    harness.create()
    harness.write()
    harness.strict.is_clock_trusted = lambda: False
    await harness.advance(2 * RETENTION_MS)
    assert (harness.log.log_start_offset, harness.obstacle) == (0, Obstacle.DATABASE)
    harness.strict.is_clock_trusted = lambda: True
    harness.host.configure("t", replace(harness.log.config, retention_strict=False))
    await harness.advance(RETENTION_MS)
    assert (harness.log.log_start_offset, harness.obstacle) == (0, None)


async def test_obstacle_is_logged_once_per_topic(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    harness.host.create("t", 3, config=LogConfig(retention_strict=True))
    harness.strict.is_clock_trusted = lambda: False
    await harness.strict.run_due()
    assert caplog.text.count(Obstacle.DATABASE.value) == 1


@pytest.mark.parametrize(("retention_ms", "is_logged"), [(3_600_000, False), (86_400_000, True)])
async def test_only_infrequent_deletions_are_logged(
    harness: Harness, caplog: pytest.LogCaptureFixture, retention_ms: int, is_logged: bool
) -> None:
    caplog.set_level("INFO")
    harness.create(retention_ms=retention_ms)
    assert harness.log.delete_old_segments(harness.write() + 2 * retention_ms)
    assert ("segments expired" in caplog.text) == is_logged
