"""Handlers for ListOffsets (key 2, versions 1 to 11) and OffsetForLeaderEpoch (key 23, versions 2 to 4).

- ListOffsets v2 adds the isolation level and v4 leader epochs. v6 is flexible. v7 adds MAX_TIMESTAMP, v8
  EARLIEST_LOCAL, v9 LATEST_TIERED, v10 a timeout and v11 EARLIEST_PENDING_UPLOAD.
- On a tiered topic, timestamp lookups search the remote tier and then the local log, several partitions at a time. A
  partition whose search exceeds the request's timeout gets REQUEST_TIMED_OUT. MAX_TIMESTAMP covers both tiers, whereas
  Kafka considers only local segments. On other topics, LATEST_TIERED and EARLIEST_PENDING_UPLOAD find nothing.
- A consumer's timestamp and MAX_TIMESTAMP lookups return only offsets below the high watermark, or below the last
  stable offset with read_committed. If nothing matches, the result is offset -1 with no error.
- On a topic with delivery.mode=scheduled, records are hidden from consumers until their timestamp. LATEST then returns
  the first hidden offset (the delivery watermark), but timestamp lookups can return later offsets. Finding the delivery
  watermark may require a log scan. A partition whose scan times out gets REQUEST_TIMED_OUT.
- In a cluster, requests wait for partitions that are being opened, and a broker without its lease returns no offsets.
- Only each segment's largest timestamp is held in memory. If a lookup needs more, the segment files are searched in the
  log directory's I/O executor, one partition at a time.

See KIP-320, KIP-734, KIP-1005, KIP-1023, KafkaApis.handleListOffsetRequest and UnifiedLog.fetchOffsetByTimestamp.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.fetch.handler import require_remote_reader
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import RemoteLookupTimeout
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout_at
from odradek.broker.security.acl import CLUSTER_ACTION, TOPIC_DESCRIBE
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import (
    CONSUMER_REPLICA_ID,
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
    ListOffsetsPartition,
    ListOffsetsPartitionResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from odradek.protocol.messages.offset_for_leader_epoch import (
    EpochEndOffset,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    OffsetForLeaderPartition,
    OffsetForLeaderTopic,
    OffsetForLeaderTopicResult,
)
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.storage.env.disk import Disk
from odradek.storage.errors import LogClosed, RemoteStorageError, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.timestamp_search import TimestampAndOffset, TimestampSearch

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

MIN_VERSION_BY_SPECIAL_TIMESTAMP = {
    LATEST: 1,
    EARLIEST: 1,
    MAX_TIMESTAMP: 7,
    EARLIEST_LOCAL: 8,
    LATEST_TIERED: 9,
    EARLIEST_PENDING_UPLOAD: 11,
}
"""The request version that introduced each special timestamp."""

DEFAULT_TIMEOUT_MS = 30_000
"""Timeout for a request that specifies none. Versions before v10 have no timeout field.

With tiered storage, remote.list.offsets.request.timeout.ms applies instead.
"""

MAX_CONCURRENT_REMOTE_SEARCHES = 8
"""The number of partitions of one request that are searched in the remote tier at a time."""

MAX_SEARCH_ATTEMPTS = 4
"""Maximum number of times that one timestamp search is run.

A search is repeated if the log is compacted, truncated or moved to another log directory during the search. The log
cleaner replaces a segment in several steps, so a single replacement can cause two retries.
"""
MAX_SEARCHES_PER_DIR = Pool.READ.max_threads // 2

OffsetLookupResult = tuple[int, int, int]
"""(timestamp, offset, leader epoch)"""
NOT_FOUND: OffsetLookupResult = (-1, -1, -1)


class ListOffsetsApi:
    """Handles ListOffsets and OffsetForLeaderEpoch.

    Args:
        executors: Runs timestamp searches, which read segment files, off the event loop.
        remote_reader: Searches the remote tier. None if tiered storage is disabled.
    """

    def __init__(
        self, partitions: PartitionManager, executors: Executors, remote_reader: RemoteLogReader | None = None
    ) -> None:
        self._remote_reader = remote_reader
        self._partitions = partitions
        self._executors = executors
        # By log directory. The limits leave threads for the other work in each pool.
        self._search_slots: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_SEARCHES_PER_DIR))
        self._expensive_search_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def list_offsets(self, request: ListOffsetsRequest, context: RequestContext) -> ListOffsetsResponse:
        """Find offsets by timestamp."""
        time_slice = TimeSlice()
        occurrences: dict[tuple[str, int], int] = {}  # of the partitions that the client may describe
        for topic in request.topics:
            if context.is_authorized(TOPIC_DESCRIBE, topic.name, audit=False):
                for entry in topic.partitions:
                    key = topic.name, entry.partition_index
                    occurrences[key] = occurrences.get(key, 0) + 1
                    if time_slice.step():
                        await asyncio.sleep(0)
            if time_slice.step():
                await asyncio.sleep(0)
        timeout_ms, reader = request.timeout_ms, self._remote_reader
        if timeout_ms <= 0:
            timeout_ms = DEFAULT_TIMEOUT_MS if reader is None else reader.config().list_offsets_timeout_ms
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        await self._partitions.hosting.wait_until_open(occurrences, timeout_ms)
        topics = []
        remote_lookups: list[Callable[[], Awaitable[None]]] = []

        async def look_up(name: str, entry: ListOffsetsPartition, response: ListOffsetsPartitionResponse) -> None:
            try:
                result = await self._find_offset(name, entry, request, deadline, context.tenant)
                self._partitions.ensure_lease()
                response.timestamp, response.offset, response.leader_epoch = result
            except Exception as failure:
                response.error_code = self._handle_error(failure, context)

        for topic in request.topics:
            partition_responses = []
            is_authorized = context.is_authorized(TOPIC_DESCRIBE, topic.name)
            for entry in topic.partitions:
                partition_response = ListOffsetsPartitionResponse(
                    partition_index=entry.partition_index, timestamp=-1, offset=-1, leader_epoch=-1
                )
                if not is_authorized:
                    partition_response.error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                elif occurrences.get((topic.name, entry.partition_index), 0) > 1:
                    partition_response.error_code = ErrorCode.INVALID_REQUEST
                elif (
                    entry.timestamp < 0
                    and MIN_VERSION_BY_SPECIAL_TIMESTAMP.get(entry.timestamp, 99) > context.api_version
                ):
                    partition_response.error_code = ErrorCode.UNSUPPORTED_VERSION
                elif _needs_remote_search(self._partitions.find((topic.name, entry.partition_index)), entry.timestamp):
                    remote_lookups.append(partial(look_up, topic.name, entry, partition_response))
                else:
                    await look_up(topic.name, entry, partition_response)
                partition_responses.append(partition_response)
                if time_slice.step():
                    await asyncio.sleep(0)
            topics.append(ListOffsetsTopicResponse(name=topic.name, partitions=partition_responses))
            if time_slice.step():
                await asyncio.sleep(0)
        if remote_lookups:
            await _run_concurrently(remote_lookups)
        return ListOffsetsResponse(topics=topics)

    async def find_offset(self, partition: Partition, timestamp: int) -> int:
        """Return the offset that a read_uncommitted consumer would get, or -1 if there is none.

        Args:
            partition: A partition that this broker leads.
            timestamp: A time in epoch milliseconds, EARLIEST or LATEST.

        Raises:
            PartitionError: The partition is unavailable, or the lookup timed out.
            StorageError: The log could not be read.
        """
        entry = ListOffsetsPartition(partition_index=partition.tp.partition, timestamp=timestamp)
        request = ListOffsetsRequest(replica_id=CONSUMER_REPLICA_ID)
        deadline = asyncio.get_running_loop().time() + DEFAULT_TIMEOUT_MS / 1000
        return (await self._find_offset(partition.tp.topic, entry, request, deadline, UNKNOWN_TENANT))[1]

    async def _find_offset(
        self, topic: str, entry: ListOffsetsPartition, request: ListOffsetsRequest, deadline: float, tenant: str
    ) -> OffsetLookupResult:
        """Find one partition's offset, retrying if a concurrent log change invalidates the search.

        Partition and storage errors propagate to the caller.

        Raises:
            LogClosed: The log changed during every attempt.
        """
        if entry.timestamp == LATEST:
            await self._partitions.get(topic, entry.partition_index).wait_for_delivery_watermark(deadline)
        for _ in range(MAX_SEARCH_ATTEMPTS):
            partition = self._partitions.get(topic, entry.partition_index)
            partition.ensure_leader(entry.current_leader_epoch)
            if entry.timestamp < 0 and entry.timestamp != MAX_TIMESTAMP:
                return _get_special_offset(partition, entry.timestamp, request)
            max_offset = _get_max_offset(partition, request)
            try:
                if entry.timestamp == MAX_TIMESTAMP:
                    result = await self._find_max_timestamp(partition, deadline, tenant)
                else:
                    result = await self._find_by_timestamp(partition, entry.timestamp, max_offset, deadline, tenant)
            except LogClosed:
                continue  # a segment was renamed, replaced or deleted during the search
            if partition.is_leader and not partition.is_deleted:
                return result if result is not None and result[1] < max_offset else NOT_FOUND
        raise LogClosed(f"{topic}-{entry.partition_index} was modified during every search attempt")

    async def _find_by_timestamp(
        self, partition: Partition, timestamp: int, max_offset: int, deadline: float, tenant: str
    ) -> OffsetLookupResult | None:
        if _needs_remote_search(partition, timestamp):
            reader = require_remote_reader(self._remote_reader)
            result = await _await_remote(reader.timestamps.find_offset(partition, timestamp, tenant), deadline)
            if result is not None and result.offset < partition.log.log_start_offset:
                raise LogClosed("the log start offset has passed the result")
            if result is not None:
                return result
        log = partition.log
        return await self._search_local(log, log.plan_timestamp_search(timestamp, max_offset=max_offset))

    async def _find_max_timestamp(
        self, partition: Partition, deadline: float, tenant: str
    ) -> OffsetLookupResult | None:
        """Search the local log first, so that a segment that local retention deletes meanwhile is not missed."""
        log = partition.log
        local = await self._search_local(log, log.plan_max_timestamp_search(log.log_end_offset))
        if not _needs_remote_search(partition, MAX_TIMESTAMP):
            return local
        reader = require_remote_reader(self._remote_reader)
        search = reader.timestamps.find_max_timestamp(partition, 0 if local is None else local[0], tenant)
        return await _await_remote(search, deadline) or local

    async def _search_local(self, log: PartitionLog, search: TimestampSearch | None) -> OffsetLookupResult | None:
        """Run a search of the local segments, or raise LogClosed if they change meanwhile."""
        if search is None:
            return None
        try:
            result = await unless_stalled(partial(self._search, log.disk, search), log.disk)
            if log.is_search_valid(search):
                return result
        except StorageError:
            if log.is_search_valid(search):
                raise
        raise LogClosed(f"{log.path} was modified during the search")

    async def _search(self, disk: Disk, search: TimestampSearch) -> OffsetLookupResult | None:
        """Run a search. If it reaches an expensive batch, repeat it where it delays no flush or ordinary search."""
        search.run_expensive = None
        with suppress(PoolLimitExceeded):
            async with self._search_slots[disk.path]:
                return await self._executors.run(Pool.READ, search.run, disk=disk)
        search.run_expensive = self._executors.run_serial_blocking
        async with self._expensive_search_locks[disk.path]:
            return await self._executors.run(Pool.BACKGROUND, search.run, disk=disk)

    def _handle_error(self, failure: Exception, context: RequestContext) -> ErrorCode:
        if isinstance(failure, StorageFailure):
            self._partitions.handle_storage_failure(failure)
        return to_error_code(failure, context)

    async def offset_for_leader_epoch(
        self, request: OffsetForLeaderEpochRequest, context: RequestContext
    ) -> OffsetForLeaderEpochResponse:
        """Return the end offset of each requested leader epoch. Consumers use it to detect truncation."""
        is_broker = context.is_authorized(CLUSTER_ACTION, audit=False)
        allowed = [
            topic
            async for topic in sliced(request.topics)
            if is_broker or context.is_authorized(TOPIC_DESCRIBE, topic.topic, audit=False)
        ]
        requested = ((topic.topic, entry.partition) for topic in allowed for entry in topic.partitions)
        await self._partitions.hosting.wait_until_open(requested, 0)

        def describe(topic: OffsetForLeaderTopic) -> OffsetForLeaderTopicResult:
            if is_broker or context.is_authorized(TOPIC_DESCRIBE, topic.topic):
                partitions = lazy_map(lambda p: self._get_epoch_end_offset(topic.topic, p, context), topic.partitions)
            else:
                code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                partitions = lazy_map(
                    lambda p: EpochEndOffset(partition=p.partition, error_code=code), topic.partitions
                )
            return OffsetForLeaderTopicResult(topic=topic.topic, partitions=partitions)

        return OffsetForLeaderEpochResponse(topics=lazy_map(describe, request.topics))

    def _get_epoch_end_offset(
        self, topic: str, requested: OffsetForLeaderPartition, context: RequestContext
    ) -> EpochEndOffset:
        partition_response = EpochEndOffset(partition=requested.partition, leader_epoch=-1, end_offset=-1)
        try:
            partition = self._partitions.get(topic, requested.partition)
            partition.ensure_leader(requested.current_leader_epoch)
            self._partitions.ensure_lease()
            log, epoch = partition.log, requested.leader_epoch
            # A copied group offset can have an epoch of the source in which nothing was written.
            is_ahead = log.config.mirror_name and log.latest_epoch < epoch <= partition.leader_epoch
            partition_response.leader_epoch, partition_response.end_offset = (
                (epoch, log.log_end_offset) if is_ahead else log.end_offset_for_epoch(epoch)
            )
        except Exception as failure:
            partition_response.error_code = self._handle_error(failure, context)
        return partition_response


def _needs_remote_search(partition: Partition | None, timestamp: int) -> bool:
    if partition is None or (timestamp < 0 and timestamp != MAX_TIMESTAMP):
        return False
    return partition.log.log_start_offset < partition.log.local_log_start_offset


async def _await_remote(search: Awaitable[TimestampAndOffset | None], deadline: float) -> TimestampAndOffset | None:
    """Wait for a remote search until the deadline. A download that it has started continues afterwards."""
    try:
        async with timeout_at(deadline):
            return await search
    except TimeoutError:
        raise RemoteLookupTimeout from None


async def _run_concurrently(lookups: list[Callable[[], Awaitable[None]]]) -> None:
    remaining, tasks = iter(lookups), TaskOwner("list-offsets")

    async def run_remaining() -> None:
        async for look_up in sliced(remaining):
            await look_up()

    try:
        for _ in range(min(len(lookups), MAX_CONCURRENT_REMOTE_SEARCHES)):
            tasks.spawn("remote", run_remaining())
        await tasks.join()
    finally:
        await tasks.close()


def _get_max_offset(partition: Partition, request: ListOffsetsRequest) -> int:
    if request.replica_id == CONSUMER_REPLICA_ID:
        partition.ensure_current_high_watermark()
        return partition.fetch_upper_bound(request.isolation_level)
    return partition.log.log_end_offset


def _get_special_offset(partition: Partition, timestamp: int, request: ListOffsetsRequest) -> OffsetLookupResult:
    """Return the result for a special timestamp other than MAX_TIMESTAMP, which is always in memory."""
    log = partition.log
    if timestamp == LATEST:
        offset = _get_max_offset(partition, request)
        if request.replica_id == CONSUMER_REPLICA_ID:
            offset = partition.visible_end_offset(offset)
        # A mirror's next batches have lower epochs than its leader, and a consumer's epoch must not decrease.
        return -1, offset, log.epoch_for_offset(offset) if log.config.mirror_name else partition.leader_epoch
    if timestamp == EARLIEST:
        offset = log.log_start_offset
    elif timestamp == EARLIEST_LOCAL:
        offset = log.local_log_start_offset
    elif log.remote is None:
        if log.config.has_remote_tier:
            raise RemoteStorageError("the catalog of remote segments is not available")
        return NOT_FOUND
    else:
        offset = log.remote.highest_offset
        if timestamp == EARLIEST_PENDING_UPLOAD:
            offset = max(log.remote.end_offset, log.log_start_offset)
        if not 0 <= offset < _get_max_offset(partition, request):
            return NOT_FOUND
    return -1, offset, log.epoch_for_offset(offset)
