"""Tests for the journal's acknowledgements, and for recovery after a power failure.

Many tests hold the flushes, so that only the journal can make an append durable.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.partition.acknowledgement import DONE, PENDING
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.journal import (
    EXPIRY_INTERVAL_FRACTION,
    MAX_BATCH_BYTES,
    MAX_BUFFER_BYTES,
    MAX_COMMIT_DELAY_S,
    MAX_LOGS_PER_FLUSH,
    MIN_GENERATION_BYTES,
    SLOW_SYNC_COUNT,
)
from odradek.broker.partition.partition import MAX_VISIBILITY_WAIT_S, wait_until_visible
from odradek.storage.journal.files import BLOCK_BYTES, MAX_FILE_BYTES
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.clocks import NOW_MS, advance_loop_time
from tests.support.harnesses.journal import JournalHarness, create_config
from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.runner.waiting import settle
from tests.support.sim.logs import batch, read_base_offsets, run_retention

pytestmark = pytest.mark.usefixtures("no_fsync")

SEGMENT_BYTES = 600
"""Holds three batches of `JournalHarness.produce`."""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[JournalHarness]:
    node = JournalHarness(tmp_path)
    yield node
    await node.close()


# --- acknowledgements ---


@pytest.mark.parametrize(
    ("config", "acks", "response_waits", "consumer_waits"),
    [
        ({}, -1, True, True),
        ({}, 1, False, True),
        ({}, 0, False, True),
        ({"preallocate": True}, -1, True, True),
        ({"preallocate": True}, 1, False, True),
        ({"flush_on_append": True}, 1, True, True),
        ({"flush_messages": 1}, 1, True, True),
        ({"flush_messages": 2}, 1, False, True),
        ({"flush_ms": 0}, 1, False, True),
        ({"journal_enable": False}, -1, False, False),
    ],
    ids=str,
)
async def test_what_waits_for_the_sync(node, config, acks, response_waits, consumer_waits):
    partition = await node.create_topic(**config)
    advance_loop_time(0)  # no timer may be needed
    node.thread.is_held = True
    partition.append(batch(), acks=acks)
    await settle()
    assert partition.acknowledgement.check(2, acks) == (PENDING if response_waits else DONE)
    assert partition.log.high_watermark == (1 if consumer_waits else 2)
    await node.release()
    assert partition.acknowledgement.check(2, acks) == DONE and partition.log.high_watermark == 2
    assert partition.log.recovery_point < 2
    assert bool(node.list_files()) == consumer_waits
    if consumer_waits:
        node.check_power_failures(partition)


async def test_an_unawaited_coordinator_write_is_durable_within_100_ms(node):
    partition = await node.create_topic()
    for end_offset in (2, 3):
        advance_loop_time(0)
        partition.append(batch(), acks=1, origin=AppendOrigin.COORDINATOR, is_urgent=False)
        assert partition.acknowledgement.check(end_offset, 1) == DONE
        advance_loop_time(0.1)
        await node.wait_for_acknowledgement(partition)
    node.check_power_failures(partition)


async def test_appends_during_a_write_share_the_next_one(node):
    partitions = [await node.create_topic(name) for name in "tuv"]
    node.thread.is_held = True
    for partition in partitions * 2:
        node.append(partition)
        await settle()
    for high_watermarks in ([2, 1, 1], [3, 3, 3]):
        assert len(node.thread.calls) == 1
        node.thread.release()
        await settle()
        assert [partition.log.high_watermark for partition in partitions] == high_watermarks
        node.check_power_failures(*partitions)


@pytest.mark.parametrize("both_return", [True, False])
async def test_a_write_to_a_slow_disk_waits_briefly_for_the_clients_of_the_previous_one(node, both_return):
    first, second = [await node.create_topic(name) for name in "tu"]
    advance_loop_time(0)
    node.thread.monotonic_s = itertools.count(step=0.01).__next__
    for partitions in ([first], [first], [first], [first, second]):  # a single client needs no timer
        for partition in partitions:
            node.append(partition)
        await settle()
        assert first.log.high_watermark == first.log.log_end_offset
    node.append(first)
    await settle()
    assert first.log.high_watermark < first.log.log_end_offset
    if both_return:
        node.append(second)
    else:
        advance_loop_time(MAX_COMMIT_DELAY_S)
    await settle()
    assert all(each.log.high_watermark == each.log.log_end_offset for each in (first, second))


async def test_a_retry_waits_for_the_sync_of_its_original(node):
    partition = await node.create_topic()
    node.thread.is_held = True
    for _ in range(2):
        assert partition.append(batch(producer_id=7, producer_epoch=0, base_sequence=0)).base_offset == 1
        await settle()
        assert partition.acknowledgement.check(2, -1) == PENDING


async def test_an_offset_lookup_stops_waiting_for_a_hung_journal(node):
    partition = await node.create_topic()
    advance_loop_time(0)
    node.thread.is_held = True
    partition.append(batch(), acks=1)
    lookup = asyncio.create_task(wait_until_visible([partition]))
    await settle()
    assert not lookup.done()
    advance_loop_time(2 * MAX_VISIBILITY_WAIT_S)
    await node.run_until(lookup.done)
    await lookup
    assert not partition.acknowledgement.waiters


@pytest.mark.parametrize("seed", range(4))
async def test_a_topic_opts_out_and_in_under_traffic(node, seed):
    rng, partition = random.Random(seed), await node.create_topic(segment_bytes=SEGMENT_BYTES)
    for is_enabled in (False, True) * 3:
        node.host.configure("t", create_config(journal_enable=is_enabled, segment_bytes=SEGMENT_BYTES))
        for _ in range(rng.randrange(4)):
            node.append(partition)
            await settle(rng.randrange(4))
        assert is_enabled or partition.log.high_watermark == partition.log.log_end_offset
    await node.produce(partition)
    node.check_power_failures(partition)
    node.hold_flushes()
    await node.produce(partition)


# --- new logs ---


@pytest.mark.parametrize("count", [1, 8])
async def test_the_first_records_of_a_new_log_need_no_flush(node, count):
    node.hold_flushes()
    partitions = [node.create_new_topic(name, segment_bytes=SEGMENT_BYTES) for name in "tu"]
    for partition in partitions:
        await node.produce(partition, count)
    node.logs.write_checkpoints("replication-offset-checkpoint", "recovery-point-offset-checkpoint")
    node.check_power_failures(*partitions)
    await node.release()
    await node.checkpoints.flush_and_checkpoint()
    assert not (node.paths[0] / "first-flushes").exists()
    node.check_power_failures(*partitions)


async def test_a_new_log_gets_no_records_of_a_deleted_one_that_was_never_flushed(node):
    node.hold_flushes()
    await node.produce(node.create_new_topic(), 3)
    node.host.delete("t")
    partition = node.create_new_topic(incarnation=2)
    await node.produce(partition)
    node.check_power_failures(partition)


# --- appends that the journal cannot take ---


@pytest.mark.parametrize("reason", ["new directory", "opted out", "large batch", "small volume", "full disk"])
async def test_later_commits_wait_for_the_flush_of_a_bypassing_append(node, reason):
    partition = node.create("t", node.paths[0], batches=0, config=create_config())
    await node.produce(partition, 0 if reason == "new directory" else 2)
    node.hold_flushes()
    if reason == "opted out":
        node.host.configure("t", create_config(journal_enable=False))
    elif reason == "small volume":
        node.log_dir.disk.journal_file_bytes = 0
    elif reason == "full disk":
        node.faults.inject_disk_full("write", node.paths[0], ".journal")
    node.append(partition, b"v" * (MAX_BATCH_BYTES if reason == "large batch" else 1))
    high_watermark = partition.log.high_watermark
    await settle()
    node.faults.faults.clear()
    node.log_dir.disk.journal_file_bytes = 1 << 20
    node.host.configure("t", create_config())
    partition.log.roll()
    node.append(partition)
    await settle()
    assert partition.log.high_watermark == high_watermark
    if reason not in ("new directory", "opted out"):
        node.check_power_failures(partition)
    await node.release()
    await node.wait_for_acknowledgement(partition)
    node.check_power_failures(partition)


async def test_a_hung_journal_buffers_a_bounded_amount(node):
    partition = await node.create_topic()
    node.thread.is_held = True
    for _ in range(MAX_BUFFER_BYTES // (MAX_BATCH_BYTES // 2) + 3):
        partition.append(batch(value=bytes(MAX_BATCH_BYTES // 2)), acks=1)
        await settle(2)
    await node.wait_for_acknowledgement(partition)  # by a flush


@pytest.mark.parametrize("operation", ["create", "write", "rename"])
async def test_commits_and_deletions_work_without_space_for_the_journal(node, operation):
    partition = await node.create_topic()
    node.log_dir.disk.journal_file_bytes = 2 * BLOCK_BYTES
    fault = node.faults.inject_disk_full(operation, node.paths[0], ".journal")
    for _ in range(8):
        partition.append(batch(), origin=AppendOrigin.COORDINATOR)
        await node.wait_for_acknowledgement(partition)
    assert fault.hit_count
    node.check_power_failures(partition)
    node.host.delete("t")
    await node.journal.checkpoint()
    assert node.log_dir.is_online and not node.list_files()


@pytest.mark.parametrize(("operation", "code"), [("write", errno.EIO), ("sync", errno.EIO), ("sync", errno.ENOSPC)])
async def test_a_failed_write_or_sync_takes_the_directory_offline(node, operation, code):
    partition = await node.create_topic()
    await node.produce(partition)
    fault = node.faults.inject_fault(operation, node.paths[0], ".journal", code=code)
    with pytest.raises(PartitionError):
        await partition.acknowledgement.wait(node.append(partition) + 1)
    await node.disk.close()
    assert node.host.failed_dirs == [node.log_dir.path]
    assert (partition.log.high_watermark, fault.hit_count) == (2, 1)
    node.logs.close(clean=True)
    assert node.list_files()


# --- checkpoints and restarts ---


async def test_a_full_journal_applies_backpressure_until_its_logs_are_flushed(node):
    quiet, busy = await node.create_topic("quiet"), await node.create_topic("busy")
    node.log_dir.disk.journal_file_bytes = 2 * BLOCK_BYTES
    node.hold_flushes()
    await node.produce(quiet)
    await node.produce(busy, 3)
    full_files = node.list_files()
    offset = node.append(busy)
    await settle()
    assert busy.log.high_watermark == offset
    node.check_power_failures(quiet, busy)
    await node.release()
    await node.produce(busy, 7)
    assert len(node.list_files()) == 2 and set(full_files).isdisjoint(node.list_files())
    node.check_power_failures(quiet, busy)


async def test_every_step_of_a_checkpoint_under_traffic_is_safe(node):
    quiet, busy = await node.create_topic("quiet"), await node.create_topic("busy")
    await node.produce(quiet)
    node.hold_flushes()
    checkpoint = asyncio.create_task(node.journal.checkpoint())
    while not checkpoint.done():
        await node.produce(busy)
        node.executors.release(len(node.executors.waiting))
        await settle()
        node.check_power_failures(quiet, busy)
    await checkpoint


async def test_a_checkpoint_flushes_several_logs_with_each_executor_call(node):
    partitions = [await node.create_topic(f"t{number}") for number in range(4 * MAX_LOGS_PER_FLUSH)]
    for partition in partitions:
        await node.produce(partition)
    node.hold_flushes()
    checkpoint = asyncio.ensure_future(node.journal.checkpoint())
    await node.run_until(lambda: node.disk.flusher.running_count == len(partitions))
    await settle()
    assert len(node.executors.waiting) == 4
    node.append(partitions[1], bytes(MAX_BATCH_BYTES))  # needs another flush
    await node.release()
    await checkpoint
    await node.wait_for_acknowledgement(partitions[1])
    assert all(partition.log.recovery_point == partition.log.log_end_offset for partition in partitions)
    node.check_power_failures(*partitions)


async def test_a_busy_journal_overwrites_its_files_without_growing_them(node):
    partition, inodes, written_zeros = await node.create_topic(), set(), []
    for _ in range(6):
        sizes = sum(path.stat().st_size for path in node.list_files())
        await node.produce(partition, 10)
        written_zeros.append(sum(path.stat().st_size for path in node.list_files()) - sizes)
        await node.journal.expire_entries()
        inodes.update((path.stat().st_ino, node.crash_fs.find(str(path)).durable.size) for path in node.list_files())
        node.check_power_failures(partition)
    assert len(inodes) == 1 and written_zeros[1:] == [0] * 5
    await node.journal.expire_entries()
    assert not node.list_files()


async def test_a_file_is_reused_once_it_is_large_enough_for_its_logs(node):
    partition = await node.create_topic()
    node.log_dir.disk.journal_file_bytes = MAX_FILE_BYTES
    for _ in range(5 * MIN_GENERATION_BYTES // MAX_BATCH_BYTES):
        node.append(partition, bytes(MAX_BATCH_BYTES // 2))
        await node.wait_for_acknowledgement(partition)
        advance_loop_time(0.1)
        await settle()
    assert [path.stat().st_size // MIN_GENERATION_BYTES for path in node.list_files()] in ([0, 1], [1, 0], [1, 1])


@pytest.mark.parametrize("seed", range(6))
async def test_a_record_leaves_a_busy_journal_within_two_checkpoint_intervals(node, seed):
    rng, partition, values = random.Random(seed), await node.create_topic(), []
    node.log_dir.disk.journal_file_bytes = 8 * BLOCK_BYTES
    calls = int(2 / EXPIRY_INTERVAL_FRACTION) - 1  # the last period is left for the flushes
    for period in range(20):
        values.append(b"period %d;" % period)
        for _ in range(rng.choice((1, 2, 7, 9, 12))):
            node.append(partition, values[-1])
            await node.wait_for_acknowledgement(partition)
        is_busy = rng.random() < 0.5  # a write then begins the next generation before the flush has ended
        expiry = asyncio.create_task(node.journal.expire_entries())
        await node.produce(partition, is_busy)
        await expiry
        content = b"".join(path.read_bytes() for path in node.list_files())
        assert not [value for value in values[: 1 - calls] if value in content]
        assert len(node.list_files()) <= 2
    node.check_power_failures(partition)


async def test_an_idle_journal_does_no_io(node):
    assert not node.list_files()
    await node.produce(await node.create_topic())
    await node.journal.checkpoint()
    calls = node.crash_fs.calls
    advance_loop_time(3600)
    await settle()
    await node.journal.checkpoint()
    assert node.crash_fs.calls == calls and not node.list_files()


async def test_a_clean_shutdown_completes_pending_appends_and_deletes_the_journal(node):
    partition = await node.create_topic()
    partition.append(batch(), acks=1, origin=AppendOrigin.COORDINATOR, is_urgent=False)
    await node.disk.close()
    assert partition.log.high_watermark == 2 and node.list_files()
    await node.produce(partition)  # as a coordinator may, because it stops later
    node.logs.close(clean=True)
    assert not node.list_files()


@pytest.mark.parametrize("committed_count", [0, 2])
async def test_records_of_a_killed_process_are_synced_before_they_are_visible(node, tmp_path, committed_count):
    partition = await node.create_topic()
    await node.produce(partition, committed_count)
    await node.disk.close()
    retried = batch(timestamp=NOW_MS, producer_id=7, producer_epoch=0, base_sequence=0)
    end_offset = partition.log.append(retried.copy(), leader_epoch=0).last_offset + 1  # only in the page cache
    node.logs.close(clean=False)
    restarted = JournalHarness(tmp_path, node.crash_fs)
    restarted.hold_flushes()
    restarted.host.configs["t"] = create_config()
    restarted.host.publish_initial_image({"t": 1}, epoch=1)
    partition = restarted.host.manager.get("t", 0)
    assert partition.append(retried).is_duplicate and partition.acknowledgement.check(end_offset, -1) == DONE
    restarted.check_power_failures(partition)
    await restarted.produce(partition)  # needs no flush
    restarted.check_power_failures(partition)
    await restarted.close()


@pytest.mark.parametrize("config", [{}, {"flush_on_append": True}, {"journal_enable": False}], ids=str)
async def test_unflushed_segments_below_the_high_watermark_are_restored_with_any_config(node, config):
    partition = await node.create_topic(segment_bytes=SEGMENT_BYTES)
    node.hold_flushes()
    await node.produce(partition, 10)
    node.logs.write_checkpoints("replication-offset-checkpoint", "recovery-point-offset-checkpoint")
    node.host.configs["t"] = create_config(**config)  # applies after the restart
    node.check_power_failures(partition)
    partition.log.active_segment.log.open().sync()  # leaves a hole before an intact segment
    node.crash_fs.sync_dir(partition.log.path)
    node.check_power_failures(partition)


# --- other features ---


@pytest.mark.parametrize("removal", ["retention", "compaction", "DeleteRecords"])
async def test_replay_does_not_restore_removed_records(node, removal):
    policy = frozenset({"compact" if removal == "compaction" else "delete"})
    partition = await node.create_topic(segment_bytes=SEGMENT_BYTES, cleanup_policy=policy, retention_bytes=600)
    node.hold_flushes()
    await node.produce(partition, 10)
    if removal == "retention":
        run_retention(partition.log, NOW_MS)
        node.crash_fs.sync_dir(partition.log.path)
    elif removal == "compaction":
        cleaner = CleanerHarness(node.host)
        await cleaner.scan()
        await cleaner.finish()
    else:
        partition.delete_records(7)
        node.logs.write_checkpoints("log-start-offset-checkpoint")
    assert read_base_offsets(partition.log)[0] > 3
    node.check_power_failures(partition)


@pytest.mark.parametrize("log_start_offset", [2, 4])
async def test_a_cleaner_checkpoint_that_follows_the_log_start_does_not_prevent_replay(node, log_start_offset):
    policy = frozenset({"compact", "delete"})
    partition = await node.create_topic(segment_bytes=SEGMENT_BYTES, cleanup_policy=policy)
    node.logs.set_cleaner_checkpoint(partition.tp, 0)
    node.hold_flushes()
    await node.produce(partition, log_start_offset)
    partition.delete_records(log_start_offset)
    node.logs.write_checkpoints("log-start-offset-checkpoint")
    await CleanerHarness(node.host).scan()
    assert node.logs.cleaner_checkpoint(partition.tp) == log_start_offset
    await node.produce(partition, 3)
    node.crash_fs.sync_dir(partition.log.path)
    node.check_power_failures(partition)


async def test_a_recreated_topic_gets_only_its_own_entries(node):
    deleted = await node.create_topic()
    await node.produce(deleted, 2)
    await node.checkpoints.flush_and_checkpoint()
    await node.produce(deleted, 3)
    node.host.delete("t")
    node.logs.set_preferred_dir(deleted.tp, node.log_dir.path)
    partition = node.host.create("t", incarnation=2)
    await node.produce(partition, 4)
    node.check_power_failures(partition)


async def test_a_moved_log_uses_the_journal_of_its_directory(node):
    partition = await node.create_topic(segment_bytes=SEGMENT_BYTES)
    await node.produce(partition, 4)
    node.host.configure("t", create_config())  # the copies may have other segment boundaries
    await node.moves.start()
    for path in reversed(node.paths):
        node.append(partition)
        await node.moves.alter(partition.tp, str(path))
        await node.run_until(lambda: not node.moves.active_moves())
        assert node.log_dir_name(partition) == path.name and not list(path.glob("*.journal"))
        await node.produce(partition)
        node.hold_flushes()
        await node.produce(partition, 2)
        node.check_power_failures(partition)
        await node.release()


async def test_mirrored_batches_keep_their_gaps_epochs_and_log_start(node):
    config = create_config(mirror_name="source", segment_bytes=SEGMENT_BYTES)
    partition = node.host.create("t", epoch=100, config=config)
    for epoch in range(8):
        offsets = (10 * epoch, 10 * epoch + 5)
        partition.append_copied(b"".join(batch(base_offset=offset, leader_epoch=epoch) for offset in offsets))
        await node.wait_for_acknowledgement(partition)
        node.hold_flushes()
    node.check_power_failures(partition)
    partition.increment_log_start_offset(45)
    node.logs.write_checkpoints("log-start-offset-checkpoint")
    node.check_power_failures(partition)


@pytest.mark.parametrize("flush_on_append", [False, True])
async def test_writeback_and_page_cache_trimming_continue(node, flush_on_append):
    partition = await node.create_topic(writeback_window_bytes=8192, flush_on_append=flush_on_append)
    node.host.page_cache_evictions.clear()
    for _ in range(4):
        node.append(partition, bytes(20_000))
        await settle()
    assert node.disk.writeback_scheduler.latency_seconds.count == 4
    assert node.host.page_cache_evictions
    assert (partition.log.recovery_point, partition.log.high_watermark) == (1, 5)


async def test_a_committed_append_also_waits_for_its_direct_write(node):
    partition = await node.create_topic(preallocate=True, segment_bytes=SEGMENT_BYTES)
    await node.produce(partition, 4)
    await settle()
    assert partition.log.active_segment.log.is_direct
    node.hold_flushes()
    for _ in range(3):
        node.append(partition)
    await settle()
    assert (partition.acknowledgement.durable_offset, partition.log.high_watermark) == (8, 5)
    node.check_power_failures(partition)
    await node.release()
    await node.wait_for_acknowledgement(partition)
    node.check_power_failures(partition)


# --- slow disks ---


@pytest.mark.parametrize(
    ("durations_s", "warning_count"),
    [([0.002], 0), ([0.002, 0.002, 5], 0), ([0.05], 1)],
    ids=["fast", "occasionally slow", "slow"],
)
async def test_a_slow_disk_causes_one_warning_that_names_the_choices(node, caplog, durations_s, warning_count):
    partition = await node.create_topic()
    for duration_s in durations_s * (3 * SLOW_SYNC_COUNT // len(durations_s)):
        node.thread.monotonic_s = itertools.count(step=duration_s).__next__
        await node.produce(partition)
    warnings = [message for message in caplog.messages if "syncs slowly" in message]
    assert len(warnings) == warning_count
    for warning in warnings:
        assert all(text in warning for text in (node.log_dir.path, "acks=1", "odradek.log.journal.enable=false"))
