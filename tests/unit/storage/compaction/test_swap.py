"""Tests for replacing segments with cleaned ones while a log is read, appended to, truncated or closed."""

import os
from dataclasses import replace

import pytest

from odradek.protocol.records.control import build_marker
from odradek.storage.errors import StorageFailure
from odradek.storage.log.swap import SegmentSwap
from odradek.storage.types import AppendOrigin
from tests.support.sim.compaction import clean, plan_cleaning, run_cleaning, stored_records
from tests.support.sim.logs import file_names, offset_for_timestamp, read_all
from tests.unit.storage.compaction.conftest import COMPACT


@pytest.fixture
def dirty_log(open_log, put):
    """Segments at 0, 2, 4 and the active one at 6; a third of the records is superseded."""

    def dirty_(config=COMPACT):
        log = open_log(config)
        for n in range(3):
            put(log, (b"a", b"%d" % n), (b"k%d" % n, b"v"), roll=True)
        put(log, (b"z", b"z"))
        return log

    return dirty_


def names_with_suffix(log, suffix: str) -> list[str]:
    return [name for name in file_names(log) if name.endswith(suffix)]


def plan_swaps(log, result) -> list[SegmentSwap]:
    return [log.compaction.plan_swap(group, result.truncation_count) for group in result.groups]


def test_log_is_fully_readable_after_each_step(dirty_log, fs, clock):
    log = dirty_log()
    newest = {record.key: record for record in stored_records(read_all(log))}
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    for swap in plan_swaps(log, result):
        for step in (swap.stage, swap.switch, swap.mark_sources_deleted, swap.commit, swap.sync):
            step()
            assert {record.key: record for record in stored_records(read_all(log))} == newest, step
            assert offset_for_timestamp(log, clock.now_ms(), max_offset=log.log_end_offset) is not None
    assert len(stored_records(read_all(log))) == 5


def test_in_flight_read_still_sees_replaced_segment(dirty_log, fs, clock):
    log = dirty_log()
    before = log.read(0, max_bytes=1 << 20, max_offset=log.log_end_offset, min_one_batch=True)
    clean(log, fs, clock)
    offsets = [record.offset for record in stored_records(before.region.read())]
    before.region.release()
    assert offsets == [0, 1]


def test_cached_read_positions_are_invalidated(dirty_log, fs, clock):
    log = dirty_log()
    for offset in range(7):
        log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True).region.release()
    clean(log, fs, clock)
    found = [log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True) for offset in range(7)]
    first = [stored_records(read_result.region.read())[0].offset for read_result in found]
    assert first == [1, 1, 3, 3, 4, 4, 6]


def test_swap_is_rejected_if_sources_were_already_replaced(dirty_log, fs, clock):
    log = dirty_log(replace(COMPACT, segment_bytes=150))
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    assert [len(group.sources) for group in result.groups] == [1, 1, 1]
    assert log.compaction.install(result)
    swaps = [log.compaction.plan_swap(group, result.truncation_count) for group in result.groups]
    assert [swap is None for swap in swaps] == [True, True, False]  # the last segment was unchanged


def test_old_files_are_scheduled_for_deletion_and_suffixes_removed(dirty_log, fs, clock):
    log = dirty_log(replace(COMPACT, file_delete_delay_ms=1000))
    clean(log, fs, clock)
    assert names_with_suffix(log, ".log") == [f"{0:020d}.log", f"{6:020d}.log"]
    assert names_with_suffix(log, ".log.deleted") == [f"{base:020d}.log.deleted" for base in (0, 2, 4)]
    assert not [name for name in file_names(log) if name.endswith((".cleaned", ".swap"))]
    queue = log._state.deletions
    assert not queue.pop_due(clock.now_ms() + 999)
    assert sorted(map(os.path.basename, queue.pop_due(clock.now_ms() + 1000))) == names_with_suffix(log, ".deleted")


def test_snapshots_without_matching_segment_are_deleted(dirty_log, fs, clock):
    log = dirty_log()
    assert names_with_suffix(log, ".snapshot") == [f"{base:020d}.snapshot" for base in (2, 4, 6)]
    clean(log, fs, clock)
    assert names_with_suffix(log, ".snapshot") == [f"{6:020d}.snapshot"]
    assert names_with_suffix(log, ".snapshot.deleted") == [f"{base:020d}.snapshot.deleted" for base in (2, 4)]


def test_swap_preserves_offsets_and_epochs_and_updates_size(dirty_log, fs, clock):
    log = dirty_log()
    before = (log.log_start_offset, log.log_end_offset, log.high_watermark, log.recovery_point, log.epoch_entries())
    result = clean(log, fs, clock)
    assert (log.log_start_offset, log.log_end_offset, log.high_watermark, log.recovery_point, log.epoch_entries()) == (
        before
    )
    active = os.path.getsize(os.path.join(log.path, f"{6:020d}.log"))
    assert log.size_bytes == result.stats.bytes_written + active
    assert log.segment_count == 2


def test_appends_between_the_steps_are_not_lost(dirty_log, put, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    put(log, (b"n0", b"1"))
    for swap in plan_swaps(log, result):
        for n, step in enumerate((swap.stage, swap.switch, swap.mark_sources_deleted, swap.commit, swap.sync)):
            step()
            put(log, (b"s%d" % n, b"1"), roll=n % 2 == 0)
    assert [record.key for record in stored_records(read_all(log))][-6:] == [b"n0", b"s0", b"s1", b"s2", b"s3", b"s4"]
    log.close()


def test_flush_between_steps_succeeds(dirty_log, fs, clock):
    log = dirty_log()
    plan = log.durability.plan_flush()
    swap = plan_swaps(log, run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock))[0]
    swap.stage()
    swap.switch()
    plan.run()
    log.durability.on_flush_completed(plan)
    swap.mark_sources_deleted()
    swap.commit()
    swap.sync()
    assert log.recovery_point == log.log_end_offset


def test_second_pass_cleans_installed_segments(dirty_log, put, fs, clock):
    log = dirty_log()
    checkpoint = clean(log, fs, clock).end_offset
    put(log, (b"k0", b"new"), roll=True)
    put(log, (b"y", b"y"))
    clean(log, fs, clock, checkpoint)
    assert [record.key for record in stored_records(read_all(log))] == [b"k1", b"a", b"k2", b"z", b"k0", b"y"]


def test_readers_skip_empty_cleaned_segment(open_log, put, fs, clock):
    log = open_log()
    put(log, (b"a", b"1"), roll=True)
    put(log, (b"a", b"2"), roll=True)
    put(log, (b"z", b"z"))
    log.config = replace(log.config, segment_bytes=1)  # prevents segment merging
    clean(log, fs, clock)
    assert os.path.getsize(os.path.join(log.path, f"{0:020d}.log")) == 0
    assert [record.offset for record in stored_records(read_all(log, start=0))] == [1, 2]
    log.close()
    reopened = open_log(clean=True, high_watermark=3)
    assert (reopened.log_start_offset, reopened.segment_count) == (0, 3)
    assert [record.offset for record in stored_records(read_all(reopened, start=0))] == [1, 2]


@pytest.mark.pure  # the patched constant is inlined in compiled builds
def test_several_outputs_of_one_group_are_installed_together(open_log, put, fs, clock, monkeypatch):
    monkeypatch.setattr("odradek.storage.compaction.output.MAX_SEGMENT_BYTES", 200)
    log = open_log()
    for n in range(6):
        put(log, (b"k%d" % n, b"v" * 10), roll=n == 2)
    log.roll()
    producer_fields = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    put(log, (b"x", b"aborted"), **producer_fields)
    log.append(
        build_marker(is_abort=True, producer_id=7, producer_epoch=0, coordinator_epoch=0, timestamp=clock.now_ms()),
        leader_epoch=0,
        origin=AppendOrigin.COORDINATOR,
    )
    log.advance_high_watermark(log.log_end_offset)
    log.roll()
    put(log, (b"z", b"z"))
    clean(log, fs, clock)
    assert names_with_suffix(log, ".log") == [f"{base:020d}.log" for base in (0, 2, 4, 6, 8)]
    assert [record.offset for record in stored_records(read_all(log))] == [0, 1, 2, 3, 4, 5, 8]
    assert log.transactions.collect_aborted(0, 9) == [(7, 6)]
    log.close()
    assert len(stored_records(read_all(open_log(clean=True, high_watermark=9)))) == 7


# --- stale results ---


def assert_nothing_installed(log, before):
    assert not [name for name in file_names(log) if name.endswith((".cleaned", ".swap"))]
    assert read_all(log) == before


def test_result_is_discarded_after_truncation(dirty_log, put, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    log.truncate_to(5)
    put(log, (b"k2", b"v"), roll=True)
    put(log, (b"z", b"z"))
    before = read_all(log)
    assert not log.compaction.install(result)
    assert_nothing_installed(log, before)


def test_result_is_discarded_after_full_truncation(dirty_log, put, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    log.truncate_fully_and_start_at(0)
    for n in range(3):
        put(log, (b"a", b"%d" % n), (b"k%d" % n, b"v"), roll=True)
    put(log, (b"z", b"z"))
    before = read_all(log)
    assert not log.compaction.install(result)
    assert_nothing_installed(log, before)


def test_result_is_discarded_after_retention_deletes_sources(dirty_log, fs, clock):
    log = dirty_log(replace(COMPACT, cleanup_policy=frozenset({"compact", "delete"}), retention_bytes=0))
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    deletion = log.delete_old_segments(clock.now_ms())
    deletion.rename()
    log.complete_deletion(deletion)
    before = read_all(log)
    assert not log.compaction.install(result)
    assert_nothing_installed(log, before)


def test_closed_log_rejects_swap(dirty_log, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    log.close()
    assert not log.compaction.install(result)
    assert log.compaction.plan_swap(result.groups[0], result.truncation_count) is None


def test_truncation_between_stage_and_switch_leaves_no_files(dirty_log, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    swap = log.compaction.plan_swap(result.groups[0], result.truncation_count)
    swap.stage()
    log.truncate_to(3)
    before = read_all(log)
    assert not swap.switch()
    swap.abort()
    assert_nothing_installed(log, before)


def test_missing_cleaned_file_leaves_log_unchanged(dirty_log, fs, clock):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)
    os.unlink(os.path.join(log.path, f"{0:020d}.timeindex.cleaned"))
    before = read_all(log)
    assert not log.compaction.install(result)
    assert_nothing_installed(log, before)


def test_rename_error_raises_storage_failure(dirty_log, fs, clock, monkeypatch):
    log = dirty_log()
    result = run_cleaning(plan_cleaning(log, clock.now_ms()), fs, clock)

    def failing_rename(self, source, target):
        raise OSError(5, "Input/output error", source)

    monkeypatch.setattr(type(fs), "rename", failing_rename)
    with pytest.raises(StorageFailure) as failure:
        log.compaction.install(result)
    assert failure.value.path == log.path
