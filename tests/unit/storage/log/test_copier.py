"""Copying a live log to a future log: steps, divergence, log start offset and failures.

A step (`CopyStep`) copies one byte range of the source log.
"""

import random
from dataclasses import replace

import pytest

from odradek.config.views import LogConfig
from odradek.storage.errors import CorruptRecord, LogClosed, StorageFailure
from odradek.storage.log import copier as log_copier
from odradek.storage.log.copier import CopyStep, LogCopier
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import AppendOrigin
from tests.support.formats.batches import legacy_message
from tests.support.formats.legacy_message_sets import GOLDEN
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    file_names,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
)

CHUNK = 1 << 20


@pytest.fixture
def open_log_pair(fs, clock, rng, tmp_path):
    """Return a function that opens the source and future logs. Each call simulates a restart."""

    def opener(*, copy_start: int = 0, copy_high_watermark: int = 0, clean: bool = True, **options):
        config = LogConfig(**options)

        def open_replica(name: str, start: int, high_watermark: int) -> PartitionLog:
            return PartitionLog.open(
                fs,
                clock,
                rng,
                str(tmp_path / name),
                TP,
                config,
                clean=clean,
                log_start_offset=start,
                high_watermark=high_watermark,
            )

        return open_replica("log", 0, 0), open_replica("copy", copy_start, copy_high_watermark)

    return opener


@pytest.fixture
def start_copy(open_log_pair):
    """Return a function that opens both logs, fills the source and creates a copier."""

    def opener(count: int, *, epoch: int = 0, **options):
        log, target = open_log_pair(**options)
        for _ in range(count):
            append(log, epoch=epoch)
        return log, target, LogCopier(log, target)

    return opener


def execute_step(copier: LogCopier, copy_step: CopyStep) -> None:
    while copy_step.run_chunk():
        pass
    copier.on_step_completed(copy_step)


def run_step(copier: LogCopier, max_bytes: int = CHUNK, **options) -> int:
    copy_step = copier.plan(max_bytes, **options)
    execute_step(copier, copy_step)
    return copy_step.copied_bytes


def catch_up(copier: LogCopier, max_bytes: int = CHUNK) -> int:
    for steps in range(10_000):
        if copier.is_caught_up:
            return steps
        run_step(copier, max_bytes)
    raise AssertionError(copier.lag)


def content(log: PartitionLog) -> bytes:
    log.advance_high_watermark(log.log_end_offset)
    return read_all(log)


def log_offsets(log: PartitionLog) -> tuple[int, int, int]:
    return log.log_start_offset, log.high_watermark, log.log_end_offset


def assert_equal(log: PartitionLog, target: PartitionLog) -> None:
    assert log_offsets(target) == log_offsets(log)
    assert content(target) == content(log)
    assert target.epoch_entries() == [entry for entry in log.epoch_entries() if entry[1] < log.log_end_offset]


def test_copy_preserves_bytes_offsets_and_epochs(open_log_pair):
    log, target = open_log_pair(segment_bytes=4000)
    for n in range(100):
        append(log, 1 + n % 3, epoch=n // 30, timestamp=NOW + n)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert_equal(log, target)
    assert target.segment_count == log.segment_count
    assert copier.copied_bytes == log.size_bytes == target.size_bytes
    assert (copier.lag, copier.remaining_bytes) == (0, 0)
    for timestamp in range(NOW, NOW + 103):
        assert offset_for_timestamp(target, timestamp, max_offset=1000) == offset_for_timestamp(
            log, timestamp, max_offset=1000
        )


def test_step_respects_max_bytes_but_copies_oversized_batch(open_log_pair):
    log, target = open_log_pair()
    small, large = len(batch()), len(batch(value=b"v" * 50_000))
    for _ in range(9):
        append(log)
    append(log, value=b"v" * 50_000)
    append(log)
    copier = LogCopier(log, target)
    assert [run_step(copier, 4 * small + 10), run_step(copier, 5 * small)] == [4 * small, 5 * small]
    assert (run_step(copier, 100), run_step(copier, 100), run_step(copier, 100)) == (0, large, small)
    assert copier.is_caught_up


def test_large_step_runs_in_multiple_chunks(start_copy, monkeypatch):
    monkeypatch.setattr(log_copier, "BATCHES_PER_CHUNK", 4)
    log, target, copier = start_copy(10)
    copy_step = copier.plan(CHUNK)
    chunk_count = 1
    while copy_step.run_chunk():
        chunk_count += 1
    copier.on_step_completed(copy_step)
    assert chunk_count > 2
    assert_equal(log, target)


def test_concurrent_appends_are_copied_by_next_step(start_copy):
    log, target, copier = start_copy(1)
    run_step(copier)
    copy_step = copier.plan(CHUNK)
    append(log)
    execute_step(copier, copy_step)
    assert (target.log_end_offset, copier.is_caught_up, copier.lag) == (1, False, 1)
    catch_up(copier)
    assert_equal(log, target)


def test_copies_beyond_high_watermark_and_tracks_it(open_log_pair):
    log, target = open_log_pair()
    append(log, 3)
    log.append(batch(2), leader_epoch=0)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert log_offsets(target) == (0, 3, 5)
    log.advance_high_watermark(5)
    run_step(copier)
    assert target.high_watermark == 5


def test_copy_rebuilds_producer_and_transaction_state(open_log_pair):
    log, target = open_log_pair(segment_bytes=600)
    for n in range(12):
        append(log, 2, producer_id=5, producer_epoch=0, base_sequence=2 * n, is_transactional=True)
        append(log, producer_id=9, producer_epoch=1, base_sequence=n)
        if n % 3 == 2:
            append_marker(log, 5, is_abort=n % 2 == 0)
    append(log, producer_id=5, producer_epoch=0, base_sequence=24, is_transactional=True)
    copier = LogCopier(log, target)
    catch_up(copier, 500)
    assert target.last_stable_offset == log.last_stable_offset < log.log_end_offset
    assert target.transactions.collect_aborted(0, 1000) == log.transactions.collect_aborted(0, 1000) != []

    def producer_state(replica):
        return sorted(
            (entry.producer_id, entry.producer_epoch, repr(entry.batches), entry.current_txn_first_offset)
            for entry in replica.active_producers()
        )

    assert producer_state(target) == producer_state(log)
    assert target.append(
        batch(producer_id=9, producer_epoch=1, base_sequence=11), leader_epoch=0
    ).is_duplicate  # A producer retry that arrives after the future log has replaced the source.


def test_trailing_offset_gap_is_preserved(open_log_pair):
    log, target = open_log_pair()
    append(log, 5)
    append(log, 5)
    log.truncate_to(7)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert (target.log_end_offset, target.size_bytes) == (7, log.size_bytes)
    append(log, 2)
    catch_up(copier)
    assert read_base_offsets(target, start=0) == [0, 7]


def test_compaction_gaps_are_preserved(open_log_pair):
    log, target = open_log_pair(segment_bytes=500)
    for base_offset in (4, 9, 100, 2**31 + 5):
        log.append(
            bytes(batch(3, base_offset=base_offset, leader_epoch=2)), leader_epoch=2, origin=AppendOrigin.REPLICATION
        )
    log.advance_high_watermark(log.log_end_offset)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert_equal(log, target)


# --- divergence ---


def test_new_copier_resumes_existing_copy(start_copy):
    log, target, copier = start_copy(10)
    run_step(copier, 4 * len(batch()))
    assert target.log_end_offset == 4
    new_copier = LogCopier(log, target)
    catch_up(new_copier)
    assert new_copier.copied_bytes == 6 * len(batch())
    assert_equal(log, target)


def test_divergent_tail_with_equal_end_offset_is_truncated(open_log_pair):
    log, target = open_log_pair()
    for replica in (log, target):
        append(replica, 3, epoch=1)
    append(target, 2, epoch=2, value=b"never in the log....")
    append(log, 2, epoch=3, value=b"in the log..........")
    copier = LogCopier(log, target)
    assert not copier.is_caught_up
    catch_up(copier)
    assert_equal(log, target)


def test_epochs_unknown_to_source_are_truncated(open_log_pair):
    log, target = open_log_pair()
    for replica in (log, target):
        append(replica, 3, epoch=1)
        append(replica, 3, epoch=2)
    append(log, 9, epoch=6)
    for epoch in (4, 5, 7):
        append(target, 2, epoch=epoch)
    target.flush()
    copier = LogCopier(log, target)
    run_step(copier)
    assert target.log_end_offset == 6
    catch_up(copier)
    assert_equal(log, target)


def test_common_epoch_truncates_to_lower_end_offset(open_log_pair):
    log, target = open_log_pair()
    append(log, 3, epoch=1)
    append(log, 1, epoch=2)
    for _ in range(2):
        append(target, 3, epoch=1)
    target.flush()
    copier = LogCopier(log, target)
    run_step(copier)
    assert target.log_end_offset == 3
    catch_up(copier)
    assert_equal(log, target)


def test_future_log_ahead_of_source_is_truncated(open_log_pair):
    log, target = open_log_pair()
    append(log, 2, epoch=1)
    for _ in range(3):
        append(target, 2, epoch=1)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert_equal(log, target)


def test_without_epochs_future_log_truncates_to_high_watermark(open_log_pair):
    log, target = open_log_pair()
    for replica in (log, target):
        for _ in range(6):
            replica.append(batch(), leader_epoch=-1)
    target.advance_high_watermark(4)
    target.flush()
    copier = LogCopier(log, target)
    run_step(copier)
    assert target.log_end_offset == 4
    catch_up(copier)
    assert content(target) == content(log)


def test_source_truncation_within_epoch_is_propagated(start_copy):
    log, target, copier = start_copy(10, epoch=1)
    catch_up(copier)
    log.truncate_to(6)
    log.truncate_to(4)
    for _ in range(6):
        append(log, epoch=1, value=b"another value.......")
    assert not copier.is_caught_up
    run_step(copier)
    assert target.log_end_offset == 4
    catch_up(copier)
    assert_equal(log, target)


def test_truncation_during_step_is_applied_by_next_step(start_copy):
    log, target, copier = start_copy(10)
    run_step(copier)
    copy_step = copier.plan(CHUNK)
    copy_step.run_chunk()
    log.truncate_to(3)
    append(log, epoch=1)
    copier.on_step_completed(copy_step)
    assert not copier.is_caught_up
    catch_up(copier)
    assert_equal(log, target)


# --- the log start ---


def test_future_log_below_log_start_is_fully_truncated(start_copy):
    log, target, copier = start_copy(20, segment_bytes=300)
    run_step(copier)
    run_step(copier, 300)
    assert target.log_end_offset < 11
    log.increment_log_start_offset(11)
    catch_up(copier)
    assert_equal(log, target)
    assert target.first_segment_base_offset == 11


def test_log_start_within_batch_copies_whole_batch(open_log_pair):
    log, target = open_log_pair(copy_start=7)
    append(log, 5)
    append(log, 5)
    append(log, 5)
    log.increment_log_start_offset(7)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert log_offsets(target) == (7, 15, 15)
    assert (target.first_segment_base_offset, target.log_start_to_checkpoint) == (5, 7)
    assert read_all(target) == read_all(log)


def test_log_start_within_oversized_batch_makes_progress(open_log_pair):
    log, target = open_log_pair(copy_start=2)
    append(log, 5, value=b"v" * 500)
    log.increment_log_start_offset(2)
    copier = LogCopier(log, target)
    assert catch_up(copier, 300) <= 3
    assert_equal(log, target)


def test_step_deletes_segments_below_log_start(start_copy):
    log, target, copier = start_copy(30, segment_bytes=300)
    catch_up(copier)
    log.increment_log_start_offset(17)
    run_step(copier)
    assert target.log_start_offset == 17
    assert target.first_segment_base_offset <= 17
    assert target.segment_count < log.segment_count
    assert not any(name.endswith((".log", ".index")) and int(name[:20]) < 10 for name in file_names(target))


class HookedFS(FaultyFS):
    """Runs a hook before each call, to simulate the checkpoint thread inspecting a log."""

    hook = staticmethod(lambda: None)

    def run(self, operation, path, call):
        self.hook()
        return super().run(operation, path, call)


@pytest.mark.parametrize("log_start", [7, 28], ids=["within the first batch", "above all that was copied"])
def test_future_log_is_consistent_throughout_step(open_log_pair, clock, rng, tmp_path, log_start):
    log, _ = open_log_pair(segment_bytes=500)
    for _ in range(10):
        append(log, 5)
    fs, starts = HookedFS(), []
    target = PartitionLog.open(fs, clock, rng, str(tmp_path / "watched"), TP, log.config, log_start_offset=7)
    fs.hook = lambda: starts.append((target.log_start_to_checkpoint, target.size_bytes, target.segment_count))
    log.increment_log_start_offset(7)
    copier = LogCopier(log, target)
    run_step(copier, 300)
    log.increment_log_start_offset(log_start)
    catch_up(copier)
    assert_equal(log, target)
    assert {start for start, _, _ in starts} <= {None, 7, log_start}
    assert all(segments for _, _, segments in starts)


def test_copy_of_empty_log_has_same_start_offset(open_log_pair):
    log, target = open_log_pair(copy_start=0)
    append(log, 9)
    log.increment_log_start_offset(9)
    log.truncate_fully_and_start_at(9)
    copier = LogCopier(log, target)
    catch_up(copier)
    assert log_offsets(target) == (9, 9, 9)


# --- config and log formats ---


def test_config_change_applies_to_next_step(start_copy):
    log, target, copier = start_copy(10)
    log.config = replace(log.config, segment_bytes=3 * len(batch()))
    for _ in range(4):
        run_step(copier, 3 * len(batch()))
    assert target.config == log.config
    assert target.segment_count == 4


def test_preallocated_log_is_copied_up_to_written_end(open_log_pair):
    log, target = open_log_pair(preallocate=True, segment_bytes=20_000)
    log.direct_writes.enable_deferred_writes()
    for _ in range(3):
        log.append(batch(value=b"v" * 5000), leader_epoch=0)
    has_pending_writes = log.direct_writes.has_unwritten  # False if the file system does not support direct I/O.
    copier = LogCopier(log, target)
    run_step(copier)
    run_step(copier)
    assert copier.is_caught_up is not has_pending_writes
    while (plan := log.direct_writes.plan()) is not None:
        plan.run()
        log.direct_writes.on_write_completed(plan)
    catch_up(copier)
    assert content(target) == content(log)


def test_legacy_messages_are_copied_verbatim(open_log_pair, tmp_path):
    messages, offset = [], 0
    for n in range(60):
        magic, codec, _ = list(GOLDEN)[n % len(GOLDEN)]
        if codec == "none":
            messages.append(legacy_message(b"v" * n, magic=magic, offset=offset, timestamp=NOW + n))
            offset += 1
    content = b"".join(messages)
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / f"{0:020}.log").write_bytes(content)
    log, target = open_log_pair(clean=False, index_interval_bytes=100, segment_bytes=500)
    log.advance_high_watermark(log.log_end_offset)
    append(log, 3)
    copier = LogCopier(log, target)
    catch_up(copier, 333)
    copied = b"".join((tmp_path / "copy" / name).read_bytes() for name in file_names(target) if name.endswith(".log"))
    assert copied[: len(content)] == content
    assert len(copied) == log.size_bytes
    for timestamp in range(NOW, NOW + 60):
        assert offset_for_timestamp(target, timestamp, max_offset=1000) == offset_for_timestamp(
            log, timestamp, max_offset=1000
        )


def test_random_operations_produce_identical_copy(open_log_pair, rng):
    rand = random.Random(7)
    log, target = open_log_pair(segment_bytes=2000, index_interval_bytes=100)
    copier = LogCopier(log, target)
    epoch = 0
    for _ in range(400):
        action = rand.random()
        if action < 0.5:
            append(log, rand.randint(1, 4), epoch=epoch, value=b"v" * rand.randint(0, 300))
        elif action < 0.55 and log.log_end_offset > log.log_start_offset:
            log.truncate_to(rand.randint(log.log_start_offset, log.log_end_offset))
            epoch += 1
        elif action < 0.6:
            log.increment_log_start_offset(rand.randint(log.log_start_offset, log.high_watermark))
        elif action < 0.63:
            copier = LogCopier(log, target)
        else:
            run_step(copier, rand.randint(1, 1500))
    catch_up(copier, 500)
    run_step(copier)
    assert log_offsets(target) == log_offsets(log)
    assert content(target) == content(log)


# --- failures ---


def test_corrupt_batch_is_not_copied(open_log_pair):
    log, target = open_log_pair()
    for _ in range(3):
        append(log)
    with open(log.path + "/00000000000000000000.log", "r+b") as file:
        file.seek(len(batch()) + 70)
        file.write(b"x")
    copier = LogCopier(log, target)
    copy_step = copier.plan(CHUNK)
    with pytest.raises(CorruptRecord, match=r"cannot copy .*/log/0+\.log"):
        while copy_step.run_chunk():
            pass
    copier.on_step_failed(copy_step)
    assert target.log_end_offset == 0


def test_short_read_is_corruption_unless_source_was_truncated(start_copy):
    log, target, copier = start_copy(4)
    copy_step = copier.plan(CHUNK)
    log.truncate_to(2)
    copy_step.run_chunk()
    copier.on_step_completed(copy_step)
    append(log, epoch=1)
    catch_up(copier)
    assert_equal(log, target)
    append(log)
    copy_step = copier.plan(CHUNK)
    with open(log.path + "/00000000000000000000.log", "r+b") as file:
        file.truncate(log.size_bytes - 1)
    copy_step.run_chunk()
    with pytest.raises(CorruptRecord):
        copier.on_step_completed(copy_step)
    assert target.log_end_offset == 3


def test_plan_on_closed_log_raises(start_copy):
    log, _target, copier = start_copy(1)
    log.close()
    with pytest.raises(LogClosed):
        copier.plan(CHUNK)


def test_planned_step_completes_after_source_is_closed(open_log_pair):
    log, target = open_log_pair()
    append(log, 3)
    copier = LogCopier(log, target)
    copy_step = copier.plan(CHUNK)
    log.close_without_flush()
    execute_step(copier, copy_step)
    assert target.log_end_offset == 3


def test_flushing_step_leaves_no_unflushed_data(start_copy):
    _log, target, copier = start_copy(10, segment_bytes=300)
    catch_up(copier)
    assert target.durability.has_unflushed_data
    run_step(copier, should_flush=True)
    assert not target.durability.has_unflushed_data
    assert target.recovery_point == 10


def test_future_log_is_flushed_at_byte_interval(start_copy, monkeypatch):
    monkeypatch.setattr(log_copier, "FLUSH_INTERVAL_BYTES", 3 * len(batch()))
    _log, target, copier = start_copy(8)
    points = []
    while not copier.is_caught_up:
        run_step(copier, len(batch()))
        points.append(target.recovery_point)
    assert points == [0, 0, 3, 3, 3, 6, 6, 6]


def test_read_failure_reports_source_path(start_copy):
    log, _target, copier = start_copy(1)
    copy_step = copier.plan(CHUNK)

    def raise_io_error(*_):
        raise OSError(5, "injected disk failure")

    copy_step._region = type("Broken", (), {"read": raise_io_error, "release": lambda self: None})()
    with pytest.raises(StorageFailure) as exc_info:
        copy_step.run_chunk()
    assert exc_info.value.path.startswith(log.path)
    copier.on_step_failed(copy_step)
