"""Counts the producer ids and the segments of the hosted logs towards the state budget.

A producer id counts once for each partition. A log always rolls as its config says, so the only way to bound its
segments is to reject the append that would roll it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.slicing import iter_snapshot, sliced
from odradek.broker.runtime.state_budget import (
    IdleId,
    StateBudget,
    StateBudgetBusy,
    StateBudgetExceeded,
    StateKind,
    StateSource,
)
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.records.batch import BatchHeader
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.verification import VerificationRequest
from odradek.storage.segment.names import COORDINATOR_TOPICS
from odradek.storage.types import TopicPartition

PRODUCER_BYTES: Final = 550
RETAINED_BATCH_BYTES: Final = 100
"""For each batch that a producer retains in addition to its first one."""
SEGMENT_BYTES: Final = 2000
REMOTE_SEGMENT_BYTES: Final = 500

GUARANTEED_SEGMENTS: Final = 3
"""A log may always have this many sealed segments, which is enough for compaction and for the default retention."""
SEGMENTS_FRACTION: Final = 0.25
"""Segments may use this fraction of the budget even if other state, or another topic, has filled it."""

MAX_POSTPONED_PRODUCERS: Final = 20_000
POSTPONEMENT_MS: Final = 300_000


class _Postponement(NamedTuple):
    """The first batch of a new producer that got a retriable error before it was admitted."""

    request: VerificationRequest
    expiry_ms: int


class LogBudget:
    """Admits, measures and expires the producer ids and segments of the hosted partitions.

    Args:
        partitions: A live view of the hosted partitions.
        now_ms: Returns the time in epoch milliseconds.
    """

    def __init__(self, budget: StateBudget, partitions: Iterable[Partition], now_ms: Callable[[], int]) -> None:
        self.limit = budget.limit
        self._budget = budget
        self._partitions = partitions
        self._now_ms = now_ms
        self._postponed: OrderedDict[tuple[TopicPartition, int], _Postponement] = OrderedDict()  # oldest first
        self._segment_bytes: Counter[str] = Counter()  # by topic
        self._largest_topic_bytes = 0
        budget.sources += (
            StateSource(StateKind.PRODUCER_IDS, self._measure_producers, self._list_idle, self._expire),
            StateSource(StateKind.SEGMENTS, self._measure_segments),
        )

    def admit_batch(self, log: PartitionLog, header: BatchHeader, principal: str, client_id: str) -> None:
        """Admit a batch's producer, and check the roll that the batch would cause. Append it without suspending.

        Raises:
            NotEnoughReplicas: The broker is freeing memory. All producers retry this error.
            StateBudgetExceeded: The producer or the segment does not fit.
        """
        if log.config.retention_strict and not self._may_roll(log, principal):
            log.skip_early_roll()  # a late deletion does less harm than a rejected batch
        last_offset = log.log_end_offset + header.last_offset_delta
        would_roll = log.would_seal_small_segment(header.size_bytes, last_offset, header.max_timestamp)
        try:
            if would_roll and not log.producer_state.is_duplicate(header):
                self.check_roll(log, principal)
            self.admit_producer(log, _to_request(header), principal, client_id)
        except StateBudgetBusy as error:
            self.on_append_failed(log, header, principal, client_id)
            raise NotEnoughReplicas(str(error)) from None

    # --- producer ids ---

    def admit_producer(self, log: PartitionLog, request: VerificationRequest, principal: str, client_id: str) -> None:
        """Count a producer if it is new to a log.

        Raises:
            StateBudgetBusy: The batch must be retried. The producer's later batches cannot overtake it.
            StateBudgetExceeded: The producer does not fit.
        """
        if not log.producer_state.is_new(request.producer_id):
            return
        try:
            self._budget.admit(StateKind.PRODUCER_IDS, request.producer_id, PRODUCER_BYTES, principal, client_id)
        except StateBudgetBusy:
            if self._try_postpone(log.tp, request):
                raise
            self.limit.record_hit(principal)
            raise StateBudgetExceeded(f"Too many new producers are waiting for the budget {self.limit}") from None
        if postponed := self._postponed.pop((log.tp, request.producer_id), None):
            log.transactions.maybe_start_verification(postponed.request)

    def on_append_failed(self, log: PartitionLog, header: BatchHeader, principal: str, client_id: str = "") -> None:
        """Keep a new producer's later batches from overtaking one that got a retriable error before `admit_batch`."""
        if header.is_transactional or header.is_control:
            return
        try:
            self.admit_producer(log, _to_request(header), principal, client_id)
        except StateBudgetExceeded:
            self._try_postpone(log.tp, _to_request(header))
        else:
            log.on_append_failed(header)

    def _try_postpone(self, tp: TopicPartition, request: VerificationRequest) -> bool:
        """Remember the lowest sequence of a producer's latest epoch. Return False if too many producers are waiting."""
        postponed, now_ms = self._postponed, self._now_ms()
        if earlier := postponed.pop((tp, request.producer_id), None):
            request = min(request, earlier.request, key=lambda each: (-each.producer_epoch, each.sequence))
        while postponed and next(iter(postponed.values())).expiry_ms < now_ms:
            postponed.popitem(last=False)
        if len(postponed) >= MAX_POSTPONED_PRODUCERS:
            return False
        postponed[tp, request.producer_id] = _Postponement(request, now_ms + POSTPONEMENT_MS)
        return True

    def on_marker_added_producer(self, log: PartitionLog, producer_id: int) -> None:
        """Count a producer that has only a marker in a log, or forget it if the budget is used up.

        A marker cannot be rejected. The entry only fences the late markers of a previous coordinator, and late batches,
        which transaction verification rejects too.
        """
        if self.limit.used + PRODUCER_BYTES <= self.limit.maximum:
            self._budget.charge(StateKind.PRODUCER_IDS, producer_id, PRODUCER_BYTES, ANONYMOUS_PRINCIPAL)
        else:
            log.producer_state.remove_if_unused(producer_id)

    def _iter_producers(self) -> Iterator[tuple[PartitionLog, int]]:
        for partition in iter_snapshot(self._partitions):
            log = partition.log
            for producer_id in log.producer_state.list_ids():
                if log.is_closed:
                    break
                yield log, producer_id

    def _measure_producers(self) -> Iterator[tuple[int, int]]:
        for log, producer_id in self._iter_producers():
            yield producer_id, _estimate_producer_bytes(log, producer_id)

    def _list_idle(self, used_before_ms: int) -> Iterator[IdleId | None]:
        now_ms = self._now_ms()
        for log, producer_id in self._iter_producers():
            used_ms = log.producer_state.find_idle_since_ms(producer_id, now_ms)
            if used_ms is not None and used_ms < used_before_ms:
                yield IdleId(producer_id, used_ms, _estimate_producer_bytes(log, producer_id), log)
            else:
                yield None

    async def _expire(self, ids: Sequence[IdleId], used_before_ms: int) -> int:
        count = 0
        async for idle in sliced(ids):
            log: PartitionLog = idle.location
            if not log.is_closed:
                count += log.producer_state.expire_early(int(idle.key), used_before_ms, self._now_ms())
        return count

    # --- segments ---

    def check_roll(self, log: PartitionLog, principal: str) -> None:
        """Raise StateBudgetExceeded or StateBudgetBusy if a log may not leave another small segment behind."""
        if not self._may_roll(log, principal):
            error, topic = self._budget.reject(SEGMENT_BYTES, principal), log.tp.topic
            raise type(error)(f"Topic {topic} has too many small segments; check segment.ms and segment.bytes. {error}")

    def _may_roll(self, log: PartitionLog, principal: str) -> bool:
        budget, limit, topic = self._budget, self.limit, log.tp.topic
        allowance = limit.maximum * SEGMENTS_FRACTION
        return (
            budget.available_bytes(StateKind.SEGMENTS, principal) >= SEGMENT_BYTES
            or topic in COORDINATOR_TOPICS
            or _estimate_segment_bytes(log) < GUARANTEED_SEGMENTS * SEGMENT_BYTES
            or budget.usage[StateKind.SEGMENTS].used_bytes < allowance
            or (2 * self._segment_bytes[topic] < self._largest_topic_bytes and limit.used < limit.maximum + allowance)
        )

    def on_rolled(self, log: PartitionLog, principal: str) -> None:
        """Count the segment that a principal's append has created."""
        self._budget.charge(StateKind.SEGMENTS, log.tp.topic, SEGMENT_BYTES, principal)
        self._segment_bytes[log.tp.topic] += SEGMENT_BYTES
        self._largest_topic_bytes = max(self._largest_topic_bytes, self._segment_bytes[log.tp.topic])

    def _measure_segments(self) -> Iterator[tuple[str, int]]:
        sizes: Counter[str] = Counter()
        for partition in iter_snapshot(self._partitions):
            size = _estimate_segment_bytes(partition.log)
            sizes[partition.tp.topic] += size
            yield partition.tp.topic, size
        self._segment_bytes, self._largest_topic_bytes = sizes, max(sizes.values(), default=0)


def _to_request(header: BatchHeader) -> VerificationRequest:
    return VerificationRequest(header.producer_id, header.producer_epoch, header.base_sequence, False)


def _estimate_producer_bytes(log: PartitionLog, producer_id: int) -> int:
    entry = log.producers.get(producer_id)
    return PRODUCER_BYTES + (RETAINED_BATCH_BYTES * (len(entry.batches) - 1) if entry and entry.batches else 0)


def _estimate_segment_bytes(log: PartitionLog) -> int:
    """Omit the active segment, which is part of the estimate for a partition."""
    return (log.segment_count - 1) * SEGMENT_BYTES + len(log.remote or ()) * REMOTE_SEGMENT_BYTES
