"""Pre-append steps for Produce: transaction verification and time-limited decompression on the event loop.

See KIP-890 and Kafka's ReplicaManager.handleProduceAppend.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import NamedTuple

from odradek.broker.partition.partition import Partition
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.protocol.records.batch import (
    CODEC_MASK,
    HEADER,
    HEADER_SIZE,
    MAGIC_V2,
    TRANSACTIONAL_BIT,
    header_from_fields,
)
from odradek.protocol.records.compression import CompressionType, FastPathDecompressor
from odradek.storage.types import TopicPartition

FIRST_VERSION_WITH_ABORTABLE_ERROR = 11
FIRST_VERSION_WITH_IMPLICIT_ADD_PARTITION = 12

ATTRIBUTES_LOW_BYTE_OFFSET = 22

FindPartition = Callable[[TopicProduceData, int, int], Partition | None]
"""Looks up a partition, given the request's topic entry, the partition index and the API version."""

_RETRIABLE_COORDINATOR_ERRORS = frozenset(
    {
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.NETWORK_EXCEPTION,
    }
)

_RECORD_COUNT_OFFSET = 57
_RECORD_COUNT = Struct(">i")

DECOMPRESSION_BUDGET_NS = 5_000_000
"""Estimated event loop time that one request may spend on decompressing and validating batches.

This equals Python's default thread switch interval.
"""
_MAX_INLINE_DECOMPRESSED_BYTES = 512 * 1024
_VALIDATION_NS_PER_RECORD = 200
"""Estimated time to validate one record.

The actual time ranges from about 50 ns, if a batch's records have similar sizes and layouts, to about 1000 ns if they
all differ.
"""
_DECOMPRESSION_NS_PER_BYTE = {
    int(CompressionType.GZIP): 13,
    int(CompressionType.SNAPPY): 2,
    int(CompressionType.LZ4): 1,
    int(CompressionType.ZSTD): 3,
}
"""Pessimistic cost per decompressed byte, by codec."""
MAX_INLINE_COMPRESSION_BYTES = 1024
"""Largest uncompressed batch that the broker compresses on the event loop."""


class ProduceTransaction(NamedTuple):
    """A request's transactional producer, and the partitions that the transaction coordinator must still verify."""

    producer: TransactionalProducer
    unverified_partitions: dict[TopicPartition, int]
    """Maps each partition to the base sequence of its batch."""


class MultipleProducersError(Exception):
    """A transactional request contains batches from more than one producer."""


def get_transaction_supported_operation(version: int) -> TransactionSupportedOperation:
    """Return the transaction protocol behaviour that a Produce version supports."""
    if version >= FIRST_VERSION_WITH_IMPLICIT_ADD_PARTITION:
        return TransactionSupportedOperation.ADD_PARTITION
    return (
        TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED
        if version == FIRST_VERSION_WITH_ABORTABLE_ERROR
        else TransactionSupportedOperation.DEFAULT_ERROR
    )


def extract_transaction(
    request: ProduceRequest,
    version: int,
    find_partition: FindPartition,
    needs_verification: Callable[[TransactionalProducer, Partition], bool],
) -> ProduceTransaction | None:
    """Return the request's transaction, or None if no batch is transactional.

    Raises:
        MultipleProducersError: The batches have different producer ids or epochs.
    """
    producer: TransactionalProducer | None = None
    unverified_partitions: dict[TopicPartition, int] = {}
    for topic, data in _iter_transactional_batches(request):
        header = header_from_fields(HEADER.unpack_from(data.records))  # type: ignore[arg-type]  # a view with a whole header
        if header.magic != MAGIC_V2 or header.producer_id < 0:
            continue
        batch_producer = TransactionalProducer(
            request.transactional_id or "",
            header.producer_id,
            header.producer_epoch,
            get_transaction_supported_operation(version),
        )
        if producer not in (None, batch_producer):
            raise MultipleProducersError
        producer = batch_producer
        partition = find_partition(topic, data.index, version)
        if partition is not None and needs_verification(batch_producer, partition):
            unverified_partitions.setdefault(partition.tp, header.base_sequence)
    return None if producer is None else ProduceTransaction(producer, unverified_partitions)


def _iter_transactional_batches(request: ProduceRequest) -> Iterator[tuple[TopicProduceData, PartitionProduceData]]:
    for topic in request.topic_data:
        for data in topic.partition_data:
            if is_transactional(data.records):
                yield topic, data


def is_transactional(records: object) -> bool:
    """Return True if the batch is transactional.

    Return False if the header is truncated. The append rejects such a batch later.
    """
    return (
        isinstance(records, memoryview)
        and len(records) >= HEADER_SIZE
        and bool(records[ATTRIBUTES_LOW_BYTE_OFFSET] & TRANSACTIONAL_BIT)
    )


def map_verification_error(
    code: ErrorCode, supported_operation: TransactionSupportedOperation
) -> tuple[ErrorCode, str]:
    """Return the error code and message for a partition that failed transaction verification.

    Transient coordinator errors become NOT_ENOUGH_REPLICAS, which all clients retry without refreshing metadata.
    """
    if code in _RETRIABLE_COORDINATOR_ERRORS or (
        code is ErrorCode.CONCURRENT_TRANSACTIONS
        and supported_operation is not TransactionSupportedOperation.ADD_PARTITION
    ):
        reason = f"Unable to verify the partition has been added to the transaction. Underlying error: {code.name}"
        return ErrorCode.NOT_ENOUGH_REPLICAS, reason
    if code is ErrorCode.INVALID_TXN_STATE:
        return code, "Partition was not added to the transaction"
    return code, code.text


class DecompressionBudget:
    """Limits the time that one request spends decompressing inline, that is, on the event loop.

    Using an executor costs a task, a copy of the batches and two GIL handoffs. For most batches, that overhead exceeds
    the decompression time. Batches are therefore decompressed inline while their estimated cost fits the budget. The
    remaining batches go to the CPU executor. A batch with a truncated header is always rejected inline.
    """

    __slots__ = ("_decompressor", "_remaining_ns")

    def __init__(self, decompressor: FastPathDecompressor) -> None:
        self._decompressor = decompressor
        self._remaining_ns = DECOMPRESSION_BUDGET_NS

    def try_decompress(self, records: object, partition: Partition) -> tuple[bool, bytes | None]:
        """Decide whether a batch can be validated inline. If so, and if it is compressed, decompress it.

        The batch is not modified, so the Produce fast path can still fall back to the general path.

        Returns:
            (True, decompressed records) if the batch was decompressed, (True, None) if it can be validated inline as it
            is, or (False, None) if it must be validated in the CPU executor.
        """
        if not isinstance(records, memoryview) or len(records) < HEADER_SIZE:
            return True, None
        codec = records[ATTRIBUTES_LOW_BYTE_OFFSET] & CODEC_MASK
        if not codec:
            return not partition.has_broker_side_compression or len(records) <= MAX_INLINE_COMPRESSION_BYTES, None
        decompressed = (
            self._decompress_within_budget(codec, records) if not partition.has_broker_side_compression else None
        )
        return decompressed is not None, decompressed

    def _decompress_within_budget(self, codec: int, records: memoryview) -> bytes | None:
        ns_per_byte = _DECOMPRESSION_NS_PER_BYTE.get(codec)
        record_count: int = _RECORD_COUNT.unpack_from(records, _RECORD_COUNT_OFFSET)[0]
        if ns_per_byte is None or record_count < 0:
            return None
        remaining_ns = self._remaining_ns - record_count * _VALIDATION_NS_PER_RECORD
        max_size = min(remaining_ns // ns_per_byte, _MAX_INLINE_DECOMPRESSED_BYTES)
        decompressed = self._decompressor.try_decompress(codec, records[HEADER_SIZE:], max_size)
        if decompressed is not None:
            self._remaining_ns = remaining_ns - len(decompressed) * ns_per_byte
        return decompressed
