"""The disk budget with unusual topics and volumes, and with changes during a check."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock, create_autospec

import pytest

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.disk_budget import DiskBudgetManager
from odradek.broker.background.retention import RetentionManager
from odradek.broker.partition.admission import wait_for_disk_budget
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.scheduler import Scheduler
from odradek.config.views import DiskBudgetConfig, LogConfig, LogManagerConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import DiskSpace
from odradek.storage.log import reclaim
from tests.support.harnesses.journal import create_silent_journal
from tests.support.harnesses.partition_host import PartitionHost

MIB = 1 << 20
CONFIG = DiskBudgetConfig(max_percent=100)
TIMEOUT_S = 60


class Harness:
    def __init__(self, directory: Path) -> None:
        self.executors, self.scheduler = Executors(), Scheduler()
        self.host = host = PartitionHost(directory, executors=self.executors)
        self.log_dir, self.space = host.logs.dirs[0], DiskSpace(32 * MIB, 32 * MIB)
        config = LogManagerConfig()
        checkpoints = CheckpointScheduler(
            host.logs, host.manager, host.disk.flusher, self.executors, host.clock, config
        )
        self.retention = RetentionManager(host.manager, self.executors, host.clock, config, checkpoints)
        monitor = SimpleNamespace(
            check=lambda _: asyncio.sleep(0),
            disk_space={self.log_dir: self.space},
            get_capacity_bytes=lambda space: space.total_bytes,
        )
        self.cleaner = create_autospec(LogCleaner, instance=True, is_enabled=True, is_closing=False, is_busy=False)
        self.budget = DiskBudgetManager(
            fs=host.fs,
            clock=host.clock,
            logs=host.logs,
            partitions=host.manager,
            executors=self.executors,
            dir_monitor=cast(Any, monitor),
            checkpoints=checkpoints,
            retention=self.retention,
            config=CONFIG,
            cleaner=self.cleaner,
        )

    def create(self, topic: str, size_mb: int, segment_bytes: int = MIB) -> Partition:
        partition = self.host.create(topic, config=LogConfig(segment_bytes=segment_bytes))
        partition.log.disk = self.log_dir.disk  # as with a DiskFileSystem
        for _ in range(size_mb):
            self.host.clock.wall_ms += 1
            partition.append(build_batch([(b"k", bytes(1_000_000))], timestamp=self.host.clock.wall_ms))
        return partition

    async def start(self, config: DiskBudgetConfig = CONFIG) -> None:
        """Enable the budget, and wait like a producer."""
        self.budget.reconfigure(config)
        await self.budget.start(self.scheduler)
        await asyncio.wait_for(wait_for_disk_budget(self.log_dir.disk), TIMEOUT_S)


@pytest.fixture
async def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    harness = Harness(tmp_path)
    monkeypatch.setattr(LogDir, "disk_space", lambda self: harness.space)
    yield harness
    await harness.scheduler.close()
    harness.executors.close()
    harness.host.logs.close(clean=False)


async def test_topic_that_cannot_roll_does_not_exhaust_the_budget(harness: Harness) -> None:
    oldest, other = harness.create("oldest", 8, segment_bytes=100 * MIB), harness.create("other", 26)
    harness.host.configure("oldest", replace(oldest.log.config, segment_index_bytes=4))
    await harness.start()
    assert other.log.log_start_offset > 0 and not harness.log_dir.disk.is_out_of_space


async def test_records_that_await_their_sync_are_not_protected(harness: Harness) -> None:
    journal = create_silent_journal()
    harness.host.disk.get_journal = lambda disk: journal
    harness.host.disk.request_flush = Mock(return_value=None)
    oldest = harness.create("oldest", 20)
    assert oldest.log.high_watermark == 0
    harness.host.disk.get_journal = lambda disk: None
    newest = harness.create("newest", 14)

    def request_commit() -> None:
        asyncio.get_running_loop().call_soon(oldest.acknowledgement.on_flushed, 20)

    journal.request_commit = request_commit
    await harness.start()
    assert oldest.log.log_start_offset > 0 and newest.log.log_start_offset == 0


async def test_large_dynamic_message_size_prevents_neither_startup_nor_deletion(harness: Harness) -> None:
    partition = harness.create("t", 34)
    await harness.start(CONFIG._replace(max_batch_bytes=100 * MIB, min_budget_bytes=2_000 * MIB))
    assert partition.log.log_start_offset > 0 and not harness.log_dir.disk.is_out_of_space


async def test_percentage_follows_the_usable_space_down_to_half_of_the_volume(harness: Harness) -> None:
    used_bytes = reclaim.estimate_disk_bytes(harness.create("t", 10).log)
    other_files, shared_pool, resized = [(200, 200), (200, 140), (200, 20), (200, 180)], (40, 40), (400, 400)
    budgets_mib = []
    for total_mib, available_mib in [*other_files, shared_pool, resized]:
        harness.space = DiskSpace(total_mib * MIB, available_mib * MIB - used_bytes)
        budgets_mib.append((await harness.budget.measure(harness.log_dir, max_percent=80)).max_bytes / MIB)
    assert budgets_mib == [160, 112, 80, 144, 80, 320]


async def test_space_that_is_freed_late_causes_no_further_deletion(harness: Harness) -> None:
    partition = harness.create("t", 60)
    harness.space = DiskSpace(total_bytes=80 * MIB, usable_bytes=0)
    await harness.start()
    assert 0 < partition.log.log_start_offset < 12


@pytest.mark.parametrize(("count", "deleted_counts"), [(4, range(1)), (20, range(13, 16))], ids=["few", "many"])
async def test_tiny_logs_are_spared_unless_their_sum_matters(
    harness: Harness, count: int, deleted_counts: range
) -> None:
    tiny = [harness.create(f"tiny{number}", 0) for number in range(count)]
    for partition in tiny:
        partition.append(build_batch([(b"k", bytes(250_000))], timestamp=harness.host.clock.wall_ms))
    large = harness.create("large", 34)
    plan = await harness.budget.plan(await harness.budget.measure(harness.log_dir))
    assert large in plan and len(plan) - 1 in deleted_counts


async def test_older_log_is_spared_if_a_large_segment_frees_enough(harness: Harness) -> None:
    harness.create("oldest", 2)
    large = [harness.create(f"large{number}", 16, segment_bytes=100 * MIB) for number in range(2)]
    assert list(await harness.budget.plan(await harness.budget.measure(harness.log_dir))) == large[:1]


async def test_records_are_deleted_if_the_cleaner_is_too_slow(harness: Harness) -> None:
    events, changelog = harness.create("events", 20), harness.create("changelog", 14)
    harness.host.configure("changelog", replace(changelog.log.config, cleanup_policy=("compact",)))
    harness.cleaner.is_busy = True
    harness.cleaner.active_passes.return_value = [
        SimpleNamespace(started_ns=harness.host.clock.monotonic_ns() - 10**11)
    ]
    await harness.start()
    assert events.log.log_start_offset > 0 and not harness.log_dir.disk.is_out_of_space


async def test_running_check_deletes_nothing_after_the_budget_is_removed(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition, measure, is_done = harness.create("t", 34), harness.budget.measure, asyncio.Event()
    delete = harness.retention.delete_old_segments

    async def disable_and_measure(log_dir: LogDir, max_bytes: int) -> Any:
        harness.budget.reconfigure(DiskBudgetConfig())
        return await measure(log_dir, max_bytes)

    async def delete_and_notify(partition: Partition, detach: Any = None) -> int:
        count = await delete(partition, detach)
        if detach is not None:
            is_done.set()
        return count

    monkeypatch.setattr(harness.budget, "measure", disable_and_measure)
    monkeypatch.setattr(harness.retention, "delete_old_segments", delete_and_notify)
    await harness.start()
    await asyncio.wait_for(is_done.wait(), TIMEOUT_S)
    assert partition.log.log_start_offset == 0


async def test_plan_reads_only_one_more_segment_of_each_log_than_it_selects(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partitions = [harness.create(f"t{number}", 6) for number in range(6)]
    read, create = [], reclaim.ReclaimableSegment
    monkeypatch.setattr(reclaim, "ReclaimableSegment", lambda *fields: read.append(fields) or create(*fields))
    plan = await harness.budget.plan(await harness.budget.measure(harness.log_dir))
    assert 0 < len(read) <= sum(map(len, plan.values())) + len(partitions)


@pytest.mark.parametrize(("free_mib", "end_offsets"), [(64, [40 * 5 // 16]), (8, [40])], ids=["split", "full volume"])
async def test_preview_assumes_a_split_only_if_the_copy_fits(
    harness: Harness, free_mib: int, end_offsets: list[int]
) -> None:
    harness.create("t", 40, segment_bytes=100 * MIB)  # the excess is a little more than four sixteenths
    harness.space = DiskSpace(total_bytes=200 * MIB, usable_bytes=free_mib * MIB)
    usage = await harness.budget.measure(harness.log_dir, 32 * MIB)
    plan = await harness.budget.plan(usage, await harness.budget.plan_splits(usage, harness.host.clock.wall_ms))
    assert [segments[-1].end_offset for segments in plan.values()] == end_offsets


async def test_listing_skips_segments_that_were_deleted_meanwhile(harness: Harness) -> None:
    partition = harness.create("t", 5)
    segments = reclaim.iter_reclaimable(partition.log, min_age_ms=0)
    assert next(segments).end_offset == 1
    partition.delete_records(3)
    await harness.retention.delete_old_segments(partition)
    assert [segment.end_offset for segment in segments] == [4, 5]
