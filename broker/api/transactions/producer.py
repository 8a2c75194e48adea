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

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.coordinator.transaction.state import TRANSACTION_VERSION_2, ProducerIdAndEpoch
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, gather_inline, resolve, then
from odradek.broker.security.acl import (
    CLUSTER_ACTION,
    CLUSTER_IDEMPOTENT_WRITE,
    GROUP_READ,
    TOPIC_WRITE,
    TRANSACTIONAL_ID_WRITE,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.add_offsets_to_txn import AddOffsetsToTxnRequest, AddOffsetsToTxnResponse
from odradek.protocol.messages.add_partitions_to_txn import (
    AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnResult,
    AddPartitionsToTxnTopicResult,
    AddPartitionsToTxnTransaction,
)
from odradek.protocol.messages.end_txn import EndTxnRequest, EndTxnResponse
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest, InitProducerIdResponse
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from odradek.storage.types import TopicPartition

FIRST_VERSION_WITH_PRODUCER_FENCED: Final = 2
FIRST_BATCHED_ADD_PARTITIONS_VERSION: Final = 4
FIRST_END_TXN_VERSION_WITH_EPOCH_BUMP: Final = 5

FIRST_INIT_VERSION_WITH_PRODUCER_FENCED: Final = 4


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

    def add_partitions_to_txn(
        self, request: AddPartitionsToTxnRequest, context: RequestContext
    ) -> MaybeAwaitable[AddPartitionsToTxnResponse]:
        """Add partitions to transactions, or verify that they were added."""
        if context.api_version >= FIRST_BATCHED_ADD_PARTITIONS_VERSION:
            if not context.is_authorized(CLUSTER_ACTION):
                return AddPartitionsToTxnResponse(error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
            # The transactions of a broker's request run concurrently, so that their writes share a commit.
            calls = gather_inline(map(partial(self._handle_batched, context), request.transactions))
            return then(calls, lambda results: AddPartitionsToTxnResponse(results_by_transaction=results))
        transaction = AddPartitionsToTxnTransaction(
            transactional_id=request.v3_and_below_transactional_id,
            producer_id=request.v3_and_below_producer_id,
            producer_epoch=request.v3_and_below_producer_epoch,
            topics=request.v3_and_below_topics,
        )
        return then(
            self._add_or_verify(transaction, context),
            lambda codes: AddPartitionsToTxnResponse(results_by_topic_v3_and_below=_build_topic_results(codes)),
        )

    async def _handle_batched(
        self, context: RequestContext, transaction: AddPartitionsToTxnTransaction
    ) -> AddPartitionsToTxnResult:
        results = _build_topic_results(await resolve(self._add_or_verify(transaction, context)))
        return AddPartitionsToTxnResult(transactional_id=transaction.transactional_id, topic_results=results)

    def _add_or_verify(
        self, transaction: AddPartitionsToTxnTransaction, context: RequestContext
    ) -> MaybeAwaitable[dict[TopicPartition, ErrorCode]]:
        is_from_broker = context.api_version >= FIRST_BATCHED_ADD_PARTITIONS_VERSION
        transactional_id, topics = transaction.transactional_id, transaction.topics
        partitions = {TopicPartition(topic.name, index): None for topic in topics for index in topic.partitions}
        denied: set[str] = set()
        if not is_from_broker:
            if not context.is_authorized(TRANSACTIONAL_ID_WRITE, transactional_id):
                return dict.fromkeys(partitions, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
            names = [topic.name for topic in topics]
            denied = {name for name in names if name in INTERNAL_TOPICS or not context.is_authorized(TOPIC_WRITE, name)}
        if errors := self._find_partition_errors(partitions, denied):
            return dict.fromkeys(partitions, ErrorCode.OPERATION_NOT_ATTEMPTED) | errors
        producer = ProducerIdAndEpoch(transaction.producer_id, transaction.producer_epoch)
        if transaction.verify_only:
            return self._coordinator.verify(transactional_id, *producer, partitions, add=False)
        is_from_peer = is_from_broker and context.listener.name == self._peer_listener
        principal = transaction.client_principal if is_from_peer and transaction.client_principal else context.principal
        version = TRANSACTION_VERSION_2 if is_from_broker else 0
        error_code: MaybeAwaitable[ErrorCode | None] = catch(
            CoordinatorError,
            lambda: self._coordinator.add_partitions(
                transactional_id, producer, partitions, client_transaction_version=version, principal=principal
            ),
            lambda error: _to_code(error, context),
        )
        return then(error_code, lambda code: dict.fromkeys(partitions, code or ErrorCode.NONE))

    def _find_partition_errors(
        self, partitions: Iterable[TopicPartition], denied_topics: set[str]
    ) -> dict[TopicPartition, ErrorCode]:
        image, errors = self._image(), {}
        for tp in partitions:
            if tp.topic in denied_topics:
                errors[tp] = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            elif image.partition(tp) is None:
                errors[tp] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            elif image.is_mirror_topic(tp.topic):
                errors[tp] = ErrorCode.POLICY_VIOLATION
        return errors

    def add_offsets_to_txn(
        self, request: AddOffsetsToTxnRequest, context: RequestContext
    ) -> MaybeAwaitable[AddOffsetsToTxnResponse]:
        """Add the group's __consumer_offsets partition to a transaction."""
        if not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return AddOffsetsToTxnResponse(error_code=ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        if not context.is_authorized(GROUP_READ, request.group_id):
            return AddOffsetsToTxnResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        has_coordinator = self._group_coordinator.find_coordinator(request.group_id) != NO_LEADER
        return catch(
            CoordinatorError,
            partial(self._add_offsets if has_coordinator else self._create_topic_and_add_offsets, request, context),
            lambda error: AddOffsetsToTxnResponse(error_code=_to_code(error, context)),
        )

    async def _create_topic_and_add_offsets(
        self, request: AddOffsetsToTxnRequest, context: RequestContext
    ) -> AddOffsetsToTxnResponse:
        if not await self._group_coordinator.ensure_topic():
            raise CoordinatorNotAvailable
        return await resolve(self._add_offsets(request, context))

    def _add_offsets(
        self, request: AddOffsetsToTxnRequest, context: RequestContext
    ) -> MaybeAwaitable[AddOffsetsToTxnResponse]:
        partition = TopicPartition(CONSUMER_OFFSETS_TOPIC, self._group_coordinator.partition_for(request.group_id))
        producer = ProducerIdAndEpoch(request.producer_id, request.producer_epoch)
        added = self._coordinator.add_partitions(
            request.transactional_id, producer, (partition,), principal=context.principal
        )
        return then(added, lambda _: AddOffsetsToTxnResponse())

    def end_txn(self, request: EndTxnRequest, context: RequestContext) -> MaybeAwaitable[EndTxnResponse]:
        """Commit or abort a transaction. The response is sent once the commit or abort can no longer be reversed."""
        if not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return EndTxnResponse(error_code=ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        return catch(
            CoordinatorError,
            lambda: self._end(request, context),
            lambda error: EndTxnResponse(error_code=_to_code(error, context)),
        )

    def _end(self, request: EndTxnRequest, context: RequestContext) -> MaybeAwaitable[EndTxnResponse]:
        bumps_epoch = context.api_version >= FIRST_END_TXN_VERSION_WITH_EPOCH_BUMP
        producer = self._coordinator.end_transaction(
            request.transactional_id,
            ProducerIdAndEpoch(request.producer_id, request.producer_epoch),
            is_commit=request.committed,
            client_transaction_version=TRANSACTION_VERSION_2 if bumps_epoch else 0,
            tenant=context.tenant,
        )
        return then(producer, lambda new: EndTxnResponse(producer_id=new.producer_id, producer_epoch=new.epoch))


def _to_code(
    error: CoordinatorError, context: RequestContext, fenced_since: int = FIRST_VERSION_WITH_PRODUCER_FENCED
) -> ErrorCode:
    """Return the error's code. Versions before `fenced_since` get INVALID_PRODUCER_EPOCH for PRODUCER_FENCED."""
    if error.error_code is ErrorCode.PRODUCER_FENCED and context.api_version < fenced_since:
        return ErrorCode.INVALID_PRODUCER_EPOCH
    return error.error_code


def _build_topic_results(codes: dict[TopicPartition, ErrorCode]) -> list[AddPartitionsToTxnTopicResult]:
    by_topic: dict[str, list[AddPartitionsToTxnPartitionResult]] = {}
    for tp, code in codes.items():
        result = AddPartitionsToTxnPartitionResult(partition_index=tp.partition, partition_error_code=code)
        by_topic.setdefault(tp.topic, []).append(result)
    return [AddPartitionsToTxnTopicResult(name=name, results_by_partition=rows) for name, rows in by_topic.items()]


class InitProducerIdApi:
    """Handles InitProducerId.

    Args:
        producer_ids: Allocates ids for producers that have no transactional id.
        coordinator: The transaction coordinator, which assigns the id and epoch of a transactional producer.
    """

    def __init__(self, producer_ids: ProducerIdManager, coordinator: TransactionCoordinator) -> None:
        self._producer_ids = producer_ids
        self._coordinator = coordinator

    def init_producer_id(
        self, request: InitProducerIdRequest, context: RequestContext
    ) -> MaybeAwaitable[InitProducerIdResponse]:
        """Assign a producer id and epoch."""
        if request.transactional_id is None:
            if not _may_produce_idempotently(context):
                return _build_init_error_response(ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        elif not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            return _build_init_error_response(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        if (request.producer_id == NO_PRODUCER_ID) != (request.producer_epoch == NO_PRODUCER_EPOCH):
            return _build_init_error_response(ErrorCode.INVALID_REQUEST)
        return catch(
            CoordinatorError,
            lambda: self._assign(request, context.principal),
            lambda error: _build_init_error_response(_to_code(error, context, FIRST_INIT_VERSION_WITH_PRODUCER_FENCED)),
        )

    def _assign(self, request: InitProducerIdRequest, principal: str) -> MaybeAwaitable[InitProducerIdResponse]:
        if request.transactional_id is None:
            producer_id = self._producer_ids.generate_producer_id()
            return then(producer_id, lambda new_id: InitProducerIdResponse(producer_id=new_id, producer_epoch=0))
        has_id = request.producer_id != NO_PRODUCER_ID
        expected = ProducerIdAndEpoch(request.producer_id, request.producer_epoch) if has_id else None
        producer = self._coordinator.init_producer_id(
            request.transactional_id, request.transaction_timeout_ms, expected, principal
        )
        return then(producer, lambda new: InitProducerIdResponse(producer_id=new.producer_id, producer_epoch=new.epoch))


def _may_produce_idempotently(context: RequestContext) -> bool:
    """Return whether the client has WRITE on any topic or IDEMPOTENT_WRITE on the cluster (KIP-679)."""
    return (
        context.authorizer is None
        or context.authorizer.authorize_by_resource_type(context.principal, context.client_host, TOPIC_WRITE)
        or context.is_authorized(CLUSTER_IDEMPOTENT_WRITE)
    )


def _build_init_error_response(code: ErrorCode) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=code, producer_id=NO_PRODUCER_ID, producer_epoch=NO_PRODUCER_EPOCH)
