"""The delivery state of a share-partition's in-flight records, kept by offset range. Performs no I/O.

A record starts as available. A fetch makes it acquired and increments its delivery count. The member then accepts it
(acknowledged), rejects it (archived) or releases it (available again). An expired lock also releases it. A release at
the delivery count limit archives it. The start offset advances over acknowledged and archived records.

If the group has a dead-letter queue, a record that is rejected or reaches the limit is first in the state archiving. It
holds back the start offset until its dead letter has been written.

See KIP-932, KIP-1191, KIP-1206, KIP-1222, and Kafka's SharePartition and InFlightBatch.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple

from odradek.broker.coordinator.errors import ApiError
from odradek.broker.coordinator.share.state import ACKNOWLEDGED, ARCHIVED, ARCHIVING, AVAILABLE, StateBatch
from odradek.broker.runtime.instruments import ShareStats
from odradek.broker.share.dead_letter_records import DeadLetters
from odradek.config.share_groups import PerShareGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.share_acknowledge import AcknowledgementBatch
from odradek.protocol.messages.share_fetch import AcquiredRecords

ACQUIRED: Final = 1

# Acknowledge types.
GAP: Final = 0
ACCEPT: Final = 1
RELEASE: Final = 2
REJECT: Final = 3
RENEW: Final = 4

MAX_EXCESS_LOCKS: Final = 20_000
"""How far a record batch may extend the in-flight offsets beyond share.partition.max.record.locks."""
MAX_STEP_RANGES: Final = 1_000
"""The most ranges that one fetch selects, or that one write of dead letters covers."""

_COMPLETE: Final = (ACKNOWLEDGED, ARCHIVED)
_end: Final = attrgetter("end")


class ShareError(ApiError):
    """An error whose message is returned to the client unchanged."""

    def __init__(self, error_code: ErrorCode, message: str | None = None) -> None:
        super().__init__(error_code, "")
        self.args = (message or error_code.text,)


class Span(NamedTuple):
    """Available offsets [first, end) that a fetch may acquire, and that it may extend up to `max_end`."""

    first: int
    end: int
    max_end: int


class _Range:
    """Offsets [first, end) in one state. `batch` holds all offsets that were first acquired together with them."""

    __slots__ = ("batch", "delivery_count", "end", "first", "is_rejected", "lock_deadline_ms", "member_id", "state")

    def __init__(self, first: int, end: int, state: int = AVAILABLE, delivery_count: int = 0) -> None:
        self.first = first
        self.end = end
        self.state = state
        self.delivery_count = delivery_count
        self.batch = range(first, end)
        self.member_id = ""  # empty unless the range is acquired
        self.lock_deadline_ms = 0.0
        self.is_rejected = False


class InFlightRecords:
    """The state of the offsets in [start_offset, end_offset). Later offsets have never been delivered.

    Args:
        batches: The stored state, sorted and disjoint.
        has_dead_letter_queue: Returns whether the group has one at present.

    Attributes:
        delivery_complete_count: Number of acknowledged or archived offsets from start_offset onwards.
        archiving_count: Number of offsets whose dead letter has yet to be written.
        changes: State changes that the owner has yet to store, and then removes.
    """

    def __init__(
        self,
        start_offset: int,
        batches: Sequence[StateBatch],
        stats: ShareStats,
        has_dead_letter_queue: Callable[[], bool] = lambda: False,
    ) -> None:
        self.start_offset = self.end_offset = start_offset
        self.delivery_complete_count = self.archiving_count = 0
        self.changes: list[StateBatch] = []
        self._stats = stats
        self._has_dead_letter_queue = has_dead_letter_queue
        self._retained_from = start_offset  # earlier offsets are complete, or deleted from the log
        self._ranges: list[_Range] = []  # sorted, without gaps
        self._available_from = start_offset  # no earlier offset is available
        for first, last, state, delivery_count in batches:
            if last >= self.end_offset:
                self._extend(first)
                is_known = state in (*_COMPLETE, ARCHIVING)
                self._ranges.append(_Range(self.end_offset, last + 1, state if is_known else AVAILABLE, delivery_count))
                self._count(self._ranges[-1], 1)
                self.end_offset = last + 1
        self._advance_start()

    @property
    def range_count(self) -> int:
        """The number of offset ranges, which determines the memory usage."""
        return len(self._ranges)

    def next_fetch_offset(self) -> int:
        """Return the first available offset, which is end_offset if no in-flight record is available."""
        if self._available_from < self.end_offset:
            available = (entry.first for entry in self._from(self._available_from) if entry.state == AVAILABLE)
            self._available_from = next(available, self.end_offset)
        return self._available_from

    def can_acquire(self, max_offset: int, max_locks: int) -> bool:
        """Return whether `select` would find an offset below `max_offset`."""
        offset = self.next_fetch_offset()
        return offset < max_offset and (offset < self.end_offset or offset - self.start_offset < max_locks)

    def is_locked_by(self, member_id: str) -> bool:
        """Return whether a member holds any lock."""
        return any(entry.member_id == member_id for entry in self._ranges)

    def lock_holders(self) -> set[str]:
        """Return the members that hold locks."""
        return {entry.member_id for entry in self._ranges if entry.member_id}

    def select(self, max_records: int, is_record_limit: bool, config: PerShareGroupConfig) -> list[Span]:
        """Choose the offsets for a fetch, without changing any state.

        Records that have used half of their delivery attempts are delivered in ever smaller groups, and alone on the
        last attempt, so that one record that crashes its consumer does not get its neighbours archived.

        Args:
            max_records: A soft limit, unless `is_record_limit`.
            is_record_limit: Whether the acquire mode is record_limit instead of batch_optimized.
        """
        spans: list[Span] = []
        limit = config.delivery_count_limit
        throttle_count = max(2, (limit + 1) // 2)
        throttled_batch: range | None = None
        for entry in self._from(self.next_fetch_offset()):
            if entry.state != AVAILABLE:
                continue
            is_last_attempt = limit > 2 and entry.delivery_count >= limit - 1
            if throttled_batch is not None:
                if is_last_attempt or entry.batch is not throttled_batch:
                    break
            elif entry.delivery_count >= throttle_count:
                if spans:
                    return spans
                throttled_batch = entry.batch
                size = 1 if is_last_attempt else max(1, len(entry.batch) >> entry.delivery_count - throttle_count + 1)
                max_records = min(max_records, size) if is_record_limit else size
            end = min(entry.end, entry.first + max_records)
            if is_record_limit or throttled_batch is not None:
                spans.append(Span(entry.first, end, end))
            else:
                spans.append(Span(entry.first, entry.end if entry.delivery_count else end, entry.end))
            max_records -= spans[-1].end - entry.first
            if max_records <= 0 or len(spans) == MAX_STEP_RANGES:
                return spans
        window_end = self.start_offset + config.partition_max_record_locks
        if throttled_batch is None and self.end_offset < window_end:
            end = min(self.end_offset + max_records, window_end)
            spans.append(Span(self.end_offset, end, end if is_record_limit else window_end + MAX_EXCESS_LOCKS))
        return spans

    def acquire(self, first: int, end: int, member_id: str, lock_deadline_ms: float) -> list[AcquiredRecords]:
        """Lock the available offsets in [first, end) for a member, and return them."""
        acquired = []
        for entry in self._isolate(first, end):
            if entry.state == AVAILABLE:
                if entry.delivery_count:
                    self._stats.redelivered_records += entry.end - entry.first
                self._stats.acquired_records += entry.end - entry.first
                entry.state, entry.member_id, entry.lock_deadline_ms = ACQUIRED, member_id, lock_deadline_ms
                entry.delivery_count += 1
                acquired.append(AcquiredRecords(entry.first, entry.end - 1, entry.delivery_count))
        if first <= self._available_from < end:
            self._available_from = end
        return acquired

    def include_batch(self, end: int, max_locks: int) -> None:
        """Count the rest of a partly acquired record batch as in flight, as Kafka does."""
        self._extend(min(end, self.start_offset + max_locks + MAX_EXCESS_LOCKS))

    def archive(self, first: int, end: int) -> None:
        """Archive the available offsets in [first, end), which were compacted away or belong to an aborted batch."""
        for entry in self._isolate(max(first, self._retained_from), end):
            if entry.state == AVAILABLE:
                self._transition(entry, ARCHIVED)
        self._advance_start()

    def truncate(self, log_start_offset: int) -> None:
        """Archive the records that have been deleted, except those that await their dead letter."""
        for entry in self._isolate(self._retained_from, log_start_offset):
            if entry.state in (AVAILABLE, ACQUIRED):
                self._transition(entry, ARCHIVED)
        self._retained_from = max(self._retained_from, log_start_offset)
        self._advance_start()

    def list_dead_letters(self, config: PerShareGroupConfig) -> list[DeadLetters]:
        """Return the first dead letters to write. The cause is not stored, so it may be inferred from the count."""
        limit = config.delivery_count_limit
        letters = (
            DeadLetters(
                range(entry.first, entry.end), entry.delivery_count, entry.is_rejected or entry.delivery_count < limit
            )
            for entry in self._ranges
            if entry.state == ARCHIVING
        )
        return list(islice(letters, MAX_STEP_RANGES))

    def complete_dead_letters(self, letters: Sequence[DeadLetters], count: int) -> None:
        """Archive the first `count` records in a result of `list_dead_letters`."""
        for letter in letters:
            offsets = letter.offsets[:count]
            count -= len(offsets)
            for entry in self._isolate(offsets.start, offsets.stop):
                self._transition(entry, ARCHIVED)
        self._advance_start()

    def acknowledge(
        self, member_id: str, batches: Sequence[AcknowledgementBatch], config: PerShareGroupConfig, now_ms: float
    ) -> None:
        """Apply all of a member's acknowledgements, or none. Deleted offsets and those below the start are ignored.

        Args:
            batches: Accepted by `validate_acknowledgements`.
            now_ms: Monotonic time.

        Raises:
            ShareError: The member does not hold the lock of every offset, or may not renew locks.
        """
        for first, end, acknowledge_type in self._plan_runs(member_id, batches, config):
            self._stats.acknowledged_records[acknowledge_type] += end - first
            for entry in self._isolate(first, end):
                if acknowledge_type == RENEW:
                    entry.lock_deadline_ms = now_ms + config.record_lock_duration_ms
                elif acknowledge_type == RELEASE:
                    self._release(entry, config)
                elif acknowledge_type == REJECT:
                    entry.is_rejected = True
                    self._give_up(entry)
                else:
                    self._transition(entry, ACKNOWLEDGED if acknowledge_type == ACCEPT else ARCHIVED)
        self._advance_start()

    def _plan_runs(
        self, member_id: str, batches: Sequence[AcknowledgementBatch], config: PerShareGroupConfig
    ) -> list[tuple[int, int, int]]:
        """Check acknowledgements, and return the (first, end, acknowledge type) of each run of one type."""
        runs: list[tuple[int, int, int]] = []
        for batch in batches:
            first, end = max(batch.first_offset, self._retained_from), batch.last_offset + 1
            types = batch.acknowledge_types
            if first >= end:
                continue
            self._check_locks(member_id, first, end)
            if runs and first < runs[-1][1]:
                raise ShareError(ErrorCode.INVALID_RECORD_STATE, f"Offset {first} is acknowledged twice.")
            if not config.renew_acknowledge_enable and RENEW in types:
                raise ShareError(ErrorCode.INVALID_RECORD_STATE, "The group does not allow locks to be renewed.")
            if len(types) == 1:
                runs.append((first, end, types[0]))
                continue
            for acknowledge_type, run in groupby(islice(types, first - batch.first_offset, None)):
                end = first + len(list(run))
                runs.append((first, end, acknowledge_type))
                first = end
        return runs

    def release_member(self, member_id: str, config: PerShareGroupConfig) -> None:
        """Release the records of a member whose share session has ended."""
        for entry in self._ranges:
            if entry.member_id == member_id:
                self._release(entry, config)
        self._advance_start()

    def shorten_locks(self, duration_ms: float) -> None:
        """Bring the deadline of every lock forward."""
        for entry in self._ranges:
            entry.lock_deadline_ms -= duration_ms

    def expire_locks(self, now_ms: float, config: PerShareGroupConfig) -> float | None:
        """Release the records whose lock has expired. Return the earliest remaining deadline, if there is one."""
        for entry in self._ranges:
            if entry.state == ACQUIRED and entry.lock_deadline_ms <= now_ms:
                self._stats.expired_locks += entry.end - entry.first
                self._release(entry, config)
        self._advance_start()
        return min((entry.lock_deadline_ms for entry in self._ranges if entry.state == ACQUIRED), default=None)

    def _check_locks(self, member_id: str, first: int, end: int) -> None:
        if not self._ranges:
            raise ShareError(ErrorCode.INVALID_RECORD_STATE, "The share-partition has no records in flight.")
        if end > self.end_offset:
            raise ShareError(ErrorCode.INVALID_REQUEST, f"Offset {end - 1} is beyond the acquired records.")
        for entry in self._from(first):
            if entry.member_id != member_id:
                offset = max(first, entry.first)
                raise ShareError(ErrorCode.INVALID_RECORD_STATE, f"The member has no lock on offset {offset}.")
            if entry.end >= end:
                return

    def _release(self, entry: _Range, config: PerShareGroupConfig) -> None:
        if entry.delivery_count >= config.delivery_count_limit:
            self._stats.undeliverable_records += entry.end - entry.first
            self._give_up(entry)
        else:
            self._transition(entry, AVAILABLE)
            self._available_from = min(self._available_from, entry.first)

    def _give_up(self, entry: _Range) -> None:
        self._transition(entry, ARCHIVING if self._has_dead_letter_queue() else ARCHIVED)

    def _count(self, entry: _Range, sign: int) -> None:
        if entry.state in _COMPLETE:
            self.delivery_complete_count += sign * (entry.end - entry.first)
        elif entry.state == ARCHIVING:
            self.archiving_count += sign * (entry.end - entry.first)

    def _transition(self, entry: _Range, state: int) -> None:
        self._count(entry, -1)
        entry.state, entry.member_id = state, ""
        self._count(entry, 1)
        self.changes.append(StateBatch(entry.first, entry.end - 1, state, entry.delivery_count))

    def _advance_start(self) -> None:
        count = 0
        for entry in self._ranges:
            if entry.state not in _COMPLETE:
                break
            count += 1
            self.delivery_complete_count -= entry.end - entry.first
            self.start_offset = entry.end
        del self._ranges[:count]
        self._retained_from = max(self._retained_from, self.start_offset)
        self._available_from = max(self._available_from, self._retained_from)

    def _from(self, offset: int) -> Iterator[_Range]:
        """Iterate over the range that contains `offset` and the later ones."""
        ranges = self._ranges
        return map(ranges.__getitem__, range(bisect_right(ranges, offset, key=_end), len(ranges)))

    def _extend(self, end: int) -> None:
        if end > self.end_offset:
            self._ranges.append(_Range(self.end_offset, end))
            self.end_offset = end

    def _isolate(self, first: int, end: int) -> list[_Range]:
        """Return the ranges that cover exactly [first, end), adding and splitting ranges as necessary."""
        if first >= end:
            return []
        self._extend(first)
        self._extend(end)
        return self._ranges[self._split(first) : self._split(end)]

    def _split(self, offset: int) -> int:
        """Make `offset` a boundary between ranges, and return the index of the range after it."""
        ranges = self._ranges
        index = bisect_right(ranges, offset, key=_end)
        if index == len(ranges) or (head := ranges[index]).first == offset:
            return index
        tail = _Range(offset, head.end, head.state, head.delivery_count)
        tail.batch, tail.member_id, tail.lock_deadline_ms = head.batch, head.member_id, head.lock_deadline_ms
        tail.is_rejected = head.is_rejected
        head.end = offset
        ranges.insert(index + 1, tail)
        return index + 1


def validate_acknowledgements(batches: Sequence[AcknowledgementBatch], is_renew_ack: bool) -> None:
    """Raise ShareError if a batch is malformed or out of offset order.

    Args:
        batches: One partition's acknowledgements.
        is_renew_ack: Whether the request announces renewals, which are invalid otherwise.
    """
    previous_last, max_type = -1, RENEW if is_renew_ack else REJECT
    for batch in batches:
        first, last, types = batch.first_offset, batch.last_offset, batch.acknowledge_types
        if not (previous_last <= first <= last and len(types) in (1, last - first + 1)):
            raise ShareError(ErrorCode.INVALID_REQUEST, "An acknowledgement batch has invalid offsets.")
        if min(types) < GAP or max(types) > max_type:
            raise ShareError(ErrorCode.INVALID_REQUEST, "An acknowledgement batch has an invalid acknowledge type.")
        previous_last = last
