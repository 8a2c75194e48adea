"""Handlers for ListOffsets (key 2, versions 1 to 11) and OffsetForLeaderEpoch (key 23, versions 2 to 4).

- ListOffsets v2 adds the isolation level and v4 leader epochs. v6 is flexible. v7 adds MAX_TIMESTAMP, v8
  EARLIEST_LOCAL, v9 LATEST_TIERED, v10 a timeout and v11 EARLIEST_PENDING_UPLOAD.
- On a tiered topic, timestamp lookups search the remote tier and then the local log, several partitions at a time. A
  partition whose search exceeds the request's timeout gets REQUEST_TIMED_OUT. MAX_TIMESTAMP covers both tiers, whereas
  Kafka considers only local segments. On other topics, LATEST_TIERED and EARLIEST_PENDING_UPLOAD find nothing.
- A consumer's timestamp and MAX_TIMESTAMP lookups return only offsets below the high watermark, or below the last
  stable offset with read_committed. If nothing matches, the result is offset -1 with no error.
- If lost offsets directly precede the result of a timestamp lookup, the first of them is returned instead.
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
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.fetch.timestamps import MAX_CONCURRENT_REMOTE_SEARCHES, TimestampSearcher, needs_remote_search
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, wait_for_high_watermarks, wait_until_visible
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, gather_inline, then
from odradek.broker.security.acl import CLUSTER_ACTION, TOPIC_DESCRIBE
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
    OffsetForLeaderTopicResult,
)
from odradek.storage.errors import LogClosed, RemoteStorageError, StorageFailure

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

MIN_VERSION_BY_SPECIAL_TIMESTAMP: Final = {
    LATEST: 1,
    EARLIEST: 1,
    MAX_TIMESTAMP: 7,
    EARLIEST_LOCAL: 8,
    LATEST_TIERED: 9,
    EARLIEST_PENDING_UPLOAD: 11,
}
"""The request version that introduced each special timestamp."""

DEFAULT_TIMEOUT_MS: Final = 30_000
"""Timeout for a request that specifies none. Versions before v10 have no timeout field.

With tiered storage, remote.list.offsets.request.timeout.ms applies instead.
"""

MAX_SEARCH_ATTEMPTS: Final = 4
"""Maximum number of times that one timestamp search is run.

A search is repeated if the log is compacted, truncated or moved to another log directory during the search. The log
cleaner replaces a segment in several steps, so a single replacement can cause two retries.
"""

OffsetLookupResult = tuple[int, int, int]
"""(timestamp, offset, leader epoch)"""
NOT_FOUND: OffsetLookupResult = (-1, -1, -1)

_PendingLookup = tuple[str, ListOffsetsPartition, ListOffsetsPartitionResponse]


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
        self._searcher = TimestampSearcher(executors, remote_reader)

    def list_offsets(self, request: ListOffsetsRequest, context: RequestContext) -> MaybeAwaitable[ListOffsetsResponse]:
        """Find offsets by timestamp. Only searches, and partitions that are not open, may have to wait."""
        duplicates = _find_duplicates(request)
        pending: list[_PendingLookup] = []
        topics = []
        for topic in request.topics:
            rows = []
            is_authorized = context.is_authorized(TOPIC_DESCRIBE, topic.name)
            for entry in topic.partitions:
                key, timestamp = (topic.name, entry.partition_index), entry.timestamp
                partition = self._partitions.find(key)
                row = ListOffsetsPartitionResponse(entry.partition_index)
                if not is_authorized:
                    row.error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                elif key in duplicates:
                    row.error_code = ErrorCode.INVALID_REQUEST
                elif timestamp < 0 and MIN_VERSION_BY_SPECIAL_TIMESTAMP.get(timestamp, 99) > context.api_version:
                    row.error_code = ErrorCode.UNSUPPORTED_VERSION
                elif partition is None or not _is_in_memory(partition, timestamp):
                    pending.append((topic.name, entry, row))
                else:
                    try:
                        partition.ensure_leader(entry.current_leader_epoch)
                        self._set_result(row, _get_special_offset(partition, timestamp, request))
                    except Exception as failure:
                        row.error_code = self._handle_error(failure, context)
                rows.append(row)
            topics.append(ListOffsetsTopicResponse(topic.name, rows))
        response = ListOffsetsResponse(topics=topics)
        return self._complete(response, pending, request, context) if pending else response

    def _set_result(self, row: ListOffsetsPartitionResponse, result: OffsetLookupResult) -> None:
        self._partitions.ensure_lease()
        row.timestamp, row.offset, row.leader_epoch = result

    async def _complete(
        self,
        response: ListOffsetsResponse,
        pending: list[_PendingLookup],
        request: ListOffsetsRequest,
        context: RequestContext,
    ) -> ListOffsetsResponse:
        """Run the lookups that may wait: the local ones in sequence, and then the remote ones concurrently."""
        timeout_ms, reader = request.timeout_ms, self._remote_reader
        if timeout_ms <= 0:
            timeout_ms = DEFAULT_TIMEOUT_MS if reader is None else reader.config().list_offsets_timeout_ms
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        keys = [(topic, entry.partition_index) for topic, entry, _ in pending]
        await self._partitions.hosting.wait_until_open(keys, timeout_ms)
        await wait_until_visible(map(self._partitions.find, keys))
        local: list[_PendingLookup] = []
        remote: list[_PendingLookup] = []
        for topic, entry, row in pending:
            partition = self._partitions.find((topic, entry.partition_index))
            (remote if needs_remote_search(partition, entry.timestamp) else local).append((topic, entry, row))
        look_up = partial(self._look_up, request, context, deadline)
        await look_up(local)
        if remote:  # the workers share one iterator, so a slow search delays no other
            await gather_inline(map(look_up, [iter(remote)] * MAX_CONCURRENT_REMOTE_SEARCHES))
        return response

    async def _look_up(
        self, request: ListOffsetsRequest, context: RequestContext, deadline: float, lookups: Iterable[_PendingLookup]
    ) -> None:
        async for topic, entry, row in sliced(lookups):
            try:
                result = await self._find_offset(topic, entry, request, deadline, context.tenant)
                self._set_result(row, result)
            except Exception as failure:
                row.error_code = self._handle_error(failure, context)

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
                    result = await self._searcher.find_max_timestamp(partition, deadline, tenant)
                    if result is not None:  # in a busy partition, the latest record is rarely durable yet
                        await wait_for_high_watermarks({partition: result.offset + 1})
                        max_offset = _get_max_offset(partition, request)
                else:
                    result = await self._searcher.find_by_timestamp(
                        partition, entry.timestamp, max_offset, deadline, tenant
                    )
            except LogClosed:
                continue  # a segment was renamed, replaced or deleted during the search
            if partition.is_leader and not partition.is_deleted:
                found = result if result is not None and result[1] < max_offset else NOT_FOUND
                # Lost records just before the result may have matched, so the consumer must get their error.
                for lost in reversed(partition.log.lost_offsets()) if entry.timestamp >= 0 else ():
                    if lost.start < (max_offset if found == NOT_FOUND else found[1]) <= lost.stop:
                        found = entry.timestamp, lost.start, partition.log.epoch_for_offset(lost.start)
                return found
        raise LogClosed(f"{topic}-{entry.partition_index} was modified during every search attempt")

    def _handle_error(self, failure: Exception, context: RequestContext) -> ErrorCode:
        if isinstance(failure, StorageFailure):
            self._partitions.handle_storage_failure(failure)
        return to_error_code(failure, context)

    def offset_for_leader_epoch(
        self, request: OffsetForLeaderEpochRequest, context: RequestContext
    ) -> MaybeAwaitable[OffsetForLeaderEpochResponse]:
        """Return the end offset of each requested leader epoch. Consumers use it to detect truncation."""
        is_broker = context.is_authorized(CLUSTER_ACTION, audit=False)
        missing = [
            (topic.topic, entry.partition)
            for topic in request.topics
            if is_broker or context.is_authorized(TOPIC_DESCRIBE, topic.topic, audit=False)
            for entry in topic.partitions
            if self._partitions.find((topic.topic, entry.partition)) is None
        ]
        opened = self._partitions.hosting.wait_until_open(missing, 0) if missing else None
        return then(opened, lambda _: self._describe_epochs(request, context, is_broker))

    def _describe_epochs(
        self, request: OffsetForLeaderEpochRequest, context: RequestContext, is_broker: bool
    ) -> OffsetForLeaderEpochResponse:
        topics = []
        for topic in request.topics:
            if is_broker or context.is_authorized(TOPIC_DESCRIBE, topic.topic):
                rows = [self._get_epoch_end_offset(topic.topic, entry, context) for entry in topic.partitions]
            else:
                code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
                rows = [EpochEndOffset(partition=entry.partition, error_code=code) for entry in topic.partitions]
            topics.append(OffsetForLeaderTopicResult(topic=topic.topic, partitions=rows))
        return OffsetForLeaderEpochResponse(topics=topics)

    def _get_epoch_end_offset(
        self, topic: str, requested: OffsetForLeaderPartition, context: RequestContext
    ) -> EpochEndOffset:
        try:
            partition = self._partitions.get(topic, requested.partition)
            partition.ensure_leader(requested.current_leader_epoch)
            self._partitions.ensure_lease()
            log, epoch = partition.log, requested.leader_epoch
            # A copied group offset can have an epoch of the source in which nothing was written.
            is_ahead = bool(log.config.mirror_name) and log.latest_epoch < epoch <= partition.leader_epoch
            epoch, end_offset = (epoch, log.log_end_offset) if is_ahead else log.end_offset_for_epoch(epoch)
            return EpochEndOffset(partition=requested.partition, leader_epoch=epoch, end_offset=end_offset)
        except Exception as failure:
            return EpochEndOffset(partition=requested.partition, error_code=self._handle_error(failure, context))


def _find_duplicates(request: ListOffsetsRequest) -> set[tuple[str, int]]:
    seen: set[tuple[str, int]] = set()
    duplicates: set[tuple[str, int]] = set()
    for topic in request.topics:
        for entry in topic.partitions:
            key = topic.name, entry.partition_index
            (duplicates if key in seen else seen).add(key)
    return duplicates


def _is_in_memory(partition: Partition, timestamp: int) -> bool:
    """Return whether a lookup needs neither a search nor a wait for the delivery watermark or the journal."""
    if timestamp == LATEST:
        log = partition.log
        return log.delivery is None and log.high_watermark >= partition.acknowledgement.unawaited_end_offset
    return timestamp < 0 and timestamp != MAX_TIMESTAMP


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
