"""The queue behind every resource for which clients take turns."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")


class RoundRobinQueue(Generic[T]):
    """Returns the items of different keys, such as tenants, in turn, and those of one key in FIFO order."""

    def __init__(self) -> None:
        self._items: dict[str, deque[T]] = {}
        self._turns: deque[str] = deque()
        self.size = 0

    def add(self, item: T, key: str) -> None:
        """Append an item to a key's queue."""
        if key not in self._items:
            self._items[key] = deque()
            self._turns.append(key)
        self._items[key].append(item)
        self.size += 1

    def pop(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        key = self._turns.popleft()
        items = self._items[key]
        if len(items) > 1:
            self._turns.append(key)
        else:
            del self._items[key]
        self.size -= 1
        return items.popleft()
