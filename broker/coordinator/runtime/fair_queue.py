"""The order in which a shard runs its queued operations."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class _Entry(NamedTuple, Generic[T]):
    round: int
    sequence: int
    senders: tuple[Hashable, ...]
    item: T


class FairQueue(Generic[T]):
    """Serves senders in rounds of one item each. A new item never displaces the first one."""

    def __init__(self) -> None:
        self._heap: list[_Entry[T]] = []
        self._last_rounds: dict[Hashable, int] = {}  # of the senders that have queued items
        self._max_round = 0
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._heap)

    def has_sender(self, sender: Hashable) -> bool:
        """Return whether a sender has queued items."""
        return sender in self._last_rounds

    def append(self, item: T, senders: tuple[Hashable, ...]) -> None:
        """Queue an item behind the earlier items of its senders. Without senders, it follows all earlier items."""
        # The current round is closed. Otherwise senders that keep returning could prevent it from ever ending.
        number = self._heap[0].round + 1 if self._heap and senders else self._max_round
        for sender in senders:
            number = max(number, self._last_rounds.get(sender, -1) + 1)
        for sender in senders:
            self._last_rounds[sender] = number
        self._max_round = max(self._max_round, number)
        self._sequence += 1
        heappush(self._heap, tuple.__new__(_Entry, (number, self._sequence, senders, item)))

    def peek(self) -> T:
        """Return the first item."""
        return self._heap[0].item

    def popleft(self) -> T:
        """Remove and return the first item."""
        entry = heappop(self._heap)
        for sender in entry.senders:
            if self._last_rounds[sender] == entry.round:
                del self._last_rounds[sender]
        return entry.item

    def remove_where(self, predicate: Callable[[T], bool]) -> list[T]:
        """Remove and return the items that satisfy a predicate."""
        removed = [entry.item for entry in self._heap if predicate(entry.item)]
        self._heap = sorted(entry for entry in self._heap if not predicate(entry.item))
        self._last_rounds = {sender: entry.round for entry in self._heap for sender in entry.senders}
        return removed
