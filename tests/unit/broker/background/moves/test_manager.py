"""Tests for log directory moves under concurrent appends and flushes, and their order and throttling.

The swap is the final step of a move, in which the future log replaces the current log.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.background.moves.worker import worker_index
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.log.copier import MAX_REMAINING_SEGMENTS
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_dir_moves import (
    CONFIG,
    LogDirMoveHarness,
    cleaner_pause_count,
    normalized_dir_names,
    read_log_bytes,
)
from tests.support.runner.waiting import settle


async def test_move_preserves_data_and_offsets(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    before, ends = read_log_bytes(partition), (partition.log.high_watermark, partition.log.log_end_offset)
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert read_log_bytes(partition) == before
    assert (partition.log.high_watermark, partition.log.log_end_offset) == ends
    assert harness.append(partition) == 10
    assert normalized_dir_names(paths[0]) == ["t-0-delete"]
    assert normalized_dir_names(paths[1]) == ["t-0"]
    assert harness.assigned == [(partition.tp, harness.logs.dirs[1].directory_id)]
    assert (harness.moves.completed_count, harness.moves.copied_bytes) == (1, len(before))
    assert partition.admission.has_append_capacity
    assert cleaner_pause_count(harness, "t") == 0


async def test_move_recognizes_retries_of_uncopied_batches(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=0)

    def send(sequence: int) -> int:
        batch = build_batch([(b"k", b"v")], timestamp=NOW_MS, producer_id=7, producer_epoch=0, base_sequence=sequence)
        return partition.append(batch).base_offset

    offsets = [send(sequence) for sequence in range(5)]
    partition.log.increment_log_start_offset(4)
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert [send(sequence) for sequence in range(6)] == [*offsets, 5]


async def test_move_updates_checkpoints_of_both_directories(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=20, config=LogConfig(cleanup_policy=frozenset({"delete"})))
    partition.log.increment_log_start_offset(5)
    await harness.checkpoints.checkpoint_all()
    harness.logs.set_cleaner_checkpoint(partition.tp, 3)
    await harness.cleaner.write_checkpoints()
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    await harness.checkpoints.checkpoint_if_requested()
    for name in ("recovery-point-offset", "replication-offset", "log-start-offset", "cleaner-offset"):
        assert "t 0" not in (paths[0] / f"{name}-checkpoint").read_text(), name
    expected = {"recovery-point-offset": 20, "replication-offset": 20, "cleaner-offset": 3}
    for name, offset in expected.items():
        assert f"t 0 {offset}\n" in (paths[1] / f"{name}-checkpoint").read_text()
    assert partition.log.log_start_offset == 5


async def test_appends_continue_during_copy(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=50)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    appended = 50
    while harness.moves.active_moves():
        await settle(5)
        if partition.admission.has_append_capacity:
            assert harness.append(partition) == appended
            appended += 1
            assert partition.log is harness.logs.logs[partition.tp]
        if harness.executors.waiting:
            harness.executors.release()
        if appended > 70:
            harness.executors.is_blocked = lambda pool: False
    assert partition.log.log_end_offset == appended > 55
    assert len(read_log_bytes(partition)) == partition.log.size_bytes


@pytest.mark.parametrize("rolls_during_flush", [False, True])
async def test_many_small_segments_are_copied_before_appends_pause(
    harness: LogDirMoveHarness, paths: list[Path], rolls_during_flush: bool
) -> None:
    partition = harness.create("t", paths[0], batches=1)
    partition.log.roll()
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1 << 20))
    await harness.moves.alter(partition.tp, str(paths[1]))
    move = harness.get_move(partition)
    # The first step after the copy has caught up is the flush that precedes the pause.
    harness.executors.is_blocked = lambda pool: pool.is_move and move.copier.is_caught_up == rolls_during_flush
    await harness.moves.start()
    await harness.run_until(lambda: harness.executors.waiting)
    assert partition.admission.has_append_capacity
    for _ in range(40):
        harness.append(partition)
        partition.log.roll()
    before = read_log_bytes(partition)
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release()
    await harness.run_until(lambda: partition.admission.is_replacing_log)
    assert move.offset_lag <= MAX_REMAINING_SEGMENTS  # each segment has one record
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert (harness.log_dir_name(partition), read_log_bytes(partition)) == ("b", before)


async def test_append_paused_by_swap_goes_to_new_directory(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    order = []

    def on_assign() -> None:
        assert not partition.admission.has_append_capacity and partition.admission.is_replacing_log
        order.append("swap")

    harness.before_assigned = on_assign
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: partition.admission.is_replacing_log)
    await partition.admission.wait_for_append_capacity()
    order.append("append")
    assert harness.append(partition) == 10
    assert (order, harness.log_dir_name(partition)) == (["swap", "append"], "b")
    await harness.run_until(lambda: not harness.moves.active_moves())


async def test_swap_waits_for_appends_awaiting_flush(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], config=LogConfig(flush_messages=1))
    await settle(50)
    await harness.moves.alter(partition.tp, str(paths[1]))
    harness.executors.is_blocked = lambda pool: pool.kind is Pool.WRITE and pool.path == paths[0]
    harness.append(partition)
    acknowledged = asyncio.ensure_future(partition.acknowledgement.wait(11))
    await harness.moves.start()
    await settle(500)
    assert harness.assigned == [] and not acknowledged.done()
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert acknowledged.done() and partition.log.high_watermark == 11
    harness.append(partition)
    await partition.acknowledgement.wait(12)
    assert partition.log.recovery_point == 12


async def test_in_flight_flush_delays_renames(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0])
    await harness.moves.alter(partition.tp, str(paths[1]))
    harness.executors.is_blocked = lambda pool: pool.kind is Pool.WRITE and pool.path == paths[0]
    flush = asyncio.ensure_future(harness.disk.flusher.flush(partition))
    await settle(50)
    await harness.moves.start()
    await settle(500)
    assert harness.assigned and normalized_dir_names(paths[0]) == ["t-0"]
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b" and flush.done()
    assert harness.host.failed_dirs == []


async def test_future_log_follows_log_start_offset_and_config_changes(
    harness: LogDirMoveHarness, paths: list[Path]
) -> None:
    partition = harness.create("t", paths[0], batches=40, config=LogConfig(segment_bytes=1000))
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=1000))
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    for _ in range(4):
        await harness.run_until(lambda: harness.executors.waiting)
        harness.executors.release()
    partition.delete_records(25)
    harness.host.configure("t", replace(partition.log.config, segment_bytes=5000, retention_ms=1))
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert (partition.log.log_start_offset, partition.log.config.segment_bytes) == (25, 5000)
    assert partition.log.first_segment_base_offset > 15
    assert not any(name.endswith(".deleted") for name in os.listdir(partition.log.path))


async def test_move_preserves_delivery_watermark_and_pending_records(
    harness: LogDirMoveHarness, paths: list[Path]
) -> None:
    partition = harness.create("t", paths[0], batches=0, config=LogConfig(delivery_mode="scheduled"))
    for due_in_ms in (0, 5000):
        partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS + due_in_ms))
    harness.host.timers.advance_ms(250)
    harness.clock.wall_offset_ms -= 3_600_000
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert partition.visible_end_offset(2) == 1
    harness.clock.wall_offset_ms += 3_600_000
    harness.host.timers.advance_ms(5000)
    assert partition.log.consumable_end_offset == 2


async def test_truncation_is_applied_to_future_log(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=20)
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=500))
    harness.executors.is_blocked = lambda pool: pool.is_move
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    for _ in range(3):
        await harness.run_until(lambda: harness.executors.waiting)
        harness.executors.release()
    partition.log.truncate_to(5)
    harness.host.set_leader("t", 1, 4)
    harness.append(partition, b"another")
    harness.executors.is_blocked = lambda pool: False
    harness.executors.release(len(harness.executors.waiting))
    before = read_log_bytes(partition)
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"
    assert read_log_bytes(partition) == before
    assert partition.log.log_end_offset == 6


async def test_moves_run_sequentially_in_topic_order(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partitions = [harness.create(name, paths[0], batches=30) for name in ("z", "a", "m")]
    harness.moves.reconfigure(CONFIG._replace(chunk_bytes=700))
    for partition in partitions:
        await harness.moves.alter(partition.tp, str(paths[1]))
    await harness.moves.start()
    await harness.run_until(lambda: not harness.moves.active_moves(), iterations=20_000)
    assert [tp.topic for tp, _ in harness.assigned] == ["a", "m", "z"]


def test_partitions_are_spread_across_workers() -> None:
    assert {worker_index(TopicPartition("t", number), 4) for number in range(4)} == {0, 1, 2, 3}


async def test_zero_rate_limit_stalls_move_until_raised(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=50)
    harness.moves.reconfigure(CONFIG._replace(max_bytes_per_second=0, chunk_bytes=1000))
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    await settle(300)
    move = harness.get_move(partition)
    assert 0 < move.copier.copied_bytes <= 1000
    harness.clock.wall_ms += 3_600_000
    await settle(300)
    assert move.copier.copied_bytes <= 1000
    harness.moves.reconfigure(CONFIG)
    await harness.run_until(lambda: not harness.moves.active_moves())
    assert harness.log_dir_name(partition) == "b"


async def test_copy_rate_matches_limit(harness: LogDirMoveHarness, paths: list[Path]) -> None:
    partition = harness.create("t", paths[0], batches=400)
    harness.moves.reconfigure(CONFIG._replace(max_bytes_per_second=20_000, chunk_bytes=1000))
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(paths[1]))
    move = harness.get_move(partition)
    start_ms = harness.clock.wall_ms
    for _ in range(100):
        await settle(30)
        harness.clock.wall_ms += 10
        harness.moves.reconfigure(CONFIG._replace(max_bytes_per_second=20_000, chunk_bytes=1000))  # wakes the worker
    seconds = (harness.clock.wall_ms - start_ms) / 1000
    assert move.copier.copied_bytes == pytest.approx(20_000 * seconds, rel=0.15)
    assert move.bytes_per_second(harness.clock.monotonic_ns()) == pytest.approx(20_000, rel=0.15)
