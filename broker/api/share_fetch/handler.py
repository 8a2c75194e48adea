"""Handlers for ShareFetch (key 78) and ShareAcknowledge (key 79), versions 1 to 2.

- v2 adds the record_limit acquire mode (KIP-1206) and the renewal of locks (KIP-1222).
- A client needs READ on the group and on each topic. As in Kafka, group membership is not checked.
- Unlike in Kafka, a session ends if all of its partitions are denied. Otherwise the denied ones stay in it, because a
  client would not add them again once it has access.
- The acknowledgements in a ShareFetch are stored before it acquires records.
- Records are acquired only when the response is built. A fetch that is cancelled, or that exceeds the client's quota,
  therefore uses up no delivery attempt.
- Fetches that wait for a share-partition are served in order of arrival.
- A partition error ends the wait only if no other partition can still get records.

See Kafka's KafkaApis.handleShareFetchRequest and DelayedShareFetch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.share_fetch.reader import ShareLogReader, ShareRead
from odradek.broker.api.share_fetch.sessions import (
    FINAL_EPOCH,
    INITIAL_EPOCH,
    MAX_SESSION_PARTITIONS,
    ShareGroupCache,
    ShareSession,
    ShareSessionCache,
    TopicIdPartition,
)
from odradek.broker.metadata.features import supports_share_groups
from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import (
    LeaseExpired,
    PartitionError,
    PartitionOpening,
    UnknownPartition,
    UnknownTopicId,
)
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_READ, TOPIC_READ
from odradek.broker.share.in_flight import MAX_STEP_RANGES, RENEW, ShareError, validate_acknowledgements
from odradek.broker.share.partition import SharePartition, ShareServices
from odradek.config.share_groups import ShareGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import share_acknowledge
from odradek.protocol.messages.share_acknowledge import (
    AcknowledgementBatch,
    LeaderIdAndEpoch,
    NodeEndpoint,
    ShareAcknowledgeRequest,
    ShareAcknowledgeResponse,
    ShareAcknowledgeTopicResponse,
)
from odradek.protocol.messages.share_fetch import (
    PartitionData,
    ShareFetchableTopicResponse,
    ShareFetchRequest,
    ShareFetchResponse,
)
from odradek.storage.errors import CheckPending, RecordsLost, RemoteStorageError, StorageError, StorageFailure

MAX_MEMBER_ID_LENGTH: Final = 36
RECORD_LIMIT_MODE: Final = 1
MAX_FETCH_RECORDS: Final = 20_000
"""Caps max_records, because the event loop scans the header of every batch in a response."""
MAX_FETCH_READS: Final = 64
"""The most partitions that are read for one response, because reading and acquiring cannot yield to the event loop."""
PARTITION_OVERHEAD_BYTES: Final = 64
"""The approximate size of a partition in a response, without its records. It is charged to the fetch quota."""
LOCK_HOLDER_WAIT_MS: Final = 100
"""The longest wait of a member whose locks may be holding back a backlog.

franz-go fetches again before it acknowledges, and cannot acknowledge until that fetch has a response.
"""

_TRANSIENT_ERRORS: Final = (RecordsLost, RemoteStorageError, PartitionOpening, LeaseExpired)
"""These do not end the wait, because clients retry without a backoff."""
_LEADER_ERRORS: Final = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.FENCED_LEADER_EPOCH)

Acknowledgements = dict[TopicIdPartition, list[AcknowledgementBatch]]
Outcomes = dict[TopicIdPartition, Exception | None]


class ShareFetchApi:
    """Handles ShareFetch and ShareAcknowledge.

    Args:
        fetch: The Fetch handler, whose partitions, limits and purgatory are shared.
        page_loader: Loads batch headers that are not in the page cache.
        executors: Decodes compacted batches.
    """

    def __init__(
        self,
        *,
        fetch: FetchApi,
        services: ShareServices,
        sessions: ShareSessionCache,
        config: Callable[[], ShareGroupConfig],
        page_loader: PageCacheLoader,
        executors: Executors,
    ) -> None:
        self.fetch = fetch
        self.reader = ShareLogReader(fetch, page_loader, services.tasks, executors)
        self.sessions = sessions
        self._scheduler = services.scheduler
        self._config = config

    def stop(self) -> None:
        """Discard the sessions, so that closing their connections writes nothing. Called at shutdown."""
        self.sessions.clear(ShareError(ErrorCode.NOT_LEADER_OR_FOLLOWER))

    async def share_fetch(
        self, request: ShareFetchRequest, context: RequestContext
    ) -> ShareFetchResponse | DelayedOperation:
        """Apply the acknowledgements, and then acquire records, waiting up to max_wait_ms for min_bytes."""
        epoch = request.share_session_epoch
        try:
            group_id, member_id = self._check_member(request, context)
            limits = request.max_bytes, request.min_bytes, request.max_records, request.max_wait_ms
            if request.is_renew_ack and any(limits):
                raise ShareError(
                    ErrorCode.INVALID_REQUEST, "A request that renews locks must have all limits set to 0."
                )
            acknowledgements = _collect_acknowledgements(request)
            has_acknowledgements = any(acknowledgements.values())
            session = self._update_session(request, context, group_id, member_id, acknowledgements)
        except ShareError as failure:
            delayed = DelayedShareFetchError(self.fetch, failure)
            is_at_limit = failure.error_code is ErrorCode.SHARE_SESSION_LIMIT_REACHED
            return delayed.start(request.max_wait_ms if is_at_limit else 0)
        self._update_config(session.group)
        outcomes: Outcomes = {}
        if has_acknowledgements or epoch == FINAL_EPOCH:
            acknowledgements = acknowledgements if has_acknowledgements else {}
            outcomes = await self._acknowledge(session, acknowledgements, request, context)
        request.topics, request.forgotten_topics_data = [], []  # the client decides how long the request is kept
        return await DelayedShareFetch(self, request, context, session, outcomes).start()

    async def share_acknowledge(
        self, request: ShareAcknowledgeRequest, context: RequestContext
    ) -> ShareAcknowledgeResponse:
        """Apply acknowledgements, and respond once they are stored."""
        try:
            group_id, member_id = self._check_member(request, context)
            if request.share_session_epoch == INITIAL_EPOCH:
                raise ShareError(ErrorCode.INVALID_SHARE_SESSION_EPOCH)
            acknowledgements = _collect_acknowledgements(request)
            session = self.sessions.resume(group_id, member_id, request.share_session_epoch)
        except ShareError as failure:
            return ShareAcknowledgeResponse(error_code=failure.error_code, error_message=str(failure))
        self._update_config(session.group)
        topics: dict[bytes, list[share_acknowledge.PartitionData]] = {}
        leader_ids: set[int] = set()
        outcomes = await self._acknowledge(session, acknowledgements, request, context)
        for key, outcome in outcomes.items():
            result = share_acknowledge.PartitionData(key[1])
            if outcome is not None:
                result.error_code, result.error_message = _describe(outcome, context)
                result.current_leader = self.find_leader(key, result.error_code, leader_ids)
            topics.setdefault(key[0], []).append(result)
        return ShareAcknowledgeResponse(
            acquisition_lock_timeout_ms=session.group.config.record_lock_duration_ms,
            responses=[ShareAcknowledgeTopicResponse(*topic) for topic in topics.items()],
            node_endpoints=self.fetch.leader_hints.build_node_endpoints(leader_ids, NodeEndpoint, context),
        )

    def resolve_topic(self, key: TopicIdPartition, context: RequestContext) -> str:
        """Return the topic's name, or raise if the client may not read the partition or it does not exist."""
        topic = self.fetch.image().topics_by_id.get(key[0])
        if topic is None:
            raise UnknownTopicId
        if not context.is_authorized(TOPIC_READ, topic.name):
            raise ShareError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        if not 0 <= key[1] < len(topic.partitions):
            raise UnknownPartition
        return topic.name

    def get_partition(self, topic: str, key: TopicIdPartition) -> Partition:
        """Return a partition that this broker leads, or raise PartitionError."""
        partition = self.fetch.partitions.get(topic, key[1])
        if partition.topic_id != key[0]:
            raise UnknownTopicId
        partition.ensure_leader()
        return partition

    def find_leader(self, key: TopicIdPartition, error_code: int, leader_ids: set[int]) -> LeaderIdAndEpoch:
        """Return the `current_leader` field for a partition error, and add the leader to `leader_ids`."""
        topic = self.fetch.image().topics_by_id.get(key[0])
        if error_code not in _LEADER_ERRORS or topic is None or not 0 <= key[1] < len(topic.partitions):
            return LeaderIdAndEpoch()
        partition = topic.partitions[key[1]]
        leader_ids.add(partition.leader)
        return LeaderIdAndEpoch(partition.leader, partition.leader_epoch)

    def _check_member(
        self, request: ShareFetchRequest | ShareAcknowledgeRequest, context: RequestContext
    ) -> tuple[str, str]:
        if not supports_share_groups(self.fetch.image()):
            self.stop()
            raise ShareError(ErrorCode.UNSUPPORTED_VERSION)
        if request.group_id is None:
            raise ShareError(ErrorCode.INVALID_REQUEST, "The group id must not be null.")
        if not context.is_authorized(GROUP_READ, request.group_id):
            raise ShareError(ErrorCode.GROUP_AUTHORIZATION_FAILED)
        if not request.member_id or len(request.member_id) > MAX_MEMBER_ID_LENGTH:
            raise ShareError(ErrorCode.INVALID_REQUEST, f"A member id has 1 to {MAX_MEMBER_ID_LENGTH} characters.")
        return request.group_id, request.member_id

    def _update_session(
        self,
        request: ShareFetchRequest,
        context: RequestContext,
        group_id: str,
        member_id: str,
        added: Acknowledgements,
    ) -> ShareSession:
        epoch, forgotten = request.share_session_epoch, []
        if epoch == INITIAL_EPOCH:
            if any(added.values()):
                raise ShareError(
                    ErrorCode.INVALID_REQUEST, "A request that opens a session cannot acknowledge records."
                )
            session = self.sessions.open(group_id, member_id, context.connection_id, context.tenant)
        else:
            _check_partition_count(request.forgotten_topics_data)
            forgotten = [(topic.topic_id, i) for topic in request.forgotten_topics_data for i in topic.partitions]
            session = self.sessions.resume(group_id, member_id, epoch)
        if epoch != FINAL_EPOCH:
            self.sessions.update(session, added, forgotten)
        return session

    def _update_config(self, group: ShareGroupCache) -> None:
        group.update_config(self._config(), self.fetch.image().configs.get((GROUP_RESOURCE, group.group_id), {}))

    async def _acknowledge(
        self,
        session: ShareSession,
        acknowledgements: Acknowledgements,
        request: ShareFetchRequest | ShareAcknowledgeRequest,
        context: RequestContext,
    ) -> Outcomes:
        """Apply each partition's acknowledgements, close the session if requested, and wait for the writes."""
        context.continues_after_disconnect = True
        outcomes: Outcomes = dict.fromkeys(acknowledgements)
        writes = []
        async for key, batches in sliced(acknowledgements.items()):  # one batch may cover thousands of ranges
            try:
                outcome = self._acknowledge_partition(session, key, batches, request.is_renew_ack, context)
            except (ShareError, PartitionError) as failure:
                outcome = failure.with_traceback(None)
            if isinstance(outcome, asyncio.Future):
                writes.append((key, outcome))
            else:
                outcomes[key] = outcome
        if request.share_session_epoch == FINAL_EPOCH:
            self.sessions.close(session)
        for key, write in writes:
            outcomes[key] = await write
        context.continues_after_disconnect = False
        return outcomes

    def _acknowledge_partition(
        self,
        session: ShareSession,
        key: TopicIdPartition,
        batches: list[AcknowledgementBatch],
        is_renew_ack: bool,
        context: RequestContext,
    ) -> asyncio.Future[Exception | None] | Exception | None:
        if key[0] in self.fetch.image().topics_by_id:  # Kafka reports an unknown topic id first
            validate_acknowledgements(batches, is_renew_ack)
        topic = self.resolve_topic(key, context)
        if not batches:
            return None
        share_partition = session.group.partitions.get(key)
        if share_partition is None:
            self.get_partition(topic, key)
            raise UnknownPartition("The group has not fetched this partition from this broker.")
        if is_renew_ack:
            self.fetch.partitions.ensure_lease()  # a renewal writes nothing, so a new leader would not fence it
            share_partition.start_lock()
        share_partition.records.acknowledge(
            session.member_id, batches, share_partition.config, self._scheduler.now_ms()
        )
        share_partition.save()
        share_partition.notify()
        only_renews = is_renew_ack and all(min(batch.acknowledge_types) == RENEW for batch in batches)
        return share_partition.failure if only_renews else share_partition.when_saved()


class DelayedShareFetchError(DelayedOperation):
    """A top-level error. At the session limit it is delayed, so that clients do not retry in a tight loop."""

    __slots__ = ("_is_stopping", "_response")

    def __init__(self, fetch: FetchApi, failure: ShareError) -> None:
        super().__init__(fetch.purgatory)
        self._is_stopping = fetch.is_stopping
        self._response = ShareFetchResponse(error_code=failure.error_code, error_message=str(failure))

    def start(self, wait_ms: int) -> ShareFetchResponse | DelayedShareFetchError:
        """Return the response if there is no wait. Otherwise enter the purgatory and return self."""
        if wait_ms <= 0 or self._is_stopping:
            return self._response
        self._purgatory.add(self, wait_ms)
        return self

    def expire(self) -> None:
        """Send the error."""
        self.complete(self._response)


class DelayedShareFetch(DelayedOperation):
    """The fetching part of one ShareFetch request. It enters the purgatory only if it has to wait."""

    __slots__ = (
        "_acknowledged",
        "_api",
        "_context",
        "_errors",
        "_max_bytes",
        "_partitions",
        "_request",
        "_session",
        "min_bytes",
    )

    def __init__(
        self,
        api: ShareFetchApi,
        request: ShareFetchRequest,
        context: RequestContext,
        session: ShareSession,
        acknowledged: Outcomes,
    ) -> None:
        super().__init__(api.fetch.purgatory)
        self._api = api
        self._request = request
        self._context = context
        self._session = session
        self._acknowledged = acknowledged
        self._partitions: dict[TopicIdPartition, SharePartition] = {}  # those without an error, in read order
        self._errors: dict[TopicIdPartition, Exception] = {}
        self._max_bytes = api.fetch.limit_response_bytes(request.max_bytes, context)
        self.min_bytes = min(request.min_bytes, self._max_bytes)

    async def start(self) -> ShareFetchResponse | DelayedShareFetch:
        """Return the response if it is ready. Otherwise enter the purgatory and return self."""
        request, fetch = self._request, self._api.fetch
        if self._session.is_open and not request.is_renew_ack and not fetch.is_stopping:
            await self._find_partitions(wants_records=request.max_records > 0 and request.max_bytes > 0)
        is_within_limit = len(self._acknowledged) <= len(self._session.partitions)  # only the latter are counted
        may_wait = request.max_wait_ms > 0 and not fetch.is_stopping and is_within_limit
        response = self._try_respond(may_wait, is_queued=False)
        if response is not None:
            return response
        wait_ms = request.max_wait_ms
        for share_partition in self._partitions.values():
            if share_partition.awaits_acknowledgements(self._session.member_id) and self.min_bytes <= 1:
                wait_ms = min(wait_ms, LOCK_HOLDER_WAIT_MS)
            share_partition.waiters[self] = None
            if len(share_partition.waiters) > 1:
                share_partition.notify()
        self._purgatory.add(self, wait_ms)
        self._session.replace_fetch(self)
        return self

    def try_complete(self, changed: set[Any]) -> None:
        """Complete the fetch if there is enough data."""
        self._complete_if_ready(may_wait=True)

    def expire(self) -> None:
        """Complete the fetch with the available data."""
        self._complete_if_ready(may_wait=False)

    def cancel(self) -> None:
        """Leave the purgatory, and let the next fetch for each share-partition continue."""
        super().cancel()
        if self._session.fetch is self:
            self._session.fetch = None
        for share_partition in self._partitions.values():
            self._leave(share_partition)

    def _leave(self, share_partition: SharePartition) -> None:
        share_partition.waiters.pop(self, None)
        share_partition.notify()

    def _complete_if_ready(self, may_wait: bool) -> None:
        quotas = self._context.request_quotas
        if quotas is not None:
            quotas.resume_timer()
        response = self._try_respond(may_wait, is_queued=True)
        if response is not None:
            self.cancel()
            self.complete(response)
        elif quotas is not None:
            quotas.pause_timer()

    async def _find_partitions(self, wants_records: bool) -> None:
        """Resolve the session's partitions, starting at another one in each epoch so that none is starved."""
        api, group, keys = self._api, self._session.group, list(self._session.partitions)
        start = self._request.share_session_epoch % len(keys) if keys else 0
        async for key in sliced(keys[start:] + keys[:start]):
            if not self._session.is_open:  # nothing would unload further share-partitions
                return
            try:
                topic = api.resolve_topic(key, self._context)
                if self._session.partitions.get(key) and key in group.partitions:  # new to the session, or failed
                    group.partitions[key].verify()
                if wants_records:
                    self._partitions[key] = group.partitions.get(key) or group.load(
                        key, api.get_partition(topic, key), self._context.tenant
                    )
                    self._partitions[key].can_acquire()  # skipping deleted records starts a write
            except (ShareError, PartitionError) as failure:
                self._errors[key] = failure.with_traceback(None)
        if keys and len(self._errors) == len(keys) and all(map(_is_denied, self._errors.values())):
            api.sessions.close(self._session)

    def _try_respond(self, may_wait: bool, is_queued: bool) -> ShareFetchResponse | None:
        reads: dict[TopicIdPartition, ShareRead] = {}
        try:
            if self._session.is_open and (not is_queued or self._session.fetch is self):
                self._read_partitions(reads, may_wait, is_queued)
                can_wait = self._partitions or any(map(_is_transient, self._errors.values()))
                available_bytes = sum(read.available_bytes for read in reads.values())
                if may_wait and can_wait and available_bytes < max(1, self.min_bytes) and not _is_full(reads):
                    return None
                results = self._acquire(reads)
                if results is not None:
                    return self._build_response(results)
                if may_wait and can_wait:  # all records were skipped, so continue in the next event loop iteration
                    self.wake(None)
                    return None
            return self._build_response({})
        finally:
            for read in reads.values():
                read.region.release()

    def _read_partitions(self, reads: dict[TopicIdPartition, ShareRead], may_wait: bool, is_queued: bool) -> None:
        api, request = self._api, self._request
        max_records, max_bytes, failed = min(request.max_records, MAX_FETCH_RECORDS), self._max_bytes, []
        load_count = 0
        for key, share_partition in self._partitions.items():
            was_loading = share_partition.is_loading_pages
            try:
                if share_partition.failure is not None:
                    raise share_partition.failure.with_traceback(None)
                if may_wait and not is_queued and share_partition.waiters:
                    continue
                if max_records <= 0 or (reads and max_bytes <= 0) or not share_partition.can_acquire():
                    continue
                if is_queued and self._context.authorizer is not None:  # the ACLs may have changed
                    api.resolve_topic(key, self._context)
                api.fetch.partitions.ensure_lease()
                if not api.fetch.may_pin_file(self._context, not reads):
                    continue
                read = api.reader.read(
                    share_partition,
                    max_records=max_records,
                    is_record_limit=request.share_acquire_mode == RECORD_LIMIT_MODE,
                    max_bytes=max_bytes,
                    is_first=not reads,
                    tenant=self._context.tenant,
                )
            except (ShareError, PartitionError, StorageError) as failure:
                if self._record_failure(key, share_partition, failure):
                    failed.append(key)
                continue
            load_count += share_partition.is_loading_pages and not was_loading
            if read is not None:
                reads[key] = read
                max_records -= read.record_count
                max_bytes -= len(read.region)
            if (read is not None or share_partition.is_loading_pages) and _is_full(reads, load_count):
                break  # the end of a load wakes the fetch
        for key in failed:
            self._leave(self._partitions.pop(key))

    def _record_failure(self, key: TopicIdPartition, share_partition: SharePartition, failure: Exception) -> bool:
        """Record a partition's error and return True, or return False if the read will be retried."""
        partitions, partition = self._api.fetch.partitions, share_partition.partition
        is_busy = isinstance(failure, StorageFailure) and failure.is_busy
        if share_partition.failure is None and (is_busy or isinstance(failure, CheckPending)):
            partition.wake_when_disk_responds()
            return False
        self._errors[key] = failure.with_traceback(None)
        partitions.topic_stats.record_fetch_error(partition.tp.topic, failure)
        if isinstance(failure, StorageFailure):
            partitions.handle_storage_failure(failure)
        return True

    def _acquire(self, reads: dict[TopicIdPartition, ShareRead]) -> dict[TopicIdPartition, PartitionData] | None:
        """Acquire the records that the quota allows, and take their regions. Return None if all were skipped."""
        request, quotas = self._request, self._context.request_quotas
        if quotas is not None and not quotas.try_record_fetch(
            lambda: sum(len(read.region) for read in reads.values()) + PARTITION_OVERHEAD_BYTES * max(1, len(reads))
        ):
            return {}
        is_record_limit = request.share_acquire_mode == RECORD_LIMIT_MODE
        batch_size = request.max_records if is_record_limit else max(1, request.batch_size)
        results = {}
        for key, read in list(reads.items()):
            if read.share_partition.is_active and (acquired := read.acquire(self._session.member_id, batch_size)):
                results[key] = PartitionData(key[1], records=reads.pop(key).region, acquired_records=acquired)
                stats = read.share_partition.partition.stats
                stats.fetch_requests += 1
                stats.bytes_out += len(read.region)
        return results if results or not reads else None

    def _build_response(self, results: dict[TopicIdPartition, PartitionData]) -> ShareFetchResponse:
        api, context, must_respond = self._api, self._context, self._session.partitions
        leader_ids: set[int] = set()
        for key in self._partitions:
            if must_respond.get(key):
                must_respond[key] = False
                results.setdefault(key, PartitionData(key[1]))
        for key, failure in self._errors.items():
            # The Java consumer treats this error as fatal in a fetch, so it gets an empty response and fetches again.
            if ErrorCode.for_exception(failure) is not ErrorCode.COORDINATOR_NOT_AVAILABLE:
                result = results[key] = PartitionData(key[1], *_describe(failure, context))
                result.current_leader = api.find_leader(key, result.error_code, leader_ids)
                if key in must_respond:
                    must_respond[key] = True
        for key, outcome in self._acknowledged.items():
            result = results.get(key) or results.setdefault(key, PartitionData(key[1]))
            if outcome is not None:
                result.acknowledge_error_code, result.acknowledge_error_message = _describe(outcome, context)
                if result.acknowledge_error_code in _LEADER_ERRORS:
                    result.current_leader = api.find_leader(key, result.acknowledge_error_code, leader_ids)
        topics: dict[bytes, list[PartitionData]] = {}
        for key, result in results.items():
            topics.setdefault(key[0], []).append(result)
        return ShareFetchResponse(
            acquisition_lock_timeout_ms=self._session.group.config.record_lock_duration_ms,
            responses=[ShareFetchableTopicResponse(*topic) for topic in topics.items()],
            node_endpoints=api.fetch.leader_hints.build_node_endpoints(leader_ids, NodeEndpoint, context),
        )


def _collect_acknowledgements(request: ShareFetchRequest | ShareAcknowledgeRequest) -> Acknowledgements:
    """Return the batches of each partition in a request. If a partition is repeated, its last entry counts."""
    _check_partition_count(request.topics)
    return {
        (topic.topic_id, partition.partition_index): partition.acknowledgement_batches
        for topic in request.topics
        for partition in topic.partitions
    }


def _check_partition_count(topics: list[Any]) -> None:
    if len(topics) > MAX_SESSION_PARTITIONS or sum(len(topic.partitions) for topic in topics) > MAX_SESSION_PARTITIONS:
        raise ShareError(ErrorCode.INVALID_REQUEST, f"The request has more than {MAX_SESSION_PARTITIONS} partitions.")


def _is_full(reads: dict[TopicIdPartition, ShareRead], load_count: int = 0) -> bool:
    """Return whether one response may read no further partitions."""
    range_count = sum(max(len(read.spans), len(read.batches)) for read in reads.values())
    return len(reads) + load_count >= MAX_FETCH_READS or range_count >= MAX_STEP_RANGES


def _is_denied(failure: Exception) -> bool:
    return isinstance(failure, ShareError) and failure.error_code is ErrorCode.TOPIC_AUTHORIZATION_FAILED


def _is_transient(failure: Exception) -> bool:
    return (
        isinstance(failure, _TRANSIENT_ERRORS)
        or ErrorCode.for_exception(failure) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    )


def _describe(failure: Exception, context: RequestContext) -> tuple[int, str]:
    """Return the code and message of an error. Storage errors get the default message, since theirs holds a path."""
    if isinstance(failure, ShareError):
        return failure.error_code, str(failure)
    code = to_error_code(failure, context)
    return code, code.text
