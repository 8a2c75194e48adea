"""Transaction verification: coordinator calls, retries and error translation."""

from __future__ import annotations

import pytest

from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import VerificationConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.producers.verification import VERIFICATION_DISABLED, VerificationGuard
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost
from tests.support.harnesses.transaction_verifier import ScriptedVerifier, VerificationCall

T0, T1 = TopicPartition("t", 0), TopicPartition("t", 1)
ALL_OPERATIONS = list(TransactionSupportedOperation)


def producer(
    operation: TransactionSupportedOperation = TransactionSupportedOperation.DEFAULT_ERROR, epoch: int = 0
) -> TransactionalProducer:
    return TransactionalProducer("id", 7, epoch, operation)


def transactional_batch(epoch: int) -> bytearray:
    return build_batch(
        [(None, b"v")], timestamp=NOW_MS, producer_id=7, producer_epoch=epoch, base_sequence=0, is_transactional=True
    )


@pytest.mark.parametrize("operation", ALL_OPERATIONS)
async def test_all_partitions_are_verified_in_one_call(
    hosted: PartitionHost, operation: TransactionSupportedOperation
) -> None:
    hosted.create("t", partitions=2)
    verifier = ScriptedVerifier(hosted.manager)
    verified = await resolve(verifier.verify(producer(operation), {T0: 0, T1: 5}))
    assert all(type(verified[tp]) is VerificationGuard for tp in (T0, T1))
    assert verifier.coordinator.calls == [
        VerificationCall("id", 7, 0, (T0, T1), operation is TransactionSupportedOperation.ADD_PARTITION)
    ]


async def test_partition_with_open_transaction_skips_verification(hosted: PartitionHost) -> None:
    partition = hosted.create("t", partitions=2)
    verifier = ScriptedVerifier(hosted.manager)
    verified = (await resolve(verifier.verify(producer(), {T0: 0})))[T0]
    assert isinstance(verified, VerificationGuard)
    with partition.log.transactions.use_guard(verified):
        partition.append(transactional_batch(epoch=0))
    assert await resolve(verifier.verify(producer(), {T0: 1})) == {T0: None}
    assert (await resolve(verifier.verify(producer(), {T0: 1, T1: 0})))[T0] is None
    assert [item.partitions for item in verifier.coordinator.calls] == [(T0,), (T1,)]
    assert isinstance((await resolve(verifier.verify(producer(epoch=1), {T0: 0})))[T0], VerificationGuard)


async def test_non_leader_partition_defers_error_to_append(hosted: PartitionHost) -> None:
    hosted.create("t", leader=OTHER_ID)
    verifier = ScriptedVerifier(hosted.manager)
    assert await resolve(verifier.verify(producer(), {T0: 0, TopicPartition("gone", 0): 0})) == {
        T0: None,
        TopicPartition("gone", 0): None,
    }
    assert not verifier.coordinator.calls


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (ErrorCode.PRODUCER_FENCED, dict.fromkeys(ALL_OPERATIONS, ErrorCode.INVALID_PRODUCER_EPOCH)),
        (
            ErrorCode.TRANSACTION_ABORTABLE,
            {
                TransactionSupportedOperation.DEFAULT_ERROR: ErrorCode.INVALID_TXN_STATE,
                TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED: ErrorCode.TRANSACTION_ABORTABLE,
                TransactionSupportedOperation.ADD_PARTITION: ErrorCode.INVALID_TXN_STATE,
            },
        ),
        (ErrorCode.INVALID_PRODUCER_ID_MAPPING, dict.fromkeys(ALL_OPERATIONS, ErrorCode.INVALID_PRODUCER_ID_MAPPING)),
        (ErrorCode.NOT_COORDINATOR, dict.fromkeys(ALL_OPERATIONS, ErrorCode.NOT_COORDINATOR)),
    ],
)
async def test_errors_are_translated_for_client_version(
    hosted: PartitionHost, code: ErrorCode, expected: dict[TransactionSupportedOperation, ErrorCode]
) -> None:
    hosted.create("t", partitions=2)
    for operation in ALL_OPERATIONS:
        verifier = ScriptedVerifier(hosted.manager)
        verifier.coordinator.by_partition[T0] = code
        verified = await resolve(verifier.verify(producer(operation), {T0: 0, T1: 0}))
        assert verified[T0] is expected[operation]
        assert isinstance(verified[T1], VerificationGuard)


async def test_add_partition_retries_on_concurrent_transactions(hosted: PartitionHost) -> None:
    hosted.create("t")
    verifier = ScriptedVerifier(hosted.manager, VerificationConfig(retry_backoff_ms=30, retry_backoff_max_ms=100))
    verifier.coordinator.codes = [ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.NONE]
    assert isinstance(
        (await resolve(verifier.verify(producer(TransactionSupportedOperation.ADD_PARTITION), {T0: 0})))[T0],
        VerificationGuard,
    )
    assert verifier.backoffs_s == [0.03, 0.03]
    verifier.coordinator.codes = [ErrorCode.CONCURRENT_TRANSACTIONS]
    assert (await resolve(verifier.verify(producer(TransactionSupportedOperation.ADD_PARTITION), {T0: 0})))[
        T0
    ] is ErrorCode.CONCURRENT_TRANSACTIONS
    assert len(verifier.backoffs_s) == 2 + 3


@pytest.mark.parametrize("arrival", ["during backoff", "during coordinator call"])
async def test_verification_succeeds_when_previous_marker_arrives_concurrently(
    hosted: PartitionHost, arrival: str
) -> None:
    partition = hosted.create("t")
    verifier = ScriptedVerifier(hosted.manager)
    first = (await resolve(verifier.verify(producer(TransactionSupportedOperation.ADD_PARTITION), {T0: 0})))[T0]
    assert isinstance(first, VerificationGuard)
    with partition.log.transactions.use_guard(first):
        partition.append(transactional_batch(epoch=0))

    def end_previous_transaction() -> None:
        partition.append_marker(TransactionMarker(7, 1, True, 1, 2))

    assert not partition.log.transactions.has_ongoing_transaction(7, 1)
    if arrival == "during backoff":
        verifier.coordinator.codes = [ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.NONE]
        verifier.on_backoff = end_previous_transaction
    else:
        verifier.coordinator.side_effects = [end_previous_transaction]
    verified = (
        await resolve(verifier.verify(producer(TransactionSupportedOperation.ADD_PARTITION, epoch=1), {T0: 0}))
    )[T0]
    assert isinstance(verified, VerificationGuard)
    with partition.log.transactions.use_guard(verified):
        assert partition.append(transactional_batch(epoch=1)).base_offset == 2


async def test_verify_only_request_is_not_retried(hosted: PartitionHost) -> None:
    hosted.create("t")
    verifier = ScriptedVerifier(hosted.manager)
    verifier.coordinator.codes = [ErrorCode.CONCURRENT_TRANSACTIONS]
    assert (await resolve(verifier.verify(producer(), {T0: 0})))[T0] is ErrorCode.CONCURRENT_TRANSACTIONS
    assert len(verifier.coordinator.calls) == 1


async def test_disabled_verification_still_adds_partitions(hosted: PartitionHost) -> None:
    hosted.create("t")
    verifier = ScriptedVerifier(hosted.manager, VerificationConfig(partition_verification_enable=False))
    for operation in (
        TransactionSupportedOperation.DEFAULT_ERROR,
        TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED,
    ):
        assert await resolve(verifier.verify(producer(operation), {T0: 0})) == {T0: VERIFICATION_DISABLED}
    assert not verifier.coordinator.calls
    assert isinstance(
        (await resolve(verifier.verify(producer(TransactionSupportedOperation.ADD_PARTITION), {T0: 0})))[T0],
        VerificationGuard,
    )
    assert [item.add for item in verifier.coordinator.calls] == [True]
    verifier.verification_config = VerificationConfig()
    assert isinstance((await resolve(verifier.verify(producer(), {T0: 0})))[T0], VerificationGuard)
