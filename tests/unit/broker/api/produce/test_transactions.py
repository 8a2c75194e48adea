"""Tests for transactional Produce: coordinator verification and per-version errors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.produce.transactions import get_transaction_supported_operation
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import TransactionSupportedOperation
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig, VerificationConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    TopicProduceData,
)
from odradek.protocol.records.builder import build_batch
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.handlers import call_handler
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost, request_context, topic_id_for
from tests.support.harnesses.transaction_verifier import ScriptedVerifier

PRODUCER_ID = 7
T0, T1 = TopicPartition("t", 0), TopicPartition("t", 1)
EXPLICIT_ADD_VERSION, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION, TOPIC_ID_VERSION = 10, 11, 12, 13
VERSIONS = [3, EXPLICIT_ADD_VERSION, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION, TOPIC_ID_VERSION]


class Producer:
    """Sends transactional requests directly to the Produce handler."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        self.executors = Executors()
        self.verifier = ScriptedVerifier(hosted.manager)
        self.coordinator = self.verifier.coordinator
        self.api = ProduceApi(
            hosted.manager,
            hosted.image,
            LeaderHints(hosted.image),
            self.executors,
            self.verifier,
            frozenset(),
            hosted.clock,
        )
        self.hosted.create("t", partitions=3)

    async def send_all(
        self, *parts: tuple[int, bytearray], version: int = IMPLICIT_ADD_VERSION, acks: int = -1, topic: str = "t"
    ) -> list[PartitionProduceResponse]:
        data = [PartitionProduceData(index=index, records=memoryview(batch)) for index, batch in parts]
        topics = [TopicProduceData(name=topic, topic_id=topic_id_for(topic), partition_data=data)]
        request = ProduceRequest(acks=acks, timeout_ms=100, transactional_id="id", topic_data=topics)
        self.context = request_context(ApiKey.PRODUCE, version)
        response = await call_handler(self.api, request, self.context)
        return [] if response is None else response.responses[0].partition_responses

    async def send(
        self, sequence: int = 0, index: int = 0, *, version: int = IMPLICIT_ADD_VERSION, **fields: Any
    ) -> int:
        """Send one batch and return its error code."""
        (result,) = await self.send_all((index, batch(sequence, **fields)), version=version)
        return result.error_code

    def log_end_offset(self, index: int = 0) -> int:
        return self.hosted.manager.get("t", index).log.log_end_offset

    def write_abort_marker(self, index: int = 0, *, epoch: int = 0, version: int = 0) -> None:
        self.hosted.manager.get("t", index).append_marker(TransactionMarker(PRODUCER_ID, epoch, False, 0, version))


def batch(sequence: int = 0, **fields: Any) -> bytearray:
    options = {
        "producer_id": PRODUCER_ID,
        "producer_epoch": 0,
        "base_sequence": sequence,
        "is_transactional": True,
    } | fields
    return build_batch([(None, b"v")], timestamp=NOW_MS, **options)


@pytest.fixture
async def producer(hosted: PartitionHost) -> AsyncIterator[Producer]:
    producer = Producer(hosted)
    yield producer
    producer.executors.close()


def test_supported_operation_by_version() -> None:
    assert [get_transaction_supported_operation(version) for version in VERSIONS] == [
        TransactionSupportedOperation.DEFAULT_ERROR,
        TransactionSupportedOperation.DEFAULT_ERROR,
        TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED,
        TransactionSupportedOperation.ADD_PARTITION,
        TransactionSupportedOperation.ADD_PARTITION,
    ]


@pytest.mark.parametrize("version", VERSIONS)
async def test_partition_is_verified_once_per_transaction(producer: Producer, version: int) -> None:
    assert [await producer.send(n, version=version) for n in range(3)] == [0, 0, 0]
    assert [(item.partitions, item.add) for item in producer.coordinator.calls] == [
        ((T0,), version >= IMPLICIT_ADD_VERSION)
    ]
    producer.write_abort_marker()
    assert await producer.send(3, version=version) == 0
    assert len(producer.coordinator.calls) == 2


@pytest.mark.parametrize(
    ("version", "expected"),
    [(EXPLICIT_ADD_VERSION, ErrorCode.INVALID_TXN_STATE), (ABORTABLE_ERROR_VERSION, ErrorCode.TRANSACTION_ABORTABLE)],
)
async def test_partition_not_in_transaction_rejects_batch(
    producer: Producer, version: int, expected: ErrorCode
) -> None:
    producer.coordinator.by_partition[T0] = ErrorCode.TRANSACTION_ABORTABLE
    rejected, accepted = await producer.send_all((0, batch()), (1, batch()), version=version)
    assert (rejected.error_code, rejected.base_offset, rejected.log_start_offset) == (expected, -1, -1)
    assert (accepted.error_code, accepted.base_offset) == (0, 0)
    assert (producer.log_end_offset(0), producer.log_end_offset(1)) == (0, 1)


@pytest.mark.parametrize("version", [EXPLICIT_ADD_VERSION, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION])
async def test_transient_coordinator_errors_are_retriable(producer: Producer, version: int) -> None:
    for code in (
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.CONCURRENT_TRANSACTIONS,
    ):
        producer.coordinator.codes = [code]
        (result,) = await producer.send_all((0, batch()), version=version)
        expected = (
            code
            if version == IMPLICIT_ADD_VERSION and code is ErrorCode.CONCURRENT_TRANSACTIONS
            else ErrorCode.NOT_ENOUGH_REPLICAS
        )
        assert result.error_code == expected
        assert expected is code or code.name in (result.error_message or "")
    producer.coordinator.codes = []
    assert await producer.send(version=version) == 0


async def test_fenced_producer_gets_invalid_producer_epoch(producer: Producer) -> None:
    producer.coordinator.codes = [ErrorCode.PRODUCER_FENCED]
    assert await producer.send() == ErrorCode.INVALID_PRODUCER_EPOCH
    assert producer.log_end_offset() == 0


async def test_multiple_producers_fail_all_partitions(producer: Producer) -> None:
    for other in (batch(producer_id=PRODUCER_ID + 1), batch(producer_epoch=1)):
        results = await producer.send_all((0, batch()), (1, other))
        assert [result.error_code for result in results] == [ErrorCode.INVALID_PRODUCER_ID_MAPPING] * 2
    assert not producer.coordinator.calls and producer.log_end_offset(0) == producer.log_end_offset(1) == 0


async def test_non_transactional_batch_in_open_transaction_is_rejected(producer: Producer) -> None:
    assert await producer.send() == 0
    assert await producer.send(1, is_transactional=False) == ErrorCode.INVALID_TXN_STATE
    assert await producer.send(1) == 0


@pytest.mark.parametrize(
    ("marker_epoch", "expected"), [(0, ErrorCode.INVALID_TXN_STATE), (1, ErrorCode.INVALID_PRODUCER_EPOCH)]
)
async def test_abort_during_verification_rejects_batch(
    producer: Producer, marker_epoch: int, expected: ErrorCode
) -> None:
    producer.coordinator.stall = asyncio.Event()
    sending = asyncio.create_task(producer.send(version=EXPLICIT_ADD_VERSION))
    await asyncio.sleep(0)
    assert len(producer.coordinator.calls) == 1
    producer.write_abort_marker(epoch=marker_epoch)
    producer.coordinator.stall.set()
    assert await sending == expected
    log = producer.hosted.manager.get("t", 0).log
    assert (log.log_end_offset, log.last_stable_offset) == (1, 1)


@pytest.mark.parametrize("version", VERSIONS)
async def test_partition_whose_leadership_returns_during_verification_is_verified(
    producer: Producer, version: int
) -> None:
    partition = producer.hosted.manager.get("t", 1)
    node_id, epoch = partition.leader_id, partition.leader_epoch
    partition.update_leader_and_isr(OTHER_ID, epoch + 1, (), 1)
    producer.coordinator.side_effects = [lambda: partition.update_leader_and_isr(node_id, epoch + 2, (node_id,), 1)]
    results = await producer.send_all((0, batch()), (1, batch()), version=version)
    assert [result.error_code for result in results] == [0, 0]
    assert T1 in producer.coordinator.calls[-1].partitions


async def test_batch_survives_buffer_reuse_during_verification(producer: Producer) -> None:
    producer.coordinator.stall = asyncio.Event()
    sending = asyncio.create_task(producer.send_all((0, batch())))
    await asyncio.sleep(0)
    assert producer.context.continues_after_disconnect
    producer.coordinator.stall.set()
    (result,) = await sending
    assert result.error_code == 0


async def test_log_directory_move_during_verification_keeps_batch(producer: Producer) -> None:
    partition = producer.hosted.manager.get("t", 0)
    producer.coordinator.stall = asyncio.Event()
    sending = asyncio.create_task(producer.send())
    await asyncio.sleep(0)
    future_log = producer.hosted.manager.get("t", 2).log  # also empty
    partition.admission.begin_log_replacement()
    partition.replace_log(future_log)
    partition.admission.end_log_replacement()
    producer.coordinator.stall.set()
    assert await sending == 0
    assert future_log.log_end_offset == 1 and future_log.last_stable_offset == 0


async def test_a_resent_batch_of_an_ended_transaction_is_a_duplicate(producer: Producer) -> None:
    assert await producer.send(version=EXPLICIT_ADD_VERSION) == 0
    producer.write_abort_marker()
    (result,) = await producer.send_all((0, batch()), version=EXPLICIT_ADD_VERSION)
    assert (result.error_code, result.base_offset) == (0, 0)
    assert producer.log_end_offset() == 2


async def test_new_producer_must_start_at_sequence_zero_only_from_v12(producer: Producer) -> None:
    assert await producer.send(5, 0, version=ABORTABLE_ERROR_VERSION) == 0
    assert await producer.send(5, 1, version=IMPLICIT_ADD_VERSION) == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert await producer.send(0, 1, version=IMPLICIT_ADD_VERSION) == 0


async def test_disabling_verification_affects_only_older_versions(producer: Producer) -> None:
    producer.verifier.verification_config = VerificationConfig(partition_verification_enable=False)
    assert await producer.send(version=EXPLICIT_ADD_VERSION) == 0
    assert not producer.coordinator.calls
    assert await producer.send(0, 1, version=IMPLICIT_ADD_VERSION) == 0
    assert len(producer.coordinator.calls) == 1


async def test_verification_failure_with_acks_0_closes_connection(producer: Producer) -> None:
    producer.coordinator.codes = [ErrorCode.TRANSACTION_ABORTABLE]
    await producer.send_all((0, batch()), acks=0)
    assert producer.context.should_close


async def test_unknown_partition_is_not_verified(producer: Producer) -> None:
    missing, accepted = await producer.send_all((9, batch()), (0, batch()))
    assert (missing.error_code, accepted.error_code) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, 0)
    assert [item.partitions for item in producer.coordinator.calls] == [(T0,)]


async def test_corrupt_batches_are_rejected(producer: Producer) -> None:
    for position in (16, 20):  # magic, CRC
        corrupt = batch()
        corrupt[position] ^= 1
        (result,) = await producer.send_all((0, corrupt))
        assert result.error_code in (ErrorCode.CORRUPT_MESSAGE, ErrorCode.INVALID_RECORD)
    assert producer.log_end_offset() == 0


async def test_batch_validated_in_executor_is_also_verified(producer: Producer) -> None:
    compressed_batch = build_batch(
        [(None, bytes(8000))], timestamp=NOW_MS, codec=1, producer_id=PRODUCER_ID, producer_epoch=0, base_sequence=0,
        is_transactional=True,
    )  # fmt: skip
    producer.hosted.configure("t", LogConfig(compression_type="zstd"))
    (result,) = await producer.send_all((0, compressed_batch))
    assert result.error_code == 0
    producer.coordinator.codes = [ErrorCode.TRANSACTION_ABORTABLE]
    (result,) = await producer.send_all((1, compressed_batch))
    assert result.error_code == ErrorCode.INVALID_TXN_STATE


async def test_next_transaction_waits_for_previous_one_in_same_epoch(producer: Producer) -> None:
    assert await producer.send(version=EXPLICIT_ADD_VERSION) == 0
    producer.verifier.completing_ids.add("id")
    assert await producer.send(1) == ErrorCode.CONCURRENT_TRANSACTIONS
    assert producer.log_end_offset() == 1

    def complete() -> None:
        producer.write_abort_marker()
        producer.verifier.completing_ids.clear()

    producer.verifier.on_backoff = complete
    producer.coordinator.calls.clear()
    assert await producer.send(1) == 0
    assert [item.add for item in producer.coordinator.calls] == [True]
    assert producer.log_end_offset() == 3
