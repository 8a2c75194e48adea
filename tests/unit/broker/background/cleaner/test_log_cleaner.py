"""Tests for the log cleaner's scheduling, failure handling and reporting."""

from __future__ import annotations

import errno
import logging
from dataclasses import replace
from typing import Any

import pytest

from odradek.broker.background.cleaner.child import CleanerProcessDied, CleaningFailed
from odradek.broker.background.cleaner.ipc import CleanFailureKind
from odradek.broker.background.cleaner.state import PROGRESS_LOG_INTERVAL_NS
from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataDelta
from odradek.config.views import LogConfig
from odradek.storage.compaction.offset_map import SLOT_BYTES
from odradek.storage.compaction.task import CleaningProgress
from odradek.storage.errors import StorageFailure
from odradek.storage.log.swap import SegmentSwap
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_cleaner import COMPACT, CleanerHarness
from tests.support.runner.waiting import settle

SCHEDULED = replace(COMPACT, delivery_mode="scheduled")
"""Rejected by config validation but possible in stored metadata. A scheduled topic is never compacted."""


def checkpoint_lines(harness: CleanerHarness, topic: str) -> list[str]:
    path = harness.hosted.log_path(topic).parent / "cleaner-offset-checkpoint"
    return path.read_text().splitlines()[2:]


def block_workers(harness: CleanerHarness) -> CleanerHarness:
    harness.blocks_tasks = True
    return harness


# --- scheduling ---


async def test_cleaning_retains_latest_record_per_key_and_advances_checkpoint(
    harness: CleanerHarness,
) -> None:
    partition = harness.create("t")
    await harness.scan()
    await harness.finish()
    assert [(record.offset, record.key, record.value) for record in harness.records("t")] == [
        (58, b"0", b"9"),
        (59, b"1", b"9"),
    ]
    assert partition.log.log_end_offset == 60
    assert checkpoint_lines(harness, "t") == ["t 0 60"]
    assert harness.after_pass_calls == [("t", False)]
    assert harness.leftovers("t") == []
    stats = harness.cleaner.stats
    assert (stats.completed_pass_count, stats.failed_pass_count, stats.aborted_pass_count, stats.removed_records) == (
        1,
        0,
        0,
        58,
    )
    assert 0 < stats.written_bytes < stats.read_bytes


async def test_pass_without_duplicates_writes_every_byte_copied(harness: CleanerHarness) -> None:
    harness.fill(harness.create("t", segments=0), keys=40, rounds=1)
    await harness.scan()
    await harness.finish()
    last = harness.cleaner.stats.last_pass
    assert last.written_bytes == last.copy_read_bytes > 0
    assert last.read_bytes == 2 * last.copy_read_bytes


async def test_buffer_utilization_is_relative_to_per_thread_buffer(harness: CleanerHarness) -> None:
    harness.config = harness.config._replace(dedupe_buffer_size=2 * 100 * SLOT_BYTES, threads=2)
    harness.fill(harness.create("t", segments=0), keys=40, rounds=1)
    await harness.scan()
    await harness.finish()
    assert harness.cleaner.stats.last_pass.offset_map_utilization == 0.4
    harness.fill(harness.create("more", segments=0), keys=400, rounds=1)
    await harness.scan()
    await harness.finish()
    assert harness.cleaner.stats.last_pass.offset_map_utilization == harness.config.io_buffer_load_factor


async def test_clean_log_is_skipped_and_idle_processes_stop(harness: CleanerHarness) -> None:
    harness.create("t")
    await harness.scan()
    await harness.finish()
    assert [child.has_exited for child in harness.workers] == [False]
    await harness.scan()
    assert harness.passes == ["t"]
    assert [child.has_exited for child in harness.workers] == [True]


@pytest.mark.parametrize("config", [LogConfig(), SCHEDULED], ids=["delete", "scheduled and compact"])
async def test_non_compacted_logs_are_skipped(harness: CleanerHarness, config: LogConfig) -> None:
    harness.create("t", config=config)
    await harness.scan()
    assert not harness.workers


async def test_dirtiest_log_is_cleaned_first(harness: CleanerHarness) -> None:
    for topic in ("less", "more"):
        harness.create(topic, segments=4)
    harness.hosted.logs.set_cleaner_checkpoint(harness.tp("less"), 20)
    block_workers(harness)
    await harness.scan()
    assert harness.cleaner.is_cleaning(harness.tp("more"))
    assert not harness.cleaner.is_cleaning(harness.tp("less"))
    assert harness.cleaner.waiting_count == 1
    harness.hosted.clock.wall_ms += 5_000
    assert harness.cleaner.oldest_waiting_seconds == 5
    await harness.scan()
    assert harness.cleaner.oldest_waiting_seconds == 5
    await harness.finish()
    await harness.scan()
    await harness.finish()
    assert harness.passes == ["more", "less"]
    assert len(harness.workers) == 1
    assert harness.cleaner.waiting_count == 0


async def test_max_compaction_lag_overrides_min_dirty_ratio(harness: CleanerHarness) -> None:
    config = replace(COMPACT, min_cleanable_dirty_ratio=0.9)
    harness.create("patient", segments=4, config=config)
    harness.create("overdue", segments=4, config=replace(config, max_compaction_lag_ms=1_000))
    for topic in ("patient", "overdue"):
        harness.hosted.logs.set_cleaner_checkpoint(harness.tp(topic), 60)
    harness.hosted.clock.wall_ms += 6_000
    block_workers(harness)
    await harness.scan()
    assert [child.request.task.tp.topic for child in harness.workers] == ["overdue"]
    assert harness.cleaner.waiting_count == 0
    assert harness.cleaner.stats.max_compaction_delay_ms == 5_000
    assert harness.cleaner.stats.max_dirty_ratio == pytest.approx(0.25)


async def test_concurrent_passes_are_limited_and_share_memory_and_rate(harness: CleanerHarness) -> None:
    harness.config = harness.config._replace(threads=2, io_max_bytes_per_second=1_000.0)
    for topic in ("x", "y", "z"):
        harness.create(topic)
    block_workers(harness)
    await harness.scan()
    assert harness.cleaner.running_count == 2
    first, second = harness.workers
    assert (first.rates[-1], second.rates[-1]) == (500, 500)
    assert first.request is not None
    assert first.request.task.dedupe_buffer_bytes == harness.config.dedupe_buffer_size // 2
    first.proceed()
    await settle(60)
    assert second.rates[-1] == 1_000
    harness.config = harness.config._replace(threads=1, io_max_bytes_per_second=200.0)
    await harness.scan()
    assert harness.cleaner.running_count == 1
    assert second.rates[-1] == 200


async def test_zero_threads_disables_cleaning(harness: CleanerHarness) -> None:
    harness.config = harness.config._replace(threads=0)
    harness.create("t")
    await harness.scan()
    assert (harness.cleaner.running_count, harness.cleaner.waiting_count) == (0, 1)


async def test_only_one_pass_runs_per_log(harness: CleanerHarness) -> None:
    harness.config = harness.config._replace(threads=4)
    harness.create("t")
    block_workers(harness)
    await harness.scan()
    await harness.scan()
    assert len(harness.workers) == 1


async def test_checkpoint_below_log_start_is_reset_and_persisted(harness: CleanerHarness) -> None:
    partition = harness.create("t", segments=2)
    harness.hosted.logs.set_cleaner_checkpoint(partition.tp, 10)
    partition.log.increment_log_start_offset(40)
    await harness.scan()
    assert not harness.workers
    assert checkpoint_lines(harness, "t") == ["t 0 40"]


async def test_groups_are_installed_during_pass(harness: CleanerHarness) -> None:
    config = replace(COMPACT, segment_bytes=2_000)
    partition = harness.create("t", segments=4, config=config, keys=20)
    before = partition.log.segment_count
    swaps: list[bool] = []
    harness.executors.before = lambda call: swaps.append(harness.cleaner.is_cleaning(partition.tp))
    await harness.scan()
    await harness.finish()
    assert swaps
    assert harness.leftovers("t") == []
    assert len(harness.records("t")) == 20
    assert partition.log.segment_count <= before


# --- failures ---


async def test_uncleanable_log_is_reported_once_and_does_not_block_others(
    harness: CleanerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.create("bad", segments=4)
    harness.create("good", segments=3)
    harness.hosted.logs.set_cleaner_checkpoint(harness.tp("good"), 20)
    block_workers(harness)
    await harness.scan()
    harness.workers[0].proceed(CleaningFailed(CleanFailureKind.DATA, "CorruptBatch: at 17", "Traceback ..."))
    await harness.finish()
    harness.blocks_tasks = False
    for _ in range(3):
        harness.hosted.clock.wall_ms += 3_600_000
        await harness.scan()
        await harness.finish()
    assert harness.passes == ["good"]
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == 1
    assert "topic=bad partition=0" in errors[0].message
    assert "CorruptBatch: at 17" in errors[0].message
    assert [entry.log.tp.topic for entry in harness.cleaner.failure_tracker.uncleanable_entries] == ["bad"]
    assert harness.cleaner.stats.failed_pass_count == 1


async def test_uncleanable_log_is_retried_after_policy_change(harness: CleanerHarness) -> None:
    harness.create("bad")
    block_workers(harness)
    await harness.scan()
    harness.workers[0].proceed(CleaningFailed(CleanFailureKind.DATA, "bad batch", ""))
    await harness.finish()
    harness.blocks_tasks = False
    for config in (LogConfig(), COMPACT):
        harness.hosted.configure("bad", config)
        harness.cleaner.on_metadata_update(
            MetadataDelta(changed_configs=frozenset({(TOPIC_RESOURCE, "bad")})), harness.hosted.current_image
        )
    assert not harness.cleaner.failure_tracker.uncleanable_entries
    await harness.scan()
    await harness.finish()
    assert harness.passes == ["bad"]


async def test_corrupt_log_is_marked_uncleanable_without_traceback(
    harness: CleanerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    partition = harness.create("bad")
    path = harness.hosted.log_path("bad") / f"{20:020d}.log"
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    await harness.scan()
    while harness.cleaner.is_cleaning(partition.tp):
        await settle()
    assert harness.leftovers("bad") == []
    assert harness.cleaner.stats.failed_pass_count == 1
    assert harness.hosted.logs.cleaner_checkpoint(partition.tp) is None
    (error,) = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    assert "reason=UncleanableLog: the batch at" in error
    assert "\n" not in error


@pytest.mark.parametrize(
    "failure", [CleanerProcessDied("signal 9"), CleaningFailed(CleanFailureKind.TRANSIENT, "MemoryError: ", "")]
)
async def test_transient_failure_is_retried_in_new_process_after_backoff(
    harness: CleanerHarness, failure: Exception
) -> None:
    harness.create("t")
    block_workers(harness)
    await harness.scan()
    harness.workers[0].proceed(failure)
    harness.workers[0].is_alive = False
    await harness.finish()
    await harness.scan()
    assert harness.cleaner.running_count == 0
    assert harness.cleaner.next_scan_delay_ms <= harness.config.backoff_ms
    harness.hosted.clock.wall_ms += harness.config.backoff_ms
    await harness.scan()
    assert len(harness.workers) == 2
    await harness.finish()
    assert harness.passes == ["t"]
    assert not harness.cleaner.failure_tracker.uncleanable_entries
    assert harness.cleaner.failure_tracker.next_retry_ms() is None


async def test_expired_retry_triggers_only_one_scan(harness: CleanerHarness) -> None:
    log = harness.create("t", config=LogConfig()).log
    cleaner = harness.cleaner
    harness.hosted.clock.wall_ms += cleaner.failure_tracker.schedule_retry(log, cleaner._monotonic_ms(), 1_000)
    assert cleaner.next_scan_delay_ms < harness.config.backoff_ms
    await harness.scan()
    assert cleaner.next_scan_delay_ms == harness.config.backoff_ms


async def test_spawn_failure_is_retried(harness: CleanerHarness) -> None:
    harness.create("t")
    harness.spawn_error = OSError(errno.EMFILE, "Too many open files")
    await harness.scan()
    await harness.finish()
    assert harness.cleaner.stats.failed_pass_count == 1
    harness.spawn_error = None
    harness.hosted.clock.wall_ms += harness.config.backoff_ms
    await harness.scan()
    await harness.finish()
    assert harness.passes == ["t"]


async def test_disk_failure_takes_only_its_directory_offline(harness: CleanerHarness) -> None:
    harness.config = harness.config._replace(threads=2)
    failed, surviving = harness.create("x").tp, harness.create("y").tp
    block_workers(harness)
    await harness.scan()
    harness.workers[0].proceed(CleaningFailed(CleanFailureKind.DISK, "OSError: EIO", ""))
    await harness.finish()
    assert list(harness.hosted.logs.logs) == [surviving]
    assert len(harness.hosted.failed_dirs) == 1
    assert harness.passes == ["y"]
    assert not harness.cleaner.is_cleaning(failed)


async def test_install_failure_takes_directory_offline(
    harness: CleanerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = harness.create("t")

    def failing_stage(swap: SegmentSwap) -> None:
        raise StorageFailure("EIO", partition.log.path)

    monkeypatch.setattr(SegmentSwap, "stage", failing_stage)
    await harness.scan()
    await harness.finish()
    assert partition.tp not in harness.hosted.logs.logs
    assert harness.cleaner.stats.failed_pass_count == 1


async def test_scan_exception_sets_is_failing_until_next_success(
    harness: CleanerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.config = harness.config._replace(backoff_ms=0)
    broken = True

    def config() -> Any:
        if broken:
            raise ValueError("a bug")
        return harness.config

    monkeypatch.setattr(harness.cleaner, "_config", config)
    assert not harness.cleaner.has_last_scan_failed
    await harness.cleaner.try_scan()
    assert harness.cleaner.has_last_scan_failed
    broken = False
    await harness.cleaner.try_scan()
    assert not harness.cleaner.has_last_scan_failed


# --- reporting ---


async def test_start_progress_and_completion_are_logged(
    harness: CleanerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    harness.create("t")
    block_workers(harness)
    await harness.scan()
    report = harness.workers[0].report
    report(CleaningProgress(10, 4 << 20, 0))
    harness.hosted.clock.wall_ms += PROGRESS_LOG_INTERVAL_NS // 1_000_000
    report(CleaningProgress(1 << 20, 4 << 20, 77))
    report(CleaningProgress(2 << 20, 4 << 20, 99))
    await harness.finish()
    messages = [record.message for record in caplog.records if "cleaning" in record.message]
    assert len(messages) == 3
    assert messages[0].startswith("cleaning started topic=t partition=0 first_dirty_offset=0 end_offset=60 ")
    assert f"read_bytes={1 << 20} total_bytes={4 << 20} written_bytes=77 mib_per_s=0.1 eta_s=30" in messages[1]
    assert messages[2].startswith("cleaning done topic=t partition=0 end_offset=60 ")
    assert "removed_records=58" in messages[2]
    read_bytes = int(messages[2].split("read_bytes=")[1].split()[0])
    seconds = PROGRESS_LOG_INTERVAL_NS / 1e9
    assert messages[2].endswith(f"took_s={seconds:.3f} mib_per_s={read_bytes / (1 << 20) / seconds:.1f}")


async def test_time_since_last_run_increases(harness: CleanerHarness) -> None:
    await harness.scan()
    harness.hosted.clock.wall_ms = NOW_MS + 700
    assert harness.cleaner.time_since_last_run_ms == 700


async def test_pass_exposes_progress(harness: CleanerHarness) -> None:
    harness.create("t")
    harness.blocks_tasks = True
    await harness.scan()
    (running,) = harness.cleaner.active_passes()
    assert (running.tp.topic, running.read_bytes, running.remaining_bytes) == ("t", 0, 0), (
        "no progress has been reported yet"
    )
    harness.workers[0].report(CleaningProgress(300, 1000, 20))
    assert (running.read_bytes, running.remaining_bytes) == (300, 700)
    harness.workers[0].report(CleaningProgress(910, 900, 50))
    assert running.remaining_bytes == 0
    await harness.finish()
    assert harness.cleaner.active_passes() == []
