"""A log in cluster mode: its config, eviction, the limits of compaction, and restoring it from an offload."""

from __future__ import annotations

from dataclasses import replace

import pytest

from odradek.config.constants import LONG_MAX
from odradek.config.resolver import ConfigResolver, SourcedValue
from odradek.config.views import LogConfig, build_log_config
from odradek.storage.env.disk import Disk
from odradek.storage.errors import CorruptSnapshot, InvalidTimestamp, OffsetInRemoteTier
from odradek.storage.log import retention
from odradek.storage.log.cluster_state import (
    capture_state,
    decode_state,
    encode_stored_state,
    get_progress,
    restore_state,
)
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.metadata import RemoteLog
from odradek.storage.segment.txn_index import AbortedTxn, encode_aborted_txns
from tests.support.sim.logs import NOW, TP, append, remote_segment, run_retention

COMPACT = frozenset({"compact"})


@pytest.fixture
def restore(fs, clock, rng, tmp_path):
    """Return a function that continues a log in a new directory."""

    def restore_(source: PartitionLog) -> PartitionLog:
        offset = source.log_end_offset
        log = PartitionLog.open(fs, clock, rng, str(tmp_path / "t-1"), TP, source.config, log_start_offset=offset)
        remote = RemoteLog([remote_segment(0, source.log_end_offset, source.active_segment.largest_timestamp)])
        restore_state(log, decode_state(encode_stored_state(capture_state(source))), remote, 0)
        return log

    return restore_


def fill_segments(log: PartitionLog, count: int) -> PartitionLog:
    for _ in range(count):
        log.roll()
        append(log)
    return log


def test_tiering_and_flush_settings_have_no_effect():
    resolver = ConfigResolver({"odradek.cluster.postgres.url": SourcedValue("postgresql://db/odradek", "test")})
    ignored = {"remote.storage.enable": "true", "remote.log.copy.disable": "true", "flush.messages": "1"}
    config = build_log_config(resolver, {"cleanup.policy": "compact", "journal.enable": "true", **ignored})
    assert config == build_log_config(resolver, {"cleanup.policy": "compact"})
    assert (
        config.has_remote_tier and config.is_compact and config.flush_messages == LONG_MAX and not config.journal_enable
    )
    assert not LogConfig().has_remote_tier


def test_only_offloaded_segments_are_evicted(open_log):
    log = fill_segments(open_log(is_cache=True, retention_ms=0), 4)
    assert run_retention(log, NOW + 1) == 0
    log.on_offloaded(2, (0, 0))
    assert run_retention(log, NOW + 1) == 2
    assert (log.log_start_offset, log.local_log_start_offset, log.segment_count) == (0, 2, 2)
    with pytest.raises(OffsetInRemoteTier):
        log.read(1, max_bytes=100, max_offset=4, min_one_batch=True)


@pytest.mark.parametrize(("policy", "local_start_offset"), [("delete", 3), ("compact", 0)])
def test_low_disk_space_evicts_sealed_segments(open_log, monkeypatch, policy, local_start_offset):
    log, disk = fill_segments(open_log(is_cache=True, cleanup_policy=frozenset({policy})), 4), Disk("")
    monkeypatch.setattr(retention, "find_disk", lambda fs, path: disk)
    log.on_offloaded(4, (0, 0))
    assert run_retention(log, NOW) == 0
    disk.is_low = True
    run_retention(log, NOW)
    assert log.local_log_start_offset == local_start_offset


def test_compacted_log_loses_only_segments_below_its_start(open_log):
    log = fill_segments(open_log(is_cache=True, cleanup_policy=COMPACT | {"delete"}, retention_ms=0), 4)
    log.on_offloaded(4, (0, 0))
    log.increment_log_start_offset(1)
    assert run_retention(log, NOW + 1) == 1


def test_compaction_needs_an_offload_and_a_complete_log(open_log, restore):
    log = fill_segments(open_log(is_cache=True, cleanup_policy=COMPACT), 4)
    log.on_offloaded(2, (0, 0))
    assert log.compaction.compute_dirty_range(None, NOW).first_uncleanable_offset == 2
    restored = fill_segments(restore(log), 3)
    restored.on_offloaded(7, (0, 0))
    assert restored.compaction.compute_dirty_range(None, NOW).cleanable_bytes == 0


def test_unreleased_records_in_the_remote_tier_hold_the_delivery_watermark(open_scheduled_log, clock, restore):
    log = open_scheduled_log(is_cache=True)
    log.attach_remote_log(RemoteLog())
    log.remote.cleaner_offset = 1
    for timestamp in (clock.now_ms() - 1000, clock.now_ms() + 60_000):
        append(log, timestamp=timestamp)
    restored = restore(log)
    append(restored, timestamp=clock.now_ms() - 1000)
    restored.delivery.advance(clock.now_ms())
    assert get_progress(restored) == (1, 1)
    assert restored.delivery.plan_search(clock.now_ms()) is None
    restored.config = replace(restored.config, delivery_schedule_monotonic=True)
    with pytest.raises(InvalidTimestamp):
        append(restored, timestamp=clock.now_ms())


def test_any_damage_to_the_state_is_detected(open_log):
    log = open_log(is_cache=True)
    append(log, producer_id=1, producer_epoch=0, base_sequence=0)
    data = encode_stored_state(capture_state(log))
    for index in range(len(data)):
        for damaged in (data[:index], data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :]):
            with pytest.raises(CorruptSnapshot):
                decode_state(damaged)


def test_spanning_aborts_follow_replaced_segments():
    first, second = AbortedTxn(1, 2, 15, 5), AbortedTxn(2, 5, 25, 26)
    segments = [
        remote_segment(base, base + 10)._replace(spanning_aborts=encode_aborted_txns(txns))
        for base, txns in [(0, []), (10, [first]), (20, [second])]
    ]
    remote = RemoteLog(segments)
    assert list(remote.find_spanning_aborts(0, 10)) == [first, second]
    assert list(remote.find_spanning_aborts(0, 3)) == [first]
    remote.replace(segments[:2], [remote_segment(0, 20)])
    assert list(remote.find_spanning_aborts(0, 10)) == [second]
