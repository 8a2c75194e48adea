"""Handlers for committing, fetching and deleting consumer group offsets.

OffsetCommit (key 8), versions 2 to 10:

- v2 to v4 have a per-commit retention time. v6 adds leader epochs, v7 static members, v9 GROUP_ID_NOT_FOUND (previously
  ILLEGAL_GENERATION) and v10 topic ids.
- Unknown partitions are rejected individually. The remaining offsets are stored together.

OffsetFetch (key 9), versions 1 to 10:

- v1 has only per-partition errors. v2 adds topics=null (meaning all topics) and a top-level error, v5 leader epochs, v7
  require_stable, v8 batching with per-group errors, v9 the member id and epoch, and v10 topic ids.
- Every commit stores the topic id. If a topic is deleted and recreated, a request that names the topic therefore never
  gets the old topic's offsets. Kafka checks the topic id only in v10.
- Unlike in Kafka, if a request lists a group several times with topics=null, the response lists the group once.

TxnOffsetCommit (key 28), versions 0 to 6:

- v2 adds leader epochs. v3 is flexible and adds the member and generation (KIP-447). v4 adds TRANSACTION_ABORTABLE. In
  v5 the broker adds the group's __consumer_offsets partition to the transaction (KIP-890). v6 adds topic ids, and
  GROUP_ID_NOT_FOUND and STALE_MEMBER_EPOCH, which were previously ILLEGAL_GENERATION (KIP-1319).
- Before v2, COORDINATOR_LOAD_IN_PROGRESS is replaced by COORDINATOR_NOT_AVAILABLE, because old producers retry only the
  latter.
- Offsets are validated as in OffsetCommit and take effect when the transaction commits.

OffsetDelete (key 47), version 0:

- Deleting an offset that was never committed succeeds. If the request lists a topic with no partitions, the response
  omits that topic.

See KIP-496, KIP-709, KIP-848 and Kafka's KafkaApis and OffsetMetadataManager.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.errors import CoordinatorError, GroupIdNotFound
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.offsets import (
    NO_OFFSET,
    OffsetFetchPartitionResult,
    OffsetFetchTopicQuery,
    OffsetFetchTopicResult,
)
from odradek.broker.coordinator.group.shard import NO_RETENTION_TIME, CommitRequest, OffsetCommitEntry
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.slicing import TimeSlice, collect, sliced
from odradek.broker.security.acl import (
    GROUP_DELETE,
    GROUP_DESCRIBE,
    GROUP_READ,
    TOPIC_DESCRIBE,
    TOPIC_READ,
    TRANSACTIONAL_ID_WRITE,
)
from odradek.protocol.codec.lazy import lazy_map, lazy_starmap
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
)
from odradek.protocol.messages.offset_delete import (
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
)
from odradek.protocol.messages.offset_fetch import (
    OffsetFetchRequest,
    OffsetFetchRequestGroup,
    OffsetFetchRequestTopic,
    OffsetFetchRequestTopics,
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
)
from odradek.protocol.messages.txn_offset_commit import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic,
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.types import TopicPartition

FIRST_COMMIT_VERSION_WITH_GROUP_ID_NOT_FOUND = 9
FIRST_COMMIT_VERSION_WITH_MEMBER_EPOCHS = 9
FIRST_COMMIT_VERSION_WITH_TOPIC_IDS = 10
FIRST_FETCH_VERSION_WITH_TOP_LEVEL_ERROR = 2
FIRST_BATCHED_FETCH_VERSION = 8
FIRST_FETCH_VERSION_WITH_TOPIC_IDS = 10

_new_tuple = tuple.__new__

RequestedTopic = OffsetFetchRequestTopic | OffsetFetchRequestTopics

FIRST_TXN_COMMIT_VERSION_WITH_LOAD_IN_PROGRESS = 2
FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE_ERROR = 4
FIRST_TXN_COMMIT_VERSION_WITH_IMPLICIT_ADD_PARTITION = 5
FIRST_TXN_COMMIT_VERSION_WITH_TOPIC_IDS = 6
FIRST_TXN_COMMIT_VERSION_WITH_GROUP_ERRORS = 6


class _GroupFetchResult(NamedTuple):
    """One group's OffsetFetch result.

    If `error` is set, `topics` is empty. Otherwise, each topic is paired with its own error code.
    """

    error: ErrorCode
    topics: list[tuple[OffsetFetchTopicResult, ErrorCode]]


def fetches_all_topics(request: OffsetFetchRequest) -> bool:
    """Return whether a request asks for all committed offsets of a group."""
    return request.topics is None or any(group.topics is None for group in request.groups)


class GroupOffsetsApi:
    """Handles OffsetCommit and OffsetFetch."""

    def __init__(self, coordinator: GroupCoordinator, image: Callable[[], MetadataImage]) -> None:
        self._coordinator = coordinator
        self._image = image

    # -- commit -----------------------------------------------------------------------------------------------------

    async def offset_commit(self, request: OffsetCommitRequest, context: RequestContext) -> OffsetCommitResponse:
        """Store a group's offsets."""
        entries: list[OffsetCommitEntry] = []
        # One response for each item of `entries`, in the same order. The error codes are set after the commit.
        pending_responses: list[OffsetCommitResponsePartition] = []
        topics, time_slice = [], TimeSlice()
        denial = None if context.is_authorized(GROUP_READ, request.group_id) else ErrorCode.GROUP_AUTHORIZATION_FAILED
        for topic in request.topics:
            topics.append(
                await self._prepare_topic_commit(topic, context, denial, entries, pending_responses, time_slice)
            )
            if time_slice.step():
                await asyncio.sleep(0)
        if entries:
            context.continues_after_disconnect = True
            codes = await self._commit(request, context.api_version, entries, context.principal)
            for partition_response, code in zip(pending_responses, codes, strict=True):
                partition_response.error_code = code
        return OffsetCommitResponse(topics=topics)

    async def _prepare_topic_commit(
        self,
        requested: OffsetCommitRequestTopic,
        context: RequestContext,
        denial: ErrorCode | None,
        entries: list[OffsetCommitEntry],
        pending_responses: list[OffsetCommitResponsePartition],
        time_slice: TimeSlice,
    ) -> OffsetCommitResponseTopic:
        """Build a topic's response, and append each accepted partition to `entries` and `pending_responses`.

        If the whole request was denied, `denial` is the error of every partition.
        """
        uses_topic_ids = context.api_version >= FIRST_COMMIT_VERSION_WITH_TOPIC_IDS
        topic, error = _find_commit_topic(self._image(), requested, context, denial, uses_topic_ids)
        partition_count = 0 if topic is None else len(topic.partitions)
        partition_responses: list[OffsetCommitResponsePartition] = []
        for partition in requested.partitions:
            if time_slice.step():
                await asyncio.sleep(0)
            partition_index = partition.partition_index
            partition_response = OffsetCommitResponsePartition(partition_index=partition_index)
            partition_responses.append(partition_response)
            if topic is None or not 0 <= partition_index < partition_count:
                partition_response.error_code = error
                continue
            pending_responses.append(partition_response)
            entries.append(_to_offset_entry(topic, partition))
        return OffsetCommitResponseTopic(
            name=requested.name, topic_id=requested.topic_id, partitions=partition_responses
        )

    async def _commit(
        self, request: OffsetCommitRequest, version: int, entries: list[OffsetCommitEntry], principal: str
    ) -> Sequence[ErrorCode]:
        commit = CommitRequest(
            group_id=request.group_id,
            generation_id=request.generation_id_or_member_epoch,
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            retention_time_ms=request.retention_time_ms,
            entries=entries,
            principal=principal,
            supports_member_epochs=version >= FIRST_COMMIT_VERSION_WITH_MEMBER_EPOCHS,
        )
        try:
            return await self._coordinator.commit_offsets(commit)
        except GroupIdNotFound:
            supports_not_found = version >= FIRST_COMMIT_VERSION_WITH_GROUP_ID_NOT_FOUND
            code = ErrorCode.GROUP_ID_NOT_FOUND if supports_not_found else ErrorCode.ILLEGAL_GENERATION
        except CoordinatorError as exc:
            code = exc.error_code
        return [code] * len(entries)

    # -- fetch ------------------------------------------------------------------------------------------------------

    async def offset_fetch(self, request: OffsetFetchRequest, context: RequestContext) -> OffsetFetchResponse:
        """Return the committed offsets of the requested groups."""
        version = context.api_version
        if version < FIRST_BATCHED_FETCH_VERSION:
            group = OffsetFetchRequestGroup(group_id=request.group_id)
            fetched = await self._fetch(group, request.topics, request.require_stable, context)
            return _build_single_group_response(request, fetched, version)
        groups, time_slice = [], TimeSlice()
        groups_with_all_topics_fetched: set[str] = set()
        for group in request.groups:
            if time_slice.step():
                await asyncio.sleep(0)
            if group.topics is None:
                # Skip repeats. Otherwise a small request could ask for all of a group's offsets so often that the
                # response exhausts memory.
                if group.group_id in groups_with_all_topics_fetched:
                    continue
                groups_with_all_topics_fetched.add(group.group_id)
            fetched = await self._fetch(group, group.topics, request.require_stable, context)
            topics = lazy_starmap(_build_topic_response, fetched.topics)
            groups.append(OffsetFetchResponseGroup(group_id=group.group_id, error_code=fetched.error, topics=topics))
        return OffsetFetchResponse(groups=groups)

    async def _fetch(
        self,
        group: OffsetFetchRequestGroup,
        topics: Sequence[RequestedTopic] | None,
        require_stable: bool,
        context: RequestContext,
    ) -> _GroupFetchResult:
        if not context.is_authorized(GROUP_DESCRIBE, group.group_id):
            return _GroupFetchResult(ErrorCode.GROUP_AUTHORIZATION_FAILED, [])
        image, time_slice = self._image(), TimeSlice()
        queries, valid_queries = [], []
        for requested in topics or ():
            query, error = _to_topic_query(requested, image, context)
            queries.append((query, error))
            if not error:
                valid_queries.append(query)
            if time_slice.step():
                await asyncio.sleep(0)
        try:
            fetched = await self._coordinator.fetch_offsets(
                group.group_id,
                None if topics is None else valid_queries,
                require_stable=require_stable,
                member_id=group.member_id,
                member_epoch=group.member_epoch,
                principal=context.principal,
            )
        except CoordinatorError as exc:
            return _GroupFetchResult(exc.error_code, [])
        if len(valid_queries) < len(queries):
            remaining = iter(fetched)
            return _GroupFetchResult(
                ErrorCode.NONE,
                await collect(
                    (_build_empty_result(query) if error else next(remaining), error) for query, error in queries
                ),
            )
        if topics is None and (may_describe := context.get_filter(TOPIC_DESCRIBE)) is not None:
            fetched = [topic async for topic in sliced(fetched) if may_describe(topic.topic)]
        results = lazy_map(lambda topic: (topic, ErrorCode.NONE), fetched)
        if topics is None and context.api_version >= FIRST_FETCH_VERSION_WITH_TOPIC_IDS:
            results = await self._resolve_topic_ids(results)
        return _GroupFetchResult(ErrorCode.NONE, results)

    async def _resolve_topic_ids(
        self, topics: list[tuple[OffsetFetchTopicResult, ErrorCode]]
    ) -> list[tuple[OffsetFetchTopicResult, ErrorCode]]:
        """Fill in current topic ids, omitting topics that were deleted or recreated since the commit."""
        existing_topics = self._image().topics_by_name
        resolved: list[tuple[OffsetFetchTopicResult, ErrorCode]] = []
        async for topic, error in sliced(topics):
            current = existing_topics.get(topic.topic)
            if current is not None and topic.topic_id in (ZERO_UUID, current.topic_id):
                resolved.append((topic._replace(topic_id=current.topic_id), error))
        return resolved


def _find_commit_topic(
    image: MetadataImage,
    requested: OffsetCommitRequestTopic | TxnOffsetCommitRequestTopic,
    context: RequestContext,
    denial: ErrorCode | None,
    uses_topic_ids: bool,
) -> tuple[TopicImage | None, ErrorCode]:
    """Return the topic if the client may commit offsets for it, and the error for the partitions that are rejected."""
    if denial is not None:
        return None, denial
    topic = image.topics_by_id.get(requested.topic_id) if uses_topic_ids else image.topics_by_name.get(requested.name)
    if uses_topic_ids and topic is None:
        return None, ErrorCode.UNKNOWN_TOPIC_ID
    if not context.is_authorized(TOPIC_READ, requested.name if topic is None else topic.name):
        return None, ErrorCode.TOPIC_AUTHORIZATION_FAILED
    return topic, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def _to_offset_entry(
    topic: TopicImage, request_partition: OffsetCommitRequestPartition | TxnOffsetCommitRequestPartition
) -> OffsetCommitEntry:
    """Convert a partition of an OffsetCommit or TxnOffsetCommit request for the coordinator."""
    return _new_tuple(
        OffsetCommitEntry,
        (
            topic.name,
            topic.topic_id,
            request_partition.partition_index,
            request_partition.committed_offset,
            request_partition.committed_leader_epoch,
            request_partition.committed_metadata or "",
        ),
    )


def _to_topic_query(
    requested: RequestedTopic, image: MetadataImage, context: RequestContext
) -> tuple[OffsetFetchTopicQuery, ErrorCode]:
    """Resolve and authorize a topic of an OffsetFetch request. The query may be run only if the code is NONE."""
    if context.api_version >= FIRST_FETCH_VERSION_WITH_TOPIC_IDS:
        assert isinstance(requested, OffsetFetchRequestTopics)
        topic = image.topics_by_id.get(requested.topic_id)
        query = OffsetFetchTopicQuery(topic.name if topic else "", requested.topic_id, requested.partition_indexes)
        if topic is None:
            return query, ErrorCode.UNKNOWN_TOPIC_ID
    else:
        topic = image.topics_by_name.get(requested.name)
        query = OffsetFetchTopicQuery(
            requested.name, topic.topic_id if topic else ZERO_UUID, requested.partition_indexes
        )
    is_authorized = context.is_authorized(TOPIC_DESCRIBE, query.topic)
    return query, ErrorCode.NONE if is_authorized else ErrorCode.TOPIC_AUTHORIZATION_FAILED


def _build_empty_result(query: OffsetFetchTopicQuery) -> OffsetFetchTopicResult:
    return OffsetFetchTopicResult(query.topic, query.topic_id, lazy_map(OffsetFetchPartitionResult, query.partitions))


def _get_partition_error(partition_result: OffsetFetchPartitionResult, topic_error: ErrorCode) -> ErrorCode:
    return ErrorCode.UNSTABLE_OFFSET_COMMIT if partition_result.is_unstable else topic_error


def _build_topic_response(topic: OffsetFetchTopicResult, error: ErrorCode) -> OffsetFetchResponseTopics:
    return OffsetFetchResponseTopics(
        name=topic.topic,
        topic_id=topic.topic_id,
        partitions=lazy_map(
            lambda partition_result: OffsetFetchResponsePartitions(
                partition_index=partition_result.partition,
                committed_offset=partition_result.offset,
                committed_leader_epoch=partition_result.leader_epoch,
                metadata=partition_result.metadata,
                error_code=_get_partition_error(partition_result, error),
            ),
            topic.partitions,
        ),
    )


def _build_single_group_response(
    request: OffsetFetchRequest, fetched: _GroupFetchResult, version: int
) -> OffsetFetchResponse:
    """Build a pre-v8 response. v1 has no top-level error, so a group error is set on each partition."""
    if fetched.error is not ErrorCode.NONE and version < FIRST_FETCH_VERSION_WITH_TOP_LEVEL_ERROR:
        return OffsetFetchResponse(
            topics=lazy_map(
                lambda topic: OffsetFetchResponseTopic(
                    name=topic.name,
                    partitions=lazy_map(
                        lambda partition: OffsetFetchResponsePartition(
                            partition_index=partition,
                            committed_offset=NO_OFFSET,
                            metadata="",
                            error_code=fetched.error,
                        ),
                        topic.partition_indexes,
                    ),
                ),
                request.topics or (),
            )
        )
    return OffsetFetchResponse(
        error_code=fetched.error,
        topics=lazy_starmap(
            lambda topic, error: OffsetFetchResponseTopic(
                name=topic.topic,
                partitions=lazy_map(
                    lambda partition_result: OffsetFetchResponsePartition(
                        partition_index=partition_result.partition,
                        committed_offset=partition_result.offset,
                        committed_leader_epoch=partition_result.leader_epoch,
                        metadata=partition_result.metadata,
                        error_code=_get_partition_error(partition_result, error),
                    ),
                    topic.partitions,
                ),
            ),
            fetched.topics,
        ),
    )


class TxnOffsetCommitApi:
    """Handles TxnOffsetCommit."""

    def __init__(self, coordinator: GroupCoordinator, image: Callable[[], MetadataImage]) -> None:
        self._coordinator = coordinator
        self._image = image

    async def txn_offset_commit(
        self, request: TxnOffsetCommitRequest, context: RequestContext
    ) -> TxnOffsetCommitResponse:
        """Store a group's offsets in a transaction."""
        entries: list[OffsetCommitEntry] = []
        # One response for each item of `entries`, in the same order. The error codes are set after the commit.
        pending_responses: list[TxnOffsetCommitResponsePartition] = []
        topics, time_slice = [], TimeSlice()
        denial = None
        if not context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id):
            denial = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        elif not context.is_authorized(GROUP_READ, request.group_id):
            denial = ErrorCode.GROUP_AUTHORIZATION_FAILED
        for topic in request.topics:
            topics.append(
                await self._prepare_topic_commit(topic, context, denial, entries, pending_responses, time_slice)
            )
            if time_slice.step():
                await asyncio.sleep(0)
        if entries:
            context.continues_after_disconnect = True
            codes = await self._commit(request, context.api_version, entries, context.principal)
            for partition_response, code in zip(pending_responses, codes, strict=True):
                partition_response.error_code = code
        return TxnOffsetCommitResponse(topics=topics)

    async def _prepare_topic_commit(
        self,
        requested: TxnOffsetCommitRequestTopic,
        context: RequestContext,
        denial: ErrorCode | None,
        entries: list[OffsetCommitEntry],
        pending_responses: list[TxnOffsetCommitResponsePartition],
        time_slice: TimeSlice,
    ) -> TxnOffsetCommitResponseTopic:
        """Build a topic's response, and append each accepted partition to `entries` and `pending_responses`.

        If the whole request was denied, `denial` is the error of every partition.
        """
        uses_topic_ids = context.api_version >= FIRST_TXN_COMMIT_VERSION_WITH_TOPIC_IDS
        topic, error = _find_commit_topic(self._image(), requested, context, denial, uses_topic_ids)
        partition_responses: list[TxnOffsetCommitResponsePartition] = []
        for partition in requested.partitions:
            if time_slice.step():
                await asyncio.sleep(0)
            partition_response = TxnOffsetCommitResponsePartition(partition_index=partition.partition_index)
            partition_responses.append(partition_response)
            if topic is None or not 0 <= partition.partition_index < len(topic.partitions):
                partition_response.error_code = error
                continue
            pending_responses.append(partition_response)
            entries.append(_to_offset_entry(topic, partition))
        return TxnOffsetCommitResponseTopic(
            name=requested.name, topic_id=requested.topic_id, partitions=partition_responses
        )

    async def _commit(
        self, request: TxnOffsetCommitRequest, version: int, entries: list[OffsetCommitEntry], principal: str
    ) -> Sequence[ErrorCode]:
        commit = CommitRequest(
            group_id=request.group_id,
            generation_id=request.generation_id_or_member_epoch,
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            retention_time_ms=NO_RETENTION_TIME,
            entries=entries,
            principal=principal,
        )
        producer = TransactionalProducer(
            request.transactional_id,
            request.producer_id,
            request.producer_epoch,
            _get_transaction_supported_operation(version),
            principal,
        )
        try:
            return await self._coordinator.commit_transactional_offsets(commit, producer)
        except CoordinatorError as exc:
            code = exc.error_code
        is_group_error = code in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.STALE_MEMBER_EPOCH)
        if is_group_error and version < FIRST_TXN_COMMIT_VERSION_WITH_GROUP_ERRORS:
            code = ErrorCode.ILLEGAL_GENERATION
        if code is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS and version < FIRST_TXN_COMMIT_VERSION_WITH_LOAD_IN_PROGRESS:
            code = ErrorCode.COORDINATOR_NOT_AVAILABLE
        return [code] * len(entries)


def _get_transaction_supported_operation(version: int) -> TransactionSupportedOperation:
    return TransactionSupportedOperation.for_version(
        version,
        abortable_error_since=FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE_ERROR,
        add_partition_since=FIRST_TXN_COMMIT_VERSION_WITH_IMPLICIT_ADD_PARTITION,
    )


class OffsetDeleteApi:
    """Handles OffsetDelete."""

    def __init__(self, coordinator: GroupCoordinator, image: Callable[[], MetadataImage]) -> None:
        self._coordinator = coordinator
        self._image = image

    async def offset_delete(self, request: OffsetDeleteRequest, context: RequestContext) -> OffsetDeleteResponse:
        """Delete offsets of partitions that no member of the group subscribes to."""
        if not context.is_authorized(GROUP_DELETE, request.group_id):
            return OffsetDeleteResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        image = self._image()
        topics = [topic for topic in request.topics if topic.partitions]
        denied = {topic.name async for topic in sliced(topics) if not context.is_authorized(TOPIC_READ, topic.name)}
        requested = await collect((topic.name, entry.partition_index) for topic in topics for entry in topic.partitions)
        existing = [
            tp
            async for tp in sliced(requested)
            if tp[0] not in denied and image.partition(TopicPartition(*tp)) is not None
        ]
        context.continues_after_disconnect = True
        try:
            codes = dict(
                zip(
                    existing,
                    await self._coordinator.delete_offsets(request.group_id, existing, context.principal),
                    strict=True,
                )
            )
        except CoordinatorError as exc:
            return OffsetDeleteResponse(error_code=exc.error_code)
        return OffsetDeleteResponse(
            topics=lazy_map(
                lambda topic: OffsetDeleteResponseTopic(
                    name=topic.name,
                    partitions=lazy_map(
                        lambda entry: OffsetDeleteResponsePartition(
                            partition_index=entry.partition_index,
                            error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED
                            if topic.name in denied
                            else codes.get((topic.name, entry.partition_index), ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
                        ),
                        topic.partitions,
                    ),
                ),
                topics,
            )
        )
