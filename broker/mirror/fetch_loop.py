"""Copies the partitions that one source broker leads. Comparable to Kafka's AbstractFetcherThread."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from typing import Final, Protocol

from odradek.broker.client.errors import BrokerConnectionError, ClientError, ResponseError, raise_for_error
from odradek.broker.mirror.fetch_limits import FetchLimits
from odradek.broker.mirror.fetch_session import FetchSessionHandler
from odradek.broker.mirror.leader_endpoint import FetchRoute, LeaderEndpoint
from odradek.broker.mirror.log import MirrorLogs
from odradek.broker.mirror.model import FailureKind, Gap
from odradek.broker.mirror.partition import (
    MISSED_TOMBSTONES,
    Divergence,
    MirrorPartition,
    Phase,
    is_same_batch,
    lost_marker,
)
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout_at
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchRequest, FetchResponse, PartitionData
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.batch import BatchHeader, iter_batches
from odradek.protocol.records.errors import CorruptBatch, RecordsError
from odradek.storage.env.clock import Clock
from odradek.storage.errors import CorruptRecord, InvalidRecord
from odradek.storage.producers.state import ProducerStateEntry

MAX_WAIT_MS: Final = 250
LINGER_S: Final = 0.05
"""The minimum time between two small fetches, so that a trickle of records does not cost one request each."""
SMALL_FETCH_BYTES: Final = 256 * 1024
MAX_THROTTLE_S: Final = 60.0
CAPACITY_WAIT_S: Final = 0.1
"""How long a response waits for blocked local partitions. Their records are then dropped and fetched again later."""
STALL_CHECK_INTERVAL_S: Final = 1.0
MAX_STALL_CHECKS: Final = 16
STALL_CHECK_BUDGET_S: Final = 0.05
MAX_APPEND_BYTES: Final = 1024 * 1024
MAX_APPEND_BATCHES: Final = 64
CONFIRMATION_BYTES: Final = 64 * 1024
"""Exceeds the usual index interval, within which the source finds a batch by its possibly damaged offset."""
MAX_MARKER_RETENTION_MS: Final = 86_400_000
"""The default of delete.retention.ms. A higher value may have been set after the source removed a marker."""
LAST_FETCH_VERSION_OF_KAFKA_3: Final = 17
_OFFSET_OUT_OF_RANGE: Final = int(ErrorCode.OFFSET_OUT_OF_RANGE)


class FetchOwner(Protocol):
    """The part of MirrorFetcher that its loops use."""

    source: SourceCluster
    limits: FetchLimits
    logs: MirrorLogs
    clock: Clock
    tasks: TaskOwner

    def append(self, partition: MirrorPartition, data: memoryview) -> int:
        """See `MirrorLogs.append`."""

    def may_copy(self, partition: MirrorPartition) -> bool:
        """Return whether the current metadata allows an append."""

    def release(self, partition: MirrorPartition, error: Exception | None = None) -> None:
        """Take a partition from its loop, and assign it again later."""


class _Interrupted(Exception):
    """The response no longer applies to a partition, or cannot be appended now. May have a Gap to store first."""


class _Run:
    """Consecutive batches that are appended in one step.

    Attributes:
        is_unconfirmed: Whether the last batch follows a gap, and has no successor that confirms its offset.
    """

    def __init__(self, data: memoryview, headers: list[BatchHeader], *, is_unconfirmed: bool = False) -> None:
        self.data = data
        self.first, self.last = headers[0], headers[-1]
        self.is_unconfirmed = is_unconfirmed


class FetchLoop:
    """One connection and fetch session. A partition with any error is returned to the owner."""

    def __init__(self, owner: FetchOwner, route: FetchRoute) -> None:
        self.route = route
        self._owner = owner
        self._session = FetchSessionHandler()
        self._blocked: dict[MirrorPartition, asyncio.Task[None]] = {}  # outside the session until the task ends
        self._behind: dict[MirrorPartition, float] = {}  # the time of the last progress, oldest first
        self._has_partitions = asyncio.Event()
        self._response_time_s = self._capacity_deadline_s = self._next_stall_check_s = 0.0
        self._time_slice = TimeSlice()
        self.task = owner.tasks.spawn("mirror-fetch", self._run())

    @property
    def is_empty(self) -> bool:
        """Whether no partition is assigned."""
        return not (self._session.partitions or self._blocked)

    def add(self, partition: MirrorPartition) -> None:
        """Include a partition from the next request on."""
        self._session.put(partition)
        self._has_partitions.set()

    def remove(self, partition: MirrorPartition) -> None:
        """Stop copying a partition immediately."""
        partition.measure_lag_s()
        partition.get_response_time_s = None
        self._behind.pop(partition, None)
        if (wait := self._blocked.pop(partition, None)) is not None:
            wait.cancel()
        else:
            self._session.remove(partition)

    async def _run(self) -> None:
        while await self._has_partitions.wait():
            failure = None
            try:
                with closing(await self._owner.source.connect(self.route.leader_id)) as connection:
                    leader = LeaderEndpoint(connection, self.route)
                    while connection.is_usable:
                        await asyncio.sleep(await self._fetch(leader))
                        await self._has_partitions.wait()
            except Exception as error:
                failure = error
            # The leader may have restarted, so every partition must be verified again.
            for partition in (*self._session.partitions.values(), *self._blocked):
                self._owner.release(partition, failure)
            self._session.reset()
            self._has_partitions.clear()

    async def _fetch(self, leader: LeaderEndpoint) -> float:
        """Fetch and append once, and return the seconds to wait before the next fetch."""
        if not self._session.partitions:
            self._has_partitions.clear()
            return 0.0
        limits, started_s = self._owner.limits, loop_time_s()
        request = FetchRequest(
            max_wait_ms=0 if self._blocked else MAX_WAIT_MS, min_bytes=1, max_bytes=limits.fetch_bytes
        )
        self._session.fill(request)
        with limits.hold_memory() as reserve:
            response = await leader.fetch(request, reserve)
            self._session.on_response(response)
            if not request.session_epoch:  # otherwise a full request is tried first
                raise_for_error(response.error_code)
            size_bytes = await self._process(leader, response)
            was_limited = response.throttle_time_ms or 2 * size_bytes >= limits.fetch_bytes
            if not was_limited and loop_time_s() >= self._next_stall_check_s:
                await self._check_stalled(leader)
        should_linger = size_bytes < SMALL_FETCH_BYTES and not (size_bytes and self._behind)
        return max(
            limits.record(size_bytes, started_s),
            min(response.throttle_time_ms / 1000, MAX_THROTTLE_S),
            started_s + LINGER_S - loop_time_s() if should_linger else 0.0,
        )

    async def _process(self, leader: LeaderEndpoint, response: FetchResponse) -> int:
        """Apply a response, and return the size of its records."""
        received_s, size_bytes, out_of_range = loop_time_s(), 0, {}
        self._capacity_deadline_s = received_s + CAPACITY_WAIT_S
        self._time_slice = TimeSlice()
        for topic in response.responses:
            for data in topic.partitions:
                await self._time_slice.maybe_yield()
                size_bytes += len(data.records or b"")
                if (partition := self._session.find(topic, data.partition_index)) is None:
                    continue
                if data.error_code == _OFFSET_OUT_OF_RANGE or data.diverging_epoch.end_offset >= 0:
                    out_of_range[partition] = data
                    continue
                try:
                    await self._process_partition(leader, partition, data)
                except Exception as error:
                    self._on_partition_error(partition, error)
        if out_of_range:
            await self._handle_out_of_range(leader, out_of_range)
        if not response.error_code and (response.responses or not response.throttle_time_ms):
            self._response_time_s = received_s
        return size_bytes

    def _on_partition_error(self, partition: MirrorPartition, error: Exception) -> None:
        """Release a partition, or raise the error if it affects the whole connection."""
        if isinstance(error, BrokerConnectionError):
            raise error
        if isinstance(error, CorruptRecord | InvalidRecord | RecordsError):
            message = f"The source's records from offset {partition.next_offset} are invalid: {error}"
            error = Divergence(FailureKind.INVALID_DATA, message)
        if self._session.is_current(partition):
            if isinstance(error, _Interrupted) and error.args:
                partition.incident = error.args[0]
            self._owner.release(partition, None if isinstance(error, _Interrupted) else error)

    def _revalidate(self, partition: MirrorPartition) -> None:
        if not (self._session.is_current(partition) and self._owner.may_copy(partition)):
            raise _Interrupted

    async def _process_partition(self, leader: LeaderEndpoint, partition: MirrorPartition, data: PartitionData) -> None:
        self._revalidate(partition)
        if data.error_code:
            if data.error_code == ErrorCode.CORRUPT_MESSAGE:
                raise CorruptBatch("the source cannot read them. Repair it or accept the loss there, and resume")
            raise_for_error(data.error_code)
        fetch_offset, end_offset, records = partition.fetch_offset, partition.end_offset, _get_records(data)
        if partition.phase is Phase.PROBING_END or (
            partition.phase is Phase.VERIFYING and not records and data.high_watermark <= fetch_offset
        ):
            partition.phase = Phase.PROBING_END if partition.phase is Phase.VERIFYING else Phase.VERIFYING
            raise ClientError(f"Waiting for the source's high watermark to reach offset {partition.end_offset}.")
        partition.record_source_end(max(data.high_watermark, partition.next_offset))
        partition.source_start_offset = data.log_start_offset
        if records:
            await self._copy(leader, partition, records)
        elif partition.end_offset < fetch_offset == data.high_watermark:  # a lower start offset may be within a batch
            await self._skip_to(partition, fetch_offset)
        if partition.phase is Phase.COPYING:
            partition.check_last_stable_offset(data)
            partition.get_response_time_s = self._get_response_time_s
            if partition.end_offset > end_offset or partition.end_offset >= data.high_watermark:
                partition.on_success()
        if partition.fetch_offset != fetch_offset:
            self._session.put(partition)
            self._behind.pop(partition, None)
        if partition.fetch_offset < data.high_watermark:
            self._behind.setdefault(partition, loop_time_s())
        else:
            self._behind.pop(partition, None)

    def _get_response_time_s(self) -> float:
        return self._response_time_s

    # --- appends

    async def _copy(self, leader: LeaderEndpoint, partition: MirrorPartition, records: memoryview) -> None:
        if partition.phase is Phase.VERIFYING and (header := _find_first_header(records)):
            partition.verify(header)
            if header.base_offset < partition.end_offset:
                records = records[header.size_bytes :]
        if partition.may_miss_tombstones(self._owner.clock.now_ms()):
            headers = [each for _, each in iter_batches(records)]
            if headers and sum(each.record_count for each in headers) < headers[-1].next_offset - partition.end_offset:
                raise _Interrupted(Gap(warning=MISSED_TOMBSTONES))
        first_offset, has_checked_markers = partition.end_offset, False
        for run in _split(records, partition.next_offset, partition.source_end_offset):
            if run.first.base_offset < partition.end_offset:
                raise partition.truncated(f"its batch at offset {run.first.base_offset} overlaps the copy")
            if run.is_unconfirmed:
                await self._confirm_offset(leader, partition, run.last)
            if not has_checked_markers and _find_gap_end(run.first) > partition.end_offset:
                has_checked_markers, lost = True, []
                for entry in partition.local.log.transactions.list_open():
                    is_earlier = entry.current_txn_first_offset < first_offset
                    if is_earlier and await self._may_lack_marker(leader, partition, entry):
                        lost.append(entry)
                await self._end_transactions(partition, lost, run.first, records)
            await self._append(partition, run.data)
            partition.last_batch = run.last

    async def _append(self, partition: MirrorPartition, data: memoryview) -> None:
        while data:
            await self._wait_until_writable(partition)
            size_bytes = self._owner.append(partition, data)
            data = data[size_bytes:]

    async def _end_transactions(
        self, partition: MirrorPartition, entries: list[ProducerStateEntry], following: BatchHeader, records: memoryview
    ) -> None:
        """Keep a producer's next marker from committing records whose own marker may have been in a gap."""
        gap_end, end_offset = _find_gap_end(following), partition.end_offset
        if len(entries) > gap_end - end_offset and end_offset < partition.start_offset:
            # The abort markers do not fit. Once the local records are deleted, any later marker may end a transaction.
            await self._owner.logs.advance_log_starts({partition.local: end_offset})
            if partition.local.log.log_start_offset == end_offset:
                continuing = {header.producer_id for _, header in iter_batches(records)}
                entries = [entry for entry in entries if entry.producer_id not in continuing]
        await self._abort(partition, entries, gap_end, following.partition_leader_epoch)
        if partition.end_offset > following.base_offset:  # an empty marker has been replaced
            raise _Interrupted

    async def _abort(
        self, partition: MirrorPartition, entries: list[ProducerStateEntry], gap_end: int, epoch: int
    ) -> None:
        if len(entries) > gap_end - partition.end_offset:
            if partition.end_offset < partition.start_offset:
                raise ClientError("Waiting for the source to end transactions whose records it has deleted.")
            raise lost_marker(entries[0].current_txn_first_offset)
        markers = partition.local.log.transactions.build_abort_markers(entries, epoch)
        await self._append(partition, memoryview(b"".join(markers)))

    async def _skip_to(self, partition: MirrorPartition, offset: int) -> None:
        log = partition.local.log
        await self._abort(partition, log.transactions.list_open(), offset, log.latest_epoch)
        await self._wait_until_writable(partition)
        self._owner.logs.skip_to(partition.local, offset)

    async def _wait_until_writable(self, partition: MirrorPartition) -> None:
        """Return when an append may follow immediately, or raise _Interrupted."""
        end_offset = partition.end_offset
        await self._time_slice.maybe_yield()
        self._revalidate(partition)
        if not partition.local.admission.has_append_capacity:
            try:
                async with timeout_at(self._capacity_deadline_s):
                    await self._owner.logs.wait_for_capacity(partition.local)
            except TimeoutError:
                self._revalidate(partition)
                self.remove(partition)
                self._blocked[partition] = self._owner.tasks.spawn("mirror-wait", self._resume_later(partition))
            self._revalidate(partition)
        if partition.end_offset != end_offset:
            raise _Interrupted

    async def _resume_later(self, partition: MirrorPartition) -> None:
        try:
            await self._owner.logs.wait_for_capacity(partition.local)
        except Exception as error:
            self._owner.release(partition, error)
        else:
            del self._blocked[partition]
            self.add(partition)

    # --- checks that need further requests

    async def _confirm_offset(self, leader: LeaderEndpoint, partition: MirrorPartition, header: BatchHeader) -> None:
        """Raise CorruptBatch if the source has other records at a batch's last offset. An empty response passes."""
        data = await leader.fetch_batch(partition, header.last_offset, CONFIRMATION_BYTES)
        self._owner.limits.record(len(data.records or b""), loop_time_s())
        self._revalidate(partition)
        raise_for_error(data.error_code)
        for _, other in islice(iter_batches(_get_records(data)), 2):
            if other.base_offset <= header.last_offset and not is_same_batch(header, other):
                raise CorruptBatch(f"the batch at offset {header.base_offset} overlaps or precedes an earlier one")

    async def _may_lack_marker(
        self, leader: LeaderEndpoint, partition: MirrorPartition, entry: ProducerStateEntry
    ) -> bool:
        """Return whether the source has removed all copied batches of a transaction, which may then be aborted.

        Compaction keeps a marker for delete.retention.ms after it has removed the last batch of its transaction.
        """
        offset = max(entry.current_txn_first_offset, partition.source_start_offset, partition.start_offset)
        last_offset = max(entry.current_txn_first_offset, entry.last_offset)
        retention_ms = min(partition.local.log.config.delete_retention_ms, MAX_MARKER_RETENTION_MS)
        is_recent = 0 <= self._owner.clock.now_ms() - entry.last_timestamp < retention_ms
        while offset <= last_offset and not is_recent:
            data = await leader.fetch_batch(partition, offset, CONFIRMATION_BYTES)
            headers = [header for _, header in iter_batches(_get_records(data)) if header.last_offset >= offset]
            if not headers:
                raise ClientError(f"The source returns no records at offset {offset}.")
            if any(each.producer_id == entry.producer_id and each.base_offset <= last_offset for each in headers):
                return False
            offset = headers[-1].next_offset
        return offset > last_offset

    async def _handle_out_of_range(self, leader: LeaderEndpoint, results: dict[MirrorPartition, PartitionData]) -> None:
        """Determine at which end of the source's log each fetch has failed."""
        starts = await leader.list_offsets(results, EARLIEST)
        ends = await leader.list_offsets(results, LATEST)
        async for partition, data in sliced(results.items()):
            try:
                self._revalidate(partition)
                if partition.tp not in starts or partition.tp not in ends:
                    raise ResponseError(ErrorCode.OFFSET_NOT_AVAILABLE)
                partition.source_end_offset = end_offset = ends[partition.tp]
                partition.source_start_offset = start_offset = starts[partition.tp]
                if partition.next_offset < start_offset <= end_offset:
                    raise _Interrupted(Gap(start_offset, partition.local.log.log_start_offset))
                if partition.fetch_offset < start_offset <= end_offset:  # only the batch to verify is deleted
                    raise _Interrupted
                diverging, last_epoch = data.diverging_epoch, partition.build_fetch().last_fetched_epoch
                if diverging.end_offset >= partition.end_offset and last_epoch >= 0:
                    # A replica that was rebuilt after compaction can lack a whole epoch, so the batches must decide.
                    partition.absent_epoch = last_epoch
                    raise _Interrupted
                if diverging.end_offset >= 0:
                    raise partition.truncated(f"its epoch {diverging.epoch} ends at offset {diverging.end_offset}")
                if end_offset < partition.next_offset:
                    raise partition.truncated(f"it ends at offset {end_offset}")
                if last_epoch > partition.source_epoch:
                    raise partition.truncated(f"its leader epoch has returned to {partition.source_epoch}")
                raise ResponseError(data.error_code)
            except Exception as error:
                self._on_partition_error(partition, error)

    async def _check_stalled(self, leader: LeaderEndpoint) -> None:
        """Determine why partitions receive no records although they are below the source's high watermark."""
        now_s = loop_time_s()
        self._next_stall_check_s = now_s + STALL_CHECK_INTERVAL_S
        for partition, since_s in list(islice(self._behind.items(), MAX_STALL_CHECKS)):
            if now_s - since_s < STALL_CHECK_INTERVAL_S or loop_time_s() - now_s > STALL_CHECK_BUDGET_S:
                return
            try:
                offset, end_offset = partition.fetch_offset, partition.source_end_offset
                data = await leader.fetch_batch(partition, offset)
                self._revalidate(partition)
                del self._behind[partition]
                self._behind[partition] = now_s
                if data.records and not _find_first_header(_get_records(data)):
                    raise CorruptBatch("the first batch is incomplete")
                if data.records or data.error_code or data.high_watermark < end_offset:
                    self._owner.limits.record(len(data.records or b""), now_s)
                    return  # it is only waiting for its turn
                # Only Kafka 3 compacts the last batch away. Other empty responses do not prove a gap: the records may
                # be in a remote tier, on a slow disk or not due.
                if leader.fetch_version > LAST_FETCH_VERSION_OF_KAFKA_3 or not partition.local.log.config.is_compact:
                    partition.error = f"The source returns no records for offsets {offset} to {end_offset - 1}."
                    continue
                if partition.may_miss_tombstones(self._owner.clock.now_ms()):
                    raise _Interrupted(Gap(warning=MISSED_TOMBSTONES))
                await self._skip_to(partition, end_offset)
                partition.phase = Phase.COPYING
                self._session.put(partition)
                await self._process_partition(leader, partition, data)
            except Exception as error:
                self._on_partition_error(partition, error)


def _get_records(data: PartitionData) -> memoryview:
    return data.records if isinstance(data.records, memoryview) else memoryview(b"")


def _find_first_header(records: memoryview) -> BatchHeader | None:
    return next((header for _, header in iter_batches(records)), None)


def _find_gap_end(header: BatchHeader) -> int:
    """Return the end of any gap before a batch. A marker that compaction has emptied is part of the gap."""
    return header.base_offset if header.record_count or not header.is_control else header.next_offset


def _split(records: memoryview, next_offset: int, high_watermark: int) -> Iterator[_Run]:
    """Divide the complete batches into short runs. The first gap begins a run, so that it can be checked."""
    start = end = 0
    headers: list[BatchHeader] = []
    has_gap, after_gap = False, None
    for position, header in iter_batches(records):
        # The CRC does not cover the base offset. Kafka may return batches above the high watermark, but no gaps.
        if header.base_offset > next_offset:
            if header.next_offset > high_watermark:
                raise CorruptBatch(f"a batch has offset {header.last_offset}, but the log ends at {high_watermark}")
            after_gap = header
        if headers and header.base_offset < next_offset:  # the previous batch may be the damaged one
            raise CorruptBatch(f"a batch has offset {header.base_offset}, but follows offset {next_offset - 1}")
        next_offset = header.next_offset
        if headers:
            is_first_gap = not has_gap and _find_gap_end(header) > headers[-1].next_offset
            if is_first_gap or len(headers) == MAX_APPEND_BATCHES or position - start >= MAX_APPEND_BYTES:
                yield _Run(records[start:position], headers)
                start, headers, has_gap = position, [], has_gap or is_first_gap
        headers.append(header)
        end = position + header.size_bytes
    if headers:
        yield _Run(records[start:end], headers, is_unconfirmed=headers[-1] is after_gap)
