"""A minimal consumer for the tools: fetching, group membership (KIP-848) and offset commits.

Without a group, the consumer reads either one given partition or all partitions of its topics, including partitions
created later. With a group, it reads its assigned partitions and commits the processed offsets before each heartbeat
and on close.

The modules for groups are imported only if they are needed, because they take a tenth of a short command's time.

Fetch sessions are not used. Control batches are never returned, nor are aborted records under read_committed.
"""

from __future__ import annotations

import base64
import heapq
import os
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice, repeat
from operator import itemgetter
from typing import Any, NamedTuple, Protocol

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import (
    BrokerConnectionError,
    ClientError,
    ResponseError,
    is_retriable,
    raise_for_error,
)
from odradek.broker.client.offsets import list_offsets
from odradek.broker.client.requests import MAX_FETCH_VERSION, READ_COMMITTED, READ_UNCOMMITTED, build_fetch, parse_fetch
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, has_valid_crc, iter_batches
from odradek.protocol.records.compression import decompress
from odradek.protocol.records.control import AbortedBatchTracker
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.record import MAX_INT32, Record
from odradek.protocol.records.view import Headers, RecordFields, RecordView, view_records

MAX_PARTITION_FETCH_BYTES = 1 << 20
"""Kafka's default for `max.partition.fetch.bytes`. The broker still returns a first batch that is larger."""

UNASSIGNED_HEARTBEAT_INTERVAL_S = 0.5
"""Maximum heartbeat interval while the member has no partitions.

The coordinator may compute the assignment some time after the join, and only a heartbeat response can deliver it.
"""
JOIN_GROUP_MEMBER_EPOCH = 0
LEAVE_GROUP_MEMBER_EPOCH = -1
REBALANCE_TIMEOUT_MS = 45_000
"""Maximum time this member may take to acknowledge a partition revocation."""
FENCED_ERRORS = (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH)

PartitionsByTopicId = dict[bytes, list[int]]
RangePredicate = Callable[[bytes, int, int], bool]
"""Called with a buffer, and the start and end of one or more encoded records in it."""
RECORDS_PER_RANGE = 32


FETCH_MAX_WAIT_S = 0.5
"""Kept short so that fetches do not delay heartbeats."""
ERROR_BACKOFF_S = 0.1
METADATA_REFRESH_INTERVAL_S = 5.0
"""Interval between checks for new topics and partitions."""
STALE_COMMIT_ERRORS = (ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH)
"""Commit errors that mean the group has rebalanced. They are ignored, so records may be consumed twice."""


class ConsumerBatch(NamedTuple):
    """Valid records of one partition, in order. Their fields are decoded on request, for all records together.

    Attributes:
        batch_headers: The header of each record's batch. All have the same timestamp type and leader epoch.
    """

    partition: TopicPartition
    views: list[RecordView]
    batch_headers: list[BatchHeader]

    def select(self, select_from: Callable[[list[Any]], list[Any]]) -> ConsumerBatch:
        """Return some of the records, given a function that selects them from a list."""
        return ConsumerBatch(self.partition, select_from(self.views), select_from(self.batch_headers))

    def get_offset(self, index: int) -> int:
        """Return the offset of one record."""
        return self.batch_headers[index].base_offset + self.views[index].offset_delta

    def list_fields(self) -> list[RecordFields]:
        """Decode each record completely."""
        return list(map(RecordView.fields, self.views, self.batch_headers))

    def list_data(self, field: str) -> list[bytes | None]:
        """Return the "key" or "value" of each record."""
        return list(map(getattr(RecordView, field), self.views))

    def list_headers(self) -> list[Headers]:
        """Return the headers of each record."""
        return list(map(RecordView.headers, self.views))


class CompletedFetch(NamedTuple):
    """The result of fetching one partition: records and the next fetch offset, or an error code.

    Attributes:
        batches: Empty unless records were fetched. A batch has no records if none of them was wanted.
        has_more: Whether the partition has more records to read after `next_offset`.
    """

    partition: TopicPartition
    batches: list[ConsumerBatch]
    next_offset: int
    error_code: int
    has_more: bool = False

    @property
    def records(self) -> list[Record]:
        """The records of all batches."""
        return [Record(*fields) for batch in self.batches for fields in batch.list_fields()]

    def before(self, end_offset: int) -> CompletedFetch:
        """Return the part of the result that precedes an offset."""
        if self.next_offset <= end_offset:
            return self
        counts = [bisect_left(range(len(each.views)), end_offset, key=each.get_offset) for each in self.batches]
        batches = [
            batch.select(itemgetter(slice(count)))
            for batch, count in zip(self.batches, counts, strict=True)
            if count or not batch.views
        ]
        return self._replace(batches=batches, next_offset=end_offset)


def fetch(
    client: ClusterClient,
    positions: Mapping[TopicPartition, int],
    *,
    max_wait_ms: int,
    isolation_level: int = READ_UNCOMMITTED,
    is_wanted: RangePredicate | None = None,
) -> list[CompletedFetch]:
    """Send one Fetch request to each partition leader.

    Args:
        positions: Fetch offset by partition.
        max_wait_ms: Maximum time the broker waits for new records.
        isolation_level: READ_UNCOMMITTED or READ_COMMITTED.
        is_wanted: Tests the uncompressed bytes of each batch, and then of each of its records, before they are decoded.

    Returns:
        Per-partition results. Partitions without a leader have LEADER_NOT_AVAILABLE or UNKNOWN_TOPIC_OR_PARTITION.

    Raises:
        BrokerConnectionError: A leader is unreachable.
    """
    pending = _PendingFetch(client, positions, isolation_level)
    pending.send(max_wait_ms)
    pending.receive()
    return pending.parse(is_wanted)


class _PendingFetch:
    """The steps of `fetch`. The client must send no other request between `send` and `receive`."""

    def __init__(self, client: ClusterClient, positions: Mapping[TopicPartition, int], isolation_level: int) -> None:
        self.positions = positions
        self._client = client
        self._isolation_level = isolation_level
        cluster = client.fetch_metadata(sorted({tp.topic for tp in positions}))
        self._by_leader, self._errors = cluster.group_by_leader(positions)
        for error in self._errors.values():
            if error.code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise error
        self._connections = [client.connection(leader) for leader in self._by_leader]
        self._timeout_s = client.config.request_timeout_s
        self._responses: list[Any] = []

    def send(self, max_wait_ms: int) -> None:
        self._timeout_s += max_wait_ms / 1000
        with self._disconnect_on_error():
            for connection, partitions in zip(self._connections, self._by_leader.values(), strict=True):
                request = build_fetch(
                    {tp: self.positions[tp] for tp in partitions},
                    partition_max_bytes=MAX_PARTITION_FETCH_BYTES,
                    max_wait_ms=max_wait_ms,
                    isolation_level=self._isolation_level,
                )
                connection.send(request, max_version=MAX_FETCH_VERSION)

    def receive(self) -> None:
        with self._disconnect_on_error():
            self._responses = [connection.receive(timeout_s=self._timeout_s) for connection in self._connections]

    def parse(self, is_wanted: RangePredicate | None) -> list[CompletedFetch]:
        positions = self.positions
        results = [CompletedFetch(tp, [], positions[tp], error.code) for tp, error in self._errors.items()]
        for connection, response in zip(self._connections, self._responses, strict=True):
            for tp, data in parse_fetch(response).items():
                if tp not in positions:
                    raise ClientError(f"{connection.address} returned unrequested partition {tp}")
                results.append(_parse_partition_data(tp, data, positions[tp], self._isolation_level, is_wanted))
        return results

    @contextmanager
    def _disconnect_on_error(self) -> Iterator[None]:
        try:
            yield
        except ClientError:
            for leader in self._by_leader:  # the healthy connections may have unread responses
                self._client.disconnect(leader)
            raise


def _parse_partition_data(
    partition: TopicPartition,
    partition_data: Any,
    fetch_offset: int,
    isolation_level: int,
    is_wanted: RangePredicate | None,
) -> CompletedFetch:
    if partition_data.error_code or not partition_data.records:
        return CompletedFetch(partition, [], fetch_offset, partition_data.error_code)
    aborted = partition_data.aborted_transactions if isolation_level == READ_COMMITTED else None
    tracker = AbortedBatchTracker((txn.producer_id, txn.first_offset) for txn in aborted or ())
    buffer = bytes(partition_data.records)
    batches: list[ConsumerBatch] = []
    next_offset, last_metadata = fetch_offset, None
    try:
        for position, header in iter_batches(buffer):
            if not has_valid_crc(buffer, position, header):
                raise RecordsError(f"CRC mismatch in batch at offset {header.base_offset}")
            if not (aborted and tracker.is_aborted(buffer, position, header)) and not header.is_control:
                views = _view_batch(buffer, position, header, is_wanted)
                if header.base_offset < fetch_offset:
                    views = [view for view in views if header.base_offset + view.offset_delta >= fetch_offset]
                if views or (is_wanted and header.record_count):
                    if (metadata := (header.timestamp_type, header.partition_leader_epoch)) != last_metadata:
                        batches.append(ConsumerBatch(partition, [], []))
                        last_metadata = metadata
                    batches[-1].views.extend(views)
                    batches[-1].batch_headers.extend(repeat(header, len(views)))
            next_offset = max(next_offset, header.next_offset)
    except RecordsError as error:
        if not batches:  # otherwise the next fetch starts at this batch and reports it
            advice = "If `odradek status` shows no damage, restart the broker, which then checks its segments."
            raise ClientError(f"{partition} cannot be read at offset {next_offset}: {error}. {advice}") from error
    end_offset = (
        partition_data.last_stable_offset if isolation_level == READ_COMMITTED else partition_data.high_watermark
    )
    return CompletedFetch(partition, batches, next_offset, 0, next_offset < end_offset)


def _view_batch(data: bytes, position: int, header: BatchHeader, is_wanted: RangePredicate | None) -> list[RecordView]:
    """Return the wanted records of a batch, or raise RecordsError."""
    start, end = position + HEADER_SIZE, position + header.size_bytes
    if header.codec:
        data = decompress(header.codec, memoryview(data)[start:end], max_size=MAX_INT32)
        start, end = 0, len(data)
    if is_wanted and not is_wanted(data, start, end):
        return []
    views = list(view_records(data, header.record_count, start, end))
    if is_wanted:
        ranges = (views[index : index + RECORDS_PER_RANGE] for index in range(0, len(views), RECORDS_PER_RANGE))
        wanted = (each for each in ranges if is_wanted(data, each[0].start, each[-1].end))
        views = [view for each in wanted for view in each if is_wanted(data, view.start, view.end)]
    deque(map(RecordView.headers, views, repeat(True)), maxlen=0)  # only validates them
    return views


def _build_loss_error(partition: TopicPartition, offset: int) -> ResponseError:
    advice = "`odradek status` shows the lost offsets, and the command that lets consumers skip them."
    message = f"{partition} cannot be read at offset {offset}: its records are lost or corrupt. {advice}"
    return ResponseError(ErrorCode.CORRUPT_MESSAGE, message)


class MembershipManager:
    """Maintains membership in a consumer group through heartbeats (KIP-848).

    If a heartbeat response revokes partitions, the next heartbeat gives them up. The caller must commit their offsets
    before sending that next heartbeat.
    """

    def __init__(self, client: ClusterClient, group_id: str, *, topic: str | None, regex: str | None) -> None:

        self.group_id = group_id
        self.member_id = base64.urlsafe_b64encode(os.urandom(16)).decode().rstrip("=")  # noqa: TID251 - only the tools use this
        self._client = client
        self._topic = topic
        self._regex = regex
        # Updated by heartbeat().
        self.member_epoch = JOIN_GROUP_MEMBER_EPOCH
        self.assigned_partitions: list[TopicPartition] = []
        self._assignment: PartitionsByTopicId = {}  # the same partitions, by topic id
        self._needs_ack = True  # the coordinator is waiting for an assignment change to be acknowledged
        self._next_heartbeat_s = 0.0

    def is_heartbeat_due(self) -> bool:
        """Return whether a heartbeat should be sent now."""
        return self._needs_ack or self._client.config.now_s() >= self._next_heartbeat_s

    def heartbeat(self) -> bool:
        """Send a heartbeat, which acknowledges any earlier revocation, and apply the new assignment.

        Returns:
            Whether the assignment changed.

        Raises:
            ResponseError: The coordinator rejected the heartbeat.
            BrokerConnectionError: The coordinator is unreachable.
        """
        previous_assignment = self._assignment
        response = self._send_heartbeat(self.member_epoch)
        if response.error_code in FENCED_ERRORS:
            self._assignment, self.assigned_partitions = {}, []  # fenced: drop the assignment and rejoin
            response = self._send_heartbeat(JOIN_GROUP_MEMBER_EPOCH)
        raise_for_error(response.error_code, response.error_message)
        self.member_epoch = response.member_epoch
        if response.assignment is not None:
            self._assignment = {
                topic.topic_id: list(topic.partitions) for topic in response.assignment.topic_partitions
            }
            self.assigned_partitions = self._resolve_topic_names(self._assignment)
        interval_s = response.heartbeat_interval_ms / 1000
        self._next_heartbeat_s = self._client.config.now_s() + (
            interval_s if self._assignment else min(interval_s, UNASSIGNED_HEARTBEAT_INTERVAL_S)
        )
        self._needs_ack = self._assignment != previous_assignment
        return self._needs_ack

    def leave(self) -> None:
        """Leave the group. If the coordinator is unreachable, the session expires instead."""
        if self.member_epoch > JOIN_GROUP_MEMBER_EPOCH:
            with suppress(BrokerConnectionError):
                self._send_heartbeat(LEAVE_GROUP_MEMBER_EPOCH)

    def _send_heartbeat(self, epoch: int) -> Any:
        from odradek.protocol.messages.consumer_group_heartbeat import (
            ConsumerGroupHeartbeatRequest,
            RequestTopicPartitions,
        )
        from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE

        is_joining, is_leaving = epoch == JOIN_GROUP_MEMBER_EPOCH, epoch == LEAVE_GROUP_MEMBER_EPOCH
        owned_partitions = [
            RequestTopicPartitions(topic_id=topic_id, partitions=indexes)
            for topic_id, indexes in self._assignment.items()
        ]
        request = ConsumerGroupHeartbeatRequest(
            group_id=self.group_id,
            member_id=self.member_id,
            member_epoch=epoch,
            rebalance_timeout_ms=REBALANCE_TIMEOUT_MS if is_joining else -1,
            subscribed_topic_names=([] if self._topic is None else [self._topic]) if is_joining else None,
            subscribed_topic_regex=self._regex if is_joining else None,
            topic_partitions=None if is_leaving else owned_partitions,
        )
        return self._client.request_from_coordinator(GROUP_KEY_TYPE, self.group_id, request)

    def _resolve_topic_names(self, partitions: PartitionsByTopicId) -> list[TopicPartition]:
        """Resolve topic ids to names, omitting deleted topics."""
        if not partitions:
            return []
        names = {topic.topic_id: name for name, topic in self._client.fetch_metadata().topics.items()}
        return sorted(
            TopicPartition(names[topic_id], index)
            for topic_id, indexes in partitions.items()
            if topic_id in names
            for index in indexes
        )


class PartitionSource(Protocol):
    """Supplies the partitions to consume when there is no group."""

    def poll_assignment(self) -> list[TopicPartition] | None:
        """Return the partitions to consume, or None to keep the current assignment."""
        ...


class ManualAssignment:
    """A fixed assignment of a single partition."""

    def __init__(self, partition: TopicPartition) -> None:
        self._partition: TopicPartition | None = partition

    def poll_assignment(self) -> list[TopicPartition] | None:
        """Return the partition on the first call and None afterwards."""
        partition, self._partition = self._partition, None
        return None if partition is None else [partition]


class TopicSubscription:
    """All partitions of one topic, or of all non-internal topics that match a filter.

    Args:
        topic: Topic name, or None to use `topic_filter`.
    """

    def __init__(self, client: ClusterClient, topic: str | None, topic_filter: Callable[[str], bool]) -> None:
        self._client = client
        self._topic = topic
        self._topic_filter = topic_filter
        self._next_refresh_s = 0.0

    def poll_assignment(self) -> list[TopicPartition] | None:
        """Return the matching partitions, or None if no metadata refresh is due yet. May auto-create the topic."""
        now_s = self._client.config.now_s()
        if now_s < self._next_refresh_s:
            return None
        self._next_refresh_s = now_s + METADATA_REFRESH_INTERVAL_S
        cluster = self._client.fetch_metadata(None if self._topic is None else [self._topic], allow_auto_create=True)
        if self._topic is not None and (denial := cluster.authorization_error(self._topic)) is not None:
            raise denial
        matched = [
            partition
            for name, topic in cluster.topics.items()
            if self._topic is not None or (not topic.is_internal and self._topic_filter(name))
            for partition in cluster.partitions_for_topic(name)
        ]
        if self._topic is not None and not matched:
            self._next_refresh_s = now_s  # the topic may be created at any moment
        return matched


class StartPosition(NamedTuple):
    """Where to start in a partition that has no committed offset.

    Attributes:
        reset_strategy: EARLIEST or LATEST. Used if `offset` is None, and whenever the fetch offset is out of range.
        offset: An explicit offset to start at, or None. A shorter partition is read from its end.
        timestamp_ms: Start at the first record with this or a later timestamp.
        last_per_partition: Start this many records before the end of each partition.
        last_total: Of those records, start with only this many of the newest.
    """

    reset_strategy: int = LATEST
    offset: int | None = None
    timestamp_ms: int | None = None
    last_per_partition: int | None = None
    last_total: int | None = None


class SimpleConsumer:
    """Consumes records, optionally as a group member. Not thread-safe.

    Args:
        partition_source: Partitions to consume if `membership` is None.
        start_position: Position for partitions without a committed offset.
        isolation_level: READ_UNCOMMITTED or READ_COMMITTED.
        membership: Group membership, or None to consume without a group.
        auto_commit: Whether to commit processed offsets. Ignored without a group.
        stop_at_end: Whether to read each partition only up to the end offset that it had when it was assigned.
        on_disconnect: Called with each connection error that will be retried.
        prefetches: Whether to request the next records while the caller processes a result. The caller must then not
            use the client for other requests.
    """

    def __init__(
        self,
        client: ClusterClient,
        partition_source: PartitionSource,
        start_position: StartPosition,
        *,
        isolation_level: int = READ_UNCOMMITTED,
        membership: MembershipManager | None = None,
        auto_commit: bool = True,
        stop_at_end: bool = False,
        on_disconnect: Callable[[BrokerConnectionError], None] = lambda failure: None,
        prefetches: bool = False,
    ) -> None:

        self._client = client
        self._on_disconnect = on_disconnect
        self._partition_source = partition_source
        self._start_position = start_position
        self._isolation_level = isolation_level
        self._membership = membership
        self._auto_commit = auto_commit and membership is not None
        self._assigned: list[TopicPartition] = []
        self._positions: dict[TopicPartition, int] = {}  # next offset to fetch
        self._stop_at_end = stop_at_end
        self._end_offsets: dict[TopicPartition, int] = {}  # only with stop_at_end
        self._subscribed: list[TopicPartition] = []  # only with stop_at_end, while a member has no partition
        self.is_surplus_member = False  # only with stop_at_end: the group has no partition for this member
        self._was_connected = False
        self._pending_commits: dict[TopicPartition, int] = {}
        self._prefetches = prefetches
        self._prefetch: _PendingFetch | None = None

    def is_finished(self) -> bool:
        """Return whether `stop_at_end` is set and all records were returned."""
        has_assignment = (
            self._was_connected if self._membership is None else bool(self._assigned) or self.is_surplus_member
        )
        return self._stop_at_end and has_assignment and all(map(self._is_at_end, self._assigned))

    def _is_at_end(self, partition: TopicPartition) -> bool:
        return partition in self._end_offsets and self._positions.get(partition, -1) >= self._end_offsets[partition]

    def poll(self, timeout_s: float, is_wanted: RangePredicate | None = None) -> list[CompletedFetch]:
        """Fetch the next records. See `fetch` for `is_wanted`.

        The caller must have finished processing the previous result. After the first successful poll, connection errors
        are retried instead of raised.

        Returns:
            The results that have batches. May be empty even before the timeout expires.

        Raises:
            ClientError: A non-retriable error occurred, or the initial connection failed.
        """
        prefetched = self._receive_prefetch()
        try:
            self._update_assignment()
            self._initialize_positions()
            results = self._fetch_once(timeout_s, is_wanted, prefetched)
            self._was_connected = True
        except BrokerConnectionError as failure:
            if not self._was_connected:
                raise
            self._on_disconnect(failure)
            self._client.config.sleep(FETCH_MAX_WAIT_S)
            return []
        for partition, batches, next_offset, code, _ in results:
            if code == ErrorCode.CORRUPT_MESSAGE:
                raise _build_loss_error(partition, next_offset)
            if code and code != ErrorCode.OFFSET_OUT_OF_RANGE and not is_retriable(code):
                raise ResponseError(code)
            if not code:
                if not batches and next_offset > self._positions[partition]:
                    self._pending_commits[partition] = next_offset
                self._positions[partition] = next_offset
        polled = [result for result in results if result.batches]
        if not polled and any(result.error_code for result in results):
            self._client.config.sleep(min(timeout_s, ERROR_BACKOFF_S))
        if self._prefetches and any(result.has_more and not self._is_at_end(result.partition) for result in polled):
            self._send_prefetch()
        return polled

    def _get_fetch_positions(self) -> dict[TopicPartition, int]:
        return {tp: offset for tp, offset in self._positions.items() if not self._is_at_end(tp)}

    def _send_prefetch(self) -> None:
        """Request records that exist already. Errors are ignored, because the next poll then fetches again."""
        with suppress(ClientError):
            pending = _PendingFetch(self._client, self._get_fetch_positions(), self._isolation_level)
            pending.send(max_wait_ms=0)
            self._prefetch = pending

    def _receive_prefetch(self) -> _PendingFetch | None:
        """Read the responses to a prefetch, which frees the connections for other requests."""
        pending, self._prefetch = self._prefetch, None
        if pending is not None:
            try:
                pending.receive()
            except ClientError:
                return None
        return pending

    def _fetch_once(
        self, timeout_s: float, is_wanted: RangePredicate | None, prefetched: _PendingFetch | None
    ) -> list[CompletedFetch]:
        """Fetch once and reset any positions that are out of range."""
        positions = self._get_fetch_positions()
        if not positions:
            self._client.config.sleep(min(timeout_s, ERROR_BACKOFF_S))
            return []
        if prefetched is not None and prefetched.positions == positions:
            results = prefetched.parse(is_wanted)
        else:
            results = fetch(
                self._client,
                positions,
                max_wait_ms=int(min(timeout_s, FETCH_MAX_WAIT_S) * 1000),
                isolation_level=self._isolation_level,
                is_wanted=is_wanted,
            )
        out_of_range = [result.partition for result in results if result.error_code == ErrorCode.OFFSET_OUT_OF_RANGE]
        if out_of_range:
            offsets = self._look_up_offsets(out_of_range, self._start_position.reset_strategy)
            beyond_end = [tp for tp in offsets if offsets[tp] < positions[tp] == self._start_position.offset]
            self._seek({tp: offset for tp, offset in offsets.items() if tp not in beyond_end})
            if beyond_end:
                self._seek(self._look_up_offsets(beyond_end, LATEST))
        return [each.before(self._end_offsets[each.partition]) for each in results] if self._stop_at_end else results

    def mark_processed(self, partition: TopicPartition, next_offset: int) -> None:
        """Mark the records before an offset as ready to commit.

        After the last record of a result, pass the result's `next_offset`, which also covers the transaction markers
        and compaction gaps that follow the record.
        """
        self._pending_commits[partition] = next_offset

    def commit(self) -> None:
        """Commit the processed offsets.

        Raises:
            ClientError: The commit failed with an error that is not in STALE_COMMIT_ERRORS.
        """
        offsets, self._pending_commits = self._pending_commits, {}
        member = self._membership
        if member is None or not self._auto_commit or not offsets:
            return
        from odradek.broker.client.groups import commit_offsets

        self._receive_prefetch()
        try:
            commit_offsets(
                self._client, member.group_id, offsets, member_id=member.member_id, member_epoch=member.member_epoch
            )
        except ResponseError as error:
            if error.code not in STALE_COMMIT_ERRORS:
                raise

    def close(self) -> None:
        """Commit the processed offsets and leave the group.

        Raises:
            ClientError: The commit failed.
        """
        try:
            self.commit()
        finally:
            if self._membership is not None:
                self._receive_prefetch()
                self._membership.leave()

    # --- assignment

    def _update_assignment(self) -> None:
        member = self._membership
        if member is None:
            partitions = self._partition_source.poll_assignment()
            if partitions is not None:
                self._assign(partitions)
        elif member.is_heartbeat_due():
            self.commit()  # before the heartbeat, which may revoke partitions
            if member.heartbeat():
                self._assign(member.assigned_partitions)
            elif self._stop_at_end and not self._assigned:
                self.is_surplus_member = self._others_own_all_partitions(member)

    def _others_own_all_partitions(self, member: MembershipManager) -> bool:
        """Return whether an empty assignment is final. A heartbeat does not reveal pending partitions."""
        from odradek.broker.client.groups import describe_group

        self._subscribed = self._partition_source.poll_assignment() or self._subscribed
        group = describe_group(self._client, member.group_id)
        owned = {tp for other in group.members if other.member_id != member.member_id for tp in other.partitions}
        return group.state == "Stable" and owned.issuperset(self._subscribed)

    def _assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Replace the assignment and drop the positions of revoked partitions."""
        self._assigned = list(partitions)
        self._positions = {tp: self._positions[tp] for tp in self._assigned if tp in self._positions}

    def _initialize_positions(self) -> None:
        """Start new partitions at the committed offset or the start position. The next poll retries failed lookups."""
        added = [tp for tp in self._assigned if tp not in self._positions]
        if not added:
            return
        if self._stop_at_end:
            self._end_offsets |= self._look_up_offsets(added, LATEST)
            added = [tp for tp in added if tp in self._end_offsets]
        if self._membership is not None:
            from odradek.broker.client.groups import fetch_committed_offsets

            committed = fetch_committed_offsets(self._client, self._membership.group_id)
            self._positions.update((tp, committed[tp].offset) for tp in added if tp in committed)
        self._seek(self._find_start_offsets([tp for tp in added if tp not in self._positions]))

    def _find_start_offsets(self, partitions: list[TopicPartition]) -> dict[TopicPartition, int]:
        start = self._start_position
        if start.offset is not None:
            return dict.fromkeys(partitions, start.offset)
        if start.timestamp_ms is not None:
            ends = self._look_up_offsets(partitions, LATEST)
            found = self._look_up_offsets(list(ends), start.timestamp_ms)
            return {tp: ends[tp] if offset < 0 else offset for tp, offset in found.items()}
        if start.last_per_partition is not None:
            ends = self._look_up_offsets(partitions, LATEST) | self._end_offsets
            firsts = self._look_up_offsets([tp for tp in partitions if tp in ends], EARLIEST)
            tails = [self._scan_tail(tp, firsts[tp], ends[tp], start.last_per_partition) for tp in firsts]
            newest = islice(heapq.merge(*tails, reverse=True), start.last_total)
            return {tp: ends[tp] for tp in firsts} | {tp: offset for _, offset, tp in newest}
        return self._look_up_offsets(partitions, start.reset_strategy)

    def _scan_tail(
        self, partition: TopicPartition, first_offset: int, end_offset: int, count: int
    ) -> list[tuple[int, int, TopicPartition]]:
        """Return the timestamp, offset and partition of the last `count` records, last record first.

        Compaction and transactions leave offsets without a record, so this reads backwards in growing steps.
        """
        tail: list[tuple[int, int, TopicPartition]] = []
        step = count
        while len(tail) < count and end_offset > first_offset:
            offset = start_offset = max(first_offset, end_offset - step)
            found: deque[tuple[int, int, TopicPartition]] = deque(maxlen=count - len(tail))
            backoff = self._client.new_backoff()
            while offset < end_offset:
                [result] = fetch(
                    self._client, {partition: offset}, max_wait_ms=500, isolation_level=self._isolation_level
                )
                if result.error_code == ErrorCode.CORRUPT_MESSAGE:
                    raise _build_loss_error(partition, offset)
                if result.next_offset == offset:
                    code = result.error_code or ErrorCode.REQUEST_TIMED_OUT
                    if not is_retriable(code) or not backoff.can_retry():
                        raise ResponseError(code)
                    backoff.sleep()
                found += ((each.timestamp, each.offset, partition) for each in result.before(end_offset).records)
                offset = result.next_offset
            tail += reversed(found)
            end_offset, step = start_offset, step * 4
        return tail

    def _seek(self, positions: dict[TopicPartition, int]) -> None:
        """Set the fetch positions and queue them for commit.

        The positions are committed even if no record is consumed. Otherwise the partition's next owner would find no
        committed offset, could start at the log end, and would skip the records produced in the meantime.
        """
        self._positions.update(positions)
        self._pending_commits.update(positions)

    def _look_up_offsets(self, partitions: list[TopicPartition], timestamp: int) -> dict[TopicPartition, int]:
        """Look up offsets by timestamp, omitting partitions with retriable errors such as no leader."""
        offsets = {}
        for partition, (error, offset) in list_offsets(
            self._client, partitions, timestamp, isolation_level=self._isolation_level, wait_if_offline=False
        ).items():
            if error is not None and not is_retriable(error.code):
                raise error
            if offset is not None and error is None:
                offsets[partition] = offset
        return offsets


def parse_reset_strategy(name: str) -> int:
    """Parse an offset reset strategy and return the ListOffsets timestamp EARLIEST or LATEST.

    Args:
        name: Value of `auto.offset.reset`.

    Raises:
        ClientError: The name is neither "earliest" nor "latest".
    """
    if name not in ("earliest", "latest"):
        raise ClientError(f"Invalid value {name[:80]} for configuration auto.offset.reset: expected earliest or latest")
    return EARLIEST if name == "earliest" else LATEST
