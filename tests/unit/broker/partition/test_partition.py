"""Leadership checks, appends and high watermark updates on one partition."""

from __future__ import annotations

import asyncio
import errno
from typing import Any

import pytest

from odradek.broker.partition.errors import (
    FencedLeaderEpoch,
    NotEnoughReplicas,
    NotLeader,
    PartitionOffline,
    UnknownLeaderEpoch,
)
from odradek.broker.partition.partition import READ_COMMITTED, READ_UNCOMMITTED
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost
from tests.support.harnesses.recording_watcher import RecordingWatcher


def batch(value: bytes = b"v", **options: Any) -> bytearray:
    return build_batch([(b"k", value)], timestamp=NOW_MS, **options)


def test_append_is_immediately_visible_and_wakes_waiters(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    data = batch()
    result = partition.append(data)
    assert (result.base_offset, result.last_offset, result.is_duplicate) == (0, 0, False)
    assert partition.fetch_upper_bound(READ_UNCOMMITTED) == partition.fetch_upper_bound(READ_COMMITTED) == 1
    assert waiter.changed == {partition}
    assert (partition.stats.messages_in, partition.stats.bytes_in) == (1, len(data))


def test_append_is_not_visible_while_another_replica_is_in_isr(hosted: PartitionHost) -> None:
    partition = hosted.create("t", replicas=(NODE_ID, OTHER_ID))
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    partition.append(batch())
    assert (partition.log.log_end_offset, partition.log.high_watermark) == (1, 0)
    assert not waiter.changed
    hosted.set_leader("t", NODE_ID, epoch=1, isr=(NODE_ID,))
    assert partition.log.high_watermark == 1
    assert waiter.changed == {partition}


def test_duplicate_is_counted_once_and_does_not_wake_waiters(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    producer_fields = {"producer_id": 5, "producer_epoch": 0, "base_sequence": 0}
    partition.append(batch(**producer_fields))
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    assert partition.append(batch(**producer_fields)).is_duplicate
    assert partition.stats.messages_in == 1
    assert not waiter.changed


def test_requests_require_leadership_in_client_epoch(hosted: PartitionHost) -> None:
    partition = hosted.create("t", epoch=4)
    partition.ensure_leader()
    partition.ensure_leader(4)
    with pytest.raises(FencedLeaderEpoch):
        partition.ensure_leader(3)
    with pytest.raises(UnknownLeaderEpoch):
        partition.ensure_leader(5)
    hosted.set_leader("t", OTHER_ID, epoch=5)
    assert not partition.is_leader
    with pytest.raises(NotLeader) as raised:
        partition.append(batch())
    assert (raised.value.leader_id, raised.value.leader_epoch) == (OTHER_ID, 5)
    with pytest.raises(NotLeader):
        partition.ensure_leader()
    assert partition.log.log_end_offset == 0


def test_new_leader_epoch_starts_at_log_end(hosted: PartitionHost) -> None:
    partition = hosted.create("t", epoch=0)
    partition.append(batch())
    hosted.set_leader("t", NODE_ID, epoch=2)
    partition.append(batch())
    assert partition.log.epoch_entries() == [(0, 0), (2, 1)]


def test_min_isr_applies_only_to_client_acks_all(hosted: PartitionHost) -> None:
    config = LogConfig(min_insync_replicas=2)
    partition = hosted.create("t", config=config, replicas=(NODE_ID, OTHER_ID), isr=(NODE_ID,))
    with pytest.raises(NotEnoughReplicas, match=r"ISR Set\(1\) is insufficient .* min\.isr requirement of 2 .* t-0"):
        partition.append(batch(), acks=-1)
    assert partition.append(batch(), acks=1).base_offset == 0
    assert partition.append(batch(), origin=AppendOrigin.COORDINATOR).base_offset == 1


def test_min_isr_is_capped_at_replica_count(hosted: PartitionHost) -> None:
    partition = hosted.create("t", config=LogConfig(min_insync_replicas=2))
    assert partition.append(batch(), acks=-1).base_offset == 0


@pytest.mark.pure
def test_failed_append_takes_directory_offline(hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch) -> None:
    partition = hosted.create("t", partitions=2)
    sibling = hosted.manager.get("t", 1)
    waiter = RecordingWatcher()
    sibling.waiters[waiter] = None

    def fail_append(*_: object, **__: object) -> None:
        raise StorageFailure("write failed", partition.log.path) from OSError(errno.EIO, "I/O error")

    monkeypatch.setattr(type(partition.log), "append", fail_append)
    with pytest.raises(StorageFailure):
        partition.append(batch())
    for index in (0, 1):
        with pytest.raises(PartitionOffline):
            hosted.manager.get("t", index)
    assert waiter.changed == {sibling}
    assert (len(hosted.manager), hosted.manager.offline_count) == (0, 2)
    assert not any(log_dir.is_online for log_dir in hosted.logs.dirs)


async def test_backpressure_and_log_replacement_pause_appends_independently(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    partition.admission.begin_log_replacement()
    partition.admission.pause_appends()
    waiting = asyncio.ensure_future(partition.admission.wait_for_append_capacity())
    await asyncio.sleep(0)
    partition.admission.resume_appends()
    await asyncio.sleep(0)
    assert partition.admission.is_replacing_log and not waiting.done() and not partition.admission.has_append_capacity
    partition.admission.pause_appends()
    partition.admission.end_log_replacement()
    await asyncio.sleep(0)
    assert not partition.admission.is_replacing_log and not waiting.done()
    partition.admission.resume_appends()
    await waiting
    await asyncio.sleep(0)
    assert partition.admission.has_append_capacity


async def test_deleting_paused_partition_releases_waiters(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    partition.admission.begin_log_replacement()
    waiting = asyncio.ensure_future(partition.admission.wait_for_append_capacity())
    await asyncio.sleep(0)
    hosted.delete("t")
    await waiting
    partition.admission.end_log_replacement()
    assert not partition.admission.is_replacing_log


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (LogConfig(is_batch_size_capped=True), "message.max.bytes"),
        (LogConfig(index_interval_bytes=1 << 30), "index.interval.bytes"),
    ],
)
def test_a_capped_topic_config_is_logged_once(
    hosted: PartitionHost, caplog: pytest.LogCaptureFixture, config: LogConfig, key: str
) -> None:
    partition = hosted.create("t")
    partition.reconfigure(config)
    partition.reconfigure(config)
    assert sum(key in message and "topic=t" in message for message in caplog.messages) == 1
