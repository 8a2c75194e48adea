"""Handler for Fetch (key 1), versions 4 to 18.

- v4 adds the isolation level, v5 log start offsets, v7 sessions, v9 leader epochs and v11 the rack. v12 is flexible and
  adds diverging epochs. v13 adds topic ids and v16 node endpoints. The replica fields of v17 and v18 are ignored.
- Records are sent as file regions and are never read here. Only whole batches are returned, whereas Kafka may truncate
  the last one.
- On a topic with delivery.mode=scheduled, a batch is hidden until it is due, that is, until its timestamp has passed. A
  read stops at the first hidden batch (the delivery watermark). The reported high watermark and last stable offset are
  unaffected. A delayed fetch completes once enough data is due.
- The first partition with data returns at least one batch regardless of size limits, so that a consumer cannot get
  stuck on a large batch (KIP-74).
- If the response would exceed the client's quota, it is replaced by an empty response with a throttle time (KIP-219).

A fetch that finds less than min_bytes waits in the purgatory until one of its partitions changes or max_wait_ms
expires.

See Kafka's KafkaApis.handleFetchRequest and DelayedFetch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.fetch.fast_path import (
    MAX_FETCH_VERSION,
    MIN_FETCH_VERSION,
    FetchFastPath,
    ParsedFetch,
)
from odradek.broker.api.fetch.sessions import CachedPartition, FetchContext, FetchPartitionKey, FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.partition.errors import InconsistentTopicIdRequested, UnknownPartition, UnknownTopicId
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import READ_COMMITTED, Partition
from odradek.broker.partition.purgatory import AwaitableOperation, DelayedOperation, Purgatory
from odradek.broker.quota.clients import RequestQuotas
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import encode
from odradek.protocol.errors import ErrorCode
from odradek.protocol.fast.fetch import TopicKey
from odradek.protocol.headers import SIZE_PREFIX_BYTES
from odradek.protocol.messages.fetch import (
    AbortedTransaction,
    EpochEndOffset,
    FetchableTopicResponse,
    FetchRequest,
    FetchResponse,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionData,
)
from odradek.storage.delivery.watermark import ScanBudget
from odradek.storage.errors import OffsetOutOfRange, StorageFailure
from odradek.storage.segment.region import Region

FIRST_VERSION_WITH_STORAGE_ERROR: Final = 6
FIRST_VERSION_WITH_CURRENT_LEADER: Final = 12
FIRST_VERSION_WITH_NODE_ENDPOINTS: Final = 16
NO_TOPIC_ID: Final = bytes(16)


class FetchApi:
    """Handles Fetch. Must be created on the running event loop.

    Args:
        partitions: The partitions hosted by this broker.
        image: Returns the current metadata image.
        sessions: The fetch session cache.
        leader_hints: Supplies leader hints for error responses.
        max_bytes: Broker limit on the response size (fetch.max.bytes).
    """

    def __init__(
        self,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        sessions: FetchSessionCache,
        leader_hints: LeaderHints,
        max_bytes: int,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._partitions = partitions
        self._image = image
        self._sessions = sessions
        self._leader_hints = leader_hints
        self._max_bytes = max_bytes
        self._purgatory = Purgatory(self._loop)
        self._is_stopping = False
        self._fast_path = FetchFastPath(partitions, image, sessions, max_bytes, self._purgatory, self.fetch_immediately)

    def stop(self) -> None:
        """Complete all delayed fetches with the available data and stop delaying new ones. Called at shutdown."""
        self._is_stopping = True
        self._fast_path.stop()
        self._purgatory.expire_all()

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for the APIs that this handler serves."""
        return (
            Route(
                ApiKey.FETCH,
                MIN_FETCH_VERSION,
                MAX_FETCH_VERSION,
                self.fetch,
            ),
        )

    def fetch_fast_path(self, request: ParsedFetch, context: RequestContext) -> list[Any] | DelayedOperation | object:
        """Serve a request on the fast path. See `FetchFastPath.serve`."""
        return self._fast_path.serve(request, context)

    async def fetch(self, request: FetchRequest, context: RequestContext) -> FetchResponse:
        """Read the requested partitions, waiting up to max_wait_ms for min_bytes."""
        fetch_context = self._sessions.new_context(request, context.api_version)
        if fetch_context.error:
            return FetchResponse(error_code=fetch_context.error)
        reader = _FetchReader(self, request, context, fetch_context.partitions)
        try:
            reader.read_all()
            if not reader.can_respond() and request.max_wait_ms > 0 and not self._is_stopping:
                await self._wait_for_min_bytes(reader, fetch_context, request.max_wait_ms)
            if fetch_context.is_stale():
                reader.release()
                return FetchResponse(error_code=ErrorCode.INVALID_FETCH_SESSION_EPOCH)
            if context.request_quotas is not None:
                return self._build_response_with_quotas(context.request_quotas, reader, fetch_context, context)
            return self._build_response(reader, fetch_context, context)
        except BaseException:
            reader.release()
            raise

    async def _wait_for_min_bytes(self, reader: _FetchReader, fetch_context: FetchContext, max_wait_ms: int) -> None:
        waiter = AwaitableOperation(self._purgatory, self._loop, max_wait_ms)
        partitions = [partition for partition in reader.partitions.values() if partition is not None]
        for partition in partitions:
            partition.waiters.add(waiter)
        try:
            while await waiter.wait():
                if fetch_context.is_stale() or self._is_stopping:
                    return
                reader.reread(waiter.take_changes())
                if reader.can_respond():
                    return
            reader.advance_delivery_watermarks()  # a batch may be due although its timer has not fired yet
            reader.reread(waiter.take_changes())
        finally:
            waiter.close()
            for partition in partitions:
                partition.waiters.discard(waiter)

    def _build_response_with_quotas(
        self, request_quotas: RequestQuotas, reader: _FetchReader, fetch_context: FetchContext, context: RequestContext
    ) -> FetchResponse:
        """Build the response for a client that has a quota.

        If the client is throttled, the response is empty. The session's cached offsets then stay as they are, so that
        the next response still reports the changes.
        """

        def compute_response_size() -> int:
            """Return the size that Kafka charges to the quota: the size prefix and the body, without the header."""
            response = self._build_response(reader, fetch_context, context, update_state=False)
            return SIZE_PREFIX_BYTES + sum(map(len, encode(response, context.api_version)))

        if request_quotas.try_record_fetch(compute_response_size):
            return self._build_response(reader, fetch_context, context)
        reader.release()
        return FetchResponse(session_id=fetch_context.session.id if fetch_context.session is not None else 0)

    def _build_response(
        self, reader: _FetchReader, fetch_context: FetchContext, context: RequestContext, *, update_state: bool = True
    ) -> FetchResponse:
        """Build the response from the read results.

        If `update_state` is True, also create or update the fetch session and update the partition statistics.
        """
        session = fetch_context.session
        is_incremental = session is not None
        if fetch_context.should_create_session and update_state:
            session = self._sessions.create(fetch_context.partitions, context.api_version)
        topics: list[FetchableTopicResponse] = []
        last_topic: str | bytes | None = None
        keys_with_records: list[FetchPartitionKey] = []
        for key, data in reader.results.items():
            partition = reader.partitions[key]
            if update_state and partition is not None and not data.error_code:
                partition.stats.fetch_requests += 1
                partition.stats.bytes_out += len(data.records or b"")
            if session is not None:
                must_include_partition = fetch_context.partitions[key].must_include_in_response(data, update_state)
                if is_incremental and not must_include_partition:
                    continue
                if data.records:
                    keys_with_records.append(key)
            if key[0] != last_topic:
                last_topic = key[0]
                topics.append(_new_topic_response(key[0]))
            topics[-1].partitions.append(data)
        if session is not None and update_state:
            session.move_to_end(keys_with_records)
        response = FetchResponse(session_id=session.id if session is not None else 0, responses=topics)
        if reader.hinted_leader_ids and context.api_version >= FIRST_VERSION_WITH_NODE_ENDPOINTS:
            response.node_endpoints = self._leader_hints.build_node_endpoints(
                reader.hinted_leader_ids, NodeEndpoint, context
            )
        return response

    # --- per-partition helpers ---

    def get_partition(self, requested: CachedPartition) -> Partition:
        """Look up a requested partition by topic name or id. Raise an exception if it is unknown or unavailable."""
        name_or_id, partition_index = requested.key
        if isinstance(name_or_id, str):
            return self._partitions.find((name_or_id, partition_index)) or self._partitions.get(
                name_or_id, partition_index
            )
        topic = self._image().topics_by_id.get(name_or_id)
        if topic is None:
            raise UnknownTopicId
        partition = self._partitions.get(topic.name, partition_index)
        if partition.topic_id != name_or_id:
            raise InconsistentTopicIdRequested
        return partition

    def handle_partition_error(
        self, requested: CachedPartition, partition: Partition | None, failure: Exception, context: RequestContext
    ) -> PartitionData:
        """Record a failed read and build the partition's error response."""
        code = to_error_code(failure, context)
        self._partitions.topic_stats.record_fetch_error(partition.tp.topic if partition is not None else None, failure)
        if isinstance(failure, StorageFailure):
            self._partitions.handle_storage_failure(failure)
        if code is ErrorCode.KAFKA_STORAGE_ERROR and context.api_version < FIRST_VERSION_WITH_STORAGE_ERROR:
            code = ErrorCode.NOT_LEADER_OR_FOLLOWER
        data = PartitionData(
            partition_index=requested.partition_index,
            error_code=code,
            high_watermark=-1,
            last_stable_offset=-1,
            log_start_offset=-1,
            aborted_transactions=None,
            preferred_read_replica=-1,
            records=b"",
        )
        if partition is not None and context.api_version >= FIRST_VERSION_WITH_CURRENT_LEADER:
            leader = self._leader_hints.get_current_leader(partition.tp.topic, partition.tp.partition, failure)
            if leader is not None:
                data.current_leader = LeaderIdAndEpoch(leader_id=leader[0], leader_epoch=leader[1])
        return data

    @property
    def max_bytes(self) -> int:
        """The broker's limit on the response size (fetch.max.bytes)."""
        return self._max_bytes

    def fetch_immediately(
        self, request: FetchRequest, fetch_context: FetchContext, context: RequestContext
    ) -> FetchResponse:
        """Build a response from the available data without waiting."""
        if fetch_context.is_stale():
            return FetchResponse(error_code=ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        reader = _FetchReader(self, request, context, fetch_context.partitions)
        try:
            reader.read_all()
            return self._build_response(reader, fetch_context, context)
        except BaseException:
            reader.release()
            raise


def _new_topic_response(topic: TopicKey) -> FetchableTopicResponse:
    if isinstance(topic, str):
        return FetchableTopicResponse(topic=topic, topic_id=NO_TOPIC_ID, partitions=[])
    return FetchableTopicResponse(topic="", topic_id=topic, partitions=[])


class _FetchReader:
    """Reads one request's partitions and tracks the results against its size limits."""

    __slots__ = (
        "_api",
        "_bytes_read",
        "_context",
        "_isolation_level",
        "_max_bytes",
        "_min_bytes",
        "_must_respond_now",
        "_regions",
        "_requested_partitions",
        "_scan_budget",
        "hinted_leader_ids",
        "partitions",
        "results",
    )

    def __init__(
        self,
        api: FetchApi,
        request: FetchRequest,
        context: RequestContext,
        requested_partitions: dict[FetchPartitionKey, CachedPartition],
    ) -> None:
        max_bytes = min(request.max_bytes, api.max_bytes)
        if context.request_quotas is not None:
            max_bytes = min(max_bytes, context.request_quotas.fetch_limit_bytes())
        self._api = api
        self._scan_budget = ScanBudget()  # bounds the work that this request spends searching for due batches
        self._context = context
        self._requested_partitions = requested_partitions
        self._isolation_level = request.isolation_level
        self._max_bytes = max_bytes
        self._bytes_read = 0
        self._min_bytes = min(request.min_bytes, max_bytes)
        self._must_respond_now = not requested_partitions  # also set by an error or a diverging epoch
        self._regions: dict[FetchPartitionKey, Region] = {}  # released by the connection after sending
        self.results: dict[FetchPartitionKey, PartitionData] = {}
        self.partitions: dict[FetchPartitionKey, Partition | None] = {}
        self.hinted_leader_ids: set[int] = set()

    def can_respond(self) -> bool:
        """Return True if the response can be sent without waiting."""
        return self._must_respond_now or self._bytes_read >= self._min_bytes

    def read_all(self) -> None:
        """Read every partition, in order."""
        for key, requested in self._requested_partitions.items():
            self.results[key] = self._read(key, requested)

    def reread(self, changed: set[Partition]) -> None:
        """Reread the partitions that changed since the last read."""
        for key, partition in self.partitions.items():
            if partition in changed:
                self._release_region(key)
                self.results[key] = self._read(key, self._requested_partitions[key])

    def advance_delivery_watermarks(self) -> None:
        """Make the batches that have become due visible, and wake the fetches that wait on their partitions."""
        for partition in self.partitions.values():
            if partition is not None:
                partition.release_due_records(self._scan_budget)

    def _read(self, key: FetchPartitionKey, requested: CachedPartition) -> PartitionData:
        partition: Partition | None = None
        try:
            partition = self.partitions[key] = self._api.get_partition(requested)
            if partition.is_deleted:
                raise UnknownPartition(f"Topic {partition.tp.topic} was deleted.")
            return self._read_log(key, requested, partition)
        except Exception as failure:
            self._release_region(key)
            self._must_respond_now = True
            self.partitions.setdefault(key, None)
            data = self._api.handle_partition_error(requested, partition, failure, self._context)
            if data.current_leader.leader_id >= 0:
                self.hinted_leader_ids.add(data.current_leader.leader_id)
            return data

    def _read_log(self, key: FetchPartitionKey, requested: CachedPartition, partition: Partition) -> PartitionData:
        partition.ensure_leader(requested.leader_epoch)
        log = partition.log
        data = PartitionData(
            partition_index=requested.partition_index,
            high_watermark=log.high_watermark,
            last_stable_offset=log.last_stable_offset,
            log_start_offset=log.log_start_offset,
            aborted_transactions=None,
            preferred_read_replica=-1,
            records=b"",
        )
        if requested.last_fetched_epoch >= 0:
            epoch, end_offset = log.end_offset_for_epoch(requested.last_fetched_epoch)
            if epoch < 0:
                raise OffsetOutOfRange(requested.fetch_offset, log.log_start_offset, log.log_end_offset)
            if epoch < requested.last_fetched_epoch or end_offset < requested.fetch_offset:
                data.diverging_epoch = EpochEndOffset(epoch=epoch, end_offset=end_offset)
                self._must_respond_now = True
                return data
        max_offset = partition.visible_end_offset(partition.fetch_upper_bound(self._isolation_level), self._scan_budget)
        read_result = log.read(
            requested.fetch_offset,
            max_bytes=max(0, min(requested.max_bytes, self._max_bytes - self._bytes_read)),
            max_offset=max_offset,
            min_one_batch=not self._bytes_read,
        )
        if read_result.region is not None:
            data.records = self._regions[key] = read_result.region
            self._bytes_read += len(read_result.region)
        if self._isolation_level == READ_COMMITTED:
            data.aborted_transactions = [
                AbortedTransaction(producer_id=producer_id, first_offset=first_offset)
                for producer_id, first_offset in log.transactions.collect_aborted_for_fetch(
                    requested.fetch_offset, read_result
                )
            ]
        return data

    def _release_region(self, key: FetchPartitionKey) -> None:
        region = self._regions.pop(key, None)
        if region is not None:
            self._bytes_read -= len(region)
            region.release()

    def release(self) -> None:
        """Release all regions of a response that will not be sent."""
        for region in self._regions.values():
            region.release()
