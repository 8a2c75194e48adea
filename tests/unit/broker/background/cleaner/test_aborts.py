"""Tests for cleaning passes interrupted by pauses, deletion, truncation, policy changes and shutdown."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataDelta
from odradek.config.views import LogConfig
from odradek.storage.compaction.task import CleaningProgress
from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.runner.waiting import settle
from tests.unit.broker.background.cleaner.test_log_cleaner import SCHEDULED, block_workers, checkpoint_lines


async def test_paused_log_is_skipped_until_all_pauses_are_resumed(harness: CleanerHarness) -> None:
    partition = harness.create("t")
    block_workers(harness)
    await harness.scan()
    await harness.cleaner.pause(partition.tp)
    assert not harness.cleaner.is_cleaning(partition.tp)
    assert harness.leftovers("t") == []
    await harness.cleaner.pause(partition.tp)
    harness.cleaner.resume(partition.tp)
    await harness.scan()
    assert not harness.cleaner.is_cleaning(partition.tp)
    harness.cleaner.resume(partition.tp)
    await harness.scan()
    assert harness.cleaner.is_cleaning(partition.tp)
    assert harness.cleaner.stats.aborted_pass_count == 1


async def test_topic_deletion_aborts_pass_and_removes_checkpoint_entry(harness: CleanerHarness) -> None:
    tp = harness.create("t", segments=4).tp
    harness.create("elsewhere")
    harness.create("stays")
    for topic_partition in (tp, harness.tp("stays")):
        harness.hosted.logs.set_cleaner_checkpoint(topic_partition, 0)
    block_workers(harness)
    await harness.scan()
    assert harness.cleaner.is_cleaning(tp)
    delta = MetadataDelta(deleted_topics=(harness.hosted.current_image.topics_by_name["t"],))
    harness.hosted.delete("t")
    harness.cleaner.on_metadata_update(delta, harness.hosted.current_image)
    await settle(60)
    assert not harness.cleaner.is_cleaning(tp)
    assert not harness.hosted.failed_dirs
    assert checkpoint_lines(harness, "stays") == ["stays 0 0"]


@pytest.mark.parametrize("step", range(1, 6))
async def test_deletion_at_any_swap_step_is_safe(harness: CleanerHarness, step: int) -> None:
    tp = harness.create("t").tp
    other = harness.create("u", segments=1)
    calls = 0

    def before(call: Any) -> None:
        nonlocal calls
        calls += 1
        if calls == step and tp in harness.hosted.logs.logs:
            topic = harness.hosted.current_image.topics_by_name["t"]
            harness.hosted.delete("t")
            harness.cleaner.on_metadata_update(MetadataDelta(deleted_topics=(topic,)), harness.hosted.current_image)

    harness.executors.before = before
    for _ in range(2):
        await harness.scan()
        await harness.finish()
    assert tp not in harness.hosted.logs.logs
    assert not harness.hosted.failed_dirs
    assert not harness.cleaner.failure_tracker.uncleanable_entries
    assert other.tp in harness.hosted.logs.logs
    assert "u" in harness.passes


@pytest.mark.parametrize("config", [LogConfig(), SCHEDULED], ids=["delete", "scheduled and compact"])
async def test_disabling_compaction_aborts_pass(harness: CleanerHarness, config: LogConfig) -> None:
    tp = harness.create("t").tp
    block_workers(harness)
    await harness.scan()
    harness.hosted.configure("t", config)
    harness.cleaner.on_metadata_update(
        MetadataDelta(changed_configs=frozenset({(TOPIC_RESOURCE, "t")})), harness.hosted.current_image
    )
    await settle()
    assert not harness.cleaner.is_cleaning(tp)
    assert harness.passes == []


async def test_progress_report_detects_disabled_compaction(harness: CleanerHarness) -> None:
    partition = harness.create("t")
    block_workers(harness)
    await harness.scan()
    partition.log.config = LogConfig()
    harness.workers[0].report(CleaningProgress(1, 2, 3))
    await settle()
    assert not harness.cleaner.is_cleaning(partition.tp)


@pytest.mark.parametrize("is_read_before", [False, True])
async def test_truncation_aborts_pass_without_marking_log_uncleanable(
    harness: CleanerHarness, is_read_before: bool
) -> None:
    partition = harness.create("t")
    if is_read_before:
        harness.executors.before = lambda call: partition.log.truncate_to(30)
        await harness.scan()
    else:
        block_workers(harness)
        await harness.scan()
        partition.log.truncate_to(30)
    await harness.finish()
    harness.executors.before = lambda call: None
    assert harness.leftovers("t") == []
    assert harness.hosted.logs.cleaner_checkpoint(partition.tp) is None
    assert [record.offset for record in harness.records("t")] == list(range(30))
    assert (harness.cleaner.stats.aborted_pass_count, harness.cleaner.stats.failed_pass_count) == (1, 0)
    assert harness.after_pass_calls == []
    assert harness.cleaner.next_scan_delay_ms <= harness.config.backoff_ms
    harness.hosted.clock.wall_ms += harness.config.backoff_ms
    await harness.scan()
    await harness.finish()
    assert harness.cleaner.stats.completed_pass_count == 1


async def test_close_aborts_passes_and_waits(harness: CleanerHarness) -> None:
    tp = harness.create("t").tp
    block_workers(harness)
    await harness.scan()
    await harness.cleaner.close()
    assert not harness.cleaner.is_cleaning(tp)
    assert harness.leftovers("t") == []
    assert all(child.has_exited for child in harness.workers)
    await harness.cleaner.scan()
    assert harness.cleaner.running_count == 0


@pytest.mark.parametrize("step", range(1, 5))
async def test_close_during_swap_completes_swap(harness: CleanerHarness, step: int) -> None:
    partition = harness.create("t")
    calls = 0
    closing: list[Any] = []

    def before(call: Any) -> None:
        nonlocal calls
        calls += 1
        if calls == step:
            closing.append(harness.cleaner._tasks.spawn("close", harness.cleaner.close()))

    harness.executors.before = before
    await harness.scan()
    while harness.cleaner.is_cleaning(partition.tp):
        await settle()
    assert harness.leftovers("t") == []
    assert [record.offset for record in harness.records("t")][-2:] == [58, 59]
    await settle()


async def test_log_that_replaces_a_cleaned_one_gets_no_checkpoint(harness: CleanerHarness) -> None:
    tp = harness.create("t").tp

    def before(call: Any) -> None:
        if getattr(call, "__name__", "") == "sync":  # the last step of the last swap
            harness.hosted.delete("t")
            harness.hosted.create("t", incarnation=2)

    harness.executors.before = before
    await harness.scan()
    await harness.finish()
    assert harness.cleaner.stats.aborted_pass_count == 1
    assert harness.hosted.logs.cleaner_checkpoint(tp) is None
