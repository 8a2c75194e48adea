"""Handler for Fetch (key 1), versions 4 to 18.

- v4 adds the isolation level, v5 log start offsets, v7 sessions, v9 leader epochs and v11 the rack. v12 is flexible and
  adds diverging epochs. v13 adds topic ids and v16 node endpoints. The replica fields of v17 and v18 are ignored.
- Records are sent as file regions and are never read here. Only whole batches are returned, whereas Kafka may truncate
  the last one.
- A fetch at lost offsets is CORRUPT_MESSAGE until lost.offsets.accepted lists them. The error does not end the wait,
  because some clients retry without a backoff. If no batch remains below the end offset, an empty batch moves the
  consumer to that offset.
- On a topic with delivery.mode=scheduled, a batch is hidden until it is due, that is, until its timestamp has passed. A
  read stops at the first hidden batch (the delivery watermark). The reported high watermark and last stable offset are
  unaffected. A delayed fetch completes once enough data is due.
- Offsets below the local log start are read from the cache of the remote tier, for any number of partitions. A fetch
  with such a partition responds as soon as it has any records, and otherwise waits for at least
  remote.fetch.max.wait.ms. A failed remote read is KAFKA_STORAGE_ERROR, which clients retry at the same offset, unless
  the object is missing or corrupt. It does not end the wait either.
- In a cluster, a fetch keeps waiting while its partition is being opened. A broker without its lease returns records,
  but NOT_LEADER_OR_FOLLOWER instead of any result that depends on where the log ends.
- The first partition with data returns at least one batch regardless of size limits, so that a consumer cannot get
  stuck on a large batch (KIP-74).
- If the response would exceed the client's quota, it is replaced by an empty response with a throttle time (KIP-219).
- A consumer needs READ on each topic. A session remembers the allowed partitions until the ACLs change. Unlike in
  Kafka, a change also applies to a fetch that is delayed, and a request that adds a denied partition has no session.
- A request with a replica id needs CLUSTER_ACTION instead, and never gets records, because there are no followers.
- The console reads with the debugging replica id (-2). Unlike in Kafka, such a fetch lists the aborted transactions at
  either isolation level. It also returns batches that are not due if the client has ALTER_CONFIGS on the topic, which
  would allow it to disable scheduled delivery anyway. Its error for lost offsets has their range in place of the log's.

A fetch that finds less than min_bytes waits in the purgatory until one of its partitions changes or max_wait_ms
expires.

See Kafka's KafkaApis.handleFetchRequest and DelayedFetch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.fetch.results import TopicKey, create_result, release_records, set_aborted_transactions
from odradek.broker.api.fetch.sessions import INITIAL_EPOCH, CachedPartition, FetchSession, FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import (
    HighWatermarkBehind,
    InconsistentTopicIdRequested,
    LeaseExpired,
    NotLeader,
    PartitionError,
    PartitionOpening,
    UnknownLeaderEpoch,
    UnknownTopicId,
)
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import READ_COMMITTED, Partition
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory
from odradek.broker.runtime.limits import FETCHED_PARTITION_BYTES, ResourceLimits
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable
from odradek.broker.security.acl import CLUSTER_ACTION, TOPIC_ALTER_CONFIGS, TOPIC_READ
from odradek.protocol.codec.serde import encode
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import SIZE_PREFIX_BYTES
from odradek.protocol.messages.fetch import (
    DEBUGGING_REPLICA_ID,
    EpochEndOffset,
    FetchableTopicResponse,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionData,
)
from odradek.protocol.records.builder import build_placeholder
from odradek.storage.delivery.watermark import ScanBudget
from odradek.storage.errors import (
    CheckPending,
    OffsetInRemoteTier,
    OffsetOutOfRange,
    RecordsLost,
    RemoteStorageError,
    StorageError,
    StorageFailure,
)
from odradek.storage.log.reader import OFFSET_GAP, FetchDataInfo
from odradek.storage.segment.region import MemoryRegion

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

FIRST_VERSION_WITH_STORAGE_ERROR: Final = 6
FIRST_VERSION_WITH_REPLICA_STATE: Final = 15
FIRST_VERSION_WITH_NODE_ENDPOINTS: Final = 16

PARTITIONS_PER_STEP: Final = 32
"""A fetch that starts with more active partitions reads them in time slices, because each read may open files."""

REDUCED_FETCH_BYTES: Final = 1024 * 1024
"""The response size limit while response memory is scarce, and the most copied data with which a fetch waits."""
MIN_FETCH_BYTES: Final = 32 * 1024
"""A response of this size fits into a socket buffer, and so needs no response memory."""
FREE_MEMORY_DIVISOR: Final = 64
"""While response memory is scarce, this many responses must fit into the part that their tenant does not hold."""

DISK_WAIT_MS: Final = 1_000
"""A fetch without records waits this long for a slow disk or a segment check, even if its max_wait_ms is lower."""

_TRANSIENT_ERRORS: Final = (RecordsLost, RemoteStorageError, PartitionOpening, LeaseExpired, HighWatermarkBehind)
"""These do not end the wait."""

_READ_ORDER: Final = attrgetter("order")


def require_remote_reader(reader: RemoteLogReader | None) -> RemoteLogReader:
    """Return the reader of the remote tier, or raise RemoteStorageError if the broker has none."""
    if reader is None:
        raise RemoteStorageError("tiered storage is not enabled")
    return reader


class FetchApi:
    """Handles Fetch. Must be created on the running event loop.

    Args:
        max_bytes: Broker limit on the response size (fetch.max.bytes).
        limits: Responses get smaller when these limits on pinned files and response memory are half used.
        remote_reader: Reads the remote tier. None if tiered storage is disabled.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        sessions: FetchSessionCache,
        leader_hints: LeaderHints,
        max_bytes: int,
        limits: ResourceLimits | None = None,
        remote_reader: RemoteLogReader | None = None,
    ) -> None:
        self.remote_reader = remote_reader
        limits = limits or ResourceLimits()
        self.pinned_files = limits.pinned_files
        self._descriptors = limits.descriptors
        self.response_memory = limits.responses
        self.waiting_memory = limits.waiting_fetches
        self.partitions = partitions
        self.image = image
        self.sessions = sessions
        self.leader_hints = leader_hints
        self.max_bytes = max_bytes
        self.purgatory = Purgatory(asyncio.get_running_loop())
        self.is_stopping = False
        self._checked_hit_count = self.pinned_files.hit_count

    def stop(self) -> None:
        """Complete all delayed fetches and remote lookups, and stop delaying new ones. Called at shutdown."""
        self.is_stopping = True
        self.purgatory.expire_all()
        if self.remote_reader is not None:
            self.remote_reader.timestamps.stop()

    def release_pinned_files(self) -> None:
        """Complete the delayed fetches if files are scarce, or have been since the last call.

        A delayed fetch holds regions while it waits, or it may be waiting only because it could not pin a file.
        """
        limit = self.pinned_files
        if limit.is_half_used or limit.hit_count > self._checked_hit_count:
            self._checked_hit_count = limit.hit_count
            self.purgatory.expire_all()

    def may_pin_file(self, context: RequestContext, is_first: bool) -> bool:
        """Return whether to read another region. The second half of the limit is for each response's first region."""
        limit = self.pinned_files
        if not limit.is_half_used:
            return True
        if is_first:
            if limit.used < limit.maximum:
                return True
            self._descriptors.record_hit(context.tenant)
        limit.record_hit()
        return False

    def limit_response_bytes(self, requested_bytes: int, context: RequestContext) -> int:
        """Return the size limit of a response. It shrinks as the tenant's unsent responses fill their memory."""
        max_bytes, memory = min(requested_bytes, self.max_bytes), self.response_memory
        if memory.is_half_used:
            free_bytes = memory.maximum - memory.used_by_tenant.get(context.tenant, 0)
            max_bytes = min(max_bytes, REDUCED_FETCH_BYTES, max(MIN_FETCH_BYTES, free_bytes // FREE_MEMORY_DIVISOR))
        if context.request_quotas is not None:
            max_bytes = min(max_bytes, context.request_quotas.fetch_limit_bytes())
        return max_bytes

    def fetch(self, request: FetchRequest, context: RequestContext) -> MaybeAwaitable[FetchResponse | DelayedFetch]:
        """Read the requested partitions, waiting up to max_wait_ms for min_bytes."""
        if context.api_version >= FIRST_VERSION_WITH_REPLICA_STATE:
            request.replica_id = request.replica_state.replica_id
        session = self.sessions.resolve(request, context.api_version, _get_session_owner(request, context))
        if not isinstance(session, FetchSession):
            return FetchResponse(error_code=session.value)
        return DelayedFetch(self, request, context, session).start()


def _get_session_owner(request: FetchRequest, context: RequestContext) -> object:
    """Identify a client by everything on which the authorization decisions in its session depend."""
    if context.authorizer is None:
        return context.principal
    return context.principal, context.client_host, request.replica_id >= 0


class DelayedFetch(DelayedOperation):
    """One Fetch request. It enters the purgatory only if it cannot be completed immediately.

    It first reads the session's active partitions. While it waits, it rereads those that change. The watch keys are
    `CachedPartition` objects, or None for a change of the session itself.
    """

    __slots__ = ("_api", "_context", "_may_wait", "_reader", "_request", "_reserved_bytes", "_session")

    def __init__(self, api: FetchApi, request: FetchRequest, context: RequestContext, session: FetchSession) -> None:
        super().__init__(api.purgatory)
        self._api = api
        self._request = request
        self._context = context
        self._session = session
        self._reader = _FetchReader(api, request, context, session.topic_names)
        self._reserved_bytes = 0
        self._may_wait = request.max_wait_ms > 0 and session.size > 0

    def start(self) -> MaybeAwaitable[FetchResponse | DelayedFetch]:
        """Return the response if it is ready. Otherwise enter the purgatory and return self."""
        session = self._session
        if session.fetch is not None:
            session.fetch.wake(None)  # it is superseded
        session.fetch = self
        self._apply_acl_changes()
        partitions = _sort_in_read_order(session.active.copy())
        if len(partitions) > PARTITIONS_PER_STEP:
            return self._start_in_time_slices(partitions)
        try:
            self._reader.read(partitions)
            return self._try_respond() or self._delay()
        except BaseException:
            self.cancel()
            raise

    async def _start_in_time_slices(self, partitions: list[CachedPartition]) -> FetchResponse | DelayedFetch:
        try:
            async for start in sliced(range(0, len(partitions), PARTITIONS_PER_STEP)):
                if self._session.fetch is not self:
                    break
                if self._apply_acl_changes():
                    self.changed.update(self._session.active)
                self._reader.read(partitions[start : start + PARTITIONS_PER_STEP])
                self._context.continues_after_disconnect = not self._wants_more_data()
            return self._try_respond() or self._delay()
        except BaseException:
            self.cancel()
            raise

    def _delay(self) -> DelayedFetch:
        request = self._request
        # No limit covers these fields, and the client decides how long to wait.
        request.topics, request.forgotten_topics_data, request.rack_id, request.cluster_id = [], [], "", None
        # A fetch that waits only for the broker still responds to a client that has half-closed its connection.
        self._context.continues_after_disconnect = not self._wants_more_data()
        self._purgatory.add(self, max(self._reader.storage_wait_ms(), request.max_wait_ms))
        return self

    def try_complete(self, changed: set[Any]) -> None:
        """Reread the changed partitions, and complete the fetch if its response is ready."""
        quotas = self._context.request_quotas
        if quotas is not None:
            quotas.resume_timer()
        if self._session.fetch is self:
            if self._apply_acl_changes():
                changed.update(self._session.active)
            self._reader.read(_sort_in_read_order([cached for cached in changed if cached is not None]))
        response = self._try_respond()
        if response is not None:
            self.complete(response)
        elif quotas is not None:
            quotas.pause_timer()

    def expire(self) -> None:
        """Complete the fetch with the available data, including batches that are due although no timer has fired."""
        self._may_wait = False
        self._reader.may_await_storage = False
        self.try_complete(self.changed.union(self._reader.withheld))

    def cancel(self) -> None:
        """Leave the purgatory and the session, and release the regions that no response owns."""
        super().cancel()
        if self._reserved_bytes:
            self._api.waiting_memory.add(-self._reserved_bytes, self._context.tenant)
            self._reserved_bytes = 0
        self._reader.release()
        if self._session.fetch is self:
            self._session.fetch = None
            self._session.close_if_unused()

    def _apply_acl_changes(self) -> bool:
        """Discard the authorization decisions and return True if the ACLs have changed. Must precede any read."""
        authorizer = self._context.authorizer
        if authorizer is None or authorizer.epoch == self._session.acl_epoch:
            return False
        self._session.reset_authorization(authorizer.epoch)
        self._reader.checked_topic = None
        return True

    def _wants_more_data(self) -> bool:
        return self._may_wait and self._reader.wants_more_data() and not self._api.is_stopping

    def _try_reserve_memory(self) -> bool:
        """Return whether there is memory to wait. The session cache accounts for the partitions of its sessions."""
        if not self._session.is_cached and not self._reserved_bytes:
            size_bytes = self._session.size * FETCHED_PARTITION_BYTES
            self._may_wait = self._api.waiting_memory.try_acquire(size_bytes, self._context.tenant)
            self._reserved_bytes = size_bytes if self._may_wait else 0
        return self._may_wait

    def _try_respond(self) -> FetchResponse | None:
        """End the fetch and return its response, or return None if it must wait."""
        if self._session.fetch is not self:
            response = FetchResponse(error_code=ErrorCode.INVALID_FETCH_SESSION_EPOCH.value)
        elif (self._wants_more_data() and self._try_reserve_memory()) or self._reader.storage_wait_ms():
            return None
        else:
            response = self._build_response()
        self.cancel()
        return response

    def _build_response(self) -> FetchResponse:
        session, reader, context = self._session, self._reader, self._context
        if not reader.is_ordered:
            reader.results = {key: reader.results[key] for key in sorted(reader.results, key=_READ_ORDER)}
        results = reader.results
        response = _group_by_topic(results, is_full=self._request.session_epoch <= INITIAL_EPOCH)
        if reader.leader_ids:
            response.node_endpoints = self._api.leader_hints.build_node_endpoints(
                set(reader.leader_ids), NodeEndpoint, context
            )
        if reader.unauthorized_count and session.has_grown:
            self._api.sessions.close(session)
        if context.request_quotas is not None and not context.request_quotas.try_record_fetch(
            partial(_quota_size, response, context.api_version)
        ):
            return FetchResponse(session_id=session.id)  # the unchanged session reports the changes next time
        if self._request.session_epoch == INITIAL_EPOCH and not reader.unauthorized_count:
            self._api.sessions.try_add(session)
        response.session_id = session.id
        if session.is_cached:
            session.record_response(results)
        for cached, result in results.items():
            if cached.stats is not None and not result.error_code:
                cached.stats.fetch_requests += 1
                cached.stats.bytes_out += len(result.records or b"")
        results.clear()  # the response now owns the regions
        return response


def _sort_in_read_order(partitions: list[CachedPartition]) -> list[CachedPartition]:
    return sorted(partitions, key=_READ_ORDER) if len(partitions) > 1 else partitions


def _group_by_topic(results: dict[CachedPartition, PartitionData], *, is_full: bool) -> FetchResponse:
    """Return a response with the results that the client needs. Consecutive ones for a topic share its entry."""
    topics: list[FetchableTopicResponse] = []
    topic: TopicKey | None = None
    for cached, result in results.items():
        if is_full or cached.must_respond(result):
            if not topics or cached.topic != topic:
                topic = cached.topic
                if isinstance(topic, str):
                    topics.append(FetchableTopicResponse(topic=topic))
                else:
                    topics.append(FetchableTopicResponse(topic_id=topic))
            topics[-1].partitions.append(result)
    return FetchResponse(responses=topics)


def _quota_size(response: FetchResponse, version: int) -> int:
    """Return the size that Kafka charges to the quota: the size prefix and the body, without the header."""
    return SIZE_PREFIX_BYTES + sum(map(len, encode(response, version)))


class _FetchReader:
    """Reads one request's partitions within its size limits, and owns the resulting regions."""

    def __init__(
        self, api: FetchApi, request: FetchRequest, context: RequestContext, topic_names: dict[TopicKey, str]
    ) -> None:
        max_bytes = api.limit_response_bytes(request.max_bytes, context)
        self._api = api
        self._context = context
        self._is_read_committed = request.isolation_level == READ_COMMITTED
        self._is_debugging = request.replica_id == DEBUGGING_REPLICA_ID
        self._includes_aborted = self._is_read_committed or self._is_debugging
        self._is_from_follower = request.replica_id >= 0
        self.checked_topic: TopicKey | None = None  # the last topic that was authorized, and the decision
        self._is_checked_topic_allowed = False
        self._max_bytes = max_bytes
        self._min_bytes = min(request.min_bytes, max_bytes)
        self._must_respond = False  # regardless of min_bytes
        self._has_busy_read = False
        self._has_error = False  # other than a transient one
        self._has_lease = True
        self.unauthorized_count = 0  # topics that were denied, or whose unknown id prevented the check
        self._openings: dict[asyncio.Future[None], Callable[[Any], None]] = {}  # with the callback added to each
        self._remote_wait_ms = 0  # set once a partition is read from the remote tier
        self.may_await_storage = True
        self.bytes_read = 0
        self._scan_budget = ScanBudget()  # bounds the work that this request spends searching for due batches
        self.results: dict[CachedPartition, PartitionData] = {}
        self.is_ordered = True  # whether `results` is in read order, which an idle partition that changes may break
        self._last_order = 0
        self._topic_names = topic_names
        # These are usually empty, and an empty dict is much cheaper to create than an empty set.
        self._size_limited: dict[CachedPartition, None] = {}  # their unused size limit was deducted from min_bytes
        self.leader_ids: dict[int, None] = {}  # the leaders named in error results
        self.withheld: dict[CachedPartition, None] = {}  # their records may become readable without a notification

    def wants_more_data(self) -> bool:
        """Return whether the results are smaller than min_bytes, and nothing else requires a response."""
        return self.bytes_read < self._min_bytes and not self._must_respond

    def storage_wait_ms(self) -> int:
        """Return how long to wait if the response is empty only because of a disk, a segment check or a download."""
        if self.bytes_read or not self.may_await_storage:
            return 0
        return max(DISK_WAIT_MS if self._has_busy_read else 0, 0 if self._has_error else self._remote_wait_ms)

    def read(self, partitions: list[CachedPartition]) -> None:
        """Read partitions, replacing any earlier results, and watch them for changes."""
        self._has_lease = self._api.partitions.hosting.has_lease()
        for cached in partitions:
            self._read_partition(cached)

    def _read_partition(self, cached: CachedPartition) -> None:
        partition = cached.watched
        previous = self.results.get(cached)
        if previous is not None:
            self.bytes_read -= release_records(previous)
        else:
            self.is_ordered = self.is_ordered and cached.order > self._last_order
            self._last_order = cached.order
        result = self.results[cached] = create_result(cached.params.partition)
        try:
            if partition is None:
                if self._context.authorizer is not None and not cached.is_authorized and not self._authorize(cached):
                    self._must_respond = True
                    result.error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED.value
                    result.aborted_transactions = []
                    return
                partition = self._get_partition(cached)
            self._read_log(partition, cached, result)
            if not self._is_debugging:
                self._record_position(partition, cached.params.fetch_offset)
            cached.watch(partition)
        except (PartitionError, StorageError) as failure:
            self.bytes_read -= release_records(result)
            if partition is not None and isinstance(failure, StorageFailure) and failure.is_busy:
                self._has_busy_read = True
                cached.watch(partition)
                partition.wake_when_disk_responds()
            else:
                self.results[cached] = self._handle_error(cached, partition, failure)
                if isinstance(failure, PartitionOpening):
                    self._watch_opening(failure.done, cached)
                elif partition is not None and isinstance(failure, _TRANSIENT_ERRORS):
                    cached.watch(partition)  # a download may succeed, or the lease return, during the wait

    def _record_position(self, partition: Partition, offset: int) -> None:
        context, positions = self._context, self._api.partitions.fetch_positions
        positions.record(partition, offset, context.connection_id, context.client_id, context.client_host)

    def _watch_opening(self, opening: asyncio.Future[None], cached: CachedPartition) -> None:
        if opening not in self._openings:
            self._openings[opening] = partial(cached.wake)  # not equal to the callback of the session's next fetch
            opening.add_done_callback(self._openings[opening])

    def _authorize(self, cached: CachedPartition) -> bool:
        """Return whether the client may read a partition, or raise UnknownTopicId."""
        topic = cached.topic
        if topic is not self.checked_topic:
            self.unauthorized_count += 1
            if self._is_from_follower:
                self._is_checked_topic_allowed = self._context.is_authorized(CLUSTER_ACTION)
            else:
                name = topic if isinstance(topic, str) else self._resolve_topic_id(topic)
                self._is_checked_topic_allowed = self._context.is_authorized(TOPIC_READ, name)
            self.checked_topic = topic
            if self._is_checked_topic_allowed:
                self.unauthorized_count -= 1
        cached.is_authorized = self._is_checked_topic_allowed
        return cached.is_authorized

    def _resolve_topic_id(self, topic_id: bytes) -> str:
        topic_image = self._api.image().topics_by_id.get(topic_id)
        if topic_image is None:
            raise UnknownTopicId
        self._topic_names[topic_id] = topic_image.name
        return topic_image.name

    def _get_partition(self, cached: CachedPartition) -> Partition:
        partitions, topic = self._api.partitions, cached.topic
        if isinstance(topic, str):
            return partitions.get(topic, cached.params.partition)
        partition = partitions.find((self._topic_names.get(topic, ""), cached.params.partition))
        if partition is not None and partition.topic_id == topic:
            return partition
        partition = partitions.get(self._resolve_topic_id(topic), cached.params.partition)
        if partition.topic_id != topic:
            raise InconsistentTopicIdRequested
        return partition

    def _read_log(self, partition: Partition, cached: CachedPartition, result: PartitionData) -> None:
        params, log = cached.params, partition.log
        # 1. Check that this broker may serve the client.
        partition.ensure_leader(params.current_leader_epoch)
        if self._is_from_follower:  # there are no followers, so this is Kafka's response to an unknown replica
            if params.current_leader_epoch >= 0:
                raise UnknownLeaderEpoch(str(partition.tp))
            raise NotLeader(partition.leader_id, partition.leader_epoch)
        # 2. Report the log's offsets. A client outside them will act on them, so they must then be current.
        offset, offsets = params.fetch_offset, log.offsets
        result.high_watermark = offsets.high_watermark
        result.last_stable_offset = offsets.last_stable_offset
        result.log_start_offset = offsets.log_start_offset
        max_offset = offsets.last_stable_offset if self._is_read_committed else offsets.high_watermark
        if not self._has_lease and not offsets.log_start_offset <= offset < max_offset:
            raise LeaseExpired
        if offset >= max_offset:
            partition.ensure_current_high_watermark()
        # 3. A client that has read records which the log no longer has must truncate first (KIP-595).
        if params.last_fetched_epoch >= 0 and (diverging_epoch := self._find_diverging_epoch(partition, params)):
            result.diverging_epoch = diverging_epoch
            self._must_respond = True
            return
        # 4. Read, from the remote tier if the local log starts after the offset.
        max_offset = self._limit_max_offset(partition, cached, max_offset)
        max_bytes = max(0, min(params.partition_max_bytes, self._max_bytes - self.bytes_read))
        try:
            records = self._read_local(partition, offset, max_bytes, max_offset, result)
        except OffsetInRemoteTier:
            local_offset = self._read_remote(partition, offset, max_bytes, max_offset, result)
            if local_offset < 0:
                return
            records = self._read_local(partition, local_offset, max_bytes, max_offset, result, is_after_gap=True)
        # 5. Do not wait for bytes that another read of this partition could not add.
        if 0 < self.bytes_read < self._min_bytes and offset < max_offset and records is not None:
            self._limit_wait(partition, cached, records, max_bytes)

    def _find_diverging_epoch(self, partition: Partition, params: FetchPartition) -> EpochEndOffset | None:
        """Return the last epoch that the log and the client share, or None if the client has not diverged."""
        log = partition.log
        epoch, end_offset = log.end_offset_for_epoch(params.last_fetched_epoch)
        if epoch >= params.last_fetched_epoch and end_offset >= params.fetch_offset:
            return None
        if not self._has_lease:
            raise LeaseExpired
        if epoch < 0:
            raise OffsetOutOfRange(params.fetch_offset, log.log_start_offset, log.log_end_offset)
        return EpochEndOffset(epoch=epoch, end_offset=end_offset)

    def _limit_max_offset(self, partition: Partition, cached: CachedPartition, max_offset: int) -> int:
        """Exclude the records that are not due or cannot be read now. The client gets them with a later fetch."""
        offset, log = cached.params.fetch_offset, partition.log
        if log.delivery is not None and not self._may_read_pending(partition):
            self.withheld[cached] = None
            max_offset = partition.visible_end_offset(max_offset, self._scan_budget)
        if offset < max_offset and (log.disk.is_stalled or not self._may_pin_file(cached)):
            return offset
        return max_offset

    def _read_local(
        self,
        partition: Partition,
        offset: int,
        max_bytes: int,
        max_offset: int,
        result: PartitionData,
        is_after_gap: bool = False,
    ) -> FetchDataInfo | None:
        """Read from the local log into `result`. Return None if the aborted transactions are not known yet."""
        log = partition.log
        records = log.read(
            offset, max_bytes=max_bytes, max_offset=max_offset, min_one_batch=not self.bytes_read, stops_at_loss=True
        )
        is_gap = records is OFFSET_GAP or (is_after_gap and offset >= max_offset)
        if is_gap and not self._is_debugging:  # the console reports the gap instead
            batch = build_placeholder(1, base_offset=max_offset - 1, leader_epoch=log.epoch_for_offset(max_offset - 1))
            result.records = MemoryRegion(bytes(batch), 0)
            self.bytes_read += len(batch)
        elif records.size:
            result.records = records.region
        if self._includes_aborted:
            result.aborted_transactions = []
            if records.region is not None:
                try:
                    set_aborted_transactions(result, log.transactions.collect_aborted_for_fetch(offset, records))
                except CheckPending:
                    self._has_busy_read = True
                    release_records(result)
                    return None
        self.bytes_read += records.size
        return records

    def _limit_wait(
        self, partition: Partition, cached: CachedPartition, records: FetchDataInfo, max_bytes: int
    ) -> None:
        # A read covers one segment, so waiting cannot extend the read of a sealed one.
        is_sealed = records.size > 0 and records.segment_base_offset < partition.log.durability.sealed_end_offset
        holds_too_much_memory = self.bytes_read > REDUCED_FETCH_BYTES and isinstance(records.region, MemoryRegion)
        if is_sealed or holds_too_much_memory:
            self._must_respond = True
        elif (records.is_size_limited or not records.size) and cached not in self._size_limited:
            self._size_limited[cached] = None
            self._min_bytes -= max(0, max_bytes - records.size)  # Kafka counts the partial batch that it sends

    def _may_read_pending(self, partition: Partition) -> bool:
        """Return whether this fetch may read past the delivery watermark."""
        return self._is_debugging and self._context.is_authorized(TOPIC_ALTER_CONFIGS, partition.tp.topic, audit=False)

    def _read_remote(
        self, partition: Partition, offset: int, max_bytes: int, max_offset: int, result: PartitionData
    ) -> int:
        """Read from the remote tier into `result`. Return -1, or the offset at which to read the local log instead."""
        is_first_partition = not self._remote_wait_ms
        self._min_bytes = min(self._min_bytes, 1)  # a read covers one chunk, so waiting would not extend it
        self._remote_wait_ms = DISK_WAIT_MS  # delays the error if there is no reader
        reader = require_remote_reader(self._api.remote_reader)
        self._remote_wait_ms = reader.config().fetch_max_wait_ms
        records = reader.read(
            partition,
            offset,
            tenant=self._context.tenant,
            max_bytes=max_bytes,
            max_offset=max_offset,
            min_one_batch=not self.bytes_read,
            include_aborted=self._includes_aborted,
            include_pending=self._may_read_pending(partition),
            is_first_partition=is_first_partition,
        )
        if self._includes_aborted:
            set_aborted_transactions(result, records.aborted_transactions or [])
        if records.region is not None:
            result.records = records.region
            self.bytes_read += len(records.region)
        return records.local_offset

    def _may_pin_file(self, cached: CachedPartition) -> bool:
        if self._api.may_pin_file(self._context, not self.bytes_read):
            return True
        if self.bytes_read:
            self._must_respond = True
        else:
            self.withheld[cached] = None
        return False

    def _handle_error(self, cached: CachedPartition, partition: Partition | None, failure: Exception) -> PartitionData:
        api, topic = self._api, partition.tp.topic if partition is not None else None
        if isinstance(failure, RecordsLost) and not self._has_lease:  # a new leader may have replaced the objects
            failure = LeaseExpired()
        if not isinstance(failure, _TRANSIENT_ERRORS):
            self._must_respond = self._has_error = True
        api.partitions.topic_stats.record_fetch_error(topic, failure)
        if isinstance(failure, StorageFailure):
            api.partitions.handle_storage_failure(failure)
        code = to_error_code(failure, self._context)
        if code is ErrorCode.KAFKA_STORAGE_ERROR and self._context.api_version < FIRST_VERSION_WITH_STORAGE_ERROR:
            code = ErrorCode.NOT_LEADER_OR_FOLLOWER
        result = create_result(cached.params.partition, code.value)
        if isinstance(failure, RecordsLost) and self._is_debugging:
            result.log_start_offset, result.high_watermark = failure.offsets.start, failure.offsets.stop
        if topic is None and isinstance(failure, NotLeader):  # the partition is not hosted
            topic = cached.topic if isinstance(cached.topic, str) else self._resolve_topic_id(cached.topic)
        leader = api.leader_hints.get_current_leader(topic, cached.params.partition, failure)
        # Without the leader's address, kafka-python fails if it has not yet heard of that broker.
        if leader is not None and self._context.api_version >= FIRST_VERSION_WITH_NODE_ENDPOINTS:
            leader_id, leader_epoch = leader
            result.current_leader = LeaderIdAndEpoch(leader_id=leader_id, leader_epoch=leader_epoch)
            self.leader_ids[leader_id] = None
        return result

    def release(self) -> None:
        """Release the regions of all results, and stop waiting for partitions to be opened."""
        for result in self.results.values():
            release_records(result)
        for opening, callback in self._openings.items():
            opening.remove_done_callback(callback)
