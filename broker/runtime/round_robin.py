"""The queue behind every resource for which clients take turns."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class RoundRobinQueue(Generic[T]):
    """Returns the items of different keys in turn, and those of one key in FIFO order."""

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

    def pop_eligible(self, is_eligible: Callable[[T, str], bool]) -> T | None:
        """Like `pop`, but skip the keys whose first item is not eligible. They keep their place."""
        for key in self._turns:
            if is_eligible(self._items[key][0], key):
                self._turns.remove(key)
                self._turns.appendleft(key)
                return self.pop()
        return None

    def discard(self, item: T, key: str) -> None:
        """Remove an item if it is in a key's queue."""
        if key in self._items and item in self._items[key]:
            self._items[key].remove(item)
            self.size -= 1
            if not self._items[key]:
                del self._items[key]
                self._turns.remove(key)

    def list_keys(self) -> list[str]:
        """Return the keys in the order of their turns."""
        return list(self._turns)

    def list_first_items(self) -> list[T]:
        """Return the oldest item of each key."""
        return [items[0] for items in self._items.values()]

    def __contains__(self, key: str) -> bool:
        return key in self._items
