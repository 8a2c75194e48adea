"""DescribeProducers and WriteTxnMarkers over real partitions, in the wire format of each version."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from odradek.broker.api import clustered
from odradek.broker.api.routes import build_handler_table
from odradek.broker.api.transactions.admin import PartitionTransactionsApi
from odradek.broker.cluster.peers.transactions import MarkerRouter
from odradek.broker.metadata.image import MetadataImage, PartitionImage, TopicImage
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.describe_producers import DescribeProducersRequest, TopicRequest
from odradek.protocol.messages.write_txn_markers import (
    WritableTxnMarker,
    WritableTxnMarkerTopic,
    WriteTxnMarkersRequest,
)
from odradek.protocol.records.builder import build_batch
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost, request_context
from tests.support.runner.waiting import settle
from tests.support.sim.rng import SeededRng

E = ErrorCode
PRODUCER_ID = 7


class TransactionsHarness:
    """The handler and a topic with two partitions."""

    def __init__(self, hosted: PartitionHost, *, is_clustered: bool = True) -> None:
        self.hosted = hosted
        hosted.recording_disk.completes_flushes = True
        self.partition: Partition = hosted.create("t", partitions=2)
        self.image = MetadataImage("cluster")
        api = PartitionTransactionsApi(hosted.manager, appender := LocalMarkerAppender(hosted.manager))
        if is_clustered:
            api = clustered.ClusteredPartitionTransactionsApi(hosted.manager, appender, lambda: self.image, 1)
        self.routes = build_handler_table([api])

    async def call(self, request: Any, version: int) -> Any:
        key = request.API_KEY
        assert self.routes[key].supports(version)
        decoded_request = decode(REQUESTS[key], version, encode_bytes(request, version))
        response = await resolve(self.routes[key].handler(decoded_request, request_context(key, version)))
        return decode(RESPONSES[key], version, encode_bytes(response, version))

    async def describe(self, topic: str = "t", *indexes: int) -> list[Any]:
        topics = [TopicRequest(name=topic, partition_indexes=list(indexes or (0,)))]
        response = await self.call(DescribeProducersRequest(topics=topics), 0)
        return list(response.topics[0].partitions)

    def append(
        self, sequence: int = 0, *, epoch: int = 0, is_transactional: bool = True, producer_id: int = PRODUCER_ID
    ) -> None:
        batch = build_batch(
            [(None, b"v")],
            timestamp=NOW_MS,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=sequence,
            is_transactional=is_transactional,
        )
        with self.partition.log.transactions.use_guard(VERIFICATION_DISABLED):
            self.partition.append(batch)

    async def write_markers(
        self, *markers: WritableTxnMarker, version: int = 1
    ) -> dict[int, dict[str, dict[int, int]]]:
        """Write markers and return error codes by producer id, topic and partition."""
        response = await self.call(WriteTxnMarkersRequest(markers=list(markers)), version)
        return {
            marker.producer_id: {
                topic.name: {row.partition_index: row.error_code for row in topic.partitions} for topic in marker.topics
            }
            for marker in response.markers
        }


def marker(
    topics: dict[str, list[int]] | None = None, *, epoch: int = 0, commit: bool = True, coordinator_epoch: int = 0,
    producer_id: int = PRODUCER_ID, version: int = 0,
) -> WritableTxnMarker:  # fmt: skip
    return WritableTxnMarker(
        producer_id=producer_id,
        producer_epoch=epoch,
        transaction_result=commit,
        topics=[
            WritableTxnMarkerTopic(name=name, partition_indexes=indexes)
            for name, indexes in (topics or {"t": [0]}).items()
        ],
        coordinator_epoch=coordinator_epoch,
        transaction_version=version,
    )


@pytest.fixture
def harness(hosted: PartitionHost) -> TransactionsHarness:
    return TransactionsHarness(hosted)


def fields(row: Any) -> tuple[int, ...]:
    return (
        row.producer_id,
        row.producer_epoch,
        row.last_sequence,
        row.last_timestamp,
        row.coordinator_epoch,
        row.current_txn_start_offset,
    )


async def test_duplicate_partitions_are_described_once(harness: TransactionsHarness) -> None:
    assert [row.partition_index for row in await harness.describe("t", 1, 0, 1, 1)] == [1, 0]
    topics = [TopicRequest(name="t", partition_indexes=[0, 0])] * 3
    response = await harness.call(DescribeProducersRequest(topics=topics), 0)
    assert [[row.partition_index for row in topic.partitions] for topic in response.topics] == [[0]]


async def test_writing_many_markers_yields_to_event_loop(
    harness: TransactionsHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    end_offsets: list[int] = []
    asyncio.get_running_loop().call_soon(lambda: end_offsets.append(harness.partition.log.log_end_offset))
    await harness.write_markers(*(marker(producer_id=producer_id) for producer_id in range(200)))
    assert 0 < end_offsets[0] < harness.partition.log.log_end_offset == 200


async def test_producers_are_described_with_the_start_of_their_open_transaction(harness: TransactionsHarness) -> None:
    harness.append(4, is_transactional=False, producer_id=8)
    harness.append(0, epoch=3)
    harness.append(1, epoch=3)
    first, second = await harness.describe("t", 0, 1)
    assert (first.error_code, first.error_message, second.error_code, second.active_producers) == (0, None, 0, [])
    assert [fields(row) for row in first.active_producers] == [
        (8, 0, 4, NOW_MS, -1, -1),
        (PRODUCER_ID, 3, 1, NOW_MS, -1, 1),
    ]
    await harness.write_markers(marker(epoch=3, coordinator_epoch=5))
    assert fields((await harness.describe())[0].active_producers[1]) == (PRODUCER_ID, 3, 1, NOW_MS, 5, -1)


async def test_describe_errors_include_message(harness: TransactionsHarness) -> None:
    harness.hosted.create("elsewhere", leader=OTHER_ID)
    for topic, index, code in (
        ("bad name!", 0, E.INVALID_TOPIC_EXCEPTION),
        ("", 0, E.INVALID_TOPIC_EXCEPTION),
        ("missing", 0, E.UNKNOWN_TOPIC_OR_PARTITION),
        ("t", 2, E.UNKNOWN_TOPIC_OR_PARTITION),
        ("t", -1, E.UNKNOWN_TOPIC_OR_PARTITION),
        ("elsewhere", 0, E.NOT_LEADER_OR_FOLLOWER),
    ):
        (row,) = await harness.describe(topic, index)
        assert (row.partition_index, row.error_code, row.active_producers) == (index, code, [])
        assert row.error_message


@pytest.mark.parametrize("commit", [True, False])
async def test_a_marker_ends_the_transaction(harness: TransactionsHarness, commit: bool) -> None:
    harness.append()
    assert harness.partition.log.last_stable_offset == 0
    assert await harness.write_markers(marker(commit=commit)) == {PRODUCER_ID: {"t": {0: 0}}}
    assert harness.partition.log.last_stable_offset == harness.partition.log.high_watermark == 2
    assert harness.partition.log.transactions.collect_aborted(0, 2) == ([] if commit else [(PRODUCER_ID, 0)])


async def test_results_are_grouped_by_producer_and_partition(harness: TransactionsHarness) -> None:
    harness.append(epoch=2)
    codes = await harness.write_markers(
        marker({"t": [0, 1, 9], "missing": [0]}, epoch=1),
        marker({"t": [1]}, producer_id=8),
        marker({"t": [0]}, epoch=2),
    )
    assert codes == {
        PRODUCER_ID: {
            "t": {0: 0, 1: 0, 9: E.UNKNOWN_TOPIC_OR_PARTITION},
            "missing": {0: E.UNKNOWN_TOPIC_OR_PARTITION},
        },
        8: {"t": {1: 0}},
    }
    assert await harness.write_markers(marker(epoch=1)) == {PRODUCER_ID: {"t": {0: E.INVALID_PRODUCER_EPOCH}}}
    assert await harness.write_markers(marker(epoch=2, coordinator_epoch=-1)) == {
        PRODUCER_ID: {"t": {0: E.TRANSACTION_COORDINATOR_FENCED}}
    }


async def test_transaction_version_controls_epoch_validation_from_v2(harness: TransactionsHarness) -> None:
    harness.append(epoch=2)
    late = marker(epoch=2, version=2)
    assert await harness.write_markers(late, version=2) == {PRODUCER_ID: {"t": {0: E.INVALID_PRODUCER_EPOCH}}}
    assert await harness.write_markers(marker(epoch=3, version=2), version=2) == {PRODUCER_ID: {"t": {0: 0}}}
    assert await harness.write_markers(marker(epoch=3, version=2), version=2) == {PRODUCER_ID: {"t": {0: 0}}}


async def test_empty_marker_request_returns_empty_response(harness: TransactionsHarness) -> None:
    assert await harness.write_markers() == {}
    assert harness.routes[ApiKey.WRITE_TXN_MARKERS].min_version == 1


@pytest.mark.parametrize(
    ("changes", "leader_epoch", "expected"),
    [
        ({"sequence": 4}, 0, E.TRANSACTION_COORDINATOR_FENCED),
        ({"sequence": 6}, 1, E.FENCED_LEADER_EPOCH),
        ({"sequence": 6}, 0, E.NONE),
        ({"sequence": 0, "sender_token": 3}, 0, E.NONE),
    ],
)
async def test_delayed_marker_of_a_broker_does_not_end_the_next_transaction(
    harness: TransactionsHarness, changes: dict[str, int], leader_epoch: int, expected: ErrorCode
) -> None:
    async def write(**fields: int) -> int:
        commit = marker()
        commit.topics[0].leader_epochs = [0]
        request = WriteTxnMarkersRequest(markers=[commit], **({"sender_token": 2} | fields))
        return (await harness.call(request, 2)).markers[0].topics[0].partitions[0].error_code

    harness.append()
    assert await write(sequence=5) == E.NONE
    harness.append(sequence=1)
    harness.hosted.set_leader("t", harness.partition.leader_id, leader_epoch)
    assert await write(**changes) == expected
    assert harness.partition.log.transactions.has_ongoing_transaction(PRODUCER_ID, 0) == (expected is not E.NONE)


async def test_forged_sequences_do_not_block_the_markers_of_a_broker(
    harness: TransactionsHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forward(node_id: int, request: WriteTxnMarkersRequest, version: int) -> Any:
        return await harness.call(request, version)

    monkeypatch.setattr(clustered, "MAX_MARKER_SENDERS", 8)
    router = MarkerRouter(
        node_id=OTHER_ID,
        write_locally=Mock(),
        peers=Mock(request=forward),
        image=harness.hosted.image,
        tasks=TaskOwner("t"),
        rng=SeededRng(1),
    )
    for count in range(1, 4):
        await router(harness.partition.tp, TransactionMarker(PRODUCER_ID, 0, True, 0, 0))
        assert harness.partition.log.log_end_offset == count
        for token in range(5 * count):  # includes every node id and broker epoch, and then evicts the broker's token
            await harness.call(WriteTxnMarkersRequest(sender_token=token, sequence=2**63 - 1), 2)


async def test_markers_are_all_appended_before_any_is_awaited(harness: TransactionsHarness) -> None:
    harness.hosted.recording_disk.completes_flushes = False
    response = asyncio.create_task(harness.write_markers(marker({"t": [0, 1]}, commit=False)))
    await settle()
    partitions = list(harness.hosted.manager)
    assert [partition.log.log_end_offset for partition in partitions] == [1, 1] and not response.done()
    for partition in partitions:
        partition.acknowledgement.on_flushed(1)
    assert await response == {PRODUCER_ID: {"t": {0: 0, 1: 0}}}


@pytest.mark.parametrize(("maximum", "producer_count"), [(-1, 1), (0, 0)])
async def test_marker_at_the_state_budget_is_written_but_adds_no_producer(
    hosted: PartitionHost, harness: TransactionsHarness, maximum: int, producer_count: int
) -> None:
    hosted.budget.limit.resize(maximum)
    response = await harness.call(WriteTxnMarkersRequest(markers=[marker()]), 2)
    assert response.markers[0].topics[0].partitions[0].error_code == E.NONE
    assert sum(len(partition.log.producers) for partition in hosted.manager) == producer_count


async def test_listed_follower_reports_no_producers(harness: TransactionsHarness) -> None:
    partitions = tuple(PartitionImage(2, 0, 0, replicas, replicas, ()) for replicas in ((2, 1), (2, 3)))
    harness.image = MetadataImage("cluster", topics_by_name={"other": TopicImage("other", bytes(16), partitions)})
    listed, unlisted = await harness.describe("other", 0, 1)
    assert (listed.error_code, list(listed.active_producers)) == (E.NONE, [])
    assert unlisted.error_code != E.NONE
