"""Handlers for the APIs that idempotent and transactional producers use.

- InitProducerId (key 22), versions 0 to 5: v2 is flexible. v3 adds the current producer id and epoch, v4
  PRODUCER_FENCED and v5 KIP-890 transactions. v6 (two-phase commit) is not supported, and Kafka does not offer it by
  default either. Without a transactional id, the result is a new producer id with epoch 0.
- AddPartitionsToTxn (key 24), versions 0 to 5: v2 adds PRODUCER_FENCED and v3 is flexible. v4 adds batching and
  verify_only for brokers, and v5 TRANSACTION_ABORTABLE. If any partition is unknown or denied, nothing is added and the
  other partitions get OPERATION_NOT_ATTEMPTED. Before v4, internal topics are denied even without an authorizer.
- AddOffsetsToTxn (key 25), versions 0 to 4: v2 adds PRODUCER_FENCED, v3 is flexible, and v4 adds TRANSACTION_ABORTABLE.
  Unlike in Kafka, it creates the offsets topic if needed.
- EndTxn (key 26), versions 0 to 5: v2 adds PRODUCER_FENCED, v3 is flexible, and v4 adds TRANSACTION_ABORTABLE. v5 bumps
  the producer epoch and returns the new one.

Versions that predate PRODUCER_FENCED get INVALID_PRODUCER_EPOCH instead.

See KIP-98, KIP-588, KIP-890 and Kafka's KafkaApis and TransactionCoordinator.handleInitProducerId.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.coordinator.transaction.state import TRANSACTION_VERSION_2, ProducerIdAndEpoch
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import collect, gather_sliced, sliced
from odradek.broker.security.acl import (
    CLUSTER_ACTION,
    CLUSTER_IDEMPOTENT_WRITE,
    GROUP_READ,
    TOPIC_WRITE,
    TRANSACTIONAL_ID_WRITE,
)
from odradek.protocol.codec.lazy import lazy_starmap
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.add_offsets_to_txn import AddOffsetsToTxnRequest, AddOffsetsToTxnResponse
from odradek.protocol.messages.add_partitions_to_txn import (
    AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnResult,
    AddPartitionsToTxnTopic,
    AddPartitionsToTxnTopicResult,
    AddPartitionsToTxnTransaction,
)
from odradek.protocol.messages.end_txn import EndTxnRequest, EndTxnResponse
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest, InitProducerIdResponse
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from odradek.storage.types import TopicPartition

FIRST_VERSION_WITH_PRODUCER_FENCED = 2
FIRST_BATCHED_ADD_PARTITIONS_VERSION = 4
FIRST_END_TXN_VERSION_WITH_EPOCH_BUMP = 5

FIRST_INIT_VERSION_WITH_PRODUCER_FENCED = 4


class TransactionsApi:
    """Handles AddPartitionsToTxn, AddOffsetsToTxn and EndTxn.

    Args:
        group_coordinator: Maps a group id to its __consumer_offsets partition.
        peer_listener: The listener on which other brokers name the principals of their clients. None on a single node.
    """

    def __init__(
        self,
        coordinator: TransactionCoordinator,
        group_coordinator: GroupCoordinator,
        image: Callable[[], MetadataImage],
        peer_listener: str | None = None,
    ) -> None:
        self._peer_listener = peer_listener
        self._coordinator = coordinator
        self._group_coordinator = group_coordinator
        self._image = image

    # -- partitions -------------------------------------------------------------------------------------------------

    async def add_partitions_to_txn(
        self, request: AddPartitionsToTxnRequest, context: RequestContext
    ) -> AddPartitionsToTxnResponse:
        """Add partitions to transactions, or verify that they were added."""
        if context.api_version >= FIRST_BATCHED_ADD_PARTITIONS_VERSION:
            if not context.is_authorized(CLUSTER_ACTION):
                return AddPartitionsToTxnResponse(error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)

            async def handle(transaction: AddPartitionsToTxnTransaction) -> AddPartitionsToTxnResult:
                results = await _build_topic_results(await self._add_or_verify(transaction, context))
                return AddPartitionsToTxnResult(transactional_id=transaction.transactional_id, topic_results=results)

            results = await gather_sliced(map(handle, request.transactions))  # so that their writes share a commit
            return AddPartitionsToTxnResponse(results_by_transaction=results)
        single_transaction = AddPartitionsToTxnTransaction(
            transactional_id=request.v3_and_below_transactional_id,
            producer_id=request.v3_and_below_producer_id,
            producer_epoch=request.v3_and_below_producer_epoch,
            verify_only=False,
            topics=request.v3_and_below_topics,
        )
        return AddPartitionsToTxnResponse(
            results_by_topic_v3_and_below=await _build_topic_results(
                await self._add_or_verify(single_transaction, context)
            )
        )

    async def _add_or_verify(
        self, transaction: AddPartitionsToTxnTransaction, context: RequestContext
    ) -> dict[TopicPartition, ErrorCode]:
        version = context.api_version
        partitions = await _collect_partitions(transaction.topics)
        denied_topics: set[str] = set()
        if version < FIRST_BATCHED_ADD_PARTITIONS_VERSION:
            if not context.is_authorized(TRANSACTIONAL_ID_WRITE, transaction.transactional_id):
                return dict.fromkeys(partitions, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
            denied_topics = {
                topic.name
                async for topic in sliced(transaction.topics)
                if topic.name in INTERNAL_TOPICS or not context.is_authorized(TOPIC_WRITE, topic.name)
            }
        errors = await self._find_partition_errors(partitions, denied_topics)
        if errors:
            return {tp: errors.get(tp, ErrorCode.OPERATION_NOT_ATTEMPTED) async for tp in sliced(partitions)}
        if transaction.verify_only:
            return await self._coordinator.verify(
                transaction.transactional_id, transaction.producer_id, transaction.producer_epoch, partitions, add=False
            )
        is_from_peer = version >= FIRST_BATCHED_ADD_PARTITIONS_VERSION and context.listener.name == self._peer_listener
        try:
            await self._coordinator.add_partitions(
                transaction.transactional_id,
                ProducerIdAndEpoch(transaction.producer_id, transaction.producer_epoch),
                partitions,
                client_transaction_version=TRANSACTION_VERSION_2
                if version >= FIRST_BATCHED_ADD_PARTITIONS_VERSION
                else 0,
                principal=transaction.client_principal
                if is_from_peer and transaction.client_principal
                else context.principal,
            )
        except CoordinatorError as exc:
            return dict.fromkeys(partitions, to_versioned_error_code(exc, version, FIRST_VERSION_WITH_PRODUCER_FENCED))
        return dict.fromkeys(partitions, ErrorCode.NONE)

    async def _find_partition_errors(
        self, partitions: Sequence[TopicPartition], denied_topics: set[str]
    ) -> dict[TopicPartition, ErrorCode]:
        image, errors = self._image(), {}
        async for tp in sliced(partitions):
            if tp.topic in denied_topics:
                errors[tp] = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            elif image.partition(tp) is None:
                errors[tp] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            elif image.is_mirror_topic(tp.topic):
                errors[tp] = ErrorCode.POLICY_VIOLATION
        return errors

    async def add_offsets_to_txn(
        self, request: AddOffsetsToTxnRequest, context: RequestContext
    ) -> AddOffsetsToTxnResponse:
        """Add the group's __consumer_offsets partition to a transaction."""
        if not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return AddOffsetsToTxnResponse(error_code=ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        if not context.is_authorized(GROUP_READ, request.group_id):
            return AddOffsetsToTxnResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        try:
            if not await self._group_coordinator.ensure_topic():
                raise CoordinatorNotAvailable
            partition = TopicPartition(CONSUMER_OFFSETS_TOPIC, self._group_coordinator.partition_for(request.group_id))
            producer = ProducerIdAndEpoch(request.producer_id, request.producer_epoch)
            await self._coordinator.add_partitions(
                request.transactional_id, producer, (partition,), principal=context.principal
            )
        except CoordinatorError as exc:
            code = to_versioned_error_code(exc, context.api_version, FIRST_VERSION_WITH_PRODUCER_FENCED)
            return AddOffsetsToTxnResponse(error_code=code)
        return AddOffsetsToTxnResponse()

    # -- end --------------------------------------------------------------------------------------------------------

    async def end_txn(self, request: EndTxnRequest, context: RequestContext) -> EndTxnResponse:
        """Commit or abort a transaction. The response is sent once the commit or abort can no longer be reversed."""
        if not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return EndTxnResponse(error_code=ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        version = context.api_version
        try:
            next_id_and_epoch = await self._coordinator.end_transaction(
                request.transactional_id,
                ProducerIdAndEpoch(request.producer_id, request.producer_epoch),
                is_commit=request.committed,
                client_transaction_version=TRANSACTION_VERSION_2
                if version >= FIRST_END_TXN_VERSION_WITH_EPOCH_BUMP
                else 0,
                tenant=context.tenant,
            )
        except CoordinatorError as exc:
            return EndTxnResponse(error_code=to_versioned_error_code(exc, version, FIRST_VERSION_WITH_PRODUCER_FENCED))
        return EndTxnResponse(producer_id=next_id_and_epoch.producer_id, producer_epoch=next_id_and_epoch.epoch)


def to_versioned_error_code(exc: CoordinatorError, version: int, first_version_with_fenced: int) -> ErrorCode:
    """Map a coordinator error to a code that the request version supports.

    Args:
        first_version_with_fenced: First version of this API that supports PRODUCER_FENCED.

    Returns:
        The error code. Earlier versions get INVALID_PRODUCER_EPOCH instead of PRODUCER_FENCED.
    """
    code = exc.error_code
    if code is ErrorCode.PRODUCER_FENCED and version < first_version_with_fenced:
        return ErrorCode.INVALID_PRODUCER_EPOCH
    return code


async def _collect_partitions(topics: Sequence[AddPartitionsToTxnTopic]) -> list[TopicPartition]:
    """Return the distinct requested partitions in request order."""
    return list(
        dict.fromkeys(
            await collect(
                TopicPartition(topic.name, partition_index) for topic in topics for partition_index in topic.partitions
            )
        )
    )


async def _build_topic_results(codes: dict[TopicPartition, ErrorCode]) -> list[AddPartitionsToTxnTopicResult]:
    by_topic: dict[str, list[AddPartitionsToTxnPartitionResult]] = {}
    async for (topic, partition_index), code in sliced(codes.items()):
        result = AddPartitionsToTxnPartitionResult(partition_index=partition_index, partition_error_code=code)
        by_topic.setdefault(topic, []).append(result)
    return lazy_starmap(
        lambda topic, results: AddPartitionsToTxnTopicResult(name=topic, results_by_partition=results), by_topic.items()
    )


class InitProducerIdApi:
    """Handles InitProducerId.

    Args:
        producer_ids: Allocates ids for producers that have no transactional id.
        coordinator: The transaction coordinator, which assigns the id and epoch of a transactional producer.
    """

    def __init__(self, producer_ids: ProducerIdManager, coordinator: TransactionCoordinator) -> None:
        self._producer_ids = producer_ids
        self._coordinator = coordinator

    async def init_producer_id(self, request: InitProducerIdRequest, context: RequestContext) -> InitProducerIdResponse:
        """Assign a producer id and epoch."""
        if request.transactional_id is None:
            if not _may_produce_idempotently(context):
                return _build_init_error_response(ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        elif not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return _build_init_error_response(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        has_id, has_epoch = request.producer_id != NO_PRODUCER_ID, request.producer_epoch != NO_PRODUCER_EPOCH
        if has_id != has_epoch:
            return _build_init_error_response(ErrorCode.INVALID_REQUEST)
        try:
            if request.transactional_id is None:
                producer = ProducerIdAndEpoch(await self._producer_ids.generate_producer_id(), 0)
            else:
                producer = await self._coordinator.init_producer_id(
                    request.transactional_id,
                    request.transaction_timeout_ms,
                    ProducerIdAndEpoch(request.producer_id, request.producer_epoch) if has_id else None,
                    context.principal,
                )
        except CoordinatorError as exc:
            return _build_init_error_response(
                to_versioned_error_code(exc, context.api_version, FIRST_INIT_VERSION_WITH_PRODUCER_FENCED)
            )
        return InitProducerIdResponse(producer_id=producer.producer_id, producer_epoch=producer.epoch)


def _may_produce_idempotently(context: RequestContext) -> bool:
    """Return whether the client has WRITE on any topic or IDEMPOTENT_WRITE on the cluster (KIP-679)."""
    return (
        context.authorizer is None
        or context.authorizer.authorize_by_resource_type(context.principal, context.client_host, TOPIC_WRITE)
        or context.is_authorized(CLUSTER_IDEMPOTENT_WRITE)
    )


def _build_init_error_response(code: ErrorCode) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=code, producer_id=NO_PRODUCER_ID, producer_epoch=NO_PRODUCER_EPOCH)
