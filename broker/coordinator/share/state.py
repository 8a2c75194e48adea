"""The durable state of a share-partition: a topic partition as one share group consumes it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from heapq import heappop, heappush
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from odradek.protocol.uuids import format_uuid, parse_uuid

# Delivery states, as in Kafka's RecordState. Acquisitions are not stored: after a restart the records are available.
AVAILABLE: Final = 0
ACKNOWLEDGED: Final = 2
ARCHIVING: Final = 3
ARCHIVED: Final = 4

UNINITIALIZED: Final = -1
"""A start offset or a count that is not known yet. In a stored update, a value that does not change."""

BATCH_BYTES: Final = 150
"""The estimated memory of a `StateBatch`."""

MAX_WRITE_BATCHES: Final = 500
"""More batches are split into several writes, between which the event loop runs."""

_MAX_UNFLATTENED_UPDATES: Final = 8
"""Applying many overlapping updates one at a time would take quadratic time."""

_last_offset = attrgetter("last_offset")


class SharePartitionKey(NamedTuple):
    """Identifies a share-partition."""

    group_id: str
    topic_id: bytes
    partition: int

    @property
    def suffix(self) -> str:
        """The part of the FindCoordinator key after the group id. The hash of the whole key selects the shard."""
        return f":{format_uuid(self.topic_id)}:{self.partition}"

    @classmethod
    def parse(cls, coordinator_key: str) -> SharePartitionKey:
        """Parse a FindCoordinator key, whose group id may contain colons, or raise ValueError."""
        group_id, topic_id, partition = coordinator_key.rsplit(":", 2)
        if not group_id.strip() or not partition.lstrip("+-").isdigit() or not -(1 << 31) <= int(partition) < 1 << 31:
            raise ValueError("invalid group id or partition")
        return cls(group_id, parse_uuid(topic_id), int(partition))


class StateBatch(NamedTuple):
    """An inclusive range of offsets with one delivery state and count. Mirrors Kafka's PersisterStateBatch."""

    first_offset: int
    last_offset: int
    delivery_state: int
    delivery_count: int


class ShareState(NamedTuple):
    """The state of a share-partition, or a change to it.

    Attributes:
        state_epoch: The group epoch at which the group coordinator last initialized the state.
        leader_epoch: The latest leader epoch of the topic partition that has read the state.
        start_offset: All earlier records are complete. UNINITIALIZED until `share.auto.offset.reset` has been applied.
        delivery_complete_count: Number of acknowledged or archived records from start_offset onwards (KIP-1226).
        batches: Ranges from start_offset onwards. In a stored state they are sorted and do not overlap, but may have
            gaps, which have never been delivered.
        client_principal: Only in an initialization: the principal that the state budget charges.
    """

    state_epoch: int = 0
    leader_epoch: int = 0
    start_offset: int = UNINITIALIZED
    delivery_complete_count: int = UNINITIALIZED
    batches: Sequence[StateBatch] = ()
    client_principal: str = ""

    def merge(self, update: ShareState) -> ShareState:
        """Return the state after an update. Only an initialization changes the state epoch."""
        start_offset = self.start_offset if update.start_offset == UNINITIALIZED else update.start_offset
        return ShareState(
            self.state_epoch,
            self.leader_epoch if update.leader_epoch == UNINITIALIZED else update.leader_epoch,
            start_offset,
            update.delivery_complete_count,
            combine_batches(self.batches, update.batches, start_offset),
        )

    @property
    def end_offset(self) -> int:
        """The first offset about which a stored state says nothing."""
        return self.batches[-1].last_offset + 1 if self.batches else self.start_offset

    def truncate_to(self, offset: int) -> ShareState:
        """Return the state in which `offset` and all later offsets have never been delivered."""
        kept = [b._replace(last_offset=min(b.last_offset, offset - 1)) for b in self.batches if b.first_offset < offset]
        count = sum(last + 1 - first for first, last, state, _ in kept if state in (ACKNOWLEDGED, ARCHIVED))
        return self._replace(
            start_offset=min(self.start_offset, offset), delivery_complete_count=min(count, 0x7FFFFFFF), batches=kept
        )


def combine_batches(stored: Sequence[StateBatch], updates: Sequence[StateBatch], start_offset: int) -> list[StateBatch]:
    """Apply updates to sorted, disjoint batches, like Kafka's PersisterStateBatchCombiner.

    Where ranges overlap, the higher delivery count wins, and then the higher delivery state. The result therefore does
    not depend on the order of the updates, and a write can be repeated.

    Args:
        updates: Batches in any order.
        start_offset: Earlier offsets are dropped.

    Returns:
        Sorted, disjoint batches. Adjacent ones differ in state or count.
    """
    batches = list(stored)
    del batches[: bisect_left(batches, start_offset, key=_last_offset)]
    if batches and batches[0].first_offset < start_offset:
        batches[0] = batches[0]._replace(first_offset=start_offset)
    for first, last, state, count in updates if len(updates) <= _MAX_UNFLATTENED_UPDATES else _flatten(updates):
        position = max(first, start_offset)  # the first offset of the update that has not been applied
        if position > last:
            continue
        begin = end = bisect_left(batches, position - 1, key=_last_offset)
        pieces: list[StateBatch] = []
        while end < len(batches) and (old := batches[end]).first_offset <= last + 1:
            end += 1
            if (old.delivery_count, old.delivery_state) >= (count, state):
                _extend(pieces, position, min(last, old.first_offset - 1), state, count)
                _extend(pieces, *old)
                position = max(position, old.last_offset + 1)
                continue
            _extend(pieces, old.first_offset, position - 1, old.delivery_state, old.delivery_count)
            if old.last_offset > last:
                _extend(pieces, position, last, state, count)
                position = last + 1
                _extend(pieces, position, old.last_offset, old.delivery_state, old.delivery_count)
        _extend(pieces, position, last, state, count)
        batches[begin:end] = pieces
    return batches


def split_update(stored: Sequence[StateBatch], update: ShareState) -> list[ShareState]:
    """Split an update into equivalent ones that each overlap about MAX_WRITE_BATCHES of the `stored` batches."""
    if len(stored) <= MAX_WRITE_BATCHES:
        return [update]
    parts: list[list[StateBatch]] = [[]]
    remaining = MAX_WRITE_BATCHES
    for batch in _flatten(update.batches):
        begin, end = (bisect_left(stored, offset, key=_last_offset) for offset in batch[:2])
        first = batch.first_offset
        while end - begin > remaining:
            begin += remaining
            last = stored[begin].last_offset
            parts[-1].append(batch._replace(first_offset=first, last_offset=last))
            parts.append([])
            first, remaining = last + 1, MAX_WRITE_BATCHES
        remaining -= end - begin
        parts[-1].append(batch._replace(first_offset=first))
    return [update._replace(batches=part) for part in parts]


def _flatten(updates: Sequence[StateBatch]) -> list[StateBatch]:
    """Return equivalent updates that are sorted and disjoint."""
    pending = sorted(updates, reverse=True)
    boundaries = sorted({offset for first, last, _, _ in updates for offset in (first, last + 1)})
    started: list[tuple[int, int, int]] = []  # a heap of (-count, -state, last offset)
    flattened: list[StateBatch] = []
    for begin, end in pairwise(boundaries):
        while pending and pending[-1].first_offset <= begin:
            _, last, state, count = pending.pop()
            heappush(started, (-count, -state, last))
        while started and started[0][2] < begin:
            heappop(started)
        if started:
            _extend(flattened, begin, end - 1, -started[0][1], -started[0][0])
    return flattened


def _extend(batches: list[StateBatch], first: int, last: int, state: int, count: int) -> None:
    """Append a range unless it is empty, joining it to the previous one if possible."""
    if first > last:
        return
    if batches and batches[-1][1:] == (first - 1, state, count):
        first = batches.pop().first_offset
    batches.append(StateBatch(first, last, state, count))
