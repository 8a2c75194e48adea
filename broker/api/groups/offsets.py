"""Handlers for committing, fetching and deleting consumer group offsets.

OffsetCommit (key 8), versions 2 to 10:

- v2 to v4 have a per-commit retention time. v6 adds leader epochs, v7 static members, v9 GROUP_ID_NOT_FOUND (previously
  ILLEGAL_GENERATION) and v10 topic ids.
- Unknown partitions are rejected individually. The remaining offsets are stored together.
- Unlike in Kafka, a commit beyond the log end fails with OFFSET_OUT_OF_RANGE after a backup has been restored (ADR 46).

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

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.offsets import NO_OFFSET, OffsetMetadataManager
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey
from odradek.broker.metadata.backup_state import get_restored_ms
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, resolve, then
from odradek.broker.security.acl import (
    GROUP_DELETE,
    GROUP_DESCRIBE,
    GROUP_READ,
    TOPIC_DESCRIBE,
    TOPIC_READ,
    TRANSACTIONAL_ID_WRITE,
)
from odradek.protocol.codec.lazy import lazy_collection
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.offset_commit import (
    OffsetCommitRequest,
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
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from odradek.protocol.uuids import ZERO_UUID

FIRST_COMMIT_VERSION_WITH_GROUP_ID_NOT_FOUND: Final = 9
FIRST_COMMIT_VERSION_WITH_MEMBER_EPOCHS: Final = 9
FIRST_COMMIT_VERSION_WITH_TOPIC_IDS: Final = 10
FIRST_FETCH_VERSION_WITH_TOP_LEVEL_ERROR: Final = 2
FIRST_BATCHED_FETCH_VERSION: Final = 8
FIRST_FETCH_VERSION_WITH_TOPIC_IDS: Final = 10

FIRST_TXN_COMMIT_VERSION_WITH_LOAD_IN_PROGRESS: Final = 2
FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE_ERROR: Final = 4
FIRST_TXN_COMMIT_VERSION_WITH_IMPLICIT_ADD_PARTITION: Final = 5
FIRST_TXN_COMMIT_VERSION_WITH_TOPIC_IDS: Final = 6
FIRST_TXN_COMMIT_VERSION_WITH_GROUP_ERRORS: Final = 6

_new_tuple: Final = tuple.__new__  # the constructor of a named tuple is never compiled
_NO_COMMIT: Final = CommittedOffset(offset=NO_OFFSET, leader_epoch=-1, metadata="")


def fetches_all_topics(request: OffsetFetchRequest) -> bool:
    """Return whether a request asks for all committed offsets of a group."""
    return request.topics is None or any(group.topics is None for group in request.groups)


class GroupOffsetsApi:
    """Handles OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        image: Callable[[], MetadataImage],
        partitions: PartitionManager | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._image = image
        self._partitions = partitions

    # -- commit -----------------------------------------------------------------------------------------------------

    def offset_commit(
        self, request: OffsetCommitRequest, context: RequestContext
    ) -> MaybeAwaitable[OffsetCommitResponse]:
        """Store a group's offsets."""
        version = context.api_version
        commit, rejections = self._parse_commit(request, context, None, version >= FIRST_COMMIT_VERSION_WITH_TOPIC_IDS)
        if not commit.offsets:
            return _build_commit_response(request, rejections, [])
        commit.retention_time_ms = request.retention_time_ms
        commit.supports_member_epochs = version >= FIRST_COMMIT_VERSION_WITH_MEMBER_EPOCHS
        context.continues_after_disconnect = True
        codes: MaybeAwaitable[list[ErrorCode]] = catch(
            CoordinatorError,
            partial(self._coordinator.commit_offsets, commit),
            lambda error: [_to_commit_error(error.error_code, version)] * len(commit.offsets),
        )
        return then(codes, partial(_build_commit_response, request, rejections))

    def txn_offset_commit(
        self, request: TxnOffsetCommitRequest, context: RequestContext
    ) -> MaybeAwaitable[TxnOffsetCommitResponse]:
        """Store a group's offsets in a transaction."""
        version = context.api_version
        may_write = context.is_authorized(TRANSACTIONAL_ID_WRITE, request.transactional_id)
        denial = None if may_write else ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        uses_topic_ids = version >= FIRST_TXN_COMMIT_VERSION_WITH_TOPIC_IDS
        commit, rejections = self._parse_commit(request, context, denial, uses_topic_ids)
        if not commit.offsets:
            return _build_txn_commit_response(request, rejections, [])
        operation = TransactionSupportedOperation.for_version(
            version,
            abortable_error_since=FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE_ERROR,
            add_partition_since=FIRST_TXN_COMMIT_VERSION_WITH_IMPLICIT_ADD_PARTITION,
        )
        producer = TransactionalProducer(
            request.transactional_id, request.producer_id, request.producer_epoch, operation, context.principal
        )
        context.continues_after_disconnect = True
        codes: MaybeAwaitable[list[ErrorCode]] = catch(
            CoordinatorError,
            partial(self._coordinator.commit_transactional_offsets, commit, producer),
            lambda error: [_to_txn_commit_error(error.error_code, version)] * len(commit.offsets),
        )
        return then(codes, partial(_build_txn_commit_response, request, rejections))

    def _parse_commit(
        self,
        request: OffsetCommitRequest | TxnOffsetCommitRequest,
        context: RequestContext,
        denial: ErrorCode | None,
        uses_topic_ids: bool,
    ) -> tuple[CommitRequest, list[ErrorCode | None]]:
        """Authorize and look up the partitions of either commit API.

        Args:
            denial: An error that rejects every partition.

        Returns:
            The commit of the accepted partitions, and an error or None for each partition of the request.
        """
        group_id, image = request.group_id, self._image()
        if denial is None and not context.is_authorized(GROUP_READ, group_id):
            denial = ErrorCode.GROUP_AUTHORIZATION_FAILED
        offsets: list[tuple[OffsetKey, CommittedOffset]] = []
        rejections: list[ErrorCode | None] = []
        for requested in request.topics:
            name, error = requested.name, denial
            topic = image.topics_by_id.get(requested.topic_id) if uses_topic_ids else image.topics_by_name.get(name)
            if error is None and uses_topic_ids and topic is None:
                error = ErrorCode.UNKNOWN_TOPIC_ID
            if error is None and not context.is_authorized(TOPIC_READ, name if topic is None else topic.name):
                error = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            for entry in requested.partitions:
                if error is not None or topic is None or not 0 <= entry.partition_index < len(topic.partitions):
                    rejections.append(error or ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
                    continue
                metadata = entry.committed_metadata or ""
                committed = CommittedOffset(
                    entry.committed_offset, entry.committed_leader_epoch, metadata, topic_id=topic.topic_id
                )
                offsets.append((_new_tuple(OffsetKey, (group_id, topic.name, entry.partition_index)), committed))
                rejections.append(None)
        commit = CommitRequest(
            group_id,
            offsets,
            generation_id=request.generation_id_or_member_epoch,
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            principal=context.principal,
        )
        if get_restored_ms(image):
            commit.is_beyond_log_end = self._is_beyond_log_end
        return commit, rejections

    def _is_beyond_log_end(self, key: OffsetKey, offset: int) -> bool:
        if self._partitions is None:
            return False
        try:
            partition = self._partitions.get(key.topic, key.partition)
        except PartitionError:
            return False
        log = partition.log  # a mirror may lag behind its source, and a former leader behind its successor
        return offset > log.log_end_offset and partition.is_leader and not log.config.mirror_name

    # -- fetch ------------------------------------------------------------------------------------------------------

    def offset_fetch(self, request: OffsetFetchRequest, context: RequestContext) -> MaybeAwaitable[OffsetFetchResponse]:
        """Return the committed offsets of the requested groups."""
        if context.api_version < FIRST_BATCHED_FETCH_VERSION:
            fetched = self._fetch_group(_to_group_request(request), request.require_stable, context)
            return then(fetched, _to_single_group_response)
        if len(request.groups) == 1:
            fetched = self._fetch_group(request.groups[0], request.require_stable, context)
            return then(fetched, lambda group: OffsetFetchResponse(groups=[group]))
        return self._fetch_groups(request, context)

    async def _fetch_groups(self, request: OffsetFetchRequest, context: RequestContext) -> OffsetFetchResponse:
        groups: list[OffsetFetchResponseGroup] = []
        listed_group_ids: set[str] = set()
        async for group in sliced(request.groups):
            if group.topics is None:
                # Skip repeats. Otherwise a small request could ask for all of a group's offsets so often that the
                # response exhausts memory.
                if group.group_id in listed_group_ids:
                    continue
                listed_group_ids.add(group.group_id)
            fetched: OffsetFetchResponseGroup = await resolve(self._fetch_group(group, request.require_stable, context))
            groups.append(fetched)
        return OffsetFetchResponse(groups=groups)

    def _fetch_group(
        self, group: OffsetFetchRequestGroup, require_stable: bool, context: RequestContext
    ) -> MaybeAwaitable[OffsetFetchResponseGroup]:
        reader = _GroupReader(self._coordinator, group, require_stable, self._image, context)
        if not context.is_authorized(GROUP_DESCRIBE, group.group_id):
            return reader.reject(ErrorCode.GROUP_AUTHORIZATION_FAILED)
        return catch(CoordinatorError, reader.fetch, lambda error: reader.reject(error.error_code))

    # -- delete -----------------------------------------------------------------------------------------------------

    async def offset_delete(self, request: OffsetDeleteRequest, context: RequestContext) -> OffsetDeleteResponse:
        """Delete offsets of partitions that no member of the group subscribes to."""
        if not context.is_authorized(GROUP_DELETE, request.group_id):
            return OffsetDeleteResponse(error_code=ErrorCode.GROUP_AUTHORIZATION_FAILED)
        image = self._image()
        topics = [topic for topic in request.topics if topic.partitions]
        codes: dict[tuple[str, int], ErrorCode] = {}
        for topic in topics:
            may_read, current = context.is_authorized(TOPIC_READ, topic.name), image.topics_by_name.get(topic.name)
            for entry in topic.partitions:
                exists = current is not None and 0 <= entry.partition_index < len(current.partitions)
                code = ErrorCode.NONE if exists else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
                codes[topic.name, entry.partition_index] = code if may_read else ErrorCode.TOPIC_AUTHORIZATION_FAILED
        accepted = [key for key in codes if codes[key] is ErrorCode.NONE]
        context.continues_after_disconnect = True
        try:
            results = await self._coordinator.delete_offsets(request.group_id, accepted, context.principal)
        except CoordinatorError as error:
            return OffsetDeleteResponse(error_code=error.error_code)
        codes.update(zip(accepted, results, strict=True))
        response = OffsetDeleteResponse()
        for topic in topics:
            indexes = [entry.partition_index for entry in topic.partitions]
            partitions = [OffsetDeleteResponsePartition(index, codes[topic.name, index]) for index in indexes]
            response.topics.append(OffsetDeleteResponseTopic(name=topic.name, partitions=partitions))
        return response


def _build_commit_response(
    request: OffsetCommitRequest, rejections: list[ErrorCode | None], codes: list[ErrorCode]
) -> OffsetCommitResponse:
    topics, rejected, accepted = [], iter(rejections), iter(codes)
    for topic in request.topics:
        partitions = []
        for entry in topic.partitions:
            code = next(rejected) or next(accepted)
            partitions.append(OffsetCommitResponsePartition(partition_index=entry.partition_index, error_code=code))
        topics.append(OffsetCommitResponseTopic(name=topic.name, topic_id=topic.topic_id, partitions=partitions))
    return OffsetCommitResponse(topics=topics)


def _build_txn_commit_response(
    request: TxnOffsetCommitRequest, rejections: list[ErrorCode | None], codes: list[ErrorCode]
) -> TxnOffsetCommitResponse:
    """Separate from `_build_commit_response`, because mypyc calls a constructor directly only if the code names it."""
    topics, rejected, accepted = [], iter(rejections), iter(codes)
    for topic in request.topics:
        partitions = []
        for entry in topic.partitions:
            code = next(rejected) or next(accepted)
            partitions.append(TxnOffsetCommitResponsePartition(partition_index=entry.partition_index, error_code=code))
        topics.append(TxnOffsetCommitResponseTopic(name=topic.name, topic_id=topic.topic_id, partitions=partitions))
    return TxnOffsetCommitResponse(topics=topics)


def _to_commit_error(code: ErrorCode, version: int) -> ErrorCode:
    if code is ErrorCode.GROUP_ID_NOT_FOUND and version < FIRST_COMMIT_VERSION_WITH_GROUP_ID_NOT_FOUND:
        return ErrorCode.ILLEGAL_GENERATION
    return code


def _to_txn_commit_error(code: ErrorCode, version: int) -> ErrorCode:
    is_group_error = code in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.STALE_MEMBER_EPOCH)
    if is_group_error and version < FIRST_TXN_COMMIT_VERSION_WITH_GROUP_ERRORS:
        return ErrorCode.ILLEGAL_GENERATION
    if code is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS and version < FIRST_TXN_COMMIT_VERSION_WITH_LOAD_IN_PROGRESS:
        return ErrorCode.COORDINATOR_NOT_AVAILABLE
    return code


def _to_group_request(request: OffsetFetchRequest) -> OffsetFetchRequestGroup:
    """Convert a request from before v8, which is for a single group."""
    topics = [
        OffsetFetchRequestTopics(name=topic.name, partition_indexes=topic.partition_indexes)
        for topic in request.topics or ()
    ]
    return OffsetFetchRequestGroup(group_id=request.group_id, topics=None if request.topics is None else topics)


def _to_single_group_response(group: Any) -> OffsetFetchResponse:
    return OffsetFetchResponse(error_code=group.error_code, topics=group.topics)


def _is_rejected(topic: Any) -> bool:
    errors = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
    return bool(topic.partitions) and topic.partitions[0].error_code in errors


class _GroupReader:
    """Builds one group's part of an OffsetFetch response, with the topic and partition types of its version."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        group: OffsetFetchRequestGroup,
        require_stable: bool,
        image: Callable[[], MetadataImage],
        context: RequestContext,
    ) -> None:
        self._coordinator = coordinator
        self._group = group
        self._require_stable = require_stable
        self._image = image
        self._context = context
        self._is_batched = context.api_version >= FIRST_BATCHED_FETCH_VERSION
        self._uses_topic_ids = context.api_version >= FIRST_FETCH_VERSION_WITH_TOPIC_IDS

    def reject(self, error: ErrorCode) -> OffsetFetchResponseGroup:
        """Return an error for the group. v1 has no field for it, and repeats it for each partition."""
        has_field = self._context.api_version >= FIRST_FETCH_VERSION_WITH_TOP_LEVEL_ERROR
        topics = [] if has_field else [self._reject_topic(topic, error) for topic in self._group.topics or ()]
        return OffsetFetchResponseGroup(group_id=self._group.group_id, error_code=error, topics=topics)

    def fetch(self) -> MaybeAwaitable[OffsetFetchResponseGroup]:
        """Return the group's offsets, or raise CoordinatorError."""
        group = self._group
        offsets = self._coordinator.fetch_offsets(
            group.group_id,
            require_stable=self._require_stable,
            member_id=group.member_id,
            member_epoch=group.member_epoch,
            principal=self._context.principal,
            request=group,
        )
        return then(offsets, self._read)

    def _read(self, offsets: OffsetMetadataManager) -> MaybeAwaitable[OffsetFetchResponseGroup]:
        """Return the requested offsets in request order, with the rejected topics last as in Kafka."""
        if self._group.topics is None:
            return self._read_all(offsets)
        topics = [self._read_topic(offsets, topic) for topic in self._group.topics]
        topics.sort(key=_is_rejected)
        return OffsetFetchResponseGroup(group_id=self._group.group_id, topics=topics)

    async def _read_all(self, offsets: OffsetMetadataManager) -> OffsetFetchResponseGroup:
        """Return all offsets, sorted by topic and partition. They are read while the response is encoded."""
        stored = dict(offsets.get_group_offsets(self._group.group_id))
        visible: list[tuple[str, bytes]] = []
        async for name in sliced(sorted(stored)):
            topic_id = self._find_topic_id(name, stored[name].values()) if self._uses_topic_ids else ZERO_UUID
            if topic_id is not None and self._context.is_authorized(TOPIC_DESCRIBE, name, audit=False):
                visible.append((name, topic_id))
        topics = lazy_collection(partial(self._read_stored_topic, offsets), visible)
        return OffsetFetchResponseGroup(group_id=self._group.group_id, topics=topics)

    def _find_topic_id(self, name: str, commits: Iterable[CommittedOffset]) -> bytes | None:
        """Return a topic's current id, or None if it was deleted or recreated since the commits."""
        topic = self._image().topics_by_name.get(name)
        stored_id = next((each.topic_id for each in commits if each.topic_id != ZERO_UUID), ZERO_UUID)
        return topic.topic_id if topic is not None and stored_id in (ZERO_UUID, topic.topic_id) else None

    def _read_stored_topic(self, offsets: OffsetMetadataManager, topic: tuple[str, bytes]) -> Any:
        name, topic_id = topic
        indexes = sorted(offsets.get_group_offsets(self._group.group_id).get(name, {}))
        partitions = lazy_collection(partial(self._read_partition, offsets, name, ZERO_UUID), indexes)
        return self._build_topic(name, topic_id, partitions)

    def _read_topic(self, offsets: OffsetMetadataManager, requested: OffsetFetchRequestTopics) -> Any:
        image, name, topic_id = self._image(), requested.name, requested.topic_id
        topic = image.topics_by_id.get(topic_id) if self._uses_topic_ids else image.topics_by_name.get(name)
        if topic is not None:
            name, topic_id = topic.name, topic.topic_id
        elif self._uses_topic_ids:
            return self._reject_topic(requested, ErrorCode.UNKNOWN_TOPIC_ID)
        if not self._context.is_authorized(TOPIC_DESCRIBE, name):
            return self._reject_topic(requested, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        partitions = [self._read_partition(offsets, name, topic_id, index) for index in requested.partition_indexes]
        return self._build_topic(name, topic_id, partitions)

    def _reject_topic(self, requested: OffsetFetchRequestTopics, error: ErrorCode) -> Any:
        partitions = [self._build_partition(index, _NO_COMMIT, error) for index in requested.partition_indexes]
        return self._build_topic(requested.name, requested.topic_id, partitions)

    def _read_partition(self, offsets: OffsetMetadataManager, topic: str, topic_id: bytes, index: int) -> Any:
        group_id = self._group.group_id
        may_be_unstable = self._require_stable and offsets.has_open_transactions(group_id)
        if may_be_unstable and offsets.is_pending(OffsetKey(group_id, topic, index)):  # KIP-447
            return self._build_partition(index, _NO_COMMIT, ErrorCode.UNSTABLE_OFFSET_COMMIT)
        return self._build_partition(index, offsets.get(group_id, topic, index, topic_id) or _NO_COMMIT, ErrorCode.NONE)

    def _build_topic(self, name: str, topic_id: bytes, partitions: Any) -> Any:
        if self._is_batched:
            return OffsetFetchResponseTopics(name=name, topic_id=topic_id, partitions=partitions)
        return OffsetFetchResponseTopic(name=name, partitions=partitions)

    def _build_partition(self, index: int, commit: CommittedOffset, error: ErrorCode) -> Any:
        if self._is_batched:
            return OffsetFetchResponsePartitions(index, commit.offset, commit.leader_epoch, commit.metadata, error)
        return OffsetFetchResponsePartition(index, commit.offset, commit.leader_epoch, commit.metadata, error)
