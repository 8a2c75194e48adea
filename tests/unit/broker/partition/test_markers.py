"""Writing transaction markers and their effect on consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from odradek.broker.coordinator.transaction.markers import TransactionMarkerSender
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.broker.partition.acknowledgement import DONE
from odradek.broker.partition.errors import NotLeader, PartitionOffline, UnknownPartition
from odradek.broker.partition.partition import READ_COMMITTED, READ_UNCOMMITTED, Partition, TransactionMarker
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import CONTROL_BIT, TRANSACTIONAL_BIT, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import parse_marker
from odradek.storage.errors import InvalidProducerEpoch, InvalidTxnState, TransactionCoordinatorFenced
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost
from tests.support.harnesses.recording_watcher import RecordingWatcher
from tests.support.runner.waiting import settle

PID = 7
T0 = TopicPartition("t", 0)


@pytest.fixture(autouse=True)
def complete_flushes(hosted: PartitionHost) -> None:
    hosted.recording_disk.completes_flushes = True


def append(partition: Partition, *values: bytes, sequence: int = 0, epoch: int = 0, producer_id: int = PID) -> int:
    batch = build_batch(
        [(b"k", value) for value in values],
        timestamp=NOW_MS,
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        is_transactional=True,
    )
    with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
        return partition.append(batch).base_offset


async def end_transaction(
    appender: LocalMarkerAppender, tp: TopicPartition = T0, *, commit: bool = True, epoch: int = 0,
    coordinator_epoch: int = 1, version: int = 0, producer_id: int = PID,
) -> None:  # fmt: skip
    await appender.write_marker(tp, TransactionMarker(producer_id, epoch, commit, coordinator_epoch, version))


def lso_and_high_watermark(partition: Partition) -> tuple[int, int]:
    return partition.fetch_upper_bound(READ_COMMITTED), partition.fetch_upper_bound(READ_UNCOMMITTED)


def batches_in(partition: Partition) -> Sequence[tuple[int, int, int]]:
    log = partition.log
    result = log.read(0, max_bytes=1 << 20, max_offset=log.log_end_offset, min_one_batch=True)
    assert result.region is not None
    data = bytes(result.region.read())
    result.region.release()
    return [(header.base_offset, header.attributes, header.producer_epoch) for _, header in iter_batches(data)]


async def test_open_transaction_blocks_read_committed_until_marker(hosted: PartitionHost) -> None:
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    append(partition, b"a")
    append(partition, b"b", b"c", producer_id=8)
    assert lso_and_high_watermark(partition) == (0, 3)
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    await end_transaction(appender, producer_id=8)
    assert lso_and_high_watermark(partition) == (0, 4)
    waiter.changed.clear()
    await end_transaction(appender)
    assert lso_and_high_watermark(partition) == (5, 5)
    assert waiter.changed == {partition}


async def test_marker_is_a_single_record_control_batch(hosted: PartitionHost) -> None:
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    append(partition, b"a", epoch=3)
    await end_transaction(appender, commit=False, epoch=4, coordinator_epoch=9, version=2)
    assert batches_in(partition) == [(0, TRANSACTIONAL_BIT, 3), (1, TRANSACTIONAL_BIT | CONTROL_BIT, 4)]
    result = partition.log.read(1, max_bytes=1000, max_offset=2, min_one_batch=True)
    assert result.region is not None
    marker = parse_marker(bytes(result.region.read()))
    result.region.release()
    assert marker is not None and marker.is_abort and marker.coordinator_epoch == 9


@pytest.mark.parametrize(
    "config",
    [LogConfig(max_message_bytes=70), LogConfig(compression_type="gzip"), LogConfig(message_timestamp_before_max_ms=0)],
    ids=["smaller than a marker", "gzip", "no past timestamps"],
)
async def test_no_topic_config_keeps_a_marker_from_ending_its_transaction(
    hosted: PartitionHost, config: LogConfig
) -> None:
    partition = hosted.create("t", config=config)
    append(partition, b"a")
    await end_transaction(LocalMarkerAppender(hosted.manager))
    assert lso_and_high_watermark(partition) == (2, 2)
    assert batches_in(partition)[1] == (1, TRANSACTIONAL_BIT | CONTROL_BIT, 0)


async def test_fenced_marker_raises_and_writes_nothing(hosted: PartitionHost) -> None:
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    append(partition, b"a", epoch=3)
    for error, options in (
        (InvalidProducerEpoch, {"epoch": 2}),
        (InvalidProducerEpoch, {"epoch": 3, "version": 2}),
    ):
        with pytest.raises(error):
            await end_transaction(appender, **options)  # type: ignore[arg-type]
    await end_transaction(appender, epoch=3, coordinator_epoch=5)
    with pytest.raises(TransactionCoordinatorFenced):
        await end_transaction(appender, epoch=3, coordinator_epoch=4)
    assert partition.log.log_end_offset == 2


async def test_only_the_leader_of_an_existing_partition_writes_markers(hosted: PartitionHost) -> None:
    appender = LocalMarkerAppender(hosted.manager)
    hosted.create("elsewhere", leader=OTHER_ID)
    with pytest.raises(UnknownPartition):
        await end_transaction(appender)
    with pytest.raises(NotLeader):
        await end_transaction(appender, TopicPartition("elsewhere", 0))


async def test_a_marker_waits_for_a_log_that_is_being_replaced(hosted: PartitionHost) -> None:
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    append(partition, b"a")
    partition.admission.begin_log_replacement()
    task = asyncio.create_task(end_transaction(appender))
    await settle(3)
    assert not task.done() and partition.log.log_end_offset == 1
    partition.admission.end_log_replacement()
    await task
    assert lso_and_high_watermark(partition) == (2, 2)


async def test_state_topic_markers_are_delegated_to_coordinator(hosted: PartitionHost) -> None:
    hosted.create("__consumer_offsets", partitions=2)
    appender, delegated = LocalMarkerAppender(hosted.manager), []

    async def handle_marker(partition: int, marker: TransactionMarker) -> None:
        delegated.append((partition, marker))

    appender.register_handler("__consumer_offsets", handle_marker)
    await end_transaction(appender, TopicPartition("__consumer_offsets", 1), epoch=3, version=2)
    assert delegated == [(1, TransactionMarker(PID, 3, True, 1, 2))]
    with pytest.raises(UnknownPartition):
        await end_transaction(appender, TopicPartition("__consumer_offsets", 2))
    assert len(delegated) == 1


async def test_late_batch_after_abort_is_rejected(hosted: PartitionHost) -> None:
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    append(partition, b"a")
    await end_transaction(appender, commit=False, epoch=1, version=2)
    for epoch, error in ((0, InvalidProducerEpoch), (1, InvalidTxnState)):
        batch = build_batch(
            [(b"k", b"late")], timestamp=NOW_MS, producer_id=PID, producer_epoch=epoch, base_sequence=1,
            is_transactional=True,
        )  # fmt: skip
        with pytest.raises(error):
            partition.append(batch)
    assert lso_and_high_watermark(partition) == (2, 2)


@pytest.mark.parametrize("has_handler", [False, True])
async def test_abort_is_visible_immediately_but_acknowledged_after_a_flush(
    hosted: PartitionHost, *, has_handler: bool
) -> None:
    hosted.recording_disk.completes_flushes = False
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    if has_handler:
        appender.register_handler("t", lambda index, marker: partition.append_marker(marker))
    append(partition, b"committed")
    await end_transaction(appender)
    assert not hosted.recording_disk.requests
    append(partition, b"aborted", sequence=1)
    abort = asyncio.create_task(end_transaction(appender, commit=False))
    await settle()
    append(partition, b"open", producer_id=8)
    assert hosted.recording_disk.requests == [("flush", 0, 4)]
    assert lso_and_high_watermark(partition) == (4, 5) and partition.acknowledgement.check(5, acks=-1) == DONE
    partition.acknowledgement.on_flushed(3)
    await settle()
    assert not abort.done()
    partition.acknowledgement.on_flushed(4)
    await abort


async def test_abort_stops_waiting_for_its_flush_when_the_log_is_moved_or_deleted(hosted: PartitionHost) -> None:
    hosted.recording_disk.completes_flushes = False
    partition, appender = hosted.create("t"), LocalMarkerAppender(hosted.manager)
    abort = asyncio.create_task(end_transaction(appender, commit=False))
    await settle()
    partition.log.flush()
    partition.admission.begin_log_replacement()
    partition.replace_log(partition.log)
    partition.admission.end_log_replacement()
    await asyncio.wait_for(abort, 30)
    abort = asyncio.create_task(end_transaction(appender, commit=False))
    await settle()
    hosted.delete("t")
    with pytest.raises(UnknownPartition):
        await asyncio.wait_for(abort, 30)


async def test_one_task_waits_for_all_markers_and_repeats_only_those_that_fail(hosted: PartitionHost) -> None:
    hosted.recording_disk.completes_flushes = False
    hosted.create("t", partitions=3)
    first, failing, last = partitions = list(hosted.manager)
    sender = TransactionMarkerSender(LocalMarkerAppender(hosted.manager).append_marker, bool, Mock(now_ms=int))
    transaction = TransactionMetadata(
        producer_id=PID,
        producer_epoch=0,
        timeout_ms=1,
        updated_ms=0,
        state=TransactionState.PREPARE_ABORT,
        partitions=frozenset(partition.tp for partition in partitions),
    )
    other_tasks, task = asyncio.all_tasks(), asyncio.create_task(sender.send("x", transaction, 0, lambda: False))
    await settle()
    assert asyncio.all_tasks() - other_tasks == {task} and len(hosted.recording_disk.requests) == 3
    failing.acknowledgement.fail(PartitionOffline("t-1"))
    for partition in (last, first):
        partition.acknowledgement.on_flushed(1)
    await settle()
    failing.acknowledgement.attach(failing.log)
    sender.retry_now()
    await settle()
    assert [partition.log.log_end_offset for partition in partitions] == [1, 2, 1] and not task.done()
    failing.acknowledgement.on_flushed(2)
    assert await asyncio.wait_for(task, 30)
