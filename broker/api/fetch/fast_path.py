"""The Fetch fast path, which serves common requests without creating message objects or asyncio tasks.

It handles steady-state consumer traffic: incremental or sessionless requests whose partitions are all readable. A
request falls back to the general path in `FetchApi` if it causes an error, needs a log divergence check, creates a
session or comes from a client with a quota. The general path then processes the request from the start. A delayed fetch
can also fall back when it is woken. Both paths return the same response for the same log state.

A region is a byte range of a log segment that is sent without being parsed. The segment file stays open until the
region is released.

On a topic with delivery.mode=scheduled, a batch is hidden from consumers until its timestamp has passed, at which point
the batch is "due".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from odradek.broker.api.fetch.sessions import (
    FINAL_EPOCH,
    NO_SESSION_ID,
    CachedPartition,
    FetchContext,
    FetchPartitionKey,
    FetchSession,
    FetchSessionCache,
    build_cached_partitions,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import FALLBACK, RequestContext
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import READ_COMMITTED, Partition
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.fast.fetch import FastFetchRequest, FastFetchResult, decode_fetch_request, encode_fetch_response
from odradek.protocol.headers import decode_request_header
from odradek.protocol.messages.fetch import FetchRequest, FetchResponse
from odradek.storage.delivery.watermark import ScanBudget
from odradek.storage.segment.region import Region

MIN_FETCH_VERSION = 4
MAX_FETCH_VERSION = 18

ParsedFetch = tuple[int, int, str, FastFetchRequest, bytes]
"""(version, correlation id, client id, parsed request, raw body)"""
GeneralPathFetch = Callable[[FetchRequest, FetchContext, RequestContext], FetchResponse]


class _FallbackRequired(Exception):
    """A partition must be handled by the general path."""


def parse_fast_fetch(frame: memoryview) -> ParsedFetch | None:
    """Parse a Fetch frame, or return None if the request needs the general path."""
    data = bytes(frame)
    try:
        api_key, version, correlation_id, client_id, position = decode_request_header(data)
    except ProtocolError:
        return None
    if api_key != ApiKey.FETCH or not MIN_FETCH_VERSION <= version <= MAX_FETCH_VERSION:
        return None
    body = data[position:]
    fetch_request = decode_fetch_request(body, 0, version)
    return (version, correlation_id, client_id or "", fetch_request, body) if fetch_request is not None else None


class FetchFastPath:
    """Serves Fetch requests that qualify for the fast path."""

    def __init__(
        self,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        sessions: FetchSessionCache,
        max_bytes: int,
        purgatory: Purgatory,
        fetch_on_general_path: GeneralPathFetch,
    ) -> None:
        self._partitions = partitions
        self._image = image
        self._sessions = sessions
        self._max_bytes = max_bytes
        self.fetch_on_general_path = fetch_on_general_path
        self._purgatory = purgatory
        self._is_stopping = False

    def stop(self) -> None:
        """Stop delaying new fetches."""
        self._is_stopping = True

    def serve(self, parsed: ParsedFetch, context: RequestContext) -> list[Any] | DelayedFetch | object:
        """Serve a Fetch on the fast path.

        Returns:
            Response buffers, a DelayedFetch, or FALLBACK if the general path must handle the request. FALLBACK may be
            returned after the session's partitions were updated. That is safe, because the update is idempotent and the
            session epoch has not been incremented yet.
        """
        fetch_request = parsed[3]
        if context.request_quotas is not None:
            return FALLBACK
        session: FetchSession | None = None
        if fetch_request.session_epoch > 0:
            session = self._sessions.find(fetch_request.session_id, fetch_request.session_epoch, context.api_version)
            if session is None or (fetch_request.forgotten and _forgets_and_fetches_same_partition(fetch_request)):
                return FALLBACK
            session.update(fetch_request.topics, fetch_request.forgotten)
            requested_partitions = session.partitions
        elif fetch_request.session_epoch == FINAL_EPOCH and fetch_request.session_id == NO_SESSION_ID:
            requested_partitions = build_cached_partitions(fetch_request.topics)
        else:
            return FALLBACK
        if not requested_partitions:
            return FALLBACK
        reader = _FastFetchReader(
            fetch_request, requested_partitions.values(), min(fetch_request.max_bytes, self._max_bytes)
        )
        try:
            for position, cached_partition in enumerate(reader.requested_partitions):
                reader.partitions.append(self.get_partition(cached_partition))
                reader.read(position)
        except Exception:
            reader.release()
            return FALLBACK
        if session is not None:
            self._sessions.advance_epoch(session)
        if reader.bytes_read >= reader.min_bytes or fetch_request.max_wait_ms <= 0 or self._is_stopping:
            return reader.build_response(session, context)
        fetch_context = FetchContext(
            ErrorCode.NONE, requested_partitions, session, False, session.epoch if session is not None else 0
        )
        delayed_fetch = DelayedFetch(self, self._purgatory, reader, fetch_context, context, parsed[4])
        self._purgatory.add(delayed_fetch, fetch_request.max_wait_ms)
        return delayed_fetch

    def get_partition(self, requested: CachedPartition) -> Partition:
        """Return a locally hosted partition, or raise _FallbackRequired."""
        name_or_id, partition_index = requested.key
        if isinstance(name_or_id, str):
            partition = self._partitions.find((name_or_id, partition_index))
        else:
            topic_image = self._image().topics_by_id.get(name_or_id)
            if topic_image is None:
                raise _FallbackRequired
            partition = self._partitions.find((topic_image.name, partition_index))
            if partition is not None and partition.topic_id != name_or_id:
                raise _FallbackRequired
        if partition is None:
            raise _FallbackRequired
        return partition


def _forgets_and_fetches_same_partition(fetch_request: FastFetchRequest) -> bool:
    """Return True if a request both forgets and fetches a partition, which real clients never do."""
    requested_keys = {
        (topic, params[0]) for topic, partition_params in fetch_request.topics for params in partition_params
    }
    return not requested_keys.isdisjoint(fetch_request.forgotten)


class _FastFetchReader:
    """Reads one request's partitions.

    `requested_partitions`, `partitions` and `regions` are parallel lists. A `position` is an index into them.
    """

    __slots__ = (
        "aborted_transactions",
        "bytes_read",
        "is_read_committed",
        "max_bytes",
        "min_bytes",
        "partitions",
        "regions",
        "requested_partitions",
        "scan_budget",
    )

    def __init__(self, fetch_request: FastFetchRequest, requested: Iterable[CachedPartition], max_bytes: int) -> None:
        self.requested_partitions = list(requested)
        self.partitions: list[Partition] = []
        self.regions: list[Region | None] = [None] * len(self.requested_partitions)
        self.aborted_transactions: dict[int, list[tuple[int, int]]] = {}  # by position; no entry if there are none
        self.is_read_committed = fetch_request.isolation_level == READ_COMMITTED
        self.max_bytes = max_bytes
        self.min_bytes = min(fetch_request.min_bytes, max_bytes)
        self.bytes_read = 0
        self.scan_budget: ScanBudget | None = None  # bounds the search for due batches; created on first use

    def read(self, position: int) -> None:
        """Read or reread a partition. Any exception means that the request must use the general path."""
        region = self.regions[position]
        if region is not None:
            self.regions[position] = None
            self.aborted_transactions.pop(position, None)
            self.bytes_read -= len(region)
            region.release()
        requested = self.requested_partitions[position]
        partition = self.partitions[position]
        if partition.is_deleted or requested.last_fetched_epoch >= 0:
            raise _FallbackRequired
        partition.ensure_leader(requested.leader_epoch)
        log = partition.log
        offsets = log.offsets
        max_offset = offsets.last_stable_offset if self.is_read_committed else offsets.high_watermark
        if log.delivery is not None:
            scan_budget = self.scan_budget
            if scan_budget is None:
                scan_budget = self.scan_budget = ScanBudget()
            max_offset = partition.visible_end_offset(max_offset, scan_budget)
        bytes_read = self.bytes_read
        read_result = log.read(
            requested.fetch_offset,
            max_bytes=max(0, min(requested.max_bytes, self.max_bytes - bytes_read)),
            max_offset=max_offset,
            min_one_batch=not bytes_read,
        )
        region = read_result.region
        if region is None:
            return
        self.regions[position] = region
        self.bytes_read = bytes_read + len(region)
        if self.is_read_committed:
            aborted = log.transactions.collect_aborted_for_fetch(requested.fetch_offset, read_result)
            if aborted:
                self.aborted_transactions[position] = aborted

    def build_response(self, session: FetchSession | None, context: RequestContext) -> list[Any]:
        """Encode the response. An incremental response includes only changed partitions."""
        results: list[FastFetchResult] = []
        keys_with_records: list[FetchPartitionKey] = []
        is_read_committed = self.is_read_committed
        regions = self.regions
        for position, requested in enumerate(self.requested_partitions):
            region = regions[position]
            partition = self.partitions[position]
            stats = partition.stats
            stats.fetch_requests += 1
            if region is not None:
                stats.bytes_out += len(region)
            offsets = partition.log.offsets
            high_watermark = offsets.high_watermark
            log_start_offset = offsets.log_start_offset
            if session is not None:
                if region is not None:
                    keys_with_records.append(requested.key)
                elif (
                    high_watermark == requested.high_watermark
                    and log_start_offset == requested.log_start_offset
                    and not requested.had_error
                ):
                    continue
                requested.high_watermark = high_watermark
                requested.log_start_offset = log_start_offset
                requested.had_error = False
            topic, partition_index = requested.key
            aborted = self.aborted_transactions.get(position, []) if is_read_committed else None
            results.append(
                (topic, partition_index, high_watermark, offsets.last_stable_offset, log_start_offset, aborted, region)
            )
        if session is not None and len(keys_with_records) < len(session.partitions):
            session.move_to_end(keys_with_records)  # so that the other partitions are read first next time
        session_id = session.id if session is not None else NO_SESSION_ID
        return encode_fetch_response(context.api_version, context.correlation_id, session_id, results)

    def release(self) -> None:
        """Release all regions of a response that will not be sent."""
        for region in self.regions:
            if region is not None:
                region.release()


class DelayedFetch(DelayedOperation):
    """A fetch that waits for min_bytes to become available or for max_wait_ms to expire."""

    __slots__ = (
        "_context",
        "_fast_path",
        "_fetch_context",
        "_on_error",
        "_on_response",
        "_position_by_partition",
        "_reader",
        "_request_body",
    )

    def __init__(
        self,
        fast_path: FetchFastPath,
        purgatory: Purgatory,
        reader: _FastFetchReader,
        fetch_context: FetchContext,
        context: RequestContext,
        request_body: bytes,
    ) -> None:
        super().__init__(purgatory)
        self._fast_path = fast_path
        self._reader = reader
        self._fetch_context = fetch_context
        self._context = context
        self._request_body = request_body  # decoded only on fallback
        self._position_by_partition = {partition: position for position, partition in enumerate(reader.partitions)}
        for partition in reader.partitions:
            partition.waiters.add(self)
        self._on_response: Callable[[Any], None]
        self._on_error: Callable[[Exception], None]

    def set_callbacks(self, on_response: Callable[[Any], None], on_error: Callable[[Exception], None]) -> None:
        """Set the callbacks that receive the response or the error."""
        self._on_response = on_response
        self._on_error = on_error

    def try_complete(self, changed: set[Any]) -> None:
        """Reread the changed partitions, and complete if min_bytes is reached or a fallback is required."""
        if self._fetch_context.is_stale():
            self._complete_on_general_path()
            return
        reader = self._reader
        try:
            for position in sorted([self._position_by_partition[partition] for partition in changed]):
                if (
                    self._fast_path.get_partition(reader.requested_partitions[position])
                    is not reader.partitions[position]
                ):
                    raise _FallbackRequired
                reader.read(position)
        except Exception:
            self._complete_on_general_path()
            return
        if reader.bytes_read >= reader.min_bytes:
            self._complete_on_fast_path()

    def expire(self) -> None:
        """Complete the fetch with the available data, because max_wait_ms has passed or the broker is stopping.

        Partitions are first reread if they were appended to during this event loop iteration or have newly due batches.
        """
        scan_budget = self._reader.scan_budget
        if scan_budget is not None:
            for partition in self._reader.partitions:
                partition.release_due_records(scan_budget)  # adds the partition to self.changed if a batch is due
        if self.changed:
            self.try_complete(self.changed)
            if self.deadline_tick < 0:  # no longer in the purgatory: try_complete has responded
                return
        if self._fetch_context.is_stale():
            self._complete_on_general_path()
        else:
            self._complete_on_fast_path()

    def cancel(self) -> None:
        """Abandon the fetch without responding."""
        self._unregister()
        self._reader.release()

    def _unregister(self) -> None:
        self._purgatory.remove(self)
        for partition in self._reader.partitions:
            partition.waiters.discard(self)

    def _complete_on_fast_path(self) -> None:
        self._unregister()
        try:
            buffers = self._reader.build_response(self._fetch_context.session, self._context)
        except Exception as failure:
            self._reader.release()
            self._on_error(failure)
            return
        self._on_response(buffers)

    def _complete_on_general_path(self) -> None:
        """Decode the request and build its response on the general path."""
        self._unregister()
        self._reader.release()
        try:
            request = decode(FetchRequest, self._context.api_version, self._request_body)
            response = self._fast_path.fetch_on_general_path(request, self._fetch_context, self._context)
        except Exception as failure:
            self._on_error(failure)
            return
        self._on_response(response)
