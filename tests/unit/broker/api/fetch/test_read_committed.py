"""Tests for Fetch and ListOffsets with read_committed isolation."""

from __future__ import annotations

import asyncio

from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.partition.partition import READ_COMMITTED, Partition, TransactionMarker
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.fetch import PartitionData
from odradek.protocol.messages.list_offsets import ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.runner.waiting import settle
from tests.unit.broker.api.fetch.test_handler import BATCH_BYTES, Consumer, batch, offsets, partition_responses

ONE_BATCH_LIMIT_BYTES = BATCH_BYTES + 10


def begin_transaction(partition: Partition, producer_id: int, count: int = 1) -> None:
    with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
        for sequence in range(count):
            partition.append(
                batch(producer_id=producer_id, producer_epoch=0, base_sequence=sequence, is_transactional=True)
            )


def end_transaction(partition: Partition, producer_id: int, *, commit: bool) -> None:
    partition.append_marker(TransactionMarker(producer_id, 0, commit, 0, 0))


def aborted(data: PartitionData) -> list[tuple[int, int]]:
    assert data.aborted_transactions is not None
    return [(row.producer_id, row.first_offset) for row in data.aborted_transactions]


async def test_nothing_at_or_above_an_open_transaction_is_returned(hosted: PartitionHost) -> None:
    consumer, partition = Consumer(hosted), hosted.create("t")
    partition.append(batch())
    begin_transaction(partition, 5)
    partition.append(batch())
    data = await consumer.fetch_partition(("t", 0, 0), isolation_level=READ_COMMITTED)
    assert (offsets(data), aborted(data)) == ([0], [])
    assert (data.last_stable_offset, data.high_watermark) == (1, 3)
    data = await consumer.fetch_partition(("t", 0, 0))
    assert (offsets(data), data.aborted_transactions, data.last_stable_offset) == ([0, 1, 2], None, 1)


async def test_response_lists_only_overlapping_aborted_transactions(hosted: PartitionHost) -> None:
    consumer, partition = Consumer(hosted), hosted.create("t")
    for producer_id in (5, 6):
        begin_transaction(partition, producer_id, 2)
        end_transaction(partition, producer_id, commit=False)
    aborted_by_offset = []
    for offset in range(6):
        requested = ("t", 0, offset)
        data = await consumer.fetch_partition(
            requested, isolation_level=READ_COMMITTED, partition_max_bytes=ONE_BATCH_LIMIT_BYTES
        )
        assert offsets(data) == [offset]
        aborted_by_offset.append(aborted(data))
    assert aborted_by_offset == [[(5, 0)]] * 3 + [[(6, 3)]] * 3
    assert aborted(await consumer.fetch_partition(("t", 0, 0), isolation_level=READ_COMMITTED)) == [(5, 0), (6, 3)]


async def test_transaction_marker_wakes_read_committed_fetch(hosted: PartitionHost) -> None:
    consumer, partition = Consumer(hosted), hosted.create("t")
    for commit in (True, False):
        start = partition.log.log_end_offset
        waiting = asyncio.ensure_future(
            consumer.fetch_partition(("t", 0, start), isolation_level=READ_COMMITTED, max_wait_ms=60_000)
        )
        await asyncio.sleep(0)
        begin_transaction(partition, 5 + commit)
        await settle(3)
        assert not waiting.done()
        end_transaction(partition, 5 + commit, commit=commit)
        data = await asyncio.wait_for(waiting, 5)
        assert offsets(data) == [start, start + 1]
        assert aborted(data) == ([] if commit else [(5, start)])


async def test_incremental_fetch_reports_completed_transaction(hosted: PartitionHost) -> None:
    consumer, partition = Consumer(hosted), hosted.create("t")
    begin_transaction(partition, 5)
    opened = await consumer.fetch(("t", 0, 0), isolation_level=READ_COMMITTED, session=(0, 0))
    assert offsets(partition_responses(opened)[0]) == []
    end_transaction(partition, 5, commit=False)
    response = await consumer.fetch(isolation_level=READ_COMMITTED, session=(opened.session_id, 1))
    (data,) = partition_responses(response)
    assert (offsets(data), aborted(data), data.last_stable_offset) == ([0, 1], [(5, 0)], 2)


async def test_latest_offset_depends_on_isolation_level(hosted: PartitionHost) -> None:
    partition = hosted.create("t")
    api = ListOffsetsApi(hosted.manager, hosted.executors)
    partition.append(batch())
    begin_transaction(partition, 5)

    async def latest(isolation_level: int) -> int:
        requested = ListOffsetsPartition(partition_index=0, timestamp=-1)
        topics = [ListOffsetsTopic(name="t", partitions=[requested])]
        request = ListOffsetsRequest(replica_id=-1, isolation_level=isolation_level, topics=topics)
        response = await resolve(api.list_offsets(request, request_context(ApiKey.LIST_OFFSETS, 5)))
        return response.topics[0].partitions[0].offset

    assert (await latest(READ_COMMITTED), await latest(0)) == (1, 2)
    end_transaction(partition, 5, commit=True)
    assert (await latest(READ_COMMITTED), await latest(0)) == (3, 3)
