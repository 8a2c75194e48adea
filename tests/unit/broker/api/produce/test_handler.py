"""Tests for the Produce handler against real logs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
)
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.record import iter_records
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.handlers import call_handler
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost, request_context, topic_id_for
from tests.support.harnesses.transaction_verifier import ScriptedVerifier
from tests.unit.broker.security.test_authorizer import ALICE, create_authorizer

TOPIC_NAME_VERSION = 12
TOPIC_ID_VERSION = 13
GZIP = 1


class Producer:
    """Calls the Produce handler directly, without a socket."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        self.executors = Executors()
        self.verifier = ScriptedVerifier(hosted.manager)
        self.api = ProduceApi(
            hosted.manager,
            hosted.image,
            LeaderHints(hosted.image),
            self.executors,
            self.verifier,
            frozenset({"__consumer_offsets"}),
            hosted.clock,
        )
        self.context: RequestContext

    async def produce(
        self,
        *batches: tuple[str, int, bytes | None],
        acks: int = -1,
        version: int = TOPIC_NAME_VERSION,
        transactional_id: str | None = None,
        client_id: str = "test",
        acls: str | None = None,
    ) -> ProduceResponse | None:
        topics = [
            TopicProduceData(
                name=name,
                topic_id=topic_id_for(name),
                partition_data=[
                    PartitionProduceData(index=index, records=None if batch is None else memoryview(batch))
                ],
            )
            for name, index, batch in batches
        ]
        request = ProduceRequest(acks=acks, timeout_ms=100, transactional_id=transactional_id, topic_data=topics)
        self.context = request_context(ApiKey.PRODUCE, version, client_id=client_id)
        if acls is not None:
            self.context.principal = ALICE
            self.context.authorizer, _ = create_authorizer(acls)
        return await call_handler(self.api, request, self.context)

    async def send_all(self, *batches: tuple[str, int, bytes | None], **options: Any) -> list[PartitionProduceResponse]:
        response = await self.produce(*batches, **options)
        assert response is not None
        return [result for topic in response.responses for result in topic.partition_responses]

    async def send(self, batch: bytes | None, topic: str = "t", index: int = 0, **options: Any) -> Any:
        (result,) = await self.send_all((topic, index, batch), **options)
        return result


@pytest.fixture
async def producer(hosted: PartitionHost) -> AsyncIterator[Producer]:
    producer = Producer(hosted)
    yield producer
    producer.executors.close()


def batch(*values: bytes, **options: Any) -> bytearray:
    return build_batch([(None, value) for value in values], timestamp=NOW_MS, **options)


def values_in(partition: Partition) -> list[bytes | None]:
    log = partition.log
    found = log.read(log.log_start_offset, max_bytes=1 << 20, max_offset=log.log_end_offset, min_one_batch=True)
    assert found.region is not None
    data = memoryview(found.region.read())
    found.region.release()
    values: list[bytes | None] = []
    while data:
        size = int.from_bytes(data[8:12], "big") + 12
        values += [None if record.value is None else bytes(record.value) for record in iter_records(data[:size])]
        data = data[size:]
    return values


async def test_batches_get_consecutive_offsets_and_are_readable(producer: Producer) -> None:
    partition = producer.hosted.create("t")
    first = await producer.send(batch(b"a", b"b"))
    second = await producer.send(batch(b"c"))
    assert (first.error_code, first.base_offset, first.log_start_offset, first.log_append_time_ms) == (0, 0, 0, -1)
    assert second.base_offset == 2
    assert partition.log.high_watermark == 3
    assert values_in(partition) == [b"a", b"b", b"c"]


async def test_log_append_time_is_returned(producer: Producer) -> None:
    producer.hosted.create("t", config=LogConfig(message_timestamp_type="LogAppendTime"))
    assert (await producer.send(batch(b"a"))).log_append_time_ms == NOW_MS


async def test_partition_errors_are_independent(producer: Producer) -> None:
    producer.hosted.create("t")
    corrupt = batch(b"x")
    corrupt[-1] ^= 1
    results = await producer.send_all(("t", 0, corrupt), ("t", 0, batch(b"y")), ("t", 9, batch(b"z")))
    assert [result.error_code for result in results] == [
        ErrorCode.CORRUPT_MESSAGE,
        ErrorCode.NONE,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert [result.base_offset for result in results] == [-1, 0, -1]


async def test_topic_ids_are_used_from_v13(producer: Producer) -> None:
    producer.hosted.create("t")
    assert (await producer.send(batch(b"a"), version=TOPIC_ID_VERSION)).base_offset == 0
    assert (
        await producer.send(batch(b"a"), "unknown", version=TOPIC_ID_VERSION)
    ).error_code == ErrorCode.UNKNOWN_TOPIC_ID


@pytest.mark.parametrize("acks", [-2, 2])
async def test_invalid_acks_are_rejected(producer: Producer, acks: int) -> None:
    partition = producer.hosted.create("t")
    assert (await producer.send(batch(b"a"), acks=acks)).error_code == ErrorCode.INVALID_REQUIRED_ACKS
    assert partition.log.log_end_offset == 0


async def test_acks_0_has_no_response_and_closes_connection_on_error(producer: Producer) -> None:
    partition = producer.hosted.create("t")
    assert await producer.produce(("t", 0, batch(b"a")), acks=0) is None
    assert partition.log.log_end_offset == 1
    assert not producer.context.should_close
    assert await producer.produce(("t", 0, batch(b"a")), ("u", 0, batch(b"a")), acks=0) is not None
    assert producer.context.should_close
    producer.hosted.create("__consumer_offsets")
    assert await producer.produce(("__consumer_offsets", 0, batch(b"a")), acks=0) is not None
    assert producer.context.should_close


async def test_under_min_isr_rejects_only_acks_all(producer: Producer) -> None:
    config = LogConfig(min_insync_replicas=2)
    partition = producer.hosted.create("t", config=config, replicas=(NODE_ID, OTHER_ID), isr=(NODE_ID,))
    rejected = await producer.send(batch(b"a"))
    assert rejected.error_code == ErrorCode.NOT_ENOUGH_REPLICAS
    assert partition.log.log_end_offset == 0
    assert (await producer.send(batch(b"a"), acks=1)).base_offset == 0


async def test_not_leader_error_includes_leader_hint(producer: Producer) -> None:
    producer.hosted.create("t", leader=OTHER_ID, epoch=5, isr=(OTHER_ID,), replicas=(NODE_ID, OTHER_ID))
    response = await producer.produce(("t", 0, batch(b"a")))
    assert response is not None
    result = response.responses[0].partition_responses[0]
    assert result.error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert (result.current_leader.leader_id, result.current_leader.leader_epoch) == (OTHER_ID, 5)
    assert [(node.node_id, node.host, node.port, node.rack) for node in response.node_endpoints] == [
        (OTHER_ID, "host2", 9002, "rack2")
    ]


async def test_no_node_endpoints_before_v10(producer: Producer) -> None:
    producer.hosted.create("t", leader=OTHER_ID, replicas=(NODE_ID, OTHER_ID))
    response = await producer.produce(("t", 0, batch(b"a")), version=9)
    assert response is not None and not response.node_endpoints


async def test_only_admin_client_can_write_internal_topics(producer: Producer) -> None:
    producer.hosted.create("__consumer_offsets")
    rejected = await producer.send(batch(b"a"), "__consumer_offsets")
    assert rejected.error_code == ErrorCode.INVALID_TOPIC_EXCEPTION
    accepted = await producer.send(batch(b"a"), "__consumer_offsets", client_id="__admin_client")
    assert accepted.base_offset == 0


async def test_null_and_truncated_records_are_rejected(producer: Producer) -> None:
    producer.hosted.create("t")
    assert (await producer.send(None)).error_code == ErrorCode.INVALID_RECORD
    for fragment in (b"", b"\x00" * 30):
        assert (await producer.send(fragment)).error_code in (ErrorCode.INVALID_RECORD, ErrorCode.CORRUPT_MESSAGE)


async def test_invalid_record_is_identified_by_batch_index(producer: Producer) -> None:
    producer.hosted.create("t", config=LogConfig(cleanup_policy=frozenset({"compact"})))
    result = await producer.send(build_batch([(b"k", b"v"), (None, b"v")], timestamp=NOW_MS))
    assert result.error_code == ErrorCode.INVALID_RECORD
    assert [error.batch_index for error in result.record_errors] == [1]


async def test_a_batch_above_the_topics_limit_is_too_large(producer: Producer) -> None:
    producer.hosted.create("t", config=LogConfig(max_message_bytes=200))
    assert (await producer.send(batch(b"x" * 200))).error_code == ErrorCode.MESSAGE_TOO_LARGE


async def test_idempotent_duplicate_is_acknowledged_and_gap_rejected(producer: Producer) -> None:
    partition = producer.hosted.create("t")

    def batch_with_sequence(sequence: int) -> bytearray:
        return batch(b"v", producer_id=7, producer_epoch=0, base_sequence=sequence)

    assert [(await producer.send(batch_with_sequence(n))).base_offset for n in (0, 1, 2)] == [0, 1, 2]
    again = await producer.send(batch_with_sequence(1))
    assert (again.error_code, again.base_offset) == (0, 1)
    assert partition.log.log_end_offset == 3
    assert partition.stats.messages_in == 3
    assert (await producer.send(batch_with_sequence(9))).error_code == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER


async def test_transactional_batches_need_a_transactional_id(producer: Producer) -> None:
    partition = producer.hosted.create("t")
    producer_fields = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    assert (
        await producer.send(batch(b"v", **producer_fields))
    ).error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert partition.log.log_end_offset == 0 and not producer.verifier.coordinator.calls


async def test_batches_survive_buffer_reuse_during_executor_validation(
    producer: Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The receive buffer is overwritten as soon as the handler suspends for the first batch."""
    loop = asyncio.get_running_loop()
    run_in_executor = loop.run_in_executor

    async def suspend_then_run(*arguments):  # in Python 3.14, a fast executor call may complete without suspending
        await asyncio.sleep(0)
        return await run_in_executor(*arguments)

    monkeypatch.setattr(loop, "run_in_executor", lambda *args: asyncio.ensure_future(suspend_then_run(*args)))
    compressed = producer.hosted.create("compressed", config=LogConfig(compression_type="zstd"))
    plain = producer.hosted.create("plain")
    noise = bytes(range(256)) * 40
    first = batch(*(noise[n:] + bytes([n]) for n in range(50)), codec=GZIP)
    produce_task = asyncio.ensure_future(producer.produce(("compressed", 0, first), ("plain", 0, batch(b"precious"))))
    await asyncio.sleep(0)
    assert not produce_task.done(), "a batch of this size is recompressed in an executor"
    response = await asyncio.wait_for(produce_task, 10)
    assert response is not None
    assert [topic.partition_responses[0].error_code for topic in response.responses] == [0, 0]
    assert values_in(plain) == [b"precious"]
    assert len(values_in(compressed)) == 50


@pytest.mark.parametrize("version", [TOPIC_NAME_VERSION, TOPIC_ID_VERSION])
@pytest.mark.parametrize("denied", ["a", "b", "c"])
async def test_each_topic_of_a_request_is_authorized(producer: Producer, version: int, denied: str) -> None:
    partitions = {name: producer.hosted.create(name) for name in "abc"}
    batches = [(name, 0, batch(b"v")) for name in partitions]
    results = await producer.send_all(*batches, version=version, acls=f"allow write *; deny write {denied}")
    for (name, partition), result in zip(partitions.items(), results, strict=True):
        expected = (ErrorCode.TOPIC_AUTHORIZATION_FAILED, 0) if name == denied else (ErrorCode.NONE, 1)
        assert (result.error_code, partition.log.log_end_offset) == expected
