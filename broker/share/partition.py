"""A share-partition on the leader of its topic partition: loading, lock expiry, persistence and waiting fetches.

A state change takes effect in memory immediately and is then written to the share coordinator, one write at a time.
An acknowledgement succeeds only once every earlier change is stored. Unlike in Kafka, a failed write is not rolled back
but repeated, because its outcome is unknown. No records are acquired until it succeeds.

Acquisitions are not stored, so a new leader delivers the acquired records again. The same happens if a share-partition
is evicted because all of them together have too many offset ranges.

A dead letter is written after the state archiving has been stored, and the record is archived only after that. A leader
that loads the state archiving writes the dead letter, so a crash can repeat it but cannot lose it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from odradek.broker.coordinator.share.persister import Persister, ShareStateError
from odradek.broker.coordinator.share.state import MAX_WRITE_BATCHES, UNINITIALIZED, SharePartitionKey, ShareState
from odradek.broker.partition.errors import NotLeader, PartitionError
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.instruments import BlockedDeadLetters, ShareStats
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.tasks import TaskOwner, start_inline
from odradek.broker.share.dead_letter_records import DeadLetters
from odradek.broker.share.in_flight import InFlightRecords, ShareError
from odradek.config.share_groups import DeadLetterQueue, PerShareGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.storage.errors import StorageError

RETRY_BACKOFF_S: Final = 0.2
MAX_DEAD_LETTER_BACKOFF_S: Final = 10.0
RANGE_BYTES: Final = 160
EVICTION_END_FRACTION: Final = 0.9
"""Evicting more than is necessary makes the search for the largest share-partitions rare."""
_INT32_MAX: Final = 0x7FFFFFFF

_COORDINATOR_ERRORS: Final = (
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.NOT_COORDINATOR,
)
_CLIENT_ERRORS: Final = {
    **dict.fromkeys(_COORDINATOR_ERRORS, ErrorCode.COORDINATOR_NOT_AVAILABLE),
    ErrorCode.FENCED_LEADER_EPOCH: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.FENCED_STATE_EPOCH: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.GROUP_ID_NOT_FOUND: ErrorCode.GROUP_ID_NOT_FOUND,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
}
"""How errors of the share coordinator are reported. As in Kafka, the others become UNKNOWN_SERVER_ERROR."""


class DeadLetterError(Exception):
    """Dead letters were not written, or the outcome is unknown. The message is the reason, for operators."""


class DeadLetterQueues(Protocol):
    """The dead-letter queues of all share groups."""

    def is_enabled(self, group_id: str) -> bool:
        """Return whether a group has a dead-letter queue and `share.version` allows new dead letters."""

    def find_queue(self, group_id: str) -> DeadLetterQueue | None:
        """Return a group's dead-letter queue, if any. Pending dead letters are written at any `share.version`."""

    async def write(self, source: SharePartition, queue: DeadLetterQueue, letters: Sequence[DeadLetters]) -> int:
        """Write one or more of the first dead letters durably and return their number, or raise DeadLetterError."""


class RangeLimit:
    """Limits the offset ranges of all share-partitions by closing those that have the most."""

    def __init__(self, limit: ResourceLimit) -> None:
        self._limit = limit
        self._counts: dict[SharePartition, int] = {}

    def add(self, partition: SharePartition) -> None:
        """Count the ranges of `partition`, and close other share-partitions if the limit is exceeded."""
        limit, count = self._limit, 1 + partition.records.range_count
        is_full = limit.used + count > limit.maximum
        victims = sorted(self._counts, key=self._counts.__getitem__, reverse=True) if is_full else ()
        self._counts[partition] = count
        limit.add(count)
        for victim in victims:
            if limit.used <= limit.maximum * EVICTION_END_FRACTION:
                break
            limit.record_hit()
            message = f"Share groups have too many records in flight for the broker's {limit.name}"
            victim.close(ShareError(ErrorCode.NOT_LEADER_OR_FOLLOWER, message))

    def remove(self, partition: SharePartition) -> None:
        """Release the ranges of `partition`, if they are counted."""
        self._limit.add(-self._counts.pop(partition, 0))


class ShareServices(NamedTuple):
    """The collaborators of all share-partitions.

    Attributes:
        persister: Stores their state.
        find_offset: Takes a partition and a ListOffsets timestamp. Returns the offset, or -1 if there is none.
        tasks: Owns the reads and writes of the state.
        scheduler: Supplies monotonic time and the lock timers.
        now_ms: Returns the time in epoch milliseconds.
        stats: Receives the counters.
        ranges: Limits their offset ranges in total.
        dead_letters: Writes their dead letters.
    """

    persister: Persister
    find_offset: Callable[[Partition, int], Awaitable[int]]
    tasks: TaskOwner
    scheduler: Scheduler
    now_ms: Callable[[], int]
    stats: ShareStats
    ranges: RangeLimit
    dead_letters: DeadLetterQueues


class ShareFetchWaiter(Protocol):
    """A delayed share fetch."""

    min_bytes: int

    def wake(self, key: Hashable) -> None:
        """Record that the share-partition `key` may have records for this fetch, or has been closed."""


class SharePartition:
    """One group's view of a topic partition during one leader epoch. Call `start` to load its state.

    Args:
        partition: The topic partition, which this broker leads.
        config: The group's config. The owner keeps it current.
        tenant: The tenant that loads the share-partition. Dead letters use its turns in the CPU pool.
        on_idle: Called when the share-partition has been closed, and whenever it has stored all changes.

    Attributes:
        records: Valid once `is_active` has been True.
        is_active: Whether records may be acquired.
        failure: Why the share-partition was closed, or None.
        waiters: The delayed fetches in order of arrival. They add and remove themselves.
        loaded_range: The file descriptor and positions that the reader last loaded into the page cache.
        is_loading_pages: Whether such a load, or the decoding of a compacted batch, is in progress.
        known_record: The offset at which that decoding last stopped, and the base offset and record count of its batch.
        is_writing: Whether some changes have not been stored yet.
    """

    def __init__(
        self,
        *,
        key: SharePartitionKey,
        partition: Partition,
        config: PerShareGroupConfig,
        tenant: str,
        services: ShareServices,
        on_idle: Callable[[SharePartition], None],
    ) -> None:
        self.key = key
        self.partition = partition
        self.config = config
        self.records = InFlightRecords(0, (), services.stats)
        self.is_active = False
        self.failure: Exception | None = None
        self.waiters: dict[ShareFetchWaiter, None] = {}
        self.loaded_range = (-1, range(0))
        self.is_loading_pages = False
        self.known_record = (-1, -1, 0)
        self.is_writing = False
        self.tenant = tenant
        self._archiver: asyncio.Task[None] | None = None  # writes the dead letters
        self._archiving_count = 0  # as included in `services.stats`
        self._services = services
        self._on_idle = on_idle
        self._leader_epoch = partition.leader_epoch
        self._state_epoch = 0
        self._saved_start_offset = UNINITIALIZED
        self._is_verifying = False
        self._saved_count = 0  # the number of changes that have been stored
        self._write_waiters: deque[tuple[int, asyncio.Future[Exception | None]]] = deque()  # with the count they need
        self._lock_timer: asyncio.TimerHandle | None = None
        self._lock_timer_ms = 0.0

    def start(self) -> None:
        """Watch the topic partition and start loading the state. Loading may end, or fail, before this returns."""
        self.partition.waiters[self] = None
        self._run(self._load())

    def verify(self) -> None:
        """Start checking that the stored state has not been reset or deleted since it was loaded, and close if it has.

        Only an empty group allows such changes, but a former member's session can keep the share-partition loaded.
        """
        if self.is_active and not self._is_verifying:
            self._is_verifying = True
            self._run(self._verify())

    def shorten_locks(self, duration_ms: float) -> None:
        """Treat the locks as if this much time had passed. The test fixtures use this."""
        if self._lock_timer is not None and self.is_active:
            self._lock_timer.cancel()
            self.records.shorten_locks(duration_ms)
            self._expire_locks()

    def close(self, failure: Exception) -> None:
        """Discard the state and fail the waiting requests. Idempotent."""
        if self.failure is not None:
            return
        self.failure, self.is_active = failure, False
        self._release_ranges()
        self.partition.waiters.pop(self, None)
        if self._lock_timer is not None:
            self._lock_timer.cancel()
        if self._archiver is not None:
            self._archiver.cancel()
        self._services.stats.blocked_dead_letters.pop(self, None)
        self._complete_write_waiters(failure)
        for waiter in self.waiters:
            waiter.wake(self)
        self._on_idle(self)

    def wake(self, key: Hashable) -> None:
        """React to a change of the topic partition."""
        partition = self.partition
        if partition.failure is not None:
            self.close(partition.failure)
        elif partition.leader_epoch != self._leader_epoch or not partition.is_leader:
            self.close(NotLeader(partition.leader_id, partition.leader_epoch))
        else:
            self.notify()

    def max_offset(self) -> int:
        """Return the exclusive limit of the offsets that the group may read, ignoring scheduled delivery."""
        offsets = self.partition.log.offsets
        return offsets.last_stable_offset if self.config.is_read_committed else offsets.high_watermark

    def can_acquire(self) -> bool:
        """Return whether a fetch may find records. First skips the records that have been deleted."""
        if self.is_active and self.records.start_offset < self.partition.log.offsets.log_start_offset:
            self.records.truncate(self.partition.log.offsets.log_start_offset)
            self.save()
        return self.is_active and self.records.can_acquire(self.max_offset(), self.config.partition_max_record_locks)

    def awaits_acknowledgements(self, member_id: str) -> bool:
        """Return whether a member holds locks while later records remain to be delivered."""
        return self.records.end_offset < self.max_offset() and self.records.is_locked_by(member_id)

    def notify(self) -> None:
        """Wake the first waiter that takes any amount of data, and those before it. It notifies again when it leaves.

        Waking one at a time keeps the cost of a change independent of the number of members.
        """
        if self.waiters and self.can_acquire():
            for waiter in self.waiters:
                waiter.wake(self)
                if waiter.min_bytes <= 1:
                    break

    def start_lock(self) -> float:
        """Return the deadline of a lock that starts now, and make sure that it is enforced."""
        deadline_ms = self._services.scheduler.now_ms() + self.config.record_lock_duration_ms
        if self._lock_timer is None or deadline_ms < self._lock_timer_ms:
            self._set_lock_timer(deadline_ms)
        return deadline_ms

    def release_member(self, member_id: str) -> None:
        """Release the records that a member holds."""
        self.records.release_member(member_id, self.config)
        self.save()
        self.notify()

    def save(self) -> None:
        """Account for the size of `records`, and start storing its changes and writing its dead letters."""
        self._count_ranges()
        if self.records.archiving_count and self._archiver is None and self.failure is None:
            self._archiver = self._services.tasks.spawn("share-dead-letters", self._run_archiver())
        if self.records.changes and not self.is_writing and self.failure is None:
            self.is_writing = True
            self._run(self._write_changes())

    def when_saved(self) -> asyncio.Future[Exception | None] | Exception | None:
        """Return the outcome of storing all changes so far (an error or None), or a future of it."""
        if self.failure is not None or not self.is_writing:
            return self.failure
        future: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self._write_waiters.append((self._saved_count + len(self.records.changes), future))
        return future

    def _count_ranges(self) -> None:
        if self.failure is not None:
            return
        self._release_ranges()
        self._archiving_count = self.records.archiving_count
        self._services.stats.pending_dead_letters += self._archiving_count
        self._services.ranges.add(self)

    def _release_ranges(self) -> None:
        self._services.stats.pending_dead_letters -= self._archiving_count
        self._archiving_count = 0
        self._services.ranges.remove(self)

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        is_done, continuation = start_inline(self._close_on_failure(coroutine))
        if not is_done:
            self._services.tasks.spawn("share-state", continuation)

    async def _close_on_failure(self, coroutine: Coroutine[Any, Any, None]) -> None:
        try:
            await coroutine
        except ShareStateError as failure:
            self.close(_to_client_error(failure))
        except (PartitionError, StorageError) as failure:
            self.close(failure)
        except Exception as failure:
            self._services.tasks.report_failure("share-state", failure)
            self.close(ShareError(ErrorCode.UNKNOWN_SERVER_ERROR))

    async def _load(self) -> None:
        state = await self._services.persister.read(self.key, leader_epoch=self._leader_epoch)
        self._state_epoch, start_offset = state.state_epoch, state.start_offset
        if start_offset == UNINITIALIZED:
            start_offset = await self._find_start_offset()
            # Otherwise `latest` would be applied again after a restart, and skip the records produced meanwhile.
            await self._services.persister.write(
                self.key, ShareState(state.state_epoch, self._leader_epoch, start_offset, 0)
            )
        self._saved_start_offset = start_offset
        is_enabled = partial(self._services.dead_letters.is_enabled, self.key.group_id)
        self.records = InFlightRecords(start_offset, state.batches, self._services.stats, is_enabled)
        self.is_active = self.failure is None
        self.save()
        self.notify()

    async def _verify(self) -> None:
        saved_start_offset = self._saved_start_offset  # a write may complete during the read
        try:
            state = await self._services.persister.read(self.key, leader_epoch=self._leader_epoch)
        except ShareStateError as failure:
            if failure.error_code in _COORDINATOR_ERRORS:
                return  # closing would discard valid locks
            raise
        finally:
            self._is_verifying = False
        # A group that is deleted and created again repeats its state epochs.
        if state.state_epoch != self._state_epoch or state.start_offset < saved_start_offset:
            raise ShareStateError(ErrorCode.FENCED_STATE_EPOCH)

    async def _find_start_offset(self) -> int:
        find_offset, duration_ms = self._services.find_offset, self.config.auto_offset_reset_duration_ms
        if self.config.auto_offset_reset == "earliest":
            return await find_offset(self.partition, EARLIEST)
        latest = await find_offset(self.partition, LATEST)
        if duration_ms is None:
            return latest
        offset = await find_offset(self.partition, max(0, self._services.now_ms() - duration_ms))
        return latest if offset < 0 else min(offset, latest)

    async def _write_changes(self) -> None:
        records, time_slice = self.records, TimeSlice()
        while records.changes and self.failure is None:
            written_count = min(len(records.changes), MAX_WRITE_BATCHES)
            batches = [batch for batch in records.changes[:written_count] if batch.last_offset >= records.start_offset]
            complete_count = min(records.delivery_complete_count, _INT32_MAX)
            update = ShareState(self._state_epoch, self._leader_epoch, records.start_offset, complete_count, batches)
            try:
                await self._services.persister.write(self.key, update)
            except ShareStateError as failure:
                if failure.error_code not in _COORDINATOR_ERRORS:
                    raise
                self.is_active = False
                self._complete_write_waiters(_to_client_error(failure))
                await asyncio.sleep(RETRY_BACKOFF_S)
                continue
            del records.changes[:written_count]
            self._saved_count += written_count
            self._saved_start_offset = update.start_offset
            self._complete_write_waiters(None)
            if not self.is_active and self.failure is None:
                self.is_active = True
                self.notify()
            if records.changes:
                await time_slice.maybe_yield()
        self.is_writing = False
        self._on_idle(self)

    async def _run_archiver(self) -> None:
        await self._close_on_failure(self._archive_records())

    async def _archive_records(self) -> None:
        """Write dead letters and archive their records, until none is pending."""
        records, dead_letters = self.records, self._services.dead_letters
        blocked = self._services.stats.blocked_dead_letters
        backoff, time_slice = Backoff(RETRY_BACKOFF_S, MAX_DEAD_LETTER_BACKOFF_S), TimeSlice()
        while letters := records.list_dead_letters(self.config):
            # Until their state is stored, a new leader could deliver these records again and have them accepted.
            self.save()
            saved = self.when_saved()
            if (await saved if isinstance(saved, asyncio.Future) else saved) is not None:
                await asyncio.sleep(RETRY_BACKOFF_S)
                continue
            queue = dead_letters.find_queue(self.key.group_id)
            try:
                if queue is None:
                    count = sum(len(letter.offsets) for letter in letters)
                else:
                    count = await dead_letters.write(self, queue, letters)
            except DeadLetterError as error:
                blocked[self] = BlockedDeadLetters(self.key.group_id, self.partition.tp, str(error))
                count = 0
            if count:
                blocked.pop(self, None)
                backoff.reset()
                records.complete_dead_letters(letters, count)
                self.save()
                self.notify()
                await time_slice.maybe_yield()
            else:
                await backoff.sleep()
                await self._verify()  # no session may be left to notice that the group has been reset or deleted
        self._archiver = None

    def _complete_write_waiters(self, failure: Exception | None) -> None:
        waiters = self._write_waiters
        while waiters and (failure is not None or waiters[0][0] <= self._saved_count):
            if not (future := waiters.popleft()[1]).done():
                future.set_result(failure)

    def _set_lock_timer(self, deadline_ms: float) -> None:
        if self._lock_timer is not None:
            self._lock_timer.cancel()
        scheduler = self._services.scheduler
        self._lock_timer = scheduler.call_later(max(1, deadline_ms - scheduler.now_ms()), self._expire_locks)
        self._lock_timer_ms = deadline_ms

    def _expire_locks(self) -> None:
        self._lock_timer = None
        deadline_ms = self.records.expire_locks(self._services.scheduler.now_ms(), self.config)
        if deadline_ms is not None:
            self._set_lock_timer(deadline_ms)
        self.save()
        self.notify()


def _to_client_error(failure: ShareStateError) -> ShareError:
    return ShareError(_CLIENT_ERRORS.get(failure.error_code, ErrorCode.UNKNOWN_SERVER_ERROR), failure.message)
