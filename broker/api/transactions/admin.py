"""Handlers for inspecting transactions and producers and for writing transaction markers.

- DescribeProducers (key 61), version 0: returns each producer in a partition's producer state, with the start offset of
  its open transaction. Unlike in Kafka, if a request lists a partition several times, the response lists it once.
  Otherwise a small request could cause a huge response.
- WriteTxnMarkers (key 27), versions 1 to 2: v2 adds the transaction version, which determines how the marker's epoch is
  validated. Operators use this API to end hanging transactions. A request's markers are appended in order, and
  then awaited together. In a cluster, `odradek.broker.api.clustered` extends the handler.
- DescribeTransactions (key 65), version 0.
- ListTransactions (key 66), versions 0 to 2: v1 adds a duration filter and v2 a transactional id pattern.

A transaction's start time is kept until the same transactional id begins another transaction. DescribeTransactions
therefore reports it, and the duration filter uses it, even after the transaction has completed. The start time is -1 if
there has been no transaction since InitProducerId.

See KIP-664, KIP-994, KIP-1152 and Kafka's KafkaApis, ReplicaManager.activeProducerState and TransactionStateManager.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from itertools import chain, repeat
from typing import Any

from odradek.broker.api.errors import to_error_code
from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.listing import TransactionFilter
from odradek.broker.coordinator.transaction.records import group_by_topic
from odradek.broker.metadata.topic_names import check_topic_name
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import gather_inline
from odradek.broker.security.acl import (
    CLUSTER_ACTION,
    CLUSTER_ALTER,
    TOPIC_DESCRIBE,
    TOPIC_READ,
    TRANSACTIONAL_ID_DESCRIBE,
)
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import list_transactions
from odradek.protocol.messages.describe_producers import (
    DescribeProducersRequest,
    DescribeProducersResponse,
    PartitionResponse,
    ProducerState,
    TopicResponse,
)
from odradek.protocol.messages.describe_transactions import (
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    TopicData,
    TransactionState,
)
from odradek.protocol.messages.list_transactions import ListTransactionsRequest, ListTransactionsResponse
from odradek.protocol.messages.write_txn_markers import (
    WritableTxnMarker,
    WritableTxnMarkerPartitionResult,
    WritableTxnMarkerResult,
    WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest,
    WriteTxnMarkersResponse,
)
from odradek.storage.producers.state import ProducerStateEntry
from odradek.storage.segment.names import is_valid_topic_name
from odradek.storage.types import TopicPartition

WriteMarker = Callable[[WritableTxnMarker, TopicPartition, int], Coroutine[Any, Any, ErrorCode]]
"""Writes a marker to a partition, which must be in the given leader epoch unless that is -1."""


class TransactionAdminApi:
    """Handles DescribeTransactions and ListTransactions."""

    def __init__(self, coordinator: TransactionCoordinator) -> None:
        self._coordinator = coordinator

    async def describe_transactions(
        self, request: DescribeTransactionsRequest, context: RequestContext
    ) -> DescribeTransactionsResponse:
        """Describe the transaction state of each transactional id, without topics that the client may not describe."""
        ids = request.transactional_ids
        if context.authorizer is None:
            return DescribeTransactionsResponse(transaction_states=lazy_map(self._describe, ids))
        states = {key: await self._describe_if_authorized(key, context) async for key in sliced(dict.fromkeys(ids))}

        def build(key: str) -> TransactionState:
            state = states[key]
            return TransactionState(transactional_id=key, error_code=state) if isinstance(state, int) else state

        return DescribeTransactionsResponse(transaction_states=lazy_map(build, ids))

    async def _describe_if_authorized(self, transactional_id: str, context: RequestContext) -> TransactionState | int:
        """Return the state, or only an error code, which takes less memory for many unknown or denied ids."""
        if not context.is_authorized(TRANSACTIONAL_ID_DESCRIBE, transactional_id):
            return ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        state = self._describe(transactional_id)
        if state.error_code:
            return state.error_code
        state.topics = [
            t async for t in sliced(state.topics) if context.is_authorized(TOPIC_DESCRIBE, t.topic, audit=False)
        ]
        return state

    def _describe(self, transactional_id: str) -> TransactionState:
        try:
            transaction = self._coordinator.describe(transactional_id)
        except CoordinatorError as exc:
            return TransactionState(transactional_id=transactional_id, error_code=exc.error_code)
        return TransactionState(
            transactional_id=transactional_id,
            transaction_state=transaction.state.label,
            transaction_timeout_ms=transaction.timeout_ms,
            transaction_start_time_ms=transaction.started_ms,
            producer_id=transaction.producer_id,
            producer_epoch=transaction.producer_epoch,
            topics=[
                TopicData(topic=topic, partitions=partitions)
                for topic, partitions in group_by_topic(transaction.partitions).items()
            ],
        )

    async def list_transactions(
        self, request: ListTransactionsRequest, context: RequestContext
    ) -> ListTransactionsResponse:
        """List the transactional ids that the client may describe."""
        transaction_filter = TransactionFilter(
            request.state_filters,
            request.producer_id_filters,
            request.duration_filter,
        )
        try:
            entries = await self._coordinator.list_transactions(
                transaction_filter,
                request.transactional_id_pattern or "",
                context.get_filter(TRANSACTIONAL_ID_DESCRIBE),
                context.tenant,
            )
        except CoordinatorError as exc:
            return ListTransactionsResponse(error_code=exc.error_code)
        states = lazy_map(
            lambda entry: list_transactions.TransactionState(
                transactional_id=entry.transactional_id,
                producer_id=entry.transaction.producer_id,
                transaction_state=entry.transaction.state.label,
            ),
            entries,
        )
        return ListTransactionsResponse(
            unknown_state_filters=transaction_filter.unknown_states(), transaction_states=states
        )


class PartitionTransactionsApi:
    """Handles DescribeProducers and WriteTxnMarkers."""

    def __init__(self, partitions: PartitionManager, marker_appender: LocalMarkerAppender) -> None:
        self._partitions = partitions
        self._marker_appender = marker_appender

    # --- producers ---

    def describe_producers(
        self, request: DescribeProducersRequest, context: RequestContext
    ) -> DescribeProducersResponse:
        """Return the active producers of each requested partition."""
        requested: dict[str, dict[int, None]] = {}
        for topic in request.topics:
            requested.setdefault(topic.name, {}).update(dict.fromkeys(topic.partition_indexes))

        def describe(name: str) -> TopicResponse:
            indexes = requested[name]
            if not is_valid_topic_name(name) or context.is_authorized(TOPIC_READ, name):
                partitions = lazy_map(lambda index: self._describe_partition_producers(name, index, context), indexes)
            else:
                code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                partitions = [
                    PartitionResponse(partition_index=index, error_code=code, error_message=code.text)
                    for index in indexes
                ]
            return TopicResponse(name=name, partitions=partitions)

        return DescribeProducersResponse(topics=lazy_map(describe, requested))

    def _describe_partition_producers(
        self, topic: str, partition_index: int, context: RequestContext
    ) -> PartitionResponse:
        try:
            check_topic_name(topic)
            partition = self._partitions.get(topic, partition_index)
            partition.ensure_leader()
            self._partitions.ensure_lease()
            producers = lazy_map(_to_producer_state, list(partition.log.active_producers()))
        except Exception as failure:
            code = to_error_code(failure, context)
            return PartitionResponse(
                partition_index=partition_index, error_code=code, error_message=str(failure) or None
            )
        return PartitionResponse(partition_index=partition_index, active_producers=producers)

    # --- markers ---

    async def write_txn_markers(
        self, request: WriteTxnMarkersRequest, context: RequestContext
    ) -> WriteTxnMarkersResponse:
        """Write commit or abort markers. Results are grouped by producer id."""
        context.continues_after_disconnect = True
        codes_by_producer_id: dict[int, dict[TopicPartition, ErrorCode]] = {}
        write = self._authorize_markers(request, context) or _deny_marker
        codes = iter(await gather_inline(write(*entry) for marker in request.markers for entry in _expand(marker)))
        for marker in request.markers:
            partition_codes = codes_by_producer_id.setdefault(marker.producer_id, {})
            for _, tp, _ in _expand(marker):
                partition_codes[tp] = next(codes)
        return WriteTxnMarkersResponse(
            markers=[
                WritableTxnMarkerResult(producer_id=producer_id, topics=_group_results_by_topic(partition_codes))
                for producer_id, partition_codes in codes_by_producer_id.items()
            ]
        )

    def _authorize_markers(self, request: WriteTxnMarkersRequest, context: RequestContext) -> WriteMarker | None:
        """Return the function that writes a request's markers, or None if the client is not authorized."""
        is_authorized = context.is_authorized(CLUSTER_ALTER, audit=False) or context.is_authorized(CLUSTER_ACTION)
        return partial(self._write_marker, context, is_manual=True) if is_authorized else None

    async def _write_marker(
        self,
        context: RequestContext,
        marker: WritableTxnMarker,
        tp: TopicPartition,
        leader_epoch: int,
        *,
        is_manual: bool,
    ) -> ErrorCode:
        try:
            partition = self._partitions.get(*tp)
            partition.ensure_leader(leader_epoch)
            if is_manual:
                partition.ensure_writable()
            transaction_marker = TransactionMarker(
                marker.producer_id,
                marker.producer_epoch,
                is_commit=marker.transaction_result,
                coordinator_epoch=marker.coordinator_epoch,
                transaction_version=marker.transaction_version,
            )
            await self._marker_appender.write_marker(tp, transaction_marker)
        except Exception as failure:
            return to_error_code(failure, context)
        return ErrorCode.NONE


async def _deny_marker(marker: WritableTxnMarker, tp: TopicPartition, leader_epoch: int) -> ErrorCode:
    return ErrorCode.CLUSTER_AUTHORIZATION_FAILED


def _expand(marker: WritableTxnMarker) -> Iterator[tuple[WritableTxnMarker, TopicPartition, int]]:
    """Yield a marker with each of its partitions and the expected leader epoch, or -1."""
    for topic in marker.topics:
        for index, leader_epoch in zip(topic.partition_indexes, chain(topic.leader_epochs, repeat(-1)), strict=False):
            yield marker, TopicPartition(topic.name, index), leader_epoch


def _to_producer_state(entry: ProducerStateEntry) -> ProducerState:
    return ProducerState(
        producer_id=entry.producer_id,
        producer_epoch=entry.producer_epoch,
        last_sequence=entry.last_sequence,
        last_timestamp=entry.last_timestamp,
        coordinator_epoch=entry.coordinator_epoch,
        current_txn_start_offset=entry.current_txn_first_offset,
    )


def _group_results_by_topic(codes: dict[TopicPartition, ErrorCode]) -> list[WritableTxnMarkerTopicResult]:
    topics: dict[str, list[WritableTxnMarkerPartitionResult]] = {}
    for (topic, partition_index), code in codes.items():
        topics.setdefault(topic, []).append(
            WritableTxnMarkerPartitionResult(partition_index=partition_index, error_code=code)
        )
    return [WritableTxnMarkerTopicResult(name=name, partitions=partitions) for name, partitions in topics.items()]
