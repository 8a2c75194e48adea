"""A least recently used cache whose entries differ in size."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class LruCache(Generic[K, V]):
    """Keeps the total size of its entries within `max_size`. The newest entry is kept whatever its size."""

    def __init__(self, max_size: int) -> None:
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._free_size = max_size

    def __len__(self) -> int:
        return len(self._entries)

    def items(self) -> Iterator[tuple[K, V]]:
        """Iterate over the entries, the least recently used one first."""
        return ((key, value) for key, (value, _) in self._entries.items())

    def get(self, key: K) -> V | None:
        """Return the value of `key`, if any, and mark it as the most recently used one."""
        if (entry := self._entries.get(key)) is None:
            return None
        self._entries.move_to_end(key)
        return entry[0]

    def put(self, key: K, value: V, size: int = 1) -> list[V]:
        """Add or replace the `value` of `key`, and return the values that were evicted to fit its `size`."""
        self.pop(key)
        evicted = []
        while self._entries and size > self._free_size:
            oldest, oldest_size = self._entries.popitem(last=False)[1]
            self._free_size += oldest_size
            evicted.append(oldest)
        self._entries[key] = value, size
        self._free_size -= size
        return evicted

    def pop(self, key: K) -> V | None:
        """Remove and return the value of `key`, if any."""
        if (entry := self._entries.pop(key, None)) is None:
            return None
        self._free_size += entry[1]
        return entry[0]
