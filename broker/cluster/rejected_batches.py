"""Remembers the batches that got a retriable error, so that a producer's later batches cannot overtake them."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from odradek.protocol.records.batch import MAX_SEQUENCE, BatchHeader

EXPIRY_S: Final = 300.0

PartitionRef = tuple[str | bytes, int]
"""A topic name or id, as in a request, and a partition index."""


class _Rejection(NamedTuple):
    """A rejected batch."""

    header: BatchHeader
    expiry_s: float


class RejectedBatches:
    """Each producer's last rejected batch on a partition and, until the partition is served, its first one.

    Args:
        max_count: The number of pairs of a partition and a producer, above which the oldest is forgotten.
    """

    def __init__(self, max_count: int) -> None:
        self._max_count = max_count
        self._last: OrderedDict[tuple[PartitionRef, int], _Rejection] = OrderedDict()  # oldest first
        self._first: dict[PartitionRef, dict[int, _Rejection]] = {}  # by producer id

    def add(self, ref: PartitionRef, header: BatchHeader, now_s: float, *, is_served: bool) -> None:
        """Record a rejection. The log of a partition that `is_served` remembers the first one itself."""
        key, rejection = (ref, header.producer_id), _Rejection(header, now_s + EXPIRY_S)
        if self._last.pop(key, None) is None and len(self._last) >= self._max_count:
            self._forget(*next(iter(self._last)))
        self._last[key] = rejection
        if not is_served:
            first = self._first.setdefault(ref, {}).get(header.producer_id)
            if first is None or first.expiry_s < now_s or _sort_key(header) <= _sort_key(first.header):
                self._first[ref][header.producer_id] = rejection

    def is_successor(self, ref: PartitionRef, header: BatchHeader) -> bool:
        """Return whether a batch directly follows its producer's last rejected one."""
        last = self._last.get((ref, header.producer_id))
        return (
            last is not None
            and header.producer_epoch == last.header.producer_epoch
            and header.base_sequence == (last.header.last_sequence + 1) & MAX_SEQUENCE
        )

    def take_first(self, ref: PartitionRef, now_s: float) -> list[BatchHeader]:
        """Remove and return each producer's first rejected batch on a partition that has been opened."""
        return [first.header for first in self._first.pop(ref, {}).values() if now_s <= first.expiry_s]

    def expire(self, now_s: float) -> None:
        """Forget the producers that have had no rejection for EXPIRY_S."""
        while self._last and self._last[key := next(iter(self._last))].expiry_s < now_s:
            self._forget(*key)

    def _forget(self, ref: PartitionRef, producer_id: int) -> None:
        del self._last[ref, producer_id]
        if self._first.get(ref, {}).pop(producer_id, None) is not None and not self._first[ref]:
            del self._first[ref]


def _sort_key(header: BatchHeader) -> tuple[int, int]:
    """Sort a producer's batches by the newest epoch, and then by the lowest sequence."""
    return -header.producer_epoch, header.base_sequence
